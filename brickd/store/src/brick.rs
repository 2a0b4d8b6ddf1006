//! On-disk storage of one brick: a local directory that holds one replica as plain files.
//!
//! Applies ordered changes and serves reads. It knows nothing of peers, epochs, sessions or the
//! network.
//!
//! Each file is stored at its path in the volume. `.mortar/handle` holds a handle per object, named
//! by gfid, so that a gfid resolves without a tree walk: a hard link for a file, the kernel file
//! handle for a directory. Timestamps and change counters are kept in a write-back inode cache.

mod accounting;
mod applied;
mod apply;
mod background;
mod ballast;
mod check;
mod checksums;
mod clock_range;
mod definition;
mod descriptor_budget;
mod digests;
mod dirty_spans;
mod disk_format;
mod durable;
mod external_deletion;
mod growth;
mod handle;
mod heal_source;
mod inheritance;
mod inode_cache;
mod inode_index;
mod link_locks;
mod lost_ranges;
mod managed_disk;
mod negative_cache;
mod newest_gfid;
mod objects;
pub mod offline;
mod open_brick;
mod page_cache_id;
mod parents;
mod preallocation;
mod prepare;
mod read;
mod readdir;
mod rebuild_handles;
mod reclaim;
mod records;
mod recover;
mod reserve;
mod span;
mod stop_seal;
pub mod store;
mod sweep;
mod volume_file;
mod write_behind;
pub(crate) mod xattr;

#[cfg(test)]
mod tests;

use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::name::STOP_SEAL;
use mortar_common::{BrickId, Gfid, ProjectId, VolumeId};
use mortar_proto::data::{
    Change, DiskSpace, Object, ReadDir, ReadDirPage, StatFs, Usage, UsageTable,
};
use mortar_proto::registry::Limits;
use mortar_sys::{Mutex, RwLock};
use rustix::io::Errno;

use ballast::{Ballast, BallastUse};
use digests::Occasion;
use dirty_spans::DirtySpanFile;
use inode_cache::InodeCache;
use link_locks::LinkLocks;
use negative_cache::MissingHandles;
use open_brick::{ObjectLocks, OpenBrick, disk_clock_ms};
use reclaim::ReclaimQueue;
use records::Records;
use volume_file::StateFile;
use write_behind::WriteBehindQueue;

pub use digests::{
    BrickDigests, COVERED, Checksumming, Donation, Donors, LastStop, Prospect, Redundancy,
    Standing, total_of,
};
pub use managed_disk::{BRICKS_DIR, Decider, ManagedDisk};
pub use objects::Objects;
pub use open_brick::SharedDisk;
pub use page_cache_id::PageCacheId;
pub use reserve::{Reserve, SpaceClass, free_space_of};
pub use span::Span;
pub use store::{
    BrickError, DeletionCheck, EntrySearch, ErrorContext, Freshness, HealSource, Store, StoredState,
};
pub use xattr::is_brick_xattr;

/// Identifies the volume, replica set and brick that a brick directory belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrickIdentity {
    /// ID of the volume.
    pub volume: VolumeId,
    /// Name of the volume, used in messages.
    pub volume_name: String,
    /// ID of the brick.
    pub brick: BrickId,
    /// Index of the brick's replica set in the volume.
    pub set: u32,
}

/// An open brick. Dropping it flushes cached metadata, syncs the file system and records a clean
/// shutdown.
pub struct Brick {
    inner: Arc<OpenBrick>,
    /// Dropped last, once the brick directory has been released.
    open_token: Arc<()>,
}

impl Brick {
    /// Validates that `path` can become a brick and returns the limits of its file system. Leaves
    /// the directory unchanged.
    ///
    /// `force` allows the root partition, a mount point, and a non-empty directory.
    pub fn check(path: &Path, force: bool) -> Result<Limits, BrickError> {
        prepare::check(path, force)
    }

    /// Verifies that the directory `path`, once created, would be on the same file system as the
    /// brick `beside`.
    pub fn check_same_file_system(path: &Path, beside: &Path) -> Result<(), BrickError> {
        prepare::check_same_file_system(path, beside)
    }

    /// Returns the free bytes and inodes, minus `reserve`, available to a brick at `path`, which
    /// need not exist yet. Returns `None` if statvfs fails on both `path` and its parent.
    pub fn free_space_at(path: &Path, reserve: Reserve) -> Option<DiskSpace> {
        let home = [Some(path), path.parent()].into_iter().flatten();
        let disk = home.map(rustix::fs::statvfs).find_map(Result::ok)?;
        Some(reserve.free_space(&disk, SpaceClass::Users))
    }

