//! The standalone log: the changes made here without quorum, while a partner replica was
//! unreachable and possibly accepting changes too (split-brain).
//!
//! The log is created when the partner is evicted, and is kept next to its heal log, in the same
//! format, until the partner is in sync again. Every incarnation that serves in between records
//! every change in it, and reopens it after a restart before serving.
//!
//! The heal log also lists changes that the partner is only possibly missing. Those count as
//! standalone changes only if the partner has restarted since its eviction, because only then can
//! it have lost them. Two replicas therefore query each other's incarnation before they merge
//! (`SplitBrain::query_partner_before_merge`).

use std::sync::Arc;

use brickd_repair::heal::dirty::Link;
use brickd_repair::heal::heal_log::PartnerApplied;
use brickd_repair::heal::journal::EvictionInfo;
use brickd_repair::heal::{CompareScope, DirtyRecords, HealLog, LogTrust};
use brickd_store::brick::{BrickError, Store};
use brickd_store::steps::is_heal;
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, Hello};

use super::{HealTracker, Ordered, Partner};

/// Returns the pseudo brick id that names the log file of the changes made here while partitioned
/// from `partner`. No real brick has that id, so the file can be stored among the heal logs.
pub(super) fn standalone_log_id(partner: BrickId) -> BrickId {
    BrickId(!partner.0)
}

impl HealTracker {
    /// Stores the page cache identity from another replica's handshake `hello`, to detect later
    /// that the replica may have lost unsynced writes. The identity is a hash of the replica's boot
    /// id and mount id, so a reboot or remount changes it. The value 0 means unknown and is
    /// ignored.
    ///
    /// For a backup, the handshake may be the only source of its primary's identity.
    pub fn learn_page_cache(&self, hello: &Hello) {
        if hello.page_cache != 0 {
            let mut inner = self.lock();
            let partner = inner.partners.entry(BrickId(hello.from_brick)).or_default();
            partner.page_cache = Some((Incarnation(hello.from_incarnation), hello.page_cache));
        }
    }

    /// Returns the page cache identity of replica `partner`, which is compared later to detect that
    /// it has lost unsynced writes. The identity is a hash of boot id and mount id from its last
    /// replication handshake. Returns `None` unless that handshake came from its run `incarnation`.
    pub fn page_cache_of(&self, partner: BrickId, incarnation: Incarnation) -> Option<u64> {
        let (reported_by, page_cache) = self.lock().partners.get(&partner)?.page_cache?;
        (reported_by == incarnation).then_some(page_cache)
    }

