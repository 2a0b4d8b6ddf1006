//! Private keys and their fingerprints.

use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use mortar_common::Fingerprint;
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

/// Why a key or a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The error messages document the variants.
pub enum KeyError {
    #[error("cannot access {0}: {1}")]
    File(PathBuf, io::Error),
    #[error("{0} is damaged: remove it, and join the pool again with a token from 'mortar token'")]
    Damaged(PathBuf),
    #[error("invalid key or certificate: {0}")]
    Generation(#[from] rcgen::Error),
    #[error("invalid certificate: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error("{0}")]
    Tls(#[from] rustls::Error),
}

/// Returns the SHA-256 digest of `bytes`.
pub fn fingerprint_of(bytes: &[u8]) -> Fingerprint {
    let sum = digest(&SHA256, bytes);
    Fingerprint(std::array::from_fn(|at| sum.as_ref()[at]))
}

/// Returns the fingerprint of the key that `certificate` certifies.
pub(crate) fn subject_key(certificate: &CertificateDer<'_>) -> Result<Fingerprint, rustls::Error> {
    let key = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
    Ok(fingerprint_of(&key))
}

/// Returns the key of the other side of a completed handshake, if it presented one.
pub fn remote_key(connection: &rustls::CommonState) -> Option<Fingerprint> {
    subject_key(connection.peer_certificates()?.first()?).ok()
}

/// An ECDSA P-256 key. Browsers do not accept Ed25519.
#[derive(Clone, Debug)]
pub struct Key(pub(crate) Arc<KeyPair>);

impl Key {
    /// Generates a key.
    pub fn generate() -> Result<Self, KeyError> {
        Ok(Key(Arc::new(KeyPair::generate()?)))
    }

    /// Returns the fingerprint of the public key.
    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint_of(&self.0.subject_public_key_info())
    }

    /// Returns the private key in the form that [`FromStr`] reads.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns a chain of one self-signed certificate, which only carries the public key.
    pub fn self_signed(&self) -> Result<Vec<CertificateDer<'static>>, KeyError> {
        Ok(vec![
            CertificateParams::default().self_signed(&*self.0)?.into(),
        ])
    }

    pub(crate) fn present(
        &self,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<Arc<SingleCertAndKey>, KeyError> {
        let key = PrivateKeyDer::Pkcs8(self.0.serialize_der().into());
        Ok(Arc::new(
            CertifiedKey::from_der(chain, key, &crate::tls::PROVIDER)?.into(),
        ))
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(pem: &str) -> Result<Self, KeyError> {
        Ok(Key(Arc::new(KeyPair::from_pem(pem)?)))
    }
}
