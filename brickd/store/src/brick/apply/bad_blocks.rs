//! Handles changes that hit an unreadable block. The brick records the lost range and stays in
//! service.
//!
//! The primary orders such a change only if some replica can read the block.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::CopyRangeStep;
use mortar_proto::data::change::Step;
use rustix::io::Errno;

use super::required_gfid;
use super::write::punch;
use crate::brick::durable;
use crate::brick::inner::Inner;
use crate::brick::lost_ranges::FileLosses;
use crate::steps::{BLOCK_BYTES, partial_blocks};

/// Maximum bad source blocks in one range copy. Beyond this the disk is considered failed.
const COPIED_BAD_BLOCKS_MAX: usize = 128;

impl Inner {
    /// Removes bad disk blocks that made the change `step` fail with EIO, so that the change can be
    /// retried. Returns whether any block was removed.
    ///
    /// The kernel cannot overwrite part of a block that it cannot read. Each such block is replaced
    /// by a hole and recorded as lost, so that reads of it keep failing.
    pub(super) fn discard_bad_blocks(&self, step: &Step) -> Result<bool, Errno> {
        let size_of = |gfid| self.object(gfid).ok().map(|object| object.size);
        let Some((gfid, blocks)) = partial_blocks(step, size_of) else {
            return Ok(false);
        };
        let (inode, fd) = self.file(gfid)?;
        let mut has_discarded = false;
        for block in blocks {
            if self.read_direct(gfid, block.start) == Err(Errno::IO) {
                Site::PartlyCoveredBlock.record(gfid);
                FileLosses::of(&inode, &fd).record(block.clone())?;
                punch(&fd, block.start, BLOCK_BYTES)?;
                has_discarded = true;
            }
        }
        Ok(has_discarded)
    }

    /// Copies a file range block by block, tolerating bad blocks in the source. For each unreadable
    /// block, the destination is zero-filled and recorded as lost, so that reads of it fail with
    /// EIO. Fails with EIO if more than 128 blocks are unreadable, and with ERANGE if the source is
    /// too short.
    pub(super) fn copy_readable(&self, step: &CopyRangeStep) -> Result<(), Errno> {
        let from = required_gfid(step.from)?;
        let (inode, to) = self.file(required_gfid(step.to)?)?;
        let losses = FileLosses::of(&inode, &to);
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
        let (inode, fd) = self.file(gfid)?;
        let skipped = range.start % BLOCK_BYTES;
        let read = || self.read_direct(gfid, range.start - skipped);
        let block = FileLosses::of(&inode, &fd).checked_read(range.clone(), read)?;
        let wanted = block.get(skipped as usize..(skipped + range.end - range.start) as usize);
        // The source file is shorter here than on the primary.
        wanted.map(<[u8]>::to_vec).ok_or(Errno::RANGE)
    }
}
