//! Retries unlock requests that got no reply, so that a lock does not outlive its holder.
//!
//! Only requests whose owner is never reused are queued: the release of a closed handle's locks,
//! and of the directory rename lock. A retry therefore cannot release a newer lock.

use std::sync::Arc;

use mortar_client::session::{Idempotency, Session};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, op};
use mortar_sys::{Mutex, MutexGuard};

use crate::fs::{Fs, FsResult};

/// Unlock requests to retry, each with its file. There is at most one for each handle that was
/// open when the requests began to fail, and one for each concurrent rename.
#[derive(Debug, Default)]
pub(in crate::fs) struct FailedUnlocks(Mutex<Vec<(Gfid, op::Op)>>);

impl FailedUnlocks {
    pub fn push(&self, file: Gfid, unlock: op::Op) {
        self.lock().push((file, unlock));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Gfid, op::Op)>> {
        self.0.lock()
    }
}

impl Fs {
    /// Resends the failed unlock requests for the files in the replica set of `session`. Dequeues
    /// each one that succeeds or whose file was deleted. Stops at the first other error and returns
    /// it.
    pub(in crate::fs) fn retry_unlocks(
        &self,
        caller: Caller,
        session: &Arc<Session>,
    ) -> FsResult<()> {
        let failed = self.failed_unlocks.lock().clone();
        for (file, unlock) in failed {
            if !Arc::ptr_eq(&self.session_of(file)?, session) {
                continue;
            }
            match self.change_op(caller, unlock.clone(), Idempotency::Repeatable) {
                // ESTALE: the file was deleted, and its locks with it.
                Ok(_) | Err(FsError::Stale) => {
                    self.failed_unlocks.lock().retain(|(_, it)| *it != unlock);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
