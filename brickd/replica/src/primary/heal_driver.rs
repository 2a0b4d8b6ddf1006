//! Drives the heals of a primary, with one thread per syncing replica.
//!
//! A replica that was killed restarts as a new incarnation, so it is out of sync even if the epoch
//! lists its brick. The primary opens a replication stream to it and sends everything in its heal
//! log, interleaved with new changes. Once the heal log is empty, the core adds the replica to the
//! epoch (`core/join.rs`).

mod port;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_options::{RebalanceThrottle, SelfHeal};
use brickd_repair::heal::query::if_exists;
use brickd_repair::heal::{
    CompareScope, HealControl, HealError, HealLog, HealPort, Healer, Progress,
};
use brickd_store::brick::{BrickError, DeletionCheck};
use mortar_common::BrickId;
use mortar_proto::control::{BrickHeal, HealEntry};
use mortar_sys::{Mutex, MutexGuard, Signal};
use tracing::{info, warn};

use self::port::DriverPort;
use crate::Replica;
use crate::core::Role;

/// Tracks the heals that this primary is running, one per out-of-sync replica.
#[derive(Default)]
pub(crate) struct HealState {
    runs: Mutex<HashMap<BrickId, Arc<HealRun>>>,
    control: HealControl,
    /// Signalled when an ack or a sync confirmation arrives.
    progressed: Signal,
    /// Per brick, the sequence number of the last change that it has flushed to disk.
    record_sync: Mutex<HashMap<BrickId, u64>>,
    brick_move: Mutex<Option<BrickMove>>,
}

/// State of the heal of one replica.
struct HealRun {
    stopped: AtomicBool,
    /// Set when the target failed to apply a heal change.
    failed: AtomicBool,
    /// Set while all remaining work is blocked on free space on the target's disk.
    waits_for_space: AtomicBool,
    progress: Progress,
}

impl HealState {
    /// Signals the heal of brick `target` to stop, if one is running.
    pub(super) fn signal_stop(&self, target: BrickId) {
        if let Some(run) = self.runs().remove(&target) {
            run.stopped.store(true, Ordering::Relaxed);
        }
        self.progressed.notify_all();
    }

    /// Aborts the running heal of brick `target`, if any, after the brick failed to apply a change.
    /// Does not wait for the heal thread to exit. The heal is retried later.
    pub(super) fn fail(&self, target: BrickId) {
        if let Some(run) = self.runs().get(&target) {
            run.failed.store(true, Ordering::Relaxed);
        }
        self.progressed.notify_all();
    }

    /// Wakes the heal threads after a replica has acknowledged a change.
    pub(super) fn notify_ack(&self) {
        self.progressed.notify_all();
    }

    /// Records that the replica `target` has flushed all replicated writes to disk, up to and
    /// including sequence number `number`. Wakes the heal threads, which may be waiting for that
    /// flush. A number lower than the recorded one has no effect.
    pub(super) fn record_sync(&self, target: BrickId, number: u64) {
        let mut synced = self.record_sync.lock();
        let newest = synced.entry(target).or_default();
        *newest = number.max(*newest);
        self.progressed.notify_all();
    }

    /// Returns the switch that pauses and resumes this primary's heals (`volume heal V
    /// enable|disable`).
    fn control(&self) -> &HealControl {
        &self.control
    }

    fn runs(&self) -> MutexGuard<'_, HashMap<BrickId, Arc<HealRun>>> {
        self.runs.lock()
    }
}

/// A migration of a replica set to new bricks. Throttled heals copy the data to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrickMove {
    /// The new bricks.
    pub to: Vec<BrickId>,
    /// How much the heals are throttled in favour of applications.
    pub pace: RebalanceThrottle,
    /// They wait, because a host of this set is busy with a set that lacks a replica.
    pub yields_to_rebuild: bool,
}

/// The part of a replica that runs the heals of the other replicas.
#[derive(Clone, Copy)]
pub struct HealDriver<'a> {
    replica: &'a Replica,
    state: &'a HealState,
}

