//! Tracks the byte ranges of a file whose data this replica has lost. Reads of them return EIO
//! until they are overwritten.
//!
//! A range is lost when the source of a heal or range copy cannot read it, when a change partially
//! overwrites an unreadable block, when a block does not match its checksum and cannot be repaired, or
//! when the replicas differ and none is known to be correct.
//! Other replicas may still have the data; the primary repairs it like any bad block.
//!
//! The xattr `trusted.mortar.lost` holds the start and end of each range, in ascending order. Each
//! is a varint: its distance from the one before. A zero byte is appended if the length would be a
//! multiple of 16, because such a value holds plain little-endian 64-bit numbers.
//!
//! A range is recorded durably before its data is modified, and
//! cleared only after the new data is durable, so a crash never turns it into zeros.

use std::ffi::CStr;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use mortar_common::Gfid;
use prost::encoding::{decode_varint, encode_varint};
use rustix::io::Errno;

use super::durable;
use super::inode_cache::CachedInode;
use super::xattr::{self, XattrTarget};

pub(super) const XATTR: &CStr = c"trusted.mortar.lost";
/// Maximum size of the xattr, about 160 ranges. It fits beside the largest user xattrs in the one
/// block that ext4 has for all. Beyond this the two closest ranges are merged.
const BYTES_MAX: usize = 720;
/// The number of ranges that fit even if the disk's blocks are small.
const RANGES_RESERVED: usize = 8;

const NOT_LOADED: u64 = 0;
const INTACT: u64 = 1;

/// Caches whether a file has lost ranges. Above [`INTACT`], it is incremented for every new loss.
#[derive(Default)]
pub(super) struct LossCounter(AtomicU64);

impl LossCounter {
    pub fn of_new_file() -> Self {
        LossCounter(AtomicU64::new(INTACT))
    }
}

/// Sorted, non-adjacent byte ranges.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct LostRanges(pub Vec<Range<u64>>);

impl LostRanges {
    pub fn decode(mut bytes: &[u8]) -> Self {
        if bytes.len().is_multiple_of(16) {
            return Self::decode_plain(bytes);
        }
        let mut offset = 0u64;
        let mut next = || {
            offset = offset.saturating_add(decode_varint(&mut bytes).ok()?);
            Some(offset)
        };
        LostRanges(std::iter::from_fn(|| Some(next()?..next()?)).collect())
    }

    fn decode_plain(bytes: &[u8]) -> Self {
        let (numbers, _) = bytes.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        let range =
            |[start, end]: &[[u8; 8]; 2]| u64::from_le_bytes(*start)..u64::from_le_bytes(*end);
        LostRanges(pairs.iter().map(range).collect())
    }

    fn encode(&self) -> Vec<u8> {
        let (mut bytes, mut previous) = (Vec::new(), 0);
        for offset in self.0.iter().flat_map(|range| [range.start, range.end]) {
            encode_varint(offset.saturating_sub(previous), &mut bytes);
            previous = previous.max(offset);
        }
        if bytes.len().is_multiple_of(16) {
            bytes.push(0);
        }
        bytes
    }

    /// Returns the first byte range with lost (unreadable) data that overlaps `range`.
    pub fn first_in(&self, range: &Range<u64>) -> Option<&Range<u64>> {
        let overlaps = |lost: &&Range<u64>| lost.start.max(range.start) < lost.end.min(range.end);
        self.0.iter().find(overlaps)
    }

    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.first_in(range).is_some()
    }

    fn insert(&mut self, range: Range<u64>) {
        self.0.push(range);
        self.0.sort_unstable_by_key(|range| range.start);
        self.0.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        self.merge_to_fit();
    }

    fn remove(&mut self, range: &Range<u64>) {
        let around = |lost: &Range<u64>| {
            [
                lost.start..lost.end.min(range.start),
                lost.start.max(range.end)..lost.end,
            ]
        };
        let rest = self.0.iter().flat_map(around);
        self.0 = rest.filter(|rest| !rest.is_empty()).collect();
        self.merge_to_fit();
    }

    fn merge_to_fit(&mut self) {
        while self.encode().len() > BYTES_MAX {
            self.merge_down_to(self.0.len() - 1);
        }
    }

    fn merge_down_to(&mut self, count: usize) {
        let gap =
            |ranges: &[Range<u64>], at: usize| ranges[at].start.saturating_sub(ranges[at - 1].end);
        while self.0.len() > count
            && let Some(at) = (1..self.0.len()).min_by_key(|at| gap(&self.0, *at))
        {
            self.0[at - 1].end = self.0.remove(at).end;
        }
    }
}

/// Accessor for the lost ranges of one open file.
#[derive(Clone, Copy)]
pub(super) struct FileLosses<'a> {
    gfid: Gfid,
    counter: &'a AtomicU64,
    fd: &'a OwnedFd,
}

impl<'a> FileLosses<'a> {
    pub fn of(inode: &'a CachedInode, fd: &'a OwnedFd) -> Self {
        FileLosses {
            gfid: inode.gfid,
            counter: &inode.losses.0,
            fd,
        }
    }

