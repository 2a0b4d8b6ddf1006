//! Buffers changes to the files for which this mount has a write lease.
//!
//! [`WriteBuffers`] holds the state. [`BufferWriter`] adds changes, and [`BufferFlusher`] waits for
//! them.
//!
//! | what flushes | the failure that it prevents |
//! |---|---|
//! | close and fsync, which also report errors | A container exits, and its output is lost. |
//! | any other use of the file, including stat | The mtime changes after git has noted it. |
//! | unlock, rename, link and removal, for all files | A file is published, and its data never comes. |
//!
//! With `write-behind=full`, a crash must leave a prefix of each replica set's changes. So a set
//! then has one buffered file with one batch in flight, and only while its change log is empty.

mod buffer;
mod flusher;
mod inheritance;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_client::records::Kept;
use mortar_client::session::{Precondition, Session, WaitPolicy};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Fsync, Link, LockType, Rename, SetAttr, SetTime, op};
use mortar_proto::mount::{Buffered, Resumable, Unsent};
use mortar_proto::routing_target;
use mortar_sys::{HashMap, Mutex, MutexGuard, Signal, now_ms};

use crate::cache::{Attrs, NodeId, Timestamp};
use crate::fs::InFlight;
use crate::fs::locking::lock_fence::{LockFence, NeededLocks};
use crate::fs::{Fs, FsResult};
use crate::options::WriteBehind;
use buffer::{BatchOrder, FileBuffer};

pub(in crate::fs) use buffer::Change;

/// Maximum number of files with buffered changes. Each has up to 5 MiB.
const DIRTY_FILES_MAX: usize = 16;
/// Interval at which a blocked caller is checked for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The buffered changes of a mount.
#[derive(Debug, Default)]
pub(in crate::fs) struct WriteBuffers {
    /// Locked before a session's lease cache and open table.
    state: Mutex<State>,
    /// Clear only while no file has a buffer or is about to get one. It changes only under the
    /// lock, and lets a flush skip that lock.
    may_have_files: AtomicBool,
    due: Signal,
    taken: Signal,
    finished: Signal,
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<Gfid, DirtyFile>,
    last_number: u64,
    /// Nothing is buffered before this time.
    suspended_until_ms: u64,
    threads: usize,
    idle_threads: usize,
}

/// Keeps a file open at the primary, and holds up the recall of its write lease.
#[derive(Debug)]
struct DirtyFile {
    gfid: Gfid,
    session: Arc<Session>,
    buffer: FileBuffer,
    /// Makes a successor of this process send the stored changes.
    record: Kept<Buffered>,
}

impl Drop for DirtyFile {
    fn drop(&mut self) {
        self.session.lease_cache().mark_clean(self.gfid);
        self.session.open_state().close(self.gfid);
    }
}

impl WriteBuffers {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Clears the flag `may_have_files` if no file in `state` has a write-behind buffer.
    fn record_if_empty(&self, state: &State) {
        if state.files.is_empty() {
            self.may_have_files.store(false, Ordering::SeqCst);
        }
    }

    /// Blocks until the changes buffered so far for `file`, or for all files, are applied or have
    /// failed.
    pub fn flush(
        &self,
        file: Option<Gfid>,
        waiting: impl Fn(&Session) -> WaitPolicy,
    ) -> FsResult<()> {
        self.flush_where(|it| file.is_none_or(|file| file == it.gfid), waiting)
    }

    fn flush_where(
        &self,
        is_selected: impl Fn(&DirtyFile) -> bool,
        waiting: impl Fn(&Session) -> WaitPolicy,
    ) -> FsResult<()> {
        if !self.may_have_files.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut state = self.lock();
        let mut policy = None;
        if state.files.is_empty() {
            return Ok(());
        }
        let last = state.last_number;
        let is_awaited = |it: &DirtyFile| {
            is_selected(it) && it.buffer.batches().any(|batch| batch.number <= last)
        };
        for dirty in state.files.values_mut().filter(|it| is_awaited(it)) {
            dirty.buffer.hurry();
            self.due.notify_one();
        }
        loop {
            state = self
                .finished
                .wait_timeout_while(state, POLL_INTERVAL, |it| it.files.values().any(is_awaited));
            let Some(session) = state
                .files
                .values()
                .find(|it| is_awaited(it))
                .map(|it| it.session.clone())
            else {
                return Ok(());
            };
            drop(state);
            session.check_wait(policy.get_or_insert_with(|| waiting(&session)))?;
            state = self.lock();
        }
    }
}

