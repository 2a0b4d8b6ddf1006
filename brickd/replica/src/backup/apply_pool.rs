//! Applies a backup's slow changes on shared threads, so that the stream's reader does not block.

use std::collections::VecDeque;
use std::sync::Arc;

use mortar_sys::{Mutex, workers};

/// Number of slow changes applied concurrently. Concurrent fsyncs of different files can share one
/// journal commit of the underlying file system.
const CONCURRENCY_MAX: usize = 16;

/// A task for the pool, which applies one change.
pub type Job = Box<dyn FnOnce() + Send>;

/// Starts jobs in order. Its queue is bounded by the primary's window of unacknowledged changes.
#[derive(Default)]
pub struct ApplyPool(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    workers: usize,
}

impl ApplyPool {
    /// Queues `job` and returns immediately.
    pub fn submit(&self, job: Job) {
        let mut state = self.0.lock();
        state.jobs.push_back(job);
        if state.workers < CONCURRENCY_MAX {
            state.workers += 1;
            drop(state);
            let state = Arc::clone(&self.0);
            workers::spawn(move || std::iter::from_fn(|| next_job(&state)).for_each(|job| job()));
        }
    }
}

/// Takes the oldest queued job. If there is none, decrements the worker count and returns `None`;
/// the calling worker must then exit.
fn next_job(state: &Mutex<State>) -> Option<Job> {
    let mut state = state.lock();
    let job = state.jobs.pop_front();
    state.workers -= usize::from(job.is_none());
    job
}
