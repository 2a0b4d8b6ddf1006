//! One round of the fault suite: runs the workloads under faults, clears the faults, and checks the
//! history.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_proto::control::VolumeHealReply;

use super::check::{self, Rules, Violation};
use super::clients::Client;
use super::history::{Entry, History};
use super::nemesis::{Nemesis, Report};
use super::plan::Plan;
use super::summary::Summary;
use super::workload::{self, Workers};
use crate::cluster::{AllowedLogLine, Cluster, Host, VOLUME, brick_differences};
use crate::simulator::Random;

const CLIENTS: usize = 2;
/// Timeout for the workloads to exit once all faults are cleared.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the bricks to become identical. A replica writes timestamps back after one idle
/// second.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the final heal.
const HEAL_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SHOWN_MAX: usize = 5;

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

/// A cluster with a volume and two mounts, on which rounds run one after another.
pub struct Rig {
    cluster: Cluster,
    clients: Vec<Arc<Client>>,
    replicas: usize,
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
    pub fn new(replicas: usize) -> Self {
        let cluster = Cluster::three_peers_and(replicas, &["client1", "client2"]);
        let clients = vec![
            Arc::new(Client::new(0, "client1")),
            Arc::new(Client::new(1, "client2")),
        ];
        for client in &clients {
            client.mount(&cluster).unwrap_or_else(|why| panic!("{why}"));
        }
        Rig {
            cluster,
            clients,
            replicas,
        }
    }

    /// Runs the workloads under the fault schedule for `seed` and `round`, then checks the history.
    ///
    /// # Errors
    /// Returns the violations if a consistency or liveness guarantee was broken.
    pub fn round(&self, seed: u64, round: u64) -> Result<Summary, Box<RoundFailed>> {
        let plan = Plan::new(seed, round, CLIENTS);
        let mut random = Random::new(seed ^ round);
        self.cluster.reset_watchdog();
        let history = Arc::new(History::default());
        let directory = format!("round-{round}");
        let workers = Workers::start(&self.clients, &history, &directory, &mut random);
        let nemesis = Nemesis::new(&self.cluster, &self.clients, &history, self.replicas);
        let report = nemesis.execute(&plan);
        workers.stop();
        let mut violations: Vec<Violation> = report.violations.iter().map(violation).collect();
        if join_workers(workers) {
            violations.extend(self.final_checks(&history, &directory));
        } else {
            violations.push(violation(format!(
                "the workloads did not exit within {EXIT_TIMEOUT:?}"
            )));
        }
        let entries = history.entries();
        let rules = rules_of(&report);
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
        Ok(Summary::of(
            self.replicas,
            &entries,
            &report,
            verdict.undecided,
        ))
    }

    /// Runs the final checks after the workloads have exited: waits for the heal, reads all data
    /// into `history`, and compares the bricks.
    fn final_checks(&self, history: &Arc<History>, directory: &str) -> Vec<Violation> {
        self.cluster.reset_watchdog();
        if let Err(why) = self.wait_until_healed() {
            return vec![violation(why)];
        }
        workload::read_all(&self.clients, history, directory);
        let mut found = Vec::new();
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
        let hosts = &self.cluster.hosts()[..self.replicas];
        let bricks_of = |host: &Host| self.cluster.bricks(&host.name);
        let firsts = bricks_of(&hosts[0]);
        let others = hosts[1..].iter().map(bricks_of);
        others
            .flat_map(|others| firsts.clone().into_iter().zip(others))
            .collect()
    }

    /// Unmounts the clients, checks the logs, and returns the failover and heal counts found in
    /// them.
    ///
    /// # Panics
    /// Panics if a log has an unexpected message that needs attention.
    pub fn finish(self) -> Summary {
        self.clients.iter().for_each(|client| client.unmount());
        self.cluster.assert_logs_clean(&ALLOWED);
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

fn rules_of(report: &Report) -> Rules {
    Rules {
        pauses: report.pauses.clone(),
        error_windows: report.error_windows.clone(),
    }
}

impl fmt::Display for RoundFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "planned:\n{}done:", self.plan)?;
        self.report
            .log
            .iter()
            .try_for_each(|line| writeln!(f, "  {line}"))?;
        writeln!(f, "{} violations:", self.violations.len())?;
        let shown = self.violations.iter().take(SHOWN_MAX);
        shown
            .into_iter()
            .try_for_each(|violation| writeln!(f, "- {violation}"))
    }
}

/// Returns whether the latency of `entry` counts towards the stall statistics. Operations that wait
/// for another client's lock do not.
pub(super) fn counts_as_stall(entry: &Entry) -> bool {
    use super::history::Op;
    !matches!(
        entry.op,
        Op::CriticalSection(..) | Op::Insert(_) | Op::ReadRows
    )
}
