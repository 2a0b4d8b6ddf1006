//! The simulated cluster: virtual time, the event queue and event dispatch.

use std::collections::{BTreeMap, VecDeque};

use brickd_replica::primary::times::{Clocks, Position};
use mortar_proto::data::{EpochRef, Time};

use super::check::Operation;
use super::client::Client;
use super::driver::ReplicaDriver;
use super::faults::Fault;
use super::message::{ClientNo, Event, HostNo, Key};
use super::migration::MigrationStage;
use super::network::Network;
use super::random::Random;
use super::registry::Registry;
use super::split_brain::Lineage;
use super::{Bug, Failure, MIGRATION_SEEDS, Summary, TWO_VOTER_SEEDS, Tracing};

/// One seed in this many checks the heal log after every event, which makes the run ten times
/// slower. Other seeds check it on a tenth of the ticks and when a heal is confirmed.
const FULL_CHECK_EVERY: u64 = 100;

/// Number of data registers that clients use.
pub const KEYS: Key = 6;
/// Number of locks that clients use. Their keys follow those of the data registers.
pub const LOCKS: Key = 2;
/// The true wall-clock time at the start of a run, in ms since 1970.
const WALL_MS: u64 = 1_800_000_000_000;
/// Number of trace lines kept.
const TRACE_LINES: usize = 2_000;

/// A simulated host: a process that may be down or paused, and its own clocks.
#[derive(Debug)]
pub struct Host {
    pub up: bool,
    pub paused_until: u64,
    /// Events that arrived while the process was paused.
    backlog: VecDeque<Event>,
    pub offset_ms: u64,
    /// Total time for which the clock was frozen.
    pub frozen_ms: u64,
    /// The disk hangs until this time.
    pub hung_until: u64,
    /// The disk is slow until this time.
    pub slow_until: u64,
    /// Number of active disk-full faults.
    pub full: u32,
    /// Whether the data directory is lost and the host is out of the pool.
    pub wiped: bool,
    /// Whether the brick was stopped permanently.
    pub retired: bool,
    /// The wall-clock time of the host at simulated time 0.
    pub wall_ms: u64,
    /// How much too fast the clock runs, in parts per thousand.
    drift: u64,
}

/// A simulated cluster, fully determined by its seed.
pub struct World {
    pub seed: u64,
    pub bug: Bug,
    pub now: u64,
    order: u64,
    events: BTreeMap<(u64, u64), Event>,
    pub random: Random,
    pub network: Network,
    pub registry: Registry,
    pub hosts: Vec<Host>,
    pub replicas: Vec<ReplicaDriver>,
    pub clients: Vec<Client>,
    pub faults: Vec<Fault>,
    /// The time at which the last fault is cleared.
    pub faults_end_at: u64,
    pub summary: Summary,
    pub failure: Option<String>,
    pub finished: bool,
    trace: Option<VecDeque<String>>,
    /// Client operations in start order. `stamp` is the logical clock for their calls and returns.
    pub operations: Vec<Operation>,
    pub stamp: u64,
    /// The logical time of each rollback, in which every replica that had some unsynced changes
    /// lost them, and the register values afterwards.
    pub rollbacks: Vec<(u64, Vec<Option<u64>>)>,
    /// The version of each register that an acknowledged fsync covers.
    pub fsynced: BTreeMap<Key, u64>,
    /// The newest epoch in which a reply was sent.
    pub last_reply_epoch: u64,
    /// The newest timestamp of an acknowledged change, as seconds and nanoseconds.
    pub newest_time: (i64, u32),
    /// The host and incarnation that replied in each epoch.
    pub responders: BTreeMap<(u64, u64), (HostNo, u64)>,
    /// Each standalone epoch, with its host and its history.
    pub standalone_epochs: Vec<(HostNo, EpochRef, Vec<EpochRef>)>,
    pub stuck_since: Option<u64>,
    /// The ancestry and sync state of all changes.
    pub lineage: Lineage,
    /// Whether each client runs on a replica's host, so that a partition between hosts also
    /// separates it from the other replica.
    pub clients_colocated: bool,
    /// Range of the interval between two background syncs.
    pub sync_ms: (u64, u64),
    /// The progress of the replica set's migration, if this run has one.
    pub migration: Option<MigrationStage>,
}

