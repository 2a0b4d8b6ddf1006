//! Starts writeback early for files that are written sequentially. The kernel would otherwise start
//! after 30 s, or at the final fsync, which would then wait for all the data.
//!
//! Random writes are left to the kernel, since they may be overwritten soon.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mortar_sys::Mutex;

use super::durable;
use super::open_brick::OpenBrick;

/// Sequential bytes written before writeback is started.
const CHUNK_BYTES: u64 = 8 << 20;
/// Maximum number of queued files. Beyond it, writeback is left to the kernel.
const QUEUE_MAX: usize = 64;

/// Detects sequential writes to one file.
#[derive(Default)]
pub(super) struct SequentialWrites {
    /// End offset of the last write.
    end: AtomicU64,
    /// Bytes written sequentially since writeback was last started.
    bytes: AtomicU64,
}

impl SequentialWrites {
    /// Records a write and returns true if 8 MiB have now been written sequentially, so that
    /// writeback is due. The count then restarts. Concurrent writes may be mistaken for
    /// non-sequential ones, which only delays writeback.
    fn record_write(&self, offset: u64, len: u64) -> bool {
        let is_sequential = self.end.swap(offset.saturating_add(len), Ordering::Relaxed) == offset;
        let before = match is_sequential {
            true => self.bytes.load(Ordering::Relaxed),
            false => 0,
        };
        let bytes = before.saturating_add(len);
        let is_complete = bytes >= CHUNK_BYTES;
        let left = if is_complete { 0 } else { bytes };
        self.bytes.store(left, Ordering::Relaxed);
        is_complete
    }
}

/// Queue of files whose writeback is due.
#[derive(Default)]
pub(super) struct WriteBehindQueue {
    waiting: Mutex<VecDeque<Arc<OwnedFd>>>,
}

impl OpenBrick {
    /// Records a write of `len` bytes at `offset` in `stream`, the file's sequential-write
    /// detector. After every 8 MiB of sequential data, queues `fd` for early writeback, unless the
    /// queue is full.
    pub(super) fn track_write(
        &self,
        stream: &SequentialWrites,
        fd: &Arc<OwnedFd>,
        offset: u64,
        len: u64,
    ) {
        if stream.record_write(offset, len) {
            let mut waiting = self.write_behind.waiting.lock();
            if waiting.len() < QUEUE_MAX {
                waiting.push_back(Arc::clone(fd));
                self.tasks.write_behind.schedule(Duration::ZERO);
            }
        }
    }

    /// Starts writeback of the queued files. A slow disk can block the call.
    pub(super) fn start_due_writebacks(&self) {
        let next = || self.write_behind.waiting.lock().pop_front();
        while let Some(fd) = next().filter(|_| !self.is_stopped()) {
            durable::start_writeback(&fd);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sequential_writes_trigger_writeback() {
        const MIB: u64 = 1 << 20;
        let stream = SequentialWrites::default();
        let complete = |offsets: &mut dyn Iterator<Item = u64>| {
            let written = offsets.filter(|at| stream.record_write(at * MIB, MIB));
            written.collect::<Vec<_>>()
        };
        assert_eq!(complete(&mut (0..20)), [7, 15]);
        assert_eq!(complete(&mut (0..400).map(|at| at * 7 % 400)), [0; 0]);
        assert_eq!(complete(&mut (100..110)), [107]);
    }
}
