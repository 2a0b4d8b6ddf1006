//! The digest of a directory: the wrapping total of the hashes of its names.
//!
//! Each change of an entry updates the total. A heal does not: it sends the source's total with the other
//! attributes, so that a name which its target has lost stays noticeable. Directories are therefore verified
//! only while the replica is in sync. Entries without a gfid are not counted.
//!
//! The total is written back later, so the first change marks the stored one as *changing*. After a crash, only a
//! marked directory is in doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mortar_common::Gfid;
use mortar_common::name::PRIVATE_DIR;
use mortar_sys::{Mutex, is_planted};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use crate::brick::disk_format::EntryName;
use crate::brick::durable;
use crate::brick::handle::each_entry;
use crate::brick::inode_cache::{CachedInode, Dirty};
use crate::brick::open_brick::OpenBrick;
use crate::brick::store::BrickError;

/// Failed lookups verify a directory at most this often.
const LOOKUP_INTERVAL_MS: u64 = 60_000;
/// Listings verify it at most once in this time per entry.
const LISTING_INTERVAL_MS_PER_ENTRY: u64 = 1;
/// A failed lookup does not wait for the verification of a directory with more entries.
const FOREGROUND_ENTRIES_MAX: u64 = 1_024;
/// Maximum number of directories that wait for a verification, and of those that are listed as damaged.
const DIRECTORIES_MAX: usize = 1_000;

/// Returns the total of a directory that has these `names`.
pub fn total_of<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    names.into_iter().map(xxh3_64).fold(0, u64::wrapping_add)
}

/// What is known about the other replicas of a damaged directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prospect {
    /// One of them may be intact, so requests wait.
    Unknown,
    /// None that is in sync is intact, so requests fail.
    Unrepairable,
}

/// What the disk has for the total of a cached directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum StoredTotal {
    /// It is not marked.
    Valid,
    /// It is marked, and the cached total is right.
    Marked,
    /// It is marked, and an entry is changing right now.
    Changing,
    /// A crash has left it marked, so the cached total may be wrong too.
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

/// Why a directory is verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::brick) enum Occasion {
    /// A name was not found, or a listing continues.
    Lookup,
    /// A listing begins.
    Listing,
    /// The result must be fresh.
    Decision,
}

/// When one cached directory is verified next.
#[derive(Default)]
pub(in crate::brick) struct Schedule {
    lookup_ms: AtomicU64,
    listing_ms: AtomicU64,
    has_stray: AtomicBool,
}

