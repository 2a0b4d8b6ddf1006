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

    /// Fails if files were deleted directly from the brick directory, bypassing Mortar. Checks only
    /// if this replica and at least one other are in sync, so that a heal could restore the files.
    ///
    /// If `look` is `Periodic`, a file must be missing in two consecutive checks. If it is
    /// `Immediate`, a single check decides.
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

    /// Returns the error to report for a change that the brick rejected with `failure`. If files
    /// were deleted directly from the brick directory, bypassing Mortar, returns that deletion as
    /// the likely cause. Otherwise returns `failure`.
    ///
    /// Disk failures and out-of-resource errors are always returned unchanged. So is any error if
    /// no other replica is in sync.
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
