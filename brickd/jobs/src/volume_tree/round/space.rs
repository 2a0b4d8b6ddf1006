//! Stops a round while each replica set still has the space to undo it. A promotion needs that.

use std::collections::BTreeMap;

use mortar_common::FsError;
use mortar_common::placement::SetIndex;

use super::{Pass, Purpose};

/// An undo overwrites blocks that are saved already, and adds names. This covers that, and the writes in flight.
const MARGIN_BYTES: u64 = 32 << 20;
/// The free space is read again after this much, because others may use the disk too.
const GRANT_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Copy, Default)]
pub(super) struct Budget {
    granted: u64,
    /// What an undo must allocate again, because the round truncates or punches it.
    owed: u64,
}

pub(super) type Budgets = BTreeMap<SetIndex, Budget>;

impl Pass<'_> {
    /// Fails with ENOSPC unless the replica set `home` can spare `bytes`.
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

    /// Reserves `bytes` that the round is about to free.
    pub(super) fn owe(&self, home: u32, bytes: u64) {
        if let Some(set) = SetIndex::from_home(home) {
            let mut all = self.budgets.lock();
            let budget = all.entry(set).or_default();
            (budget.granted, budget.owed) =
                (budget.granted.saturating_sub(bytes), budget.owed + bytes);
        }
    }
}
