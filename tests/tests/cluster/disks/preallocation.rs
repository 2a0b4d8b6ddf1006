//! Space allocated with fallocate(2) survives heal and migration, and a full replica set does not
//! block new files.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use tests::cluster::{Cluster, VOLUME, wait_until};

const TIMEOUT: Duration = Duration::from_secs(90);
const MIB: u64 = 1 << 20;

/// Creates a file with 8 MiB preallocated and data in the middle, then an 8 MiB hole, and 4 MiB
/// preallocated past EOF.
fn preallocate(path: &Path) {
    let file = File::create(path).unwrap();
    file.set_len(16 * MIB).unwrap();
    fallocate(&file, FallocateFlags::empty(), 0, 8 * MIB).unwrap();
    fallocate(&file, FallocateFlags::KEEP_SIZE, 16 * MIB, 4 * MIB).unwrap();
    file.write_all_at(b"data", 3 * MIB).unwrap();
    file.sync_all().unwrap();
}

#[track_caller]
fn assert_preallocated(path: &Path) {
    let stored = fs::metadata(path).unwrap();
    let sizes = (stored.len() / MIB, stored.blocks() * 512 / MIB);
    assert_eq!(sizes, (16, 12), "size and allocation of {}", path.display());
}

#[test]
fn preallocated_space_survives_a_heal_and_a_rebalance() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let disks = |set| ["gfs01", "gfs02"].map(|host| cluster.host(host).disk_of_set(set, 600));
    cluster.bootstrap_single_set(&["gfs01", "gfs02"], &disks(0));
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let offline = cluster.backup(VOLUME);
    offline.stop_brickd();
    let names: Vec<String> = (0..8).map(|number| format!("image{number}")).collect();
    names.iter().for_each(|name| preallocate(&mount.join(name)));
    offline.start_brickd();
    cluster.wait_healed(VOLUME);
    for name in &names {
        assert_preallocated(&offline.brick("disk-0/brick").join(name));
    }

    offline
        .mortar(&format!(
            "volume add-brick {VOLUME} {} force",
            disks(1).join(" ")
        ))
        .ok();
    offline
        .mortar(&format!("volume rebalance {VOLUME} start"))
        .ok();
    wait_until(TIMEOUT, "files migrate", || cluster.files_migrated() >= 2);
    let other = cluster.mount("client", "gfs01,gfs02:/v01", "");
    names
        .iter()
        .for_each(|name| assert_preallocated(&other.join(name)));
}

#[test]
fn new_files_in_a_full_set_spill_over_to_another_set() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    cluster.bootstrap_single_set(&["gfs01"], &[host.disk_of_set(0, 420)]);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::create_dir(mount.join("data")).unwrap();
    let log = File::create(mount.join("data/log")).unwrap();
    host.mortar(&format!(
        "volume add-brick {VOLUME} {} force",
        host.disk_of_set(1, 900)
    ))
    .ok();
    cluster.wait_in_sync(VOLUME);
    let mut size = 0;
    for step in [MIB, 4096] {
        while fallocate(&log, FallocateFlags::empty(), size, step).is_ok() {
            size += step;
        }
    }
    assert!(
        log.write_all_at(&[0; 1 << 16], size).is_err(),
        "the replica set should be full"
    );
    for name in ["new", "data/new"] {
        fs::write(mount.join(name), "new").unwrap();
        fs::create_dir(mount.join(name).with_extension("d")).unwrap();
    }
}
