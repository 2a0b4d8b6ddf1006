//! Removes directory entries and frees objects that have none left.

use std::os::fd::AsFd;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::data::{RmDirStep, Time, UnlinkStep};
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::{ChangeStamp, Occupant, required_gfid};
use crate::brick::digests::{EntryChange, SMALL_BYTES_MAX};
use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::durable::{OPEN, OPEN_DIR};
use crate::brick::handle::each_entry;
use crate::brick::handle::gfid_of;
use crate::brick::inode_cache::{Dirty, Touch};
use crate::brick::open_brick::{OpenBrick, is_full};

/// Largest file that is freed in one go ([`crate::brick::reclaim`]). Larger files are truncated
/// incrementally.
pub(in crate::brick) const FREE_WHOLE_BYTES_MAX: u64 = 64 << 20;
/// Bytes truncated at a time when freeing a large file, so that other disk I/O can interleave.
const FREE_STEP_BYTES: u64 = 256 << 20;
/// Name prefix, followed by the gfid, of a large file that waits in `txn/` to be freed.
pub(in crate::brick) const FREE_PREFIX: &str = "free-";

/// The action to take when an object's last directory entry is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OnLastUnlink {
    /// The object is still open.
    KeepAsOrphan,
    Free,
}

impl OnLastUnlink {
    pub fn of(orphan: bool) -> Self {
        if orphan {
            OnLastUnlink::KeepAsOrphan
        } else {
            OnLastUnlink::Free
        }
    }
}

impl OpenBrick {
    pub(super) fn unlink(&self, stamp: ChangeStamp, step: &UnlinkStep) -> Result<(), Errno> {
        let (parent, gfid) = (required_gfid(step.parent)?, required_gfid(step.gfid)?);
        let name = EntryName::new(parent, &step.name)?;
        let (parent_inode, dir) = self.dir(parent)?;
        match self.occupant(dir.as_fd(), &name)? {
            Occupant::Object(there) if there == gfid => {
                let last = OnLastUnlink::of(step.orphan);
                let ctime = (!step.keeps_ctime).then_some(stamp.time);
                self.remove_entry(stamp.number, ctime, gfid, last, || {
                    self.change_entries([EntryChange::Remove(&parent_inode, &name)], || {
                        rustix::fs::unlinkat(&dir, name.c_str(), AtFlags::empty())
                    })
                })?;
            }
            Occupant::Object(_) => return Err(Errno::STALE),
            Occupant::Nothing | Occupant::Stray
                if !step.orphan && self.has_lost_name(gfid, stamp) =>
            {
                self.free_orphan(gfid)?
            }
            Occupant::Nothing | Occupant::Stray => self.finish_removal(gfid)?,
        }
        match step.unseen {
            true => {
                self.update(&parent_inode, |state| state.mark_dirty(Dirty::Times));
                self.restore_mtime(&parent_inode);
            }
            false => self.touch(&parent_inode, Touch::Content, stamp.time, stamp.number),
        }
        self.touch_visible_parent(stamp, step.shown_in)
    }

    /// Updates the mtime, ctime and version counters of `directory` after a change to an entry
    /// whose object is in another replica set. Such entries are stored in a separate hidden
    /// directory, so the parent that users see needs this explicit update. Does nothing if
    /// `directory` is `None` or no longer exists.
    pub(super) fn touch_visible_parent(
        &self,
        stamp: ChangeStamp,
        directory: Option<Gfid>,
    ) -> Result<(), Errno> {
        match directory.map(|directory| self.cached_inode(directory)) {
            Some(Ok(inode)) => self.touch(&inode, Touch::Content, stamp.time, stamp.number),
            Some(Err(Errno::NOENT)) | None => {}
            Some(Err(error)) => return Err(error),
        }
        Ok(())
    }

    /// Returns whether the file `gfid` has been without a name on this in-sync replica since before
    /// the change `stamp`. A heal leaves it so if damage has removed its entry. The primary knows of
    /// no such orphan, and would never free it.
    fn has_lost_name(&self, gfid: Gfid, stamp: ChangeStamp) -> bool {
        // A change that is applied again finds the counter of a later one.
        let is_older =
            |it: &crate::brick::inode_cache::CachedInode| it.state().attr_counter < stamp.number;
        !self.state.lock().is_being_healed()
            && self.cached_inode(gfid).is_ok_and(|it| is_older(&it))
            && !mortar_sys::is_planted("keep-nameless-healed-files")
    }

