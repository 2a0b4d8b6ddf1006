//! Healing a target that is low on disk space: work that frees space goes first, the rest waits,
//! and `volume status` reports the wait.
//!
//! Directory entries and object attributes are sent even to a full disk. The objects that they
//! replace are thus unlinked and can be freed before the new data arrives.

use brickd_store::steps::INODES_PER_OBJECT;
use mortar_common::Gfid;

use super::super::port::HealError;
use super::super::query::{file_type, if_exists};
use super::deleted::is_linked;
use super::{Healer, STATS_PER_REQUEST};

impl Healer<'_> {
    /// Moves an object to the back of the heal queue and records that the target is short of space.
    pub(super) fn postpone_for_space(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.short_of_space = true;
        self.heal_log()
            .record_progress(self.attempt, |dirty| dirty.postpone(gfid));
        Ok(())
    }

    /// Reserves enough free inodes on the heal target to create one object ([`INODES_PER_OBJECT`]).
    /// Returns `false` if the target has too few.
    pub(super) fn try_reserve_inode(&self) -> bool {
        self.port.try_reserve_space(0, INODES_PER_OBJECT)
    }

    /// Checks that the heal target has enough free space for a file's preallocated (`fallocate`)
    /// ranges, and reserves it. The amount is the file's allocated size on the source minus that on
    /// the target. Returns `false` if the space is lacking; a file without such ranges always
    /// succeeds.
    pub(super) fn try_reserve_preallocation(&self, gfid: Gfid) -> Result<bool, HealError> {
        let source = self.port.source();
        if if_exists(source.preallocated_ranges(gfid))?.is_none_or(|ranges| ranges.is_empty()) {
            return Ok(true);
        }
        let wanted = if_exists(source.object(gfid))?.map_or(0, |object| object.blocks);
        let there = self.stat_on_target(&[gfid])?.pop().flatten();
        let lacking = wanted.saturating_sub(there.map_or(0, |stat| stat.object.blocks));
        Ok(self.port.try_reserve_space(lacking * 512, 0))
    }

    /// Reclaims space on the heal target early, by freeing objects that were deleted on the source.
    /// Skips objects that are still linked on the target. A non-empty directory is not freed yet;
    /// its entries are marked dirty, so that they get unlinked.
    pub(super) fn free_unlinked(&mut self) -> Result<(), HealError> {
        let deleted: Vec<Gfid> = self.to_free.iter().copied().collect();
        for some in deleted.chunks(STATS_PER_REQUEST) {
            for (gfid, stat) in some.iter().zip(self.stat_on_target(some)?) {
                self.check_stopped()?;
                let Some(stat) = stat.filter(|stat| !is_linked(stat)) else {
                    continue;
                };
                let directory = file_type(&stat.object) == libc::S_IFDIR;
                if !directory || !self.mark_remaining_entries(*gfid)? {
                    self.free(*gfid)?;
                }
            }
        }
        Ok(())
    }
}
