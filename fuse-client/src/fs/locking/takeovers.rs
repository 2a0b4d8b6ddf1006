//! Fences a mount whose programs an orchestrator replaces without any lock, as Kubernetes does with the pod
//! of a ReadWriteOnce claim. The mount assumes such a takeover after an outage of `x-mortar.takeover-after`.
//!
//! The primaries refuse every request of a session that has timed out. So the mount can fail the blocked
//! calls, the buffers and the writable handles before any of them arrives.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mortar_client::session::{Idempotency, Precondition};
use mortar_common::FsError;
use mortar_proto::data::ClaimRef;

use super::lock_fence::{Fence, NeededLocks};
use super::processes::started_after;
use crate::fs::{Fs, FsResult};

/// A system call may have been blocked in a lookup, or in the kernel behind another call. FUSE does not show
/// that. And a replaced program runs until its orchestrator stops it. So for this long after a takeover,
/// every change of a thread that ran before it fails.
const OLD_THREADS_FENCED_MS: u64 = 60_000;

/// Adds to a [`Fence`] that a change fails if a takeover is assumed while it is blocked.
#[derive(Debug)]
pub(in crate::fs) struct UntilTakeover<'a> {
    fence: Fence<'a>,
    /// For a change: the number of takeovers before it.
    takeovers: Option<u64>,
}

impl<'a> UntilTakeover<'a> {
    pub fn new(fence: Fence<'a>, effect: Idempotency) -> Self {
        let takeovers = effect.is_change().then(|| fence.fs.takeover_count());
        UntilTakeover { fence, takeovers }
    }

    /// For a change that a predecessor of this process has begun.
    pub fn inherited(fence: Fence<'a>) -> Self {
        let takeovers = (!mortar_sys::is_planted("replay-after-takeover")).then_some(0);
        UntilTakeover { fence, takeovers }
    }

    /// Returns whether the system call of this change may have begun before the last takeover.
    fn may_have_been_blocked(&self) -> bool {
        let Fence { fs, caller, needs } = &self.fence;
        let takeover_ms = fs.last_takeover_ms.load(Ordering::SeqCst);
        fs.takeover_count() > 0
            && matches!(needs, NeededLocks::OfProcess(_))
            && mortar_sys::now_ms() < takeover_ms + OLD_THREADS_FENCED_MS
            && !started_after(caller.pid, Duration::from_millis(takeover_ms))
            && !mortar_sys::is_planted("fence-only-blocked-requests")
    }
}

impl Precondition for UntilTakeover<'_> {
    fn check(&self) -> FsResult<()> {
        self.fence.check()?;
        match self.takeovers {
            Some(before) if before != self.fence.fs.takeover_count() => Err(FsError::Io),
            Some(_) if self.may_have_been_blocked() => Err(FsError::Io),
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
    fn takeover_count(&self) -> u64 {
        self.takeovers.load(Ordering::SeqCst)
    }

    /// Fences the present writers if a session has timed out or ended in an `outage` that is long enough for a takeover,
    /// or whose length is unknown.
    pub(in crate::fs) fn fence_after_outage(&self, outage: Option<Duration>) {
        let is_short = |limit| outage.is_some_and(|it| it < limit);
        if self.settings.takeover_after.is_none_or(is_short) {
            return;
        }
        self.last_takeover_ms
            .store(mortar_sys::now_ms(), Ordering::SeqCst);
        self.takeovers.fetch_add(1, Ordering::SeqCst);
        let suspects = self.router.open_table().suspects();
        suspects.record_loss();
        let mut files = self.handles.all_files();
        files.retain(|it| it.is_writable && it.check_locks().is_ok());
        for file in &files {
            suspects.fence_handle(file.record.number(), &file.locks_lost);
            self.invalidate_after_lock_loss(&[file.gfid]);
        }
        tracing::warn!(
            "this mount was cut off for {}, so another host may have taken over (x-mortar.takeover-after). \
             Its blocked changes fail with EIO, and so do {} descriptors that are open for writing",
            outage.map_or_else(
                || "an unknown time".to_owned(),
                |it| format!("up to {} s", it.as_secs())
            ),
            files.len()
        );
    }
}
