//! Tracks which changes each partner replica may be missing. Every in-sync replica does this.
//!
//! While a partner is in sync, [`UnsyncedChanges`] lists the changes since its last confirmed sync. When the
//! partner is evicted, that list becomes its heal log, and from then on every change is logged
//! before it is acknowledged. While this primary heals the partner, [`HealLog::route_change`] decides
//! for each change whether to send or log it.
//!
//! A replica that is itself being healed has missed changes, so it discards its records about
//! others.
//!
//! With two voters the partner may have continued standalone too. A merge then needs the changes
//! that this replica made since the eviction, without those that the partner is only possibly
//! missing. A standalone log next to the heal log holds them ([`standalone`]). Only a partner that has
//! restarted in the meantime can really have lost the possibly missing changes.

mod clean_stops;
mod cleanup;
mod divergence;
mod omissions;
mod retried_requests;
mod standalone;
mod syncs;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use brickd_repair::heal::record::DirtyBatch;
use brickd_repair::heal::{
    CompareScope, DirtyRecords, DirtySpans, HealLog, LogTrust, PageCacheId, UnsyncedChanges,
    Verdict,
};
use brickd_store::brick::{BrickError, HealSource, Store, StoredState};
use brickd_store::steps::{is_durable, is_heal};
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{Change, CleanStop, CopySynced, EpochRef};
use mortar_proto::registry::{Copy, Epoch};
use mortar_sys::{HashMap, HashSet, Mutex, MutexGuard, now_ms};
use tracing::{info, warn};

use self::divergence::SuspectedDivergence;
use self::retried_requests::RetriedRequests;
use super::core::Role;

pub use self::omissions::Omission;
pub use self::retried_requests::Ordered;

/// Tracks the sync progress, heal log and standalone log of every partner replica.
pub struct HealTracker {
    me: BrickId,
    store: Arc<dyn HealSource>,
    page_cache_id: PageCacheId,
    /// The epoch in which this replica was in sync when it last stopped.
    stopped_in: Option<EpochRef>,
    /// That stop, if it was clean.
    clean_stop: Option<CleanStop>,
    dirty_spans: DirtySpans,
    /// Returns a brick's display name for log messages.
    name_of: NameOf,
    inner: Mutex<TrackerState>,
}

type NameOf = Box<dyn Fn(BrickId) -> String + Send + Sync>;

#[derive(Default)]
struct TrackerState {
    unsynced: UnsyncedChanges,
    partners: HashMap<BrickId, Partner>,
    synced_here: u64,
    /// Sessions that merge in the changes of the fenced replica of a split-brain.
    merging: HashSet<u64>,
    /// The newest change number when this incarnation first came in sync.
    in_sync_from: Option<u64>,
    /// Whether the on-disk logs of bricks that left the replica set have been removed.
    stale_logs_removed: bool,
    /// [`HealTracker::clean_stop`], until this replica is healed or in sync.
    untouched_since: Option<CleanStop>,
}

/// The tracking state for one partner replica.
#[derive(Default)]
struct Partner {
    /// The partner has confirmed that all changes up to this number are durable on its disk.
    synced: u64,
    /// The highest change number that the partner has confirmed as recorded durable in its
    /// `.mortar/volume`.
    recorded: u64,
    /// All changes after this number are tracked for the partner; `None` if none are tracked.
    tracked_after: Option<u64>,
    /// The changes that the partner is missing; `None` if it is in sync as far as this replica
    /// knows.
    heal_log: Option<Arc<HealLog>>,
    /// The partner was in sync when this replica stopped, and its heal log has every change since.
    has_log_since_common_stop: bool,
    /// The generation of the comparison that looks for the differences at that stop.
    comparison_for_restart: Option<u64>,
    /// The changes made here since the partner's eviction, which it cannot have. Used only with two
    /// voters.
    standalone_log: Option<Arc<HealLog>>,
    /// Identifies the standalone changes that the partner may have applied too.
    retried: RetriedRequests,
    /// Set while this replica heals the partner: each change after this number is either sent or
    /// logged when it is assigned its number.
    healing_after: Option<u64>,
    /// Set if the partner may hold changes that this replica never received.
    divergence: Option<SuspectedDivergence>,
    /// The partner's incarnation and page cache id, from the last stream between it and this
    /// replica.
    page_cache: Option<(Incarnation, u64)>,
}

