//! Detects changes that need to read a bad block. The block is repaired first, or the change fails
//! with EIO.

use std::ops::Range;

use brickd_store::brick::BrickError;
use brickd_store::steps::{BLOCK_BYTES, partial_blocks};
use mortar_common::Gfid;
use mortar_proto::data::change::Step;

use crate::Replica;

/// The source of a `copy_file_range` is checked in pieces of this size.
const PIECE_BYTES: u64 = 1 << 20;

impl Replica {
    /// Finds a bad disk block that would make the change `step` fail, so that the block can be
    /// repaired first. Returns the file and the unreadable range, if any.
    ///
    /// Tries to read each block that the change partly overwrites. For a `copy_file_range`, also
    /// tries to read the source range if this is the only in-sync replica or the source file is
    /// known to have lost data.
    pub(super) fn unreadable_input(&self, step: &Step) -> Option<(Gfid, Range<u64>)> {
        let store = &*self.store;
        let is_bad = |gfid, range: &Range<u64>| {
            let len = (range.end - range.start) as u32;
            let read = store.read(gfid, range.start, len, &mut Vec::new());
            matches!(read, Err(BrickError::Unreadable(_)))
        };
        // Reading the source would slow down every reflink. With a second replica, a scrub repairs
        // whatever one of them could not copy.
        if let Step::CopyRange(copy) = step
            && let Some(from) = copy.from
            && (self.role().1.in_sync.len() == 1 || store.has_lost_range(from, 0..u64::MAX))
        {
            let end = copy.from_offset + copy.len;
            let starts = (copy.from_offset..end).step_by(PIECE_BYTES as usize);
            let mut pieces = starts.map(|start| start..end.min(start + PIECE_BYTES));
            if let Some(piece) = pieces.find(|piece| is_bad(from, piece)) {
                return Some((from, piece));
            }
        }
        if let Step::Write(write) = step
            && write.offset % BLOCK_BYTES == 0
            && u64::from(write.len) % BLOCK_BYTES == 0
        {
            return None;
        }
        let size_of = |gfid| store.object(gfid).ok().map(|object| object.size);
        let (gfid, blocks) = partial_blocks(step, size_of)?;
        let is_overwritten = |block: &Range<u64>| {
            matches!(step, Step::Write(write)
                if write.offset <= block.start && block.end <= write.offset + u64::from(write.len))
        };
        let mut needed = blocks.into_iter().filter(|block| !is_overwritten(block));
        Some((gfid, needed.find(|block| is_bad(gfid, block))?))
    }
}
