//! Detects files that were deleted directly from the brick directory, bypassing Mortar.
//!
//! Every file has a directory entry and a handle. An unlink through the volume also removes the
//! handle or marks the file as an orphan. A file with a handle but no entry and no orphan marker
//! was therefore deleted externally, for example by an administrator who emptied the wrong
//! directory. A replica that kept serving would report those files as missing to applications, and
//! would even make the other replicas delete theirs.
//!
//! A small sample of files of all ages is checked every second, which keeps their inodes in the
//! kernel's cache.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use rustix::fs::{Mode, RawDir, Stat};
use rustix::io::Errno;

use super::ballast::BallastUse;
use super::disk_format::{HandleName, ObjectXattr, XATTR};
use super::durable::OPEN_DIR;
use super::handle::{DIR_BUFFER_BYTES, gfid_of};
use super::link_locks::InTransition;
use super::open_brick::{OpenBrick, is_disk_failure};
use super::read::gfid_of_name;
use super::store::{BrickError, DeletionCheck};
use super::xattr::{self, XattrTarget};

/// Number of files in the sample.
const SAMPLE_FILES_MAX: usize = 64;
/// Interval between resamplings.
const RESAMPLE_INTERVAL: Duration = Duration::from_secs(600);
/// Interval between resamplings while the sample has fewer than [`SAMPLE_FILES_MAX`] files.
const SMALL_RESAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The resampling interval is at least this multiple of the time that the last resampling took.
const RESAMPLE_BACKOFF_FACTOR: u32 = 100;
/// Number of sampled files without an entry that indicates external deletion. In a smaller sample,
/// all files must lack one.
const NAMELESS_MIN: usize = 2;
/// The same number after a crash, which leaves such files too. They must also be most of the sample.
const NAMELESS_AFTER_CRASH_MIN: usize = 16;

/// The sample of files that is monitored for external deletion.
#[derive(Default)]
pub(super) struct FileSample {
    sampled_at: Option<Instant>,
    /// Duration of the last resampling.
    took: Duration,
    files: Vec<Gfid>,
    /// Sampled files that had no directory entry at the last check.
    nameless: Vec<Gfid>,
}

impl FileSample {
    fn needs_resampling(&self) -> bool {
        let every = match self.files.len() < SAMPLE_FILES_MAX {
            true => SMALL_RESAMPLE_INTERVAL,
            false => RESAMPLE_INTERVAL,
        };
        let every = every.max(self.took * RESAMPLE_BACKOFF_FACTOR);
        self.sampled_at.is_none_or(|at| at.elapsed() >= every)
    }
}

/// Returns whether enough sampled files lack a directory entry to conclude that files were deleted
/// directly from the brick: at least two, or the only one sampled. `nameless` counts those files,
/// and `sampled` is the sample size.
fn indicates_deletion(nameless: usize, sampled: usize) -> bool {
    sampled > 0 && nameless >= NAMELESS_MIN.min(sampled)
}

fn is_file(stat: &Stat) -> bool {
    stat.st_mode & libc::S_IFMT == libc::S_IFREG
}

impl OpenBrick {
    /// Checks a sample of files to detect deletions made directly in the brick directory, bypassing
    /// Mortar. On detecting such deletions, durably flags the brick for a full heal and fails with
    /// `BrickError::Emptied`.
    ///
    /// If `mode` is `Periodic`, a file must be found missing in two consecutive calls, which leaves
    /// time to retry an unlink that hit ENOSPC. Errors during sampling are ignored, except disk
    /// failures.
    pub fn check_external_deletion(&self, mode: DeletionCheck) -> Result<(), BrickError> {
        let mut sample = std::mem::take(&mut *self.file_sample.lock());
        let lost = self.detect_deletion(&mut sample, mode);
        *self.file_sample.lock() = sample;
        match lost {
            Ok(true) => {}
            Err(error) if is_disk_failure(error) => {
                return Err(self.error(error, || {
                    "checking for files deleted directly from the brick directory".to_owned()
                }));
            }
            // Other errors come from concurrent creates and unlinks, and prove nothing.
            Ok(false) | Err(_) => return Ok(()),
        }
        Err(self.mark_as_emptied())
    }

    /// Durably flags the brick for a full heal, because files were deleted directly from it.
    /// Returns the error to report: `BrickError::Emptied`, or the failure to store the flag.
    pub(super) fn mark_as_emptied(&self) -> BrickError {
        let noted = self.retry_with_ballast(BallastUse::Metadata, || {
            self.state
                .lock()
                .record_external_deletion(self.private.as_fd())
        });
        match noted {
            Ok(()) => BrickError::Emptied(self.path.clone()),
            Err(error) => self.error(error, || "writing .mortar/volume".to_owned()),
        }
    }

