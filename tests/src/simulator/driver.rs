//! The simulated driver of one replica: its disk, its queues, and the execution of the core's
//! commands.

mod apply_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use brickd_namespace::keys::KeyQueue;
use brickd_namespace::session_state::SessionTable as Sessions;
use brickd_repair::heal::PageCacheId;
use brickd_repair::heal::journal::EvictionInfo;
use brickd_replica::core::{Command, Core, DeathCause, Role, Timing};
use brickd_replica::heal_tracker::HealTracker;
use brickd_replica::primary::times::ChangeClock;
use brickd_store::brick::HealSource;
use brickd_store::brick::store::StoredState;
use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::Incarnation;
use mortar_proto::data::EpochRef;

use super::Bug;
use super::heal::Heal;
use super::message::{Cell, Change, Event, HostNo, Key, PeerMessage, Request, Stored};
use super::registers::FILES;
use super::split_brain::Merge;
use super::world::{KEYS, World};

const TICK_MS: u64 = 50;
/// Mean number of ticks between attempts to hand over the primary role.
const HANDOVER_TICKS: usize = 100;

/// The contents of a disk, including its page cache.
#[derive(Clone, Debug, PartialEq)]
pub struct Disk {
    pub cells: Vec<Cell>,
}

/// One simulated replica on one host.
pub struct ReplicaDriver {
    /// The current incarnation; 0 while the process is down.
    pub incarnation: u64,
    /// The most recent incarnation, which is kept while the process is down.
    pub last_incarnation: u64,
    pub core: Option<Core>,
    pub disk: Disk,
    /// The disk contents that are guaranteed to survive a power cut.
    pub durable: Disk,
    /// The on-disk heal log.
    pub records: Arc<MemBrick>,
    /// Number of power cuts of the host so far.
    pub boots: u64,
    pub stored: StoredState,
    /// Whether the replica has lost changes since it was last in sync: through a power cut, or by
    /// exiting as a backup with unapplied changes.
    pub lost: bool,
    pub memory: VolatileState,
}

/// The in-memory state of one incarnation.
pub struct VolatileState {
    /// The product's heal log for the other replicas.
    pub absent: HealTracker,
    /// The product's sessions, reply cache and locks.
    pub sessions: Sessions,
    /// The product's source of change timestamps.
    pub times: ChangeClock,
    /// Changes that some in-sync replica may still lack.
    pub tail: BTreeMap<u64, Change>,
    /// Changes waiting to be applied, by number. `queue` is the product's conflict queue for them.
    pub jobs: BTreeMap<u64, Job>,
    pub queue: KeyQueue<u64>,
    /// Changes that were received or ordered here and are not yet applied.
    pub unapplied: BTreeSet<u64>,
    pub received_to: u64,
    // State of a primary.
    pub waiting: BTreeMap<u64, Request>,
    /// Sessions with a request in progress. `ending` holds those that are about to end.
    pub busy: BTreeSet<u64>,
    pub ending: BTreeSet<u64>,
    /// When sessions were last checked for expiry.
    pub expiry_checked_ms: u64,
    /// Change number and value of each register once all ordered changes are applied.
    pub ahead: BTreeMap<Key, (u64, Option<u64>)>,
    pub streams: BTreeMap<HostNo, usize>,
    pub opening: BTreeMap<HostNo, usize>,
    pub heals: BTreeMap<HostNo, Heal>,
    pub recovery: Option<BTreeSet<HostNo>>,
    // State of a backup.
    pub incoming: Option<usize>,
    pub was_in_sync: bool,
    pub disk_failed: bool,
    /// Changes sent to each replica over its stream and not yet acknowledged.
    pub unacked: BTreeMap<HostNo, BTreeMap<u64, Change>>,
    /// Number and stream of each sync that waits for earlier changes to be applied.
    pub syncs: Vec<(u64, usize)>,
    /// The change number up to which each replica has confirmed durability.
    pub synced: BTreeMap<HostNo, u64>,
    pub queries: BTreeMap<HostNo, u64>,
    /// Progress of the merge into the survivor, while this replica is fenced.
    pub merge: Option<Merge>,
    /// Replicas that have reported a full disk.
    pub full: BTreeSet<HostNo>,
}

/// A change that is queued to be applied.
#[derive(Clone, Debug)]
pub struct Job {
    pub change: Change,
    /// The stream on which the change arrived, or `None` if it needs no acknowledgement on a
    /// stream.
    pub stream: Option<usize>,
}

