//! Write-back inode cache: timestamps, change counters, xattr presence bits and open descriptors.
//! Dirty inodes are written back on fsync, after one idle second, and when the brick closes.
//!
//! Lock order: inode state, then shard. A thread that holds a shard may only try-lock an inode.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::Time;
use mortar_sys::{HashMap, HashSet, Mutex, MutexGuard};

use super::descriptor_budget::DescriptorBudget;
use super::digests::{BlockSums, Digest, Listing, StoredTotal};
use super::disk_format::{ObjectXattr, WriteBackFields, clamp_time};
use super::write_behind::SequentialWrites;

/// Maximum cached inodes per brick (about 300 bytes each).
pub(super) const CACHED_INODES_MAX: usize = 65_536;
/// Maximum dirty inodes that one eviction pass returns for write-back.
const EVICT_DIRTY_MAX: usize = 32;
const SHARDS: usize = 64;
const SHARD_OBJECTS_MAX: usize = CACHED_INODES_MAX / SHARDS;

/// Which parts of a cached inode have yet to be written back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Dirty {
    Clean,
    /// The array of the file's checksums.
    Sums,
    /// ctime and change counters, which are stored in `trusted.mortar`.
    Attributes,
    /// mtime as well.
    Times,
}

/// A cached inode.
pub(super) struct CachedInode {
    pub gfid: Gfid,
    /// S_IFMT bits of the mode; immutable.
    pub file_type: u32,
    state: Mutex<InodeState>,
    descriptor: Mutex<Option<Arc<OwnedFd>>>,
    recent: AtomicBool,
    descriptor_recent: AtomicBool,
    /// End offset of the last read, for detecting sequential reads.
    read_end: AtomicU64,
    pub growth: super::growth::Growth,
    pub stream: SequentialWrites,
    pub losses: super::lost_ranges::LossCounter,
    pub sums: Mutex<BlockSums>,
    /// Held while the data of a file and its sums change, or the entries of a directory and its total.
    pub changing: Mutex<()>,
    pub schedule: super::digests::Schedule,
}

/// The mutable metadata of a cached inode, which may be newer than on disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct InodeState {
    pub ctime: Time,
    pub mtime: Time,
    /// Numbers of the changes that set ctime and mtime. Changes to one directory may be applied in any
    /// order, and a later change has an earlier time if a clock was corrected.
    ctime_change_number: u64,
    mtime_change_number: u64,
    pub data_counter: u64,
    pub attr_counter: u64,
    pub rdev: Option<u64>,
    /// Cached only for symlinks, because readlink updates the on-disk atime.
    pub atime: Option<Time>,
    pub presence: u32,
    pub project: ProjectId,
    /// See `Object.born`.
    pub born: u32,
    /// The digest of a directory.
    pub names: Option<u64>,
    pub total_on_disk: StoredTotal,
    pub listing: Listing,
    pub dirty: Dirty,
    /// Time of the last update, in milliseconds since the brick was opened.
    pub touched_ms: u64,
    /// The inode is on its shard's dirty list.
    pub on_dirty_list: bool,
    /// The object was freed and must not be written back.
    pub freed: bool,
    /// The object was created, linked or had a metadata change since its last known fsync.
    pub unsynced: bool,
    /// A scrub may have stored checksums of the current data. The next sync after a data change must
    /// then persist the data counter, or a power loss would make those checksums valid again.
    pub may_have_checksums: bool,
}

/// Which timestamps and change counters a change updates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Touch {
    /// Metadata change: updates ctime.
    Attributes,
    /// Preallocation: updates mtime and ctime although the data is unchanged. The kernel updates
    /// the on-disk mtime too.
    Allocation,
    /// Data change: updates mtime and ctime.
    Content,
}

impl InodeState {
    pub fn new(ctime: Time, mtime: Time, data_counter: u64, attr_counter: u64) -> Self {
        InodeState {
            ctime,
            mtime,
            ctime_change_number: attr_counter,
            mtime_change_number: attr_counter,
            data_counter,
            attr_counter,
            rdev: None,
            atime: None,
            presence: 0,
            project: ProjectId::NONE,
            born: 0,
            names: None,
            total_on_disk: StoredTotal::Valid,
            listing: Listing::Complete,
            dirty: Dirty::Clean,
            touched_ms: 0,
            on_dirty_list: false,
            freed: false,
            unsynced: true,
            may_have_checksums: true,
        }
    }

