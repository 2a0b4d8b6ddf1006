//! Runs tasks that add further tasks on many threads, so that the latency of a link does not limit a round.

use mortar_common::FsError;
use mortar_sys::{Mutex, Signal};

/// Maximum number of requests in flight.
const WORKERS: usize = 32;

/// The newest task runs first. So a walk holds only the entries of the directories on its paths.
pub(super) struct Tasks<T> {
    state: Mutex<State<T>>,
    changed: Signal,
}

struct State<T> {
    waiting: Vec<T>,
    running: usize,
    error: Option<FsError>,
}

impl<T: Send> Tasks<T> {
    /// Runs `first` and all tasks that `work` adds, until one fails.
    pub fn run(
        first: Vec<T>,
        work: impl Fn(T, &Self) -> Result<(), FsError> + Sync,
    ) -> Result<(), FsError> {
        let helpers = if first.is_empty() { 0 } else { WORKERS - 1 };
        let tasks = Tasks {
            state: Mutex::new(State {
                waiting: first,
                running: 0,
                error: None,
            }),
            changed: Signal::default(),
        };
        let serve = || {
            while let Some(task) = tasks.take() {
                let mut running = Running(&tasks, Err(FsError::Io));
                running.1 = work(task, &tasks);
            }
        };
        std::thread::scope(|scope| {
            // Fewer threads only take longer.
            (0..helpers).for_each(|_| drop(mortar_sys::spawn_scoped(scope, "geo", serve)));
            serve();
        });
        tasks.state.lock().error.map_or(Ok(()), Err)
    }

    pub fn add(&self, task: T) {
        self.state.lock().waiting.push(task);
        self.changed.notify_one();
    }

    fn take(&self) -> Option<T> {
        let mut state = self.state.lock();
        while state.error.is_none() && state.waiting.is_empty() && state.running > 0 {
            state = self.changed.wait(state);
        }
        let task = state.waiting.pop().filter(|_| state.error.is_none())?;
        state.running += 1;
        Some(task)
    }
}

/// Records the outcome of a task, even if it panics.
struct Running<'a, T>(&'a Tasks<T>, Result<(), FsError>);

impl<T> Drop for Running<'_, T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        (state.running, state.error) = (state.running - 1, state.error.or(self.1.err()));
        if state.running == 0 && state.waiting.is_empty() || state.error.is_some() {
            self.0.changed.notify_all();
        }
    }
}
