//! Fences a process that has lost a lock: its changes fail with EIO until it closes the descriptor.
//!
//! A lock often protects more than its own file. SQLite, for example, writes and unlinks its journal under the
//! database's lock. After an eviction that journal may belong to another client's transaction.
//!
//! The fence is a [`Precondition`] of the request, so it is checked again before a retry in a new session. Until
//! the mount loses a session in which a lock is held, the check is one atomic load.

use std::time::Duration;

use mortar_client::session::{Idempotency, Precondition};
use mortar_common::FsError;
use mortar_proto::data::{Caller, op};

use crate::fs::file_io::handles::File;
use crate::fs::{Fs, FsResult};

/// The locks that a request depends on.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) enum NeededLocks<'a> {
    /// The locks taken through these handles.
    OfHandles(&'a [&'a File]),
    /// The locks taken through these handles, and all locks of the calling process.
    OfProcess(&'a [&'a File]),
    /// For writes to this file that were buffered at this time. Their process may be gone, so they
    /// need all locks of the mount, if the session has been resumed since.
    ForBuffer(mortar_common::Gfid, u64),
}

impl<'a> NeededLocks<'a> {
    /// Selects the file locks that must still be held for a request to run. If any of them was
    /// lost, as in a client eviction, the request fails with EIO.
    ///
    /// Always selects the locks taken through the open handles `files`. If `effect` is `Overwrites`
    /// or `NonIdempotent`, also selects all other locks of the calling process.
    pub(in crate::fs) fn of(files: &'a [&'a File], effect: Idempotency) -> Self {
        match effect {
            Idempotency::Read | Idempotency::Repeatable => NeededLocks::OfHandles(files),
            Idempotency::Overwrites | Idempotency::NonIdempotent => NeededLocks::OfProcess(files),
        }
    }

    /// Fails with EIO if a file lock taken through any of the request's open file handles was lost.
    pub(in crate::fs) fn check_handles(self, fs: &Fs) -> FsResult<()> {
        let (NeededLocks::OfHandles(files) | NeededLocks::OfProcess(files)) = self else {
            return Ok(());
        };
        files.iter().try_for_each(|file| fs.check_handle(file))
    }
}

/// A request precondition that fails if a lock that the request depends on is lost.
#[derive(Debug)]
pub(in crate::fs) struct Fence<'a> {
    pub fs: &'a Fs,
    pub caller: Caller,
    pub needs: NeededLocks<'a>,
}

impl Precondition for Fence<'_> {
    fn check(&self) -> FsResult<()> {
        self.needs.check_handles(self.fs)?;
        match self.needs {
            NeededLocks::OfHandles(_) => Ok(()),
            NeededLocks::ForBuffer(file, since_ms) => self.fs.check_buffer_locks(file, since_ms),
            NeededLocks::OfProcess(_) => self
                .fs
                .change_logs
                .check()
                .and_then(|()| self.fs.check_process_locks(self.caller)),
        }
    }
}

impl Fs {
    /// Fails with EIO if `file` has lost a lock, or a restore or demotion has included it since the open.
    pub(in crate::fs) fn check_handle(&self, file: &File) -> FsResult<()> {
        (!self
            .router
            .has_open_ended(file.gfid, file.open_era, file.project))
        .then_some(())
        .ok_or(FsError::Io)
        .and(file.check_locks())
    }

    fn check_buffer_locks(&self, file: mortar_common::Gfid, since_ms: u64) -> FsResult<()> {
        if !self.session_of(file)?.has_resumed_since(since_ms) {
            return Ok(());
        }
        let suspects = self.router.open_table().suspects();
        let locked = suspects
            .all()
            .into_iter()
            .flat_map(|it| self.handles.file(it.holder.handle));
        for file in locked.filter(|it| it.check_locks().is_ok()) {
            // `confirm_locks` could wait for this very buffer.
            let mut reply =
                self.session_of(file.gfid)?
                    .call(crate::fs::distribution::homes::probe(
                        Caller::default(),
                        file.gfid,
                    ))?;
            reply.take(0).map_err(|_| FsError::Io)?;
        }
        (!suspects.has_loss_since(since_ms))
            .then_some(())
            .ok_or(FsError::Io)
    }

