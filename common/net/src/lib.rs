//! Connections between hosts, in plaintext or over mutual TLS 1.3.
//!
//! A server proves that it belongs to the pool with a certificate of the pool's CA. A caller proves
//! only that it holds a key: its rights are registry entries under the key's [`Fingerprint`]. Neither
//! side checks host names or validity periods, so DNS and clocks decide nothing.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod authority;
mod dialer;
mod key;
mod key_dir;
mod socket;
#[cfg(test)]
mod tests;
pub mod tls;
mod token;
mod verify;

pub use dialer::{Dialer, root_cause};
pub use key::{Key, KeyError, fingerprint_of, remote_key};
pub use key_dir::KeyDir;
pub use mortar_common::Fingerprint;
pub use socket::Socket;
pub use token::{EnrollmentToken, GeoToken, Secret, Token};
pub use verify::Trust;
