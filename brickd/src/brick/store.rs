//! What the layers above ask of a brick. The real one is [`super::Brick`]; simulators have doubles.

use std::collections::HashMap;
use std::path::PathBuf;

use bytes::Bytes;
use mortar_common::placement::Slot;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::CheckOrder;
use mortar_proto::data::{
    Change, CopySynced, DiskSpace, EpochRef, Extent, FileSums, HealObjectStep, Object, ReadDir,
    ReadDirPage, StatFs, StoreSums, Xattr,
};
use mortar_proto::registry::Epoch;

use super::reserve::{RoomFor, room_on};
use crate::steps::BLOCK_BYTES;

/// Entries looked at for the path of one object, which may be written down.
const ENTRIES_FOR_ONE_MAX: usize = 1_000_000;
/// The same for a list: whoever asked for it waits.
const ENTRIES_FOR_A_LIST_MAX: usize = 200_000;

/// Why a brick could not do what it was told.
#[derive(Debug, thiserror::Error)]
pub enum BrickError {
    /// The change or read is not valid on this brick's state. On a copy that applies an ordered
    /// change this is a difference between copies: the copy is out.
    #[error("{what}: {error}")]
    Refused {
        /// What was tried.
        what: Tried,
        /// What an application would see.
        error: FsError,
    },
    /// The disk failed (EIO, EROFS, a short write, a writeback error): final, the copy is out.
    #[error("{what}: the disk failed: {source}")]
    Disk {
        /// What was tried.
        what: String,
        /// The system's error.
        source: std::io::Error,
    },
    /// File data cannot be read. This concerns that range alone; the brick stays in service.
    #[error("the data of {0} cannot be read: Input/output error")]
    Unreadable(Gfid),
    /// The process or the host is out of descriptors or memory. Like a full disk, this passes.
    #[error("{what}: {source}")]
    Exhausted {
        /// What was tried.
        what: String,
        /// The system's error.
        source: std::io::Error,
    },
    /// The folder is not (or no longer) the brick it should be, in words for an administrator.
    #[error("{0}")]
    NotThisBrick(String),
    /// Somebody else has removed files of the volume from the folder.
    #[error("files were removed from the folder of brick {0} by something other than Mortar")]
    Emptied(PathBuf),
}

/// How names are looked at.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Look {
    /// Every second: what was missing at the last look too is missing.
    Again,
    /// The answer is needed now.
    Now,
}

/// What a brick was told to do. Most refusals are answers that nobody reads as text.
#[derive(Debug)]
pub enum Tried {
    /// In words.
    Text(String),
    /// Something with this object.
    Object(&'static str, Gfid),
    /// To find a name in a directory.
    Lookup(Gfid, Box<[u8]>),
}

impl std::fmt::Display for Tried {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Tried::Text(text) => f.write_str(text),
            Tried::Object(what, gfid) => write!(f, "{what} {gfid}"),
            Tried::Lookup(parent, name) => {
                write!(
                    f,
                    "lookup of '{}' in {parent}",
                    String::from_utf8_lossy(name)
                )
            }
        }
    }
}

impl From<String> for Tried {
    fn from(text: String) -> Self {
        Tried::Text(text)
    }
}

impl BrickError {
    /// Whether the disk has no room for what was tried, or a quota on it has none, or the
    /// process lacks a resource for it.
    pub fn is_for_room(&self) -> bool {
        matches!(
            self,
            BrickError::Refused {
                error: FsError::NoSpace | FsError::Quota,
                ..
            } | BrickError::Exhausted { .. }
        )
    }

    /// What an application sees of it.
    pub fn fs_error(&self) -> FsError {
        match self {
            BrickError::Refused { error, .. } => *error,
            BrickError::Disk { .. }
            | BrickError::Unreadable(_)
            | BrickError::Exhausted { .. }
            | BrickError::NotThisBrick(_)
            | BrickError::Emptied(_) => FsError::Io,
        }
    }
}

/// Entries that `.mortar/touched` has room for.
pub const TOUCHED_MAX: u32 = 511;
/// Bits of a gfid's clock that its folder of handles does not tell.
pub(super) const CLOCK_BITS_IN_BUCKET: u32 = 28;
/// Bits of [`handle_bucket`].
pub const HANDLE_BUCKET_BITS: u32 = 50 - CLOCK_BITS_IN_BUCKET;

/// Which folder of `.mortar/handle` an object's handle is in: those made in the same 268 seconds
/// share one.
pub fn handle_bucket(gfid: Gfid) -> u32 {
    (gfid.clock_us() >> CLOCK_BITS_IN_BUCKET) as u32
}

