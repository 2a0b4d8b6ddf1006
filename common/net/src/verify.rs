//! Decides which certificates a handshake accepts.

use std::str::FromStr;

use mortar_proto::registry::Security;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    RootCertStore, SignatureScheme,
};

use crate::{Fingerprint, KeyError};

/// The servers that a caller accepts: those certified by one of the CAs, and those with a listed key. The list
/// covers a peer that has yet to fetch the CA's key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trust {
    authorities: Vec<CertificateDer<'static>>,
    keys: Vec<Fingerprint>,
}

impl Trust {
    /// Creates a trust policy that accepts the peers of the pool with the settings `security`.
    pub fn in_pool(security: &Security) -> Self {
        let authority = security
            .authorities
            .last()
            .and_then(|it| it.certificate.parse::<Trust>().ok());
        let mut keys: Vec<Fingerprint> = security
            .peer_keys
            .values()
            .flat_map(|it| it.parse())
            .collect();
        keys.sort_by_key(|it| it.0);
        Trust {
            authorities: authority.map(|it| it.authorities).unwrap_or_default(),
            keys,
        }
    }

    /// Creates a trust policy that accepts only the host whose key has the fingerprint `key`.
    pub fn in_key(key: Fingerprint) -> Self {
        Trust {
            authorities: Vec::new(),
            keys: vec![key],
        }
    }

    /// Returns a policy that also accepts the servers that the CAs of `other` certify.
    pub(crate) fn or(mut self, other: Trust) -> Self {
        self.authorities.extend(other.authorities);
        self
    }

    /// Returns whether `other` has all CAs of this policy.
    pub(crate) fn is_within(&self, other: &Trust) -> bool {
        self.authorities
            .iter()
            .all(|it| other.authorities.contains(it))
    }

    pub(crate) fn has_same_authority(&self, other: &Trust) -> bool {
        self.authorities == other.authorities
    }

    fn verify(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        if self.keys.contains(&crate::key::subject_key(leaf)?) {
            return Ok(());
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.authorities.clone());
        let leaf = ParsedCertificate::try_from(leaf)?;
        let verify_at = |time| {
            verify_server_cert_signed_by_trust_anchor(&leaf, &roots, chain, time, algorithms().all)
        };
        // Verify as of the start of the certificate's own validity, which the first attempt reports.
        match verify_at(UnixTime::since_unix_epoch(Default::default())) {
            Err(Error::InvalidCertificate(CertificateError::NotValidYetContext {
                not_before,
                ..
            })) => verify_at(not_before),
            other => other,
        }
    }
}

/// Parses the certificate of a CA.
impl FromStr for Trust {
    type Err = KeyError;

    fn from_str(pem: &str) -> Result<Self, KeyError> {
        let authority = CertificateDer::from_pem_slice(pem.as_bytes())?;
        ParsedCertificate::try_from(&authority)?;
        Ok(Trust {
            authorities: vec![authority],
            keys: Vec::new(),
        })
    }
}

fn algorithms() -> &'static WebPkiSupportedAlgorithms {
    &crate::tls::PROVIDER.signature_verification_algorithms
}

/// The methods that both verifier traits have: they check that the other side holds its key.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}

/// The check of a server's certificate.
#[derive(Debug)]
pub(crate) enum ServerCheck {
    Trusted(Trust),
    /// Only for enrollment, whose reply is authenticated by the token.
    None,
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let ServerCheck::Trusted(trust) = self {
            trust.verify(leaf, chain)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Accepts a caller with any key, so that the server can explain a denial.
#[derive(Debug)]
pub(crate) struct AnyKey;

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
