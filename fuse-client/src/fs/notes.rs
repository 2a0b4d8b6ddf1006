//! Queue of invalidations for the kernel's attribute, page and dentry caches.
//!
//! An invalidation may block on locks that the kernel holds while it waits for a FUSE reply. So
//! request threads never send one: they queue it here for a dedicated thread.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::RangeChange;
use crate::cache::NodeId;

/// Maximum number of recently seen files kept as eviction candidates for the inode limit.
const SEEN_MAX: usize = 65_536;
/// Queue length above which invalidations without a callback are discarded.
const NOTES_MAX: usize = 4_096;

/// Callback that runs after an invalidation has been sent.
pub type Then = Box<dyn FnOnce() + Send>;

/// One invalidation of the kernel's caches.
pub enum Note {
    /// Invalidates an inode's attributes.
    DropAttributes {
        /// The inode to invalidate.
        node: NodeId,
        /// Runs after the invalidation.
        then: Then,
    },
    /// Invalidates an inode's attributes and all its pages.
    DropPages {
        /// The inode to invalidate.
        node: NodeId,
        /// Runs after the invalidation.
        then: Option<Then>,
    },
    /// Invalidates an inode's attributes and a range of its pages.
    DropRange {
        /// The inode to invalidate.
        node: NodeId,
        /// The byte range to invalidate.
        range: PageRange,
        /// Runs after the invalidation.
        then: Then,
    },
    /// Invalidates pages that hold the data of a failed write.
    DropRefused {
        /// The inode to invalidate.
        node: NodeId,
        /// Excludes the range from writeback until the pages are invalidated.
        change: RangeChange,
    },
    /// Evicts an inode from the kernel, unless it is in use.
    Evict {
        /// The inode to evict.
        node: NodeId,
    },
    /// Invalidates a dentry.
    DropName {
        /// The parent directory.
        parent: NodeId,
        /// The name of the entry.
        name: Box<[u8]>,
        /// Runs after the invalidation.
        then: Option<Then>,
    },
}

/// A byte range of a file whose cached pages are to be invalidated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageRange {
    /// Offset of the first byte.
    pub offset: u64,
    /// Length in bytes; 0 = up to EOF.
    pub len: u64,
}

impl PageRange {
    /// The entire file.
    pub const ALL: PageRange = PageRange { offset: 0, len: 0 };
}

/// Sends cache invalidation notifications to the kernel.
pub trait Kernel {
    /// Invalidates an inode's cached attributes. Takes no lock in the kernel.
    fn drop_attributes(&self, node: NodeId);
    /// Invalidates an inode's cached attributes and its cached pages in `range`.
    fn drop_pages(&self, node: NodeId, range: PageRange);
    /// Invalidates the dentry `name` in the directory `parent`.
    fn drop_name(&self, parent: NodeId, name: &[u8]);
}

/// The queue of pending kernel cache invalidations.
#[derive(Default)]
pub struct Notes {
    state: Mutex<State>,
    more: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Note>,
    seen: VecDeque<NodeId>,
    stopped: bool,
}

impl fmt::Debug for Notes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InvalidationQueue({} pending)", self.lock().queue.len())
    }
}

impl Notes {
    /// Queues a kernel cache invalidation. If the queue is full, one without a callback is
    /// discarded. One with a callback is always accepted: their number is bounded by the FUSE
    /// requests in flight.
    pub fn push(&self, note: Note) {
        let mut state = self.lock();
        let awaited = matches!(
            note,
            Note::DropAttributes { .. }
                | Note::DropRange { .. }
                | Note::DropPages { then: Some(_), .. }
                | Note::DropName { then: Some(_), .. }
        );
        if state.stopped {
            drop(state);
            finish(note);
        } else if awaited || state.queue.len() < NOTES_MAX {
            state.queue.push_back(note);
            drop(state);
            self.more.notify_one();
        }
    }

