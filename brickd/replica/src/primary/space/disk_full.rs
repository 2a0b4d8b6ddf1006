//! Handles ENOSPC for an already ordered change or for a heal log write. It can occur because other
//! programs share the disk, or because a quota is not visible in advance.
//!
//! Part of the brick's reserve covers this case. If that is not enough, the replica leaves the
//! epoch once another one has applied the change, and rejoins automatically when space is
//! available. The last replica cannot leave. It discards a change of file data, which then fails
//! with ENOSPC and releases the file for its removal. Any other change waits for free space.

use std::time::Duration;

use brickd_store::brick::{BrickError, SpaceClass};
use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_sys::now_ms;
use tracing::info;

use super::SpaceManager;
use crate::core::Role;
use crate::primary::order::ChangeError;
use crate::primary::refusals::Applied;

use crate::primary::streams::OrderedChange;

/// A primary that is out of space steps down after this long, if another replica has applied the
/// change.
const STEP_DOWN_AFTER: Duration = Duration::from_secs(2);
/// How long a rejection by the disk is reported. A heal retries within this time.
const REPORT_TTL: Duration = Duration::from_secs(10);
/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Free bytes required to restart a replica that fenced itself on a full disk.
const START_BYTES_MIN: u64 = 1 << 20;

/// Returns whether `failure` is ENOSPC or EDQUOT.
pub(super) fn is_disk_full(failure: &BrickError) -> bool {
    matches!(failure.fs_error(), FsError::NoSpace | FsError::Quota)
}

/// Returns whether `step` adds data to a file: a write, a range copy, or an fallocate that does not
/// mark data as lost. Such a step leaves the file's size unchanged if it does not fit.
fn adds_file_data(step: &Step) -> bool {
    matches!(step, Step::Write(_) | Step::CopyRange(_))
        || matches!(step, Step::Fallocate(it) if !it.lose)
}

