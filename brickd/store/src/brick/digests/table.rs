//! The block checksums (*sums*) of one cached file, and their write-back.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::AsFd;

use mortar_common::Gfid;
use rustix::io::Errno;

use super::File;
use super::arrays::Update;
use super::sums::{Condition, Digest, SMALL_BYTES_MAX, Sum, blocks_of, crc_of, sums_of};
use crate::brick::ballast::BallastUse;
use crate::brick::durable;
use crate::brick::inode_cache::{CachedInode, Dirty};
use crate::brick::open_brick::{OpenBrick, is_exhausted};
use crate::steps::BLOCK_BYTES;

/// Maximum number of unwritten block checksums of one file; with more, it is written back at once.
/// The periodic syncs bound the total of all files.
const PENDING_SUMS_MAX: usize = 65_536;
/// Maximum number of unwritten cleared ranges of one file; with more, it is written back at once.
const CLEARED_MAX: usize = 64;
/// Number of block checksums that a search reads at a time.
const SEARCHED_SUMS: u64 = 1_024;

/// The checksums of a file, which may be newer than on disk.
#[derive(Default)]
pub(in crate::brick) struct BlockSums {
    table: Table,
    /// The number of bytes that have checksums.
    len: u64,
    /// The size to which the file is being truncated.
    shrinks_to: Option<u64>,
    /// Whether a checksum file may exist on disk.
    may_have_array: bool,
}

#[derive(Default)]
enum Table {
    /// The file has no checksums.
    #[default]
    Absent,
    /// A small file that has not been read yet, or that does not match its stored checksum.
    Unloaded(SmallDigest),
    Inline(Vec<Sum>),
    Array(Extent, Unwritten),
}

/// The one checksum that is stored for a whole small file, with its size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SmallDigest {
    pub size: u64,
    pub crc: u32,
    pub condition: Condition,
}

/// Whether all of a file has checksums, or only its beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Extent {
    Whole,
    Prefix,
}

/// The changes that a checksum file still lacks. They apply in the order of the fields.
struct Unwritten {
    /// The entries from this index on count as zeros.
    stored: u64,
    tail: Tail,
    cleared: Vec<Range<u64>>,
    sums: BTreeMap<u64, Sum>,
}

/// What a checksum file has beyond its valid entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tail {
    Nothing,
    /// There may be old entries, because a crash may have undone a truncation.
    Unknown,
    /// The file's size has changed, so the tail must go.
    Obsolete,
}

impl Unwritten {
    fn over(stored: u64, tail: Tail) -> Self {
        Unwritten {
            stored,
            tail,
            cleared: Vec::new(),
            sums: BTreeMap::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.tail != Tail::Obsolete && self.cleared.is_empty() && self.sums.is_empty()
    }
}

/// The result of looking up a file's block checksums: it has none, they have yet to be computed, or
/// they were found.
pub(super) enum Lookup {
    Absent,
    Unloaded(SmallDigest),
    Found(Expected),
}

/// The checksums that consecutive blocks of a file must have.
pub(super) struct Expected {
    pub first: u64,
    pub sums: Vec<Sum>,
    /// The number of bytes in the file that have checksums.
    pub len: u64,
    pub extent: Extent,
}

impl Expected {
    pub fn blocks(&self) -> Range<u64> {
        self.first..self.first + self.sums.len() as u64
    }

    /// Returns whether a block checksum of 0 proves that the block contains only zeros. That holds
    /// only for a small file. A large file keeps its checksums in a separate file, where 0 may also
    /// result from a lost write.
    pub fn vouches_for_zeros(&self) -> bool {
        self.extent == Extent::Whole && self.len <= SMALL_BYTES_MAX
    }
}

impl BlockSums {
    pub(super) fn of_small_file(content: &[u8]) -> Self {
        BlockSums {
            table: Table::Inline(sums_of(content).collect()),
            len: content.len() as u64,
            ..BlockSums::default()
        }
    }

    pub(super) fn of_digest(digest: Option<Digest>, is_in_doubt: bool) -> Self {
        let array = |extent, len: u64| {
            let unwritten = Unwritten::over(len.div_ceil(BLOCK_BYTES), Tail::Unknown);
            (Table::Array(extent, unwritten), len)
        };
        let (table, len) = match digest {
            None | Some(Digest::Directory { .. }) => (Table::Absent, 0),
            Some(Digest::Small { size: 0, .. }) => (Table::Inline(Vec::new()), 0),
            Some(Digest::Small {
                size,
                crc,
                condition,
            }) => {
                let digest = SmallDigest {
                    size,
                    crc,
                    condition,
                };
                (Table::Unloaded(digest), size)
            }
            Some(Digest::Large { size }) => array(Extent::Whole, size),
            Some(Digest::Prefix { len }) => array(Extent::Prefix, len),
        };
        BlockSums {
            table,
            len,
            shrinks_to: None,
            may_have_array: is_in_doubt || digest.is_some_and(Digest::has_array),
        }
    }

