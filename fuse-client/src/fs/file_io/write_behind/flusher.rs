//! The threads that send buffered changes. They do not depend on the writing process, which may be
//! killed after its write(2) has returned.

use std::time::Duration;

use mortar_client::session::Idempotency;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Update, op};
use mortar_sys::{MutexGuard, now_ms};

use super::buffer::{Batch, IN_FLIGHT_MAX};
use super::{BufferFlusher, BufferWriter};
use super::{DIRTY_FILES_MAX, State};
use crate::fs::FsResult;
use crate::fs::coherence::invalidations::Invalidation;
use crate::fs::locking::lock_fence::NeededLocks;

/// Enough for all batches, so that an unavailable replica set does not delay the others.
const THREADS_MAX: usize = DIRTY_FILES_MAX * IN_FLIGHT_MAX;
/// A thread exits after it has had no work for this long.
const IDLE_MS: u64 = 5_000;
/// Until then it looks for due batches at least this often. So a new batch need not wake it.
const TICK_MS: u64 = 10;

impl<'a> BufferWriter<'a> {
    /// Spawns a thread that flushes buffered writes, unless such a thread is idle. Returns whether
    /// at least one is running.
    pub(super) fn ensure_flusher(self, state: &mut State) -> bool {
        if state.idle_threads == 0 && state.threads < THREADS_MAX {
            let fs = self.fs.clone();
            if mortar_sys::spawn("flusher", move || fs.buffer_writer().run_flusher()).is_ok() {
                (state.threads, state.idle_threads) = (state.threads + 1, 1);
            }
        }
        state.threads > 0
    }

    /// Sends the batches of buffered writes that are due, until the thread has been idle for
    /// [`IDLE_MS`].
    fn run_flusher(self) {
        let mut state = self.fs.write_buffers.lock();
        let mut worked_ms = now_ms();
        while !state.files.is_empty() || now_ms() < worked_ms + IDLE_MS {
            let now_ms = now_ms();
            let due = state
                .files
                .iter_mut()
                .find_map(|(file, it)| Some((*file, it.buffer.take_due(now_ms)?)));
            if let Some((file, batch)) = due {
                (state, worked_ms) = (self.send_batch(state, file, batch), now_ms);
            } else {
                let next_ms = state
                    .files
                    .values()
                    .filter_map(|it| it.buffer.due_ms())
                    .fold(now_ms + TICK_MS, u64::min);
                state = self
                    .fs
                    .write_buffers
                    .due
                    .wait_timeout(state, Duration::from_millis(next_ms - now_ms));
            }
        }
        (state.threads, state.idle_threads) = (state.threads - 1, state.idle_threads - 1);
    }

    /// Sends `batch` and removes it from the buffer of `file`. Unlocks `state` meanwhile.
    fn send_batch(
        self,
        mut state: MutexGuard<'a, State>,
        file: Gfid,
        batch: Batch,
    ) -> MutexGuard<'a, State> {
        state.idle_threads -= 1;
        self.ensure_flusher(&mut state);
        drop(state);
        self.fs.write_buffers.taken.notify_all();
        let number = batch.number;
        let outcome = self
            .send_update(file, batch)
            .inspect_err(|error| self.fs.buffer_flusher().report_lost_writes(file, *error));
        let mut state = self.fs.write_buffers.lock();
        state.idle_threads += 1;
        if let Some(dirty) = state.files.get_mut(&file) {
            dirty.buffer.finish(number);
            if outcome.is_err() {
                dirty.buffer.discard_open();
                self.fs.write_buffers.taken.notify_all();
            }
            if dirty.buffer.batches().next().is_none() {
                state.files.remove(&file);
                self.fs.write_buffers.record_if_empty(&state);
            }
        }
        self.fs.write_buffers.finished.notify_all();
        state
    }

    fn send_update(self, file: Gfid, batch: Batch) -> FsResult<()> {
        let update = op::Op::Update(Update {
            gfid: Some(file),
            extents: batch.extents,
            attributes: batch.attributes,
        });
        let needs = NeededLocks::ForBuffer(file, batch.began_ms, &batch.writers);
        let caller = Caller::default();
        let mut ops = vec![update];
        ops.extend(batch.sync.as_ref().map(|it| op::Op::Fsync(it.op)));
        let mut reply = self.fs.send_ops_under_locks(
            needs,
            caller,
            ops,
            &batch.data,
            Idempotency::Overwrites,
        )?;
        if let Some(sync) = batch.sync.filter(|_| reply.take(1).is_ok()) {
            sync.succeeded.get_or_init(|| ());
        }
        reply.take(0).map(drop)
    }
}

impl BufferFlusher<'_> {
    /// Makes the handles of `file` report that its buffered writes are lost, and drops its cached
    /// pages.
    pub(in crate::fs) fn report_lost_writes(self, file: Gfid, error: FsError) {
        tracing::warn!(
            inode = file.ino(), %error,
            "buffered writes are lost, and the file's descriptors now fail: the disk is full, or this \
             client has crashed, was unresponsive or lost its session"
        );
        self.fs.change_logger().fail_after_lost_writes(file);
        self.fs
            .unsynced
            .record_dropped(file, self.fs.homes().home_of(file));
        for handle in self.fs.handles.files_of(file) {
            handle.record.record_lost_writes(error);
        }
        let node = self.fs.inodes.node(file);
        self.fs.inodes.mark_pages_stale(node);
        self.fs
            .invalidations
            .push(Invalidation::Pages { node, then: None });
    }
}
