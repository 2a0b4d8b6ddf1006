//! The pool's certificate authority (CA). Every peer holds its key and issues its own certificate.

use std::time::Duration;

use mortar_proto::registry::Authority;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::{Key, KeyError};

/// Maximum number of CAs that a pool remembers. Verifiers limit the length of a chain.
pub const AUTHORITIES_MAX: usize = 6;
const DAY: Duration = Duration::from_secs(86_400);
/// A server's certificate is valid for this many days before and after its issue. Only HTTPS
/// clients check that.
const VALID_DAYS: u32 = 90;
/// X.509 dates end with the year 9999.
const DAY_MAX: u64 = 8_000 * 365;

/// A date, in days since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Day(pub u64);

impl Day {
    /// Reads the wall clock.
    pub fn today() -> Self {
        Day(std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs()
            / DAY.as_secs())
    }
}

/// Creates the CA of `key`. Hosts that trust its `predecessor` will accept it too.
pub fn create(key: &Key, predecessor: Option<&Key>) -> Result<Authority, KeyError> {
    let endorse = |old| {
        parameters(key)
            .signed_by(&*key.0, &issuer(old))
            .map(|it| it.pem())
    };
    Ok(Authority {
        key: key.fingerprint().to_string(),
        certificate: parameters(key).self_signed(&*key.0)?.pem(),
        endorsement: predecessor.map(endorse).transpose()?.unwrap_or_default(),
    })
}

/// Returns a certificate chain for the server with the key `host`. `signer` is the key of the last of
/// `authorities`.
pub fn issue(
    host: &Key,
    names: &[String],
    day: Day,
    signer: &Key,
    authorities: &[Authority],
) -> Result<Vec<CertificateDer<'static>>, KeyError> {
    let mut leaf = CertificateParams::new(Vec::from_iter(
        names.iter().filter(|it| it.is_ascii()).cloned(),
    ))?;
    let (epoch, day) = (date_time_ymd(1970, 1, 1), day.0.min(DAY_MAX) as u32);
    leaf.not_before = epoch + DAY * day.saturating_sub(VALID_DAYS);
    leaf.not_after = epoch + DAY * (day + VALID_DAYS);
    leaf.serial_number = Some(mortar_common::ids::random_id().into());
    leaf.distinguished_name
        .push(DnType::CommonName, "Mortar peer");
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    leaf.use_authority_key_identifier_extension = true;
    let mut chain = vec![leaf.signed_by(&*host.0, &issuer(signer))?.into()];
    for authority in authorities
        .iter()
        .rev()
        .take_while(|it| !it.endorsement.is_empty())
    {
        chain.push(CertificateDer::from_pem_slice(
            authority.endorsement.as_bytes(),
        )?);
    }
    Ok(chain)
}

fn issuer(key: &Key) -> Issuer<'static, &KeyPair> {
    Issuer::new(parameters(key), &*key.0)
}

/// The name is part of the stored format: it must match that in the CAs that hosts have pinned.
fn parameters(key: &Key) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    let name = format!("Mortar pool {:.16}", key.fingerprint().to_string());
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = date_time_ymd(1970, 1, 1);
    parameters.not_after = date_time_ymd(9999, 1, 1);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters.use_authority_key_identifier_extension = true;
    parameters
}
