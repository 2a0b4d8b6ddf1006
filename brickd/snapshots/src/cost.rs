//! Computes the space that saving a range of a file for a snapshot takes, before any of it is
//! copied.

use std::ops::Range;

use brickd_namespace::keys::Mode;
use brickd_namespace::plan::ReserveUse;
use brickd_store::steps::INODES_PER_OBJECT;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::DiskSpace;

use crate::blocks::{BLOCK_BYTES, ENTRY_BYTES, Entry, blocks_of, bytes_of};
use crate::{History, Result};

/// Number of blocks that are examined at a time.
const WINDOW_BLOCKS: u64 = 1024;
/// One piece of a piecewise truncation or hole punch uses the available space divided by this,
/// because the previous pieces may not be freed yet.
const PIECE_SHARE: u64 = 8;
const PIECE_BYTES_MIN: u64 = 1 << 20;

impl History<'_> {
    /// Returns the offset from which the rest of `range` in the file `gfid` can be saved for
    /// snapshots within `budget` bytes, or `None` if the whole range can.
    pub(crate) fn affordable_from(
        &self,
        gfid: Gfid,
        range: &Range<u64>,
        budget: u64,
    ) -> Result<Option<u64>> {
        let Some((object, target)) = self.covered(gfid)? else {
            return Ok(None);
        };
        let version = self.versions(gfid, target..).next_back().transpose()?;
        let size = version.as_ref().map_or(object.size, |it| it.object().size);
        let mut blocks = blocks_of(range, size);
        let mut left = budget;
        while (blocks.end - blocks.start).saturating_mul(BLOCK_BYTES + ENTRY_BYTES) > left {
            let window = blocks.end.saturating_sub(WINDOW_BLOCKS).max(blocks.start)..blocks.end;
            let entries = match &version {
                Some(version) => self.entries(version, &window)?,
                None => window.clone().map(|_| Entry::Unsaved).collect(),
            };
            let mut is_hole = self.holes_of(gfid);
            let mut costs = Vec::new();
            for (block, _) in window
                .clone()
                .zip(entries)
                .filter(|it| it.1 == Entry::Unsaved)
            {
                let bytes = bytes_of(block, size);
                let data = if is_hole(&bytes)? {
                    0
                } else {
                    bytes.end - bytes.start
                };
                costs.push((bytes.end, data + ENTRY_BYTES));
            }
            for (end, cost) in costs.into_iter().rev() {
                let Some(rest) = left.checked_sub(cost) else {
                    return Ok(Some(end));
                };
                left = rest;
            }
            blocks.end = window.start;
        }
        Ok(None)
    }

    /// Checks that there is space to move `range` of the file `gfid` into snapshot storage piece by
    /// piece, freeing each piece after it is copied. Fails with ENOSPC otherwise. Space is needed
    /// because the copy adds a block table, and fills holes within blocks.
    pub fn check_movable(&self, gfid: Gfid, range: &Range<u64>) -> Result<()> {
        self.lock(gfid, Mode::Use)?;
        let size = self.live(gfid)?.ok_or(FsError::Stale)?.size;
        let blocks = blocks_of(range, size);
        let end = range.end.min(size);
        let free = self.context.space_for(ReserveUse::Removal)?.bytes;
        // The change may cover its first and its last block only in part.
        let mut growth = (blocks.end - blocks.start) * ENTRY_BYTES + 2 * BLOCK_BYTES;
        let mut at = range.start;
        while at < end && growth <= free {
            let start = match self.store.seek(gfid, at, false) {
                Err(error) if error.fs_error() == FsError::NoDevice => break,
                other => other?,
            };
            at = self.store.seek(gfid, start, true)?.max(start + 1);
            growth += start % BLOCK_BYTES + at.next_multiple_of(BLOCK_BYTES) - at;
        }
        // Freeing a block that another file shares yields no space.
        if (self.context.store).has_shared_blocks(gfid, range.start..end)? {
            return Err(FsError::NoSpace.into());
        }
        let needed = DiskSpace {
            bytes: growth,
            objects: INODES_PER_OBJECT,
        };
        Ok(self.context.check_reserve(ReserveUse::Removal, needed)?)
    }

    /// Returns the start of the last piece of `range` in the file `gfid` that is small enough to be
    /// saved for snapshots on a nearly full disk. Returns `None` if the whole range is.
    pub fn last_piece(&self, gfid: Gfid, range: &Range<u64>) -> Result<Option<u64>> {
        self.lock(gfid, Mode::Use)?;
        let budget = self.context.space_for(ReserveUse::Move)?.bytes / PIECE_SHARE;
        self.affordable_from(gfid, range, budget.max(PIECE_BYTES_MIN))
    }
}
