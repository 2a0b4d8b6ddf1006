//! Tracks in-flight RELEASE requests: files that are closed but whose locks are not released yet.
//!
//! close(2) does not wait for RELEASE, which ends flock and open file description locks. But the
//! kernel has queued the RELEASE when close(2) returns, ahead of any later request. So a caller
//! whose lock is refused waits for the earlier RELEASE requests and tries once more.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mortar_sys::{Mutex, MutexGuard};

/// Maximum wait for pending releases, in case a primary does not reply.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time within which queued requests usually arrive. Used when the request loop cannot tell which
/// requests the kernel has queued.
const DELIVERY_DELAY: Duration = Duration::from_millis(2);

/// The RELEASE requests that have been received and have not completed.
#[derive(Default)]
pub struct PendingReleases {
    state: Mutex<State>,
    completed: mortar_sys::Signal,
    queue_barrier: OnceLock<QueueBarrier>,
}

/// A function that blocks until all requests already queued by the kernel have been received.
type QueueBarrier = Box<dyn Fn() + Send + Sync>;

#[derive(Debug, Default)]
struct State {
    last: u64,
    in_flight: BTreeSet<u64>,
    /// Number of RELEASE requests so far that released locks.
    unlock_count: u64,
}

/// Guard for an in-flight RELEASE. Dropping it marks the request as complete.
#[derive(Debug)]
pub struct ReleaseGuard {
    releases: Arc<PendingReleases>,
    number: u64,
}

impl fmt::Debug for PendingReleases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Closes({:?})", self.lock())
    }
}

impl PendingReleases {
    /// Marks a FUSE RELEASE (last close of a file) as in flight until the returned guard is
    /// dropped. A lock request that hits a conflict waits for such requests, because they may
    /// release the conflicting lock.
    ///
    /// Call this right after reading the RELEASE from `/dev/fuse`, before reporting the read as
    /// finished. Otherwise a concurrent [`Self::wait`] could miss the RELEASE.
    pub fn begin(self: &Arc<Self>) -> ReleaseGuard {
        let mut state = self.lock();
        state.last += 1;
        let number = state.last;
        state.in_flight.insert(number);
        ReleaseGuard {
            releases: self.clone(),
            number,
        }
    }

    /// Installs the function with which [`Self::wait`] catches FUSE RELEASE requests that are still
    /// in the kernel's queue. `barrier` must block until all requests queued so far have been read
    /// from `/dev/fuse`. Only the first call has an effect.
    pub fn set_queue_barrier(&self, barrier: impl Fn() + Send + Sync + 'static) {
        let _ = self.queue_barrier.set(Box::new(barrier));
    }

    /// Counts a file close (FUSE RELEASE) that released locks, which tells a refused lock request
    /// that a retry may succeed.
    pub fn record_unlock(&self) {
        self.lock().unlock_count += 1;
    }

    /// Returns how many RELEASE requests have released locks so far.
    pub fn unlock_count(&self) -> u64 {
        self.lock().unlock_count
    }

    /// Waits up to one second for all RELEASE requests that the kernel has queued so far to
    /// complete.
    pub fn wait(&self) {
        let deadline = mortar_sys::now() + WAIT_TIMEOUT;
        match self.queue_barrier.get() {
            Some(barrier) => barrier(),
            None => mortar_sys::sleep(DELIVERY_DELAY),
        }
        let mut state = self.lock();
        let last = state.last;
        while state.in_flight.first().is_some_and(|first| *first <= last) {
            let left = deadline.saturating_duration_since(mortar_sys::now());
            if left.is_zero() {
                return;
            }
            state = self.completed.wait_timeout(state, left);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl PendingReleases {
    /// Runs a lock request. If it is refused, waits for this mount's in-flight FUSE RELEASE
    /// requests, and retries once if any of them released locks. This is needed because close(2)
    /// can return before the file's locks are released.
    pub(super) fn retry_after_releases<T>(
        &self,
        request: impl Fn() -> T,
        is_refused: impl Fn(&T) -> bool,
    ) -> T {
        let unlocked = self.unlock_count();
        let outcome = request();
        if is_refused(&outcome) {
            self.wait();
            if self.unlock_count() != unlocked {
                return request();
            }
        }
        outcome
    }
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        self.releases.lock().in_flight.remove(&self.number);
        self.releases.completed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_covers_only_earlier_releases() {
        let releases = Arc::new(PendingReleases::default());
        let before = releases.begin();
        let waiter = {
            let releases = releases.clone();
            std::thread::spawn(move || {
                releases.wait();
                releases.unlock_count()
            })
        };
        std::thread::sleep(10 * DELIVERY_DELAY);
        let _after = releases.begin();
        assert!(!waiter.is_finished());
        releases.record_unlock();
        drop(before);
        assert_eq!(waiter.join().unwrap(), 1);
    }

    /// A RELEASE that is being read from the FUSE device when the wait starts is registered only
    /// slightly later.
    #[test]
    fn wait_covers_a_release_that_is_still_being_read() {
        let releases = Arc::new(PendingReleases::default());
        let reader = Arc::downgrade(&releases);
        releases.set_queue_barrier(move || {
            let releases = reader.upgrade().unwrap();
            let close = releases.begin();
            std::thread::spawn(move || {
                std::thread::sleep(DELIVERY_DELAY);
                close.releases.record_unlock();
                drop(close);
            });
        });
        releases.wait();
        assert_eq!(releases.unlock_count(), 1);
    }
}
