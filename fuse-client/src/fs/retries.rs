//! Opens that were refused because their name was gone, and that the kernel tries once more. And
//! renames, refused because their name held something else.
//!
//! On ESTALE the kernel looks the whole path up anew and opens what it finds; a second ESTALE goes to
//! the program. Where another mount replaces a file again and again, that file too may have lost its
//! name by then. But this time the lookup was part of the very open: what it found is what the name
//! meant while the program waited, so it is held open by the lookup itself (`lookup.rs`) and opened.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::cache::NodeId;

/// The kernel's second try follows at once; what comes later is another open.
const RETRY_WITHIN: Duration = Duration::from_millis(500);
/// Before it the kernel looks the path up, which may have to wait for a brick that takes over.
const LOOKED_UP_WITHIN: Duration = Duration::from_secs(30);
/// Threads remembered at a time; of more, the kernel's retry is judged like a first try.
const THREADS_MAX: usize = 256;
/// Lookups remembered of a thread: both paths of a link may be long.
const FOUND_MAX: usize = 64;

/// Threads in the middle of such a second try.
#[derive(Debug, Default)]
pub struct Retries {
    threads: Mutex<HashMap<u32, Retry>>,
    count: AtomicUsize,
}

#[derive(Debug)]
struct Retry {
    /// When it was refused, or last looked something up.
    last: Instant,
    /// What its lookups found, the last one first.
    found: VecDeque<NodeId>,
    /// The last one found nothing by this name. The kernel, which knew of something there, looks once more.
    absent: Option<(NodeId, Box<[u8]>)>,
}

impl Retries {
    /// The open of this thread is refused with ESTALE.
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

    /// Whether the last try of this thread was refused a moment ago; the next one is a first again.
    pub fn was_refused(&self, thread: u32) -> bool {
        self.take(thread).is_some()
    }

    /// Whether this thread may be in the middle of a second try.
    pub fn is_retrying(&self, thread: u32) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self
                .lock()
                .get(&thread)
                .is_some_and(|retry| retry.last.elapsed() < RETRY_WITHIN)
    }

    /// Runs a request of this thread, such as the permission check of a second try. The try does not
    /// expire while the request waits for the network.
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

    /// A lookup of this thread for a name in a directory found this; `None` = nothing.
    pub fn looked_up(&self, thread: u32, (parent, name): (NodeId, &[u8]), found: Option<NodeId>) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut threads = self.lock();
        if let Some(retry) = threads.get_mut(&thread) {
            let is_for_another =
                |(of, absent): (NodeId, Box<[u8]>)| (of, &*absent) != (parent, name);
            if retry.absent.take().is_some_and(is_for_another) {
                // That open ended with ENOENT.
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

    /// This thread opens a node: whether that is the second try of an open, which looked it up, or which
    /// comes by no name at all, as through `/proc/self/fd`.
    pub fn is_second_try(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread).is_some_and(|retry| {
            retry.absent.is_none() && retry.found.front().is_none_or(|found| *found == node)
        })
    }

    /// This thread gives a node another name: whether that is the second try. After the node the kernel has looked
    /// up the new name, and the directories on the way to it.
    pub fn is_second_link(&self, thread: u32, node: NodeId) -> bool {
        self.take(thread)
            .is_some_and(|retry| retry.found.contains(&node))
    }

    /// What is known of a thread that was refused a moment ago, once.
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
        assert!(!retries.is_second_try(1, NEW), "nothing was refused");
        retries.refused(1);
        assert!(retries.is_second_try(1, OLD), "opened without a name");
        retries.refused(1);
        retries.looked_up(1, NAME, Some(NEW));
        assert!(!retries.is_second_try(1, OLD), "another was looked up");
        retries.refused(1);
        retries.looked_up(2, NAME, Some(OLD));
        retries.looked_up(1, NAME, Some(NEW));
        assert!(!retries.is_second_try(2, NEW), "another thread's");
        assert!(retries.is_second_try(1, NEW));
        assert!(!retries.is_second_try(1, NEW), "a third try");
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
        assert!(!retries.is_second_try(1, NEW), "this is another open");
    }

    #[test]
    fn a_link_is_made_after_its_new_name_was_looked_up() {
        let retries = Retries::default();
        retries.refused(1);
        retries.looked_up(1, NAME, Some(NEW));
        retries.looked_up(1, (NodeId::ROOT, b"directory"), Some(OLD));
        retries.looked_up(1, (OLD, b"link"), None);
        assert!(retries.is_second_link(1, NEW));
        assert!(!retries.is_second_link(1, NEW), "a third try");
        retries.refused(1);
        retries.looked_up(1, NAME, Some(OLD));
        assert!(!retries.is_second_link(1, NEW), "another was looked up");
    }

    #[test]
    fn a_lookup_may_take_long() {
        let retries = Retries::default();
        retries.refused(1);
        let long_ago = Instant::now().checked_sub(RETRY_WITHIN * 2).unwrap();
        retries.lock().get_mut(&1).unwrap().last = long_ago;
        assert!(!retries.is_retrying(1), "another open");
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
