//! `.mortar/digest/log/GFID`: a log of the block checksums (*sums*) of scattered writes. Each would
//! otherwise rewrite a page of the file's checksum array.
//!
//! While a file has a log, every change of its array is appended there, and stays in memory until
//! enough others share its page. Replaying an entry that the array already has is harmless. So the
//! log is only shortened when most of it is obsolete, after a sync of the array.

use std::ffi::CString;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use mortar_common::Gfid;
use mortar_sys::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::Sums;
use crate::brick::digests::sums::Sum;
use crate::brick::durable::{self, OPEN};
use crate::brick::read::read_into;

const PAGE_SUMS: u64 = 1_024;
/// A page of a checksum file is written once this many of its checksums wait in the log.
const MERGED_SUMS_MIN: usize = 10;
/// A write-back of checksums begins a log if it would write more pages than this, with on average
/// fewer than [`MERGED_SUMS_MIN`] checksums each.
const SPARSE_PAGES_MAX: usize = 4;
/// Number of obsolete records that a log may have beyond the number of its live ones, before it is
/// shortened.
const SLACK_RECORDS: u64 = 4_096;
const RECORD_BYTES: usize = 24;
const READ_RECORDS: u64 = 2_048;

/// One logged change of a file's block checksums.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Record {
    Set(u64, Sum),
    /// The earlier records of these blocks are void.
    Forget(Range<u64>),
}

impl Record {
    /// Appends the record's stored form to `into`: the first block index, the end of a range or
    /// else 0, the checksum, and the CRC-32 of these. All are little-endian.
    fn encode(&self, into: &mut Vec<u8>) {
        let start = into.len();
        let (first, end, sum) = match self {
            Record::Set(index, sum) => (*index, 0, *sum),
            Record::Forget(blocks) => (blocks.start, blocks.end, 0),
        };
        into.extend([first, end].into_iter().flat_map(u64::to_le_bytes));
        into.extend(sum.to_le_bytes());
        into.extend(crc32fast::hash(&into[start..]).to_le_bytes());
    }

    fn decode(bytes: &[u8; RECORD_BYTES]) -> Option<Self> {
        let (content, crc) = bytes.split_last_chunk()?;
        let (first, rest) = content.split_first_chunk()?;
        let (end, sum) = rest.split_first_chunk()?;
        let first = u64::from_le_bytes(*first);
        let end = u64::from_le_bytes(*end);
        match end {
            _ if crc32fast::hash(content) != u32::from_le_bytes(*crc) => None,
            0 => Some(Record::Set(first, Sum::from_le_bytes(*sum.first_chunk()?))),
            _ => (first < end).then_some(Record::Forget(first..end)),
        }
    }

    fn apply_to(&self, sums: &mut Sums) {
        match self {
            Record::Set(index, sum) => _ = sums.insert(*index, *sum),
            Record::Forget(blocks) => sums.extract_if(blocks.clone(), |_, _| true).for_each(drop),
        }
    }
}

fn encode_all(records: impl Iterator<Item = Record>) -> Vec<u8> {
    let mut bytes = Vec::new();
    records.for_each(|it| it.encode(&mut bytes));
    bytes
}

/// Returns the pages of a checksum file that hold the block checksums `sums`, as ranges of block
/// indexes.
fn pages_of(sums: &Sums) -> Vec<Range<u64>> {
    let mut pages = Vec::from_iter(sums.keys().map(|it| it / PAGE_SUMS));
    pages.dedup();
    Vec::from_iter(pages.iter().map(|it| it * PAGE_SUMS..(it + 1) * PAGE_SUMS))
}

/// Returns whether the block checksums `sums` are so scattered that appending them to the checksum
/// log is cheaper than rewriting their pages in the checksum file.
pub(super) fn are_scattered(sums: &Sums) -> bool {
    let pages = pages_of(sums).len();
    pages > SPARSE_PAGES_MAX && sums.len() < pages * MERGED_SUMS_MIN
}

pub(super) fn name_of(gfid: Gfid) -> Result<CString, Errno> {
    CString::new(gfid.to_string()).map_err(|_| Errno::INVAL)
}

/// The log of checksum updates for one file. Its changes must not run concurrently.
#[derive(Default)]
pub(super) struct Log {
    /// The logged checksums that the checksum file may lack.
    waiting: Mutex<Sums>,
    /// The number of records on the disk.
    records: Mutex<u64>,
    /// Whether some records were torn or unreadable when the log was loaded.
    pub has_gaps: bool,
}

