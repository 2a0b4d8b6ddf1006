//! State shared by all parts of an open brick, failure handling and orphan markers.

mod write_back;

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use mortar_common::name::PRIVATE_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Time;
use mortar_sys::{Mutex, MutexGuard, OftenEmpty, RwLock};
use rustix::fs::{AtFlags, StatVfsMountFlags};
use rustix::io::Errno;

use super::ballast::{Ballast, BallastUse};
use super::check::CheckCache;
use super::dirty_spans::DirtySpanFile;
use super::disk_format::HandleName;
use super::external_deletion::FileSample;
use super::inode_cache::{CachedInode, Dirty, InodeCache, InodeState, Touch};
use super::link_locks::LinkLocks;
use super::negative_cache::MissingHandles;
use super::readdir::ListingCache;
use super::reclaim::ReclaimQueue;
use super::records::Records;
use super::store::{BrickError, ErrorContext};
use super::volume_file::{CrashWindow, StateFile};
use super::write_behind::WriteBehindQueue;

/// The file in `.mortar` that all orphan markers are hard links to.
const MARKER: &CStr = c"marker";
/// Number of lock stripes in [`ObjectLocks`].
pub(super) const OBJECT_LOCKS: usize = 32;

/// The shared state of an open brick.
pub(super) struct OpenBrick {
    pub path: PathBuf,
    /// The brick directory. Also used for syncfs: it is open from the start, so it sees every
    /// writeback error.
    pub root: OwnedFd,
    /// The `.mortar` directory, locked with flock against a second brickd.
    pub private: OwnedFd,
    pub handle: OwnedFd,
    pub txn: OwnedFd,
    pub orphan: OwnedFd,
    pub stray: OwnedFd,
    pub inode_cache: InodeCache,
    pub accounting: super::accounting::Accounting,
    pub listings: ListingCache,
    pub records: Records,
    pub dirty_spans: Mutex<DirtySpanFile>,
    pub applied: super::applied::AppliedFile,
    pub sums: super::checksums::ChecksumStore,
    pub digests: super::digests::Digests,
    pub state: Mutex<StateFile>,
    pub reserve: super::Reserve,
    /// True on ext4 and XFS, where the fsync of an object also commits its earlier directory entry
    /// and handle.
    pub ordered_journal: bool,
    /// True if the file system is known to be XFS, or ext4 with a journal.
    pub has_journal: bool,
    pub ballast: Ballast,
    pub disk: Arc<SharedDisk>,
    /// Time windows in which a crash may have lost change counters.
    pub crashes: Vec<CrashWindow>,
    /// Upper bound on the change numbers applied before the brick was opened.
    pub number_at_open: u64,
    /// Highest change number that may be applied; the value is persisted.
    pub number_ceiling: AtomicU64,
    /// Taken after `state`.
    pub change_times: Mutex<super::clock_range::ChangeTimes>,
    /// Highest change number applied since the brick was opened.
    pub last_applied: AtomicU64,
    pub link_locks: LinkLocks,
    /// Held while creating a symlink, until its gfid is set: before that it looks like a
    /// directory's handle. No other lock is taken under it.
    pub new_symlinks: ObjectLocks,
    pub write_behind: WriteBehindQueue,
    pub reclaim: ReclaimQueue,
    pub check_cache: Mutex<CheckCache>,
    pub file_sample: Mutex<FileSample>,
    /// Read-locked while inodes taken from the cache or its dirty lists are written back, so that a
    /// sync cannot miss them and acknowledge state that a process crash would lose. Holders wait
    /// only for the disk.
    pub writing_back: RwLock<()>,
    /// Serializes the write-back of syncs. Otherwise a second sync would find the dirty lists empty
    /// and acknowledge inodes that the first has not written yet. Taken before `writing_back`.
    pub writing_back_all: Mutex<()>,
    /// Number of tree walks done to rebuild handles.
    pub walks: OftenEmpty<u64>,
    pub missing: MissingHandles,
    pub failed: OnceLock<Failure>,
    pub stop: AtomicBool,
    pub tasks: super::background::Tasks,
    /// The time of the last sync before a crash, until the files that it has leaked are freed.
    pub pending_sweep: Mutex<Option<u64>>,
    pub inode_index: super::inode_index::InodeIndex,
    pub started: Instant,
}

