//! The checksum of a directory: the wrapping sum (*total*) of the hashes of its names.
//!
//! Each change of an entry updates the total. A heal does not: it sends the source's total with the
//! other attributes, so that a name which its target has lost stays noticeable. Directories are
//! therefore verified only while the replica is in sync. Entries without a gfid are not counted.
//!
//! The total is written back later, so the first change marks the stored one as *changing*. After a
//! crash, only a marked directory is in doubt. Its names are then *adopted*: the total is recomputed
//! from them. The directory records that until all replicas are in sync again, so that a heal
//! destroys no file merely because this directory lacks it. So does the root, for the whole brick: the
//! record must outlast the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mortar_common::Gfid;
use mortar_common::link_dir::LinkDir;
use mortar_common::name::PRIVATE_DIR;
use mortar_sys::{Mutex, OftenEmpty, is_planted};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::sums::Listing;
use crate::brick::disk_format::EntryName;
use crate::brick::durable;
use crate::brick::handle::each_entry;
use crate::brick::inode_cache::{CachedInode, Dirty, InodeState};
use crate::brick::open_brick::OpenBrick;
use crate::brick::store::BrickError;

/// Minimum interval between two verifications of a directory that failed lookups cause.
const LOOKUP_INTERVAL_MS: u64 = 60_000;
/// Minimum interval, for each entry of a directory, between two verifications that listings cause.
const LISTING_INTERVAL_MS_PER_ENTRY: u64 = 1;
/// Maximum number of entries in a directory that a failed lookup verifies itself. A larger one is
/// verified in the background.
const FOREGROUND_ENTRIES_MAX: u64 = 1_024;
/// Maximum number of directories that wait for a verification, and of those that are listed as
/// damaged.
const DIRECTORIES_MAX: usize = 1_000;

/// Returns the checksum of a directory that has these `names`: the wrapping sum of their hashes.
pub fn total_of<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    names.into_iter().map(xxh3_64).fold(0, u64::wrapping_add)
}

/// Whether a directory that fails its checksum may still be repaired from another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prospect {
    /// Another replica may be intact, so requests wait.
    Unknown,
    /// No in-sync replica is intact, so requests fail.
    Unrepairable,
}

/// The state of a cached directory's checksum on the disk. Before an entry changes, the stored
/// checksum is marked, so that it is not trusted after a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum StoredTotal {
    /// The stored checksum is not marked.
    Valid,
    /// The stored checksum is marked, and the cached one is right.
    Marked,
    /// The stored checksum is marked, and an entry is changing right now.
    Changing,
    /// A crash has left the stored checksum marked, so the cached one may be wrong too.
    Outdated,
}

impl StoredTotal {
    pub fn must_stay_marked(self) -> bool {
        matches!(self, StoredTotal::Changing | StoredTotal::Outdated)
    }

    pub fn after_write_back(self) -> Self {
        if self.must_stay_marked() {
            self
        } else {
            StoredTotal::Valid
        }
    }
}

/// The event that prompts the verification of a directory's checksum. It decides how old the last
/// result may be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum Occasion {
    /// A name was not found, or a listing continues.
    Lookup,
    /// A listing begins.
    Listing,
    /// A decision depends on the result, so the directory is always verified again.
    Decision,
}

/// When the checksum of one cached directory is verified next.
#[derive(Default)]
pub(in crate::brick) struct Schedule {
    lookup_ms: AtomicU64,
    listing_ms: AtomicU64,
    has_stray: AtomicBool,
}

impl Schedule {
    /// Records that the directory has an entry without a gfid, which may be an object that has lost
    /// its gfid xattr. The first call makes the directory due for verification against its
    /// checksum.
    pub fn note_stray(&self) {
        if !self.has_stray.swap(true, Ordering::Relaxed) {
            self.reset();
        }
    }

    fn reset(&self) {
        self.lookup_ms.store(0, Ordering::Relaxed);
        self.listing_ms.store(0, Ordering::Relaxed);
    }

