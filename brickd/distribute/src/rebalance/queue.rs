//! The work queue of the migration threads.
//!
//! Small batches migrate concurrently: each mostly waits for disks, and a disk syncs several as fast as
//! one. A large file migrates alone, to leave disk and network bandwidth to applications.

use std::collections::VecDeque;

use mortar_sys::{Mutex, Signal};

use crate::core::selection::Work;

/// Maximum total size of the batches in flight. A larger one migrates alone.
const BYTES_IN_FLIGHT_MAX: u64 = 4 << 20;

/// The batches of a round, in order.
pub struct MigrationQueue {
    state: Mutex<State>,
    /// Signalled when a migration finishes or the queue is closed.
    ended: Signal,
}

struct State {
    batches: VecDeque<Work>,
    bytes_in_flight: u64,
}

impl MigrationQueue {
    pub fn new(batches: Vec<Work>) -> Self {
        MigrationQueue {
            state: Mutex::new(State {
                batches: batches.into(),
                bytes_in_flight: 0,
            }),
            ended: Signal::default(),
        }
    }

    /// Returns the next batch, for which the caller must call [`MigrationQueue::finish`]. Blocks while
    /// too many bytes are in flight.
    pub fn next(&self) -> Option<Work> {
        let mut state = self.state.lock();
        loop {
            let together = state
                .bytes_in_flight
                .saturating_add(state.batches.front()?.amount.bytes);
            if state.bytes_in_flight == 0 || together <= BYTES_IN_FLIGHT_MAX {
                state.bytes_in_flight = together;
                return state.batches.pop_front();
            }
            state = self.ended.wait(state);
        }
    }

    /// Records that the migration of `batch` has ended.
    pub fn finish(&self, batch: &Work) {
        self.state.lock().bytes_in_flight -= batch.amount.bytes;
        self.ended.notify_all();
    }

    /// Drops the remaining batches, and wakes blocked workers.
    pub fn close(&self) {
        self.state.lock().batches.clear();
        self.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use mortar_common::placement::SetIndex;

    use super::*;
    use crate::core::selection::Amount;

    #[test]
    fn large_batch_migrates_alone_and_small_ones_concurrently() {
        let (large, small) = (BYTES_IN_FLIGHT_MAX + 1, BYTES_IN_FLIGHT_MAX / 2);
        let batch = |bytes| Work {
            to: SetIndex(1),
            units: Vec::new(),
            amount: Amount { bytes, objects: 1 },
        };
        let queue = MigrationQueue::new([large, small, small, 5, 5].map(batch).into());
        let first = queue.next().unwrap();
        let (send, came) = channel();
        std::thread::scope(|scope| {
            scope.spawn(|| (0..3).for_each(|_| send.send(queue.next().unwrap()).unwrap()));
            assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
            queue.finish(&first);
            let second = came.recv().unwrap();
            assert_eq!(came.recv().unwrap().amount.bytes, small);
            assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
            queue.finish(&second);
            assert_eq!(came.recv().unwrap().amount.bytes, 5);
        });
        queue.close();
        assert!(queue.next().is_none());
    }
}
