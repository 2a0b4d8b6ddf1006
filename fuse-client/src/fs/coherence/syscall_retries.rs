//! Recognizes the kernel's retry of a system call that has failed with ESTALE.
//!
//! On ESTALE the kernel resolves the whole path again, and retries once. A second ESTALE reaches the
//! application. FUSE does not mark the retry, so it is inferred from the calling thread's requests. Only the
//! time between those requests counts: each may wait for a recall, a sync or a failover.
//!
//! If another mount keeps replacing a file, the new file may be unlinked before the retry uses it. But
//! the retry's lookup was part of the system call, so its result is valid. That lookup therefore holds
//! the file open (`lookup.rs`).
//!
//! An eviction drops that open. The retry then fails with EIO, like other operations that are in flight
//! during an eviction. So does the kernel's permission check of a file that it has just created, because
//! ESTALE would make it create the file again. Evictions are counted, not timed: a frozen client can
//! resume after any delay.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_sys::{HashMap, Mutex};

use crate::cache::{DirLocation, NodeId};

/// Time within which the kernel's retry is expected. A later request belongs to another system call.
const RETRY_WINDOW: Duration = Duration::from_millis(500);
/// Time within which the retry is expected to use the inode that it has looked up. It first needs
/// the inode's lock. Each holder may wait for a recall, and so for another mount's kernel timeout.
pub const USE_WINDOW: Duration = Duration::from_secs(3);
/// A retry that has made no lookup for this long is forgotten.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of tracked threads. The retry of any further thread is treated as a first attempt.
const THREADS_MAX: usize = 1024;
/// Maximum number of lookups recorded per thread. Both paths of a link may be long.
const LOOKUPS_MAX: usize = 64;

/// Why a system call has failed with ESTALE.
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// It reached a file through a stale dentry.
    StaleFile,
    /// Another mount has replaced one of the names of a rename.
    ReplacedName,
    /// Another mount has deleted its directory.
    DeletedDirectory,
}

/// The threads of one mount that may be retrying.
#[derive(Debug, Default)]
pub struct SyscallRetries {
    threads: Mutex<HashMap<u32, Box<Syscall>>>,
    /// The size of `threads`, to skip the lock while it is empty.
    len: AtomicUsize,
    /// Whether any entry of `threads` may have a retry. Most only remember a create.
    may_have_retry: AtomicBool,
    session_losses: AtomicU64,
}

/// What is known about the current system call of one thread.
#[derive(Debug, Default)]
pub struct Syscall {
    /// Indexed by [`Cause`].
    retries: [Option<Retry>; 3],
    progress: Option<Progress>,
    /// The old location of a directory that a lookup has found moved, and when.
    moved_directory: Option<(DirLocation, Instant)>,
    /// The arrival of the request that is being served. Time stands still from then on.
    served_since: Option<Instant>,
}

#[derive(Debug)]
struct Retry {
    /// The time of the ESTALE, or of the latest lookup.
    last: Instant,
    /// The inodes that the lookups have found, newest first.
    found: VecDeque<NodeId>,
    /// The entry that the last lookup did not find. The kernel had it cached, so it looks it up again.
    absent: Option<(NodeId, Box<[u8]>)>,
}

#[derive(Clone, Copy, Debug)]
enum Progress {
    /// It has got ESTALE. Holds the number of lost sessions then, or before its last successful lookup.
    Retrying(u64),
    /// It has created and opened this file.
    Created(NodeId),
}

