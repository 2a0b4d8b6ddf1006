//! `remove-brick` migrates a very large directory to other disks while it is in use. With
//! `MORTAR_TEST_SCALE=full` the directory has a million files.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::outage::StopWhenDropped;
use tests::scale;

use super::writer::brick_dir;

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
const WORKERS: usize = 6;
/// Interval between status queries, the same as with `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Creates an empty file for each number in `numbers`.
fn create_files(dir: &Path, numbers: Range<usize>) {
    for number in numbers {
        fs::write(dir.join(format!("file{number}")), "").unwrap();
    }
}

/// Renames, creates and deletes files until `stop` is set. Returns the highest latency of an
/// operation.
fn modify_until_stopped(dir: &Path, files: usize, stop: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        scale::pace();
        let file = dir.join(format!("file{}", round * 7919 % files));
        let (other, new) = (dir.join("renamed"), dir.join("new"));
        let steps: [&dyn Fn() -> std::io::Result<()>; 5] = [
            &|| fs::rename(&file, &other),
            &|| fs::write(&new, "text"),
            &|| fs::rename(&other, &file),
            &|| fs::metadata(&file).map(drop),
            &|| fs::remove_file(&new),
        ];
        for (at, step) in steps.into_iter().enumerate() {
            let began = Instant::now();
            step().unwrap_or_else(|error| panic!("step {at} with {}: {error}", file.display()));
            longest = longest.max(began.elapsed());
        }
    }
    longest
}

#[test(busy, long)]
fn large_directory_migrates_to_other_disks() {
    let files = scale::pick(500, 1_000_000);
    let timeout = scale::pick(Duration::from_secs(300), Duration::from_secs(7200));
    let disk_mib = scale::pick(600, 40 << 10);
    let cluster = Cluster::new(&[&PEERS[..], &["client", "other"]].concat());
    let bricks = PEERS.map(|host| cluster.host(host).small_disk(disk_mib, "noatime"));
    cluster.bootstrap_with_bricks(&PEERS, &bricks, 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs03,gfs04:/v01", ""));
    let big = mounts.each_ref().map(|mount| mount.join("big"));
    fs::create_dir(&big[0]).unwrap();
    let began = Instant::now();
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            let numbers = files * worker / WORKERS..files * (worker + 1) / WORKERS;
            let dir = &big[worker % 2];
            scope.spawn(move || create_files(dir, numbers));
        }
    });
    println!("created {files} files in {:?}", began.elapsed());
    cluster.reset_watchdog();

    // Remove the replica set that stores the directory.
    let at = if brick_dir(&bricks[0]).join("big").exists() {
        0
    } else {
        2
    };
    let old = bricks[at..at + 2].join(" ");
    let remove = |what: &str| {
        cluster
            .mortar(
                "gfs04",
                &format!("volume remove-brick {VOLUME} {old} {what}"),
            )
            .ok()
    };
    let stop = AtomicBool::new(false);
    let began = Instant::now();
    let longest = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let worker = scope.spawn(|| modify_until_stopped(&big[0], files, &stop));
        remove("start");
        // Poll sparingly: each status query also loads the hosts.
        let mut last_poll = began;
        wait_until(timeout, "the directory has been migrated", || {
            cluster.reset_watchdog();
            if worker.is_finished() {
                return true;
            }
            if last_poll.elapsed() < POLL_INTERVAL {
                return false;
            }
            last_poll = Instant::now();
            remove("status").contains("run 'commit' to remove the old bricks")
        });
        println!("migrated the directory in {:?}", began.elapsed());
        if !worker.is_finished() {
            remove("commit");
        }
        stop.store(true, Ordering::Relaxed);
        worker.join().unwrap()
    });
    println!("the slowest operation took {longest:?}");
    for dir in &big {
        let began = Instant::now();
        assert_eq!(fs::read_dir(dir).unwrap().count(), files);
        println!("listed the directory in {:?}", began.elapsed());
    }
    for brick in &bricks[at..at + 2] {
        assert!(!brick_dir(brick).join(".mortar").exists(), "{brick}");
    }
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
