//! Drives the heals of a primary, with one thread per syncing replica.
//!
//! A replica that was killed restarts as a new incarnation, so it is out of sync even if the epoch
//! lists its brick. The primary opens a replication stream to it and sends everything in its heal
//! log, interleaved with new changes. Once the heal log is empty, the core adds the replica to the
//! epoch (`core/join.rs`).

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid, Signal};
use mortar_proto::control::{BrickHeal, HealEntry};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, AloneMarks, Op, SyncStep};
use prost::Message;
use tracing::{debug, info, warn};

use super::order::Origin;
use super::replica_client::{REPLY_TIMEOUT, ReplicaClient};
use super::scrub::{ScrubError, Verifier};
use super::streams::{OrderedChange, lock_unacked};
use crate::brick::{BrickError, DeletionCheck, HealSource};
use crate::heal::record::DirtyBatch;
use crate::heal::{
    CompareScope, HealControl, HealError, HealLog, HealPort, Healer, Progress, TargetLost,
};
use crate::options::{RebalanceThrottle, SelfHeal};
use crate::replica::core::{Role, WaitFor};
use crate::replica::keys::{Key, Keys, Mode};
use crate::replica::{Replica, lock, now_ms};

/// Maximum payload bytes in flight to one heal target.
const WINDOW_BYTES: usize = 8 << 20;
/// Maximum number of changes in flight to one heal target.
const WINDOW_CHANGES: usize = 512;
/// Timeout for a heal target to acknowledge changes or make them durable.
const SYNC_TIMEOUT_MS: u64 = 120_000;
/// A throttled heal works for at least this long before it pauses.
const WORK_MIN: Duration = Duration::from_millis(10);
/// Maximum work time that counts towards the length of one throttling pause.
const WORK_MAX: Duration = Duration::from_millis(100);
/// Poll interval while waiting for the send window or a confirmed sync.
const POLL: Duration = Duration::from_millis(20);

/// Tracks the heals that this primary is running, one per out-of-sync replica.
#[derive(Default)]
pub struct HealDriver {
    runs: Mutex<HashMap<BrickId, Arc<HealRun>>>,
    control: HealControl,
    /// Signalled when an ack or a sync confirmation arrives.
    progressed: Signal,
    /// Per brick, the sequence number of the last change that it has flushed to disk.
    record_sync: Mutex<HashMap<BrickId, u64>>,
    brick_move: Mutex<Option<BrickMove>>,
}

/// State of the heal of one replica.
pub struct HealRun {
    stopped: AtomicBool,
    /// Set when the target failed to apply a heal change.
    failed: AtomicBool,
    /// Set while all remaining work is blocked on free space on the target's disk.
    waits_for_space: AtomicBool,
    progress: Progress,
}

impl HealDriver {
    /// Signals the heal of brick `target` to stop, if one is running.
    pub fn stop(&self, target: BrickId) {
        if let Some(run) = self.runs().remove(&target) {
            run.stopped.store(true, Ordering::Relaxed);
        }
        self.progressed.notify_all();
    }

    /// Aborts the running heal of brick `target`, if any, after the brick failed to apply a change.
    /// Does not wait for the heal thread to exit. The heal is retried later.
    pub fn fail(&self, target: BrickId) {
        if let Some(run) = self.runs().get(&target) {
            run.failed.store(true, Ordering::Relaxed);
        }
        self.progressed.notify_all();
    }

    /// Wakes the heal threads after a replica has acknowledged a change.
    pub fn notify_ack(&self) {
        self.progressed.notify_all();
    }

    /// Records that the replica `target` has flushed all replicated writes to disk, up to and
    /// including sequence number `number`. Wakes the heal threads, which may be waiting for that
    /// flush. A number lower than the recorded one has no effect.
    pub fn record_sync(&self, target: BrickId, number: u64) {
        let mut synced = self
            .record_sync
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let newest = synced.entry(target).or_default();
        *newest = number.max(*newest);
        self.progressed.notify_all();
    }

    /// Returns the switch that pauses and resumes this primary's heals (`volume heal V
    /// enable|disable`).
    pub fn control(&self) -> &HealControl {
        &self.control
    }