    /// Returns when the newest user file or directory on the brick at `path` was created, in
    /// microseconds, or `None` if there is none. A layout change uses this time to tell existing
    /// objects from later ones. Ignores objects created while the volume had only one replica set.
    /// The brick need not be open.
    pub fn newest_clock_us(path: &Path) -> Result<Option<u64>, BrickError> {
        newest_gfid::clock_us(path).map_err(|error| {
            BrickError::NotThisBrick(format!(
                "cannot read the gfid handles (.mortar/handle) of brick {}: {error}",
                path.display()
            ))
        })
    }

    /// Validates `path` and initializes it as a brick: creates the directory if it is missing,
    /// creates `.mortar`, and sets the root gfid. Rolls back on failure.
    ///
    /// `force` allows the root partition, a mount point, and a non-empty directory.
    pub fn initialize(
        path: &Path,
        identity: &BrickIdentity,
        force: bool,
    ) -> Result<(), BrickError> {
        prepare::initialize(path, identity, force)
    }

    /// Detects an unused brick at `path`, such as one that an interrupted command left behind, and
    /// returns its identity. Unused means that the brick has applied no change and stored no epoch
    /// (replica set membership). Returns `None` for a brick younger than `age`.
    pub fn identity_if_unused(path: &Path, age: Duration) -> Option<BrickIdentity> {
        prepare::identity_if_unused(path, age)
    }

    /// Removes the brick metadata from `path` and keeps user files.
    ///
    /// Does nothing if `path` is not a brick, and fails while the brick is open. Removes the
    /// directory too if Mortar created it and it was never used. Fails if the brick does not match
    /// `identity`; with `force`, only the volume must match.
    pub fn deinitialize(
        path: &Path,
        identity: &BrickIdentity,
        force: bool,
    ) -> Result<(), BrickError> {
        prepare::deinitialize(path, identity, force)
    }

    /// Opens and locks the brick at `path`, runs crash recovery and starts the background tasks.
    /// Fails if the directory is not the brick `identity` or is already in use. `reserve` is the
    /// part of the disk that user data may not fill.
    pub fn open(
        path: &Path,
        identity: &BrickIdentity,
        reserve: Reserve,
    ) -> Result<Brick, BrickError> {
        let opened = prepare::open(path, identity)?;
        let crashed = opened.file.running;
        let synced_ms = opened.file.synced_at_ms;
        let new_handles = opened.handles_lost.then(|| opened.root_handle.clone());
        let inner = Arc::new(build_inner(opened, reserve).map_err(|error| {
            BrickError::NotThisBrick(format!("brick {}: {error}", path.display()))
        })?);
        let swept_from_ms = match (&new_handles, crashed) {
            (Some(_), _) => Some(0),
            (None, true) => Some(synced_ms),
            (None, false) => None,
        };
        let recovered = inner.recover(new_handles, swept_from_ms);
        recovered
            .and_then(|()| inner.recover_external_deletion())
            .map_err(|error| {
                inner.error(error, || format!("recovering brick {}", path.display()))
            })?;
        if swept_from_ms.is_some() && !mortar_sys::is_planted("trust-usage-after-crash") {
            inner.invalidate_usage();
        }
        inner.start_tasks();
        let brick = Brick {
            inner,
            open_token: Arc::default(),
        };
        tracing::info!(brick = %path.display(), volume = %identity.volume_name, crashed, "brick opened");
        Ok(brick)
    }

    /// Sets the memory limit of the cache of sorted directory listings.
    pub fn set_readdir_memory(&self, bytes: usize) {
        self.inner.listings.set_bytes_max(bytes);
    }

    /// Returns the path of the brick directory.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns a description of the disk that holds this brick: its device number, and how many of
    /// the volume's replica sets use that disk. Used to divide the disk's free space among those
    /// sets.
    pub fn disk(&self) -> Arc<SharedDisk> {
        Arc::clone(&self.inner.disk)
    }

    /// Returns a token for detecting when this brick is fully closed, so that its directory can be
    /// reopened. The weak reference expires only after the dropped brick has finished its final
    /// sync.
    pub fn open_token(&self) -> Weak<()> {
        Arc::downgrade(&self.open_token)
    }

    /// Returns the reason why the brick has permanently failed, or `None` if it is healthy.
    pub fn failure(&self) -> Option<String> {
        self.inner.failed.get().map(ToString::to_string)
    }

    /// Discards all dirty cached metadata, as SIGKILL would.
    #[cfg(test)]
    fn discard_dirty_metadata(&self) {
        for inode in self.inner.inode_cache.take_dirty() {
            let mut state = inode.state();
            (state.on_dirty_list, state.freed) = (false, true);
        }
    }

