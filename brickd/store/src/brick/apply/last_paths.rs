//! Keeps the files that a heal removes only because its source may have lost their names.
//!
//! A heal removes a name first, and learns only later whether the object was renamed or deleted. So
//! the symlink `.mortar/orphan/<gfid>.path` records the object's *last path*. It goes when the object
//! gets a name again. An orphan that has one is not freed, but moved to that path below
//! `.mortar/stray/lost+found`.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use mortar_common::Gfid;
use rustix::fs::{AtFlags, Mode, RenameFlags};
use rustix::io::Errno;

use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::durable::OPEN_DIR;
use crate::brick::open_brick::OpenBrick;
use crate::brick::recover::names_in;

const SUFFIX: &str = ".path";
/// The directory in `.mortar/stray` in which objects keep their paths.
const LOST_AND_FOUND: &str = "lost+found";
/// Maximum length of a recorded path. XFS stores no longer symlink.
const PATH_BYTES_MAX: usize = 1_023;

/// Spares a brick that has never recorded a last path the search for one.
#[derive(Default)]
pub(in crate::brick) struct LastPaths {
    may_exist: AtomicBool,
}

fn record_name(handle: &HandleName) -> String {
    format!("{}{SUFFIX}", handle.gfid_c_str().to_string_lossy())
}

impl OpenBrick {
    /// Finds the records of last paths when the brick is opened. Removes those that a crash has left
    /// without their orphan.
    pub(in crate::brick) fn load_last_paths(&self) -> Result<(), Errno> {
        let gfid_in = |name: &CString| name.to_str().ok()?.strip_suffix(SUFFIX)?.parse().ok();
        let orphans = names_in(&self.orphan)?;
        for gfid in orphans.iter().filter_map(gfid_in) {
            self.last_paths.may_exist.store(true, Ordering::Release);
            let handle = HandleName::of(gfid);
            match rustix::fs::statat(&self.orphan, handle.gfid_c_str(), AtFlags::SYMLINK_NOFOLLOW) {
                Ok(_) => {}
                Err(Errno::NOENT) => self.forget_last_path(&handle)?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the path in the volume that the entry `name` of the directory `parent`, open as `dir`,
    /// has or last had. It begins with the gfid of `parent` if that path is unknown or too long.
    pub(super) fn last_path_in(
        &self,
        (parent, dir): (Gfid, &OwnedFd),
        name: &EntryName,
    ) -> Result<PathBuf, Errno> {
        let name = OsStr::from_bytes(name.bytes());
        let above = self.last_path(parent)?.or_else(|| self.path_in_brick(dir));
        let path = above.map(|it| it.join(name));
        let path = path.filter(|it| it.as_os_str().len() <= PATH_BYTES_MAX);
        Ok(path.unwrap_or_else(|| Path::new(&parent.to_string()).join(name)))
    }

    /// Records `path` as the last path of `gfid`, which is about to become an orphan.
    pub(super) fn record_last_path(&self, gfid: Gfid, path: &Path) -> Result<(), Errno> {
        self.last_paths.may_exist.store(true, Ordering::Release);
        // A relative target leads no program out of the brick.
        let path = path.strip_prefix("/").unwrap_or(path);
        match rustix::fs::symlinkat(path, &self.orphan, record_name(&HandleName::of(gfid))) {
            Err(Errno::EXIST) => Ok(()),
            recorded => recorded,
        }
    }

    /// Returns the last path of the orphan `gfid`, if it must not be freed.
    pub(super) fn last_path(&self, gfid: Gfid) -> Result<Option<PathBuf>, Errno> {
        if !self.last_paths.may_exist.load(Ordering::Acquire) {
            return Ok(None);
        }
        match rustix::fs::readlinkat(&self.orphan, record_name(&HandleName::of(gfid)), []) {
            Ok(path) => Ok(Some(OsStr::from_bytes(path.as_bytes()).into())),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the record of the last path of the object `handle`, if it has one.
    pub(in crate::brick) fn forget_last_path(&self, handle: &HandleName) -> Result<(), Errno> {
        if !self.last_paths.may_exist.load(Ordering::Acquire) {
            return Ok(());
        }
        match rustix::fs::unlinkat(&self.orphan, record_name(handle), AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        }
    }

    /// Moves `name` in `dir` to `path` below `.mortar/stray/lost+found`. Fails if that is taken.
    pub(super) fn move_to_last_path(
        &self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        path: &Path,
    ) -> Result<(), Errno> {
        let names = path
            .components()
            .filter(|it| matches!(it, Component::Normal(_)));
        let mut names = Vec::from_iter(names.map(Component::as_os_str));
        let last = names.pop().ok_or(Errno::INVAL)?;
        let mut parent = enter(self.stray.as_fd(), LOST_AND_FOUND.as_ref())?;
        for name in names {
            parent = enter(parent.as_fd(), name)?;
        }
        rustix::fs::renameat_with(dir, name, &parent, last, RenameFlags::NOREPLACE)
    }
}

/// Opens the directory `name` in `parent`, and creates it if it is missing.
fn enter(parent: BorrowedFd<'_>, name: &OsStr) -> Result<OwnedFd, Errno> {
    match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o700)) {
        Ok(()) | Err(Errno::EXIST) => rustix::fs::openat(parent, name, OPEN_DIR, Mode::empty()),
        Err(error) => Err(error),
    }
}
