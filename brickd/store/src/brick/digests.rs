//! Checksums of files and directories. The brick verifies whatever it returns, and repairs file
//! data from another replica.
//!
//! Each 4 KiB block has a *sum*. The *digest* in `trusted.mortar` holds the file's size, and for a
//! small file the checksum of its sums. The sums of a larger file are an *array* in
//! `.mortar/digest`. A file without a digest is not verified, until a scrub *covers* it.
//!
//! Sums reach the disk with the inode's write-back, and cost no sync of their own. So after an
//! unclean stop, the recently changed files are *in doubt*: a mismatch may just be an outdated sum.
//! The brick then *adopts* its own bytes, unless a replica that has every acknowledged change can
//! supply the block.
//!
//! Reads take no lock, and only a mismatch is checked again under the file's `changing` lock. Lock
//! order: `changing`, inode state, sums, open arrays.

mod arrays;
mod cover;
mod directories;
mod donors;
mod doubt;
mod edit;
mod lost_tails;
mod offline;
mod repair;
mod small_files;
mod sums;
mod table;
mod verify;

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mortar_common::Gfid;
use mortar_proto::control::{ChecksumState, Coverage};
use mortar_proto::data::{Cover, RawBlocks};
use mortar_sys::{HashSet, Mutex};
use rustix::io::Errno;

use super::inode_cache::CachedInode;
use super::lost_ranges::FileLosses;
use super::open_brick::OpenBrick;
use super::volume_file::VolumeFile;
use super::{Brick, BrickError};

pub use cover::COVERED;
pub(super) use directories::{EntryChange, Occasion, Schedule, StoredTotal};
pub use directories::{Prospect, total_of};
pub use donors::{Donation, Donors, Standing};
pub use doubt::LastStop;
pub(super) use doubt::{Doubt, raise_doubt};
pub(super) use edit::Edit;
pub(super) use offline::matches_digest;
pub(super) use sums::{Digest, Listing, SMALL_BYTES_MAX};
pub(super) use table::BlockSums;
pub(super) use verify::Source;

/// Maximum number of repaired files that are remembered for the statistics. Each repair of a
/// further file counts as another file.
const REPAIRED_FILES_MAX: usize = 4_096;

/// Whether writes maintain the checksums of their files (`features.bitrot`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Checksumming {
    /// Each change updates the checksums of its file.
    On,
    /// A change removes the checksums of its file, and new files get none.
    Off,
}

/// Whether all replicas of the brick's set are in sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Redundancy {
    /// They are, so new checksums of scattered writes may stay in a log alone.
    Full,
    /// One is not. If such a log were lost, the older checksums would match that replica's stale
    /// blocks, and a repair would overwrite the current ones with them.
    Degraded,
}

/// An open regular file.
#[derive(Clone, Copy)]
pub(super) struct File<'a> {
    pub inode: &'a CachedInode,
    pub fd: &'a OwnedFd,
}

impl<'a> File<'a> {
    pub fn new(inode: &'a CachedInode, fd: &'a OwnedFd) -> Self {
        File { inode, fd }
    }

    fn gfid(self) -> Gfid {
        self.inode.gfid
    }

    fn losses(self) -> FileLosses<'a> {
        FileLosses::of(self.inode, self.fd)
    }

    fn size_on_disk(self) -> Result<u64, Errno> {
        Ok(rustix::fs::fstat(self.fd)?.st_size.max(0).cast_unsigned())
    }
}

/// The state of a brick's checksums that belongs to no single file.
pub(super) struct Digests {
    /// Whether the brick's on-disk format has been raised to store checksums.
    is_allowed: AtomicBool,
    is_enabled: AtomicBool,
    census: Mutex<cover::Census>,
    pub arrays: arrays::Arrays,
    doubt: doubt::DoubtState,
    directories: directories::Directories,
    /// The files whose repair is retried, with the number of attempts that are left.
    repairs: Mutex<BTreeMap<Gfid, u8>>,
    donors: Mutex<Option<Arc<dyn Donors>>>,
    counters: Mutex<Counters>,
}

#[derive(Default)]
struct Counters {
    repaired: HashSet<Gfid>,
    totals: ChecksumState,
}