    /// Runs one pass of the background write-back of idle inodes.
    #[cfg(test)]
    fn run_write_back_once(&self) {
        self.inner.write_back_idle(self.inner.now_ms());
    }

    fn object_error(&self, error: Errno, what: &'static str, gfid: Gfid) -> BrickError {
        self.inner.error(error, || ErrorContext::Object(what, gfid))
    }

    /// Converts the errno of a failed data read to a `BrickError`. EIO on a file that can still be
    /// opened is treated as a bad block and does not fail the brick. Any other disk error marks the
    /// brick as failed.
    fn read_error(&self, error: Errno, gfid: Gfid) -> BrickError {
        match (error == Errno::IO).then(|| self.inner.file(gfid)) {
            Some(Ok(_)) => BrickError::Unreadable(gfid),
            // The file has been freed since, which says nothing about the disk.
            Some(Err(Errno::NOENT)) => self.object_error(Errno::NOENT, "read", gfid),
            Some(Err(_)) | None => self.object_error(error, "read", gfid),
        }
    }

    fn map_errno<T>(&self, what: &str, done: Result<T, Errno>) -> Result<T, BrickError> {
        done.map_err(|error| self.inner.error(error, || what.to_owned()))
    }

    /// Runs `write`, an update of the brick's own metadata. If the disk is full, frees preallocated
    /// emergency space and retries. `what` describes the update in errors.
    ///
    /// A disk error marks the brick as failed. A failed brick returns an error without running
    /// `write`.
    fn write_metadata(
        &self,
        what: &str,
        write: impl FnMut() -> Result<(), Errno>,
    ) -> Result<(), BrickError> {
        self.inner.check_failed()?;
        self.map_errno(
            what,
            self.inner.retry_with_ballast(BallastUse::Metadata, write),
        )
    }
}

impl Drop for Brick {
    fn drop(&mut self) {
        self.inner.stop_tasks();
        if self.inner.sync_all().is_err() {
            return;
        }
        let last_applied = self.inner.last_applied.load(Ordering::Relaxed);
        let private = self.inner.private.as_fd();
        let usage = self.inner.accounting.totals();
        self.inner.state.lock().record_usage(usage);
        let close = || self.inner.state.lock().close(private, last_applied);
        let closed = self.inner.retry_with_ballast(BallastUse::Metadata, close);
        match closed.map(|id| id.map(|it| stop_seal::create(&self.inner.root, it))) {
            Ok(None | Some(Ok(()))) => {}
            Ok(Some(Err(error))) => {
                tracing::warn!(brick = %self.inner.path.display(), %error,
                    "cannot create {STOP_SEAL}, the file that marks a clean shutdown: without it, \
                     a copy of this brick would lose its snapshots")
            }
            Err(error) => self.inner.fail("closing .mortar/volume", error),
        }
    }
}

fn build_inner(opened: prepare::OpenedBrick, reserve: Reserve) -> Result<OpenBrick, Errno> {
    let ordered_journal = prepare::has_ordered_journal(&opened.root)?;
    let has_journal = prepare::is_xfs(&opened.root)? || durable::has_ext4_journal(&opened.root);
    let disk = SharedDisk {
        device: rustix::fs::fstat(&opened.root)?.st_dev,
        sets: AtomicU32::new(1),
    };
    let private_handle = handle::KernelHandle::of(opened.private.as_fd())?.to_text();
    let mut file = opened.file;
    let spans = DirtySpanFile::default().read(opened.private.as_fd())?;
    let spans = spans.map(|it| it.into_iter().map(|(_, code)| code).collect());
    let is_sealed = stop_seal::remove(&opened.root, std::mem::take(&mut file.stop_id))?
        || mortar_sys::is_planted("trust-unsealed-copy");
    if is_sealed {
        file.sealed_handle.clone_from(&private_handle);
    }
    file.clean_stop
        .take_if(|_| file.running || opened.handles_lost);
    let is_torn_copy = opened.handles_lost && !is_sealed;
    let doubt = digests::raise_doubt(&mut file, &opened.path, spans, is_torn_copy);
    file.recover(disk_clock_ms());
    let [handle, heal, txn, orphan, stray] = opened.subdirs;
    Ok(OpenBrick {
        accounting: accounting::Accounting::new(file.usage.clone()),
        applied: applied::AppliedFile::open(opened.private.as_fd()),
        sums: checksums::ChecksumStore::default(),
        digests: digests::Digests::new(&file, doubt),
        path: opened.path,
        root: opened.root,
        private: opened.private,
        handle,
        txn,
        orphan,
        stray,
        inode_cache: InodeCache::new(),
        listings: readdir::ListingCache::new(),
        records: Records::new(heal),
        dirty_spans: Mutex::new(DirtySpanFile::default()),
        reserve,
        ordered_journal,
        has_journal,
        ballast: Ballast::default(),
        disk: Arc::new(disk),
        crashes: file.crashes.clone(),
        number_at_open: file.last_number,
        number_ceiling: AtomicU64::new(0),
        change_times: Mutex::default(),
        last_applied: AtomicU64::new(0),
        state: Mutex::new(StateFile::new(file, private_handle)),
        link_locks: LinkLocks::default(),
        new_symlinks: ObjectLocks::default(),
        write_behind: WriteBehindQueue::default(),
        reclaim: ReclaimQueue::default(),
        check_cache: Mutex::default(),
        file_sample: Mutex::default(),
        writing_back: RwLock::default(),
        writing_back_all: Mutex::default(),
        walks: Default::default(),
        missing: MissingHandles::default(),
        failed: OnceLock::new(),
        stop: AtomicBool::new(false),
        tasks: background::Tasks::default(),
        pending_sweep: Mutex::default(),
        inode_index: inode_index::InodeIndex::default(),
        started: mortar_sys::now(),
    })
}

