//! The open file and directory handles of this mount.
//!
//! A lock is lost when this client is evicted for being unresponsive, or when all replicas restart
//! at once. The client learns of the loss from the reply to its next request or keepalive. From
//! then on:
//! - Every request through a handle that held such a lock fails with EIO until the handle is
//!   closed, including ftruncate, fallocate and copies.
//! - A request that was in flight is not retried in the next session (`lock_fence.rs`). A grant that
//!   arrives late is lost too.
//! - The process that took the lock cannot change any other file or directory entry until it closes
//!   the handle (`lock_fence.rs`).
//! - The file's cached pages are invalidated. Access to a mapping raises SIGBUS.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::session::{LocalOpen, LossCount};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_sys::{HashMap, Mutex, MutexGuard, RwLock};

use crate::cache::NodeId;
use crate::fs::metadata::dir::DirCursor;
use crate::fs::page_cache::eof_zero_ranges::EofZeroRanges;
use crate::fs::page_cache::failed_direct_write::FailedWrite;
use crate::fs::page_cache::range_changes::RangeChanges;
use crate::fs::{FsResult, PageCacheMode};

/// The state of an open file handle.
#[derive(Debug)]
pub struct File {
    /// The gfid of the open file.
    pub gfid: Gfid,
    /// Set when session fencing has revoked a lock held through this handle. Every later use fails
    /// with EIO, because the data that the lock protected may have changed.
    pub locks_lost: Arc<AtomicBool>,
    /// How reads through this handle use the page cache. With O_DIRECT they bypass it.
    pub pages: PageCacheMode,
    /// The kind of access for which the file was opened.
    pub purpose: OpenPurpose,
    /// The last failed direct write, which the kernel may try to roll back.
    pub failed_write: FailedWrite,
    /// The EOF padding in the file's cached pages; shared by all handles of the file.
    pub eof_zeros: Arc<EofZeroRanges>,
    /// The ranges that the bricks are changing server-side; shared by all handles of the file.
    pub range_changes: Arc<RangeChanges>,
    /// Whether the file is open for writing.
    pub is_writable: bool,
    /// Set when buffered writes to the file are lost. Every later write, fsync and close fails.
    pub write_error: OnceLock<FsError>,
    /// Set if the file was opened without a request.
    pub local_open: OnceLock<LocalOpen>,
    /// The start of the file, prefetched by the open.
    prefetched: Mutex<Option<PrefetchedData>>,
    /// Tracks which losses of unsynced data have been reported to this handle.
    pub loss_tracker: DataLossTracker,
}

/// The kind of access for which a file is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenPurpose {
    /// Read-only or write-only access by an application.
    ReadOrWrite,
    /// Read-write access. The application may dirty a shared mapping, which the client sees only at
    /// writeback.
    ReadWrite,
    /// Execution. The kernel keeps the file open until the last process that runs it has exited.
    Execution,
}

impl OpenPurpose {
    /// The kernel's open flag for execve(2).
    const FMODE_EXEC: i32 = 0x20;

    /// Classifies an open by its open(2) `flags`.
    pub fn from_flags(flags: i32) -> Self {
        match (flags & Self::FMODE_EXEC, flags & libc::O_ACCMODE) {
            (0, libc::O_RDWR) => OpenPurpose::ReadWrite,
            (0, _) => OpenPurpose::ReadOrWrite,
            _ => OpenPurpose::Execution,
        }
    }
}

/// Tracks possible losses of unsynced data for one handle. A loss since the open is reported once,
/// by the handle's next fsync.
#[derive(Debug)]
pub struct DataLossTracker(Mutex<SeenLosses>);

#[derive(Debug)]
struct SeenLosses {
    losses: LossCount,
    /// There is an unreported loss that `losses` does not show, such as one in a former replica set.
    unreported: bool,
}

impl DataLossTracker {
    /// Creates the state with which a new handle's fsync detects a possible loss of unsynced data.
    /// `losses` is the replica set's count of such losses so far; only later ones are reported.
    pub fn new(losses: LossCount) -> Self {
        let has_unreported = false;
        DataLossTracker(Mutex::new(SeenLosses {
            losses,
            unreported: has_unreported,
        }))
    }

    /// Returns the replica set whose losses are tracked.
    pub fn set(&self) -> SetIndex {
        self.lock().losses.set
    }

    /// Checks, for fsync, whether unsynced data may have been lost. `losses` is the replica set's
    /// current count of such events. Each increase is reported once per handle.
    ///
    /// # Errors
    /// [`FsError::Io`] if the count has grown since the open or the previous check, or if a loss
    /// from before the file's migration to another set is still unreported.
    pub fn check(&self, losses: LossCount) -> FsResult<()> {
        let mut seen = self.lock();
        // The file may have migrated since `losses` was read.
        let is_same_set = seen.losses.set == losses.set;
        let is_more = is_same_set && seen.losses.count < losses.count;
        if is_more {
            seen.losses = losses;
        }
        match std::mem::take(&mut seen.unreported) || is_more {
            true => Err(FsError::Io),
            false => Ok(()),
        }
    }

