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

    /// Checks that no files were deleted directly from the brick directory, bypassing Mortar.
    /// Skipped unless another in-sync replica could restore them. A periodic check (`look`) reports
    /// an error only when it fails twice; an immediate check reports it at once.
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

    /// Returns the root cause of `failure`, the error with which the brick rejected a change. If
    /// files turn out to have been deleted directly from the brick directory, returns that error;
    /// otherwise returns `failure`.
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
