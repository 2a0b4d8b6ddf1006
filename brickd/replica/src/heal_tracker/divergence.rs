//! Tracks evicted replicas that may hold changes that this replica never received.
//!
//! A replica that was evicted while another brick was primary may hold changes that were never sent
//! here, so its heal must include a comparison. The comparison becomes unnecessary once that
//! primary has continued in a later epoch and sent a change here.

use brickd_repair::heal::{CompareScope, DirtyRecords};
use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_proto::data::EpochRef;

use super::HealTracker;

/// A suspected divergence that requires a comparison, and the condition that clears it.
pub(super) struct SuspectedDivergence {
    /// The primary whose change of a later epoch clears the suspicion. Before such a change, it
    /// sends this replica everything that it sent to the evicted one.
    cleared_by: BrickId,
    /// Only a change ordered in an epoch later than this one clears the suspicion.
    after: EpochRef,
    /// The generation of the comparison that was requested for this suspicion.
    generation: Option<u64>,
}

impl HealTracker {
    /// Schedules a heal scan of recently modified objects, because `brick`, evicted from `epoch`,
    /// may hold changes that never reached this replica. Does nothing if `brick` has no heal log or
    /// a scan is already scheduled.
    ///
    /// `cleared_by` is the primary that may still deliver those changes, if any. The scan is
    /// cancelled when it sends a change of a later epoch.
    pub fn suspect_divergence(
        &self,
        brick: BrickId,
        epoch: EpochRef,
        cleared_by: Option<BrickId>,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let partner = inner.partners.entry(brick).or_default();
        let Some(log) = &partner.heal_log else {
            return Ok(());
        };
        if log.with_records(|log| log.comparison_generation().is_some()) {
            return Ok(());
        }
        // Any extra change on the partner lies within its dirty time spans.
        log.require_comparison(CompareScope::DirtySpans)?;
        let generation = log.with_records(DirtyRecords::comparison_generation);
        partner.divergence = cleared_by.map(|cleared_by| SuspectedDivergence {
            cleared_by,
            after: epoch,
            generation,
        });
        Ok(())
    }

    /// Cancels heal scans that have become unnecessary. Call this when a change of `epoch` arrives
    /// from the primary `from`.
    ///
    /// The scans look for changes that `from` sent to a replica that was later evicted, but not to
    /// this replica. A scan is cancelled if `epoch` is later than the eviction, because by then
    /// `from` has sent those changes to this replica too.
    pub fn clear_suspected_divergence(
        &self,
        from: BrickId,
        epoch: EpochRef,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        for partner in inner.partners.values_mut() {
            let clears = |suspicion: &mut SuspectedDivergence| {
                suspicion.cleared_by == from && epoch.number > suspicion.after.number
            };
            if let Some(suspicion) = partner.divergence.take_if(clears)
                && let Some(log) = &partner.heal_log
                && let Some(generation) = suspicion.generation
            {
                log.finish_comparison(generation)?;
            }
        }
        Ok(())
    }
}
