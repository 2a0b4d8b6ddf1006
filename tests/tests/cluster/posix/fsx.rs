//! Runs fsx, which performs random reads, writes, mmaps, truncations, hole punches and copies on
//! one file and verifies every byte: on one mount, alternating between two mounts, and while bricks
//! are killed and healed.
//!
//! In CI each test repeats short runs for a fixed time. `MORTAR_TEST_SCALE=full` does ten runs of a
//! million operations per test, which takes an hour and a half on two cores (a `TMPDIR` in memory
//! spares the disk). A failure prints the seed that reproduces it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, Mount, RunningCommand, VOLUME};
use tests::report::measurement;
use tests::scale;
use tests::tools::assert_version;

const VERSION: &str = "0.3.2";
/// How long a test keeps starting new runs in CI, and the number of operations per run.
const TEST_DURATION: Duration = Duration::from_secs(12);
const OPERATIONS: u64 = 500;
/// Number of concurrent runs, each on its own file.
const CONCURRENT_RUNS: usize = 4;
/// Minimum number of heals that must finish while fsx runs, and how long a killed brick stays
/// offline before each.
const HEALS: usize = 4;
const OFFLINE_DURATION: Duration = Duration::from_millis(300);
/// Pause between a heal and the next kill at full scale, so that fsx makes progress.
const PAUSE_FULL: Duration = Duration::from_secs(5);
const RUNS_FULL: u64 = 10;
const OPERATIONS_FULL: u64 = 1_000_000;
const WITHIN: Duration = Duration::from_secs(240);
const WITHIN_FULL: Duration = Duration::from_secs(55 * 60);
/// Interval for polling whether a run has exited.
const POLL: Duration = Duration::from_millis(5);

/// How often fsx closes and reopens its file.
#[derive(Clone, Copy)]
enum ReopenRate {
    Sometimes,
    Often,
}

/// Returns an fsx configuration with every operation that Linux supports.
///
/// With an even seed each mmap write is synced immediately; with an odd seed it stays in the page
/// cache until writeback. Two of every four seeds use small operations that span few pages. No
/// operation has length 0: an empty posix_fallocate is EINVAL on any file system, which fsx
/// mistakes for a missing feature.
fn configuration(seed: u64, reopen_rate: ReopenRate) -> String {
    let close_open = match reopen_rate {
        ReopenRate::Sometimes => 2,
        ReopenRate::Often => 15,
    };
    // fsx never unmaps the mappings of its mmap reads. A process may have only 65,530, and each one
    // slows down later truncations on any file system.
    let mapread = scale::pick(10.0, 0.1);
    let max = if seed % 4 < 2 { 65_536 } else { 8_192 };
    format!(
        "nomsyncafterwrite = {}
[opsize]
min = 1
max = {max}
[weights]
close_open = {close_open}
copy_file_range = 6
fdatasync = 0.3
fsync = 0.3
invalidate = 1
mapread = {mapread}
mapwrite = 10
posix_fadvise = 2
posix_fallocate = 4
punch_hole = 6
read = 10
sendfile = 5
truncate = 5
write = 10
",
        seed % 2 == 1
    )
}

/// The settings for running fsx on a volume.
struct Fsx {
    dir: PathBuf,
    reopen_rate: ReopenRate,
    operations: u64,
    heading: &'static str,
}

impl Fsx {
    fn new(cluster: &Cluster, heading: &'static str, reopen_rate: ReopenRate) -> Self {
        assert_version("fsx", VERSION);
        Fsx {
            dir: cluster.scratch_dir("fsx"),
            reopen_rate,
            operations: scale::pick(OPERATIONS, OPERATIONS_FULL),
            heading,
        }
    }

    fn start(&self, seed: u64, file: &Path) -> Run {
        let configuration_file = self.dir.join(format!("fsx-{seed}.toml"));
        fs::write(&configuration_file, configuration(seed, self.reopen_rate)).unwrap();
        let mut command = Command::new("fsx");
        command
            .args(["-N", &self.operations.to_string()])
            .args(["-S", &seed.to_string()])
            .arg("-f")
            .arg(configuration_file)
            .arg("-P")
            .arg(&self.dir)
            .arg(file);
        Run {
            seed,
            process: RunningCommand::start(command),
            since: Instant::now(),
        }
    }