    /// Keeps fsync's reporting of lost writes correct after the file migrates to another replica
    /// set. Each set counts the events in which it may have lost unsynced data; `from` and `to` are
    /// the counts of the old and the new set. An unreported loss in the old set still fails the
    /// next fsync. Does nothing unless the handle is tracking the old set.
    pub fn record_migration(&self, from: LossCount, to: LossCount) {
        let mut seen = self.lock();
        if seen.losses.set == from.set && from.set != to.set {
            seen.unreported |= seen.losses.count < from.count;
            seen.losses = to;
        }
    }

    fn lock(&self) -> MutexGuard<'_, SeenLosses> {
        self.0.lock()
    }
}

/// The start of a file, prefetched when it was opened.
#[derive(Clone, Debug)]
pub struct PrefetchedData {
    /// The data, starting at offset 0.
    pub bytes: Bytes,
    /// Whether `bytes` is the entire file.
    pub is_entire_file: bool,
    /// The content version of the data.
    pub data_counter: u64,
    /// When the data was requested.
    pub sent_at: Instant,
}

impl File {
    /// Creates the state of a file handle. `head` is the start of the file, if the open prefetched
    /// it. `losses` counts the events so far in which the replica set may have lost unsynced data;
    /// fsync reports only later ones.
    pub fn new(
        gfid: Gfid,
        pages: PageCacheMode,
        head: Option<PrefetchedData>,
        losses: LossCount,
    ) -> Self {
        File {
            gfid,
            locks_lost: Arc::default(),
            pages,
            purpose: OpenPurpose::ReadOrWrite,
            failed_write: FailedWrite::default(),
            eof_zeros: Arc::default(),
            range_changes: Arc::default(),
            prefetched: Mutex::new(head),
            local_open: OnceLock::new(),
            is_writable: false,
            write_error: OnceLock::new(),
            loss_tracker: DataLossTracker::new(losses),
        }
    }

    /// Checks that no lock held through this handle has been lost.
    ///
    /// # Errors
    /// [`FsError::Io`] if a lock was lost.
    pub fn check_locks(&self) -> FsResult<()> {
        if self.locks_lost.load(Ordering::Acquire) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Checks that no buffered write has been lost while this handle was open.
    ///
    /// # Errors
    /// The error with which the write failed.
    pub fn check_writes(&self) -> FsResult<()> {
        self.write_error.get().map_or(Ok(()), |error| Err(*error))
    }

    /// Serves a read from the data prefetched at open. Returns `None` if that data does not cover
    /// the range, is not at the content version `data_counter`, or is older than `ttl`. The data is
    /// discarded once it is outdated or a read reaches its end.
    pub fn prefetched(
        &self,
        offset: u64,
        len: u32,
        data_counter: u64,
        ttl: Duration,
    ) -> Option<Bytes> {
        let mut slot = self.prefetched.lock();
        let head = slot.as_ref()?;
        if head.data_counter != data_counter || head.sent_at.elapsed() > ttl {
            *slot = None;
            return None;
        }
        let have = head.bytes.len() as u64;
        let end = offset.saturating_add(u64::from(len));
        if end > have && !head.is_entire_file {
            return None;
        }
        let bytes = head
            .bytes
            .slice(offset.min(have) as usize..end.min(have) as usize);
        if end >= have {
            // The kernel has now read to the end of the prefetched data.
            *slot = None;
        }
        Some(bytes)
    }
}

/// The state of an open directory handle.
#[derive(Debug)]
pub struct Dir {
    /// The gfid of the directory.
    pub gfid: Gfid,
    /// The FUSE node ID of the directory.
    pub node: NodeId,
    /// Tracks which losses of unsynced changes have been reported to this handle.
    pub loss_tracker: DataLossTracker,
    /// The current read position and page.
    pub cursor: Mutex<DirCursor>,
}

/// The table of open handles. Handle numbers are never reused.
#[derive(Debug, Default)]
pub struct Handles {
    last: AtomicU64,
    files: RwLock<Files>,
    dirs: RwLock<HashMap<u64, Arc<Dir>>>,
}

/// Open files, indexed by handle and by gfid. Writeback needs all handles of one file and must not
/// scan the whole table.
#[derive(Debug, Default)]
struct Files {
    by_handle: HashMap<u64, Arc<File>>,
    by_object: HashMap<Gfid, InodeHandles>,
}

#[derive(Debug, Default)]
struct InodeHandles {
    files: Vec<Arc<File>>,
    eof_zeros: Arc<EofZeroRanges>,
    range_changes: Arc<RangeChanges>,
    /// Total number of opens so far that may read through the page cache.
    readers_total: u64,
}

/// A snapshot of the current and total number of a file's handles that read through the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Readers {
    current: usize,
    total: u64,
}

