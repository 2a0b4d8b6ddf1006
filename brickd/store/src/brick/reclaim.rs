//! Reclaims the space of removed objects in the background.
//!
//! The file system frees an inode when its last descriptor is closed. That may involve reading
//! allocation bitmaps and issuing discards (`mount -o discard`): 100 µs for a small file on such a
//! disk, 30 µs on others. An unlink therefore queues a descriptor here, and a background task closes it. The
//! object has no entry and no handle by then, so after a crash the file system frees it on its own.
//!
//! Queued space counts as free. An operation that still hits ENOSPC waits for the queue to drain.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::data::DiskSpace;
use mortar_sys::{Mutex, Signal};
use rustix::fs::{Mode, OFlags, Stat};

use super::disk_format::HandleName;
use super::open_brick::OpenBrick;

/// Maximum queue length. Beyond it, the unlinking thread frees the object itself.
const QUEUE_MAX: usize = 256;
/// Delay before queued objects are freed, to batch further ones. A wakeup costs as much
/// as freeing two small files.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// An unlinked object that an open descriptor keeps allocated.
pub(super) struct PinnedInode {
    descriptor: Arc<OwnedFd>,
    bytes: u64,
}

/// Queue of unlinked objects whose space has yet to be reclaimed.
#[derive(Default)]
pub(super) struct ReclaimQueue {
    state: Mutex<State>,
    freed: Signal,
}

#[derive(Default)]
struct State {
    waiting: Vec<PinnedInode>,
    /// Number of threads that are currently freeing objects.
    freeing: usize,
    /// Disk space used by the objects that are queued or being freed.
    pending: DiskSpace,
}

impl ReclaimQueue {
    fn enqueue(&self, removed: PinnedInode) {
        let mut state = self.state.lock();
        if state.waiting.len() >= QUEUE_MAX {
            drop(state);
            drop(removed);
            return;
        }
        state.pending.bytes += removed.bytes;
        state.pending.objects += 1;
        state.waiting.push(removed);
    }

    /// Returns the bytes and inodes of unlinked objects that are queued but not yet freed.
    pub fn pending_space(&self) -> DiskSpace {
        self.state.lock().pending
    }

    /// Frees all queued unlinked objects and waits for other threads that are freeing some. Returns
    /// true if this or another thread freed anything.
    pub fn drain(&self) -> bool {
        let freed_any = self.free_queued();
        let state = self.state.lock();
        let others_free = state.freeing > 0;
        drop(self.freed.wait_while(state, |state| state.freeing > 0));
        freed_any || others_free
    }

    /// Frees the queued objects, and returns whether there were any.
    pub fn free_queued(&self) -> bool {
        let mut state = self.state.lock();
        let waiting = std::mem::take(&mut state.waiting);
        if waiting.is_empty() {
            return false;
        }
        state.freeing += 1;
        drop(state);
        for removed in waiting {
            drop(removed.descriptor);
            let mut state = self.state.lock();
            state.pending.bytes -= removed.bytes;
            state.pending.objects -= 1;
        }
        self.state.lock().freeing -= 1;
        self.freed.notify_all();
        true
    }
}

impl OpenBrick {
    /// Holds a file open before its last link is removed, so that the slow freeing of its blocks
    /// happens later, when a background thread closes it. Reuses the cached descriptor, or else
    /// opens the file if it is a regular file with allocated blocks. Returns `None` if nothing is
    /// held open; the unlink then frees the blocks itself.
    pub(super) fn pin_for_reclaim(&self, gfid: Gfid, stat: &Stat) -> Option<PinnedInode> {
        let bytes = stat.st_blocks.max(0).cast_unsigned() * 512;
        if let Some(descriptor) = self
            .inode_cache
            .find(gfid)
            .ok()
            .and_then(|inode| inode.descriptor())
        {
            return Some(PinnedInode { descriptor, bytes });
        }
        if stat.st_mode & libc::S_IFMT != libc::S_IFREG || bytes == 0 {
            return None;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = HandleName::of(gfid);
        let opened = rustix::fs::openat(self.handle.as_fd(), handle.c_str(), flags, Mode::empty());
        let descriptor = Arc::new(opened.ok()?);
        Some(PinnedInode { descriptor, bytes })
    }

    /// Keeps a just-removed directory open, so that its blocks are freed later, when a background
    /// thread closes it. Returns `None` if the inode cache has no open descriptor for the
    /// directory.
    pub(super) fn pin_dir_for_reclaim(&self, gfid: Gfid) -> Option<PinnedInode> {
        let descriptor = self.inode_cache.find(gfid).ok()?.descriptor()?;
        let stat = rustix::fs::fstat(&descriptor).ok()?;
        let bytes = stat.st_blocks.max(0).cast_unsigned() * 512;
        Some(PinnedInode { descriptor, bytes })
    }

    /// Queues an unlinked object's descriptor for the reclaim task, which frees the object by
    /// closing it. If the queue is full, releases the descriptor at once. Does nothing for `None`.
    pub(super) fn queue_reclaim(&self, removed: Option<PinnedInode>) {
        if let Some(removed) = removed {
            self.reclaim.enqueue(removed);
            self.tasks.reclaim.schedule(BATCH_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_space_is_counted_until_it_is_freed() {
        let freeing = ReclaimQueue::default();
        let removed = |bytes| {
            let descriptor: OwnedFd = tempfile::tempfile().unwrap().into();
            let descriptor = Arc::new(descriptor);
            let seen = Arc::downgrade(&descriptor);
            (PinnedInode { descriptor, bytes }, seen)
        };
        let (one, seen) = removed(4096);
        freeing.enqueue(one);
        freeing.enqueue(removed(100).0);
        let taken = |bytes, objects| DiskSpace { bytes, objects };
        assert_eq!(freeing.pending_space(), taken(4196, 2));
        assert!(seen.upgrade().is_some());
        assert!(freeing.drain());
        assert_eq!(freeing.pending_space(), taken(0, 0));
        assert!(seen.upgrade().is_none());
        assert!(!freeing.drain());
    }

    #[test]
    fn queue_length_is_bounded() {
        let freeing = ReclaimQueue::default();
        let descriptor: Arc<OwnedFd> = Arc::new(tempfile::tempfile().unwrap().into());
        for _ in 0..2 * QUEUE_MAX {
            let descriptor = Arc::clone(&descriptor);
            freeing.enqueue(PinnedInode {
                descriptor,
                bytes: 1,
            });
        }
        assert_eq!(freeing.pending_space().objects, QUEUE_MAX as u64);
        assert_eq!(Arc::strong_count(&descriptor), QUEUE_MAX + 1);
    }
}