    fn runs(&self) -> MutexGuard<'_, HashMap<BrickId, Arc<HealRun>>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A migration of a replica set to new bricks. Throttled heals copy the data to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrickMove {
    /// The new bricks.
    pub to: Vec<BrickId>,
    /// How much the heals are throttled in favour of applications.
    pub pace: RebalanceThrottle,
}

impl Replica {
    /// Records that this replica set is being moved to new bricks, so that the heals that fill
    /// those bricks are throttled. `None` means that no move is in progress.
    pub fn set_brick_move(&self, brick_move: Option<BrickMove>) {
        *lock(&self.heal_driver.brick_move) = brick_move;
    }

    pub(in crate::replica) fn start_heal(self: &Arc<Self>, target: BrickId) {
        if self.heal_driver.runs().contains_key(&target) {
            return; // The running heal picks up new dirty records by itself.
        }
        let marks = match self
            .heal_tracker
            .ensure_heal_log(target, self.ports.last_in_sync(target))
        {
            Ok(marks) => marks,
            Err(failure) => return self.disk_failed(&failure),
        };
        {
            let _order = self.streams.lock();
            let number = self.lock_core().last_number();
            let in_flight = self.tail.above(0);
            let changes = in_flight.iter().map(|numbered| &numbered.change);
            if let Err(failure) = self.heal_tracker.on_heal_started(target, number, changes) {
                return self.disk_failed(&failure);
            }
        }
        let run = Arc::new(HealRun {
            stopped: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(false),
            progress: Progress::new(),
        });
        self.heal_driver.runs().insert(target, Arc::clone(&run));
        self.in_background(&format!("heal-{target}"), move |replica| {
            replica.run_heal(target, &run, marks);
        });
    }

    fn run_heal(self: &Arc<Self>, target: BrickId, run: &Arc<HealRun>, marks: Arc<HealLog>) {
        let name = self.ports.name_of(target);
        info!(
            copy = name,
            marks = marks.with_records(|marks| marks.len()),
            "heal started"
        );
        let port = DriverPort {
            replica: Arc::downgrade(self),
            source: Arc::clone(&self.store),
            target,
            marks,
            run: Arc::clone(run),
            client: ReplicaClient::new(self, target),
            verifier: Mutex::default(),
            last_sent: AtomicU64::new(0),
            paused_at: Mutex::new(Instant::now()),
        };
        // A heal from a brick that has just been emptied would remove the last copy of its files.
        let intact = self.check_entries_if_healable(DeletionCheck::Immediate);
        let intact = intact.map_err(HealError::Source);
        let ended = match intact.and_then(|()| port.import_standalone_records()) {
            Ok(()) => Healer::new(&port, self.heal_driver.control(), &run.progress).run(),
            Err(error) => error,
        };
        let (bytes, count) = (run.progress.bytes_healed(), run.progress.records_healed());
        match ended {
            HealError::Stopped | HealError::TargetLost(_)
                if run.stopped.load(Ordering::Relaxed) =>
            {
                info!(copy = name, bytes, marks = count, "heal ended");
            }
            HealError::Stopped | HealError::TargetLost(_) => {
                info!(copy = name, bytes, marks = count, "heal interrupted");
                self.stop_heal(target);
                self.event(|core, now| core.heal_failed(target, now));
            }
            HealError::Source(failure) => self.disk_failed(&failure),
            HealError::InvalidReply(words) => {
                warn!(
                    copy = name,
                    words, "heal failed: invalid reply from the target replica"
                );
                self.stop_heal(target);
                self.event(|core, now| core.heal_failed(target, now));
            }
        }
    }

    /// Stops the heal of brick `target` and cleans up. If the brick is now in sync, deletes its
    /// heal log and flushes the local disk in the background. Otherwise puts the changes that the
    /// brick has not flushed to disk back into its heal log, for the next attempt.
    pub(in crate::replica) fn stop_heal(self: &Arc<Self>, target: BrickId) {
        self.heal_driver.stop(target);
        if self.is_in_sync(target) {
            self.heal_tracker.on_partner_in_sync(target);
            // The healed data is durable on the target. Make it durable here too, so that it can be
            // distinguished from later changes.
            self.in_background("sync", |replica| replica.sync_and_confirm());
        } else {
            self.heal_tracker.on_heal_aborted(target);
        }
    }

