//! One-time tokens, which an administrator carries from a new host to the pool.
//!
//! The fingerprint in a token authenticates the host to the pool, and the secret the pool to the host.
//! An enrollment token goes the other way, to many hosts, and its two parts swap their roles.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use mortar_proto::registry::Authority;
use ring::hmac;

use crate::{Fingerprint, KeyError, fingerprint_of};

const PREFIX: &str = "mortar1.";
const ENROLLMENT_PREFIX: &str = "mortar-enroll1.";
const GEO_PREFIX: &str = "mortar-geo1.";
const SECRET_BYTES: usize = 16;
/// A mistyped token would otherwise register a key that nobody holds.
const CHECKSUM_BYTES: usize = 3;

/// A random value. Its text form is hexadecimal. Compare secrets by [`Secret::digest`].
#[derive(Clone, Copy)]
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    /// Generates a secret.
    pub fn generate() -> Result<Self, KeyError> {
        let mut bytes = [0; SECRET_BYTES];
        crate::tls::PROVIDER
            .secure_random
            .fill(&mut bytes)
            .map_err(rustls::Error::from)?;
        Ok(Secret(bytes))
    }

    /// Returns a value that identifies the secret and does not reveal it.
    pub fn digest(&self) -> Fingerprint {
        fingerprint_of(&self.0)
    }

    /// Returns the proof that a holder of the secret trusts `authority`.
    pub fn vouch_for(&self, authority: &Authority) -> String {
        hex::encode(hmac::sign(
            &self.mac_key(),
            authority.certificate.as_bytes(),
        ))
    }

    pub(crate) fn has_vouched_for(&self, authority: &Authority, voucher: &str) -> bool {
        hex::decode(voucher).is_ok_and(|tag| {
            hmac::verify(&self.mac_key(), authority.certificate.as_bytes(), &tag).is_ok()
        })
    }

    fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for Secret {
    type Err = hex::FromHexError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::FromHex::from_hex(text.trim()).map(Secret)
    }
}

/// What `mortar token` prints.
#[derive(Clone, Copy)]
pub struct Token {
    /// The new host's key.
    pub key: Fingerprint,
    /// The host deletes it when it has joined.
    pub secret: Secret,
}

/// What `mortar client token create` prints.
#[derive(Clone, Copy)]
pub struct EnrollmentToken {
    /// The digest of the CA's certificate, with which a host verifies the server before it sends the secret.
    pub authority: Fingerprint,
    /// The registry stores only its digest.
    pub secret: Secret,
}

fn encode(prefix: &str, fingerprint: Fingerprint, secret: Secret) -> String {
    let mut bytes = [&fingerprint.0[..], &secret.0].concat();
    bytes.extend(&fingerprint_of(&bytes).0[..CHECKSUM_BYTES]);
    format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

fn decode(prefix: &str, text: &str) -> Option<(Fingerprint, Secret)> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let bytes = BASE64_URL_SAFE_NO_PAD
        .decode(text.strip_prefix(prefix)?)
        .ok()?;
    let (first, rest) = bytes.split_first_chunk()?;
    let (fingerprint, secret) = (Fingerprint(*first), Secret(*rest.first_chunk()?));
    (encode(prefix, fingerprint, secret) == text).then_some((fingerprint, secret))
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(PREFIX, self.key, self.secret))
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match decode(PREFIX, text) {
            Some((key, secret)) => Ok(Token { key, secret }),
            None if text.contains(ENROLLMENT_PREFIX) => {
                Err("this is an enrollment token: give it to 'mortar enroll' on the client")
            }
            None => Err(
                "the token is not valid: copy the whole line that 'mortar token' prints on the new host",
            ),
        }
    }
}

impl fmt::Display for EnrollmentToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(ENROLLMENT_PREFIX, self.authority, self.secret))
    }
}

impl FromStr for EnrollmentToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = "this is no enrollment token: copy the whole line that 'mortar client token create' prints";
        let (authority, secret) = decode(ENROLLMENT_PREFIX, text).ok_or(invalid)?;
        Ok(EnrollmentToken { authority, secret })
    }
}

/// What `volume geo-replication accept` prints. An unsecured pool gives the digest of an empty certificate.
#[derive(Clone, Copy)]
pub struct GeoToken(pub EnrollmentToken);

impl fmt::Display for GeoToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(GEO_PREFIX, self.0.authority, self.0.secret))
    }
}

impl FromStr for GeoToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid =
            "the token is not valid: copy the whole line that 'accept' prints on the secondary";
        let (authority, secret) = decode(GEO_PREFIX, text).ok_or(invalid)?;
        Ok(GeoToken(EnrollmentToken { authority, secret }))
    }
}
