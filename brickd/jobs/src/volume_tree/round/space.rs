//! Stops a geo-replication round while each replica set still has the space to undo it. A promotion
//! of the secondary needs that.

use std::collections::BTreeMap;

use mortar_common::FsError;
use mortar_common::placement::SetIndex;

use super::{Pass, Purpose};

/// The free space that a round leaves in each replica set. It covers the writes in flight, and an
/// undo, which only adds names and overwrites blocks that are saved already.
const MARGIN_BYTES: u64 = 32 << 20;
/// A replica set's free space is queried again after using this much, because others may use the
/// disk too.
const GRANT_BYTES_MAX: u64 = 16 << 20;

/// The space accounting of one round in one replica set.
#[derive(Clone, Copy, Default)]
pub(super) struct Budget {
    /// The bytes that the round may use before it queries the free space again.
    granted: u64,
    /// The bytes that an undo must allocate again, because the round truncates or punches them.
    owed: u64,
}

pub(super) type Budgets = BTreeMap<SetIndex, Budget>;

impl Pass<'_> {
    /// Charges `bytes` to the replica set `home`. Fails with ENOSPC if that would leave too little
    /// space to undo the geo-replication transfer. An undo itself is not limited.
    pub(super) fn spend(&self, home: u32, bytes: u64) -> Result<(), FsError> {
        let Some(set) = SetIndex::from_home(home).filter(|_| self.round.purpose == Purpose::Follow)
        else {
            return Ok(());
        };
        let take = |budget: &mut Budget| {
            budget
                .granted
                .checked_sub(bytes)
                .map(|left| budget.granted = left)
                .ok_or(FsError::NoSpace)
        };
        if take(self.budgets.lock().entry(set).or_default()).is_ok() {
            return Ok(());
        }
        let (free, sharers) = self.target.free_space(set)?;
        let mut all = self.budgets.lock();
        let budget = all.entry(set).or_default();
        budget.granted = (free
            .bytes
            .saturating_sub(MARGIN_BYTES)
            .saturating_sub(budget.owed)
            / sharers)
            .min(GRANT_BYTES_MAX.max(bytes));
        take(budget)
    }

    /// Records that the geo-replication transfer is about to free `bytes` in the replica set
    /// `home`, and reserves that space for an undo.
    pub(super) fn owe(&self, home: u32, bytes: u64) {
        if let Some(set) = SetIndex::from_home(home) {
            let mut all = self.budgets.lock();
            let budget = all.entry(set).or_default();
            (budget.granted, budget.owed) =
                (budget.granted.saturating_sub(bytes), budget.owed + bytes);
        }
    }
}