    pub fn digest(&self) -> Option<Digest> {
        let small = |crc, condition| Digest::Small {
            size: self.len,
            crc,
            condition,
        };
        Some(match (&self.table, self.shrinks_to) {
            (Table::Absent, _) => return None,
            (_, Some(size)) => Digest::of_size(size),
            (Table::Unloaded(digest), None) => small(digest.crc, digest.condition),
            (Table::Inline(sums), None) => small(crc_of(self.len, sums), Condition::Unknown),
            (Table::Array(Extent::Whole, _), None) => Digest::Large { size: self.len },
            (Table::Array(Extent::Prefix, _), None) => Digest::Prefix { len: self.len },
        })
    }

    /// Returns how many bytes of the file have checksums, and whether that is all of it. Returns
    /// `None` if it has no checksums.
    pub(super) fn covered(&self) -> Option<(u64, Extent)> {
        match self.table {
            Table::Absent => None,
            Table::Unloaded(_) | Table::Inline(_) => Some((self.len, Extent::Whole)),
            Table::Array(extent, _) => Some((self.len, extent)),
        }
    }

    /// Returns the file size that is recorded with the file's checksums, even if `size_on_disk`
    /// differs. Returns `size_on_disk` if no size is recorded.
    pub fn size(&self, size_on_disk: u64) -> u64 {
        match self.covered() {
            None => size_on_disk,
            Some((len, Extent::Whole)) => len,
            Some((len, Extent::Prefix)) => len.max(size_on_disk),
        }
    }

    pub(super) fn unloaded(&self) -> Option<SmallDigest> {
        match self.table {
            Table::Unloaded(digest) => Some(digest),
            Table::Absent | Table::Inline(_) | Table::Array(..) => None,
        }
    }

    /// Returns whether this is a small file that is known not to match its checksum.
    pub fn is_damaged(&self) -> bool {
        self.unloaded()
            .is_some_and(|it| it.condition == Condition::Damaged)
    }

    pub fn may_have_array(&self) -> bool {
        self.may_have_array
    }

    /// Caches `sums` as the block checksums of a small file. Does nothing if the file's whole-file
    /// checksum is no longer `digest`, because the file has changed.
    pub(super) fn load(&mut self, digest: SmallDigest, sums: Vec<Sum>) {
        if self.unloaded() == Some(digest) {
            self.table = Table::Inline(sums);
        }
    }

    pub(super) fn mark_damaged(&mut self) {
        if let Table::Unloaded(digest) = &mut self.table {
            digest.condition = Condition::Damaged;
        }
    }

    pub(super) fn remove(&mut self) {
        (self.table, self.len) = (Table::Absent, 0);
    }

    pub(super) fn set_shrinking(&mut self, size: Option<u64>) {
        self.shrinks_to = size;
    }

    /// Sets the checksum of the block `index`. Does nothing if that block lies beyond the
    /// checksummed part of the file.
    pub(super) fn set(&mut self, index: u64, sum: Sum) {
        match &mut self.table {
            _ if index >= self.len.div_ceil(BLOCK_BYTES) => {}
            Table::Absent | Table::Unloaded(_) => {}
            Table::Inline(sums) => sums[index as usize] = sum,
            Table::Array(_, unwritten) => _ = unwritten.sums.insert(index, sum),
        }
    }

    /// Sets the checksums of `blocks` to 0, the value of a hole.
    pub(super) fn clear(&mut self, blocks: Range<u64>) {
        let blocks = blocks.start..blocks.end.min(self.len.div_ceil(BLOCK_BYTES));
        match &mut self.table {
            Table::Array(_, unwritten) if blocks.end > blocks.start + SEARCHED_SUMS => {
                unwritten.sums.retain(|it, _| !blocks.contains(it));
                unwritten.cleared.push(blocks);
            }
            _ => blocks.for_each(|it| self.set(it, 0)),
        }
    }

