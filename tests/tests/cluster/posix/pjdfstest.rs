//! Runs pjdfstest, the POSIX conformance suite, on a mounted volume. It runs as root and switches
//! users where a case needs it. Every case must pass with all bricks up, with one down, and while
//! bricks return and are healed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, CommandOutput, Mount, RunningCommand, VOLUME, program, wait_until};
use tests::report::measurement;
use tests::tools::assert_version;

const VERSION: &str = "0.2.2";
const WITHIN: Duration = Duration::from_secs(240);
/// Interval for polling whether the suite has exited.
const POLL: Duration = Duration::from_millis(20);
/// The case that the suite skips on every FUSE mount, where the C library's pathconf(2) knows no
/// link limit.
const SKIPPED_CASE: &str = "link::link_count_max";
/// Number of cases in this version that run on Linux with the features of [`configuration`].
const CASES: usize = 397;
/// Cases whose name contains this string remount the file system read-only. They run in a separate
/// process, because other cases leave unlinked files open, which prevents a read-only remount on
/// any file system.
const REMOUNTING: &str = "::erofs_";
/// Number of files created during each brick outage, so that there is something to heal.
const FILES_PER_OUTAGE: usize = 150;
/// Number of files for a rebalance to migrate. The suite's own files live for milliseconds.
const FILES_TO_MIGRATE: usize = 60;

/// The two parts of the suite.
#[derive(Clone, Copy)]
enum Part {
    Remounting,
    Rest,
}

