//! Applies changes to extended attributes and ACLs.

use mortar_common::labels::is_host_label;
use mortar_proto::data::{RemoveXattrStep, SetXattrStep};
use rustix::fs::Mode;
use rustix::io::Errno;

use super::{ChangeStamp, required_gfid};
use crate::brick::inode_cache::{CachedInode, Touch};
use crate::brick::open_brick::OpenBrick;
use crate::brick::xattr;

impl OpenBrick {
    pub(super) fn set_xattr(&self, stamp: ChangeStamp, step: &SetXattrStep) -> Result<(), Errno> {
        let inode = self.cached_inode(required_gfid(step.gfid)?)?;
        let target = self.target(&inode)?;
        // Each host keeps its own security labels.
        if !is_host_label(&step.name) {
            let name = xattr::client_name(&step.name)?;
            self.with_xattr_target(&target, |of| xattr::set(of, &name, &step.value))?;
        }
        if let Some(mode) = step.new_mode
            && inode.file_type != libc::S_IFLNK
        {
            self.set_permissions(&target, Mode::from_raw_mode(mode & 0o7777))?;
        }
        self.xattrs_changed(stamp, &inode)
    }

    pub(super) fn remove_xattr(
        &self,
        stamp: ChangeStamp,
        step: &RemoveXattrStep,
    ) -> Result<(), Errno> {
        let inode = self.cached_inode(required_gfid(step.gfid)?)?;
        let target = self.target(&inode)?;
        if !is_host_label(&step.name) {
            let name = xattr::client_name(&step.name)?;
            self.with_xattr_target(&target, |of| xattr::remove(of, &name))?;
        }
        self.xattrs_changed(stamp, &inode)
    }

    fn xattrs_changed(&self, stamp: ChangeStamp, inode: &CachedInode) -> Result<(), Errno> {
        // Re-read the xattr list: the file system does not store an ACL that is equivalent to the
        // mode.
        let target = self.target(inode)?;
        let presence = self.with_xattr_target(&target, xattr::presence)?;
        self.update(inode, |state| {
            state.presence = presence;
            state.touch(Touch::Attributes, stamp.time, stamp.number);
        });
        Ok(())
    }
}