/// The device that backs a brick. Other bricks of the volume may share it.
#[derive(Debug)]
pub struct SharedDisk {
    /// Device number (`st_dev`).
    pub device: u64,
    /// Number of the volume's replica sets on this device, maintained by the code that opens the
    /// bricks.
    pub sets: AtomicU32,
}

/// The reason why a brick has permanently failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The first disk error.
    #[error("{0}")]
    Disk(String),
    /// The brick directory or its `.mortar` was deleted, moved or replaced.
    #[error("the brick directory is missing or was replaced")]
    RootReplaced,
}

/// Striped per-object locks.
#[derive(Default)]
pub(super) struct ObjectLocks([Mutex<()>; OBJECT_LOCKS]);

impl ObjectLocks {
    /// Takes the per-object lock of `gfid`. The locks are striped, so unrelated objects may share
    /// one.
    pub fn of(&self, gfid: Gfid) -> MutexGuard<'_, ()> {
        self.0[gfid.lo as usize % OBJECT_LOCKS].lock()
    }
}

impl OpenBrick {
    /// Returns whether the brick is closing.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Returns the milliseconds elapsed since the brick was opened.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns the minimum value for an object's version counters, which keeps them from going
    /// backwards if a crash lost their cached updates. Returns `None` if no crash can have affected
    /// the object: its on-disk ctime, `disk_ms`, does not lie between a crash and the preceding
    /// sync, or its stored `attr_counter` dates from after the crash.
    pub fn crash_counter_floor(&self, disk_ms: u64, attr_counter: u64) -> Option<u64> {
        let within = |crash: &&CrashWindow| {
            (crash.from_ms..=crash.to_ms).contains(&disk_ms) && attr_counter <= crash.number_floor
        };
        self.crashes
            .iter()
            .filter(within)
            .map(|crash| crash.number_floor)
            .max()
    }

    /// Converts an errno to a [`BrickError`], with `what` describing the operation. EIO and similar
    /// errors also mark the disk as failed, which rejects all later changes.
    pub fn error<T: Into<ErrorContext>>(
        &self,
        error: Errno,
        what: impl FnOnce() -> T,
    ) -> BrickError {
        let what = what().into();
        if is_disk_failure(error) {
            let what = what.to_string();
            self.fail(&what, error);
            return BrickError::Disk {
                what,
                source: error.into(),
            };
        }
        if is_exhausted(error) {
            return BrickError::Exhausted {
                what: what.to_string(),
                source: error.into(),
            };
        }
        BrickError::Refused {
            what,
            error: FsError::from_errno(error.raw_os_error()),
        }
    }

    /// Marks the disk as permanently failed and logs the error. Only the first failure is recorded.
    pub fn fail(&self, what: &str, error: Errno) {
        if self
            .failed
            .set(Failure::Disk(format!("{what}: {error}")))
            .is_ok()
        {
            tracing::error!(brick = %self.path.display(), %what, %error, "disk failure: the brick accepts no more changes");
        }
    }

    /// Marks the disk as permanently failed if `error` indicates a disk failure. Ignores other
    /// errors, such as a lack of space, descriptors or memory.
    pub fn fail_unless_transient(&self, what: &str, error: Errno) {
        if is_disk_failure(error) {
            self.fail(what, error);
        }
    }

    /// Returns the recorded error if the brick has permanently failed.
    pub fn check_failed(&self) -> Result<(), BrickError> {
        match self.failed.get() {
            None => Ok(()),
            Some(Failure::Disk(first)) => Err(BrickError::Disk {
                what: format!("brick {}", self.path.display()),
                source: std::io::Error::other(first.clone()),
            }),
            Some(Failure::RootReplaced) => Err(self.root_replaced_error()),
        }
    }