impl SpaceManager<'_> {
    /// Applies a replicated change on the primary, retrying while the disk is full. The retries
    /// delay only the changes that conflict with this one. Gives up if this replica stops or is no
    /// longer primary.
    ///
    /// Takes the brick offline if the error is not a lack of resources, or if the disk stays full
    /// for `STEP_DOWN_AFTER` and another replica has applied the change. Returns
    /// [`ChangeError::NoSpace`] if it has discarded the change, which is then complete.
    pub(in crate::primary) fn apply_or_wait(
        self,
        numbered: &OrderedChange,
    ) -> Result<Applied, ChangeError> {
        let number = numbered.change.number;
        let began = mortar_sys::now();
        let mut wait_guard = None;
        loop {
            let failure = match self.replica.apply_own_change(numbered) {
                Ok(applied) => return Ok(applied),
                Err(failure) => failure,
            };
            let elsewhere = || self.replica.lock_core().is_applied_elsewhere(number);
            if !failure.is_out_of_resources() || began.elapsed() > STEP_DOWN_AFTER && elsewhere() {
                self.replica.disk_failed(&failure);
                return Err(ChangeError::Failed);
            }
            let adds_data = numbered.change.step.as_ref().is_some_and(adds_file_data);
            if adds_data && is_disk_full(&failure) && self.discard(numbered) {
                info!(
                    number,
                    %failure,
                    "the disk of the only in-sync replica is full: a write is discarded and fails \
                     with ENOSPC"
                );
                return Err(ChangeError::NoSpace);
            }
            wait_guard.get_or_insert_with(|| self.tracker.register_waiter(number, &failure));
            if self.replica.stop.sleep(RETRY_DELAY) || self.replica.role().0 != Role::Primary {
                return Err(ChangeError::Abandoned);
            }
            self.replica
                .lock_core()
                .note_waiting_for_space(number, now_ms());
        }
    }

    /// Drops the replicated change `numbered`, which does not fit on disk, and marks it complete
    /// without applying it. Does so only on the sole in-sync replica, and returns whether it did.
    /// Any data that a failed attempt left in the file stays, and heals and migrations copy it.
    fn discard(self, numbered: &OrderedChange) -> bool {
        let change = &numbered.change;
        if !self.replica.lock_core().may_discard(change.epoch) {
            return false;
        }
        let partners = self.replica.partner_bricks().into_iter();
        let mut logs = partners.filter_map(|brick| self.replica.heal_tracker.heal_log(brick));
        if !logs.all(|log| log.mark(change).is_ok()) {
            return false;
        }
        self.replica.write_tracker.record_change(change);
        self.replica
            .event(|core, now| core.on_discarded(change.number, now));
        true
    }

    /// Drops the change `numbered` without applying it, because an earlier change of the same
    /// operation was dropped on a full disk. Retries while a heal log cannot be written, unless
    /// this replica stops or is no longer primary.
    pub(in crate::primary) fn discard_when_possible(
        self,
        numbered: &OrderedChange,
    ) -> Result<(), ChangeError> {
        while !self.discard(numbered) {
            if self.replica.stop.sleep(RETRY_DELAY) || self.replica.role().0 != Role::Primary {
                return Err(ChangeError::Abandoned);
            }
            self.replica
                .lock_core()
                .note_waiting_for_space(numbered.change.number, now_ms());
        }
        Ok(())
    }

    /// Runs `write`, a metadata write that this replica cannot continue without, retrying while the
    /// disk is full and the replica is not stopped.
    pub(crate) fn retry_while_disk_full<T>(
        self,
        mut write: impl FnMut() -> Result<T, BrickError>,
    ) -> Result<T, BrickError> {
        loop {
            match write() {
                Err(failure)
                    if failure.is_out_of_resources() && !self.replica.stop.sleep(RETRY_DELAY) => {}
                done => return done,
            }
        }
    }

    /// Returns the error message of the oldest change that is waiting for free space on the local
    /// disk, or `None` if no change is waiting.
    pub fn blocked_change_error(self) -> Option<String> {
        self.tracker.lock().waiting.values().next().cloned()
    }

    /// Returns the error with which this non-primary replica recently rejected a change for lack of
    /// space, or because its disk refused it.
    pub fn recent_refusal(self) -> Option<String> {
        let inner = self.tracker.lock();
        let (at, why) = inner.refused.as_ref()?;
        (at.elapsed() < REPORT_TTL).then(|| why.clone())
    }

    /// Returns whether this replica, which went offline because its disk was full, has enough free
    /// space to restart.
    pub(crate) fn suffices_for_restart(self) -> bool {
        let free = self.replica.store.free_space(SpaceClass::Users);
        free.is_ok_and(|free| free.bytes >= START_BYTES_MIN && free.objects > 0)
    }
}

/// Registers a change as waiting for free space until dropped.
struct SpaceWaitGuard<'a> {
    disks: &'a super::SpaceTracker,
    number: u64,
}

impl Drop for SpaceWaitGuard<'_> {
    fn drop(&mut self) {
        info!(
            number = self.number,
            "a change no longer waits on a full disk. If this replica is still the running \
             primary, the change was applied. Otherwise it was abandoned here, although another \
             replica may still apply it"
        );
        self.disks.lock().waiting.remove(&self.number);
    }
}

impl super::SpaceTracker {
    fn register_waiter(&self, number: u64, failure: &BrickError) -> SpaceWaitGuard<'_> {
        info!(number, %failure, "disk full or other resource exhausted: a change is blocked and will be retried");
        self.lock().waiting.insert(number, failure.to_string());
        SpaceWaitGuard {
            disks: self,
            number,
        }
    }

    /// Returns whether any ordered change is blocked on a full local disk.
    pub(super) fn has_blocked_changes(&self) -> bool {
        !self.lock().waiting.is_empty()
    }

    /// Records, for status reports, that this non-primary replica rejected a change for lack of
    /// space.
    pub(crate) fn refused(&self, failure: &BrickError) {
        self.lock().refused = Some((mortar_sys::now(), failure.to_string()));
    }
}
