//! The storage interface that upper layers use. [`super::Brick`] implements it; simulators provide
//! test doubles.

use std::collections::HashMap;
use std::path::PathBuf;

use bytes::Bytes;
use mortar_common::ProjectId;
use mortar_common::link_dir::LinkDir;
use mortar_common::{BrickId, FsError, Gfid, Incarnation};
use mortar_proto::control::CheckOrder;
use mortar_proto::data::{
    Change, CopySynced, DiskSpace, EpochRef, Extent, FileSums, FoundEntry, HealObjectStep, Object,
    ReadDir, ReadDirPage, StatFs, StoreSums, Usage, UsageTable,
};
use mortar_proto::registry::Epoch;

use super::reserve::{SpaceClass, free_space_of};
use super::{BrickDigests, Prospect};
use crate::steps::BLOCK_BYTES;

/// Maximum directory entries searched for the path of one object, which may be recorded.
const ENTRIES_FOR_ONE_MAX: usize = 1_000_000;
/// Maximum directory entries searched for the paths of a list, for which a caller is waiting.
const ENTRIES_FOR_A_LIST_MAX: usize = 200_000;

/// The error of a brick operation.
#[derive(Debug, thiserror::Error)]
pub enum BrickError {
    /// The change or read is not valid in this brick's state. For an ordered change this means that
    /// the replicas have diverged, and the replica is evicted.
    #[error("{what}: {error}")]
    Refused {
        /// The operation that failed.
        what: ErrorContext,
        /// The error that an application would see.
        error: FsError,
    },
    /// The disk failed (EIO, EROFS, a short write, a writeback error). This is permanent, and the
    /// replica is evicted.
    #[error("{what}: disk failure: {source}")]
    Disk {
        /// The operation that failed.
        what: String,
        /// The underlying OS error.
        source: std::io::Error,
    },
    /// File data cannot be read. Only that range is affected; the brick stays in service.
    #[error("cannot read the data of file {0}: Input/output error")]
    Unreadable(Gfid),
    /// A directory lacks a name that it should have. The names that it has can still be used.
    #[error(
        "directory {0} does not match its checksum: an entry was removed or damaged outside of Mortar"
    )]
    DamagedDirectory(Gfid, Prospect),
    /// The process or host is out of descriptors or memory. Like a full disk, this is transient.
    #[error("{what}: {source}")]
    Exhausted {
        /// The operation that failed.
        what: String,
        /// The underlying OS error.
        source: std::io::Error,
    },
    /// The directory is not, or is no longer, usable as the expected brick. Holds a message for the
    /// administrator.
    #[error("{0}")]
    NotThisBrick(String),
    /// Files of the volume were deleted directly from the brick directory.
    #[error("files were deleted from brick directory {0} outside of Mortar")]
    Emptied(PathBuf),
}

/// A search for the directory entries of some objects, which can be continued.
#[derive(Default)]
pub struct EntrySearch {
    /// The objects whose entries are wanted.
    pub objects: Vec<Gfid>,
    /// The directories that are yet to be searched. Empty at the start, and at the end.
    pub directories: Vec<Gfid>,
}

/// How to check for externally deleted files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeletionCheck {
    /// The check that runs every second. A file counts as deleted only if it was also missing at
    /// the previous check.
    Periodic,
    /// A check that must give its result in a single call.
    Immediate,
}

/// The operation that failed, formatted lazily because most errors are returned as an errno and
/// never displayed.
#[derive(Debug)]
pub enum ErrorContext {
    /// A preformatted description.
    Text(String),
    /// The name of an operation and the object it was applied to.
    Object(&'static str, Gfid),
    /// A lookup, with the parent directory and the name.
    Lookup(Gfid, Box<[u8]>),
}

impl std::fmt::Display for ErrorContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ErrorContext::Text(text) => f.write_str(text),
            ErrorContext::Object(what, gfid) => write!(f, "{what} {gfid}"),
            ErrorContext::Lookup(parent, name) => {
                write!(
                    f,
                    "lookup of '{}' in {parent}",
                    String::from_utf8_lossy(name)
                )
            }
        }
    }
}