impl Log {
    /// Reads the checksum log of `gfid` in `directory`. Skips the records that are torn or
    /// unreadable.
    pub fn load(directory: &OwnedFd, gfid: Gfid) -> Result<Self, Errno> {
        let file = rustix::fs::openat(directory, name_of(gfid)?, OPEN, Mode::empty())?;
        let len = rustix::fs::fstat(&file)?.st_size.cast_unsigned();
        let records = len.div_ceil(RECORD_BYTES as u64);
        let mut waiting = Sums::new();
        let mut bytes = Vec::new();
        let piece_bytes = READ_RECORDS as usize * RECORD_BYTES;
        let mut intact = 0;
        for offset in (0..len).step_by(piece_bytes) {
            bytes.clear();
            match read_into(&file, offset, piece_bytes, &mut bytes) {
                Ok(()) | Err(Errno::IO) => {}
                Err(error) => return Err(error),
            }
            let decoded = bytes.as_chunks().0.iter().filter_map(Record::decode);
            intact += decoded.map(|it| it.apply_to(&mut waiting)).count() as u64;
        }
        Ok(Log {
            waiting: Mutex::new(waiting),
            records: Mutex::new(records),
            has_gaps: intact < records && !mortar_sys::is_planted("ignore-gaps-in-log"),
        })
    }

    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }

    pub fn sums_in(&self, blocks: Range<u64>) -> Vec<(u64, Sum)> {
        Vec::from_iter(self.waiting.lock().range(blocks).map(|it| (*it.0, *it.1)))
    }

    pub fn next_from(&self, first: u64) -> Option<u64> {
        self.waiting.lock().range(first..).next().map(|it| *it.0)
    }

    /// Appends `records` to the log of `gfid` in `directory`, without a sync.
    pub fn append(
        &self,
        (directory, gfid): (&OwnedFd, Gfid),
        records: impl Iterator<Item = Record> + Clone,
    ) -> Result<(), Errno> {
        let flags = OPEN | OFlags::WRONLY | OFlags::CREATE;
        let mode = Mode::from_raw_mode(0o600);
        let file = rustix::fs::openat(directory, name_of(gfid)?, flags, mode)?;
        let bytes = encode_all(records.clone());
        let first = *self.records.lock();
        // A part of a failed append may be on the disk, so the next one must follow it.
        *self.records.lock() += (bytes.len() / RECORD_BYTES) as u64;
        durable::write_all(&file, first * RECORD_BYTES as u64, &bytes)?;
        let mut waiting = self.waiting.lock();
        records.for_each(|it| it.apply_to(&mut waiting));
        Ok(())
    }

    /// Returns the logged block checksums that should now be merged into the checksum file.
    /// Considers only the pages of that file which hold one of the new checksums `written`, and
    /// selects a page if at least `MERGED_SUMS_MIN` of its checksums are waiting in the log.
    pub fn due_with(&self, written: &Sums) -> Sums {
        let waiting = self.waiting.lock();
        let pages = pages_of(written).into_iter().map(|it| waiting.range(it));
        let due = pages.filter(|it| it.clone().nth(MERGED_SUMS_MIN - 1).is_some());
        due.flatten().map(|it| (*it.0, *it.1)).collect()
    }

    /// Returns up to `count` block checksums that are in this log but not yet merged into the
    /// checksum file, lowest block index first.
    pub fn first(&self, count: usize) -> Sums {
        let waiting = self.waiting.lock();
        waiting
            .iter()
            .take(count)
            .map(|it| (*it.0, *it.1))
            .collect()
    }

    /// Records that `sums` have been written to the checksum file, so that they no longer wait in
    /// the log.
    pub fn mark_merged(&self, sums: &Sums) {
        let mut waiting = self.waiting.lock();
        sums.keys().for_each(|it| _ = waiting.remove(it));
    }

    pub fn is_mostly_obsolete(&self) -> bool {
        let live = self.len() as u64;
        *self.records.lock() > 2 * live + SLACK_RECORDS
    }

    /// Compacts the checksum log of `gfid` in `directory`: durably rewrites it with only the
    /// checksums that are not yet merged into the checksum file. The merged ones must already be
    /// durable.
    pub fn rewrite(&self, (directory, gfid): (&OwnedFd, Gfid)) -> Result<(), Errno> {
        let bytes = encode_all(
            self.waiting
                .lock()
                .iter()
                .map(|it| Record::Set(*it.0, *it.1)),
        );
        let temporary = CString::new(format!("{gfid}.new")).map_err(|_| Errno::INVAL)?;
        durable::replace_file(directory.as_fd(), &name_of(gfid)?, &temporary, &bytes).inspect_err(
            |_| _ = rustix::fs::unlinkat(directory, &*temporary, rustix::fs::AtFlags::empty()),
        )?;
        *self.records.lock() = (bytes.len() / RECORD_BYTES) as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_does_not_change() {
        let bytes = encode_all([Record::Set(1, 2), Record::Forget(3..4)].into_iter());
        let words = bytes.as_chunks().0.iter().map(|it| u32::from_le_bytes(*it));
        assert_eq!(
            Vec::from_iter(words),
            [1, 0, 0, 0, 2, 0xc0bb_6840, 3, 0, 4, 0, 0, 0xa37a_ed38]
        );
        assert_eq!(Record::decode(&[0; RECORD_BYTES]), None);
    }

    proptest::proptest! {
        #[test]
        fn a_record_decodes_only_if_it_is_intact(first: u64, end: u64, sum: Sum, bit in 0..8 * RECORD_BYTES) {
            let record = if first < end { Record::Forget(first..end) } else { Record::Set(first, sum) };
            let mut bytes = *encode_all([record.clone()].into_iter()).first_chunk().unwrap();
            assert_eq!(Record::decode(&bytes), Some(record));
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Record::decode(&bytes), None);
        }
    }
}
