//! The pool's certificate authority (CA). Every peer holds its key and issues its own certificate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use mortar_proto::registry::Authority;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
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
    /// Returns the current day according to the wall clock.
    pub fn today() -> Self {
        Day(std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs()
            / DAY.as_secs())
    }
}

/// Creates the CA of `key`. `predecessor` is the key of the CA that it replaces, if any. Hosts that
/// trust that CA will accept it too.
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

/// Returns a certificate of the CA `key` that vouches only for web servers with these `names`. It has the
/// subject of the unconstrained one, so the servers' certificates are valid under both.
pub fn for_browsers<'a>(
    key: &Key,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<String, KeyError> {
    let address = |it: IpAddr| {
        GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(
            it,
            if it.is_ipv4() { 32 } else { 128 },
        ))
    };
    // A type of name without an entry would be unconstrained.
    let mut permitted_subtrees = vec![
        GeneralSubtree::DnsName("invalid".to_owned()),
        address(Ipv4Addr::UNSPECIFIED.into()),
        address(Ipv6Addr::UNSPECIFIED.into()),
    ];
    let names = Vec::from_iter(names.into_iter().filter(|it| it.is_ascii()));
    let mut excluded_subtrees = Vec::new();
    for name in &names {
        let (parsed, below) = (name.parse(), format!(".{name}"));
        // A permitted name includes its subdomains, and a host may be named like a top-level domain.
        if parsed.is_err() && !names.iter().any(|it| it.ends_with(&below)) {
            excluded_subtrees.push(GeneralSubtree::DnsName(below));
        }
        permitted_subtrees
            .push(parsed.map_or_else(|_| GeneralSubtree::DnsName(name.to_string()), address));
    }
    let mut constrained = parameters(key);
    constrained.name_constraints = Some(NameConstraints {
        permitted_subtrees,
        excluded_subtrees,
    });
    constrained.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    constrained.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    constrained.serial_number = Some(mortar_common::ids::random_id().into());
    Ok(constrained.self_signed(&*key.0)?.pem())
}

fn issuer(key: &Key) -> Issuer<'static, &KeyPair> {
    Issuer::new(parameters(key), &*key.0)
}

/// Returns the certificate parameters of the pool CA with this `key`. The subject name is part of
/// the stored format: it must match that in the CAs that hosts have pinned.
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
