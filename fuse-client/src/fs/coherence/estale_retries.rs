//! Tracks the kernel's retry of an open or rename that failed with ESTALE because of a stale
//! dentry.
//!
//! On ESTALE the kernel resolves the whole path again and opens the result; a second ESTALE reaches
//! the application. If another mount keeps replacing the file, the new file may be unlinked by then
//! too. But this lookup was part of the open itself, so its result was valid during the system
//! call. The lookup therefore holds the file open (`lookup.rs`), and the open succeeds.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::cache::NodeId;

/// Time within which the kernel's retry is expected. A later request belongs to another open.
const RETRY_WINDOW: Duration = Duration::from_millis(500);
/// Time within which the retry is expected to use the inode that it has looked up. It first needs
/// the inode's lock. Each holder may wait for a recall, and so for another mount's kernel timeout.
pub const USE_WINDOW: Duration = Duration::from_secs(3);
/// How long a thread's record is kept. The path lookup before the retry may have to wait for a
/// failover.
const RECORD_TTL: Duration = Duration::from_secs(30);
/// Maximum number of tracked threads. The retry of any further thread is treated as a first
/// attempt.
const THREADS_MAX: usize = 256;
/// Maximum number of lookups recorded per thread. Both paths of a link may be long.
const LOOKUPS_MAX: usize = 64;

/// The threads whose system call the kernel is retrying after ESTALE.
#[derive(Debug, Default)]
pub struct EstaleRetries {
    threads: Mutex<HashMap<u32, Retry>>,
    count: AtomicUsize,
}

#[derive(Debug)]
struct Retry {
    /// Time of the ESTALE or of the thread's latest lookup.
    last: Instant,
    /// The inodes that the thread's lookups found, newest first.
    found: VecDeque<NodeId>,
    /// The entry that the last lookup did not find. The kernel had it cached, so it looks it up
    /// once more.
    absent: Option<(NodeId, Box<[u8]>)>,
}

impl EstaleRetries {
    /// Records that a request of `thread` failed with ESTALE, so that the kernel's retry can be
    /// recognized. Also drops records older than 30 s. Records nothing if 256 threads are still
    /// tracked.
    pub fn record_estale(&self, thread: u32) {
        let mut threads = self.lock();
        threads.retain(|_, retry| retry.last.elapsed() < RECORD_TTL);
        if threads.len() < THREADS_MAX {
            let retry = Retry {
                last: Instant::now(),
                found: VecDeque::new(),
                absent: None,
            };
            threads.insert(thread, retry);
        }
        self.count.store(threads.len(), Ordering::Relaxed);
    }

    /// Returns whether the current request of `thread` may be the kernel's automatic retry of a
    /// system call that failed with ESTALE. Returns `true` at most once per recorded ESTALE.
    pub fn take_estale(&self, thread: u32) -> bool {
        self.take(thread).is_some()
    }