impl SyscallRetries {
    /// Counts the loss of a session. Must be called before its replacement serves requests.
    pub fn session_lost(&self) {
        self.session_losses.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the number of sessions that this mount has lost.
    pub fn session_losses(&self) -> u64 {
        self.session_losses.load(Ordering::SeqCst)
    }

    /// Calls `update` with the tracked state of the current system call of `thread` and the current
    /// time, and returns its result. Creates that state if it is missing.
    pub fn record<T>(&self, thread: u32, update: impl FnOnce(&mut Syscall, Instant) -> T) -> T {
        let mut threads = self.threads.lock();
        let now = mortar_sys::now();
        let syscall = threads.entry(thread).or_default();
        let thread_time = syscall.served_since.unwrap_or(now);
        let result = update(syscall, thread_time);
        let is_empty = syscall.is_empty();
        if syscall.retries.iter().any(Option::is_some) {
            self.may_have_retry.store(true, Ordering::Relaxed);
        }
        if !is_empty && threads.len() > THREADS_MAX {
            threads.retain(|other, syscall| {
                let mut retries = syscall.retries.iter().flatten();
                *other == thread || retries.any(|retry| now < retry.last + LOOKUP_WAIT_MAX)
            });
        }
        if is_empty || threads.len() > THREADS_MAX {
            threads.remove(&thread);
        }
        self.len.store(threads.len(), Ordering::Relaxed);
        if threads.is_empty() {
            self.may_have_retry.store(false, Ordering::Relaxed);
        }
        result
    }

    /// Calls `update` with the system call record of `thread` and the current time, and returns its
    /// result. If no thread has a record, returns the default value instead, so `update` must do
    /// nothing with an empty record.
    pub fn with<T: Default>(
        &self,
        thread: u32,
        update: impl FnOnce(&mut Syscall, Instant) -> T,
    ) -> T {
        match self.len.load(Ordering::Relaxed) {
            0 => T::default(),
            _ => self.record(thread, update),
        }
    }

    /// Returns whether the kernel may be retrying any system call after ESTALE. A restarted client
    /// process would not recognize such a retry.
    pub fn is_any_retrying(&self) -> bool {
        self.threads.lock().values().any(|syscall| {
            let now = syscall.served_since.unwrap_or_else(mortar_sys::now);
            let mut retries = syscall.retries.iter().flatten();
            retries.any(|it| now < it.last + RETRY_WINDOW)
        })
    }

    /// Records that a request of `thread` fails with ESTALE.
    pub fn record_estale(&self, thread: u32, cause: Cause) {
        self.record(thread, |it, now| it.begin_retry(cause, now));
    }

    /// Returns whether the current request of `thread` may belong to the kernel's retry after an
    /// ESTALE with this `cause`. Consumes the record of that ESTALE, so each yields `true` at most
    /// once.
    pub fn take_estale(&self, thread: u32, cause: Cause) -> bool {
        self.may_have_retry.load(Ordering::Relaxed)
            && self.with(thread, |it, now| it.take_retry(cause, now).is_some())
    }

    /// Ends the kernel's retry of the system call of `thread` after ESTALE, and returns whether
    /// that retry has just resolved a path to `file`. See [`Syscall::take_retry_of`].
    pub fn take_retry_of(&self, thread: u32, file: NodeId) -> bool {
        self.with(thread, |it, now| it.take_retry_of(file, now))
    }

    /// Records the arrival of a FUSE request of `thread`, which may be part of the kernel's retry
    /// of a system call after ESTALE.
    pub fn begin_request(&self, thread: u32) {
        self.with(thread, |it, now| it.served_since = Some(now));
    }

    /// Records the reply to a request of `thread`, so that the time spent serving it does not count
    /// against the window in which a retry after ESTALE is recognized.
    pub fn end_request(&self, thread: u32) {
        self.with(thread, |it, _| it.end_request());
    }
}

impl Syscall {
    fn is_empty(&self) -> bool {
        self.retries.iter().all(Option::is_none)
            && self.progress.is_none()
            && self.moved_directory.is_none()
    }

    fn begin_retry(&mut self, cause: Cause, last: Instant) {
        let (found, absent) = Default::default();
        self.retries[cause as usize] = Some(Retry {
            last,
            found,
            absent,
        });
    }

    fn take_retry(&mut self, cause: Cause, now: Instant) -> Option<Retry> {
        self.retries[cause as usize]
            .take()
            .filter(|it| match it.found.is_empty() {
                true => now < it.last + RETRY_WINDOW,
                false => now < it.last + USE_WINDOW,
            })
    }

    fn file_retry(&mut self) -> &mut Option<Retry> {
        &mut self.retries[Cause::StaleFile as usize]
    }