    fn is_due(&self, occasion: Occasion, now_ms: u64) -> bool {
        match occasion {
            Occasion::Lookup => now_ms >= self.lookup_ms.load(Ordering::Relaxed),
            Occasion::Listing => now_ms >= self.listing_ms.load(Ordering::Relaxed),
            Occasion::Decision => true,
        }
    }

    fn postpone(&self, now_ms: u64, entries: u64) {
        let interval_ms = LOOKUP_INTERVAL_MS.min(entries * LISTING_INTERVAL_MS_PER_ENTRY);
        self.listing_ms
            .store(now_ms + interval_ms, Ordering::Relaxed);
        self.lookup_ms
            .store(now_ms + LOOKUP_INTERVAL_MS, Ordering::Relaxed);
    }
}

/// The brick-wide state of directory checksums.
#[derive(Default)]
pub(super) struct Directories {
    pub are_verified: AtomicBool,
    /// Whether a heal has replaced the directory checksums that the last stop had outdated.
    pub are_healed: AtomicBool,
    /// Whether the root is known to record no adoption.
    is_root_complete: AtomicBool,
    pub damaged: OftenEmpty<BTreeMap<Gfid, Prospect>>,
    queued: Mutex<BTreeSet<Gfid>>,
    /// When a missing object next makes the brick verify its [`LinkDir`]s.
    link_dirs_due_ms: AtomicU64,
    /// How often a handle has led to an object without a gfid since they were last verified.
    stray_handles: AtomicU64,
}

/// A change of one directory entry.
#[derive(Clone, Copy)]
pub(in crate::brick) enum EntryChange<'a> {
    Add(&'a CachedInode, &'a EntryName),
    Remove(&'a CachedInode, &'a EntryName),
}

impl<'a> EntryChange<'a> {
    fn directory(self) -> &'a CachedInode {
        match self {
            EntryChange::Add(directory, _) | EntryChange::Remove(directory, _) => directory,
        }
    }

    fn apply_to(self, total: u64) -> u64 {
        match self {
            EntryChange::Add(_, name) => total.wrapping_add(total_of([name.bytes()])),
            EntryChange::Remove(_, name) => total.wrapping_sub(total_of([name.bytes()])),
        }
    }
}

/// Which entries of a directory count for its checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counted {
    All,
    WithGfid,
}

/// Returns whether another program has modified the directory `fd` since its cached inode `state`
/// was last written to disk.
fn has_foreign_mtime(state: &InodeState, fd: &OwnedFd) -> Result<bool, Errno> {
    if state.names.is_none() || state.dirty != Dirty::Clean || is_planted("ignore-foreign-mtime") {
        return Ok(false);
    }
    let stat = rustix::fs::fstat(fd)?;
    Ok(stat.st_mtime != state.mtime.secs || stat.st_mtime_nsec != u64::from(state.mtime.nanos))
}

impl OpenBrick {
    /// Runs `call`, a system call that modifies the entries of one or two directories, and updates
    /// the checksums of those directories. `changes` describes the modifications.
    pub(in crate::brick) fn change_entries<const N: usize>(
        &self,
        changes: [EntryChange<'_>; N],
        call: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let directories = changes.map(EntryChange::directory);
        let first = directories.into_iter().min_by_key(|it| it.gfid);
        let last = directories.into_iter().max_by_key(|it| it.gfid);
        let last = last.filter(|it| first.is_some_and(|first| first.gfid != it.gfid));
        let _changing = [first, last].map(|it| it.map(|it| it.changing.lock()));
        let directories = || [first, last].into_iter().flatten();
        let changed = directories()
            .try_for_each(|it| self.mark_as_changing(it))
            .and_then(|()| call());
        let are_kept = self.digests.are_kept();
        for directory in directories() {
            let is_made_here = |change: &EntryChange<'_>| {
                changed.is_ok() && change.directory().gfid == directory.gfid
            };
            self.update(directory, |state| {
                for change in changes.into_iter().filter(is_made_here) {
                    let total = state.names.filter(|_| are_kept);
                    state.names = total.map(|total| change.apply_to(total));
                    state.mark_dirty(Dirty::Attributes);
                }
                if state.total_on_disk == StoredTotal::Changing {
                    state.total_on_disk = StoredTotal::Marked;
                    state.mark_dirty(Dirty::Attributes);
                }
            });
            // If a folder adopted its names, a lost version would make its snapshot show newer data.
            if directory.gfid.is_history_dir() && !is_planted("adopt-history-folders") {
                // The change has been applied, so it must not fail. The write-back retries.
                let _ = self.write_back(directory);
            }
        }
        if !are_kept {
            self.note_uncovered();
        }
        changed
    }

