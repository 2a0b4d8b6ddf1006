//! Measures the limits of a brick's file system, which depend on its type, its block size and the
//! features that it was made with.

use std::os::fd::{AsFd, OwnedFd};

use mortar_proto::registry::Limits;
use rustix::fs::{AtFlags, Mode, OFlags, SeekFrom, Timespec, Timestamps};
use rustix::io::Errno;

use super::is_xfs;
use super::probe::NAMES;
use crate::brick::disk_format;
use crate::brick::durable::OPEN;
use crate::brick::xattr::{self, XattrTarget};
use crate::xattr_size::{ACL_ENTRY_BYTES, EXT4_XATTR_BYTES_MAX, xattr_bytes, xattr_room};

/// ext4 allows 65,000 hard links, one of which is the handle.
const EXT4_LINKS_MAX: u32 = 64_999;
/// Maximum number of blocks in an ext4 file.
const EXT4_FILE_BLOCKS_MAX: u64 = u32::MAX as u64;
/// Half of the smallest ext4 block.
const XATTR_BYTES_MIN: u32 = 512;
/// The entries of an ACL that names nobody: owner, group, mask and others.
const ACL_ENTRIES_MIN: u32 = 4;

/// Returns the limits of the file system of the scratch directory `dir`. Each is the known limit of
/// the file system's type, lowered to what a test file accepts. The caller must remove the test files.
pub(super) fn measure(dir: &OwnedFd) -> Result<Limits, Errno> {
    let known = known_limits(dir)?;
    let [file, _, symlink, _] = NAMES;
    let flags = OPEN | OFlags::RDWR | OFlags::CREATE;
    let file = rustix::fs::openat(dir, file, flags, Mode::RUSR)?;
    let target = XattrTarget::Fd(file.as_fd());
    xattr::set(
        target,
        disk_format::XATTR,
        &[0; disk_format::XATTR_BYTES_MAX],
    )?;
    let mut xattr_bytes = known.xattr_bytes;
    while xattr_bytes > XATTR_BYTES_MIN && !holds_xattr(target, xattr_room(xattr_bytes))? {
        xattr_bytes /= 2;
    }
    let acl_entries_max = xattr_room(xattr_bytes) / ACL_ENTRY_BYTES;
    let acl_entries = largest(ACL_ENTRIES_MIN.into(), acl_entries_max.into(), |entries| {
        accepted(xattr::set(
            target,
            xattr::ACL_ACCESS,
            &acl_of(entries as u32),
        ))
    })?;
    let symlink_bytes = largest(1, Limits::SYMLINK_BYTES_MAX.into(), |len| {
        let made = rustix::fs::symlinkat("x".repeat(len as usize), dir, symlink);
        accepted(made.and_then(|()| rustix::fs::unlinkat(dir, symlink, AtFlags::empty())))
    })?;
    // Unlike a truncation, a seek past the limit on the size of a process's files raises no signal.
    let file_bytes = largest(1, known.file_bytes, |size| {
        accepted(rustix::fs::seek(&file, SeekFrom::Start(size)).map(drop))
    })?;
    Ok(Limits {
        links: known.links,
        xattr_bytes,
        file_bytes,
        symlink_bytes: symlink_bytes as u32,
        acl_entries: acl_entries as u32,
        time_secs: latest_time(&file)?,
    })
}

/// Returns the known limits of the file system of `dir`: those of XFS if it is XFS, and otherwise
/// those of ext4, the strictest common file system. The maximum link count is not measured, because
/// that takes seconds.
fn known_limits(dir: &OwnedFd) -> Result<Limits, Errno> {
    if is_xfs(dir)? {
        return Ok(Limits {
            links: i32::MAX.unsigned_abs() - 1,
            xattr_bytes: xattr::XATTR_SIZE_MAX as u32,
            file_bytes: i64::MAX.unsigned_abs(),
            ..Limits::default()
        });
    }
    let block_bytes = rustix::fs::fstatvfs(dir)?.f_bsize;
    Ok(Limits {
        links: EXT4_LINKS_MAX,
        xattr_bytes: (block_bytes / 2).min(EXT4_XATTR_BYTES_MAX) as u32,
        file_bytes: block_bytes.saturating_mul(EXT4_FILE_BLOCKS_MAX),
        ..Limits::default()
    })
}

/// Returns the largest value from `low` to `high` that `fits`, or `low` if none does.
fn largest(
    mut low: u64,
    mut high: u64,
    fits: impl Fn(u64) -> Result<bool, Errno>,
) -> Result<u64, Errno> {
    if fits(high)? {
        return Ok(high);
    }
    while low + 1 < high {
        let middle = low + (high - low) / 2;
        match fits(middle)? {
            true => low = middle,
            false => high = middle,
        }
    }
    Ok(low)
}

/// Interprets the `outcome` of a system call that probes a file system limit. Returns `true` if the
/// call succeeded and `false` if it exceeded a limit. Passes on any other error.
fn accepted(outcome: Result<(), Errno>) -> Result<bool, Errno> {
    match outcome {
        Ok(()) => Ok(true),
        Err(Errno::NOSPC | Errno::TOOBIG | Errno::RANGE | Errno::NAMETOOLONG | Errno::INVAL) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Tests whether the file system can store an xattr of `room` bytes, including its name and
/// overhead, by setting one on `target` and removing it again.
fn holds_xattr(target: XattrTarget<'_>, room: u32) -> Result<bool, Errno> {
    let name = c"user.test";
    let value = vec![0; room as usize - xattr_bytes(name.to_bytes(), 0)];
    accepted(xattr::set(target, name, &value).and_then(|()| xattr::remove(target, name)))
}

/// Returns the xattr value of an ACL with `entries` entries.
fn acl_of(entries: u32) -> Vec<u8> {
    const VERSION: u32 = 2;
    const READ: u16 = 4;
    const NO_ID: u32 = u32::MAX;
    let [owner, user, group, mask, others] = [1u16, 2, 4, 16, 32];
    let users = (0..entries.saturating_sub(ACL_ENTRIES_MIN)).map(|id| (user, id));
    let rest = [group, mask, others].map(|tag| (tag, NO_ID));
    let mut value = VERSION.to_le_bytes().to_vec();
    for (tag, id) in [(owner, NO_ID)].into_iter().chain(users).chain(rest) {
        value.extend(tag.to_le_bytes());
        value.extend(READ.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

/// Returns the latest timestamp, in seconds since the Unix epoch, that the file system can store.
/// Measures it by setting the times of the test `file`, which the kernel silently clamps.
fn latest_time(file: &OwnedFd) -> Result<u64, Errno> {
    let latest = Timespec {
        tv_sec: Limits::TIME_SECS_MAX.cast_signed(),
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: latest,
        last_modification: latest,
    };
    rustix::fs::futimens(file, &times)?;
    Ok(rustix::fs::fstat(file)?.st_mtime.max(1).cast_unsigned())
}