impl Digests {
    pub fn new(file: &VolumeFile, doubt: doubt::DoubtState) -> Self {
        Digests {
            is_allowed: AtomicBool::new(file.has_digests),
            is_enabled: AtomicBool::new(true),
            census: Mutex::new(cover::Census::of(file)),
            arrays: arrays::Arrays::default(),
            doubt,
            directories: directories::Directories::default(),
            repairs: Mutex::default(),
            donors: Mutex::default(),
            counters: Mutex::default(),
        }
    }

    fn is_allowed(&self) -> bool {
        self.is_allowed.load(Ordering::Acquire)
    }

    fn is_fully_redundant(&self) -> bool {
        !self.arrays.is_degraded.load(Ordering::Relaxed)
    }

    fn are_kept(&self) -> bool {
        self.is_allowed() && self.is_enabled.load(Ordering::Relaxed)
    }
}

impl OpenBrick {
    /// Returns the block checksums for a new regular file with this `content`. The result has none
    /// if checksumming is disabled, or if the file is so large that it would need a separate
    /// checksum file.
    pub(super) fn sums_of_new_file(&self, content: &[u8]) -> BlockSums {
        if self.digests.are_kept() && content.len() as u64 <= SMALL_BYTES_MAX {
            return BlockSums::of_small_file(content);
        }
        self.note_uncovered();
        BlockSums::default()
    }

    fn count_repair(&self, gfid: Gfid, blocks: u64, unreadable_blocks: u64) {
        let Counters { repaired, totals } = &mut *self.digests.counters.lock();
        let is_known = repaired.contains(&gfid);
        if repaired.len() < REPAIRED_FILES_MAX {
            repaired.insert(gfid);
        }
        totals.repaired_files += u64::from(!is_known);
        totals.repaired_blocks += blocks;
        totals.unreadable_blocks += unreadable_blocks;
    }

    fn count_adoption(&self, gfid: Gfid, blocks: u64) {
        tracing::debug!(%gfid, blocks,
            "recomputed block checksums of a file, because an unclean stop had outdated them");
        self.digests.counters.lock().totals.adopted_blocks += blocks;
    }
}

/// The interface through which a replica controls the checksums of its brick.
#[derive(Clone, Copy)]
pub struct BrickDigests<'a>(pub(super) &'a Brick);

