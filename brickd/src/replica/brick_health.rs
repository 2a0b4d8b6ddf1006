//! Detects a brick that was removed or emptied externally, so that another replica takes over and
//! heals this one.

use std::sync::Arc;

use super::Replica;
use super::core::Role;
use crate::brick::{BrickError, DeletionCheck};

impl Replica {
    /// Runs the periodic brick health check, and takes the replica offline if it fails. Detects a
    /// lost brick even when no change is being applied.
    pub(super) fn check_brick_health(self: &Arc<Self>) {
        if matches!(self.role().0, Role::Stopped(_)) {
            return;
        }
        let looked = self.store.check();
        if let Err(failure) =
            looked.and_then(|()| self.check_entries_if_healable(DeletionCheck::Periodic))
        {
            self.disk_failed(&failure);
        }
    }

    /// Checks that the brick's directory entries were not removed externally. Skipped unless
    /// another in-sync replica could restore them. `look` selects a periodic check, which must fail
    /// twice, or an immediate one.
    pub(in crate::replica) fn check_entries_if_healable(
        &self,
        look: DeletionCheck,
    ) -> Result<(), BrickError> {
        let (role, epoch) = self.role();
        let can_be_healed = match role {
            Role::Primary | Role::Backup => epoch.in_sync.len() > 1,
            Role::Starting
            | Role::Waiting(_)
            | Role::Out
            | Role::Syncing
            | Role::Recovering
            | Role::Split
            | Role::Stopped(_) => false,
        };
        match can_be_healed {
            true => self.store.check_external_deletion(look),
            false => Ok(()),
        }
    }

    /// Returns the root cause of a change that the brick refused with `failure`: the brick check's
    /// error if files were removed from the brick externally, otherwise `failure` itself.
    pub(in crate::replica) fn diagnose_refusal(&self, failure: BrickError) -> BrickError {
        let is_difference =
            matches!(failure, BrickError::Refused { .. }) && !failure.is_out_of_resources();
        match is_difference {
            true => self
                .check_entries_if_healable(DeletionCheck::Immediate)
                .err()
                .unwrap_or(failure),
            false => failure,
        }
    }
}
