//! Healing a target that is low on disk space: work that frees space goes first, the rest waits,
//! and `volume status` reports the wait.
//!
//! Directory entries and object attributes are sent even to a full disk. The objects that they
//! replace are thus unlinked and can be freed before the new data arrives.

use mortar_common::Gfid;

use super::super::port::HealError;
use super::super::query::{file_type, found};
use super::gone::has_name;
use super::{Healer, STATS_PER_ASK};
use crate::steps::NEW_OBJECT;

impl Healer<'_> {
    /// Moves an object to the back of the heal queue and records that the target is short of space.
    pub(super) fn put_off(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.short = true;
        self.marks().carried(|marks| marks.put_off(gfid));
        Ok(())
    }

    /// Reserves inodes on the heal target for one new object, and returns whether enough were free.
    /// The target refuses to create an object with fewer than [`NEW_OBJECT`] free inodes.
    pub(super) fn has_inode(&self) -> bool {
        self.port.take_room(0, NEW_OBJECT)
    }

    /// Reserves space on the heal target for a file's preallocated (`fallocate`) ranges, and
    /// returns whether there was enough. Returns `true` if the file has no such ranges.
    pub(super) fn has_room_to_reserve(&self, gfid: Gfid) -> Result<bool, HealError> {
        let source = self.port.source();
        if found(source.reserved(gfid))?.is_none_or(|ranges| ranges.is_empty()) {
            return Ok(true);
        }
        let wanted = found(source.object(gfid))?.map_or(0, |object| object.blocks);
        let there = self.stat(&[gfid])?.pop().flatten();
        let lacking = wanted.saturating_sub(there.map_or(0, |told| told.object.blocks));
        Ok(self.port.take_room(lacking * 512, 0))
    }

    /// Reclaims space early by freeing objects that were deleted on the source and are already
    /// unlinked on the heal target. Objects that are still linked there are skipped until their
    /// entries are healed.
    pub(super) fn free_nameless(&mut self) -> Result<(), HealError> {
        let doomed: Vec<Gfid> = self.doomed.iter().copied().collect();
        for some in doomed.chunks(STATS_PER_ASK) {
            for (gfid, told) in some.iter().zip(self.stat(some)?) {
                self.check_stopped()?;
                let Some(told) = told.filter(|told| !has_name(told)) else {
                    continue;
                };
                let directory = file_type(&told.object) == libc::S_IFDIR;
                if !directory || !self.displace_children(*gfid)? {
                    self.free(*gfid)?;
                }
            }
        }
        Ok(())
    }
}
