//! Random fault histories for two hosts without a witness, on real processes. The hosts are
//! partitioned, killed, restarted and lose power, and an administrator runs commands that are only
//! meant for a permanently lost peer. A client on each host writes and syncs files throughout.
//!
//! At the end both hosts are up and connected, and the commands that `volume status` suggests are
//! run. All synced data must then be in the volume or in a listed conflict.

mod durability;
mod events;
mod host_mount;
mod operator;
mod workload;

use std::fmt::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::events::{Event, Plan};
use self::host_mount::HostMount;
use self::operator::Operator;
use self::workload::{Synced, Workers};
use crate::cluster::{Cluster, FileSystem, PowerCutSymptom, VOLUME, cut_power};
use crate::simulator::Random;

const HOSTS: [&str; 2] = ["gfs01", "gfs02"];
/// Ping timeout after which a host continues standalone. Low, to keep histories short.
const PING_TIMEOUT_SECS: u32 = 2;
/// How long the workloads run before the first event.
const WARM_UP: Duration = Duration::from_millis(500);

/// Statistics of one or more histories, which show that the run exercised something.
#[derive(Clone, Copy, Default, Debug)]
pub struct HistoryStats {
    /// Number of histories run.
    pub histories: u64,
    /// Number of injected events.
    pub events: u64,
    /// Number of files, log lines and documents that were synced.
    pub synced: u64,
    /// Number of synced items that were found only in a conflict.
    pub in_conflict: u64,
    /// Number of histories that led to a split-brain.
    pub split: u64,
}

impl HistoryStats {
    /// Adds the counters of `other` to these statistics.
    pub fn add(&mut self, other: &HistoryStats) {
        self.histories += other.histories;
        self.events += other.events;
        self.synced += other.synced;
        self.in_conflict += other.in_conflict;
        self.split += other.split;
    }
}

impl fmt::Display for HistoryStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} two-host histories ({} with split-brain), {} events: {} items synced, {} of them \
             in conflicts",
            self.histories, self.split, self.events, self.synced, self.in_conflict
        )
    }
}

/// Runs history number `round` of `seed` on a fresh two-host cluster.
///
/// # Errors
/// Returns the plan, the event log and the cause if synced data was lost or the volume did not
/// converge.
pub fn run(seed: u64, round: u64) -> Result<HistoryStats, String> {
    let mut random = Random::new(seed.rotate_left(17) ^ round.wrapping_mul(0x9e37_79b9));
    let plan = Plan::new(&mut random);
    let history = History::new(random);
    history.execute(&plan).map_err(|(log, why)| {
        let lines: String = log.iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "  {line}");
            text
        });
        format!("planned: {plan}\ndone:\n{lines}{why}")
    })
}

/// The state of a running history.
struct History {
    cluster: Arc<Cluster>,
    mounts: [Arc<HostMount>; 2],
    random: Random,
    partitioned: bool,
    /// Indexes of the hosts on which `registry recover` was run, in order.
    recovered: Vec<usize>,
    log: Vec<String>,
    began: Instant,
}

type Failed = (Vec<String>, String);

impl History {
    fn new(random: Random) -> Self {
        let cluster = Arc::new(Cluster::with_power_disks(2, FileSystem::Ext4));
        let option = format!("volume set {VOLUME} network.ping-timeout {PING_TIMEOUT_SECS}");
        cluster.mortar(HOSTS[0], &option).ok();
        let seats = HOSTS.map(|host| Arc::new(HostMount::new(&cluster, host)));
        History {
            cluster,
            mounts: seats,
            random,
            partitioned: false,
            recovered: Vec::new(),
            log: Vec::new(),
            began: Instant::now(),
        }
    }

    fn execute(mut self, plan: &Plan) -> Result<HistoryStats, Failed> {
        let programs = Workers::start(&self.mounts, &mut self.random);
        std::thread::sleep(WARM_UP);
        for (event, then) in &plan.events {
            self.inject(*event);
            std::thread::sleep(*then);
        }
        self.clear_all_faults();
        let converged = Operator::new(&self.cluster).repair_until_healthy(&self.recovered);
        let split = Operator::new(&self.cluster).had_split_brain();
        let synced = programs.stop();
        let (typed, rest) = match converged {
            Ok(typed) => (typed, None),
            Err((typed, why)) => (typed, Some(why)),
        };
        self.log.extend(typed);
        let synced = match (rest, synced) {
            (Some(why), _) | (None, Err(why)) => return Err((self.log, why)),
            (None, Ok(synced)) => synced,
        };
        let judged = durability::check_durability(&self.cluster, &self.mounts, &synced);
        for seat in &self.mounts {
            seat.shut_down();
        }
        match judged {
            Ok(in_conflict) => Ok(HistoryStats {
                histories: 1,
                events: plan.events.len() as u64,
                synced: synced.iter().map(Synced::count).sum(),
                in_conflict,
                split: u64::from(split),
            }),
            Err(why) => Err((self.log, why)),
        }
    }

    fn log_line(&mut self, what: String) {
        let at = self.began.elapsed().as_secs_f64();
        self.log.push(format!("{at:6.1} s {what}"));
    }

    fn inject(&mut self, event: Event) {
        self.log_line(event.to_string());
        let cluster = Arc::clone(&self.cluster);
        let host = |at: usize| cluster.host(HOSTS[at]);
        let runs = |at: usize| host(at).brickd_pid().is_some();
        match event {
            Event::Partition => self.set_partitioned(true),
            Event::Reconnect => self.set_partitioned(false),
            Event::Kill(at) if runs(at) => host(at).kill_brickd(),
            Event::Restart(at) if runs(at) => {
                host(at).stop_brickd();
                host(at).start_brickd();
            }
            Event::PowerLoss(at) if runs(at) => {
                self.mounts[at].power_off();
                cut_power(&[host(at)], PowerCutSymptom::Silence, &mut self.random);
            }
            Event::Kill(at) | Event::Restart(at) | Event::PowerLoss(at) => self.start(at),
            Event::Recover(at) => {
                self.run_command(at, "registry recover --force");
                self.recovered.push(at);
            }
            Event::ForceStart(at, whose) => {
                let brick = host(whose).brick_spec("disk/brick");
                self.run_command(at, &format!("volume start {VOLUME} force {brick}"));
            }
            Event::Probe(at) => self.run_command(at, &format!("peer probe {}", HOSTS[1 - at])),
        }
    }

    fn set_partitioned(&mut self, partitioned: bool) {
        self.partitioned = partitioned;
        let first = self.cluster.host(HOSTS[0]);
        if partitioned {
            first.cut_link();
        } else {
            first.restore_link();
        }
    }

    /// Starts brickd on host `at` if it is down, and restores its link unless the hosts are
    /// partitioned.
    fn start(&mut self, at: usize) {
        let host = self.cluster.host(HOSTS[at]);
        if host.brickd_pid().is_none() {
            if at != 0 || !self.partitioned {
                host.restore_link();
            }
            host.start_brickd();
            self.mounts[at].power_on();
            self.log_line(format!("{} started", HOSTS[at]));
        }
    }

    fn run_command(&mut self, at: usize, command: &str) {
        self.start(at);
        let ran = self.cluster.mortar(HOSTS[at], command);
        let output = ran.combined_output().replace('\n', " ");
        self.log_line(format!("on {}: mortar {command}: {output}", HOSTS[at]));
    }

    fn clear_all_faults(&mut self) {
        self.set_partitioned(false);
        self.start(0);
        self.start(1);
        self.log_line("both hosts are up and connected".to_owned());
    }
}
