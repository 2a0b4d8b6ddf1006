//! Builds the directory entries that the kernel is given, and records them.

use std::time::{Duration, Instant};

use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Object};

use crate::cache::NodeId;
use crate::cache::{DirLocation, KernelAcls, Place};
use crate::fs::{Entry, Fs, FsResult};

impl Fs {
    /// Builds the reply to a FUSE lookup, create or link that resolved to `object`, and increments
    /// the inode's lookup count. Remembers the file's content version, so that a later open can
    /// detect that the kernel's cached size is stale.
    pub(super) fn entry(
        &self,
        caller: Caller,
        name: (Gfid, &[u8]),
        object: &Object,
        sent_at: Instant,
    ) -> FsResult<Entry> {
        let entry = self.tentative_entry(caller, name, object, sent_at);
        if let Ok(entry) = &entry {
            self.inodes.record_reported(entry.node, &entry.attrs);
        }
        entry
    }

    /// Like [`Fs::entry`], but first fetches the attributes if `object` is in another replica set
    /// than its name.
    pub(super) fn complete_entry(
        &self,
        caller: Caller,
        name: (Gfid, &[u8]),
        object: &Object,
        sent_at: Instant,
    ) -> FsResult<Entry> {
        if !object.elsewhere {
            return self.entry(caller, name, object, sent_at);
        }
        let (object, sent_at) = self.with_full_attrs(caller, object, sent_at)?;
        self.entry(caller, name, &object, sent_at)
    }

    /// Builds a FUSE entry (node ID, attributes and TTLs) for `object` and increments the inode's
    /// lookup count. The attribute TTL is zero if the kernel's cached ACLs may be stale.
    ///
    /// The entry may never reach the kernel, because a READDIRPLUS buffer can be full. Marking its
    /// attributes as delivered is therefore left to the caller.
    pub(super) fn tentative_entry(
        &self,
        caller: Caller,
        name: (Gfid, &[u8]),
        object: &Object,
        sent_at: Instant,
    ) -> FsResult<Entry> {
        let gfid = object.gfid.ok_or(FsError::Io)?;
        // The inode table then has newer attributes than `object`.
        self.write_buffers.flush_file(caller, gfid)?;
        let (node, attrs, acls) = self.inodes.add_lookup(object, sent_at)?;
        let attr_timeout = match acls {
            // A zero TTL forces a GETATTR, before which the kernel drops its cached ACLs.
            KernelAcls::Stale => Duration::ZERO,
            KernelAcls::Current => self.attr_timeout(gfid, &attrs, sent_at)?,
        };
        Ok(Entry {
            node,
            attrs,
            entry_timeout: self.entry_timeout(name, gfid, sent_at)?,
            attr_timeout,
        })
    }

    /// Records that the kernel is being told that `name` in `parent` refers to `gfid`. A file also
    /// becomes a candidate for eviction when the mount exceeds its inode limit.
    ///
    /// Returns the previous location of a directory that another mount has moved, so that the
    /// caller can invalidate the kernel's old dentry. Returns `None` if no dentry needs
    /// invalidation.
    pub(super) fn record_dentry(
        &self,
        parent: NodeId,
        parent_gfid: Gfid,
        name: &[u8],
        entry: &Entry,
        gfid: Gfid,
    ) -> Option<DirLocation> {
        let place = Place {
            node: parent,
            parent: parent_gfid,
            name,
        };
        if entry.attrs.file_type() != libc::S_IFDIR {
            self.names
                .lock()
                .add_file(place, gfid, entry.node, mortar_sys::now());
            self.invalidations
                .add_eviction_candidate(entry.node, self.inodes.len() > self.settings.inode_limit);
            return None;
        }
        let old = self.names.lock().add_directory(place, gfid, entry.node)?;
        let old_parent = self.inodes.gfid(old.parent).ok()?;
        let there = self.names.lock().gfid(old_parent, &old.name);
        // Do not invalidate the old dentry if it now refers to another object.
        there.is_none_or(|there| there == gfid).then_some(old)
    }
}
