//! The open file and directory handles of this mount.
//!
//! A lock is lost when this client is evicted for being unresponsive, or when all replicas restart
//! at once. The client learns of the loss from the reply to its next request or keepalive. From
//! then on:
//! - Every request through a handle that held such a lock fails with EIO until the handle is
//!   closed, including ftruncate, fallocate and copies.
//! - A request that was in flight is not retried in the next session (`fence.rs`). A grant that
//!   arrives late is lost too.
//! - The process that took the lock cannot change any other file or directory entry until it closes
//!   the handle (`fence.rs`).
//! - The file's cached pages are invalidated. Access to a mapping raises SIGBUS.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::{FsError, Gfid};

use super::blanks::Blanks;
use super::dir::Listing;
use super::failed_write::FailedWrite;
use super::range_changes::RangeChanges;
use super::{FsResult, PageUse};
use crate::cache::NodeId;
use mortar_client::session::Losses;

/// The state of an open file handle.
#[derive(Debug)]
pub struct File {
    /// The gfid of the open file.
    pub gfid: Gfid,
    /// Set when session fencing has revoked a lock held through this handle. Every later use fails
    /// with EIO, because the data that the lock protected may have changed.
    pub locks_lost: Arc<AtomicBool>,
    /// How reads through this handle use the page cache. With O_DIRECT they bypass it.
    pub pages: PageUse,
    /// The kind of access for which the file was opened.
    pub purpose: Purpose,
    /// The last failed direct write, which the kernel may try to roll back.
    pub failed_write: FailedWrite,
    /// The EOF padding in the file's cached pages; shared by all handles of the file.
    pub blanks: Arc<Blanks>,
    /// The ranges that the bricks are changing server-side; shared by all handles of the file.
    pub range_changes: Arc<RangeChanges>,
    /// The start of the file, prefetched by the open.
    head: Mutex<Option<Head>>,
    /// Tracks which losses of unsynced data have been reported to this handle.
    pub durable: Durable,
}

/// The kind of access for which a file is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Read-only or write-only access by an application.
    Use,
    /// Read-write access. The application may dirty a shared mapping, which the client sees only at
    /// writeback.
    Stores,
    /// Execution. The kernel keeps the file open until the last process that runs it has exited.
    Execution,
}

impl Purpose {
    /// The kernel's open flag for execve(2).
    const FMODE_EXEC: i32 = 0x20;

    /// Classifies an open by its open(2) `flags`.
    pub fn of(flags: i32) -> Self {
        match (flags & Self::FMODE_EXEC, flags & libc::O_ACCMODE) {
            (0, libc::O_RDWR) => Purpose::Stores,
            (0, _) => Purpose::Use,
            _ => Purpose::Execution,
        }
    }
}

/// Tracks possible losses of unsynced data for one handle. A loss since the open is reported once,
/// by the handle's next fsync.
#[derive(Debug)]
pub struct Durable(Mutex<Known>);

#[derive(Debug)]
struct Known {
    losses: Losses,
    /// An unreported loss occurred before the file migrated to another replica set.
    owed: bool,
}

impl Durable {
    /// Creates the tracker for a newly opened handle. `losses` is the replica set's current count
    /// of possible losses of unsynced data, which are not reported.
    pub fn new(losses: Losses) -> Self {
        let owed = false;
        Durable(Mutex::new(Known { losses, owed }))
    }

    /// Compares the replica set's current count of possible losses of unsynced data with the count
    /// that this handle has seen, and reports new losses once.
    ///
    /// # Errors
    /// [`FsError::Io`] if there was a loss since the open or the previous check.
    pub fn tell(&self, losses: Losses) -> FsResult<()> {
        let mut known = self.lock();
        // The file may have migrated since `losses` was read.
        let is_here = known.losses.set == losses.set;
        let is_more = is_here && known.losses.count < losses.count;
        if is_more {
            known.losses = losses;
        }
        match std::mem::take(&mut known.owed) || is_more {
            true => Err(FsError::Io),
            false => Ok(()),
        }
    }