/// Adds changes to the buffers. It holds an `Arc`, because it starts the threads that send them.
#[derive(Clone, Copy)]
pub(in crate::fs) struct BufferWriter<'a> {
    fs: &'a Arc<Fs>,
}

impl Fs {
    /// Returns the accessor that adds writes and attribute changes to the write-behind buffers.
    pub(in crate::fs) fn buffer_writer(self: &Arc<Self>) -> BufferWriter<'_> {
        BufferWriter { fs: self }
    }
}

impl BufferWriter<'_> {
    /// Adds `change` to the write-behind buffer of the file `gfid` if that is allowed. Returns
    /// `false` if the caller must send it.
    pub(super) fn add(self, caller: Caller, gfid: Gfid, change: Change<'_>) -> FsResult<bool> {
        if self.fs.settings.write_behind == WriteBehind::Never
            || InFlight::replayed_change().is_some()
        {
            return Ok(false);
        }
        LockFence {
            fs: self.fs,
            caller,
            needs: NeededLocks::OfProcess(&[]),
        }
        .check()?;
        let session = self.fs.session_of(gfid)?;
        let buffers = &self.fs.write_buffers;
        if self.fs.change_logger().has_unsent_entries(&session) {
            return Ok(false);
        }
        let author = self.fs.callers.author_of(caller);
        let mut state = buffers.lock();
        loop {
            // A loss is recorded before its log or buffer becomes empty.
            self.fs.losses.check(caller, [gfid])?;
            let now_ms = now_ms();
            state.last_number += 1;
            let number = state.last_number;
            if state.files.is_empty() {
                // A recall may find the file marked as dirty before it has its buffer.
                buffers.may_have_files.store(true, Ordering::SeqCst);
            }
            let Some(buffer) = self.buffer_of(&mut state, &session, gfid, now_ms) else {
                buffers.record_if_empty(&state);
                return Ok(false);
            };
            let is_added = buffer.add(change, number, now_ms);
            if buffer.is_hurried() {
                buffers.due.notify_one();
            }
            if is_added {
                let (op, data) = change.to_op(gfid);
                buffer.record_change(author.process, now_ms, |batch| {
                    let change = Unsent {
                        set: session.set().0,
                        op: Some(op.into()),
                        batch,
                        since_ms: now_ms,
                        process: author.process,
                        user: author.user,
                        ..Unsent::default()
                    };
                    self.fs.unsent.add(change, data)
                });
                return Ok(true);
            }
            // This ends when the batch is taken or overdue.
            state = buffers.taken.wait_timeout(state, POLL_INTERVAL);
        }
    }

    /// Returns the last known size of a file, including its buffered writes.
    pub(super) fn buffered_size(self, node: NodeId, gfid: Gfid) -> u64 {
        let state = self.fs.write_buffers.lock();
        let known = self.fs.inodes.last_attrs(node).map_or(0, |it| it.size);
        let batches = state
            .files
            .get(&gfid)
            .into_iter()
            .flat_map(|it| it.buffer.batches());
        batches
            .flat_map(|it| &it.extents)
            .fold(known, |size, it| size.max(it.offset + it.len))
    }

    /// Returns the buffer of `gfid`, which may be new, or `None` if its changes cannot be buffered
    /// now.
    fn buffer_of<'a>(
        self,
        state: &'a mut State,
        session: &Arc<Session>,
        gfid: Gfid,
        now_ms: u64,
    ) -> Option<&'a mut FileBuffer> {
        let has_room = match state.files.get(&gfid) {
            Some(dirty) => Arc::ptr_eq(&dirty.session, session),
            None => state.files.len() < DIRTY_FILES_MAX,
        };
        let is_overdue = state.files.values().any(|it| it.buffer.is_overdue(now_ms));
        let order = match self.fs.settings.write_behind {
            WriteBehind::Full => BatchOrder::Strict,
            WriteBehind::VolumeDefault | WriteBehind::Never => BatchOrder::Overlapping,
        };
        let is_rival = |it: &DirtyFile| it.gfid != gfid && Arc::ptr_eq(&it.session, session);
        if !has_room
            || order == BatchOrder::Strict && state.files.values().any(is_rival)
            || now_ms < state.suspended_until_ms
            || is_overdue
            || !session.leased()?.mark_dirty(gfid, now_ms)
        {
            return None;
        }
        if !InFlight::may_defer() {
            if !state.files.contains_key(&gfid) {
                session.lease_cache().mark_clean(gfid);
            }
            return None;
        }
        if !state.files.contains_key(&gfid) {
            if !self.ensure_flusher(state)
                || session
                    .open_state()
                    .begin_open(gfid, &|| Err(FsError::Again))
                    .is_err()
            {
                session.lease_cache().mark_clean(gfid);
                return None;
            }
            state.files.insert(
                gfid,
                DirtyFile {
                    gfid,
                    session: session.clone(),
                    buffer: FileBuffer::new(order),
                    record: self.fs.store().keep(Buffered {
                        file: Some(gfid),
                        resumable: Some(Resumable {
                            set: session.set().0,
                            blame: 0,
                        }),
                    }),
                },
            );
        }
        Some(&mut state.files.get_mut(&gfid)?.buffer)
    }

    /// Adds a plain chmod, chown or utimens to the buffered writes of an open file. Returns the
    /// attributes to report, or `None` if the caller must send the change.
    pub(in crate::fs) fn add_attributes(
        self,
        caller: Caller,
        node: NodeId,
        set: SetAttr,
    ) -> FsResult<Option<Attrs>> {
        let gfid = self.fs.inodes.gfid(node)?;
        let is_plain = set.size.is_none()
            && !set.drop_capability
            && set
                .mode
                .is_none_or(|mode| mode & (libc::S_ISUID | libc::S_ISGID) == 0)
            && [set.atime, set.mtime]
                .into_iter()
                .flatten()
                .all(|it| explicit_time(it).is_some());
        let is_dirty = || self.fs.write_buffers.lock().files.contains_key(&gfid);
        if !is_plain
            || !is_dirty()
            || self.fs.callers.is_under_service_lock(caller)
            || self.fs.takeover_fence().check_not_replaced(caller).is_err()
            || !self.add(caller, gfid, Change::Attributes(set))?
        {
            return Ok(None);
        }
        // A batch updates the inode table before it leaves the buffer.
        let state = self.fs.write_buffers.lock();
        let Some(mut attrs) = self.fs.inodes.last_attrs(node) else {
            return Ok(None);
        };
        for batch in state
            .files
            .get(&gfid)
            .into_iter()
            .flat_map(|it| it.buffer.batches())
        {
            let set = batch.attributes.unwrap_or_default();
            attrs.size = batch
                .extents
                .iter()
                .fold(attrs.size, |size, it| size.max(it.offset + it.len));
            attrs.mode = set
                .mode
                .map_or(attrs.mode, |mode| libc::S_IFREG | mode & !libc::S_IFMT);
            (attrs.uid, attrs.gid) = (set.uid.unwrap_or(attrs.uid), set.gid.unwrap_or(attrs.gid));
            attrs.atime = set.atime.and_then(explicit_time).unwrap_or(attrs.atime);
            attrs.mtime = set.mtime.and_then(explicit_time).unwrap_or(attrs.mtime);
        }
        Ok(Some(attrs))
    }
}