    pub fn ranges(self) -> Result<LostRanges, Errno> {
        if self.counter.load(Ordering::SeqCst) == INTACT {
            return Ok(LostRanges::default());
        }
        let (ranges, counter) = match xattr::get_all(XattrTarget::Fd(self.fd.as_fd()), XATTR) {
            Ok(bytes) => (LostRanges::decode(&bytes), INTACT + 1),
            Err(Errno::NODATA) => (LostRanges::default(), INTACT),
            Err(error) => return Err(error),
        };
        self.counter.fetch_max(counter, Ordering::SeqCst);
        Ok(ranges)
    }

    /// Runs `read`, a read of `range`. Fails with EIO if part of the range is recorded as lost, or
    /// if a loss is recorded during the read.
    pub fn checked_read<T>(
        self,
        range: Range<u64>,
        read: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        if self.counter.load(Ordering::SeqCst) == NOT_LOADED {
            self.ranges()?;
        }
        let before = self.counter.load(Ordering::SeqCst);
        if self.ranges()?.first_in(&range).is_some() {
            return Err(Errno::IO);
        }
        let read = read()?;
        match self.counter.load(Ordering::SeqCst) == before {
            true => Ok(read),
            false => Err(Errno::IO),
        }
    }

    /// Durably records `range` as lost, so that reads of it fail. The data on disk is not modified.
    pub fn record(self, range: Range<u64>) -> Result<(), Errno> {
        self.record_all(vec![range])
    }

    /// Durably records the byte ranges `lost`, in ascending order, so that reads of them fail with
    /// EIO. The data on disk is not modified.
    pub fn record_all(self, lost: Vec<Range<u64>>) -> Result<(), Errno> {
        let (Some(first), Some(last)) = (lost.first(), lost.last()) else {
            return Ok(());
        };
        let range = first.start..last.end;
        tracing::warn!(gfid = %self.gfid, ?range, "data lost on this replica: reads of the range fail with EIO until it is repaired or \
             overwritten");
        let mut ranges = self.ranges()?;
        lost.into_iter().for_each(|it| ranges.insert(it));
        self.store(ranges)?;
        self.counter.fetch_add(1, Ordering::SeqCst);
        durable::sync_file(self.fd.as_fd())
    }

    /// Removes `range` from the file's record of lost data, after the range was overwritten or
    /// truncated. Does nothing if no part of it was lost. Otherwise syncs the new data first, so
    /// that a crash cannot expose the old content as valid, and then syncs the record.
    pub fn clear(self, range: Range<u64>) -> Result<(), Errno> {
        self.clear_all(&[range])
    }

    /// Removes the overwritten or truncated ranges `regained` from the file's record of lost data.
    /// Does nothing if none was lost. Otherwise syncs the new data first, so that a crash cannot
    /// expose the old content as valid, and then syncs the record.
    pub fn clear_all(self, regained: &[Range<u64>]) -> Result<(), Errno> {
        let mut ranges = self.ranges()?;
        if !regained.iter().any(|it| ranges.overlaps(it)) {
            return Ok(());
        }
        regained.iter().for_each(|it| ranges.remove(it));
        durable::sync_file(self.fd.as_fd())?;
        self.store(ranges)?;
        // A later fdatasync would not cover the xattr.
        durable::sync_file(self.fd.as_fd())
    }

    /// Writes `ranges` to the file's xattr of lost data, or removes the xattr if there are none.
    /// Does not sync. Merges ranges if the disk has too little space for them all.
    fn store(self, mut ranges: LostRanges) -> Result<(), Errno> {
        let of = XattrTarget::Fd(self.fd.as_fd());
        if ranges.0.is_empty() {
            return xattr::remove(of, XATTR);
        }
        loop {
            match xattr::set(of, XATTR, &ranges.encode()) {
                Err(Errno::NOSPC) if ranges.0.len() > RANGES_RESERVED => {
                    ranges.merge_down_to(ranges.0.len() - 1);
                }
                stored => return stored,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_behave_like_a_set_of_bytes(
            steps in prop::collection::vec((any::<bool>(), 0..100u64, 1..20u64), 0..40),
        ) {
            let (mut ranges, mut model) = (LostRanges::default(), [false; 120]);
            for (is_lost, start, len) in steps {
                match is_lost {
                    true => ranges.insert(start..start + len),
                    false => ranges.remove(&(start..start + len)),
                }
                model[start as usize..][..len as usize].fill(is_lost);
            }
            let ranges = LostRanges::decode(&ranges.encode());
            for (at, is_lost) in (0..).zip(model) {
                prop_assert_eq!(ranges.first_in(&(at..at + 1)).is_some(), is_lost);
            }
        }
    }

    #[test]
    fn merging_at_the_range_limit_keeps_every_lost_byte() {
        let mut ranges = LostRanges::default();
        let starts = (0..BYTES_MAX as u64).map(|at| at * 10);
        starts.clone().for_each(|at| ranges.insert(at..at + 1));
        assert!((BYTES_MAX - 8..=BYTES_MAX).contains(&ranges.encode().len()));
        for at in starts {
            assert!(ranges.first_in(&(at..at + 1)).is_some(), "{at}");
        }
    }
}
