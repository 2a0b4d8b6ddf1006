//! Handles changes that hit an unreadable block. The brick records the lost range and stays in
//! service.
//!
//! The primary orders such a change only if some replica can read the block.

use mortar_common::destruction::Site;
use mortar_proto::data::CopyRangeStep;
use mortar_proto::data::change::Step;
use rustix::io::Errno;

use super::write::{punch, size_of_file};
use super::{ChangeStamp, required_gfid};
use crate::brick::digests::{Edit, File, Source};
use crate::brick::durable;
use crate::brick::lost_ranges::FileLosses;
use crate::brick::open_brick::OpenBrick;
use crate::steps::{BLOCK_BYTES, partial_blocks};

/// Maximum bad source blocks in one range copy. Beyond this the disk is considered failed.
const COPIED_BAD_BLOCKS_MAX: usize = 128;

impl OpenBrick {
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
    /// block, the destination is recorded as lost, so that reads of it fail with EIO. Fails with EIO if
    /// the disk cannot read more than 128 blocks, and with ERANGE if the source is too short.
    pub(super) fn copy_readable(
        &self,
        stamp: ChangeStamp,
        step: &CopyRangeStep,
    ) -> Result<(), Errno> {
        let (source, from) = self.file(required_gfid(step.from)?)?;
        let (inode, to) = self.file(required_gfid(step.to)?)?;
        let (source, file) = (File::new(&source, &from), File::new(&inode, &to));
        let (mut done, mut bad_blocks) = (0, 0);
        while done < step.len {
            let (offset, target) = (step.from_offset + done, step.to_offset + done);
            let (len, mut bytes) = (
                (BLOCK_BYTES - offset % BLOCK_BYTES).min(step.len - done),
                Vec::new(),
            );
            match self.read_verified(source, offset..offset + len, Source::Disk, &mut bytes) {
                // The source file is shorter here than on the primary.
                Ok(()) if (bytes.len() as u64) < len => return Err(Errno::RANGE),
                Ok(()) => {
                    let write = || durable::write_all(&to, target, &bytes);
                    self.edit(file, Edit::Write(target, &bytes), stamp.number, write)?;
                }
                Err(Errno::IO) if bad_blocks < COPIED_BAD_BLOCKS_MAX => {
                    let block = self.read_direct(source.inode.gfid, offset - offset % BLOCK_BYTES);
                    bad_blocks += usize::from(block.is_err());
                    self.lose(file, target..target + len)?;
                    self.queue_repair(inode.gfid);
                    let (range, size_min) = (0..0, target + len);
                    self.edit(file, Edit::Zero { range, size_min }, stamp.number, || {
                        match size_of_file(&to)? < size_min {
                            true => rustix::fs::ftruncate(&to, size_min),
                            false => Ok(()),
                        }
                    })?;
                }
                Err(error) => return Err(error),
            }
            done += len;
        }
        Ok(())
    }
}
