//! Restores the kernel's order among requests that different threads read concurrently.
//!
//! With ASYNC_DIO, an asynchronous append larger than one request arrives as several chunks at
//! once. The primary writes each chunk at the current end of file, so the chunks must reach it in
//! offset order, although different threads read them. The kernel starts no other append to that
//! file while one is in flight.
//!
//! /dev/fuse delivers messages in queue order. So once no other thread holds an earlier message
//! that it has not recorded here, all earlier chunks of an append are known. Request IDs show this:
//! they are consecutive, except for requests cancelled before they were read. If there is a gap,
//! the state of the reader threads is checked instead.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::FsError;

use crate::cache::NodeId;

/// Increment between request IDs; ordinary requests have even IDs.
const STEP: u64 = 2;
/// Maximum number of missing request IDs to track. Must exceed the number of threads.
const MISSING_MAX: usize = 256;
/// Time within which a message that another thread is reading is normally recorded.
const ON_ITS_WAY: Duration = Duration::from_micros(200);
const LOOK_EVERY: Duration = Duration::from_micros(50);
/// Time within which the worker threads are assumed to drain the kernel's queue.
const QUEUE_TAKEN_WITHIN: Duration = Duration::from_millis(100);

/// One WRITE request of a direct append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The file being appended to.
    pub node: NodeId,
    /// The file offset that the kernel assumes for this chunk.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
}

/// Returns whether the thread with this ID is blocked reading /dev/fuse, and so holds no message.
pub type IsAsleep = fn(i32) -> bool;

/// Tracks received request IDs and serializes append chunks. Shared by the loop's threads.
pub struct Order {
    readers: Vec<Reader>,
    is_asleep: IsAsleep,
    state: Mutex<State>,
    moved: Condvar,
}

/// The state of one thread that reads /dev/fuse.
#[derive(Default)]
struct Reader {
    thread: AtomicI32,
    /// Sequence counter; odd while the thread may hold a message that is not recorded yet.
    round: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The highest request ID received.
    highest: u64,
    /// Request IDs below `highest` that have not been received.
    missing: BTreeSet<u64>,
    appends: HashMap<NodeId, Append>,
    waiting: usize,
}

/// An in-flight append.
#[derive(Default)]
struct Append {
    /// Its pending chunks, keyed by (offset, request ID).
    pieces: BTreeMap<(u64, u64), Progress>,
    /// End offset and error of a failed chunk. The chunk at that offset fails with the same error.
    failed: Option<(u64, FsError)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Waits,
    Runs,
}

/// Guard that lets one append chunk run. Dropping it unblocks the file's next chunk.
pub struct Turn {
    order: Arc<Order>,
    piece: Piece,
    unique: u64,
    outcome: Result<(), FsError>,
}

impl Order {
    /// Creates a request order tracker for `threads` reader threads. `is_asleep` tests whether a
    /// thread is blocked reading /dev/fuse.
    pub fn new(threads: usize, is_asleep: IsAsleep) -> Self {
        Order {
            readers: (0..threads).map(|_| Reader::default()).collect(),
            is_asleep,
            state: Mutex::default(),
            moved: Condvar::new(),
        }
    }

    /// Records that the calling thread, with index `reader`, is about to read from /dev/fuse and
    /// may from now on hold an unrecorded message.
    pub fn reads(&self, reader: usize) {
        let reader = &self.readers[reader];
        if reader.thread.load(Ordering::Relaxed) == 0 {
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            reader.thread.store(thread, Ordering::Relaxed);
        }
        let round = reader.round.load(Ordering::Relaxed);
        reader.round.store((round + 1) | 1, Ordering::SeqCst);
    }

    /// Records that thread `reader` has returned from reading /dev/fuse. `message` is the request
    /// ID with the append chunk, if the request is one; `None` means that no request was read.
    pub fn came(&self, reader: usize, message: Option<(u64, Option<Piece>)>) {
        if let Some((unique, piece)) = message {
            let mut state = self.lock();
            state.count(unique);
            if let Some(piece) = piece {
                let append = state.appends.entry(piece.node).or_default();
                append
                    .pieces
                    .insert((piece.offset, unique), Progress::Waits);
            }
            if state.waiting > 0 {
                self.moved.notify_all();
            }
        }
        let reader = &self.readers[reader];
        let round = reader.round.load(Ordering::Relaxed);
        reader.round.store((round | 1) + 1, Ordering::SeqCst);
    }

