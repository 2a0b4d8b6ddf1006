//! Fences a mount whose programs an orchestrator replaces without any lock, as Kubernetes does with
//! the pod of a ReadWriteOnce claim. The mount assumes such a takeover after an outage of
//! `x-mortar.takeover-after`.
//!
//! A session reports its outage before it sends a change, and the primaries refuse the changes that
//! were sent earlier. So the mount can fail the blocked calls, the buffers and the writable handles
//! before any of them arrives.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mortar_client::records::{Kept, Record, Store};
use mortar_client::session::{Idempotency, Precondition};
use mortar_common::FsError;
use mortar_proto::data::{Caller, ServiceLockRef};
use mortar_proto::mount::Takeover;
use mortar_sys::Mutex;

use super::lock_fence::{LockFence, NeededLocks};
use super::processes::{init_of_namespace, started_after};
use crate::fs::{Fs, FsResult};

/// Each session of a mount reports an outage on its own. A report that comes this much later counts
/// as a new outage.
const SAME_OUTAGE_MAX: Duration = Duration::from_secs(10);

/// The takeovers that a mount has assumed.
#[derive(Debug)]
pub(in crate::fs) struct Takeovers {
    /// How many this process has assumed.
    count: AtomicU64,
    /// The time of the last one, on the clock of [`mortar_sys::now_ms`], or 0.
    last_ms: AtomicU64,
    /// Keeps that time for the successors of this process.
    record: Mutex<Record>,
    /// The last argument of [`Takeovers::init_of`], and its result.
    last_init: Mutex<(u32, u32)>,
}

impl Takeovers {
    /// Creates the record of takeovers, the outages after which another host may have replaced this
    /// mount's programs. Restores the time of the last one from `store`, if an earlier client
    /// process has left it there.
    pub fn inherit(store: Store) -> Self {
        let mut last = store.inherit::<Takeover>().next();
        Takeovers {
            count: AtomicU64::new(0),
            last_init: Mutex::default(),
            last_ms: AtomicU64::new(last.as_ref().map_or(0, |it| it.assumed_ms)),
            record: Mutex::new(last.as_mut().map_or(store.empty(), Kept::take_record)),
        }
    }

    /// Returns whether a takeover has been assumed at or after `time_ms`.
    pub fn has_any_since(&self, time_ms: u64) -> bool {
        self.last_ms.load(Ordering::SeqCst) >= time_ms.max(1)
    }

    fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Stores in `record` that another host may have taken over this mount's workload now. Returns
    /// `false`, and records nothing, if the previous takeover was recorded less than `same_outage`
    /// ago.
    fn add(&self, record: &mut Record, same_outage: Duration) -> bool {
        let assumed_ms = mortar_sys::now_ms();
        let last_ms = self.last_ms.load(Ordering::SeqCst);
        if last_ms != 0 && Duration::from_millis(assumed_ms.saturating_sub(last_ms)) < same_outage {
            return false;
        }
        record.set(&Takeover { assumed_ms });
        self.last_ms.store(assumed_ms, Ordering::SeqCst);
        self.count.fetch_add(1, Ordering::SeqCst);
        true
    }

    /// Returns the first process of the container of `process`. That need not be its ancestor, as
    /// after `kubectl exec`.
    fn init_of(&self, process: u32) -> u32 {
        let cached = *self.last_init.lock();
        let init = match cached {
            (of, init) if of == process => init,
            _ => init_of_namespace(process).unwrap_or(process),
        };
        *self.last_init.lock() = (process, init);
        init
    }
}

/// Adds to a [`LockFence`] that a change fails if a takeover is assumed while it is blocked.
#[derive(Debug)]
pub(in crate::fs) struct UntilTakeover<'a> {
    fence: LockFence<'a>,
    /// For a change: the number of takeovers before it.
    takeovers: Option<u64>,
}

impl<'a> UntilTakeover<'a> {
    pub fn new(fence: LockFence<'a>, effect: Idempotency) -> Self {
        let takeovers = effect.is_change().then(|| fence.fs.takeovers.count());
        UntilTakeover { fence, takeovers }
    }

    /// Wraps `fence` for a change that the previous client process of this mount has begun. The
    /// change then also fails if the mount has ever assumed that another host has taken over its
    /// workload.
    pub fn inherited(fence: LockFence<'a>) -> Self {
        UntilTakeover {
            fence,
            takeovers: Some(0),
        }
    }
}

