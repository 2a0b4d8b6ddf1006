//! Evicts unused inodes from the kernel's cache. Works with both FUSE loops.
//!
//! Invalidating their dentries would work on older kernels too, but it detaches anything mounted on
//! the file and unhashes the dentry of a running executable or a bind-mount source.
//! `FUSE_NOTIFY_PRUNE` skips inodes that are in use.

use std::os::fd::OwnedFd;

use rustix::io::Errno;

use crate::cache::NodeId;

const NOTIFY_PRUNE: i32 = 9;
/// Size of the notification: the header, `fuse_notify_prune_out`, and one node ID.
const MESSAGE_BYTES: u32 = 16 + 16 + 8;

/// Sends `FUSE_NOTIFY_PRUNE`, and disables itself if the kernel does not support it.
pub struct Pruner(Option<OwnedFd>);

impl Pruner {
    pub fn new(device: OwnedFd) -> Self {
        Pruner(Some(device))
    }

    #[allow(clippy::host_endian_bytes)] // FUSE uses the host's byte order.
    pub fn evict(&mut self, node: NodeId) {
        let Some(device) = &self.0 else { return };
        let mut message = [0; MESSAGE_BYTES as usize];
        message[..4].copy_from_slice(&MESSAGE_BYTES.to_ne_bytes());
        message[4..8].copy_from_slice(&NOTIFY_PRUNE.to_ne_bytes());
        message[16..20].copy_from_slice(&1u32.to_ne_bytes());
        message[32..].copy_from_slice(&node.0.to_ne_bytes());
        if rustix::io::write(device, &message) == Err(Errno::INVAL) {
            tracing::info!(
                "the inode-limit option cannot be enforced: it needs Linux 6.18 \
                 (FUSE_NOTIFY_PRUNE); this kernel evicts inodes only under memory pressure"
            );
            self.0 = None;
        }
    }
}
