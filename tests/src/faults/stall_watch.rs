//! Detects stalls of the machine that runs the test. A client that gets no CPU is as silent as a
//! frozen one, and the guarantees make the same exceptions for it.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::history::{History, Time};

const TICK: Duration = Duration::from_millis(20);
/// Less than half of the 0.55 s after which a client is passed over, because the client and this
/// thread do not stall for exactly the same time.
const STALL_MIN: Duration = Duration::from_millis(250);

/// A thread that measures how late it is woken. It ends when this is dropped.
pub(super) struct StallWatch {
    running: Sender<()>,
    thread: JoinHandle<Vec<(Time, Time)>>,
}

impl StallWatch {
    pub fn start(history: &Arc<History>) -> Self {
        let (running, stopped) = channel();
        let history = Arc::clone(history);
        let thread = std::thread::spawn(move || {
            let (mut stalls, mut last) = (Vec::new(), history.now());
            while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                let now = history.now();
                if now.since(last) > STALL_MIN {
                    stalls.push((last, now));
                }
                last = now;
            }
            stalls
        });
        StallWatch { running, thread }
    }

    /// Returns the start and the end of each stall.
    pub fn finish(self) -> Vec<(Time, Time)> {
        drop(self.running);
        self.thread.join().expect("the stall watch panicked")
    }
}