impl ReplicaDriver {
    pub fn new(host: HostNo) -> Self {
        let records = Arc::new(MemBrick::new(Tree::new()));
        let disk = Disk {
            cells: vec![Cell::default(); KEYS as usize],
        };
        ReplicaDriver {
            incarnation: 0,
            last_incarnation: 0,
            core: None,
            durable: disk.clone(),
            disk,
            stored: StoredState::default(),
            lost: false,
            memory: VolatileState::new(host, &records, 0),
            records,
            boots: 0,
        }
    }
}

impl VolatileState {
    fn new(host: HostNo, records: &Arc<MemBrick>, boots: u64) -> Self {
        let writer = PageCacheId {
            boot: boots.to_string(),
            mount: 1,
        };
        let records = Arc::clone(records) as Arc<dyn HealSource>;
        VolatileState {
            absent: HealTracker::with_page_cache(records, World::brick(host), writer),
            sessions: Sessions::new(),
            times: ChangeClock::default(),
            tail: BTreeMap::new(),
            jobs: BTreeMap::new(),
            queue: KeyQueue::new(),
            unapplied: BTreeSet::new(),
            received_to: 0,
            waiting: BTreeMap::new(),
            busy: BTreeSet::new(),
            ending: BTreeSet::new(),
            expiry_checked_ms: 0,
            ahead: BTreeMap::new(),
            streams: BTreeMap::new(),
            opening: BTreeMap::new(),
            heals: BTreeMap::new(),
            recovery: None,
            incoming: None,
            was_in_sync: false,
            disk_failed: false,
            unacked: BTreeMap::new(),
            syncs: Vec::new(),
            synced: BTreeMap::new(),
            queries: BTreeMap::new(),
            merge: None,
            full: BTreeSet::new(),
        }
    }
}

impl World {
    /// Marks `host` as up and starts its replica with a new incarnation, unless the replica is
    /// running, wiped, retired or not in the set.
    pub fn start_host(&mut self, host: HostNo) {
        self.hosts[host].up = true;
        let is_member = self.registry.bricks.contains(&host);
        let refused = self.hosts[host].wiped || self.hosts[host].retired || !is_member;
        if host >= self.replicas.len() || self.replicas[host].incarnation != 0 || refused {
            return;
        }
        let (mut incarnation, seed) = (self.random.id(), self.random.id());
        if self.bug == Bug::ReuseIncarnation && self.replicas[host].last_incarnation != 0 {
            incarnation = self.replicas[host].last_incarnation;
        }
        let now = self.clock(host);
        let (core, commands) = Core::start(
            World::brick(host),
            Incarnation(incarnation),
            &self.replicas[host].stored,
            Timing::default(),
            seed,
            now,
        );
        let replica = &mut self.replicas[host];
        replica.incarnation = incarnation;
        replica.last_incarnation = incarnation;
        replica.core = Some(core);
        replica.memory = VolatileState::new(host, &replica.records, replica.boots);
        self.trace(|| {
            format!(
                "host {host} starts as incarnation {:04x}",
                incarnation & 0xffff
            )
        });
        self.schedule(self.now + 1, Event::Tick { host, incarnation });
        let sync = self.now + self.random.between(300, 2_500);
        self.schedule(sync, Event::Sync { host, incarnation });
        self.execute_commands(host, commands);
    }

    /// Terminates the process on `host`: by a kill if `by_kill` is set, otherwise by a power cut,
    /// which also loses a random part of the unsynced data.
    pub fn end_host(&mut self, host: HostNo, by_kill: bool) {
        if !self.hosts[host].up {
            return;
        }
        self.hosts[host].up = false;
        self.hosts[host].paused_until = 0;
        if host >= self.replicas.len() {
            return;
        }
        let replica = &mut self.replicas[host];
        let incarnation = std::mem::take(&mut replica.incarnation);
        // Changes that a backup held but had not applied may already have been read on the primary.
        let core = replica.core.take();
        let orders = core.is_some_and(|core| *core.role() == Role::Primary);
        replica.lost |= !orders && !replica.memory.unapplied.is_empty();
        if incarnation != 0 {
            self.propagate_exit(host, incarnation, by_kill);
        }
        if !by_kill {
            for key in 0..KEYS as usize {
                let (keeps, torn) = (self.random.chance(50), self.random.chance(10));
                let torn = (torn && key < FILES as usize).then(|| self.random.id());
                let replica = &mut self.replicas[host];
                if replica.disk.cells[key] != replica.durable.cells[key] && !keeps {
                    replica.disk.cells[key] = replica.durable.cells[key];
                    // A torn write: a mix of old and new bytes.
                    replica.disk.cells[key].value = torn.or(replica.disk.cells[key].value);
                    replica.lost = true;
                }
            }
            self.replicas[host].boots += 1;
            let keep = |unsynced: usize| self.random.between(0, unsynced as u64) as usize;
            self.replicas[host].records.lose_records(keep);
            let replica = &mut self.replicas[host];
            replica.durable = replica.disk.clone();
        }
    }

