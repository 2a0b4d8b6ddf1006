//! Private keys and their fingerprints.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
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

/// A SHA-256 digest, usually of a public key. Its text form is hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Fingerprint(pub(crate) [u8; SHA256_OUTPUT_LEN]);

impl Fingerprint {
    /// Returns the digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        let sum = digest(&SHA256, bytes);
        Fingerprint(std::array::from_fn(|at| sum.as_ref()[at]))
    }

    pub(crate) fn of_subject(certificate: &CertificateDer<'_>) -> Result<Self, rustls::Error> {
        Ok(Self::of(
            &ParsedCertificate::try_from(certificate)?.subject_public_key_info(),
        ))
    }

    /// Returns the key of the other side of a completed handshake, if it presented one.
    pub fn of_remote(connection: &rustls::CommonState) -> Option<Self> {
        Self::of_subject(connection.peer_certificates()?.first()?).ok()
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for Fingerprint {
    type Err = hex::FromHexError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::FromHex::from_hex(text).map(Fingerprint)
    }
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
        Fingerprint::of(&self.0.subject_public_key_info())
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
