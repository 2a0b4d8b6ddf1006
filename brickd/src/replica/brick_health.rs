//! Detects a brick that was removed or emptied externally, so that another replica takes over and
//! heals this one.

use std::sync::Arc;

use super::Replica;
use super::core::Role;
use crate::brick::{BrickError, DeletionCheck};

impl Replica {
    /// Checks that the brick is still usable and that no files were deleted directly from it, and
    /// takes the replica offline otherwise. Runs periodically, to detect a lost brick even when it
    /// is idle. Does nothing if the replica has already stopped.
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

    /// Fails if files were deleted directly from the brick directory, bypassing Mortar. The check
    /// is skipped unless this replica is in sync and another in-sync replica could restore the
    /// files. `look` selects whether to fail on the first detection (`Immediate`) or the second
    /// (`Periodic`).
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

    /// Returns the error to report after the brick rejected a change with `failure`. If files were
    /// deleted directly from the brick directory, that deletion is reported as the cause; otherwise
    /// `failure` is returned. Deletions are looked for only if another replica is in sync, and
    /// never after a disk failure or a lack of resources.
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