impl Readers {
    /// Returns whether such a handle is open.
    pub fn exist(self) -> bool {
        self.current > 0
    }

    /// Returns whether no handle could have read the file into the page cache between the earlier
    /// snapshot `then` and this one. If so, a direct write in that interval has left no stale pages
    /// to invalidate.
    pub fn none_since(self, then: Readers) -> bool {
        then.current == 0 && self.total == then.total
    }
}

impl Files {
    fn add(&mut self, handle: u64, mut file: File, size: u64) {
        let inode = self.by_object.entry(file.gfid).or_default();
        if inode.files.is_empty() {
            inode.eof_zeros.record_eof(size);
        }
        file.eof_zeros = inode.eof_zeros.clone();
        file.range_changes = inode.range_changes.clone();
        let file = Arc::new(file);
        inode.readers_total += u64::from(file.pages != PageCacheMode::Direct);
        inode.files.push(file.clone());
        self.by_handle.insert(handle, file);
    }

    fn remove(&mut self, handle: u64) -> Option<Arc<File>> {
        let file = self.by_handle.remove(&handle)?;
        if let Entry::Occupied(mut inode) = self.by_object.entry(file.gfid) {
            let files = &mut inode.get_mut().files;
            if let Some(at) = files.iter().position(|one| Arc::ptr_eq(one, &file)) {
                files.swap_remove(at);
            }
            if files.is_empty() {
                inode.remove();
            }
        }
        Some(file)
    }
}

impl Handles {
    /// Registers an open file and returns its handle number. `size` is the file's current size. It
    /// is recorded so that writeback can tell file data from the zeros with which the kernel pads
    /// the last cached page.
    pub fn add_file(&self, file: File, size: u64) -> u64 {
        let handle = self.next();
        let mut files = self.files.write();
        files.add(handle, file, size);
        handle
    }

    /// Returns the open file for `handle`, or fails with EBADF.
    pub fn file(&self, handle: u64) -> FsResult<Arc<File>> {
        let files = self.files.read();
        let file = files.by_handle.get(&handle);
        file.cloned().ok_or(FsError::BadHandle)
    }

    /// Removes a file handle from the table and returns its state, if it existed.
    pub fn remove_file(&self, handle: u64) -> Option<Arc<File>> {
        self.files.write().remove(handle)
    }

    /// Returns all open handles of the file `gfid`.
    pub fn files_of(&self, gfid: Gfid) -> Vec<Arc<File>> {
        let files = self.files.read();
        let inode = files.by_object.get(&gfid);
        inode.map_or_else(Vec::new, |it| it.files.clone())
    }

    /// Discards the data that the opens of `gfid` have prefetched.
    pub fn discard_prefetched(&self, gfid: Gfid) {
        for file in self.files_of(gfid) {
            *file.prefetched.lock() = None;
        }
    }

