//! File locks, their release on close, and fencing after the loss of a file lock or a service lock.
//!
//! [`FileLocker`] sends the lock requests. [`LockChecker`] fences the holders of lost locks, and
//! [`takeovers::TakeoverFence`] the programs that another host may have replaced.

pub(super) mod buffer_writers;
mod failed_unlocks;
pub(super) mod lock;
pub(super) mod lock_fence;
mod lost_mappings;
pub(super) mod pending_releases;
mod processes;
pub(super) mod service_locks;
pub(super) mod takeovers;

use std::sync::atomic::AtomicUsize;

use self::failed_unlocks::FailedUnlocks;
use super::Fs;

/// The unfinished lock and unlock requests of a mount. The granted locks are in the open table.
#[derive(Debug, Default)]
pub(super) struct LockRequests {
    /// The number of callers blocked on locks.
    waiters: AtomicUsize,
    failed_unlocks: FailedUnlocks,
}

/// Sends lock and unlock requests, and retries the unlocks that have failed.
#[derive(Clone, Copy)]
pub(super) struct FileLocker<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the interface that acquires and releases file locks.
    pub(super) fn file_locker(&self) -> FileLocker<'_> {
        FileLocker { fs: self }
    }
}

/// Checks that the file locks on which a request depends are still held.
#[derive(Clone, Copy)]
pub(super) struct LockChecker<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that checks for lost file locks, and fails their holders' requests.
    pub(super) fn lock_checker(&self) -> LockChecker<'_> {
        LockChecker { fs: self }
    }
}
