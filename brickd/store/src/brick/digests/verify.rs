//! Reads and seeks that are verified against the block checksums.

use std::ops::Range;

use bytes::Bytes;
use mortar_sys::is_planted;
use rustix::io::Errno;

use super::File;
use super::sums::{blocks_of, bytes_of, crc_of, sums_of};
use super::table::{Extent, Lookup, SmallDigest, Wanted};
use crate::brick::open_brick::OpenBrick;
use crate::brick::read::read_into;
use crate::steps::BLOCK_BYTES;

/// Where a read gets its bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::brick) enum Source {
    PageCache,
    /// The disk itself, so that a bad block nearby cannot fail the read. Such a read must stay
    /// within one block.
    Disk,
}

impl OpenBrick {
    /// Appends the bytes in `range` of `file` to `into`, up to the end of the file, and verifies
    /// their checksums. Repairs them first if necessary, and fails with EIO if that is impossible.
    pub(in crate::brick) fn read_verified(
        &self,
        file: File<'_>,
        range: Range<u64>,
        source: Source,
        into: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        match self.try_read(file, range.clone(), source, into) {
            Err(Errno::IO) if file.inode.sums.lock().covered().is_some() => {}
            outcome => return outcome,
        }
        let _changing = (!is_planted("recheck-during-a-write")).then(|| file.inode.changing.lock());
        match self.repair(file, range.clone()) {
            Err(error) if crate::brick::open_brick::is_exhausted(error) => Err(error),
            Err(Errno::NOENT) => Err(Errno::NOENT),
            // The next attempt tells whether these bytes are affected.
            Ok(()) | Err(_) => self.try_read(file, range, source, into),
        }
    }

    /// Appends the bytes in `range` of `file` to `into`, and verifies their checksums without
    /// repairing anything. A mismatch, which a concurrent change can also cause, fails with EIO and
    /// appends nothing.
    pub(super) fn try_read(
        &self,
        file: File<'_>,
        range: Range<u64>,
        source: Source,
        into: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let kept = into.len();
        let read = || self.read_and_compare(file, range.clone(), source, into);
        let outcome = file.losses().checked_read(range.clone(), read);
        outcome.inspect_err(|_| into.truncate(kept))
    }

    fn read_and_compare(
        &self,
        file: File<'_>,
        range: Range<u64>,
        source: Source,
        into: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let expected = match self.look_up(file.inode, blocks_of(&range))? {
            Lookup::Absent => return self.read_plain(file, range, source, into),
            Lookup::Unloaded(digest) => {
                let content = self.read_small_file(file, digest)?.ok_or(Errno::IO)?;
                let clip = |offset: u64| offset.min(digest.size) as usize;
                into.extend_from_slice(&content[clip(range.start)..clip(range.end)]);
                return Ok(());
            }
            Lookup::Found(expected) => expected,
        };
        let kept = into.len();
        let covered = bytes_of(&expected.blocks(), expected.len);
        if range.start < covered.end {
            self.read_plain(file, covered.clone(), source, into)?;
            if ((into.len() - kept) as u64) < covered.end - covered.start {
                return Err(Errno::IO);
            }
            let sums = sums_of(&into[kept..]).zip(&expected.sums);
            for (index, _) in expected.blocks().zip(sums).filter(|(_, it)| it.0 != *it.1) {
                // A block that is lost in part has no sum.
                let block = bytes_of(&(index..index + 1), expected.len);
                if !file.losses().ranges()?.overlaps(&block) && !is_planted("return-unverified") {
                    return Err(Errno::IO);
                }
            }
            into.truncate(kept + (range.end.min(covered.end) - covered.start) as usize);
            into.drain(kept..kept + (range.start - covered.start) as usize);
        }
        match expected.extent {
            Extent::Prefix if range.end > expected.len => {
                self.read_plain(file, range.start.max(expected.len)..range.end, source, into)
            }
            Extent::Prefix | Extent::Whole => Ok(()),
        }
    }

