//! A copy whose disk is short of room: what makes some goes first, the rest waits, and `volume status` says so.
//!
//! Names and objects without their bytes are carried to a full disk too: so what they replace loses its name
//! there, and can be freed before the new bytes come.

use mortar_common::Gfid;

use super::super::port::HealError;
use super::super::query::{file_type, found};
use super::gone::has_name;
use super::{Healer, STATS_PER_ASK};
use crate::steps::NEW_OBJECT;

impl Healer<'_> {
    /// The object comes again when all others had their turn.
    pub(super) fn put_off(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.short = true;
        self.marks().carried(|marks| marks.put_off(gfid));
        Ok(())
    }

    /// Whether the copy can make another object. It refuses one for which it has less than [`NEW_OBJECT`].
    pub(super) fn has_inode(&self) -> bool {
        self.port.take_room(0, NEW_OBJECT)
    }

    /// Whether the copy has room for the space that is reserved in a file.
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

    /// Frees what the source has no more and what has no name left on the copy, before all else is
    /// healed. What still has a name there loses it when that is healed.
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