impl Store for Brick {
    fn apply(&self, change: &Change, payload: &[u8]) -> Result<(), BrickError> {
        self.inner.apply(change, payload)
    }

    fn take_back(&self, change: &Change, failure: &BrickError) -> bool {
        let step = change.step.as_ref();
        step.is_some_and(|step| self.inner.take_back(step, failure))
    }

    fn object(&self, gfid: Gfid) -> Result<Object, BrickError> {
        self.inner
            .object(gfid)
            .map_err(|error| self.object_error(error, "object", gfid))
    }

    fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError> {
        self.inner.lookup(parent, name)
    }

    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        self.inner
            .read_link(gfid)
            .map_err(|error| self.object_error(error, "readlink", gfid))
    }

    fn prefetch(&self, gfid: Gfid, bytes: u64) {
        self.inner.prefetch(gfid, bytes);
    }

    fn read(
        &self,
        gfid: Gfid,
        offset: u64,
        len: u32,
        into: &mut Vec<u8>,
    ) -> Result<(), BrickError> {
        let done = self.inner.read(gfid, offset, len, into);
        done.map_err(|error| self.read_error(error, gfid))
    }

    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError> {
        let gfid = page.gfid.unwrap_or_default();
        let listed = self.inner.read_dir(page);
        let listed = listed.map_err(|error| self.object_error(error, "readdir", gfid))?;
        let occasion = match (page.after_hash, page.after_name.is_empty()) {
            (0, true) => Occasion::Listing,
            _ => Occasion::Lookup,
        };
        self.inner.check_directory(gfid, occasion).map(|()| listed)
    }

    fn digests(&self) -> Option<BrickDigests<'_>> {
        Some(BrickDigests(self))
    }

    fn is_empty_dir(&self, gfid: Gfid) -> Result<bool, BrickError> {
        let is_empty = self.inner.is_empty_dir(gfid);
        let is_empty = is_empty.map_err(|error| self.object_error(error, "readdir", gfid))?;
        if is_empty {
            self.inner.check_directory(gfid, Occasion::Decision)?;
        }
        Ok(is_empty)
    }

    fn parent_of_dir(&self, gfid: Gfid) -> Result<Gfid, BrickError> {
        self.inner
            .parent_of_dir(gfid)
            .map_err(|error| self.object_error(error, "looking up the parent of directory", gfid))
    }

    fn find_inode(&self, ino: u64, freshness: Freshness) -> Result<Option<Gfid>, BrickError> {
        let found = self.inner.find_inode(ino, freshness);
        self.map_errno("searching .mortar/handle", found)
    }

    fn name_of_dir(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        let name = self.inner.name_of_dir(gfid);
        name.map_err(|error| self.object_error(error, "looking up the name of directory", gfid))
    }

    fn directory_of_pointer(&self, pointer: Gfid, hint: LinkDir) -> Result<Gfid, BrickError> {
        let found = self.inner.directory_of_pointer(pointer, hint);
        found.map_err(|error| self.object_error(error, "searching the directory of", pointer))
    }

    fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, BrickError> {
        self.inner
            .get_xattr(gfid, name)
            .map_err(|error| self.object_error(error, "getxattr", gfid))
    }

    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        self.inner
            .list_xattr(gfid)
            .map_err(|error| self.object_error(error, "listxattr", gfid))
    }

    fn lacks_journal(&self) -> bool {
        self.inner.ordered_journal && !self.inner.has_journal
    }

    fn copies_on_write(&self) -> bool {
        preallocation::copies_on_write(&self.inner.root)
    }

    fn has_shared_blocks(
        &self,
        gfid: Gfid,
        range: std::ops::Range<u64>,
    ) -> Result<bool, BrickError> {
        let file = self.inner.file(gfid);
        file.and_then(|(_, fd)| preallocation::has_shared_blocks(&fd, range))
            .map_err(|error| self.object_error(error, "reading the extents of", gfid))
    }

    fn supports_acls(&self) -> bool {
        prepare::supports_acls(&self.inner.root)
    }

    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError> {
        self.inner
            .seek(gfid, offset, hole)
            .map_err(|error| match error {
                // Here ENXIO means that nothing follows `offset`, not that the device is gone.
                Errno::NXIO => BrickError::Refused {
                    what: ErrorContext::Object("seek in", gfid),
                    error: mortar_common::FsError::NoDevice,
                },
                other => self.object_error(other, "seek", gfid),
            })
    }

    fn stat_fs(&self) -> Result<StatFs, BrickError> {
        self.map_errno("statfs", self.inner.stat_fs_for(SpaceClass::Users))
    }

    fn free_space(&self, purpose: SpaceClass) -> Result<DiskSpace, BrickError> {
        let sizes = self.map_errno("statfs", self.inner.stat_fs_for(purpose))?;
        Ok(free_space_of(&sizes))
    }

    fn usage(&self) -> UsageTable {
        self.inner.accounting.totals()
    }

    fn usage_of(&self, projects: &[ProjectId]) -> Usage {
        self.inner.accounting.usage_of(projects)
    }

    fn sync_all(&self) -> Result<(), BrickError> {
        self.inner.sync_all()
    }

    fn check(&self) -> Result<(), BrickError> {
        self.inner.check_failed()?;
        self.inner.check_root_path()?;
        self.inner.check_writable()
    }

    fn check_external_deletion(&self, mode: DeletionCheck) -> Result<(), BrickError> {
        self.inner.check_external_deletion(mode)
    }

    fn applied(&self) -> u64 {
        self.inner.applied.number()
    }

    fn stored_state(&self) -> StoredState {
        StoredState {
            applied: self.applied(),
            ..self
                .inner
                .state
                .lock()
                .stored(self.inner.last_applied.load(Ordering::Relaxed))
        }
    }

    fn store_state(&self, state: &StoredState) -> Result<(), BrickError> {
        let private = self.inner.private.as_fd();
        self.write_metadata("writing .mortar/volume", || {
            self.inner.state.lock().store(private, state)
        })
    }

    fn append_record(&self, name: &str, record: &[u8], durable: bool) -> Result<(), BrickError> {
        let append = || self.inner.records.append(name, record, durable);
        self.write_metadata(&format!("appending to .mortar/heal/{name}"), append)
    }

    fn read_records(&self, name: &str) -> Result<Vec<Vec<u8>>, BrickError> {
        let done = self.inner.records.read(name);
        self.map_errno(&format!("reading .mortar/heal/{name}"), done)
    }

    fn replace_records(&self, name: &str, records: &[Vec<u8>]) -> Result<(), BrickError> {
        let replace = || self.inner.records.replace(name, records);
        self.write_metadata(&format!("replacing .mortar/heal/{name}"), replace)
    }

    fn record_files(&self) -> Result<Vec<String>, BrickError> {
        self.map_errno("listing .mortar/heal", self.inner.records.files())
    }

    fn read_dirty_spans(&self) -> Result<Option<Vec<(u32, u32)>>, BrickError> {
        let done = self
            .inner
            .dirty_spans
            .lock()
            .read(self.inner.private.as_fd());
        self.map_errno("reading .mortar/touched", done)
    }

    fn write_dirty_span(&self, slot: u32, code: Option<u32>) -> Result<(), BrickError> {
        self.inner.check_failed()?;
        let done = self
            .inner
            .dirty_spans
            .lock()
            .write(self.inner.private.as_fd(), slot, code);
        self.map_errno("writing .mortar/touched", done)
    }

    fn replace_dirty_spans(&self, codes: &[u32]) -> Result<(), BrickError> {
        let private = self.inner.private.as_fd();
        self.write_metadata("replacing .mortar/touched", || {
            self.inner.dirty_spans.lock().replace(private, codes)
        })
    }
}
