//! Sends cache invalidations to the kernel.

use std::sync::Arc;

use super::device::Channel;
use super::encode::{self, Notification};
use crate::cache::NodeId;
use crate::fs::notes::{Kernel, PageRange};

/// Sends invalidations over one of the loop's channels.
pub struct Notifier(pub Arc<Channel>);

impl Notifier {
    fn tell(&self, note: Notification<'_>) {
        match self.0.send(&encode::notification(&note)) {
            Ok(()) => {}
            // The kernel has not cached this inode or dentry.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            Err(error) => tracing::debug!("the kernel rejected the cache invalidation {note:?}: {error}"),
        }
    }
}

impl Kernel for Notifier {
    fn drop_attributes(&self, node: NodeId) {
        self.tell(Notification::InvalidInode { node, pages: None });
    }

    fn drop_pages(&self, node: NodeId, range: PageRange) {
        let pages = Some(range);
        self.tell(Notification::InvalidInode { node, pages });
    }

    fn drop_name(&self, parent: NodeId, name: &[u8]) {
        self.tell(Notification::InvalidName { parent, name });
    }
}
