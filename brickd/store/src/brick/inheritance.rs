//! Keeps the host's setgid bits and default ACLs away from the volume's objects.
//!
//! Objects are created in `.mortar` and then linked into place. If `.mortar` has inherited either from
//! the directory above, every new object gets a group or an ACL that no change has ordered.

use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{Gid, Mode};
use rustix::io::Errno;

use super::durable::OPEN_DIR;
use super::open_brick::OpenBrick;
use super::recover::names_in;
use super::xattr::{self, ACL_ACCESS, ACL_DEFAULT, XattrTarget};

impl OpenBrick {
    /// Clears setgid bits and default ACLs from the directories of `.mortar` in which objects are
    /// created, so that new objects do not inherit a group or an ACL from the host.
    pub(super) fn clear_inheritance(&self) -> Result<(), Errno> {
        if !passes_on(self.handle.as_fd())? && !passes_on(self.txn.as_fd())? {
            return Ok(());
        }
        for name in names_in(&self.handle)? {
            match rustix::fs::openat(&self.handle, &*name, OPEN_DIR, Mode::empty()) {
                Ok(bucket) => reset(bucket.as_fd(), Mode::RWXU)?,
                Err(Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error),
            }
        }
        // These are last, so that an interrupted pass is repeated.
        [&self.private, &self.txn, &self.handle]
            .iter()
            .try_for_each(|dir| reset(dir.as_fd(), Mode::RWXU))
    }
}

/// Gives the directory `dir` root's group and `mode`, and removes its ACLs.
pub(super) fn reset(dir: BorrowedFd<'_>, mode: Mode) -> Result<(), Errno> {
    for name in [ACL_ACCESS, ACL_DEFAULT] {
        match xattr::remove(XattrTarget::Fd(dir), name) {
            Ok(()) | Err(Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error),
        }
    }
    rustix::fs::fchown(dir, None, Some(Gid::ROOT))?;
    rustix::fs::fchmod(dir, mode)
}

fn passes_on(dir: BorrowedFd<'_>) -> Result<bool, Errno> {
    // With the mount option `grpid`, the group is inherited without the setgid bit.
    let stat = rustix::fs::fstat(dir)?;
    match xattr::get_all(XattrTarget::Fd(dir), ACL_DEFAULT) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => {
            Ok(stat.st_gid != 0 || stat.st_mode & libc::S_ISGID != 0)
        }
        Err(error) => Err(error),
    }
}
