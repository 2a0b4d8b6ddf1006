//! The inode table: one entry for each inode that the kernel references.
//!
//! An entry holds the gfid, the FUSE lookup count, the newest attributes, and the data counter
//! (content version) of the pages that the kernel may have cached. The attributes are boxed and
//! freed some time after they expire, so an idle inode costs about 60 bytes.
//!
//! The node ID equals `st_ino`, the low half of the gfid, so no second table is needed. If two
//! objects share these 64 random bits, the collision is detected and the second one is refused.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mortar_client::records::{Slot, Store};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, Presence};
use mortar_sys::{HashMap, Mutex, MutexGuard};

pub use self::pages::AttrPurpose;
use super::{Attrs, NodeId};

mod pages;
mod record;
#[cfg(test)]
mod tests;

/// Number of independently locked shards of the table.
const SHARDS: usize = 16;
/// Number of inodes with cached attributes above which expired attributes are freed.
const ATTRS_MAX: usize = 65_536;
/// Minimum age of attributes that a sweep frees, and minimum interval between sweeps.
const SWEEP_AGE: Duration = Duration::from_secs(2);
/// Maximum number of recorded migrations of open files. At the limit all records are cleared: they
/// matter only for replies that were in flight during the migration.
const MIGRATIONS_MAX: usize = 4096;

/// Whether the kernel still references an inode after a FORGET.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForgetOutcome {
    /// The inode was not removed from the table.
    Referenced,
    /// The lookup count reached zero, and the inode was removed from the table.
    Removed,
}

/// Whether the ACLs that the kernel may have cached for an inode are still right. A reply to a lookup
/// updates the kernel's attributes, but does not drop those.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KernelAcls {
    /// The inode's attributes have not changed since the kernel could read its ACLs.
    Current,
    /// The kernel must drop them.
    Stale,
}

/// The state of the kernel's page cache for a file that is being opened or locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageCacheState {
    /// No pages have been cached since the inode was first looked up.
    Empty,
    /// The cached pages match the current content.
    Current,
    /// The cached pages may be stale and must be invalidated before the caller continues.
    Stale,
}

/// The origin of a local write, which determines its effect on the kernel's cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOrigin {
    /// A system call. The kernel invalidates the file's size and times itself.
    Syscall,
    /// An append, which bypasses the page cache: a cached page lacks the new bytes.
    Append,
    /// Writeback of a page dirtied through a mapping. The kernel keeps its cached size.
    Writeback,
    /// Writeback of a page that lacks part of the file's current content.
    StaleWriteback,
}

/// The inode table. Cached attributes are dated by the send time of the request that fetched them.
#[derive(Debug)]
pub struct Inodes {
    shards: Vec<Mutex<HashMap<NodeId, Inode>>>,
    root: Gfid,
    store: Store,
    attribute_timeout: Duration,
    started: Instant,
    count: AtomicUsize,
    boxed: AtomicUsize,
    swept_ms: AtomicU64,
    /// Set before any inode gets a `home` other than 0, and never cleared. Lets readers skip the
    /// lock.
    has_homes: AtomicBool,
    /// Files that migrated while open: the new replica set, and when the migration was detected.
    migrated: Mutex<HashMap<NodeId, (u32, Instant)>>,
}

/// Data counter of pages that are being invalidated or whose content is unknown.
const UNKNOWN: u64 = u64::MAX;

#[derive(Debug)]
struct Inode {
    gfid_hi: u64,
    gfid_lo: u64,
    /// It stays at the maximum once it gets there.
    lookups: u32,
    slot: Slot,
    /// Only a predecessor of this process has had its attributes.
    is_inherited: bool,
    /// The newest attributes received.
    cached: Option<Box<CachedAttrs>>,
    /// The attribute counter of the newest attributes; kept after they are freed.
    attr_counter: u64,
    /// Data counter of the cached pages; 0 = nothing is cached, [`UNKNOWN`] = unknown content.
    pages_counter: u64,
    /// This mount has written since the last open. The kernel keeps the written pages only until it
    /// sees the new mtime.
    written: bool,
    /// This mount removed the last link, so no dentry of the local kernel refers to the inode.
    unlinked_locally: bool,
    /// The replica set that last reported the inode, encoded as `Object.home`. Each set has its own
    /// counters.
    home: u32,
    /// Attribute counter of the ACLs that the kernel may have cached; 0 = the object had no ACLs.
    acl_counter: u64,
}

