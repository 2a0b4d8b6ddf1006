//! Termination signals such as Ctrl-C, which interrupt the demo's waits immediately.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mortar_sys::{Mutex, MutexGuard, Signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Tracks whether the demo has received a termination signal.
#[derive(Debug, Default)]
pub struct Interruption {
    state: Mutex<State>,
    changed: Signal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    Running,
    Interrupted,
}

impl Interruption {
    /// Spawns a thread that records SIGINT, SIGTERM and SIGHUP in the returned handle, so that the
    /// demo can clean up before it exits.
    pub fn watch() -> io::Result<Arc<Self>> {
        let interruption = Arc::new(Interruption::default());
        let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
        let shared = Arc::clone(&interruption);
        mortar_sys::spawn("signals", move || {
            for _ in signals.forever() {
                *shared.lock() = State::Interrupted;
                shared.changed.notify_all();
            }
        })?;
        Ok(interruption)
    }

    /// Checks for a termination signal without blocking.
    ///
    /// # Errors
    /// Fails if the demo has been interrupted.
    pub fn check(&self) -> Result<(), String> {
        self.wait(Duration::ZERO)
    }

    /// Sleeps for `time`, waking early on a termination signal.
    ///
    /// # Errors
    /// Fails if the demo has been interrupted.
    pub fn wait(&self, time: Duration) -> Result<(), String> {
        let is_running = |state: &mut State| *state == State::Running;
        let state = self
            .changed
            .wait_timeout_while(self.lock(), time, is_running);
        match *state {
            State::Running => Ok(()),
            State::Interrupted => Err("interrupted".to_owned()),
        }
    }

    /// Blocks until the demo receives a termination signal.
    pub fn wait_until_interrupted(&self) {
        drop(
            self.changed
                .wait_while(self.lock(), |state| *state == State::Running),
        );
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
