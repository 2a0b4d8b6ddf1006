//! The file under the registry database. It keeps its disk space, because a write that fails on a
//! full disk stops this peer's Raft node.
//!
//! redb truncates its file after large deletions and on close, and truncation frees preallocated
//! blocks. This backend therefore shrinks only the length that redb sees. When redb next opens the
//! file, it treats the excess as free pages, as it does after a crash just before a truncation.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

/// Maximum disk space preallocated at startup. Compaction usually keeps the database far smaller.
pub const PREALLOCATED_BYTES: u64 = 32 << 20;
/// Size of the writes that clear a reused range.
const ZERO_CHUNK_BYTES: usize = 64 << 10;

/// A redb storage backend that never truncates its file.
#[derive(Debug)]
pub struct PreallocatedFile {
    file: FileBackend,
    /// The length that redb sees. The file may be longer.
    len: AtomicU64,
}

impl PreallocatedFile {
    /// Preallocates disk space for `file` and wraps it. A failure to preallocate is only logged.
    pub fn new(file: File) -> Result<Self, DatabaseError> {
        if let Err(error) = preallocate(&file) {
            tracing::info!("cannot preallocate space for the registry database: {error}");
        }
        let file = FileBackend::new(file)?;
        let len = AtomicU64::new(file.len()?);
        Ok(PreallocatedFile { file, len })
    }
}

/// Preallocates [`PREALLOCATED_BYTES`] for `file`. On a nearly full disk, takes only half of the
/// space that the file could use, so that other files can still be written.
fn preallocate(file: &File) -> io::Result<()> {
    let disk = fstatvfs(file)?;
    let available = disk.f_bavail.saturating_mul(disk.f_frsize);
    let usable = available.saturating_add(file.metadata()?.blocks() * 512);
    // fallocate rejects a length of zero.
    let bytes = (usable / 2).clamp(1, PREALLOCATED_BYTES);
    Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?)
}

impl StorageBackend for PreallocatedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.len.load(Ordering::SeqCst))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let file_len = self.file.len()?;
        // redb expects a range that it adds to read as zeros.
        let reused = self.len()?..len.min(file_len);
        for offset in reused.clone().step_by(ZERO_CHUNK_BYTES) {
            let bytes = (reused.end - offset).min(ZERO_CHUNK_BYTES as u64);
            self.file.write(offset, &vec![0; bytes as usize])?;
        }
        if len > file_len {
            self.file.set_len(len)?;
        }
        self.len.store(len, Ordering::SeqCst);
        Ok(())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset.saturating_add(out.len() as u64) > self.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.file.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