#[derive(Debug)]
struct CachedAttrs {
    attrs: Attrs,
    /// When the request was sent. The attributes were valid at that time or later.
    sent_at: Instant,
    /// When the reply arrived. A request sent after this should not return older attributes.
    received_at: Instant,
    expired: bool,
    /// The data counter of the attributes last reported to the kernel.
    reported_counter: Option<u64>,
    reported: Option<pages::Reported>,
}

impl Inodes {
    /// Creates an inode table that contains the mount's root directory, and the inodes that a
    /// previous client process has saved in the shared memory `store`.
    pub fn new(root: Gfid, attribute_timeout: Duration, store: Store) -> Self {
        let inodes = Inodes {
            store,
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            root,
            attribute_timeout,
            started: mortar_sys::now(),
            count: AtomicUsize::new(1),
            boxed: AtomicUsize::new(0),
            swept_ms: AtomicU64::new(0),
            has_homes: AtomicBool::new(false),
            migrated: Mutex::default(),
        };
        inodes
            .shard(NodeId::ROOT)
            .insert(NodeId::ROOT, Inode::new(root, 1));
        inodes.inherit();
        inodes
    }

    /// Returns the number of inodes in the table.
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Always returns `false`: the root inode is never removed.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns the gfid of the inode with the FUSE node ID `node`.
    ///
    /// # Errors
    /// [`FsError::Stale`] if the inode is not in the table.
    pub fn gfid(&self, node: NodeId) -> Result<Gfid, FsError> {
        self.shard(node)
            .get(&node)
            .map(Inode::gfid)
            .ok_or(FsError::Stale)
    }

    /// Returns the FUSE node ID for `gfid`, whether or not the inode is in the table.
    pub fn node(&self, gfid: Gfid) -> NodeId {
        if gfid == self.root {
            NodeId::ROOT
        } else {
            NodeId(gfid.ino())
        }
    }

    /// Caches an object that is about to be returned to the kernel as a directory entry, and
    /// increments its lookup count. Returns its node ID and the newest known attributes, which may
    /// be newer than `object`. Call [`Inodes::record_reported`] once the entry is in the reply.
    ///
    /// # Errors
    /// [`FsError::Io`] if the object has no gfid, or its node ID collides with another object's.
    pub fn add_lookup(
        &self,
        object: &Object,
        sent_at: Instant,
    ) -> Result<(NodeId, Attrs, KernelAcls), FsError> {
        let (gfid, mut attrs) = Attrs::from_object(object).ok_or(FsError::Io)?;
        let node = self.node(gfid);
        let acls = {
            let mut shard = self.shard(node);
            let inode = shard.entry(node).or_insert_with(|| {
                self.count.fetch_add(1, Ordering::Relaxed);
                Inode::new(gfid, 0)
            });
            if inode.gfid() != gfid {
                tracing::error!(
                    "inode number collision between gfids {} and {gfid}: lookups of the second \
                     fail with EIO",
                    inode.gfid()
                );
                return Err(FsError::Io);
            }
            if inode.lookups == 0 {
                inode.acl_counter = acl_counter_of(&attrs);
            }
            inode.lookups = inode.lookups.saturating_add(1);
            self.save(inode);
            self.merge_attrs(inode, &mut attrs, sent_at);
            match inode.acl_counter == acl_counter_of(&attrs) {
                true => KernelAcls::Current,
                false => KernelAcls::Stale,
            }
        };
        self.sweep_if_due();
        Ok((node, attrs, acls))
    }

    /// Caches the attributes in `object`, from the reply to a request sent at `sent_at`, and
    /// returns the inode's newest known attributes. For an inode that is not in the table, returns
    /// the attributes without caching them. Returns `None` if `object` has no gfid or reports that
    /// a cached inode was deleted.
    #[inline]
    pub fn update_attrs(&self, object: &Object, sent_at: Instant) -> Option<Attrs> {
        let (gfid, mut attrs) = Attrs::from_object(object)?;
        self.update_in_place(gfid, &mut attrs, sent_at)
            .then_some(attrs)
    }

