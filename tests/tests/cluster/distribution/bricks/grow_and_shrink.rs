//! A third replica set is added and its bricks are removed again, while workers verify every byte
//! of many files.
//!
//! `MORTAR_TEST_SCALE=full` uses 50,000 files with 5 GiB in total.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, FileSystem, PowerCutSymptom, VOLUME, cut_power, wait_until};
use tests::outage::StopWhenDropped;
use tests::scale;
use tests::simulator::Random;

use super::verifying_workload::{ExpectedFile, WorkerStats, run_worker};
use super::writer::brick_dir;

/// Number of worker threads; each has its own files.
const WORKERS: usize = 3;
/// Number of top-level directories, which are distributed over all replica sets.
const DIRS: usize = 24;

/// Returns the disk space allocated to the files under `dir`.
fn used_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}

#[test(busy, long)]
fn volume_grows_and_shrinks_under_a_verifying_workload() {
    let files = scale::pick(200, 50_000);
    let disk_mib = scale::pick(600, 8 << 10);
    let blocks = scale::pick(32..=96, 12..=40);
    let timeout = scale::pick(Duration::from_secs(240), Duration::from_secs(3600));

    let peers = ["gfs01", "gfs02", "gfs03", "gfs04", "gfs05", "gfs06"];
    let cluster = Cluster::new(&[&peers[..], &["client", "other"]].concat());
    let bricks: [String; 6] = std::array::from_fn(|at| {
        let host = cluster.host(peers[at]);
        match peers[at] {
            "gfs05" => host.power_disk(FileSystem::Ext4),
            _ => host.small_disk(disk_mib, "noatime"),
        }
    });
    cluster.bootstrap_with_bricks(&peers, &bricks[..4], 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs03:/v01", ""));
    let roots = [mounts[0].path(), mounts[1].path()];
    let mut random = Random::of_this_run();
    (0..DIRS).for_each(|at| fs::create_dir(roots[0].join(format!("d{at}"))).unwrap());
    let mut known: [Vec<ExpectedFile>; WORKERS] = std::array::from_fn(|_| Vec::new());
    for number in 0..files {
        let len = random.between(*blocks.start(), *blocks.end()) as usize;
        let file = ExpectedFile {
            number,
            dir: random.below(DIRS),
            link_dir: None,
            blocks: vec![0; len],
        };
        file.create(roots[0]);
        known[number % WORKERS].push(file);
    }

    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}"));
    let new = bricks[4..].join(" ");
    let pace = Mutex::new(WorkerStats::default());
    let measured = |what: &str, began: Instant| {
        let WorkerStats {
            operations,
            longest,
        } = std::mem::take(&mut *pace.lock().unwrap());
        let rate = f64::from(operations) / began.elapsed().as_secs_f64();
        println!("{what}: {rate:.0} changes/s, the longest took {longest:?}");
    };
    let stop = AtomicBool::new(false);
    let known = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let workers =
            known.map(|files| scope.spawn(|| run_worker(files, (roots, DIRS), &pace, &stop)));
        let fails = || workers.iter().any(|it| it.is_finished());
        let some_work = || {
            let began = Instant::now();
            let is_done = || fails() || pace.lock().unwrap().operations > scale::pick(120, 10_000);
            wait_until(timeout, "the workers make progress", is_done);
            began
        };
        // Kills and restarts brickd on two hosts, each after `wait_before` returns, then briefly
        // cuts power to a third.
        let mut lose_hosts = |killed: [&str; 2], wait_before: &dyn Fn(usize)| {
            for (at, host) in killed.into_iter().enumerate() {
                wait_before(at);
                cluster.host(host).kill_brickd();
                some_work();
                cluster.host(host).start_brickd();
            }
            // Wait first: while a replica is out of sync, unsynced data exists only on the other
            // one.
            cluster.wait_in_sync(VOLUME);
            cut_power(
                &[cluster.host("gfs05")],
                PowerCutSymptom::Silence,
                &mut random,
            );
            some_work();
            cluster.host("gfs05").power_on();
        };
        measured("without a rebalance", some_work());

        mortar(&format!("add-brick {VOLUME} {new} force")).ok();
        mortar(&format!("rebalance {VOLUME} start")).ok();
        measured("during the rebalance", some_work());
        mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
        let arrived = |bytes: u64| {
            let actual = || used_bytes(&brick_dir(&bricks[5])) > bytes;
            wait_until(timeout, "files migrate", || fails() || actual());
        };
        // Kill the primary of a source set, then that of the target set, then cut power to a host.
        lose_hosts(["gfs01", "gfs06"], &|at| arrived([1, 4][at] << 20));
        wait_until(timeout, "the rebalance completes", || {
            let status = mortar(&format!("rebalance {VOLUME} status")).ok();
            fails() || !status.contains("in progress")
        });
        let used = [0, 2, 5].map(|at: usize| used_bytes(&brick_dir(&bricks[at])) >> 20);
        println!("MiB in the replica sets: {used:?}");
        mortar(&format!("rebalance {VOLUME} stop")).ok();

        std::mem::take(&mut *pace.lock().unwrap());
        let remove = |what: &str| mortar(&format!("remove-brick {VOLUME} {new} {what}"));
        remove("start").ok();
        measured("during remove-brick", some_work());
        lose_hosts(["gfs03", "gfs06"], &|_| ());
        wait_until(timeout, "remove-brick is ready to commit", || {
            let status = remove("status").ok();
            fails() || status.contains("run 'commit' to remove the old bricks")
        });
        if !fails() {
            remove("commit").ok();
        }
        some_work();
        stop.store(true, Ordering::Relaxed);
        workers.map(|worker| worker.join().unwrap())
    });

    for file in known.iter().flatten() {
        roots.iter().for_each(|root| file.assert_matches_in(root));
    }
    let names = (0..DIRS).map(|at| {
        let names = fs::read_dir(roots[1].join(format!("d{at}"))).unwrap();
        names.count()
    });
    assert_eq!(names.sum::<usize>(), files);
    for brick in &bricks[4..] {
        assert!(!brick_dir(brick).join(".mortar").exists(), "{brick}");
    }
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
