//! Edge cases and limits: huge directories, deep trees, large files, extreme timestamps, unusual
//! names and full disks. Results are compared with the local file system wherever possible.

mod deviations;
mod frozen_reader;
mod full_disk;
mod groups;
mod large_directory;
mod link_limit;
mod mmap_races;
mod names;
mod privilege_clearing;
mod security_labels;
mod sparse;
mod timestamps;
mod tmpfile;

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{
    AtFlags, CWD, Dir, FallocateFlags, Mode, OFlags, RawDir, SeekFrom, Timespec, Timestamps,
    UTIME_OMIT, XattrFlags, fallocate, fstat, ftruncate, lgetxattr, linkat, mkdirat, openat,
    renameat, seek, setxattr, statat, utimensat,
};
use rustix::io::{Errno, Result, pread, write};
use tests::cluster::{Cluster, Mount, VOLUME, wait_until};
use tests::compare::DiskComparison;
use tests::mapping::{Access, Mapping};
use tests::users::User;
use tests::{report, scale};

const WITHIN: Duration = Duration::from_secs(60);

fn errno<T>(outcome: std::io::Result<T>) -> Result<T> {
    outcome.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn mode_of(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

/// Reads the xattr `name` of `path` without following symlinks.
fn xattr(path: &Path, name: &str) -> Result<Vec<u8>> {
    let mut value = vec![0u8; 4096];
    let len = lgetxattr(path, name, &mut value[..])?;
    value.truncate(len);
    Ok(value)
}
