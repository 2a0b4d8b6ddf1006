//! The heal log of one offline or syncing partner replica: its in-memory dirty records and their
//! journal, kept consistent.

use std::sync::Arc;
use std::time::Duration;

use brickd_store::brick::{BrickError, Store};
use mortar_common::{BrickId, Gfid, Incarnation};
use mortar_proto::data::{Change, EpochRef};
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::dirty::{CompareScope, DirtyRecords};
use super::journal::{EvictionInfo, Journal, LogTrust, PageCacheId};
use super::record::DirtyBatch;

/// Whether a client change is forwarded to a syncing replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Send the change; the replica can apply it.
    Send,
    /// Do not send the change, because it touches state that is not healed yet. It has been logged
    /// as dirty.
    Logged,
}

/// Identifies the heal between two losses of the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct HealAttempt(u64);

struct LogState {
    attempt: HealAttempt,
    dirty: DirtyRecords,
    /// Changes sent to the partner during its heal that may not have arrived. They block nothing,
    /// and are journaled in case this process exits before the partner confirms them. In a log of
    /// standalone changes: changes that the partner may have applied too.
    sent: DirtyRecords,
    /// In a log of standalone changes: changes received from the partner around its eviction, which
    /// it may not have applied itself.
    received: DirtyRecords,
    journal: Journal,
    /// Set if the journal may lack records that are in memory, because a write failed (disk full).
    is_behind: bool,
}

impl LogState {
    /// Appends new dirty records to the heal log file, without syncing. If the previous write
    /// failed, durably rewrites the whole file from memory instead.
    fn persist(&mut self, record: &DirtyBatch) -> Result<(), BrickError> {
        let done = match self.is_behind {
            false => self.journal.append(record),
            true => self.rewrite(),
        };
        self.is_behind = done.is_err();
        done
    }

    fn rewrite(&mut self) -> Result<(), BrickError> {
        self.journal
            .rewrite(&[&self.dirty, &self.sent, &self.received])
    }
}

/// Whether a partner applied the changes that it sent before its eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartnerApplied {
    /// The same incarnation is still running and has applied them.
    All,
    /// The partner restarted, possibly before applying them.
    Uncertain,
}

/// The heal log of one offline or syncing partner replica: everything that it may be missing.
///
/// Thread-safe. Methods write only to the page cache unless they are documented as durable.
pub struct HealLog {
    partner: BrickId,
    inner: Mutex<LogState>,
    marked: Signal,
}