    /// Implements [`Inodes::update_attrs`]. Returns `false` if a known inode has been deleted.
    fn update_in_place(&self, gfid: Gfid, attrs: &mut Attrs, sent_at: Instant) -> bool {
        let node = self.node(gfid);
        let mut shard = self.shard(node);
        match shard.get_mut(&node).filter(|inode| inode.gfid() == gfid) {
            // A deleted object is reported by its gfid only.
            Some(inode) if attrs.mode == 0 => {
                if let Some(known) = &mut inode.cached {
                    known.expired = true;
                }
                return false;
            }
            Some(inode) => self.merge_attrs(inode, attrs, sent_at),
            None => {}
        }
        true
    }

    /// Subtracts `lookups` from an inode's lookup count (FUSE FORGET), and removes the inode at
    /// zero. Returns `Referenced` without any change for the root or an unknown inode.
    pub fn forget(&self, node: NodeId, lookups: u64) -> ForgetOutcome {
        if node == NodeId::ROOT {
            return ForgetOutcome::Referenced;
        }
        let mut shard = self.shard(node);
        if let Some(inode) = shard.get_mut(&node).filter(|it| it.lookups < u32::MAX) {
            inode.lookups = inode
                .lookups
                .saturating_sub(lookups.try_into().unwrap_or(u32::MAX));
            if inode.lookups == 0 {
                self.store.erase(inode.slot);
                if inode.cached.is_some() {
                    self.boxed.fetch_sub(1, Ordering::Relaxed);
                }
                shard.remove(&node);
                self.count.fetch_sub(1, Ordering::Relaxed);
                return ForgetOutcome::Removed;
            }
            self.save(inode);
        }
        ForgetOutcome::Referenced
    }

    /// Records that an open file has migrated to the replica set `home` (set index + 1), so that
    /// late replies from its old set are ignored.
    pub fn migrated(&self, gfid: Gfid, home: u32) {
        let mut moved = self.migrated.lock();
        if moved.len() >= MIGRATIONS_MAX {
            moved.clear();
        }
        moved.insert(self.node(gfid), (home, mortar_sys::now()));
    }

    /// Returns whether `attrs` are a late reply from the replica set that a file has migrated away
    /// from, and must therefore be ignored. A reply is late if its request was sent (`sent_at`)
    /// before this mount detected the migration.
    fn is_from_previous_set(&self, attrs: &Attrs, sent_at: Instant) -> bool {
        let moved = self.migrated.lock();
        let moved = moved.get(&NodeId(attrs.ino));
        moved.is_some_and(|(home, seen_at)| attrs.home != *home && sent_at <= *seen_at)
    }

    /// Returns the replica set that last reported an inode's attributes, as set index + 1. Returns
    /// 0 if the inode is not in the table or the reply named no set.
    pub fn home(&self, gfid: Gfid) -> u32 {
        if !self.has_homes.load(Ordering::SeqCst) {
            return 0;
        }
        let node = self.node(gfid);
        let shard = self.shard(node);
        let known = shard.get(&node).filter(|inode| inode.gfid() == gfid);
        known.map_or(0, |inode| inode.home)
    }

    /// Returns an inode's cached attributes and their remaining TTL, or `None` if they are not
    /// cached, have expired or were invalidated.
    pub fn unexpired_attrs(&self, node: NodeId) -> Option<(Attrs, Duration)> {
        let shard = self.shard(node);
        let known = shard.get(&node)?.cached.as_ref()?;
        let left = self
            .attribute_timeout
            .checked_sub(known.sent_at.elapsed())?;
        (!known.expired && !left.is_zero()).then_some((known.attrs, left))
    }

    /// Returns an inode's cached attributes even if they have expired; `None` if none are cached.
    pub fn last_attrs(&self, node: NodeId) -> Option<Attrs> {
        self.shard(node)
            .get(&node)?
            .cached
            .as_ref()
            .map(|known| known.attrs)
    }

    /// Records that the kernel was sent a file's attributes `attrs`. A
    /// later open compares versions to detect that the kernel's cached size is stale. Does nothing
    /// if the inode has no cached attributes.
    pub fn record_reported(&self, node: NodeId, attrs: &Attrs) {
        if let Some(inode) = self.shard(node).get_mut(&node) {
            self.report(inode, attrs);
        }
    }

