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

use super::writer::folder;

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
const PROGRAMS: usize = 6;
/// Interval between status queries, the same as with `--watch`.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Creates an empty file for each number in `numbers`.
fn make(folder: &Path, numbers: Range<usize>) {
    for number in numbers {
        fs::write(folder.join(format!("file{number}")), "").unwrap();
    }
}

/// Renames, creates and deletes files until `stop` is set. Returns the highest latency of an
/// operation.
fn change(folder: &Path, files: usize, stop: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        scale::pace();
        let file = folder.join(format!("file{}", round * 7919 % files));
        let (other, new) = (folder.join("renamed"), folder.join("new"));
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
fn a_big_folder_moves_to_other_disks() {
    let files = scale::pick(2_000, 1_000_000);
    let within = scale::pick(Duration::from_secs(300), Duration::from_secs(7200));
    let disk_mib = scale::pick(600, 40 << 10);
    let cluster = Cluster::new(&[&PEERS[..], &["client", "other"]].concat());
    let bricks = PEERS.map(|host| cluster.host(host).small_disk(disk_mib, "noatime"));
    cluster.found_with(&PEERS, &bricks, 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs03,gfs04:/v01", ""));
    let big = mounts.each_ref().map(|mount| mount.join("big"));
    fs::create_dir(&big[0]).unwrap();
    let began = Instant::now();
    std::thread::scope(|scope| {
        for program in 0..PROGRAMS {
            let numbers = files * program / PROGRAMS..files * (program + 1) / PROGRAMS;
            let folder = &big[program % 2];
            scope.spawn(move || make(folder, numbers));
        }
    });
    println!("created {files} files in {:?}", began.elapsed());
    cluster.lives_on();

    // Find the replica set that stores the directory.
    let names = |brick: &str| {
        let tree = [
            folder(brick).join("big"),
            folder(brick).join(".mortar-set-1"),
        ];
        let entries = tree.iter().filter_map(|it| fs::read_dir(it).ok()).flatten();
        entries.count()
    };
    println!("entries per replica set: {:?}", [0, 2].map(|at| names(&bricks[at])));
    let at = if names(&bricks[0]) > files / 2 { 0 } else { 2 };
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
        let program = scope.spawn(|| change(&big[0], files, &stop));
        remove("start");
        // Poll sparingly: each status query also loads the hosts.
        let mut asked = began;
        wait_until(within, "the directory has been migrated", || {
            cluster.lives_on();
            if program.is_finished() {
                return true;
            }
            if asked.elapsed() < ASK_AGAIN {
                return false;
            }
            asked = Instant::now();
            remove("status").contains("run 'commit' to remove the old bricks")
        });
        println!("migrated the directory in {:?}", began.elapsed());
        if !program.is_finished() {
            remove("commit");
        }
        stop.store(true, Ordering::Relaxed);
        program.join().unwrap()
    });
    println!("the slowest operation took {longest:?}");
    for folder in &big {
        let began = Instant::now();
        assert_eq!(fs::read_dir(folder).unwrap().count(), files);
        println!("listed the directory in {:?}", began.elapsed());
    }
    for brick in &bricks[at..at + 2] {
        assert!(!folder(brick).join(".mortar").exists(), "{brick}");
    }
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_check_finds_nothing(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