    /// Records a file that was returned to the kernel as an eviction candidate. If `too_many` (the
    /// inode limit is exceeded), queues the oldest candidate for eviction.
    pub fn saw_file(&self, node: NodeId, too_many: bool) {
        let mut state = self.lock();
        state.seen.push_back(node);
        if !too_many && state.seen.len() <= SEEN_MAX {
            return;
        }
        let Some(node) = state.seen.pop_front() else {
            return;
        };
        if too_many && state.queue.len() < NOTES_MAX {
            state.queue.push_back(Note::Evict { node });
            drop(state);
            self.more.notify_one();
        }
    }

    /// Sends queued invalidations to the kernel until [`Notes::stop`] is called. Must run on a
    /// dedicated thread.
    pub fn serve(&self, kernel: &impl Kernel, mut evict: impl FnMut(NodeId)) {
        loop {
            let note = {
                let mut state = self.lock();
                loop {
                    match state.queue.pop_front() {
                        Some(note) => break note,
                        None if state.stopped => return,
                        None => {
                            state = self
                                .more
                                .wait(state)
                                .unwrap_or_else(PoisonError::into_inner);
                        }
                    }
                }
            };
            match &note {
                Note::DropAttributes { node, .. } => kernel.drop_attributes(*node),
                Note::DropPages { node, .. } => kernel.drop_pages(*node, PageRange::ALL),
                Note::DropRange { node, range, .. } => kernel.drop_pages(*node, *range),
                Note::DropRefused { node, change } => kernel.drop_pages(*node, change.pages()),
                Note::DropName { parent, name, .. } => kernel.drop_name(*parent, name),
                Note::Evict { node } => evict(*node),
            }
            finish(note);
        }
    }

    /// Stops the invalidation queue after unmount. Runs the callbacks of pending invalidations
    /// without sending them.
    pub fn stop(&self) {
        let left = {
            let mut state = self.lock();
            state.stopped = true;
            std::mem::take(&mut state.queue)
        };
        left.into_iter().for_each(finish);
        self.more.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn finish(note: Note) {
    match note {
        Note::DropAttributes { then, .. }
        | Note::DropRange { then, .. }
        | Note::DropPages {
            then: Some(then), ..
        }
        | Note::DropName {
            then: Some(then), ..
        } => then(),
        Note::DropRefused { change, .. } => drop(change),
        Note::DropPages { then: None, .. }
        | Note::DropName { then: None, .. }
        | Note::Evict { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Kernel for Count {
        fn drop_attributes(&self, _: NodeId) {}
        fn drop_pages(&self, _: NodeId, _: PageRange) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
        fn drop_name(&self, _: NodeId, _: &[u8]) {
            self.0.fetch_add(100, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_waiter_is_called_after_its_note_and_even_after_the_end() {
        let notes = Arc::new(Notes::default());
        let told = Arc::new(Count::default());
        let server = {
            let (notes, told) = (notes.clone(), told.clone());
            std::thread::spawn(move || {
                let evict = |node: NodeId| {
                    told.0.fetch_add(node.0 as usize, Ordering::SeqCst);
                };
                notes.serve(&*told, evict)
            })
        };
        let (send, receive) = std::sync::mpsc::channel();
        let push = |send: std::sync::mpsc::Sender<()>| {
            let then: Then = Box::new(move || send.send(()).unwrap());
            notes.push(Note::DropPages {
                node: NodeId::ROOT,
                then: Some(then),
            });
        };
        push(send.clone());
        receive.recv().unwrap();
        assert_eq!(told.0.load(Ordering::SeqCst), 1);
        notes.saw_file(NodeId(100), false);
        notes.saw_file(NodeId(200), true);
        push(send.clone());
        receive.recv().unwrap();
        assert_eq!(told.0.load(Ordering::SeqCst), 102);
        notes.stop();
        server.join().unwrap();
        push(send);
        receive.recv().unwrap();
    }
}