    /// Resizes the block checksums to cover a whole file of `size` bytes; added blocks count as
    /// holes. If the file shrinks to `SMALL_BYTES_MAX` or less, so that its checksums are no longer
    /// stored in a separate file, `kept` must hold the checksums of its remaining blocks.
    pub(super) fn resize(&mut self, size: u64, kept: Vec<Sum>) {
        let blocks = size.div_ceil(BLOCK_BYTES);
        let inline = |mut sums: Vec<Sum>| {
            sums.resize(blocks as usize, 0);
            Table::Inline(sums)
        };
        self.table = match std::mem::take(&mut self.table) {
            Table::Absent => return,
            Table::Inline(sums) if size <= SMALL_BYTES_MAX => inline(sums),
            Table::Unloaded(_) | Table::Array(..) if size <= SMALL_BYTES_MAX => inline(kept),
            Table::Unloaded(_) => Table::Array(Extent::Whole, Unwritten::over(0, Tail::Obsolete)),
            Table::Inline(sums) => {
                let mut unwritten = Unwritten::over(0, Tail::Obsolete);
                unwritten.sums.extend((0..).zip(sums));
                Table::Array(Extent::Whole, unwritten)
            }
            Table::Array(_, mut unwritten) => {
                if unwritten.tail == Tail::Unknown || blocks < unwritten.stored {
                    unwritten.tail = Tail::Obsolete;
                }
                if size < self.len {
                    unwritten.stored = unwritten.stored.min(blocks);
                    unwritten.sums.split_off(&blocks);
                }
                Table::Array(Extent::Whole, unwritten)
            }
        };
        self.len = size;
    }

    /// Records that the first `len` bytes of a large file have checksums. `extent` says whether
    /// that is the whole file. The checksums must already be durable in the checksum file.
    pub(super) fn extend(&mut self, len: u64, extent: Extent) {
        let unwritten = Unwritten::over(len.div_ceil(BLOCK_BYTES), Tail::Unknown);
        (self.table, self.len) = (Table::Array(extent, unwritten), len);
        self.may_have_array = true;
    }

    /// Returns whether the checksum file on disk must be updated or removed.
    pub fn needs_write_back(&self) -> bool {
        match &self.table {
            Table::Array(_, unwritten) => !unwritten.is_empty(),
            Table::Absent | Table::Unloaded(_) | Table::Inline(_) => self.may_have_array,
        }
    }

    pub(super) fn is_over_limit(&self) -> bool {
        matches!(&self.table, Table::Array(_, it)
            if it.sums.len() > PENDING_SUMS_MAX || it.cleared.len() > CLEARED_MAX)
    }
}

/// Whether a search looks for a block checksum of 0, as a hole has, or for any other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Zero,
    Nonzero,
}

impl OpenBrick {
    /// Returns the expected checksums for the block indexes `blocks` of the file `inode`, clipped
    /// to the part of the file that has checksums. Checksums that the disk cannot read are returned
    /// as 0.
    pub(super) fn look_up(&self, inode: &CachedInode, blocks: Range<u64>) -> Result<Lookup, Errno> {
        let sums = inode.sums.lock();
        let count = sums.len.div_ceil(BLOCK_BYTES);
        let blocks = blocks.start.min(count)..blocks.end.min(count);
        let first = blocks.start;
        let len = sums.len;
        let found = |sums, extent| {
            Ok(Lookup::Found(Expected {
                first,
                sums,
                len,
                extent,
            }))
        };
        let (extent, unwritten) = match &sums.table {
            Table::Absent => return Ok(Lookup::Absent),
            Table::Unloaded(digest) => return Ok(Lookup::Unloaded(*digest)),
            Table::Inline(all) => {
                let some = all[first as usize..blocks.end as usize].to_vec();
                return found(some, Extent::Whole);
            }
            Table::Array(extent, unwritten) => (*extent, unwritten),
        };
        let mut wanted = vec![0; (blocks.end - first) as usize];
        let newer = Vec::from_iter(
            unwritten
                .sums
                .range(blocks.clone())
                .map(|(at, it)| (*at, *it)),
        );
        let stored = blocks.end.min(unwritten.stored).saturating_sub(first) as usize;
        let cleared = unwritten.cleared.clone();
        drop(sums);
        if stored > 0
            && newer.len() < wanted.len()
            && let Some(array) = self.digests.arrays.open(self.private.as_fd(), inode.gfid)?
        {
            match array.read(first, &mut wanted[..stored]) {
                Ok(()) | Err(Errno::IO) => {}
                Err(error) => return Err(error),
            }
        }
        for range in cleared {
            (range.start.max(first)..range.end.min(blocks.end))
                .for_each(|it| wanted[(it - first) as usize] = 0);
        }
        for (index, sum) in newer {
            wanted[(index - first) as usize] = sum;
        }
        found(wanted, extent)
    }

