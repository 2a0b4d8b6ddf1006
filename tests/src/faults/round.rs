//! One round of the fault suite: runs the workloads under faults, clears the faults, and checks the
//! history.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_proto::control::VolumeHealReply;

use super::check::{self, ClientInterval, ErrorCause, ErrorWindow, Rules, Violation};
use super::clients::Client;
use super::history::{Entry, History};
use super::maintenance::{Drains, Maintenance};
use super::nemesis::{Nemesis, Report};
use super::plan::Plan;
use super::stall_watch::StallWatch;
use super::summary::Summary;
use super::workload::{self, Workers};
use super::{Counts, quota};
use crate::cluster::{AllowedLogLine, Cluster, VOLUME, brick_differences};
use crate::random::Random;
use crate::runner::Variant;
use crate::snapshots::SnapshotWatch;

const CLIENTS: usize = 2;
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for the workloads to exit once all faults are cleared.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the bricks to become identical. A replica writes timestamps back after one idle
/// second.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the final heal.
const HEAL_TIMEOUT: Duration = Duration::from_secs(240);
/// How long after a silence a client's buffered writes may still be missed or refused. TCP's
/// retransmission backoff prolongs a partition.
const SILENCE_AFTERMATH: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of violations that are printed with their context, and at all.
const SHOWN_MAX: usize = 5;
const LISTED_MAX: usize = 50;

/// Log messages that the injected faults are expected to cause.
const ALLOWED: [AllowedLogLine<'static>; 5] = [
    AllowedLogLine {
        text: "the root directory is down",
        why: "some faults kill all of its bricks",
    },
    AllowedLogLine {
        text: "locks are lost: the locked files return EIO",
        why: "logged by a client that was evicted while holding locks",
    },
    AllowedLogLine {
        text: "a modification was in flight when the session was lost",
        why: "the application gets EIO, which the checker verifies",
    },
    AllowedLogLine {
        text: "all replicas restarted and the primary's page cache did not survive",
        why: "all replicas died, and the new primary never served this client",
    },
    AllowedLogLine {
        text: "no brick of the replica set is serving yet; I/O on the mount blocks",
        why: "a client may be mounted while a fault affects the bricks",
    },
];

/// Further log messages that are expected with [`Features::Combined`].
const ALLOWED_COMBINED: [AllowedLogLine<'static>; 3] = [
    AllowedLogLine {
        text: "object quarantined",
        why: "a drain finds the leftover of an interrupted create; the quota's recount proves it empty",
    },
    AllowedLogLine {
        text: "buffered writes are lost",
        why: "the application gets EIO, which the checker verifies",
    },
    AllowedLogLine {
        text: "a locked file has migrated to another replica set while this client was evicted",
        why: "sets are drained during evictions",
    },
];

/// Further log messages that are expected with `write-behind=full`.
const ALLOWED_LOGGED: [AllowedLogLine<'static>; 2] = [
    AllowedLogLine {
        text: "write-behind=full: the changes from",
        why: "the mount is replaced, and the round checks that a fault explains its loss",
    },
    AllowedLogLine {
        text: "buffered writes are lost",
        why: "that fails the mount too",
    },
];

/// The features that are active while the faults are injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Features {
    /// Those of a new volume.
    Plain,
    /// Write-behind, a quota, scrubs, snapshots and drains, with clients that hold locks and open files through
    /// evictions.
    Combined,
}

/// A cluster with a volume and two mounts, on which rounds run one after another.
pub struct Rig {
    cluster: Cluster,
    clients: Vec<Arc<Client>>,
    replicas: usize,
    features: Features,
}

/// The plan, fault log and violations of a failed round.
#[derive(Debug)]
pub struct RoundFailed {
    plan: Plan,
    report: Report,
    violations: Vec<Violation>,
}

impl Rig {
    /// Starts three peers and two mounts of a volume with `replicas` replicas. With two replicas, the
    /// third peer is a witness.
    ///
    /// # Panics
    /// Panics if the volume cannot be created or mounted.
    pub fn new(replicas: usize, features: Features) -> Self {
        let cluster = Cluster::three_peers_and(replicas, &["client1", "client2"]);
        if features == Features::Combined {
            for option in [
                "performance.write-behind on",
                "cluster.placement file",
                "features.scrub-freq minute",
            ] {
                cluster
                    .any_peer()
                    .mortar(&format!("volume set {VOLUME} {option}"))
                    .ok();
            }
        }
        let clients = vec![
            Arc::new(Client::new(0, "client1")),
            Arc::new(Client::new(1, "client2")),
        ];
        for client in &clients {
            client.mount(&cluster).unwrap_or_else(|why| panic!("{why}"));
        }
        if features == Features::Combined {
            quota::create(&cluster, &clients[0]);
        }
        Rig {
            cluster,
            clients,
            replicas,
            features,
        }
    }

