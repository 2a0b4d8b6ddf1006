//! Keeps the block checksums (*sums*) and the lost ranges of a file in step with the changes of its
//! data.
//!
//! A block that a change covers only in part is verified first. Otherwise damaged bytes would get a
//! valid sum.

use std::ops::Range;

use rustix::io::Errno;

use super::File;
use super::sums::{BLOCK, SMALL_BYTES_MAX, Sum, ZEROS, blocks_of, bytes_of, pieces, sum_of};
use super::table::{Extent, Lookup, Wanted};
use super::verify::Source;
use crate::brick::inode_cache::Dirty;
use crate::brick::open_brick::{OpenBrick, is_full};
use crate::steps::BLOCK_BYTES;

/// Number of blocks that are read at a time to hash them.
const HASHED_BLOCKS: u64 = 256;

/// A change of a file's data.
pub(in crate::brick) enum Edit<'a> {
    /// Writes bytes at an offset.
    Write(u64, &'a [u8]),
    /// Writes a range that was hashed while it was read from another file.
    Copy(NewBlocks),
    /// Zeroes a range, and extends the file to `size_min`.
    Zero {
        range: Range<u64>,
        size_min: u64,
    },
    Resize(u64),
}

/// The new content of a file range: the checksums of its whole blocks, and its bytes before and
/// after them.
pub(in crate::brick) struct NewBlocks {
    range: Range<u64>,
    head: Vec<u8>,
    sums: Vec<Sum>,
    tail: Vec<u8>,
}

impl NewBlocks {
    fn at(offset: u64) -> Self {
        NewBlocks {
            range: offset..offset,
            head: Vec::new(),
            sums: Vec::new(),
            tail: Vec::new(),
        }
    }

    fn push(&mut self, mut bytes: &[u8]) {
        let missing = self
            .first_whole()
            .saturating_mul(BLOCK_BYTES)
            .saturating_sub(self.range.end);
        self.range.end = self.range.end.saturating_add(bytes.len() as u64);
        let head;
        (head, bytes) = bytes.split_at(bytes.len().min(missing as usize));
        self.head.extend_from_slice(head);
        while !bytes.is_empty() {
            let part;
            (part, bytes) = bytes.split_at(bytes.len().min(BLOCK - self.tail.len()));
            if part.len() == BLOCK {
                self.sums.push(sum_of(part));
                continue;
            }
            self.tail.extend_from_slice(part);
            if self.tail.len() == BLOCK {
                self.sums.push(sum_of(&std::mem::take(&mut self.tail)));
            }
        }
    }

    fn first_whole(&self) -> u64 {
        self.range.start.div_ceil(BLOCK_BYTES)
    }
}

/// The effect of an [`Edit`] on a file's block checksums.
struct Patch {
    /// The byte range whose checksums are replaced.
    range: Range<u64>,
    /// The checksums of the whole blocks in `range`; `None` for zeros.
    whole: Option<Vec<Sum>>,
    /// The indexes of the blocks that `range` covers in part, with their new checksums.
    edges: Vec<(u64, Sum)>,
    /// The new size, if the checksums then cover a whole file whose size may have changed.
    size: Option<u64>,
    /// The checksums of the remaining blocks, if a large file becomes small.
    kept: Vec<Sum>,
}

impl Patch {
    fn whole_blocks(&self) -> Range<u64> {
        self.range.start.div_ceil(BLOCK_BYTES)..self.range.end / BLOCK_BYTES
    }

    fn new_sum(&self, index: u64) -> Sum {
        let edge = self.edges.iter().find(|it| it.0 == index).map(|it| it.1);
        let at = index.wrapping_sub(self.whole_blocks().start) as usize;
        edge.or_else(|| self.whole.as_ref()?.get(at).copied())
            .unwrap_or(0)
    }
}

impl Edit<'_> {
    /// Returns the byte range of the file whose data this modification replaces.
    fn range(&self) -> Range<u64> {
        match self {
            Edit::Write(offset, bytes) => *offset..offset.saturating_add(bytes.len() as u64),
            Edit::Copy(blocks) => blocks.range.clone(),
            Edit::Zero { range, .. } => range.clone(),
            Edit::Resize(size) => *size..u64::MAX,
        }
    }

    fn new_size(&self, old_size: u64) -> u64 {
        match self {
            Edit::Write(..) | Edit::Copy(_) if self.range().is_empty() => old_size,
            Edit::Write(..) | Edit::Copy(_) => old_size.max(self.range().end),
            Edit::Zero { size_min, .. } => old_size.max(*size_min),
            Edit::Resize(size) => *size,
        }
    }
}

