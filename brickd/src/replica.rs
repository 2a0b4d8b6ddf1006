//! Replication of one set: order, apply, sessions, leases, failover.
//!
//! [`core`] decides and knows neither clock, disk nor network; this module's threads tell it what
//! happened and do what it says. [`plan`] turns a client's operation into an ordered change;
//! [`memory`] is what every copy remembers of sessions, opens, locks and results.
//!
//! Lock order: order lock ([`streams`]), core, memory, absent copies; the key gate's lock is taken
//! alone.

pub mod absent;
mod background;
pub mod backup;
mod beacons;
mod brick_watch;
pub mod clients;
pub mod core;
mod epochs;
pub mod keys;
mod ports;
pub mod primary;
pub mod split;
pub mod timers;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mortar_common::placement::Layout;
use mortar_common::{BrickId, Gfid, Incarnation, Signal, VolumeId};
use mortar_proto::control::CopyReason;
use mortar_proto::data::{self, Goodbye, link_message};
use mortar_proto::registry::{Epoch, Limits};
use tracing::{info, warn};

use self::absent::Absent;
use self::background::Postponed;
use self::backup::follow::Follower;
use self::backup::lanes::Lanes;
use self::clients::connections::Connections;
use self::clients::lost_names::LostNames;
use self::clients::memory::Memory;
use self::clients::usage::Usage;
use self::core::{Awaited, Command, Core, Gone, Pairing, RegistryView, Role, Timing};
pub use self::ports::Ports;
use self::primary::begins::Begins;
use self::primary::debts::Debts;
use self::primary::gate::Gate;
use self::primary::healing::Healing;
pub use self::primary::healing::Moves;
use self::primary::pending::{Pending, Stage};
use self::primary::recover::Tail;
use self::primary::relocations::Relocations;
use self::primary::serve::{Holders, Turns};
pub use self::primary::space::ClosedFor;
use self::primary::space::Disks;
use self::primary::streams::Streams;
use self::primary::times::SetTime;
use self::split::{Conflicts, Returning};
use crate::brick::{BrickError, HealSource};
use crate::link::Stop;

/// What clients have asked of a copy that stops is answered within this, or not at all.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);

/// What is fixed for the life of a replica.
pub struct Setting {
    /// This copy.
    pub me: BrickId,
    /// This life of it.
    pub incarnation: Incarnation,
    /// The volume.
    pub volume: VolumeId,
    /// Its name.
    pub volume_name: String,
    /// Which of its replica sets.
    pub set: u32,
    /// The brick's folder.
    pub folder: std::path::PathBuf,
    /// The volume's times.
    pub timing: Timing,
}

/// One copy of a replica set, running.
pub struct Replica {
    setting: Setting,
    store: Arc<dyn HealSource>,
    ports: Arc<dyn Ports>,
    core: Mutex<Core>,
    /// Signalled after every event that may let a waiting request go on.
    moved: Signal,
    memory: Mutex<Memory>,
    primary_since_ms: AtomicU64,
    looked_over_ms: AtomicU64,
    gate: Gate,
    pending: Pending,
    streams: Streams,
    connections: Connections,
    absent: Absent,
    turns: Turns<(u64, u32)>,
    moves: Turns<Gfid>,
    lost_names: LostNames,
    holders: Holders,
    lanes: Lanes,
    tail: Tail,
    follower: Follower,
    healing: Healing,
    /// The comparison of in-sync copies that runs, or ran last. Taken alone.
    scrub: Mutex<Option<Arc<crate::heal::scrub::Scrub>>>,
    bad_blocks: primary::scrub::BadBlocks,
    damaged: primary::scrub::DamagedFiles,
    conflicts: Conflicts,
    /// Taken alone.
    returning: Mutex<Returning>,
    /// The epoch up to which a merge has begun to read what this copy did alone.
    read_epoch: AtomicU64,
    postponed: Postponed,
    times: Mutex<SetTime>,
    /// Id of the last query that each copy has answered.
    answered_queries: Mutex<HashMap<BrickId, u64>>,
    /// Newest epoch handed to the disk; stores are made one at a time and never go back.
    stored_epoch: Mutex<u64>,
    /// The highest number that `.mortar/volume` says is durable here.
    recorded_sync: AtomicU64,
    disks: Disks,
    /// The volume's limits: a brick that takes another's place may narrow them. Taken alone.
    limits: Mutex<Limits>,
    begins: Begins,
    debts: Debts,
    quarantine: primary::quarantine::Quarantine,
    /// Where objects live; `None` in a volume of one replica set. Taken alone.
    layout: Mutex<Option<Arc<Layout>>>,
    layout_version: AtomicU64,
    /// Taken before `layout`.
    newest_create: primary::serve::NewestCreate,
    usage: Usage,
    relocations: Relocations,
    stop: Arc<Stop>,
}

