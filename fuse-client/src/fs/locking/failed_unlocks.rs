//! Retries unlock requests that got no reply, so that a lock does not outlive its holder.
//!
//! Only requests whose owner is never reused are queued: the release of a closed handle's locks,
//! and of the directory rename lock. A retry therefore cannot release a newer lock.

use std::sync::Arc;

use mortar_client::session::{Idempotency, Session};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, op};
use mortar_sys::{Mutex, MutexGuard};

use super::{FileLocker, LockRequests};
use crate::fs::FsResult;
use mortar_client::records::Kept;
use mortar_proto::mount::Unlock;

/// Unlock requests to retry, each with its file. There is at most one for each handle that was
/// open when the requests began to fail, and one for each concurrent rename.
#[derive(Debug, Default)]
pub(super) struct FailedUnlocks(Mutex<Vec<Kept<Unlock>>>);

impl FailedUnlocks {
    fn lock(&self) -> MutexGuard<'_, Vec<Kept<Unlock>>> {
        self.0.lock()
    }
}

impl LockRequests {
    /// Queues `unlock` for [`FileLocker::retry_unlocks`].
    pub(in crate::fs) fn queue_unlock(&self, unlock: Kept<Unlock>) {
        self.failed_unlocks.lock().push(unlock);
    }
}

impl FileLocker<'_> {
    /// Stores and returns a record that the operation `unlock` must still be sent for `file`. If
    /// this client process dies, the restarted one sends the unlock.
    pub(in crate::fs) fn owed_unlock(self, file: Gfid, unlock: op::Op) -> Kept<Unlock> {
        self.fs.store().keep(Unlock {
            file: Some(file),
            op: Some(mortar_proto::data::Op { op: Some(unlock) }),
        })
    }

    /// Sends `unlock`, and queues it for a retry if that fails.
    pub(in crate::fs) fn unlock_or_queue(self, caller: Caller, unlock: Kept<Unlock>) {
        if let Err(error) = self.send_unlock(caller, &unlock) {
            tracing::debug!(%error, "cannot release a lock: will retry in the background");
            self.fs.lock_requests.queue_unlock(unlock);
        }
    }

    fn send_unlock(self, caller: Caller, unlock: &Unlock) -> FsResult<()> {
        let op = unlock.op.clone().and_then(|it| it.op).ok_or(FsError::Io)?;
        match self.fs.change_op(caller, op, Idempotency::Repeatable) {
            // ESTALE: the file was deleted, and its locks with it.
            Ok(_) | Err(FsError::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Resends the failed unlock requests for the files in the replica set of `session`. Dequeues
    /// each one that succeeds or whose file was deleted. Stops at the first other error and returns
    /// it.
    pub(in crate::fs) fn retry_unlocks(
        self,
        caller: Caller,
        session: &Arc<Session>,
    ) -> FsResult<()> {
        let failed = Vec::from_iter(
            self.fs
                .lock_requests
                .failed_unlocks
                .lock()
                .iter()
                .map(|it| Unlock::clone(it)),
        );
        for unlock in failed {
            if Arc::ptr_eq(
                &self.fs.session_of(unlock.file.unwrap_or_default())?,
                session,
            ) {
                self.send_unlock(caller, &unlock)?;
                self.fs
                    .lock_requests
                    .failed_unlocks
                    .lock()
                    .retain(|it| **it != unlock);
            }
        }
        Ok(())
    }
}