impl From<String> for ErrorContext {
    fn from(text: String) -> Self {
        ErrorContext::Text(text)
    }
}

impl BrickError {
    fn unsupported(what: &'static str, gfid: Gfid) -> Self {
        BrickError::Refused {
            what: ErrorContext::Object(what, gfid),
            error: FsError::NotSupported,
        }
    }

    /// Returns whether the error is a lack of disk space, quota, descriptors or memory.
    pub fn is_out_of_resources(&self) -> bool {
        matches!(
            self,
            BrickError::Refused {
                error: FsError::NoSpace | FsError::Quota,
                ..
            } | BrickError::Exhausted { .. }
        )
    }

    /// Returns the error that an application sees: the errno of a rejected operation, otherwise
    /// EIO.
    pub fn fs_error(&self) -> FsError {
        match self {
            BrickError::Refused { error, .. } => *error,
            BrickError::Disk { .. }
            | BrickError::Unreadable(_)
            | BrickError::DamagedDirectory(..)
            | BrickError::Exhausted { .. }
            | BrickError::NotThisBrick(_)
            | BrickError::Emptied(_) => FsError::Io,
        }
    }
}

/// Capacity of `.mortar/touched`, in dirty time spans.
pub const DIRTY_SPANS_MAX: u32 = 511;
/// Low bits of a gfid's timestamp that are not part of its handle bucket number.
pub(super) const CLOCK_BITS_IN_BUCKET: u32 = 28;
/// Width in bits of a bucket number from [`handle_bucket`].
pub const HANDLE_BUCKET_BITS: u32 = 50 - CLOCK_BITS_IN_BUCKET;

/// Returns the bucket (subdirectory of `.mortar/handle`) that holds the handle of `gfid`. Objects
/// created in the same 268-second window share a bucket.
pub fn handle_bucket(gfid: Gfid) -> u32 {
    (gfid.clock_us() >> CLOCK_BITS_IN_BUCKET) as u32
}

/// Rounds the gfid timestamp `clock_us` down to the start of its 268-second window. Objects created
/// in one window share a subdirectory (bucket) of the gfid index `.mortar/handle`.
pub fn bucket_start_us(clock_us: u64) -> u64 {
    clock_us >> CLOCK_BITS_IN_BUCKET << CLOCK_BITS_IN_BUCKET
}

/// Returns the sort key that defines the order in which `volume check` lists a brick's objects.
/// Objects sort first by their subdirectory in the gfid index `.mortar/handle`. Within a
/// subdirectory they sort by gfid, or oldest first if `order` is by age.
pub fn check_sort_key(order: CheckOrder, gfid: Gfid) -> (u32, u64, Gfid) {
    let age = match order {
        CheckOrder::CheckByGfid => 0,
        CheckOrder::CheckByAge => gfid.clock_us(),
    };
    (handle_bucket(gfid), age, gfid)
}

/// The replication state kept in `.mortar/volume`, which is replaced atomically and fsynced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredState {
    /// The newest epoch that this replica has been part of or has learned of.
    pub epoch: Option<Epoch>,
    /// The newest epoch that was stored by an incarnation which it lists. This disk has not served
    /// in any later one. `None` stands for `epoch`.
    pub entered: Option<EpochRef>,
    /// The last epoch in which a primary began to heal this disk.
    pub healed_in: u64,
    /// Earlier epochs, newest last.
    pub ancestry: Vec<EpochRef>,
    /// The earlier epochs whose changes the replica set may lack, as after a forced start.
    pub lost_epochs: Vec<EpochRef>,
    /// The epoch that this replica created without quorum, if the registry has not committed it.
    pub alone: Option<EpochRef>,
    /// Every change up to this number is durable on this replica.
    pub synced: u64,
    /// Highest change number known to be used in the replica set.
    pub last_number: u64,
    /// The `synced` values that the other replicas reported as recorded. A replica that returns
    /// with a lower value was rolled back.
    pub recorded: Vec<CopySynced>,
    /// Files were deleted externally and the replica has not been healed since, so a full
    /// comparison is needed. Cleared when a sync is recorded, which happens only once the replica
    /// is in sync.
    pub emptied: bool,
    /// The brick was copied file by file and has not been in sync since. Such a copy may not be a
    /// point-in-time image, so it needs a full comparison, and an original is preferred as primary.
    pub copied: bool,
    /// It is such a copy, but was begun after a clean stop. Storing this has no effect.
    pub is_copy_of_stop: bool,
    /// The replica has stopped cleanly, and has not stored its state since.
    pub clean_stop: Option<mortar_proto::data::CleanStop>,
    /// The replica was stopped cleanly while nobody held a file lock, and has entered no epoch since.
    pub stopped_without_locks: bool,
    /// The highest change number applied here, excluding heals. The brick maintains it; storing it
    /// has no effect.
    pub applied: u64,
}

