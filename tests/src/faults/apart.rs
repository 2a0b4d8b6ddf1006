//! Random fault histories for two hosts without a witness, on real processes. The hosts are
//! partitioned, killed, restarted and lose power, and an administrator runs commands that are only
//! meant for a permanently lost peer. A client on each host writes and syncs files throughout.
//!
//! At the end both hosts are up and connected, and the commands that `volume status` suggests are
//! run. All synced data must then be in the volume or in a listed conflict.

mod events;
mod judge;
mod operator;
mod programs;
mod seat;

use std::fmt::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::events::{Event, Plan};
use self::operator::Operator;
use self::programs::{Programs, Synced};
use self::seat::Seat;
use crate::cluster::{Cluster, FileSystem, Signs, VOLUME, cut_power};
use crate::simulator::Random;

const HOSTS: [&str; 2] = ["gfs01", "gfs02"];
/// Ping timeout after which a host continues standalone. Low, to keep histories short.
const PING_TIMEOUT_SECS: u32 = 2;
/// How long the workloads run before the first event.
const FIRST_WORK: Duration = Duration::from_millis(500);

/// Statistics of one or more histories, which show that the run exercised something.
#[derive(Clone, Copy, Default, Debug)]
pub struct Told {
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

impl Told {
    /// Adds the counters of `other` to these statistics.
    pub fn add(&mut self, other: &Told) {
        self.histories += other.histories;
        self.events += other.events;
        self.synced += other.synced;
        self.in_conflict += other.in_conflict;
        self.split += other.split;
    }
}

impl fmt::Display for Told {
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
pub fn run(seed: u64, round: u64) -> Result<Told, String> {
    let mut random = Random::new(seed.rotate_left(17) ^ round.wrapping_mul(0x9e37_79b9));
    let plan = Plan::new(&mut random);
    let history = History::new(random);
    history.carry_out(&plan).map_err(|(log, why)| {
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
    seats: [Arc<Seat>; 2],
    random: Random,
    apart: bool,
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
        let seats = HOSTS.map(|host| Arc::new(Seat::new(&cluster, host)));
        History {
            cluster,
            seats,
            random,
            apart: false,
            recovered: Vec::new(),
            log: Vec::new(),
            began: Instant::now(),
        }
    }

    fn carry_out(mut self, plan: &Plan) -> Result<Told, Failed> {
        let programs = Programs::start(&self.seats, &mut self.random);
        std::thread::sleep(FIRST_WORK);
        for (event, then) in &plan.events {
            self.happens(*event);
            std::thread::sleep(*then);
        }
        self.all_is_well_again();
        let came_to_rest = Operator::new(&self.cluster).bring_to_rest(&self.recovered);
        let split = Operator::new(&self.cluster).was_split();
        let synced = programs.stop();
        let (typed, rest) = match came_to_rest {
            Ok(typed) => (typed, None),
            Err((typed, why)) => (typed, Some(why)),
        };
        self.log.extend(typed);
        let synced = match (rest, synced) {
            (Some(why), _) | (None, Err(why)) => return Err((self.log, why)),
            (None, Ok(synced)) => synced,
        };
        let judged = judge::judge(&self.cluster, &self.seats, &synced);
        for seat in &self.seats {
            seat.leave();
        }
        match judged {
            Ok(in_conflict) => Ok(Told {
                histories: 1,
                events: plan.events.len() as u64,
                synced: synced.iter().map(Synced::count).sum(),
                in_conflict,
                split: u64::from(split),
            }),
            Err(why) => Err((self.log, why)),
        }
    }

    fn say(&mut self, what: String) {
        let at = self.began.elapsed().as_secs_f64();
        self.log.push(format!("{at:6.1} s {what}"));
    }

    fn happens(&mut self, event: Event) {
        self.say(event.to_string());
        let cluster = Arc::clone(&self.cluster);
        let host = |at: usize| cluster.host(HOSTS[at]);
        let runs = |at: usize| host(at).brickd_pid().is_some();
        match event {
            Event::Cut => self.set_apart(true),
            Event::Join => self.set_apart(false),
            Event::Kill(at) if runs(at) => host(at).kill_brickd(),
            Event::Restart(at) if runs(at) => {
                host(at).stop_brickd();
                host(at).start_brickd();
            }
            Event::PowerLoss(at) if runs(at) => {
                self.seats[at].loses_power();
                cut_power(&[host(at)], Signs::Silence, &mut self.random);
            }
            Event::Kill(at) | Event::Restart(at) | Event::PowerLoss(at) => self.start(at),
            Event::Recover(at) => {
                self.types(at, "registry recover --force");
                self.recovered.push(at);
            }
            Event::Trust(at, whose) => {
                let brick = host(whose).brick_spec("disk/brick");
                self.types(at, &format!("volume start {VOLUME} force {brick}"));
            }
            Event::Probe(at) => self.types(at, &format!("peer probe {}", HOSTS[1 - at])),
        }
    }

    fn set_apart(&mut self, apart: bool) {
        self.apart = apart;
        let first = self.cluster.host(HOSTS[0]);
        if apart {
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
            if at != 0 || !self.apart {
                host.restore_link();
            }
            host.start_brickd();
            self.seats[at].has_power();
            self.say(format!("{} started", HOSTS[at]));
        }
    }

    fn types(&mut self, at: usize, words: &str) {
        self.start(at);
        let ran = self.cluster.mortar(HOSTS[at], words);
        let said = ran.said().replace('\n', " ");
        self.say(format!("on {}: mortar {words}: {said}", HOSTS[at]));
    }

    fn all_is_well_again(&mut self) {
        self.set_apart(false);
        self.start(0);
        self.start(1);
        self.say("both hosts are up and connected".to_owned());
    }
}