    fn mark_as_changing(&self, directory: &CachedInode) -> Result<(), Errno> {
        let mut state = directory.state();
        match state.total_on_disk {
            _ if state.names.is_none() => {}
            StoredTotal::Valid if !is_planted("change-unmarked-directory") => {
                let mut marked = *state;
                (marked.total_on_disk, marked.dirty) = (StoredTotal::Changing, Dirty::Attributes);
                self.store_attributes(directory, &marked, None)?;
                state.total_on_disk = StoredTotal::Changing;
            }
            StoredTotal::Marked => state.total_on_disk = StoredTotal::Changing,
            StoredTotal::Valid | StoredTotal::Changing | StoredTotal::Outdated => {}
        }
        Ok(())
    }

    /// Returns the checksum to store for a directory: `total`, or `None` if checksums are off on
    /// this brick. Whenever the result is `None`, records that the brick has an object without a
    /// checksum.
    pub(in crate::brick) fn total_to_keep(&self, total: Option<u64>) -> Option<u64> {
        let kept = total.filter(|_| self.digests.are_kept());
        if kept.is_none() {
            self.note_uncovered();
        }
        kept
    }

    /// Replaces the checksum of `directory` with `total`, the one that the source of a heal has
    /// sent.
    pub(in crate::brick) fn take_total(&self, directory: &CachedInode, total: Option<u64>) {
        self.set_total(directory, self.total_to_keep(total));
        directory.schedule.reset();
        self.end_damage(directory.gfid);
    }

    /// Fails if the directory `gfid` does not match its checksum. Uses the last result, unless a
    /// new verification is due on this `occasion`.
    pub(in crate::brick) fn check_directory(
        &self,
        gfid: Gfid,
        occasion: Occasion,
    ) -> Result<(), BrickError> {
        self.check_with(gfid, || self.verify_directory(gfid, occasion))
    }

    /// Fails if the directory `inode`, open as `fd`, does not match its checksum. Called after a
    /// lookup in the directory has failed. Uses the last result, unless a new verification is due.
    pub(in crate::brick) fn check_searched_directory(
        &self,
        (inode, fd): (&CachedInode, &OwnedFd),
    ) -> Result<(), BrickError> {
        self.check_with(inode.gfid, || {
            self.verify_open_directory((inode, fd), Occasion::Lookup)
        })
    }

    fn check_with(
        &self,
        gfid: Gfid,
        verify: impl FnOnce() -> Result<bool, Errno>,
    ) -> Result<(), BrickError> {
        let directories = &self.digests.directories;
        if !directories.are_verified.load(Ordering::Relaxed) || is_planted("trust-directories") {
            return Ok(());
        }
        let is_intact = match verify() {
            Ok(is_intact) => is_intact,
            // The caller's own operation reports that error.
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(()),
            Err(error) => return Err(self.error(error, || format!("verifying directory {gfid}"))),
        };
        if is_intact {
            return Ok(());
        }
        let prospect = directories.damaged.lock().get(&gfid).copied();
        Err(BrickError::DamagedDirectory(
            gfid,
            prospect.unwrap_or(Prospect::Unrepairable),
        ))
    }

    /// Records that an entry in the gfid index `.mortar/handle` refers to a file or directory that
    /// has lost its gfid xattr.
    pub(in crate::brick) fn note_stray_handle(&self) {
        let directories = &self.digests.directories;
        directories.stray_handles.fetch_add(1, Ordering::Relaxed);
    }

