//! Serializes the chunks of a direct append.
//!
//! With ASYNC_DIO, an asynchronous append larger than one request arrives as several chunks at
//! once. The primary writes each chunk at the current end of file, so the chunks must reach it in
//! offset order, although different threads serve them. The kernel starts no other append to that
//! file while one is in flight.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mortar_common::FsError;
use mortar_sys::{Mutex, MutexGuard, Signal};

use crate::cache::NodeId;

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

/// The chunks in flight. Shared by the loop's threads.
#[derive(Default)]
pub struct AppendOrder {
    state: Mutex<State>,
    changed: Signal,
}

#[derive(Default)]
struct State {
    appends: HashMap<NodeId, Append>,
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
    order: Arc<AppendOrder>,
    chunk: AppendChunk,
    unique: u64,
    outcome: Result<(), FsError>,
}

impl AppendOrder {
    /// Queues `chunk`, the FUSE WRITE request `unique` of a direct append. The requests of an
    /// append must be registered in the order in which the kernel sent them.
    pub fn register(&self, unique: u64, chunk: AppendChunk) {
        let mut state = self.lock();
        let append = state.appends.entry(chunk.node).or_default();
        append
            .chunks
            .insert((chunk.offset, unique), Progress::Waiting);
    }

    /// Blocks until `chunk`, one WRITE request of a direct append, may run: no other chunk of the
    /// file is running or waiting at a lower offset. Returns a guard that holds back the later
    /// chunks. The chunk must be registered.
    ///
    /// # Errors
    /// The error of the immediately preceding chunk, if that chunk failed.
    pub fn acquire(
        self: &Arc<Self>,
        unique: u64,
        chunk: AppendChunk,
    ) -> Result<AppendGuard, FsError> {
        let mut state = self.lock();
        loop {
            match state.next_step(unique, chunk) {
                Step::Wait => state = self.changed.wait(state),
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

    fn finish_chunk(&self, unique: u64, chunk: AppendChunk, outcome: Result<(), FsError>) {
        let mut state = self.lock();
        if let Some(append) = state.appends.get_mut(&chunk.node) {
            append.chunks.remove(&(chunk.offset, unique));
            append.failed = outcome.err().map(|error| (chunk.offset + chunk.len, error));
            if append.chunks.is_empty() {
                state.appends.remove(&chunk.node);
            }
        }
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

enum Step {
    Wait,
    Run,
    Fail(FsError),
}

impl State {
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;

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
        order: &Arc<AppendOrder>,
        unique: u64,
        offset: u64,
    ) -> Receiver<Result<AppendGuard, FsError>> {
        let (send, receive) = channel();
        let order = order.clone();
        std::thread::spawn(move || send.send(order.acquire(unique, piece(offset))));
        receive
    }

    #[test]
    fn chunk_waits_for_an_earlier_chunk() {
        let order = Arc::<AppendOrder>::default();
        order.register(4, piece(0));
        order.register(6, piece(LEN));
        let later = spawn_acquire(&order, 6, LEN);
        assert!(later.recv_timeout(Duration::from_millis(20)).is_err());
        let first = order.acquire(4, piece(0)).unwrap();
        assert!(later.try_recv().is_err(), "two chunks ran concurrently");
        first.finish(Ok(()));
        later.recv_timeout(TIMEOUT).unwrap().unwrap().finish(Ok(()));
        assert!(order.lock().appends.is_empty());
    }

    #[test]
    fn failed_chunk_fails_its_successors_but_not_the_next_append() {
        let order = Arc::<AppendOrder>::default();
        for number in 0..3 {
            order.register(2 + 2 * number, piece(number * LEN));
        }
        let turn = |number: u64| order.acquire(2 + 2 * number, piece(number * LEN));
        turn(0).unwrap().finish(Err(FsError::NoSpace));
        assert_eq!(turn(1).err(), Some(FsError::NoSpace));
        assert_eq!(turn(2).err(), Some(FsError::NoSpace));
        order.register(8, piece(LEN));
        let dropped = order.acquire(8, piece(LEN)).unwrap();
        order.register(10, piece(2 * LEN));
        drop(dropped);
        assert_eq!(order.acquire(10, piece(2 * LEN)).err(), Some(FsError::Io));
    }
}
