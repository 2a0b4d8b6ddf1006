//! Shared memory mappings of files, read-only or read-write.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::ptr::NonNull;

use rustix::io::{Errno, Result};

/// The protection of a mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read-only.
    Read,
    /// Read-write.
    Write,
}

/// A `MAP_SHARED` mapping of the start of a file. Unmapped when dropped.
#[derive(Debug)]
pub struct Mapping {
    base: NonNull<u8>,
    len: usize,
    access: Access,
}

// SAFETY: a mapping belongs to the process, not to the thread that created it.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Maps the first `len` bytes of `file`. An access beyond the file's last page raises SIGBUS,
    /// so do not map more than the file holds.
    ///
    /// # Errors
    /// The errno of mmap(2).
    pub fn new(file: &File, len: usize, access: Access) -> Result<Mapping> {
        let protection = match access {
            Access::Read => libc::PROT_READ,
            Access::Write => libc::PROT_READ | libc::PROT_WRITE,
        };
        // SAFETY: the kernel chooses the address, so no existing mapping is replaced.
        let base = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                protection,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if base == libc::MAP_FAILED {
            return Err(last_error());
        }
        let base = NonNull::new(base.cast()).ok_or(Errno::NOMEM)?;
        Ok(Mapping { base, len, access })
    }

    /// Reads `len` bytes at offset `offset` of the mapping.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn load(&self, offset: usize, len: usize) -> Vec<u8> {
        assert!(offset + len <= self.len);
        let mut bytes = vec![0u8; len];
        // SAFETY: the range is within the mapping. With concurrent stores each byte is either the
        // old or the new value, and nothing here depends on which.
        unsafe { std::ptr::copy(self.base.as_ptr().add(offset), bytes.as_mut_ptr(), len) };
        bytes
    }

    /// Returns whether the pages can be faulted in. Otherwise an access raises SIGBUS.
    pub fn is_readable(&self) -> bool {
        // SAFETY: the range is exactly this mapping.
        unsafe {
            libc::madvise(
                self.base.as_ptr().cast(),
                self.len,
                libc::MADV_POPULATE_READ,
            ) == 0
        }
    }

    /// Writes `bytes` at offset `offset` of the mapping.
    ///
    /// # Panics
    /// If the range is out of bounds or the mapping is read-only.
    pub fn store(&self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.len && self.access == Access::Write);
        // SAFETY: the range is within the mapping, which is writable.
        unsafe { std::ptr::copy(bytes.as_ptr(), self.base.as_ptr().add(offset), bytes.len()) };
    }

    /// Flushes modified pages to the file with msync(2) and `MS_SYNC`.
    ///
    /// # Errors
    /// The errno of msync(2).
    pub fn sync(&self) -> Result<()> {
        // SAFETY: the range is exactly this mapping.
        let done = unsafe { libc::msync(self.base.as_ptr().cast(), self.len, libc::MS_SYNC) };
        if done == 0 { Ok(()) } else { Err(last_error()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is exactly this mapping, which is not used after the drop.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

fn last_error() -> Errno {
    Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)
}
