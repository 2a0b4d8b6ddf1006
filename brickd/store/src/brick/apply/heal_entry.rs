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

use super::{ChangeStamp, Occupant, required_gfid};
use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::inode_cache::{CachedInode, Dirty};
use crate::brick::open_brick::{OpenBrick, is_full};

/// Maximum attempts to move a directory. A failed attempt displaces the directory that blocks the
/// move.
const DISPLACE_TRIES_MAX: usize = 2;

impl OpenBrick {
    pub(super) fn heal_entry(&self, _stamp: ChangeStamp, step: &HealNameStep) -> Result<(), Errno> {
        let parent = required_gfid(step.parent)?;
        let outcome = self.set_healed_entry(parent, step);
        self.uncache_removed(outcome, &[step.parent, step.gfid])
    }

    fn set_healed_entry(&self, parent: Gfid, step: &HealNameStep) -> Result<(), Errno> {
        let name = EntryName::new(parent, &step.name)?;
        let (parent_inode, dir) = self.dir(parent)?;
        let occupant = match self.occupant(dir.as_fd(), &name)? {
            Occupant::Object(there) if !self.entry_matches_handle(there, dir.as_fd(), &name)? => {
                match self.move_stray_for_heal(parent, dir.as_fd(), &name) {
                    Ok(()) => Occupant::Nothing,
                    // A full disk has no space to move the entry to `.mortar/stray`.
                    Err(error) if is_full(error) => Occupant::Object(there),
                    Err(error) => return Err(error),
                }
            }
            occupant => occupant,
        };
        match occupant {
            Occupant::Nothing => {}
            Occupant::Stray => self.move_stray_for_heal(parent, dir.as_fd(), &name)?,
            // A crash may have prevented the removal of the orphan marker.
            Occupant::Object(there) if Some(there) == step.gfid => {
                let _names = self.link_locks.of(there);
                return self.unmark_orphan(&HandleName::of(there));
            }
            Occupant::Object(there) => {
                self.displace(there, dir.as_fd(), &name)?;
                self.mark_times_dirty(&parent_inode);
            }
        }
        let Some(gfid) = step.gfid else { return Ok(()) };
        let inode = self.cached_inode(gfid)?;
        if inode.is_dir() != step.directory {
            return Err(Errno::STALE);
        }
        if step.directory {
            self.move_dir_to(gfid, parent, &name)?;
        } else {
            let handle = HandleName::of(gfid);
            let flags = AtFlags::empty();
            let _names = self.link_locks.of(gfid);
            rustix::fs::linkat(&self.handle, handle.c_str(), &dir, name.c_str(), flags)?;
            self.unmark_orphan(&handle)?;
        }
        // This changed only the on-disk timestamps. The source's timestamps arrive with the object
        // heal.
        self.mark_times_dirty(&parent_inode);
        self.listings
            .add_entry(parent, name.bytes(), inode.file_type);
        Ok(())
    }

    /// Returns whether the entry `name` in `dir` and the handle of `gfid` in `.mortar/handle` refer
    /// to the same inode. They do not if the handle is missing or stale; changes made by gfid would
    /// then not reach the entry's inode.
    pub(super) fn entry_matches_handle(
        &self,
        gfid: Gfid,
        dir: BorrowedFd<'_>,
        name: &EntryName,
    ) -> Result<bool, Errno> {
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

    fn mark_times_dirty(&self, inode: &Arc<CachedInode>) {
        self.update(inode, |state| state.mark_dirty(Dirty::Times));
    }

    /// Removes the entry `name` from `dir` without freeing the object `gfid`. A directory moves to
    /// `.mortar/orphan`; a file that loses its last entry is marked as an orphan.
    fn displace(&self, gfid: Gfid, dir: BorrowedFd<'_>, name: &EntryName) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        if self.cached_inode(gfid)?.is_dir() {
            let place = handle.gfid_c_str();
            let flags = RenameFlags::NOREPLACE;
            return rustix::fs::renameat_with(dir, name.c_str(), &self.orphan, place, flags);
        }
        let _names = self.link_locks.of(gfid);
        if self.stat_handle(&handle)?.st_nlink <= 2 {
            self.mark_orphan(&handle)?;
        }
        rustix::fs::unlinkat(dir, name.c_str(), AtFlags::empty())
    }

    /// Moves the directory `gfid` from its current location, which may be `.mortar/orphan`, to
    /// `name` in `parent`.
    fn move_dir_to(&self, gfid: Gfid, parent: Gfid, name: &EntryName) -> Result<(), Errno> {
        for _ in 0..DISPLACE_TRIES_MAX {
            let (_, dir) = self.dir(parent)?;
            let place = self.locate_dir(gfid)?;
            let from = &place.parent;
            match self.rename_noreplace(from, place.name.c_str(), &dir, name.c_str()) {
                // On this replica the new parent is a descendant of the directory. The parent's own
                // entry is healed too, so it can wait in `orphan/` until then.
                Err(Errno::INVAL) => {
                    let above = self.locate_dir(parent)?;
                    self.displace(parent, above.parent.as_fd(), &above.name)?;
                    self.mark_parent_times_dirty(above.parent_gfid)?;
                }
                Err(error) => return Err(error),
                Ok(()) => return self.mark_parent_times_dirty(place.parent_gfid),
            }
        }
        Err(Errno::BUSY)
    }

    fn mark_parent_times_dirty(&self, parent: Option<Gfid>) -> Result<(), Errno> {
        if let Some(parent) = parent {
            self.mark_times_dirty(&self.cached_inode(parent)?);
        }
        Ok(())
    }
}