    /// Records that a reply to GETATTR has `attrs`. Before that request, the kernel drops the ACLs
    /// that it has cached.
    pub fn record_getattr(&self, node: NodeId, attrs: &Attrs) {
        if let Some(inode) = self.shard(node).get_mut(&node) {
            self.report(inode, attrs);
            inode.acl_counter = acl_counter_of(attrs);
        }
    }

    fn report(&self, inode: &mut Inode, attrs: &Attrs) {
        if let Some(known) = &mut inode.cached {
            known.reported_counter = Some(attrs.data_counter);
            // Another thread may have received newer attributes, which would make these look
            // shrunk.
            if *attrs == known.attrs {
                known.reported = Some(pages::Reported::after(known.reported, attrs));
                self.save(inode);
            }
        }
    }

    /// Returns whether the kernel's cached size of a file may be stale, so that an open must
    /// invalidate it. That is so if the attributes last sent to the kernel are known to be from a
    /// content version other than the current one, `data_counter`. Ignores the attribute TTL,
    /// because the client cannot know when it expires in the kernel.
    pub fn is_kernel_size_stale(&self, node: NodeId, data_counter: u64) -> bool {
        let shard = self.shard(node);
        let reported = shard
            .get(&node)
            .and_then(|it| it.cached.as_ref()?.reported_counter);
        reported.is_some_and(|of| of != data_counter)
    }

    /// Returns the remaining TTL of attributes that were requested at `sent_at`.
    pub fn remaining_ttl(&self, sent_at: Instant) -> Duration {
        self.attribute_timeout.saturating_sub(sent_at.elapsed())
    }

    /// Returns when an inode's cached attributes were requested, or `None` if there are none or
    /// they were invalidated.
    pub fn sent_at(&self, node: NodeId) -> Option<Instant> {
        let shard = self.shard(node);
        let known = shard.get(&node)?.cached.as_ref()?;
        (!known.expired).then_some(known.sent_at)
    }

    /// Invalidates an inode's attributes in this table, so that the next access fetches them again.
    pub fn expire(&self, node: NodeId) {
        if let Some(known) = self
            .shard(node)
            .get_mut(&node)
            .and_then(|inode| inode.cached.as_mut())
        {
            known.expired = true;
        }
    }

    /// Records that this mount has removed a directory entry of `object`, whose attributes are
    /// those after the removal. If no links are left, marks the inode as unlinked by this mount.
    pub fn record_unlink(&self, object: &Object) {
        let Some(gfid) = object.gfid.filter(|_| object.nlink == 0) else {
            return;
        };
        let node = self.node(gfid);
        if let Some(inode) = self.shard(node).get_mut(&node) {
            inode.unlinked_locally = true;
            self.save(inode);
        }
    }

    /// Records that this mount has created a hard link to `node`, so that the inode no longer
    /// counts as unlinked (as an O_TMPFILE file does until then).
    pub fn record_link(&self, node: NodeId) {
        if let Some(inode) = self.shard(node).get_mut(&node) {
            inode.unlinked_locally = false;
            self.save(inode);
        }
    }

    /// Returns whether this mount removed the inode's last link or created it without one
    /// (O_TMPFILE). Such an inode can be reached only through an open descriptor, never through a
    /// stale dentry.
    pub fn is_unlinked_locally(&self, node: NodeId) -> bool {
        let shard = self.shard(node);
        shard.get(&node).is_some_and(|inode| inode.unlinked_locally)
    }

    /// Returns the last cached attributes, with a link count of 0, of a directory that this mount
    /// removed; `None` for any other inode. Serves processes that still have it open or as their
    /// working directory.
    pub fn removed_dir_attrs(&self, node: NodeId) -> Option<Attrs> {
        let attrs = self
            .last_dir_attrs(node)
            .filter(|_| self.is_unlinked_locally(node))?;
        (attrs.file_type() == libc::S_IFDIR).then_some(Attrs { nlink: 0, ..attrs })
    }