    /// Checks that "not found" can be trusted after a lookup by gfid. Fails if the object may have
    /// been lost from a damaged [`LinkDir`], a hidden directory for objects whose entries are in
    /// other replica sets. No lookup by name reaches this brick for such an object.
    pub(in crate::brick) fn check_link_directories(&self) -> Result<(), BrickError> {
        let directories = &self.digests.directories;
        if !directories.are_verified.load(Ordering::Relaxed) || is_planted("trust-missing-objects")
        {
            return Ok(());
        }
        let strays = &directories.stray_handles;
        let seen = strays.load(Ordering::Relaxed);
        let has_stray = seen > 0;
        if has_stray || self.now_ms() >= directories.link_dirs_due_ms.load(Ordering::Relaxed) {
            for gfid in LinkDir::all().map(LinkDir::gfid) {
                if has_stray && let Ok(inode) = self.cached_inode(gfid) {
                    inode.schedule.note_stray();
                }
                match self.check_directory(gfid, Occasion::Lookup) {
                    Ok(()) | Err(BrickError::DamagedDirectory(..)) => {}
                    Err(error) => return Err(error),
                }
            }
            // Until now, a concurrent request has verified them too, and not trusted the old result.
            // A stray handle that was met meanwhile needs another verification.
            let _ = strays.compare_exchange(seen, 0, Ordering::Relaxed, Ordering::Relaxed);
            let due_ms = self.now_ms() + LOOKUP_INTERVAL_MS;
            directories
                .link_dirs_due_ms
                .store(due_ms, Ordering::Relaxed);
        }
        // Most missing objects were removed or have migrated. Lasting damage must not hide that.
        let damaged = directories.damaged.lock();
        let suspect = damaged.iter().find(|(gfid, prospect)| {
            gfid.is_link_dir() && (has_stray || **prospect == Prospect::Unknown)
        });
        match suspect {
            Some((gfid, prospect)) => Err(BrickError::DamagedDirectory(*gfid, *prospect)),
            None => Ok(()),
        }
    }

    /// Returns whether the directory `gfid` matches its checksum, or has none. Uses the last
    /// result, unless a new verification is due on this `occasion`.
    fn verify_directory(&self, gfid: Gfid, occasion: Occasion) -> Result<bool, Errno> {
        let (inode, fd) = self.dir(gfid)?;
        self.verify_open_directory((&inode, &fd), occasion)
    }

    fn verify_open_directory(
        &self,
        (inode, fd): (&CachedInode, &OwnedFd),
        occasion: Occasion,
    ) -> Result<bool, Errno> {
        let gfid = inode.gfid;
        let state = *inode.state();
        let occasion = match occasion {
            Occasion::Lookup if has_foreign_mtime(&state, fd)? => Occasion::Listing,
            Occasion::Lookup | Occasion::Listing | Occasion::Decision => occasion,
        };
        let directories = &self.digests.directories;
        let schedule = &inode.schedule;
        let is_listed = || {
            let damaged = directories.damaged.lock_unless_empty();
            damaged.is_some_and(|damaged| damaged.contains_key(&gfid))
        };
        if state.names.is_none() || !schedule.is_due(occasion, self.now_ms()) {
            return Ok(!is_listed());
        }
        let _changing = inode.changing.lock();
        let Some(expected) = inode
            .state()
            .names
            .filter(|_| schedule.is_due(occasion, self.now_ms()))
        else {
            return Ok(!is_listed());
        };
        let has_stray = schedule.has_stray.load(Ordering::Relaxed);
        // A name that is missing in Mortar's own directories can make a snapshot show newer data.
        let may_wait = occasion == Occasion::Lookup && !has_stray && !gfid.is_pointer();
        let entries_max = if may_wait {
            FOREGROUND_ENTRIES_MAX
        } else {
            u64::MAX
        };
        let counted = if has_stray {
            Counted::WithGfid
        } else {
            Counted::All
        };
        let (mut found, entries) = match self.scan_names((gfid, fd), counted, entries_max) {
            Err(Errno::TOOBIG) => {
                schedule.postpone(self.now_ms(), 0);
                self.queue_verification(gfid);
                return Ok(!is_listed());
            }
            scanned => scanned?,
        };
        if found != expected && counted == Counted::All {
            found = self.scan_names((gfid, fd), Counted::WithGfid, u64::MAX)?.0;
        }
        let is_in_doubt = self.is_directory_in_doubt(inode);
        if found != expected && !is_in_doubt {
            self.record_damaged_directory(inode, entries);
            return Ok(false);
        }
        if is_in_doubt {
            // A name that was added and then lost leaves the stored total right.
            if found != expected || state.total_on_disk == StoredTotal::Outdated {
                self.mark_names_as_adopted(inode)?;
            }
            self.set_total(inode, Some(found));
            self.digests.counters.lock().totals.adopted_directories += u64::from(found != expected);
        }
        if inode.state().listing == Listing::Adopted && self.digests.is_fully_redundant() {
            self.set_listing(inode, Listing::Complete);
        }
        schedule.postpone(self.now_ms(), entries);
        self.end_damage(gfid);
        Ok(true)
    }

