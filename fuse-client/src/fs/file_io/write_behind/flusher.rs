//! The threads that send buffered changes. They do not depend on the writing process, which may be
//! killed after its write(2) has returned.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mortar_client::session::Idempotency;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Request, Update, op};
use mortar_sys::{MutexGuard, now_ms};

use super::buffer::{Batch, IN_FLIGHT_MAX};
use super::{BufferFlusher, BufferWriter};
use super::{DIRTY_FILES_MAX, State};
use crate::fs::coherence::invalidations::Invalidation;
use crate::fs::locking::lock_fence::NeededLocks;
use crate::fs::restart::unsent::record_arrival;
use crate::fs::{FsResult, InFlight};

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
        mut batch: Batch,
    ) -> MutexGuard<'a, State> {
        state.idle_threads -= 1;
        self.ensure_flusher(&mut state);
        drop(state);
        let buffers = &self.fs.write_buffers;
        buffers.taken.notify_all();
        let (sent, journal) = match batch.sent.take() {
            Some(sent) => (Some(sent.request), sent.journal),
            None => (None, self.fs.unsent.journal_of(Some(file), &batch.stored)),
        };
        let request = InFlight::with_journal(journal);
        let outcome = self.send_update(file, &batch, sent, &request);
        match outcome {
            Ok(set) => record_arrival(&request.journal, set, &batch.stored),
            Err(error) => {
                let mut users = BTreeSet::from_iter(batch.stored.iter().map(|it| it.user));
                let state = buffers.lock();
                users.extend(
                    state
                        .files
                        .get(&file)
                        .into_iter()
                        .flat_map(|it| it.buffer.waiting_users()),
                );
                drop(state);
                self.fs
                    .buffer_flusher()
                    .report_lost_writes(file, error, users);
            }
        }
        let mut state = buffers.lock();
        state.idle_threads += 1;
        if let Some(dirty) = state.files.get_mut(&file) {
            dirty.buffer.finish(batch.number);
            if outcome.is_err() {
                dirty.record.update(|it| it.resumable = None);
                dirty.buffer.discard_waiting();
                buffers.taken.notify_all();
            }
            if dirty.buffer.batches().next().is_none() {
                state.files.remove(&file);
                buffers.record_if_empty(&state);
            }
        }
        buffers.finished.notify_all();
        state
    }

    /// Sends `batch` as `request`, and returns the replica set that has applied it. `sent` is what a
    /// previous client process has sent for it.
    fn send_update(
        self,
        file: Gfid,
        batch: &Batch,
        sent: Option<Request>,
        request: &Arc<InFlight>,
    ) -> FsResult<SetIndex> {
        let needs = NeededLocks::ForBuffer(file, batch.began_ms, &batch.writers);
        if let Some(sent) = sent
            && let Some(set) =
                self.retransmit(file, (sent, &batch.data), needs, &request.journal)?
        {
            return Ok(set);
        }
        let update = op::Op::Update(Update {
            gfid: Some(file),
            extents: batch.extents.clone(),
            attributes: batch.attributes,
        });
        let mut ops = vec![update];
        ops.extend(batch.sync.as_ref().map(|it| op::Op::Fsync(it.op)));
        let mut reply = InFlight::serve(Some(request.clone()), || {
            let (caller, effect) = (Caller::default(), Idempotency::Overwrites);
            self.fs
                .send_ops_under_locks(needs, caller, ops, &batch.data, effect)
        })?;
        if let Some(sync) = batch.sync.as_ref().filter(|_| reply.take(1).is_ok()) {
            sync.succeeded.get_or_init(|| ());
        }
        reply.take(0).map(|_| reply.set)
    }
}

impl BufferFlusher<'_> {
    /// Makes the handles of `file` report that the writes which `users` have buffered are lost, and
    /// drops its cached pages.
    pub(super) fn report_lost_writes(self, file: Gfid, error: FsError, users: BTreeSet<u32>) {
        tracing::warn!(
            inode = file.ino(), %error,
            "buffered writes are lost, and the file's descriptors now fail: the disk is full, or this \
             client was unresponsive or has lost its session"
        );
        self.fs.loss_reporter().record_lost_writes(file, users);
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
