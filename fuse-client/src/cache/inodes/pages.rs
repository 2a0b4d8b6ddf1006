//! Tracks which version of a file's content the kernel's page cache holds.

use super::{Attrs, Inodes, NodeId, PageCacheState, UNKNOWN, WriteOrigin};
use crate::cache::Timestamp;

/// Why the kernel asks for a file's attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttrPurpose {
    /// It is about to read, write or seek through a descriptor.
    Io,
    /// It may be checking permissions.
    Other,
}

/// The attributes that the kernel was last given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reported {
    pub size: u64,
    /// The size that the kernel certainly has. It discards a reply that another has overtaken.
    pub settled_size: u64,
    /// `None` if the kernel must be given them again.
    pub permissions: Option<[u32; 3]>,
    mtime: Timestamp,
    /// They repeat the previous size and mtime, so the kernel keeps its pages.
    is_repeated: bool,
    /// They shrink the file or change its permissions, which no notification can do.
    is_essential: bool,
}

impl Reported {
    pub fn after(last: Option<Self>, attrs: &Attrs) -> Self {
        let (size, permissions) = (attrs.size, Some([attrs.mode, attrs.uid, attrs.gid]));
        Reported {
            size,
            settled_size: last.map_or(size, |it| it.settled_size.min(size)),
            permissions,
            mtime: attrs.mtime,
            is_repeated: last.is_some_and(|it| (it.size, it.mtime) == (size, attrs.mtime)),
            is_essential: last.is_none_or(|it| it.permissions != permissions || size < it.size),
        }
    }
}

impl Inodes {
    /// Returns whether the kernel may have pages of a version other than `data_counter`.
    pub fn has_other_pages(&self, node: NodeId, data_counter: u64) -> bool {
        self.shard(node)
            .get(&node)
            .is_some_and(|it| ![0, data_counter].contains(&it.pages_counter))
    }

    /// Returns whether the file has ever been opened in a way that can fill the page cache.
    pub fn may_have_pages(&self, node: NodeId) -> bool {
        self.has_other_pages(node, 0)
    }

    /// Returns a lower bound on the size that the kernel has cached for the file `node`, or 0 if
    /// none is known.
    pub fn settled_size(&self, node: NodeId) -> u64 {
        self.reported(node).map_or(0, |it| it.settled_size)
    }

    fn reported(&self, node: NodeId) -> Option<Reported> {
        self.shard(node).get(&node)?.cached.as_ref()?.reported
    }

    /// Returns whether the kernel cannot tell from the attributes last sent that its cached pages
    /// of `node` are outdated. If so, the caller must drop the pages before it replies, which makes
    /// the kernel discard the reply.
    ///
    /// If the reply also carries new permissions, the result depends on `purpose`: it is `false`
    /// for a permission check, which needs them at once. For I/O, they go into the next reply
    /// instead.
    pub fn begin_unnoticed_refresh(&self, node: NodeId, purpose: AttrPurpose) -> bool {
        let mut is_unnoticed = false;
        self.update_reported(node, |it| {
            is_unnoticed = it.is_repeated && (!it.is_essential || purpose == AttrPurpose::Io);
            if is_unnoticed && it.is_essential {
                it.permissions = None;
            }
        });
        is_unnoticed
    }

    /// Returns whether the kernel's pages must be dropped, and its size raised, before it gets `attrs`.
    pub fn needs_refresh(&self, node: NodeId, attrs: &Attrs) -> bool {
        self.reported(node)
            .filter(|it| !it.is_essential || it.size != attrs.size)
            .is_some_and(|it| {
                // During a write, a brick reports the new size with the old version.
                it.settled_size < attrs.size || self.has_other_pages(node, attrs.data_counter)
            })
    }

    /// Records that the kernel extends the file to `end` after a write. After an append at an outdated
    /// offset, the file is shorter than that.
    pub fn record_write_end(&self, node: NodeId, end: u64) {
        self.update_reported(node, |it| it.size = it.size.max(end));
    }

