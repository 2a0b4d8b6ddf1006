//! GETLK and SETLK. Locks are managed by the primary, so they apply across mounts.
//!
//! A blocking lock is requested repeatedly with a short wait, so that an interrupted caller gets a
//! prompt reply. That reply always waits for the outcome of the last request: a lock granted at
//! that moment belongs to the caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mortar_client::lease::OpenFilter;
use mortar_client::session::open_state::HeldLock;
use mortar_client::session::{Idempotency, Session, has_pending_signal};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{
    Caller, GetLock, Lock, LockKind, LockType, ReleaseOwner, SetLock, op, result,
};

use super::FileLocker;
use crate::cache::{NodeId, PageCacheState};
use crate::fs::coherence::invalidations::{Completion, Invalidation};
use crate::fs::file_io::handles::File;
use crate::fs::{Fs, FsResult, may_have_been_applied, object_of};

/// Maximum number of callers blocked on locks. Each occupies a thread.
const WAITERS_MAX: usize = 1024;
/// How long the primary may hold a blocking lock request before it replies EAGAIN. Bounds the delay
/// for an interrupted caller.
const SERVER_WAIT: Duration = Duration::from_millis(100);
/// Initial backoff when the primary refuses a blocking lock request without waiting.
const BACKOFF_INITIAL: Duration = Duration::from_millis(1);
/// Upper limit of the backoff, which doubles on each retry.
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// Interval at which a blocked caller is checked for signals, if the request loop does not deliver
/// interrupts.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Stack size of a lock waiter thread.
const WAITER_STACK_BYTES: usize = 256 << 10;
/// The end offset of a lock that extends to EOF.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// The inclusive byte range of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRange {
    /// First byte.
    pub start: u64,
    /// Last byte, 2^63-1 for the end of the file.
    pub end: u64,
}

/// The arguments of a lock, unlock or lock test request.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    /// The inode of the file.
    pub node: NodeId,
    /// The file handle through which the request is made.
    pub handle: u64,
    /// The kernel's lock owner.
    pub owner: u64,
    /// The caller's thread group ID, for every kind of lock. `F_GETLK` reports it to other
    /// processes.
    pub pid: u32,
    /// flock(2) or fcntl(2). Locks of the two kinds do not conflict.
    pub kind: LockKind,
    /// The request loop cannot tell whether this POSIX lock is really a flock.
    pub may_be_flock: bool,
    /// The byte range.
    pub range: LockRange,
    /// Shared, exclusive or unlock.
    pub lock_type: LockType,
}

/// A flag that is set when the caller of a blocking request is interrupted.
#[derive(Debug, Default)]
pub struct Interrupt(AtomicBool);

