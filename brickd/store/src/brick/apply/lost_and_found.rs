//! `.mortar/stray/lost+found`: the objects that a heal removes although nothing proves that a client
//! has removed them. The other replica may have lost their names in an unclean stop.
//!
//! They keep their paths. The directories get the modes and owners of those in the volume, so that
//! `cp -a` of the whole tree into a mount changes none.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use mortar_common::Gfid;
use rustix::fs::{Gid, Mode, RenameFlags, Stat, Uid};
use rustix::io::Errno;

use super::Occupant;
use super::set_aside::Tree;
use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::durable::OPEN_DIR;
use crate::brick::open_brick::OpenBrick;
use crate::brick::recover::names_in;

/// The name of that directory in `.mortar/stray`.
pub(in crate::brick) const LOST_AND_FOUND: &str = "lost+found";

fn names_of(path: &[u8]) -> Vec<&[u8]> {
    let is_name = |it: &&[u8]| !matches!(*it, b"" | b"." | b"..");
    Vec::from_iter(path.split(|it| *it == b'/').filter(is_name))
}

impl OpenBrick {
    /// Returns whether `.mortar/stray/lost+found` has an entry.
    pub(in crate::brick) fn has_lost_and_found(&self) -> bool {
        let path = format!("stray/{LOST_AND_FOUND}");
        let top = rustix::fs::openat(&self.private, path, OPEN_DIR, Mode::empty());
        top.and_then(|it| names_in(&it))
            .is_ok_and(|it| !it.is_empty())
    }

    /// Takes the nameless object `gfid` out of the volume, and keeps it at `path`. The heal has
    /// emptied a directory before. Mortar's own symlinks and directories hold no data, and are freed.
    pub(super) fn move_to_lost_and_found(&self, gfid: Gfid, path: &[u8]) -> Result<(), Errno> {
        let inode = match self.cached_inode(gfid) {
            Ok(inode) if inode.is_file() || !gfid.is_pointer() => inode,
            Ok(_) | Err(Errno::NOENT) => return self.free_orphan(gfid),
            Err(error) => return Err(error),
        };
        let handle = HandleName::of(gfid);
        if inode.is_dir() {
            let names = names_of(path);
            // Its attributes are not worth a stalled heal.
            if !names.is_empty()
                && let Ok(kept) = self.make_path(&names)
            {
                take_rights(&kept, &rustix::fs::fstat(&*self.descriptor(&inode)?)?)?;
            }
        } else if self.stat_handle(&handle)?.st_nlink == 1 {
            let keep = || self.keep_as(self.handle.as_fd(), handle.c_str(), (gfid, path));
            self.while_freeing(|| self.uncache_around(gfid, keep))?;
            self.digests.arrays.remove(self.private.as_fd(), gfid)?;
            tracing::info!(brick = %self.path.display(), path = %String::from_utf8_lossy(path), %gfid,
                "a replica lacks a file, and nothing shows that a client has removed it: this brick \
                 keeps its copy in .mortar/stray/lost+found");
        }
        self.free_orphan(gfid)
    }

    /// Takes the object `gfid` out of the volume if damage has removed its last name. `entry` is the
    /// directory and the name that it has on another replica. No file is deleted.
    pub(in crate::brick) fn give_up_if_nameless(
        &self,
        entry: Option<(Gfid, &[u8])>,
        gfid: Gfid,
    ) -> Result<(), Errno> {
        if let Some((parent, name)) = entry {
            let name = EntryName::new(parent, name)?;
            match self.dir(parent) {
                Ok((_, dir)) if self.occupant(dir.as_fd(), &name)? == Occupant::Stray => {
                    self.move_stray_for_heal(parent, dir.as_fd(), &name)?;
                    self.listings.invalidate(parent);
                }
                Ok(_) | Err(Errno::NOENT | Errno::NOTDIR) => {}
                Err(error) => return Err(error),
            }
        }
        if self.has_left_the_volume(gfid) {
            let top = rustix::fs::openat(&*self.dir(gfid)?.1, c".", OPEN_DIR, Mode::empty());
            match top.and_then(|it| self.detach_tree(it, Tree::Orphan)) {
                // The directory was removed while it was open.
                Ok(()) | Err(Errno::NOENT) => self.invalidate_usage(),
                Err(error) => return Err(error),
            }
            return self.forget_dir(gfid);
        }
        self.account(&[gfid], || match self.lacks_entry(gfid)? {
            true => self.move_to_lost_and_found(gfid, b""),
            false => Ok(()),
        })
    }

    /// Moves `name` in `dir`, the object `gfid`, to `path`. Names it by its gfid if that fails, as when
    /// an earlier version is there.
    fn keep_as(
        &self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        (gfid, path): (Gfid, &[u8]),
    ) -> Result<(), Errno> {
        let move_to = |path: &[u8]| {
            let mut names = names_of(path);
            let last = names.pop().ok_or(Errno::INVAL)?;
            let parent = self.make_path(&names)?;
            rustix::fs::renameat_with(dir, name, parent, last, RenameFlags::NOREPLACE)
        };
        let spare = format!("{gfid}.{:x}", mortar_common::ids::random_id());
        move_to(path).or_else(|_| move_to(spare.as_bytes()))
    }

    /// Opens the directory `names` below `lost+found`, and creates what is missing.
    fn make_path(&self, names: &[&[u8]]) -> Result<OwnedFd, Errno> {
        let open =
            |dir: &OwnedFd, name: &[u8]| rustix::fs::openat(dir, name, OPEN_DIR, Mode::empty());
        let enter = |dir: &OwnedFd, name: &[u8], model: Option<&OwnedFd>| {
            match rustix::fs::mkdirat(dir, name, Mode::from_raw_mode(0o700)) {
                Err(Errno::EXIST) => return open(dir, name),
                made => made?,
            }
            let made = open(dir, name)?;
            model.map_or(Ok(()), |it| take_rights(&made, &rustix::fs::fstat(it)?))?;
            Ok(made)
        };
        let mut model = open(&self.root, b".").ok();
        // The administrator may have deleted `.mortar/stray` along with its content.
        let strays = enter(&self.private, b"stray", None)?;
        let mut dir = enter(&strays, LOST_AND_FOUND.as_bytes(), model.as_ref())?;
        for name in names {
            model = model.and_then(|it| open(&it, name).ok());
            dir = enter(&dir, name, model.as_ref())?;
        }
        Ok(dir)
    }
}

fn take_rights(dir: &OwnedFd, model: &Stat) -> Result<(), Errno> {
    let (user, group) = (Uid::from_raw(model.st_uid), Gid::from_raw(model.st_gid));
    rustix::fs::fchown(dir, Some(user), Some(group))?;
    rustix::fs::fchmod(dir, Mode::from_raw_mode(model.st_mode & 0o7777))
}
