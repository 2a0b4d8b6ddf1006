//! GETXATTR, LISTXATTR, SETXATTR, REMOVEXATTR.

use bytes::Bytes;
use mortar_common::labels::is_host_label;
use mortar_common::placement::begin::Wish;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{
    Caller, GetXattr, ListXattr, Presence, RemoveXattr, SetXattr, op, result,
};
use tracing::info;

use super::{Fs, FsResult, KillSetId, is_ordinary};
use crate::cache::{Attrs, NodeId};
use mortar_client::session::Effect;

/// The kernel's limits on the length of an xattr name and value.
const NAME_BYTES_MAX: usize = 255;
const VALUE_BYTES_MAX: usize = 65_536;

/// The cache key of an inode's list of xattr names.
const ALL_NAMES: &[u8] = b"";

const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
const ACL_DEFAULT: &[u8] = b"system.posix_acl_default";

/// The result of GETXATTR or LISTXATTR.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum XattrAnswer {
    /// The caller asked for the length only.
    Len(u32),
    /// The value or the list of names.
    Bytes(Bytes),
}

impl Fs {
    /// Returns the value of an extended attribute, or only its length if the buffer size is 0. Uses
    /// the caches where possible, because `ls -l` and every first write query attributes that
    /// usually do not exist.
    pub fn getxattr(
        &self,
        caller: Caller,
        node: NodeId,
        name: &[u8],
        room: u32,
    ) -> FsResult<XattrAnswer> {
        let gfid = self.inodes.gfid(node)?;
        let kind = presence_of(name)?;
        let attrs = self.inodes.fresh(node).map(|(attrs, _)| attrs);
        let known = match &attrs {
            Some(attrs) if !attrs.has(kind) => Some(None),
            Some(attrs) if is_kept(kind) => self.xattrs.get(node, name, attrs),
            Some(_) | None => None,
        };
        if let Some(value) = known {
            return fit(value.ok_or(FsError::NoAttribute)?, room);
        }
        let get = GetXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
        };
        let told = self.read_op(caller, op::Op::Getxattr(get));
        let value = match told.map(|(result, _, _)| result.ok) {
            Ok(Some(result::Ok::Bytes(value))) => Some(value),
            Ok(_) => return Err(FsError::Io),
            Err(FsError::NoAttribute) => None,
            Err(error) => return Err(error),
        };
        if let Some(attrs) = attrs.filter(|_| is_kept(kind)) {
            self.xattrs.put(node, name, &attrs, value.clone());
        }
        fit(value.ok_or(FsError::NoAttribute)?, room)
    }

    /// Returns an inode's extended attribute names, each NUL-terminated, or only the length of the
    /// list if the buffer size is 0.
    pub fn listxattr(&self, caller: Caller, node: NodeId, room: u32) -> FsResult<XattrAnswer> {
        let gfid = self.inodes.gfid(node)?;
        let attrs = self.inodes.fresh(node).map(|(attrs, _)| attrs);
        let known = match &attrs {
            Some(Attrs { presence: 0, .. }) => Some(Bytes::new()),
            Some(attrs) => self.xattrs.get(node, ALL_NAMES, attrs).flatten(),
            None => None,
        };
        let mut names = match known {
            Some(names) => names,
            None => {
                let list = op::Op::Listxattr(ListXattr { gfid: Some(gfid) });
                let (result, _, _) = self.read_op(caller, list)?;
                let Some(result::Ok::Bytes(names)) = result.ok else {
                    return Err(FsError::Io);
                };
                if let Some(attrs) = &attrs {
                    self.xattrs.put(node, ALL_NAMES, attrs, Some(names.clone()));
                }
                names
            }
        };
        let is_ordinary = is_ordinary(&caller);
        let is_left_out = |name: &[u8]| {
            // Bricks of older releases also list their host's security labels.
            is_host_label(name.strip_suffix(b"\0").unwrap_or(name))
                || is_ordinary && name.starts_with(b"trusted.")
        };
        if names.split_inclusive(|byte| *byte == 0).any(is_left_out) {
            names = names
                .split_inclusive(|byte| *byte == 0)
                .filter(|name| !is_left_out(name))
                .flatten()
                .copied()
                .collect();
        }
        fit(names, room)
    }

    /// Sets an extended attribute, with `flags` as in setxattr(2). Setting an access ACL may clear
    /// setgid.
    pub fn setxattr(
        &self,
        caller: Caller,
        node: NodeId,
        name: &[u8],
        value: &[u8],
        flags: u32,
        kill_sgid: KillSetId,
    ) -> FsResult<()> {
        let gfid = self.inodes.gfid(node)?;
        presence_of(name)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(FsError::TooBig);
        }
        let kill_sgid = name == ACL_ACCESS
            && match kill_sgid {
                KillSetId::Yes => true,
                KillSetId::No => false,
                KillSetId::NotTold => {
                    let (attrs, _) = self.getattr(caller, node)?;
                    is_ordinary(&caller) && !in_group(&caller, attrs.gid)
                }
            };
        let set = SetXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
            flags,
            kill_sgid,
            by_name: self.comes_by_name(caller, node, gfid),
        };
        let outcome = self.change_op(caller, op::Op::Setxattr(set), Effect::Once);
        self.note_refusal(caller, &outcome);
        if outcome.as_ref().is_err_and(|it| *it == FsError::Invalid)
            && name == Wish::XATTR.as_bytes()
        {
            info!(
                "cannot set {} to '{}': the value must be 'together' or 'spread', and only \
                 directories accept it",
                Wish::XATTR,
                value.escape_ascii()
            );
        }
        let (_, sent_at) = outcome?;
        self.expire_if_not_told(node, sent_at);
        Ok(())
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, caller: Caller, node: NodeId, name: &[u8]) -> FsResult<()> {
        let gfid = self.inodes.gfid(node)?;
        let kind = presence_of(name)?;
        let was_there = self.inodes.last(node).is_none_or(|attrs| attrs.has(kind));
        let remove = RemoveXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            by_name: self.comes_by_name(caller, node, gfid),
        };
        let outcome = self.change_op(caller, op::Op::Removexattr(remove), Effect::Once);
        self.note_refusal(caller, &outcome);
        let (_, sent_at) = match (outcome, kind) {
            // Removing an ACL that does not exist is not an error.
            (Err(FsError::NoAttribute), Presence::AclAccess | Presence::AclDefault) => {
                return Ok(());
            }
            // The kernel removes the capability before a write, and another mount has just done so.
            (Err(FsError::NoAttribute), Presence::Capability) if was_there => return Ok(()),
            (outcome, _) => outcome?,
        };
        self.expire_if_not_told(node, sent_at);
        Ok(())
    }

    /// Returns whether the request may have reached the inode through a stale dentry: the file is
    /// not open on this mount, and the request is not a retry after ESTALE.
    fn comes_by_name(&self, caller: Caller, node: NodeId, gfid: Gfid) -> bool {
        !self.handles.is_open(gfid) && !self.retries.is_second_try(caller.pid, node)
    }

    pub(super) fn note_refusal<T>(&self, caller: Caller, outcome: &FsResult<T>) {
        if matches!(outcome, Err(FsError::Stale)) {
            self.retries.refused(caller.pid);
        }
    }

    /// Expires an inode's cached attributes if they predate this mount's xattr change sent at
    /// `sent_at`, so that their xattr presence bits are not stale.
    fn expire_if_not_told(&self, node: NodeId, sent_at: std::time::Instant) {
        if self
            .inodes
            .sent_at(node)
            .is_none_or(|known| known < sent_at)
        {
            self.inodes.expire(node);
        }
    }
}

