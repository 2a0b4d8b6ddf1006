//! Keeps the files in snapshots from granting privileges.
//!
//! Nobody can repair or remove a vulnerable set-user-ID program in a snapshot. `.snaps` is no mount
//! of its own, so `nosuid` and `nodev` cannot apply to it. Its modes must stay as they were, for
//! `cp -a`. So a caller is refused the access through which it would gain something.

use mortar_common::FsError;
use mortar_proto::data::{Caller, HealObjectStep, Object};
use mortar_proto::mount::SnapshotInode;

use super::SnapshotReader;
use super::secondary;
use crate::cache::NodeId;
use crate::fs::FsResult;
use crate::fs::credentials::{in_group, with_ids};
use crate::fs::file_io::handles::OpenPurpose;

const CAPABILITY: &[u8] = b"security.capability";
const ACL: &[u8] = b"system.posix_acl_access";
/// The device numbers of a whiteout, `null`, `zero`, `full`, `random`, `urandom`, `tty` and `ptmx`.
const HARMLESS: [(u32, u32); 8] = [
    (0, 0),
    (1, 3),
    (1, 5),
    (1, 7),
    (1, 8),
    (1, 9),
    (5, 0),
    (5, 2),
];

/// Returns whether `inode` is in a snapshot whose content can never be corrected. That holds for
/// every snapshot except those that a geo-replication secondary shows as its root: a correction at
/// the primary site reaches these with the next transfer.
fn is_frozen(inode: &SnapshotInode) -> bool {
    inode.anchor != secondary::ANCHOR
}

fn has_xattr(header: &HealObjectStep, name: &[u8]) -> bool {
    header.xattrs.iter().any(|it| it.name == name)
}

/// Returns whether `inode` is a device whose every lookup must pass [`check_lookup`]. The lookup is
/// the only place for a check, because the kernel opens a device without a request.
pub(super) fn is_guarded_device(inode: &SnapshotInode, header: &HealObjectStep) -> bool {
    let Object { mode, rdev, .. } = header.object.unwrap_or_default();
    let number = (rustix::fs::major(rdev), rustix::fs::minor(rdev));
    let kind = mode & libc::S_IFMT;
    is_frozen(inode)
        && (kind == libc::S_IFBLK || kind == libc::S_IFCHR && !HARMLESS.contains(&number))
}

/// Fails with EACCES if `caller` is not root, and could open the device with this `header`.
pub(super) fn check_lookup(caller: Caller, header: &HealObjectStep) -> FsResult<()> {
    let device = header.object.unwrap_or_default();
    let uid = with_ids(caller).uid;
    let may_open = device.mode & libc::S_IRWXO != 0
        || device.uid == uid
        || device.mode & libc::S_IRWXG != 0
            && (has_xattr(header, ACL) || in_group(&caller, device.gid));
    match uid != 0 && may_open {
        true => Err(FsError::Access),
        false => Ok(()),
    }
}

impl SnapshotReader<'_> {
    /// Checks an open of `node` for reading. Fails with EACCES if it is for an execution that would
    /// give `caller`, unless that is root, another user, another group or capabilities.
    pub(crate) fn check_open(self, caller: Caller, node: NodeId, flags: i32) -> FsResult<()> {
        let header = self.header(caller, node)?;
        if OpenPurpose::from_flags(flags) != OpenPurpose::Execution
            || !is_frozen(&self.fs.snapshot_inodes.get(node)?.0)
        {
            return Ok(());
        }
        let program = header.object.unwrap_or_default();
        let ids = with_ids(caller);
        let sets_group = libc::S_ISGID | libc::S_IXGRP;
        let is_gain = program.mode & libc::S_ISUID != 0 && program.uid != ids.uid
            || program.mode & sets_group == sets_group && !in_group(&caller, program.gid)
            || has_xattr(&header, CAPABILITY);
        match ids.uid != 0 && is_gain {
            true => Err(FsError::Access),
            false => Ok(()),
        }
    }
}