impl World {
    /// Derives a cluster, its clients and its fault schedule from `seed`. The cluster has 2 or 3
    /// replicas (4 for a migration) and 2, 3 or 5 voters.
    pub fn new(seed: u64, bug: Bug, tracing: Tracing) -> Self {
        let mut random = Random::new(seed);
        let (replicas, voters) = match (random.chance(35), random.below(100)) {
            (three, _) if seed >= MIGRATION_SEEDS => (4, if three { 5 } else { 3 }),
            _ if seed >= TWO_VOTER_SEEDS => (2, 2),
            (false, 0..26) => (2, 2),
            (three, 26..40) => (if three { 3 } else { 2 }, 5),
            (three, _) => (if three { 3 } else { 2 }, 3),
        };
        let clients_colocated = voters == 2 && random.chance(80);
        // The product may take 30 s to sync, so a power cut may lose everything since the start.
        let sync_ms = match clients_colocated && random.chance(50) {
            true => (5_000, 30_000),
            false => (500, 2_500),
        };
        let count = replicas.max(voters);
        let hosts = (0..count)
            .map(|_| Host {
                up: true,
                paused_until: 0,
                backlog: VecDeque::new(),
                offset_ms: random.between(1_000, 10_000_000),
                frozen_ms: 0,
                hung_until: 0,
                slow_until: 0,
                full: 0,
                wiped: false,
                retired: false,
                wall_ms: WALL_MS + random.between(0, 5_000),
                drift: random.between(0, 10),
            })
            .collect();
        let mut world = World {
            seed,
            bug,
            now: 0,
            order: 0,
            events: BTreeMap::new(),
            random,
            network: Network::default(),
            registry: Registry::new(voters, count, replicas),
            hosts,
            replicas: (0..replicas).map(ReplicaDriver::new).collect(),
            clients: Vec::new(),
            faults: Vec::new(),
            faults_end_at: 0,
            summary: Summary::default(),
            failure: None,
            finished: false,
            trace: (tracing == Tracing::On).then(VecDeque::new),
            operations: Vec::new(),
            stamp: 0,
            rollbacks: Vec::new(),
            fsynced: BTreeMap::new(),
            last_reply_epoch: 0,
            newest_time: (0, 0),
            responders: BTreeMap::new(),
            standalone_epochs: Vec::new(),
            stuck_since: None,
            lineage: Lineage::default(),
            clients_colocated,
            sync_ms,
            migration: None,
        };
        if seed >= MIGRATION_SEEDS {
            world.plan_migration();
        }
        world.plan_faults();
        world.add_clients();
        for host in world.registry.bricks.clone() {
            let at = world.random.between(0, 300);
            world.schedule(at, Event::Start(host));
        }
        let watch = world.faults_end_at;
        world.schedule(watch, Event::CheckConvergence);
        world
    }

    /// Processes events until the cluster has converged or an invariant is violated, then runs the
    /// final checks.
    pub fn run(mut self) -> Result<Summary, Box<Failure>> {
        while let Some(((time, _), event)) = self.events.pop_first() {
            self.now = time;
            self.summary.steps += 1;
            match event_host(&event).map(|host| (host, &mut self.hosts[host])) {
                // Events that arrived during a pause are handled before newer ones.
                Some((host, state)) if state.paused_until > time || !state.backlog.is_empty() => {
                    state.backlog.push_back(event);
                    if state.backlog.len() == 1 {
                        let until = state.paused_until;
                        self.schedule(until, Event::Resume(host));
                    }
                }
                _ => self.handle(event),
            }
            if self.seed.is_multiple_of(FULL_CHECK_EVERY) {
                (0..self.replicas.len()).for_each(|host| self.check_heal_log(host));
            }
            if self.failure.is_some() || self.finished {
                break;
            }
        }
        if self.failure.is_none() {
            self.check_final_state();
        }
        self.summary.operations = self.operations.iter().filter(|op| op.end.is_some()).count();
        match self.failure.take() {
            None => Ok(self.summary),
            Some(what) => Err(Box::new(Failure {
                seed: self.seed,
                message: what,
                trace: self.trace.take().unwrap_or_default().into(),
            })),
        }
    }