    /// If `full` is true, schedules a comparison of every object (`volume heal V full`) with each
    /// replica for which this brick has a heal log loaded. Otherwise does nothing, because ordinary
    /// heals start automatically.
    pub fn launch_heal(self: &Arc<Self>, full: bool) {
        for marks in self.heal_tracker.heal_logs() {
            if full && let Err(failure) = marks.require_comparison(CompareScope::All) {
                warn!(%failure, "cannot start a full heal: recording the request in the heal log failed");
            }
        }
    }

    /// Enables or disables heals according to the option `cluster.self-heal-daemon`.
    pub fn enable_heal(&self, wanted: SelfHeal) {
        match wanted {
            SelfHeal::On => self.heal_driver.control().enable(),
            SelfHeal::Off => self.heal_driver.control().disable(),
        }
    }

    /// Returns whether heals are enabled (`cluster.self-heal-daemon`).
    pub fn is_heal_enabled(&self) -> bool {
        self.heal_driver.control().wait_enabled(Duration::ZERO)
    }

    /// Builds this brick's report for `volume heal V info`: entries that other replicas still need
    /// healed, heal progress, damaged files and scrub findings.
    pub fn heal_report(&self) -> BrickHeal {
        let mut whole = BrickHeal::default();
        let runs = self.heal_driver.runs().clone();
        let bricks = self.ports.bricks();
        let mut heal_logs = self.heal_tracker.heal_logs();
        // Skip heal logs of just replaced bricks. They are dropped shortly.
        heal_logs.retain(|marks| bricks.contains(&marks.partner()));
        let mut reported = Vec::new();
        for marks in heal_logs {
            let target = marks.partner();
            let run = runs.get(&target);
            let name = self.ports.name_of(target);
            let progress = run.map(|run| &run.progress);
            let one = crate::heal::progress::report(&marks, &*self.store, progress, &name);
            if one.total > 0 {
                reported.push(target);
            }
            whole.entries.extend(one.entries);
            whole.total += one.total;
            whole.healing += one.healing;
            whole.bytes_pending += one.bytes_pending;
            whole.bytes_healed += one.bytes_healed;
            whole.seconds_left = whole.seconds_left.max(one.seconds_left);
            whole.seconds = whole.seconds.max(one.seconds);
        }
        for target in self.unreported_out_of_sync(&reported) {
            whole.total += 1;
            whole.entries.push(HealEntry {
                path: "/".to_owned(),
                why: format!("brick {} is not in sync yet", self.ports.name_of(target)),
                ..HealEntry::default()
            });
        }
        let unreadable = self.damaged_files();
        whole.unreadable = unreadable.len() as u64;
        whole.total += whole.unreadable;
        whole.entries.splice(0..0, unreadable);
        let others = self.partner_bricks();
        if let Some(scrub) = self.scrub().filter(|scrub| scrub.involves_any(&others)) {
            let others = others.into_iter();
            let names: Vec<String> = others.map(|brick| self.ports.name_of(brick)).collect();
            let (entries, total) =
                scrub.entries(&names.join(", "), |gfids| self.store.paths_of(gfids));
            whole.entries.extend(entries);
            whole.total += total;
            whole.differing = scrub.finding_count();
        }
        whole
    }

    /// Returns the out-of-sync bricks of this replica set that are not in `reported`, so that
    /// `volume heal V info` also lists bricks whose heal log is empty or missing. Returns nothing
    /// unless this replica is in sync.
    fn unreported_out_of_sync(&self, reported: &[BrickId]) -> Vec<BrickId> {
        let (role, epoch) = self.role();
        if !matches!(role, Role::Primary | Role::Backup) {
            return Vec::new();
        }
        let is_in_sync = |brick: &BrickId| epoch.lists(brick.0);
        let mut bricks = self.ports.bricks();
        bricks.retain(|brick| !reported.contains(brick) && !is_in_sync(brick));
        bricks
    }
}

/// The healer's interface to the primary, for the heal of one replica.
struct DriverPort {
    replica: Weak<Replica>,
    source: Arc<dyn HealSource>,
    target: BrickId,
    marks: Arc<HealLog>,
    run: Arc<HealRun>,
    client: ReplicaClient,
    verifier: Mutex<Verifier>,
    /// Number of the last heal change sent.
    last_sent: AtomicU64,
    /// When the last throttling pause ended.
    paused_at: Mutex<Instant>,
}

