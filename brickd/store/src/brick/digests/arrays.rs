//! `.mortar/digest/BUCKET/GFID`: the *array* of a large file's block checksums (*sums*), 4 bytes
//! each, little-endian. The array is sparse, and a missing entry or array counts as zeros.

mod log;
mod logged;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::CString;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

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
/// Maximum number of checksum files (arrays) that stay open.
const OPEN_MAX: usize = 16;
/// Block checksums that are at most this many entries, one page, apart are stored with one write.
const GAP_SUMS_MAX: u64 = 1_024;
/// Maximum number of block checksums in one write.
const WRITE_SUMS_MAX: u64 = 65_536;

/// The checksum files (arrays) of a brick's large files, with a cache of open descriptors, the most
/// recently used last.
#[derive(Default)]
pub(in crate::brick) struct Arrays {
    open: Mutex<Vec<(Gfid, Arc<OwnedFd>)>>,
    logs: logged::Logs,
    /// Whether another replica is out of sync. See [`super::Redundancy`].
    pub is_degraded: AtomicBool,
}

/// The open checksum file of one large file, with the log of updates that it may still lack.
pub(super) struct Array {
    fd: Arc<OwnedFd>,
    log: Option<Arc<log::Log>>,
}

/// Block checksums, by block index.
pub(super) type Sums = BTreeMap<u64, Sum>;

/// Changes of a checksum file. They apply in the order of the fields.
pub(super) struct Update<'a> {
    pub truncate_to: Option<u64>,
    pub cleared: &'a [Range<u64>],
    pub sums: &'a Sums,
}

fn path_below(name: &[u8]) -> Result<CString, Errno> {
    CString::new([DIRECTORY, b"/", name].concat()).map_err(|_| Errno::INVAL)
}

fn path_of(gfid: Gfid) -> Result<CString, Errno> {
    path_below(HandleName::of(gfid).c_str().to_bytes())
}

fn create_bucket(private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
    create_directory(private, HandleName::of(gfid).bucket())
}