/// Returns the suite's configuration for `part`, with all features of ext4. Any two users will do;
/// these exist on every Debian system.
fn configuration(part: Part) -> String {
    let allow_remount = matches!(part, Part::Remounting);
    format!(
        r#"
[features]
posix_fallocate = {{}}
rename_ctime = {{}}
utime_now = {{}}
utimensat = {{}}

[settings]
naptime = 0.01
allow_remount = {allow_remount}

[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#
    )
}

/// A mounted volume and the setup for running the suite on it.
struct Suite {
    cluster: Cluster,
    mount: Mount,
    dir: PathBuf,
}

impl Suite {
    fn new() -> Self {
        assert_version("pjdfstest", VERSION);
        let cluster = Cluster::two_hosts();
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        if cluster.has_continuous_rebalance() {
            for number in 0..FILES_TO_MIGRATE {
                fs::write(mount.join(format!("migrant-{number}")), vec![1; 1 << 16]).unwrap();
            }
            wait_until(WITHIN, "files migrate", || cluster.files_migrated() > 0);
        }
        let dir = cluster.scratch_dir("suite");
        // The suite remounts with mount(8), which needs Mortar's mount helper.
        let sbin = dir.join("sbin");
        fs::create_dir_all(&sbin).unwrap();
        fs::copy(program("mount-mortar"), sbin.join("mount.mortar")).unwrap();
        symlink("mount.mortar", sbin.join("mount.fuse.mortar")).unwrap();
        Suite {
            cluster,
            mount,
            dir,
        }
    }

    fn start(&self, part: Part) -> RunningCommand {
        let file = self.dir.join("pjdfstest.toml");
        fs::write(&file, configuration(part)).unwrap();
        let script = format!(
            "at=$(readlink -f /sbin) && \
             mount --make-private \"$(findmnt -no TARGET --target $at)\" && \
             mount --bind '{}' $at && exec \"$@\"",
            self.dir.join("sbin").display()
        );
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation", "unchanged", "/bin/sh", "-c"])
            .args([script.as_str(), "suite"])
            .arg("pjdfstest")
            .arg("--configuration-file")
            .arg(file)
            .arg("--path")
            .arg(self.mount.path())
            .arg("--secondary-fs")
            .arg(self.cluster.scratch_dir("another-file-system"))
            .env("NO_COLOR", "1");
        if let Part::Remounting = part {
            command.arg(REMOUNTING);
        }
        RunningCommand::start(command)
    }

    /// Runs both parts of the suite and asserts that every case passed. `meanwhile` is called
    /// repeatedly with the running process, and `when` labels the output.
    #[track_caller]
    fn run(&self, when: &str, mut meanwhile: impl FnMut(&mut RunningCommand)) {
        let mut outcomes = Outcomes::default();
        for part in [Part::Remounting, Part::Rest] {
            let (mut running, start) = (self.start(part), Instant::now());
            while running.is_running() && start.elapsed() < WITHIN {
                meanwhile(&mut running);
                std::thread::sleep(POLL);
            }
            outcomes.read(&running.finish(WITHIN), when);
        }
        let left: Vec<_> = outcomes.skipped.difference(&outcomes.passed).collect();
        measurement(&format!(
            "pjdfstest {VERSION} {when}: {} passed, 0 failed, {} skipped, in {:.1} s",
            outcomes.passed.len(),
            left.len(),
            outcomes.took.as_secs_f64()
        ));
        assert_eq!(left, [SKIPPED_CASE], "{when}");
        assert_eq!(outcomes.passed.len(), CASES, "{when}");
    }

    /// Asserts that both replicas are identical, unmounts, and checks the logs.
    #[track_caller]
    fn end(self) {
        self.cluster.assert_healed_and_equal();
        self.mount.unmount();
        self.cluster.assert_logs_clean(&[]);
    }
}

/// The accumulated results of the cases.
#[derive(Default)]
struct Outcomes {
    passed: BTreeSet<String>,
    skipped: BTreeSet<String>,
    took: Duration,
}

impl Outcomes {
    /// Parses the output of one run of the suite, and asserts that no case failed.
    #[track_caller]
    fn read(&mut self, ran: &CommandOutput, when: &str) {
        let of = |outcome: &str| -> BTreeSet<String> {
            let lines = ran.stdout.lines().filter(|line| line.ends_with(outcome));
            let names = lines.filter_map(|line| line.split_whitespace().next());
            names.map(str::to_owned).collect()
        };
        let failed = of(" FAILED");
        assert!(failed.is_empty(), "{when}: {failed:?} failed: {ran}");
        assert!(ran.status.success(), "{when}: {ran}");
        self.passed.extend(of(" ok"));
        self.skipped.extend(of(" skipped"));
        self.took += ran.elapsed;
    }
}

#[test(requires("pjdfstest"), also(Rebalance, Fuser))]
fn every_case_passes_with_all_bricks_up() {
    let suite = Suite::new();
    let cluster = &suite.cluster;
    let before = cluster
        .has_continuous_rebalance()
        .then(|| cluster.files_migrated());
    wait_until(
        WITHIN,
        "a run overlaps a migration, if a rebalance is active",
        || {
            suite.run("with all bricks up", |_| {});
            before.is_none_or(|before| cluster.files_migrated() > before)
        },
    );
    suite.end();
}

#[test(requires("pjdfstest"))]
fn every_case_passes_with_one_brick_down() {
    let suite = Suite::new();
    let victim = suite.cluster.primary(VOLUME);
    victim.kill_brickd();
    suite.run("with one brick down", |_| {});
    victim.start_brickd();
    suite.end();
}

/// Each brick in turn is killed, misses changes, restarts and is healed, until the suite has
/// finished.
#[test(requires("pjdfstest"), also(Rebalance, Fuser), long)]
fn every_case_passes_while_bricks_are_healed() {
    let suite = Suite::new();
    let cluster = &suite.cluster;
    // Use a second mount, because the suite sometimes remounts its own read-only.
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let mut victims = ["gfs01", "gfs02"].into_iter().cycle();
    let (mut begun, mut healed) = (0, 0);
    suite.run("while bricks are killed and healed", |running| {
        let victim = cluster.host(victims.next().expect("a cycle never ends"));
        victim.kill_brickd();
        let dir = other.join(format!("missed-{begun}"));
        begun += 1;
        fs::create_dir(&dir).unwrap();
        for number in 0..FILES_PER_OUTAGE {
            fs::write(dir.join(number.to_string()), vec![1; 1 << 14]).unwrap();
        }
        victim.start_brickd();
        cluster.wait_in_sync(VOLUME);
        healed += usize::from(running.is_running());
    });
    assert!(
        healed >= 2,
        "only {healed} of {begun} heals finished while the suite ran"
    );
    measurement(&format!(
        "pjdfstest: {healed} heals finished while the suite ran"
    ));
    other.unmount();
    suite.end();
}