    /// Updates an inode's cached timestamps and version counters after a change, and queues the
    /// inode for write-back. `what` is the kind of change (metadata, preallocation or data), `time`
    /// its timestamp and `number` its sequence number. Values set by a later change are kept.
    pub fn touch(&self, inode: &CachedInode, what: Touch, time: Time, number: u64) {
        self.update(inode, |state| state.touch(what, time, number));
    }

    /// Runs `change` on an inode's cached state and restarts its idle timer. Queues the inode for
    /// write-back if it is dirty and has not been freed.
    pub fn update<T>(&self, inode: &CachedInode, change: impl FnOnce(&mut InodeState) -> T) -> T {
        let mut state = inode.state();
        let out = change(&mut state);
        state.touched_ms = self.now_ms();
        if state.dirty != Dirty::Clean && !state.freed {
            self.inode_cache.add_to_dirty_list(inode.gfid, &mut state);
        }
        out
    }

    /// Verifies that the paths of the brick directory and of its `.mortar` still refer to the open
    /// directories, and permanently fails the brick otherwise. Data written to a detached directory
    /// would be lost, and deleted data must not be served.
    pub fn check_root_path(&self) -> Result<(), BrickError> {
        let is_at = |open, path| match (rustix::fs::fstat(open), rustix::fs::stat(path)) {
            (Ok(here), Ok(there)) => Ok((here.st_dev, here.st_ino) == (there.st_dev, there.st_ino)),
            (_, Err(Errno::NOENT | Errno::NOTDIR)) => Ok(false),
            (Err(error), _) | (_, Err(error)) => {
                Err(self.error(error, || "checking the brick directory".to_owned()))
            }
        };
        let private = self.path.join(PRIVATE_DIR);
        if is_at(&self.root, &self.path)? && is_at(&self.private, &private)? {
            return Ok(());
        }
        if self.failed.set(Failure::RootReplaced).is_ok() {
            let brick = self.path.display();
            tracing::error!(%brick, "the brick directory is missing or was replaced, or has lost its .mortar: the brick \
                 is out of service until it is put back and brickd is restarted, or until it is reset");
        }
        Err(self.root_replaced_error())
    }

    fn root_replaced_error(&self) -> BrickError {
        BrickError::NotThisBrick(format!(
            "brick {} or its .mortar was deleted, moved or unmounted while it was in use: put it \
             back and restart brickd, or refill the brick with 'mortar volume reset-brick'",
            self.path.display()
        ))
    }

