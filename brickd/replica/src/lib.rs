//! Replication within one replica set: ordering and applying changes, sessions, leases and
//! failover.
//!
//! [`core`] is a state machine without clock, disk or network access; this module's threads feed it
//! events and execute its commands. [`plan`] turns a client operation into an ordered change.
//! [`session_state`] holds the sessions, opens, locks and reply cache that every replica keeps.
//!
//! [`Replica`] itself holds the roles, the replication streams and the path of a request. Every
//! other feature keeps its state in a type with private fields, and has its methods on a small
//! handle that borrows the replica: for example [`Replica::snapshots`], [`Replica::leases`] or
//! [`Replica::space`].
//!
//! Lock order: order lock ([`streams`]), core, session state, heal tracker. The conflict
//! scheduler's lock is never held together with another lock.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod backup;
mod brick_health;
pub mod clients;
mod clock;
mod commands;
pub mod core;
mod epochs;
mod handover;
mod heal_tracker;
mod heartbeats;
mod integrity;
pub mod link;
mod ports;
pub mod primary;
mod self_stop;
pub mod split_brain;
mod timers;

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use brickd_namespace::session_state::SessionTable;
use brickd_namespace::write_tracker::WriteTracker;
use brickd_options::{Bitrot, ClientActivity};
use brickd_store::brick::{BrickError, HealSource};
use mortar_common::{BrickId, Gfid, Incarnation, VolumeId};
use mortar_proto::control::CopyReason;
use mortar_proto::data::{Goodbye, ServiceLockRef, link_message};
use mortar_proto::registry::{Epoch, Limits};
use mortar_proto::service_locks::ServiceLockStanding;
use mortar_sys::{Mutex, MutexGuard, Signal, now_ms};
use tracing::warn;

use self::backup::follow::FollowerState;
use self::clients::connections::Connections;
use self::clients::invalidated_dentries::InvalidatedDentries;
use self::clients::usage::Usage;
use self::core::{Awaited, Core, DeathCause, Pairing, RegistryView, Role, Timing};
use self::heal_tracker::HealTracker;
use self::integrity::IntegrityState;
use self::primary::conflict_scheduler::ConflictScheduler;
use self::primary::heal_driver::HealState;
use self::primary::leases::{LeaseState, WriteLeaseState};
use self::primary::lock_grace::LockGrace;
use self::primary::pending::Pending;
use self::primary::quota::QuotaState;
use self::primary::recover::Tail;
use self::primary::refusals::UndecidedRefusals;
use self::primary::scrub::ScrubState;
use self::primary::serve::{CallbackChannels, KeyedMutex};
use self::primary::silent_sessions::SilenceState;
use self::primary::snapshots::SnapshotState;
use self::primary::space::SpaceTracker;
use self::primary::streams::Streams;
use self::primary::tenure::{CoreSummary, RoleState};
use self::primary::times::ChangeClock;
use self::self_stop::SelfStop;
use self::split_brain::SplitBrainState;
use crate::link::StopFlag;

pub use self::backup::follow::Follower;
pub use self::handover::Urgency;
pub use self::integrity::Integrity;
pub use self::ports::Ports;
pub use self::primary::heal_driver::{BrickMove, HealDriver};
pub use self::primary::leases::{Delegations, Leases, SilentHolder, WriteLeases};
pub use self::primary::quota::{Freshness, OtherUsage, QuotaEnforcer};
pub use self::primary::serve::{
    Attempt, Executed, NotServed, Operation, Pause, Pipeline, PrimaryProof, RequestHandler,
    ServedConnection, Summons, error_result,
};
pub use self::primary::sessions::Sessions;
pub use self::primary::silent_sessions::SilentSessions;
pub use self::primary::snapshots::{HistoryFailure, Snapshots};
pub use self::primary::tenure::Tenure;
pub use self::self_stop::SelfStopReason;

