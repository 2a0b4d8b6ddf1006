//! A volume of small files and hard links grows from two replica sets to three, and shrinks to one.
//! Meanwhile a worker verifies every byte, hosts are killed, and one loses power.
//!
//! `MORTAR_TEST_FILES` overrides the number of files.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use tests::cluster::{Cluster, FileSystem, PowerCutSymptom, VOLUME, cut_power, wait_until};
use tests::outage::StopWhenDropped;
use tests::random::Random;
use tests::report;

use super::verifying_workload::{ExpectedFile, WorkerStats, run_worker};
use super::writer::brick_dir;

const FILES: usize = 100_000;
const FILES_PER_DIR: usize = 50;
/// One in this many files has a second link, in a random directory.
const LINK_EVERY: usize = 10;
const PEERS: [&str; 6] = ["gfs01", "gfs02", "gfs03", "gfs04", "gfs05", "gfs06"];
/// The primary of the third set, which remains at the end.
const POWER_HOST: &str = "gfs05";
const TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Counts the entries below `dir` whose type `matches`.
fn count(dir: &Path, matches: fn(&fs::FileType) -> bool) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let counts = entries.map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count(&entry.path(), matches),
        kind => u64::from(kind.as_ref().is_ok_and(matches)),
    });
    counts.sum()
}

fn files_in(brick: &str) -> u64 {
    count(
        &brick_dir(brick).join(".mortar/handle"),
        fs::FileType::is_file,
    )
}

/// Runs the migrations of the test, and adds up counters that restart with their brickd.
struct Operator<'a> {
    cluster: &'a Cluster,
    stats: &'a Mutex<WorkerStats>,
    has_failed: &'a dyn Fn() -> bool,
    counters: HashMap<u64, u64>,
    /// The targets that were missed. They are asserted after the data has been verified.
    misses: Vec<String>,
}

impl Operator<'_> {
    fn mortar(&self, words: &str) -> String {
        self.cluster
            .mortar("gfs02", &format!("volume {words}"))
            .ok()
    }

    fn newly_migrated(&mut self) -> u64 {
        let states = self
            .cluster
            .host("gfs02")
            .brick_states(VOLUME)
            .unwrap_or_default();
        let counters = states
            .into_iter()
            .filter_map(|it| Some((it.id, it.relocations?.files)));
        counters
            .map(|(brick, now)| {
                now.checked_sub(self.counters.insert(brick, now).unwrap_or(0))
                    .unwrap_or(now)
            })
            .sum()
    }

    /// Starts `task`, which should migrate `ideal` files, and waits until its status `is_done`. Each
    /// of the `victims` fails after a further quarter of the files.
    fn migrate(&mut self, task: &str, ideal: u64, victims: &[&str], is_done: fn(&str) -> bool) {
        self.mortar(&format!("{task} start"));
        let (began, mut moved, mut victims) = (Instant::now(), 0, (1..).zip(victims).peekable());
        wait_until(TIMEOUT, task, || {
            std::thread::sleep(POLL_INTERVAL);
            assert!(!(self.has_failed)(), "the worker has failed");
            moved += self.newly_migrated();
            if let Some((_, name)) = victims.next_if(|(at, _)| moved > at * ideal / 4) {
                self.fail_host(name);
            }
            is_done(&self.mortar(&format!("{task} status")))
        });
        moved += self.newly_migrated();
        assert!(
            victims.next().is_none(),
            "only {moved} of {ideal} files have migrated"
        );
        let WorkerStats {
            operations,
            longest,
        } = std::mem::take(&mut *self.stats.lock().unwrap());
        let (took, command) = (began.elapsed(), task.split(' ').next().unwrap());
        let line = format!(
            "{command}: {moved} files in {took:.0?}, ideally {ideal}; the longest of {operations} operations took {longest:.1?}"
        );
        self.record(line, moved * 10 <= ideal * 12 && longest < PAUSE_MAX);
    }

    fn fail_host(&self, name: &str) {
        let host = self.cluster.host(name);
        println!("{:.1?}: {name} fails", UNIX_EPOCH.elapsed().unwrap());
        if name == POWER_HOST {
            cut_power(
                &[host],
                PowerCutSymptom::ClosedConnections,
                &mut Random::of_this_run(),
            );
            host.power_on();
        } else {
            host.kill_brickd();
            host.start_brickd();
        }
    }

    fn check_shares(&mut self, sets: &[&[String]]) {
        let files: Vec<u64> = sets.iter().map(|bricks| files_in(&bricks[1])).collect();
        let share = files.iter().sum::<u64>() / files.len() as u64;
        let is_even = files.iter().all(|it| it.abs_diff(share) <= share / 10);
        self.record(format!("files in each set: {files:?}"), is_even);
    }

    fn record(&mut self, line: String, is_met: bool) {
        report::measurement(&line);
        self.misses.extend((!is_met).then_some(line));
    }
}

