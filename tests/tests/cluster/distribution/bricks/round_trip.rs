//! Files migrate to another replica set and back.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags};
use tests::cluster::{Cluster, VOLUME, wait_until};

use super::writer::{TIMEOUT, brick_dir};

const DISK_MIB: u32 = 1600;
/// Size of the file placed next to a brick to make its disk the fuller one.
const BALLAST_MIB: u64 = 700;
const BYTES: usize = 200_000;

/// Counts the files of at least `BYTES` in a brick. Their paths depend on the set in which their
/// directory was placed.
fn files_below(directory: impl AsRef<Path>) -> usize {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let count = |entry: fs::DirEntry| match entry.metadata() {
        Ok(it) if it.is_dir() && entry.file_name() != ".mortar" => files_below(entry.path()),
        Ok(it) => usize::from(it.is_file() && it.len() >= BYTES as u64),
        Err(_) => 0,
    };
    entries.map(count).sum()
}

/// The bricks of two replica sets.
type Sets = [[String; 2]; 2];

fn two_sets() -> (Cluster, Sets) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    let sets = [0, 1].map(|set| {
        let disk = |host| cluster.host(host).disk_of_set(set, DISK_MIB);
        ["gfs01", "gfs02"].map(disk)
    });
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02"], sets.as_flattened(), 2);
    (cluster, sets)
}

/// Moves the ballast to the disks of the set `full`.
fn make_fuller(sets: &Sets, full: usize) {
    let ballast = |brick: &String| brick_dir(brick).with_file_name("ballast");
    for brick in &sets[1 - full] {
        let _ = fs::remove_file(ballast(brick));
    }
    for brick in &sets[full] {
        let file = File::create(ballast(brick)).unwrap();
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_MIB << 20).unwrap();
    }
}

/// A mount that has missed the first migration still expects the file in its first set.
#[test(busy)]
fn a_mount_with_a_stale_location_does_not_see_the_copy_of_a_returning_file() {
    const SIZE: usize = 48 << 20;
    let (cluster, sets) = two_sets();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let content = vec![7; SIZE];
    // In a subdirectory, the file starts in the set of its entry, which can always redirect a mount.
    fs::create_dir(mount.join("tree")).unwrap();
    fs::write(mount.join("tree/file"), &content).unwrap();
    let stale = cluster.mount("client", "gfs01,gfs02:/v01", "");
    // This keeps the inode cached, but does not open the file on the bricks.
    let inode = rustix::fs::open(stale.join("tree/file"), OFlags::PATH, Mode::empty()).unwrap();
    let files_in = |set: usize| files_below(brick_dir(&sets[set][0]));
    let first = files_in(1);
    make_fuller(&sets, first);
    cluster
        .mortar("gfs02", &format!("volume rebalance {VOLUME} start"))
        .ok();
    wait_until(TIMEOUT, "the file has left", || files_in(first) == 0);
    make_fuller(&sets, 1 - first);
    wait_until(TIMEOUT, "the file begins to return", || {
        files_in(first) == 1
    });
    let seen = rustix::fs::fstat(&inode).unwrap();
    assert_eq!(
        (seen.st_size, seen.st_mode & libc::S_ISVTX),
        (SIZE as i64, 0)
    );
    wait_until(TIMEOUT, "the file has returned", || {
        files_in(1 - first) == 0
    });
    assert!(fs::read(stale.join("tree/file")).unwrap() == content);
    drop(inode);
    cluster.assert_volume_check_clean(VOLUME);
    stale.unmount();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