    /// Permanently fails the brick if its file system has become read-only, as happens when the
    /// kernel detects corruption. This reports the failure without waiting for the next change.
    pub fn check_writable(&self) -> Result<(), BrickError> {
        let is_read_only = rustix::fs::fstatvfs(&self.root)
            .map(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY))
            .map_err(|error| {
                self.error(error, || {
                    "checking whether the brick's file system is read-only".to_owned()
                })
            })?;
        match is_read_only {
            true => Err(self.error(Errno::ROFS, || format!("brick {}", self.path.display()))),
            false => Ok(()),
        }
    }

    /// Ensures that the upper bounds on change numbers and modification times in `.mortar/volume`
    /// include `number` and the current time. After a crash, the number is then not reused, and
    /// objects modified now count as possibly unsynced. The bounds are raised in large steps, so
    /// this seldom writes to disk. Also raises the in-memory last applied number to `number`, even
    /// on failure.
    pub fn reserve_change(&self, number: u64) -> Result<(), BrickError> {
        self.last_applied.fetch_max(number, Ordering::Relaxed);
        let now_ms = disk_clock_ms();
        let is_reserved = || {
            self.change_times.lock().note_change(now_ms)
                && number <= self.number_ceiling.load(Ordering::Acquire)
        };
        if is_reserved() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if is_reserved() {
            return Ok(());
        }
        let ceiling = self
            .retry_with_ballast(BallastUse::Metadata, || {
                state.reserve(self.private.as_fd(), number, now_ms)
            })
            .map_err(|error| self.error(error, || "writing .mortar/volume".to_owned()))?;
        self.number_ceiling.store(ceiling, Ordering::Release);
        self.change_times
            .lock()
            .set_recorded(state.unsynced_times());
        Ok(())
    }

    /// Marks the file with the handle `name` as an orphan (kept without a directory entry) by
    /// creating a marker in `.mortar/orphan`. Markers are hard links to one shared file, so that an
    /// open file can be unlinked even when no inode is free.
    pub fn mark_orphan(&self, name: &HandleName) -> Result<(), Errno> {
        let marker = name.gfid_c_str();
        let flags = AtFlags::empty();
        let link = || rustix::fs::linkat(&self.private, MARKER, &self.orphan, marker, flags);
        let linked = match link() {
            Err(Errno::NOENT) => self.create_marker_file().and_then(|()| link()),
            other => other,
        };
        match linked {
            // The marker file has reached the file system's link limit.
            Err(Errno::MLINK) => create_empty_file(&self.orphan, marker),
            Err(Errno::EXIST) => Ok(()),
            other => other,
        }
    }

    /// Creates `.mortar/marker`, the file that orphan markers are hard links to, if it is missing.
    pub fn create_marker_file(&self) -> Result<(), Errno> {
        create_empty_file(&self.private, MARKER)
    }

    /// Removes the orphan marker for the handle `name`. A missing marker is not an error.
    pub fn unmark_orphan(&self, name: &HandleName) -> Result<(), Errno> {
        match rustix::fs::unlinkat(&self.orphan, name.gfid_c_str(), AtFlags::empty()) {
            Err(Errno::NOENT | Errno::ISDIR) => Ok(()),
            other => other,
        }
    }

    /// Runs `work`, and retries it after ENOSPC or EDQUOT as long as space can be freed. Completes
    /// pending deletions first, then releases as much preallocated emergency space (ballast) as
    /// `purpose` allows.
    pub fn retry_with_ballast<T>(
        &self,
        purpose: BallastUse,
        mut work: impl FnMut() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        loop {
            match work() {
                Err(error)
                    if is_full(error)
                        && (self.reclaim.drain()
                            || self.ballast.release_one(self.private.as_fd(), purpose)) => {}
                done => return done,
            }
        }
    }
}

/// Creates the empty file `name` in `dir`. An existing file is not an error.
fn create_empty_file(dir: &OwnedFd, name: &CStr) -> Result<(), Errno> {
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    match rustix::fs::mknodat(dir, name, rustix::fs::FileType::RegularFile, mode, 0) {
        Err(Errno::EXIST) => Ok(()),
        other => other,
    }
}

/// Returns whether `error` is ENOSPC or EDQUOT.
pub(super) fn is_full(error: Errno) -> bool {
    matches!(error, Errno::NOSPC | Errno::DQUOT)
}

/// Returns whether `error` means that the process or host is out of descriptors or memory.
pub(super) fn is_exhausted(error: Errno) -> bool {
    matches!(error, Errno::MFILE | Errno::NFILE | Errno::NOMEM)
}

/// Returns whether `error` indicates a failed disk or file system rather than an invalid change.
/// Such an error takes the replica out of service.
pub(super) fn is_disk_failure(error: Errno) -> bool {
    // ext4 and XFS report corrupt metadata as EUCLEAN.
    matches!(
        error,
        Errno::IO | Errno::ROFS | Errno::UCLEAN | Errno::NXIO | Errno::NODEV | Errno::SHUTDOWN
    )
}

/// Returns the coarse real-time clock that file systems use for timestamps, in milliseconds since
/// the Unix epoch.
pub(super) fn disk_clock_ms() -> u64 {
    mortar_sys::file_clock().as_millis() as u64
}