    /// Stops the brick on `host` gracefully: it sends goodbye messages and exits shortly
    /// afterwards.
    pub fn stop_host(&mut self, host: HostNo) {
        let incarnation = self.replicas[host].incarnation;
        if incarnation == 0 || !self.is_running(host) {
            return;
        }
        self.with_core(host, |core, now| core.stop(now));
        self.send_goodbyes(host, true);
        let at = self.now + self.random.between(1, 80);
        self.schedule(at, Event::End { host, incarnation });
    }

    fn send_goodbyes(&mut self, host: HostNo, process: bool) {
        let incarnation = self.replicas[host].incarnation;
        for other in (0..self.replicas.len()).filter(|other| *other != host) {
            self.send_to_peer(
                host,
                other,
                PeerMessage::Goodbye {
                    incarnation,
                    process,
                },
            );
        }
    }

    /// Fails the disk of `host`, so that no further change can be applied, and notifies the core.
    pub fn fail_disk(&mut self, host: HostNo) {
        if self.replicas[host].incarnation == 0 || !self.is_running(host) {
            return;
        }
        self.replicas[host].memory.disk_failed = true;
        self.with_core(host, |core, now| {
            core.disk_failed("the disk failed".to_owned(), now)
        });
        if self.random.chance(50) {
            self.send_goodbyes(host, false);
        }
    }

    pub fn on_tick(&mut self, host: HostNo, incarnation: u64) {
        self.schedule(self.now + TICK_MS, Event::Tick { host, incarnation });
        self.with_core(host, |core, now| core.tick(now));
        self.continue_recovery(host, true);
        self.expire_sessions(host);
        if self.random.chance(10) {
            self.check_heal_log(host);
        }
        if self.random.below(HANDOVER_TICKS) == 0 {
            let to = World::brick(self.random.below(self.replicas.len()));
            self.with_core(host, |core, now| core.hand_over(to, 0, now));
        }
    }

    pub fn on_gone(&mut self, at: HostNo, of: HostNo, incarnation: u64) {
        let brick = World::brick(of);
        self.trace(|| {
            format!(
                "host {at} learns that incarnation {:04x} of host {of} died",
                incarnation & 0xffff
            )
        });
        self.with_core(at, |core, now| {
            core.on_replica_gone(
                brick,
                Incarnation(incarnation),
                DeathCause::ProcessDied,
                now,
            )
        });
    }

    /// Feeds `event` to the replication core of `host` and executes the resulting commands. Does
    /// nothing if the replica is down.
    pub fn with_core(&mut self, host: HostNo, event: impl FnOnce(&mut Core, u64) -> Vec<Command>) {
        let now = self.clock(host);
        if let Some(core) = self.replicas[host].core.as_mut() {
            let commands = event(core, now);
            self.execute_commands(host, commands);
        }
    }

    pub fn execute_commands(&mut self, host: HostNo, commands: Vec<Command>) {
        for command in commands {
            if self.replicas[host].core.is_none() {
                return;
            }
            self.execute_command(host, command);
        }
    }

