//! Clears the setgid bit of a file that a user outside its group changes.
//!
//! The primary clears the bit of a group-executable file by itself. For other files the rule depends
//! on the caller's supplementary groups, which only the client can read.

use mortar_proto::data::{Caller, SetAttr, op};

use crate::cache::NodeId;
use crate::fs::credentials::in_group;
use crate::fs::{Fs, FsResult, is_unprivileged, target_object};

impl Fs {
    /// Clears the setgid bit of the regular file `node` if the file is not group-executable, and
    /// `caller` is unprivileged and outside the file's group. Call it before `caller` changes the
    /// file's contents or owner.
    pub fn clear_foreign_setgid(&self, caller: Caller, node: NodeId) -> FsResult<()> {
        let kind_and_bits = libc::S_IFMT | libc::S_ISGID | libc::S_IXGRP;
        if let Some(attrs) = self.inodes.last_attrs(node)
            && attrs.mode & kind_and_bits == libc::S_IFREG | libc::S_ISGID
            && is_unprivileged(&caller)
            && !in_group(&caller, attrs.gid)
        {
            let clear = SetAttr {
                gfid: Some(self.inodes.gfid(node)?),
                // The cached group may be stale.
                kill_sgid_of: Some(attrs.gid),
                ..SetAttr::default()
            };
            let (result, sent_at) =
                self.change_op_for_files(&[], caller, op::Op::Setattr(clear))?;
            self.inodes.update_attrs(target_object(&result)?, sent_at);
        }
        Ok(())
    }
}
