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
//!   the handle (`lock_fence.rs`). Its dirty pages in other files are discarded (`lost_mappings.rs`).
//! - The file's cached pages are invalidated. Access to a mapping raises SIGBUS.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::session::{LocalOpen, LossCount};
use mortar_common::{FsError, Gfid};
use mortar_sys::{HashMap, Mutex, RwLock};

use super::handle_record::HandleRecord;
use crate::cache::NodeId;
use crate::fs::InFlight;
use crate::fs::metadata::dir::DirCursor;
use crate::fs::page_cache::eof_zero_ranges::EofZeroRanges;
use crate::fs::page_cache::failed_direct_write::FailedWrite;
use crate::fs::page_cache::range_changes::RangeChanges;
use crate::fs::{FsResult, PageCacheMode};
use mortar_client::records::{Kept, Store};
use mortar_client::session::open_state::LostLocks;
use mortar_proto::data::ServiceLockRef;
use mortar_proto::mount;

/// The state of an open file handle.
#[derive(Debug)]
pub struct File {
    /// The number by which the kernel names this open file.
    handle: u64,
    /// The gfid of the open file.
    pub gfid: Gfid,
    /// Set when session fencing has revoked a lock held through this handle. Every later use fails
    /// with EIO, because the data that the lock protected may have changed.
    pub locks_lost: Arc<LostLocks>,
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
    /// See [`mortar_client::router::Router::open_era`].
    pub open_era: u32,
    /// The quota of the file at the open.
    pub project: mortar_common::ProjectId,
    /// The process that has opened the file; if it is read-only, the thread.
    /// The records of a mount that release 0.4.0 has made may lack it.
    pub opener: Option<u32>,
    /// The service locks of that process, if the file is writable. Every change through the handle needs them.
    pub service_locks: Vec<ServiceLockRef>,
    /// The number of invalidations in progress that must discard the file's dirty pages.
    pub discards: AtomicU32,
    /// Set if the file was opened without a request.
    pub local_open: OnceLock<LocalOpen>,
    /// The start of the file, prefetched by the open.
    prefetched: Mutex<Option<PrefetchedData>>,
    /// Its identity, and the losses that it has yet to report.
    pub record: HandleRecord,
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
    /// Creates the state of a file handle. `head` is the start of the file, if the open prefetched it.
    #[inline]
    pub fn new(mut record: HandleRecord, head: Option<PrefetchedData>) -> Arc<Self> {
        let stored = record.unshared();
        let flags = stored.flags();
        Arc::new(File {
            handle: stored.number,
            gfid: stored.object.unwrap_or_default(),
            locks_lost: Arc::default(),
            open_era: stored.open_era,
            project: mortar_common::ProjectId(stored.project),
            opener: stored.opener,
            service_locks: stored.service_locks.clone(),
            discards: AtomicU32::new(0),
            pages: match flags & libc::O_DIRECT {
                0 => PageCacheMode::Keep,
                _ => PageCacheMode::Direct,
            },
            purpose: OpenPurpose::from_flags(flags),
            failed_write: FailedWrite::default(),
            eof_zeros: Arc::default(),
            range_changes: Arc::default(),
            prefetched: Mutex::new(head),
            local_open: OnceLock::new(),
            is_writable: flags & libc::O_ACCMODE != libc::O_RDONLY,
            record,
        })
    }