/// Where an object stands when a brick tells of all its objects: folder by folder of handles, and
/// in this order within a folder.
pub fn place_in(order: CheckOrder, gfid: Gfid) -> (u32, u64, Gfid) {
    let age = match order {
        CheckOrder::CheckByGfid => 0,
        CheckOrder::CheckByAge => gfid.clock_us(),
    };
    (handle_bucket(gfid), age, gfid)
}

/// What `.mortar/volume` keeps of the replica set's history, replaced atomically and fsynced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredState {
    /// The newest epoch this copy has been part of or has learned of.
    pub epoch: Option<Epoch>,
    /// Epochs before it, newest last.
    pub history: Vec<EpochRef>,
    /// Set while this copy has gone alone without the registry's word: the epoch it made.
    pub alone: Option<EpochRef>,
    /// Every change up to this number is durable here.
    pub synced: u64,
    /// Highest change number known to be used in the set.
    pub last_number: u64,
    /// What the other copies said they had recorded as `synced`: one that comes back with less was
    /// rolled back.
    pub recorded: Vec<CopySynced>,
    /// Somebody removed files from the folder, and the copy was not healed since: everything is to be compared. It is
    /// forgotten when a sync is recorded, which no copy does before it is in sync.
    pub emptied: bool,
    /// The brick was copied file by file, and has not been in sync since. Such a copy need not be of
    /// one moment: everything is compared, and an original takes over first.
    pub copied: bool,
    /// The newest change applied here, heals aside. The brick maintains it; storing it has no effect.
    pub applied: u64,
}

/// One copy of a replica set on a local disk. All calls block; all may be made from any thread.
///
/// The caller keeps changes that share an object or a (directory, name) in number order.
pub trait Store: Send + Sync {
    /// Applies one ordered change, with its payload (a write's or heal block's bytes).
    ///
    /// When it returns, every read sees the change; it is durable only after a sync. Steps that
    /// live in memory alone (sessions, opens, locks) are accepted and do nothing here.
    /// Applying again a create, link, unlink, rmdir, rename that is already in place succeeds.
    fn apply(&self, change: &Change, payload: &[u8]) -> Result<(), BrickError>;

