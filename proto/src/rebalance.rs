//! Decides from the bricks' reports whether a rebalance or a drain has completed.

use crate::control::{BrickState, Relocations};
use crate::registry::{ReplicaSet, Volume};

impl Relocations {
    /// Returns whether this replica set has completed the current rebalance of `volume`, rather than
    /// an earlier one.
    pub fn has_completed(&self, volume: &Volume) -> bool {
        self.is_done && self.run_id == volume.rebalance.unwrap_or_default().id
            || volume.sets.iter().any(|set| self.has_drained(set))
    }

    /// Returns whether this report says that the current removal of the replica set `set` has
    /// migrated all its data away.
    pub fn has_drained(&self, set: &ReplicaSet) -> bool {
        self.is_done && set.drain != 0 && self.run_id == set.drain
    }
}

impl ReplicaSet {
    /// Returns the migration statistics of this set's primary among `bricks`.
    pub fn relocations<'a>(
        &self,
        bricks: impl IntoIterator<Item = &'a BrickState>,
    ) -> Option<&'a Relocations> {
        let primary = self.epoch.as_ref()?.primary;
        let mut bricks = bricks.into_iter();
        bricks.find(|it| it.id == primary)?.relocations.as_ref()
    }
}

impl Volume {
    /// Returns whether every replica set reports that it has completed the current rebalance. A set
    /// without a primary reports nothing.
    pub fn is_rebalanced<'a>(&self, bricks: impl IntoIterator<Item = &'a BrickState>) -> bool {
        let mut reporting = Vec::new();
        for brick in bricks {
            match &brick.relocations {
                Some(report) if !report.has_completed(self) => return false,
                Some(_) => reporting.push(self.set_of(brick.id)),
                None => {}
            }
        }
        self.sets.iter().all(|set| reporting.contains(&set.index))
    }
}
