//! Sends cache invalidations to the kernel.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use super::device::Channel;
use super::encode::{self, Notification};
use crate::cache::NodeId;
use crate::fs::invalidations::{KernelCache, PageRange};
use crate::fs::{RecallNotifier, is_runnable};

/// Sends invalidations over one of the loop's channels.
#[derive(Debug)]
pub struct Notifier(pub Arc<Channel>);

impl Notifier {
    fn notify(&self, note: Notification<'_>) {
        match self.0.send(&encode::notification(&note)) {
            Ok(()) => {}
            // The kernel has not cached this inode or dentry.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            Err(error) => {
                tracing::debug!("the kernel rejected the cache invalidation {note:?}: {error}")
            }
        }
    }
}

impl KernelCache for Notifier {
    fn invalidate_attributes(&self, node: NodeId) {
        self.notify(Notification::InvalidateInode { node, pages: None });
    }

    fn invalidate_pages(&self, node: NodeId, range: PageRange) {
        let pages = Some(range);
        self.notify(Notification::InvalidateInode { node, pages });
    }

    fn invalidate_dentry(&self, parent: NodeId, name: &[u8]) {
        self.notify(Notification::InvalidateEntry { parent, name });
    }
}

#[derive(Debug)]
struct Recaller {
    notifier: Notifier,
    /// The thread that is raising a size, or 0.
    extending: AtomicI32,
}

impl RecallNotifier for Recaller {
    fn recall_attributes(&self, node: NodeId) -> bool {
        let note = Notification::InvalidateInode { node, pages: None };
        self.notifier.0.send(&encode::notification(&note)).is_ok()
    }

    /// Raises the kernel's size of `node` to include the byte at `offset`. Only FUSE_NOTIFY_STORE
    /// raises a size, and it does so before it copies the data. That copy is made to fail, because
    /// any byte could replace one that a local writer has just stored.
    fn extend_to(&self, node: NodeId, offset: u64) {
        let message = encode::notification(&Notification::StoreByte { node, offset });
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        self.extending.store(thread, Ordering::SeqCst);
        self.notifier.0.send_with_unreadable_data(&message);
        self.extending.store(0, Ordering::SeqCst);
    }

    fn is_extension_blocked(&self) -> bool {
        let thread = self.extending.load(Ordering::SeqCst);
        thread != 0 && !is_runnable(&format!("/proc/self/task/{thread}"))
    }

    fn recall_dentry(&self, parent: NodeId, name: &[u8]) {
        self.notifier.invalidate_dentry(parent, name);
    }
}

/// Returns a notifier that sends kernel cache invalidations on `device`. Both FUSE loops (built-in
/// and fuser) use it for lease recalls, because the fuser crate does not report whether the kernel
/// has an inode.
pub fn recall_notifier(device: OwnedFd) -> Arc<dyn RecallNotifier> {
    Arc::new(Recaller {
        notifier: Notifier(Arc::new(Channel::new(device))),
        extending: AtomicI32::new(0),
    })
}
