//! Decides from the bricks' reports whether a rebalance has completed.

use crate::control::{BrickState, Relocations};
use crate::registry::Volume;

impl Relocations {
    /// Returns whether this replica set has completed the current rebalance of `volume`, rather than
    /// an earlier one. Older releases do not say which.
    pub fn has_completed(&self, volume: &Volume) -> bool {
        self.is_done && [0, volume.rebalance.unwrap_or_default().id].contains(&self.run_id)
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