impl DriverPort {
    fn replica(&self) -> Result<Arc<Replica>, TargetLost> {
        self.replica
            .upgrade()
            .filter(|replica| !replica.is_stopped())
            .ok_or(TargetLost)
    }

    fn check_running(&self) -> Result<Arc<Replica>, TargetLost> {
        if self.stopped() || self.run.failed.load(Ordering::Relaxed) {
            Err(TargetLost)
        } else {
            self.replica()
        }
    }

    /// Blocks until `done` returns true. `done` receives the heal target's progress: the sequence
    /// number of the last change that it has flushed to disk, and its unacknowledged changes. Fails
    /// after `SYNC_TIMEOUT_MS`, if the heal stops, or if the replication stream is gone.
    fn wait_for(
        &self,
        done: impl Fn(u64, &BTreeMap<u64, Arc<OrderedChange>>) -> bool,
    ) -> Result<(), TargetLost> {
        let deadline_ms = now_ms() + SYNC_TIMEOUT_MS;
        while now_ms() < deadline_ms {
            let replica = self.check_running()?;
            let unacked = {
                let streams = replica.streams.lock();
                Arc::clone(&streams.get(&self.target).ok_or(TargetLost)?.unacked)
            };
            let synced = lock(&replica.heal_driver.record_sync);
            let confirmed = synced.get(&self.target).copied().unwrap_or(0);
            if done(confirmed, &lock_unacked(&unacked)) {
                return Ok(());
            }
            drop(replica.heal_driver.progressed.wait_timeout(synced, POLL));
        }
        Err(TargetLost)
    }

    /// Sleeps to give client I/O priority if this heal is migrating data to a new brick. Sleeps
    /// only after at least `WORK_MIN` of work since the last pause. Heals that restore redundancy
    /// are not throttled. Fails if the heal has stopped.
    fn throttle_if_moving(&self) -> Result<(), TargetLost> {
        let replica = self.check_running()?;
        let brick_move = lock(&replica.heal_driver.brick_move).clone();
        let Some(brick_move) = brick_move.filter(|brick_move| brick_move.to.contains(&self.target))
        else {
            return Ok(());
        };
        let worked = lock(&self.paused_at).elapsed();
        if worked >= WORK_MIN {
            let activity = replica.usage.activity();
            let rest = brick_move.pace.pause_after(worked.min(WORK_MAX), activity);
            replica.stop.sleep(rest);
            *lock(&self.paused_at) = Instant::now();
        }
        Ok(())
    }

    /// Fetches the heal target's list of the objects that it changed during a split-brain, and adds
    /// them to the local heal log for that target.
    ///
    /// Only the target knows of those changes. It keeps the list until it is in sync, so this call
    /// can be repeated.
    fn import_standalone_records(&self) -> Result<(), HealError> {
        let me = self.replica()?.setting().me;
        let mut after = None;
        loop {
            let ask = AloneMarks {
                of_brick: me.0,
                after,
            };
            let op = Op {
                op: Some(OpKind::AloneMarks(ask)),
            };
            let invalid_reply = |what: &str| HealError::InvalidReply(what.to_owned());
            let answer = self.query_target(vec![op])?.pop().unwrap_or_default();
            let record = match answer.ok {
                Some(Answer::Bytes(bytes)) if answer.errno == 0 => bytes,
                None if answer.errno == 0 => return Ok(()),
                _ => {
                    return Err(invalid_reply(
                        "the heal target did not return the list of objects that it changed \
                         during a split-brain",
                    ));
                }
            };
            let record = DirtyBatch::decode(&record[..])
                .map_err(|error| HealError::InvalidReply(error.to_string()))?;
            self.marks.merge_batch(&record)?;
            let last = answer.objects.first().and_then(|object| object.gfid);
            after = Some(last.ok_or_else(|| {
                invalid_reply(
                    "the heal target's list of objects changed during a split-brain has a page \
                     without a continuation cursor",
                )
            })?);
        }
    }
}

impl HealPort for DriverPort {
    fn source(&self) -> &dyn HealSource {
        &*self.source
    }

    fn heal_log(&self) -> &HealLog {
        &self.marks
    }