    /// Updates the cached timestamps and version counters after a change, and marks the inode
    /// dirty. `time` is the change's timestamp and `number` its sequence number. Every change
    /// advances ctime and the attribute version; `what` says whether mtime and the data version
    /// advance too. Values set by a later change are kept.
    pub fn touch(&mut self, what: Touch, time: Time, number: u64) {
        let time = clamp_time(time);
        if number >= self.ctime_change_number {
            (self.ctime, self.ctime_change_number) = (time, number);
        }
        self.attr_counter = self.attr_counter.max(number);
        self.mark_dirty(Dirty::Attributes);
        if what == Touch::Content {
            self.data_counter = self.data_counter.max(number);
            self.unsynced |= std::mem::take(&mut self.may_have_checksums);
        } else {
            self.unsynced = true;
        }
        if what != Touch::Attributes {
            self.set_mtime(time, number);
        }
    }

    /// Advances the attribute version to the change `number`, but keeps the cached timestamps, for
    /// a change that clients must not notice. Marks the inode dirty, so that write-back resets the
    /// on-disk timestamps to the cached ones.
    pub fn touch_unseen(&mut self, number: u64) {
        self.attr_counter = self.attr_counter.max(number);
        self.unsynced = true;
        self.mark_dirty(Dirty::Times);
    }

    /// Sets mtime to `time` for the change with the sequence number `number`, unless a change with
    /// a higher number has already set it. Marks the inode dirty in either case.
    pub fn set_mtime(&mut self, time: Time, number: u64) {
        if number >= self.mtime_change_number {
            self.mtime = clamp_time(time);
            self.mtime_change_number = number;
        }
        self.mark_dirty(Dirty::Times);
    }

    /// Marks the cached inode as needing write-back. `level` selects the fields to write:
    /// `Attributes` for ctime and the version counters, `Times` for mtime as well. Never lowers the
    /// current level.
    pub fn mark_dirty(&mut self, level: Dirty) {
        self.dirty = self.dirty.max(level);
    }

    /// Builds the value of the `trusted.mortar` xattr from this state. `at_ms` is the time of the
    /// write-back.
    pub fn stored(&self, gfid: Gfid, digest: Option<Digest>, at_ms: u64) -> ObjectXattr {
        let written = WriteBackFields {
            ctime: self.ctime,
            data_counter: self.data_counter,
            attr_counter: self.attr_counter,
            at_ms,
        };
        ObjectXattr {
            gfid,
            written: Some(written),
            rdev: self.rdev,
            atime: self.atime,
            project: self.project,
            born: self.born,
            digest: digest.or(self.names.map(|total| Digest::Directory {
                total,
                is_changing: self.total_on_disk.must_stay_marked(),
                listing: self.listing,
            })),
        }
    }
}

impl CachedInode {
    pub fn new(gfid: Gfid, file_type: u32, state: InodeState, descriptor: Option<OwnedFd>) -> Self {
        CachedInode {
            gfid,
            file_type,
            state: Mutex::new(state),
            descriptor: Mutex::new(descriptor.map(Arc::new)),
            recent: AtomicBool::new(true),
            descriptor_recent: AtomicBool::new(true),
            read_end: AtomicU64::new(0),
            stream: SequentialWrites::default(),
            growth: Default::default(),
            losses: Default::default(),
            sums: Mutex::default(),
            changing: Mutex::default(),
            schedule: Default::default(),
        }
    }

    /// Records a read of `len` bytes at `offset` and returns whether it starts where the previous
    /// read ended.
    pub fn record_read(&self, offset: u64, len: u64) -> bool {
        let end = offset.saturating_add(len);
        self.read_end.swap(end, Ordering::Relaxed) == offset
    }

    pub fn is_dir(&self) -> bool {
        self.file_type == libc::S_IFDIR
    }

    pub fn is_file(&self) -> bool {
        self.file_type == libc::S_IFREG
    }