impl HealTracker {
    /// Creates the tracker of the changes that the other replicas of the set may be missing. `me`
    /// is the local replica, and `brick_dir` its brick directory. If the boot id or mount id cannot
    /// be read, heal logs will count as incomplete after a restart.
    pub fn new(store: Arc<dyn HealSource>, me: BrickId, brick_dir: &Path) -> Self {
        let writer = PageCacheId::current(brick_dir).unwrap_or_else(|error| {
            warn!(%error, "cannot read the kernel's boot id or the mount id of the brick's file \
                system, so a loss of unsynced writes cannot be ruled out after a restart: heals \
                will then scan for differences instead of trusting the heal logs");
            PageCacheId {
                boot: mortar_common::ids::random_id().to_string(),
                mount: 0,
            }
        });
        Self::with_page_cache(store, me, writer)
    }

    /// Sets the function that maps a brick id to its display name in log messages.
    pub fn with_names(self, name_of: impl Fn(BrickId) -> String + Send + Sync + 'static) -> Self {
        HealTracker {
            name_of: Box::new(name_of),
            ..self
        }
    }

    /// Returns the identity of this brick's page cache: the host's boot id and an id of the mount
    /// that holds the brick. While it is unchanged, writes that were not synced have not been lost.
    pub fn page_cache_id(&self) -> &PageCacheId {
        &self.page_cache_id
    }

    /// Creates the tracker of the changes that other replicas may be missing, like [`Self::new`].
    /// The identity of the local page cache (boot id and mount id) is given as `writer` instead of
    /// being read from the system.
    pub fn with_page_cache(store: Arc<dyn HealSource>, me: BrickId, writer: PageCacheId) -> Self {
        let stored = store.stored_state();
        let was_in_sync = stored.entered.is_none() && !stored.copied && !stored.emptied;
        let is_valid = |it: &CleanStop| {
            was_in_sync && it.applied == stored.applied && it.epoch == Some(stored.last_entered())
        };
        let clean_stop = stored.clean_stop.filter(is_valid);
        HealTracker {
            me,
            clean_stop,
            stopped_in: was_in_sync.then(|| stored.last_entered()),
            dirty_spans: DirtySpans::new(Arc::clone(&store) as Arc<dyn Store>),
            inner: Mutex::new(TrackerState {
                partners: partners_from_stored_state(&stored),
                untouched_since: clean_stop,
                ..TrackerState::default()
            }),
            store,
            page_cache_id: writer,
            name_of: Box::new(|brick| brick.to_string()),
        }
    }

    /// Records a change before it is applied, so that any replica that misses it can be healed.
    ///
    /// Every change is recorded in the brick's write-intent log. Unless a heal made the change, it
    /// is also added to the list of unsynced changes and to the heal logs of offline replicas.
    /// Those heal logs are synced to disk if the change must be durable, as for an fsync.
    pub fn record_change(&self, change: &Change) -> Result<(), BrickError> {
        self.dirty_spans.mark_before_apply(change, now_ms())?;
        if is_heal(change) {
            return Ok(());
        }
        let durable = is_durable(change);
        let mut logs = Vec::new();
        {
            let mut inner = self.lock();
            inner.unsynced.record_change(change);
            let merges = inner.merging.contains(&change.session);
            for partner in inner.partners.values_mut() {
                if let Some(standalone_log) = partner.standalone_log.as_ref().filter(|_| !merges) {
                    let action = match partner.retried.record_change(change) {
                        true => LogAction::MarkSent,
                        false => LogAction::MarkDirty,
                    };
                    logs.push((Arc::clone(standalone_log), action));
                }
                let routed = partner
                    .healing_after
                    .is_some_and(|after| change.number > after);
                if let Some(log) = &partner.heal_log
                    && (!routed || durable)
                {
                    let action = match routed {
                        true => LogAction::Skip,
                        false => LogAction::MarkDirty,
                    };
                    logs.push((Arc::clone(log), action));
                }
            }
        }
        for (log, action) in logs {
            match action {
                LogAction::MarkDirty if mortar_sys::is_planted("forget-missed-changes") => {}
                LogAction::MarkDirty => log.mark(change)?,
                LogAction::MarkSent => log.mark_sent(change)?,
                LogAction::Skip => {}
            }
            if durable {
                log.make_durable()?;
            }
        }
        Ok(())
    }

    /// Decides whether to send `change` to the replica `to`, which is being healed. If the change
    /// affects data that is not healed yet, adds it to the heal log and returns `true`: do not send
    /// it. Also returns `true` if writing the log fails. Call under the lock that assigns change
    /// numbers.
    pub fn withhold_if_dirty(&self, to: BrickId, change: &Change) -> bool {
        let log = self.heal_log(to);
        match log.map(|log| log.route_change(change)) {
            Some(Ok(Verdict::Send)) | None => false,
            Some(Ok(Verdict::Logged)) => true,
            Some(Err(failure)) => {
                warn!(%failure, "heal: cannot write a change to the heal log; the change is not sent to the \
                     replica being healed");
                true
            }
        }
    }

