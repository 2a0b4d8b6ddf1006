//! Applies changes of owner, mode, size, timestamps and project.

use std::os::fd::OwnedFd;

use mortar_common::ProjectId;
use mortar_proto::data::{Presence, SetAttrStep};
use rustix::fs::Mode;
use rustix::io::Errno;

use super::{ChangeStamp, required_gfid};
use crate::brick::digests::{Edit, File};
use crate::brick::disk_format::clamp_time;
use crate::brick::handle::Target;
use crate::brick::inode_cache::{CachedInode, Touch};
use crate::brick::open_brick::OpenBrick;
use crate::brick::xattr;

impl OpenBrick {
    /// Sets an object's quota project, and writes it to the disk at once. Unlike a cached
    /// timestamp, it could not be reconstructed after the process is killed.
    pub(super) fn set_project(&self, stamp: ChangeStamp, step: &SetAttrStep) -> Result<(), Errno> {
        let inode = self.cached_inode(required_gfid(step.gfid)?)?;
        self.update(&inode, |state| {
            state.project = ProjectId(step.project);
            state.touch_unseen(stamp.number);
        });
        self.write_back(&inode)
    }

    pub(super) fn set_attr(&self, stamp: ChangeStamp, step: &SetAttrStep) -> Result<(), Errno> {
        let gfid = required_gfid(step.gfid)?;
        let inode = self.cached_inode(gfid)?;
        if let Some(size) = step.size {
            let (inode, fd) = self.file(gfid)?;
            let truncate = || rustix::fs::ftruncate(&fd, size);
            self.edit(
                File::new(&inode, &fd),
                Edit::Resize(size),
                stamp.number,
                truncate,
            )?;
            self.clear_capability_bit(&inode);
        }
        let target = self.target(&inode)?;
        // Change the owner first: chown clears setuid, setgid and file capabilities.
        if step.uid.is_some() || step.gid.is_some() {
            self.set_owner(&target, step.uid, step.gid)?;
            if !inode.is_dir() {
                self.clear_capability_bit(&inode);
            }
        }
        if let Some(mode) = step.mode
            && inode.file_type != libc::S_IFLNK
        {
            self.set_permissions(&target, Mode::from_raw_mode(mode & 0o7777))?;
        }
        if step.drop_capability {
            self.drop_capability(&inode, &target)?;
        }
        let (atime, mtime) = (step.atime.map(clamp_time), step.mtime.map(clamp_time));
        if atime.is_some() || mtime.is_some() {
            self.set_times(&target, atime, mtime)?;
        }
        let what = if step.size.is_some() {
            Touch::Content
        } else {
            Touch::Attributes
        };
        self.update(&inode, |state| {
            state.touch(what, stamp.time, stamp.number);
            if let Some(mtime) = mtime {
                state.set_mtime(mtime, stamp.number);
            }
            if state.atime.is_some() {
                state.atime = atime.or(state.atime);
            }
            state.unsynced = true;
        });
        Ok(())
    }

    /// Clears a file's setuid and setgid bits and its capabilities, as required when its data
    /// changes. `new_mode` is the mode without those bits, or `None` to keep the mode.
    ///
    /// Removes the `security.capability` xattr only if `drop_capability` is set; otherwise relies
    /// on the kernel, which removes it on every write. Either way, the cached inode is marked as
    /// having no capabilities.
    pub(super) fn clear_privileges(
        &self,
        inode: &CachedInode,
        fd: &std::sync::Arc<OwnedFd>,
        new_mode: Option<u32>,
        drop_capability: bool,
    ) -> Result<(), Errno> {
        if let Some(mode) = new_mode {
            rustix::fs::fchmod(fd, Mode::from_raw_mode(mode & 0o7777))?;
            self.update(inode, |state| state.unsynced = true);
        }
        if drop_capability {
            self.drop_capability(inode, &Target::Fd(std::sync::Arc::clone(fd)))?;
        }
        // The kernel removes file capabilities on every data change.
        self.clear_capability_bit(inode);
        Ok(())
    }

    fn drop_capability(&self, inode: &CachedInode, target: &Target) -> Result<(), Errno> {
        self.with_xattr_target(target, |of| xattr::remove(of, xattr::CAPABILITY))?;
        self.clear_capability_bit(inode);
        Ok(())
    }

    fn clear_capability_bit(&self, inode: &CachedInode) {
        inode.state().presence &= !(Presence::Capability as u32);
    }
}