    pub fn state(&self) -> MutexGuard<'_, InodeState> {
        self.state.lock()
    }

    /// Returns the cached descriptor, if any, and marks it as recently used.
    pub fn descriptor(&self) -> Option<Arc<OwnedFd>> {
        let descriptor = self.descriptor.lock().clone();
        if descriptor.is_some() {
            self.descriptor_recent.store(true, Ordering::Relaxed);
        }
        descriptor
    }
}

#[derive(Default)]
struct Shard {
    objects: HashMap<Gfid, Arc<CachedInode>>,
    /// Incremented whenever an inode is removed or replaced. A disk read that started before may be
    /// stale.
    generation: u64,
    dirty: Vec<Gfid>,
    /// The cached inodes that have an open descriptor.
    open: HashSet<Gfid>,
}

impl Shard {
    /// Detaches and returns the cached descriptors that have not been used since the previous call.
    /// Clears the recently-used flag of the others.
    fn take_idle_descriptors(&mut self) -> Vec<Arc<OwnedFd>> {
        let mut spare = Vec::new();
        let objects = &self.objects;
        self.open.retain(|gfid| {
            let Some(inode) = objects.get(gfid) else {
                return true;
            };
            if inode.descriptor_recent.swap(false, Ordering::Relaxed) {
                return true;
            }
            let taken = inode.descriptor.try_lock().and_then(|mut it| it.take());
            let is_open = taken.is_none();
            spare.extend(taken);
            is_open
        });
        spare
    }
}

/// The sharded inode cache of a brick.
pub(super) struct InodeCache {
    shards: Vec<Mutex<Shard>>,
    /// Total number of cached descriptors in all shards.
    descriptors: DescriptorBudget,
    sweep_from: AtomicUsize,
}

/// The result of inserting a loaded inode into the cache.
pub(super) enum InsertOutcome {
    /// The inode that is now cached: the new one, or one that was already present.
    Cached(Arc<CachedInode>),
    /// The shard's generation changed during the load: read the inode from disk again.
    Retry,
}

impl InodeCache {
    pub fn new() -> Self {
        InodeCache {
            shards: (0..SHARDS).map(|_| Mutex::new(Shard::default())).collect(),
            descriptors: DescriptorBudget::of_this_process(),
            sweep_from: AtomicUsize::new(0),
        }
    }

    /// Looks up `gfid` in the inode cache and marks a hit as recently used. On a miss, returns
    /// `Err` with a generation number. After loading the inode from disk, pass that number to
    /// [`InodeCache::insert`], which uses it to detect a concurrent create or removal.
    pub fn find(&self, gfid: Gfid) -> Result<Arc<CachedInode>, u64> {
        let shard = self.shard(gfid);
        match shard.objects.get(&gfid) {
            Some(inode) => {
                inode.recent.store(true, Ordering::Relaxed);
                Ok(Arc::clone(inode))
            }
            None => Err(shard.generation),
        }
    }

    /// Caches an inode that was loaded from disk after a miss, unless another thread cached it
    /// first. `generation` is the number that [`InodeCache::find`] returned for the miss. Returns
    /// `Retry` if a concurrent create or removal may have made the loaded inode stale.
    ///
    /// The caller must write back the dirty inodes added to `to_write`, so that they can be
    /// evicted.
    pub fn insert(
        &self,
        inode: CachedInode,
        generation: u64,
        to_write: &mut Vec<Arc<CachedInode>>,
    ) -> InsertOutcome {
        let mut shard = self.shard(inode.gfid);
        if let Some(there) = shard.objects.get(&inode.gfid) {
            return InsertOutcome::Cached(Arc::clone(there));
        }
        if shard.generation != generation {
            return InsertOutcome::Retry;
        }
        InsertOutcome::Cached(self.put(&mut shard, inode, to_write))
    }

    /// Inserts the inode of a newly created object, replacing any cached one. Dirty inodes that are
    /// due for eviction are added to `to_write`, and the caller must write them back.
    pub fn insert_new(
        &self,
        inode: CachedInode,
        to_write: &mut Vec<Arc<CachedInode>>,
    ) -> Arc<CachedInode> {
        let mut shard = self.shard(inode.gfid);
        shard.generation += 1;
        self.take(&mut shard, inode.gfid);
        self.put(&mut shard, inode, to_write)
    }