/// How long a halting replica waits for in-flight client requests to get their replies.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Identity and configuration of a replica, fixed for as long as it runs.
pub struct ReplicaSettings {
    /// The id of this replica's brick.
    pub me: BrickId,
    /// The brick's current incarnation.
    pub incarnation: Incarnation,
    /// The id of the volume that the brick belongs to.
    pub volume: VolumeId,
    /// The volume's name, for logs and messages.
    pub volume_name: String,
    /// The index of the replica set within the volume.
    pub set: u32,
    /// The brick's root directory.
    pub brick_dir: std::path::PathBuf,
    /// The volume's heartbeat interval, lease duration and timeouts.
    pub timing: Timing,
    /// `features.bitrot`, until [`Integrity::set_bitrot`] changes it.
    pub bitrot: Bitrot,
}

/// A running replica: one brick in its role as a member of a replica set.
pub struct Replica {
    /// The replica itself, for the work that it passes to other threads.
    this: Weak<Replica>,
    setting: ReplicaSettings,
    store: Arc<dyn HealSource>,
    ports: Arc<dyn Ports>,
    role_state: Mutex<RoleState>,
    core_summary: CoreSummary,
    /// Signalled after every event that may unblock a waiting request.
    core_changed: Signal,
    session_state: Mutex<SessionTable>,
    lock_grace: LockGrace,
    scheduler: ConflictScheduler,
    pending: Pending,
    streams: Streams,
    connections: Arc<Connections>,
    heal_tracker: HealTracker,
    slot_locks: KeyedMutex<(u64, u32)>,
    invalidated_dentries: InvalidatedDentries,
    callbacks: CallbackChannels,
    tail: Tail,
    change_clock: Mutex<ChangeClock>,
    /// For each partner replica, the id of the newest state query that it has replied to.
    last_query_replies: Mutex<HashMap<BrickId, u64>>,
    /// The newest epoch submitted to disk. The lock serializes stores, so the stored epoch never
    /// regresses.
    stored_epoch: Mutex<u64>,
    started: std::time::Instant,
    /// The highest change number that `.mortar/volume` records as durable on this replica.
    recorded_sync: AtomicU64,
    /// Set by the halt, if it is clean.
    clean_stop: Mutex<Option<mortar_proto::data::CleanStop>>,
    /// The volume's limits, which a replacement brick may lower. Never locked together with another
    /// lock.
    limits: Mutex<Limits>,
    usage: Usage,
    write_tracker: WriteTracker,
    stop: Arc<StopFlag>,

    // The state of each feature. Its fields are private to that feature.
    snapshot_state: SnapshotState,
    scrub_state: ScrubState,
    lease_state: LeaseState,
    write_lease_state: WriteLeaseState,
    silence_state: SilenceState,
    space_tracker: SpaceTracker,
    quota_state: QuotaState,
    /// Its lock may be taken under the core's, and no other is taken under it.
    undecided_refusals: UndecidedRefusals,
    split_brain_state: SplitBrainState,
    integrity_state: IntegrityState,
    heal_state: HealState,
    follower_state: FollowerState,
    self_stop: SelfStop,
}

