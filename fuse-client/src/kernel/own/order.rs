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
const REQUEST_ID_STEP: u64 = 2;
/// Maximum number of missing request IDs to track. Must exceed the number of threads.
const MISSING_MAX: usize = 256;
/// Time within which a message that another thread is reading is normally recorded.
const READ_GRACE: Duration = Duration::from_micros(200);
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Time within which the worker threads are assumed to drain the kernel's queue.
const QUEUE_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// One WRITE request of a direct append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppendChunk {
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
pub struct RequestOrder {
    readers: Vec<Reader>,
    is_asleep: IsAsleep,
    state: Mutex<State>,
    changed: Condvar,
}

/// The state of one thread that reads /dev/fuse.
#[derive(Default)]
struct Reader {
    thread: AtomicI32,
    /// Sequence counter; odd while the thread may hold a message that is not recorded yet.
    sequence: AtomicU64,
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
    chunks: BTreeMap<(u64, u64), Progress>,
    /// End offset and error of a failed chunk. The chunk at that offset fails with the same error.
    failed: Option<(u64, FsError)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Waiting,
    Running,
}

/// Guard that lets one append chunk run. Dropping it unblocks the file's next chunk.
pub struct AppendGuard {
    order: Arc<RequestOrder>,
    chunk: AppendChunk,
    unique: u64,
    outcome: Result<(), FsError>,
}

