//! Files migrate to another replica set and back.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{FallocateFlags, Mode, OFlags};
use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::outage::StopWhenDropped;
use tests::simulator::Random;

use super::writer::{TIMEOUT, brick_dir};

const DISK_MIB: u32 = 1600;
/// Size of the file placed next to a brick to make its disk the fuller one.
const BALLAST_MIB: u64 = 700;
const FILES: usize = 80;
const BYTES: usize = 200_000;
/// Number of round trips that the files make.
const ROUNDS: usize = 2;
/// Number of worker threads; each has its own share of the files.
const WORKERS: usize = 4;

/// Overwrites or appends to the files of worker `worker` through descriptors that stay open, and
/// verifies them, until `stop` is set.
fn run_worker(tree: &Path, worker: usize, stop: &AtomicBool) {
    let mut random = Random::of_this_run();
    let mut files: Vec<(File, Vec<u8>, bool)> = (worker..FILES)
        .step_by(WORKERS)
        .map(|number| {
            let is_log = number % 3 == 0;
            let mut options = File::options();
            options.read(true).create(true).write(true).append(is_log);
            let file = options.open(tree.join(format!("f{number}"))).unwrap();
            let content = vec![number as u8; BYTES];
            file.write_all_at(&content, 0).unwrap();
            (file, content, is_log)
        })
        .collect();
    while !stop.load(Ordering::Relaxed) {
        let at = random.below(files.len());
        let (file, content, is_log) = &mut files[at];
        let block = vec![random.below(256) as u8; 1 + random.below(4000)];
        if *is_log {
            if content.len() > 2 * BYTES {
                file.set_len(BYTES as u64).unwrap();
                content.truncate(BYTES);
            }
            // O_APPEND writes at EOF, regardless of the offset.
            file.write_all_at(&block, 0).unwrap();
            content.extend(&block);
        } else {
            let offset = random.below(BYTES - block.len());
            file.write_all_at(&block, offset as u64).unwrap();
            content[offset..offset + block.len()].copy_from_slice(&block);
        }
        if random.below(8) == 0 {
            file.sync_all().unwrap();
        }
        let seen = file.metadata().unwrap();
        assert_eq!(
            (seen.nlink(), seen.len()),
            (1, content.len() as u64),
            "file {at} of worker {worker}"
        );
        let mut actual = vec![0; content.len()];
        file.read_exact_at(&mut actual, 0).unwrap();
        assert!(actual == *content, "file {at} of worker {worker}");
    }
    for (at, (file, content, _)) in files.into_iter().enumerate() {
        drop(file);
        let actual = fs::read(tree.join(format!("f{}", worker + at * WORKERS))).unwrap();
        assert!(
            actual == content,
            "file {at} of worker {worker}, opened by path"
        );
    }
}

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

#[test(busy, long)]
fn open_files_migrate_to_another_set_and_back() {
    let (cluster, sets) = two_sets();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let tree = mount.join("tree");
    fs::create_dir(&tree).unwrap();
    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}"));
    mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
    let files_in = |set: usize| files_below(brick_dir(&sets[set][0]));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let (tree, stop) = (&tree, &stop);
        let workers =
            [0, 1, 2, 3].map(|worker| scope.spawn(move || run_worker(tree, worker, stop)));
        let fails = || workers.iter().any(|it| it.is_finished());
        wait_until(TIMEOUT, "all files have been created", || {
            fails() || files_in(0) + files_in(1) == FILES
        });
        for round in 0..2 * ROUNDS {
            let full = round % 2;
            make_fuller(&sets, full);
            if round == 0 {
                mortar(&format!("rebalance {VOLUME} start")).ok();
            }
            wait_until(TIMEOUT, "all files have migrated to the other set", || {
                fails() || files_in(full) == 0
            });
        }
        stop.store(true, Ordering::Relaxed);
        workers.into_iter().for_each(|it| it.join().unwrap());
    });
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