    fn update_reported(&self, node: NodeId, update: impl FnOnce(&mut Reported)) {
        if let Some(inode) = self.shard(node).get_mut(&node)
            && let Some(it) = inode.cached.as_mut().and_then(|it| it.reported.as_mut())
        {
            update(it);
            self.save(inode);
        }
    }

    /// Records that the kernel's cached size of `node` is at least `size`, and that no cached page
    /// has zero padding from an earlier EOF below that offset.
    pub fn record_size_raised(&self, node: NodeId, size: u64) {
        self.update_reported(node, |it| {
            (it.size, it.settled_size) = (it.size.max(size), it.settled_size.max(size))
        });
    }

    /// Returns whether the kernel's page cache probably still holds the file's content at version
    /// `data_counter`. Returns `false` if this mount has written to it since the last open or lock.
    pub fn has_pages(&self, node: NodeId, data_counter: u64) -> bool {
        let shard = self.shard(node);
        shard
            .get(&node)
            .is_some_and(|inode| inode.pages_counter == data_counter && !inode.written)
    }

    /// Decides whether the kernel may keep its cached pages of a file when the file is opened or
    /// locked. The pages are valid if they were read at the current content version,
    /// `data_counter`. If no pages are cached, remembers that version for future pages. An unknown
    /// inode or version 0 counts as stale.
    ///
    /// After [`PageCacheState::Stale`], invalidate the pages before replying, then call
    /// [`Inodes::record_pages_invalidated`]. Until then every call returns `Stale`, so that a
    /// process that is granted a lock in the meantime does not read the old pages.
    pub fn validate_pages(&self, node: NodeId, data_counter: u64) -> PageCacheState {
        let mut shard = self.shard(node);
        let Some(inode) = shard.get_mut(&node) else {
            return PageCacheState::Stale;
        };
        inode.written = false;
        match inode.pages_counter {
            of if of == data_counter && data_counter != 0 => PageCacheState::Current,
            0 if data_counter != 0 => {
                inode.pages_counter = data_counter;
                PageCacheState::Empty
            }
            _ => {
                inode.pages_counter = UNKNOWN;
                PageCacheState::Stale
            }
        }
    }

    /// Marks the kernel's cached pages of a file as stale, so that the next open or lock
    /// invalidates them.
    pub fn mark_pages_stale(&self, node: NodeId) {
        if let Some(inode) = self.shard(node).get_mut(&node) {
            inode.pages_counter = UNKNOWN;
        }
    }

    /// Records that the kernel has invalidated a file's pages, so pages read from now on have the
    /// content version `data_counter` or a newer one. Does nothing if `data_counter` is 0.
    pub fn record_pages_invalidated(&self, node: NodeId, data_counter: u64) {
        if let Some(inode) = self.shard(node).get_mut(&node)
            && data_counter != 0
        {
            inode.pages_counter = data_counter;
        }
    }

    /// Records a write by this mount, so that the next open can tell whether the kernel's cached
    /// pages are still valid. `data_counter` is the file's content version after the write. The
    /// pages stay valid unless another change came in between, or `origin` says that they may lack
    /// some of the file's data, as after an append.
    pub fn record_write(&self, node: NodeId, data_counter: u64, origin: WriteOrigin) {
        let mut shard = self.shard(node);
        let Some(inode) = shard.get_mut(&node) else {
            return;
        };
        inode.written = true;
        let pages_contain_write = matches!(origin, WriteOrigin::Syscall | WriteOrigin::Writeback);
        if pages_contain_write
            && inode.pages_counter != 0
            && inode.pages_counter.checked_add(1) == Some(data_counter)
        {
            inode.pages_counter = data_counter;
        }
        if let Some(known) = &mut inode.cached
            && matches!(origin, WriteOrigin::Syscall | WriteOrigin::Append)
        {
            // The kernel invalidates size and times itself here; on writeback it keeps the size.
            known.reported_counter = None;
            known
                .reported
                .iter_mut()
                .for_each(|it| it.size = it.size.max(known.attrs.size));
            self.save(inode);
        }
    }
}
