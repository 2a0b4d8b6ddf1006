//! This peer's identity: a random id created along with the data directory.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use mortar_common::{PeerId, VolumeId};
use serde::{Deserialize, Serialize};

use super::error::RegistryError;

pub const FILE: &str = "identity";

/// This peer's id and the uuid that `peer status` shows.
///
/// An empty data directory gets a new identity, so a host that lost its disk is never mistaken for
/// the old peer, whose votes and acknowledgements it has forgotten. Leaving a pool also creates a
/// new identity: Raft must never see one id with two logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Raft node id, stored as 16 hex digits.
    #[serde(with = "hex")]
    pub peer: u64,
    /// UUID in 8-4-4-4-12 hex format.
    pub uuid: String,
}

impl Identity {
    /// Loads the identity from `data_dir`, or creates and persists one if the file is missing.
    pub fn load_or_create(data_dir: &Path) -> Result<Self, RegistryError> {
        let path = data_dir.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                RegistryError::storage(&path, format!("cannot parse the peer identity: {error}"))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::renew(data_dir),
            Err(error) => Err(RegistryError::storage(&path, error)),
        }
    }

    /// Generates a new random identity and durably stores it in `data_dir`, replacing any old one.
    pub fn renew(data_dir: &Path) -> Result<Self, RegistryError> {
        let identity = Identity {
            peer: PeerId::random().0,
            uuid: VolumeId::random().to_string(),
        };
        identity
            .write(data_dir)
            .map_err(|error| RegistryError::storage(&data_dir.join(FILE), error))?;
        Ok(identity)
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let fresh = data_dir.join("identity.new");
        let mut file = mortar_common::private::file().truncate(true).open(&fresh)?;
        file.write_all(&serde_json::to_vec(self).map_err(io::Error::other)?)?;
        file.sync_all()?;
        fs::rename(&fresh, data_dir.join(FILE))?;
        fs::File::open(data_dir)?.sync_all()
    }
}

mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{value:016x}"))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<u64, D::Error> {
        let text = String::deserialize(from)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_persists_until_its_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::load_or_create(dir.path()).unwrap();
        assert_eq!(Identity::load_or_create(dir.path()).unwrap(), first);
        fs::remove_file(dir.path().join(FILE)).unwrap();
        assert_ne!(
            Identity::load_or_create(dir.path()).unwrap().peer,
            first.peer
        );
    }

    #[test]
    fn a_damaged_identity_is_an_error_and_not_a_new_peer() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"{").unwrap();
        let error = Identity::load_or_create(dir.path())
            .unwrap_err()
            .to_string();
        assert!(error.contains("cannot parse the peer identity"), "{error}");
    }
}
