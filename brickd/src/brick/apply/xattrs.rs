//! Applies changes to extended attributes and ACLs.

use mortar_common::labels::is_host_label;
use mortar_proto::data::{RemoveXattrStep, SetXattrStep};
use rustix::fs::Mode;
use rustix::io::Errno;

use super::{Stamp, some};
use crate::brick::hot::{Hot, Touch};
use crate::brick::inner::Inner;
use crate::brick::xattr;

impl Inner {
    pub(super) fn set_xattr(&self, stamp: Stamp, step: &SetXattrStep) -> Result<(), Errno> {
        let hot = self.hot(some(step.gfid)?)?;
        let target = self.target(&hot)?;
        // Primaries of older releases also replicate security labels. Ignore them: each host keeps
        // its own.
        if !is_host_label(&step.name) {
            let name = xattr::client_name(&step.name)?;
            self.with_of(&target, |of| xattr::set(of, &name, &step.value))?;
        }
        if let Some(mode) = step.new_mode
            && hot.file_type != libc::S_IFLNK
        {
            self.set_permissions(&target, Mode::from_raw_mode(mode & 0o7777))?;
        }
        self.xattrs_changed(stamp, &hot)
    }

    pub(super) fn remove_xattr(&self, stamp: Stamp, step: &RemoveXattrStep) -> Result<(), Errno> {
        let hot = self.hot(some(step.gfid)?)?;
        let target = self.target(&hot)?;
        if !is_host_label(&step.name) {
            let name = xattr::client_name(&step.name)?;
            self.with_of(&target, |of| xattr::remove(of, &name))?;
        }
        self.xattrs_changed(stamp, &hot)
    }

    fn xattrs_changed(&self, stamp: Stamp, hot: &Hot) -> Result<(), Errno> {
        // Re-read the xattr list: the file system does not store an ACL that is equivalent to the
        // mode.
        let target = self.target(hot)?;
        let presence = self.with_of(&target, xattr::presence)?;
        self.update(hot, |state| {
            state.presence = presence;
            state.touch(Touch::Attributes, stamp.time, stamp.number);
        });
        Ok(())
    }
}
