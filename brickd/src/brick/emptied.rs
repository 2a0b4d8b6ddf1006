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

use super::durable::OPEN_DIR;
use super::handle::DIR_BUFFER_BYTES;
use super::hot::lock;
use super::inner::{Inner, is_disk_failure};
use super::layout::HandleName;
use super::read::gfid_of_name;
use super::spare::SpareFor;
use super::store::{BrickError, Look};

/// Number of files in the sample.
const WATCHED_MAX: usize = 64;
/// Interval between resamplings.
const CHOSEN_EVERY: Duration = Duration::from_secs(600);
/// Interval between resamplings while the sample has fewer than [`WATCHED_MAX`] files.
const FEW_CHOSEN_EVERY: Duration = Duration::from_secs(2);
/// The resampling interval is at least this multiple of the time that the last resampling took.
const REST_FACTOR: u32 = 100;
/// Maximum time between the removal of a file's last entry and of its handle in a regular unlink.
const HANDLE_WITHIN: Duration = Duration::from_millis(500);
/// Number of sampled files without an entry that indicates external deletion. In a smaller sample,
/// all files must lack one.
const NAMELESS_MIN: usize = 2;

/// The sample of files that is monitored for external deletion.
#[derive(Default)]
pub(super) struct Watched {
    chosen: Option<Instant>,
    /// Duration of the last resampling.
    took: Duration,
    files: Vec<Gfid>,
    /// Sampled files that had no directory entry at the last check.
    nameless: Vec<Gfid>,
}

impl Watched {
    fn is_old(&self) -> bool {
        let every = match self.files.len() < WATCHED_MAX {
            true => FEW_CHOSEN_EVERY,
            false => CHOSEN_EVERY,
        };
        let every = every.max(self.took * REST_FACTOR);
        self.chosen.is_none_or(|at| at.elapsed() >= every)
    }
}

/// Returns whether `nameless` files without a directory entry, out of `looked_at` sampled files,
/// are enough to conclude that files were deleted externally.
fn tells_enough(nameless: usize, looked_at: usize) -> bool {
    looked_at > 0 && nameless >= NAMELESS_MIN.min(looked_at)
}

fn is_file(stat: &Stat) -> bool {
    stat.st_mode & libc::S_IFMT == libc::S_IFREG
}

impl Inner {
    /// Checks a sample of files and fails with `BrickError::Emptied` if files were deleted directly
    /// from the brick directory. The finding is persisted, and recovery runs when the brick is next
    /// opened.
    pub fn check_names(&self, look: Look) -> Result<(), BrickError> {
        let mut watched = std::mem::take(&mut *lock(&self.watched));
        let lost = self.has_lost_names(&mut watched, look);
        *lock(&self.watched) = watched;
        match lost {
            Ok(true) => {}
            Err(error) if is_disk_failure(error) => {
                return Err(self.error(error, || "checking for externally deleted files".to_owned()));
            }
            // Other errors come from concurrent creates and unlinks, and prove nothing.
            Ok(false) | Err(_) => return Ok(()),
        }
        let noted = self.with_spare(SpareFor::Notes, || {
            lock(&self.state).note_emptied(self.private.as_fd())
        });
        noted.map_err(|error| self.error(error, || "writing .mortar/volume".to_owned()))?;
        Err(BrickError::Emptied(self.path.clone()))
    }

    fn has_lost_names(&self, watched: &mut Watched, look: Look) -> Result<bool, Errno> {
        if look == Look::Now {
            let files = self.unmarked_files()?;
            let nameless = self.without_name(&files)?;
            if !tells_enough(nameless.len(), files.len()) {
                return Ok(false);
            }
            std::thread::sleep(HANDLE_WITHIN);
            return Ok(tells_enough(
                self.without_name(&nameless)?.len(),
                files.len(),
            ));
        }
        // The sample includes files that have already lost their entries, and a suspicious sample
        // is kept for the second check. Otherwise a deletion just before resampling would go
        // unnoticed.
        if watched.is_old() && !tells_enough(watched.nameless.len(), watched.files.len()) {
            let began = Instant::now();
            watched.files = self.unmarked_files()?;
            if self.creating.try_write().is_err() {
                // A file that is being created has no entry yet either, and a slow disk can prolong
                // that.
                let nameless = self.without_name(&watched.files)?;
                watched.files.retain(|gfid| !nameless.contains(gfid));
            }
            (watched.chosen, watched.took) = (Some(began), began.elapsed());
        }
        let before = std::mem::take(&mut watched.nameless);
        watched.nameless = self.without_name(&watched.files)?;
        let still = watched.nameless.iter().filter(|gfid| before.contains(gfid));
        Ok(tells_enough(still.count(), watched.files.len()))
    }