    /// The object, with times, counters and presence bits as clients are to see them.
    fn object(&self, gfid: Gfid) -> Result<Object, BrickError>;
    /// What a name holds. ENOENT when nothing, or something without a gfid.
    fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError>;
    /// A symlink's text.
    fn read_link(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    /// Up to `len` bytes from `offset`, appended to `into`; fewer only at the end of the file.
    fn read(&self, gfid: Gfid, offset: u64, len: u32, into: &mut Vec<u8>)
    -> Result<(), BrickError>;
    /// A file's first `bytes` will be read soon: the disk may fetch them meanwhile. Only a hint.
    fn read_soon(&self, gfid: Gfid, bytes: u64);
    /// A page of a directory in order of (name hash, name), `.mortar` and strays left out.
    fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, BrickError>;
    /// Whether a directory holds nothing (but `.mortar` and strays).
    fn is_empty_dir(&self, gfid: Gfid) -> Result<bool, BrickError>;
    /// The parent of a directory; the root's is the root.
    fn parent_of_dir(&self, gfid: Gfid) -> Result<Gfid, BrickError>;
    /// One xattr's value; `trusted.mortar` does not exist for callers.
    fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, BrickError>;
    /// Names of all xattrs, each ended by NUL; `trusted.mortar` left out.
    fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, BrickError>;
    /// Whether the disk stores POSIX ACLs. Releases up to 0.2.0 made bricks on disks that do not.
    fn supports_acls(&self) -> bool {
        true
    }
    /// SEEK_DATA or (hole) SEEK_HOLE.
    fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, BrickError>;
    /// Sizes of the disk below, what is reserved taken off.
    fn stat_fs(&self) -> Result<StatFs, BrickError>;
    /// What the disk can still take, with what is left of the reserve taken off.
    fn room(&self, _for_whom: RoomFor) -> Result<DiskSpace, BrickError> {
        Ok(room_on(&self.stat_fs()?))
    }
    /// What the files of a slot take here, roughly: changes of the last seconds may be missing, and more after a
    /// crash. Always 0 in a volume of one replica set.
    fn slot_bytes(&self, _slot: Slot) -> u64 {
        0
    }
    /// Makes everything applied so far durable (syncfs). An error is final.
    fn sync_all(&self) -> Result<(), BrickError>;
    /// Whether the brick can still be used: its disk has not failed, and its folder is still at its
    /// place. An error is final.
    fn check(&self) -> Result<(), BrickError>;
    /// Whether the files of the volume still have their names. An error is final: the brick is to be opened again, and
    /// another copy has to heal it.
    fn check_names(&self, _look: Look) -> Result<(), BrickError> {
        Ok(())
    }

    /// What `.mortar/volume` holds.
    fn stored_state(&self) -> StoredState;
    /// Replaces it, durably.
    fn store_state(&self, state: &StoredState) -> Result<(), BrickError>;

    /// Appends one record to `.mortar/heal/<name>` (length and checksum are added here).
    /// `durable` also fdatasyncs. Read back by [`Store::read_records`].
    fn append_record(&self, name: &str, record: &[u8], durable: bool) -> Result<(), BrickError>;
    /// All whole records of `.mortar/heal/<name>`; a torn tail is cut off.
    fn read_records(&self, name: &str) -> Result<Vec<Vec<u8>>, BrickError>;
    /// Replaces the file by these records, atomically and durably; none removes it.
    fn replace_records(&self, name: &str, records: &[Vec<u8>]) -> Result<(), BrickError>;
    /// Names of the files in `.mortar/heal`.
    fn record_files(&self) -> Result<Vec<String>, BrickError>;

    /// The entries of `.mortar/touched`, (slot, code) each; `None` when there is no whole file.
    fn read_touched(&self) -> Result<Option<Vec<(u32, u32)>>, BrickError>;
    /// Sets the entry in a slot (below [`TOUCHED_MAX`]), durably, or clears it, which a crash may
    /// undo. The file must be there.
    fn write_touched(&self, slot: u32, code: Option<u32>) -> Result<(), BrickError>;
    /// Replaces the file by one that holds these codes from slot 0 on, atomically and durably.
    fn replace_touched(&self, codes: &[u32]) -> Result<(), BrickError>;
}

/// What healing reads from a source and compares on a target.
pub trait HealSource: Store {
    /// The object whole: attributes, xattrs, symlink text.
    fn heal_object(&self, gfid: Gfid) -> Result<HealObjectStep, BrickError>;
    /// The xattrs that are the host's and so left out of all others: see [`mortar_common::labels`].
    fn host_labels(&self, gfid: Gfid) -> Result<Vec<Xattr>, BrickError>;
    /// The next extent at or after `offset`: (offset, len, is a hole); `None` at the end.
    fn next_extent(&self, gfid: Gfid, offset: u64) -> Result<Option<(u64, u64, bool)>, BrickError>;
    /// The ranges of a file that fallocate(2) has reserved.
    fn reserved(&self, _gfid: Gfid) -> Result<Vec<Extent>, BrickError> {
        Ok(Vec::new())
    }
    /// The [`BLOCK_BYTES`] at an aligned offset, or fewer at the end of the file. Bypasses the page
    /// cache, where one bad block makes its whole folio unreadable.
    fn read_block(&self, gfid: Gfid, offset: u64) -> Result<Vec<u8>, BrickError> {
        let mut block = Vec::new();
        self.read(gfid, offset, BLOCK_BYTES as u32, &mut block)?;
        Ok(block)
    }
    /// Whether this replica has recorded part of this range as lost.
    fn has_lost(&self, _gfid: Gfid, _range: std::ops::Range<u64>) -> bool {
        false
    }
    /// xxh3 of the bytes of a range.
    fn sum(&self, gfid: Gfid, offset: u64, len: u64) -> Result<u64, BrickError>;
    /// The directories of handles ([`handle_bucket`]) for which checksums are stored.
    fn sum_buckets(&self) -> Vec<u32> {
        Vec::new()
    }
    /// The checksums of one of them, oldest first; none if they cannot be read.
    fn load_sums(&self, _bucket: u32) -> Vec<FileSums> {
        Vec::new()
    }
    /// Stores checksums if the disk has room. A failure is only logged.
    fn store_sums(&self, _sums: &StoreSums) {}
    /// The next read of this range comes from the disk, as far as it has been written there.
    fn forget_cached(&self, gfid: Gfid, offset: u64, len: u64);
    /// The paths from the root at which these objects are found, for people to read. At most
    /// `entries_max` entries are looked at: a file does not know its names.
    fn find_paths(&self, gfids: &[Gfid], entries_max: usize) -> HashMap<Gfid, String>;
    /// The path of one object.
    fn path_of(&self, gfid: Gfid) -> Option<String> {
        self.find_paths(&[gfid], ENTRIES_FOR_ONE_MAX).remove(&gfid)
    }
    /// The paths of all that a list shows, in one walk over the brick.
    fn paths_of(&self, gfids: &[Gfid]) -> HashMap<Gfid, String> {
        self.find_paths(gfids, ENTRIES_FOR_A_LIST_MAX)
    }
    /// Every gfid this brick has a handle of in the `wanted` folders ([`handle_bucket`]), in no
    /// order, handed to `each` until it says stop.
    fn each_handle(
        &self,
        wanted: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), BrickError>;
    /// Gfids of orphans: handles with no name left.
    fn orphans(&self) -> Result<Vec<Gfid>, BrickError>;
}