impl StoredState {
    /// Returns the newest epoch (version of the replica set's membership) that this brick has
    /// stored while being an in-sync member. The brick has served in no later epoch.
    pub fn last_entered(&self) -> EpochRef {
        let stored = self.epoch.as_ref().map(|epoch| EpochRef {
            number: epoch.number,
            id: epoch.id,
        });
        self.entered.or(stored).unwrap_or_default()
    }

    /// Sets the stored epoch (version of the replica set's membership) to `epoch`. It also becomes
    /// the result of `last_entered` if it lists `brick`, with its running process instance
    /// `incarnation`, as in sync.
    pub fn set_epoch(&mut self, epoch: Epoch, brick: BrickId, incarnation: Incarnation) {
        let mut members = epoch.in_sync.iter();
        let is_member = members.any(|it| (it.brick, it.incarnation) == (brick.0, incarnation.0));
        self.entered = (!is_member).then(|| self.last_entered());
        self.epoch = Some(epoch);
    }
}

/// The local storage of one replica. All calls block and may be made from any thread.
///
/// The caller must apply changes that share an object or a (directory, name) pair in change number
/// order.
pub trait Store: Send + Sync {
    /// Applies one change that the primary has ordered. `payload` holds the data of a write or of a
    /// healed block.
    ///
    /// On return the change is visible to all reads, but may not be durable until a sync. Steps
    /// that affect only memory (sessions, opens, locks) are no-ops. Create, link, unlink, rmdir and
    /// rename are idempotent.
    fn apply(&self, change: &Change, payload: &[u8]) -> Result<(), BrickError>;
    /// Rolls back the failed `change` if `failure` comes from a limit of a healthy file system that
    /// is not full, such as the maximum name length. Returns `true` only if that was the cause and
    /// the brick is now as it was before the change. The default implementation returns `false`.
    fn take_back(&self, _change: &Change, _failure: &BrickError) -> bool {
        false
    }

