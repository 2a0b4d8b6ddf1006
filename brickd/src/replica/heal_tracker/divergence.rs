//! Tracks evicted replicas that may hold changes that this replica never received.
//!
//! A replica that was evicted while another brick was primary may hold changes that were never sent
//! here, so its heal must include a comparison. The comparison becomes unnecessary once that
//! primary has continued in a later epoch and sent a change here.

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;

use super::HealTracker;
use crate::brick::BrickError;
use crate::heal::{CompareScope, DirtyRecords};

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
    /// Makes the heal of replica `brick` compare the recently modified objects of both replicas,
    /// because `brick` was evicted from `epoch` and may hold changes never received here. If
    /// `cleared_by` names a primary, a change from it in a later epoch proves that nothing is
    /// missing here and cancels the comparison.
    ///
    /// Does nothing if `brick` has no heal log or a comparison is already scheduled.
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

    /// Cancels heal scans that are no longer needed, after a change ordered in `epoch` arrived from
    /// the primary `from`.
    ///
    /// A scan is scheduled when an evicted replica may hold changes of `from` that never arrived
    /// here. If `epoch` is later than that eviction, all those changes have now arrived.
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