    /// Returns whether the file `gfid` is open on this mount.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        let files = self.files.read();
        files.by_object.contains_key(&gfid)
    }

    /// Returns whether the file `gfid` is open for execution on this mount.
    pub fn is_executed(&self, gfid: Gfid) -> bool {
        let files = self.files.read();
        let inode = files.by_object.get(&gfid);
        inode.is_some_and(|it| {
            let mut files = it.files.iter();
            files.any(|file| file.purpose == OpenPurpose::Execution)
        })
    }

    /// Returns a snapshot of the number of handles that can read the file `gfid` through the page
    /// cache. A write that bypasses the page cache takes a snapshot before and after writing, to
    /// detect concurrent readers that may have cached the old data.
    pub fn readers(&self, gfid: Gfid) -> Readers {
        let files = self.files.read();
        let Some(inode) = files.by_object.get(&gfid) else {
            return Readers::default();
        };
        let reads = |file: &&Arc<File>| file.pages != PageCacheMode::Direct;
        Readers {
            current: inode.files.iter().filter(reads).count(),
            total: inode.readers_total,
        }
    }

    /// Records that the file `gfid` was truncated or extended to `size`. The kernel pads the last
    /// cached page with zeros from there, and writeback must not store that padding. Does nothing
    /// unless the file is open.
    pub fn record_truncate(&self, gfid: Gfid, size: u64) {
        let files = self.files.read();
        if let Some(inode) = files.by_object.get(&gfid) {
            inode.eof_zeros.record_eof(size);
        }
    }

    /// Records that `thread` is given the size of the file `gfid`. Does nothing unless the file is open.
    pub fn record_size_query(&self, gfid: Gfid, thread: u32) {
        if let Some(inode) = self.files.read().by_object.get(&gfid) {
            inode.eof_zeros.last_page.record_size_query(thread);
        }
    }

    /// Makes the next fsync of every open handle of the file or directory `gfid` fail.
    pub fn report_loss(&self, gfid: Gfid) {
        for file in self.files_of(gfid) {
            file.loss_tracker.lock().unreported = true;
        }
        let dirs = self.dirs.read();
        for dir in dirs.values().filter(|dir| dir.gfid == gfid) {
            dir.loss_tracker.lock().unreported = true;
        }
    }

    /// Registers an open directory and returns its handle number.
    pub fn add_dir(&self, dir: Dir) -> u64 {
        let handle = self.next();
        let mut dirs = self.dirs.write();
        dirs.insert(handle, Arc::new(dir));
        handle
    }

    /// Returns the open directory for `handle`, or fails with EBADF.
    pub fn dir(&self, handle: u64) -> FsResult<Arc<Dir>> {
        let dirs = self.dirs.read();
        dirs.get(&handle).cloned().ok_or(FsError::BadHandle)
    }

    /// Removes a directory handle from the table.
    pub fn remove_dir(&self, handle: u64) {
        self.dirs.write().remove(&handle);
    }

    fn next(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_loss_is_reported_once_even_after_a_migration() {
        let losses = |set, count| LossCount {
            set: SetIndex(set),
            count,
            last: None,
        };
        let tracker = DataLossTracker::new(losses(0, 3));
        assert_eq!(tracker.check(losses(0, 3)), Ok(()));
        assert_eq!(tracker.check(losses(0, 4)), Err(FsError::Io));
        assert_eq!(tracker.check(losses(0, 4)), Ok(()));
        // The new replica set has had losses before the migration.
        tracker.record_migration(losses(0, 4), losses(1, 9));
        assert_eq!(
            tracker.check(losses(0, 5)),
            Ok(()),
            "a count of the old set is ignored"
        );
        assert_eq!(tracker.check(losses(1, 9)), Ok(()));
        assert_eq!(tracker.check(losses(1, 10)), Err(FsError::Io));
        tracker.record_migration(losses(1, 11), losses(0, 4));
        assert_eq!(tracker.check(losses(0, 4)), Err(FsError::Io));
        assert_eq!(tracker.check(losses(0, 4)), Ok(()));
    }

    #[test]
    fn handles_are_indexed_by_gfid() {
        let handles = Handles::default();
        let other = Gfid::from_bytes([7; 16]);
        let add = |gfid| {
            handles.add_file(
                File::new(gfid, PageCacheMode::Discard, None, LossCount::default()),
                0,
            )
        };
        let (first, second, of_other) = (add(Gfid::ROOT), add(Gfid::ROOT), add(other));
        let first_file = handles.file(first).unwrap();
        assert_eq!(handles.files_of(Gfid::ROOT).len(), 2);
        assert!(Arc::ptr_eq(
            &handles.remove_file(first).unwrap(),
            &first_file
        ));
        assert!(handles.remove_file(first).is_none());
        let left = handles.files_of(Gfid::ROOT);
        assert!(left.len() == 1 && Arc::ptr_eq(&left[0], &handles.file(second).unwrap()));
        handles.remove_file(second);
        assert!(handles.files_of(Gfid::ROOT).is_empty());
        assert_eq!(handles.files_of(other).len(), 1);
        handles.remove_file(of_other);
        let files = handles.files.read();
        assert!(files.by_handle.is_empty() && files.by_object.is_empty());
    }

    #[test]
    fn prefetched_data_is_served_only_while_current() {
        let head = |whole| PrefetchedData {
            bytes: Bytes::from_static(b"0123456789"),
            is_entire_file: whole,
            data_counter: 5,
            sent_at: Instant::now(),
        };
        let second = Duration::from_secs(1);
        let file = |whole| {
            File::new(
                Gfid::ROOT,
                PageCacheMode::Discard,
                Some(head(whole)),
                LossCount::default(),
            )
        };
        assert_eq!(
            &file(true).prefetched(4, 100, 5, second).unwrap()[..],
            b"456789"
        );
        assert_eq!(file(true).prefetched(20, 5, 5, second).unwrap().len(), 0);
        assert_eq!(file(false).prefetched(4, 100, 5, second), None);
        assert_eq!(&file(false).prefetched(4, 2, 5, second).unwrap()[..], b"45");
        assert_eq!(file(true).prefetched(0, 10, 6, second), None);
        assert_eq!(file(true).prefetched(0, 10, 5, Duration::ZERO), None);
    }
}
