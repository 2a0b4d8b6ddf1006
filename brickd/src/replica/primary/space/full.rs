//! Handles ENOSPC for an already ordered change or for a heal log write. It can occur because other
//! programs share the disk, or because a quota is not visible in advance.
//!
//! Part of the brick's reserve covers this case. If that is not enough, the replica leaves the
//! epoch once another one has applied the change, and rejoins automatically when space is
//! available. The last replica waits instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::info;

use crate::brick::{BrickError, RoomFor};
use crate::replica::core::Role;
use crate::replica::primary::order::NotDone;
use crate::replica::primary::space::ClosedFor;
use crate::replica::primary::streams::Numbered;
use crate::replica::{Replica, lock, now_ms};

/// A primary that is out of space steps down after this long, if another replica has applied the
/// change.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a rejection for lack of space is reported. A heal retries within this time.
const SAID_FOR: Duration = Duration::from_secs(10);
/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(250);
/// Free bytes required to restart a replica that fenced itself on a full disk.
const START_BYTES_MIN: u64 = 1 << 20;

impl Replica {
    /// Applies an ordered change on the primary, retrying while the disk is full. That blocks only
    /// conflicting changes: reads and removals continue. Fails this brick on any other error, or if
    /// the disk stays full and another replica has applied the change.
    pub(in crate::replica) fn apply_as_primary(
        self: &Arc<Self>,
        numbered: &Numbered,
    ) -> Result<(), NotDone> {
        let (number, began) = (numbered.change.number, Instant::now());
        let mut waits = None;
        loop {
            let Err(failure) = self.apply_here(numbered) else {
                return Ok(());
            };
            let elsewhere = || self.lock_core().is_applied_elsewhere(number);
            if !failure.is_for_room() || began.elapsed() > PATIENCE && elsewhere() {
                self.disk_failed(&failure);
                return Err(NotDone::Failed);
            }
            waits.get_or_insert_with(|| self.disks.begin_to_wait(number, &failure));
            if self.stop.sleep(PAUSE) || self.role().0 != Role::Primary {
                return Err(NotDone::Abandoned);
            }
            self.lock_core().waits_for_room(number, now_ms());
        }
    }

    /// Runs `note`, a metadata write that this replica cannot continue without, retrying while the
    /// disk is full and the replica is not stopped.
    pub(in crate::replica) fn note_when_there_is_room<T>(
        &self,
        mut note: impl FnMut() -> Result<T, BrickError>,
    ) -> Result<T, BrickError> {
        loop {
            match note() {
                Err(failure) if failure.is_for_room() && !self.stop.sleep(PAUSE) => {}
                done => return done,
            }
        }
    }

    /// Returns the error of the oldest ordered change that is blocked on a full local disk, if any.
    pub fn waits_to_apply(&self) -> Option<String> {
        self.disks.lock().waiting.values().next().cloned()
    }

    /// Returns the error with which this non-primary replica recently rejected a change for lack of
    /// space, if any.
    pub fn refused_for_room(&self) -> Option<String> {
        let inner = self.disks.lock();
        let (at, why) = inner.refused.as_ref()?;
        (at.elapsed() < SAID_FOR).then(|| why.clone())
    }

    /// Returns why this replica fenced itself, if the cause is one after which it restarts
    /// automatically.
    pub fn closed_for(&self) -> Option<ClosedFor> {
        *lock(&self.disks.closed)
    }

    /// Returns whether this replica has fenced itself and can be restarted now. After a full disk,
    /// that requires free space.
    pub fn may_start_again(&self) -> bool {
        let has_room = || {
            let room = self.store.room(RoomFor::Users);
            room.is_ok_and(|room| room.bytes >= START_BYTES_MIN && room.objects > 0)
        };
        !self.is_stopped()
            && match self.closed_for() {
                None => false,
                Some(ClosedFor::Room) => has_room(),
                Some(ClosedFor::LostNames) => true,
            }
    }
}

/// Registers a change as waiting for free space until dropped.
struct Waits<'a> {
    disks: &'a super::Disks,
    number: u64,
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        info!(number = self.number, "a change is no longer waiting for free disk space");
        self.disks.lock().waiting.remove(&self.number);
    }
}

impl super::Disks {
    fn begin_to_wait(&self, number: u64, failure: &BrickError) -> Waits<'_> {
        info!(number, %failure, "disk full: a change is waiting for free space");
        self.lock().waiting.insert(number, failure.to_string());
        Waits {
            disks: self,
            number,
        }
    }

    /// Returns whether any ordered change is blocked on a full local disk.
    pub(super) fn keeps_waiting(&self) -> bool {
        !self.lock().waiting.is_empty()
    }

    /// Records, for status reports, that this non-primary replica rejected a change for lack of
    /// space.
    pub(in crate::replica) fn refused(&self, failure: &BrickError) {
        self.lock().refused = Some((Instant::now(), failure.to_string()));
    }

    /// Records the `failure` for which this replica is fencing itself, which determines whether it
    /// restarts automatically.
    pub(in crate::replica) fn closes(&self, failure: &BrickError) {
        *lock(&self.closed) = match failure {
            BrickError::Emptied(_) => Some(ClosedFor::LostNames),
            failure => failure.is_for_room().then_some(ClosedFor::Room),
        };
    }
}