impl OpenBrick {
    /// Runs `change`, which applies the modification `edit` to the data of `file` on disk. Updates
    /// the file's checksums and its record of lost (unreadable) byte ranges to match. `number` is
    /// the file's new data version, or 0.
    pub(in crate::brick) fn edit(
        &self,
        file: File<'_>,
        edit: Edit<'_>,
        number: u64,
        change: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let _changing = file.inode.changing.lock();
        let range = edit.range();
        let Some(patch) = self.prepare(file, edit)? else {
            change()?;
            return file.losses().clear(range);
        };
        if let Err(error) = self
            .announce_shrinking(file, &patch)
            .and_then(|()| change())
        {
            self.change_sums(file.inode, |it| it.set_shrinking(None));
            if is_full(error) || error == Errno::IO {
                self.hash_partial_change(file, &patch)?;
            }
            return Err(error);
        }
        let cleared = file.losses().clear(range);
        let lost = file.losses().ranges().unwrap_or_default();
        let is_over_limit = self.update(file.inode, |state| {
            let mut sums = file.inode.sums.lock();
            sums.set_shrinking(None);
            if let Some(size) = patch.size {
                sums.resize(size, patch.kept.clone());
            }
            match &patch.whole {
                Some(whole) => patch
                    .whole_blocks()
                    .zip(whole)
                    .for_each(|(at, sum)| sums.set(at, *sum)),
                None => sums.clear(patch.whole_blocks()),
            }
            for (index, sum) in &patch.edges {
                let is_lost = lost.overlaps(&bytes_of(&(*index..index + 1), u64::MAX));
                sums.set(*index, if is_lost { 0 } else { *sum });
            }
            // A stored size is never newer than its counter, which says whether a power loss may
            // undo it.
            state.data_counter = state.data_counter.max(number);
            state.mark_dirty(Dirty::Attributes);
            sums.is_over_limit()
        });
        if is_over_limit {
            // A failure leaves the inode dirty.
            let _ = self.write_back(file.inode);
        }
        cleared
    }

    /// Computes how the data modification `edit` will change the checksums of `file`. Returns
    /// `None` if the file has no checksums, or if they are dropped now because checksumming is
    /// disabled.
    fn prepare(&self, file: File<'_>, edit: Edit<'_>) -> Result<Option<Patch>, Errno> {
        let Some((len, extent)) = file.inode.sums.lock().covered() else {
            return Ok(None);
        };
        let new_len = edit.new_size(len);
        if new_len > 0 || extent == Extent::Prefix {
            self.load_for_change(file)?;
        }
        if !self.digests.are_kept() {
            self.restore_size(file)?;
            self.change_sums(file.inode, |it| it.remove());
            self.note_uncovered();
            // After a crash, the stored size would undo a truncation.
            if !mortar_sys::is_planted("keep-digest-while-disabled") {
                self.write_back_attributes(file.inode, &mut file.inode.state())?;
            }
            return Ok(None);
        }
        let is_resize = matches!(edit, Edit::Resize(_));
        let size = match extent {
            Extent::Whole => (is_resize || new_len != len).then_some(new_len),
            Extent::Prefix => (is_resize && new_len <= len).then_some(new_len),
        };
        let mut range = edit.range();
        let blocks = match edit {
            Edit::Write(offset, bytes) => {
                let mut blocks = NewBlocks::at(offset);
                blocks.push(bytes);
                Some(blocks)
            }
            Edit::Copy(blocks) => Some(blocks),
            // Beyond its end, a file has only zeros.
            Edit::Zero { .. } | Edit::Resize(_) if range.start >= len => {
                range = 0..0;
                None
            }
            Edit::Zero { .. } | Edit::Resize(_) => {
                if range.end >= len {
                    range.end = len.next_multiple_of(BLOCK_BYTES);
                }
                None
            }
        };
        let mut edges = Vec::new();
        let touched = blocks_of(&range);
        for index in [touched.start, touched.end.saturating_sub(1)] {
            let block = bytes_of(&(index..index + 1), u64::MAX);
            let part = range.start.max(block.start)..range.end.min(block.end);
            let is_covered = extent == Extent::Whole || block.start < len;
            if part.is_empty()
                || part == block
                || !is_covered
                || edges.iter().any(|it: &(u64, Sum)| it.0 == index)
            {
                continue;
            }
            let bytes = match &blocks {
                Some(it) if part.start > block.start => &it.head[..],
                Some(it) => &it.tail[..],
                None => &ZEROS[..(part.end - part.start) as usize],
            };
            edges.push((
                index,
                self.sum_after_partial_write(file, len, part.start, bytes)?,
            ));
        }
        let kept = match size.filter(|it| *it <= SMALL_BYTES_MAX && len > SMALL_BYTES_MAX) {
            Some(size) => self.loaded_sums(file, blocks_of(&(0..size)))?,
            None => Vec::new(),
        };
        Ok(Some(Patch {
            range,
            whole: blocks.map(|it| it.sums),
            edges,
            size,
            kept,
        }))
    }