    fn detect_deletion(&self, sample: &mut FileSample, mode: DeletionCheck) -> Result<bool, Errno> {
        if mode == DeletionCheck::Immediate || self.is_sweep_pending() {
            return self.was_emptied();
        }
        // The sample includes files that have already lost their entries, and a suspicious sample
        // is kept for the second check. Otherwise a deletion just before resampling would go
        // unnoticed.
        if sample.needs_resampling()
            && !indicates_deletion(sample.nameless.len(), sample.files.len())
        {
            let began = mortar_sys::now();
            sample.files = self.sample_linked_files()?;
            (sample.sampled_at, sample.took) = (Some(began), began.elapsed());
        }
        let before = std::mem::take(&mut sample.nameless);
        sample.nameless = self.files_without_entry(&sample.files)?;
        let still = sample.nameless.iter().filter(|gfid| before.contains(gfid));
        Ok(indicates_deletion(still.count(), sample.files.len()))
    }

    /// Prepares the brick for a full heal if files were deleted directly from its directory,
    /// bypassing Mortar. Runs when the brick is opened.
    ///
    /// Deleted files that survive as hard links in the gfid index `.mortar/handle` are marked as
    /// orphans, for the heal to relink or free. Index entries of deleted directories are removed,
    /// because each access to one would trigger a scan of the whole tree.
    pub fn recover_external_deletion(&self) -> Result<(), Errno> {
        if !self.state.lock().is_emptied() && !self.was_emptied()? {
            return Ok(());
        }
        self.invalidate_usage();
        let mut nameless = 0;
        for bucket in self.buckets()? {
            for gfid in self.handles_in(bucket, usize::MAX)? {
                let name = HandleName::of(gfid);
                if self.lacks_entry(gfid)? {
                    // An orphaned pointer would count as deleted, and take its target along.
                    let is_pointer = gfid.is_pointer() && !is_file(&self.stat_handle(&name)?);
                    match is_pointer && !mortar_sys::is_planted("orphan-lost-pointers") {
                        true => self.drop_handle(gfid)?,
                        false => self.mark_orphan(&name)?,
                    }
                    nameless += 1;
                } else if self.is_dir_handle(&name)?
                    && matches!(self.open_dir_once(gfid), Err(Errno::STALE))
                    && !self.restore_gfid(gfid)?
                {
                    self.drop_handle(gfid)?;
                }
            }
        }
        tracing::warn!(
            brick = %self.path.display(),
            nameless,
            "files were deleted from the brick directory outside of Mortar: the brick needs a \
             full heal"
        );
        self.retry_with_ballast(BallastUse::Metadata, || {
            self.state
                .lock()
                .record_external_deletion(self.private.as_fd())
        })
    }

    /// Restores the gfid xattr of the directory `gfid` if the xattr is missing, and returns whether
    /// it was restored. Without the xattr, a heal would move the directory to `.mortar/stray`,
    /// where its entries would still count as hard links.
    fn restore_gfid(&self, gfid: Gfid) -> Result<bool, Errno> {
        let dir = match self.open_dir_unchecked(gfid) {
            Err(Errno::STALE | Errno::NOENT) => return Ok(false),
            opened => opened?,
        };
        if gfid_of(dir.as_fd())?.is_some() || rustix::fs::fstat(&dir)?.st_nlink == 0 {
            return Ok(false);
        }
        let encoded = ObjectXattr::bare(gfid).encode();
        xattr::set(XattrTarget::Fd(dir.as_fd()), XATTR, encoded.bytes()).map(|()| true)
    }

    /// Returns whether over three quarters of a sample of files, and at least
    /// `NAMELESS_AFTER_CRASH_MIN`, have no directory entry. Creates and unlinks that a crash
    /// interrupted cannot explain that many.
    pub(super) fn lacks_most_entries(&self) -> Result<bool, Errno> {
        let files = self.sample_linked_files()?;
        let nameless = self.files_without_entry(&files)?.len();
        Ok(nameless >= NAMELESS_AFTER_CRASH_MIN && nameless > files.len() / 4 * 3)
    }

    fn was_emptied(&self) -> Result<bool, Errno> {
        if self.is_sweep_pending() {
            return self.lacks_most_entries();
        }
        let files = self.sample_linked_files()?;
        Ok(indicates_deletion(
            self.files_without_entry(&files)?.len(),
            files.len(),
        ))
    }