/// Returns the presence bit that tells whether an inode has any xattr of the class of `name`, or an
/// error if the name is invalid or unsupported.
///
/// Labels of the host's security modules are unsupported, as on other FUSE file systems. Where such
/// a module is active, the kernel handles them without a request.
fn presence_of(name: &[u8]) -> FsResult<Presence> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::Range);
    }
    if is_host_label(name) {
        return Err(FsError::NotSupported);
    }
    match name {
        b"security.capability" => Ok(Presence::Capability),
        ACL_ACCESS => Ok(Presence::AclAccess),
        ACL_DEFAULT => Ok(Presence::AclDefault),
        b"user." | b"security." | b"trusted." => Err(FsError::Invalid),
        _ if name.starts_with(b"user.") => Ok(Presence::User),
        _ if name.starts_with(b"security.") => Ok(Presence::Security),
        _ if name.starts_with(b"trusted.") => Ok(Presence::Trusted),
        _ => Err(FsError::NotSupported),
    }
}

/// Returns whether xattrs of the class `kind` are cached. ACLs and file capabilities are not: the
/// kernel caches ACLs itself, and relies on the reply to decide whether to clear capabilities.
fn is_kept(kind: Presence) -> bool {
    matches!(
        kind,
        Presence::User | Presence::Security | Presence::Trusted
    )
}

fn fit(bytes: Bytes, room: u32) -> FsResult<XattrAnswer> {
    let len = u32::try_from(bytes.len()).map_err(|_| FsError::TooBig)?;
    match room {
        0 => Ok(XattrAnswer::Len(len)),
        room if len > room => Err(FsError::Range),
        _ => Ok(XattrAnswer::Bytes(bytes)),
    }
}

/// Returns whether the caller is a member of the group `gid`. Reads supplementary groups from
/// `/proc`, because FUSE requests do not carry them.
fn in_group(caller: &Caller, gid: u32) -> bool {
    caller.gid == gid
        || std::fs::read_to_string(format!("/proc/{}/status", caller.pid)).is_ok_and(|status| {
            status
                .lines()
                .find_map(|line| line.strip_prefix("Groups:"))
                .is_some_and(|groups| groups.split_whitespace().any(|g| g.parse() == Ok(gid)))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_a_bit_or_are_not_supported() {
        assert_eq!(presence_of(b"user.a"), Ok(Presence::User));
        assert_eq!(presence_of(b"security.NTACL"), Ok(Presence::Security));
        assert_eq!(presence_of(b"security.selinux"), Err(FsError::NotSupported));
        assert_eq!(
            presence_of(b"security.capability"),
            Ok(Presence::Capability)
        );
        assert_eq!(presence_of(b"system.nfs4_acl"), Err(FsError::NotSupported));
        assert_eq!(presence_of(b"user."), Err(FsError::Invalid));
    }

    #[test]
    fn a_value_fits_or_is_refused() {
        let bytes = || Bytes::from_static(b"12345");
        assert_eq!(fit(bytes(), 0), Ok(XattrAnswer::Len(5)));
        assert_eq!(fit(bytes(), 4), Err(FsError::Range));
        assert!(matches!(fit(bytes(), 5), Ok(XattrAnswer::Bytes(_))));
    }
}
