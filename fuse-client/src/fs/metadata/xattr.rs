//! GETXATTR, LISTXATTR, SETXATTR, REMOVEXATTR.

use bytes::Bytes;
use mortar_common::labels::is_host_label;
use mortar_common::name::PATHINFO_XATTR;
use mortar_common::placement::policy::PlacementPolicy;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{
    Caller, GetXattr, ListXattr, Presence, RemoveXattr, ServiceLockRef, SetXattr, op, result,
};
use mortar_proto::service_locks::ServiceLockFencing;
use tracing::info;

use crate::cache::{Attrs, NodeId};
use crate::fs::coherence::syscall_retries::Cause;
use crate::fs::credentials::{in_group, may_list_trusted};
use crate::fs::{Fs, FsResult, KillSetId, LOSS_XATTR, is_unprivileged};
use mortar_client::session::Idempotency;

/// The kernel's limits on the length of an xattr name and value.
const NAME_BYTES_MAX: usize = 255;
const VALUE_BYTES_MAX: usize = 65_536;

/// The cache key of an inode's list of xattr names.
const NAME_LIST_KEY: &[u8] = b"";

const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
const ACL_DEFAULT: &[u8] = b"system.posix_acl_default";

/// The result of GETXATTR or LISTXATTR.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum XattrReply {
    /// The caller asked for the length only.
    Len(u32),
    /// The value or the list of names.
    Bytes(Bytes),
}