/// ms of CLOCK_BOOTTIME: goes on while the machine sleeps, never steps.
pub fn now_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}

impl Replica {
    /// Starts a copy on an opened brick: it finds out by itself what it is and may do.
    pub fn start(
        setting: Setting,
        limits: Limits,
        store: Arc<dyn HealSource>,
        ports: Arc<dyn Ports>,
        view: Option<RegistryView>,
    ) -> Arc<Self> {
        let stored = store.stored_state();
        let seed = mortar_common::ids::random_id();
        let (core, mut commands) = Core::start(
            setting.me,
            setting.incarnation,
            &stored,
            setting.timing,
            seed,
            now_ms(),
        );
        let names = Arc::clone(&ports);
        let absent = Absent::new(Arc::clone(&store), setting.me, &setting.folder)
            .with_names(move |brick| names.name_of(brick));
        let replica = Arc::new(Replica {
            core: Mutex::new(core),
            moved: Signal::default(),
            memory: Mutex::default(),
            primary_since_ms: AtomicU64::new(0),
            looked_over_ms: AtomicU64::new(0),
            gate: Gate::default(),
            pending: Pending::default(),
            streams: Streams::default(),
            absent,
            turns: Turns::default(),
            moves: Turns::default(),
            lost_names: LostNames::default(),
            holders: Holders::default(),
            connections: Connections::default(),
            lanes: Lanes::start(&setting.volume_name),
            tail: Tail::default(),
            follower: Follower::default(),
            healing: Healing::default(),
            scrub: Mutex::default(),
            bad_blocks: Default::default(),
            damaged: Default::default(),
            conflicts: Conflicts::default(),
            returning: Mutex::default(),
            read_epoch: AtomicU64::new(0),
            postponed: Postponed::default(),
            times: Mutex::default(),
            answered_queries: Mutex::default(),
            stored_epoch: Mutex::new(stored.epoch.as_ref().map_or(0, |epoch| epoch.number)),
            recorded_sync: AtomicU64::new(stored.synced),
            disks: Disks::default(),
            limits: Mutex::new(limits),
            begins: Begins::default(),
            debts: Debts::default(),
            quarantine: Default::default(),
            layout: Mutex::default(),
            layout_version: AtomicU64::new(0),
            newest_create: Default::default(),
            usage: Usage::default(),
            relocations: Relocations::default(),
            stop: Arc::new(Stop::default()),
            setting,
            store,
            ports,
        });
        let siblings = replica.ports.siblings();
        commands.extend(replica.lock_core().siblings(siblings, now_ms()));
        if let Some(view) = view {
            commands.extend(replica.lock_core().view(view, now_ms()));
        }
        replica.run(commands);
        timers::start(&replica);
        replica
    }

    /// What is fixed.
    pub fn setting(&self) -> &Setting {
        &self.setting
    }

    /// Its present role and epoch.
    pub fn role(&self) -> (Role, Epoch) {
        let core = self.lock_core();
        (core.role().clone(), core.epoch().clone())
    }

    /// Why this copy waits: for `volume status`, and for commands that decide by it. A registry that
    /// was recovered may not know of the brick that was last in sync with this one.
    pub fn why_it_waits(&self, awaited: Awaited) -> (CopyReason, String) {
        let name_of = |brick| self.ports.name_of(brick);
        let known = |brick: &BrickId| self.ports.bricks().contains(brick);
        match awaited.brick() {
            Some(brick) if !known(&brick) => {
                let (volume, me) = (&self.setting.volume_name, name_of(self.setting.me));
                let unknown =
                    format!("a brick that the registry does not know (any more), {brick}");
                let waits = awaited.words(&unknown);
                let words = format!(
                    "{waits}. If it is lost for good, 'mortar volume heal {volume} split-brain \
                     source-brick {me}' goes on with what this brick has"
                );
                (CopyReason::ReasonUnknownBrick, words)
            }
            brick => {
                let name = brick.map(name_of).unwrap_or_default();
                (CopyReason::ReasonOther, awaited.words(&name))
            }
        }
    }

    /// The brick below.
    pub fn store(&self) -> &Arc<dyn HealSource> {
        &self.store
    }