impl Replica {
    /// Returns the part of this replica that runs the heals of the other replicas.
    pub fn heal_driver(&self) -> HealDriver<'_> {
        HealDriver {
            replica: self,
            state: &self.heal_state,
        }
    }
}

impl HealDriver<'_> {
    /// Records that this replica set is being moved to new bricks, so that the heals that fill
    /// those bricks are throttled. `None` means that no move is in progress.
    pub fn set_brick_move(self, brick_move: Option<BrickMove>) {
        *self.state.brick_move.lock() = brick_move;
    }

    /// Starts to heal the brick `target` in the background, unless its heal is running.
    pub(crate) fn start(self, target: BrickId) {
        if self.state.runs().contains_key(&target) {
            return; // The running heal picks up new dirty records by itself.
        }
        let marks = match self
            .replica
            .heal_tracker
            .ensure_heal_log(target, self.replica.ports.last_in_sync(target, u64::MAX))
        {
            Ok(marks) => marks,
            Err(failure) => return self.replica.disk_failed(&failure),
        };
        {
            let _order = self.replica.streams.lock();
            let number = self.replica.lock_core().last_number();
            let in_flight = self.replica.tail.above(0);
            let changes = in_flight.iter().map(|numbered| &numbered.change);
            if let Err(failure) = self
                .replica
                .heal_tracker
                .on_heal_started(target, number, changes)
            {
                return self.replica.disk_failed(&failure);
            }
        }
        let run = Arc::new(HealRun {
            stopped: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(false),
            progress: Progress::new(),
        });
        self.state.runs().insert(target, Arc::clone(&run));
        self.replica.in_background(move |replica| {
            replica.heal_driver().run(target, &run, marks);
        });
    }

    fn run(self, target: BrickId, run: &Arc<HealRun>, marks: Arc<HealLog>) {
        let name = self.replica.ports.name_of(target);
        info!(
            copy = name,
            marks = marks.with_records(|marks| marks.len()),
            "heal started"
        );
        if let Err(failure) = self.replica.snapshots().apply_distrust() {
            tracing::debug!(
                ?failure,
                "cannot mark the snapshots as damaged now; their next use will"
            );
        }
        let port = DriverPort::new(self.replica, target, marks, Arc::clone(run));
        let compares_all = port.heal_log().with_records(|it| it.scope()) == CompareScope::All;
        // A heal from a brick that has just been emptied would remove the last copy of its files.
        let intact = self
            .replica
            .check_entries_if_healable(DeletionCheck::Immediate);
        let intact = intact.map_err(HealError::Source);
        let ended = match intact.and_then(|()| port.import_standalone_records()) {
            Ok(()) => Healer::new(&port, self.state.control(), &run.progress).run(),
            Err(error) => error,
        };
        if compares_all && self.replica.is_in_sync(target) {
            // The differences that a scrub has found are gone, or the next one finds them again.
            self.replica.scrubs().forget_ended();
        }
        let bytes = run.progress.bytes_healed();
        let count = run.progress.records_healed();
        match ended {
            HealError::Stopped | HealError::TargetLost(_)
                if run.stopped.load(Ordering::Relaxed) =>
            {
                info!(copy = name, bytes, marks = count, "heal ended");
            }
            HealError::Stopped
            | HealError::TargetLost(_)
            | HealError::Source(BrickError::DamagedDirectory(..)) => {
                info!(copy = name, bytes, marks = count, "heal interrupted");
                self.stop(target);
                self.replica
                    .event(|core, now| core.heal_failed(target, now));
            }
            HealError::Source(failure) => self.replica.disk_failed(&failure),
            HealError::InvalidReply(words) => {
                warn!(
                    copy = name,
                    words, "heal failed: invalid reply from the target replica"
                );
                self.stop(target);
                self.replica
                    .event(|core, now| core.heal_failed(target, now));
            }
        }
    }

    /// Stops the heal of brick `target` and cleans up. If the brick is now in sync, deletes its
    /// heal log and flushes the local disk in the background. Otherwise puts the changes that the
    /// brick has not flushed to disk back into its heal log, for the next attempt.
    pub(crate) fn stop(self, target: BrickId) {
        self.state.signal_stop(target);
        if self.replica.is_in_sync(target) {
            self.replica.heal_tracker.on_partner_in_sync(target);
            // The healed data is durable on the target. Make it durable here too, so that it can be
            // distinguished from later changes.
            self.replica
                .in_background(|replica| replica.sync_and_confirm());
        } else {
            self.replica.heal_tracker.on_heal_aborted(target);
        }
    }

    /// If `full` is true, schedules a comparison of every object (`volume heal V full`) with each
    /// replica for which this brick has a heal log loaded. Otherwise does nothing, because ordinary
    /// heals start automatically.
    pub fn launch(self, full: bool) {
        for marks in self.replica.heal_tracker.heal_logs() {
            if full && let Err(failure) = marks.require_comparison(CompareScope::All) {
                warn!(%failure, "cannot start a full heal: recording the request in the heal log failed");
            }
        }
    }

    /// Enables or disables heals according to the option `cluster.self-heal-daemon`.
    pub fn enable(self, wanted: SelfHeal) {
        match wanted {
            SelfHeal::On => self.state.control().enable(),
            SelfHeal::Off => self.state.control().disable(),
        }
    }

    /// Returns whether heals are enabled (`cluster.self-heal-daemon`).
    pub fn is_enabled(self) -> bool {
        self.state.control().wait_enabled(Duration::ZERO)
    }

    /// Builds this brick's report for `volume heal V info`: entries that other replicas still need
    /// healed, heal progress, damaged files and scrub findings.
    pub fn report(self) -> BrickHeal {
        let mut whole = BrickHeal::default();
        let runs = self.state.runs().clone();
        let bricks = self.replica.ports.bricks();
        let mut heal_logs = self.replica.heal_tracker.heal_logs();
        // Skip heal logs of just replaced bricks. They are dropped shortly.
        heal_logs.retain(|marks| bricks.contains(&marks.partner()));
        let mut reported = Vec::new();
        for marks in heal_logs {
            let target = marks.partner();
            let run = runs.get(&target);
            let name = self.replica.ports.name_of(target);
            let progress = run.map(|run| &run.progress);
            let one = brickd_repair::heal::progress::report(
                &marks,
                &*self.replica.store,
                progress,
                &name,
            );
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
                why: format!(
                    "brick {} is not in sync yet",
                    self.replica.ports.name_of(target)
                ),
                ..HealEntry::default()
            });
        }
        let unreadable = self.replica.damaged_files().heal_entries();
        whole.unreadable = unreadable.len() as u64;
        whole.total += whole.unreadable;
        whole.entries.splice(0..0, unreadable);
        let others = self.replica.partner_bricks();
        if let Some(scrub) = self
            .replica
            .scrubs()
            .latest()
            .filter(|scrub| scrub.involves_any(&others))
        {
            let others = others.into_iter();
            let names: Vec<String> = others
                .map(|brick| self.replica.ports.name_of(brick))
                .collect();
            let store = &self.replica.store;
            scrub.forget_removed(|gfid| matches!(if_exists(store.object(gfid)), Ok(None)));
            let (entries, total) = scrub.entries(&names.join(", "), |gfids| {
                self.replica.store.paths_of(gfids)
            });
            whole.entries.extend(entries);
            whole.total += total;
            whole.differing = scrub.finding_count();
        }
        whole
    }

    /// Returns the out-of-sync bricks of this replica set that are not in `reported`, so that
    /// `volume heal V info` also lists bricks whose heal log is empty or missing. Returns nothing
    /// unless this replica is in sync.
    fn unreported_out_of_sync(self, reported: &[BrickId]) -> Vec<BrickId> {
        let (role, epoch) = self.replica.role();
        if !matches!(role, Role::Primary | Role::Backup) {
            return Vec::new();
        }
        let is_in_sync = |brick: &BrickId| epoch.lists(brick.0);
        let mut bricks = self.replica.ports.bricks();
        bricks.retain(|brick| !reported.contains(brick) && !is_in_sync(brick));
        bricks
    }
}
