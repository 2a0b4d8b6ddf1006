//! fcntl(2) byte-range locks, both POSIX (per process) and OFD (per open file).

use std::fs::File;
use std::os::fd::AsRawFd;

use rustix::io::{Errno, Result};

/// Calls fcntl(2) with `command` (such as `F_SETLK` or `F_OFD_GETLK`) for a lock of type `kind`
/// (`F_WRLCK`, `F_RDLCK` or `F_UNLCK`) on `len` bytes at `start`. A `len` of 0 extends to the end
/// of the file. Returns the `flock` structure as updated by the kernel.
///
/// # Errors
/// The errno of fcntl(2), such as `EAGAIN` for a conflicting lock.
pub fn range(file: &File, command: i32, kind: i32, start: i64, len: i64) -> Result<libc::flock> {
    // SAFETY: `flock` is plain data, for which all zeroes are valid.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as i16;
    lock.l_start = start;
    lock.l_len = len;
    // SAFETY: the descriptor is open and `lock` outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        -1 => {
            let error = std::io::Error::last_os_error();
            Err(Errno::from_io_error(&error).unwrap_or(Errno::IO))
        }
        _ => Ok(lock),
    }
}
