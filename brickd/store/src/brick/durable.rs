//! Durability primitives: all sync calls of a brick, and crash-safe file replacement.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use mortar_sys::DiskAccess;
use rustix::fs::{AtFlags, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno;

use super::open_brick::is_full;

/// Flags for every open on a brick: do not follow symlinks, block on a FIFO or update atime.
pub(super) const OPEN: OFlags = OFlags::NOFOLLOW
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOATIME)
    .union(OFlags::CLOEXEC);
/// Flags for opening a directory on a brick.
pub(super) const OPEN_DIR: OFlags = OPEN.union(OFlags::DIRECTORY);

/// Flushes the data and metadata of a file or directory with fsync(2). A failure is permanent and
/// must not be retried.
pub(super) fn sync_file(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    rustix::fs::fsync(fd)
}

/// Returns whether `dir` is on ext4 with a journal. Returns `false` if sysfs does not say.
pub(super) fn has_ext4_journal(dir: &OwnedFd) -> bool {
    let journal_task = || {
        let device = rustix::fs::fstat(dir).ok()?.st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let device = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        let settings = Path::new("/sys/fs/ext4").join(device.file_name()?);
        std::fs::read_to_string(settings.join("journal_task")).ok()
    };
    journal_task().is_some_and(|task| task.trim() != "<none>")
}

/// Makes all earlier metadata changes on XFS or journaled ext4 durable, without flushing file
/// data. This covers symlinks and special files, which cannot be opened for fsync(2). Touches the
/// directory `dir` first, so that its fsync must commit the newest transaction.
pub(super) fn commit_journal(dir: BorrowedFd<'_>) -> Result<(), Errno> {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: rustix::fs::UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    rustix::fs::futimens(dir, &times)?;
    sync_file(dir)
}

/// Flushes a file's data, and the metadata needed to read it back, with fdatasync(2).
pub(super) fn sync_data(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    rustix::fs::fdatasync(fd)
}

/// Starts asynchronous writeback of a file's dirty pages. This is only a hint: the kernel reports
/// any error at the next sync.
pub(super) fn start_writeback(fd: &OwnedFd) {
    // SAFETY: the call takes only an open descriptor and integers; (0, 0) means the whole file.
    let _ = unsafe { libc::sync_file_range(fd.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Flushes the file system that contains `fd` with syncfs(2). The kernel reports only writeback
/// errors that occurred after `fd` was opened, so pass a descriptor that has been open since the
/// brick started.
pub(super) fn sync_disk(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    rustix::fs::syncfs(fd)
}

/// Atomically and durably replaces the content of `dir/name` with `bytes`, by writing `temporary`
/// and renaming it.
pub(super) fn replace_file(
    dir: BorrowedFd<'_>,
    name: &CStr,
    temporary: &CStr,
    bytes: &[u8],
) -> Result<(), Errno> {
    let flags = OPEN | OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let file = rustix::fs::openat(dir, temporary, flags, Mode::from_raw_mode(0o600))?;
    write_all(&file, 0, bytes)?;
    sync_file(file.as_fd())?;
    rustix::fs::renameat(dir, temporary, dir, name)?;
    if mortar_sys::is_planted("replace-without-directory-sync") {
        return Ok(());
    }
    sync_file(dir)
}

/// Durably removes `dir/name`. A missing file is not an error.
pub(super) fn remove_file(dir: BorrowedFd<'_>, name: &CStr) -> Result<(), Errno> {
    match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
        Ok(()) => sync_file(dir),
        Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes all of `bytes` at `offset`. A failure after a partial write is reported as EIO, because
/// the content is then neither old nor new. ENOSPC and EDQUOT are passed through, since the write
/// can be retried later.
pub(super) fn write_all(fd: &OwnedFd, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
    DiskAccess::Write.begin(fd, offset, bytes.len() as u64)?;
    let mut done = 0;
    while done < bytes.len() {
        match rustix::io::pwrite(fd, &bytes[done..], offset + done as u64) {
            Ok(0) => return Err(Errno::IO),
            Ok(count) => done += count,
            Err(Errno::INTR) => {}
            Err(error) if done == 0 || is_full(error) => return Err(error),
            Err(_) => return Err(Errno::IO),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_holds_the_new_bytes_and_leaves_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        for text in [&b"first, longer"[..], b"second"] {
            replace_file(fd.as_fd(), c"name", c"name.new", text).unwrap();
            assert_eq!(std::fs::read(dir.path().join("name")).unwrap(), text);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        remove_file(fd.as_fd(), c"name").unwrap();
        remove_file(fd.as_fd(), c"name").unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