impl Precondition for UntilTakeover<'_> {
    fn check(&self) -> FsResult<()> {
        self.fence.check()?;
        // A descriptor is fenced as such. Its user may be a kernel thread, as for a loop device.
        if let NeededLocks::OfProcess(files) = self.fence.needs
            && !files.iter().any(|it| it.is_writable)
        {
            self.fence
                .fs
                .takeover_fence()
                .check_not_replaced(self.fence.caller)?;
        }
        match self.takeovers {
            Some(before) if before != self.fence.fs.takeovers.count() => Err(FsError::Io),
            Some(_) | None => Ok(()),
        }
    }

    fn service_locks(&self) -> Vec<ServiceLockRef> {
        self.fence.service_locks()
    }

    fn validity(&self) -> Option<Duration> {
        let limits = [self.fence.validity(), self.fence.fs.settings.takeover_after];
        limits.into_iter().flatten().min()
    }

    fn depends_on_lock(&self) -> bool {
        self.fence.depends_on_lock()
    }
}

/// Fences the programs of this mount that another host may have replaced.
#[derive(Clone, Copy)]
pub(in crate::fs) struct TakeoverFence<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that blocks the changes of running programs after an outage in which
    /// another host may have taken over their work.
    pub(in crate::fs) fn takeover_fence(&self) -> TakeoverFence<'_> {
        TakeoverFence { fs: self }
    }
}

impl TakeoverFence<'_> {
    /// Fails with EIO if the process of `caller`, or its container, may have started before the
    /// last takeover, an outage after which another host may have replaced this mount's programs.
    ///
    /// Its system call may have been blocked in a lookup, or in the kernel behind another call.
    /// FUSE does not show that. And a replaced program runs until its orchestrator stops it, which
    /// may take any time.
    pub(in crate::fs) fn check_not_replaced(self, caller: Caller) -> FsResult<()> {
        let takeover_ms = self.fs.takeovers.last_ms.load(Ordering::SeqCst);
        if takeover_ms == 0 || mortar_sys::is_planted("fence-only-blocked-requests") {
            return Ok(());
        }
        let origin = self.fs.callers.origin_of(caller);
        let oldest = origin
            .container
            .map_or(origin.process, |it| self.fs.takeovers.init_of(it));
        let is_new = self.fs.callers.are_visible()
            && started_after(oldest, Duration::from_millis(takeover_ms));
        is_new.then_some(()).ok_or(FsError::Io)
    }

    /// Fences the newly opened, writable `handle` if another host may have taken over the work of
    /// `caller`, as during an outage that blocked the open. A mapping of the handle could otherwise
    /// overwrite that host's data.
    pub(in crate::fs) fn fence_late_open(self, caller: Caller, handle: u64) {
        if self.fs.settings.takeover_after.is_some()
            && let Ok(file) = self.fs.handles.file(handle)
            && file.is_writable
            && self.check_not_replaced(caller).is_err()
            && !mortar_sys::is_planted("trust-late-opens")
        {
            let suspects = self.fs.router.open_table().suspects();
            suspects.fence_handle(handle, &file.locks_lost);
        }
    }

    /// Fences the running programs and the writable handles, so that their changes fail with EIO,
    /// because another host may have taken over their work. Does nothing if
    /// `x-mortar.takeover-after` is unset, or `outage` is known to be shorter.
    pub(in crate::fs) fn fence_after_outage(self, outage: Option<Duration>) {
        let limit = self.fs.settings.takeover_after;
        let Some(limit) = limit.filter(|limit| outage.is_none_or(|it| it >= *limit)) else {
            return;
        };
        // A second report of the outage must not return before the first has fenced.
        let mut record = self.fs.takeovers.record.lock();
        if !self
            .fs
            .takeovers
            .add(&mut record, limit.min(SAME_OUTAGE_MAX))
        {
            return;
        }
        let suspects = self.fs.router.open_table().suspects();
        suspects.record_loss();
        let mut files = self.fs.handles.all_files();
        files.retain(|it| it.is_writable && it.check_locks().is_ok());
        for file in &files {
            suspects.fence_handle(file.record.number(), &file.locks_lost);
            self.fs.invalidate_after_lock_loss(&[file.gfid]);
        }
        drop(record);
        tracing::warn!(
            "this mount was cut off for {}, so another host may have taken over (x-mortar.takeover-after). \
             All changes of the programs that are running fail with EIO, and so do {} descriptors that are \
             open for writing: restart these programs",
            outage.map_or_else(
                || "an unknown time".to_owned(),
                |it| format!("up to {} s", it.as_secs())
            ),
            files.len()
        );
    }
}
