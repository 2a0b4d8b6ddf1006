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

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::invalidations::{Completion, Invalidation};
use crate::cache::NodeId;
use crate::fs::Fs;

/// Time within which the kernel's retry is expected. It follows immediately.
const RETRY_WINDOW: Duration = Duration::from_millis(500);
/// Maximum wait for a dentry invalidation. If it takes longer, the waiting caller itself is
/// changing that entry.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(10);
/// Maximum number of tracked threads. For further threads, the kernel's retry may fail.
const THREADS_MAX: usize = 256;
/// Maximum number of directories with a possibly stale dentry. At the limit all records are
/// cleared.
const STALE_MAX: usize = 65_536;

/// The location of a directory: its parent and its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirLocation {
    /// The parent directory.
    pub parent: NodeId,
    /// The name in the parent directory.
    pub name: Box<[u8]>,
}

/// The location under which the kernel caches each directory, and the threads that have found a
/// directory moved.
#[derive(Debug, Default)]
pub struct DirLocations {
    locations: Mutex<HashMap<NodeId, DirLocation>>,
    threads: Mutex<HashMap<u32, (DirLocation, Instant)>>,
    count: AtomicUsize,
    /// Moved directories, each with the old location that the kernel may still cache.
    stale: Mutex<HashMap<NodeId, DirLocation>>,
}

impl DirLocations {
    /// Records that a lookup found the directory `dir` as `name` in `parent`, to detect moves by
    /// other mounts. Returns the previously recorded location if it had a different parent; the
    /// kernel may still cache a stale dentry there.
    pub fn record_lookup(&self, dir: NodeId, parent: NodeId, name: &[u8]) -> Option<DirLocation> {
        let location = DirLocation {
            parent,
            name: name.into(),
        };
        let known = lock(&self.locations).insert(dir, location);
        known.filter(|known| known.parent != parent)
    }

    /// Updates the recorded location of `node` after a rename by this mount. Does nothing unless
    /// `node` is a tracked directory.
    pub fn record_rename(&self, node: NodeId, parent: NodeId, name: &[u8]) {
        if let Some(location) = lock(&self.locations).get_mut(&node) {
            *location = DirLocation {
                parent,
                name: name.into(),
            };
        }
    }

    /// Returns the parent and name under which the kernel caches the directory `dir`. Returns
    /// `None` for the mount's root and for untracked directories.
    pub fn get(&self, dir: NodeId) -> Option<DirLocation> {
        lock(&self.locations).get(&dir).cloned()
    }

    /// Removes the location records of a directory that the kernel has forgotten.
    pub fn forget(&self, node: NodeId) {
        lock(&self.locations).remove(&node);
        lock(&self.stale).remove(&node);
    }

    /// Records that the kernel may still cache a dentry for the moved directory `dir` at its `old`
    /// location, so that the next lookup of `dir` can invalidate that dentry. The table of these
    /// records is cleared when it is full (65,536 directories).
    pub fn mark_stale(&self, dir: NodeId, old: DirLocation) {
        let mut stale = lock(&self.stale);
        if stale.len() >= STALE_MAX {
            stale.clear();
        }
        stale.insert(dir, old);
    }

    /// Removes and returns the old location at which the kernel may still cache the moved directory
    /// `dir`.
    pub fn take_stale(&self, dir: NodeId) -> Option<DirLocation> {
        lock(&self.stale).remove(&dir)
    }

    /// Schedules the invalidation of the kernel's stale dentry at `old`, the former location of a
    /// directory that another mount has moved. `thread` has just looked up that directory, and its
    /// next lookup within 500 ms performs the invalidation. Does nothing if 256 threads already
    /// have one scheduled.
    pub fn defer_invalidation(&self, thread: u32, old: DirLocation) {
        let mut threads = lock(&self.threads);
        threads.retain(|_, (_, at)| at.elapsed() < RETRY_WINDOW);
        if threads.len() < THREADS_MAX {
            threads.insert(thread, (old, Instant::now()));
        }
        self.count.store(threads.len(), Ordering::Relaxed);
    }