impl HealLog {
    /// Durably creates the heal log of another replica (`partner`) that is being evicted from the
    /// set, with `dirty` as its initial records. Replaces any existing log. `writer` identifies the
    /// local boot and mount, so that a later load can tell whether unsynced records may be lost.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn create(
        store: Arc<dyn Store>,
        partner: BrickId,
        eviction: impl Into<EvictionInfo>,
        writer: &PageCacheId,
        dirty: DirtyRecords,
    ) -> Result<Self, BrickError> {
        let journal = Journal::create(store, partner, eviction.into(), writer, &dirty)?;
        Ok(Self::from_parts(partner, dirty, journal))
    }

    /// Returns the name of the file in `.mortar/heal` that stores the partner replica's heal log.
    pub fn file_name(partner: BrickId) -> String {
        Journal::file_name(partner)
    }

    /// Loads the partner replica's heal log from disk and reports whether it is known to be
    /// complete. Returns `None` if there is no log.
    ///
    /// Records may be missing if the log is damaged, was written before the current boot or mount
    /// (identified by `writer`), or does not belong to the partner's last in-sync epoch
    /// (`last_in_sync`). To find the unlogged differences, this function then durably schedules a
    /// scan that compares the objects in `fallback_scope` on both replicas.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn load(
        store: Arc<dyn Store>,
        partner: BrickId,
        writer: &PageCacheId,
        last_in_sync: Option<EpochRef>,
        fallback_scope: CompareScope,
    ) -> Result<Option<(Self, LogTrust)>, BrickError> {
        let loaded = Journal::load(store, partner, writer, last_in_sync, fallback_scope)?;
        Ok(
            loaded
                .map(|(journal, dirty, trust)| (Self::from_parts(partner, dirty, journal), trust)),
        )
    }

    fn from_parts(partner: BrickId, dirty: DirtyRecords, journal: Journal) -> Self {
        let inner = LogState {
            attempt: HealAttempt(0),
            dirty,
            sent: DirtyRecords::new(),
            received: DirtyRecords::new(),
            journal,
            is_behind: false,
        };
        HealLog {
            partner,
            inner: Mutex::new(inner),
            marked: Signal::default(),
        }
    }

    /// Returns the brick whose missed changes this heal log records.
    pub fn partner(&self) -> BrickId {
        self.partner
    }

    /// Returns the last epoch (version of the replica set's membership) in which the replica that
    /// this heal log tracks was in sync.
    pub fn evicted_from(&self) -> EpochRef {
        self.lock().journal.evicted_from()
    }

    /// Returns the incarnation (process instance id) that the partner replica had when it was
    /// evicted, if recorded.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.lock().journal.incarnation()
    }

    /// Returns a token for detecting whether the partner replica may have lost unsynced writes, or
    /// 0 if none is recorded. The token is the hash of boot id and mount id that the partner last
    /// reported; a reboot or remount changes it.
    pub fn page_cache(&self) -> u64 {
        self.lock().journal.page_cache()
    }

    /// Durably saves a token for detecting later whether the partner replica may have lost unsynced
    /// writes. `page_cache` is the hash of the partner's boot id and mount id; a reboot or remount
    /// changes it.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn record_page_cache(&self, page_cache: u64) -> Result<(), BrickError> {
        let mut inner = self.lock();
        inner.journal.set_page_cache(page_cache);
        let done = inner.rewrite();
        inner.is_behind = done.is_err();
        done
    }

    /// Logs as dirty a change that the partner replica does not receive (it is offline) or did not
    /// apply (it replied `skipped`). Every in-sync replica must call this before the change is
    /// acknowledged.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn mark(&self, change: &Change) -> Result<(), BrickError> {
        self.edit(|dirty, record| {
            let new = dirty.add(change);
            *record = new;
        })
    }

    /// Logs a change that is in flight to the partner replica, so that the change can be healed if
    /// it never arrives. The change becomes dirty (due for healing) only if the partner turns out
    /// to have missed it, or if the log is reloaded from disk while the outcome is unknown. Does
    /// not sync the log file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn mark_sent(&self, change: &Change) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let record = inner.sent.add(change);
        inner.persist(&record)
    }

    /// Logs a change that the partner replica sent just before its eviction, in case the partner
    /// never applied it to its own brick. [`HealLog::resolve_received`] decides later whether it
    /// needs healing. Does not sync the log file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn mark_received(&self, change: &Change) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let record = inner.received.add(change);
        inner.persist(&record)
    }

    /// Durably decides whether the changes that the partner replica sent just before its eviction
    /// must be healed back to it. They are forgotten if `applied` says that the partner applied
    /// them to its own brick, and marked dirty otherwise.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn resolve_received(&self, applied: PartnerApplied) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let received = std::mem::take(&mut inner.received);
        if received.is_empty() {
            return Ok(());
        }
        if applied == PartnerApplied::Uncertain {
            for record in received.to_batches() {
                inner.dirty.restore(&record);
            }
        }
        let done = inner.rewrite();
        inner.is_behind = done.is_err();
        done
    }

    /// Durably settles the changes that were sent to the partner replica but never acknowledged.
    /// Marks dirty those in `missed`, which the partner did not receive, and forgets the rest.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn resolve_sent(&self, missed: &[Change]) -> Result<(), BrickError> {
        let mut inner = self.lock();
        for change in missed {
            inner.dirty.add(change);
        }
        inner.sent = DirtyRecords::new();
        let done = inner.rewrite();
        inner.is_behind = done.is_err();
        done
    }

    /// Marks dirty all changes that were sent to the partner replica but never acknowledged,
    /// assuming that it received none of them.
    pub fn assume_sent_lost(&self) {
        let mut inner = self.lock();
        for record in std::mem::take(&mut inner.sent).to_batches() {
            inner.dirty.restore(&record); // Already in the journal.
        }
    }

    /// Returns the objects that this heal log marks dirty, or that an unacknowledged change to the
    /// replica being tracked modifies. Returns `None` if anything other than their timestamps may
    /// have changed. Ignores unconfirmed changes that were received from that replica.
    pub fn objects_if_unmodified(&self) -> Option<Vec<Gfid>> {
        let inner = self.lock();
        let mut objects = inner.dirty.objects_if_unmodified()?;
        objects.extend(inner.sent.objects_if_unmodified()?);
        Some(objects)
    }

    /// Decides whether a client change can be sent to the partner replica while that replica is
    /// being healed. If the change touches anything not yet healed, logs it for a later heal and
    /// returns `Logged`. Otherwise logs it as in flight and returns `Send`. Call this when the
    /// change is assigned its sequence number.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn route_change(&self, change: &Change) -> Result<Verdict, BrickError> {
        let mut inner = self.lock();
        if !inner.dirty.blocks_change(change) {
            let record = inner.sent.add(change);
            inner.persist(&record)?;
            return Ok(Verdict::Send);
        }
        let record = inner.dirty.add(change);
        inner.persist(&record)?;
        drop(inner);
        self.marked.notify_all();
        Ok(Verdict::Logged)
    }

    /// Prepares the heal log for a retry after the partner replica was lost during its heal.
    /// Everything that the partner has not synced will be sent again. That includes `recent`, the
    /// client changes since its last confirmed sync, which are marked dirty.
    ///
    /// # Errors
    /// Fails on a disk error. All records are then in memory, and the next write journals them.
    pub fn on_target_lost(&self, recent: &DirtyRecords) -> Result<(), BrickError> {
        let mut inner = self.lock();
        inner.attempt.0 += 1;
        inner.dirty.reset();
        inner.sent = DirtyRecords::new(); // `recent` covers all of it.
        let batches = recent.to_batches();
        for batch in &batches {
            inner.dirty.restore(batch);
        }
        batches.iter().try_for_each(|batch| inner.persist(batch))
    }

    /// Makes the heal compare all objects in `scope` between this replica and the partner, to find
    /// differences that the log does not list. Used for `volume heal V full` and when the log may
    /// be incomplete.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn require_comparison(&self, scope: CompareScope) -> Result<(), BrickError> {
        self.edit(|dirty, record| dirty.require_comparison(scope, record))
    }

    /// Adds all records of `dirty` to this heal log and writes the new ones to disk.
    ///
    /// # Errors
    /// Fails on a disk error. All records are then in memory, and the next write journals them.
    pub fn merge_all(&self, dirty: &DirtyRecords) -> Result<(), BrickError> {
        let mut outcome = Ok(());
        for batch in dirty.to_batches() {
            outcome = outcome.and(self.merge_batch(&batch));
        }
        outcome
    }

    /// Adds a batch of dirty records to this heal log, appends the new ones to the log file and
    /// wakes the healer. A batch that is flagged as incomplete also schedules a scan of both
    /// replicas for differences.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn merge_batch(&self, record: &DirtyBatch) -> Result<(), BrickError> {
        self.edit(|dirty, new| dirty.merge_batch(record, new))
    }

    /// Makes all dirty records durable. Must be called before an fsync is acknowledged.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn make_durable(&self) -> Result<(), BrickError> {
        let mut inner = self.lock();
        inner.persist(&DirtyBatch::default())?;
        inner.journal.make_durable()
    }

    /// Discards the dirty records and deletes the journal file, once the partner replica is in
    /// sync.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn discard(&self) -> Result<(), BrickError> {
        let mut inner = self.lock();
        (inner.dirty, inner.sent) = (DirtyRecords::new(), DirtyRecords::new());
        inner.journal.remove()
    }

    /// Returns whether no dirty records remain: the partner replica is missing nothing and has
    /// synced all heal changes.
    pub fn is_empty(&self) -> bool {
        self.lock().dirty.is_empty()
    }

    /// Runs `read` on the dirty records under the lock and returns its result. The closure must be
    /// brief, because client changes wait for the lock.
    pub fn with_records<T>(&self, read: impl FnOnce(&DirtyRecords) -> T) -> T {
        read(&self.lock().dirty)
    }

    /// Runs `change` on the heal log's in-memory records under the lock, and returns its result.
    /// Writes nothing to disk, so use it only for updates that need not survive a restart.
    pub fn edit_in_memory<T>(&self, change: impl FnOnce(&mut DirtyRecords) -> T) -> T {
        change(&mut self.lock().dirty)
    }

    pub(super) fn attempt(&self) -> HealAttempt {
        self.lock().attempt
    }

    /// Runs `change` on the in-memory dirty records, to record the progress of the heal `attempt`.
    /// Does nothing if the heal target was lost since that attempt began. Otherwise the next
    /// attempt would drop a record that is marked as sent, although the target never applied it.
    pub(super) fn record_progress(
        &self,
        attempt: HealAttempt,
        change: impl FnOnce(&mut DirtyRecords),
    ) {
        let mut inner = self.lock();
        if inner.attempt == attempt {
            change(&mut inner.dirty);
        }
    }

    /// Runs `change` on the dirty records under the lock, then wakes the healer. `change` also gets
    /// an empty batch; the records that it adds there are appended to the on-disk log.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn edit(
        &self,
        change: impl FnOnce(&mut DirtyRecords, &mut DirtyBatch),
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let mut record = DirtyBatch::default();
        change(&mut inner.dirty, &mut record);
        inner.persist(&record)?;
        drop(inner);
        self.marked.notify_all();
        Ok(())
    }

    /// Drops the dirty records covered by the partner replica's confirmed sync up to change
    /// `up_to`, and compacts the journal if due. Returns the number of records dropped.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn drop_synced(&self, up_to: u64) -> Result<usize, BrickError> {
        let mut inner = self.lock();
        let gone = inner.dirty.drop_synced(up_to);
        let left = inner.dirty.len() + inner.sent.len();
        if inner.journal.is_rewrite_due(left) {
            inner.rewrite()?;
        }
        Ok(gone)
    }

    /// Durably records that the scan for differences between this replica and the partner has
    /// finished. `generation` is the scan's sequence number; a scan requested later remains
    /// outstanding.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn finish_comparison(&self, generation: u64) -> Result<(), BrickError> {
        let mut inner = self.lock();
        inner.dirty.finish_comparison(generation);
        inner.rewrite()
    }

    /// Blocks until the dirty records are edited or `timeout` elapses. May wake spuriously.
    pub(super) fn wait(&self, timeout: Duration) {
        let inner = self.lock();
        drop(self.marked.wait_timeout(inner, timeout));
    }

    fn lock(&self) -> MutexGuard<'_, LogState> {
        self.inner.lock()
    }
}