    fn put(
        &self,
        shard: &mut Shard,
        mut inode: CachedInode,
        to_write: &mut Vec<Arc<CachedInode>>,
    ) -> Arc<CachedInode> {
        if shard.objects.len() >= SHARD_OBJECTS_MAX {
            self.evict(shard, to_write);
        }
        let has_descriptor = inode.descriptor.get_mut().is_some();
        if has_descriptor && shard.open.insert(inode.gfid) {
            self.descriptors.acquire();
        }
        let inode = Arc::new(inode);
        shard.objects.insert(inode.gfid, Arc::clone(&inode));
        inode
    }

    /// Removes a freed object from the cache, closes its descriptor and cancels its write-back.
    pub fn remove(&self, gfid: Gfid) {
        let removed = {
            let mut shard = self.shard(gfid);
            shard.generation += 1;
            self.take(&mut shard, gfid)
        };
        let Some(inode) = removed else { return };
        // Close the descriptor, so that remaining references to the inode do not keep the file
        // allocated.
        let descriptor = inode.descriptor.lock().take();
        drop(descriptor);
        inode.state().freed = true;
    }

    /// Caches the descriptor `opened` in the inode and returns it, or returns the descriptor that
    /// another thread cached first. Closes idle descriptors if the cache now holds too many.
    pub fn cache_descriptor(&self, inode: &CachedInode, opened: OwnedFd) -> Arc<OwnedFd> {
        let kept = {
            let mut descriptor = inode.descriptor.lock();
            if let Some(there) = &*descriptor {
                return Arc::clone(there);
            }
            let opened = Arc::new(opened);
            *descriptor = Some(Arc::clone(&opened));
            opened
        };
        inode.descriptor_recent.store(true, Ordering::Relaxed);
        {
            let mut shard = self.shard(inode.gfid);
            let there = shard.objects.get(&inode.gfid);
            // The descriptor of an inode that is no longer cached is closed when the inode is
            // dropped.
            let is_there = there.is_some_and(|there| std::ptr::eq(&raw const **there, inode));
            if is_there && shard.open.insert(inode.gfid) {
                self.descriptors.acquire();
            }
        }
        self.close_idle_descriptors();
        kept
    }

    /// Closes descriptors that have not been used recently, if the cache holds more than its limit.
    pub fn close_idle_descriptors(&self) {
        if self.descriptors.count() <= self.descriptors.max() {
            return;
        }
        let enough = self.descriptors.max() * 3 / 4;
        let from = self.sweep_from.fetch_add(7, Ordering::Relaxed);
        for step in 0..2 * SHARDS {
            // The descriptors are closed after the shard lock is released.
            let spare = self.shards[(from + step) % SHARDS]
                .lock()
                .take_idle_descriptors();
            self.descriptors.release(spare.len());
            drop(spare);
            if self.descriptors.count() <= enough {
                return;
            }
        }
    }

    /// Adds an inode to its shard's dirty list unless it is already on it. The caller holds the
    /// inode's state lock.
    pub fn add_to_dirty_list(&self, gfid: Gfid, state: &mut InodeState) {
        if !state.on_dirty_list {
            state.on_dirty_list = true;
            self.shard(gfid).dirty.push(gfid);
        }
    }