impl WriteBuffers {
    /// Blocks until the changes buffered for `file` are applied or have failed.
    pub(in crate::fs) fn flush_file(&self, caller: Caller, file: Gfid) -> FsResult<()> {
        self.flush(Some(file), |it| it.wait_policy(&caller))
    }

    /// Blocks until the changes buffered for the replica set of `session` are applied or have
    /// failed.
    pub(in crate::fs) fn flush_set(&self, caller: Caller, session: &Session) -> FsResult<()> {
        self.flush_where(
            |it| it.session.set() == session.set(),
            |it| it.wait_policy(&caller),
        )
    }

    /// Blocks until the changes buffered for all files but `file` are applied or have failed.
    pub(in crate::fs) fn flush_except(&self, caller: Caller, file: Option<Gfid>) -> FsResult<()> {
        self.flush_where(|it| Some(it.gfid) != file, |it| it.wait_policy(&caller))
    }
}

/// Flushes the buffers together with the change logs, and reports lost writes.
#[derive(Clone, Copy)]
pub struct BufferFlusher<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that flushes the write-behind buffers to the bricks.
    pub fn buffer_flusher(&self) -> BufferFlusher<'_> {
        BufferFlusher { fs: self }
    }
}

impl BufferFlusher<'_> {
    /// Flushes the buffered writes of all files, and suspends buffering for the time `pause`,
    /// because this process is about to exit.
    ///
    /// # Errors
    /// Fails if that takes longer than `timeout`.
    pub fn drain(self, pause: Duration, timeout: Duration) -> FsResult<()> {
        self.fs.write_buffers.lock().suspended_until_ms = now_ms() + pause.as_millis() as u64;
        let deadline = mortar_sys::now() + timeout;
        self.fs.change_logs.drain(pause, deadline)?;
        self.fs
            .write_buffers
            .flush(None, |_| WaitPolicy::until(deadline))
    }

    /// Flushes the buffered changes of `file`, with the fsync `op` in the same request if possible.
    /// Returns `true` if the fsync was sent that way and has succeeded.
    pub(super) fn flush_and_sync(self, caller: Caller, file: Gfid, op: Fsync) -> FsResult<bool> {
        self.fs
            .change_logger()
            .flush_before(caller, &op::Op::Fsync(op))?;
        let sync = self
            .fs
            .write_buffers
            .lock()
            .files
            .get_mut(&file)
            .and_then(|it| it.buffer.add_sync(op));
        self.fs.write_buffers.flush_file(caller, file)?;
        self.fs.losses.check(caller, [file])?;
        Ok(sync.is_some_and(|it| it.succeeded.get().is_some()))
    }

    /// Flushes the buffered changes that must precede `op`.
    pub(in crate::fs) fn flush_before(self, caller: Caller, op: &op::Op) -> FsResult<()> {
        let flush = |file: Option<Gfid>| {
            self.fs
                .write_buffers
                .flush(file, |it| it.wait_policy(&caller))
        };
        self.fs.change_logger().flush_before(caller, op)?;
        // A file that lacks its data must not get a new name.
        let publish = |files: &[Option<Gfid>]| {
            flush(None)?;
            let handles = files
                .iter()
                .flatten()
                .flat_map(|it| self.fs.handles.files_of(*it));
            handles
                .filter(|it| it.is_writable)
                .try_for_each(|it| it.check_writes())
        };
        match op {
            op::Op::Link(Link { gfid, .. }) => publish(&[*gfid]),
            op::Op::Rename(Rename { gfid, to_gfid, .. }) => publish(&[*gfid, *to_gfid]),
            op::Op::Unlink(_) | op::Op::Rmdir(_) | op::Op::ReleaseOwner(_) => flush(None),
            op::Op::Setlock(set)
                if set
                    .lock
                    .is_some_and(|it| it.r#type() == LockType::LockUnlock) =>
            {
                flush(None)
            }
            op::Op::CopyRange(copy) => flush(copy.from).and_then(|()| flush(copy.to)),
            other => routing_target(other).map_or(Ok(()), |it| flush(Some(it))),
        }
    }
}

fn explicit_time(time: SetTime) -> Option<Timestamp> {
    time.explicit().map(|it| Timestamp {
        secs: it.secs,
        nanos: it.nanos,
    })
}
