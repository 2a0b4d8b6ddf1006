//! Free space on a heal target: how the primary tracks it, and which changes the target rejects.

use brickd_store::brick::{BrickError, SpaceClass};
use brickd_store::steps::step_info;
use mortar_common::{BrickId, FsError};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, DiskSpace};
use mortar_sys::now_ms;

use super::{SpaceManager, SpaceTracker, subtract};
use crate::core::Role;

/// Interval between free space queries to a heal target while data is sent to it.
const QUERY_INTERVAL_MS: u64 = 250;
/// How long a report stays valid. After that, the target is assumed to have space.
const REPORT_TTL_MS: u64 = 5_000;
/// A heal is considered blocked below this many free bytes.
const HEAL_BYTES_MIN: u64 = 1 << 20;
const HEAL_OBJECTS_MIN: u64 = 2;

impl SpaceTracker {
    /// Reserves space for a heal, so that the heal does not overfill brick `target`. Subtracts
    /// `bytes` bytes and `objects` inodes from the free space that the brick last reported, if both
    /// fit.
    ///
    /// Returns `(fits, should_query)`. `fits` is also true if the brick has no recent report.
    /// `should_query` tells the caller to request a new report, at most once per
    /// `QUERY_INTERVAL_MS`.
    fn reserve_for_heal(
        &self,
        target: BrickId,
        bytes: u64,
        objects: u64,
        now_ms: u64,
    ) -> (bool, bool) {
        let mut inner = self.lock();
        let queried_ms = inner.queried_ms.entry(target).or_default();
        let should_query = now_ms >= *queried_ms + QUERY_INTERVAL_MS;
        if should_query {
            *queried_ms = now_ms;
        }
        let report = inner.others.get_mut(&target);
        let report = report.filter(|report| now_ms < report.queried_ms + REPORT_TTL_MS);
        let Some(free) = report.and_then(|report| report.for_heal.as_mut()) else {
            return (true, should_query);
        };
        let fits = bytes <= free.bytes && objects <= free.objects;
        if fits {
            subtract(free, bytes, objects);
        }
        (fits, should_query)
    }
}

impl SpaceManager<'_> {
    /// Reserves `bytes` bytes and `objects` inodes for healing brick `target`. Returns `false` if
    /// the brick's last reported free space is too small. Without a recent report, reserves nothing
    /// and returns `true`. Also asks the brick for a new report when one is due.
    pub(in crate::primary) fn reserve_for_heal(
        self,
        target: BrickId,
        bytes: u64,
        objects: u64,
    ) -> bool {
        let now_ms = now_ms();
        let (fits, should_query) = self
            .tracker
            .reserve_for_heal(target, bytes, objects, now_ms);
        if should_query {
            // The heartbeat reply carries the free space.
            self.replica
                .ports
                .send(target, self.replica.build_heartbeat(target, now_ms));
        }
        fits
    }

    /// Returns the local free space that a heal may use, or `None` if it cannot be measured.
    pub(crate) fn free_for_heal(self) -> Option<DiskSpace> {
        self.replica.store.free_space(SpaceClass::Heal).ok()
    }

    /// Returns `"free space"` or `"inodes"` if the local disk has too little of it for a heal to
    /// continue. Returns `None` if both suffice or the disk cannot be measured. Used in status
    /// messages.
    pub fn missing_heal_resource(self) -> Option<&'static str> {
        let free = self.free_for_heal()?;
        if free.bytes < HEAL_BYTES_MIN {
            Some("free space")
        } else if free.objects < HEAL_OBJECTS_MIN {
            Some("inodes")
        } else {
            None
        }
    }

    /// Rejects `change` with ENOSPC if this replica is being healed and the change does not fit on
    /// its disk. The primary then keeps the affected objects in the heal log and heals them once
    /// there is space.
    pub(crate) fn check_while_syncing(self, change: &Change) -> Result<(), BrickError> {
        let needs = change
            .step
            .as_ref()
            .map(|step| step_info(step).space_needed);
        let needs = needs.unwrap_or_default();
        if needs == DiskSpace::default() || *self.replica.lock_core().role() != Role::Syncing {
            return Ok(());
        }
        let free = self.replica.store.free_space(SpaceClass::OutOfSync)?;
        let has_inodes = needs.objects <= free.objects || self.heals_existing_object(change);
        if needs.bytes <= free.bytes && has_inodes {
            return Ok(());
        }
        Err(BrickError::Refused {
            what: format!(
                "applying change {} on a replica that is being healed",
                change.number
            )
            .into(),
            error: FsError::NoSpace,
        })
    }

    /// Returns whether `change` is a heal of an object that already exists on this brick, and so
    /// needs no new inode. A full brick must accept such changes, or the heal would never reach the
    /// deletions that free space.
    fn heals_existing_object(self, change: &Change) -> bool {
        let Some(Step::HealObject(step)) = &change.step else {
            return false;
        };
        let gfid = step.object.as_ref().and_then(|object| object.gfid);
        gfid.is_some_and(|gfid| self.replica.store.object(gfid).is_ok())
    }
}