    fn check_process_locks(&self, caller: Caller) -> FsResult<()> {
        let suspects = self.router.open_table().suspects();
        for suspect in suspects.all() {
            if let Ok(file) = self.handles.file(suspect.holder.handle) {
                if !is_thread_of(caller.pid, suspect.holder.process)
                    || started_after(
                        suspect.holder.process,
                        Duration::from_millis(suspect.holder.requested_ms),
                    )
                {
                    continue;
                }
                if let Err(error) = self.confirm_locks(caller, &file) {
                    // close(2) returns before its RELEASE is processed.
                    self.pending_releases.wait();
                    if self.handles.file(suspect.holder.handle).is_ok() {
                        return Err(error);
                    }
                }
            }
            suspects.clear(suspect);
        }
        Ok(())
    }

    /// Fails if a lock taken through `file` is lost. If no loss is known, sends a GETATTR to verify
    /// that the session with the file's replica set is still alive. A lock that this cannot confirm is
    /// not held.
    fn confirm_locks(&self, caller: Caller, file: &File) -> FsResult<()> {
        let get = op::Op::getattr(file.gfid);
        let mut reply =
            self.send_ops_for_files(&[file], caller, vec![get], &[], Idempotency::Read)?;
        match reply.take(0) {
            Ok(_) => {}
            // No replica set has the file, so none has its locks.
            Err(FsError::Stale | FsError::NotFound) => {
                self.router.open_table().lose_locks_on(file.gfid);
                self.invalidate_after_lock_loss(&[file.gfid]);
            }
            Err(_) => return Err(FsError::Io),
        }
        file.check_locks()
    }
}

/// Returns whether `thread` is in the thread group `process`.
///
/// The kernel reports 0 for every task outside the mount's PID namespace, so those count as one
/// process. tgkill(2) is used because `/proc` may hide other users or belong to another namespace.
fn is_thread_of(thread: u32, process: u32) -> bool {
    if thread == process {
        return true;
    }
    let (Ok(thread @ 1..), Ok(process @ 1..)) = (i32::try_from(thread), i32::try_from(process))
    else {
        return false;
    };
    let (thread, process) = (libc::c_long::from(thread), libc::c_long::from(process));
    let no_signal: libc::c_long = 0;
    // SAFETY: the arguments are plain integers, and signal 0 is never delivered.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, no_signal) };
    // Membership is checked before permission, so only ESRCH rules it out.
    result == 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

/// Returns whether `process` started after `time` (measured since boot), to detect that a lock
/// holder's PID has been reused. Returns `false` if `/proc` does not show the process.
fn started_after(process: u32, time: Duration) -> bool {
    /// `starttime` of proc_pid_stat(5), counted from the field after the command name.
    const START_TIME_FIELD: usize = 19;
    /// `USER_HZ` is 100.
    const TICK_MS: u64 = 10;
    let start = || {
        let stat = std::fs::read(format!("/proc/{process}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let ticks: u64 = fields.nth(START_TIME_FIELD)?.parse().ok()?;
        Some(Duration::from_millis(ticks.saturating_mul(TICK_MS)))
    };
    start().is_some_and(|start| start > time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_match_only_their_own_process() {
        let process = std::process::id();
        let parent = std::os::unix::process::parent_id();
        let in_thread = std::thread::spawn(move || {
            let thread = rustix::thread::gettid().as_raw_nonzero().get() as u32;
            assert!(is_thread_of(thread, process));
            assert!(!is_thread_of(thread, parent));
        });
        in_thread.join().unwrap();
        assert!(is_thread_of(process, process));
    }

    #[test]
    fn a_process_that_started_after_a_lock_was_taken_is_not_its_holder() {
        let process = std::process::id();
        assert!(started_after(process, Duration::ZERO));
        assert!(!started_after(process, mortar_sys::since_boot()));
        assert!(!started_after(0, Duration::ZERO));
    }

    #[test]
    fn tasks_outside_the_pid_namespace_count_as_one_process() {
        assert!(is_thread_of(0, 0));
        assert!(!is_thread_of(0, std::process::id()));
        assert!(!is_thread_of(std::process::id(), 0));
    }
}