    /// Returns whether the kernel may be resolving the path of a stale file again.
    pub fn is_retrying(&mut self, now: Instant) -> bool {
        self.file_retry()
            .as_ref()
            .is_some_and(|it| now < it.last + RETRY_WINDOW)
    }

    /// Records the reply to a FUSE request of this system call, so that the time spent serving it
    /// does not shorten the window in which a retry after ESTALE is recognized.
    pub fn end_request(&mut self) {
        self.skip_served_time(mortar_sys::now());
    }

    fn skip_served_time(&mut self, now: Instant) {
        let Some(began) = self.served_since.take() else {
            return;
        };
        let retries = self.retries.iter_mut().flatten().map(|it| &mut it.last);
        for time in retries.chain(self.moved_directory.as_mut().map(|it| &mut it.1)) {
            *time += now - began;
        }
    }

    /// Records a lookup of `name` in `parent`. A failed lookup of another name has ended the system call.
    pub fn record_lookup(
        &mut self,
        (parent, name): (NodeId, &[u8]),
        found: Option<NodeId>,
        now: Instant,
    ) {
        self.file_retry().take_if(|it| {
            now >= it.last + LOOKUP_WAIT_MAX
                || it
                    .absent
                    .take()
                    .is_some_and(|it| (it.0, &*it.1) != (parent, name))
        });
        let Some(retry) = self.file_retry() else {
            return;
        };
        retry.last = now;
        match found {
            Some(node) => {
                retry.found.truncate(LOOKUPS_MAX - 1);
                retry.found.push_front(node);
            }
            None => retry.absent = Some((parent, name.into())),
        }
    }

    /// Marks the kernel's retry of a system call after ESTALE as ended, and returns whether that
    /// retry has just resolved a path to `file`. Such an access needs no check for a stale dentry.
    /// A retry without any lookup, as through `/proc/self/fd`, also qualifies.
    fn take_retry_of(&mut self, file: NodeId, now: Instant) -> bool {
        self.take_retry(Cause::StaleFile, now)
            .is_some_and(|it| it.absent.is_none() && it.found.front().is_none_or(|it| *it == file))
    }

    /// Ends the kernel's retry of a link(2) after ESTALE, and returns whether any lookup in that
    /// retry has found `file`. Any lookup counts because link(2) resolves two paths.
    pub fn take_link_retry_of(&mut self, file: NodeId, now: Instant) -> bool {
        self.take_retry(Cause::StaleFile, now)
            .is_some_and(|it| it.found.contains(&file))
    }

    /// Records that a lookup has found a directory moved from its `old` location.
    pub fn record_moved_directory(&mut self, old: DirLocation, now: Instant) {
        self.moved_directory = Some((old, now));
    }

    /// Removes and returns the old location of a moved directory that the thread's previous lookup
    /// has found. Returns `None` if there is none, or that lookup is too old to be part of the
    /// kernel's retry of the same system call.
    pub fn take_moved_directory(&mut self, now: Instant) -> Option<DirLocation> {
        self.moved_directory
            .take()
            .filter(|it| now < it.1 + RETRY_WINDOW)
            .map(|it| it.0)
    }

    /// Returns the error for a path operation on the deleted `file`: normally ESTALE, so that the
    /// kernel retries. Returns EIO if a retry is unsafe, because this system call has created
    /// `file`, or `session_losses`, the mount's count of lost sessions, has changed since the first
    /// ESTALE.
    pub fn error_for_missing(&mut self, file: NodeId, session_losses: u64) -> FsError {
        match self.progress.take() {
            Some(Progress::Retrying(then)) if then != session_losses => FsError::Io,
            Some(Progress::Created(created)) if created == file => FsError::Io,
            Some(Progress::Retrying(_) | Progress::Created(_)) | None => {
                self.progress = Some(Progress::Retrying(session_losses));
                FsError::Stale
            }
        }
    }

    /// Records that the system call has created and opened `file`.
    pub fn created(&mut self, file: NodeId) {
        self.progress = Some(Progress::Created(file));
    }