    fn loaded_sums(&self, file: File<'_>, blocks: Range<u64>) -> Result<Vec<Sum>, Errno> {
        Ok(match self.look_up(file.inode, blocks)? {
            Lookup::Found(expected) => expected.sums,
            Lookup::Absent | Lookup::Unloaded(_) => Vec::new(),
        })
    }

    /// Computes the block checksums of a small file before it changes, and repairs the file if
    /// needed. If that fails, the whole file is recorded as lost.
    fn load_for_change(&self, file: File<'_>) -> Result<(), Errno> {
        self.try_load(file)?;
        if file.inode.sums.lock().unloaded().is_none() {
            return Ok(());
        }
        self.repair(file, 0..0)?;
        let Some(digest) = file.inode.sums.lock().unloaded() else {
            return Ok(());
        };
        file.losses().record(0..digest.size)?;
        self.queue_repair(file.gfid());
        let zeros = vec![0; digest.size.div_ceil(BLOCK_BYTES) as usize];
        self.change_sums(file.inode, |it| it.load(digest, zeros));
        self.sync_sums(file)
    }

    /// Returns the checksum that a block has once `bytes` are written at `offset`, in a file of
    /// `size` bytes.
    fn sum_after_partial_write(
        &self,
        file: File<'_>,
        size: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Sum, Errno> {
        let index = offset / BLOCK_BYTES;
        let at = (offset % BLOCK_BYTES) as usize;
        let old = bytes_of(&(index..index + 1), size);
        let mut block = Vec::with_capacity(BLOCK);
        let mut old_sum = 0;
        if old.is_empty() || at == 0 && offset + bytes.len() as u64 >= old.end {
            // No old byte stays.
        } else if offset >= old.end
            && !self.is_in_doubt(file.gfid())
            && !file.losses().ranges()?.overlaps(&old)
        {
            // An append needs no read: damage in the old bytes mismatches as before.
            old_sum = self.loaded_sums(file, index..index + 1)?.pop().unwrap_or(0);
        } else {
            self.read_kept_bytes(file, old, size, &mut block)?;
        }
        block.resize(BLOCK, 0);
        block[at..at + bytes.len()].copy_from_slice(bytes);
        Ok(old_sum ^ sum_of(&block))
    }

    /// Appends to `into` the old content of `block`, a block of `file` that a write covers only in
    /// part. Repairs the block first if needed. If the repair fails, the block stays recorded as
    /// lost and its checksum is cleared, so that an offline replica's data from before the write
    /// cannot match that checksum later.
    fn read_kept_bytes(
        &self,
        file: File<'_>,
        block: Range<u64>,
        size: u64,
        into: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        match self.try_read(file, block.clone(), Source::PageCache, into) {
            Err(Errno::IO) if !mortar_sys::is_planted("hash-unverified-edges") => {
                self.repair(file, block.clone())?
            }
            Err(Errno::IO) => {}
            outcome => return outcome,
        }
        let own = self.own_blocks(file, blocks_of(&block), size)?.pop();
        into.extend_from_slice(&own.flatten().ok_or(Errno::IO)?);
        match file.losses().ranges()?.overlaps(&block) {
            true => self.forget_sums(file, &block),
            false => Ok(()),
        }
    }

    /// Durably clears the checksums of the blocks that `range` touches.
    fn forget_sums(&self, file: File<'_>, range: &Range<u64>) -> Result<(), Errno> {
        if self
            .find_sum(file.inode, blocks_of(range), Wanted::Nonzero)?
            .is_none()
        {
            return Ok(());
        }
        self.change_sums(file.inode, |it| it.clear(blocks_of(range)));
        self.sync_sums(file)
    }

    /// Durably records the byte `range` of `file` as lost, so that reads of it fail with EIO. Used
    /// when the range's new content is unknown. The data on disk is not modified.
    pub(in crate::brick) fn lose(&self, file: File<'_>, range: Range<u64>) -> Result<(), Errno> {
        let _changing = file.inode.changing.lock();
        self.load_for_change(file)?;
        // In the other order, a crash would leave a sum that makes the old bytes valid again.
        if !mortar_sys::is_planted("keep-sum-of-lost-block") {
            self.forget_sums(file, &range)?;
        }
        file.losses().record(range)
    }

    /// Stores the new size with the checksums of `file` before the file is truncated. Does nothing
    /// unless `patch`, the planned checksum update, shrinks the file. Because the size is stored
    /// first, a file shorter than its stored size indicates damage, or an append that a power loss
    /// has undone.
    fn announce_shrinking(&self, file: File<'_>, patch: &Patch) -> Result<(), Errno> {
        let len = file.inode.sums.lock().covered().map_or(0, |it| it.0);
        let Some(size) = patch.size.filter(|it| *it < len) else {
            return Ok(());
        };
        if mortar_sys::is_planted("truncate-before-digest") {
            return Ok(());
        }
        self.change_sums(file.inode, |it| it.set_shrinking(Some(size)));
        self.write_back_attributes(file.inode, &mut file.inode.state())
    }

    /// Updates the checksums of the blocks of `file` that a change wrote before it failed. `patch`
    /// is the checksum update that was planned for the whole change.
    fn hash_partial_change(&self, file: File<'_>, patch: &Patch) -> Result<(), Errno> {
        let len = file.inode.sums.lock().covered().map_or(0, |it| it.0);
        let mut blocks = blocks_of(&(patch.range.start..patch.range.end.min(len)));
        let lost = file.losses().ranges()?;
        while !blocks.is_empty() {
            if patch.whole.is_none() {
                let next = self.find_sum(file.inode, blocks.clone(), Wanted::Nonzero)?;
                blocks.start = next.unwrap_or(blocks.end);
            }
            let piece = blocks.start..blocks.end.min(blocks.start + HASHED_BLOCKS);
            blocks.start = piece.end;
            let own = self.own_blocks(file, piece.clone(), len)?;
            let reached = piece.zip(own).filter_map(|(index, own)| {
                let sum = sum_of(&own?);
                let bytes = bytes_of(&(index..index + 1), len);
                // The file was cut back to its old size.
                let is_cut = bytes.end == len && patch.range.end > len && patch.range.start < len;
                ((sum == patch.new_sum(index) || is_cut) && !lost.overlaps(&bytes))
                    .then_some((index, sum))
            });
            let reached = Vec::from_iter(reached);
            self.change_sums(file.inode, |sums| {
                reached.into_iter().for_each(|(at, sum)| sums.set(at, sum))
            });
        }
        Ok(())
    }

    /// Returns the block checksums that result from copying `range` of the file `source` to
    /// `offset` in `target`. Where possible, reuses the source's checksums of whole blocks without
    /// reading the data, so that a reflink stays fast. A damaged block then fails its checksum in
    /// the copy too.
    pub(in crate::brick) fn blocks_to_copy(
        &self,
        source: File<'_>,
        range: Range<u64>,
        (target, offset): (File<'_>, u64),
    ) -> Result<NewBlocks, Errno> {
        let mut blocks = NewBlocks::at(offset);
        let mut rest = range.clone();
        if source.size_on_disk()? < range.end {
            let _changing = source.inode.changing.lock();
            self.restore_size(source)?;
        }
        let is_lost = source.losses().ranges()?.overlaps(&range);
        if target.inode.sums.lock().covered().is_none()
            && source.inode.sums.lock().covered().is_none()
            && !is_lost
        {
            blocks.range.end = offset.saturating_add(range.end - range.start);
            return Ok(blocks);
        }
        if (range.start | offset).is_multiple_of(BLOCK_BYTES)
            && !is_lost
            && !self.is_in_doubt(source.gfid())
            && target
                .inode
                .sums
                .lock()
                .covered()
                .is_some_and(|it| it.1 == Extent::Whole)
            && self.digests.are_kept()
        {
            blocks.sums =
                self.loaded_sums(source, range.start / BLOCK_BYTES..range.end / BLOCK_BYTES)?;
            let len = blocks.sums.len() as u64 * BLOCK_BYTES;
            (blocks.range.end, rest.start) = (offset.saturating_add(len), range.start + len);
        }
        let mut bytes = Vec::new();
        for piece in pieces(rest, HASHED_BLOCKS * BLOCK_BYTES) {
            bytes.clear();
            self.read_verified(source, piece.clone(), Source::PageCache, &mut bytes)?;
            if (bytes.len() as u64) < piece.end - piece.start {
                // The source file is shorter here than on the primary.
                return Err(Errno::RANGE);
            }
            blocks.push(&bytes);
        }
        Ok(blocks)
    }
}