    /// Schedules `event` at the simulated `time`, or now if that has passed.
    pub fn schedule(&mut self, time: u64, event: Event) {
        self.order += 1;
        self.events.insert((time.max(self.now), self.order), event);
    }

    /// Records an invariant violation, which ends the run. Only the first is kept.
    pub fn fail(&mut self, what: String) {
        let now = self.now;
        self.failure.get_or_insert(format!("at {now} ms: {what}"));
    }

    /// Appends a line to the trace. Calls `line` only if tracing is on.
    pub fn trace(&mut self, line: impl FnOnce() -> String) {
        let now = self.now;
        if let Some(trace) = &mut self.trace {
            if trace.len() == TRACE_LINES {
                trace.pop_front();
            }
            trace.push_back(format!("{now:6} {}", line()));
        }
    }

    /// Returns the monotonic clock of `host` in ms, including its offset, drift and freezes.
    pub fn clock(&self, host: HostNo) -> u64 {
        let host = &self.hosts[host];
        host.offset_ms + self.now * (1_000 + host.drift) / 1_000 - host.frozen_ms
    }

    /// Returns the timestamp for the next change that `host` orders, based on its clocks.
    pub fn next_time(&mut self, host: HostNo, epoch: EpochRef, number: u64) -> Time {
        let now = Clocks {
            wall_ns: i128::from(self.hosts[host].wall_ms + self.now) * 1_000_000,
            monotonic_ms: self.clock(host),
        };
        let epoch = epoch.number;
        let times = &mut self.replicas[host].memory.times;
        times.next(Position { epoch, number }, now)
    }

    /// Returns whether the process on `host` is up and not paused.
    pub fn is_running(&self, host: HostNo) -> bool {
        self.hosts[host].up && self.hosts[host].paused_until <= self.now
    }

    /// Returns whether `client` is partitioned from `host`.
    pub fn client_is_cut(&self, client: ClientNo, host: HostNo) -> bool {
        let local_host = client % self.replicas.len();
        let partitioned = self.clients_colocated && !self.network.connected(local_host, host);
        partitioned || self.network.client_is_cut(client, host)
    }

    /// Returns whether a split-brain occurred: two hosts created standalone epochs, neither of
    /// which descends from the other.
    pub fn is_split_brain(&self) -> bool {
        self.standalone_epochs
            .iter()
            .enumerate()
            .any(|(at, (host, epoch, ancestry))| {
                self.standalone_epochs[..at]
                    .iter()
                    .any(|(other, theirs, their_history)| {
                        host != other
                            && !ancestry.contains(theirs)
                            && !their_history.contains(epoch)
                    })
            })
    }

    /// Returns whether the replicas have ever diverged into more than one order of changes.
    pub fn has_diverged(&self) -> bool {
        self.is_split_brain() || self.is_overtaken() || self.summary.merges > 0
    }

    /// Returns whether a replica created a standalone epoch that the registry superseded without
    /// including it.
    fn is_overtaken(&self) -> bool {
        let newest = &self.registry.epoch;
        self.standalone_epochs.iter().any(|(_, epoch, _)| {
            let known = (epoch.number, epoch.id) == (newest.number, newest.id);
            epoch.number <= newest.number && !known && !self.registry.ancestry.contains(epoch)
        })
    }

    fn resume(&mut self, host: HostNo) {
        if self.hosts[host].paused_until > self.now {
            let until = self.hosts[host].paused_until;
            return self.schedule(until, Event::Resume(host));
        }
        for event in std::mem::take(&mut self.hosts[host].backlog) {
            self.handle(event);
        }
    }

