//! A rebalance of a few files, each of which exceeds the share of any one set.

use std::fs::{self, File};

use rustix::fs::{FallocateFlags, fallocate};
use tests::cluster::{Cluster, VOLUME, wait_until};

use super::writer::{TIMEOUT, brick_dir};

const DISK_MIB: u32 = 400;
const FILE_BYTES: u64 = 28 << 20;

/// Counts the large files that `brick` stores.
fn count_files(brick: &str) -> usize {
    let buckets = fs::read_dir(brick_dir(brick).join(".mortar/handle")).unwrap();
    let handles = buckets.flat_map(|it| fs::read_dir(it.unwrap().path()).unwrap());
    let sizes = handles.map(|it| it.unwrap().metadata().unwrap().len());
    sizes.filter(|size| *size == FILE_BYTES).count()
}

#[test]
fn large_files_migrate_until_no_move_evens_out_the_sets() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    let bricks = [0, 1, 2, 3].map(|set| host.disk_of_set(set, DISK_MIB));
    cluster.bootstrap_with_bricks(&["gfs01"], &bricks[..1], 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    for name in ["a", "b", "c"] {
        let file = File::create(mount.join(name)).unwrap();
        fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES).unwrap();
    }
    let added = bricks[1..].join(" ");
    host.mortar(&format!("volume add-brick {VOLUME} {added} force"))
        .ok();
    host.mortar(&format!("volume rebalance {VOLUME} start"))
        .ok();
    let progress = || {
        let states = host.brick_states(VOLUME).unwrap().into_iter();
        Vec::from_iter(states.map(|it| it.relocations.unwrap_or_default()))
    };
    wait_until(TIMEOUT, "the rebalance completes", || {
        progress().iter().all(|it| it.is_done)
    });
    let mut counts = bricks.each_ref().map(|it| count_files(it));
    counts.sort_unstable();
    assert_eq!(counts, [0, 1, 1, 1]);
    assert_eq!(progress().iter().map(|it| it.files).sum::<u64>(), 2);
}
