//! Keeps a replication stream flowing while its reader is stuck in a change that it applies inline.

use std::io::BufReader;
use std::sync::Arc;
use std::time::Duration;

use mortar_net::Socket;
use mortar_proto::frame::FrameError;
use mortar_sys::{Mutex, Signal, workers};

/// A change is stuck if it is found running twice at this interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

type Input = BufReader<Socket>;

/// A second reader. It has a thread only while changes arrive.
pub struct Standby<F> {
    read_frame: F,
    state: Mutex<State>,
    returned: Signal,
}

#[derive(Default)]
struct State {
    /// The stream while nobody reads it.
    idle: Option<Result<Input, FrameError>>,
    /// Counts the starts and the ends of changes.
    progress: u64,
    is_watching: bool,
}

impl<F: Fn(&mut Input) -> Result<(), FrameError> + Send + Sync + 'static> Standby<F> {
    /// Creates a standby reader, which reads the replication stream while the main reader is stuck
    /// in applying a change. `read_frame` handles one frame, and must not wait for the disk.
    pub fn new(read_frame: F) -> Arc<Self> {
        Arc::new(Standby {
            read_frame,
            state: Mutex::default(),
            returned: Signal::default(),
        })
    }

    /// Runs `apply`, and lets the standby thread read the replication stream `input` if that takes
    /// long. Returns `input`, or the standby's read error. If the standby is still reading when
    /// `apply` ends, calls `before_wait` and waits until the standby has read its next frame.
    pub fn cover(
        self: &Arc<Self>,
        input: Input,
        apply: impl FnOnce(),
        before_wait: impl FnOnce(),
    ) -> Result<Input, FrameError> {
        let mut state = self.state.lock();
        (state.idle, state.progress) = (Some(Ok(input)), state.progress + 1);
        let (was_watching, progress) = (
            std::mem::replace(&mut state.is_watching, true),
            state.progress,
        );
        drop(state);
        if !was_watching {
            let standby = Arc::clone(self);
            workers::spawn(move || standby.watch(progress));
        }
        apply();
        let mut state = self.state.lock();
        state.progress += 1;
        if state.idle.is_none() {
            drop(state);
            before_wait();
            state = self
                .returned
                .wait_while(self.state.lock(), |it| it.idle.is_none());
        }
        state.idle.take().unwrap_or(Err(FrameError::Closed))
    }

    fn watch(&self, mut progress: u64) {
        loop {
            mortar_sys::sleep(CHECK_INTERVAL);
            let mut state = self.state.lock();
            while state.progress == progress {
                let Some(Ok(mut input)) = state.idle.take_if(|it| it.is_ok() && progress % 2 == 1)
                else {
                    state.is_watching = false;
                    return;
                };
                drop(state);
                let outcome = (self.read_frame)(&mut input).map(|()| input);
                state = self.state.lock();
                state.idle = Some(outcome);
                self.returned.notify_one();
            }
            progress = state.progress;
        }
    }
}
