//! Fences a process that has lost a lock: its changes fail with EIO until it closes the descriptor.
//!
//! A lock often protects more than its own file. SQLite, for example, writes and unlinks its
//! journal under the database's lock. After an eviction that journal may belong to another client's
//! transaction.
//!
//! The fence is a [`Precondition`] of the request, so it is checked again before a late retry. The
//! lock may be in another replica set than the change, and that set cannot tell the mount of an
//! eviction during a partition. So a holder's changes also wait while the session of its lock is in
//! doubt. Otherwise the check is two atomic loads.

use std::time::Duration;

use mortar_client::session::{Idempotency, Precondition, RECHECK_AFTER_MS};
use mortar_common::FsError;
use mortar_proto::data::{Caller, ServiceLockRef, op};
use mortar_proto::mount::Holder;

use super::LockChecker;
use super::buffer_writers::Writers;
use super::processes::{count_descriptors, is_thread_of, lineage_of, started_after};
use crate::fs::file_io::handles::{File, OpenPurpose};
use crate::fs::{Fs, FsResult};

/// How long after its check a change may be ordered. With the time until a session is in doubt and
/// [`RECHECK_AFTER_MS`], that stays below the session timeout.
const CHECK_VALIDITY: Duration = Duration::from_millis(4_500);

/// The locks that a request depends on.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) enum NeededLocks<'a> {
    /// The locks taken through these handles.
    OfHandles(&'a [&'a File]),
    /// The locks taken through these handles, and all locks of the calling process.
    OfProcess(&'a [&'a File]),
    /// For the writeback of a file with these handles: their locks, and those of every process that
    /// may have mapped the file. The kernel does not tell which one has dirtied a page.
    ForPages(&'a [&'a File]),
    /// For writes to this file that were buffered at this time by these processes. If they are
    /// late, they wait for all locks of the mount, and need those that the processes may have held.
    ForBuffer(mortar_common::Gfid, u64, &'a Writers),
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
        match self {
            NeededLocks::OfHandles(files)
            | NeededLocks::OfProcess(files)
            | NeededLocks::ForPages(files) => files
                .iter()
                .try_for_each(|it| fs.lock_checker().check_handle(it)),
            NeededLocks::ForBuffer(..) => Ok(()),
        }
    }
}

/// Returns those of `files` that are open read-write, so that a shared mapping may have dirtied
/// pages through them.
fn mappable<'a>(files: &'a [&'a File]) -> impl Iterator<Item = &'a File> {
    let files = files.iter().copied();
    files.filter(|it| it.purpose == OpenPurpose::ReadWrite)
}

/// A request precondition that fails if a lock that the request depends on is lost.
#[derive(Debug)]
pub(in crate::fs) struct LockFence<'a> {
    pub fs: &'a Fs,
    pub caller: Caller,
    pub needs: NeededLocks<'a>,
}

impl Precondition for LockFence<'_> {
    fn check(&self) -> FsResult<()> {
        self.needs.check_handles(self.fs)?;
        match self.needs {
            NeededLocks::OfHandles(_) => Ok(()),
            NeededLocks::ForBuffer(file, since_ms, writers) => self
                .fs
                .lock_checker()
                .check_buffer_locks(file, since_ms, writers),
            NeededLocks::ForPages(files) => mappable(files)
                .try_for_each(|it| self.fs.lock_checker().check_mapping(self.caller, it)),
            NeededLocks::OfProcess(_) => {
                self.fs.losses.check(self.caller, [])?;
                self.fs
                    .lock_checker()
                    .check_process_locks(self.caller, self.caller.pid)
            }
        }
    }

    fn service_locks(&self) -> Vec<ServiceLockRef> {
        let of_handles =
            |files: &[&File]| Vec::from_iter(files.iter().flat_map(|it| it.service_locks.clone()));
        let mut service_locks = match self.needs {
            NeededLocks::OfHandles(files) => of_handles(files),
            NeededLocks::OfProcess(files) => [
                of_handles(files),
                self.fs.callers.origin_of(self.caller).service_locks,
            ]
            .concat(),
            NeededLocks::ForPages(files) => of_handles(&Vec::from_iter(mappable(files))),
            // No change under a service lock is buffered or logged.
            NeededLocks::ForBuffer(..) => Vec::new(),
        };
        service_locks.sort_unstable_by_key(|it| it.id);
        service_locks.dedup();
        service_locks
    }

    /// Returns for how long a check of the caller's locks stays valid. Returns `None` (no limit) if
    /// the mount holds no lock or has sessions with only one replica set, because a primary knows
    /// when a lock in its own set may have ended.
    fn validity(&self) -> Option<Duration> {
        let router = &self.fs.router;
        (router.open_table().has_locks() && router.sessions().len() > 1).then_some(CHECK_VALIDITY)
    }
}