impl Schedule {
    /// Notes an entry without a gfid, which may be an object that has lost it.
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

/// The state of a brick's directories.
#[derive(Default)]
pub(super) struct Directories {
    pub are_verified: AtomicBool,
    /// A heal has replaced the totals that the last stop had outdated.
    pub are_healed: AtomicBool,
    pub damaged: Mutex<BTreeMap<Gfid, Prospect>>,
    queued: Mutex<BTreeSet<Gfid>>,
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

/// Which entries a scan counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counted {
    All,
    WithGfid,
}

/// Returns whether another program has changed `directory` since its write-back.
fn has_foreign_mtime(directory: &CachedInode, fd: &OwnedFd) -> Result<bool, Errno> {
    let state = *directory.state();
    if state.names.is_none() || state.dirty != Dirty::Clean || is_planted("ignore-foreign-mtime") {
        return Ok(false);
    }
    let stat = rustix::fs::fstat(fd)?;
    Ok(stat.st_mtime != state.mtime.secs || stat.st_mtime_nsec != u64::from(state.mtime.nanos))
}

impl OpenBrick {
    /// Runs `call`, the system call that makes `changes` in one or two directories, and updates their totals.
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
        for change in changes.into_iter().filter(|_| changed.is_ok()) {
            self.update(change.directory(), |state| {
                state.names = state
                    .names
                    .filter(|_| are_kept)
                    .map(|it| change.apply_to(it));
                state.mark_dirty(Dirty::Attributes);
            });
        }
        for directory in directories() {
            self.update(directory, |state| {
                if state.total_on_disk == StoredTotal::Changing {
                    state.total_on_disk = StoredTotal::Marked;
                    state.mark_dirty(Dirty::Attributes);
                }
            });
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

    /// Returns the total that a directory gets whose names are those of `total`, if this brick keeps one.
    pub(in crate::brick) fn total_to_keep(&self, total: Option<u64>) -> Option<u64> {
        let kept = total.filter(|_| self.digests.are_kept());
        if kept.is_none() {
            self.note_uncovered();
        }
        kept
    }

    /// Gives `directory` the `total` of a heal's source.
    pub(in crate::brick) fn take_total(&self, directory: &CachedInode, total: Option<u64>) {
        self.set_total(directory, self.total_to_keep(total));
        directory.schedule.reset();
        self.end_damage(directory.gfid);
    }

    /// Fails if the directory `gfid` is damaged. Verifies it first if that is due on this `occasion`.
    pub(in crate::brick) fn check_directory(
        &self,
        gfid: Gfid,
        occasion: Occasion,
    ) -> Result<(), BrickError> {
        let directories = &self.digests.directories;
        if !directories.are_verified.load(Ordering::Relaxed) || is_planted("trust-directories") {
            return Ok(());
        }
        let is_intact = match self.verify_directory(gfid, occasion) {
            Ok(is_intact) => is_intact,
            // The caller reports that.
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

    /// Returns `false` if the directory is damaged.
    fn verify_directory(&self, gfid: Gfid, occasion: Occasion) -> Result<bool, Errno> {
        let (inode, fd) = self.dir(gfid)?;
        let occasion = match occasion {
            Occasion::Lookup if has_foreign_mtime(&inode, &fd)? => Occasion::Listing,
            Occasion::Lookup | Occasion::Listing | Occasion::Decision => occasion,
        };
        let (directories, schedule) = (&self.digests.directories, &inode.schedule);
        let is_listed = || directories.damaged.lock().contains_key(&gfid);
        if inode.state().names.is_none() || !schedule.is_due(occasion, self.now_ms()) {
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
        let (mut found, entries) = match self.scan_names((gfid, &fd), counted, entries_max) {
            Err(Errno::TOOBIG) => {
                schedule.postpone(self.now_ms(), 0);
                self.queue_verification(gfid);
                return Ok(!is_listed());
            }
            scanned => scanned?,
        };
        if found != expected && counted == Counted::All {
            found = self.scan_names((gfid, &fd), Counted::WithGfid, u64::MAX)?.0;
        }
        let is_in_doubt = self.is_directory_in_doubt(&inode);
        if found != expected && !is_in_doubt {
            self.record_damaged_directory(&inode, entries);
            return Ok(false);
        }
        if is_in_doubt {
            self.set_total(&inode, Some(found));
            self.digests.counters.lock().totals.adopted_directories += u64::from(found != expected);
        }
        schedule.postpone(self.now_ms(), entries);
        self.end_damage(gfid);
        Ok(true)
    }

    /// A listing that was cached meanwhile may lack a name that has returned.
    fn end_damage(&self, directory: Gfid) {
        let damaged = &self.digests.directories.damaged;
        if damaged.lock().contains_key(&directory) {
            self.listings.invalidate(directory);
            damaged.lock().remove(&directory);
        }
    }

    fn record_damaged_directory(&self, directory: &CachedInode, entries: u64) {
        let (gfid, mut damaged) = (directory.gfid, self.digests.directories.damaged.lock());
        if damaged.len() < DIRECTORIES_MAX && !damaged.contains_key(&gfid) {
            damaged.insert(gfid, Prospect::Unknown);
            tracing::warn!(brick = %self.path.display(), %gfid, "a directory does not match its checksum on this brick: an entry was removed or damaged \
                 outside of Mortar");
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

    /// Verifies the directory `gfid` if its total may be outdated.
    pub(in crate::brick) fn settle_directory(&self, gfid: Gfid) -> Result<(), Errno> {
        if self
            .digests
            .directories
            .are_verified
            .load(Ordering::Relaxed)
            && self.is_directory_in_doubt(&*self.cached_inode(gfid)?)
        {
            self.verify_directory(gfid, Occasion::Decision)?;
        }
        Ok(())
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

    /// Returns the total of the names in a directory, and their number. Fails with E2BIG above `entries_max`.
    fn scan_names(
        &self,
        (gfid, fd): (Gfid, &OwnedFd),
        counted: Counted,
        entries_max: u64,
    ) -> Result<(u64, u64), Errno> {
        let (mut total, mut entries) = (0u64, 0);
        each_entry(fd, &mut |name, _| {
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
        })?;
        Ok((total, entries))
    }

    fn queue_verification(&self, gfid: Gfid) {
        let mut queued = self.digests.directories.queued.lock();
        if queued.len() < DIRECTORIES_MAX {
            queued.insert(gfid);
        }
        drop(queued);
        self.tasks.verification.schedule(Duration::ZERO);
    }

    /// Verifies the large directories in which a lookup has failed.
    pub(in crate::brick) fn verify_queued_directories(&self) {
        let next = || self.digests.directories.queued.lock().pop_first();
        while !self.stop.load(Ordering::Acquire)
            && let Some(gfid) = next()
        {
            // Damage is listed, and a disk error fails the brick.
            let _ = self.check_directory(gfid, Occasion::Decision);
        }
    }

    /// Returns the total of the names that the directory `gfid` has on the disk.
    pub(super) fn total_on_disk(&self, gfid: Gfid) -> Result<u64, Errno> {
        let (inode, fd) = self.dir(gfid)?;
        let _changing = inode.changing.lock();
        Ok(self.scan_names((gfid, &fd), Counted::WithGfid, u64::MAX)?.0)
    }

    /// Makes the names of the directory `gfid` valid, if their total is `expected` or that is `None`.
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

    /// Makes the total of the directory `gfid` durable.
    pub(super) fn sync_total(&self, gfid: Gfid) -> Result<(), Errno> {
        let (inode, fd) = self.dir(gfid)?;
        self.write_back(&inode)?;
        durable::sync_file(fd.as_fd())
    }
}
