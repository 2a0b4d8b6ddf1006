//! Applies heal steps that make an object's metadata and data match the heal source.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_common::ProjectId;
use mortar_common::labels::is_host_label;
use mortar_proto::data::{HealDataStep, HealFileStep, HealObjectStep, Object, Xattr};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::create::NewObject;
use super::write::{punch, size_of_file};
use super::{ChangeStamp, required_gfid};
use crate::brick::digests::{Edit, File};
use crate::brick::disk_format::{self, HandleName, clamp_time};
use crate::brick::durable;
use crate::brick::handle::Target;
use crate::brick::inode_cache::{CachedInode, Dirty, InodeState};
use crate::brick::open_brick::OpenBrick;
use crate::brick::{SpaceClass, preallocation, xattr};

impl OpenBrick {
    pub(super) fn heal_object(
        &self,
        stamp: ChangeStamp,
        step: &HealObjectStep,
    ) -> Result<(), Errno> {
        // Other heals to this disk may have been admitted against the same free space.
        self.set_object(stamp, step, |fd| {
            let mut ranges = step.reserved.iter();
            ranges.try_for_each(|it| self.preallocate_within(SpaceClass::Heal, fd, *it))
        })?;
        let inode = self.cached_inode(required_gfid(step.object.and_then(|it| it.gfid))?)?;
        if inode.is_dir() {
            if step.is_adopted {
                // This replica may heal a third one, which still has the lost names.
                self.mark_names_as_adopted(&inode)?;
            }
            self.take_total(&inode, step.names);
        }
        Ok(())
    }

    /// Returns `outcome`, the result of a heal step on `objects`. After ENOENT, drops from the inode
    /// cache those that were removed outside of Mortar. The next attempt of the heal then finds
    /// them missing, and creates them.
    pub(super) fn uncache_removed(
        &self,
        outcome: Result<(), Errno>,
        objects: &[Option<Gfid>],
    ) -> Result<(), Errno> {
        if outcome != Err(Errno::NOENT) || mortar_sys::is_planted("cache-removed-object") {
            return outcome;
        }
        for gfid in objects.iter().flatten().copied() {
            let Ok(inode) = self.inode_cache.find(gfid) else {
                continue;
            };
            if inode.is_dir() {
                if let Ok(dir) = self.descriptor(&inode)
                    && rustix::fs::fstat(&*dir)?.st_nlink == 0
                {
                    self.forget_dir(gfid)?;
                }
            } else if self.stat_handle(&HandleName::of(gfid)).err() == Some(Errno::NOENT) {
                self.uncache_around(gfid, || Ok(()))?;
            }
        }
        outcome
    }

    /// Makes an object match `step`, apart from its data. `preallocate` recreates its preallocated
    /// ranges if it is a file.
    fn set_object(
        &self,
        stamp: ChangeStamp,
        step: &HealObjectStep,
        preallocate: impl FnOnce(&OwnedFd) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let object = step.object.as_ref().ok_or(Errno::INVAL)?;
        let gfid = required_gfid(object.gfid)?;
        self.keep_if_leaked(gfid)?;
        let inode = match self.cached_inode(gfid) {
            Ok(inode)
                if inode.file_type == object.mode & libc::S_IFMT
                    && self.has_target(&inode, &step.target)? =>
            {
                inode
            }
            Ok(inode) if step.replace => {
                self.demote_to_stray(&inode)?;
                self.create_healed_orphan(stamp, object, &step.target)?
            }
            Ok(_) => return Err(Errno::EXIST),
            Err(Errno::NOENT) if !step.must_exist => {
                self.create_healed_orphan(stamp, object, &step.target)?
            }
            Err(error) => return Err(error),
        };
        if inode.is_file() {
            let fd = self.descriptor(&inode)?;
            let (file, truncate) = (File::new(&inode, &fd), || {
                rustix::fs::ftruncate(&fd, object.size)
            });
            self.edit(file, Edit::Resize(object.size), 0, truncate)?;
            self.settle_after_resize(file, object.size)?;
            preallocate(&fd)?;
        }
        let target = self.target(&inode)?;
        self.set_owner(&target, Some(object.uid), Some(object.gid))?;
        self.heal_xattrs(&target, &step.xattrs)?;
        if inode.file_type != libc::S_IFLNK {
            self.set_permissions(&target, Mode::from_raw_mode(object.mode & 0o7777))?;
        }
        self.set_times(&target, object.atime.map(clamp_time), None)?;
        let presence = self.with_xattr_target(&target, xattr::presence)?;
        let healed = state_of(object, presence);
        let is_retagged = {
            let state = inode.state();
            (state.project, state.born) != (healed.project, healed.born)
        };
        self.update(&inode, |state| {
            let old = std::mem::replace(state, healed);
            (state.on_dirty_list, state.freed) = (old.on_dirty_list, old.freed);
            (state.names, state.total_on_disk) = (old.names, old.total_on_disk);
            state.listing = old.listing;
            state.mark_dirty(Dirty::Times);
        });
        if is_retagged {
            self.write_back(&inode)?;
        }
        Ok(())
    }