    /// Returns the attributes of `gfid` as clients see them, including cached timestamps and
    /// version counters that are not yet written back. The result also says which kinds of xattr
    /// the object has.
    fn object(&self, gfid: Gfid) -> Result<Object, BrickError>;
    /// Returns the attributes of the entry `name` in the directory `parent`. Fails with ENOENT if
    /// the entry is missing or has no gfid.
    fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError>;
    /// Returns the target of the symlink `gfid`.
    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    /// Appends `len` bytes of the file `gfid` at `offset` to `into`. The read is short only at the
    /// end of the file.
    fn read(&self, gfid: Gfid, offset: u64, len: u32, into: &mut Vec<u8>)
    -> Result<(), BrickError>;
    /// Hints that the first `bytes` of the file `gfid` will be read soon, so that readahead can
    /// start.
    fn prefetch(&self, gfid: Gfid, bytes: u64);
    /// Returns one page of a directory listing, sorted by (name hash, name). Omits `.mortar` and
    /// entries without a gfid.
    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError>;
    /// Returns whether the directory `gfid` is empty, ignoring `.mortar` and entries without a
    /// gfid.
    fn is_empty_dir(&self, gfid: Gfid) -> Result<bool, BrickError>;
    /// Returns the interface to the checksums against which the brick verifies its reads, or `None`
    /// if it keeps none, as in the default implementation.
    fn digests(&self) -> Option<BrickDigests<'_>> {
        None
    }
    /// Returns the parent of the directory `gfid` on this brick. The root is its own parent. Fails
    /// with ENOENT if a heal has moved the directory out of the tree.
    fn parent_of_dir(&self, gfid: Gfid) -> Result<Gfid, BrickError>;
    /// Returns the object whose client-visible inode number ([`Gfid::ino`]) is `ino`, or `None` if
    /// none is found. The object may have been freed since. The default implementation returns
    /// `None`.
    fn find_inode(&self, _ino: u64, _freshness: Freshness) -> Result<Option<Gfid>, BrickError> {
        Ok(None)
    }
    /// Returns the name of the directory `gfid` in its parent on this brick.
    fn name_of_dir(&self, gfid: Gfid) -> Result<Bytes, BrickError> {
        Err(BrickError::unsupported("looking up the name of", gfid))
    }
    /// Returns the directory in which clients see `pointer`, a directory entry for an object in
    /// another replica set. `hint` affects only the search order: the directories that
    /// `LinkDir::for_entry_of` maps to `hint` are searched first. The default implementation fails.
    fn directory_of_pointer(&self, pointer: Gfid, _hint: LinkDir) -> Result<Gfid, BrickError> {
        Err(BrickError::unsupported(
            "searching the directory of",
            pointer,
        ))
    }
    /// Returns the value of the xattr `name`. Internal xattrs such as `trusted.mortar`, and this
    /// host's security labels, are reported as missing.
    fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, BrickError>;
    /// Returns the object's xattr names, each NUL-terminated. Omits internal xattrs such as
    /// `trusted.mortar`, and this host's security labels.
    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    /// Returns whether the brick's file system supports POSIX ACLs; true by default. Older releases
    /// also created bricks on file systems without them.
    fn supports_acls(&self) -> bool {
        true
    }
    /// Returns whether the brick's file system may undo metadata changes in any order after a crash.
    fn lacks_journal(&self) -> bool {
        false
    }

    /// Returns whether an overwrite may need new blocks on the brick's file system, as on XFS and btrfs.
    fn copies_on_write(&self) -> bool {
        false
    }
    /// Returns whether the file `gfid` shares a block in `range` with another file.
    fn has_shared_blocks(
        &self,
        _gfid: Gfid,
        _range: std::ops::Range<u64>,
    ) -> Result<bool, BrickError> {
        Ok(false)
    }

    /// Returns the offset of the next hole (SEEK_HOLE) if `hole` is set, otherwise of the next data
    /// (SEEK_DATA), at or after `offset`. A range whose data this replica has lost counts as data.
    /// Fails with ENXIO if there is no such offset.
    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError>;
    /// Returns the statfs figures of the brick's file system, with the reserved space
    /// (`storage.reserve`) subtracted from the free counts.
    fn stat_fs(&self) -> Result<StatFs, BrickError>;
    /// Returns the free bytes and inodes available to the given class of writer. Users may not use
    /// the reserved space (`storage.reserve`); heals and out-of-sync replicas may use part of it.
    /// The default implementation returns the users' figures for every class.
    fn free_space(&self, _purpose: SpaceClass) -> Result<DiskSpace, BrickError> {
        Ok(free_space_of(&self.stat_fs()?))
    }
    /// Returns the usage of all quota projects, without waiting for the disk. The default
    /// implementation returns an empty table.
    fn usage(&self) -> UsageTable {
        UsageTable::default()
    }

    /// Returns the total usage of the quota `projects` on this brick.
    fn usage_of(&self, projects: &[ProjectId]) -> Usage {
        self.usage().sum(projects)
    }

    /// Makes all applied changes durable (syncfs). A disk error permanently marks the brick as
    /// failed.
    fn sync_all(&self) -> Result<(), BrickError>;
    /// Verifies that the brick is still usable: its disk has not failed or become read-only, and
    /// its directory is still at its path. These failures are permanent.
    fn check(&self) -> Result<(), BrickError>;
    /// Detects files that were deleted directly from the brick directory, bypassing Mortar, by
    /// checking a sample of files. Fails if any were; the brick must then be reopened and healed
    /// from another replica.
    ///
    /// In `Periodic` mode, a file counts as deleted only if it was also missing at the previous
    /// call. `Immediate` mode decides in one call. The default implementation always succeeds.
    fn check_external_deletion(&self, _mode: DeletionCheck) -> Result<(), BrickError> {
        Ok(())
    }

    /// Returns the replication state kept in `.mortar/volume`.
    fn stored_state(&self) -> StoredState;
    /// Returns the highest change number applied to this brick, excluding heals
    /// ([`StoredState::applied`]). Does not wait for the disk.
    fn applied(&self) -> u64 {
        self.stored_state().applied
    }
    /// Atomically and durably replaces the replication state in `.mortar/volume`.
    fn store_state(&self, state: &StoredState) -> Result<(), BrickError>;

    /// Appends one record, framed with its length and checksum, to the heal log
    /// `.mortar/heal/<name>`. With `durable`, also calls fdatasync.
    fn append_record(&self, name: &str, record: &[u8], durable: bool) -> Result<(), BrickError>;
    /// Returns the records of the heal log `.mortar/heal/<name>`, or none if it does not exist.
    /// Truncates the file at the first torn or corrupt record.
    fn read_records(&self, name: &str) -> Result<Vec<Vec<u8>>, BrickError>;
    /// Atomically and durably replaces the heal log `.mortar/heal/<name>` with `records`. An empty
    /// list removes the file.
    fn replace_records(&self, name: &str, records: &[Vec<u8>]) -> Result<(), BrickError>;
    /// Returns the names of the heal logs in `.mortar/heal`.
    fn record_files(&self) -> Result<Vec<String>, BrickError>;

    /// Loads `.mortar/touched`, the coarse record of recently modified objects that limits how much
    /// a heal must compare. Like a write-intent bitmap, it marks whole groups as dirty; each group
    /// (span) is the objects created in one time range. Returns (entry index, encoded span) pairs,
    /// or `None` if the file is missing or corrupt.
    fn read_dirty_spans(&self) -> Result<Option<Vec<(u32, u32)>>, BrickError>;
    /// Durably marks a group of objects as dirty, so that a heal after a crash compares them with
    /// the other replicas. `code` encodes the group (the objects created in one time range); `None`
    /// clears the entry without a sync.
    ///
    /// `slot` is the entry's index in `.mortar/touched` and must be below [`DIRTY_SPANS_MAX`]. The
    /// file must exist.
    fn write_dirty_span(&self, slot: u32, code: Option<u32>) -> Result<(), BrickError>;
    /// Atomically and durably rewrites `.mortar/touched`, the record of which objects a heal must
    /// compare after a crash. Each of `codes` marks one group as dirty: the objects created in one
    /// time range. Codes beyond [`DIRTY_SPANS_MAX`] are dropped.
    fn replace_dirty_spans(&self, codes: &[u32]) -> Result<(), BrickError>;
}