    /// Checks that no lock held through this handle has been lost.
    ///
    /// # Errors
    /// [`FsError::Io`] if a lock was lost.
    pub fn check_locks(&self) -> FsResult<()> {
        if self.locks_lost.is_set() {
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
        match self.record.write_errno() {
            0 => Ok(()),
            errno => Err(FsError::from_errno(errno)),
        }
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
    /// Its identity, and the losses that it has yet to report.
    pub record: HandleRecord,
    /// The current read position and page.
    pub cursor: Mutex<DirCursor>,
}

/// The table of open handles. Handle numbers are never reused.
#[derive(Debug, Default)]
pub struct Handles {
    store: Store,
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

#[derive(Debug)]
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
    /// Returns whether any handle that can read the file through the page cache was open when this
    /// snapshot was taken.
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
    /// Adds the open file `shared` to the table under the number `handle`, and returns it. No other
    /// thread may have a reference to it yet. `size` is the file's current size.
    fn add(&mut self, handle: u64, mut shared: Arc<File>, size: u64) -> Arc<File> {
        let file = Arc::get_mut(&mut shared).expect("the handle is new");
        let inode = self.by_object.entry(file.gfid).or_insert_with(|| {
            // The first handle lends its own, unused state.
            match Arc::get_mut(&mut file.eof_zeros) {
                Some(zeros) => zeros.record_first_eof(size),
                None => file.eof_zeros.record_eof(size),
            }
            InodeHandles {
                files: Vec::new(),
                eof_zeros: file.eof_zeros.clone(),
                range_changes: file.range_changes.clone(),
                readers_total: 0,
            }
        });
        file.eof_zeros = inode.eof_zeros.clone();
        file.range_changes = inode.range_changes.clone();
        let file = shared;
        inode.readers_total += u64::from(file.pages != PageCacheMode::Direct);
        inode.files.push(file.clone());
        self.by_handle.insert(handle, file.clone());
        file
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
    /// Creates the table of open file and directory handles. It is saved in the shared memory
    /// `store`, so that it survives a crash of the client process.
    pub fn new(store: Store) -> Self {
        Handles {
            store,
            ..Handles::default()
        }
    }

    /// Allocates a handle number for `object`, and returns the handle's state, which is saved for a
    /// client restart. `flags` are the open(2) flags, or `None` for a directory. `losses` counts
    /// the events so far in which the replica set may have lost unsynced data; fsync reports only
    /// later ones.
    pub fn new_record(&self, object: Gfid, flags: Option<i32>, losses: LossCount) -> HandleRecord {
        self.record_with(object, flags, losses, mount::Handle::default())
    }

    /// Allocates a handle number for `object` and returns the handle's saved state, like
    /// [`Handles::new_record`]. The fields that the other arguments do not set are taken from
    /// `rest`.
    pub fn record_with(
        &self,
        object: Gfid,
        flags: Option<i32>,
        losses: LossCount,
        rest: mount::Handle,
    ) -> HandleRecord {
        // The kernel's ids stay unique across client processes.
        let number = InFlight::current().map_or_else(
            || self.last.fetch_add(1, Ordering::Relaxed) + 1,
            |it| it.journal.fuse_request(),
        );
        HandleRecord::new(self.store.keep(mount::Handle {
            number,
            object: Some(object),
            flags,
            loss_set: losses.set.0,
            losses_seen: losses.count,
            ..rest
        }))
    }

    /// Restores the handle `kept` of the inode `node`, which the previous client process had open.
    /// Returns the open file, or `None` if the handle is that of a directory.
    pub fn inherit(&self, kept: Kept<mount::Handle>, node: NodeId) -> Option<Arc<File>> {
        let (handle, record) = (mount::Handle::clone(&kept), HandleRecord::new(kept));
        if handle.flags.is_none() {
            self.add_dir(record, node, DirCursor::default());
            return None;
        }
        let file = self
            .files
            .write()
            .add(handle.number, File::new(record, None), 0);
        file.eof_zeros.direct_mapping.record_fault(0);
        if handle.flags() & libc::O_APPEND != 0 {
            file.eof_zeros.last_page.mark_appended();
        }
        if handle
            .failed_direct_write_ms
            .is_some_and(crate::fs::page_cache::failed_direct_write::may_await_rollback)
        {
            file.failed_write.record_failure(0);
        }
        Some(file)
    }

    /// Registers an open file and returns its handle number. `size` is the file's current size. It
    /// is recorded so that writeback can tell file data from the zeros with which the kernel pads
    /// the last cached page.
    #[inline]
    pub fn add_file(&self, file: Arc<File>, size: u64) -> u64 {
        let handle = file.handle;
        let file = self.files.write().add(handle, file, size);
        if file.purpose == OpenPurpose::ReadWrite {
            file.eof_zeros.keep_in(self.store, file.gfid);
        }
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

    /// Returns all open file handles.
    pub fn all_files(&self) -> Vec<Arc<File>> {
        self.files.read().by_handle.values().cloned().collect()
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
            file.record.record_loss();
        }
        let dirs = self.dirs.read();
        for dir in dirs.values().filter(|dir| dir.gfid == gfid) {
            dir.record.record_loss();
        }
    }

    /// Registers an open directory and returns its handle number.
    pub fn add_dir(&self, record: HandleRecord, node: NodeId, cursor: DirCursor) -> u64 {
        let mount::Handle { number, object, .. } = record.get();
        self.dirs.write().insert(
            number,
            Arc::new(Dir {
                gfid: object.unwrap_or_default(),
                node,
                record,
                cursor: cursor.into(),
            }),
        );
        number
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_are_indexed_by_gfid() {
        let handles = Handles::default();
        let other = Gfid::from_bytes([7; 16]);
        let add = |gfid| {
            handles.add_file(
                File::new(
                    handles.new_record(gfid, Some(0), LossCount::default()),
                    None,
                ),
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
                Handles::default().new_record(Gfid::ROOT, Some(0), LossCount::default()),
                Some(head(whole)),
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