    pub(super) fn heal_file(
        &self,
        stamp: ChangeStamp,
        step: &HealFileStep,
        content: &[u8],
    ) -> Result<(), Errno> {
        let (file, entry) = step
            .file
            .as_ref()
            .zip(step.entry.as_ref())
            .ok_or(Errno::INVAL)?;
        let object = file.object.as_ref().ok_or(Errno::INVAL)?;
        let gfid = required_gfid(object.gfid)?;
        if !object.is_file() || object.size != content.len() as u64 {
            return Err(Errno::INVAL);
        }
        if file.xattrs.is_empty() {
            let parent = required_gfid(entry.parent)?;
            let name = disk_format::EntryName::new(parent, &entry.name)?;
            let new = NewObject {
                content,
                ..new_object(stamp, gfid, object, &[])
            };
            match self.create_with_content(&new, (parent, &name)) {
                // The general steps replace what is in the way.
                Err(Errno::EXIST) => {}
                created => return created,
            }
        }
        self.heal_object(stamp, file)?;
        let data = HealDataStep {
            gfid: Some(gfid),
            len: object.size,
            ..HealDataStep::default()
        };
        self.heal_data(&data, content)?;
        // The write has cleared a file capability.
        self.heal_object(stamp, file)?;
        self.heal_entry(stamp, entry)
    }

    /// Creates the regular file `new` as the entry `name` of `parent`. Changes nothing if the
    /// file or the entry exists.
    fn create_with_content(
        &self,
        new: &NewObject<'_>,
        (parent, name): (Gfid, &disk_format::EntryName),
    ) -> Result<(), Errno> {
        let (parent_inode, dir) = self.dir(parent)?;
        let _creating = self.link_locks.begin_transition(new.gfid);
        let inode = self.create_node_at_handle(new)?;
        let handle = HandleName::of(new.gfid);
        let linked = rustix::fs::linkat(
            &self.handle,
            handle.c_str(),
            &dir,
            name.c_str(),
            AtFlags::empty(),
        );
        if let Err(error) = linked {
            self.drop_handle(new.gfid)?;
            return Err(error);
        }
        self.insert_new(inode);
        self.update(&parent_inode, |state| state.mark_dirty(Dirty::Times));
        self.listings.add_entry(parent, name.bytes(), libc::S_IFREG);
        Ok(())
    }

    /// Completes the copy of a migrating object by restoring its original attributes and xattrs.
    /// Fails with ENOENT if the copy does not exist.
    ///
    /// The object's version counters are set to this change's number, because counters of different
    /// replica sets are not comparable.
    pub(super) fn adopt_migrated(
        &self,
        stamp: ChangeStamp,
        step: &HealObjectStep,
    ) -> Result<(), Errno> {
        let gfid = step.object.and_then(|object| object.gfid);
        self.cached_inode(required_gfid(gfid)?)?;
        let object = step.object.map(|object| Object {
            data_counter: stamp.number,
            attr_counter: stamp.number,
            ..object
        });
        let step = HealObjectStep {
            object,
            ..step.clone()
        };
        // The primary has reserved the space.
        self.set_object(stamp, &step, |fd| {
            preallocation::preallocate(fd, &step.reserved)
        })
    }

    pub(super) fn heal_data(&self, step: &HealDataStep, payload: &[u8]) -> Result<(), Errno> {
        let (inode, fd) = self.file(required_gfid(step.gfid)?)?;
        let end = step.offset.checked_add(step.len).ok_or(Errno::FBIG)?;
        let (file, range) = (File::new(&inode, &fd), step.offset..end);
        if step.lost {
            return self.lose(file, range);
        }
        if step.hole {
            self.edit(
                file,
                Edit::Zero {
                    range,
                    size_min: end,
                },
                0,
                || {
                    let size = size_of_file(&fd)?;
                    if step.offset < size {
                        punch(&fd, step.offset, step.len)?;
                    }
                    match end > size {
                        true => rustix::fs::ftruncate(&fd, end),
                        false => Ok(()),
                    }
                },
            )?;
        } else if payload.len() as u64 == step.len {
            let write = || durable::write_all(&fd, step.offset, payload);
            self.edit(file, Edit::Write(step.offset, payload), 0, write)?;
        } else {
            return Err(Errno::INVAL);
        }
        // The write updated the on-disk timestamps; the cached ones are the source's and must be
        // written back.
        self.update(&inode, |state| state.mark_dirty(Dirty::Times));
        Ok(())
    }

    /// Creates `object` for a heal as an orphan, that is, without a directory entry; its entries
    /// are healed separately. Replaces any leftover gfid handle and caches the new inode. `target`
    /// is the symlink target, if any.
    fn create_healed_orphan(
        &self,
        stamp: ChangeStamp,
        object: &Object,
        target: &[u8],
    ) -> Result<Arc<CachedInode>, Errno> {
        let gfid = required_gfid(object.gfid)?;
        let handle = HandleName::of(gfid);
        let new = new_object(stamp, gfid, object, target);
        if object.is_dir() {
            let inode = self.stage_dir(&new)?;
            let name = handle.gfid_c_str();
            self.unmark_orphan(&handle)?;
            self.rename_noreplace(&self.txn, name, &self.orphan, name)?;
            return Ok(self.insert_new(inode));
        }
        self.mark_orphan(&handle)?;
        let inode = match self.create_node_at_handle(&new) {
            Err(Errno::EXIST) => {
                self.drop_handle(gfid)?;
                self.create_node_at_handle(&new)?
            }
            other => other?,
        };
        Ok(self.insert_new(inode))
    }