    /// Adds `change` to the heal log of the heal target `brick_id`, which did not apply it.
    pub fn log_unapplied(&self, brick_id: BrickId, change: &Change) {
        if let Some(log) = self.heal_log(brick_id)
            && let Err(failure) = log.mark(change)
        {
            warn!(%failure, "heal: cannot write a heal log record for a change that the replica being healed \
                 did not apply");
        }
    }

    /// Discards obsolete heal logs after this replica takes `role` in `epoch`.
    ///
    /// - If this replica is being healed, discards its heal logs for all `bricks` of the set.
    /// - If this replica is in sync, discards its heal logs for the other in-sync replicas. Starts
    ///   tracking which changes after change number `last` those replicas have not synced to disk.
    ///
    /// `incarnation` identifies the current run of this replica, as listed in `epoch`.
    pub fn on_role_change(
        &self,
        role: &Role,
        epoch: &Epoch,
        incarnation: Incarnation,
        last: u64,
        bricks: &[BrickId],
    ) -> Result<(), BrickError> {
        if *role == Role::Syncing {
            return self.discard_heal_logs(bricks, BrickId(epoch.primary));
        }
        let listed = |brick_id: &&Copy| brick_id.brick != self.me.0;
        let me = (self.me.0, incarnation.0);
        if epoch
            .in_sync
            .iter()
            .any(|brick_id| (brick_id.brick, brick_id.incarnation) == me)
        {
            self.take_clean_stop();
            self.lock().in_sync_from.get_or_insert(last);
            for brick_id in epoch.in_sync.iter().filter(listed) {
                self.on_partner_in_sync(BrickId(brick_id.brick));
                self.track_partner(BrickId(brick_id.brick), last);
            }
        }
        Ok(())
    }

    /// Discards this replica's heal logs for the other `bricks`, because this replica is now itself
    /// being healed by the primary `healer`.
    ///
    /// The separate logs of changes made without quorum are kept, since a split-brain merge needs
    /// them. If no such log exists for `healer`, first creates it from the heal log for `healer`.
    fn discard_heal_logs(&self, bricks: &[BrickId], healer: BrickId) -> Result<(), BrickError> {
        let mut inner = self.lock();
        self.load_standalone_log(inner.partners.entry(healer).or_default(), healer)?;
        inner.unsynced = UnsyncedChanges::new();
        for partner in inner.partners.values_mut() {
            partner.tracked_after = None;
            partner.healing_after = None;
            partner.divergence = None;
            partner.heal_log = None;
            partner.has_log_since_common_stop = false;
            partner.comparison_for_restart = None;
        }
        let written = self.store.record_files()?;
        for name in bricks.iter().map(|brick| HealLog::file_name(*brick)) {
            if written.contains(&name) {
                self.store.replace_records(&name, &[])?;
            }
        }
        Ok(())
    }

    /// Starts tracking which changes after `number` the in-sync replica `brick_id` has not synced
    /// to disk, so that it can be healed if it is evicted. Does nothing if it is already tracked.
    pub(super) fn track_partner(&self, brick_id: BrickId, number: u64) {
        let mut inner = self.lock();
        let partner = inner.partners.entry(brick_id).or_default();
        if partner.tracked_after.is_none() {
            partner.tracked_after = Some(number);
            let synced = partner.synced;
            inner.unsynced.track_partner(brick_id, synced);
        }
    }

    /// Discards the heal and split-brain state kept for replica `brick_id`, which is in sync again.
    /// Deletes the heal log for that replica and the log of changes made without quorum during its
    /// absence. Also forgets all split-brain merge sessions.
    pub fn on_partner_in_sync(&self, brick_id: BrickId) {
        let mut inner = self.lock();
        inner.merging.clear();
        let partner = inner.partners.entry(brick_id).or_default();
        partner.healing_after = None;
        partner.divergence = None;
        partner.has_log_since_common_stop = false;
        partner.comparison_for_restart = None;
        partner.retried = RetriedRequests::default();
        let log = [partner.heal_log.take(), partner.standalone_log.take()];
        self.delete_logs(brick_id, log);
    }

