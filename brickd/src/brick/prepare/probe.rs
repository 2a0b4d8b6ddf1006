//! Tries every file system feature that a change relies on. A change that no replica can apply
//! would stop the whole set.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, RenameFlags};
use rustix::io::Errno;

use super::{Refusal, failed};
use crate::brick::durable::OPEN_DIR;
use crate::brick::handle::KernelHandle;
use crate::brick::layout;
use crate::brick::xattr::{self, Of};

/// The entries that the probe may create.
const NAMES: [&str; 4] = ["file", "link", "symlink", "renamed"];

/// Runs the probe in a temporary directory.
pub(super) fn check_disk(path: &Path, parent: &OwnedFd) -> Result<(), Refusal> {
    let unwritable = |error| failed(path, "its disk cannot be written", error);
    let name = format!(".mortar-probe-{:016x}", mortar_common::ids::random_id());
    rustix::fs::mkdirat(parent, &*name, Mode::from_raw_mode(0o700)).map_err(unwritable)?;
    let dir = rustix::fs::openat(parent, &*name, OPEN_DIR, Mode::empty());
    let probed = dir.map_err(unwritable).and_then(|dir| {
        let probed = probe(&dir).map_err(|(lack, error)| failed(path, lack, error));
        for name in NAMES {
            // The removal of the directory reports what is left.
            let _ = rustix::fs::unlinkat(&dir, name, AtFlags::empty());
        }
        probed
    });
    rustix::fs::unlinkat(parent, &*name, AtFlags::REMOVEDIR).map_err(unwritable)?;
    probed
}

/// Whether the file system of an open directory stores POSIX ACLs.
pub(in crate::brick) fn supports_acls(dir: &OwnedFd) -> bool {
    xattr::get(Of::Fd(dir.as_fd()), xattr::ACL_ACCESS, &mut []) != Err(Errno::OPNOTSUPP)
}

/// The error names the feature that is missing, and the cure.
fn probe(dir: &OwnedFd) -> Result<(), (&'static str, Errno)> {
    let lacks = |what| move |error| (what, error);
    let [file, link, symlink, renamed] = NAMES;
    let (this, value) = (Of::Fd(dir.as_fd()), [0; layout::XATTR_BYTES_MAX]);
    xattr::set(this, layout::XATTR, &value).map_err(lacks(
        "its disk keeps no trusted.* xattrs (use ext4 or XFS, and run brickd as root)",
    ))?;
    xattr::set(this, c"user.mortar-probe", b"1").map_err(lacks(
        "its disk keeps no user.* xattrs (mount it with 'user_xattr')",
    ))?;
    if !supports_acls(dir) {
        let lack =
            "its disk keeps no POSIX ACLs (mount it with 'acl'; on ZFS set acltype=posixacl)";
        return Err((lack, Errno::OPNOTSUPP));
    }
    KernelHandle::of(dir.as_fd())
        .map_err(lacks("its disk gives no file handles (use ext4 or XFS)"))?
        .open_dir(dir.as_fd())
        .map_err(lacks(
            "file handles cannot be opened (brickd needs CAP_DAC_READ_SEARCH)",
        ))?;
    rustix::fs::mknodat(dir, file, FileType::RegularFile, Mode::RUSR, 0)
        .and_then(|()| rustix::fs::linkat(dir, file, dir, link, AtFlags::empty()))
        .and_then(|()| rustix::fs::symlinkat(file, dir, symlink))
        .and_then(|()| xattr::set(Of::Entry(dir.as_fd(), c"symlink"), layout::XATTR, &value))
        .map_err(lacks(
            "its disk lacks hard links, or symbolic links with xattrs (use ext4 or XFS)",
        ))?;
    let rename = |to, flags| rustix::fs::renameat_with(dir, link, dir, to, flags);
    rename(symlink, RenameFlags::EXCHANGE)
        .and_then(|()| rename(renamed, RenameFlags::NOREPLACE))
        .map_err(lacks(
            "its disk lacks RENAME_NOREPLACE or RENAME_EXCHANGE (use ext4, XFS, or OpenZFS 2.2 or later)",
        ))
}
