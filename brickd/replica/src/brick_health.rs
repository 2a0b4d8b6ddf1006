//! Detects a brick that was removed or emptied externally, so that another replica takes over and
//! heals this one. If none is in sync, the set waits for the administrator's choice.

use brickd_store::brick::{BrickError, DeletionCheck};

use super::Replica;
use super::core::Role;

impl Replica {
    /// Checks that the brick is still usable and that no files were deleted directly from it, and
    /// takes the replica offline otherwise. Runs periodically, to detect a lost brick even when it
    /// is idle. Does nothing if the replica has already stopped.
    pub(super) fn check_brick_health(&self) {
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
    /// if this replica is in sync and its set has another brick. Even an out-of-sync brick may have
    /// the last copy of those files, which a heal from this replica would remove.
    ///
    /// If `look` is `Periodic`, a file must be missing in two consecutive checks. If it is
    /// `Immediate`, a single check decides.
    pub(crate) fn check_entries_if_healable(&self, look: DeletionCheck) -> Result<(), BrickError> {
        let can_be_healed = match self.role().0 {
            Role::Primary | Role::Backup => !self.partner_bricks().is_empty(),
            Role::Starting
            | Role::Waiting(_)
            | Role::Out
            | Role::Syncing
            | Role::Recovering
            | Role::SplitBrain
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
    /// the set has no other brick.
    pub(crate) fn diagnose_refusal(&self, failure: BrickError) -> BrickError {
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
