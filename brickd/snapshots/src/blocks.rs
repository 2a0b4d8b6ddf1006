//! The saved data blocks of a regular file, and the table in its version file that says which are
//! saved.
//!
//! A block holds the old bytes below the size in its version's header. A change beyond that size
//! needs no save, and a truncation saves what it cuts off. So a later source always has at least
//! these bytes.

use std::ops::Range;

use mortar_common::{FsError, Gfid};
use mortar_proto::data::CopyRangeStep;
use mortar_proto::data::change::Step;
pub(crate) use mortar_proto::snapshots::BLOCK_BYTES;
use xxhash_rust::xxh3::xxh3_64;

use crate::version::{PAGE_BYTES, Version, Writer};
use crate::{History, HistoryError, Reader, Result, Unchecked};

/// Maximum number of block table entries that are read or written at a time.
pub(crate) const WINDOW_BLOCKS: u64 = 1 << 16;
pub(crate) const ENTRY_BYTES: u64 = 8;

/// The state of one block in a version file's block table. It is stored as 0 (unsaved), 1 (hole), 2
/// (lost) or the checksum of the saved data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Unsaved,
    Hole,
    Lost,
    Data(u64),
}

/// The content of a block that is to be saved.
pub(crate) enum Content {
    Hole,
    Lost,
    /// The block's bytes, and the file and the offset at which they were read.
    Data(Vec<u8>, Gfid, u64),
}

impl Entry {
    /// Returns the block table entry for a block saved for a snapshot. The entry holds the checksum
    /// of `bytes`, the block's content.
    pub fn of(bytes: &[u8]) -> Entry {
        Entry::Data(xxh3_64(bytes).max(3))
    }

    fn decode(bytes: &[u8; 8]) -> Entry {
        match u64::from_le_bytes(*bytes) {
            0 => Entry::Unsaved,
            1 => Entry::Hole,
            2 => Entry::Lost,
            sum => Entry::Data(sum),
        }
    }

    fn encode(&self) -> [u8; 8] {
        u64::to_le_bytes(match *self {
            Entry::Unsaved => 0,
            Entry::Hole => 1,
            Entry::Lost => 2,
            Entry::Data(sum) => sum,
        })
    }
}

/// Returns the indexes of the blocks that overlap the byte `range` in a file of `size` bytes.
pub(crate) fn blocks_of(range: &Range<u64>, size: u64) -> Range<u64> {
    match range.start < range.end.min(size) {
        true => range.start / BLOCK_BYTES..range.end.min(size).div_ceil(BLOCK_BYTES),
        false => 0..0,
    }
}

/// Returns the byte range of the block with the index `block` in a file of `size` bytes.
pub(crate) fn bytes_of(block: u64, size: u64) -> Range<u64> {
    block * BLOCK_BYTES..size.clamp(block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES)
}

/// Returns the first [`WINDOW_BLOCKS`] of `blocks`, or all if there are fewer.
pub(crate) fn window_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start..blocks.end.clamp(blocks.start, blocks.start + WINDOW_BLOCKS)
}

impl Version {
    pub fn block_count(&self) -> u64 {
        self.object().size.div_ceil(BLOCK_BYTES)
    }

    fn entry_offset(&self, block: u64) -> u64 {
        self.records.start.next_multiple_of(ENTRY_BYTES) + block * ENTRY_BYTES
    }

    /// Returns the offset of the data of block number `block` in a version file, which holds an
    /// object's old state for a snapshot.
    pub fn data_offset(&self, block: u64) -> u64 {
        self.entry_offset(self.block_count())
            .next_multiple_of(PAGE_BYTES)
            + block * BLOCK_BYTES
    }
}

impl Unchecked {
    /// Records that the block table entry of `block` in `version` must be compared with the other
    /// replicas. The blocks of one version must be added in ascending order.
    pub(crate) fn add(&mut self, version: &Version, block: u64) {
        let entry = version.entry_offset(block)..version.entry_offset(block + 1);
        match self.ranges.iter_mut().find(|it| it.0 == version.gfid) {
            Some((_, range)) => range.end = entry.end,
            None => self.ranges.push((version.gfid, entry)),
        }
    }
}

impl Writer {
    /// Plans to mark `blocks` as unsaved in the block table. They must be in ascending order.
    pub fn mark_unsaved(&mut self, blocks: &[u64]) {
        for run in blocks.chunk_by(|one, next| one + 1 == *next) {
            let zeros = Entry::Unsaved.encode().repeat(run.len());
            self.marks.push((self.version.entry_offset(run[0]), zeros));
        }
    }
}