#[expect(clippy::missing_errors_doc, reason = "all errors are the disk's")]
impl BrickDigests<'_> {
    /// Enables checksums on the brick: from now on, new files have them.
    pub fn allow(self) -> Result<(), BrickError> {
        let inner = &self.0.inner;
        if !inner.digests.is_allowed() {
            let raise = || inner.state.lock().allow_digests(inner.private.as_fd());
            self.0.write_metadata("writing .mortar/volume", raise)?;
            inner.digests.is_allowed.store(true, Ordering::Release);
            self.0
                .write_metadata("writing the root directory's checksum", || {
                    inner.cover_new_root()
                })?;
        }
        Ok(())
    }

    /// Returns whether the brick's format stores checksums, that is, whether
    /// [`BrickDigests::allow`] has ever succeeded.
    pub fn is_allowed(self) -> bool {
        self.0.inner.digests.is_allowed()
    }

    /// Sets whether writes maintain the checksums of their files.
    pub fn set_checksumming(self, wanted: Checksumming) {
        let is_enabled = &self.0.inner.digests.is_enabled;
        is_enabled.store(wanted == Checksumming::On, Ordering::Relaxed);
    }

    /// Records whether all replicas of this brick's replica set are in sync.
    pub fn set_redundancy(self, redundancy: Redundancy) {
        let is_degraded = &self.0.inner.digests.arrays.is_degraded;
        is_degraded.store(redundancy == Redundancy::Degraded, Ordering::Relaxed);
    }

    /// Sets the other replicas from which the brick fetches blocks to repair those that fail their
    /// checksums.
    pub fn set_donors(self, donors: Arc<dyn Donors>) {
        *self.0.inner.digests.donors.lock() = Some(donors);
    }

    /// Reads the blocks in the byte `range` of the file `gfid` for another replica's repair, each
    /// marked as verified, unverified or unreadable. Waits for no change, and repairs nothing.
    pub fn raw_blocks(self, gfid: Gfid, range: Range<u64>) -> Result<RawBlocks, BrickError> {
        let blocks = self.0.inner.raw_blocks(gfid, range);
        blocks.map_err(|error| self.0.read_error(error, gfid))
    }

    /// Runs `step`, one request of the scrub that adds checksums to files that lack them. Returns
    /// how many bytes of the file now have checksums, or [`COVERED`] if the file needs no more.
    pub fn cover(self, step: &Cover) -> Result<u64, BrickError> {
        let covered = self.0.inner.cover(step);
        covered.map_err(|error| self.0.read_error(error, step.gfid.unwrap_or_default()))
    }

    /// Returns whether all of `range` in the file `gfid` has checksums.
    pub fn covers(self, gfid: Gfid, range: &Range<u64>) -> bool {
        let covered = self
            .0
            .inner
            .cached_inode(gfid)
            .ok()
            .and_then(|it| it.sums.lock().covered());
        covered.is_some_and(|(len, extent)| extent == table::Extent::Whole || range.end <= len)
    }

    /// Returns whether some files have damaged blocks that [`BrickDigests::retry_repairs`] may
    /// still repair.
    pub fn has_queued_repairs(self) -> bool {
        !self.0.inner.digests.repairs.lock().is_empty()
    }

    /// Tries once more to repair recently damaged blocks from the other replicas, and then by
    /// `rewrite`. Stops when `may_continue` returns `false`.
    pub fn retry_repairs(self, rewrite: repair::Rewrite<'_>, may_continue: &dyn Fn() -> bool) {
        self.0.inner.retry_repairs(rewrite, may_continue);
    }

    /// Enables or disables the verification of directories against their checksums. It must be
    /// disabled while this replica is out of sync.
    pub fn verify_directories(self, are_verified: bool) {
        let directories = &self.0.inner.digests.directories;
        directories
            .are_verified
            .store(are_verified, Ordering::Relaxed);
    }

    /// Verifies the directory `gfid` against its checksum, unless that was done recently, and fails
    /// if it is damaged. Returns whether it has a checksum.
    pub fn check_directory(self, gfid: Gfid) -> Result<bool, BrickError> {
        let inner = &self.0.inner;
        inner.check_directory(gfid, Occasion::Listing)?;
        Ok(inner
            .cached_inode(gfid)
            .is_ok_and(|it| it.state().names.is_some()))
    }

    /// Verifies the directory `gfid` against its checksum even if that was done a moment ago, and
    /// fails if it is damaged.
    pub fn recheck_directory(self, gfid: Gfid) -> Result<(), BrickError> {
        self.0.inner.check_directory(gfid, Occasion::Decision)
    }

    /// Returns whether the directory `gfid` has recomputed its checksum after an unclean stop, and
    /// so may have lost a name unnoticed. Fails with ENOENT if there is no such directory.
    pub fn has_adopted_names(self, gfid: Gfid) -> Result<bool, BrickError> {
        let is_adopted = self.0.inner.has_adopted_names(gfid);
        is_adopted.map_err(|error| self.0.object_error(error, "readdir", gfid))
    }

    /// Takes the object `gfid` out of the volume if damage has removed its last name. `entry` is the
    /// directory and the name that it has on another replica. Its data stays on the disk. The caller
    /// holds off the changes of both.
    pub fn give_up_if_nameless(
        self,
        entry: Option<(Gfid, &[u8])>,
        gfid: Gfid,
    ) -> Result<(), BrickError> {
        let give_up = || self.0.inner.give_up_if_nameless(entry, gfid);
        self.0
            .write_metadata("moving a file to .mortar/stray", give_up)
    }

    /// Returns whether `.mortar/stray/lost+found` holds something for the administrator.
    pub fn has_lost_and_found(self) -> bool {
        self.0.inner.has_lost_and_found()
    }

    /// Checks that "not found" can be trusted after a lookup by gfid. Fails if the object may
    /// instead have been lost from a damaged hidden directory, one that holds objects whose
    /// directory entries are in other replica sets.
    pub fn check_absence(self) -> Result<(), BrickError> {
        self.0.inner.check_link_directories()
    }

    /// Returns the directories that are known not to match their checksums, each with whether it
    /// may still be repaired.
    pub fn damaged_directories(self) -> BTreeMap<Gfid, Prospect> {
        self.0.inner.digests.directories.damaged.lock().clone()
    }

    /// Marks the damaged directory `gfid` as unrepairable, because no in-sync replica has it
    /// intact. If it has been removed, it is dropped from the list instead.
    pub fn give_up_directory(self, gfid: Gfid) {
        let is_gone = matches!(self.0.inner.cached_inode(gfid), Err(Errno::NOENT));
        let mut damaged = self.0.inner.digests.directories.damaged.lock();
        if is_gone {
            damaged.remove(&gfid);
        } else if let Some(prospect) = damaged.get_mut(&gfid) {
            *prospect = Prospect::Unrepairable;
        }
    }

    /// Returns whether [`BrickDigests::forget_adoptions`] is due. Does no I/O.
    pub fn has_obsolete_adoptions(self) -> bool {
        self.0.inner.has_obsolete_adoptions()
    }

    /// Records that the brick lacks no object of another replica, if all of them are in sync.
    pub fn forget_adoptions(self) -> Result<(), BrickError> {
        let forgotten = self.0.inner.forget_adoptions();
        forgotten.map_err(|error| self.0.object_error(error, "getattr", Gfid::ROOT))
    }

    /// Computes a checksum of the entry names that the directory `gfid` currently has on disk.
    pub fn total_on_disk(self, gfid: Gfid) -> Result<u64, BrickError> {
        let total = self.0.inner.total_on_disk(gfid);
        total.map_err(|error| self.0.object_error(error, "readdir", gfid))
    }

    /// Durably replaces the checksum of the directory `gfid` with that of its present names, so
    /// that it no longer counts as damaged. A heal then sets aside what only its target has there.
    pub fn accept_directory(self, gfid: Gfid) -> Result<(), BrickError> {
        let inner = &self.0.inner;
        let accept = || {
            if !mortar_sys::is_planted("free-after-accept") {
                inner.mark_names_as_adopted(&*inner.cached_inode(gfid)?)?;
                inner.sync_total(Gfid::ROOT)?;
            }
            inner
                .adopt_names(gfid, None)
                .and_then(|()| inner.sync_total(gfid))
        };
        self.0
            .write_metadata("writing a directory's checksum", accept)
    }

    /// Durably flags the brick as needing a full heal. Returns the error that must take the brick
    /// offline.
    pub fn request_full_heal(self) -> BrickError {
        self.0.inner.mark_as_emptied()
    }

    /// Durably records that any checksum on the brick may be outdated, as after a crash. Call this
    /// before the brick starts to serve clients while it is out of sync.
    pub fn doubt_everything(self) -> Result<(), BrickError> {
        match self.is_allowed() {
            true => self.0.inner.doubt_everything(),
            false => Ok(()),
        }
    }

    /// Returns whether the brick's last stop before it was opened was a power loss, that is, an
    /// unclean stop that is known to have dropped the page cache.
    pub fn last_stop(self) -> LastStop {
        self.0.inner.digests.doubt.last_stop
    }

    /// Returns whether some files may have outdated checksums, as after an unclean stop.
    pub fn is_in_doubt(self) -> bool {
        self.0.inner.digests.doubt.exists()
    }

    /// Verifies all files whose checksums an unclean stop may have outdated, and then trusts the
    /// checksums again. Calls `may_continue` before each read, and stops early when it returns
    /// `false`.
    pub fn settle_doubt(self, may_continue: &dyn Fn() -> bool) -> Result<(), BrickError> {
        self.0.inner.settle_doubt(may_continue)
    }

    /// Marks the brick's checksums as reliable again after a heal, without reading any data. Does
    /// nothing if they may be outdated for any reason other than the last unclean stop. The caller
    /// must ensure that the replica received only heals between that stop and coming in sync; those
    /// heals have rewritten or read every outdated checksum.
    pub fn end_doubt_after_heal(self) -> Result<(), BrickError> {
        self.0.inner.end_doubt_after_heal()
    }

    /// Returns the brick's checksum status: whether all files have checksums, whether some
    /// checksums may be outdated, and the repair counters.
    pub fn state(self) -> ChecksumState {
        let inner = &self.0.inner;
        let digests = &self.0.inner.digests;
        let coverage = if !digests.is_allowed() {
            Coverage::None
        } else if !digests.are_kept() {
            Coverage::Disabled
        } else if !inner.is_fully_covered() {
            Coverage::Partial
        } else {
            Coverage::Complete
        };
        ChecksumState {
            coverage: coverage.into(),
            is_in_doubt: digests.doubt.exists(),
            ..digests.counters.lock().totals
        }
    }
}