    /// Drains the dirty lists of all shards. The caller must write back or requeue each returned
    /// inode.
    pub fn take_dirty(&self) -> Vec<Arc<CachedInode>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            let mut shard = shard.lock();
            let listed = std::mem::take(&mut shard.dirty);
            all.extend(
                listed
                    .iter()
                    .filter_map(|gfid| shard.objects.get(gfid).cloned()),
            );
        }
        all
    }

    /// Evicts up to an eighth of the capacity of `shard` with the second-chance algorithm. Only
    /// clean, unreferenced inodes are evicted. Up to 32 dirty candidates are added to `to_write`
    /// and stay cached.
    fn evict(&self, shard: &mut Shard, to_write: &mut Vec<Arc<CachedInode>>) {
        let mut spare = SHARD_OBJECTS_MAX / 8;
        let mut left = Vec::new();
        for (gfid, inode) in &shard.objects {
            if spare == 0 {
                break;
            }
            if inode.recent.swap(false, Ordering::Relaxed) || Arc::strong_count(inode) > 1 {
                continue;
            }
            let Some(state) = inode.state.try_lock() else {
                continue;
            };
            if state.dirty == Dirty::Clean && !state.on_dirty_list {
                left.push(*gfid);
                spare -= 1;
            } else if to_write.len() < EVICT_DIRTY_MAX {
                to_write.push(Arc::clone(inode));
            }
        }
        for gfid in left {
            shard.generation += 1;
            self.take(shard, gfid);
        }
    }

    fn take(&self, shard: &mut Shard, gfid: Gfid) -> Option<Arc<CachedInode>> {
        if shard.open.remove(&gfid) {
            self.descriptors.release(1);
        }
        shard.objects.remove(&gfid)
    }

    fn shard(&self, gfid: Gfid) -> MutexGuard<'_, Shard> {
        self.shards[(gfid.lo ^ gfid.hi) as usize % SHARDS].lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hot(lo: u64, dirty: Dirty) -> CachedInode {
        let time = Time { secs: 1, nanos: 0 };
        let mut state = InodeState::new(time, time, 1, 1);
        state.dirty = dirty;
        CachedInode::new(Gfid { hi: 0, lo }, libc::S_IFREG, state, None)
    }

    #[test]
    fn times_follow_change_numbers_not_apply_order() {
        let at = |secs| Time { secs, nanos: 0 };
        let mut state = InodeState::new(at(10), at(10), 5, 5);
        state.touch(Touch::Content, at(20), 8);
        state.touch(Touch::Content, at(15), 7);
        assert_eq!((state.mtime, state.ctime), (at(20), at(20)));
        assert_eq!((state.data_counter, state.attr_counter), (8, 8));
        state.set_mtime(at(3), 9);
        assert_eq!(state.mtime, at(3));
        assert_eq!(state.dirty, Dirty::Times);
        state.touch(Touch::Content, at(4), 10);
        assert_eq!((state.mtime, state.ctime), (at(4), at(4)));
    }

    #[test]
    fn memory_is_bounded_and_dirty_objects_are_never_dropped() {
        let table = InodeCache::new();
        let mut to_write = Vec::new();
        for lo in 0..4 * CACHED_INODES_MAX as u64 {
            let dirty = if lo % 5000 == 0 {
                Dirty::Attributes
            } else {
                Dirty::Clean
            };
            table.insert_new(hot(lo, dirty), &mut to_write);
            to_write.clear();
        }
        let len: usize = table
            .shards
            .iter()
            .map(|shard| shard.lock().objects.len())
            .sum();
        assert!(len <= CACHED_INODES_MAX, "{len}");
        for lo in (0..4 * CACHED_INODES_MAX as u64).step_by(5000) {
            assert!(table.find(Gfid { hi: 0, lo }).is_ok(), "{lo}");
        }
    }

    #[test]
    fn descriptors_are_bounded_and_those_in_use_stay_open() {
        let mut table = InodeCache::new();
        static TOTAL: AtomicUsize = AtomicUsize::new(0);
        table.descriptors = DescriptorBudget::new(0, &TOTAL);
        let mut to_write = Vec::new();
        let open = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let mut used = None;
        for lo in 0..1000 {
            let inode = table.insert_new(hot(lo, Dirty::Clean), &mut to_write);
            let descriptor = table.cache_descriptor(&inode, open());
            used.get_or_insert(descriptor);
            assert!(table.descriptors.count() <= table.descriptors.max());
        }
        assert!(rustix::fs::fstat(used.unwrap()).is_ok());
        let open = table.shards.iter().map(|shard| {
            let shard = shard.lock();
            shard
                .objects
                .values()
                .filter(|inode| inode.descriptor().is_some())
                .count()
        });
        assert_eq!(open.sum::<usize>(), table.descriptors.count());
    }

    #[test]
    fn load_that_races_with_a_removal_is_retried() {
        let table = InodeCache::new();
        let gfid = Gfid { hi: 0, lo: 9 };
        let Err(generation) = table.find(gfid) else {
            panic!("the inode should not be cached yet")
        };
        table.remove(gfid);
        let mut to_write = Vec::new();
        let inserted = table.insert(hot(9, Dirty::Clean), generation, &mut to_write);
        assert!(matches!(inserted, InsertOutcome::Retry));
    }
}