    /// Returns the first block index in `blocks` whose checksum is zero (a hole) or nonzero (data),
    /// as selected by `wanted`, or `None` if there is none. All blocks of a small file that does
    /// not match its checksum count as data.
    pub(super) fn find_sum(
        &self,
        inode: &CachedInode,
        mut blocks: Range<u64>,
        wanted: Wanted,
    ) -> Result<Option<u64>, Errno> {
        while !blocks.is_empty() {
            let end = blocks.end.min(blocks.start + SEARCHED_SUMS);
            let expected = match self.look_up(inode, blocks.start..end)? {
                Lookup::Absent => return Ok(None),
                Lookup::Unloaded(digest) => {
                    let is_inside = blocks_of(&(0..digest.size)).contains(&blocks.start);
                    return Ok((is_inside && wanted == Wanted::Nonzero).then_some(blocks.start));
                }
                Lookup::Found(expected) => expected,
            };
            let is_wanted = |sum: &Sum| (*sum == 0) == (wanted == Wanted::Zero);
            if let Some(at) = expected.sums.iter().position(is_wanted) {
                return Ok(Some(blocks.start + at as u64));
            }
            blocks.end = blocks.end.min(expected.len.div_ceil(BLOCK_BYTES));
            blocks.start = match wanted {
                Wanted::Nonzero if end < blocks.end => self.next_stored_sum(inode, end)?,
                Wanted::Nonzero | Wanted::Zero => end,
            };
        }
        Ok(None)
    }

    /// Returns the index of the first block of the file `inode`, at or after `first`, whose
    /// checksum may be nonzero (0 denotes a hole). Returns `u64::MAX` if there is none.
    fn next_stored_sum(&self, inode: &CachedInode, first: u64) -> Result<u64, Errno> {
        let newer = match &inode.sums.lock().table {
            Table::Array(_, it) => it.sums.range(first..).next().map(|it| *it.0),
            Table::Absent | Table::Unloaded(_) | Table::Inline(_) => Some(first),
        };
        let array = self.digests.arrays.open(self.private.as_fd(), inode.gfid)?;
        let stored = array.map(|it| it.next_stored(first)).transpose()?.flatten();
        Ok(newer.into_iter().chain(stored).min().unwrap_or(u64::MAX))
    }

    /// Applies `change` to the block checksums of `inode`, and queues them for write-back.
    pub(super) fn change_sums(&self, inode: &CachedInode, change: impl FnOnce(&mut BlockSums)) {
        self.update(inode, |state| {
            change(&mut inode.sums.lock());
            state.mark_dirty(Dirty::Attributes);
        });
    }

    /// Writes `sums` back to the checksum file of `gfid`, without a sync. If the disk rejects the
    /// write, discards the file's checksums so that they do not block every later sync of the
    /// brick. Returns `true` if they were discarded. The caller must then store the attributes before the
    /// next call removes the checksum file. Otherwise a crash would leave every block without its checksum.
    pub(in crate::brick) fn write_back_sums(
        &self,
        gfid: Gfid,
        sums: &mut BlockSums,
    ) -> Result<bool, Errno> {
        if !sums.needs_write_back() {
            return Ok(false);
        }
        if let Table::Array(_, unwritten) = &mut sums.table {
            sums.may_have_array = true;
            let write = || self.write_array(gfid, unwritten);
            match self.retry_with_ballast(BallastUse::UserData, write) {
                Ok(()) => return Ok(false),
                Err(error) if is_exhausted(error) => return Err(error),
                Err(error) => {
                    tracing::warn!(brick = %self.path.display(), %gfid, %error,
                        "cannot store the checksums of a file: it is not verified until the next \
                         scrub");
                    sums.remove();
                    self.note_uncovered();
                    if mortar_sys::is_planted("remove-sums-before-digest") {
                        self.digests.arrays.remove(self.private.as_fd(), gfid)?;
                    }
                    return Ok(true);
                }
            }
        }
        self.digests.arrays.remove(self.private.as_fd(), gfid)?;
        sums.may_have_array = false;
        Ok(false)
    }

    fn write_array(&self, gfid: Gfid, unwritten: &mut Unwritten) -> Result<(), Errno> {
        let update = Update {
            truncate_to: (unwritten.tail == Tail::Obsolete).then_some(unwritten.stored),
            cleared: &unwritten.cleared,
            sums: &unwritten.sums,
        };
        self.digests
            .arrays
            .update(self.private.as_fd(), gfid, &update)?;
        let tail = match unwritten.tail {
            Tail::Nothing | Tail::Obsolete => Tail::Nothing,
            Tail::Unknown => Tail::Unknown,
        };
        let end = unwritten.sums.last_key_value().map_or(0, |it| it.0 + 1);
        *unwritten = Unwritten::over(unwritten.stored.max(end), tail);
        Ok(())
    }

    /// Makes the data and the checksums of `file` durable.
    pub(super) fn sync_sums(&self, file: File<'_>) -> Result<(), Errno> {
        self.write_back(file.inode)?;
        self.digests
            .arrays
            .sync(self.private.as_fd(), file.gfid())?;
        durable::sync_file(file.fd.as_fd())
    }
}
