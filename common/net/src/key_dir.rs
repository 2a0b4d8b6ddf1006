//! The directory that holds a host's keys.
//!
//! | file | content |
//! |---|---|
//! | `host.key` | the host's private key |
//! | `token` | the secret of an unused token |
//! | `ca.pem` | the certificate of the pool's CA |
//! | `ca-FINGERPRINT.key` | on a peer: the private key of a CA |

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mortar_common::ids::random_id;
use mortar_common::private;

use crate::{Fingerprint, Key, KeyError, Secret, Token, Trust};

const HOST_KEY: &str = "host.key";
const TOKEN: &str = "token";
const AUTHORITY: &str = "ca.pem";

/// A key directory, which several processes may share. The first write creates it.
#[derive(Clone, Debug)]
pub struct KeyDir(PathBuf);

impl KeyDir {
    /// The name of brickd's key directory in its data directory.
    pub const NAME: &str = "tls";
    /// The default of mounts and the CLI. On a peer they share brickd's key.
    pub const DEFAULT: &str = "/var/lib/mortar/tls";
    /// The environment variable that overrides [`KeyDir::DEFAULT`].
    pub const VARIABLE: &str = "MORTAR_KEY_DIR";

    /// Refers to the directory at `path`, also after a change of the working directory.
    pub fn new(path: &Path) -> Self {
        KeyDir(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the host's key, if it has one.
    pub fn host_key(&self) -> Result<Option<Key>, KeyError> {
        self.read(HOST_KEY)
    }

    /// Returns the host's key, and generates it if there is none.
    pub fn ensure_host_key(&self) -> Result<Key, KeyError> {
        if self.host_key()?.is_none() {
            // Unlike a rename, a link cannot replace the key of a concurrent process.
            self.install(HOST_KEY, &Key::generate()?.to_pem(), |from, to| {
                ignore(ErrorKind::AlreadyExists, fs::hard_link(from, to))
            })?;
        }
        self.host_key()?
            .ok_or_else(|| KeyError::Damaged(self.0.join(HOST_KEY)))
    }

    /// Generates a token, which replaces an unused one.
    pub fn new_token(&self) -> Result<Token, KeyError> {
        let key = self.ensure_host_key()?.fingerprint();
        let secret = Secret::generate()?;
        self.write(TOKEN, &secret.to_string())?;
        Ok(Token { key, secret })
    }

    /// Returns the secret of the unused token, if there is one.
    pub fn secret(&self) -> Result<Option<Secret>, KeyError> {
        self.read(TOKEN)
    }

    /// Invalidates the token.
    pub fn remove_token(&self) -> Result<(), KeyError> {
        self.remove(TOKEN)
    }

    /// Returns the trust in the pool that this host has joined.
    pub fn trust(&self) -> Result<Option<Trust>, KeyError> {
        self.read(AUTHORITY)
    }

    /// Stores or removes the certificate of the pool's CA.
    pub fn set_authority(&self, certificate: Option<&str>) -> Result<(), KeyError> {
        certificate.map_or_else(|| self.remove(AUTHORITY), |it| self.write(AUTHORITY, it))
    }

    /// Returns the private key of a CA, if this host has it.
    pub fn authority_key(&self, key: Fingerprint) -> Result<Option<Key>, KeyError> {
        self.read(&authority_file(key))
    }

    /// Stores the private key of a CA.
    pub fn add_authority_key(&self, key: &Key) -> Result<(), KeyError> {
        self.write(&authority_file(key.fingerprint()), &key.to_pem())
    }

    /// Deletes the private key of a CA.
    pub fn remove_authority_key(&self, key: Fingerprint) -> Result<(), KeyError> {
        self.remove(&authority_file(key))
    }

    /// Parses the file `name`, if it exists.
    pub fn read<T: FromStr>(&self, name: &str) -> Result<Option<T>, KeyError> {
        let path = self.0.join(name);
        match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes)
                .parse()
                .map(Some)
                .map_err(|_| KeyError::Damaged(path)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(KeyError::File(path, error)),
        }
    }

    /// Replaces the file `name` atomically and durably, unless it holds `text` already.
    pub fn write(&self, name: &str, text: &str) -> Result<(), KeyError> {
        match self.read::<String>(name) {
            Ok(Some(old)) if old == text => Ok(()),
            Ok(_) | Err(_) => self.install(name, text, |from, to| fs::rename(from, to)),
        }
    }

    /// Removes the file `name` durably, if it exists.
    pub fn remove(&self, name: &str) -> Result<(), KeyError> {
        let path = self.0.join(name);
        let removed = fs::remove_file(&path).and_then(|()| self.sync());
        ignore(ErrorKind::NotFound, removed).map_err(|error| KeyError::File(path, error))
    }

    fn install(
        &self,
        name: &str,
        text: &str,
        publish: fn(&Path, &Path) -> io::Result<()>,
    ) -> Result<(), KeyError> {
        let (path, staged) = (
            self.0.join(name),
            self.0.join(format!(".{:016x}", random_id())),
        );
        let written = private::directory(&self.0).and_then(|()| {
            let mut file = private::file().open(&staged)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            publish(&staged, &path)
        });
        let removed = ignore(ErrorKind::NotFound, fs::remove_file(&staged));
        written
            .and(removed)
            .and_then(|()| self.sync())
            .map_err(|error| KeyError::File(path, error))
    }

    /// The directory itself may be new, so this includes its parent.
    fn sync(&self) -> io::Result<()> {
        self.0
            .ancestors()
            .take(2)
            .try_for_each(|it| File::open(it)?.sync_all())
    }
}

fn authority_file(key: Fingerprint) -> String {
    format!("ca-{key}.key")
}

fn ignore(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| {
        if error.kind() == kind {
            Ok(())
        } else {
            Err(error)
        }
    })
}