impl LockChecker<'_> {
    /// Fails with EIO if a lock taken through `file` was lost, or if a snapshot restore or the
    /// volume's demotion to a secondary has invalidated the handle since its open.
    pub(in crate::fs) fn check_handle(self, file: &File) -> FsResult<()> {
        (!self
            .fs
            .router
            .has_open_ended(file.gfid, file.open_era, file.project))
        .then_some(())
        .ok_or(FsError::Io)
        .and(file.check_locks())
    }

    /// Fails with EIO if `writers`, which have buffered changes to `file` since `since_ms`, may
    /// have relied on a lock that is lost.
    fn check_buffer_locks(
        self,
        file: mortar_common::Gfid,
        since_ms: u64,
        writers: &Writers,
    ) -> FsResult<()> {
        let has_resumed = self.fs.session_of(file)?.has_resumed_since(since_ms);
        if !has_resumed && mortar_sys::now_ms() < since_ms + RECHECK_AFTER_MS {
            return Ok(());
        }
        let suspects = self.fs.router.open_table().suspects();
        let mut holders = self.fs.router.lock_holders_in_doubt();
        if has_resumed {
            holders.extend(suspects.all().into_iter().map(|it| it.holder));
        }
        for holder in &holders {
            let file = self.fs.handles.file(holder.handle).ok();
            let Some(file) = file.filter(|it| it.check_locks().is_ok()) else {
                continue;
            };
            // `confirm_locks` could wait for this very buffer.
            match self.fs.homes().reach(Caller::default(), file.gfid) {
                Ok(true) => {}
                // Any reply ends a doubt. But during a silence, the file may have left without its
                // locks.
                Ok(false) if !has_resumed => {}
                _ if !self.may_have_relied_on(writers, holder) => {}
                Ok(false) => return Err(FsError::Io),
                Err(error) => return Err(error),
            }
        }
        let is_lost = self.fs.takeovers.has_any_since(since_ms)
            || suspects.has_loss_since(since_ms, |it| self.may_have_relied_on(writers, it));
        (!is_lost).then_some(()).ok_or(FsError::Io)
    }

    /// Fails if the process of `thread` has lost a file lock. A lock whose session may have expired
    /// is first confirmed with its replica set, in a request on behalf of `caller`.
    pub(super) fn check_process_locks(self, caller: Caller, thread: u32) -> FsResult<()> {
        // A lock that is lost meanwhile moves from the first list to the second.
        for holder in self.fs.router.lock_holders_in_doubt() {
            if let Ok(file) = self.fs.handles.file(holder.handle)
                && (has_taken(thread, &holder) || self.has_inherited(thread, &file))
            {
                self.confirm_unless_closed(caller, &holder, &file)?;
            }
        }
        let suspects = self.fs.router.open_table().suspects();
        for suspect in suspects.all() {
            if let Ok(file) = self.fs.handles.file(suspect.holder.handle) {
                // The search for a descriptor is too slow for an entry that may stay for long.
                let is_holder = has_taken(thread, &suspect.holder)
                    || file.check_locks().is_err() && self.has_inherited(thread, &file);
                if !is_holder {
                    continue;
                }
                self.confirm_unless_closed(caller, &suspect.holder, &file)?;
            }
            suspects.clear(suspect);
        }
        Ok(())
    }

    /// Verifies that the locks taken through `file` are still held, and fails if they are not.
    /// Succeeds anyway if the handle of `holder` has been closed meanwhile.
    fn confirm_unless_closed(self, caller: Caller, holder: &Holder, file: &File) -> FsResult<()> {
        self.confirm_locks(caller, file).or_else(|error| {
            // close(2) returns before its RELEASE is processed.
            self.fs.pending_releases.wait();
            self.fs
                .handles
                .file(holder.handle)
                .map_or(Ok(()), |_| Err(error))
        })
    }

    /// Returns whether `thread` shares the descriptor of the locked `file`, as a command under
    /// flock(1) does. That holds for POSIX locks too, because the kernel sends an OFD lock as a
    /// POSIX lock.
    ///
    /// `/proc` shows to which file a descriptor refers, but not to which FUSE handle. So a process
    /// counts as sharing the handle if it has more descriptors of the file than other handles that
    /// it has opened itself. It does not count if its ancestors have opened only other handles. A
    /// daemon has no such ancestor any more.
    fn has_inherited(self, thread: u32, file: &File) -> bool {
        if !self.fs.callers.are_visible() {
            return false;
        }
        let mut others = self.fs.handles.files_of(file.gfid);
        others.retain(|it| !std::ptr::eq(&**it, file));
        let lineage = Vec::from_iter(lineage_of(thread));
        let Some((own, ancestors)) = lineage.split_first() else {
            return false;
        };
        let is_opened_by = |file: &File, processes: &[u32]| {
            let opener = file.opener;
            opener.is_some_and(|it| processes.iter().any(|process| is_thread_of(it, *process)))
        };
        let own_handles = others.iter().filter(|it| is_opened_by(it, &[*own])).count();
        (is_opened_by(file, &lineage) || !others.iter().any(|it| is_opened_by(it, ancestors)))
            && count_descriptors(thread, file.gfid.ino()) > own_handles
    }

    /// Fails if a lock taken through `file` is lost. If no loss is known, sends a GETATTR to verify
    /// that the session with the file's replica set is still alive. A lock that this cannot confirm
    /// is not held.
    fn confirm_locks(self, caller: Caller, file: &File) -> FsResult<()> {
        let get = op::Op::getattr(file.gfid);
        let mut reply =
            self.fs
                .send_ops_for_files(&[file], caller, vec![get], &[], Idempotency::Read)?;
        match reply.take(0) {
            Ok(_) => {}
            // No replica set has the file, so none has its locks.
            Err(FsError::Stale | FsError::NotFound) => {
                self.fs.router.open_table().lose_locks_on(file.gfid);
                self.fs.invalidate_after_lock_loss(&[file.gfid]);
            }
            Err(_) => return Err(FsError::Io),
        }
        file.check_locks()
    }
}

/// Returns whether `thread` belongs to the process that has requested the lock of `holder`.
pub(super) fn has_taken(thread: u32, holder: &Holder) -> bool {
    is_thread_of(thread, holder.process)
        && !started_after(holder.process, Duration::from_millis(holder.requested_ms))
}
