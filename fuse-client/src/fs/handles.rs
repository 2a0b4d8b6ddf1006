//! Open files and directories of this mount.
//!
//! A lock is lost when this client was put out for its silence, or when every copy was started anew at once.
//! The client learns it from the answer to its next request or keep-alive. From then on:
//! - Every request through a handle that held such a lock answers EIO until the handle is closed, also
//!   ftruncate, fallocate and copies.
//! - A request that was under way is not sent again in the next session (`fence.rs`). A grant that comes
//!   in late is lost too.
//! - The process that took the lock cannot change any other file or name until it closes the handle (`fence.rs`).
//! - The kernel is told to drop the pages that it has of the file. A mapping gets SIGBUS.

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

/// An open file.
#[derive(Debug)]
pub struct File {
    /// What is open.
    pub gfid: Gfid,
    /// Set when a fence has taken a lock that was held through this handle: from then on every
    /// use answers EIO, because what the lock protected may have changed.
    pub locks_lost: Arc<AtomicBool>,
    /// How its reads use the kernel's page cache; with O_DIRECT they do not.
    pub pages: PageUse,
    /// What the kernel opened it for.
    pub purpose: Purpose,
    /// Whether the kernel may take something back.
    pub failed_write: FailedWrite,
    /// What the kernel's pages of the file lack.
    pub blanks: Arc<Blanks>,
    /// What a brick is changing by itself.
    pub range_changes: Arc<RangeChanges>,
    /// Bytes that came with the open.
    head: Mutex<Option<Head>>,
    /// What it was told of.
    pub durable: Durable,
}

/// What a file is open for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// A program reads or writes it.
    Use,
    /// The same, and it may store to a mapping: of that nobody hears before the kernel writes the pages.
    Stores,
    /// It is being executed: the kernel keeps it open until the last process of it has ended.
    Execution,
}

impl Purpose {
    /// The kernel's flag of an open for execve(2).
    const FMODE_EXEC: i32 = 0x20;

    /// The purpose of an open with these flags.
    pub fn of(flags: i32) -> Self {
        match (flags & Self::FMODE_EXEC, flags & libc::O_ACCMODE) {
            (0, libc::O_RDWR) => Purpose::Stores,
            (0, _) => Purpose::Use,
            _ => Purpose::Execution,
        }
    }
}

/// How many losses of what was not synced a handle knows of: one that came to pass since it was
/// opened is told to it once, by its next fsync.
#[derive(Debug)]
pub struct Durable(Mutex<Known>);

#[derive(Debug)]
struct Known {
    losses: Losses,
    /// There was another one before the file moved to another set.
    owed: bool,
}

impl Durable {
    /// Of a handle that is opened after so many losses.
    pub fn new(losses: Losses) -> Self {
        let owed = false;
        Durable(Mutex::new(Known { losses, owed }))
    }

    /// # Errors
    /// [`FsError::Io`] when there were more since.
    pub fn tell(&self, losses: Losses) -> FsResult<()> {
        let mut known = self.lock();
        // The file may have moved since its set was asked.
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

    /// The file moves from one set to another, which has all of it durably.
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

/// The first bytes of a file as they were when it was opened.
#[derive(Clone, Debug)]
pub struct Head {
    /// From offset 0.
    pub bytes: Bytes,
    /// Whether they are the whole file.
    pub whole: bool,
    /// Their data counter.
    pub data_counter: u64,
    /// When they were asked for.
    pub sent_at: Instant,
}

impl File {
    /// A handle of its own.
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

    /// Whether the handle may be used.
    ///
    /// # Errors
    /// [`FsError::Io`] when a lock held through it was lost.
    pub fn usable(&self) -> FsResult<()> {
        if self.locks_lost.load(Ordering::Acquire) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// The bytes at `offset` if they came with the open and the file is still the same; `None` =
    /// ask the brick.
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
            // The kernel has them all now.
            *slot = None;
        }
        Some(bytes)
    }

    /// What came with the open is not to be used any more.
    pub fn drop_head(&self) {
        *self.head.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// An open directory.
#[derive(Debug)]
pub struct Dir {
    /// What is open.
    pub gfid: Gfid,
    /// Its node.
    pub node: NodeId,
    /// What it was told of.
    pub durable: Durable,
    /// Where its reader is.
    pub listing: Mutex<Listing>,
}

/// All open handles by number. Numbers are never used again.
#[derive(Debug, Default)]
pub struct Handles {
    last: AtomicU64,
    files: RwLock<Files>,
    dirs: RwLock<HashMap<u64, Arc<Dir>>>,
}

/// Each open file twice: a page that the kernel writes back asks for all handles of its object, and
/// is not to look through those of all others.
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
    /// How many were opened through which the kernel may read pages.
    readers_so_far: u64,
}

/// Who reads an object through the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Readers {
    now: usize,
    so_far: u64,
}

impl Readers {
    /// Whether there were none from then until now.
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
    /// Gives a file a handle. It has `size` bytes, as have the pages that the kernel keeps of it.
    pub fn add_file(&self, file: File, size: u64) -> u64 {
        let handle = self.next();
        let mut files = self.files.write().unwrap_or_else(PoisonError::into_inner);
        files.add(handle, file, size);
        handle
    }

    /// The file of a handle.
    pub fn file(&self, handle: u64) -> FsResult<Arc<File>> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let file = files.by_handle.get(&handle);
        file.cloned().ok_or(FsError::BadHandle)
    }

    /// Ends a file's handle.
    pub fn remove_file(&self, handle: u64) -> Option<Arc<File>> {
        self.files
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(handle)
    }

    /// All handles of an object.
    pub fn of(&self, gfid: Gfid) -> Vec<Arc<File>> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let of_object = files.by_object.get(&gfid);
        of_object.map_or_else(Vec::new, |it| it.files.clone())
    }

    /// Whether an object is open in this mount.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        files.by_object.contains_key(&gfid)
    }

    /// Whether this mount's kernel executes an object.
    pub fn is_executed(&self, gfid: Gfid) -> bool {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let of_object = files.by_object.get(&gfid);
        of_object.is_some_and(|it| {
            let mut files = it.files.iter();
            files.any(|file| file.purpose == Purpose::Execution)
        })
    }

    /// Who reads an object through the page cache.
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

    /// The kernel cuts an object's pages, or lengthens the last with zeros.
    pub fn ends_at(&self, gfid: Gfid, size: u64) {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_object) = files.by_object.get(&gfid) {
            of_object.blanks.ends_at(size);
        }
    }

    /// The kernel is being told an object's size for a thread.
    pub fn told_size(&self, gfid: Gfid, size: u64, thread: u32) {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_object) = files.by_object.get(&gfid) {
            of_object.blanks.told(size, thread);
        }
    }

    /// Gives a directory a handle.
    pub fn add_dir(&self, dir: Dir) -> u64 {
        let handle = self.next();
        let mut dirs = self.dirs.write().unwrap_or_else(PoisonError::into_inner);
        dirs.insert(handle, Arc::new(dir));
        handle
    }

    /// The directory of a handle.
    pub fn dir(&self, handle: u64) -> FsResult<Arc<Dir>> {
        let dirs = self.dirs.read().unwrap_or_else(PoisonError::into_inner);
        dirs.get(&handle).cloned().ok_or(FsError::BadHandle)
    }

    /// Ends a directory's handle.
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
        // The other set has lost something before.
        durable.moves(losses(0, 4), losses(1, 9));
        assert_eq!(durable.tell(losses(0, 5)), Ok(()), "asked before it moved");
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
