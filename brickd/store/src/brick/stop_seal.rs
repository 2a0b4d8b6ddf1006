//! `.mortar-stopped`, in the root of a stopped brick: proves that a copy of the brick was begun after a clean stop.
//!
//! A program that copies a tree lists the root first. So a copy that has this file, and the same id in
//! `.mortar/volume`, has no object from before that stop. A file below `.mortar` might be copied last.

use std::os::fd::{AsFd, OwnedFd};

use mortar_common::name::STOP_SEAL;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use super::disk_format::XATTR;
use super::durable::{self, OPEN};
use super::read::read_into;

const TEXT: &str =
    "This brick was stopped cleanly. A copy needs this file to keep its snapshots.\n";

fn content(id: u64) -> String {
    format!("{TEXT}{id:016x}\n")
}

/// Creates `.mortar-stopped`, the marker of the clean shutdown `id`, in the brick directory `root`.
/// A copy of the brick that contains the marker was started after that shutdown. The file is not
/// synced, because nothing is inferred from its absence.
pub(super) fn create(root: &OwnedFd, id: u64) -> Result<(), Errno> {
    keeping_mtime(root, || {
        let flags = OPEN | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let seal = rustix::fs::openat(root, STOP_SEAL, flags, Mode::from_raw_mode(0o600))?;
        durable::write_all(&seal, 0, content(id).as_bytes())
    })
}

/// Removes `.mortar-stopped`, the marker of a clean shutdown, from the brick directory `root`.
/// Returns whether the marker existed and held the shutdown identifier `id`.
pub(super) fn remove(root: &OwnedFd, id: u64) -> Result<bool, Errno> {
    let seal = match rustix::fs::openat(root, STOP_SEAL, OPEN | OFlags::NONBLOCK, Mode::empty()) {
        Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => return Ok(false),
        opened => opened?,
    };
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&seal)?.st_mode).is_file();
    // A user's file of that name has a gfid.
    if !is_file
        || rustix::fs::fgetxattr(seal.as_fd(), XATTR, &mut [0u8; 0][..]) != Err(Errno::NODATA)
    {
        return Ok(false);
    }
    let (expected, mut found) = (content(id), Vec::new());
    // A seal that cannot be read proves nothing.
    let _ = read_into(&seal, 0, expected.len() + 1, &mut found);
    keeping_mtime(root, || {
        rustix::fs::unlinkat(root, STOP_SEAL, AtFlags::empty())
    })?;
    Ok(id != 0 && found == expected.as_bytes())
}

fn keeping_mtime(root: &OwnedFd, change: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let before = rustix::fs::fstat(root)?;
    let changed = change();
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: before.st_mtime,
            tv_nsec: before.st_mtime_nsec.cast_signed(),
        },
    };
    changed.and(rustix::fs::futimens(root, &times))
}
