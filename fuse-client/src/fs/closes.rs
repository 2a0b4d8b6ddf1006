//! Tracks in-flight RELEASE requests: files that are closed but whose locks are not released yet.
//!
//! close(2) does not wait for RELEASE, which ends flock and open file description locks. But the
//! kernel has queued the RELEASE when close(2) returns, ahead of any later request. So a caller
//! whose lock is refused waits for the earlier RELEASE requests and tries once more.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Maximum wait for pending releases, in case a primary does not reply.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time within which queued requests usually arrive. Used when the request loop cannot tell which
/// requests the kernel has queued.
const ON_THEIR_WAY: Duration = Duration::from_millis(2);

/// The RELEASE requests that have been received and have not completed.
#[derive(Default)]
pub struct Closes {
    state: Mutex<State>,
    moved: Condvar,
    all_known: OnceLock<AllKnown>,
}

/// A function that blocks until all requests already queued by the kernel have been received.
type AllKnown = Box<dyn Fn() + Send + Sync>;

#[derive(Debug, Default)]
struct State {
    last: u64,
    under_way: BTreeSet<u64>,
    /// Number of RELEASE requests so far that released locks.
    unlocked: u64,
}

/// Guard for an in-flight RELEASE. Dropping it marks the request as complete.
#[derive(Debug)]
pub struct Close {
    closes: Arc<Closes>,
    number: u64,
}

impl fmt::Debug for Closes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Closes({:?})", self.lock())
    }
}

impl Closes {
    /// Registers a received RELEASE as in flight until the returned guard is dropped. Must be
    /// called before the thread that read the request is marked as holding no message.
    pub fn begin(self: &Arc<Self>) -> Close {
        let mut state = self.lock();
        state.last += 1;
        let number = state.last;
        state.under_way.insert(number);
        Close {
            closes: self.clone(),
            number,
        }
    }

    /// Installs the function that blocks until all requests already queued by the kernel have been
    /// received. Only the first call has an effect.
    pub fn know_all_by(&self, all_known: impl Fn() + Send + Sync + 'static) {
        let _ = self.all_known.set(Box::new(all_known));
    }

    /// Counts a RELEASE request that released locks.
    pub fn unlocked(&self) {
        self.lock().unlocked += 1;
    }

    /// Returns how many RELEASE requests have released locks so far.
    pub fn count(&self) -> u64 {
        self.lock().unlocked
    }

    /// Waits up to one second for all RELEASE requests that the kernel has queued so far to
    /// complete.
    pub fn wait(&self) {
        let gives_up = Instant::now() + PATIENCE;
        match self.all_known.get() {
            Some(all_known) => all_known(),
            None => std::thread::sleep(ON_THEIR_WAY),
        }
        let mut state = self.lock();
        let last = state.last;
        while state.under_way.first().is_some_and(|first| *first <= last) {
            let left = gives_up.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let waited = self.moved.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Close {
    fn drop(&mut self) {
        self.closes.lock().under_way.remove(&self.number);
        self.closes.moved.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_that_came_before_are_waited_for_and_no_others() {
        let closes = Arc::new(Closes::default());
        let before = closes.begin();
        let waiter = {
            let closes = closes.clone();
            std::thread::spawn(move || {
                closes.wait();
                closes.count()
            })
        };
        std::thread::sleep(10 * ON_THEIR_WAY);
        let _after = closes.begin();
        assert!(!waiter.is_finished());
        closes.unlocked();
        drop(before);
        assert_eq!(waiter.join().unwrap(), 1);
    }

    /// A RELEASE that is being read from the FUSE device when the wait starts is registered only
    /// slightly later.
    #[test]
    fn one_that_is_still_being_read_is_waited_for() {
        let closes = Arc::new(Closes::default());
        let reader = Arc::downgrade(&closes);
        closes.know_all_by(move || {
            let closes = reader.upgrade().unwrap();
            let close = closes.begin();
            std::thread::spawn(move || {
                std::thread::sleep(ON_THEIR_WAY);
                close.closes.unlocked();
                drop(close);
            });
        });
        closes.wait();
        assert_eq!(closes.count(), 1);
    }
}