    /// Caches `attrs`, which were requested at `sent_at`. If newer ones are cached, replaces `attrs`
    /// with those instead.
    fn merge_attrs(&self, inode: &mut Inode, attrs: &mut Attrs, sent_at: Instant) {
        if inode.home != attrs.home {
            if self.is_from_previous_set(attrs, sent_at) {
                if let Some(known) = &inode.cached {
                    *attrs = known.attrs;
                }
                return;
            }
            self.has_homes.store(true, Ordering::SeqCst);
            inode.home = attrs.home;
            inode.reset_counters();
            self.save(inode);
        }
        // During a write, a brick reports the new size with the old counter.
        if let Some(known) = &inode.cached
            && (attrs.attr_counter, attrs.size) < (inode.attr_counter, known.attrs.size)
            && sent_at <= known.received_at
        {
            // A reordered reply: newer attributes have already arrived.
            *attrs = known.attrs;
            return;
        }
        inode.attr_counter = attrs.attr_counter;
        let received_at = mortar_sys::now();
        let inherited = std::mem::take(&mut inode.is_inherited);
        let inherited = inherited.then(|| self.inherited_report(inode, attrs));
        let known = match &mut inode.cached {
            // Of two replies with equal attributes, the one requested later expires later.
            Some(old) if old.attrs == *attrs && old.sent_at > sent_at && !old.expired => return,
            Some(old) => {
                old.attrs = *attrs;
                old.sent_at = sent_at;
                old.received_at = received_at;
                old.expired = false;
                old
            }
            none => {
                self.boxed.fetch_add(1, Ordering::Relaxed);
                none.insert(Box::new(CachedAttrs {
                    attrs: *attrs,
                    sent_at,
                    received_at,
                    expired: false,
                    reported_counter: None,
                    reported: None,
                }))
            }
        };
        if inherited.is_some() {
            known.reported_counter = Some(UNKNOWN);
            known.reported = inherited;
        }
    }

    /// Limits memory use by freeing expired attributes once more than `ATTRS_MAX` inodes have
    /// attributes cached. Runs at most once per `SWEEP_AGE` or attribute TTL, whichever is longer,
    /// and frees only attributes older than that.
    fn sweep_if_due(&self) {
        if self.boxed.load(Ordering::Relaxed) <= ATTRS_MAX {
            return;
        }
        let now_ms = self.started.elapsed().as_millis() as u64;
        let swept_ms = self.swept_ms.load(Ordering::Relaxed);
        let age = SWEEP_AGE.max(self.attribute_timeout);
        if now_ms < swept_ms + age.as_millis() as u64
            || self
                .swept_ms
                .compare_exchange(swept_ms, now_ms, Ordering::Relaxed, Ordering::Relaxed)
                .is_err()
        {
            return;
        }
        for shard in &self.shards {
            for inode in shard.lock().values_mut() {
                if inode
                    .cached
                    .as_ref()
                    .is_some_and(|known| known.received_at.elapsed() > age)
                {
                    inode.cached = None;
                    self.boxed.fetch_sub(1, Ordering::Relaxed);
                }
            }
        }
    }

    fn shard(&self, node: NodeId) -> MutexGuard<'_, HashMap<NodeId, Inode>> {
        let at = (node.0 >> 8) as usize % SHARDS;
        self.shards[at].lock()
    }
}

fn acl_counter_of(attrs: &Attrs) -> u64 {
    let has_any = attrs.has_xattrs(Presence::AclAccess) || attrs.has_xattrs(Presence::AclDefault);
    if has_any { attrs.attr_counter } else { 0 }
}

impl Inode {
    /// Discards the inode's cached version counters. Called when the inode is first reported by a
    /// replica set or moves to another one, because counters of different sets are not comparable.
    fn reset_counters(&mut self) {
        self.attr_counter = 0;
        if self.pages_counter != 0 {
            self.pages_counter = UNKNOWN;
        }
        if let Some(known) = &mut self.cached {
            known.reported_counter = known.reported_counter.map(|_| UNKNOWN);
        }
    }

    fn new(gfid: Gfid, lookups: u32) -> Self {
        Inode {
            slot: Slot::default(),
            is_inherited: false,
            gfid_hi: gfid.hi,
            gfid_lo: gfid.lo,
            lookups,
            cached: None,
            attr_counter: 0,
            pages_counter: 0,
            written: false,
            unlinked_locally: false,
            home: 0,
            acl_counter: 0,
        }
    }

    fn gfid(&self) -> Gfid {
        Gfid {
            hi: self.gfid_hi,
            lo: self.gfid_lo,
        }
    }
}
