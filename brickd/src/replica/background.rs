//! Runs background tasks on dedicated threads, and retries if a thread cannot be spawned.
//!
//! A host can run out of threads temporarily. The core's commands must still be executed, or a
//! stream, an epoch proposal or a takeover would wait forever.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Replica;

type Task<With> = Box<dyn FnOnce(&With) + Send>;
type ReplicaTask = Task<Arc<Replica>>;

/// Tasks for which no thread could be spawned yet. Bounded by the core's outstanding commands: one
/// stream and one heal per partner replica, and one task of each other kind.
#[derive(Default)]
pub struct PostponedTasks(Mutex<Vec<(String, ReplicaTask)>>);

impl PostponedTasks {
    fn lock(&self) -> MutexGuard<'_, Vec<(String, ReplicaTask)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// Runs `work` on a new thread called `name`. If no thread can be spawned now, queues the task
    /// for a retry.
    pub fn in_background(
        self: &Arc<Self>,
        name: &str,
        work: impl FnOnce(&Arc<Replica>) + Send + 'static,
    ) {
        if let Some(error) = self.spawn_or_postpone(name.to_owned(), Box::new(work)) {
            // A temporary shortage on the host is no reason to evict this replica.
            tracing::warn!(%error, name, "cannot spawn a thread for a background task; will retry");
        }
    }

    /// Retries spawning a thread for each postponed background task.
    pub(super) fn spawn_postponed(self: &Arc<Self>) {
        for (name, work) in std::mem::take(&mut *self.postponed.lock()) {
            self.spawn_or_postpone(name, work);
        }
    }

    /// Spawns a thread called `name` for `work`. On failure, queues the task for a retry and
    /// returns the spawn error.
    fn spawn_or_postpone(self: &Arc<Self>, name: String, work: ReplicaTask) -> Option<io::Error> {
        let replica = Arc::clone(self);
        let spawn = |body: Box<dyn FnOnce() + Send>| {
            let builder = std::thread::Builder::new().name(name.clone());
            builder.spawn(body).map(drop)
        };
        let (error, work) = try_spawn(spawn, work, replica).err()?;
        self.postponed.lock().push((name, work));
        Some(error)
    }
}

/// Runs `work(&with)` on a thread started by `spawn`. If spawning fails, returns the error together
/// with the unexecuted task.
fn try_spawn<With: Send + 'static>(
    spawn: impl FnOnce(Box<dyn FnOnce() + Send>) -> io::Result<()>,
    work: Task<With>,
    with: With,
) -> Result<(), (io::Error, Task<With>)> {
    // A failed spawn drops the closure and its captures, so the closure holds only a shared
    // reference to the task.
    let shared = Arc::new(Mutex::new(Some(work)));
    let taken = Arc::clone(&shared);
    let take = move |from: &Mutex<Option<_>>| {
        let mut work = from.lock().unwrap_or_else(PoisonError::into_inner);
        work.take()
    };
    let body = move || {
        if let Some(work) = take(&taken) {
            work(&with);
        }
    };
    let Err(error) = spawn(Box::new(body)) else {
        return Ok(());
    };
    match take(&shared) {
        Some(work) => Err((error, work)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn task_is_returned_after_a_failed_spawn_and_runs_once() {
        let done = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&done);
        let work = Box::new(move |by: &u32| {
            counted.fetch_add(*by, Ordering::Relaxed);
        });
        let none = |_| Err(io::Error::from(io::ErrorKind::WouldBlock));
        let Err((_, work)) = try_spawn(none, work, 1) else {
            panic!("the spawn should have failed");
        };
        assert_eq!(done.load(Ordering::Relaxed), 0);
        let at_once = |body: Box<dyn FnOnce() + Send>| {
            body();
            Ok(())
        };
        assert!(try_spawn(at_once, work, 3).is_ok());
        assert_eq!(done.load(Ordering::Relaxed), 3);
    }
}