    /// Blocks until all earlier append chunks of the same file have completed, then returns the
    /// guard under which the already recorded chunk of request `unique` runs.
    ///
    /// # Errors
    /// The error of the immediately preceding chunk, if that chunk failed.
    pub fn turn(self: &Arc<Self>, unique: u64, piece: Piece) -> Result<Turn, FsError> {
        let mut state = self.after_earlier(unique);
        loop {
            match state.next_step(unique, piece) {
                Step::Wait => state = self.wait(state, None),
                Step::Run => {
                    return Ok(Turn {
                        order: self.clone(),
                        piece,
                        unique,
                        outcome: Err(FsError::Io),
                    });
                }
                Step::Fail(error) => {
                    drop(state);
                    self.end(unique, piece, Err(error));
                    return Err(error);
                }
            }
        }
    }

    /// Blocks until every request that the kernel sent before request `unique` has been recorded by
    /// its reader thread, or is known to be cancelled.
    pub fn wait_for_earlier(&self, unique: u64) {
        drop(self.after_earlier(unique));
    }

    fn after_earlier(&self, unique: u64) -> MutexGuard<'_, State> {
        let came_at = Instant::now();
        let mut state = self.lock();
        while state.lacks_before(unique) {
            if let Some(left) = ON_ITS_WAY.checked_sub(came_at.elapsed()) {
                state = self.wait(state, Some(left));
            } else {
                drop(state);
                self.wait_for_readers();
                state = self.lock();
                // Requests that are still missing were cancelled before they were read.
                state.missing = state.missing.split_off(&unique);
            }
        }
        state
    }

    fn end(&self, unique: u64, piece: Piece, outcome: Result<(), FsError>) {
        let mut state = self.lock();
        if let Some(append) = state.appends.get_mut(&piece.node) {
            append.pieces.remove(&(piece.offset, unique));
            append.failed = outcome.err().map(|error| (piece.offset + piece.len, error));
            if append.pieces.is_empty() {
                state.appends.remove(&piece.node);
            }
        }
        if state.waiting > 0 {
            self.moved.notify_all();
        }
    }

    /// Blocks until every reader thread has recorded any message that it had already read from
    /// /dev/fuse at the time of this call.
    pub fn wait_for_readers(&self) {
        for reader in &self.readers {
            let round = reader.round.load(Ordering::SeqCst);
            let is_away = || reader.round.load(Ordering::SeqCst) == round;
            while round % 2 == 1 && is_away() {
                if (self.is_asleep)(reader.thread.load(Ordering::Relaxed)) {
                    break;
                }
                std::thread::sleep(LOOK_EVERY);
            }
        }
    }

    /// Blocks until every request already queued in the kernel has been read and recorded (best
    /// effort).
    ///
    /// While a request is pending, some reader is awake: the one woken for it, or another that took
    /// it first. So the queue is empty once all readers are asleep. Under constant load that may
    /// never be observed, but then the queue drains quickly, so the wait is bounded by a timeout.
    pub fn wait_for_queued(&self) {
        let began = Instant::now();
        let rounds = || -> Vec<u64> {
            let readers = self.readers.iter();
            readers.map(|it| it.round.load(Ordering::SeqCst)).collect()
        };
        while began.elapsed() < QUEUE_TAKEN_WITHIN {
            let before = rounds();
            let reads = |(reader, round): (&Reader, &u64)| {
                let thread = reader.thread.load(Ordering::Relaxed);
                (round % 2 == 1).then(|| (self.is_asleep)(thread))
            };
            let mut asleep = self
                .readers
                .iter()
                .zip(&before)
                .filter_map(reads)
                .peekable();
            // Without any reader there is no evidence that the queue is empty.
            if asleep.peek().is_some() && asleep.all(|is_asleep| is_asleep) && rounds() == before {
                return;
            }
            std::thread::sleep(LOOK_EVERY);
        }
        self.wait_for_readers();
    }

    fn wait<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        at_most: Option<Duration>,
    ) -> MutexGuard<'a, State> {
        state.waiting += 1;
        let mut state = match at_most {
            Some(at_most) => {
                let waited = self.moved.wait_timeout(state, at_most);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
            None => {
                let waited = self.moved.wait(state);
                waited.unwrap_or_else(PoisonError::into_inner)
            }
        };
        state.waiting -= 1;
        state
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

enum Step {
    Wait,
    Run,
    Fail(FsError),
}

impl State {
    fn count(&mut self, unique: u64) {
        if !unique.is_multiple_of(STEP) {
            // An odd ID is an INTERRUPT, whose ID derives from the interrupted request.
            return;
        }
        if unique < self.highest {
            self.missing.remove(&unique);
            return;
        }
        if self.highest != 0 {
            let nearest = unique.saturating_sub(MISSING_MAX as u64 * STEP);
            let first = (self.highest + STEP).max(nearest);
            self.missing.extend((first..unique).step_by(STEP as usize));
            while self.missing.len() > MISSING_MAX {
                self.missing.pop_first();
            }
        }
        self.highest = unique;
    }

    fn lacks_before(&self, unique: u64) -> bool {
        self.missing.range(..unique).next().is_some()
    }

    fn next_step(&mut self, unique: u64, piece: Piece) -> Step {
        let Some(append) = self.appends.get_mut(&piece.node) else {
            return Step::Run;
        };
        let runs = append.pieces.values().any(|one| *one == Progress::Runs);
        match append.pieces.first_entry() {
            Some(first) if !runs && *first.key() == (piece.offset, unique) => {
                if let Some((from, error)) = append.failed
                    && from == piece.offset
                {
                    return Step::Fail(error);
                }
                *first.into_mut() = Progress::Runs;
                Step::Run
            }
            _ => Step::Wait,
        }
    }
}

impl Turn {
    /// Releases the guard with the append chunk's result, unblocking the file's next chunk. An
    /// error also fails the chunks that follow contiguously.
    pub fn ends(mut self, outcome: Result<(), FsError>) {
        self.outcome = outcome;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.order.end(self.unique, self.piece, self.outcome);
    }
}

/// Returns whether the thread with ID `thread` is in interruptible sleep (state S in /proc). A
/// thread that is copying a FUSE message is either running or in uninterruptible sleep. Without
/// /proc, waits 20 ms and returns `true`.
pub fn is_asleep(thread: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{thread}/stat"));
    match stat {
        // The thread name before the state may contain any character.
        Ok(stat) => stat
            .rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with('S')),
        Err(_) => {
            // The state is unknown without /proc, but copying a message takes less than this.
            std::thread::sleep(Duration::from_millis(20));
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);
    const LEN: u64 = 100;

    fn piece(offset: u64) -> Piece {
        Piece {
            node: NodeId(7),
            offset,
            len: LEN,
        }
    }

    /// Acquires a chunk's guard on a new thread and returns a channel that receives the result.
    fn asks(order: &Arc<Order>, unique: u64, offset: u64) -> Receiver<Result<Turn, FsError>> {
        let (send, receive) = channel();
        let order = order.clone();
        std::thread::spawn(move || send.send(order.turn(unique, piece(offset))));
        receive
    }

    fn comes(order: &Order, reader: usize, unique: u64, piece: Option<Piece>) {
        order.reads(reader);
        order.came(reader, Some((unique, piece)));
    }

    #[test]
    fn a_piece_waits_for_one_that_another_thread_still_copies() {
        let order = Arc::new(Order::new(3, |_| false));
        comes(&order, 0, 2, None);
        order.reads(0);
        comes(&order, 1, 6, Some(piece(LEN)));
        let later = asks(&order, 6, LEN);
        std::thread::sleep(10 * ON_ITS_WAY);
        assert!(
            later.try_recv().is_err(),
            "an earlier chunk may still be unrecorded"
        );
        order.came(0, Some((4, Some(piece(0)))));
        let first = asks(&order, 4, 0).recv_timeout(PATIENCE).unwrap();
        assert!(later.try_recv().is_err(), "two chunks ran concurrently");
        first.unwrap().ends(Ok(()));
        later.recv_timeout(PATIENCE).unwrap().unwrap().ends(Ok(()));
        assert!(order.lock().appends.is_empty());
    }

    #[test]
    fn a_request_that_was_taken_back_holds_nobody_up_for_long() {
        static SLEEPS: AtomicBool = AtomicBool::new(false);
        let order = Arc::new(Order::new(2, |_| SLEEPS.load(Ordering::SeqCst)));
        comes(&order, 0, 2, None);
        order.reads(0);
        comes(&order, 1, 8, Some(piece(0)));
        let asked = asks(&order, 8, 0);
        std::thread::sleep(10 * ON_ITS_WAY);
        assert!(asked.try_recv().is_err(), "the other thread may hold the missing request");
        SLEEPS.store(true, Ordering::SeqCst);
        asked.recv_timeout(PATIENCE).unwrap().unwrap().ends(Ok(()));
        assert!(order.lock().missing.is_empty());
    }

    /// The kernel wakes one thread for a request, but another reader may take the request first.
    #[test]
    fn what_another_thread_took_first_is_waited_for() {
        static AWAKE: AtomicI32 = AtomicI32::new(0);
        let me = || rustix::thread::gettid().as_raw_nonzero().get();
        let order = Arc::new(Order::new(2, |thread| {
            thread != AWAKE.load(Ordering::SeqCst)
        }));
        AWAKE.store(me(), Ordering::SeqCst);
        order.reads(0);
        let waiter = {
            let order = order.clone();
            std::thread::spawn(move || order.wait_for_queued())
        };
        let quicker = {
            let order = order.clone();
            std::thread::spawn(move || {
                order.reads(1);
                AWAKE.store(me(), Ordering::SeqCst);
                std::thread::sleep(10 * ON_ITS_WAY);
                order
            })
        };
        let order = quicker.join().unwrap();
        assert!(!waiter.is_finished());
        order.came(1, Some((2, None)));
        waiter.join().unwrap();
    }

    #[test]
    fn what_follows_a_failed_piece_fails_and_the_next_append_does_not() {
        let order = Arc::new(Order::new(1, |_| true));
        for number in 0..3 {
            comes(&order, 0, 2 + 2 * number, Some(piece(number * LEN)));
        }
        let turn = |number: u64| order.turn(2 + 2 * number, piece(number * LEN));
        turn(0).unwrap().ends(Err(FsError::NoSpace));
        assert_eq!(turn(1).err(), Some(FsError::NoSpace));
        assert_eq!(turn(2).err(), Some(FsError::NoSpace));
        comes(&order, 0, 8, Some(piece(LEN)));
        let dropped = order.turn(8, piece(LEN)).unwrap();
        comes(&order, 0, 10, Some(piece(2 * LEN)));
        drop(dropped);
        assert_eq!(order.turn(10, piece(2 * LEN)).err(), Some(FsError::Io));
    }

    #[test]
    fn numbers_that_leave_gaps_are_remembered_within_bounds() {
        let mut state = State::default();
        for unique in [100, 104, 103, 1_000_000] {
            state.count(unique);
        }
        assert_eq!(state.missing.len(), MISSING_MAX);
        assert!(state.lacks_before(1_000_000));
        state.count(1_000_002);
        state.missing = state.missing.split_off(&1_000_002);
        assert!(!state.lacks_before(1_000_004));
    }

    #[test]
    fn a_thread_that_runs_is_not_asleep() {
        assert!(!is_asleep(rustix::thread::gettid().as_raw_nonzero().get()));
        let (send, receive) = channel();
        let (stop, stopped) = channel::<()>();
        let sleeper = std::thread::spawn(move || {
            send.send(rustix::thread::gettid().as_raw_nonzero().get())
                .unwrap();
            let _ = stopped.recv();
        });
        let thread = receive.recv().unwrap();
        let began = Instant::now();
        while !is_asleep(thread) {
            assert!(began.elapsed() < PATIENCE);
        }
        drop(stop);
        sleeper.join().unwrap();
    }
}