    /// Runs the workloads under the fault schedule for `seed` and `round`, then checks the history.
    ///
    /// # Errors
    /// Returns the violations if a consistency or liveness guarantee was broken.
    pub fn round(&self, seed: u64, round: u64) -> Result<Summary, Box<RoundFailed>> {
        let (mut plan, directory) = match self.features {
            Features::Plain => (Plan::new(seed, round, CLIENTS), format!("round-{round}")),
            Features::Combined => (
                Plan::with_evictions(seed, round, CLIENTS),
                format!("{}/round-{round}", quota::DIRECTORY),
            ),
        };
        let mut random = Random::new(seed ^ round);
        if Variant::ChangeLog.is_active() {
            plan.add_kill_of(random.below(CLIENTS));
        }
        self.cluster.reset_watchdog();
        let history = Arc::new(History::default());
        let stall_watch = StallWatch::start(&history);
        let workers = Workers::start(
            &self.clients,
            &history,
            &directory,
            self.features,
            &mut random,
        );
        let mut snapshots = SnapshotWatch::default();
        let mut report = self.inject(&plan, &history, (&workers, &mut snapshots), &mut random);
        let mut violations: Vec<Violation> = report.violations.iter().map(violation).collect();
        if join_workers(workers) {
            violations.extend(self.final_checks(&history, &directory, &mut report.counts));
            if snapshots.taken > 0 {
                report.counts.add("snapshots", snapshots.taken);
                snapshots.finish(
                    self.cluster.any_peer(),
                    &self.clients[1].root().expect("the client is mounted").path,
                );
            }
        } else {
            violations.push(violation(format!(
                "the workloads did not exit within {EXIT_TIMEOUT:?}"
            )));
        }
        let stalls = stall_watch.finish();
        if self.has_write_behind() {
            report.add_machine_stalls(&stalls, &self.clients);
        }
        let entries = history.entries();
        let mut rules = self.rules_of(&report);
        for failed in &report.failed_mounts {
            match failed.error_window(&rules.error_windows) {
                Some(window) => rules.error_windows.push(window),
                None => violations.push(violation(format!(
                    "a mount has lost changes without a fault: {failed:?}"
                ))),
            }
        }
        let verdict = check::check_history(&entries, &rules);
        violations.extend(verdict.violations);
        if !violations.is_empty() {
            return Err(Box::new(RoundFailed {
                plan,
                report,
                violations,
            }));
        }
        let removed = self.clients[0]
            .root()
            .map(|root| fs::remove_dir_all(root.path.join(&directory)));
        if let Some(Err(error)) = removed {
            violations.push(violation(format!(
                "cannot remove the round's directory: {error}"
            )));
            return Err(Box::new(RoundFailed {
                plan,
                report,
                violations,
            }));
        }
        let mut counts = check::count_late_writes(&entries);
        counts.add_all(&report.counts);
        self.clients
            .iter()
            .for_each(|it| counts.add_all(&it.take_counts()));
        Ok(Summary::of(
            self.replicas,
            &entries,
            &report,
            verdict.undecided,
            counts,
        ))
    }

    /// Executes `plan`, beside the maintenance if the features are combined, and stops `workers`.
    fn inject(
        &self,
        plan: &Plan,
        history: &History,
        (workers, snapshots): (&Workers, &mut SnapshotWatch),
        random: &mut Random,
    ) -> Report {
        let drains = Drains::default();
        std::thread::scope(|scope| {
            let (has_unshared, unshared) = std::sync::mpsc::channel();
            let (_running, stopped) = std::sync::mpsc::channel();
            scope.spawn(move || {
                // A command that inherited a file of a frozen mount would block in exec(2).
                super::workload::unshare_descriptors();
                has_unshared.send(()).expect("the round waits");
                while self.features == Features::Combined
                    && super::maintenance::is_running_after(&stopped, SNAPSHOT_INTERVAL)
                {
                    self.clients[0].root().iter().for_each(|it| {
                        snapshots.step(
                            &self.cluster.hosts()[snapshots.taken as usize % 3],
                            &it.path,
                        )
                    });
                }
            });
            unshared.recv().expect("the thread starts");
            let maintenance = (self.features == Features::Combined)
                .then(|| Maintenance::start(scope, &self.cluster, history, &drains, random));
            let nemesis = Nemesis::new(
                &self.cluster,
                &self.clients,
                history,
                &drains,
                self.replicas,
            );
            let mut report = nemesis.execute(plan);
            workers.stop();
            if let Some(maintenance) = maintenance {
                maintenance.finish(&mut report);
            }
            report
        })
    }

    fn has_write_behind(&self) -> bool {
        self.features == Features::Combined || Variant::WriteBehind.is_active()
    }

    fn rules_of(&self, report: &Report) -> Rules {
        let mut error_windows = report.error_windows.clone();
        if self.has_write_behind() {
            error_windows.extend(report.silences.iter().map(|silence| ErrorWindow {
                span: ClientInterval {
                    to: silence.to.after(SILENCE_AFTERMATH),
                    ..*silence
                },
                cause: ErrorCause::Stalled,
            }));
        }
        Rules {
            pauses: report.pauses.clone(),
            error_windows,
            unaware: report.unaware.clone(),
        }
    }