#[test(full_scale, busy, long)]
fn small_files_spread_over_three_sets_and_end_in_one() {
    let files = std::env::var("MORTAR_TEST_FILES").map_or(FILES, |it| it.parse().unwrap());
    let (dirs, mut random) = (files / FILES_PER_DIR, Random::of_this_run());
    let cluster = Cluster::new(&[&PEERS[..], &["client", "other"]].concat());
    let bricks = PEERS.map(|name| match name {
        POWER_HOST => cluster.host(name).power_disk(FileSystem::Ext4),
        _ => {
            // All disks are equally full at first, because each holds a data directory.
            let host = cluster.host(name);
            let brick = host.small_disk(8 << 10, "noatime,noinit_itable");
            fs::create_dir(host.brick("disk/data")).unwrap();
            std::os::unix::fs::symlink(host.brick("disk/data"), host.data_dir()).unwrap();
            brick
        }
    });
    let sets: Vec<&[String]> = bricks.chunks(2).collect();
    cluster.bootstrap_with_bricks(&PEERS, &bricks[..4], 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs02,gfs04:/v01", ""));
    let tops = mounts.each_ref().map(|mount| mount.join("data"));
    let roots = [&*tops[0], &*tops[1]];
    (0..dirs).for_each(|at| fs::create_dir_all(roots[0].join(format!("d{at}"))).unwrap());
    let expected = |number| ExpectedFile {
        number,
        dir: number / FILES_PER_DIR,
        link_dir: (number % LINK_EVERY == 0).then(|| random.below(dirs)),
        blocks: vec![0; 1 + random.below(2)],
    };
    let known: Vec<ExpectedFile> = (0..files).map(expected).collect();
    in_parallel(&known, |file| file.create(roots[0]));

    let (stats, stop) = (Mutex::default(), AtomicBool::new(false));
    let (known, misses) = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let worker = scope.spawn(|| run_worker(known, (roots, dirs), &stats, &stop));
        let mut operator = Operator {
            cluster: &cluster,
            stats: &stats,
            has_failed: &|| worker.is_finished(),
            counters: HashMap::new(),
            misses: Vec::new(),
        };
        operator.mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive"));
        operator.mortar(&format!("add-brick {VOLUME} {} force", sets[2].join(" ")));
        let rebalance = format!("rebalance {VOLUME}");
        operator.migrate(&rebalance, files as u64 / 3, &["gfs01", POWER_HOST], |it| {
            !it.contains("in progress")
        });
        operator.mortar(&format!("{rebalance} stop"));
        for (set, victim) in [(0, "gfs06"), (1, "gfs03")] {
            operator.check_shares(&sets[set..]);
            let remove = format!("remove-brick {VOLUME} {}", sets[set].join(" "));
            operator.migrate(&remove, files_in(&sets[set][1]), &[victim], |it| {
                it.contains("run 'commit'")
            });
            operator.mortar(&format!("{remove} commit"));
        }
        stop.store(true, Ordering::Relaxed);
        let misses = operator.misses;
        (worker.join().unwrap(), misses)
    });

    in_parallel(&known, |file| file.assert_matches_in(roots[1]));
    assert_eq!(
        count(roots[1], fs::FileType::is_file) as usize,
        files + files / LINK_EVERY
    );
    let pointers = brick_dir(&sets[2][1]).join(".mortar-pointers");
    wait_until(TIMEOUT, "no pointer is left", || {
        count(&pointers, fs::FileType::is_symlink) == 0
    });
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
    assert!(misses.is_empty(), "{misses:#?}");
}

fn in_parallel(files: &[ExpectedFile], work: impl Fn(&ExpectedFile) + Sync) {
    std::thread::scope(|scope| {
        for part in files.chunks(files.len().div_ceil(4)) {
            scope.spawn(|| part.iter().for_each(&work));
        }
    });
}
