//! Model-based POSIX test. Runs random operation sequences on a mount, on the file system that
//! underlies the bricks, and on an in-memory reference model. All observable state is compared
//! after each step, and a failing sequence is shrunk. The bricks are compared before a cluster is
//! torn down.

pub mod executor;
pub mod generate;
pub mod op;
mod reference;
pub mod snapshot;

use std::fmt::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use crate::cluster::{Cluster, Mount, VOLUME};
use executor::Executor;
pub use generate::BrickOutages;
use op::{Action, Op, Outage};
use reference::ReferenceModel;
use snapshot::Snapshot;

/// Number of sequences run on one cluster before it is replaced.
const CLUSTER_CASES: u32 = 200;
/// Maximum age of a cluster, because the harness kills clusters that appear to hang.
const CLUSTER_AGE_MAX: Duration = Duration::from_secs(6 * 60);
/// Maximum number of shrink attempts after a failure.
const SHRINKS_MAX: u32 = 400;
const SHRINKING_MAX: Duration = Duration::from_secs(120);
/// Maximum number of differences listed for one step.
const LISTED_MAX: usize = 10;

/// The parameters of a model test run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// Number of sequences to run.
    pub cases: u32,
    /// Seed of the first sequence. It is incremented for each further one.
    pub seed: u64,
    /// Whether the sequences kill bricks.
    pub bricks: BrickOutages,
}

/// Statistics of a model test run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// Number of sequences run.
    pub cases: u32,
    /// Number of operations that succeeded, and number that returned an error.
    pub steps: [u64; 2],
    /// Number of bricks killed.
    pub killed: u32,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [done, refused] = self.steps;
        write!(
            f,
            "{} sequences, {done} operations succeeded and {refused} returned an error, {} \
             bricks killed",
            self.cases, self.killed
        )
    }
}

/// Runs random operation sequences on fresh clusters, comparing the mount with the local disk and
/// the reference model.
///
/// # Errors
/// Returns the shortest failing sequence found, the differences, and the command that reproduces
/// it.
///
/// # Panics
/// Panics if a cluster fails, or if its bricks differ at the end.
pub fn run(run: Run) -> Result<Summary, String> {
    let mut summary = Summary::default();
    while summary.cases < run.cases {
        let mut fixture = Fixture::new();
        let began = Instant::now();
        for _ in 0..CLUSTER_CASES {
            if summary.cases == run.cases || began.elapsed() > CLUSTER_AGE_MAX {
                break;
            }
            let seed = run.seed.wrapping_add(u64::from(summary.cases));
            fixture.run_case(seed, run.bricks)?;
            summary.cases += 1;
        }
        summary.steps = [0, 1].map(|at| summary.steps[at] + fixture.steps[at]);
        summary.killed += fixture.killed;
        fixture.finish();
    }
    Ok(summary)
}

/// A cluster, its mount, and the local file system used for comparison.
struct Fixture {
    cluster: Cluster,
    mount: Mount,
    /// The host whose brickd is currently killed.
    killed_host: Option<String>,
    sequences: u32,
    steps: [u64; 2],
    killed: u32,
    /// Whether the disk's timestamps are fine enough to distinguish back-to-back changes.
    fine_timestamps: bool,
}

impl Fixture {
    fn new() -> Self {
        let cluster = Cluster::two_hosts();
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let fine_timestamps = has_fine_timestamps(&cluster.scratch_dir("probe"));
        Fixture {
            cluster,
            mount,
            killed_host: None,
            sequences: 0,
            steps: [0; 2],
            killed: 0,
            fine_timestamps,
        }
    }

    fn run_case(&mut self, seed: u64, bricks: BrickOutages) -> Result<(), String> {
        let config = Config {
            cases: 1,
            failure_persistence: None,
            max_shrink_iters: SHRINKS_MAX,
            max_shrink_time: SHRINKING_MAX.as_millis() as u32,
            ..Config::default()
        };
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        let random = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let mut runner = TestRunner::new_with_rng(config, random);
        let fixture = std::cell::RefCell::new(self);
        let outcome = runner.run(&generate::sequences(bricks), |ops| {
            let ended = fixture.borrow_mut().run_sequence(&ops);
            ended.map_err(TestCaseError::fail)
        });
        outcome.map_err(|failure| match failure {
            TestError::Fail(why, ops) => failure_report(seed, bricks, &ops, &why.to_string()),
            TestError::Abort(why) => format!("cannot generate a sequence: {why}"),
        })
    }

