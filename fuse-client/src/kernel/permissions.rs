//! Permission checks where the kernel's are not enough: under `root-squash`, and in a user namespace.
//!
//! The kernel checks permissions, but exempts root and processes with capabilities. So every
//! request is checked again here, by uid and groups alone. Squashed root is checked as, and acts as,
//! uid and gid 65534. This does not restrain anyone who can run a different client.

use std::cell::OnceCell;

use mortar_common::FsError;
use mortar_proto::data::{Caller, Presence};

use super::request::{Operation, Request};
use super::user_namespace::IdMap;
use crate::cache::{Attrs, NodeId};
use crate::fs::credentials::{NOBODY, supplementary_groups, with_ids};
use crate::fs::{
    AttrChange, Fs, FsResult, KillSetId, LOSS_XATTR, OpenArgs, TimeChange, XattrReply,
};

/// Open flag that the kernel sets when it opens a file for execution.
const FMODE_EXEC: i32 = 0x20;

const ACL: &[u8] = b"system.posix_acl_access";

/// Maximum size of an xattr value.
const ACL_BYTES_MAX: u32 = 64 << 10;
const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;

/// Checks the permissions for `request` without root's privileges. Under root squashing, a caller
/// with uid 0 becomes `nobody`. Otherwise the root of the user namespace `ids` stays privileged
/// over the inodes whose owners that namespace maps. Does nothing if neither applies.
///
/// A non-root process can also be privileged, through capabilities. So every request is treated as
/// unprivileged: it fails unless the caller's uid and groups permit it, and its writes clear the
/// file's setuid and setgid bits.
pub fn check_permissions(fs: &Fs, ids: Option<&IdMap>, request: &mut Request<'_>) -> FsResult<()> {
    let squashes = fs.squashes_root();
    if !squashes && ids.is_none() {
        return Ok(());
    }
    // That attribute belongs to this host's mount, and not to the volume.
    if let Operation::GetXattr { name, .. } | Operation::SetXattr { name, .. } = request.op
        && name == LOSS_XATTR.as_bytes()
    {
        return Ok(());
    }
    let (caller, groups) = match with_ids(request.caller) {
        root @ Caller { uid: 0, .. } if squashes => (
            Caller {
                uid: NOBODY,
                gid: NOBODY,
                ..root
            },
            OnceCell::from(Vec::new()),
        ),
        caller => (caller, OnceCell::new()),
    };
    let root_of = ids.filter(|it| !squashes && it.users.outside(0) == Some(caller.uid));
    let checker = PermissionChecker {
        fs,
        caller,
        groups,
        ids,
        root_of,
    };
    checker.check_operation(request.node, &request.op)?;
    checker.clear_setid_bits(request.node, &mut request.op)?;
    request.caller = caller;
    Ok(())
}

struct PermissionChecker<'a> {
    fs: &'a Fs,
    caller: Caller,
    /// The caller's supplementary groups, loaded on first use.
    groups: OnceCell<Vec<u32>>,
    ids: Option<&'a IdMap>,
    /// The user namespace in which the caller is root.
    root_of: Option<&'a IdMap>,
}

