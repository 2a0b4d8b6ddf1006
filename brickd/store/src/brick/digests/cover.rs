//! Adds checksums to the files that lack them (*covers* them), as a scrub finds their replicas
//! equal. Hashing alone would certify old damage.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use mortar_common::Gfid;
use mortar_proto::data::{Cover, CoverStage};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::File;
use super::arrays::Update;
use super::sums::{SMALL_BYTES_MAX, sums_of};
use super::table::{BlockSums, Extent};
use crate::brick::ballast::BallastUse;
use crate::brick::open_brick::OpenBrick;
use crate::brick::read::read_into;
use crate::brick::volume_file::VolumeFile;
use crate::steps::BLOCK_BYTES;

/// The result of a scrub step for a file, or a brick, that has all its checksums.
pub const COVERED: u64 = u64::MAX;
/// Maximum number of bytes that one scrub step hashes to add checksums.
const STEP_BYTES_MAX: u64 = 8 << 20;

/// Whether all files of a brick have checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Census {
    Complete,
    Incomplete,
    /// A scrub is adding the missing checksums, and has missed no file so far.
    Running,
}

impl Census {
    pub fn of(file: &VolumeFile) -> Self {
        let is_unused = file.last_number == 0 && file.number_ceiling == 0;
        match file.is_fully_covered || is_unused {
            true => Census::Complete,
            false => Census::Incomplete,
        }
    }
}

impl OpenBrick {
    pub(in crate::brick) fn is_fully_covered(&self) -> bool {
        *self.digests.census.lock() == Census::Complete
    }

    pub(super) fn note_uncovered(&self) {
        *self.digests.census.lock() = Census::Incomplete;
    }

    /// Records that a file is getting a new gfid. A running scrub may miss that file, so its
    /// completion no longer proves that all files have checksums.
    pub(super) fn note_renamed(&self) {
        let mut census = self.digests.census.lock();
        if *census == Census::Running {
            *census = Census::Incomplete;
        }
    }

    pub(super) fn cover(&self, step: &Cover) -> Result<u64, Errno> {
        if !self.digests.are_kept() {
            return Ok(COVERED);
        }
        let advance_census = |from, to| {
            let mut census = self.digests.census.lock();
            if *census == from {
                *census = to;
            }
            Ok(if *census == Census::Complete {
                COVERED
            } else {
                0
            })
        };
        match step.stage() {
            CoverStage::CoverBegin => return advance_census(Census::Incomplete, Census::Running),
            CoverStage::CoverEnd => return advance_census(Census::Running, Census::Complete),
            CoverStage::CoverVerify => return Err(Errno::INVAL),
            CoverStage::CoverQuery | CoverStage::CoverRange => {}
        }
        let gfid = step.gfid.ok_or(Errno::INVAL)?;
        let (inode, fd) = match self.file(gfid) {
            Err(Errno::ISDIR) => return self.cover_directory(gfid, step),
            Err(Errno::NOENT | Errno::INVAL) => return Ok(COVERED),
            file => file?,
        };
        let end = || match inode.sums.lock().covered() {
            None => 0,
            Some((len, Extent::Prefix)) => len,
            Some((_, Extent::Whole)) => COVERED,
        };
        if step.stage() == CoverStage::CoverRange {
            let _changing = inode.changing.lock();
            if end() != COVERED {
                self.cover_range(File::new(&inode, &fd), end(), step)?;
            }
        }
        Ok(end())
    }

    fn cover_directory(&self, gfid: Gfid, step: &Cover) -> Result<u64, Errno> {
        let inode = self.cached_inode(gfid)?;
        let is_covered = || inode.state().names.is_some();
        if step.stage() == CoverStage::CoverRange && !is_covered() {
            self.adopt_names(gfid, Some(step.sum))?;
        }
        Ok(if is_covered() { COVERED } else { 0 })
    }

    /// Computes and durably stores the checksum of the root directory's entry names, if the brick
    /// is new and the root has no checksum yet.
    pub(super) fn cover_new_root(&self) -> Result<(), Errno> {
        if self.is_fully_covered() && self.cached_inode(Gfid::ROOT)?.state().names.is_none() {
            self.adopt_names(Gfid::ROOT, None)?;
            self.sync_total(Gfid::ROOT)?;
        }
        Ok(())
    }

    /// Computes and stores the checksums of `file` for the byte range in `step`, a scrub request.
    /// `covered` is the offset up to which the file already has checksums. Does nothing if the
    /// file's size or data differ from what the scrub compared between the replicas.
    fn cover_range(&self, file: File<'_>, covered: u64, step: &Cover) -> Result<(), Errno> {
        let end = step.offset.saturating_add(step.len);
        let is_valid = step.len <= STEP_BYTES_MAX
            && step.offset.is_multiple_of(BLOCK_BYTES)
            && (end == step.size
                || (SMALL_BYTES_MAX + 1..step.size).contains(&end)
                    && end.is_multiple_of(BLOCK_BYTES));
        if !is_valid || (step.size <= SMALL_BYTES_MAX && (step.offset, end) != (0, step.size)) {
            return Err(Errno::INVAL);
        }
        let is_adjacent = step.hole_offset <= covered && (covered < end || end == step.size);
        if !is_adjacent
            || file.size_on_disk()? != step.size
            || file.losses().ranges()?.overlaps(&(0..end))
        {
            return Ok(());
        }
        let mut bytes = Vec::new();
        read_into(file.fd, step.offset, step.len as usize, &mut bytes)?;
        if xxh3_64(&bytes) != step.sum {
            return Ok(());
        }
        if step.size <= SMALL_BYTES_MAX {
            self.change_sums(file.inode, |it| *it = BlockSums::of_small_file(&bytes));
            return Ok(());
        }
        // No dirty span would put these sums in doubt after a crash, so they must be durable before
        // the digest claims them.
        let first = covered / BLOCK_BYTES;
        let sums = (step.offset / BLOCK_BYTES..).zip(sums_of(&bytes));
        let sums = BTreeMap::from_iter(sums.filter(|it| it.0 >= first));
        if self.write_back_sums(file.gfid(), &mut file.inode.sums.lock())? {
            // The file has lost the sums that it had.
            self.change_sums(file.inode, |_| ());
            return self.write_back_attributes(file.inode, &mut file.inode.state());
        }
        self.retry_with_ballast(BallastUse::UserData, || {
            let arrays = &self.digests.arrays;
            let private = self.private.as_fd();
            let update = Update {
                truncate_to: Some(first),
                cleared: &[],
                sums: &sums,
            };
            arrays.update(private, file.gfid(), &update)?;
            arrays.sync(private, file.gfid())
        })?;
        let extent = if end == step.size {
            Extent::Whole
        } else {
            Extent::Prefix
        };
        self.change_sums(file.inode, |it| it.extend(end, extent));
        Ok(())
    }
}
