//! Delays new file locks after a restart of all replicas, which forgets the old ones.
//!
//! Their holders can still change files in other replica sets, until their last confirmation runs out. A takeover
//! waits a session timeout for that, and so does a restart. A replica that joins adopts the grace period of its primary.

use std::sync::atomic::{AtomicU64, Ordering};

use brickd_store::brick::StoredState;
use mortar_proto::data::op::Op;
use mortar_proto::data::{GetLock, LockType, SetLock};
use mortar_sys::now_ms;

use super::serve::{NotServed, Operation};
use crate::Replica;

/// The time during which this replica may not know of a lock that is still in use.
pub(crate) struct LockGrace {
    end_ms: AtomicU64,
}

impl LockGrace {
    /// Returns the grace period of a replica that starts now with the state `stored`.
    pub fn at_start(stored: &StoredState, session_timeout_ms: u64) -> Self {
        let has_served = stored.epoch.as_ref().is_some_and(|it| it.number > 0);
        let end_ms = match has_served && !stored.stopped_without_locks {
            true => now_ms() + session_timeout_ms,
            false => 0,
        };
        LockGrace {
            end_ms: end_ms.into(),
        }
    }

    pub fn left_ms(&self) -> u64 {
        self.end_ms.load(Ordering::Relaxed).saturating_sub(now_ms())
    }

    /// Takes over the grace period of the primary, together with its locks.
    pub fn adopt(&self, left_ms: u64) {
        self.end_ms
            .store(now_ms().saturating_add(left_ms), Ordering::Relaxed);
    }
}

impl Replica {
    /// Checks that `operation` takes or tests no lock during the grace period. A volume of one replica set needs no such check.
    ///
    /// # Errors
    /// The status with which the client is told to retry.
    pub fn check_lock_grace(&self, operation: &Operation<'_>) -> Result<(), NotServed> {
        let Some(
            Op::Setlock(SetLock {
                lock: Some(lock), ..
            })
            | Op::Getlock(GetLock {
                lock: Some(lock), ..
            }),
        ) = &operation.op.op
        else {
            return Ok(());
        };
        if lock.r#type() == LockType::LockUnlock || self.lock_grace.left_ms() == 0 {
            return Ok(());
        }
        let reason =
            "all replicas have restarted, and the former holders of locks may still be writing";
        Err(NotServed::not_ready(reason).without_effect())
    }

    /// Returns whether nobody can hold a lock of this replica set, as far as this replica is in sync.
    pub(crate) fn is_without_locks(&self) -> bool {
        self.lock_grace.left_ms() == 0 && self.lock_session_state().all_locks().next().is_none()
    }
}