impl Replica {
    /// Starts a replica and its timers on an opened brick. The replica determines its own
    /// role from the brick's stored state, from the other replicas, and from `view` (the registry's
    /// record of the replica set, if known yet).
    pub fn start(
        mut setting: ReplicaSettings,
        limits: Limits,
        store: Arc<dyn HealSource>,
        ports: Arc<dyn Ports>,
        view: Option<RegistryView>,
    ) -> Arc<Self> {
        let stored = store.stored_state();
        if mortar_sys::is_planted("reuse-incarnation")
            && let Some(epoch) = &stored.epoch
            && let Some(listed) = epoch.in_sync.iter().find(|it| it.brick == setting.me.0)
        {
            setting.incarnation = Incarnation(listed.incarnation);
        }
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
        let absent = HealTracker::new(Arc::clone(&store), setting.me, &setting.brick_dir)
            .with_names(move |brick| names.name_of(brick));
        let replica = Arc::new_cyclic(|this| Replica {
            this: this.clone(),
            core_summary: CoreSummary::default(),
            role_state: Mutex::new(RoleState::new(core)),
            core_changed: Signal::default(),
            session_state: Mutex::default(),
            lock_grace: LockGrace::at_start(&stored),
            scheduler: ConflictScheduler::default(),
            pending: Pending::default(),
            streams: Streams::default(),
            heal_tracker: absent,
            slot_locks: KeyedMutex::default(),
            invalidated_dentries: InvalidatedDentries::default(),
            callbacks: CallbackChannels::default(),
            connections: Arc::default(),
            tail: Tail::default(),
            change_clock: Mutex::default(),
            last_query_replies: Mutex::default(),
            started: mortar_sys::now(),
            stored_epoch: Mutex::new(stored.epoch.as_ref().map_or(0, |epoch| epoch.number)),
            recorded_sync: AtomicU64::new(stored.synced),
            clean_stop: Mutex::default(),
            limits: Mutex::new(limits),
            usage: Usage::default(),
            write_tracker: WriteTracker::default(),
            stop: Arc::new(StopFlag::default()),
            snapshot_state: SnapshotState::default(),
            scrub_state: ScrubState::default(),
            lease_state: LeaseState::default(),
            write_lease_state: WriteLeaseState::default(),
            silence_state: SilenceState::default(),
            space_tracker: SpaceTracker::default(),
            quota_state: QuotaState::default(),
            undecided_refusals: UndecidedRefusals::default(),
            split_brain_state: SplitBrainState::default(),
            integrity_state: IntegrityState::default(),
            heal_state: HealState::default(),
            follower_state: FollowerState::default(),
            self_stop: SelfStop::default(),
            setting,
            store,
            ports,
        });
        replica.integrity().connect_donors();
        replica.integrity().set_bitrot(replica.setting.bitrot);
        let siblings = replica.ports.siblings();
        commands.extend(replica.lock_core().siblings(siblings, now_ms()));
        if let Some(view) = view {
            commands.extend(replica.lock_core().view(view, now_ms()));
        }
        replica.run_commands(commands);
        timers::start(&replica);
        replica
    }

    /// Returns the replica's identity and fixed configuration.
    pub fn setting(&self) -> &ReplicaSettings {
        &self.setting
    }

    /// Returns the replica's current role and epoch.
    pub fn role(&self) -> (Role, Epoch) {
        let core = self.lock_core();
        (core.role().clone(), core.epoch().clone())
    }

    /// Returns whether this replica serves without quorum, so that the other replica may serve too.
    pub fn is_standalone(&self) -> bool {
        self.lock_core().standalone()
    }

    /// Explains why this replica is not serving: returns a reason code for admin commands and a
    /// message for `volume status`. `awaited` is the condition that the replica waits for.
    ///
    /// If it waits for a brick that the registry does not know, as after `registry recover`, the
    /// message includes the command to continue without that brick.
    pub fn describe_wait(&self, awaited: Awaited) -> (CopyReason, String) {
        let name_of = |brick| self.ports.name_of(brick);
        let known = |brick: &BrickId| self.ports.bricks().contains(brick);
        match awaited.brick() {
            Some(brick) if !known(&brick) => {
                let volume = &self.setting.volume_name;
                let me = name_of(self.setting.me);
                let unknown =
                    format!("a brick that the registry does not know (any more), {brick}");
                let waits = awaited.describe(&unknown);
                let words = format!(
                    "{waits}. If that brick is permanently lost, run 'mortar volume heal \
                     {volume} split-brain source-brick {me}' to continue with this brick's data"
                );
                (CopyReason::ReasonUnknownBrick, words)
            }
            brick => {
                let name = brick.map(name_of).unwrap_or_default();
                let mut words = awaited.describe(&name);
                if awaited != Awaited::LostState && self.lock_core().is_rolled_back() {
                    words += ". Warning: this brick has lost files or changes, so force it only if \
                              no other brick of its set can be read";
                }
                match awaited.is_registry() {
                    true => (CopyReason::ReasonRegistry, words),
                    false => (CopyReason::ReasonOther, words),
                }
            }
        }
    }

    /// Returns the storage backend of this replica's brick.
    pub fn store(&self) -> &Arc<dyn HealSource> {
        &self.store
    }

