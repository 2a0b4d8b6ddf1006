//! Clears the setgid bit of a file that a user outside its group changes.
//!
//! The primary clears the bit of a group-executable file by itself. For other files the rule depends
//! on the caller's supplementary groups, which only the client can read.

use mortar_proto::data::{Caller, SetAttr, op};

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult, is_unprivileged, target_object};

impl Fs {
    /// Call before `caller` changes the contents or the owner of `node`.
    pub fn clear_foreign_setgid(&self, caller: Caller, node: NodeId) -> FsResult<()> {
        let kind_and_bits = libc::S_IFMT | libc::S_ISGID | libc::S_IXGRP;
        if is_unprivileged(&caller)
            && let Some(attrs) = self.inodes.last_attrs(node)
            && attrs.mode & kind_and_bits == libc::S_IFREG | libc::S_ISGID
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

pub(super) fn in_group(caller: &Caller, gid: u32) -> bool {
    caller.gid == gid || supplementary_groups(caller.pid).contains(&gid)
}

/// Returns the supplementary groups of process `pid` from /proc, or an empty list if the process is
/// not visible.
pub fn supplementary_groups(pid: u32) -> Vec<u32> {
    let status = mortar_sys::status_of_thread(pid).unwrap_or_default();
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"));
    let groups = groups.unwrap_or_default().split_whitespace();
    groups.filter_map(|group| group.parse().ok()).collect()
}
