//! Tells a client whether this replica lacks changes that its replica set has acknowledged.
//!
//! A forced start, the choice of a split-brain side and a restored brick all continue the set's ancestry
//! without some of its changes. The ancestry lists their epochs as ancestors nevertheless, so that the
//! other replicas can rejoin. Those learn the lost epochs before they do, and store them with each epoch.
//!
//! A merge takes over the other side's changes, but not its locks. Those epochs are kept in memory only,
//! like the sessions.

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::{ChosenBy, Core, PartnerState, ancestry};

impl Core {
    /// Returns whether this replica is the primary, and may lack changes that were made in `epoch`.
    pub fn lacks_changes_of(&self, epoch: EpochRef) -> bool {
        self.is_primary_without_epoch(epoch) || self.lost_epochs.contains(&epoch)
    }

    /// Returns the ancestors of the current epoch whose changes the replica set may lack.
    pub fn lost_epochs(&self) -> &[EpochRef] {
        &self.lost_epochs
    }

    /// Returns whether this replica is the primary, and may lack the locks that were granted in `epoch`.
    pub fn lacks_locks_of(&self, epoch: EpochRef) -> bool {
        self.lacks_changes_of(epoch) || self.merged_epochs.contains(&epoch)
    }

    /// Returns the ancestors of the current epoch that belong to the other side of a merged split-brain.
    pub fn merged_epochs(&self) -> &[EpochRef] {
        &self.merged_epochs
    }

    /// Returns whether the registry lists another replica as in sync in an epoch later than epoch
    /// `number`. Also returns `true` if the registry has not been read yet.
    pub fn may_have_missed_epochs_after(&self, number: u64) -> bool {
        self.view.as_ref().is_none_or(|view| {
            let mut others = view.last_in_sync.iter().filter(|it| it.0 != self.me);
            others.any(|it| it.1 > number)
        })
    }

    /// Copies from `partner` its lists of the epochs whose changes or locks the replica set may
    /// have lost, because `partner` may heal this replica. Does nothing unless `partner` is serving
    /// and this replica is out of sync.
    pub(super) fn adopt_lost_epochs(&mut self, partner: &PartnerState) {
        if partner.serving && !self.is_member() {
            let theirs = partner.lost_epochs.iter().copied();
            self.lost_epochs = ancestry::extended(&self.lost_epochs, theirs);
            let theirs = partner.merged_epochs.iter().copied();
            self.merged_epochs = ancestry::extended(&self.merged_epochs, theirs);
        }
    }

    /// Copies from `primary`, before it heals this replica, its list of the epochs whose changes
    /// the replica set may have lost. Returns `false` unless `primary` has reported that list while
    /// serving in `epoch`.
    pub fn inherit_lost_epochs(&mut self, primary: BrickId, epoch: EpochRef) -> bool {
        let state = self.states.get(&primary).map(|it| it.state.clone());
        let state = state.filter(|it| it.serving && it.epoch == Some(epoch));
        state.inspect(|it| self.adopt_lost_epochs(it)).is_some()
    }

    /// Records the epochs whose changes this replica may lack, if `epoch`, read from the registry,
    /// makes it primary. `ancestry` lists the ancestors of `epoch`. This is needed because a forced
    /// start makes a replica primary without a proposal of its own.
    pub(super) fn record_adoption(&mut self, epoch: &Epoch, ancestry: &[EpochRef]) {
        // A forced epoch has one member. One with more may name the incarnation before a restart.
        let is_listed = ancestry::member_incarnation(epoch, self.me) == Some(self.incarnation);
        if epoch.primary == self.me.0 && (is_listed || epoch.in_sync.len() == 1) {
            let own = self.proposal.as_ref().filter(|it| it.next.id == epoch.id);
            let chosen_by = own.map_or(Some(ChosenBy::Operator), |it| it.chosen_by);
            self.record_lost_epochs(ancestry, chosen_by);
        }
    }

    /// Records the epochs whose changes this replica may lack, before it enters an epoch that it has
    /// proposed. `ancestry` lists the ancestors of that epoch.
    pub(super) fn record_lost_epochs(
        &mut self,
        ancestry: &[EpochRef],
        chosen_by: Option<ChosenBy>,
    ) {
        let is_in_sync = self.is_member();
        if chosen_by.is_none() && is_in_sync {
            return;
        }
        // The files of a restored brick can be older than its epoch.
        let is_restored = !is_in_sync && (self.copied_at_start || self.rolled_back);
        let is_complete = |epoch: &EpochRef| {
            let is_own = *epoch == self.epoch_ref() || self.ancestry.contains(epoch);
            let has_entered = epoch.number < self.entered.number || *epoch == self.entered;
            is_own && has_entered && !is_restored && !self.lost_epochs.contains(epoch)
        };
        let missed = Vec::from_iter(ancestry.iter().copied().filter(|it| !is_complete(it)));
        match chosen_by {
            Some(ChosenBy::Merge) => {
                self.merged_epochs = ancestry::extended(&self.merged_epochs, missed);
            }
            Some(ChosenBy::Operator) | None => self.lost_epochs = missed,
        }
    }
}