    /// Whether somebody has an object open, or may have: sessions tell a new primary at first.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        self.lock_memory().is_open(gfid)
    }

    /// Whether this copy is primary and frees files without a name, or will soon.
    pub fn frees_soon(&self) -> bool {
        self.role().0 == Role::Primary && self.lock_memory().frees_soon()
    }

    /// The highest change number known, and up to which all copies in sync are known to have applied
    /// them.
    pub fn progress(&self) -> (u64, u64) {
        let core = self.lock_core();
        (core.last_number(), core.complete())
    }

    /// The registry's applied state changed.
    pub fn view(self: &Arc<Self>, view: RegistryView) {
        self.event(|core, now| core.view(view, now));
    }

    /// What every copy of the volume can hold, from now on.
    pub fn set_limits(&self, limits: Limits) {
        *lock(&self.limits) = limits;
    }

    /// Where objects of the volume live, from now on; no layout when it has one replica set. `version` is the
    /// layout's.
    pub fn set_layout(&self, layout: Option<Layout>, version: u64) {
        let mut known = lock(&self.layout);
        if known.as_deref() != layout.as_ref() {
            *known = layout.map(Arc::new);
        }
        drop(known);
        if self.layout_version.swap(version, Ordering::AcqRel) != version {
            self.moved.notify_all();
        }
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        lock(&self.layout).clone()
    }

    /// The version of the layout that this replica has adopted.
    pub fn layout_version(&self) -> u64 {
        self.layout_version.load(Ordering::Acquire)
    }

    /// Another copy's peer cannot be reached; no proof of anything. The stream to it is broken and
    /// opened again: its own thread tells the core when it is down and when it is up. Telling the
    /// core here would have it wait for a stream that, being whole, never comes up again.
    pub fn unreachable(&self, brick: BrickId) {
        self.streams.shut(brick);
    }

    /// Another copy is gone for certain.
    pub fn gone(self: &Arc<Self>, brick: BrickId, incarnation: Incarnation, gone: Gone) {
        self.event(|core, now| core.gone(brick, incarnation, gone, now));
    }

    /// The process in which another copy lived is gone for certain.
    pub fn process_gone(self: &Arc<Self>, brick: BrickId, process: Incarnation, gone: Gone) {
        self.event(|core, now| core.process_gone(brick, process, gone, now));
    }

    /// The operator says that this copy is the one to trust (`volume start V force BRICK`).
    pub fn trust(self: &Arc<Self>) {
        self.event(|core, now| core.operator_trusts_me(now));
    }

    /// From here on this copy answers nothing and proposes nothing: its place is taken by whoever
    /// hears its goodbye, which is said only now. It does not hand its place over itself, because
    /// with two voters the other goes alone at the goodbye, and two epochs of one number would be
    /// a split.
    ///
    /// What clients have asked is answered first, if that is soon: nobody could tell them later
    /// whether it was done.
    pub fn halt(self: &Arc<Self>) {
        self.connections.shut(ANSWERED_WITHIN);
        self.stop.stop();
        self.event(|core, now| core.stop(now));
        self.streams.close_all();
        self.follower.shut();
        self.connections.close_all();
    }

    /// The rest of an orderly stop, after [`Replica::halt`]: everything on disk.
    pub fn finish_stop(&self) {
        self.lanes.stop();
        if let Err(error) = self.store.sync_all() {
            warn!(%error, "the brick could not be synced at its stop");
            return;
        }
        // No newer sync of its own, but what it has heard of the others' since the last.
        if let Err(error) = self.store_synced(0) {
            warn!(%error, "what the other copies have synced could not be written down");
        }
    }

    /// Whether [`Replica::halt`] was called.
    pub fn is_stopped(&self) -> bool {
        self.stop.is_stopped()
    }

    /// Tells the core that something happened and does what it says.
    fn event(self: &Arc<Self>, happened: impl FnOnce(&mut Core, u64) -> Vec<Command>) {
        let commands = happened(&mut self.lock_core(), now_ms());
        self.run(commands);
    }

    /// Carries out commands in their order, then wakes whoever waits for the core to move.
    fn run(self: &Arc<Self>, commands: Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        for command in commands {
            self.carry_out(command);
        }
        self.moved.notify_all();
    }

    fn carry_out(self: &Arc<Self>, command: Command) {
        match command {
            Command::Apply(number) => self.pending.advance(number, Stage::MayApply),
            Command::Answer(number) => {
                self.pending.advance(number, Stage::MayAnswer);
            }
            Command::Abandon(numbers) => {
                for number in numbers {
                    self.pending.advance(number, Stage::Abandoned);
                }
            }
            Command::OpenStream {
                to,
                incarnation,
                joined,
            } => {
                self.open_stream(to, incarnation, joined);
            }
            Command::CloseStream(to) => self.close_stream(to),
            Command::Beacon { to, sent } => self.ports.send(to, self.beacon(to, sent)),
            Command::AnswerBeacon { to, sent } => self.ports.send(to, self.beacon_answer(to, sent)),
            Command::Query(to) => self.ports.send(to, self.query(to)),
            Command::ReadRegistry => self.in_background("registry-read", |replica| {
                if let Some(view) = replica.ports.read_registry() {
                    replica.view(view);
                }
            }),
            Command::Propose { .. } if self.stop.is_stopped() => {}
            Command::Propose { expect, next, lone } => {
                self.in_background("propose", move |replica| {
                    let outcome = replica.propose(expect, &next, &lone);
                    replica.event(|core, now| core.proposed(expect, outcome, now));
                });
            }
            Command::Store {
                epoch,
                history,
                alone,
            } => self.store_epoch(epoch, history, alone),
            Command::Mark {
                brick,
                incarnation,
                epoch,
                unanswered,
            } => {
                let went_out = self.went_out(brick, incarnation, epoch);
                self.mark(brick, went_out, &unanswered);
            }
            Command::Doubt {
                brick,
                epoch,
                cleared_by,
            } => {
                if let Err(failure) = self.absent.doubt(brick, epoch, cleared_by) {
                    self.disk_failed(&failure);
                }
            }
            Command::StartHeal(brick) => self.start_heal(brick),
            Command::StopHeal(brick) => self.stop_heal(brick),
            Command::SendTable(brick) => self.send_table(brick),
            Command::Recover => self.in_background("recover", |replica| replica.recover()),
            Command::RoleChanged(role) => self.role_changed(&role),
        }
    }

    fn role_changed(self: &Arc<Self>, role: &Role) {
        let epoch = self.lock_core().epoch().clone();
        let (volume, number) = (&self.setting.volume_name, epoch.number);
        let brick = self.ports.name_of(self.setting.me);
        let in_sync: Vec<String> = epoch
            .in_sync
            .iter()
            .map(|copy| self.ports.name_of(BrickId(copy.brick)))
            .collect();
        let in_sync = in_sync.join(", ");
        match role {
            Role::Stopped(_) if self.stop.is_stopped() => info!(volume, brick, "halted"),
            Role::Split | Role::Stopped(_) => {
                warn!(volume, brick, epoch = number, ?role, "this copy is closed");
            }
            _ => info!(volume, brick, epoch = number, in_sync, ?role, "role"),
        }
        let last = self.newest_number();
        let (absent, life) = (&self.absent, self.setting.incarnation);
        if let Err(failure) = absent.in_role(role, &epoch, life, last, &self.ports.bricks()) {
            return self.disk_failed(&failure);
        }
        self.conflicts.forget();
        // Nothing of what this side names is to be answered for by the other one.
        self.ports.tell_siblings();
        if *role == Role::Primary {
            self.begin_as_primary();
        }
    }

    /// What this copy is to those of other sets on this host.
    pub fn pairing(&self) -> Pairing {
        self.lock_core().pairing()
    }

    /// Hears what this host's copies of other sets are.
    pub fn look_at_siblings(self: &Arc<Self>) {
        let siblings = self.ports.siblings();
        self.event(|core, now| core.siblings(siblings, now));
    }

    fn disk_failed(self: &Arc<Self>, failure: &BrickError) {
        let reason = failure.to_string();
        tracing::error!(
            brick = self.ports.name_of(self.setting.me),
            reason,
            "the brick failed"
        );
        // What failed first says whether it is started by itself.
        if !matches!(self.role().0, Role::Stopped(_)) {
            self.disks.closes(failure);
        }
        self.event(|core, now| core.disk_failed(reason, now));
        // The others need not wait until its silence is long enough.
        for brick in self.ports.bricks() {
            if brick != self.setting.me {
                let goodbye = Goodbye {
                    brick: self.setting.me.0,
                    incarnation: self.setting.incarnation.0,
                };
                self.ports.send(brick, link_message::What::Goodbye(goodbye));
            }
        }
    }

    fn volume_bytes(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(&self.setting.volume.0)
    }

    fn lock_core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps until the core moved, or for a while; says whether it is worth trying again.
    fn wait_for_move(&self, time: Duration) {
        let core = self.lock_core();
        drop(self.moved.wait_timeout(core, time));
    }

    fn next_time(&self) -> data::Time {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_ns = since.map_or(0, |since| since.as_nanos() as i128);
        lock(&self.times).next(now_ns)
    }

    /// A copy saw a change of this time: the next one here is later.
    fn saw_time(&self, time: data::Time) {
        lock(&self.times).saw(time);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