    /// Completes an unlink whose directory entry is already gone, for example after a first attempt
    /// hit ENOSPC. Frees the object if it has neither an entry nor an orphan marker.
    pub(super) fn finish_removal(&self, gfid: Gfid) -> Result<(), Errno> {
        match self.is_orphan(gfid) {
            true => Ok(()),
            false => self.free_orphan(gfid),
        }
    }

    /// Runs `remove` to delete a directory entry of the non-directory `gfid`. If that was the last
    /// entry, `last` decides whether the object is freed or kept as an orphan because it is still
    /// open. An object that survives gets the attribute version `number`, and `ctime` if given.
    pub(super) fn remove_entry(
        &self,
        number: u64,
        ctime: Option<Time>,
        gfid: Gfid,
        last: OnLastUnlink,
        remove: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let _unlinking = self.link_locks.begin_transition(gfid);
        let (is_last, stat) = {
            let _names = self.link_locks.of(gfid);
            let stat = self.stat_handle(&handle)?;
            // Two links, the entry and the handle, mean that this is the last entry.
            let is_last = stat.st_nlink <= 2;
            if is_last && last == OnLastUnlink::KeepAsOrphan {
                self.mark_orphan(&handle)?;
            }
            remove()?;
            (is_last, stat)
        };
        if is_last && last == OnLastUnlink::Free {
            return self.free_existing(gfid, &stat);
        }
        let inode = self.cached_inode(gfid)?;
        match ctime {
            Some(time) => self.touch(&inode, Touch::Attributes, time, number),
            None => self.update(&inode, |state| state.touch_unseen(number)),
        }
        Ok(())
    }

    pub(super) fn rmdir(&self, stamp: ChangeStamp, step: &RmDirStep) -> Result<(), Errno> {
        let (parent, gfid) = (required_gfid(step.parent)?, required_gfid(step.gfid)?);
        let name = EntryName::new(parent, &step.name)?;
        let (parent_inode, dir) = self.dir(parent)?;
        match self.occupant(dir.as_fd(), &name)? {
            Occupant::Object(there) if there == gfid => {
                // Keep the directory open, so that a concurrent write-back does not find its handle
                // stale.
                let _open = self.dir(gfid)?;
                let remove = || {
                    self.change_entries([EntryChange::Remove(&parent_inode, &name)], || {
                        rustix::fs::unlinkat(&dir, name.c_str(), AtFlags::REMOVEDIR)
                    })
                };
                if let Err(error) = remove() {
                    if error != Errno::NOTEMPTY {
                        return Err(error);
                    }
                    self.move_strays_out(gfid)?;
                    remove()?;
                }
                self.forget_dir(gfid)?;
            }
            Occupant::Object(_) => return Err(Errno::STALE),
            Occupant::Nothing | Occupant::Stray if self.has_left_the_volume(gfid) => {
                self.forget_dir(gfid)?
            }
            Occupant::Nothing | Occupant::Stray => {}
        }
        self.touch(&parent_inode, Touch::Content, stamp.time, stamp.number);
        Ok(())
    }

    /// Returns whether another program, such as fsck, has removed the directory `gfid`, removed its
    /// gfid, or moved it out of the brick.
    pub(super) fn has_left_the_volume(&self, gfid: Gfid) -> bool {
        let Ok((_, dir)) = self.dir(gfid) else {
            return false;
        };
        let is_destroyed = rustix::fs::fstat(&dir).is_ok_and(|it| it.st_nlink == 0)
            || gfid_of(dir.as_fd()) == Ok(None);
        let is_moved_out = || {
            let place = self.locate_dir(gfid);
            place.is_ok_and(|it| it.parent_gfid.is_none()) && !self.is_orphan(gfid)
        };
        is_destroyed && !mortar_sys::is_planted("keep-destroyed-directory") || is_moved_out()
    }

    /// Drops the gfid handle, cached inode and cached listing of a removed directory. Its disk
    /// space may be released later, in the background.
    pub(super) fn forget_dir(&self, gfid: Gfid) -> Result<(), Errno> {
        self.listings.invalidate(gfid);
        let kept = self.pin_dir_for_reclaim(gfid);
        self.drop_handle(gfid)?;
        self.queue_reclaim(kept);
        Ok(())
    }

