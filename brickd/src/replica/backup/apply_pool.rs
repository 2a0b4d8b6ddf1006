//! A thread pool that applies a backup's slow changes, so that the stream's reader does not block.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use tracing::error;

/// Number of slow changes applied concurrently. Concurrent fsyncs of different files can share one
/// journal commit of the underlying file system.
const WORKERS: usize = 16;

/// A task for the pool, which applies one change.
pub type Job = Box<dyn FnOnce() + Send>;

/// A fixed-size thread pool. Its queue is bounded by the primary's window of unacknowledged
/// changes.
pub struct ApplyPool {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    jobs: Mutex<(VecDeque<Job>, bool)>,
    woken: Condvar,
}

impl ApplyPool {
    /// Spawns the pool's worker threads; `volume` is used in the thread names. Spawn failures are
    /// only logged.
    pub fn start(volume: &str) -> Self {
        let shared = Arc::new(Shared::default());
        for number in 0..WORKERS {
            let shared = Arc::clone(&shared);
            let spawned = std::thread::Builder::new()
                .name(format!("lane{number}-{volume}"))
                .spawn(move || shared.work())
                .map(drop);
            if let Err(error) = spawned {
                error!(%error, "cannot spawn a worker thread for applying replicated changes");
            }
        }
        ApplyPool { shared }
    }

    /// Queues `job` for a worker thread and returns immediately.
    pub fn submit(&self, job: Job) {
        self.shared
            .jobs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .push_back(job);
        self.shared.woken.notify_one();
    }

    /// Tells the worker threads to exit once the queue is empty, without waiting for them.
    pub fn stop(&self) {
        self.shared
            .jobs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .1 = true;
        self.shared.woken.notify_all();
    }
}

impl Shared {
    fn work(&self) {
        loop {
            let job = {
                let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
                loop {
                    if let Some(job) = jobs.0.pop_front() {
                        break job;
                    }
                    if jobs.1 {
                        return;
                    }
                    jobs = self
                        .woken
                        .wait(jobs)
                        .unwrap_or_else(PoisonError::into_inner);
                }
            };
            job();
        }
    }
}