impl RequestOrder {
    /// Creates the tracker that restores the kernel's order among FUSE requests read concurrently
    /// by `threads` threads. `is_asleep` tests whether a thread is blocked reading /dev/fuse.
    pub fn new(threads: usize, is_asleep: IsAsleep) -> Self {
        RequestOrder {
            readers: (0..threads).map(|_| Reader::default()).collect(),
            is_asleep,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Records that the calling thread, with index `reader`, is about to read a request from
    /// /dev/fuse. Threads that need all earlier requests to be registered then wait until this
    /// thread calls [`RequestOrder::end_read`] or is found sleeping in the read.
    pub fn begin_read(&self, reader: usize) {
        let reader = &self.readers[reader];
        if reader.thread.load(Ordering::Relaxed) == 0 {
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            reader.thread.store(thread, Ordering::Relaxed);
        }
        let round = reader.sequence.load(Ordering::Relaxed);
        reader.sequence.store((round + 1) | 1, Ordering::SeqCst);
    }

    /// Records that thread `reader` has finished a read of /dev/fuse, and wakes the threads that
    /// wait for the request it read. `message` is `None` if nothing was read.
    ///
    /// Otherwise `message` holds the request ID and, for a direct O_APPEND write, the inode and
    /// byte range. Such a write is queued, so that [`RequestOrder::acquire`] can run appends in
    /// order.
    pub fn end_read(&self, reader: usize, message: Option<(u64, Option<AppendChunk>)>) {
        if let Some((unique, chunk)) = message {
            let mut state = self.lock();
            state.record(unique);
            if let Some(chunk) = chunk {
                let append = state.appends.entry(chunk.node).or_default();
                append
                    .chunks
                    .insert((chunk.offset, unique), Progress::Waiting);
            }
            if state.waiting > 0 {
                self.changed.notify_all();
            }
        }
        let reader = &self.readers[reader];
        let round = reader.sequence.load(Ordering::Relaxed);
        reader.sequence.store((round | 1) + 1, Ordering::SeqCst);
    }

    /// Blocks until `chunk`, one WRITE request of a direct append, may run: no other chunk of the
    /// file is running or waiting at a lower offset. Returns a guard that holds back the later
    /// chunks. The request ID `unique` must already have been passed to [`RequestOrder::end_read`].
    ///
    /// # Errors
    /// The error of the immediately preceding chunk, if that chunk failed.
    pub fn acquire(
        self: &Arc<Self>,
        unique: u64,
        chunk: AppendChunk,
    ) -> Result<AppendGuard, FsError> {
        let mut state = self.lock_after_earlier(unique);
        loop {
            match state.next_step(unique, chunk) {
                Step::Wait => state = self.wait(state, None),
                Step::Run => {
                    return Ok(AppendGuard {
                        order: self.clone(),
                        chunk,
                        unique,
                        outcome: Err(FsError::Io),
                    });
                }
                Step::Fail(error) => {
                    drop(state);
                    self.finish_chunk(unique, chunk, Err(error));
                    return Err(error);
                }
            }
        }
    }

    /// Blocks until every FUSE request with an ID below `unique` has been read from /dev/fuse and
    /// passed to [`RequestOrder::end_read`]. Does not wait for the requests to complete. An ID that
    /// no reader thread has received is assumed to belong to a cancelled request, and is skipped.
    pub fn wait_for_earlier(&self, unique: u64) {
        drop(self.lock_after_earlier(unique));
    }

    fn lock_after_earlier(&self, unique: u64) -> MutexGuard<'_, State> {
        let arrived_at = Instant::now();
        let mut state = self.lock();
        while state.has_gap_before(unique) {
            if let Some(left) = READ_GRACE.checked_sub(arrived_at.elapsed()) {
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

    fn finish_chunk(&self, unique: u64, chunk: AppendChunk, outcome: Result<(), FsError>) {
        let mut state = self.lock();
        if let Some(append) = state.appends.get_mut(&chunk.node) {
            append.chunks.remove(&(chunk.offset, unique));
            append.failed = outcome.err().map(|error| (chunk.offset + chunk.len, error));
            if append.chunks.is_empty() {
                state.appends.remove(&chunk.node);
            }
        }
        if state.waiting > 0 {
            self.changed.notify_all();
        }
    }

    /// Blocks until each thread that is reading /dev/fuse has either registered its request here or
    /// is found asleep in the read. Afterwards every request read before this call is registered.
    pub fn wait_for_readers(&self) {
        for reader in &self.readers {
            let round = reader.sequence.load(Ordering::SeqCst);
            let still_reading = || reader.sequence.load(Ordering::SeqCst) == round;
            while round % 2 == 1 && still_reading() {
                if (self.is_asleep)(reader.thread.load(Ordering::Relaxed)) {
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Blocks until every FUSE request already queued in the kernel has been read and registered
    /// here (best effort).
    ///
    /// The queue counts as empty once all reader threads are asleep in their reads. Under constant
    /// load that may never happen. So after 100 ms it waits only for the reads in progress.
    pub fn wait_for_queued(&self) {
        let began = Instant::now();
        let rounds = || -> Vec<u64> {
            let readers = self.readers.iter();
            readers
                .map(|it| it.sequence.load(Ordering::SeqCst))
                .collect()
        };
        while began.elapsed() < QUEUE_DRAIN_TIMEOUT {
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
            std::thread::sleep(POLL_INTERVAL);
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
                let waited = self.changed.wait_timeout(state, at_most);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
            None => {
                let waited = self.changed.wait(state);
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
    fn record(&mut self, unique: u64) {
        if !unique.is_multiple_of(REQUEST_ID_STEP) {
            // An odd ID is an INTERRUPT, whose ID derives from the interrupted request.
            return;
        }
        if unique < self.highest {
            self.missing.remove(&unique);
            return;
        }
        if self.highest != 0 {
            let nearest = unique.saturating_sub(MISSING_MAX as u64 * REQUEST_ID_STEP);
            let first = (self.highest + REQUEST_ID_STEP).max(nearest);
            self.missing
                .extend((first..unique).step_by(REQUEST_ID_STEP as usize));
            while self.missing.len() > MISSING_MAX {
                self.missing.pop_first();
            }
        }
        self.highest = unique;
    }

    fn has_gap_before(&self, unique: u64) -> bool {
        self.missing.range(..unique).next().is_some()
    }

    fn next_step(&mut self, unique: u64, chunk: AppendChunk) -> Step {
        let Some(append) = self.appends.get_mut(&chunk.node) else {
            return Step::Run;
        };
        let runs = append.chunks.values().any(|one| *one == Progress::Running);
        match append.chunks.first_entry() {
            Some(first) if !runs && *first.key() == (chunk.offset, unique) => {
                if let Some((from, error)) = append.failed
                    && from == chunk.offset
                {
                    return Step::Fail(error);
                }
                *first.into_mut() = Progress::Running;
                Step::Run
            }
            _ => Step::Wait,
        }
    }
}

impl AppendGuard {
    /// Records the result of this WRITE request of a direct append, and lets the file's next one
    /// run. An error also fails the waiting requests that continue the same append.
    pub fn finish(mut self, outcome: Result<(), FsError>) {
        self.outcome = outcome;
    }
}

impl Drop for AppendGuard {
    fn drop(&mut self) {
        self.order
            .finish_chunk(self.unique, self.chunk, self.outcome);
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

    const TIMEOUT: Duration = Duration::from_secs(30);
    const LEN: u64 = 100;

    fn piece(offset: u64) -> AppendChunk {
        AppendChunk {
            node: NodeId(7),
            offset,
            len: LEN,
        }
    }

    /// Acquires a chunk's guard on a new thread and returns a channel that receives the result.
    fn spawn_acquire(
        order: &Arc<RequestOrder>,
        unique: u64,
        offset: u64,
    ) -> Receiver<Result<AppendGuard, FsError>> {
        let (send, receive) = channel();
        let order = order.clone();
        std::thread::spawn(move || send.send(order.acquire(unique, piece(offset))));
        receive
    }

    fn deliver(order: &RequestOrder, reader: usize, unique: u64, chunk: Option<AppendChunk>) {
        order.begin_read(reader);
        order.end_read(reader, Some((unique, chunk)));
    }

    #[test]
    fn chunk_waits_for_an_earlier_chunk_still_being_read() {
        let order = Arc::new(RequestOrder::new(3, |_| false));
        deliver(&order, 0, 2, None);
        order.begin_read(0);
        deliver(&order, 1, 6, Some(piece(LEN)));
        let later = spawn_acquire(&order, 6, LEN);
        std::thread::sleep(10 * READ_GRACE);
        assert!(
            later.try_recv().is_err(),
            "an earlier chunk may still be unrecorded"
        );
        order.end_read(0, Some((4, Some(piece(0)))));
        let first = spawn_acquire(&order, 4, 0).recv_timeout(TIMEOUT).unwrap();
        assert!(later.try_recv().is_err(), "two chunks ran concurrently");
        first.unwrap().finish(Ok(()));
        later.recv_timeout(TIMEOUT).unwrap().unwrap().finish(Ok(()));
        assert!(order.lock().appends.is_empty());
    }

    #[test]
    fn cancelled_request_does_not_block_later_chunks() {
        static SLEEPS: AtomicBool = AtomicBool::new(false);
        let order = Arc::new(RequestOrder::new(2, |_| SLEEPS.load(Ordering::SeqCst)));
        deliver(&order, 0, 2, None);
        order.begin_read(0);
        deliver(&order, 1, 8, Some(piece(0)));
        let acquired = spawn_acquire(&order, 8, 0);
        std::thread::sleep(10 * READ_GRACE);
        assert!(
            acquired.try_recv().is_err(),
            "the other thread may hold the missing request"
        );
        SLEEPS.store(true, Ordering::SeqCst);
        acquired
            .recv_timeout(TIMEOUT)
            .unwrap()
            .unwrap()
            .finish(Ok(()));
        assert!(order.lock().missing.is_empty());
    }

    /// The kernel wakes one thread for a request, but another reader may take the request first.
    #[test]
    fn wait_for_queued_covers_a_request_taken_by_another_reader() {
        static AWAKE: AtomicI32 = AtomicI32::new(0);
        let me = || rustix::thread::gettid().as_raw_nonzero().get();
        let order = Arc::new(RequestOrder::new(2, |thread| {
            thread != AWAKE.load(Ordering::SeqCst)
        }));
        AWAKE.store(me(), Ordering::SeqCst);
        order.begin_read(0);
        let waiter = {
            let order = order.clone();
            std::thread::spawn(move || order.wait_for_queued())
        };
        let quicker = {
            let order = order.clone();
            std::thread::spawn(move || {
                order.begin_read(1);
                AWAKE.store(me(), Ordering::SeqCst);
                std::thread::sleep(10 * READ_GRACE);
                order
            })
        };
        let order = quicker.join().unwrap();
        assert!(!waiter.is_finished());
        order.end_read(1, Some((2, None)));
        waiter.join().unwrap();
    }

    #[test]
    fn failed_chunk_fails_its_successors_but_not_the_next_append() {
        let order = Arc::new(RequestOrder::new(1, |_| true));
        for number in 0..3 {
            deliver(&order, 0, 2 + 2 * number, Some(piece(number * LEN)));
        }
        let turn = |number: u64| order.acquire(2 + 2 * number, piece(number * LEN));
        turn(0).unwrap().finish(Err(FsError::NoSpace));
        assert_eq!(turn(1).err(), Some(FsError::NoSpace));
        assert_eq!(turn(2).err(), Some(FsError::NoSpace));
        deliver(&order, 0, 8, Some(piece(LEN)));
        let dropped = order.acquire(8, piece(LEN)).unwrap();
        deliver(&order, 0, 10, Some(piece(2 * LEN)));
        drop(dropped);
        assert_eq!(order.acquire(10, piece(2 * LEN)).err(), Some(FsError::Io));
    }

    #[test]
    fn missing_request_ids_are_bounded() {
        let mut state = State::default();
        for unique in [100, 104, 103, 1_000_000] {
            state.record(unique);
        }
        assert_eq!(state.missing.len(), MISSING_MAX);
        assert!(state.has_gap_before(1_000_000));
        state.record(1_000_002);
        state.missing = state.missing.split_off(&1_000_002);
        assert!(!state.has_gap_before(1_000_004));
    }

    #[test]
    fn is_asleep_distinguishes_running_and_blocked_threads() {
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
            assert!(began.elapsed() < TIMEOUT);
        }
        drop(stop);
        sleeper.join().unwrap();
    }
}