    /// Starts logging the changes that this replica makes without `partner`, so that a split-brain
    /// can be merged later. Reuses an open log, or else creates the log durably. Call while
    /// evicting `partner`, before creating the heal log for `partner`.
    ///
    /// The changes in `in_flight`, which were unfinished at the eviction, are logged too. `ordered`
    /// says whether this replica or `partner` issued those changes as primary.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn start_standalone_log<'a>(
        &self,
        partner: BrickId,
        eviction: EvictionInfo,
        ordered: Ordered,
        in_flight: impl Iterator<Item = &'a Change>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let state = inner.partners.entry(partner).or_default();
        let log = match &state.standalone_log {
            Some(log) => Arc::clone(log),
            // If a heal log exists, the partner was evicted before, and only that log lists the
            // changes since then.
            None => self.create_standalone_log(state, partner, eviction)?,
        };
        let mut changes = Vec::new();
        for change in in_flight.filter(|change| !is_heal(change)) {
            changes.push((change, state.retried.track_in_flight(change, ordered)));
        }
        drop(inner);
        for (change, is_kept) in changes {
            match (ordered, is_kept) {
                (Ordered::There, _) => log.mark_received(change)?,
                (Ordered::Here, true) => log.mark_sent(change)?,
                (Ordered::Here, false) => log.mark(change)?,
            }
        }
        Ok(())
    }

    /// Reopens the log of the changes made here without the offline `partner`, which a split-brain
    /// merge needs. Call before this replica starts serving. If no such log exists, creates one
    /// with all changes that the partner may be missing.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn resume_standalone_log(&self, partner: BrickId) -> Result<(), BrickError> {
        if self.standalone_log(partner)?.is_none() {
            let mut inner = self.lock();
            let state = inner.partners.entry(partner).or_default();
            self.create_standalone_log(state, partner, EvictionInfo::default())?;
        }
        Ok(())
    }

    /// Returns the log of the changes made here since `partner` was evicted, loading it from disk
    /// if needed. A missing log is created as a copy of the heal log for `partner`. Returns `None`
    /// if neither exists.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn standalone_log(&self, partner: BrickId) -> Result<Option<Arc<HealLog>>, BrickError> {
        let mut inner = self.lock();
        let state = inner.partners.entry(partner).or_default();
        self.load_standalone_log(state, partner)?;
        let Some(log) = &state.standalone_log else {
            return Ok(None);
        };
        // Read the spans under the log's lock: any later change gets its own dirty record.
        log.edit_in_memory(|dirty| -> Result<(), BrickError> {
            if dirty.needs_dirty_spans() {
                dirty.set_dirty_spans(self.dirty_spans.spans()?);
            }
            Ok(())
        })?;
        Ok(Some(Arc::clone(log)))
    }

    /// Ensures that `state` holds the log that a split-brain merge needs: the changes made here
    /// without `partner`. Loads it from disk, or else copies it from the heal log for `partner`.
    /// Does nothing if neither log exists.
    pub(super) fn load_standalone_log(
        &self,
        state: &mut Partner,
        partner: BrickId,
    ) -> Result<(), BrickError> {
        if state.standalone_log.is_some() {
            return Ok(());
        }
        if let Some(written) = self.load_log(standalone_log_id(partner))? {
            state.standalone_log = Some(Arc::new(written));
        } else if state.heal_log.is_some() || self.load_log(partner)?.is_some() {
            self.create_standalone_log(state, partner, EvictionInfo::default())?;
        }
        Ok(())
    }

    fn create_standalone_log(
        &self,
        state: &mut Partner,
        partner: BrickId,
        eviction: EvictionInfo,
    ) -> Result<Arc<HealLog>, BrickError> {
        let begun = HealLog::create(
            Arc::clone(&self.store) as Arc<dyn Store>,
            standalone_log_id(partner),
            eviction,
            &self.page_cache_id,
            self.heal_log_records(state, partner)?,
        )?;
        Ok(Arc::clone(state.standalone_log.insert(Arc::new(begun))))
    }

    /// Returns a copy of the dirty records in the heal log of `partner`, read from disk if needed.
    /// The result is empty if the partner was in sync until now.
    fn heal_log_records(
        &self,
        state: &Partner,
        partner: BrickId,
    ) -> Result<DirtyRecords, BrickError> {
        match &state.heal_log {
            Some(dirty) => Ok(dirty.with_records(DirtyRecords::clone)),
            None => {
                let written = self.load_log(partner)?;
                Ok(written.map_or_else(DirtyRecords::new, |dirty| {
                    dirty.with_records(DirtyRecords::clone)
                }))
            }
        }
    }

    fn load_log(&self, journal: BrickId) -> Result<Option<HealLog>, BrickError> {
        let store = Arc::clone(&self.store) as Arc<dyn Store>;
        let loaded = HealLog::load(
            store,
            journal,
            &self.page_cache_id,
            None,
            CompareScope::DirtySpans,
        )?;
        Ok(loaded.map(|(dirty, trust)| {
            if let LogTrust::MaybeIncomplete(why) = trust {
                tracing::info!(%journal, why, "the on-disk log of changes that another replica \
                    missed may be incomplete. To be safe, a split-brain merge will assume that \
                    this replica changed every recently modified object");
            }
            dirty
        }))
    }

    /// Returns the ids of the changes that `partner` had not acknowledged when it was evicted.
    /// Before a split-brain merge, the partner is asked which of them it applied.
    pub fn unacked_change_ids(&self, partner: BrickId) -> Vec<u64> {
        let inner = self.lock();
        let state = inner.partners.get(&partner);
        state.map_or_else(Vec::new, |state| state.retried.unacked())
    }

    /// Returns which of the changes `ids` this replica has applied. Before a split-brain merge,
    /// `partner` asks this about changes for which it got no ack, so that they do not count as
    /// conflicts.
    pub fn applied_change_ids(&self, partner: BrickId, ids: &[u64]) -> Vec<u64> {
        let inner = self.lock();
        let state = inner.partners.get(&partner);
        state.map_or_else(Vec::new, |state| state.retried.applied(ids))
    }

    /// Prepares a split-brain merge by updating the log of changes that this replica has and
    /// `partner` lacks. Does nothing if that log does not exist.
    ///
    /// `applied_ids` are changes that `partner` applied but never acknowledged; they no longer
    /// count as missing. `incarnation` identifies the partner's current run, and `page_cache` its
    /// boot and mount (0 if unknown). If both have changed, the partner may have lost unsynced
    /// writes, so every record in the heal log for `partner` is added to the log.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn reconcile_standalone_log(
        &self,
        partner: BrickId,
        incarnation: Incarnation,
        page_cache: u64,
        applied_ids: &[u64],
    ) -> Result<(), BrickError> {
        let Some(log) = self.standalone_log(partner)? else {
            return Ok(());
        };
        let missed = {
            let mut inner = self.lock();
            let state = inner.partners.entry(partner).or_default();
            state.retried.take_missing(applied_ids)
        };
        if let Some(missed) = missed {
            log.resolve_sent(&missed)?;
        }
        let applied = match log.incarnation() == Some(incarnation) {
            true => PartnerApplied::All,
            false => PartnerApplied::Uncertain,
        };
        log.resolve_received(applied)?;
        if page_cache != 0 && log.page_cache() == page_cache {
            return Ok(());
        }
        if applied == PartnerApplied::Uncertain
            && !mortar_sys::is_planted("trust-restarted-partner")
        {
            let missed = {
                let mut inner = self.lock();
                let state = inner.partners.entry(partner).or_default();
                self.heal_log_records(state, partner)?
            };
            log.merge_all(&missed)?;
        }
        // Record the page cache last, so that the import is repeated after an earlier failure.
        match page_cache {
            0 => Ok(()),
            reported => log.record_page_cache(reported),
        }
    }

    /// Registers `session` as a split-brain merge session. Its changes come from the other replica,
    /// so they are not logged as this replica's own side of the split-brain.
    pub fn register_merge_session(&self, session: u64) {
        self.lock().merging.insert(session);
    }

    /// Returns whether `session` is registered as a split-brain merge session.
    pub fn is_merge_session(&self, session: u64) -> bool {
        self.lock().merging.contains(&session)
    }

    /// Returns whether applying the split-brain merge operation `step` would destroy a change that
    /// this replica made while cut off from any of the replicas `others`. If such changes were not
    /// logged, assumes that every object was changed. `link` says whether an unlink in `step`
    /// removes the object's last link.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn would_overwrite_standalone(
        &self,
        others: &[BrickId],
        step: &Step,
        link: Link,
    ) -> Result<bool, BrickError> {
        for other in others {
            let loses = match self.standalone_log(*other)? {
                Some(log) => log.with_records(|dirty| dirty.would_lose(step, link)),
                None => {
                    let mut all = DirtyRecords::new();
                    all.require_comparison(
                        CompareScope::All,
                        &mut brickd_repair::heal::record::DirtyBatch::default(),
                    );
                    all.would_lose(step, link)
                }
            };
            if loses {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