    fn execute_command(&mut self, host: HostNo, command: Command) {
        let epoch = self.replicas[host]
            .core
            .as_ref()
            .map(Core::epoch_ref)
            .unwrap_or_default();
        match command {
            Command::Apply(number) => {
                if let Some(change) = self.replicas[host].memory.tail.get(&number).copied() {
                    let stream = None;
                    self.queue(host, Job { change, stream });
                }
            }
            Command::Reply(number) => self.complete_change(host, number),
            Command::Abandon(numbers) => self.abandon(host, &numbers),
            Command::OpenStream {
                to,
                incarnation,
                joined,
            } => {
                self.open_stream(host, to, incarnation, joined, epoch);
            }
            Command::CloseStream(brick) => self.close_stream(host, World::host_of(brick)),
            Command::Heartbeat { to, sent } => {
                self.send_to_peer(
                    host,
                    World::host_of(to),
                    PeerMessage::Heartbeat { epoch, sent },
                );
            }
            Command::HeartbeatReply { to, sent } => {
                let full = self.hosts[host].full > 0;
                let answer = PeerMessage::HeartbeatReply { epoch, sent, full };
                self.send_to_peer(host, World::host_of(to), answer);
            }
            Command::Query(brick) => {
                let id = self.random.id();
                let other = World::host_of(brick);
                self.replicas[host].memory.queries.insert(other, id);
                self.send_to_peer(host, other, PeerMessage::Query(id));
            }
            Command::ReadRegistry => self.read_registry(host),
            Command::SkipOrdered(number) => {
                self.summary.handovers += 1;
                let memory = &mut self.replicas[host].memory;
                memory.received_to = memory.received_to.max(number);
            }
            Command::Propose {
                expect,
                next,
                unregistered_ancestors: lone,
            } => self.propose(host, expect, next, lone),
            Command::Store {
                epoch,
                ancestry,
                standalone: alone,
            } => {
                let replica_incarnation = self.replicas[host].incarnation;
                let slow = self.hosts[host].slow_until > self.now;
                let at = self.now + self.random.between(1, if slow { 1_500 } else { 12 });
                let stored = Stored {
                    epoch,
                    ancestry,
                    standalone: alone,
                };
                self.schedule(
                    at,
                    Event::Stored {
                        host,
                        incarnation: replica_incarnation,
                        stored,
                    },
                );
            }
            Command::MarkDirty {
                brick,
                incarnation,
                epoch,
                ..
            } => {
                let replica_incarnation = Some(incarnation);
                let out = EvictionInfo {
                    epoch,
                    incarnation: replica_incarnation,
                    ..EvictionInfo::default()
                };
                self.start_heal_log(host, brick, out);
            }
            Command::SuspectDivergence {
                brick,
                epoch,
                cleared_by,
            } => {
                let absent = &self.replicas[host].memory.absent;
                let written = absent.suspect_divergence(brick, epoch, cleared_by);
                self.check_heal_log_written(host, written.is_ok());
            }
            Command::StartHeal(brick) => self.start_heal(host, World::host_of(brick)),
            Command::StopHeal(brick) => self.stop_heal(host, World::host_of(brick)),
            Command::SendSessionState(brick) => {
                self.send_session_state(host, World::host_of(brick))
            }
            Command::Recover => self.recover(host),
            Command::RoleChanged(role) => self.role_changed(host, role),
        }
    }

    pub fn on_stored(&mut self, host: HostNo, stored: Stored) {
        let Stored {
            epoch,
            ancestry,
            standalone: alone,
        } = stored;
        let named = EpochRef {
            number: epoch.number,
            id: epoch.id,
        };
        let replica = &mut self.replicas[host];
        replica.stored.alone = alone.then_some(named);
        let incarnation = Incarnation(replica.incarnation);
        replica
            .stored
            .set_epoch(epoch, World::brick(host), incarnation);
        replica.stored.ancestry = ancestry.clone();
        replica.stored.last_number = replica.core.as_ref().map_or(0, Core::last_number);
        if alone {
            self.trace(|| format!("host {host} continues standalone in epoch {}", named.number));
            self.standalone_epochs.push((host, named, ancestry));
        }
        self.with_core(host, |core, now| core.on_epoch_stored(named, now));
        self.clear_lost_if_in_sync(host);
    }

    fn role_changed(&mut self, host: HostNo, role: Role) {
        let epoch = self.replicas[host]
            .core
            .as_ref()
            .map_or(0, |core| core.epoch().number);
        self.trace(|| format!("host {host} is {role:?} in epoch {epoch}"));
        match &role {
            Role::Backup => self.replicas[host].memory.was_in_sync = true,
            Role::Recovering => {
                let rolled_back =
                    self.replicas[host].lost && !self.replicas[host].memory.was_in_sync;
                if rolled_back {
                    self.roll_back(host);
                }
                if !self.replicas[host].memory.was_in_sync {
                    self.newest_time = (0, 0); // All timestamp state is lost; only the clocks remain.
                }
                self.replicas[host].memory.was_in_sync = true;
            }
            Role::Primary => {
                let now = self.clock(host);
                self.replicas[host].memory.sessions.start_expiry_timers(now);
            }
            Role::SplitBrain => self.begin_merging(host),
            _ => {}
        }
        if !matches!(role, Role::Primary | Role::Recovering) {
            let memory = &mut self.replicas[host].memory;
            memory.ahead.clear();
            memory.busy.clear();
            memory.ending.clear();
            memory.waiting.clear();
            memory.recovery = None;
        }
        let Some(core) = &self.replicas[host].core else {
            return;
        };
        let (epoch, last) = (core.epoch().clone(), core.last_number());
        let (absent, incarnation) = (
            &self.replicas[host].memory.absent,
            self.replicas[host].incarnation,
        );
        let bricks = self.bricks();
        let written = absent.on_role_change(&role, &epoch, Incarnation(incarnation), last, &bricks);
        self.check_heal_log_written(host, written.is_ok());
    }
}
