//! Applies heal steps for directory entries. Objects are moved, never deleted.
//!
//! A displaced object is kept as `.mortar/orphan/<gfid>` until its new entry is healed. A directory
//! moves there with its contents; any other object gets a marker there and survives through its
//! handle.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_proto::data::HealNameStep;
use rustix::fs::{AtFlags, FileType, RenameFlags};
use rustix::io::Errno;

use super::{Holder, Stamp, some};
use crate::brick::hot::{Dirty, Hot};
use crate::brick::inner::{Inner, is_full};
use crate::brick::layout::{EntryName, HandleName};

/// Maximum attempts to move a directory. A failed attempt displaces the directory that blocks the
/// move.
const DISPLACE_TRIES_MAX: usize = 2;

impl Inner {
    pub(super) fn heal_name(&self, _stamp: Stamp, step: &HealNameStep) -> Result<(), Errno> {
        let parent = some(step.parent)?;
        let name = EntryName::new(parent, &step.name)?;
        let (parent_hot, dir) = self.dir(parent)?;
        let holder = match self.holder(dir.as_fd(), &name)? {
            Holder::Object(there) if !self.is_name_of(there, dir.as_fd(), &name)? => {
                match self.move_stray(parent, dir.as_fd(), &name) {
                    Ok(()) => Holder::Nothing,
                    // A full disk has no space to move the entry to `.mortar/stray`.
                    Err(error) if is_full(error) => Holder::Object(there),
                    Err(error) => return Err(error),
                }
            }
            holder => holder,
        };
        match holder {
            Holder::Nothing => {}
            Holder::Stray => self.move_stray(parent, dir.as_fd(), &name)?,
            // A crash may have prevented the removal of the orphan marker.
            Holder::Object(there) if Some(there) == step.gfid => {
                let _names = self.last_names.of(there);
                return self.unmark_orphan(&HandleName::of(there));
            }
            Holder::Object(there) => {
                self.displace(there, dir.as_fd(), &name)?;
                self.disk_times_changed(&parent_hot);
            }
        }
        let Some(gfid) = step.gfid else { return Ok(()) };
        let hot = self.hot(gfid)?;
        if hot.is_dir() != step.directory {
            return Err(Errno::STALE);
        }
        if step.directory {
            self.put_dir(gfid, parent, &name)?;
        } else {
            let handle = HandleName::of(gfid);
            let flags = AtFlags::empty();
            let _names = self.last_names.of(gfid);
            rustix::fs::linkat(&self.handle, handle.c_str(), &dir, name.c_str(), flags)?;
            self.unmark_orphan(&handle)?;
        }
        // This changed only the on-disk timestamps. The source's timestamps arrive with the object
        // heal.
        self.disk_times_changed(&parent_hot);
        self.listings.added(parent, name.bytes(), hot.file_type);
        Ok(())
    }

    /// Returns whether the entry `name` in `dir` is the same inode that the handle of `gfid` refers
    /// to. It is not if the handle was lost; changes to the object would then miss this entry.
    fn is_name_of(&self, gfid: Gfid, dir: BorrowedFd<'_>, name: &EntryName) -> Result<bool, Errno> {
        let entry = rustix::fs::statat(dir, name.c_str(), AtFlags::SYMLINK_NOFOLLOW)?;
        let object = match FileType::from_raw_mode(entry.st_mode) {
            FileType::Directory => self.dir(gfid).and_then(|(_, dir)| rustix::fs::fstat(&dir)),
            _ => self.stat_handle(&HandleName::of(gfid)),
        };
        match object {
            Ok(object) => Ok(object.st_ino == entry.st_ino),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn disk_times_changed(&self, hot: &Arc<Hot>) {
        self.update(hot, |state| state.soil(Dirty::Times));
    }

    /// Removes the entry `name` from `dir` without freeing the object `gfid`. A directory moves to
    /// `.mortar/orphan`; a file that loses its last entry is marked as an orphan.
    fn displace(&self, gfid: Gfid, dir: BorrowedFd<'_>, name: &EntryName) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        if self.hot(gfid)?.is_dir() {
            let place = handle.gfid_c_str();
            let flags = RenameFlags::NOREPLACE;
            return rustix::fs::renameat_with(dir, name.c_str(), &self.orphan, place, flags);
        }
        let _names = self.last_names.of(gfid);
        if self.stat_handle(&handle)?.st_nlink <= 2 {
            self.mark_orphan(&handle)?;
        }
        rustix::fs::unlinkat(dir, name.c_str(), AtFlags::empty())
    }

    /// Moves the directory `gfid` from its current location, which may be `.mortar/orphan`, to
    /// `name` in `parent`.
    fn put_dir(&self, gfid: Gfid, parent: Gfid, name: &EntryName) -> Result<(), Errno> {
        for _ in 0..DISPLACE_TRIES_MAX {
            let (_, dir) = self.dir(parent)?;
            let place = self.place_of_dir(gfid)?;
            let from = &place.parent;
            match self.rename_new(from, place.name.c_str(), &dir, name.c_str()) {
                // On this replica the new parent is a descendant of the directory. The parent's own
                // entry is healed too, so it can wait in `orphan/` until then.
                Err(Errno::INVAL) => {
                    let above = self.place_of_dir(parent)?;
                    self.displace(parent, above.parent.as_fd(), &above.name)?;
                    self.place_changed(above.parent_gfid)?;
                }
                Err(error) => return Err(error),
                Ok(()) => return self.place_changed(place.parent_gfid),
            }
        }
        Err(Errno::BUSY)
    }

    fn place_changed(&self, parent: Option<Gfid>) -> Result<(), Errno> {
        if let Some(parent) = parent {
            self.disk_times_changed(&self.hot(parent)?);
        }
        Ok(())
    }
}