    /// Records a successful lookup in this system call. If the kernel is retrying the call after
    /// ESTALE, remembers `session_losses`, the number of sessions that the mount had lost when the
    /// lookup began. Otherwise resets the call's tracked progress.
    pub fn looked_up(&mut self, session_losses: u64) {
        let is_retrying = matches!(self.progress, Some(Progress::Retrying(_)));
        self.progress = is_retrying.then_some(Progress::Retrying(session_losses));
    }

    /// Records that the system call has resolved its path, and resets the progress that was tracked
    /// for a retry after ESTALE.
    pub fn resolved(&mut self) {
        self.progress = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: NodeId = NodeId(7);
    const NEW: NodeId = NodeId(8);

    /// Returns a retry that has made `lookups`, all at the time `at`.
    fn retry(lookups: &[(&str, Option<NodeId>)], at: Instant) -> Syscall {
        let mut syscall = Syscall::default();
        syscall.begin_retry(Cause::StaleFile, at);
        for (name, found) in lookups {
            syscall.record_lookup((NodeId::ROOT, name.as_bytes()), *found, at);
        }
        syscall
    }

    #[test]
    fn a_retry_matches_only_its_own_lookup() {
        let now = Instant::now();
        let matches = |lookups| retry(lookups, now).take_retry_of(NEW, now);
        assert!(matches(&[]), "opened without a lookup");
        assert!(matches(&[("a", None), ("a", None), ("a", Some(NEW))]));
        assert!(!matches(&[("a", Some(OLD))]));
        assert!(!matches(&[("a", None)]), "the open ended with ENOENT");
        assert!(!matches(&[("a", None), ("b", Some(NEW))]), "another open");
        let mut link = retry(&[("a", Some(NEW)), ("b", Some(OLD)), ("c", None)], now);
        assert!(link.take_link_retry_of(NEW, now));
        assert!(!link.take_link_retry_of(NEW, now), "a third attempt");
    }

    #[test]
    fn a_retry_survives_waits_for_the_volume_and_for_the_inode_lock() {
        let began = Instant::now();
        let later = began + RETRY_WINDOW * 2;
        assert!(!retry(&[], began).take_retry_of(NEW, later));
        assert!(retry(&[("a", Some(NEW))], began).take_retry_of(NEW, later));
        assert!(!retry(&[("a", Some(NEW))], began).take_retry_of(NEW, began + USE_WINDOW));
        let (mut slow_lookup, mut slow_check) = (retry(&[], began), retry(&[], began));
        slow_lookup.record_lookup((NodeId::ROOT, b"a"), Some(NEW), later);
        slow_check.served_since = Some(began);
        slow_check.skip_served_time(later);
        assert!(slow_lookup.take_retry_of(NEW, later) && slow_check.take_retry_of(NEW, later));
    }

    #[test]
    fn a_retried_rename_may_wait_before_it_is_sent() {
        let retries = SyscallRetries::default();
        retries.record_estale(1, Cause::ReplacedName);
        retries.begin_request(1);
        mortar_sys::sleep(RETRY_WINDOW);
        assert!(retries.take_estale(1, Cause::ReplacedName));
    }

    #[test]
    fn only_a_retry_that_spans_a_session_loss_returns_eio() {
        let second_error = |between: fn(&mut Syscall)| {
            let mut syscall = Syscall::default();
            assert_eq!(syscall.error_for_missing(OLD, 0), FsError::Stale);
            between(&mut syscall);
            syscall.error_for_missing(OLD, 1)
        };
        assert_eq!(second_error(|it| it.looked_up(0)), FsError::Io);
        assert_eq!(second_error(|it| it.looked_up(1)), FsError::Stale);
        assert_eq!(second_error(Syscall::resolved), FsError::Stale);
    }

    #[test]
    fn threads_are_separate_and_bounded() {
        let retries = SyscallRetries::default();
        (0..2 * THREADS_MAX as u32).for_each(|it| retries.record_estale(it, Cause::ReplacedName));
        assert_eq!(retries.threads.lock().len(), THREADS_MAX);
        assert!(!retries.take_estale(u32::MAX, Cause::ReplacedName));
        assert!(!retries.take_estale(1, Cause::StaleFile));
    }
}
