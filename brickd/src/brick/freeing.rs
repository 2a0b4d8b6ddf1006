//! Reclaims the space of removed objects in the background.
//!
//! The file system frees an inode when its last descriptor is closed. That may involve reading
//! allocation bitmaps and issuing discards (`mount -o discard`): 100 µs for a small file on such a
//! disk, 30 µs on others. An unlink therefore queues a descriptor here, and a thread closes it. The
//! object has no entry and no handle by then, so after a crash the file system frees it on its own.
//!
//! Queued space counts as free. An operation that still hits ENOSPC waits for the queue to drain.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mortar_common::{Gfid, Signal};
use mortar_proto::data::DiskSpace;
use rustix::fs::{Mode, OFlags, Stat};

use super::hot::lock;
use super::inner::Inner;
use super::layout::HandleName;

/// Maximum queue length. Beyond it, the unlinking thread frees the object itself.
const WAITING_MAX: usize = 256;
/// Time that the thread waits after its wakeup, to batch further objects.
const GATHER: Duration = Duration::from_millis(2);

/// An unlinked object that an open descriptor keeps allocated.
pub(super) struct Removed {
    descriptor: Arc<OwnedFd>,
    bytes: u64,
}

/// Queue of unlinked objects whose space has yet to be reclaimed.
#[derive(Default)]
pub(super) struct Freeing {
    state: Mutex<State>,
    came: Signal,
    freed: Signal,
}

#[derive(Default)]
struct State {
    waiting: Vec<Removed>,
    /// Number of threads that are currently freeing objects.
    freeing: usize,
    /// Disk space used by the objects that are queued or being freed.
    taken: DiskSpace,
}

impl Freeing {
    fn take(&self, removed: Removed) {
        let mut state = lock(&self.state);
        if state.waiting.len() >= WAITING_MAX {
            drop(state);
            drop(removed);
            return;
        }
        state.taken.bytes += removed.bytes;
        state.taken.objects += 1;
        state.waiting.push(removed);
        if state.waiting.len() == 1 {
            self.came.notify_one();
        }
    }

    /// Returns the bytes and inodes of unlinked objects that are queued but not yet freed.
    pub fn taken(&self) -> DiskSpace {
        lock(&self.state).taken
    }

    /// Frees all queued objects and waits for concurrent frees to finish. Returns whether anything
    /// was freed.
    pub fn finish(&self) -> bool {
        let made_room = self.free_waiting();
        let state = lock(&self.state);
        let others_free = state.freeing > 0;
        drop(self.freed.wait_while(state, |state| state.freeing > 0));
        made_room || others_free
    }

    fn free_waiting(&self) -> bool {
        let mut state = lock(&self.state);
        let waiting = std::mem::take(&mut state.waiting);
        if waiting.is_empty() {
            return false;
        }
        state.freeing += 1;
        drop(state);
        for removed in waiting {
            drop(removed.descriptor);
            let mut state = lock(&self.state);
            state.taken.bytes -= removed.bytes;
            state.taken.objects -= 1;
        }
        lock(&self.state).freeing -= 1;
        self.freed.notify_all();
        true
    }

    /// Wakes the reclaim thread so that it notices that the brick is closing.
    pub fn wake(&self) {
        let _state = lock(&self.state);
        self.came.notify_all();
    }
}

impl Inner {
    /// Pins a non-directory with an open descriptor, so that its blocks are freed in the background
    /// after its last link is removed. Returns `None` if it has no open descriptor and is not worth
    /// opening, or cannot be opened.
    pub(super) fn keep_to_free(&self, gfid: Gfid, stat: &Stat) -> Option<Removed> {
        let bytes = stat.st_blocks.max(0).cast_unsigned() * 512;
        if let Some(descriptor) = self.hot.find(gfid).ok().and_then(|hot| hot.descriptor()) {
            return Some(Removed { descriptor, bytes });
        }
        if stat.st_mode & libc::S_IFMT != libc::S_IFREG || bytes == 0 {
            return None;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = HandleName::of(gfid);
        let opened = rustix::fs::openat(self.handle.as_fd(), handle.c_str(), flags, Mode::empty());
        let descriptor = Arc::new(opened.ok()?);
        Some(Removed { descriptor, bytes })
    }

    /// Pins an already removed directory with its cached descriptor, so that its blocks are freed
    /// in the background. Returns `None` if no descriptor is cached.
    pub(super) fn keep_dir_to_free(&self, gfid: Gfid) -> Option<Removed> {
        let descriptor = self.hot.find(gfid).ok()?.descriptor()?;
        let stat = rustix::fs::fstat(&descriptor).ok()?;
        let bytes = stat.st_blocks.max(0).cast_unsigned() * 512;
        Some(Removed { descriptor, bytes })
    }

    /// Queues an unlinked object's descriptor for the reclaim thread, which frees the object by
    /// closing it.
    pub(super) fn free_soon(&self, removed: Option<Removed>) {
        if let Some(removed) = removed {
            self.freeing.take(removed);
        }
    }

    /// Runs the background thread that frees small unlinked objects by closing their descriptors,
    /// until the brick closes.
    pub(super) fn free_removed(&self) {
        loop {
            {
                let state = lock(&self.freeing.state);
                let is_idle = |state: &mut State| state.waiting.is_empty() && !self.is_stopped();
                drop(self.freeing.came.wait_while(state, is_idle));
            }
            if !self.is_stopped() {
                std::thread::sleep(GATHER);
            }
            if !self.freeing.free_waiting() && self.is_stopped() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_counts_as_free_until_it_is() {
        let freeing = Freeing::default();
        let removed = |bytes| {
            let descriptor: OwnedFd = tempfile::tempfile().unwrap().into();
            let descriptor = Arc::new(descriptor);
            let seen = Arc::downgrade(&descriptor);
            (Removed { descriptor, bytes }, seen)
        };
        let (one, seen) = removed(4096);
        freeing.take(one);
        freeing.take(removed(100).0);
        let taken = |bytes, objects| DiskSpace { bytes, objects };
        assert_eq!(freeing.taken(), taken(4196, 2));
        assert!(seen.upgrade().is_some());
        assert!(freeing.finish());
        assert_eq!(freeing.taken(), taken(0, 0));
        assert!(seen.upgrade().is_none());
        assert!(!freeing.finish());
    }

    #[test]
    fn no_more_wait_than_may() {
        let freeing = Freeing::default();
        let descriptor: Arc<OwnedFd> = Arc::new(tempfile::tempfile().unwrap().into());
        for _ in 0..2 * WAITING_MAX {
            let descriptor = Arc::clone(&descriptor);
            freeing.take(Removed {
                descriptor,
                bytes: 1,
            });
        }
        assert_eq!(freeing.taken().objects, WAITING_MAX as u64);
        assert_eq!(Arc::strong_count(&descriptor), WAITING_MAX + 1);
    }
}
