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
const RETRY_WITHIN: Duration = Duration::from_millis(500);
/// How long a thread's record is kept. The path lookup before the retry may have to wait for a
/// failover.
const LOOKED_UP_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of tracked threads. The retry of any further thread is treated as a first
/// attempt.
const THREADS_MAX: usize = 256;
/// Maximum number of lookups recorded per thread. Both paths of a link may be long.
const FOUND_MAX: usize = 64;

/// The threads whose system call the kernel is retrying after ESTALE.
#[derive(Debug, Default)]
pub struct Retries {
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

impl Retries {
    /// Records that a request of `thread` failed with ESTALE, so that the kernel's retry can be
    /// recognized.
    pub fn refused(&self, thread: u32) {
        let mut threads = self.lock();
        threads.retain(|_, retry| retry.last.elapsed() < LOOKED_UP_WITHIN);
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

    /// Returns whether `thread` has just received ESTALE, and clears that record.
    pub fn was_refused(&self, thread: u32) -> bool {
        self.take(thread).is_some()
    }

    /// Returns whether the kernel may be retrying a system call of `thread` after ESTALE.
    pub fn is_retrying(&self, thread: u32) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self
                .lock()
                .get(&thread)
                .is_some_and(|retry| retry.last.elapsed() < RETRY_WITHIN)
    }

    /// Runs `request`, such as the permission check of a retry, and extends the ESTALE retry window
    /// of `thread` by the time that it blocks.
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

    /// Records the result of a lookup by `thread` if that thread is retrying after ESTALE. `found`
    /// is `None` if the lookup failed.
    pub fn looked_up(&self, thread: u32, (parent, name): (NodeId, &[u8]), found: Option<NodeId>) {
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
                        retry.found.truncate(FOUND_MAX - 1);
                        retry.found.push_front(node);
                    }
                    None => retry.absent = Some((parent, name.into())),
                }
            }
        }
        self.count.store(threads.len(), Ordering::Relaxed);
    }

    /// Returns whether the access of `thread` to `node` is the kernel's retry after ESTALE, and
    /// clears the thread's record. The retry must have just looked up `node`, or have made no
    /// lookup, as through `/proc/self/fd`.
    pub fn is_second_try(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread).is_some_and(|retry| {
            retry.absent.is_none() && retry.found.front().is_none_or(|found| *found == node)
        })
    }

    /// Returns whether a link(2) of `node` by `thread` is the kernel's retry after ESTALE, and
    /// clears the thread's record. Any recorded lookup may match, because the kernel resolves the
    /// new path after `node`.
    pub fn is_second_link(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread)
            .is_some_and(|retry| retry.found.contains(&node))
    }

    /// Removes the retry record of `thread`, and returns it unless it has expired.
    fn take(&self, thread: u32) -> Option<Retry> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut threads = self.lock();
        let retry = threads.remove(&thread);
        self.count.store(threads.len(), Ordering::Relaxed);
        retry.filter(|retry| retry.last.elapsed() < RETRY_WITHIN)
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
    fn only_the_lookup_of_the_refused_open_itself_counts() {
        let retries = Retries::default();
        retries.looked_up(1, NAME, Some(NEW));
        assert!(!retries.is_second_try(1, NEW), "no ESTALE was returned");
        retries.refused(1);
        assert!(retries.is_second_try(1, OLD), "opened without a lookup");
        retries.refused(1);
        retries.looked_up(1, NAME, Some(NEW));
        assert!(!retries.is_second_try(1, OLD), "a different inode was looked up");
        retries.refused(1);
        retries.looked_up(2, NAME, Some(OLD));
        retries.looked_up(1, NAME, Some(NEW));
        assert!(!retries.is_second_try(2, NEW), "a different thread received the ESTALE");
        assert!(retries.is_second_try(1, NEW));
        assert!(!retries.is_second_try(1, NEW), "a third attempt");
    }

    #[test]
    fn a_name_may_be_absent_for_a_moment() {
        let retries = Retries::default();
        for times in 1..4 {
            retries.refused(1);
            for _ in 0..times {
                retries.looked_up(1, NAME, None);
            }
            retries.looked_up(1, NAME, Some(NEW));
            assert!(retries.is_second_try(1, NEW));
        }
        retries.refused(1);
        retries.looked_up(1, NAME, None);
        assert!(!retries.is_second_try(1, OLD), "the open ended with ENOENT");
        retries.refused(1);
        retries.looked_up(1, NAME, None);
        retries.looked_up(1, (NodeId::ROOT, b"other"), Some(NEW));
        assert!(!retries.is_second_try(1, NEW), "a different open");
    }

    #[test]
    fn a_link_is_made_after_its_new_name_was_looked_up() {
        let retries = Retries::default();
        retries.refused(1);
        retries.looked_up(1, NAME, Some(NEW));
        retries.looked_up(1, (NodeId::ROOT, b"directory"), Some(OLD));
        retries.looked_up(1, (OLD, b"link"), None);
        assert!(retries.is_second_link(1, NEW));
        assert!(!retries.is_second_link(1, NEW), "a third attempt");
        retries.refused(1);
        retries.looked_up(1, NAME, Some(OLD));
        assert!(!retries.is_second_link(1, NEW), "a different inode was looked up");
    }

    #[test]
    fn a_lookup_may_take_long() {
        let retries = Retries::default();
        retries.refused(1);
        let long_ago = Instant::now().checked_sub(RETRY_WITHIN * 2).unwrap();
        retries.lock().get_mut(&1).unwrap().last = long_ago;
        assert!(!retries.is_retrying(1), "a different open");
        retries.refused(2);
        retries.looked_up(1, NAME, Some(NodeId::ROOT));
        assert!(retries.is_second_try(1, NodeId::ROOT));
    }

    #[test]
    fn a_permission_check_may_take_long() {
        let retries = Retries::default();
        retries.refused(1);
        retries.looked_up(1, NAME, Some(NEW));
        retries.while_blocked(1, || std::thread::sleep(RETRY_WITHIN));
        assert!(retries.is_second_try(1, NEW));
    }

    #[test]
    fn threads_are_bounded() {
        let retries = Retries::default();
        for thread in 0..10 * THREADS_MAX as u32 {
            retries.refused(thread);
        }
        assert!(retries.lock().len() <= THREADS_MAX);
    }
}
