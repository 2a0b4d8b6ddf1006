//! Fences a mount whose programs an orchestrator replaces without any lock, as Kubernetes does with the pod
//! of a ReadWriteOnce claim. The mount assumes such a takeover after an outage of `x-mortar.takeover-after`.
//!
//! A session reports its outage before it sends a change, and the primaries refuse the changes that were sent
//! earlier. So the mount can fail the blocked calls, the buffers and the writable handles before any of them arrives.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mortar_client::records::{Kept, Record, Store};
use mortar_client::session::{Idempotency, Precondition};
use mortar_common::FsError;
use mortar_proto::data::{Caller, ClaimRef};
use mortar_proto::mount::Takeover;
use mortar_sys::Mutex;

use super::lock_fence::Fence;
use super::processes::started_after;
use crate::fs::{Fs, FsResult};

/// The sessions of a mount report one outage several times, within this time.
const REPORTS_MS: u64 = 5_000;

/// The takeovers that a mount has assumed.
#[derive(Debug)]
pub(in crate::fs) struct Takeovers {
    /// How many this process has assumed.
    count: AtomicU64,
    /// The time of the last one, on the clock of [`mortar_sys::now_ms`], or 0.
    last_ms: AtomicU64,
    /// Keeps that time for the successors of this process.
    record: Mutex<Record>,
}

impl Takeovers {
    /// Continues from the record of a predecessor, if `store` has one.
    pub fn inherit(store: Store) -> Self {
        let mut last = store.inherit::<Takeover>().next();
        Takeovers {
            count: AtomicU64::new(0),
            last_ms: AtomicU64::new(last.as_ref().map_or(0, |it| it.assumed_ms)),
            record: Mutex::new(last.as_mut().map_or(store.empty(), Kept::take_record)),
        }
    }

    fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Returns whether this is the first report of an outage.
    fn add(&self) -> bool {
        let mut record = self.record.lock();
        let assumed_ms = mortar_sys::now_ms();
        record.set(&Takeover { assumed_ms });
        let previous_ms = self.last_ms.swap(assumed_ms, Ordering::SeqCst);
        self.count.fetch_add(1, Ordering::SeqCst);
        previous_ms == 0 || previous_ms + REPORTS_MS < assumed_ms
    }
}

/// Adds to a [`Fence`] that a change fails if a takeover is assumed while it is blocked.
#[derive(Debug)]
pub(in crate::fs) struct UntilTakeover<'a> {
    fence: Fence<'a>,
    /// For a change: the number of takeovers before it.
    takeovers: Option<u64>,
}

impl<'a> UntilTakeover<'a> {
    pub fn new(fence: Fence<'a>, effect: Idempotency) -> Self {
        let takeovers = effect.is_change().then(|| fence.fs.takeovers.count());
        UntilTakeover { fence, takeovers }
    }

    /// For a change that a predecessor of this process has begun.
    pub fn inherited(fence: Fence<'a>) -> Self {
        UntilTakeover {
            fence,
            takeovers: Some(0),
        }
    }
}

impl Precondition for UntilTakeover<'_> {
    fn check(&self) -> FsResult<()> {
        self.fence.check()?;
        match self.takeovers {
            Some(before) if before != self.fence.fs.takeovers.count() => Err(FsError::Io),
            Some(_) | None => Ok(()),
        }
    }

    fn claims(&self) -> Vec<ClaimRef> {
        self.fence.claims()
    }

    fn validity(&self) -> Option<Duration> {
        let limits = [self.fence.validity(), self.fence.fs.settings.takeover_after];
        limits.into_iter().flatten().min()
    }
}

impl Fs {
    /// Fails with EIO if the process of `caller`, or its container, may have run before the last takeover.
    ///
    /// Its system call may have been blocked in a lookup, or in the kernel behind another call. FUSE does not show
    /// that. And a replaced program runs until its orchestrator stops it, which may take any time.
    pub(super) fn check_not_replaced(&self, caller: Caller) -> FsResult<()> {
        let takeover_ms = self.takeovers.last_ms.load(Ordering::SeqCst);
        if takeover_ms == 0 || mortar_sys::is_planted("fence-only-blocked-requests") {
            return Ok(());
        }
        let origin = self.origin_of(caller);
        let oldest = origin.container.unwrap_or(origin.process);
        let is_new =
            self.callers.are_visible() && started_after(oldest, Duration::from_millis(takeover_ms));
        is_new.then_some(()).ok_or(FsError::Io)
    }

    /// Fences the present writers after an `outage` that is long enough for a takeover,
    /// or whose length is unknown.
    pub(in crate::fs) fn fence_after_outage(&self, outage: Option<Duration>) {
        let is_short = |limit| outage.is_some_and(|it| it < limit);
        if self.settings.takeover_after.is_none_or(is_short) {
            return;
        }
        let is_news = self.takeovers.add();
        let suspects = self.router.open_table().suspects();
        suspects.record_loss();
        let mut files = self.handles.all_files();
        files.retain(|it| it.is_writable && it.check_locks().is_ok());
        for file in &files {
            suspects.fence_handle(file.record.number(), &file.locks_lost);
            self.invalidate_after_lock_loss(&[file.gfid]);
        }
        if !is_news {
            return;
        }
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
