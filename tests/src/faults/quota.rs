//! The quota under which the workloads run when the features are combined.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mortar_proto::registry::ReplicaSet;
use serde_json::Value;

use super::Counts;
use super::clients::Client;
use crate::cluster::{Cluster, VOLUME};

/// The quota's directory, relative to the mount point.
pub(super) const DIRECTORY: &str = "tenant";
/// The hard limit. The workloads stay far below it, because mounts stop buffering near a limit.
pub(super) const LIMIT_BYTES: u64 = 4 << 30;
/// A file counts with its size, rounded up to this.
const BLOCK_BYTES: u64 = 4096;
/// Timeout for removed files to be freed, and for interrupted work between sets to be finished.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(PartialEq, Eq, Debug, Default)]
struct Usage {
    bytes: u64,
    files: u64,
    directories: u64,
}

/// Creates the directory through `client`, and limits it.
pub(super) fn create(cluster: &Cluster, client: &Client) {
    let root = client.root().expect("the client is mounted");
    fs::create_dir(root.path.join(DIRECTORY)).expect("create the quota's directory");
    for words in [
        "enable".to_owned(),
        format!("limit-usage /{DIRECTORY} {LIMIT_BYTES}"),
    ] {
        let command = format!("volume quota {VOLUME} {words}");
        cluster.any_peer().mortar(&command).ok();
    }
}

/// Waits until the listed usage equals a recount through `client`, and until `volume check`, which
/// recounts the bricks, finds nothing. The workloads must have exited.
pub(super) fn verify(
    cluster: &Cluster,
    client: &Client,
    counts: &mut Counts,
) -> Result<(), String> {
    let root = client.root().ok_or("the client is not mounted")?;
    let mut recounted = Usage::default();
    recount(&root.path.join(DIRECTORY), &mut recounted)
        .map_err(|error| format!("cannot recount the quota: {error}"))?;
    let start = Instant::now();
    while let Err(why) = compare(cluster, &recounted) {
        if start.elapsed() > SETTLE_TIMEOUT {
            return Err(why);
        }
        evict_killed_mounts(cluster, counts);
        std::thread::sleep(POLL_INTERVAL);
    }
    counts.add("quota recounts", 1);
    Ok(())
}

/// Evicts the silent mounts. A killed mount keeps its open files until somebody needs their space,
/// and the quota counts those that have been removed.
fn evict_killed_mounts(cluster: &Cluster, counts: &mut Counts) {
    let peer = cluster.any_peer();
    let status = peer.mortar(&format!("volume status {VOLUME} --json"));
    let status: Value = serde_json::from_str(&status.stdout).unwrap_or_default();
    let bricks = status["volumes"][0]["bricks"].as_array();
    let silent = bricks
        .into_iter()
        .flatten()
        .filter_map(|brick| brick["silent_clients"].as_array())
        .flatten();
    let names = silent.filter_map(|it| Some(format!("{}:{}", it["host"].as_str()?, it["pid"])));
    for name in BTreeSet::from_iter(names) {
        let evicted = peer.mortar(&format!("volume evict {VOLUME} {name}"));
        counts.add("killed mounts evicted", evicted.status.success().into());
    }
}

fn compare(cluster: &Cluster, recounted: &Usage) -> Result<(), String> {
    let peer = cluster.any_peer();
    let output = peer.mortar(&format!("volume quota {VOLUME} list /{DIRECTORY} --json"));
    let listed = || {
        let reply: Value = serde_json::from_str(&output.stdout).ok()?;
        let row = Some(&reply["quotas"][0]).filter(|row| row["state"] == "active")?;
        Some(Usage {
            bytes: row["bytes"].as_u64()?,
            files: row["files"].as_u64()?,
            directories: row["directories"].as_u64()?,
        })
    };
    let empty = empty_remote_objects(cluster);
    let is_within =
        |listed: u64, seen: u64, surplus: u64| (seen..=seen + surplus).contains(&listed);
    let is_explained = |listed: Usage| {
        listed.bytes == recounted.bytes
            && is_within(listed.files, recounted.files, empty.files)
            && is_within(listed.directories, recounted.directories, empty.directories)
    };
    if !listed().is_some_and(is_explained) {
        return Err(format!(
            "the quota's directory has {recounted:?}, but {output}"
        ));
    }
    let check = peer.mortar(&format!("volume check {VOLUME}"));
    match check.status.success() {
        true => Ok(()),
        false => Err(check.to_string()),
    }
}

/// Counts the empty objects that are stored apart from their directory entry, or in quarantine. An
/// interrupted create leaves such an object without an entry, and the quota counts it.
fn empty_remote_objects(cluster: &Cluster) -> Usage {
    let (volume, mut empty) = (cluster.volume(VOLUME), Usage::default());
    let first_brick =
        |set: &ReplicaSet| volume.bricks.iter().find(|it| set.bricks.contains(&it.id));
    let mut directories = Vec::from_iter(
        volume
            .sets
            .iter()
            .filter_map(first_brick)
            .map(|it| PathBuf::from(&it.path)),
    );
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name(), entry.path());
            let is_remote = name.as_encoded_bytes().contains(&b'~');
            match fs::read_dir(&path) {
                Ok(_) if name == ".mortar" => {}
                Ok(entries) => {
                    empty.directories += u64::from(is_remote && entries.count() == 0);
                    directories.push(path);
                }
                Err(_) => {
                    empty.files +=
                        u64::from(is_remote && entry.metadata().is_ok_and(|it| it.len() == 0))
                }
            }
        }
    }
    empty
}

/// Adds the tree at `directory` to `usage`. The workloads create no hard links.
fn recount(directory: &Path, usage: &mut Usage) -> io::Result<()> {
    usage.directories += 1;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let found = path.symlink_metadata()?;
        if found.is_dir() {
            recount(&path, usage)?;
        } else {
            usage.files += 1;
            usage.bytes += found.len().next_multiple_of(BLOCK_BYTES);
        }
    }
    Ok(())
}