fn create_directory(private: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    for path in [path_below(b"")?, path_below(name)?] {
        match rustix::fs::mkdirat(private, &*path, Mode::from_raw_mode(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Arrays {
    /// Opens the checksum file of `gfid`, or returns `None` if it has none. `private` is the
    /// brick's `.mortar`.
    pub(super) fn open(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<Option<Array>, Errno> {
        match self.open_with(private, gfid, OFlags::empty()) {
            Err(Errno::NOENT) if self.logs.of(private, gfid)?.is_none() => Ok(None),
            // Only damage leaves a log without its array.
            Err(Errno::NOENT) => self.create(private, gfid).map(Some),
            opened => opened.map(Some),
        }
    }

    /// Opens the checksum file of `gfid` without writing to the disk, which may be read-only.
    /// Returns `None` if there is no such file. `private` is the brick's `.mortar`.
    pub(super) fn open_read_only(
        private: BorrowedFd<'_>,
        gfid: Gfid,
    ) -> Result<Option<Array>, Errno> {
        match rustix::fs::openat(private, &*path_of(gfid)?, OPEN, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => Ok(Some(Array {
                fd: Arc::new(opened?),
                log: logged::load_one(private, gfid)?.map(Arc::new),
            })),
        }
    }

    /// Applies `update` to the checksum file of `gfid`, without a sync.
    pub(super) fn update(
        &self,
        private: BorrowedFd<'_>,
        gfid: Gfid,
        update: &Update<'_>,
    ) -> Result<(), Errno> {
        let array = match update.sums.is_empty() {
            true => self.open(private, gfid)?,
            false => Some(self.create(private, gfid)?),
        };
        array.map_or(Ok(()), |it| self.store((private, gfid), &it, update))
    }

    /// Returns whether the log of checksum updates for `gfid` has lost records, so that some
    /// checksums may be older than their blocks.
    pub(super) fn has_gaps(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<bool, Errno> {
        Ok(self.logs.of(private, gfid)?.is_some_and(|it| it.has_gaps))
    }

    /// Makes the stored block checksums of `gfid` durable.
    pub(super) fn sync(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
        self.logs.sync(private, gfid)?;
        self.open(private, gfid)?.map_or(Ok(()), |it| it.sync())
    }

    fn create(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<Array, Errno> {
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
        let log = self.logs.of(private, gfid)?;
        let mut open = self.open.lock();
        let fd = match open.iter().rposition(|it| it.0 == gfid) {
            Some(at) => open.remove(at).1,
            None => {
                let flags = flags | OPEN | OFlags::RDWR;
                let mode = Mode::from_raw_mode(0o600);
                let fd = rustix::fs::openat(private, &*path_of(gfid)?, flags, mode)?;
                Arc::new(fd)
            }
        };
        if open.len() == OPEN_MAX {
            open.remove(0);
        }
        open.push((gfid, Arc::clone(&fd)));
        Ok(Array { fd, log })
    }

    /// Removes the checksum file of `gfid` and its log. A missing one is not an error.
    pub fn remove(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
        self.logs.remove(private, gfid)?;
        let mut open = self.open.lock();
        open.retain(|it| it.0 != gfid);
        match rustix::fs::unlinkat(private, &*path_of(gfid)?, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        }
    }

    /// Moves the checksum file of the gfid `from`, if any, to the gfid `to`. If `to` already has a
    /// checksum file, keeps that file and removes the file of `from`.
    pub fn rename(&self, private: BorrowedFd<'_>, from: Gfid, to: Gfid) -> Result<(), Errno> {
        if from == to || self.open(private, from)?.is_none() {
            return Ok(());
        }
        match self.open_with(private, to, OFlags::empty()) {
            Ok(_) => return self.remove(private, from),
            // Crash recovery repeats the call until the array has moved too.
            Err(Errno::NOENT) => self.logs.rename(private, from, to)?,
            Err(error) => return Err(error),
        }
        if HandleName::of(from).bucket() != HandleName::of(to).bucket() {
            create_bucket(private, to)?;
        }
        self.open.lock().retain(|it| it.0 != from);
        let old = path_of(from)?;
        let new = path_of(to)?;
        match rustix::fs::renameat_with(private, &*old, private, &*new, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => self.remove(private, from),
            renamed => renamed,
        }
    }

    pub fn close_all(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        drop(open);
    }
}

impl Array {
    /// Reads block checksums from the index `first` on. The elements of `into` that lie beyond the
    /// stored ones stay as they are.
    pub fn read(&self, first: u64, into: &mut [Sum]) -> Result<(), Errno> {
        // In the other order, a concurrent merge could hide a sum.
        let blocks = first..first + into.len() as u64;
        let logged = self.log.as_ref().map(|it| it.sums_in(blocks));
        let read = self.read_merged(first, into);
        for (index, sum) in logged.into_iter().flatten() {
            into[(index - first) as usize] = sum;
        }
        read
    }

    fn read_merged(&self, first: u64, into: &mut [Sum]) -> Result<(), Errno> {
        let mut bytes = Vec::new();
        read_into(&self.fd, first * SUM_BYTES, size_of_val(into), &mut bytes)?;
        for (sum, stored) in into.iter_mut().zip(bytes.as_chunks().0) {
            *sum = Sum::from_le_bytes(*stored);
        }
        Ok(())
    }

    /// Returns the first block index from `first` on that may have a stored checksum, or `None` if
    /// only holes follow.
    pub fn next_stored(&self, first: u64) -> Result<Option<u64>, Errno> {
        let logged = self.log.as_ref().and_then(|it| it.next_from(first));
        match rustix::fs::seek(&self.fd, SeekFrom::Data(first * SUM_BYTES)) {
            Ok(offset) => Ok(Some(logged.unwrap_or(u64::MAX).min(offset / SUM_BYTES))),
            Err(Errno::NXIO) => Ok(logged),
            Err(error) => Err(error),
        }
    }

    /// Updates the checksum file: applies the truncation and the cleared ranges of `update`, then
    /// writes the block checksums `sums`. `update.sums` is ignored.
    fn apply(&self, update: &Update<'_>, sums: &Sums) -> Result<(), Errno> {
        if let Some(len) = update.truncate_to {
            rustix::fs::ftruncate(&self.fd, len * SUM_BYTES)?;
        }
        for blocks in update.cleared {
            let len = (blocks.end - blocks.start) * SUM_BYTES;
            punch(&self.fd, blocks.start * SUM_BYTES, len)?;
        }
        self.write(sums)
    }

    fn write(&self, sums: &Sums) -> Result<(), Errno> {
        let mut indexes = sums.keys().copied().peekable();
        while let Some(first) = indexes.next() {
            let mut last = first;
            let mut count = 1;
            while let Some(next) =
                indexes.next_if(|it| it - last <= GAP_SUMS_MAX && it - first < WRITE_SUMS_MAX)
            {
                (last, count) = (next, count + 1);
            }
            let mut run = vec![0; (last - first + 1) as usize];
            if count < run.len() {
                self.read_merged(first, &mut run)?;
            }
            for (index, sum) in sums.range(first..=last) {
                run[(index - first) as usize] = *sum;
            }
            let bytes = Vec::from_iter(run.into_iter().flat_map(Sum::to_le_bytes));
            durable::write_all(&self.fd, first * SUM_BYTES, &bytes)?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Errno> {
        durable::sync_file(self.fd.as_fd())
    }
}
