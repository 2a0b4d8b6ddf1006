//! `.mortar/digest/BUCKET/GFID`: the sums of a large file, 4 bytes each, little-endian. The array is sparse,
//! and a missing entry or array counts as zeros.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_sys::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, SeekFrom};
use rustix::io::Errno;

use super::sums::Sum;
use crate::brick::apply::punch;
use crate::brick::disk_format::HandleName;
use crate::brick::durable::{self, OPEN};
use crate::brick::read::read_into;

const DIRECTORY: &[u8] = b"digest";
const SUM_BYTES: u64 = size_of::<Sum>() as u64;
/// Maximum number of arrays that stay open.
const OPEN_MAX: usize = 16;
/// Sums that are at most a page apart are written together.
const GAP_SUMS_MAX: u64 = 1_024;
/// Maximum number of sums in one write.
const WRITE_SUMS_MAX: u64 = 65_536;

/// The arrays of a brick, with a cache of open descriptors, the most recently used last.
#[derive(Default)]
pub(in crate::brick) struct Arrays(Mutex<Vec<(Gfid, Array)>>);

/// An open array.
#[derive(Clone)]
pub(super) struct Array(Arc<OwnedFd>);

fn path_below(name: &[u8]) -> Result<CString, Errno> {
    CString::new([DIRECTORY, b"/", name].concat()).map_err(|_| Errno::INVAL)
}

fn path_of(gfid: Gfid) -> Result<CString, Errno> {
    path_below(HandleName::of(gfid).c_str().to_bytes())
}

fn create_bucket(private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
    for path in [path_below(b"")?, path_below(HandleName::of(gfid).bucket())?] {
        match rustix::fs::mkdirat(private, &*path, Mode::from_raw_mode(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Arrays {
    /// Opens the array of `gfid`, if it exists. `private` is `.mortar`.
    pub(super) fn open(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<Option<Array>, Errno> {
        match self.open_with(private, gfid, OFlags::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Like [`Arrays::open`], on a disk that may be read-only.
    pub(super) fn open_read_only(
        private: BorrowedFd<'_>,
        gfid: Gfid,
    ) -> Result<Option<Array>, Errno> {
        match rustix::fs::openat(private, &*path_of(gfid)?, OPEN, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => opened.map(|it| Some(Array(Arc::new(it)))),
        }
    }

    pub(super) fn create(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<Array, Errno> {
        match self.open_with(private, gfid, OFlags::CREATE) {
            Err(Errno::NOENT) => create_bucket(private, gfid)
                .and_then(|()| self.open_with(private, gfid, OFlags::CREATE)),
            opened => opened,
        }
    }

    fn open_with(
        &self,
        private: BorrowedFd<'_>,
        gfid: Gfid,
        flags: OFlags,
    ) -> Result<Array, Errno> {
        let mut open = self.0.lock();
        let array = match open.iter().rposition(|it| it.0 == gfid) {
            Some(at) => open.remove(at).1,
            None => {
                let (flags, mode) = (flags | OPEN | OFlags::RDWR, Mode::from_raw_mode(0o600));
                let fd = rustix::fs::openat(private, &*path_of(gfid)?, flags, mode)?;
                Array(Arc::new(fd))
            }
        };
        if open.len() == OPEN_MAX {
            open.remove(0);
        }
        open.push((gfid, array.clone()));
        Ok(array)
    }

    /// A missing array is not an error.
    pub fn remove(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
        let mut open = self.0.lock();
        open.retain(|it| it.0 != gfid);
        match rustix::fs::unlinkat(private, &*path_of(gfid)?, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        }
    }

    /// Hands the array of `from`, if any, to `to`. An array that `to` already has stays.
    pub fn rename(&self, private: BorrowedFd<'_>, from: Gfid, to: Gfid) -> Result<(), Errno> {
        if from == to || self.open(private, from)?.is_none() {
            return Ok(());
        }
        if HandleName::of(from).bucket() != HandleName::of(to).bucket() {
            create_bucket(private, to)?;
        }
        self.0.lock().retain(|it| it.0 != from);
        let (old, new) = (path_of(from)?, path_of(to)?);
        match rustix::fs::renameat_with(private, &*old, private, &*new, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => self.remove(private, from),
            renamed => renamed,
        }
    }

    pub fn close_all(&self) {
        let open = std::mem::take(&mut *self.0.lock());
        drop(open);
    }
}

impl Array {
    /// Reads the sums from the index `first` on. Those beyond the end of the array stay as they are.
    pub fn read(&self, first: u64, into: &mut [Sum]) -> Result<(), Errno> {
        let mut bytes = Vec::new();
        read_into(&self.0, first * SUM_BYTES, size_of_val(into), &mut bytes)?;
        for (sum, stored) in into.iter_mut().zip(bytes.as_chunks().0) {
            *sum = Sum::from_le_bytes(*stored);
        }
        Ok(())
    }

    /// Returns the first index from `first` on that is not in a hole.
    pub fn next_stored(&self, first: u64) -> Result<Option<u64>, Errno> {
        match rustix::fs::seek(&self.0, SeekFrom::Data(first * SUM_BYTES)) {
            Ok(offset) => Ok(Some(offset / SUM_BYTES)),
            Err(Errno::NXIO) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores `sums`, by their indexes.
    pub fn write(&self, sums: &BTreeMap<u64, Sum>) -> Result<(), Errno> {
        let mut indexes = sums.keys().copied().peekable();
        while let Some(first) = indexes.next() {
            let (mut last, mut count) = (first, 1);
            while let Some(next) =
                indexes.next_if(|it| it - last <= GAP_SUMS_MAX && it - first < WRITE_SUMS_MAX)
            {
                (last, count) = (next, count + 1);
            }
            let mut run = vec![0; (last - first + 1) as usize];
            if count < run.len() {
                self.read(first, &mut run)?;
            }
            for (index, sum) in sums.range(first..=last) {
                run[(index - first) as usize] = *sum;
            }
            let bytes = Vec::from_iter(run.into_iter().flat_map(Sum::to_le_bytes));
            durable::write_all(&self.0, first * SUM_BYTES, &bytes)?;
        }
        Ok(())
    }

    pub fn clear(&self, indexes: &Range<u64>) -> Result<(), Errno> {
        let len = (indexes.end - indexes.start) * SUM_BYTES;
        punch(&self.0, indexes.start * SUM_BYTES, len)
    }

    pub fn truncate(&self, len: u64) -> Result<(), Errno> {
        rustix::fs::ftruncate(&self.0, len * SUM_BYTES)
    }

    pub fn sync(&self) -> Result<(), Errno> {
        durable::sync_file(self.0.as_fd())
    }
}
