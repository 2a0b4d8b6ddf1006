//! Tells whether a brick may have lost its unsynced writes since an earlier time.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// `STATX_MNT_ID_UNIQUE`. The plain mount id is reused as soon as it is free.
const MNT_ID_UNIQUE: u32 = 0x4000;

/// Identifies one lifetime of a page cache. Data that was written but not synced is trusted only
/// while this identity is unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageCacheId {
    /// The kernel's boot id.
    pub boot: String,
    /// Identifies the current mount of the brick's file system.
    pub mount: u64,
}

impl PageCacheId {
    /// Identifies the current boot and the mount of the brick directory `dir`, so that a later
    /// reboot or remount, which may lose unsynced writes, can be detected.
    ///
    /// # Errors
    /// Fails if /proc cannot be read or the directory cannot be stat'ed.
    pub fn current(dir: &Path) -> io::Result<Self> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let mount = match sysfs_mount_id(dir)? {
            Some(id) => id,
            None => mount_id(dir)?,
        };
        Ok(PageCacheId {
            boot: boot.trim().to_owned(),
            mount,
        })
    }

    /// Returns whether sysfs has a mount id for the file system of `dir`. That id changes only on a
    /// real remount, which drops the page cache, whereas the fallback id also changes on a
    /// container restart.
    pub(super) fn is_exact(dir: &Path) -> bool {
        matches!(sysfs_mount_id(dir), Ok(Some(_)))
    }

    /// Returns a non-zero hash of the boot id and mount id. Other replicas compare it with an
    /// earlier value to tell whether this brick may have lost unsynced writes.
    pub fn id(&self) -> u64 {
        xxh3_64_with_seed(self.boot.as_bytes(), self.mount).max(1)
    }
}

/// Returns an id of the file system that holds `dir`, which changes with each mount but is the
/// same in every container that uses that mount.
///
/// The id is the inode number of the file system's directory in `/sys/fs`. Only ext4 and XFS have
/// one under the block device's name; for others this returns `None`.
fn sysfs_mount_id(dir: &Path) -> io::Result<Option<u64>> {
    let device = std::fs::metadata(dir)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let Ok(disk) = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}")) else {
        return Ok(None);
    };
    let name = disk.file_name().unwrap_or_default();
    let mut sysfs_dirs = ["ext4", "xfs"]
        .map(|kind| Path::new("/sys/fs").join(kind).join(name))
        .into_iter();
    Ok(sysfs_dirs
        .find_map(|dir| std::fs::metadata(dir).ok())
        .map(|found| found.ino()))
}

/// Returns the `statx` mount id of `dir`, the fallback for detecting a remount that may have lost
/// unsynced writes. A container restart also changes this id, although it loses no writes.
fn mount_id(dir: &Path) -> io::Result<u64> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    // Request an id that is unique within this boot. Kernels before 6.8 return the plain id.
    let flags = StatxFlags::MNT_ID | StatxFlags::from_bits_retain(MNT_ID_UNIQUE);
    Ok(statx(CWD, dir, AtFlags::empty(), flags)?.stx_mnt_id)
}
