//! Validates the fields that several CSI calls share.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use mortar_net::{Key, KeyDir};
use mortar_proto::csi::{Access, AccessMode};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_128;

/// The keys of a claim's context. The first is also a parameter of the StorageClass.
pub const VOLUME: &str = "volume";
pub const PATH: &str = "path";
/// Marks a claim that has both reading and writing access modes. kubelet passes only the first.
pub const WRITABLE: &str = "writable";

/// The files of a key directory that a Secret may hold. The key is last, and completes the directory.
const KEY_FILES: [&str; 4] = ["earlier-tokens", "token", "ca.pem", "host.key"];

/// Whether a pod may write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protection {
    ReadOnly,
    ReadWrite,
}

pub fn required<'a>(value: &'a str, what: &str) -> Result<&'a str, Status> {
    Some(value)
        .filter(|it| !it.is_empty())
        .ok_or_else(|| Status::invalid_argument(format!("the request lacks {what}")))
}

/// Returns the trimmed value of the required `key` in `map`. `source` names the Kubernetes object
/// that `map` comes from, for the error if the value is missing.
pub fn entry<'a>(
    map: &'a HashMap<String, String>,
    key: &str,
    source: &str,
) -> Result<&'a str, Status> {
    required(
        map.get(key).map_or("", |it| it.trim()),
        &format!("'{key}': add it to the {source}"),
    )
}

pub fn check_access(access: Option<&Access>) -> Result<Protection, Status> {
    let access =
        access.ok_or_else(|| Status::invalid_argument("the request lacks a volume capability"))?;
    let mount = access.mount.as_ref().ok_or_else(|| {
        Status::invalid_argument("Mortar has no block volumes: use volumeMode Filesystem")
    })?;
    match AccessMode::try_from(access.mode.unwrap_or_default().value) {
        Ok(AccessMode::Unknown) | Err(_) => {
            Err(Status::invalid_argument("the access mode is not supported"))
        }
        Ok(AccessMode::OneNodeReads | AccessMode::ManyRead) => Ok(Protection::ReadOnly),
        Ok(_)
            if mount
                .flags
                .iter()
                .flat_map(|it| it.split(','))
                .any(|it| it == "ro") =>
        {
            Ok(Protection::ReadOnly)
        }
        Ok(AccessMode::OneNodeWrites | AccessMode::OneOfManyWrites | AccessMode::ManyWrite) => {
            Ok(Protection::ReadWrite)
        }
    }
}

/// Returns whether pods may write to a Kubernetes volume (claim), according to its `access` mode.
/// If the volume attributes in `context` mark the claim as writable, they override that mode.
pub fn protection_of(
    access: Option<&Access>,
    context: &HashMap<String, String>,
) -> Result<Protection, Status> {
    let mut access = access.cloned();
    if context.get(WRITABLE).is_some_and(|it| it == "true") {
        access
            .iter_mut()
            .flat_map(|it| &mut it.mode)
            .for_each(|it| it.value = AccessMode::ManyWrite.into());
    }
    check_access(access.as_ref())
}

/// The way to a pool, from a Secret.
pub struct Pool {
    pub hosts: Vec<String>,
    pub port: u16,
    /// It does not exist for a pool that is not secured.
    pub key_dir: PathBuf,
}

impl Pool {
    /// Atomically points the symlink `link` to this pool's key directory. A FUSE client that reads
    /// its keys through `link` thus picks up the keys of a changed Kubernetes Secret.
    pub fn link_keys(&self, link: &Path) -> std::io::Result<()> {
        if link.read_link().is_ok_and(|it| it == self.key_dir) {
            return Ok(());
        }
        let staged = link.with_extension(format!("{:016x}", mortar_common::ids::random_id()));
        std::os::unix::fs::symlink(&self.key_dir, &staged)
            .and_then(|()| std::fs::rename(&staged, link))
    }

    /// Reads the pool's servers, port and keys from a Kubernetes Secret, and writes the keys to a
    /// directory in `state_dir`. Each distinct set of keys is written only once, because the mounts
    /// then keep its CA certificate current.
    pub fn from_secret(secret: &HashMap<String, String>, state_dir: &Path) -> Result<Self, Status> {
        let hosts = entry(secret, "servers", "Secret")?
            .split(',')
            .map(|it| it.trim().to_owned())
            .collect();
        let port = secret
            .get("port")
            .map_or(Ok(mortar_admin_common::PORT), |it| it.trim().parse());
        let port = port.map_err(|_| {
            Status::invalid_argument("'port' in the Secret is not a TCP port number")
        })?;
        let files = Vec::from_iter(
            KEY_FILES
                .into_iter()
                .filter_map(|name| Some((name, secret.get(name)?))),
        );
        if !files.is_empty()
            && (files.len() < 2 || entry(secret, "host.key", "Secret")?.parse::<Key>().is_err())
        {
            return Err(Status::invalid_argument(
                "the Secret needs a valid host.key, and token or ca.pem: copy them from the \
                 directory of 'mortar token'",
            ));
        }
        let dir = KeyDir::new(&state_dir.join(format!(
            "keys-{:032x}",
            xxh3_128(format!("{files:?}").as_bytes())
        )));
        if !files.is_empty() {
            dir.require_tls()
                .map_err(|it| Status::internal(it.to_string()))?;
        }
        if !matches!(dir.host_key(), Ok(Some(_))) {
            files
                .iter()
                .try_for_each(|(name, text)| dir.write(name, text))
                .map_err(|it| Status::internal(it.to_string()))?;
        }
        Ok(Pool {
            hosts,
            port,
            key_dir: dir.path().to_owned(),
        })
    }
}