    /// Samples up to about [`SAMPLE_FILES_MAX`] regular files that should have a directory entry.
    /// Skips orphans, which are deliberately kept without one.
    fn sample_linked_files(&self) -> Result<Vec<Gfid>, Errno> {
        let mut files = self.sample_files()?;
        files.retain(|gfid| !self.is_orphan(*gfid));
        Ok(files)
    }

    /// Samples about [`SAMPLE_FILES_MAX`] regular files. The sample is spread over the
    /// subdirectories of `.mortar/handle`, which group files by creation time, so that it covers
    /// old and new files.
    fn sample_files(&self) -> Result<Vec<Gfid>, Errno> {
        let buckets = self.buckets()?;
        let step = buckets.len().div_ceil(SAMPLE_FILES_MAX).max(1);
        let first = mortar_sys::random_below(step as u64) as usize;
        let of_each = SAMPLE_FILES_MAX.div_ceil(buckets.len().max(1));
        let mut files = Vec::new();
        for bucket in buckets.into_iter().skip(first).step_by(step) {
            let mut of_this = 0;
            for gfid in self.handles_in(bucket, 4 * of_each)? {
                let stat = match self.stat_handle(&HandleName::of(gfid)) {
                    Err(Errno::NOENT) => continue,
                    other => other?,
                };
                if of_this < of_each && is_file(&stat) {
                    files.push(gfid);
                    of_this += 1;
                }
            }
        }
        Ok(files)
    }

    /// Returns up to `max` gfids from `bucket`, a subdirectory of `.mortar/handle`, in readdir
    /// order. The result is empty if the bucket does not exist.
    pub(super) fn handles_in(&self, bucket: u32, max: usize) -> Result<Vec<Gfid>, Errno> {
        let dir = format!("{bucket:06x}");
        let dir = match rustix::fs::openat(&self.handle, &*dir, OPEN_DIR, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(Vec::new()),
            other => other?,
        };
        let mut buffer = Vec::with_capacity(DIR_BUFFER_BYTES);
        let mut entries = RawDir::new(dir, buffer.spare_capacity_mut());
        let mut gfids = Vec::new();
        while gfids.len() < max
            && let Some(entry) = entries.next()
        {
            gfids.extend(gfid_of_name(entry?.file_name()));
        }
        Ok(gfids)
    }

    fn files_without_entry(&self, files: &[Gfid]) -> Result<Vec<Gfid>, Errno> {
        let mut without = Vec::new();
        for &gfid in files {
            if self.lacks_entry(gfid)? {
                without.push(gfid);
            }
        }
        Ok(without)
    }

    /// Returns whether the file `gfid` has unexpectedly lost all its directory entries: its only
    /// hard link is its handle in `.mortar/handle`, and it is not marked as an orphan. Returns
    /// false for a directory, a missing handle, or a file that is being created or unlinked.
    pub(super) fn lacks_entry(&self, gfid: Gfid) -> Result<bool, Errno> {
        self.lacks_entry_locked(gfid, &self.link_locks.of(gfid))
    }

    /// Returns whether the file `gfid` has unexpectedly lost all its directory entries: its handle
    /// is its only link, and it is neither an orphan nor being created or freed. The caller holds
    /// the link lock of `gfid`, which guards `in_transition`.
    pub(super) fn lacks_entry_locked(
        &self,
        gfid: Gfid,
        in_transition: &InTransition,
    ) -> Result<bool, Errno> {
        let name = HandleName::of(gfid);
        if in_transition.contains(gfid) {
            return Ok(false);
        }
        let result = self.stat_handle(&name).and_then(|stat| {
            let has_none = stat.st_nlink == 1 && !self.is_orphan(gfid);
            Ok(has_none && !self.is_dir_handle(&name)?)
        });
        match result {
            // The object was removed in the meantime.
            Err(Errno::NOENT) => Ok(false),
            other => other,
        }
    }

    /// Returns whether `name` is a directory's handle: a symlink that, unlike a user's symlink, has
    /// no gfid xattr.
    fn is_dir_handle(&self, name: &HandleName) -> Result<bool, Errno> {
        let stat = self.stat_handle(name)?;
        let is_symlink = stat.st_mode & libc::S_IFMT == libc::S_IFLNK;
        Ok(is_symlink && self.gfid_at(self.handle.as_fd(), name.c_str())?.is_none())
    }
}
