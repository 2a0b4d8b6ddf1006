//! Write-back of cached inode metadata, and syncs of one object or the whole brick.

use std::os::fd::AsFd;
use std::sync::{Arc, RwLockReadGuard};

use mortar_common::Gfid;
use mortar_proto::data::{Time, UsageTable};
use rustix::fs::{AtFlags, Timespec, Timestamps};
use rustix::io::Errno;

use super::{OpenBrick, disk_clock_ms, is_exhausted, is_full};
use crate::brick::ballast::BallastUse;
use crate::brick::digests::Digest;
use crate::brick::handle::Target;
use crate::brick::inode_cache::{CachedInode, Dirty, InodeState};
use crate::brick::store::BrickError;
use crate::brick::{disk_format, durable, xattr};

/// A dirty inode is written back after it has been idle for this long.
const WRITE_BACK_IDLE_MS: u64 = 1_000;

impl OpenBrick {
    /// Returns a guard that makes syncs wait for the caller's write-back. Acquire it before taking
    /// inodes from the cache or dirty lists, and hold it until they are written.
    pub fn begin_write_back(&self) -> RwLockReadGuard<'_, ()> {
        self.writing_back.read()
    }

    /// Adds a newly created object to the inode cache. If the cache is full, also writes back dirty
    /// inodes so that they can be evicted later.
    pub fn insert_new(&self, inode: CachedInode) -> Arc<CachedInode> {
        let mut to_write = Vec::new();
        let _writing_back = self.begin_write_back();
        let inode = self.inode_cache.insert_new(inode, &mut to_write);
        self.write_back_evicted(&to_write);
        self.inode_cache.close_idle_descriptors();
        inode
    }

    /// Writes an inode's cached timestamps, version counters and checksums to the disk, without
    /// syncing. Does nothing if the inode is clean or has been freed.
    pub fn write_back(&self, inode: &CachedInode) -> Result<(), Errno> {
        self.write_back_state(inode, &mut inode.state())
    }

    /// Restores the on-disk mtime of `directory` from its dirty cached inode, after an internal
    /// change that clients must not see. Otherwise a crash before the next write-back would expose
    /// the time of that change, even in snapshots.
    pub fn restore_mtime(&self, directory: &CachedInode) {
        let state = directory.state();
        // The change has been applied, so it must not fail. The write-back retries.
        let _ = self
            .target(directory)
            .and_then(|it| self.set_times(&it, None, Some(state.mtime)));
    }

    fn write_back_state(&self, inode: &CachedInode, state: &mut InodeState) -> Result<(), Errno> {
        if state.dirty == Dirty::Clean || state.freed {
            return Ok(());
        }
        if !mortar_sys::is_planted("sync-without-sums")
            && self.write_back_sums(inode.gfid, &mut inode.sums.lock())?
        {
            state.mark_dirty(Dirty::Attributes);
            self.write_back_attributes(inode, state)?;
            self.write_back_sums(inode.gfid, &mut inode.sums.lock())?;
        }
        self.write_back_attributes(inode, state)
    }

    /// Writes an inode's cached timestamps and version counters to the disk, without syncing.
    /// Leaves its file of block checksums for later, because syncing that too would double the cost
    /// of an fsync.
    pub fn write_back_attributes(
        &self,
        inode: &CachedInode,
        state: &mut InodeState,
    ) -> Result<(), Errno> {
        if state.dirty == Dirty::Clean || state.freed {
            return Ok(());
        }
        let sums = inode.sums.lock();
        let (digest, lacks_sums) = (sums.digest(), sums.needs_write_back());
        drop(sums);
        if state.dirty > Dirty::Sums {
            self.store_attributes(inode, state, digest)?;
            state.total_on_disk = state.total_on_disk.after_write_back();
        }
        state.dirty = if lacks_sums {
            Dirty::Sums
        } else {
            Dirty::Clean
        };
        Ok(())
    }

    pub fn store_attributes(
        &self,
        inode: &CachedInode,
        state: &InodeState,
        digest: Option<Digest>,
    ) -> Result<(), Errno> {
        let target = self.target(inode)?;
        let encoded = state.stored(inode.gfid, digest, disk_clock_ms()).encode();
        self.retry_with_ballast(BallastUse::Metadata, || {
            if state.dirty == Dirty::Times {
                self.set_times(&target, None, Some(state.mtime))?;
            }
            self.with_xattr_target(&target, |of| {
                xattr::set(of, disk_format::XATTR, encoded.bytes())
            })
        })
    }

    /// Sets the on-disk atime and mtime of `target`; `None` leaves a timestamp unchanged.
    pub fn set_times(
        &self,
        target: &Target,
        atime: Option<Time>,
        mtime: Option<Time>,
    ) -> Result<(), Errno> {
        let times = Timestamps {
            last_access: timespec(atime),
            last_modification: timespec(mtime),
        };
        match target {
            Target::Fd(fd) => rustix::fs::futimens(fd, &times),
            Target::Handle(name) => {
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                rustix::fs::utimensat(&self.handle, name.c_str(), &times, flags)
            }
        }
    }

    /// Writes back the dirty inodes in `evicted`, so that the full inode cache can later drop them.
    /// An inode stays dirty and is retried later if space, descriptors or memory run out. Other
    /// errors, except ENOENT, mark the disk as failed.
    pub fn write_back_evicted(&self, evicted: &[Arc<CachedInode>]) {
        for inode in evicted {
            let _requeued = self.write_back_or_requeue(inode, &mut inode.state());
        }
    }

    /// Writes back one inode. If disk space, descriptors or memory are exhausted, requeues the
    /// inode and returns the error. Ignores ENOENT. Any other error marks the disk as failed and
    /// returns `Ok`; the next change then fails.
    fn write_back_or_requeue(
        &self,
        inode: &CachedInode,
        state: &mut InodeState,
    ) -> Result<(), Errno> {
        match self.write_back_state(inode, state) {
            // ENOENT: the object was freed between the cache lookup and the write.
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) if is_full(error) || is_exhausted(error) => {
                self.inode_cache.add_to_dirty_list(inode.gfid, state);
                Err(error)
            }
            Err(error) => {
                self.fail("writing back cached metadata", error);
                Ok(())
            }
        }
    }

    /// Waits for concurrent write-backs, then writes back all dirty inodes and updates the usage
    /// statistics. If space, descriptors or memory run out, requeues the affected inodes and
    /// returns the first such error. Other errors, except ENOENT, mark the disk as failed but are
    /// not returned.
    pub fn write_back_all(&self) -> Result<(), Errno> {
        let _one_at_a_time = self.writing_back_all.lock();
        let all = {
            let _none = self.writing_back.write();
            self.inode_cache.take_dirty()
        };
        let mut done = Ok(());
        for inode in all {
            let mut state = inode.state();
            state.on_dirty_list = false;
            done = done.and(self.write_back_or_requeue(&inode, &mut state));
        }
        done
    }

    /// Makes the object `gfid` durable, including its data, inode, directory entries and handle.
    /// With `data_only`, uses fdatasync if only file data has changed since the last fsync.
    ///
    /// Falls back to syncing the whole file system if it is neither ext4 nor XFS, or if the object
    /// is a symlink or special file. For those, `data_only` is satisfied by a journal commit.
    pub fn sync_object(&self, gfid: Gfid, data_only: bool) -> Result<(), Errno> {
        let inode = self.cached_inode(gfid)?;
        if inode.is_file() && mortar_sys::is_planted("ignore-fsync") {
            return Ok(());
        }
        if !self.ordered_journal || !(inode.is_dir() || inode.is_file()) {
            self.write_back(&inode)?;
            return match data_only && self.has_journal {
                true => durable::commit_journal(self.txn.as_fd()).map_err(|_| Errno::IO),
                false => self.sync_disk(),
            };
        }
        let fd = self.descriptor(&inode)?;
        {
            let mut state = inode.state();
            // Only data changed. The counters need no write-back, because crash recovery raises
            // them to the floor.
            if data_only && inode.is_file() && !state.unsynced {
                drop(state);
                return durable::sync_data(fd.as_fd()).map_err(|_| Errno::IO);
            }
            self.write_back_attributes(&inode, &mut state)?;
            state.unsynced = false;
        }
        durable::sync_file(fd.as_fd()).map_err(|_| Errno::IO)
    }

    /// Flushes the brick's file system with syncfs(2). Every error is reported as EIO, which is
    /// fatal to the brick.
    pub fn sync_disk(&self) -> Result<(), Errno> {
        durable::sync_disk(self.root.as_fd()).map_err(|_| Errno::IO)
    }

    /// Writes back all dirty inodes and syncs the file system. Then records when the sync began, so
    /// that crash recovery can treat all earlier changes as durable. Returns an error if the brick
    /// is marked as failed.
    pub fn sync_all(&self) -> Result<(), BrickError> {
        self.check_failed()?;
        self.change_times.lock().begin_sync(disk_clock_ms());
        let synced = self.write_back_and_sync();
        let usage = UsageTable {
            is_counting: true,
            ..self.accounting.totals()
        };
        let (is_sweep_pending, is_fully_covered) =
            (self.is_sweep_pending(), self.is_fully_covered());
        let mut state = self.state.lock();
        let unsynced = self.change_times.lock().end_sync(state.unsynced_times());
        synced?;
        state.record_usage(usage);
        state.record_coverage(is_fully_covered);
        // After another crash, the sweep must start from the same time.
        if !is_sweep_pending {
            state.record_sync(unsynced);
        }
        Ok(())
    }

    fn write_back_and_sync(&self) -> Result<(), BrickError> {
        self.write_back_all()
            .map_err(|error| self.error(error, || "writing back cached metadata".to_owned()))?;
        self.sync_disk()
            .map_err(|error| self.error(error, || "syncing the file system".to_owned()))?;
        self.check_failed()
    }

    /// Writes back the dirty inodes that have not changed for a second, and updates their usage
    /// statistics. Requeues the other dirty inodes. `now_ms` is the time since the brick was
    /// opened.
    pub fn write_back_idle(&self, now_ms: u64) {
        let _writing_back = self.begin_write_back();
        for inode in self.inode_cache.take_dirty() {
            let mut state = inode.state();
            state.on_dirty_list = false;
            if state.freed {
                continue;
            }
            let is_idle = now_ms.saturating_sub(state.touched_ms) >= WRITE_BACK_IDLE_MS;
            if state.dirty != Dirty::Clean && !is_idle {
                self.inode_cache.add_to_dirty_list(inode.gfid, &mut state);
                continue;
            }
            if state.dirty == Dirty::Clean {
                continue;
            }
            // On a full disk the inode is retried later.
            let _requeued = self.write_back_or_requeue(&inode, &mut state);
        }
    }
}

fn timespec(time: Option<Time>) -> Timespec {
    match time {
        Some(time) => Timespec {
            tv_sec: time.secs,
            tv_nsec: time.nanos.into(),
        },
        None => Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_OMIT,
        },
    }
}
