//! Queue of invalidations for the kernel's attribute, page and dentry caches.
//!
//! An invalidation may block on locks that the kernel holds while it waits for a FUSE reply. So
//! request threads never send one: they queue it here for a dedicated thread.

use std::collections::{HashSet, VecDeque};
use std::fmt;

use mortar_sys::{Mutex, MutexGuard, Signal};

use crate::cache::NodeId;
use crate::fs::page_cache::range_changes::RangeChangeGuard;
use mortar_client::records::{Record, Store};
use mortar_proto::mount;

/// Maximum number of recently seen files kept as eviction candidates for the inode limit.
const CANDIDATES_MAX: usize = 65_536;
/// Queue length above which invalidations without a callback are coalesced or discarded.
const QUEUE_MAX: usize = 4_096;

/// Callback that runs after an invalidation has been sent.
pub type Completion = Box<dyn FnOnce() + Send>;

/// One invalidation of the kernel's caches.
pub enum Invalidation {
    /// Invalidates an inode's attributes.
    Attributes {
        /// The inode to invalidate.
        node: NodeId,
        /// Runs after the invalidation.
        then: Completion,
    },
    /// Invalidates an inode's attributes and all its pages.
    Pages {
        /// The inode to invalidate.
        node: NodeId,
        /// Runs after the invalidation.
        then: Option<Completion>,
    },
    /// Invalidates an inode's attributes and a range of its pages.
    Range {
        /// The inode to invalidate.
        node: NodeId,
        /// The byte range to invalidate.
        range: PageRange,
        /// Runs after the invalidation.
        then: Completion,
    },
    /// Invalidates pages that hold the data of a failed write.
    FailedWrite {
        /// The inode to invalidate.
        node: NodeId,
        /// Excludes the range from writeback until the pages are invalidated.
        change: RangeChangeGuard,
    },
    /// Evicts an inode from the kernel, unless it is in use.
    Evict {
        /// The inode to evict.
        node: NodeId,
    },
    /// Invalidates a dentry.
    Dentry {
        /// The parent directory.
        parent: NodeId,
        /// The name of the entry.
        name: Box<[u8]>,
        /// Runs after the invalidation.
        then: Option<Completion>,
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
pub trait KernelCache {
    /// Invalidates an inode's cached attributes. Takes no lock in the kernel.
    fn invalidate_attributes(&self, node: NodeId);
    /// Invalidates an inode's cached attributes and its cached pages in `range`.
    fn invalidate_pages(&self, node: NodeId, range: PageRange);
    /// Invalidates the dentry `name` in the directory `parent`.
    fn invalidate_dentry(&self, parent: NodeId, name: &[u8]);
}

/// The queue of pending kernel cache invalidations.
#[derive(Default)]
pub struct InvalidationQueue {
    state: Mutex<State>,
    not_empty: Signal,
    store: Store,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Invalidation, Record)>,
    /// Inodes for which an invalidation of all pages was queued beyond [`QUEUE_MAX`].
    overflowed: HashSet<NodeId>,
    eviction_candidates: VecDeque<NodeId>,
    stopped: bool,
}

impl State {
    fn pop(&mut self) -> Option<(Invalidation, Record)> {
        let next = self.queue.pop_front()?;
        if let Invalidation::Pages { node, .. } = &next.0 {
            self.overflowed.remove(node);
        }
        Some(next)
    }
}

impl fmt::Debug for InvalidationQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InvalidationQueue({} pending)", self.lock().queue.len())
    }
}

impl InvalidationQueue {
    /// Creates a queue of kernel cache invalidations. It is saved in the shared memory `store`, so
    /// that it survives a crash of the client process.
    pub fn new(store: Store) -> std::sync::Arc<Self> {
        InvalidationQueue {
            store,
            ..Self::default()
        }
        .into()
    }

    /// Returns `invalidation` with a record from which the next client process can repeat it after
    /// a crash. Only invalidations of a file's pages, a failed write or a dentry are stored. That
    /// process queues the other kinds itself when it replays their requests.
    fn recorded(&self, invalidation: Invalidation) -> (Invalidation, Record) {
        let add = |node: &NodeId, name| {
            self.store
                .insert(&mount::Invalidation { node: node.0, name })
        };
        let record = match &invalidation {
            Invalidation::Pages { node, .. } | Invalidation::FailedWrite { node, .. } => {
                add(node, None)
            }
            Invalidation::Dentry { parent, name, .. } => add(parent, Some(name.to_vec())),
            Invalidation::Attributes { .. }
            | Invalidation::Range { .. }
            | Invalidation::Evict { .. } => Record::default(),
        };
        (invalidation, record)
    }

    /// Queues a kernel cache invalidation. Once the queue is stopped, nothing is queued and the
    /// callback runs immediately.
    ///
    /// Invalidations with a callback need no limit: they are bounded by the FUSE requests in
    /// flight. If the queue is full, the other page invalidations are coalesced into one per inode,
    /// and the rest is discarded.
    pub fn push(&self, invalidation: Invalidation) {
        let mut state = self.lock();
        if state.stopped {
            drop(state);
            return finish(invalidation);
        }
        let is_full = state.queue.len() >= QUEUE_MAX;
        let queued = match invalidation {
            Invalidation::FailedWrite { node, .. } | Invalidation::Pages { node, then: None }
                if is_full =>
            {
                let is_first = state.overflowed.insert(node);
                is_first.then_some(Invalidation::Pages { node, then: None })
            }
            Invalidation::Evict { .. } | Invalidation::Dentry { then: None, .. } if is_full => None,
            other => Some(other),
        };
        state.queue.extend(queued.map(|it| self.recorded(it)));
        drop(state);
        self.not_empty.notify_one();
    }

