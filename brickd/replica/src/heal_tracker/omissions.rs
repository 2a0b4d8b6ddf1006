//! Tells whether a replica that is out of sync is current for some bytes all the same.

use std::ops::Range;

use mortar_common::{BrickId, Gfid};
use mortar_proto::data::EpochRef;

use super::HealTracker;

/// The fact that a partner's heal log does not list some bytes.
#[derive(Clone, Copy)]
pub struct Omission {
    /// The partner's last epoch.
    pub evicted_from: EpochRef,
    /// The partner was rolled back if it has synced less.
    pub synced: u64,
    /// If not, the partner was in sync when all replicas stopped, and the log has every change since then.
    pub is_log_complete: bool,
}

impl HealTracker {
    /// Returns evidence that the out-of-sync replica `brick` has missed no change to `bytes` of the
    /// file `gfid`: its heal log lists none, and none is in flight. Returns `None` if `brick` may
    /// lack such a change, or has no heal log.
    pub fn omission(&self, brick: BrickId, gfid: Gfid, bytes: &Range<u64>) -> Option<Omission> {
        let inner = self.lock();
        let partner = inner.partners.get(&brick)?;
        let log = partner.heal_log.as_ref()?;
        let (is_listed, is_log_complete) = log.with_records(|it| {
            (
                it.may_list(gfid, bytes),
                it.comparison_generation().is_none(),
            )
        });
        let is_log_complete = is_log_complete && partner.divergence.is_none();
        let is_in_flight =
            partner.healing_after.is_some() && inner.unsynced.may_list(brick, gfid, bytes);
        let is_omitted =
            !is_listed && !is_in_flight && (is_log_complete || partner.has_log_since_common_stop);
        is_omitted.then(|| Omission {
            evicted_from: log.evicted_from(),
            synced: partner.recorded,
            is_log_complete,
        })
    }
}