    /// Removes `directory` from the list of directories that fail their checksum. Also drops its
    /// cached listing, which may lack an entry that has since been restored.
    fn end_damage(&self, directory: Gfid) {
        let damaged = &self.digests.directories.damaged;
        if damaged.lock().contains_key(&directory) {
            self.listings.invalidate(directory);
            damaged.lock().remove(&directory);
        }
    }

    fn record_damaged_directory(&self, directory: &CachedInode, entries: u64) {
        let gfid = directory.gfid;
        let mut damaged = self.digests.directories.damaged.lock();
        if damaged.len() < DIRECTORIES_MAX && !damaged.contains_key(&gfid) {
            damaged.insert(gfid, Prospect::Unknown);
            tracing::warn!(brick = %self.path.display(), %gfid,
                "a directory does not match its checksum on this brick: an entry was removed or \
                 damaged outside of Mortar");
        }
        if damaged.contains_key(&gfid) {
            directory.schedule.postpone(self.now_ms(), entries);
        }
    }

    fn is_directory_in_doubt(&self, directory: &CachedInode) -> bool {
        let is_marked = directory.state().total_on_disk == StoredTotal::Outdated;
        is_marked
            || self.may_lack_mark(directory.gfid)
                && !self.digests.directories.are_healed.load(Ordering::Relaxed)
    }

    /// Verifies the directory `gfid` against its checksum, if an unclean stop may have outdated
    /// that checksum. An outdated checksum is recomputed.
    pub(in crate::brick) fn settle_directory(&self, gfid: Gfid) -> Result<(), Errno> {
        if self
            .digests
            .directories
            .are_verified
            .load(Ordering::Relaxed)
            && self.has_adopted_names(gfid)?
        {
            self.verify_directory(gfid, Occasion::Decision)?;
        }
        Ok(())
    }

    /// Returns whether the directory `gfid` may have lost a name that an out-of-sync replica has.
    pub(super) fn has_adopted_names(&self, gfid: Gfid) -> Result<bool, Errno> {
        let inode = self.cached_inode(gfid)?;
        let is_adopted = inode.state().listing == Listing::Adopted;
        Ok(is_adopted || self.is_directory_in_doubt(&inode))
    }

    /// Records that `directory` may lack names although it matches its checksum.
    pub(in crate::brick) fn mark_names_as_adopted(
        &self,
        directory: &CachedInode,
    ) -> Result<(), Errno> {
        self.set_listing(&*self.cached_inode(Gfid::ROOT)?, Listing::Adopted);
        self.digests
            .directories
            .is_root_complete
            .store(false, Ordering::SeqCst);
        self.set_listing(directory, Listing::Adopted);
        Ok(())
    }

    /// Returns whether [`Self::forget_adoptions`] may have work to do.
    pub(super) fn has_obsolete_adoptions(&self) -> bool {
        self.digests.is_fully_redundant()
            && !self
                .digests
                .directories
                .is_root_complete
                .load(Ordering::SeqCst)
    }

    /// Clears the root's record of adoptions if all replicas are in sync, because none then has an
    /// object that this one lacks.
    pub(super) fn forget_adoptions(&self) -> Result<(), Errno> {
        let root = self.cached_inode(Gfid::ROOT)?;
        if self.digests.is_fully_redundant() {
            self.digests
                .directories
                .is_root_complete
                .store(true, Ordering::SeqCst);
            if root.state().listing == Listing::Adopted {
                self.set_listing(&root, Listing::Complete);
            }
        }
        Ok(())
    }