    /// Returns whether the kernel may be retrying a system call of `thread` after ESTALE. This is
    /// assumed for 500 ms after the ESTALE or the thread's latest lookup since.
    pub fn is_retrying(&self, thread: u32) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self
                .lock()
                .get(&thread)
                .is_some_and(|retry| retry.last.elapsed() < RETRY_WINDOW)
    }

    /// Runs the blocking `request` and returns its result, pausing the retry timer of `thread`
    /// meanwhile.
    ///
    /// The timer runs for 500 ms after an ESTALE. Until it expires, requests of `thread` are
    /// treated as the kernel's retry of the failed system call.
    pub fn while_blocked<T>(&self, thread: u32, request: impl FnOnce() -> T) -> T {
        let began = self.is_retrying(thread).then(Instant::now);
        let reply = request();
        if let Some(began) = began
            && let Some(retry) = self.lock().get_mut(&thread)
        {
            retry.last = (retry.last + began.elapsed()).min(Instant::now());
        }
        reply
    }

    /// Records a lookup that `thread` made while the kernel retries its system call after ESTALE.
    /// `found` is the resulting inode, or `None` if the lookup failed. The record shows later that
    /// the path to this inode was freshly resolved.
    ///
    /// Does nothing if `thread` has no recorded ESTALE. Stops tracking `thread` if its previous
    /// lookup failed and was for a different name, because that failure ended the system call.
    pub fn record_lookup(
        &self,
        thread: u32,
        (parent, name): (NodeId, &[u8]),
        found: Option<NodeId>,
    ) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut threads = self.lock();
        if let Some(retry) = threads.get_mut(&thread) {
            let is_for_another =
                |(of, absent): (NodeId, Box<[u8]>)| (of, &*absent) != (parent, name);
            if retry.absent.take().is_some_and(is_for_another) {
                // The retried open ended with ENOENT.
                threads.remove(&thread);
            } else {
                retry.last = Instant::now();
                match found {
                    Some(node) => {
                        retry.found.truncate(LOOKUPS_MAX - 1);
                        retry.found.push_front(node);
                    }
                    None => retry.absent = Some((parent, name.into())),
                }
            }
        }
        self.count.store(threads.len(), Ordering::Relaxed);
    }

    /// Returns whether `thread` reached `node` by a freshly resolved path, in the kernel's retry of
    /// a system call after ESTALE. Such an access needs no check for a stale dentry. Stops tracking
    /// the retry.
    ///
    /// The retry's last lookup must have found `node`. A retry without any lookup, as through
    /// `/proc/self/fd`, also qualifies.
    pub fn take_retry_of(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread).is_some_and(|retry| {
            retry.absent.is_none() && retry.found.front().is_none_or(|found| *found == node)
        })
    }

    /// Returns whether `thread` looked up `node`, the source of a hard link, in the kernel's retry
    /// of link(2) after ESTALE. The source then needs no check for a stale dentry. Stops tracking
    /// the retry.
    ///
    /// Any lookup of the retry may have found `node`, because link(2) resolves two paths.
    pub fn take_link_retry_of(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread)
            .is_some_and(|retry| retry.found.contains(&node))
    }

    /// Removes and returns the record of the system call that the kernel is retrying for `thread`
    /// after ESTALE. Returns `None` if there is no record or it has expired. A record expires
    /// [`RETRY_WINDOW`] after the ESTALE, or [`USE_WINDOW`] after the latest lookup by `thread`.
    fn take(&self, thread: u32) -> Option<Retry> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut threads = self.lock();
        let retry = threads.remove(&thread);
        self.count.store(threads.len(), Ordering::Relaxed);
        retry.filter(|retry| match retry.found.is_empty() {
            true => retry.last.elapsed() < RETRY_WINDOW,
            false => retry.last.elapsed() < USE_WINDOW,
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u32, Retry>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: NodeId = NodeId(7);
    const NEW: NodeId = NodeId(8);
    const NAME: (NodeId, &[u8]) = (NodeId::ROOT, b"name");

    #[test]
    fn retry_matches_only_its_own_lookup() {
        let retries = EstaleRetries::default();
        retries.record_lookup(1, NAME, Some(NEW));
        assert!(!retries.take_retry_of(1, NEW), "no ESTALE was returned");
        retries.record_estale(1);
        assert!(retries.take_retry_of(1, OLD), "opened without a lookup");
        retries.record_estale(1);
        retries.record_lookup(1, NAME, Some(NEW));
        assert!(
            !retries.take_retry_of(1, OLD),
            "a different inode was looked up"
        );
        retries.record_estale(1);
        retries.record_lookup(2, NAME, Some(OLD));
        retries.record_lookup(1, NAME, Some(NEW));
        assert!(
            !retries.take_retry_of(2, NEW),
            "a different thread received the ESTALE"
        );
        assert!(retries.take_retry_of(1, NEW));
        assert!(!retries.take_retry_of(1, NEW), "a third attempt");
    }

    #[test]
    fn retry_survives_a_briefly_missing_entry() {
        let retries = EstaleRetries::default();
        for times in 1..4 {
            retries.record_estale(1);
            for _ in 0..times {
                retries.record_lookup(1, NAME, None);
            }
            retries.record_lookup(1, NAME, Some(NEW));
            assert!(retries.take_retry_of(1, NEW));
        }
        retries.record_estale(1);
        retries.record_lookup(1, NAME, None);
        assert!(!retries.take_retry_of(1, OLD), "the open ended with ENOENT");
        retries.record_estale(1);
        retries.record_lookup(1, NAME, None);
        retries.record_lookup(1, (NodeId::ROOT, b"other"), Some(NEW));
        assert!(!retries.take_retry_of(1, NEW), "a different open");
    }

    #[test]
    fn link_retry_survives_lookups_of_the_new_path() {
        let retries = EstaleRetries::default();
        retries.record_estale(1);
        retries.record_lookup(1, NAME, Some(NEW));
        retries.record_lookup(1, (NodeId::ROOT, b"directory"), Some(OLD));
        retries.record_lookup(1, (OLD, b"link"), None);
        assert!(retries.take_link_retry_of(1, NEW));
        assert!(!retries.take_link_retry_of(1, NEW), "a third attempt");
        retries.record_estale(1);
        retries.record_lookup(1, NAME, Some(OLD));
        assert!(
            !retries.take_link_retry_of(1, NEW),
            "a different inode was looked up"
        );
    }

    #[test]
    fn retry_survives_a_slow_lookup() {
        let retries = EstaleRetries::default();
        retries.record_estale(1);
        let long_ago = Instant::now().checked_sub(RETRY_WINDOW * 2).unwrap();
        retries.lock().get_mut(&1).unwrap().last = long_ago;
        assert!(!retries.is_retrying(1), "a different open");
        retries.record_estale(2);
        retries.record_lookup(1, NAME, Some(NodeId::ROOT));
        assert!(retries.take_retry_of(1, NodeId::ROOT));
    }

    #[test]
    fn retry_survives_a_wait_for_the_inode_lock() {
        let retries = EstaleRetries::default();
        for (waited, survives) in [(RETRY_WINDOW * 2, true), (USE_WINDOW, false)] {
            retries.record_estale(1);
            retries.record_lookup(1, NAME, Some(NEW));
            retries.lock().get_mut(&1).unwrap().last -= waited;
            assert_eq!(retries.take_retry_of(1, NEW), survives);
        }
    }

    #[test]
    fn retry_survives_a_slow_permission_check() {
        let retries = EstaleRetries::default();
        retries.record_estale(1);
        retries.while_blocked(1, || std::thread::sleep(RETRY_WINDOW));
        assert!(retries.take_retry_of(1, NEW));
    }

    #[test]
    fn threads_are_bounded() {
        let retries = EstaleRetries::default();
        for thread in 0..10 * THREADS_MAX as u32 {
            retries.record_estale(thread);
        }
        assert!(retries.lock().len() <= THREADS_MAX);
    }
}
