//! Creates hard links.

use std::os::fd::AsFd;

use mortar_proto::data::LinkStep;
use rustix::fs::AtFlags;
use rustix::io::Errno;

use super::{ChangeStamp, required_gfid};
use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::inode_cache::Touch;
use crate::brick::open_brick::OpenBrick;

impl OpenBrick {
    pub(super) fn link(&self, stamp: ChangeStamp, step: &LinkStep) -> Result<(), Errno> {
        let (parent, gfid) = (required_gfid(step.parent)?, required_gfid(step.gfid)?);
        let name = EntryName::new(parent, &step.name)?;
        let (parent_inode, dir) = self.dir(parent)?;
        let inode = self.cached_inode(gfid)?;
        if inode.is_dir() {
            return Err(Errno::PERM);
        }
        let handle = HandleName::of(gfid);
        let names = self.link_locks.of(gfid);
        // A heal may have just removed the file's last entry on this replica, while it still has
        // others on the primary.
        let has_marker = step.orphan || self.stat_handle(&handle)?.st_nlink <= 1;
        self.create_entry(parent, dir.as_fd(), &name, gfid, || {
            let flags = AtFlags::empty();
            rustix::fs::linkat(&self.handle, handle.c_str(), &dir, name.c_str(), flags)
        })?;
        if has_marker {
            self.unmark_orphan(&handle)?;
        }
        drop(names);
        self.listings
            .add_entry(parent, name.bytes(), inode.file_type);
        self.touch(&inode, Touch::Attributes, stamp.time, stamp.number);
        self.touch(&parent_inode, Touch::Content, stamp.time, stamp.number);
        self.touch_visible_parent(stamp, step.shown_in)
    }
}
