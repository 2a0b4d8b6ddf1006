//! Probes every file system feature that changes rely on. A change that no replica can apply would
//! stop the whole replica set.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, RenameFlags};
use rustix::io::Errno;

use super::{SetupError, setup_error};
use crate::brick::disk_format;
use crate::brick::durable::OPEN_DIR;
use crate::brick::handle::KernelHandle;
use crate::brick::xattr::{self, XattrTarget};

const NAME_BYTES_MAX: usize = 255;
/// The entries that the probe may create.
pub(super) const NAMES: [&str; 4] = ["file", "link", "symlink", "renamed"];

/// Verifies, in a temporary directory under `parent`, that the file system supports all features
/// that a brick needs. `path` is used in error messages.
pub(super) fn check_disk(path: &Path, parent: &OwnedFd) -> Result<(), SetupError> {
    in_scratch_dir(path, parent, probe)
}

/// Runs `test` in a temporary directory under `parent`, and then removes the directory. `test` may
/// create only the files in [`NAMES`], and on failure returns a description and an errno. `path` is
/// used in error messages.
pub(super) fn in_scratch_dir<T>(
    path: &Path,
    parent: &OwnedFd,
    test: impl FnOnce(&OwnedFd) -> Result<T, (&'static str, Errno)>,
) -> Result<T, SetupError> {
    let unwritable = |error| {
        setup_error(
            path,
            "cannot create, open or remove a test directory (the file system may be full or not \
         writable)",
            error,
        )
    };
    let name = format!(".mortar-probe-{:016x}", mortar_common::ids::random_id());
    rustix::fs::mkdirat(parent, &*name, Mode::from_raw_mode(0o700)).map_err(unwritable)?;
    let dir = rustix::fs::openat(parent, &*name, OPEN_DIR, Mode::empty());
    let probed = dir.map_err(unwritable).and_then(|dir| {
        let probed = test(&dir).map_err(|(lack, error)| setup_error(path, lack, error));
        for name in NAMES {
            // Removing the directory fails if any entry is left.
            let _ = rustix::fs::unlinkat(&dir, name, AtFlags::empty());
        }
        probed
    });
    rustix::fs::unlinkat(parent, &*name, AtFlags::REMOVEDIR).map_err(unwritable)?;
    probed
}

/// Returns whether the file system that contains `dir` supports POSIX ACLs. Returns false only if
/// reading the ACL of `dir` fails with EOPNOTSUPP.
pub(in crate::brick) fn supports_acls(dir: &OwnedFd) -> bool {
    xattr::get(XattrTarget::Fd(dir.as_fd()), xattr::ACL_ACCESS, &mut []) != Err(Errno::OPNOTSUPP)
}

/// Tests xattrs, ACLs, file handles, links and rename flags in the scratch directory `dir`. The
/// caller must remove the test files. The error names the first missing feature and the remedy.
fn probe(dir: &OwnedFd) -> Result<(), (&'static str, Errno)> {
    let lacks = |what| move |error| (what, error);
    let [file, link, symlink, renamed] = NAMES;
    let (this, value) = (
        XattrTarget::Fd(dir.as_fd()),
        [0; disk_format::XATTR_BYTES_MAX],
    );
    xattr::set(this, disk_format::XATTR, &value).map_err(lacks(
        "the file system does not support trusted.* xattrs, or brickd may not set them (use ext4 \
         or XFS, and run brickd as root)",
    ))?;
    xattr::set(this, c"user.mortar-probe", b"1").map_err(lacks(
        "the file system does not support user.* xattrs (mount it with 'user_xattr')",
    ))?;
    if !supports_acls(dir) {
        let lack = "the file system does not support POSIX ACLs (mount it with 'acl'; on ZFS set \
             acltype=posixacl)";
        return Err((lack, Errno::OPNOTSUPP));
    }
    KernelHandle::of(dir.as_fd())
        .map_err(lacks(
            "the file system provides no file handles (use ext4 or XFS)",
        ))?
        .open_dir(dir.as_fd())
        .map_err(lacks(
            "cannot open file handles (brickd needs CAP_DAC_READ_SEARCH)",
        ))?;
    rustix::fs::mknodat(dir, file, FileType::RegularFile, Mode::RUSR, 0)
        .and_then(|()| rustix::fs::linkat(dir, file, dir, link, AtFlags::empty()))
        .and_then(|()| rustix::fs::symlinkat(file, dir, symlink))
        .and_then(|()| {
            xattr::set(
                XattrTarget::Entry(dir.as_fd(), c"symlink"),
                disk_format::XATTR,
                &value,
            )
        })
        .map_err(lacks(
            "the file system does not support hard links or xattrs on symbolic links (use ext4 \
             or XFS)",
        ))?;
    let longest = "n".repeat(NAME_BYTES_MAX);
    rustix::fs::linkat(dir, file, dir, &*longest, AtFlags::empty())
        .and_then(|()| rustix::fs::unlinkat(dir, &*longest, AtFlags::empty()))
        .map_err(lacks(
            "the file system does not support names of 255 bytes (use ext4 or XFS)",
        ))?;
    let rename = |to, flags| rustix::fs::renameat_with(dir, link, dir, to, flags);
    rename(symlink, RenameFlags::EXCHANGE)
        .and_then(|()| rename(renamed, RenameFlags::NOREPLACE))
        .map_err(lacks(
            "the file system does not support RENAME_NOREPLACE or RENAME_EXCHANGE (use ext4, \
             XFS, or OpenZFS 2.2 or later)",
        ))
}
