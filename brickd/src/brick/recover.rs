//! Crash recovery: completes or rolls back interrupted operations when a brick is opened.

use std::ffi::CString;
use std::os::fd::AsFd;

use mortar_common::Gfid;
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::apply::{FREE_PREFIX, PENDING_PREFIX};
use super::ballast::BallastUse;
use super::disk_format::HandleName;
use super::durable::OPEN_DIR;
use super::handle::{each_entry, millis};
use super::inner::{Inner, is_full};
use super::inode_cache::lock;
use super::read::gfid_of_name;
use super::{dirty_spans, durable};
use mortar_proto::data::Time;

/// A handle bucket last modified this long before the last sync cannot contain a partially created
/// object.
const SWEEP_SLACK_MS: u64 = 60_000;

impl Inner {
    /// Runs crash recovery when the brick is opened: completes or rolls back interrupted
    /// operations. If `swept_from_ms`, the time of the last sync, is given, also frees files that
    /// were left without a directory entry after that time.
    ///
    /// `new_handles` is `Some` if the brick was copied or restored from a backup, which invalidates
    /// its stored kernel file handles. It holds the root directory's new handle. Recovery then
    /// rebuilds the gfid-to-handle index, and discards the brick's record of modified objects,
    /// which is no longer reliable.
    pub fn recover(
        &self,
        new_handles: Option<String>,
        swept_from_ms: Option<u64>,
    ) -> Result<(), Errno> {
        if new_handles.is_some() {
            // The brick was copied or restored, so its dirty time spans do not cover the changes
            // made since.
            durable::remove_file(self.private.as_fd(), dirty_spans::NAME)?;
            self.rewrite_handles(self.walks())?;
        }
        match self.create_marker_file() {
            // On a full disk the marker file is created on demand; space may have been freed by
            // then.
            Err(error) if !is_full(error) => return Err(error),
            _ => {}
        }
        self.recover_txn()?;
        // The sweep would destroy the evidence that the brick was emptied.
        if let Some(synced_ms) = swept_from_ms
            && !self.lacks_most_entries()?
        {
            self.sweep(synced_ms)?;
        }
        if let Some(root_handle) = new_handles {
            self.sync_disk()?;
            let private = self.private.as_fd();
            self.retry_with_ballast(BallastUse::Metadata, || {
                lock(&self.state).set_root_handle(private, root_handle.clone())
            })?;
        }
        Ok(())
    }

    /// Completes or rolls back the interrupted operations in `.mortar/txn`, and schedules pending
    /// frees of large files.
    fn recover_txn(&self) -> Result<(), Errno> {
        for name in names_in(&self.txn)? {
            let bytes = name.to_bytes();
            if bytes.starts_with(FREE_PREFIX.as_bytes()) {
                lock(&self.wake_lock).free = true;
            } else if bytes.starts_with(PENDING_PREFIX.as_bytes()) {
                self.finish_pending(&name)?;
                rustix::fs::unlinkat(&self.txn, &*name, AtFlags::empty())?;
            } else if let Some(gfid) = gfid_of_name(&name) {
                // A staged directory that was never renamed into place. It is empty.
                match rustix::fs::unlinkat(&self.txn, &*name, AtFlags::REMOVEDIR) {
                    Ok(()) => self.drop_handle(gfid)?,
                    Err(Errno::NOTDIR) => {
                        rustix::fs::unlinkat(&self.txn, &*name, AtFlags::empty())?;
                    }
                    Err(error) => return Err(error),
                }
            } else {
                rustix::fs::unlinkat(&self.txn, &*name, AtFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Frees the files that interrupted creates and unlinks have leaked. A leaked file is in the
    /// gfid index (`.mortar/handle`), but has neither a directory entry nor an orphan marker (the
    /// record of an unlinked file that is still open). Also removes obsolete orphan markers.
    ///
    /// To save time, scans only the index directories modified since a minute before `synced_ms`,
    /// the time of the last sync.
    fn sweep(&self, synced_ms: u64) -> Result<(), Errno> {
        let mut freed = 0;
        for bucket in names_in(&self.handle)? {
            let dir = rustix::fs::openat(&self.handle, &*bucket, OPEN_DIR, Mode::empty())?;
            let stat = rustix::fs::fstat(&dir)?;
            let changed = Time {
                secs: stat.st_mtime,
                nanos: stat.st_mtime_nsec as u32,
            };
            if millis(changed) + SWEEP_SLACK_MS < synced_ms {
                continue;
            }
            for name in names_in(&dir)? {
                let Some(gfid) = gfid_of_name(&name) else {
                    continue;
                };
                freed += u64::from(self.sweep_handle(gfid)?);
            }
        }
        for gfid in self.orphans()? {
            self.sweep_marker(gfid)?;
        }
        if freed > 0 {
            tracing::info!(brick = %self.path.display(), freed, "brick recovery freed files without a directory entry, as left by an interrupted \
                 create or unlink");
        }
        Ok(())
    }

    fn sweep_handle(&self, gfid: Gfid) -> Result<bool, Errno> {
        let name = HandleName::of(gfid);
        let stat = self.stat_handle(&name)?;
        if stat.st_nlink != 1 || self.is_orphan(gfid) {
            return Ok(false);
        }
        let symlink = stat.st_mode & libc::S_IFMT == libc::S_IFLNK;
        // A directory's handle is a symlink without a gfid; a user's symlink has one.
        if symlink && self.gfid_at(self.handle.as_fd(), name.c_str())?.is_none() {
            return Ok(false);
        }
        self.free(gfid)?;
        Ok(true)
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

fn names_in(dir: &std::os::fd::OwnedFd) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    each_entry(dir, &mut |name, _| {
        names.push(name.to_owned());
        Ok(())
    })?;
    Ok(names)
}