    /// Switches to the data loss counter of the file's new replica set after a migration, which
    /// made all of the file durable there. An unreported loss in the old set is kept for the next
    /// fsync.
    pub fn moves(&self, from: Losses, to: Losses) {
        let mut known = self.lock();
        if known.losses.set == from.set && from.set != to.set {
            known.owed |= known.losses.count < from.count;
            known.losses = to;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The start of a file, prefetched when it was opened.
#[derive(Clone, Debug)]
pub struct Head {
    /// The data, starting at offset 0.
    pub bytes: Bytes,
    /// Whether `bytes` is the entire file.
    pub whole: bool,
    /// The content version of the data.
    pub data_counter: u64,
    /// When the data was requested.
    pub sent_at: Instant,
}

impl File {
    /// Creates the state of a file handle, with the data prefetched by the open, if any. `losses`
    /// is the replica set's current count of possible losses of unsynced data.
    pub fn new(gfid: Gfid, pages: PageUse, head: Option<Head>, losses: Losses) -> Self {
        File {
            gfid,
            locks_lost: Arc::default(),
            pages,
            purpose: Purpose::Use,
            failed_write: FailedWrite::default(),
            blanks: Arc::default(),
            range_changes: Arc::default(),
            head: Mutex::new(head),
            durable: Durable::new(losses),
        }
    }

    /// Checks that no lock held through this handle has been lost.
    ///
    /// # Errors
    /// [`FsError::Io`] if a lock was lost.
    pub fn usable(&self) -> FsResult<()> {
        if self.locks_lost.load(Ordering::Acquire) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Serves a read from the data prefetched at open. Returns `None` if that data does not cover
    /// the range, is not at the content version `data_counter`, or has outlived its TTL.
    pub fn head(
        &self,
        offset: u64,
        len: u32,
        data_counter: u64,
        believed: Duration,
    ) -> Option<Bytes> {
        let mut slot = self.head.lock().unwrap_or_else(PoisonError::into_inner);
        let head = slot.as_ref()?;
        if head.data_counter != data_counter || head.sent_at.elapsed() > believed {
            *slot = None;
            return None;
        }
        let have = head.bytes.len() as u64;
        let end = offset.saturating_add(u64::from(len));
        if end > have && !head.whole {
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

    /// Discards the file data that was prefetched at open.
    pub fn drop_head(&self) {
        *self.head.lock().unwrap_or_else(PoisonError::into_inner) = None;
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
    pub durable: Durable,
    /// The current read position and page.
    pub listing: Mutex<Listing>,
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
    by_object: HashMap<Gfid, OfObject>,
}

#[derive(Debug, Default)]
struct OfObject {
    files: Vec<Arc<File>>,
    blanks: Arc<Blanks>,
    range_changes: Arc<RangeChanges>,
    /// Total number of opens so far that may read through the page cache.
    readers_so_far: u64,
}

/// A snapshot of the current and total number of a file's handles that read through the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Readers {
    now: usize,
    so_far: u64,
}

impl Readers {
    /// Returns whether the file had no handle that reads through the page cache at any time between
    /// the earlier snapshot `then` and this one.
    pub fn none_since(self, then: Readers) -> bool {
        then.now == 0 && self.so_far == then.so_far
    }
}

impl Files {
    fn add(&mut self, handle: u64, mut file: File, size: u64) {
        let of_object = self.by_object.entry(file.gfid).or_default();
        if of_object.files.is_empty() {
            of_object.blanks.ends_at(size);
        }
        file.blanks = of_object.blanks.clone();
        file.range_changes = of_object.range_changes.clone();
        let file = Arc::new(file);
        of_object.readers_so_far += u64::from(file.pages != PageUse::Direct);
        of_object.files.push(file.clone());
        self.by_handle.insert(handle, file);
    }

    fn remove(&mut self, handle: u64) -> Option<Arc<File>> {
        let file = self.by_handle.remove(&handle)?;
        if let Entry::Occupied(mut of_object) = self.by_object.entry(file.gfid) {
            let files = &mut of_object.get_mut().files;
            if let Some(at) = files.iter().position(|one| Arc::ptr_eq(one, &file)) {
                files.swap_remove(at);
            }
            if files.is_empty() {
                of_object.remove();
            }
        }
        Some(file)
    }
}

impl Handles {
    /// Registers an open file and returns its handle number. `size` is the file's current size,
    /// where the EOF padding of its cached pages starts.
    pub fn add_file(&self, file: File, size: u64) -> u64 {
        let handle = self.next();
        let mut files = self.files.write().unwrap_or_else(PoisonError::into_inner);
        files.add(handle, file, size);
        handle
    }

    /// Returns the open file for `handle`, or fails with EBADF.
    pub fn file(&self, handle: u64) -> FsResult<Arc<File>> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let file = files.by_handle.get(&handle);
        file.cloned().ok_or(FsError::BadHandle)
    }

    /// Removes a file handle from the table and returns its state, if it existed.
    pub fn remove_file(&self, handle: u64) -> Option<Arc<File>> {
        self.files
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(handle)
    }

    /// Returns all open handles of the file `gfid`.
    pub fn of(&self, gfid: Gfid) -> Vec<Arc<File>> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let of_object = files.by_object.get(&gfid);
        of_object.map_or_else(Vec::new, |it| it.files.clone())
    }

    /// Returns whether the file `gfid` is open on this mount.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        files.by_object.contains_key(&gfid)
    }

    /// Returns whether the file `gfid` is open for execution on this mount.
    pub fn is_executed(&self, gfid: Gfid) -> bool {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let of_object = files.by_object.get(&gfid);
        of_object.is_some_and(|it| {
            let mut files = it.files.iter();
            files.any(|file| file.purpose == Purpose::Execution)
        })
    }

    /// Returns the current and total number of handles that read the file `gfid` through the page
    /// cache.
    pub fn readers(&self, gfid: Gfid) -> Readers {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let Some(of_object) = files.by_object.get(&gfid) else {
            return Readers::default();
        };
        let reads = |file: &&Arc<File>| file.pages != PageUse::Direct;
        Readers {
            now: of_object.files.iter().filter(reads).count(),
            so_far: of_object.readers_so_far,
        }
    }

    /// Records that an open file was truncated or extended to `size`, after which the kernel pads
    /// its last cached page with zeros.
    pub fn ends_at(&self, gfid: Gfid, size: u64) {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_object) = files.by_object.get(&gfid) {
            of_object.blanks.ends_at(size);
        }
    }

    /// Records that the size of an open file is being reported to the kernel in a reply to
    /// `thread`. The kernel may then zero cached data beyond `size`.
    pub fn told_size(&self, gfid: Gfid, size: u64, thread: u32) {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_object) = files.by_object.get(&gfid) {
            of_object.blanks.told(size, thread);
        }
    }

    /// Registers an open directory and returns its handle number.
    pub fn add_dir(&self, dir: Dir) -> u64 {
        let handle = self.next();
        let mut dirs = self.dirs.write().unwrap_or_else(PoisonError::into_inner);
        dirs.insert(handle, Arc::new(dir));
        handle
    }

    /// Returns the open directory for `handle`, or fails with EBADF.
    pub fn dir(&self, handle: u64) -> FsResult<Arc<Dir>> {
        let dirs = self.dirs.read().unwrap_or_else(PoisonError::into_inner);
        dirs.get(&handle).cloned().ok_or(FsError::BadHandle)
    }

    /// Removes a directory handle from the table.
    pub fn remove_dir(&self, handle: u64) {
        self.dirs
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&handle);
    }