    /// Returns whether the symlink `inode` has the target `text`. Always `true` for other file
    /// types.
    fn has_target(&self, inode: &CachedInode, text: &[u8]) -> Result<bool, Errno> {
        Ok(inode.file_type != libc::S_IFLNK || self.read_link(inode.gfid)? == text)
    }

    fn heal_xattrs(&self, target: &Target, xattrs: &[Xattr]) -> Result<(), Errno> {
        self.with_xattr_target(target, |of| {
            let list = xattr::list(of)?;
            for name in xattr::names(&list) {
                if !xattrs.iter().any(|kept| kept.name == name) {
                    xattr::remove(of, &xattr::client_name(name)?)?;
                }
            }
            // Skip the source host's security labels, which the previous release may send.
            let mut growing = Vec::new();
            for kept in xattrs.iter().filter(|it| !is_host_label(&it.name)) {
                let name = xattr::client_name(&kept.name)?;
                match xattr::get_all(of, &name) {
                    Ok(old) if old.len() >= kept.value.len() => xattr::set(of, &name, &kept.value)?,
                    Ok(_) | Err(_) => growing.push((name, &kept.value)),
                }
            }
            // These may need the space that the others have just freed.
            for (name, value) in growing {
                xattr::set(of, &name, value)?;
            }
            Ok(())
        })
    }

    /// Removes an object from the volume without deleting its data, when a heal finds that its file
    /// type or symlink target differs. Strips the object's gfid xattr, gfid handle and
    /// orphan marker. The file stays in place until the heal of its directory entry moves it to
    /// `.mortar/stray`.
    fn demote_to_stray(&self, inode: &CachedInode) -> Result<(), Errno> {
        let target = self.target(inode)?;
        self.with_xattr_target(&target, |of| xattr::remove(of, disk_format::XATTR))?;
        self.listings.invalidate(inode.gfid);
        self.drop_handle(inode.gfid)?;
        self.unmark_orphan(&HandleName::of(inode.gfid))
    }

    /// Returns the parent of the directory `gfid` and the directory's name in that parent. Scans
    /// the parent to find the name, and fails with ENOENT if it is not there.
    pub(in crate::brick) fn locate_dir(&self, gfid: Gfid) -> Result<DirLocation, Errno> {
        let (_, dir) = self.dir(gfid)?;
        let ino = rustix::fs::fstat(&dir)?.st_ino;
        let flags = durable::OPEN_DIR;
        let parent = rustix::fs::openat(&dir, c"..", flags, Mode::empty())?;
        let mut found = None;
        crate::brick::handle::each_entry(&parent, &mut |name, entry| {
            if entry.ino() == ino {
                found = Some(disk_format::EntryName::unchecked(name.to_bytes()));
            }
            Ok(())
        })?;
        let name = found.ok_or(Errno::NOENT)?;
        let parent_gfid = crate::brick::handle::gfid_of(parent.as_fd())?;
        Ok(DirLocation {
            parent,
            parent_gfid,
            name,
        })
    }

    /// Returns whether `gfid` has an entry in `.mortar/orphan`: either the marker of a file that is
    /// kept without a directory entry, or a directory that a heal moved out of the tree.
    pub(in crate::brick) fn is_orphan(&self, gfid: Gfid) -> bool {
        let handle = HandleName::of(gfid);
        rustix::fs::statat(&self.orphan, handle.gfid_c_str(), AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }
}

/// The parent and entry name of a directory.
pub(in crate::brick) struct DirLocation {
    pub parent: std::os::fd::OwnedFd,
    /// `None` if the parent is inside `.mortar`.
    pub parent_gfid: Option<Gfid>,
    pub name: disk_format::EntryName,
}

fn new_object<'a>(
    stamp: ChangeStamp,
    gfid: Gfid,
    object: &Object,
    target: &'a [u8],
) -> NewObject<'a> {
    NewObject {
        gfid,
        mode: object.mode,
        uid: object.uid,
        gid: object.gid,
        rdev: object.rdev,
        target,
        content: &[],
        acl_access: &[],
        acl_default: &[],
        placement: &[],
        state: state_of(object, 0),
        atime: object.atime.unwrap_or(stamp.time),
    }
}

fn state_of(object: &Object, presence: u32) -> InodeState {
    let mut state = InodeState::new(
        object.ctime.unwrap_or_default(),
        clamp_time(object.mtime.unwrap_or_default()),
        object.data_counter,
        object.attr_counter,
    );
    state.presence = presence;
    state.project = ProjectId(object.project);
    state.born = object.born;
    let device = matches!(object.mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK);
    state.rdev = device.then_some(object.rdev);
    if object.is_symlink() {
        state.atime = object.atime.map(clamp_time);
    }
    state
}