    /// Unlinks the handle of `gfid` and drops the object from the inode cache. A missing handle is
    /// not an error.
    pub(in crate::brick) fn drop_handle(&self, gfid: Gfid) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        self.uncache_around(gfid, || {
            match rustix::fs::unlinkat(&self.handle, handle.c_str(), AtFlags::empty()) {
                Err(Errno::NOENT) => Ok(()),
                other => other,
            }
        })
    }

    /// Deletes the object `gfid` by calling `remove_handle`, and ensures that no stale inode stays
    /// cached. The inode is uncached before the call, to prevent write-back to a deleted object. It
    /// is uncached again afterwards, because a concurrent read may have reloaded it.
    pub(super) fn uncache_around(
        &self,
        gfid: Gfid,
        remove_handle: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        self.inode_cache.remove(gfid);
        let removed = remove_handle();
        self.inode_cache.remove(gfid);
        removed.inspect(|()| self.accounting.record_freed(gfid))
    }

    /// Frees a non-directory that has no directory entry left: removes its gfid handle and cached
    /// inode, and subtracts its size from the usage statistics. Its blocks are normally released in
    /// the background. Succeeds if the handle is already gone.
    pub(in crate::brick) fn free(&self, gfid: Gfid) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let stat = match self.stat_handle(&handle) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => {
                self.inode_cache.remove(gfid);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.free_existing(gfid, &stat)
    }

    fn free_existing(&self, gfid: Gfid, stat: &Stat) -> Result<(), Errno> {
        self.while_freeing(|| self.free_with_array(gfid, stat))
    }

    fn free_with_array(&self, gfid: Gfid, stat: &Stat) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let blocks = stat.st_blocks.max(0).cast_unsigned() * 512;
        let kept = match blocks <= FREE_WHOLE_BYTES_MAX {
            true => self.pin_for_reclaim(gfid, stat),
            false => None,
        };
        let may_have_array = match self.inode_cache.find(gfid) {
            Ok(inode) => inode.sums.lock().may_have_array(),
            Err(_) => stat.st_size.cast_unsigned() > SMALL_BYTES_MAX || self.is_in_doubt(gfid),
        };
        self.inode_cache.remove(gfid);
        if may_have_array {
            self.digests.arrays.remove(self.private.as_fd(), gfid)?;
        }
        if stat.st_mode & libc::S_IFMT != libc::S_IFREG || blocks <= FREE_WHOLE_BYTES_MAX {
            self.drop_handle(gfid)?;
            self.queue_reclaim(kept);
            return Ok(());
        }
        let waiting = format!("{FREE_PREFIX}{gfid}");
        let set_aside = self.uncache_around(gfid, || {
            rustix::fs::renameat(&self.handle, handle.c_str(), &self.txn, &*waiting)
        });
        match set_aside {
            // The entry is already gone, so nothing would retry this.
            Err(error) if is_full(error) => return self.drop_handle(gfid),
            other => other?,
        }
        self.tasks.large_file_reclaim.schedule(Duration::ZERO);
        Ok(())
    }

    /// Returns whether `handle`, an entry in the gfid index `.mortar/handle`, is a regular file
    /// without a gfid xattr. `stat` holds the entry's attributes.
    fn has_lost_gfid(&self, handle: &HandleName, stat: &Stat) -> Result<bool, Errno> {
        Ok(stat.st_mode & libc::S_IFMT == libc::S_IFREG
            && self.gfid_at(self.handle.as_fd(), handle.c_str())?.is_none()
            && !mortar_sys::is_planted("keep-handles-of-strays"))
    }

    /// Frees the orphan `gfid`, an object that was kept without a directory entry. A directory that
    /// a heal moved to `.mortar/orphan` is deleted with its contents. A file that has a directory
    /// entry again only loses its orphan marker. Succeeds if the object is already gone.
    pub(in crate::brick) fn free_orphan(&self, gfid: Gfid) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let place = handle.gfid_c_str();
        match rustix::fs::openat(&self.orphan, place, OPEN_DIR, Mode::empty()) {
            Ok(_) => {
                self.free_tree(gfid)?;
                rustix::fs::unlinkat(&self.orphan, place, AtFlags::REMOVEDIR)?;
                return self.forget_dir(gfid);
            }
            Err(Errno::NOTDIR | Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        let has_name = {
            // A heal displaces entries without holding the object's conflict key. It must not see a
            // marker that is about to be removed.
            let _names = self.link_locks.of(gfid);
            match self.stat_handle(&handle) {
                Ok(stat) if stat.st_nlink == 1 => false,
                // Its other link is a stray, which keeps the data.
                Ok(stat) if self.has_lost_gfid(&handle, &stat)? => {
                    self.drop_handle(gfid)?;
                    self.digests.arrays.remove(self.private.as_fd(), gfid)?;
                    return self.unmark_orphan(&handle);
                }
                Ok(_) | Err(Errno::NOENT) => {
                    self.unmark_orphan(&handle)?;
                    true
                }
                Err(error) => return Err(error),
            }
        };
        if has_name {
            return Ok(());
        }
        match self.cached_inode(gfid) {
            // A heal finds no name to remove for a directory that fsck has moved out of the brick.
            Ok(inode) if inode.is_dir() => {
                if self.has_left_the_volume(gfid) && !mortar_sys::is_planted("keep-moved-directory")
                {
                    self.forget_dir(gfid)?;
                }
            }
            // ENOENT: a file that has lost its gfid. It has no entry and is of no use.
            Ok(_) | Err(Errno::NOENT) => self.free(gfid)?,
            Err(error) => return Err(error),
        }
        self.unmark_orphan(&handle)
    }

    /// Recursively removes the contents of `top`, a directory that a heal moved to
    /// `.mortar/orphan`. Entries without a gfid are moved to `.mortar/stray` instead. A file
    /// survives if it has a hard link elsewhere or is marked as an orphan.
    fn free_tree(&self, top: Gfid) -> Result<(), Errno> {
        let mut pending = vec![top];
        while let Some(&gfid) = pending.last() {
            let (_, dir) = self.dir(gfid)?;
            let mut below = Vec::new();
            let mut names = Vec::new();
            each_entry(&dir, &mut |name, _| {
                names.push(EntryName::unchecked(name.to_bytes()));
                Ok(())
            })?;
            for name in &names {
                let Some(child) = self.gfid_at(dir.as_fd(), name.c_str())? else {
                    self.move_stray_for_heal(gfid, dir.as_fd(), name)?;
                    continue;
                };
                let remove = || match rustix::fs::unlinkat(&dir, name.c_str(), AtFlags::REMOVEDIR) {
                    Ok(()) => self.forget_dir(child),
                    Err(Errno::NOTDIR) => self.unlink_and_free(&dir, name, child),
                    Err(error) => Err(error),
                };
                // A directory that was copied on the brick may repeat the gfid of `top`, which the caller counts.
                match self.account(Some(child).filter(|it| *it != top).as_slice(), remove) {
                    Err(Errno::NOTEMPTY) => below.push(child),
                    removed => removed?,
                }
            }
            if below.is_empty() {
                pending.pop();
            } else {
                pending.extend(below);
            }
        }
        Ok(())
    }

    fn unlink_and_free(
        &self,
        dir: &std::os::fd::OwnedFd,
        name: &EntryName,
        gfid: Gfid,
    ) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let _unlinking = self.link_locks.begin_transition(gfid);
        let is_free = {
            let _names = self.link_locks.of(gfid);
            rustix::fs::unlinkat(dir, name.c_str(), AtFlags::empty())?;
            match self.stat_handle(&handle) {
                Ok(stat) => stat.st_nlink == 1 && !self.is_orphan(gfid),
                Err(Errno::NOENT) => false,
                Err(error) => return Err(error),
            }
        };
        if is_free { self.free(gfid) } else { Ok(()) }
    }

    /// Incrementally frees the large unlinked files in `.mortar/txn`. Stops if the brick closes.
    pub(in crate::brick) fn reclaim_large_files(&self) {
        if let Err(error) = self.free_queued_large_files() {
            tracing::info!(brick = %self.path.display(), %error, "cannot free the space of large deleted files in .mortar/txn: will retry \
                 when the next large file is deleted or the brick restarts");
        }
    }

    fn free_queued_large_files(&self) -> Result<(), Errno> {
        let mut waiting = Vec::new();
        each_entry(&self.txn, &mut |name, _| {
            if name.to_bytes().starts_with(FREE_PREFIX.as_bytes()) {
                waiting.push(EntryName::unchecked(name.to_bytes()));
            }
            Ok(())
        })?;
        for name in &waiting {
            let file =
                rustix::fs::openat(&self.txn, name.c_str(), OPEN | OFlags::RDWR, Mode::empty())?;
            let mut size = rustix::fs::fstat(&file)?.st_size.max(0).cast_unsigned();
            while size > FREE_STEP_BYTES && !self.is_stopped() {
                size -= FREE_STEP_BYTES;
                rustix::fs::ftruncate(&file, size)?;
            }
            if self.is_stopped() {
                return Ok(());
            }
            rustix::fs::unlinkat(&self.txn, name.c_str(), AtFlags::empty())?;
        }
        Ok(())
    }
}
