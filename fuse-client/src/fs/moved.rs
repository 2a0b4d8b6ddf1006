//! Invalidates the stale dentries of directories that another mount has moved.
//!
//! The kernel keeps one dentry per directory. A lookup that finds the directory under another name
//! moves that dentry, except during a cross-directory rename. That lookup fails with ESTALE, and so
//! does the kernel's retry: `mv new d2/x` would fail as long as `d1/x` is cached. Between its two
//! attempts the kernel looks up the parent directories again, and the old dentry is invalidated
//! then. If a lookup did move the dentry, nothing is left to invalidate.
//!
//! While any cross-directory rename is in progress on this host, no lookup moves a dentry. So the
//! old dentry is also invalidated when the same directory is looked up again.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use super::Fs;
use super::notes::{Note, Then};
use crate::cache::NodeId;

/// Time within which the kernel's retry is expected. It follows immediately.
const RETRY_WITHIN: Duration = Duration::from_millis(500);
/// Maximum wait for a dentry invalidation. If it takes longer, the waiting caller itself is
/// changing that entry.
const DROPPED_WITHIN: Duration = Duration::from_millis(10);
/// Maximum number of tracked threads. For further threads, the kernel's retry may fail.
const THREADS_MAX: usize = 256;
/// Maximum number of directories with a possibly stale dentry. At the limit all records are
/// cleared.
const DISPLACED_MAX: usize = 65_536;

/// The location of a directory: its parent and its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// The parent directory.
    pub parent: NodeId,
    /// The name in the parent directory.
    pub name: Box<[u8]>,
}

/// The location under which the kernel caches each directory, and the threads that have found a
/// directory moved.
#[derive(Debug, Default)]
pub struct Places {
    known: Mutex<HashMap<NodeId, Place>>,
    threads: Mutex<HashMap<u32, (Place, Instant)>>,
    count: AtomicUsize,
    /// Moved directories, each with the old location that the kernel may still cache.
    displaced: Mutex<HashMap<NodeId, Place>>,
}

impl Places {
    /// Records that the directory `dir` is returned to the kernel as `name` in `parent`. Returns
    /// its previous location if that was in a different parent.
    pub fn seen(&self, dir: NodeId, parent: NodeId, name: &[u8]) -> Option<Place> {
        let place = Place {
            parent,
            name: name.into(),
        };
        let known = lock(&self.known).insert(dir, place);
        known.filter(|known| known.parent != parent)
    }

    /// Updates the recorded location of `node` after a rename by this mount. Does nothing unless
    /// `node` is a tracked directory.
    pub fn renamed(&self, node: NodeId, parent: NodeId, name: &[u8]) {
        if let Some(place) = lock(&self.known).get_mut(&node) {
            *place = Place {
                parent,
                name: name.into(),
            };
        }
    }

    /// Returns the parent and name under which the kernel caches a directory; `None` for the root.
    pub fn of(&self, dir: NodeId) -> Option<Place> {
        lock(&self.known).get(&dir).cloned()
    }

    /// Removes the location records of a directory that the kernel has forgotten.
    pub fn forget(&self, node: NodeId) {
        lock(&self.known).remove(&node);
        lock(&self.displaced).remove(&node);
    }

    /// Records that the kernel may still cache the moved directory `dir` at its `old` location.
    pub fn is_displaced(&self, dir: NodeId, old: Place) {
        let mut displaced = lock(&self.displaced);
        if displaced.len() >= DISPLACED_MAX {
            displaced.clear();
        }
        displaced.insert(dir, old);
    }

    /// Removes and returns the old location at which the kernel may still cache the moved directory
    /// `dir`.
    pub fn take_displaced(&self, dir: NodeId) -> Option<Place> {
        lock(&self.displaced).remove(&dir)
    }

    /// Records that `thread` has just looked up a moved directory, so that its next lookup
    /// invalidates the dentry at the `old` location.
    pub fn found_elsewhere(&self, thread: u32, old: Place) {
        let mut threads = lock(&self.threads);
        threads.retain(|_, (_, at)| at.elapsed() < RETRY_WITHIN);
        if threads.len() < THREADS_MAX {
            threads.insert(thread, (old, Instant::now()));
        }
        self.count.store(threads.len(), Ordering::Relaxed);
    }

    /// Removes and returns the old location of the moved directory that the previous lookup of
    /// `thread` found, if that lookup was recent.
    pub fn take(&self, thread: u32) -> Option<Place> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut threads = lock(&self.threads);
        let (old, at) = threads.remove(&thread)?;
        self.count.store(threads.len(), Ordering::Relaxed);
        (at.elapsed() < RETRY_WITHIN).then_some(old)
    }
}

impl Fs {
    /// Invalidates the stale dentry of a moved directory that the previous lookup of `thread`
    /// found, if any. Called before each lookup.
    pub(super) fn drop_old_place(&self, thread: u32) {
        if let Some(old) = self.places.take(thread) {
            self.drop_place(old);
        }
    }

    /// Invalidates a directory's dentry in the kernel, and waits up to 10 ms for completion.
    pub(super) fn drop_place(&self, Place { parent, name }: Place) {
        let (done, dropped) = mpsc::channel();
        let then: Then = Box::new(move || {
            // The waiter may have timed out.
            let _ = done.send(());
        });
        let then = Some(then);
        self.notes.push(Note::DropName { parent, name, then });
        // If this lookup holds a kernel lock that the invalidation needs, continue without it.
        let _ = dropped.recv_timeout(DROPPED_WITHIN);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_found_elsewhere_is_told_to_the_thread_once() {
        let places = Places::default();
        let [dir, here, there] = [7, 8, 9].map(NodeId);
        assert_eq!(places.seen(dir, here, b"x"), None);
        assert_eq!(places.seen(dir, here, b"y"), None, "same parent directory");
        let old = places.seen(dir, there, b"x").expect("the directory has moved");
        assert_eq!((old.parent, &old.name[..]), (here, &b"y"[..]));
        places.found_elsewhere(1, old.clone());
        assert_eq!(places.take(2), None);
        assert_eq!(places.take(1), Some(old));
        assert_eq!(places.take(1), None);
        places.renamed(dir, here, b"z");
        assert_eq!(places.seen(dir, here, b"z"), None, "moved by this mount");
        places.forget(dir);
        assert_eq!(places.seen(dir, there, b"x"), None);
    }

    #[test]
    fn the_old_name_of_a_displaced_directory_is_told_once() {
        let places = Places::default();
        let place = Place {
            parent: NodeId::ROOT,
            name: (*b"x").into(),
        };
        places.is_displaced(NodeId(7), place.clone());
        assert_eq!(places.take_displaced(NodeId(7)), Some(place.clone()));
        assert_eq!(places.take_displaced(NodeId(7)), None);
        for dir in 0..=DISPLACED_MAX as u64 {
            places.is_displaced(NodeId(dir), place.clone());
        }
        assert_eq!(lock(&places.displaced).len(), 1);
    }

    #[test]
    fn threads_are_bounded() {
        let places = Places::default();
        let place = Place {
            parent: NodeId::ROOT,
            name: (*b"x").into(),
        };
        for thread in 0..10 * THREADS_MAX as u32 {
            places.found_elsewhere(thread, place.clone());
        }
        assert!(lock(&places.threads).len() <= THREADS_MAX);
    }
}
