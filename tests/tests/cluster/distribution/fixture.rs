//! Fixture with two replica sets on different hosts, for tests that lose or partition a set.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

pub const SOURCE: &str = "gfs03,gfs01,gfs02:/v01";
/// The host of each set.
pub const HOSTS: [&str; 2] = ["gfs01", "gfs02"];

/// Creates a cluster with two single-brick replica sets and a witness.
pub fn cluster() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let bricks = HOSTS.map(|host| cluster.host(host).brick_spec("brick"));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 1);
    cluster
}

/// Creates the top-level directory `name` in replica set `set`, retrying until placement picks that
/// set.
pub fn create_dir_in_set(cluster: &Cluster, mount: &Mount, set: usize, name: &str) -> PathBuf {
    for attempt in 0..200 {
        let tried = format!("{name}{attempt}");
        fs::create_dir(mount.join(&tried)).unwrap();
        if cluster.host(HOSTS[0]).brick("brick").join(&tried).exists() == (set == 0) {
            fs::rename(mount.join(&tried), mount.join(name)).unwrap();
            return mount.join(name);
        }
        fs::remove_dir(mount.join(&tried)).unwrap();
    }
    panic!("no directory is placed in set {set}");
}

/// Starts to remove the set of `brick`, waits until it is empty, and runs `remove-brick` with `then`.
pub fn drain(cluster: &Cluster, brick: &str, then: &str) {
    let remove = |what| {
        cluster
            .mortar(
                "gfs03",
                &format!("volume remove-brick {VOLUME} {brick} {what}"),
            )
            .ok()
    };
    remove("start");
    wait_until(Duration::from_secs(120), "the set is empty", || {
        remove("status").contains("run 'commit'")
    });
    remove(then);
}

pub fn write_synced(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    File::open(path).unwrap().sync_all().unwrap();
}

/// Returns the sorted contents of all readable files under `directory`.
pub fn contents(directory: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match fs::read_to_string(entry.path()) {
            Ok(text) => all.push(text),
            Err(_) => all.extend(contents(&entry.path())),
        }
    }
    all.sort();
    all
}
