//! Detects a path retry that was interrupted by the loss of a session.
//!
//! The kernel retries a path operation once after ESTALE; a second ESTALE reaches the application. The lookup of
//! that retry holds the file open (`lookup.rs`), but an eviction drops the open, so the file can be freed before the
//! kernel uses it. Such a retry fails with EIO, like other operations that are in flight during an eviction.
//!
//! The kernel also checks the permissions of a file that it has just created. If an eviction has freed that
//! file, ESTALE would make the kernel create it a second time. This check fails with EIO too.
//!
//! Session losses are counted, not timed: a frozen client can resume after any delay.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use mortar_common::FsError;

use crate::cache::NodeId;

/// The table is cleared at this size. A retry that was forgotten returns ESTALE.
const THREADS_MAX: usize = 1024;

/// The state of a thread's path operation.
#[derive(Clone, Copy, Debug)]
enum Progress {
    /// It has received ESTALE. Holds `session_losses` at that time, or at the start of its last
    /// successful lookup.
    Retrying(u64),
    /// It has created and opened this file.
    Created(NodeId),
}

/// Threads whose path operation may be unsafe to retry.
#[derive(Debug, Default)]
pub struct PathRetries {
    session_losses: AtomicU64,
    threads: Mutex<HashMap<u32, Progress>>,
    /// Size of `threads`, to skip the lock while it is empty.
    len: AtomicUsize,
}

impl PathRetries {
    /// Counts the loss of a session with a replica set, as after an eviction. Must be called before
    /// the replacement session serves requests.
    pub fn session_lost(&self) {
        self.session_losses.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the number of sessions that this mount has lost.
    pub fn session_losses(&self) -> u64 {
        self.session_losses.load(Ordering::SeqCst)
    }

    /// Returns the error for a path-based system call of `thread` whose file no longer exists. The
    /// error is normally ESTALE, which makes the kernel look up the path again and retry once. It
    /// is EIO if the retry itself was interrupted by the loss of a session with a replica set, as
    /// in a client eviction, or if the system call has just created `node`.
    pub fn stale(&self, thread: u32, node: NodeId) -> FsError {
        let now = self.session_losses();
        match self.update(|threads| threads.remove(&thread)) {
            Some(Progress::Retrying(then)) if then != now => FsError::Io,
            Some(Progress::Created(created)) if created == node => FsError::Io,
            Some(Progress::Retrying(_) | Progress::Created(_)) | None => {
                self.record(thread, Progress::Retrying(now));
                FsError::Stale
            }
        }
    }

    /// Records that `thread` has created and opened `node`.
    pub fn created(&self, thread: u32, node: NodeId) {
        self.record(thread, Progress::Created(node));
    }

    fn record(&self, thread: u32, progress: Progress) {
        self.update(|threads| {
            if threads.len() >= THREADS_MAX {
                threads.clear();
            }
            threads.insert(thread, progress);
        });
    }

    /// Records a successful lookup by `thread` while the kernel retries a system call after ESTALE.
    /// Does nothing if `thread` is not retrying.
    ///
    /// `session_losses` is the value of [`Self::session_losses`] when the lookup began.
    /// [`Self::stale`] compares against that value to detect a session lost since the lookup.
    pub fn looked_up(&self, thread: u32, session_losses: u64) {
        if self.len.load(Ordering::Relaxed) > 0 {
            self.update(|threads| {
                if let Some(Progress::Retrying(_)) = threads.remove(&thread) {
                    threads.insert(thread, Progress::Retrying(session_losses));
                }
            });
        }
    }

    /// Clears the record that `thread` is retrying after ESTALE, once its system call is past path
    /// resolution.
    pub fn finished(&self, thread: u32) {
        if self.len.load(Ordering::Relaxed) > 0 {
            self.update(|threads| threads.remove(&thread));
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut HashMap<u32, Progress>) -> T) -> T {
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut threads);
        self.len.store(threads.len(), Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: NodeId = NodeId(7);

    #[test]
    fn only_a_retry_that_spans_a_session_loss_returns_eio() {
        let retries = PathRetries::default();
        for thread in [1, 1, 2, 3] {
            assert_eq!(retries.stale(thread, FILE), FsError::Stale);
        }
        retries.finished(2);
        let before = retries.session_losses();
        retries.session_lost();
        retries.looked_up(1, before);
        retries.looked_up(3, retries.session_losses());
        assert_eq!(retries.stale(1, FILE), FsError::Io);
        assert_eq!(
            retries.stale(1, FILE),
            FsError::Stale,
            "the next system call"
        );
        assert_eq!(
            retries.stale(2, FILE),
            FsError::Stale,
            "its retry had finished"
        );
        assert_eq!(retries.stale(3, FILE), FsError::Stale, "a newer lookup");
        assert_eq!(retries.stale(4, FILE), FsError::Stale, "a first attempt");
    }

    #[test]
    fn the_table_is_bounded() {
        let retries = PathRetries::default();
        for thread in 0..3 * THREADS_MAX as u32 {
            retries.stale(thread, FILE);
        }
        assert!(retries.update(|threads| threads.len()) <= THREADS_MAX);
    }
}
