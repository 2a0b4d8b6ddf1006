//! Limits how many worker threads block on /dev/fuse at once.
//!
//! The kernel wakes the thread that has waited longest. If all threads waited on the device, each
//! request of an application would go to a different thread with a cold CPU cache. So only a few
//! threads read; the others stay parked until all readers are busy.

use std::sync::{Mutex, MutexGuard, PoisonError};

use mortar_common::Signal;

/// Maximum number of threads blocked on /dev/fuse at once.
const READERS_MAX: usize = 2;

/// Hands out reader slots to the loop's worker threads.
#[derive(Default)]
pub struct Readers {
    state: Mutex<State>,
    /// Signalled when a parked thread should start reading.
    wakeup: Signal,
}

#[derive(Default)]
struct State {
    reading: usize,
    parked: usize,
    is_shut_down: bool,
}

/// The next action of a worker thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkerAction {
    /// Read messages, and call [`Readers::release_slot`] before serving one that may block.
    Read,
    /// Exit: the file system has been unmounted.
    Exit,
}

impl Readers {
    /// Blocks until fewer than [`READERS_MAX`] threads are reading /dev/fuse, then counts the
    /// calling thread as a reader. Returns [`WorkerAction::Exit`] instead after shutdown.
    pub fn acquire_slot(&self) -> WorkerAction {
        let mut state = self.lock();
        while state.reading >= READERS_MAX && !state.is_shut_down {
            state.parked += 1;
            state = self.wakeup.wait(state);
            state.parked -= 1;
        }
        if state.is_shut_down {
            return WorkerAction::Exit;
        }
        state.reading += 1;
        WorkerAction::Read
    }

    /// Stops counting the calling thread as a reader of /dev/fuse after its read has returned.
    /// Wakes a parked worker thread if no reader is left.
    pub fn release_slot(&self) {
        let mut state = self.lock();
        state.reading -= 1;
        if state.reading == 0 && state.parked > 0 {
            self.wakeup.notify_one();
        }
    }

    /// Signals shutdown after an unmount and wakes all parked worker threads.
    pub fn shut_down(&self) {
        self.lock().is_shut_down = true;
        self.wakeup.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn thread_stays_parked_until_all_readers_are_busy() {
        let readers = Arc::new(Readers::default());
        for _ in 0..READERS_MAX {
            assert_eq!(readers.acquire_slot(), WorkerAction::Read);
        }
        let (send, actions) = channel();
        let threads = [(); 2].map(|()| {
            let (readers, send) = (readers.clone(), send.clone());
            std::thread::spawn(move || send.send(readers.acquire_slot()).unwrap())
        });
        while readers.lock().parked < 2 {
            std::thread::yield_now();
        }
        for _ in 1..READERS_MAX {
            readers.release_slot();
        }
        assert!(actions.recv_timeout(Duration::from_millis(100)).is_err());
        readers.release_slot();
        assert_eq!(actions.recv(), Ok(WorkerAction::Read));
        readers.shut_down();
        assert_eq!(actions.recv(), Ok(WorkerAction::Exit));
        threads.into_iter().for_each(|it| it.join().unwrap());
        assert_eq!(readers.acquire_slot(), WorkerAction::Exit);
    }
}