    fn read_plain(
        &self,
        file: File<'_>,
        range: Range<u64>,
        source: Source,
        into: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let len = range.end.saturating_sub(range.start) as usize;
        if source == Source::PageCache {
            return read_into(file.fd, range.start, len, into);
        }
        let skipped = range.start % BLOCK_BYTES;
        let block = self.read_direct(file.gfid(), range.start - skipped)?;
        into.extend(block.into_iter().skip(skipped as usize).take(len));
        Ok(())
    }

    /// Reads a whole small file, and caches its block checksums. Returns `None` if the content does
    /// not match `digest`, or is marked as damaged.
    fn read_small_file(
        &self,
        file: File<'_>,
        digest: SmallDigest,
    ) -> Result<Option<Vec<u8>>, Errno> {
        let mut content = Vec::new();
        read_into(file.fd, 0, digest.size as usize, &mut content)?;
        let sums = Vec::from_iter(sums_of(&content));
        let is_intact = content.len() as u64 == digest.size
            && crc_of(digest.size, &sums) == digest.crc
            && digest.condition == super::sums::Condition::Unknown;
        if is_intact {
            file.inode.sums.lock().load(digest, sums);
        }
        Ok(is_intact.then_some(content))
    }

    /// Computes and caches the block checksums of a small file, unless they are already cached. If
    /// the file is damaged, succeeds without caching any.
    pub(super) fn try_load(&self, file: File<'_>) -> Result<(), Errno> {
        let unloaded = file.inode.sums.lock().unloaded();
        match unloaded.map(|it| self.read_small_file(file, it)) {
            None | Some(Ok(_) | Err(Errno::IO)) => Ok(()),
            Some(Err(error)) => Err(error),
        }
    }

    /// Returns each of `blocks` as it is on the disk, unverified, or `None` if the disk cannot read
    /// it. If the file is shorter than `size`, the rest reads as zeros.
    pub(super) fn own_blocks(
        &self,
        file: File<'_>,
        blocks: Range<u64>,
        size: u64,
    ) -> Result<Vec<Option<Bytes>>, Errno> {
        let read = |blocks: &Range<u64>, source| {
            let range = bytes_of(blocks, size);
            let mut bytes = Vec::new();
            match self.read_plain(file, range.clone(), source, &mut bytes) {
                Ok(()) => bytes.resize((range.end - range.start) as usize, 0),
                Err(Errno::IO) => return Ok(None),
                Err(error) => return Err(error),
            }
            Ok(Some(Bytes::from(bytes)))
        };
        let Some(all) = read(&blocks, Source::PageCache)? else {
            return blocks.map(|it| read(&(it..it + 1), Source::Disk)).collect();
        };
        let chunks = all.chunks(BLOCK_BYTES as usize);
        Ok(chunks.map(|it| Some(all.slice_ref(it))).collect())
    }

    /// Checks `hole`, a byte range that is a hole on disk, against the checksums of `file`. Returns
    /// the first offset at which the checksums expect data, or `None` if the hole is genuine.
    pub(in crate::brick) fn first_false_hole(
        &self,
        file: File<'_>,
        hole: Range<u64>,
    ) -> Result<Option<u64>, Errno> {
        if hole.is_empty() || is_planted("trust-holes") {
            return Ok(None);
        }
        self.try_load(file)?;
        let first = self.find_sum(file.inode, blocks_of(&hole), Wanted::Nonzero)?;
        Ok(first.map(|it| (it * BLOCK_BYTES).max(hole.start)))
    }

    /// Returns where the data of `file` at `offset` ends according to its checksums: at the next
    /// all-zero block, or at the end of the checksummed part. The result is at least `offset`.
    pub(in crate::brick) fn end_of_summed_data(
        &self,
        file: File<'_>,
        offset: u64,
    ) -> Result<u64, Errno> {
        let Some((len, _)) = file.inode.sums.lock().covered() else {
            return Ok(offset);
        };
        if offset >= len {
            return Ok(offset);
        }
        self.try_load(file)?;
        let first = self.find_sum(file.inode, blocks_of(&(offset..len)), Wanted::Zero)?;
        Ok(first.map_or(len, |it| (it * BLOCK_BYTES).max(offset)))
    }
}
