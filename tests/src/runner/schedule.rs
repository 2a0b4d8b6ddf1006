//! Admission control for tests, weighted by their CPU load.
//!
//! Most tests wait for timeouts and elections, so several can share a core. A fixed number of jobs
//! would either leave the cores idle or overload them.

use std::sync::{Condvar, Mutex, PoisonError};

/// Capacity of one core, in load units.
const UNITS_PER_CORE: usize = 4;
/// Cores beyond this number add no concurrency: loop devices, neighbour tables and memory become
/// the limit.
const CORES_MAX: usize = 6;

/// The CPU demand of a test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Load {
    /// The test mostly waits.
    Light,
    /// The test keeps about one core busy.
    Busy,
    /// The test asserts a time limit. It runs last, when no busy test competes with it.
    Timed,
}

impl Load {
    fn units(self) -> usize {
        match self {
            Load::Light => 1,
            Load::Busy | Load::Timed => 2,
        }
    }
}

/// A weighted FIFO semaphore.
pub(super) struct Schedule {
    capacity: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    used: usize,
    arrived: u64,
    admitted: u64,
}

/// Releases a test's load units when dropped.
pub(super) struct Admission<'a> {
    schedule: &'a Schedule,
    units: usize,
}

impl Schedule {
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Schedule {
            capacity: cores.min(CORES_MAX) * UNITS_PER_CORE,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Returns the maximum number of concurrent tests.
    pub fn jobs_max(&self) -> usize {
        self.capacity
    }

    /// Blocks until there is capacity for a test with `load`, and reserves it until the guard is
    /// dropped.
    pub fn admit(&self, load: Load) -> Admission<'_> {
        let units = load.units();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = state.arrived;
        state.arrived += 1;
        let must_wait =
            |state: &mut State| state.admitted != ticket || state.used + units > self.capacity;
        let waited = self.changed.wait_while(state, must_wait);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.admitted += 1;
        state.used += units;
        self.changed.notify_all();
        Admission {
            schedule: self,
            units,
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        let state = self.schedule.state.lock();
        state.unwrap_or_else(PoisonError::into_inner).used -= self.units;
        self.schedule.changed.notify_all();
    }
}
