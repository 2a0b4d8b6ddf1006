//! A job that its owner schedules repeatedly.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::{Mutex, MutexGuard, Signal};

/// A job whose runs never overlap. Requests that arrive before a run starts share that run.
#[derive(Clone, Default)]
pub struct Task(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    finished: Signal,
}

#[derive(Default)]
struct State {
    /// Absent before `start`, during a run and after `cancel`.
    work: Option<Box<dyn FnMut() + Send>>,
    is_running: bool,
    is_scheduled: bool,
}

impl Task {
    /// Sets `work` as the function that this background task runs, and schedules its first run.
    pub fn start(&self, work: impl FnMut() + Send + 'static) {
        self.lock().work = Some(Box::new(work));
        self.schedule(Duration::ZERO);
    }

    /// Requests a run after `delay`, unless one is scheduled already.
    pub fn schedule(&self, delay: Duration) {
        if !std::mem::replace(&mut self.lock().is_scheduled, true) {
            let task = self.clone();
            super::spawn_at(crate::now() + delay, move || task.run());
        }
    }

    /// Cancels this background task: waits for a run in progress, and drops the task's function.
    pub fn cancel(&self) {
        let work = self.lock_between_runs().work.take();
        drop(work);
    }

    fn run(&self) {
        let mut state = self.lock_between_runs();
        state.is_scheduled = false;
        let Some(mut work) = state.work.take() else {
            return;
        };
        state.is_running = true;
        drop(state);
        // The panic hook has printed the message. `cancel` must not wait forever.
        let _ = catch_unwind(AssertUnwindSafe(&mut work));
        let mut state = self.lock();
        (state.work, state.is_running) = (Some(work), false);
        self.0.finished.notify_all();
    }

    fn lock_between_runs(&self) -> MutexGuard<'_, State> {
        self.0.finished.wait_while(self.lock(), |it| it.is_running)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn request_during_a_run_causes_another_and_cancel_drops_the_work() {
        let deadline = Duration::from_secs(30);
        let (began, runs) = mpsc::channel();
        let (resume, resumed) = mpsc::channel();
        let task = Task::default();
        task.start(move || {
            began.send(()).unwrap();
            resumed.recv().unwrap()
        });
        runs.recv_timeout(deadline).unwrap();
        (0..3).for_each(|_| task.schedule(Duration::ZERO));
        resume.send(()).unwrap();
        runs.recv_timeout(deadline).unwrap();
        resume.send(()).unwrap();
        task.cancel();
        assert_eq!(runs.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}