    /// Runs fsx with successive seeds and asserts that every run passes. `file` maps a seed to the
    /// path of its test file, and `meanwhile` is called repeatedly during the runs. In CI, new runs
    /// start at least until `enough` returns true.
    #[track_caller]
    fn run(
        &self,
        file: impl Fn(u64) -> PathBuf,
        mut meanwhile: impl FnMut(),
        enough: impl Fn() -> bool,
    ) {
        let start = Instant::now();
        let should_start = |runs| match scale::is_full() {
            true => runs < RUNS_FULL,
            false => start.elapsed() < TEST_DURATION || runs < 2 || !enough(),
        };
        let mut runs = 0;
        let mut running: Vec<Run> = Vec::new();
        loop {
            while running.len() < CONCURRENT_RUNS && should_start(runs) {
                runs += 1;
                running.push(self.start(runs, &file(runs)));
            }
            if running.is_empty() {
                break;
            }
            meanwhile();
            std::thread::sleep(POLL);
            for ended in running.extract_if(.., Run::is_over) {
                self.assert_passed(ended);
            }
        }
        measurement(&format!(
            "fsx {VERSION} {}: {runs} runs of {} operations in {:.0} s",
            self.heading,
            self.operations,
            start.elapsed().as_secs_f64()
        ));
    }

    #[track_caller]
    fn assert_passed(&self, run: Run) {
        let ran = run.process.finish(Duration::ZERO);
        let passed = ran.status.success();
        assert!(passed, "{}, seed {}: {ran}", self.heading, run.seed);
        if scale::is_full() {
            let took_s = ran.elapsed.as_secs_f64();
            measurement(&format!(
                "fsx {}, seed {}: passed, {took_s:.0} s",
                self.heading, run.seed
            ));
        }
    }
}

/// A running fsx process.
struct Run {
    seed: u64,
    process: RunningCommand,
    since: Instant,
}

impl Run {
    /// Returns whether the process has exited or exceeded its deadline.
    fn is_over(&mut self) -> bool {
        !self.process.is_running() || self.since.elapsed() > scale::pick(WITHIN, WITHIN_FULL)
    }
}

#[track_caller]
fn end(cluster: &Cluster, mounts: impl IntoIterator<Item = Mount>) {
    cluster.assert_healed_and_equal();
    mounts.into_iter().for_each(Mount::unmount);
    cluster.assert_logs_clean(&[]);
}

#[test(requires("fsx"), also(Rebalance, WriteBehind))]
fn fsx_passes_on_one_mount() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let fsx = Fsx::new(&cluster, "on one mount", ReopenRate::Sometimes);
    fsx.run(|run| mount.join(format!("file-{run}")), || {}, || true);
    end(&cluster, [mount]);
}

/// fsx opens its file through a symlink that alternates between two mounts, so each open-to-close
/// interval uses one of them.
#[test(requires("fsx"), also(Rebalance))]
fn fsx_passes_alternating_between_two_mounts() {
    let cluster = Cluster::two_hosts();
    let mounts = [
        cluster.mount("client", "gfs01,gfs02:/v01", ""),
        cluster.mount("client", "gfs02,gfs01:/v01", ""),
    ];
    let fsx = Fsx::new(
        &cluster,
        "alternating between two mounts",
        ReopenRate::Often,
    );
    let (link, next) = (fsx.dir.join("volume"), fsx.dir.join("next"));
    let mut turns = mounts.iter().cycle();
    let mut turn = || {
        let mount = turns.next().expect("a cycle never ends");
        symlink(mount.path(), &next).unwrap();
        fs::rename(&next, &link).unwrap();
    };
    turn();
    let mut turned = 0;
    fsx.run(
        |run| link.join(format!("file-{run}")),
        || {
            turn();
            turned += 1;
        },
        || true,
    );
    assert!(turned > 10, "the mount was switched only {turned} times");
    end(&cluster, mounts);
}

#[test(requires("fsx"), also(Rebalance))]
fn fsx_passes_while_bricks_are_killed_and_healed() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let fsx = Fsx::new(&cluster, "while bricks are killed", ReopenRate::Sometimes);
    let healed = AtomicUsize::new(0);
    let enough = || healed.load(Ordering::Relaxed) >= HEALS;
    std::thread::scope(|scope| {
        let runs = scope.spawn(|| fsx.run(|run| mount.join(format!("file-{run}")), || {}, enough));
        for victim in ["gfs01", "gfs02"].into_iter().cycle() {
            let victim = cluster.host(victim);
            victim.kill_brickd();
            std::thread::sleep(OFFLINE_DURATION);
            victim.start_brickd();
            cluster.wait_in_sync(VOLUME);
            if runs.is_finished() {
                break;
            }
            healed.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(scale::pick(Duration::ZERO, PAUSE_FULL));
        }
    });
    measurement(&format!(
        "fsx: {} heals finished during the runs",
        healed.into_inner()
    ));
    end(&cluster, [mount]);
}
