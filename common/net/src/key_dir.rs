//! The directory that holds a host's keys.
//!
//! | file | content |
//! |---|---|
//! | `host.key` | the host's private key |
//! | `token` | the secret of the latest unused token |
//! | `earlier-tokens` | those of the unused tokens before it |
//! | `enrollment-token` | an enrollment token that the next connection redeems |
//! | `require-tls` | empty; forbids plaintext before the CA is known |
//! | `ca.pem` | the certificate of the CA of the host's own pool, or of the first that it has joined |
//! | `pool-FINGERPRINT.pem` | that of each further pool that it is a client of |
//! | `ca-FINGERPRINT.key` | on a peer: the private key of a CA |

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mortar_common::ids::random_id;
use mortar_common::private;

use crate::{EnrollmentToken, Fingerprint, Key, KeyError, Secret, Token, Trust, fingerprint_of};

const HOST_KEY: &str = "host.key";
const TOKEN: &str = "token";
const EARLIER_TOKENS: &str = "earlier-tokens";
const ENROLLMENT_TOKEN: &str = "enrollment-token";
/// Maximum number of unused tokens. At the limit, the latest is repeated.
const TOKENS_MAX: usize = 4096;
const REQUIRE_TLS: &str = "require-tls";
const AUTHORITY: &str = "ca.pem";
const FURTHER_AUTHORITY: [&str; 2] = ["pool-", ".pem"];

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

    /// Generates and returns a new token for joining a pool. Earlier unused tokens stay valid.
    pub fn new_token(&self) -> Result<Token, KeyError> {
        let key = self.ensure_host_key()?.fingerprint();
        let earlier = match self.secrets() {
            Err(KeyError::Damaged(_)) => Vec::new(),
            read => read?,
        };
        match earlier[..] {
            [] => self.remove(EARLIER_TOKENS)?,
            [secret, ..] if earlier.len() >= TOKENS_MAX => return Ok(Token { key, secret }),
            _ => self.write(
                EARLIER_TOKENS,
                &Vec::from_iter(earlier.iter().map(Secret::to_string)).join("\n"),
            )?,
        }
        let secret = Secret::generate()?;
        self.write(TOKEN, &secret.to_string())?;
        Ok(Token { key, secret })
    }

    /// Returns the secrets of the unused tokens, the latest first.
    pub fn secrets(&self) -> Result<Vec<Secret>, KeyError> {
        let Some(latest) = self.read(TOKEN)? else {
            return Ok(Vec::new());
        };
        let earlier: String = self.read(EARLIER_TOKENS)?.unwrap_or_default();
        Ok(std::iter::once(latest)
            .chain(earlier.lines().flat_map(str::parse))
            .collect())
    }

    /// Invalidates all unused tokens.
    pub fn remove_token(&self) -> Result<(), KeyError> {
        self.remove(TOKEN)
            .and_then(|()| self.remove(EARLIER_TOKENS))
    }

    /// Returns the enrollment token that this host has yet to redeem.
    pub fn enrollment_token(&self) -> Result<Option<EnrollmentToken>, KeyError> {
        self.read(ENROLLMENT_TOKEN)
    }

    /// Stores or removes the enrollment token.
    pub fn set_enrollment_token(&self, token: Option<EnrollmentToken>) -> Result<(), KeyError> {
        token.map_or_else(
            || self.remove(ENROLLMENT_TOKEN),
            |it| self.write(ENROLLMENT_TOKEN, &it.to_string()),
        )
    }

    /// Forbids plaintext to the clients that start with this directory, even while it holds no CA.
    pub fn require_tls(&self) -> Result<(), KeyError> {
        self.write(REQUIRE_TLS, "")
    }

    pub(crate) fn requires_tls(&self) -> Result<bool, KeyError> {
        Ok(self.read::<String>(REQUIRE_TLS)?.is_some())
    }

    /// Replaces the advice in a server's `denial` if this directory shows another cause.
    pub fn explain_denial(&self, denial: &str) -> String {
        let path = self.0.display();
        match self.secrets() {
            _ if !denial.contains("'mortar token'") => denial.to_owned(),
            Err(KeyError::File(_, error)) if error.kind() == ErrorKind::PermissionDenied => {
                format!(
                    "this pool requires TLS, and this user may not read the keys in {path}: run as root, or use a key-dir of your own"
                )
            }
            Ok(secrets) if !secrets.is_empty() => format!(
                "this host's key is not registered in the pool: give the token of {path} to 'mortar client add' on a peer"
            ),
            Ok(_) | Err(_) => denial.to_owned(),
        }
    }

    /// Returns the trust settings with which this host verifies the servers of its pools, or `None`
    /// if it has joined none.
    pub fn trust(&self) -> Result<Option<Trust>, KeyError> {
        Ok(self.pinned()?.into_iter().map(|it| it.1).reduce(Trust::or))
    }

    /// Returns the name and the CA of each file that pins one.
    fn pinned(&self) -> Result<Vec<(String, Trust)>, KeyError> {
        let [prefix, suffix] = FURTHER_AUTHORITY;
        // A directory that cannot be listed fails below, unless it is missing.
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = entries.flat_map(|it| it.file_name().into_string());
        let mut names =
            Vec::from_iter(names.filter(|it| it.starts_with(prefix) && it.ends_with(suffix)));
        names.push(AUTHORITY.to_owned());
        names.sort();
        let read = |name: String| Ok(self.read(&name)?.map(|it| (name, it)));
        names
            .into_iter()
            .map(read)
            .filter_map(Result::transpose)
            .collect()
    }

    /// Pins the CA `certificate` of a pool. It takes the place of that pool's `earlier` CAs, and
    /// leaves those of other pools.
    pub(crate) fn pin(&self, certificate: &str, earlier: &[Trust]) -> Result<(), KeyError> {
        if self.repin(certificate, earlier)? {
            return Ok(());
        }
        let [prefix, suffix] = FURTHER_AUTHORITY;
        let further = format!("{prefix}{}{suffix}", fingerprint_of(certificate.as_bytes()));
        match self.read::<String>(AUTHORITY)? {
            None => self.write(AUTHORITY, certificate),
            Some(_) => self.write(&further, certificate),
        }
    }

    /// Replaces the pinned ones among a pool's `earlier` CAs with `certificate`. Returns whether that
    /// is pinned afterwards.
    pub(crate) fn repin(&self, certificate: &str, earlier: &[Trust]) -> Result<bool, KeyError> {
        let new: Trust = certificate.parse()?;
        let is_of_pool = |pinned: &Trust| {
            earlier
                .iter()
                .chain([&new])
                .any(|it| it.has_same_authority(pinned))
        };
        let mut files = self.pinned()?.into_iter().filter(|it| is_of_pool(&it.1));
        let Some((first, _)) = files.next() else {
            return Ok(false);
        };
        self.write(&first, certificate)?;
        files.try_for_each(|it| self.remove(&it.0)).map(|()| true)
    }

    /// Stores or removes the certificate of the CA of the host's own pool.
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

    /// Fsyncs the key directory, and also its parent, because the directory itself may be new.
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
