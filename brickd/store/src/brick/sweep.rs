//! Frees the files that a crash has leaked. An interrupted create or unlink leaves a handle that has
//! neither a directory entry nor an orphan marker.
//!
//! Finding them takes a stat of every recent handle. If there are many, that continues in the
//! background while the brick serves, and leaked files are hidden until they are freed.

use std::os::fd::AsFd;

use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::Time;
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::disk_format::HandleName;
use super::durable::OPEN_DIR;
use super::handle::{each_entry, millis};
use super::open_brick::OpenBrick;
use super::read::gfid_of_name;
use super::recover::names_in;

/// A handle bucket last modified this long before the last sync cannot contain a partially created
/// object.
const SLACK_MS: u64 = 60_000;
/// Maximum number of handles that are checked before the brick opens.
const FOREGROUND_HANDLES_MAX: usize = 2_000;
/// Maximum number of leaked files that the background sweep frees. More than a window of changes
/// cannot have been in flight, so they were deleted directly from the brick.
const BACKGROUND_LEAKS_MAX: usize = 4_096;

impl OpenBrick {
    /// Frees the files that a crash has leaked (left without a directory entry or orphan marker),
    /// and removes obsolete orphan markers. Checks the files since `synced_ms`, the time of the
    /// last sync; if there are many, defers that to [`OpenBrick::finish_sweep`]. A `synced_ms` of 0
    /// checks the whole brick at once.
    pub(super) fn begin_sweep(&self, synced_ms: u64) -> Result<(), Errno> {
        let handles_max = match synced_ms {
            0 => usize::MAX,
            _ => FOREGROUND_HANDLES_MAX,
        };
        match self.find_leaks(synced_ms, handles_max) {
            Err(Errno::TOOBIG) => *self.pending_sweep.lock() = Some(synced_ms),
            leaks => self.free_leaks(&leaks?)?,
        }
        let mut orphans = self.orphans()?.into_iter();
        orphans.try_for_each(|gfid| self.sweep_marker(gfid))
    }

    /// Frees the files that a crash has left without a directory entry, if
    /// [`OpenBrick::begin_sweep`] has deferred that. Keeps them if there are so many that they must
    /// have been deleted directly from the brick. Errors are logged.
    pub(super) fn finish_sweep(&self) {
        let Some(synced_ms) = *self.pending_sweep.lock() else {
            return;
        };
        let swept = self.find_leaks(synced_ms, usize::MAX).and_then(|leaks| {
            // The handles are the last links of files that were deleted directly from the brick.
            match leaks.len() > BACKGROUND_LEAKS_MAX || self.lacks_most_entries()? {
                true => Ok(()),
                false => self.free_leaks(&leaks),
            }
        });
        if let Err(error) = swept {
            let error = self.error(error, || "freeing files after a crash".to_owned());
            tracing::warn!(brick = %self.path.display(), %error,
                "brick recovery is incomplete: cannot free the files that a crash left without a \
                 directory entry; 'mortar volume check' lists leaked files");
        }
        *self.pending_sweep.lock() = None;
    }

    /// Returns whether the cleanup of files that a crash has left without a directory entry is
    /// still pending.
    pub(super) fn is_sweep_pending(&self) -> bool {
        self.pending_sweep.lock().is_some()
    }

    /// Marks the file `gfid` as an orphan if a crash has left it without a directory entry and the
    /// background cleanup of such files is still pending. The cleanup then spares the file, so that
    /// a heal can reuse it.
    pub(super) fn keep_if_leaked(&self, gfid: Gfid) -> Result<(), Errno> {
        if !self.is_sweep_pending() {
            return Ok(());
        }
        let in_transition = self.link_locks.of(gfid);
        match self.lacks_entry_locked(gfid, &in_transition)? {
            true => self.mark_orphan(&HandleName::of(gfid)),
            false => Ok(()),
        }
    }

    /// Returns the files that have neither a directory entry nor an orphan marker. Searches the
    /// subdirectories of `.mortar/handle` that were modified since shortly before `synced_ms`, the
    /// time of the last sync. Fails with E2BIG if they hold more than `handles_max` entries.
    fn find_leaks(&self, synced_ms: u64, mut handles_max: usize) -> Result<Vec<Gfid>, Errno> {
        let mut leaks = Vec::new();
        for bucket in names_in(&self.handle)? {
            let dir = rustix::fs::openat(&self.handle, &*bucket, OPEN_DIR, Mode::empty())?;
            let stat = rustix::fs::fstat(&dir)?;
            let changed = Time {
                secs: stat.st_mtime,
                nanos: stat.st_mtime_nsec as u32,
            };
            if millis(changed) + SLACK_MS < synced_ms {
                continue;
            }
            each_entry(&dir, &mut |name, _| {
                handles_max = handles_max.checked_sub(1).ok_or(Errno::TOOBIG)?;
                if let Some(gfid) = gfid_of_name(name)
                    && self.lacks_entry(gfid)?
                    && self.may_have_been_in_flight(gfid, synced_ms)?
                {
                    leaks.push(gfid);
                }
                Ok(())
            })?;
        }
        Ok(leaks)
    }

    /// Returns whether the links of the file `gfid` may have changed since `synced_ms`, the time of
    /// the last sync. If not, it has lost its name by damage, and its handle may be its only copy.
    fn may_have_been_in_flight(&self, gfid: Gfid, synced_ms: u64) -> Result<bool, Errno> {
        let stat = match self.stat_handle(&HandleName::of(gfid)) {
            Err(Errno::NOENT) => return Ok(false),
            stat => stat?,
        };
        let changed = Time {
            secs: stat.st_ctime,
            nanos: stat.st_ctime_nsec as u32,
        };
        Ok(millis(changed) + SLACK_MS >= synced_ms || mortar_sys::is_planted("sweep-old-files"))
    }

    fn free_leaks(&self, leaks: &[Gfid]) -> Result<(), Errno> {
        for &gfid in leaks {
            let name = HandleName::of(gfid);
            self.account(&[gfid], || {
                // A retried create or a heal may have given it an entry meanwhile.
                let in_transition = self.link_locks.of(gfid);
                if self.lacks_entry_locked(gfid, &in_transition)? {
                    Site::LeakedFile.record(gfid);
                    rustix::fs::unlinkat(self.handle.as_fd(), name.c_str(), AtFlags::empty())?;
                    self.inode_cache.remove(gfid);
                    self.digests.arrays.remove(self.private.as_fd(), gfid)?;
                }
                Ok::<_, Errno>(())
            })?;
        }
        if !leaks.is_empty() {
            tracing::info!(brick = %self.path.display(), freed = leaks.len(), "brick recovery freed files without a directory entry, as left by an interrupted \
                 create or unlink");
        }
        Ok(())
    }

    fn sweep_marker(&self, gfid: Gfid) -> Result<(), Errno> {
        let name = HandleName::of(gfid);
        match self.stat_handle(&name) {
            Ok(stat) if stat.st_nlink > 1 => self.unmark_orphan(&name),
            Err(Errno::NOENT) => self.unmark_orphan(&name),
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
