//! Coordinates an eviction between the nemesis and the workloads that keep locks and descriptors
//! through it.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use super::history::Guard;

/// Number of locked files. Each client has one process for each.
pub(super) const GUARDS: u8 = 4;
/// Number of workloads of a client that take part in its eviction: the lock holders, and one that
/// keeps a file open without a lock.
pub(super) const PARTICIPANTS: usize = GUARDS as usize + 1;

/// The progress of a client's planned eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Stage {
    /// No eviction is in progress. Locks are held briefly.
    #[default]
    Normal,
    /// The client is about to be silenced, or is silent. Locks and descriptors are kept.
    Away,
    /// The client can communicate again, but may not know yet that it was evicted.
    Returned,
    /// The client must know by now. The descriptors are used once more, and then closed.
    Recovered,
}

/// The locks and descriptors that the workloads of one client keep.
#[derive(Debug, Default)]
pub(super) struct Holds {
    stage: Mutex<Stage>,
    kept: AtomicUsize,
    /// Number of acknowledged writes to each locked file.
    writes: [AtomicU64; GUARDS as usize],
}

/// Counts a workload as keeping its descriptors, until it is dropped.
pub(super) struct Kept<'a>(&'a Holds);

impl Holds {
    pub fn stage(&self) -> Stage {
        *self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_stage(&self, stage: Stage) {
        *self.stage.lock().unwrap_or_else(PoisonError::into_inner) = stage;
    }

    pub fn keep(&self) -> Kept<'_> {
        self.kept.fetch_add(1, Ordering::AcqRel);
        Kept(self)
    }

    /// Returns the number of workloads that keep their descriptors.
    pub fn kept(&self) -> usize {
        self.kept.load(Ordering::Acquire)
    }

    pub fn count_write(&self, guard: Guard) {
        self.writes[usize::from(guard.0)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of acknowledged writes to each locked file.
    pub fn writes(&self) -> [u64; GUARDS as usize] {
        self.writes.each_ref().map(|it| it.load(Ordering::Relaxed))
    }
}

impl Drop for Kept<'_> {
    fn drop(&mut self) {
        self.0.kept.fetch_sub(1, Ordering::AcqRel);
    }
}