impl Reader<'_> {
    /// Reads the block table entries of `version` for the blocks in `window`. Blocks beyond the
    /// saved file size count as unsaved.
    pub(crate) fn entries(&self, version: &Version, window: &Range<u64>) -> Result<Vec<Entry>> {
        let [start, end] = [window.start, window.end]
            .map(|it| version.entry_offset(it.min(version.block_count())));
        let bytes = self
            .bytes(version.gfid, start..end)?
            .ok_or_else(|| version.corrupt())?;
        let mut entries = Vec::from_iter(bytes.as_chunks().0.iter().map(Entry::decode));
        entries.resize((window.end - window.start) as usize, Entry::Unsaved);
        Ok(entries)
    }

    /// Reads a saved block of `version`, and verifies it against `entry`, its entry in the block
    /// table. Returns `None` if this version has not saved the block.
    pub(crate) fn saved_block(
        &self,
        version: &Version,
        block: u64,
        entry: Entry,
    ) -> Result<Option<Content>> {
        Ok(Some(match entry {
            Entry::Unsaved => return Ok(None),
            Entry::Hole => Content::Hole,
            Entry::Lost => Content::Lost,
            Entry::Data(_) => {
                let range = bytes_of(block, version.object().size);
                let at = version.data_offset(block);
                let data = at..at + range.end - range.start;
                match self.bytes(version.gfid, data.clone())? {
                    None => Content::Lost,
                    Some(it) if Entry::of(&it) == entry => Content::Data(it, version.gfid, at),
                    Some(_) => {
                        let entry = version.entry_offset(block)..version.entry_offset(block + 1);
                        return Err(HistoryError::Mismatch(
                            version.name,
                            version.gfid,
                            vec![entry, data],
                        ));
                    }
                }
            }
        }))
    }

    /// Returns a function that tests whether a byte range of `file` is entirely a hole. It must be
    /// called with ranges in ascending order.
    pub(crate) fn holes_of(&self, file: Gfid) -> impl FnMut(&Range<u64>) -> Result<bool> {
        let mut next_data = None;
        move |range| {
            if next_data.is_none_or(|it| it < range.start) {
                next_data = Some(match self.store.seek(file, range.start, false) {
                    Err(error) if error.fs_error() == FsError::NoDevice => u64::MAX,
                    other => other?,
                });
            }
            Ok(next_data >= Some(range.end))
        }
    }
}

impl History<'_> {
    /// Plans to copy blocks from `source` into the version file (an object's saved state) of
    /// `writer`, up to `bytes_max` bytes. Returns the first block that was not examined.
    ///
    /// `entries` is that file's block table, starting at block `first`. Skips blocks that are
    /// already saved, or for which `source` returns `None`.
    pub(crate) fn copy_blocks(
        &self,
        writer: &mut Writer,
        (first, mut entries): (u64, Vec<Entry>),
        bytes_max: u64,
        mut source: impl FnMut(u64) -> Result<Option<Content>>,
    ) -> Result<u64> {
        let Writer {
            version,
            round,
            marks,
            ..
        } = writer;
        let mut copied = 0;
        let mut changed = None;
        let mut end = first;
        for (at, entry) in entries.iter_mut().enumerate() {
            if copied >= bytes_max {
                break;
            }
            let block = end;
            let range = bytes_of(end, version.object().size);
            end += 1;
            let Some(content) = (if *entry == Entry::Unsaved {
                source(block)?
            } else {
                None
            }) else {
                continue;
            };
            let len = range.end - range.start;
            let to_offset = version.data_offset(block);
            *entry = match content {
                Content::Hole => Entry::Hole,
                Content::Data(ref bytes, from, from_offset)
                    if let Some(bytes) = bytes.get(..len as usize) =>
                {
                    if (1..to_offset + len).contains(&self.context.limits.file_bytes) {
                        return Err(FsError::from_errno(libc::EFBIG).into());
                    }
                    match round.steps.last_mut() {
                        Some((Step::CopyRange(last), _))
                            if last.to_offset + last.len == to_offset =>
                        {
                            last.len += len
                        }
                        Some(_) | None => round.push(Step::CopyRange(CopyRangeStep {
                            from: Some(from),
                            from_offset,
                            to: Some(version.gfid),
                            to_offset,
                            len,
                            ..CopyRangeStep::default()
                        })),
                    }
                    copied += len;
                    Entry::of(bytes)
                }
                Content::Data(..) | Content::Lost => Entry::Lost,
            };
            changed.get_or_insert(at..at).end = at + 1;
        }
        marks.extend(changed.map(|it| {
            (
                version.entry_offset(first + it.start as u64),
                entries[it].iter().flat_map(Entry::encode).collect(),
            )
        }));
        Ok(end)
    }
}
