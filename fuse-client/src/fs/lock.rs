//! GETLK and SETLK. Locks are managed by the primary, so they apply across mounts.
//!
//! A blocking lock is requested repeatedly with a short wait, so that an interrupted caller gets a
//! prompt reply. That reply always waits for the outcome of the last request: a lock granted at
//! that moment belongs to the caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetLock, Lock, LockKind, LockType, SetLock, op, result};

use super::handles::File;
use super::notes::{Note, Then};
use super::{Fs, FsResult, is_uncertain, object_of};
use crate::cache::{Cached, NodeId};
use mortar_client::session::holdings::HeldLock;
use mortar_client::session::{Effect, signal_waits};

/// Maximum number of callers blocked on locks. Each occupies a thread.
const WAITERS_MAX: usize = 1024;
/// How long the primary may hold a blocking lock request before it replies EAGAIN. Bounds the delay
/// for an interrupted caller.
const WAIT: Duration = Duration::from_millis(100);
/// Initial backoff when the primary refuses a blocking lock request without waiting.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
/// Upper limit of the backoff, which doubles on each retry.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Interval at which a blocked caller is checked for signals, if the request loop does not deliver
/// interrupts.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Stack size of a lock waiter thread.
const WAITER_STACK_BYTES: usize = 256 << 10;
/// The end offset of a lock that extends to EOF.
const TO_THE_END: u64 = i64::MAX as u64;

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
pub struct LockAsk {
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
    pub how: LockType,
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
pub type LockAnswer = Box<dyn FnOnce(FsResult<()>) + Send>;

/// The number of callers blocked on locks.
#[derive(Debug, Default)]
pub struct Waiters(AtomicUsize);

impl Fs {
    /// Returns a lock that conflicts with the requested one, or a lock of type
    /// [`LockType::LockUnlock`] if there is no conflict (`F_GETLK`).
    pub fn getlk(&self, caller: Caller, ask: LockAsk) -> FsResult<Lock> {
        let file = self.handles.file(ask.handle)?;
        file.usable()?;
        let lock = lock_of(&ask);
        let get = GetLock {
            gfid: Some(file.gfid),
            lock: Some(lock),
        };
        let in_the_way = || {
            let (result, _, _) = self.read_op(caller, op::Op::Getlock(get))?;
            match result.ok {
                Some(result::Ok::Lock(lock)) => Ok(lock),
                _ => Err(FsError::Io),
            }
        };
        self.beside_closes(
            in_the_way,
            |outcome| matches!(outcome, Ok(lock) if lock.r#type() != LockType::LockUnlock),
        )
    }

    /// Runs a lock request. If it is refused, waits for in-flight RELEASE requests and retries once
    /// if any of them released locks: close(2) returns before its locks are released.
    fn beside_closes<T>(&self, ask: impl Fn() -> T, is_refused: impl Fn(&T) -> bool) -> T {
        let unlocked = self.closes.count();
        let outcome = ask();
        if is_refused(&outcome) {
            self.closes.wait();
            if self.closes.count() != unlocked {
                return ask();
            }
        }
        outcome
    }

    /// Acquires or releases a file lock and passes the result to the callback. If the lock
    /// conflicts and `wait` allows blocking, a dedicated thread waits for it.
    pub fn setlk(
        self: &Arc<Self>,
        caller: Caller,
        ask: LockAsk,
        wait: LockWait,
        answer: LockAnswer,
    ) {
        let try_lock = || self.try_lock(caller, &ask, Duration::ZERO);
        let is_final = matches!(wait, LockWait::No);
        let outcome = self.beside_closes(try_lock, |outcome| {
            is_final && matches!(outcome, Err(FsError::Again))
        });
        match outcome {
            Err(FsError::Again) if !is_final => self.wait_for_lock(caller, ask, wait, answer),
            outcome => self.lock_judged(&ask, outcome, answer),
        }
    }

    fn wait_for_lock(
        self: &Arc<Self>,
        caller: Caller,
        ask: LockAsk,
        wait: LockWait,
        answer: LockAnswer,
    ) {
        if self.lock_waiters.0.fetch_add(1, Ordering::Relaxed) >= WAITERS_MAX {
            self.lock_waiters.0.fetch_sub(1, Ordering::Relaxed);
            return answer(Err(FsError::NoLocks));
        }
        let fs = self.clone();
        // The callback is sent separately from the closure, so that it is not lost if the spawn
        // fails.
        let (send, receive) = std::sync::mpsc::sync_channel::<LockAnswer>(1);
        let thread = std::thread::Builder::new()
            .name("lock-waiter".to_owned())
            .stack_size(WAITER_STACK_BYTES)
            .spawn(move || {
                let outcome = fs.lock_when_free(caller, &ask, &wait);
                fs.lock_waiters.0.fetch_sub(1, Ordering::Relaxed);
                if let Ok(answer) = receive.recv() {
                    fs.lock_judged(&ask, outcome, answer);
                }
            });
        match thread {
            Ok(_) => {
                let _ = send.send(answer);
            }
            Err(_) => {
                self.lock_waiters.0.fetch_sub(1, Ordering::Relaxed);
                answer(Err(FsError::NoLocks));
            }
        }
    }

    fn lock_when_free(&self, caller: Caller, ask: &LockAsk, wait: &LockWait) -> FsResult<Granted> {
        let mut pause = PAUSE_FIRST;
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
            let began = Instant::now();
            match self.try_lock(caller, ask, WAIT) {
                Err(FsError::Again) => {}
                outcome => return outcome,
            }
            if began.elapsed() < WAIT / 2 {
                std::thread::sleep(pause);
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }

    /// Sends one lock or unlock request, which the primary may hold for up to `wait`. On success,
    /// returns whether the file's cached pages must be invalidated.
    fn try_lock(&self, caller: Caller, ask: &LockAsk, wait: Duration) -> FsResult<Granted> {
        let file = self.handles.file(ask.handle)?;
        file.usable()?;
        let session = self.session_of(file.gfid)?;
        let holdings = session.holdings();
        if ask.how == LockType::LockUnlock {
            return self.unlock(caller, ask, &file);
        }
        let held = HeldLock {
            owner: ask.owner,
            process: ask.pid,
            requested_at: super::fence::since_boot(),
            handle: ask.handle,
            kind: ask.kind,
            lost: file.locks_lost.clone(),
        };
        let life = session.life_number();
        let ops = vec![set_lock(file.gfid, ask, wait)];
        let outcome = self.ask_through(&[&file], caller, ops, &[], Effect::Repeatable);
        if outcome.as_ref().is_err_and(|error| is_uncertain(*error)) {
            // The lock may have been granted. Record it, so that it is released on close.
            holdings.lock_granted(file.gfid, held.clone(), life)?;
        }
        let mut answer = outcome?;
        let result = answer.take(0)?;
        let there = self.router.session_with(answer.set)?;
        there
            .holdings()
            .lock_granted(file.gfid, held, answer.life)?;
        for handle in self.handles.of(file.gfid) {
            handle.drop_head();
        }
        let data_counter = match object_of(&result, file.gfid) {
            Some(object) => object.data_counter,
            None => {
                self.inodes.expire(ask.node);
                0
            }
        };
        Ok(match self.inodes.validate(ask.node, data_counter) {
            Cached::Nothing | Cached::Current => Granted::PagesRight,
            Cached::Stale => Granted::PagesStale { data_counter },
        })
    }

    /// Releases the requested lock range on the primary, unless the owner holds no locks on the
    /// file.
    ///
    /// A whole-file unlock removes the owner's local lock records first, and restores them if the
    /// primary does not confirm. Removing them afterwards could discard a later grant to another
    /// thread of the same owner.
    fn unlock(&self, caller: Caller, ask: &LockAsk, file: &File) -> FsResult<Granted> {
        let session = self.session_of(file.gfid)?;
        let holdings = session.holdings();
        if !holdings.holds_lock(file.gfid, ask.owner, ask.kind) {
            return Ok(Granted::PagesRight);
        }
        let whole = LockRange {
            start: 0,
            end: TO_THE_END,
        };
        let life = session.life_number();
        let taken = match ask.range == whole {
            true => holdings.take_locks_of(file.gfid, ask.owner, ask.kind),
            false => Vec::new(),
        };
        let ops = vec![set_lock(file.gfid, ask, Duration::ZERO)];
        let answer = self.ask_through(&[file], caller, ops, &[], Effect::Repeatable);
        let outcome = answer.and_then(|mut answer| answer.take(0));
        if outcome.is_err() {
            holdings.put_back(file.gfid, taken, life);
        }
        outcome.map(|_| Granted::PagesRight)
    }

    /// Completes a lock request by passing `outcome` to the callback. A grant is a cache validation
    /// point, so stale cached pages of the file are invalidated first.
    fn lock_judged(
        self: &Arc<Self>,
        ask: &LockAsk,
        outcome: FsResult<Granted>,
        answer: LockAnswer,
    ) {
        match outcome {
            Ok(Granted::PagesStale { data_counter }) => {
                let (fs, node) = (self.clone(), ask.node);
                let then: Then = Box::new(move || {
                    fs.pages_dropped(node, data_counter);
                    answer(Ok(()));
                });
                let then = Some(then);
                self.notes.push(Note::DropPages { node, then });
            }
            Ok(Granted::PagesRight) => answer(Ok(())),
            Err(error) => answer(Err(error)),
        }
    }
}

/// The state of the page cache after a successful lock or unlock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Granted {
    /// The file's cached pages are valid.
    PagesRight,
    /// The cached pages must be invalidated first. Later reads see the version `data_counter`.
    PagesStale { data_counter: u64 },
}

fn set_lock(gfid: Gfid, ask: &LockAsk, wait: Duration) -> op::Op {
    op::Op::Setlock(SetLock {
        gfid: Some(gfid),
        lock: Some(lock_of(ask)),
        wait_ms: wait.as_millis() as u32,
    })
}

/// Polls a caller for pending signals, for request loops that do not deliver interrupts.
struct SignalWatch {
    pid: u32,
    looked_at: Instant,
    seen: bool,
}

impl SignalWatch {
    fn of(caller: Caller) -> Self {
        SignalWatch {
            pid: caller.pid,
            looked_at: Instant::now(),
            seen: false,
        }
    }

    /// Returns whether the caller had a signal pending at two consecutive polls. One is not enough,
    /// because another thread of the process may be about to handle the signal.
    fn is_signalled(&mut self) -> bool {
        if self.looked_at.elapsed() < LOOK_EVERY {
            return false;
        }
        self.looked_at = Instant::now();
        let before = std::mem::replace(&mut self.seen, signal_waits(self.pid));
        before && self.seen
    }
}

fn lock_of(ask: &LockAsk) -> Lock {
    Lock {
        kind: ask.kind.into(),
        r#type: ask.how.into(),
        start: ask.range.start,
        end: ask.range.end,
        owner: ask.owner,
        pid: ask.pid,
        handle: ask.handle,
        session: 0,
        may_be_flock: ask.may_be_flock,
    }
}