    fn next(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }
}

#[cfg(test)]
mod tests {
    use mortar_common::placement::SetIndex;

    use super::*;

    #[test]
    fn a_loss_is_told_once_also_when_the_file_has_moved_since() {
        let losses = |set, count| Losses {
            set: SetIndex(set),
            count,
        };
        let durable = Durable::new(losses(0, 3));
        assert_eq!(durable.tell(losses(0, 3)), Ok(()));
        assert_eq!(durable.tell(losses(0, 4)), Err(FsError::Io));
        assert_eq!(durable.tell(losses(0, 4)), Ok(()));
        // The new replica set has had losses before the migration.
        durable.moves(losses(0, 4), losses(1, 9));
        assert_eq!(durable.tell(losses(0, 5)), Ok(()), "a count of the old set is ignored");
        assert_eq!(durable.tell(losses(1, 9)), Ok(()));
        assert_eq!(durable.tell(losses(1, 10)), Err(FsError::Io));
        durable.moves(losses(1, 11), losses(0, 4));
        assert_eq!(durable.tell(losses(0, 4)), Err(FsError::Io));
        assert_eq!(durable.tell(losses(0, 4)), Ok(()));
    }

    #[test]
    fn an_object_has_the_handles_that_are_open() {
        let handles = Handles::default();
        let other = Gfid::from_bytes([7; 16]);
        let add =
            |gfid| handles.add_file(File::new(gfid, PageUse::Fresh, None, Losses::default()), 0);
        let (first, second, of_other) = (add(Gfid::ROOT), add(Gfid::ROOT), add(other));
        let first_file = handles.file(first).unwrap();
        assert_eq!(handles.of(Gfid::ROOT).len(), 2);
        assert!(Arc::ptr_eq(
            &handles.remove_file(first).unwrap(),
            &first_file
        ));
        assert!(handles.remove_file(first).is_none());
        let left = handles.of(Gfid::ROOT);
        assert!(left.len() == 1 && Arc::ptr_eq(&left[0], &handles.file(second).unwrap()));
        handles.remove_file(second);
        assert!(handles.of(Gfid::ROOT).is_empty());
        assert_eq!(handles.of(other).len(), 1);
        handles.remove_file(of_other);
        let files = handles.files.read().unwrap();
        assert!(files.by_handle.is_empty() && files.by_object.is_empty());
    }

    #[test]
    fn the_head_of_a_file_is_used_while_it_is_the_same() {
        let head = |whole| Head {
            bytes: Bytes::from_static(b"0123456789"),
            whole,
            data_counter: 5,
            sent_at: Instant::now(),
        };
        let second = Duration::from_secs(1);
        let file = |whole| {
            File::new(
                Gfid::ROOT,
                PageUse::Fresh,
                Some(head(whole)),
                Losses::default(),
            )
        };
        assert_eq!(&file(true).head(4, 100, 5, second).unwrap()[..], b"456789");
        assert_eq!(file(true).head(20, 5, 5, second).unwrap().len(), 0);
        assert_eq!(file(false).head(4, 100, 5, second), None);
        assert_eq!(&file(false).head(4, 2, 5, second).unwrap()[..], b"45");
        assert_eq!(file(true).head(0, 10, 6, second), None);
        assert_eq!(file(true).head(0, 10, 5, Duration::ZERO), None);
    }
}
