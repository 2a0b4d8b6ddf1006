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
    wanted: Signal,
}

#[derive(Default)]
struct State {
    reading: usize,
    resting: usize,
    has_ended: bool,
}

/// The next action of a worker thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// Read one message, then call [`Readers::has_read`].
    Read,
    /// Exit: the file system has been unmounted.
    End,
}

impl Readers {
    /// Parks an idle worker thread until it may read from /dev/fuse, and takes a reader slot for
    /// it. Returns [`Turn::End`] instead after shutdown.
    pub fn come(&self) -> Turn {
        let mut state = self.lock();
        while state.reading >= READERS_MAX && !state.has_ended {
            state.resting += 1;
            state = self.wanted.wait(state);
            state.resting -= 1;
        }
        if state.has_ended {
            return Turn::End;
        }
        state.reading += 1;
        Turn::Read
    }

    /// Releases the calling thread's reader slot after a read from /dev/fuse. Wakes a parked thread
    /// if no reader is left.
    pub fn has_read(&self) {
        let mut state = self.lock();
        state.reading -= 1;
        if state.reading == 0 && state.resting > 0 {
            self.wanted.notify_one();
        }
    }

    /// Signals shutdown after an unmount and wakes all parked worker threads.
    pub fn end(&self) {
        self.lock().has_ended = true;
        self.wanted.notify_all();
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
    fn a_thread_rests_until_all_readers_are_at_work() {
        let readers = Arc::new(Readers::default());
        for _ in 0..READERS_MAX {
            assert_eq!(readers.come(), Turn::Read);
        }
        let (send, came) = channel();
        let threads = [(); 2].map(|()| {
            let (readers, send) = (readers.clone(), send.clone());
            std::thread::spawn(move || send.send(readers.come()).unwrap())
        });
        while readers.lock().resting < 2 {
            std::thread::yield_now();
        }
        for _ in 1..READERS_MAX {
            readers.has_read();
        }
        assert!(came.recv_timeout(Duration::from_millis(100)).is_err());
        readers.has_read();
        assert_eq!(came.recv(), Ok(Turn::Read));
        readers.end();
        assert_eq!(came.recv(), Ok(Turn::End));
        threads.into_iter().for_each(|it| it.join().unwrap());
        assert_eq!(readers.come(), Turn::End);
    }
}