    /// Detects external deletion while the brick is being opened and, if found, flags the brick for
    /// a full heal.
    ///
    /// Files without a directory entry become orphans, which the heal relinks or frees. Handles of
    /// deleted directories are removed, because each would trigger a walk of all directories.
    pub fn recover_names(&self) -> Result<(), Errno> {
        if !lock(&self.state).is_emptied() && !self.was_emptied()? {
            return Ok(());
        }
        let mut nameless = 0;
        for bucket in self.buckets()? {
            for gfid in self.handles_in(bucket, usize::MAX)? {
                let name = HandleName::of(gfid);
                if self.lacks_name(gfid)? {
                    self.mark_orphan(&name)?;
                    nameless += 1;
                } else if self.is_of_dir(&name)?
                    && matches!(self.open_dir_once(gfid), Err(Errno::STALE))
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
        self.with_spare(SpareFor::Notes, || {
            lock(&self.state).note_emptied(self.private.as_fd())
        })
    }

    fn was_emptied(&self) -> Result<bool, Errno> {
        let files = self.unmarked_files()?;
        Ok(tells_enough(self.without_name(&files)?.len(), files.len()))
    }

    /// Samples about [`WATCHED_MAX`] regular files that are not orphans and so should have a
    /// directory entry.
    fn unmarked_files(&self) -> Result<Vec<Gfid>, Errno> {
        let mut files = self.some_files()?;
        files.retain(|gfid| !self.is_orphan(*gfid));
        Ok(files)
    }

    /// Samples about [`WATCHED_MAX`] regular files, spread over the handle buckets so that all ages
    /// are covered.
    fn some_files(&self) -> Result<Vec<Gfid>, Errno> {
        let buckets = self.buckets()?;
        let step = buckets.len().div_ceil(WATCHED_MAX).max(1);
        let first = rand::random_range(0..step);
        let of_each = WATCHED_MAX.div_ceil(buckets.len().max(1));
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

    /// Returns up to `max` gfids from the handle directory `bucket`, in readdir order.
    fn handles_in(&self, bucket: u32, max: usize) -> Result<Vec<Gfid>, Errno> {
        let folder = format!("{bucket:06x}");
        let folder = match rustix::fs::openat(&self.handle, &*folder, OPEN_DIR, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(Vec::new()),
            other => other?,
        };
        let mut buffer = Vec::with_capacity(DIR_BUFFER_BYTES);
        let mut entries = RawDir::new(folder, buffer.spare_capacity_mut());
        let mut gfids = Vec::new();
        while gfids.len() < max
            && let Some(entry) = entries.next()
        {
            gfids.extend(gfid_of_name(entry?.file_name()));
        }
        Ok(gfids)
    }

    fn without_name(&self, files: &[Gfid]) -> Result<Vec<Gfid>, Errno> {
        let mut without = Vec::new();
        for &gfid in files {
            if self.lacks_name(gfid)? {
                without.push(gfid);
            }
        }
        Ok(without)
    }

    /// Returns whether the handle is the object's only link although the object is not marked as an
    /// orphan. Always false for a directory, whose handle is not a hard link.
    fn lacks_name(&self, gfid: Gfid) -> Result<bool, Errno> {
        let name = HandleName::of(gfid);
        let _names = self.last_names.of(gfid);
        let looked = self.stat_handle(&name).and_then(|stat| {
            let has_none = stat.st_nlink == 1 && !self.is_orphan(gfid);
            Ok(has_none && !self.is_of_dir(&name)?)
        });
        match looked {
            // The object was removed in the meantime.
            Err(Errno::NOENT) => Ok(false),
            other => other,
        }
    }

    /// Returns whether `name` is a directory's handle: a symlink that, unlike a user's symlink, has
    /// no gfid xattr.
    fn is_of_dir(&self, name: &HandleName) -> Result<bool, Errno> {
        let stat = self.stat_handle(name)?;
        let is_symlink = stat.st_mode & libc::S_IFMT == libc::S_IFLNK;
        Ok(is_symlink && self.gfid_at(self.handle.as_fd(), name.c_str())?.is_none())
    }
}
