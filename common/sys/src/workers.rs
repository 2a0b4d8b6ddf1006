//! The threads that all bricks of a process share for timers and background work.
//!
//! Jobs may block on a disk or a socket, so the pool grows on demand and idle threads exit. Its size
//! is bounded by its users, each of which limits its own outstanding jobs. Timers with the same
//! interval expire together, and one thread runs them in turn unless one of them blocks.

mod task;

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tracing::warn;

use crate::{Mutex, MutexGuard, ProcessLocal, Signal};

pub use task::Task;

/// A thread exits after it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Queued jobs get threads of their own if none has started for this long.
const STALL_TIMEOUT: Duration = Duration::from_millis(10);
/// Delay after a thread could not be spawned.
const SPAWN_RETRY_DELAY: Duration = Duration::from_millis(100);

type Job = Box<dyn FnOnce() + Send>;

static POOL: ProcessLocal<Pool> = ProcessLocal::new(|| Pool {
    state: Mutex::default(),
    timers_changed: Signal::default(),
    origin: crate::now(),
});

struct Pool {
    state: Mutex<State>,
    timers_changed: Signal,
    /// Periodic jobs run at multiples of their interval from this instant.
    origin: Instant,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// A stack, so that surplus threads stay idle until they exit.
    idle: Vec<Thread>,
    jobs_started: u64,
    timers: BTreeMap<(Instant, u64), Job>,
    timers_set: u64,
    has_timer_thread: bool,
}

/// Runs `job` at once. If the host is out of threads, it runs as soon as one is available.
pub fn spawn(job: impl FnOnce() + Send + 'static) {
    enqueue(Box::new(job));
}

fn enqueue(job: Job) {
    let mut state = POOL.lock();
    state.queue.push_front(job);
    if POOL.wake_worker(state).is_err() {
        // The timer thread retries.
        spawn_at(crate::now(), || ());
    }
}

/// Runs `work` once per `interval`, until it returns `ControlFlow::Break`. Its runs never overlap.
pub fn every(interval: Duration, mut work: impl FnMut() -> ControlFlow<()> + Send + 'static) {
    let earliest = POOL.origin.elapsed() + interval / 2;
    let periods = earliest.as_millis() / interval.as_millis() + 1;
    let due = Duration::from_millis((periods * interval.as_millis()) as u64);
    spawn_at(POOL.origin + due, move || {
        if work().is_continue() {
            every(interval, work);
        }
    });
}

fn spawn_at(due: Instant, job: impl FnOnce() + Send + 'static) {
    set_timer(due, Box::new(job));
}

fn set_timer(due: Instant, job: Job) {
    let mut state = POOL.lock();
    state.timers_set += 1;
    let key = (due, state.timers_set);
    state.timers.insert(key, job);
    let is_first = state.timers.keys().next() == Some(&key);
    let is_running = std::mem::replace(&mut state.has_timer_thread, true);
    drop(state);
    if is_first {
        POOL.timers_changed.notify_one();
    }
    if !is_running && spawn_thread("timers", || POOL.run_timers()).is_err() {
        POOL.lock().has_timer_thread = false;
    }
}

fn spawn_thread(name: &str, body: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let spawned = crate::spawn(name, body);
    spawned
        .map(drop)
        .inspect_err(|error| warn!(%error, "cannot spawn a worker thread; will retry"))
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn wake_worker(&'static self, mut state: MutexGuard<'_, State>) -> std::io::Result<()> {
        let idle = state.idle.pop();
        drop(state);
        let Some(worker) = idle else {
            return spawn_thread("worker", || self.run_jobs());
        };
        worker.unpark();
        Ok(())
    }

    fn run_jobs(&self) {
        let me = thread::current();
        let mut state = self.lock();
        loop {
            while let Some(job) = state.queue.pop_front() {
                state.jobs_started += 1;
                drop(state);
                job();
                state = self.lock();
            }
            state.idle.push(me.clone());
            let idle_since = crate::now();
            while let Some(at) = state.idle.iter().rposition(|it| it.id() == me.id()) {
                let Some(left) = IDLE_TIMEOUT.checked_sub(idle_since.elapsed()) else {
                    state.idle.remove(at);
                    return;
                };
                drop(state);
                thread::park_timeout(left);
                state = self.lock();
            }
        }
    }

    fn run_timers(&'static self) {
        // While jobs are queued: when to check their progress, and how many had started before.
        let mut watch: Option<(Instant, u64)> = None;
        let mut state = self.lock();
        loop {
            let now = crate::now();
            while let Some(timer) = state.timers.first_entry().filter(|it| it.key().0 <= now) {
                let job = timer.remove();
                state.queue.push_back(job);
            }
            if state.queue.is_empty() {
                watch = None;
            } else if watch.is_none_or(|(due, _)| due <= now) {
                let is_stalled = watch.is_some_and(|(_, started)| started == state.jobs_started);
                let workers = if is_stalled { state.queue.len() } else { 1 };
                let started = state.jobs_started;
                drop(state);
                let delay = match (0..workers).try_for_each(|_| self.wake_worker(self.lock())) {
                    Ok(()) => STALL_TIMEOUT,
                    Err(_) => SPAWN_RETRY_DELAY,
                };
                watch = Some((crate::now() + delay, started));
                state = self.lock();
            }
            let next_timer = state.timers.keys().next().map(|it| it.0);
            state = match next_timer.into_iter().chain(watch.map(|it| it.0)).min() {
                Some(due) => {
                    let left = due.saturating_duration_since(crate::now());
                    self.timers_changed.wait_timeout(state, left)
                }
                None => self.timers_changed.wait(state),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier, mpsc};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    #[test]
    fn blocked_timers_do_not_delay_the_others() {
        const TIMERS: usize = 20;
        let all_run = Arc::new(Barrier::new(TIMERS));
        let (done, finished) = mpsc::channel();
        for _ in 0..TIMERS {
            let (all_run, done) = (Arc::clone(&all_run), done.clone());
            every(Duration::from_millis(50), move || {
                all_run.wait();
                done.send(()).unwrap();
                ControlFlow::Break(())
            });
        }
        drop(done);
        for _ in 0..TIMERS {
            finished.recv_timeout(DEADLINE).unwrap();
        }
        let end = finished.recv_timeout(DEADLINE);
        assert_eq!(end, Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