    /// Removes and returns the dentry invalidation that is scheduled for the next lookup by
    /// `thread`. The result is the old location of a directory that another mount has moved.
    /// Returns `None` if no invalidation was scheduled in the last 500 ms.
    pub fn take_deferred(&self, thread: u32) -> Option<DirLocation> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut threads = lock(&self.threads);
        let (old, at) = threads.remove(&thread)?;
        self.count.store(threads.len(), Ordering::Relaxed);
        (at.elapsed() < RETRY_WINDOW).then_some(old)
    }
}

impl Fs {
    /// Invalidates the kernel's stale dentry of a directory that another mount has moved, because
    /// that dentry can make a rename fail with ESTALE. Called before each lookup; acts only if the
    /// previous lookup of `thread`, at most 500 ms ago, discovered such a move. Waits up to 10 ms
    /// for the invalidation.
    pub(in crate::fs) fn invalidate_deferred_dentry(&self, thread: u32) {
        if let Some(old) = self.dir_locations.take_deferred(thread) {
            self.invalidate_dir_dentry(old);
        }
    }

    /// Invalidates a directory's dentry in the kernel, and waits up to 10 ms for completion.
    pub(in crate::fs) fn invalidate_dir_dentry(&self, DirLocation { parent, name }: DirLocation) {
        let (done, dropped) = mpsc::channel();
        let then: Completion = Box::new(move || {
            // The waiter may have timed out.
            let _ = done.send(());
        });
        let then = Some(then);
        self.dentry_invalidations
            .push(Invalidation::Dentry { parent, name, then });
        // If this lookup holds a kernel lock that the invalidation needs, continue without it.
        let _ = dropped.recv_timeout(INVALIDATION_TIMEOUT);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_invalidation_is_returned_once_to_its_thread() {
        let locations = DirLocations::default();
        let [dir, here, there] = [7, 8, 9].map(NodeId);
        assert_eq!(locations.record_lookup(dir, here, b"x"), None);
        assert_eq!(
            locations.record_lookup(dir, here, b"y"),
            None,
            "same parent directory"
        );
        let old = locations
            .record_lookup(dir, there, b"x")
            .expect("the directory has moved");
        assert_eq!((old.parent, &old.name[..]), (here, &b"y"[..]));
        locations.defer_invalidation(1, old.clone());
        assert_eq!(locations.take_deferred(2), None);
        assert_eq!(locations.take_deferred(1), Some(old));
        assert_eq!(locations.take_deferred(1), None);
        locations.record_rename(dir, here, b"z");
        assert_eq!(
            locations.record_lookup(dir, here, b"z"),
            None,
            "moved by this mount"
        );
        locations.forget(dir);
        assert_eq!(locations.record_lookup(dir, there, b"x"), None);
    }

    #[test]
    fn stale_location_of_a_moved_directory_is_returned_once() {
        let locations = DirLocations::default();
        let location = DirLocation {
            parent: NodeId::ROOT,
            name: (*b"x").into(),
        };
        locations.mark_stale(NodeId(7), location.clone());
        assert_eq!(locations.take_stale(NodeId(7)), Some(location.clone()));
        assert_eq!(locations.take_stale(NodeId(7)), None);
        for dir in 0..=STALE_MAX as u64 {
            locations.mark_stale(NodeId(dir), location.clone());
        }
        assert_eq!(lock(&locations.stale).len(), 1);
    }

    #[test]
    fn threads_are_bounded() {
        let locations = DirLocations::default();
        let location = DirLocation {
            parent: NodeId::ROOT,
            name: (*b"x").into(),
        };
        for thread in 0..10 * THREADS_MAX as u32 {
            locations.defer_invalidation(thread, location.clone());
        }
        assert!(lock(&locations.threads).len() <= THREADS_MAX);
    }
}
