//! Removes recalled items from the kernel's cache. This bypasses the invalidation queue, in which
//! an acknowledgement could wait behind the writeback of pages.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mortar_client::lease::{KernelAction, KernelTask};
use mortar_sys::now_ms;

use crate::cache::{Inodes, NodeId};

/// Maximum number of dentry invalidations that wait for the thread. Further dentries time out.
const DENTRIES_QUEUED_MAX: usize = 64;
/// Interval at which an inode is invalidated again while the kernel does not know it yet.
const RETRY_INTERVAL: Duration = Duration::from_micros(200);

/// The notifications that a recall needs.
pub trait RecallNotifier: std::fmt::Debug + Send + Sync {
    /// Invalidates an inode's attributes without blocking. Returns whether the kernel has the
    /// inode.
    fn recall_attributes(&self, node: NodeId) -> bool;
    /// Invalidates a dentry. Blocks while its directory is locked.
    fn recall_dentry(&self, parent: NodeId, name: &[u8]);
    /// Raises the kernel's cached size of the file `node` to include the byte at `offset`. Blocks
    /// while its page is locked.
    fn extend_to(&self, node: NodeId, offset: u64);
    /// Returns whether a call of `extend_to`, which raises the kernel's cached size of a file, is
    /// blocked on a locked page. The new size is then already in effect.
    fn is_extension_blocked(&self) -> bool;
}

#[derive(Debug)]
struct DentryRecall {
    parent: NodeId,
    name: Box<[u8]>,
    expired_ms: u64,
    done: SyncSender<()>,
}

/// The connection through which recalls reach the kernel.
#[derive(Debug, Default)]
pub struct Recalls {
    /// Unset until [`Recalls::start`].
    kernel: OnceLock<Kernel>,
}

#[derive(Debug)]
struct Kernel {
    notifier: Arc<dyn RecallNotifier>,
    dentries: SyncSender<DentryRecall>,
}

impl Recalls {
    /// Starts to turn the primaries' lease recalls into kernel cache invalidations, which are sent
    /// through `notifier`.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(&self, notifier: Arc<dyn RecallNotifier>) -> std::io::Result<()> {
        let (dentries, queue) = sync_channel::<DentryRecall>(DENTRIES_QUEUED_MAX);
        let notifier = self
            .kernel
            .get_or_init(|| Kernel { notifier, dentries })
            .notifier
            .clone();
        mortar_sys::spawn("recalls", move || {
            for recall in queue.iter().filter(|it| now_ms() < it.expired_ms) {
                notifier.recall_dentry(recall.parent, &recall.name);
                // The waiter may have timed out.
                let _ = recall.done.send(());
            }
        })?;
        Ok(())
    }

    /// Returns the notifier that invalidates the kernel's caches on a lease recall, or `None` if
    /// recall handling has not started yet.
    pub(in crate::fs) fn notifier(&self) -> Option<&dyn RecallNotifier> {
        self.kernel.get().map(|it| &*it.notifier)
    }

    /// Blocks until the kernel has carried out `task`, a cache invalidation for a lease recall, or
    /// until the task has expired.
    pub(in crate::fs) fn run_task(&self, task: &KernelTask, inodes: &Inodes) {
        let Some(kernel) = self.kernel.get() else {
            return;
        };
        let left = || Duration::from_millis(task.expired_ms.saturating_sub(now_ms()));
        match &task.action {
            KernelAction::InvalidateAttributes(gfid) => {
                let node = inodes.node(*gfid);
                // The kernel may be about to build the inode from an earlier reply.
                while !kernel.notifier.recall_attributes(node)
                    && inodes.gfid(node).is_ok()
                    && !left().is_zero()
                {
                    mortar_sys::sleep(RETRY_INTERVAL);
                }
            }
            KernelAction::InvalidateDentry(parent, name) => {
                let (done, finished) = sync_channel(1);
                let recall = DentryRecall {
                    parent: inodes.node(*parent),
                    name: name.clone(),
                    expired_ms: task.expired_ms,
                    done,
                };
                if kernel.dentries.try_send(recall).is_err()
                    || finished.recv_timeout(left()).is_err()
                {
                    mortar_sys::sleep(left());
                }
            }
            KernelAction::Wait => mortar_sys::sleep(left()),
        }
    }
}
