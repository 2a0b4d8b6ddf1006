//! Runs the tasks of a walk, each of which may add further ones.

use mortar_common::FsError;
use mortar_sys::{Mutex, Signal};

/// Maximum number of threads, and so of requests in flight.
const WORKERS: usize = 32;

/// How many threads run the tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Workers {
    /// Only the caller's.
    One,
    /// So many that the latency of a link between two sites does not limit the walk.
    Many,
}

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
    /// Calls `work`, on many threads, for the tasks `first` and for all tasks that `work` adds.
    /// Stops at the first error, and returns it.
    pub fn run(
        first: Vec<T>,
        work: impl Fn(T, &Self) -> Result<(), FsError> + Sync,
    ) -> Result<(), FsError> {
        Self::run_on(Workers::Many, first, work)
    }

    /// Runs `first` and all tasks that `work` adds, until one fails.
    pub fn run_on(
        workers: Workers,
        first: Vec<T>,
        work: impl Fn(T, &Self) -> Result<(), FsError> + Sync,
    ) -> Result<(), FsError> {
        let helpers = match workers {
            Workers::Many if !first.is_empty() => WORKERS - 1,
            Workers::Many | Workers::One => 0,
        };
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

    /// Adds `task`, which runs before those that are already waiting.
    pub fn add(&self, task: T) {
        self.state.lock().waiting.push(task);
        self.changed.notify_one();
    }

    /// Returns the number of tasks that have not started.
    pub fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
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

/// A guard for a running task, which records its outcome when dropped, even after a panic.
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