    /// Runs `ops` in new directories on the disk and the mount, comparing results and state after
    /// each step. Returns the first mismatch as an error.
    fn run_sequence(&mut self, ops: &[Op]) -> Result<(), String> {
        self.sequences += 1;
        let name = format!("sequence-{}", self.sequences);
        let mut disk = Executor::new(self.cluster.scratch_dir("disk").join(&name));
        let mut mount = Executor::new(self.mount.join(&name));
        let mut reference = ReferenceModel::default();
        for op in generate::setup_ops() {
            let value = [disk.perform(&op), mount.perform(&op)];
            let [Ok(_), Ok(value)] = value else {
                return Err(format!("{op:?}, before the first step: {value:?}"));
            };
            reference.apply(&op.action, &value)?;
        }
        let mut before = [
            Snapshot::capture(disk.root())?,
            Snapshot::capture(mount.root())?,
        ];
        for (number, op) in ops.iter().enumerate() {
            if let Action::Outage(outage) = &op.action {
                self.apply_outage(*outage);
            }
            let step = |why: String| format!("step {number}, {op:?}: {why}");
            let outcomes = [disk.perform(op), mount.perform(op)];
            // After a failover, the new primary has different pages cached than the old one.
            let mut right = |outcome| reference.is_valid_seek_result(&op.action, outcome);
            let either_is_right = self.killed > 0 && outcomes.iter().all(&mut right);
            if outcomes[0] != outcomes[1] && !either_is_right {
                let [on_disk, in_mount] = outcomes;
                return Err(step(format!(
                    "on the disk {}, in the mount {}",
                    abbreviate(&on_disk),
                    abbreviate(&in_mount)
                )));
            }
            if let Ok(value) = &outcomes[1] {
                reference.apply(&op.action, value).map_err(step)?;
            }
            self.steps[usize::from(outcomes[1].is_err())] += 1;
            let now = [
                Snapshot::capture(disk.root()),
                Snapshot::capture(mount.root()),
            ];
            let [now_disk, now_mount] = now;
            let now = [now_disk.map_err(step)?, now_mount.map_err(step)?];
            let mut lines = snapshot::differences(&now[0], &now[1]);
            lines.extend(reference.differences(&now[1]));
            // A failed operation changed nothing, but ext4 updates a directory's timestamps when it
            // has to roll back a whiteout.
            if self.fine_timestamps && outcomes[1].is_ok() {
                lines.extend(snapshot::missed_time_updates(
                    [&before[0], &now[0]],
                    [&before[1], &now[1]],
                ));
            }
            if !lines.is_empty() {
                lines.truncate(LISTED_MAX);
                return Err(step(format!("\n   {}", lines.join("\n   "))));
            }
            before = now;
        }
        Ok(())
    }

    fn apply_outage(&mut self, outage: Outage) {
        match outage {
            Outage::Restart => self.restart_killed_host(),
            Outage::KillPrimary | Outage::KillBackup => {
                self.restart_killed_host();
                self.cluster.wait_in_sync(VOLUME);
                let host = match outage {
                    Outage::KillPrimary => self.cluster.primary(VOLUME),
                    _ => self.cluster.backup(VOLUME),
                };
                host.kill_brickd();
                self.killed_host = Some(host.name.clone());
                self.killed += 1;
            }
        }
    }

    fn restart_killed_host(&mut self) {
        if let Some(host) = self.killed_host.take() {
            self.cluster.host(&host).start_brickd();
        }
    }

    fn finish(mut self) {
        self.restart_killed_host();
        self.cluster.assert_healed_and_equal();
        self.mount.unmount();
        self.cluster.assert_logs_clean(&[]);
    }
}

fn failure_report(seed: u64, bricks: BrickOutages, ops: &[Op], why: &str) -> String {
    let mut text = format!("seed {seed} fails at {why}\nshortest failing sequence:\n");
    for (number, op) in ops.iter().enumerate() {
        writeln!(text, "{number:4} {op:?}").expect("writing to a String cannot fail");
    }
    let outages = match bricks {
        BrickOutages::Disabled => "",
        BrickOutages::Enabled => " --outages",
    };
    writeln!(
        text,
        "to reproduce: cargo run --profile test -p tests --bin model -- --cases 1 --seed {seed}{outages}"
    )
    .expect("writing to a String cannot fail");
    text
}

/// Formats `outcome` for a failure message, truncated to 200 characters.
fn abbreviate(outcome: &executor::Outcome) -> String {
    const SHOWN_MAX: usize = 200;
    let mut text = format!("{outcome:?}");
    if let Some((at, _)) = text.char_indices().nth(SHOWN_MAX) {
        text.truncate(at);
        text.push('…');
    }
    text
}

fn has_fine_timestamps(directory: &Path) -> bool {
    const CHANGES: u32 = 20;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let mut times = Vec::new();
    for change in 0..CHANGES {
        let mode = std::fs::Permissions::from_mode(0o700 + change % 2);
        std::fs::set_permissions(directory, mode).expect("chmod the probe directory");
        let meta = std::fs::metadata(directory).expect("stat the probe directory");
        times.push((meta.ctime(), meta.ctime_nsec()));
    }
    times.dedup();
    times.len() == CHANGES as usize
}