    /// Creates or extends the heal log of the replica `brick_id`, which was evicted from `epoch`.
    /// Logs the changes that it has not synced, and the unacknowledged changes `unacked`.
    ///
    /// If the log is new and the unsynced changes are not all known, the heal will also compare the
    /// recently modified objects of both replicas.
    pub fn on_partner_evicted<'a>(
        &self,
        brick_id: BrickId,
        epoch: EpochRef,
        unacked: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let inner = &mut *inner;
        let recent = inner.unsynced.dirty_records_for(brick_id);
        let partner = inner.partners.entry(brick_id).or_default();
        let fully_tracked = partner
            .tracked_after
            .is_some_and(|after| partner.synced >= after);
        let log = match &partner.heal_log {
            Some(log) => {
                partner.has_log_since_common_stop &=
                    recent.comparison_generation().is_none() || partner.healing_after.is_none();
                log.on_target_lost(&recent)?;
                Arc::clone(log)
            }
            None => {
                let comparison = (!fully_tracked).then_some(CompareScope::DirtySpans);
                let log = self.create_heal_log(brick_id, epoch, recent, comparison)?;
                partner.has_log_since_common_stop = self.stopped_in == Some(epoch);
                partner.comparison_for_restart = log
                    .with_records(DirtyRecords::comparison_generation)
                    .filter(|_| partner.has_log_since_common_stop);
                partner.heal_log = Some(Arc::clone(&log));
                log
            }
        };
        // Reset the tracking only now, so that a log write that failed on a full disk can be
        // retried.
        partner.tracked_after = None;
        partner.healing_after = None;
        inner.unsynced.untrack_partner(brick_id);
        for change in unacked.filter(|change| !is_heal(change)) {
            log.mark(change)?;
        }
        mortar_sys::simulation::Incident::ReplicaEvicted.report();
        info!(
            copy = (self.name_of)(brick_id),
            everything = !fully_tracked,
            "heal: updated the heal log of an evicted replica: it now lists the changes that the \
             replica may lack"
        );
        Ok(())
    }

    /// Returns the heal log of the out-of-sync replica `brick_id`, loading it from disk or creating
    /// it if needed. `last_in_sync` is the last epoch in which that replica was in sync.
    ///
    /// If the log is new or incomplete, the heal must also compare the recently modified objects of
    /// both replicas, or all objects if `last_in_sync` is `None`.
    pub fn ensure_heal_log(
        &self,
        brick_id: BrickId,
        last_in_sync: Option<EpochRef>,
    ) -> Result<Arc<HealLog>, BrickError> {
        let mut inner = self.lock();
        let partner = inner.partners.entry(brick_id).or_default();
        if let Some(log) = &partner.heal_log {
            return Ok(Arc::clone(log));
        }
        let store = Arc::clone(&self.store) as Arc<dyn Store>;
        // Dirty time spans are meaningless for a replica that was never in sync.
        let scope = last_in_sync.map_or(CompareScope::All, |_| CompareScope::DirtySpans);
        let loaded = HealLog::load(store, brick_id, &self.page_cache_id, last_in_sync, scope)?;
        let log = match loaded {
            Some((log, LogTrust::Complete)) => Arc::new(log),
            Some((log, LogTrust::MaybeIncomplete(why))) => {
                info!(
                    copy = (self.name_of)(brick_id),
                    why,
                    "the heal log of an out-of-sync replica may be incomplete: its heal will \
                     also scan both bricks for differences"
                );
                Arc::new(log)
            }
            None => {
                let epoch = last_in_sync.unwrap_or_default();
                self.create_heal_log(brick_id, epoch, DirtyRecords::new(), Some(scope))?
            }
        };
        partner.heal_log = Some(Arc::clone(&log));
        Ok(log)
    }

    /// Durably creates the heal log of the replica `brick_id`, which was last in sync in `epoch`.
    /// If `records` may lack changes, `comparison` names the objects that the heal must compare.
    ///
    /// Both are stored in one atomic write. After a crash, a log without its comparison would count
    /// as complete, and a replica that lacks files would rejoin as in sync.
    fn create_heal_log(
        &self,
        brick_id: BrickId,
        epoch: EpochRef,
        mut records: DirtyRecords,
        mut comparison: Option<CompareScope>,
    ) -> Result<Arc<HealLog>, BrickError> {
        let late = comparison.take_if(|_| mortar_sys::is_planted("require-comparison-late"));
        if let Some(scope) = comparison {
            records.require_comparison(scope, &mut DirtyBatch::default());
        }
        let store = Arc::clone(&self.store) as Arc<dyn Store>;
        let log = HealLog::create(store, brick_id, epoch, &self.page_cache_id, records)?;
        if let Some(scope) = late {
            log.require_comparison(scope)?;
        }
        Ok(Arc::new(log))
    }

    /// Records that this primary starts healing the replica `brick_id`. Each change after `number`
    /// is either sent to it or added to its heal log, and is tracked until that replica syncs it.
    /// Call under the lock that assigns change numbers.
    ///
    /// `in_flight` are earlier changes that may not be applied locally yet. They are logged now, so
    /// that the heal cannot finish without them.
    pub fn on_heal_started<'a>(
        &self,
        brick_id: BrickId,
        number: u64,
        in_flight: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let partner = inner.partners.entry(brick_id).or_default();
        if let Some(log) = &partner.heal_log {
            for change in in_flight.filter(|change| !is_heal(change)) {
                log.mark(change)?;
            }
        }
        partner.healing_after = Some(number);
        partner.tracked_after = Some(number);
        partner.synced = partner.synced.max(number);
        inner.unsynced.untrack_partner(brick_id);
        inner.unsynced.track_partner(brick_id, number);
        Ok(())
    }

    /// Returns whether the heal target `brick_id` has a heal log and that log is empty.
    pub fn is_heal_log_empty(&self, brick_id: BrickId) -> bool {
        self.heal_log(brick_id).is_some_and(|log| log.is_empty())
    }

    /// Records that the heal of replica `brick_id` ended before it came in sync, and moves its
    /// unsynced changes back into its heal log. Does nothing if it is not being healed. A write
    /// error is only logged.
    pub fn on_heal_aborted(&self, brick_id: BrickId) {
        let mut inner = self.lock();
        let begun = |partner: &mut Partner| partner.healing_after.take().is_some();
        if !inner.partners.get_mut(&brick_id).is_some_and(begun) {
            return; // Already evicted: its unsynced changes are in its heal log.
        }
        let recent = inner.unsynced.dirty_records_for(brick_id);
        inner.unsynced.untrack_partner(brick_id);
        let Some(partner) = inner.partners.get_mut(&brick_id) else {
            return;
        };
        partner.tracked_after = None;
        partner.has_log_since_common_stop &= recent.comparison_generation().is_none();
        if let Some(log) = &partner.heal_log
            && let Err(failure) = log.on_target_lost(&recent)
        {
            warn!(%failure, "cannot write heal log records to disk after an aborted heal; they \
                are kept in memory, and the next write to the log saves them");
        }
    }

    /// Returns the heal log of the partner `brick_id`, or `None` if none is loaded.
    pub fn heal_log(&self, brick_id: BrickId) -> Option<Arc<HealLog>> {
        self.lock()
            .partners
            .get(&brick_id)
            .and_then(|partner| partner.heal_log.clone())
    }

    /// Returns the loaded heal logs of all partners.
    pub fn heal_logs(&self) -> Vec<Arc<HealLog>> {
        self.lock()
            .partners
            .values()
            .filter_map(|partner| partner.heal_log.clone())
            .collect()
    }

    /// Trims the brick's write-intent log, so that a later heal has less to scan. Does nothing
    /// unless this replica and all `others` in its set are in sync.
    ///
    /// Each log entry (a dirty time span) marks a group of objects, those created in one time
    /// range, as possibly modified. An entry is dropped once its objects have been unchanged for
    /// 10 s and their changes are durable on all replicas.
    pub fn trim_dirty_spans(&self, others: &[BrickId]) -> Result<(), BrickError> {
        let (number, in_sync_from) = {
            let inner = self.lock();
            let Some(in_sync_from) = inner.in_sync_from else {
                return Ok(());
            };
            let synced = |brick: &BrickId| {
                let partner = inner.partners.get(brick)?;
                partner.heal_log.is_none().then_some(partner.synced)
            };
            let confirmed: Option<Vec<u64>> = others.iter().map(synced).collect();
            let Some(confirmed) = confirmed else {
                return Ok(());
            };
            let number = confirmed.into_iter().min().unwrap_or(u64::MAX);
            (number.min(inner.synced_here), in_sync_from)
        };
        self.dirty_spans.drop_synced(number, in_sync_from, now_ms())
    }

    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        self.inner.lock()
    }
}

/// How a change is recorded in a partner's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogAction {
    MarkDirty,
    /// Record as in flight: the partner may have applied the change too.
    MarkSent,
    /// Record nothing: the change was sent or logged when it was assigned its number.
    Skip,
}

/// Builds the initial per-replica tracking state from the brick's stored state, which holds the
/// change number that each other replica last recorded as synced.
fn partners_from_stored_state(stored: &StoredState) -> HashMap<BrickId, Partner> {
    let partner = |synced: &CopySynced| {
        let partner = Partner {
            recorded: synced.number,
            ..Partner::default()
        };
        (BrickId(synced.brick), partner)
    };
    stored.recorded.iter().map(partner).collect()
}
