//! Delays new file locks after a takeover without the old ones, as after a restart of all replicas.
//!
//! Their holders can still change files in other replica sets, until their last confirmation runs out. A silent holder gets
//! a session timeout for that, and so do these. A replica that joins adopts the grace period of its primary.

use std::time::Duration;

use brickd_namespace::plan;
use brickd_store::brick::StoredState;
use mortar_common::FsError;
use mortar_proto::data::op::Op;
use mortar_proto::data::{GetLock, LockType, SetLock};
use mortar_proto::registry::Epoch;
use mortar_sys::{Mutex, now_ms};

use super::serve::{Executed, NotServed, Operation};
use crate::Replica;
use crate::core::Core;

/// What a replica knows of the locks of its set. No other lock is taken under its own.
pub(crate) struct LockGrace(Mutex<Knowledge>);

#[derive(Clone, Copy)]
enum Knowledge {
    /// The replica has restarted or was evicted.
    Nothing,
    /// Nobody held a lock when the replica was stopped in the epoch with this number.
    NoLocksIn(u64),
    /// The session table has all locks that may be in use from this time on.
    CompleteFrom { ms: u64 },
}

impl LockGrace {
    pub fn at_start(stored: &StoredState) -> Self {
        LockGrace(Mutex::new(
            match stored.epoch.as_ref().map(|it| it.number) {
                None | Some(0) => Knowledge::CompleteFrom { ms: 0 },
                Some(number) if stored.stopped_without_locks => Knowledge::NoLocksIn(number),
                Some(_) => Knowledge::Nothing,
            },
        ))
    }

    /// Starts the grace period in which no file lock is granted, if this replica (`core`) has just
    /// become primary and may not know all locks that clients hold. The period lasts
    /// `session_timeout_ms`.
    pub fn take_over(&self, core: &Core, session_timeout_ms: u64) {
        let mut knowledge = self.0.lock();
        let ms = match *knowledge {
            Knowledge::CompleteFrom { ms } => ms,
            Knowledge::NoLocksIn(epoch) if !core.may_have_missed_epochs_after(epoch) => 0,
            Knowledge::NoLocksIn(_) | Knowledge::Nothing => now_ms() + session_timeout_ms,
        };
        *knowledge = Knowledge::CompleteFrom { ms };
    }

    /// Records that this replica has received the primary's file locks, and that the grace period
    /// in which no lock is granted ends in `left_ms`.
    pub fn adopt(&self, left_ms: u64) {
        *self.0.lock() = Knowledge::CompleteFrom {
            ms: now_ms().saturating_add(left_ms),
        };
    }

    /// Discards the on-disk note that no file lock was held at the last clean stop, if that note is
    /// outdated, as after a restore from a backup. It is outdated if epoch `next` lists a run of
    /// `brick` other than the current one (`incarnation`) and the one in the `stored` epoch.
    pub fn on_epoch(&self, stored: &Epoch, next: &Epoch, (brick, incarnation): (u64, u64)) {
        let listed = next.in_sync.iter().find(|it| it.brick == brick);
        let has_run =
            listed.is_some_and(|it| it.incarnation != incarnation && !stored.in_sync.contains(it));
        let mut knowledge = self.0.lock();
        if has_run && matches!(*knowledge, Knowledge::NoLocksIn(_)) {
            *knowledge = Knowledge::Nothing;
        }
    }

    pub fn on_eviction(&self) {
        *self.0.lock() = Knowledge::Nothing;
    }

    /// Returns the milliseconds left of the grace period in which no file lock is granted, or 0 if
    /// it is over. Returns `None` unless this replica has the lock state of its replica set.
    pub fn left_ms(&self) -> Option<u64> {
        match *self.0.lock() {
            Knowledge::CompleteFrom { ms } => Some(ms.saturating_sub(now_ms())),
            Knowledge::Nothing | Knowledge::NoLocksIn(_) => None,
        }
    }
}

impl Replica {
    /// Postpones `operation` if it takes or tests a file lock during the grace period after a
    /// failover, when not all held locks may be known. Returns a lock conflict for a blocking
    /// request, a retry status for any other, or `None` if `operation` may proceed. A volume with
    /// one replica set needs no grace period.
    pub fn postpone_for_lock_grace(
        &self,
        operation: &Operation<'_>,
    ) -> Option<Result<Executed, NotServed>> {
        let (lock, wait_ms) = match operation.op.op.as_ref()? {
            Op::Setlock(SetLock {
                lock,
                wait_ms,
                will_wait,
                ..
            }) => (
                lock.as_ref()?,
                Some(*wait_ms).filter(|it| *it > 0 || *will_wait),
            ),
            Op::Getlock(GetLock { lock, .. }) => (lock.as_ref()?, None),
            _ => return None,
        };
        let left_ms = self.lock_grace.left_ms();
        if lock.r#type() == LockType::LockUnlock || left_ms == Some(0) {
            return None;
        }
        let (Some(wait_ms), Some(left_ms)) = (wait_ms, left_ms) else {
            let reason =
                "all replicas have restarted, and the former holders of locks may still be writing";
            return Some(Err(NotServed::not_ready(reason).without_effect()));
        };
        self.stop
            .sleep(Duration::from_millis(left_ms.min(wait_ms.into())));
        Some(Ok(Executed::unconfirmed(plan::error_reply(FsError::Again))))
    }

    /// Returns whether this replica has halted, and knows that no client holds a file lock in its
    /// replica set.
    pub(crate) fn is_stopped_without_locks(&self) -> bool {
        self.is_stopped()
            && self.lock_grace.left_ms() == Some(0)
            && self.lock_session_state().all_locks().next().is_none()
    }
}
