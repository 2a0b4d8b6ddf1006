//! The work queue of the migration threads.
//!
//! Small files migrate concurrently: each mostly waits for disks, and a disk syncs several files as
//! fast as one. A large file migrates alone, to leave disk and network bandwidth to applications.

use std::collections::VecDeque;
use std::sync::Mutex;

use mortar_common::Signal;

use super::{Candidate, lock};

/// Maximum total size of the files in flight. A larger file migrates alone.
const BYTES_IN_FLIGHT_MAX: u64 = 4 << 20;

/// The migration candidates, largest first.
pub struct MigrationQueue {
    state: Mutex<State>,
    /// Signalled when a migration finishes or the queue is closed.
    ended: Signal,
}

struct State {
    files: VecDeque<Candidate>,
    /// The remaining byte budget.
    bytes_left: u64,
    /// Total size of the files in flight.
    bytes_in_flight: u64,
    is_closed: bool,
}

/// The outcome of one file's migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileOutcome {
    /// The file was migrated.
    Migrated,
    /// The file is still in this set.
    Skipped,
}

impl MigrationQueue {
    /// Creates a queue that hands out `files` in order, up to a total of `bytes_max` migrated
    /// bytes.
    pub fn new(files: Vec<Candidate>, bytes_max: u64) -> Self {
        MigrationQueue {
            state: Mutex::new(State {
                files: files.into(),
                bytes_left: bytes_max,
                bytes_in_flight: 0,
                is_closed: false,
            }),
            ended: Signal::default(),
        }
    }

    /// Returns the next file for a rebalance worker to migrate, or `None` if the queue is empty or
    /// closed. Blocks while too many bytes are being migrated at once. Drops files that would
    /// exceed the queue's limit on total migrated bytes.
    ///
    /// The caller must call [`MigrationQueue::finish`] for the returned file.
    pub fn next(&self) -> Option<Candidate> {
        let mut state = lock(&self.state);
        loop {
            if state.is_closed {
                return None;
            }
            let left = state.bytes_left;
            while state.files.front().is_some_and(|file| file.bytes > left) {
                state.files.pop_front();
            }
            let bytes = state.files.front()?.bytes;
            let together = state.bytes_in_flight.saturating_add(bytes);
            if state.bytes_in_flight == 0 || together <= BYTES_IN_FLIGHT_MAX {
                state.bytes_left -= bytes;
                state.bytes_in_flight = together;
                return state.files.pop_front();
            }
            state = self.ended.wait(state);
        }
    }

    /// Records that the migration of `file` has ended, and wakes workers that are waiting for their
    /// next file. A skipped file does not count against the queue's limit on total migrated bytes.
    /// Returns the bytes left to migrate under that limit, including files still in flight.
    pub fn finish(&self, file: &Candidate, outcome: FileOutcome) -> u64 {
        let mut state = lock(&self.state);
        state.bytes_in_flight -= file.bytes;
        match outcome {
            FileOutcome::Migrated => {}
            FileOutcome::Skipped => state.bytes_left += file.bytes,
        }
        self.ended.notify_all();
        state.bytes_left + state.bytes_in_flight
    }

    /// Closes the queue, so that it hands out no more files, and wakes blocked workers.
    pub fn close(&self) {
        lock(&self.state).is_closed = true;
        self.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use bytes::Bytes;
    use mortar_common::Gfid;

    use super::*;

    fn files(bytes: &[u64]) -> Vec<Candidate> {
        let file = |bytes: &u64| Candidate {
            bytes: *bytes,
            gfid: Gfid { hi: 1, lo: *bytes },
            parent: Gfid::ROOT,
            name: Bytes::new(),
        };
        bytes.iter().map(file).collect()
    }

    #[test]
    fn large_file_migrates_alone_and_small_files_concurrently() {
        let (large, small) = (BYTES_IN_FLIGHT_MAX + 1, BYTES_IN_FLIGHT_MAX / 2);
        let queue = Arc::new(MigrationQueue::new(
            files(&[large, small, small, 5]),
            u64::MAX,
        ));
        let first = queue.next().unwrap();
        assert_eq!(first.bytes, large);
        let (send, came) = channel();
        let thread = std::thread::spawn({
            let queue = queue.clone();
            move || (0..3).for_each(|_| send.send(queue.next().unwrap()).unwrap())
        });
        assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
        queue.finish(&first, FileOutcome::Migrated);
        let second = came.recv().unwrap();
        assert_eq!((second.bytes, came.recv().unwrap().bytes), (small, small));
        assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
        queue.finish(&second, FileOutcome::Skipped);
        assert_eq!(came.recv().unwrap().bytes, 5);
        thread.join().unwrap();
        assert!(queue.next().is_none());
    }

    #[test]
    fn byte_budget_is_not_exceeded() {
        let queue = MigrationQueue::new(files(&[60, 50, 40, 30]), 100);
        let first = queue.next().unwrap();
        let second = queue.next().unwrap();
        assert_eq!((first.bytes, second.bytes), (60, 40));
        assert_eq!(queue.finish(&first, FileOutcome::Skipped), 100);
        assert_eq!(queue.finish(&second, FileOutcome::Migrated), 60);
        assert_eq!(queue.next().unwrap().bytes, 30);
        queue.close();
        assert!(queue.next().is_none());
    }
}
