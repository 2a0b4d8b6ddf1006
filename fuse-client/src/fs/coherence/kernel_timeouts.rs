//! Decides for how long the kernel may cache attributes and dentries: for the rest of the lease, or
//! not at all without a key. Mounts and pools without leases use the mount's fixed timeouts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::lease::KernelDentry;
use mortar_client::session::Session;
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Lookup, Object, op};
use mortar_proto::lease::{LeaseKey, TERM_MS};
use mortar_sys::now_ms;

use crate::cache::Attrs;
use crate::fs::{Fs, FsResult};

/// A name that this mount is removing or renaming. If that fails after the name was recalled, the drop
/// blocks until the kernel's dentry has expired. The call's lock on the directory prevents an invalidation.
pub(in crate::fs) struct LockedName(Arc<Session>, LeaseKey);

impl LockedName {
    /// Forgets the dentry of this name, which the kernel is removing or renaming. Returns the
    /// dentry, or `None` if the kernel has none whose timeout is still running.
    pub fn take_dentry(&self) -> Option<KernelDentry> {
        self.0.lease_cache().kernel.take_dentry(self.1, now_ms())
    }
}

impl Drop for LockedName {
    fn drop(&mut self) {
        let expired_ms = self.0.lease_cache().kernel.unlock_name(self.1, now_ms());
        if let Some(expired_ms) = expired_ms
            && !mortar_sys::is_planted("keep-dentry-of-failed-rename")
        {
            mortar_sys::sleep(Duration::from_millis(expired_ms.saturating_sub(now_ms())));
        }
    }
}

impl Fs {
    /// Returns how long the kernel may cache `attrs`, the attributes of `gfid` as of `sent_at`. The
    /// inode must be in the table.
    pub(in crate::fs) fn attr_timeout(
        &self,
        gfid: Gfid,
        attrs: &Attrs,
        sent_at: Instant,
    ) -> FsResult<Duration> {
        let is_open = attrs.file_type() == libc::S_IFREG && self.handles.is_open(gfid);
        if is_open && self.cached_pages().must_see_readers(gfid) {
            return Ok(Duration::ZERO);
        }
        // The kernel must ask again before it reads.
        let has_stale_pages = is_open && self.cached_pages().are_stale(gfid, attrs);
        let is_reported = |object: &Object| {
            let cached = Attrs::from_object(object).map(|(_, it)| Attrs {
                begins: attrs.begins,
                ..it
            });
            !has_stale_pages && cached == Some(*attrs)
        };
        Ok(match self.session_of(gfid)?.leased() {
            Some(mut cache) => {
                Duration::from_millis(cache.lend_attributes(gfid, is_reported, now_ms()))
            }
            None if has_stale_pages => Duration::ZERO,
            None => self.inodes.remaining_ttl(sent_at),
        })
    }

    /// Returns how long the kernel may cache the attributes in the reply to SETATTR or LINK. The
    /// kernel applies those even if an invalidation has overtaken them.
    pub(in crate::fs) fn changed_attr_timeout(&self, gfid: Gfid, sent_at: Instant) -> Duration {
        match self.uses_leases(gfid) || self.cached_pages().must_see_readers(gfid) {
            true => Duration::ZERO,
            false => self.inodes.remaining_ttl(sent_at),
        }
    }

    pub(in crate::fs) fn uses_leases(&self, gfid: Gfid) -> bool {
        self.session_of(gfid).is_ok_and(|it| it.leased().is_some())
    }

    /// Returns how long the kernel may cache the dentry `name` in `parent`, which referred to
    /// `gfid` at `sent_at`.
    pub(in crate::fs) fn entry_timeout(
        &self,
        (parent, name): (Gfid, &[u8]),
        gfid: Gfid,
        sent_at: Instant,
    ) -> FsResult<Duration> {
        Ok(match self.session_of(parent)?.leased() {
            Some(mut cache) => {
                Duration::from_millis(cache.lend_dentry(parent, name, gfid, now_ms()))
            }
            None => self
                .settings
                .entry_timeout
                .saturating_sub(sent_at.elapsed()),
        })
    }

    /// Returns whether the kernel probably has a dentry for `name` in `parent` that stays valid for
    /// the near future, and also has the inode `gfid`.
    pub(in crate::fs) fn kernel_has_dentry(
        &self,
        (parent, name): (Gfid, &[u8]),
        gfid: Gfid,
    ) -> bool {
        let key = LeaseKey::name(parent, name);
        let soon_ms = now_ms() + TERM_MS / 5;
        self.session_of(parent)
            .is_ok_and(|it| it.lease_cache().kernel.has_dentry(key, soon_ms))
            && self.inodes.gfid(self.inodes.node(gfid)).is_ok()
    }

    pub(in crate::fs) fn lock_name(&self, parent: Gfid, name: &[u8]) -> FsResult<LockedName> {
        let locked = LockedName(self.session_of(parent)?, LeaseKey::name(parent, name));
        locked.0.lease_cache().kernel.lock_name(locked.1);
        Ok(locked)
    }

    /// Records that the kernel's dentry `old`, which is about to be renamed, becomes `name` in
    /// `parent`. If no lease can be obtained on the new name, blocks until the dentry has expired.
    pub(in crate::fs) fn rename_leased_dentry(
        &self,
        caller: Caller,
        old: KernelDentry,
        (parent, name): (Gfid, &[u8]),
    ) {
        let new = KernelDentry {
            parent,
            name: name.into(),
            ..old
        };
        let adopt = || {
            self.session_of(parent)
                .is_ok_and(|it| it.lease_cache().adopt_dentry(&new, now_ms()))
        };
        let lookup = || {
            op::Op::Lookup(Lookup {
                parent: Some(parent),
                name: Bytes::copy_from_slice(name),
            })
        };
        if adopt() || self.read_op(caller, lookup()).is_ok() && adopt() {
            return;
        }
        if let Ok(session) = self.session_of(old.parent) {
            session.lease_cache().kernel.mark_shared(&old, now_ms());
        }
        mortar_sys::sleep(Duration::from_millis(
            old.expired_ms().saturating_sub(now_ms()),
        ));
    }
}