/// How current the result of [`Store::find_inode`] must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// Only the objects that earlier searches have seen count.
    Indexed,
    /// Every object counts.
    Current,
}

/// The reads that a heal performs on its source, and on its target for comparison.
pub trait HealSource: Store {
    /// Reads the attributes, xattrs and symlink target of `gfid`, and returns them as the step to
    /// send to the replica being healed.
    fn heal_object(&self, gfid: Gfid) -> Result<HealObjectStep, BrickError>;
    /// Returns the data extent or hole at `offset` as (offset, length, is_hole), or `None` at the
    /// end of the file.
    fn next_extent(&self, gfid: Gfid, offset: u64) -> Result<Option<(u64, u64, bool)>, BrickError>;
    /// Returns the ranges of a file that were preallocated with fallocate(2). The default
    /// implementation returns none.
    fn preallocated_ranges(&self, _gfid: Gfid) -> Result<Vec<Extent>, BrickError> {
        Ok(Vec::new())
    }
    /// Reads [`BLOCK_BYTES`] bytes at the block-aligned `offset`, or fewer at the end of the file.
    /// The on-disk implementation bypasses the page cache, so that a bad disk block nearby cannot
    /// fail the read. The default implementation does a plain read.
    fn read_block(&self, gfid: Gfid, offset: u64) -> Result<Vec<u8>, BrickError> {
        let mut block = Vec::new();
        self.read(gfid, offset, BLOCK_BYTES as u32, &mut block)?;
        Ok(block)
    }
    /// Returns whether this replica has recorded the data of any part of the byte range as lost, so
    /// that reads of it fail with EIO. Returns false on an error, and by default.
    fn has_lost_range(&self, _gfid: Gfid, _range: std::ops::Range<u64>) -> bool {
        false
    }
    /// Returns the xxh3 checksum of `len` bytes of the file `gfid` at `offset`.
    fn checksum(&self, gfid: Gfid, offset: u64, len: u64) -> Result<u64, BrickError>;
    /// Lists the groups (buckets) of files for which scrub has stored checksums, so that each group
    /// can be loaded. A bucket ([`handle_bucket`]) holds the objects created in the same 268-second
    /// window. Returns an empty list on an error, and by default.
    fn checksum_buckets(&self) -> Vec<u32> {
        Vec::new()
    }
    /// Returns the scrub checksums stored for one bucket (the objects created in one 268-second
    /// window), oldest first. Returns an empty list on an error, and by default.
    fn load_checksums(&self, _bucket: u32) -> Vec<FileSums> {
        Vec::new()
    }
    /// Stores the scrub checksums of a group of files if the disk has free space. A failure is only
    /// logged. The default implementation does nothing.
    fn store_checksums(&self, _sums: &StoreSums) {}
    /// Drops the clean pages of a file range from the page cache, so that the next read comes from
    /// the disk.
    fn drop_page_cache(&self, gfid: Gfid, offset: u64, len: u64);
    /// Resolves `gfids` to volume paths for display, omitting those not found. Files have no back
    /// pointers to their names, so this walks the tree, examining at most `entries_max` entries.
    fn find_paths(&self, gfids: &[Gfid], entries_max: usize) -> HashMap<Gfid, String>;
    /// Continues `search` for about `entries_max` entries, and returns the entries that it finds.
    /// Directories are found at once. Files take a walk of the tree.
    fn find_entries(&self, search: &mut EntrySearch, entries_max: usize) -> Vec<FoundEntry>;
    /// Returns a volume path of `gfid` for display, or `None` if a bounded tree walk does not find
    /// it.
    fn path_of(&self, gfid: Gfid) -> Option<String> {
        self.find_paths(&[gfid], ENTRIES_FOR_ONE_MAX).remove(&gfid)
    }
    /// Resolves `gfids` to volume paths for display in one bounded tree walk, omitting those not
    /// found.
    fn paths_of(&self, gfids: &[Gfid]) -> HashMap<Gfid, String> {
        self.find_paths(gfids, ENTRIES_FOR_A_LIST_MAX)
    }
    /// Calls `each` with every gfid, in no particular order, in the buckets (subdirectories of
    /// `.mortar/handle`) that `wanted` accepts. Stops when `each` returns false.
    fn each_handle(
        &self,
        wanted: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), BrickError>;
    /// Returns the gfids of all orphans: objects that are retained without a directory entry.
    fn orphans(&self) -> Result<Vec<Gfid>, BrickError>;
    /// Moves the orphans (objects kept without a directory entry) out of the volume without
    /// deleting their data. Returns how many were moved.
    fn set_aside_orphans(&self) -> Result<usize, BrickError>;
}
