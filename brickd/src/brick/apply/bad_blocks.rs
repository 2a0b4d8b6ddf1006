//! Changes that run into an unreadable block. The brick records what it loses, and stays in service.
//!
//! The primary does not order such a change unless some replica can read the block.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::CopyRangeStep;
use mortar_proto::data::change::Step;
use rustix::io::Errno;

use super::some;
use super::write::punch;
use crate::brick::durable;
use crate::brick::inner::Inner;
use crate::brick::lost::Losses;
use crate::steps::{BLOCK_BYTES, partial_blocks};

/// A source with more bad blocks than this in one change is taken for a failed disk.
const COPIED_BAD_BLOCKS_MAX: usize = 128;

impl Inner {
    /// After EIO: discards the unreadable blocks that the step overwrites in part, since the kernel
    /// must read those first. Returns whether there was one.
    pub(super) fn discard_bad_blocks(&self, step: &Step) -> Result<bool, Errno> {
        let size_of = |gfid| self.object(gfid).ok().map(|object| object.size);
        let Some((gfid, blocks)) = partial_blocks(step, size_of) else {
            return Ok(false);
        };
        let (hot, fd) = self.file(gfid)?;
        let mut has_discarded = false;
        for block in blocks {
            if self.read_direct(gfid, block.start) == Err(Errno::IO) {
                Losses::of(&hot, &fd).record(block.clone())?;
                punch(&fd, block.start, BLOCK_BYTES)?;
                has_discarded = true;
            }
        }
        Ok(has_discarded)
    }

    /// Copies block by block. What the source cannot read is lost in the destination.
    pub(super) fn copy_readable(&self, step: &CopyRangeStep) -> Result<(), Errno> {
        let from = some(step.from)?;
        let (hot, to) = self.file(some(step.to)?)?;
        let losses = Losses::of(&hot, &to);
        let (mut done, mut bad_blocks) = (0, 0);
        while done < step.len {
            let (source, target) = (step.from_offset + done, step.to_offset + done);
            let len = (BLOCK_BYTES - source % BLOCK_BYTES).min(step.len - done);
            match self.read_within_block(from, source..source + len) {
                Ok(bytes) => {
                    durable::write_all(&to, target, &bytes)?;
                    losses.clear(target..target + len)?;
                }
                Err(Errno::IO) if bad_blocks < COPIED_BAD_BLOCKS_MAX => {
                    bad_blocks += 1;
                    losses.record(target..target + len)?;
                    durable::write_all(&to, target, &vec![0; len as usize])?;
                }
                Err(error) => return Err(error),
            }
            done += len;
        }
        Ok(())
    }

    fn read_within_block(&self, gfid: Gfid, range: Range<u64>) -> Result<Vec<u8>, Errno> {
        let (hot, fd) = self.file(gfid)?;
        let skipped = range.start % BLOCK_BYTES;
        let read = || self.read_direct(gfid, range.start - skipped);
        let block = Losses::of(&hot, &fd).guard(range.clone(), read)?;
        let wanted = block.get(skipped as usize..(skipped + range.end - range.start) as usize);
        // The source is shorter than where the change was ordered.
        wanted.map(<[u8]>::to_vec).ok_or(Errno::RANGE)
    }
}