    /// Appends the file `node` to a FIFO list of candidates for eviction from the kernel's inode
    /// cache. `too_many` means that the mount is over its inode limit. In that case, also queues
    /// the eviction of the oldest candidate, unless the invalidation queue is full.
    pub fn add_eviction_candidate(&self, node: NodeId, too_many: bool) {
        let mut state = self.lock();
        state.eviction_candidates.push_back(node);
        if !too_many && state.eviction_candidates.len() <= CANDIDATES_MAX {
            return;
        }
        let Some(node) = state.eviction_candidates.pop_front() else {
            return;
        };
        if too_many && state.queue.len() < QUEUE_MAX {
            state
                .queue
                .push_back(self.recorded(Invalidation::Evict { node }));
            drop(state);
            self.not_empty.notify_one();
        }
    }

    /// Sends queued invalidations to the kernel and runs their callbacks, until
    /// [`InvalidationQueue::stop`] is called. Calls `evict` for each inode queued for eviction from
    /// the kernel's cache. Must run on a dedicated thread.
    pub fn serve(&self, kernel: &impl KernelCache, mut evict: impl FnMut(NodeId)) {
        loop {
            let (invalidation, _record) = {
                let mut state = self.lock();
                loop {
                    match state.pop() {
                        Some(invalidation) => break invalidation,
                        None if state.stopped => return,
                        None => {
                            state = self.not_empty.wait(state);
                        }
                    }
                }
            };
            match &invalidation {
                Invalidation::Attributes { node, .. } => kernel.invalidate_attributes(*node),
                Invalidation::Pages { node, .. } => kernel.invalidate_pages(*node, PageRange::ALL),
                Invalidation::Range { node, range, .. } => kernel.invalidate_pages(*node, *range),
                Invalidation::FailedWrite { node, change } => {
                    kernel.invalidate_pages(*node, change.pages())
                }
                Invalidation::Dentry { parent, name, .. } => {
                    kernel.invalidate_dentry(*parent, name)
                }
                Invalidation::Evict { node } => evict(*node),
            }
            finish(invalidation);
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
        left.into_iter().for_each(|it| finish(it.0));
        self.not_empty.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn finish(invalidation: Invalidation) {
    match invalidation {
        Invalidation::Attributes { then, .. }
        | Invalidation::Range { then, .. }
        | Invalidation::Pages {
            then: Some(then), ..
        }
        | Invalidation::Dentry {
            then: Some(then), ..
        } => then(),
        Invalidation::FailedWrite { change, .. } => drop(change),
        Invalidation::Pages { then: None, .. }
        | Invalidation::Dentry { then: None, .. }
        | Invalidation::Evict { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::page_cache::range_changes::RangeChanges;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl KernelCache for Count {
        fn invalidate_attributes(&self, _: NodeId) {}
        fn invalidate_pages(&self, _: NodeId, _: PageRange) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
        fn invalidate_dentry(&self, _: NodeId, _: &[u8]) {
            self.0.fetch_add(100, Ordering::SeqCst);
        }
    }

    #[test]
    fn full_queue_keeps_one_page_invalidation_per_inode() {
        let queue = InvalidationQueue::default();
        for _ in 0..QUEUE_MAX {
            queue.push(Invalidation::Evict { node: NodeId::ROOT });
        }
        let changes = Arc::new(RangeChanges::default());
        for node in [7, 8, 7].map(NodeId) {
            let change = changes.begin(0..1, 0).unwrap();
            queue.push(Invalidation::FailedWrite { node, change });
            queue.push(Invalidation::Evict { node });
        }
        let mut state = queue.lock();
        let overflow = std::iter::from_fn(|| state.pop()).skip(QUEUE_MAX);
        let invalidated = overflow.map(|invalidation| match invalidation {
            (Invalidation::Pages { node, .. }, _) => node,
            _ => panic!("only page invalidations may exceed the limit"),
        });
        assert_eq!(invalidated.collect::<Vec<_>>(), [7, 8].map(NodeId));
        assert!(state.overflowed.is_empty());
    }

    #[test]
    fn callback_runs_after_its_invalidation_and_also_after_stop() {
        let queue = Arc::new(InvalidationQueue::default());
        let sent = Arc::new(Count::default());
        let server = {
            let (queue, sent) = (queue.clone(), sent.clone());
            std::thread::spawn(move || {
                let evict = |node: NodeId| {
                    sent.0.fetch_add(node.0 as usize, Ordering::SeqCst);
                };
                queue.serve(&*sent, evict)
            })
        };
        let (send, receive) = std::sync::mpsc::channel();
        let push = |send: std::sync::mpsc::Sender<()>| {
            let then: Completion = Box::new(move || send.send(()).unwrap());
            queue.push(Invalidation::Pages {
                node: NodeId::ROOT,
                then: Some(then),
            });
        };
        push(send.clone());
        receive.recv().unwrap();
        assert_eq!(sent.0.load(Ordering::SeqCst), 1);
        queue.add_eviction_candidate(NodeId(100), false);
        queue.add_eviction_candidate(NodeId(200), true);
        push(send.clone());
        receive.recv().unwrap();
        assert_eq!(sent.0.load(Ordering::SeqCst), 102);
        queue.stop();
        server.join().unwrap();
        push(send);
        receive.recv().unwrap();
    }
}