impl Fs {
    /// Returns the value of an extended attribute, or only its length if `buffer_size` is 0.
    /// Answers from the cache where possible, because `ls -l` and the kernel's check before a write
    /// query xattrs that usually do not exist.
    pub fn getxattr(
        &self,
        caller: Caller,
        node: NodeId,
        name: &[u8],
        buffer_size: u32,
    ) -> FsResult<XattrReply> {
        if node.is_in_snapshots() {
            let header = self.snapshots().header(caller, node)?;
            return fit_to_buffer(
                header
                    .xattrs
                    .iter()
                    .find(|it| it.name == name)
                    .ok_or(FsError::NoAttribute)?
                    .value
                    .clone(),
                buffer_size,
            );
        }
        let gfid = self.inodes.gfid(node)?;
        if name == PATHINFO_XATTR {
            return fit_to_buffer(self.path_info(caller, gfid)?, buffer_size);
        }
        if name == LOSS_XATTR.as_bytes() {
            return fit_to_buffer(self.loss_reporter().describe(caller)?, buffer_size);
        }
        if let Some(service_lock) = ServiceLockRef::from_xattr(name) {
            let value = self
                .handles
                .may_have_pages_of(service_lock)
                .then(Bytes::new);
            return fit_to_buffer(value.ok_or(FsError::NoAttribute)?, buffer_size);
        }
        if let Some(pool) = ServiceLockFencing::pool_of_xattr(name) {
            let fencing = self.callers.fencing_of(caller, pool, self.router.pool());
            let value = Bytes::from_static(fencing.to_value());
            return fit_to_buffer(value, buffer_size);
        }
        let kind = presence_of(name)?;
        let attrs = self.cached_attrs(node, gfid).map(|(attrs, _)| attrs);
        let cached = match &attrs {
            Some(attrs) if !attrs.has_xattrs(kind) => Some(None),
            Some(attrs) if is_cacheable(kind) => self.xattrs.get(node, name, attrs),
            Some(_) | None => None,
        };
        if let Some(value) = cached {
            return fit_to_buffer(value.ok_or(FsError::NoAttribute)?, buffer_size);
        }
        let get = GetXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
        };
        let reply = self.read_op(caller, op::Op::Getxattr(get));
        self.record_if_estale(caller, &reply);
        let value = match reply.map(|(result, _, _)| result.ok) {
            Ok(Some(result::Ok::Bytes(value))) => Some(value),
            Ok(_) => return Err(FsError::Io),
            Err(FsError::NoAttribute) => None,
            Err(error) => return Err(error),
        };
        if let Some(attrs) = attrs.filter(|_| is_cacheable(kind)) {
            self.xattrs.put(node, name, &attrs, value.clone());
        }
        fit_to_buffer(value.ok_or(FsError::NoAttribute)?, buffer_size)
    }

    /// Returns the hosts and brick paths at which `gfid` is stored.
    fn path_info(&self, caller: Caller, gfid: Gfid) -> FsResult<Bytes> {
        let get = op::Op::Getxattr(GetXattr {
            gfid: Some(gfid),
            name: Bytes::from_static(PATHINFO_XATTR),
        });
        let mut reply = self.send_ops(caller, vec![get], &[], Idempotency::Read)?;
        let Some(result::Ok::Bytes(path)) = reply.take(0)?.ok else {
            return Err(FsError::Io);
        };
        let text = (self.router).path_info(reply.set, &String::from_utf8_lossy(&path));
        Ok(text.ok_or(FsError::Io)?.into())
    }

    /// Returns an inode's extended attribute names, each NUL-terminated, or only the length of the
    /// list if `buffer_size` is 0. Answers from the cache where possible. Omits `trusted.*` names
    /// for callers other than root. The brick omits the labels of security modules such as SELinux.
    pub fn listxattr(
        &self,
        caller: Caller,
        node: NodeId,
        buffer_size: u32,
    ) -> FsResult<XattrReply> {
        if node.is_in_snapshots() {
            let header = self.snapshots().header(caller, node)?;
            let shown = header
                .xattrs
                .iter()
                .filter(|it| !it.name.starts_with(b"trusted.") || may_list_trusted(&caller));
            return fit_to_buffer(
                shown
                    .flat_map(|it| it.name.iter().copied().chain([0]))
                    .collect(),
                buffer_size,
            );
        }
        let gfid = self.inodes.gfid(node)?;
        let attrs = self.cached_attrs(node, gfid).map(|(attrs, _)| attrs);
        let cached = match &attrs {
            Some(Attrs { presence: 0, .. }) => Some(Bytes::new()),
            Some(attrs) => self.xattrs.get(node, NAME_LIST_KEY, attrs).flatten(),
            None => None,
        };
        let mut names = match cached {
            Some(names) => names,
            None => {
                let list = op::Op::Listxattr(ListXattr { gfid: Some(gfid) });
                let reply = self.read_op(caller, list);
                self.record_if_estale(caller, &reply);
                let Some(result::Ok::Bytes(names)) = reply?.0.ok else {
                    return Err(FsError::Io);
                };
                if let Some(attrs) = &attrs {
                    self.xattrs
                        .put(node, NAME_LIST_KEY, attrs, Some(names.clone()));
                }
                names
            }
        };
        let unprivileged = std::cell::LazyCell::new(|| !may_list_trusted(&caller));
        let is_hidden = |name: &[u8]| name.starts_with(b"trusted.") && *unprivileged;
        if names.split_inclusive(|byte| *byte == 0).any(is_hidden) {
            names = names
                .split_inclusive(|byte| *byte == 0)
                .filter(|name| !is_hidden(name))
                .flatten()
                .copied()
                .collect();
        }
        fit_to_buffer(names, buffer_size)
    }

    /// Sets an extended attribute, with `flags` as in setxattr(2), and expires the inode's cached
    /// attributes. Setting the access ACL also clears setgid if `kill_sgid` says so. If `kill_sgid`
    /// is unspecified, it does so for a non-root caller outside the file's group.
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
        if name == LOSS_XATTR.as_bytes() {
            return self.loss_reporter().acknowledge(caller, value);
        }
        presence_of(name)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(FsError::TooBig);
        }
        let kill_sgid = name == ACL_ACCESS
            && match kill_sgid {
                KillSetId::Yes => true,
                KillSetId::No => false,
                KillSetId::Unspecified => {
                    let (attrs, _) = self.getattr(caller, node)?;
                    is_unprivileged(&caller) && !in_group(&caller, attrs.gid)
                }
            };
        let set = SetXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
            flags,
            kill_sgid,
            by_name: self.is_access_by_dentry(caller, node, gfid),
        };
        let outcome = self.change_op(caller, op::Op::Setxattr(set), Idempotency::NonIdempotent);
        self.record_if_estale(caller, &outcome);
        if outcome.as_ref().is_err_and(|it| *it == FsError::Invalid)
            && name == PlacementPolicy::XATTR.as_bytes()
        {
            info!(
                "cannot set {} to '{}': the value must be 'together' or 'spread', and only \
                 directories accept it",
                PlacementPolicy::XATTR,
                value.escape_ascii()
            );
        }
        let (_, sent_at) = outcome?;
        self.expire_attrs_older_than(node, sent_at);
        Ok(())
    }

    /// Removes an extended attribute and expires the inode's cached attributes. Removing a missing
    /// ACL succeeds. Removing a missing file capability also succeeds, because another mount may
    /// have just removed it; this fails only if the cached attributes already showed no capability.
    pub fn removexattr(&self, caller: Caller, node: NodeId, name: &[u8]) -> FsResult<()> {
        let gfid = self.inodes.gfid(node)?;
        let kind = presence_of(name)?;
        let was_there = self
            .inodes
            .last_attrs(node)
            .is_none_or(|attrs| attrs.has_xattrs(kind));
        let remove = RemoveXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            by_name: self.is_access_by_dentry(caller, node, gfid),
        };
        let outcome = self.change_op(
            caller,
            op::Op::Removexattr(remove),
            Idempotency::NonIdempotent,
        );
        self.record_if_estale(caller, &outcome);
        let (_, sent_at) = match (outcome, kind) {
            // Removing an ACL that does not exist is not an error.
            (Err(FsError::NoAttribute), Presence::AclAccess | Presence::AclDefault) => {
                return Ok(());
            }
            // The kernel removes the capability before a write, and another mount has just done so.
            (Err(FsError::NoAttribute), Presence::Capability) if was_there => return Ok(()),
            (outcome, _) => outcome?,
        };
        self.expire_attrs_older_than(node, sent_at);
        Ok(())
    }

    /// Returns whether an xattr change may have reached the file through a stale dentry, as after a
    /// rename by another mount. If so, the brick must check for that case. Returns `false` if this
    /// mount has the file open, or if the request is the kernel's retry after ESTALE, which has
    /// just resolved the path again.
    fn is_access_by_dentry(&self, caller: Caller, node: NodeId, gfid: Gfid) -> bool {
        !self.retries.take_retry_of(caller.pid, node) && !self.handles.is_open(gfid)
    }

    pub(in crate::fs) fn record_if_estale<T>(&self, caller: Caller, outcome: &FsResult<T>) {
        if matches!(outcome, Err(FsError::Stale)) {
            self.retries.record_estale(caller.pid, Cause::StaleFile);
        }
    }

    /// Expires an inode's cached attributes after an xattr change that this mount sent at
    /// `sent_at`. The attributes record which classes of xattr exist, so the change may have made
    /// them stale. Does nothing if the attributes were requested at or after `sent_at`.
    fn expire_attrs_older_than(&self, node: NodeId, sent_at: std::time::Instant) {
        if self
            .inodes
            .sent_at(node)
            .is_none_or(|cached| cached < sent_at)
        {
            self.inodes.expire(node);
        }
    }
}

