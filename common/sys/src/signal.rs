//! A condition variable whose notification is free when no thread is waiting. The standard
//! library's makes a system call every time, and most notifications on the data path have no
//! waiter.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::Duration;

/// A condition variable that skips the system call when no thread is waiting.
///
/// A waiter that checks its condition under the mutex never misses a change that is made under the
/// mutex and then signalled, with or without the mutex. Either it sees the change, or it was
/// counted as a waiter before the change.
#[derive(Debug, Default)]
pub struct Signal {
    condvar: Condvar,
    waiters: AtomicUsize,
}

impl Signal {
    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        if self.waiters.load(Ordering::SeqCst) > 0 {
            self.condvar.notify_all();
        }
    }

    /// Wakes one waiting thread, if there is any.
    pub fn notify_one(&self) {
        if self.waiters.load(Ordering::SeqCst) > 0 {
            self.condvar.notify_one();
        }
    }

    /// Releases the mutex, blocks until notified, and reacquires it. May wake spuriously. Ignores
    /// mutex poisoning.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let guard = self.condvar.wait(guard);
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        guard.unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks like [`Signal::wait`] until notified, but for at most `time`.
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        time: Duration,
    ) -> MutexGuard<'a, T> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let outcome = self.condvar.wait_timeout(guard, time);
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        outcome.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Blocks while `condition` returns `true`, for at most `time`. The mutex is released while
    /// waiting.
    pub fn wait_timeout_while<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        time: Duration,
        condition: impl FnMut(&mut T) -> bool,
    ) -> MutexGuard<'a, T> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let outcome = self.condvar.wait_timeout_while(guard, time, condition);
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        outcome.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Blocks while `condition` returns `true`. The mutex is released while waiting.
    pub fn wait_while<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        condition: impl FnMut(&mut T) -> bool,
    ) -> MutexGuard<'a, T> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let guard = self.condvar.wait_while(guard, condition);
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        guard.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn no_change_is_missed() {
        const ROUNDS: u32 = 20_000;
        let (turn, signal) = (Mutex::new(0u32), Signal::default());
        let count = |parity: u32| {
            for _ in 0..ROUNDS {
                let turn = turn.lock().unwrap();
                let mut turn = signal.wait_while(turn, |turn| *turn % 2 != parity);
                *turn += 1;
                drop(turn);
                signal.notify_all();
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| count(0));
            scope.spawn(|| count(1));
        });
        assert_eq!(*turn.lock().unwrap(), 2 * ROUNDS);
    }
}
