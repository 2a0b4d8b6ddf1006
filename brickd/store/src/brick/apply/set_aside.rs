//! Takes objects out of the volume without deleting them: moves them to `.mortar/stray`.
//!
//! A heal removes the old name of a renamed object and adds the new one separately. If the brick is
//! forced to serve in between, the object is an orphan, which a primary would free.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use mortar_common::Gfid;
use rustix::fs::{AtFlags, Mode, renameat, unlinkat};
use rustix::io::Errno;

use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::durable::OPEN_DIR;
use crate::brick::handle::each_entry;
use crate::brick::open_brick::OpenBrick;

/// A directory tree that leaves the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tree {
    /// It has no name, and all its objects belong to the volume.
    Orphan,
    /// Its top has no valid gfid. It may be a copy, whose gfids are those of other inodes.
    Stray,
}

impl OpenBrick {
    /// Moves `name` in `dir`, an entry that is not part of the volume, to `.mortar/stray` during a
    /// heal. `parent` is the gfid of `dir`. First removes the moved files from the gfid index, or
    /// their links in `.mortar/stray` would count as directory entries. The heal copies again those
    /// files that the volume still has.
    pub(super) fn move_stray_for_heal(
        &self,
        parent: Gfid,
        dir: BorrowedFd<'_>,
        name: &EntryName,
    ) -> Result<(), Errno> {
        match rustix::fs::openat(dir, name.c_str(), OPEN_DIR, Mode::empty()) {
            _ if mortar_sys::is_planted("keep-handles-of-strays") => {}
            Ok(top) => self.detach_tree(top, Tree::Stray)?,
            Err(Errno::NOTDIR | Errno::LOOP) => self.detach_file(dir, name)?,
            Err(error) => return Err(error),
        }
        self.move_stray(parent, dir, name)
    }

    /// Moves each orphan (an object kept without a directory entry) that has content out of the
    /// volume, to `.mortar/stray`. Returns how many were moved. Safe to repeat after a crash.
    pub(in crate::brick) fn set_aside_orphans(&self) -> Result<usize, Errno> {
        let mut moved = 0;
        for gfid in self.orphans()? {
            let handle = HandleName::of(gfid);
            let name = handle.gfid_c_str();
            match rustix::fs::openat(&self.orphan, name, OPEN_DIR, Mode::empty()) {
                Ok(dir) => {
                    self.listings.invalidate(gfid);
                    self.detach_tree(dir, Tree::Orphan)?;
                    self.move_to_strays(self.orphan.as_fd(), name, gfid)?;
                }
                Err(Errno::NOTDIR) if self.is_unlinked_data(&handle)? => {
                    self.move_to_strays(self.handle.as_fd(), handle.c_str(), gfid)?;
                    self.unmark_orphan(&handle)?;
                }
                Err(Errno::NOTDIR | Errno::NOENT) => continue,
                Err(error) => return Err(error),
            }
            self.drop_handle(gfid)?;
            self.digests.arrays.remove(self.private.as_fd(), gfid)?;
            moved += 1;
        }
        self.invalidate_usage();
        // After a power cut, the epoch that is stored next must not find them as orphans again.
        self.sync_disk()?;
        Ok(moved)
    }

    /// Removes the file `name` in `dir` from the gfid index `.mortar/handle`, if the file has lost
    /// its gfid xattr but is still linked there. This scans the whole index, but is rare: if the
    /// volume still has the file, a heal replaces its index entry first.
    fn detach_file(&self, dir: BorrowedFd<'_>, name: &EntryName) -> Result<(), Errno> {
        let stat = rustix::fs::statat(dir, name.c_str(), AtFlags::SYMLINK_NOFOLLOW)?;
        if stat.st_nlink == 1 || self.gfid_at(dir, name.c_str())?.is_some() {
            return Ok(());
        }
        for bucket in self.buckets()? {
            let bucket = format!("{bucket:06x}");
            let handles = match rustix::fs::openat(&self.handle, &*bucket, OPEN_DIR, Mode::empty())
            {
                Err(Errno::NOENT) => continue,
                opened => opened?,
            };
            let mut found: Option<Gfid> = None;
            each_entry(&handles, &mut |handle, entry| {
                if entry.ino() == stat.st_ino {
                    found = handle.to_str().ok().and_then(|it| it.parse().ok());
                }
                Ok(())
            })?;
            if let Some(gfid) = found {
                self.drop_handle(gfid)?;
                self.invalidate_usage();
                return self.digests.arrays.remove(self.private.as_fd(), gfid);
            }
        }
        Ok(())
    }

    fn is_unlinked_data(&self, handle: &HandleName) -> Result<bool, Errno> {
        match self.stat_handle(handle) {
            Ok(it) => Ok(it.st_mode & libc::S_IFMT == libc::S_IFREG
                && it.st_nlink == 1
                && it.st_size > 0),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn move_to_strays(&self, dir: BorrowedFd<'_>, name: &CStr, gfid: Gfid) -> Result<(), Errno> {
        // An earlier forced start may have kept another version.
        let place = format!("{gfid}.{:x}", mortar_common::ids::random_id());
        renameat(dir, name, &self.stray, &*place)
    }

    /// Removes the objects below the directory `top` from the gfid index `.mortar/handle`. A file
    /// that has another hard link stays in the volume, and is unlinked from this tree instead.
    /// `tree` says whether `top` is an unlinked directory or one that is foreign to the volume; in
    /// the latter case, subdirectories stay in the index.
    pub(super) fn detach_tree(&self, top: OwnedFd, tree: Tree) -> Result<(), Errno> {
        let mut pending = vec![(Rc::new(top), EntryName::unchecked(b"."))];
        while let Some((parent, name)) = pending.pop() {
            let dir = Rc::new(rustix::fs::openat(
                &parent,
                name.c_str(),
                OPEN_DIR,
                Mode::empty(),
            )?);
            let mut names = Vec::new();
            each_entry(&dir, &mut |name, _| {
                names.push(EntryName::unchecked(name.to_bytes()));
                Ok(())
            })?;
            for name in &names {
                let stat = rustix::fs::statat(&dir, name.c_str(), AtFlags::SYMLINK_NOFOLLOW)?;
                let is_dir = stat.st_mode & libc::S_IFMT == libc::S_IFDIR;
                if is_dir {
                    pending.push((Rc::clone(&dir), EntryName::unchecked(name.bytes())));
                }
                let child = self.gfid_at(dir.as_fd(), name.c_str())?;
                if tree == Tree::Stray {
                    match child.filter(|_| !is_dir) {
                        Some(file) if self.entry_matches_handle(file, dir.as_fd(), name)? => {
                            self.invalidate_usage();
                        }
                        Some(_) | None => continue,
                    }
                }
                if !is_dir && stat.st_nlink > 2 {
                    unlinkat(&dir, name.c_str(), AtFlags::empty())?;
                } else if let Some(child) = child {
                    self.listings.invalidate(child);
                    self.drop_handle(child)?;
                    self.digests.arrays.remove(self.private.as_fd(), child)?;
                }
            }
        }
        Ok(())
    }
}