/// Returns the class of the xattr `name` (user, trusted, security, capability or ACL), or an error
/// if the name is invalid or unsupported.
///
/// Security module labels such as SELinux are unsupported, as on other FUSE file systems. Where
/// such a module is active, the kernel handles them without a request.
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

/// Returns whether the client caches xattrs of the class `kind`. ACLs are not cached because the
/// kernel caches them itself. File capabilities are not cached because the kernel needs the current
/// value to decide whether a write must clear them.
fn is_cacheable(kind: Presence) -> bool {
    matches!(
        kind,
        Presence::User | Presence::Security | Presence::Trusted
    )
}

fn fit_to_buffer(bytes: Bytes, buffer_size: u32) -> FsResult<XattrReply> {
    let len = u32::try_from(bytes.len()).map_err(|_| FsError::TooBig)?;
    match buffer_size {
        0 => Ok(XattrReply::Len(len)),
        buffer_size if len > buffer_size => Err(FsError::Range),
        _ => Ok(XattrReply::Bytes(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xattr_names_map_to_a_presence_bit_or_are_rejected() {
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
    fn value_larger_than_the_buffer_is_rejected() {
        let bytes = || Bytes::from_static(b"12345");
        assert_eq!(fit_to_buffer(bytes(), 0), Ok(XattrReply::Len(5)));
        assert_eq!(fit_to_buffer(bytes(), 4), Err(FsError::Range));
        assert!(matches!(
            fit_to_buffer(bytes(), 5),
            Ok(XattrReply::Bytes(_))
        ));
    }
}
