//! Directory quotas.

mod accounting;
mod commands;
mod limits;

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use serde_json::Value;
use tests::cluster::{Cluster, CommandOutput, Mount};

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
const SOURCE: &str = "gfs03,gfs01,gfs02:/v01";
const SOON: Duration = Duration::from_secs(60);

/// Bytes, files and directories.
type Usage = [u64; 3];

/// Starts a volume with quotas enabled and the directory `/tenant`. Its files spread over all sets.
fn volume(sets: usize) -> (Cluster, Mount) {
    let cluster = Cluster::new(&[&PEERS[..], &["client"]].concat());
    cluster.bootstrap_sets(&PEERS, 2, sets);
    cluster
        .mortar("gfs03", "volume set v01 cluster.placement file")
        .ok();
    quota(&cluster, "enable").ok();
    let mount = cluster.mount("client", SOURCE, "");
    fs::create_dir(mount.join("tenant")).unwrap();
    (cluster, mount)
}

pub fn quota(cluster: &Cluster, words: &str) -> CommandOutput {
    cluster
        .any_peer()
        .mortar(&format!("volume quota v01 {words}"))
}

/// Counts a tree through a mount.
fn recount(top: &Path) -> Usage {
    let (mut pending, mut sizes, mut directories) = (vec![top.to_owned()], HashMap::new(), 0);
    while let Some(path) = pending.pop() {
        let found = path.symlink_metadata().unwrap();
        if found.is_dir() {
            directories += 1;
            pending.extend(fs::read_dir(path).unwrap().map(|it| it.unwrap().path()));
        } else {
            sizes.insert(
                found.ino(),
                u64::from(found.is_file()) * found.len().next_multiple_of(4096),
            );
        }
    }
    [sizes.values().sum(), sizes.len() as u64, directories]
}

fn listed(cluster: &Cluster, path: &str) -> (String, Usage) {
    let reply: Value =
        serde_json::from_str(&quota(cluster, &format!("list {path} --json")).ok()).unwrap();
    let row = &reply["quotas"][0];
    (
        row["state"].as_str().unwrap().to_owned(),
        ["bytes", "files", "directories"].map(|it| row[it].as_u64().unwrap()),
    )
}

/// Removed files are freed in the background.
#[track_caller]
pub fn wait_for_usage(cluster: &Cluster, path: &str, expected: Usage) {
    let began = Instant::now();
    while let found = listed(cluster, path)
        && found != ("active".to_owned(), expected)
    {
        assert!(
            began.elapsed() < SOON,
            "{path} has {found:?}, not {expected:?}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn errno<T>(outcome: io::Result<T>) -> i32 {
    outcome.map_or_else(|it| it.raw_os_error().unwrap(), |_| 0)
}