    fn set_listing(&self, directory: &CachedInode, listing: Listing) {
        self.update(directory, |state| {
            state.listing = listing;
            state.mark_dirty(Dirty::Attributes);
        });
    }

    fn set_total(&self, directory: &CachedInode, total: Option<u64>) {
        self.update(directory, |state| {
            state.names = total;
            if state.total_on_disk == StoredTotal::Outdated {
                state.total_on_disk = StoredTotal::Marked;
            }
            state.mark_dirty(Dirty::Attributes);
        });
    }

    /// Reads a directory, and returns the checksum of its names and the number of its entries.
    /// Fails with E2BIG above `entries_max` entries.
    fn scan_names(
        &self,
        (gfid, fd): (Gfid, &OwnedFd),
        counted: Counted,
        entries_max: u64,
    ) -> Result<(u64, u64), Errno> {
        let mut total = 0u64;
        let mut entries = 0;
        let scanned = each_entry(fd, &mut |name, _| {
            entries += 1;
            if entries > entries_max {
                return Err(Errno::TOOBIG);
            }
            let is_counted = match counted {
                _ if gfid == Gfid::ROOT && name.to_bytes() == PRIVATE_DIR.as_bytes() => false,
                Counted::All => true,
                Counted::WithGfid => match self.gfid_at(fd.as_fd(), name) {
                    Err(Errno::NOENT) => false,
                    found => found?.is_some(),
                },
            };
            if is_counted {
                total = total.wrapping_add(total_of([name.to_bytes()]));
            }
            Ok(())
        });
        match scanned {
            // The directory was removed while it was open. Mortar removes only empty ones.
            Err(Errno::NOENT) if !is_planted("trust-removed-directory") => Ok((0, 0)),
            scanned => scanned.map(|()| (total, entries)),
        }
    }

    fn queue_verification(&self, gfid: Gfid) {
        let mut queued = self.digests.directories.queued.lock();
        if queued.len() < DIRECTORIES_MAX {
            queued.insert(gfid);
        }
        drop(queued);
        self.tasks.verification.schedule(Duration::ZERO);
    }

    /// Verifies the checksums of the large directories that were queued after a failed lookup.
    pub(in crate::brick) fn verify_queued_directories(&self) {
        let next = || self.digests.directories.queued.lock().pop_first();
        while !self.stop.load(Ordering::Acquire)
            && let Some(gfid) = next()
        {
            // Damage is listed, and a disk error fails the brick.
            let _ = self.check_directory(gfid, Occasion::Decision);
        }
    }

    /// Computes the checksum of the names that the directory `gfid` has on the disk.
    pub(super) fn total_on_disk(&self, gfid: Gfid) -> Result<u64, Errno> {
        let (inode, fd) = self.dir(gfid)?;
        let _changing = inode.changing.lock();
        Ok(self.scan_names((gfid, &fd), Counted::WithGfid, u64::MAX)?.0)
    }

    /// Recomputes and sets the checksum of the directory `gfid` from its current entry names. Does
    /// nothing if `expected` is given and differs from the computed checksum.
    pub(super) fn adopt_names(&self, gfid: Gfid, expected: Option<u64>) -> Result<(), Errno> {
        let (inode, fd) = self.dir(gfid)?;
        let changing = inode.changing.lock();
        let (total, _) = self.scan_names((gfid, &fd), Counted::WithGfid, u64::MAX)?;
        if expected.is_none_or(|it| it == total) {
            self.set_total(&inode, Some(total));
            self.end_damage(gfid);
        }
        drop(changing);
        Ok(())
    }

    /// Makes the checksum of the directory `gfid` durable.
    pub(super) fn sync_total(&self, gfid: Gfid) -> Result<(), Errno> {
        let (inode, fd) = self.dir(gfid)?;
        self.write_back(&inode)?;
        durable::sync_file(fd.as_fd())
    }
}