    /// Runs the final checks after the workloads have exited: waits for the heal, reads all data
    /// into `history`, verifies the quota, and compares the bricks.
    fn final_checks(
        &self,
        history: &Arc<History>,
        directory: &str,
        counts: &mut Counts,
    ) -> Vec<Violation> {
        self.cluster.reset_watchdog();
        if let Err(why) = self.wait_until_healed() {
            return vec![violation(why)];
        }
        workload::read_all(&self.clients, history, directory, self.features);
        let mut found = Vec::new();
        if self.features == Features::Combined {
            let verified = quota::verify(&self.cluster, &self.clients[0], counts);
            found.extend(verified.err().map(violation));
        }
        for (first, other) in self.bricks_to_compare() {
            let start = Instant::now();
            let mut differences = brick_differences(&first, &other);
            while !differences.is_empty() && start.elapsed() < CONVERGE_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
                differences = brick_differences(&first, &other);
            }
            if !differences.is_empty() {
                found.push(Violation {
                    message: format!("{} and {} differ", first.display(), other.display()),
                    context: differences,
                });
            }
        }
        found
    }

    /// Waits until every replica is in sync and the heal log is empty.
    fn wait_until_healed(&self) -> Result<(), String> {
        let peer = self.cluster.any_peer();
        let healed = || {
            peer.in_sync(VOLUME)?;
            let lacks = |reply: VolumeHealReply| {
                let bricks = reply.bricks.iter();
                bricks.map(|brick| brick.total).sum::<u64>()
            };
            match peer.heal_info(VOLUME).map(lacks)? {
                0 => Ok(()),
                left => Err(format!("{left} entries still need healing")),
            }
        };
        let start = Instant::now();
        while let Err(why) = healed() {
            if start.elapsed() > HEAL_TIMEOUT {
                return Err(format!(
                    "not healed {HEAL_TIMEOUT:?} after the last fault: {why}"
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the pairs of brick paths to compare: the first brick of each replica set with every
    /// other brick of that set.
    fn bricks_to_compare(&self) -> Vec<(PathBuf, PathBuf)> {
        let volume = self.cluster.volume(VOLUME);
        let mut pairs = Vec::new();
        for set in &volume.sets {
            let bricks = volume
                .bricks
                .iter()
                .filter(|it| set.bricks.contains(&it.id));
            let paths: Vec<PathBuf> = bricks.map(|it| PathBuf::from(&it.path)).collect();
            pairs.extend(
                paths[1..]
                    .iter()
                    .map(|other| (paths[0].clone(), other.clone())),
            );
        }
        pairs
    }

    /// Unmounts the clients, checks the logs, and returns the failover and heal counts found in
    /// them.
    ///
    /// # Panics
    /// Panics if a log has an unexpected message that needs attention.
    pub fn finish(self) -> Summary {
        self.clients.iter().for_each(|client| client.unmount());
        let mut allowed = ALLOWED.to_vec();
        if self.features == Features::Combined {
            allowed.extend(ALLOWED_COMBINED);
        }
        if Variant::ChangeLog.is_active() {
            allowed.extend(ALLOWED_LOGGED);
        }
        self.cluster.assert_logs_clean(&allowed);
        Summary::of_logs(
            self.cluster
                .hosts()
                .iter()
                .flat_map(crate::cluster::Host::logs),
        )
    }
}

fn violation(what: impl ToString) -> Violation {
    Violation {
        message: what.to_string(),
        context: Vec::new(),
    }
}

/// Waits for the workers to exit and returns `false` on timeout. Hung workers end when their mounts
/// are removed.
fn join_workers(workers: Workers) -> bool {
    let start = Instant::now();
    while !workers.have_exited() {
        if start.elapsed() > EXIT_TIMEOUT {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    workers.join();
    true
}

impl fmt::Display for RoundFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "planned:\n{}done:", self.plan)?;
        self.report
            .log
            .iter()
            .try_for_each(|line| writeln!(f, "  {line}"))?;
        writeln!(f, "{} violations:", self.violations.len())?;
        for (number, violation) in self.violations.iter().take(LISTED_MAX).enumerate() {
            match number < SHOWN_MAX {
                true => writeln!(f, "- {violation}")?,
                false => writeln!(f, "- {}", violation.message)?,
            }
        }
        Ok(())
    }
}

/// Returns whether the latency of `entry` counts towards the stall statistics. Operations that wait
/// for another client's lock do not.
pub(super) fn counts_as_stall(entry: &Entry) -> bool {
    use super::history::Op;
    !matches!(
        entry.op,
        Op::CriticalSection(..) | Op::Acquire(_) | Op::Insert(_) | Op::ReadRows
    )
}