    /// Returns whether any session has object `gfid` open. Always `true` while sessions are still
    /// reclaiming their opens on a new primary.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        self.lock_session_state().is_open(gfid)
    }

    /// Returns whether disk space is about to be freed: this replica is primary and holds an
    /// unlinked object that no client has open. While clients are still reclaiming their opens
    /// after a failover, every unlinked object counts.
    pub fn frees_soon(&self) -> bool {
        self.role().0 == Role::Primary && self.lock_session_state().frees_soon()
    }

    /// Returns the highest known change number, and the number up to which all in-sync replicas are
    /// known to have applied every change.
    pub fn progress(&self) -> (u64, u64) {
        let core = self.lock_core();
        (core.last_number(), core.complete())
    }

    /// Passes the registry's updated record of this replica set to the replication state machine,
    /// and executes the resulting commands.
    pub fn on_registry_view(&self, view: RegistryView) {
        self.event(|core, now| core.view(view, now));
    }

    /// Replaces this replica's in-memory copy of the volume's file system limits. These are the
    /// largest values that all bricks of the volume support.
    pub fn set_limits(&self, limits: Limits) {
        *self.limits.lock() = limits;
    }

    /// Returns whether every brick of the set is in sync in this replica's epoch, which may be
    /// newer than the registry's.
    pub fn is_fully_replicated(&self) -> bool {
        self.role().1.in_sync.len() >= self.ports.bricks().len()
    }

    /// Returns the most links that an object may have; 0 = unlimited.
    pub fn links_max(&self) -> u32 {
        self.limits.lock().links
    }

    /// Returns the length of the longest target that a symlink may have; 0 = unknown.
    pub fn target_bytes_max(&self) -> u32 {
        self.limits.lock().symlink_bytes
    }

    /// Returns the status of `service_lock`, a cluster-wide lock kept in the registry: whether it
    /// is still held. May block while the registry is queried.
    pub fn standing_of(&self, service_lock: ServiceLockRef) -> ServiceLockStanding {
        self.ports.standing_of(service_lock)
    }

    /// Returns the ids of the other bricks in the replica set.
    fn partner_bricks(&self) -> Vec<BrickId> {
        let mut others = self.ports.bricks();
        others.retain(|brick| *brick != self.setting().me);
        others
    }

    /// Returns the ID of the current epoch and the other bricks that are in sync in it.
    fn others_in_sync(&self) -> (u64, Vec<BrickId>) {
        let (_, epoch) = self.role();
        let mut others = self.partner_bricks();
        others.retain(|brick| epoch.lists(brick.0));
        (epoch.id, others)
    }

    /// Returns the id of this replica's epoch. It changes before any other replica can be primary.
    pub fn epoch_id(&self) -> u64 {
        self.lock_core().epoch_ref().id
    }

    /// Returns whether this replica may serve reads: it is primary, has applied all earlier
    /// changes, and holds a valid read lease from every backup.
    pub fn may_read(&self) -> bool {
        self.lock_core().may_read(now_ms()).is_ok()
    }

    /// Returns whether applications are using this replica set at present.
    pub fn client_activity(&self) -> ClientActivity {
        self.usage.activity()
    }

    /// Returns the tracker of the byte ranges that applied changes write.
    pub fn write_tracker(&self) -> &WriteTracker {
        &self.write_tracker
    }

    /// Sleeps for `duration`, or until the replica stops. Returns whether it has stopped.
    pub fn stops_within(&self, duration: Duration) -> bool {
        self.stop.sleep(duration)
    }

    /// Disconnects the replication stream to `brick`, whose host is unreachable but not proven
    /// dead. The stream's thread then reports the outage to the replication state machine and
    /// reconnects.
    pub fn on_peer_unreachable(&self, brick: BrickId) {
        self.streams.disconnect(brick);
    }

    /// Notifies the replication state machine that replica `brick` is proven dead, and executes the
    /// resulting commands. `incarnation` identifies the run of that replica that has ended, and
    /// `gone` is the cause.
    pub fn on_replica_gone(&self, brick: BrickId, incarnation: Incarnation, gone: DeathCause) {
        self.event(|core, now| core.on_replica_gone(brick, incarnation, gone, now));
    }

    /// Notifies the replication state machine that the brickd `process` that hosted replica `brick`
    /// is proven dead, and executes the resulting commands. `gone` is the cause.
    pub fn on_process_gone(&self, brick: BrickId, process: Incarnation, gone: DeathCause) {
        self.event(|core, now| core.on_process_gone(brick, process, gone, now));
    }

    /// Asks the replication state machine to make this replica's data authoritative, for example to
    /// resolve a split-brain. Does not wait for the outcome. Called for the administrator's `volume
    /// start V force BRICK`.
    pub fn choose_as_survivor(&self) {
        self.event(|core, now| core.choose_as_survivor(now));
    }

    /// Stops serving requests and proposing epochs, and closes all replication streams and
    /// connections. In-flight client requests first get a short time to complete. Call
    /// [`WriteLeases::drain`] before.
    ///
    /// The caller must send the shutdown notice (`Goodbye`) only afterwards; another replica then
    /// takes over. This replica proposes no successor: in a two-voter pool, that could race with
    /// the other replica's takeover without quorum and cause a split-brain.
    pub fn halt(&self) {
        self.connections
            .shut(DRAIN_TIMEOUT, || self.callbacks.wake_all());
        self.stop.stop();
        *self.clean_stop.lock() = self.stop_record();
        self.event(|core, now| core.stop(now));
        self.streams.close_all();
        self.follower_state.disconnect();
        self.connections.close_all();
        self.callbacks.remove_all();
    }

    /// Completes a clean shutdown after [`Replica::halt`]: syncs the brick. If the sync succeeds,
    /// also stores the change number up to which each other replica has synced its disk. Failures
    /// are only logged.
    pub fn finish_stop(&self) {
        if let Err(error) = self.store.sync_all() {
            warn!(%error, "shutdown: cannot flush the brick's file system to disk");
            return;
        }
        // Leave this replica's own sync point unchanged; persist only the partners' progress
        // received since the last store.
        if let Err(error) = self.store_synced(0) {
            warn!(%error, "shutdown: cannot store the change numbers up to which the other \
                replicas have synced (their replication positions). This brick's data is \
                flushed, but a rollback of another replica may go undetected");
        }
    }

    /// Returns whether [`Replica::halt`] has been called.
    pub fn is_stopped(&self) -> bool {
        self.stop.is_stopped()
    }

    /// Returns this replica's replication state: for example in sync with another replica, serving
    /// without quorum, or fenced. This host's replicas of the volume's other replica sets use it to
    /// pick the same side of a network partition.
    pub fn pairing(&self) -> Pairing {
        self.lock_core().pairing()
    }

    /// Keeps all replica sets of the volume on the same side of a network partition. Reads the
    /// state of the volume's other replicas on this host and passes it to this replica's state
    /// machine.
    pub fn refresh_siblings(&self) {
        let siblings = self.ports.siblings();
        self.event(|core, now| core.siblings(siblings, now));
    }

    fn disk_failed(&self, failure: &BrickError) {
        self.take_offline(failure.to_string(), SelfStopReason::of(failure));
    }

    fn take_offline(&self, reason: String, restart: Option<SelfStopReason>) {
        tracing::error!(
            brick = self.ports.name_of(self.setting.me),
            reason,
            "brick failed: taking its replica offline"
        );
        // The first failure determines whether the brick restarts automatically.
        if !matches!(self.role().0, Role::Stopped(_)) {
            self.self_stop.record(restart);
        }
        self.event(|core, now| core.disk_failed(reason, now));
        // Send a goodbye so that the partners need not wait for the heartbeat timeout.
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

    /// Locks the sessions, opens, locks and reply caches. The guard must not be held while waiting.
    pub fn lock_session_state(&self) -> MutexGuard<'_, SessionTable> {
        self.session_state.lock()
    }

    /// Blocks until the replication state machine changes, or `time` elapses.
    /// The caller must recheck its condition.
    fn wait_for_core_change(&self, time: Duration) {
        drop(self.core_changed.wait_timeout(self.role_state.lock(), time));
    }
}
