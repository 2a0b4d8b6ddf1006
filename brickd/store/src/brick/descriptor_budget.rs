//! Limits the descriptors that the bricks of one process cache, so that they never exhaust RLIMIT_NOFILE.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum cached descriptors per brick.
pub(super) const CACHED_DESCRIPTORS_MAX: usize = 4_096;
/// Every brick may cache this many.
const CACHED_DESCRIPTORS_MIN: usize = 64;
/// One brick, and all bricks together, cache RLIMIT_NOFILE divided by these.
const BRICK_SHARE: usize = 8;
const PROCESS_SHARE: usize = 2;

/// The count of one brick's cached descriptors.
pub(super) struct DescriptorBudget {
    own: AtomicUsize,
    /// The count of all bricks.
    total: &'static AtomicUsize,
    rlimit: usize,
}

impl DescriptorBudget {
    pub fn of_this_process() -> Self {
        static TOTAL: AtomicUsize = AtomicUsize::new(0);
        let rlimit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Self::new(rlimit.map_or(usize::MAX, |it| it as usize), &TOTAL)
    }

    pub fn new(rlimit: usize, total: &'static AtomicUsize) -> Self {
        DescriptorBudget {
            own: AtomicUsize::new(0),
            total,
            rlimit,
        }
    }

    pub fn count(&self) -> usize {
        self.own.load(Ordering::Relaxed)
    }

    /// Returns how many open file descriptors this brick may currently keep in its cache.
    pub fn max(&self) -> usize {
        let others = self
            .total
            .load(Ordering::Relaxed)
            .saturating_sub(self.count());
        let left = (self.rlimit / PROCESS_SHARE).saturating_sub(others);
        left.min(self.rlimit / BRICK_SHARE)
            .clamp(CACHED_DESCRIPTORS_MIN, CACHED_DESCRIPTORS_MAX)
    }

    pub fn acquire(&self) {
        self.own.fetch_add(1, Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
    }

    pub fn release(&self, count: usize) {
        self.own.fetch_sub(count, Ordering::Relaxed);
        self.total.fetch_sub(count, Ordering::Relaxed);
    }
}

impl Drop for DescriptorBudget {
    fn drop(&mut self) {
        self.release(self.count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_bricks_leave_descriptors_free() {
        static TOTAL: AtomicUsize = AtomicUsize::new(0);
        let bricks = [(); 24].map(|()| DescriptorBudget::new(20_000, &TOTAL));
        for brick in &bricks {
            while brick.count() < brick.max() {
                brick.acquire();
            }
        }
        assert!((10_000..12_000).contains(&TOTAL.load(Ordering::Relaxed)));
        drop(bricks);
        assert_eq!(TOTAL.load(Ordering::Relaxed), 0);
    }
}