    fn with_keys(
        &self,
        keys: &[crate::heal::Key],
        work: &mut dyn FnMut(),
    ) -> Result<(), TargetLost> {
        let replica = self.check_running()?;
        let mut wanted = Keys::none();
        for key in keys {
            match key {
                crate::heal::Key::Object(gfid) => wanted.add(Key::Object(*gfid), Mode::Remove),
                crate::heal::Key::Name(dir, name) => {
                    wanted.add(Key::Name(*dir, name_hash(*dir, name)), Mode::Change);
                }
            }
        }
        let guard = replica.scheduler.acquire(wanted);
        work();
        drop(guard);
        Ok(())
    }

    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, TargetLost> {
        let replica = self.check_running()?;
        let (numbered, _) = replica
            .order(
                &mut |_| Some(step.clone()),
                Bytes::from(payload),
                Origin::default(),
                WaitFor::Heal(self.target),
                REPLY_TIMEOUT,
            )
            .map_err(|_| TargetLost)?;
        self.last_sent
            .store(numbered.change.number, Ordering::Relaxed);
        Ok(numbered.change.number)
    }

    fn wait_for_window(&self, _bytes: u64) -> Result<(), TargetLost> {
        self.throttle_if_moving()?;
        self.wait_for(|_, unacked| {
            let bytes: usize = unacked.values().map(|n| n.payload.len()).sum();
            unacked.len() < WINDOW_CHANGES && bytes < WINDOW_BYTES
        })
    }

    fn try_reserve_space(&self, bytes: u64, objects: u64) -> bool {
        // A stopped heal is detected by the next call.
        let Ok(replica) = self.check_running() else {
            return true;
        };
        let fits = replica.reserve_heal_space(self.target, bytes, objects);
        if fits && self.run.waits_for_space.swap(false, Ordering::Relaxed) {
            info!(
                copy = replica.ports.name_of(self.target),
                "heal resumed: the target brick has free space again"
            );
        }
        fits
    }

    fn report_waiting_for_space(&self) {
        if let Ok(replica) = self.check_running()
            && !self.run.waits_for_space.swap(true, Ordering::Relaxed)
        {
            info!(
                copy = replica.ports.name_of(self.target),
                "heal paused: the target brick has too little free space or too few inodes; the \
                 heal resumes when space is freed"
            );
        }
    }

    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, TargetLost> {
        // The reply must reflect all changes sent so far.
        let sent = self.last_sent.load(Ordering::Relaxed);
        self.wait_for(|_, unacked| unacked.keys().next().is_none_or(|first| *first > sent))?;
        self.check_running()?;
        self.client.query(ops).map(|(results, _)| results)
    }

    fn sync_target(&self, up_to: u64) -> Result<(), TargetLost> {
        // The sync step is numbered after every change sent so far.
        let number = self.send(Step::Sync(SyncStep {}), Vec::new())?;
        debug!(copy = %self.target, up_to, number, "heal: asked the target replica to flush the healed data to disk");
        self.wait_for(|synced, _| synced >= number)
    }

    fn report_unreadable(&self, gfid: Gfid, range: Range<u64>) {
        if let Ok(replica) = self.check_running() {
            // The healer retries the range later, whatever the outcome.
            let _ = replica.read_and_repair(gfid, range);
        }
    }

    fn verify(&self, gfid: Gfid, range: Range<u64>) -> Result<(), HealError> {
        let replica = self.check_running()?;
        let mut verifier = std::mem::take(&mut *lock(&self.verifier));
        let verified = verifier.verify(&replica, gfid, range, Some(&self.client));
        *lock(&self.verifier) = verifier;
        match verified {
            // The heal detects a bad block itself when it reads it.
            Ok(()) | Err(ScrubError::Unreadable) => Ok(()),
            Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) => Err(failure.into()),
            Err(_) => Err(TargetLost.into()),
        }
    }

    fn records_losses(&self) -> bool {
        let level = self
            .check_running()
            .map(|replica| replica.ports.min_peer_level());
        level.is_ok_and(|level| level >= mortar_proto::wire::LEVEL_INTEGRITY)
    }

    fn stopped(&self) -> bool {
        self.run.stopped.load(Ordering::Relaxed)
    }

    fn report_caught_up(&self) {
        if let Ok(replica) = self.check_running() {
            let target = self.target;
            replica.event(|core, now| core.on_heal_complete(target, now));
        }
    }
}
