//! The work queue of the migration threads.
//!
//! Small files migrate concurrently: each mostly waits for disks, and a disk syncs several files as
//! fast as one. A large file migrates alone, to leave disk and network bandwidth to applications.

use std::collections::VecDeque;
use std::sync::Mutex;

use mortar_common::Signal;

use super::{Found, lock};

/// Maximum total size of the files in flight. A larger file migrates alone.
const BYTES_AT_ONCE_MAX: u64 = 4 << 20;

/// The migration candidates, largest first.
pub struct Queue {
    state: Mutex<State>,
    /// Signalled when a migration finishes or the queue is closed.
    ended: Signal,
}

struct State {
    files: VecDeque<Found>,
    /// The remaining byte budget.
    bytes_left: u64,
    /// Total size of the files in flight.
    bytes_under_way: u64,
    is_closed: bool,
}

/// The outcome of one file's migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// The file was migrated.
    Gone,
    /// The file is still in this set.
    Stays,
}

impl Queue {
    /// Creates a queue that hands out `files` in order, up to a total of `bytes_max` migrated
    /// bytes.
    pub fn new(files: Vec<Found>, bytes_max: u64) -> Self {
        Queue {
            state: Mutex::new(State {
                files: files.into(),
                bytes_left: bytes_max,
                bytes_under_way: 0,
                is_closed: false,
            }),
            ended: Signal::default(),
        }
    }

    /// Returns the next file to migrate, blocking while too many bytes are in flight. Skips files
    /// that exceed the remaining budget. Returns `None` if the queue is empty or closed. The caller
    /// must call [`Queue::end`] for the file.
    pub fn next(&self) -> Option<Found> {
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
            let together = state.bytes_under_way.saturating_add(bytes);
            if state.bytes_under_way == 0 || together <= BYTES_AT_ONCE_MAX {
                state.bytes_left -= bytes;
                state.bytes_under_way = together;
                return state.files.pop_front();
            }
            state = self.ended.wait(state);
        }
    }

    /// Records that the migration of `file` has ended, and refunds its size to the budget if it was
    /// skipped. Returns the remaining budget plus the bytes in flight.
    pub fn end(&self, file: &Found, end: End) -> u64 {
        let mut state = lock(&self.state);
        state.bytes_under_way -= file.bytes;
        match end {
            End::Gone => {}
            End::Stays => state.bytes_left += file.bytes,
        }
        self.ended.notify_all();
        state.bytes_left + state.bytes_under_way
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

    fn files(bytes: &[u64]) -> Vec<Found> {
        let file = |bytes: &u64| Found {
            bytes: *bytes,
            gfid: Gfid { hi: 1, lo: *bytes },
            parent: Gfid::ROOT,
            name: Bytes::new(),
        };
        bytes.iter().map(file).collect()
    }

    #[test]
    fn a_large_file_goes_alone_and_small_ones_together() {
        let (large, small) = (BYTES_AT_ONCE_MAX + 1, BYTES_AT_ONCE_MAX / 2);
        let queue = Arc::new(Queue::new(files(&[large, small, small, 5]), u64::MAX));
        let first = queue.next().unwrap();
        assert_eq!(first.bytes, large);
        let (send, came) = channel();
        let thread = std::thread::spawn({
            let queue = queue.clone();
            move || (0..3).for_each(|_| send.send(queue.next().unwrap()).unwrap())
        });
        assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
        queue.end(&first, End::Gone);
        let second = came.recv().unwrap();
        assert_eq!((second.bytes, came.recv().unwrap().bytes), (small, small));
        assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
        queue.end(&second, End::Stays);
        assert_eq!(came.recv().unwrap().bytes, 5);
        thread.join().unwrap();
        assert!(queue.next().is_none());
    }

    #[test]
    fn no_more_goes_than_may() {
        let queue = Queue::new(files(&[60, 50, 40, 30]), 100);
        let first = queue.next().unwrap();
        let second = queue.next().unwrap();
        assert_eq!((first.bytes, second.bytes), (60, 40));
        assert_eq!(queue.end(&first, End::Stays), 100);
        assert_eq!(queue.end(&second, End::Gone), 60);
        assert_eq!(queue.next().unwrap().bytes, 30);
        queue.close();
        assert!(queue.next().is_none());
    }
}
