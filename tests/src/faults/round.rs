//! One round of the fault suite: runs the workloads under faults, clears the faults, and checks the
//! history.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_proto::control::VolumeHealReply;

use super::check::{self, Rules, Violation};
use super::history::{Entry, History};
use super::nemesis::{Nemesis, Report};
use super::plan::Plan;
use super::seats::{Belief, Client};
use super::summary::Summary;
use super::work::{self, Works};
use crate::cluster::{Allowed, Cluster, Host, VOLUME, brick_differences};
use crate::simulator::Random;

const CLIENTS: usize = 2;
/// Dentry TTL that the checker allows. A default mount caches for 1 s; the rest is a margin for
/// replies that queue on a loaded machine.
const BELIEVES: Duration = Duration::from_secs(4);
/// Timeout for the workloads to exit once all faults are cleared.
const ENDS_WITHIN: Duration = Duration::from_secs(120);
/// Timeout for the bricks to become identical. A replica writes timestamps back after one idle
/// second.
const EQUAL_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for the final heal.
const HEALS_WITHIN: Duration = Duration::from_secs(240);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const SHOWN_MAX: usize = 5;

/// Log messages that the injected faults are expected to cause.
const ALLOWED: [Allowed<'static>; 5] = [
    Allowed {
        text: "the root directory is down",
        why: "some faults kill all of its bricks",
    },
    Allowed {
        text: "locks are lost: the locked files return EIO",
        why: "logged by a client that was evicted while holding locks",
    },
    Allowed {
        text: "a modification was in flight when this client timed out and was evicted",
        why: "the application gets EIO, which the checker verifies",
    },
    Allowed {
        text: "all replicas restarted and the primary's page cache did not survive",
        why: "all replicas died, and the new primary never served this client",
    },
    Allowed {
        text: "no brick of the replica set is serving yet; I/O on the mount blocks",
        why: "a client may be mounted while a fault affects the bricks",
    },
];

/// A cluster with a volume and two mounts, on which rounds run one after another.
pub struct Rig {
    cluster: Cluster,
    clients: Vec<Arc<Client>>,
    copies: usize,
}

/// The plan, fault log and violations of a failed round.
#[derive(Debug)]
pub struct RoundFailed {
    plan: Plan,
    report: Report,
    violations: Vec<Violation>,
}

impl Rig {
    /// Starts three peers and two mounts of a volume with `copies` replicas. With two replicas, the
    /// third peer is a witness.
    ///
    /// # Panics
    /// Panics if the volume cannot be created or mounted.
    pub fn new(copies: usize) -> Self {
        let cluster = Cluster::three_peers_and(copies, &["client1", "client2"]);
        let clients = vec![
            Arc::new(Client::new(0, "client1", Belief::Default)),
            Arc::new(Client::new(1, "client2", Belief::None)),
        ];
        for client in &clients {
            client.mount(&cluster).unwrap_or_else(|why| panic!("{why}"));
        }
        Rig {
            cluster,
            clients,
            copies,
        }
    }

    /// Runs the workloads under the fault schedule for `seed` and `round`, then checks the history.
    ///
    /// # Errors
    /// Returns the violations if a consistency or liveness guarantee was broken.
    pub fn round(&self, seed: u64, round: u64) -> Result<Summary, Box<RoundFailed>> {
        let plan = Plan::new(seed, round, CLIENTS);
        let mut random = Random::new(seed ^ round);
        self.cluster.lives_on();
        let history = Arc::new(History::default());
        let folder = format!("round-{round}");
        let works = Works::start(&self.clients, &history, &folder, &mut random);
        let nemesis = Nemesis::new(&self.cluster, &self.clients, &history, self.copies);
        let report = nemesis.carry_out(&plan);
        works.stop();
        let mut violations: Vec<Violation> = report.broken.iter().map(broken).collect();
        if end(works) {
            violations.extend(self.rest(&history, &folder));
        } else {
            violations.push(broken(format!(
                "the workloads did not exit within {ENDS_WITHIN:?}"
            )));
        }
        let entries = history.entries();
        let rules = rules_of(&report);
        let verdict = check::judge(&entries, &rules);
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
            .map(|root| fs::remove_dir_all(root.path.join(&folder)));
        if let Some(Err(error)) = removed {
            violations.push(broken(format!(
                "cannot remove the round's directory: {error}"
            )));
            return Err(Box::new(RoundFailed {
                plan,
                report,
                violations,
            }));
        }
        Ok(Summary::of(
            self.copies,
            &entries,
            &report,
            verdict.undecided,
        ))
    }

    /// Runs the final checks after the workloads have exited: waits for the heal, reads all data
    /// into `history`, and compares the bricks.
    fn rest(&self, history: &Arc<History>, folder: &str) -> Vec<Violation> {
        self.cluster.lives_on();
        let since = Instant::now();
        if let Err(why) = self.healed() {
            return vec![broken(why)];
        }
        // Let all dentries that were cached during the workload expire.
        std::thread::sleep(BELIEVES.saturating_sub(since.elapsed()));
        work::read_all(&self.clients, history, folder);
        let mut found = Vec::new();
        for (first, other) in self.bricks_to_compare() {
            let start = Instant::now();
            let mut differences = brick_differences(&first, &other);
            while !differences.is_empty() && start.elapsed() < EQUAL_WITHIN {
                std::thread::sleep(LOOK_EVERY);
                differences = brick_differences(&first, &other);
            }
            if !differences.is_empty() {
                found.push(Violation {
                    what: format!("{} and {} differ", first.display(), other.display()),
                    around: differences,
                });
            }
        }
        found
    }

    /// Waits until every replica is in sync and the heal log is empty.
    fn healed(&self) -> Result<(), String> {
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
            if start.elapsed() > HEALS_WITHIN {
                return Err(format!(
                    "not healed {HEALS_WITHIN:?} after the last fault: {why}"
                ));
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }

    /// Returns the pairs of brick paths to compare: the first brick of each replica set with every
    /// other brick of that set.
    fn bricks_to_compare(&self) -> Vec<(PathBuf, PathBuf)> {
        let hosts = &self.cluster.hosts()[..self.copies];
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

fn broken(what: impl ToString) -> Violation {
    Violation {
        what: what.to_string(),
        around: Vec::new(),
    }
}

/// Waits for the workers to exit and returns `false` on timeout. Hung workers end when their mounts
/// are removed.
fn end(works: Works) -> bool {
    let start = Instant::now();
    while !works.have_ended() {
        if start.elapsed() > ENDS_WITHIN {
            return false;
        }
        std::thread::sleep(LOOK_EVERY);
    }
    works.join();
    true
}

fn rules_of(report: &Report) -> Rules {
    Rules {
        believes_names: vec![BELIEVES, Duration::ZERO],
        still: report.still.clone(),
        excuses: report.excuses.clone(),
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
pub(super) fn is_timed(entry: &Entry) -> bool {
    use super::history::Op;
    !matches!(entry.op, Op::Section(..) | Op::Insert(_) | Op::ReadRows)
}