impl Interrupt {
    /// Marks the blocking request as interrupted by a signal.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns whether the blocking request has been interrupted by a signal.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Whether and how a lock request blocks on a conflict.
#[derive(Clone, Debug)]
pub enum LockWait {
    /// Fails immediately.
    No,
    /// Blocks until the lock is granted or the interrupt flag is set.
    UntilInterrupt(Arc<Interrupt>),
    /// Blocks until the lock is granted or polling finds a signal pending for the caller.
    UntilSignal,
}

/// Callback that receives the result of a SETLK. It may run on any thread.
pub type LockCallback = Box<dyn FnOnce(FsResult<()>) + Send>;

impl Fs {
    /// Returns a lock that conflicts with the requested one, or a lock of type
    /// [`LockType::LockUnlock`] if there is no conflict (`F_GETLK`). On a conflict, first waits for
    /// this mount's in-flight closes, which may release the lock. Fails with EIO if a lock held
    /// through the handle was lost.
    pub fn getlk(&self, caller: Caller, request: LockRequest) -> FsResult<Lock> {
        let file = self.handles.file(request.handle)?;
        file.check_locks()?;
        let lock = lock_of(&request);
        let get = GetLock {
            gfid: Some(file.gfid),
            lock: Some(lock),
        };
        let find_conflict = || {
            let (result, _, _) = self.read_op(caller, op::Op::Getlock(get))?;
            match result.ok {
                Some(result::Ok::Lock(lock)) => Ok(lock),
                _ => Err(FsError::Io),
            }
        };
        self.pending_releases.retry_after_releases(
            find_conflict,
            |outcome| matches!(outcome, Ok(lock) if lock.r#type() != LockType::LockUnlock),
        )
    }

    /// Acquires or releases a file lock and passes the result to `reply`. If the lock conflicts and
    /// `wait` allows blocking, a dedicated thread waits for it; with 1024 waiters already, the
    /// result is ENOLCK. Stale cached pages of the file are invalidated before a grant is reported.
    pub fn setlk(
        self: &Arc<Self>,
        caller: Caller,
        request: LockRequest,
        wait: LockWait,
        reply: LockCallback,
    ) {
        let is_final = matches!(wait, LockWait::No);
        let attempt = if is_final {
            LockAttempt::Only
        } else {
            LockAttempt::First
        };
        let try_lock = || self.file_locker().try_lock(caller, &request, attempt);
        let outcome = self
            .pending_releases
            .retry_after_releases(try_lock, |outcome| {
                is_final && matches!(outcome, Err(FsError::Again))
            });
        match outcome {
            Err(FsError::Again) if !is_final => wait_for_lock(self, caller, request, wait, reply),
            outcome => complete_lock(self, &request, outcome, reply),
        }
    }
}

impl FileLocker<'_> {
    /// Repeats `request` until it no longer conflicts, or `wait` is interrupted.
    fn lock_when_free(
        self,
        caller: Caller,
        request: &LockRequest,
        wait: &LockWait,
    ) -> FsResult<LockOutcome> {
        let mut backoff = BACKOFF_INITIAL;
        let mut watch = SignalWatch::of(caller);
        loop {
            let ended = match wait {
                LockWait::No => true,
                LockWait::UntilInterrupt(interrupt) => interrupt.is_set(),
                LockWait::UntilSignal => watch.is_signalled(),
            };
            if ended {
                return Err(FsError::Interrupted);
            }
            let began = mortar_sys::now();
            match self.try_lock(caller, request, LockAttempt::Waiting) {
                Err(FsError::Again) => {}
                outcome => return outcome,
            }
            if began.elapsed() < SERVER_WAIT / 2 {
                mortar_sys::sleep(backoff);
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }

    /// Sends one lock or unlock request to the primary. Fails with EAGAIN if a conflicting lock is
    /// still held after the wait of `attempt`. If the lock is granted, the result says whether the
    /// file's cached pages are stale.
    ///
    /// A lock that may have been granted is recorded locally even after an error, so that closing
    /// the file releases the lock.
    fn try_lock(
        self,
        caller: Caller,
        request: &LockRequest,
        attempt: LockAttempt,
    ) -> FsResult<LockOutcome> {
        let file = self.fs.handles.file(request.handle)?;
        file.check_locks()?;
        let session = self.fs.session_of(file.gfid)?;
        let opens = session.open_state();
        if request.lock_type == LockType::LockUnlock {
            return self.unlock(caller, request, &file);
        }
        session.register_local_opens(OpenFilter::File(file.gfid), &session.wait_policy(&caller))?;
        let holder = mortar_proto::mount::Holder {
            handle: request.handle,
            owner: request.owner,
            process: request.pid,
            requested_ms: mortar_sys::now_ms(),
            is_flock: request.kind == LockKind::LockFlock,
            is_in_service: self.fs.callers.is_lock_of_service(caller, &file),
        };
        let held = HeldLock::new(
            self.fs.store(),
            file.gfid,
            holder,
            request.kind,
            file.locks_lost.clone(),
        );
        let incarnation = session.incarnation_number();
        let ops = vec![set_lock_op(file.gfid, request, attempt)];
        let outcome =
            self.fs
                .send_ops_for_files(&[&file], caller, ops, &[], Idempotency::Repeatable);
        if outcome
            .as_ref()
            .is_err_and(|error| may_have_been_applied(*error))
        {
            // The lock may have been granted. Record it, so that it is released on close.
            opens.lock_granted(file.gfid, held.clone(), incarnation)?;
        }
        let mut reply = outcome?;
        let result = reply.take(0)?;
        let granting_session = self.fs.router.session_with(reply.set)?;
        granting_session
            .open_state()
            .lock_granted(file.gfid, held, reply.incarnation)?;
        self.fs.handles.discard_prefetched(file.gfid);
        let data_counter = match object_of(&result, file.gfid) {
            Some(object) => object.data_counter,
            None => {
                self.fs.inodes.expire(request.node);
                0
            }
        };
        Ok(
            match self.fs.inodes.validate_pages(request.node, data_counter) {
                PageCacheState::Empty | PageCacheState::Current => LockOutcome::PagesValid,
                PageCacheState::Stale => LockOutcome::PagesStale { data_counter },
            },
        )
    }

    /// Releases the requested lock range on the primary, unless the owner holds no locks on the
    /// file.
    ///
    /// A whole-file unlock removes the client's records of the owner's locks before sending, and
    /// restores them on failure. Removing them after the reply could erase a lock that another
    /// thread of the owner has acquired meanwhile.
    fn unlock(self, caller: Caller, request: &LockRequest, file: &File) -> FsResult<LockOutcome> {
        let session = self.fs.session_of(file.gfid)?;
        let opens = session.open_state();
        if !opens.holds_lock(file.gfid, request.owner, request.kind) {
            return Ok(LockOutcome::PagesValid);
        }
        self.prepare_unlock(caller, &session)?;
        let whole = LockRange {
            start: 0,
            end: OFFSET_MAX,
        };
        let incarnation = session.incarnation_number();
        let taken = match request.range == whole {
            true => opens.take_locks_of(file.gfid, request.owner, request.kind),
            false => Vec::new(),
        };
        let ops = vec![set_lock_op(file.gfid, request, LockAttempt::Only)];
        let reply = self
            .fs
            .send_ops_for_files(&[file], caller, ops, &[], Idempotency::Repeatable);
        let outcome = reply.and_then(|mut reply| reply.take(0));
        if outcome.is_err() {
            opens.restore_locks(file.gfid, taken, incarnation);
        }
        outcome.map(|_| LockOutcome::PagesValid)
    }

    /// Prepares an unlock in `session`: flushes the buffered changes and cancels the abandoned
    /// requests, which must not take effect after the unlock.
    ///
    /// The lock must still be in the open table. If it is lost during this wait, only its record
    /// there makes the buffered writes fail.
    pub(in crate::fs) fn prepare_unlock(self, caller: Caller, session: &Session) -> FsResult<()> {
        self.fs
            .buffer_flusher()
            .flush_before(caller, &op::Op::ReleaseOwner(ReleaseOwner::default()))?;
        // The unlock itself cancels the abandoned requests of its replica set.
        let sessions = self.fs.router.sessions();
        let others = sessions.iter().filter(|it| it.set() != session.set());
        others.for_each(|it| it.cancel_abandoned());
        Ok(())
    }
}

/// Starts a thread that waits for the lock and then calls `reply`. Replies ENOLCK if there are too
/// many such threads.
fn wait_for_lock(
    fs: &Arc<Fs>,
    caller: Caller,
    request: LockRequest,
    wait: LockWait,
    reply: LockCallback,
) {
    if fs.lock_requests.waiters.fetch_add(1, Ordering::Relaxed) >= WAITERS_MAX {
        fs.lock_requests.waiters.fetch_sub(1, Ordering::Relaxed);
        return reply(Err(FsError::NoLocks));
    }
    let owned = fs.clone();
    // The callback is sent separately from the closure, so that it is not lost if the spawn
    // fails.
    let (send, receive) = std::sync::mpsc::sync_channel::<LockCallback>(1);
    let thread = mortar_sys::spawn_with_stack("lock-waiter", WAITER_STACK_BYTES, move || {
        let fs = owned;
        let outcome = fs.file_locker().lock_when_free(caller, &request, &wait);
        fs.lock_requests.waiters.fetch_sub(1, Ordering::Relaxed);
        if let Ok(reply) = receive.recv() {
            complete_lock(&fs, &request, outcome, reply);
        }
    });
    match thread {
        Ok(_) => {
            let _ = send.send(reply);
        }
        Err(_) => {
            fs.lock_requests.waiters.fetch_sub(1, Ordering::Relaxed);
            reply(Err(FsError::NoLocks));
        }
    }
}

/// Completes a lock request by passing `outcome` to the callback. A grant is a cache validation
/// point, so stale cached pages of the file are invalidated first.
fn complete_lock(
    fs: &Arc<Fs>,
    request: &LockRequest,
    outcome: FsResult<LockOutcome>,
    reply: LockCallback,
) {
    match outcome {
        Ok(LockOutcome::PagesStale { data_counter }) => {
            let owned = fs.clone();
            let node = request.node;
            let then: Completion = Box::new(move || {
                owned.record_pages_invalidated(node, data_counter);
                reply(Ok(()));
            });
            let then = Some(then);
            fs.invalidations.push(Invalidation::Pages { node, then });
        }
        Ok(LockOutcome::PagesValid) => reply(Ok(())),
        Err(error) => reply(Err(error)),
    }
}

/// The state of the page cache after a successful lock or unlock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LockOutcome {
    /// The file's cached pages are valid.
    PagesValid,
    /// The cached pages must be invalidated first. Later reads see the version `data_counter`.
    PagesStale { data_counter: u64 },
}

/// The place of one request among those of a lock call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockAttempt {
    /// The call does not block.
    Only,
    /// After a conflict, a waiter thread continues.
    First,
    /// That of a waiter thread. The primary holds it for [`SERVER_WAIT`].
    Waiting,
}

fn set_lock_op(gfid: Gfid, request: &LockRequest, attempt: LockAttempt) -> op::Op {
    op::Op::Setlock(SetLock {
        gfid: Some(gfid),
        lock: Some(lock_of(request)),
        wait_ms: match attempt {
            LockAttempt::Only | LockAttempt::First => 0,
            LockAttempt::Waiting => SERVER_WAIT.as_millis() as u32,
        },
        will_wait: attempt == LockAttempt::First,
    })
}

/// Polls a caller for pending signals, for request loops that do not deliver interrupts.
struct SignalWatch {
    pid: u32,
    polled_at: Instant,
    was_pending: bool,
}

impl SignalWatch {
    fn of(caller: Caller) -> Self {
        SignalWatch {
            pid: caller.pid,
            polled_at: mortar_sys::now(),
            was_pending: false,
        }
    }

    /// Returns whether a signal should interrupt the caller's wait for a lock. The signal must be
    /// pending at two consecutive polls, because another thread may be about to handle it. Returns
    /// `false` without polling if the previous poll was less than 200 ms ago.
    fn is_signalled(&mut self) -> bool {
        if self.polled_at.elapsed() < SIGNAL_POLL_INTERVAL {
            return false;
        }
        self.polled_at = mortar_sys::now();
        let before = std::mem::replace(&mut self.was_pending, has_pending_signal(self.pid));
        before && self.was_pending
    }
}

fn lock_of(request: &LockRequest) -> Lock {
    Lock {
        kind: request.kind.into(),
        r#type: request.lock_type.into(),
        start: request.range.start,
        end: request.range.end,
        owner: request.owner,
        pid: request.pid,
        handle: request.handle,
        session: 0,
        may_be_flock: request.may_be_flock,
    }
}