impl PermissionChecker<'_> {
    fn in_group(&self, group: u32) -> bool {
        // `/proc` shows an unmapped group as `nobody`.
        let outside = |id| {
            self.ids.map_or(Some(id), |it| {
                it.groups.outside(id).filter(|_| id != NOBODY)
            })
        };
        let load = || {
            supplementary_groups(self.caller.pid)
                .into_iter()
                .filter_map(outside)
                .collect()
        };
        group == self.caller.gid
            || self
                .root_of
                .is_some_and(|it| it.groups.inside(group).is_some())
            || self.groups.get_or_init(load).contains(&group)
    }

    fn is_root_over(&self, attrs: &Attrs) -> bool {
        self.root_of.is_some_and(|it| it.maps(attrs))
    }

    fn owns(&self, attrs: &Attrs) -> bool {
        attrs.uid == self.caller.uid || self.is_root_over(attrs)
    }

    fn check_operation(&self, node: NodeId, op: &Operation<'_>) -> FsResult<()> {
        match op {
            // The kernel resolves a file handle.
            Operation::Lookup { name: b"." | b".." } => Ok(()),
            Operation::Lookup { .. } => self.check_access(node, SEARCH),
            Operation::MkNod { mode, .. } if is_device(*mode) => Err(FsError::NotPermitted),
            Operation::Symlink { .. }
            | Operation::MkNod { .. }
            | Operation::Create { .. }
            | Operation::TmpFile { .. } => self.check_access(node, WRITE | SEARCH),
            Operation::Link { of, .. } => {
                self.check_access(node, WRITE | SEARCH)?;
                self.check_link(*of)
            }
            Operation::Unlink { name } | Operation::RmDir { name } => self.check_remove(node, name),
            Operation::Rename {
                name,
                to,
                to_name,
                flags,
            } => {
                self.check_remove(node, name)?;
                if node != *to {
                    self.check_reparent(node, name)?;
                    if flags & libc::RENAME_EXCHANGE != 0 {
                        self.check_reparent(*to, to_name)?;
                    }
                }
                match self.check_remove(*to, to_name) {
                    Err(FsError::NotFound) => Ok(()),
                    result => result,
                }
            }
            Operation::Open(how) => self.check_access(node, required_access(*how)),
            Operation::OpenDir => self.check_access(node, READ),
            Operation::SetAttr(change) => self.check_setattr(node, change),
            Operation::SetXattr { name, .. } | Operation::RemoveXattr { name } => {
                match is_user_xattr(name) {
                    true => self.check_access(node, WRITE),
                    false if name.starts_with(b"system.posix_acl_") => self.check_owner(node),
                    false => Err(FsError::NotPermitted),
                }
            }
            Operation::GetXattr { name, .. } if is_user_xattr(name) => {
                self.check_access(node, READ)
            }
            Operation::GetXattr { name, .. } if name.starts_with(b"trusted.") => {
                Err(FsError::NoAttribute)
            }
            // These need no permission, or go through a handle that was checked at open.
            Operation::GetAttr { .. }
            | Operation::ReadLink
            | Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Flush { .. }
            | Operation::Release { .. }
            | Operation::Fsync { .. }
            | Operation::ReadDir { .. }
            | Operation::ReleaseDir { .. }
            | Operation::FsyncDir { .. }
            | Operation::StatFs
            | Operation::GetXattr { .. }
            | Operation::ListXattr { .. }
            | Operation::Access
            | Operation::GetLock(_)
            | Operation::SetLock { .. }
            | Operation::Fallocate { .. }
            | Operation::Seek { .. }
            | Operation::CopyRange { .. }
            | Operation::Ioctl
            | Operation::Unsupported => Ok(()),
        }
    }

    fn attrs(&self, node: NodeId) -> FsResult<Attrs> {
        self.fs.getattr(self.caller, node).map(|(attrs, _)| attrs)
    }

    /// Modifies `op` to clear setuid and setgid bits as for an unprivileged caller: writes and
    /// truncation clear both, and setgid is dropped from a new mode if the caller is not in the
    /// file's group. The kernel does not request this for callers with CAP_FSETID.
    fn clear_setid_bits(&self, node: NodeId, op: &mut Operation<'_>) -> FsResult<()> {
        match op {
            Operation::Write { how, .. } => how.kill_suidgid |= !how.from_page_cache,
            Operation::Open(how) => how.kill = KillSetId::Yes,
            Operation::SetAttr(change) => {
                if change.size.is_some() {
                    change.kill = KillSetId::Yes;
                }
                if let Some(mode) = &mut change.mode
                    && !self.in_group(self.attrs(node)?.gid)
                {
                    *mode &= !libc::S_ISGID;
                }
            }
            Operation::Create { mode, how, .. } | Operation::TmpFile { mode, how } => {
                how.kill = KillSetId::Yes;
                self.clear_setgid_on_create(node, mode)?;
            }
            Operation::MkNod { mode, .. } if *mode & libc::S_IFMT != libc::S_IFDIR => {
                self.clear_setgid_on_create(node, mode)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Clears setgid in the `mode` of a new file if its parent directory is setgid and the caller
    /// is not in that directory's group, which the file inherits.
    fn clear_setgid_on_create(&self, dir: NodeId, mode: &mut u32) -> FsResult<()> {
        let attrs = self.attrs(dir)?;
        if attrs.mode & libc::S_ISGID != 0 && !self.in_group(attrs.gid) {
            *mode &= !libc::S_ISGID;
        }
        Ok(())
    }

    /// Checks that the caller may create a hard link to the inode `of`, and fails with EPERM
    /// otherwise. The owner always may. Others need a regular file that they can read and write and
    /// that is neither setuid nor executable setgid. These are the `fs.protected_hardlinks` rules,
    /// applied whatever that sysctl is set to.
    fn check_link(&self, of: NodeId) -> FsResult<()> {
        let attrs = self.attrs(of)?;
        let runs_as_group = libc::S_ISGID | libc::S_IXGRP;
        let is_plain = attrs.mode & libc::S_IFMT == libc::S_IFREG
            && attrs.mode & libc::S_ISUID == 0
            && attrs.mode & runs_as_group != runs_as_group;
        match self.owns(&attrs) || is_plain && self.check_access(of, READ | WRITE).is_ok() {
            true => Ok(()),
            false => Err(FsError::NotPermitted),
        }
    }

    /// Checks that the caller may move the entry `name` to another parent directory. If the entry
    /// is a directory, this needs write permission on it, because its `..` changes.
    fn check_reparent(&self, dir: NodeId, name: &[u8]) -> FsResult<()> {
        let entry = self.fs.lookup(self.caller, dir, name)?;
        let is_dir = entry.attrs.mode & libc::S_IFMT == libc::S_IFDIR;
        let result = match is_dir {
            true => self.check_access(entry.node, WRITE),
            false => Ok(()),
        };
        self.fs.forget(entry.node, 1);
        result
    }

    fn check_access(&self, node: NodeId, wanted: u32) -> FsResult<()> {
        let attrs = self.attrs(node)?;
        let mut is_allowed = self.mode_permissions(&attrs) & wanted == wanted;
        if attrs.uid != self.caller.uid
            && attrs.presence & Presence::AclAccess as u32 != 0
            && let Ok(XattrReply::Bytes(acl)) =
                self.fs.getxattr(self.caller, node, ACL, ACL_BYTES_MAX)
        {
            is_allowed = self.acl_allows(&attrs, &acl, wanted).unwrap_or(is_allowed);
        }
        match is_allowed || self.is_root_over(&attrs) {
            true => Ok(()),
            false => Err(FsError::Access),
        }
    }

    fn check_owner(&self, node: NodeId) -> FsResult<()> {
        match self.owns(&self.attrs(node)?) {
            true => Ok(()),
            false => Err(FsError::NotPermitted),
        }
    }

    /// Checks that the caller may unlink or replace the entry `name` in `dir`. This needs write and
    /// search permission on the directory. If the directory is sticky and belongs to someone else,
    /// also looks up the entry, which must exist and belong to the caller.
    fn check_remove(&self, dir: NodeId, name: &[u8]) -> FsResult<()> {
        self.check_access(dir, WRITE | SEARCH)?;
        let attrs = self.attrs(dir)?;
        if attrs.mode & libc::S_ISVTX == 0 || self.owns(&attrs) {
            return Ok(());
        }
        let entry = self.fs.lookup(self.caller, dir, name)?;
        self.fs.forget(entry.node, 1);
        match self.owns(&entry.attrs) {
            true => Ok(()),
            false => Err(FsError::NotPermitted),
        }
    }

    fn check_setattr(&self, node: NodeId, change: &AttrChange) -> FsResult<()> {
        let attrs = self.attrs(node)?;
        if self.is_root_over(&attrs) {
            return Ok(());
        }
        let changes_owner = change.uid.is_some_and(|uid| uid != attrs.uid);
        let is_foreign_group = |group: u32| group != attrs.gid && !self.in_group(group);
        if changes_owner || change.gid.is_some_and(is_foreign_group) {
            return Err(FsError::NotPermitted);
        }
        if change.mode.is_some() || change.uid.is_some() || change.gid.is_some() {
            self.check_owner(node)?;
        }
        if change.size.is_some() && change.handle.is_none() {
            self.check_access(node, WRITE)?;
        }
        let times = [&change.atime, &change.mtime];
        if times.iter().any(|it| matches!(it, Some(TimeChange::To(_)))) {
            return self.check_owner(node);
        }
        // Setting the times to now, as touch(1) does, needs only write permission.
        let touches = change.size.is_none() && times.iter().any(|it| it.is_some());
        match touches && attrs.uid != self.caller.uid {
            true => self.check_access(node, WRITE),
            false => Ok(()),
        }
    }
}

impl PermissionChecker<'_> {
    /// Returns the rwx bits (0 to 7) that the file mode in `attrs` grants the caller.
    fn mode_permissions(&self, attrs: &Attrs) -> u32 {
        let rights = |shift: u32| attrs.mode >> shift & 7;
        match attrs.uid == self.caller.uid {
            true => rights(6),
            false if rights(3) != rights(0) && self.in_group(attrs.gid) => rights(3),
            false => rights(0),
        }
    }

    /// Returns whether the POSIX access ACL `acl` (in xattr format) grants the rwx bits `wanted` to
    /// the caller, who must not be the owner. Of several matching group entries, one must grant all
    /// the bits. Returns `None` if no entry applies, which means that the ACL is malformed.
    fn acl_allows(&self, attrs: &Attrs, acl: &[u8], wanted: u32) -> Option<bool> {
        const USER: u32 = 0x02;
        const GROUP_OWNER: u32 = 0x04;
        const GROUP: u32 = 0x08;
        const MASK: u32 = 0x10;
        const OTHER: u32 = 0x20;
        let number = |bytes: &[u8]| {
            bytes
                .iter()
                .rev()
                .fold(0, |sum, byte| sum << 8 | u32::from(*byte))
        };
        let (_version, entries) = acl.split_at_checked(4)?;
        let entries = entries.chunks_exact(8);
        let entries: Vec<(u32, u32, u32)> = entries
            .map(|it| (number(&it[..2]), number(&it[2..4]), number(&it[4..])))
            .collect();
        let of = |tag| entries.iter().find(|it| it.0 == tag).map(|it| it.1);
        let mask = of(MASK).unwrap_or(7);
        let grants = |rights: u32| rights & wanted == wanted;
        let user = (USER, self.caller.uid);
        if let Some((_, rights, _)) = entries.iter().find(|it| (it.0, it.2) == user) {
            return Some(grants(rights & mask));
        }
        let matches_caller = |it: &&(u32, u32, u32)| {
            it.0 == GROUP_OWNER && self.in_group(attrs.gid) || it.0 == GROUP && self.in_group(it.2)
        };
        let groups = entries
            .iter()
            .filter(matches_caller)
            .map(|it| grants(it.1 & mask));
        groups
            .reduce(|one, other| one | other)
            .or(of(OTHER).map(grants))
    }
}

fn required_access(how: OpenArgs) -> u32 {
    let truncates = if how.flags & libc::O_TRUNC != 0 {
        WRITE
    } else {
        0
    };
    truncates
        | match how.flags & libc::O_ACCMODE {
            // Executing a file needs execute permission, not read permission.
            libc::O_RDONLY if how.flags & FMODE_EXEC != 0 => SEARCH,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        }
}

fn is_user_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.")
}

fn is_device(mode: u32) -> bool {
    matches!(mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK)
}