    fn handle(&mut self, event: Event) {
        // Drop events addressed to an incarnation that has ended.
        let over = |(host, incarnation): (HostNo, u64)| {
            !self.hosts[host].up
                || incarnation == 0
                || self.replicas[host].incarnation != incarnation
        };
        if event_incarnation(&event).is_some_and(over) {
            return;
        }
        // A hung disk defers its events and keeps their order.
        if let Some(host) = disk_of(&event)
            && self.hosts[host].hung_until > self.now
        {
            let until = self.hosts[host].hung_until;
            return self.schedule(until, event);
        }
        match event {
            Event::Start(host) => self.start_host(host),
            Event::End { host, .. } => self.end_host(host, true),
            Event::Resume(host) => self.resume(host),
            Event::Tick { host, incarnation } => self.on_tick(host, incarnation),
            Event::Stream { conn, to, message } => self.on_stream(conn, to, message),
            Event::StreamDown { conn, at } => self.on_stream_down(conn, at),
            Event::Note { from, to, note } => self.on_peer_message(from, to, note),
            Event::Apply { host, number, .. } => self.on_apply(host, number),
            Event::Stored { host, stored, .. } => self.on_stored(host, stored),
            Event::Gone {
                at,
                of,
                dead_incarnation,
                ..
            } => self.on_gone(at, of, dead_incarnation),
            Event::Sync { host, incarnation } => self.on_sync(host, incarnation),
            Event::Heal { host, incarnation } => self.on_heal(host, incarnation),
            Event::Merge { host, incarnation } => self.on_merge(host, incarnation),
            Event::Decide(decision) => self.on_decide(decision),
            Event::Decided {
                host, expect, what, ..
            } => {
                self.with_core(host, |core, now| {
                    core.on_proposal_outcome(expect, what, now)
                });
            }
            Event::Read { host, incarnation } => self.on_read(host, incarnation),
            Event::View { host, view, .. } => {
                self.with_core(host, |core, now| core.view(*view, now));
            }
            Event::ClientRequest(host, request) => self.on_request(host, request),
            Event::ClientReply(reply) => self.on_reply(reply),
            Event::PrimaryReachable { host } => {
                let now = self.clock(host);
                if let Some(core) = &mut self.replicas[host].core {
                    core.note_client_reached_primary(now);
                }
            }
            Event::Client { client, turn } => self.on_client(client, turn),
            Event::Fault(number) => self.inject(number),
            Event::ClearFault(number) => self.clear_fault(number),
            Event::Migrate => self.on_migrate(),
            Event::CheckConvergence => self.check_convergence(),
        }
    }
}

/// Returns the host and incarnation that `event` is addressed to, or `None` if it is not tied to an
/// incarnation.
fn event_incarnation(event: &Event) -> Option<(HostNo, u64)> {
    match event {
        Event::Tick { host, incarnation }
        | Event::Apply {
            host, incarnation, ..
        }
        | Event::Stored {
            host, incarnation, ..
        }
        | Event::Sync { host, incarnation }
        | Event::Heal { host, incarnation }
        | Event::Merge { host, incarnation }
        | Event::Decided {
            host, incarnation, ..
        }
        | Event::Read { host, incarnation }
        | Event::View {
            host, incarnation, ..
        }
        | Event::End { host, incarnation } => Some((*host, *incarnation)),
        Event::Gone {
            at, incarnation, ..
        } => Some((*at, *incarnation)),
        _ => None,
    }
}

/// Returns the host whose disk `event` writes to, or `None` if it involves no disk I/O.
fn disk_of(event: &Event) -> Option<HostNo> {
    match event {
        Event::Apply { host, .. } | Event::Stored { host, .. } | Event::Sync { host, .. } => {
            Some(*host)
        }
        _ => None,
    }
}

/// Returns the host whose process handles `event`, or `None` if no paused process can delay it.
fn event_host(event: &Event) -> Option<HostNo> {
    match event {
        Event::Tick { host, .. }
        | Event::Apply { host, .. }
        | Event::Stored { host, .. }
        | Event::Sync { host, .. }
        | Event::Heal { host, .. }
        | Event::Merge { host, .. }
        | Event::Decided { host, .. }
        | Event::Read { host, .. }
        | Event::View { host, .. }
        | Event::ClientRequest(host, _)
        | Event::PrimaryReachable { host } => Some(*host),
        Event::Stream { to, .. } | Event::Note { to, .. } => Some(*to),
        Event::StreamDown { at, .. } | Event::Gone { at, .. } => Some(*at),
        _ => None,
    }
}
