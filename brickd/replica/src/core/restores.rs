//! Keeps a restored backup from overwriting the original brick, if that returns later.
//!
//! A copy that takes over, or is forced to, leaves a [`RestoreMark`] in the registry. An original with later changes does not pass
//! the mark, but is fenced. Neither side has logged what the other lacks, so nothing is merged: the
//! administrator chooses a side, and the heal compares everything.

use mortar_proto::registry::Epoch;
use mortar_proto::restore_marks::RestoreMark;

use super::{Core, RegistryView};

impl Core {
    /// Returns the number of the first change that this brick may lack, if the brick was restored
    /// from a backup or disk image and is not in sync. Returns `None` otherwise.
    pub fn first_change_missing_in_copy(&self) -> Option<u64> {
        let is_restored = (self.copied_at_start || self.is_outdated_image())
            && !self.is_member()
            && !mortar_sys::is_planted("heal-original-from-backup");
        // The copy of a running brick may have read a file before its last change.
        let has_last_change = !self.copied_at_start || self.copy_of_stop_at_start;
        is_restored.then(|| (self.applied_at_start + u64::from(has_last_change)).max(1))
    }

    /// Returns whether the current epoch lists this brick although its disk is two or more epochs
    /// behind, as after the restore of a disk image. Being one epoch behind does not count, because
    /// a crash can cause that.
    fn is_outdated_image(&self) -> bool {
        self.epoch.lists(self.me.0) && self.entered.number + 1 < self.epoch.number
    }

    /// Returns the marker to add to the proposal of `next`, if that epoch makes this brick primary
    /// although it was restored from a backup; otherwise `None`. The marker names the first change
    /// that the backup may lack, so that the original brick is not overwritten if it returns.
    pub(super) fn mark_of_restore(&self, next: &Epoch) -> Option<Epoch> {
        let first_missing = self.first_change_missing_in_copy()?;
        (next.primary == self.me.0).then(|| RestoreMark::entry(next, first_missing))
    }

    /// Returns the record to attach to the proposed epoch `next` when the administrator reinstates
    /// this brick, which a copy restored from a backup had replaced. Returns `None` unless this
    /// brick has changes that the replica set lost in that restore.
    pub(super) fn mark_of_return(&self, next: &Epoch) -> Option<Epoch> {
        self.is_ahead_of_restore()
            .then(|| RestoreMark::entry(next, u64::MAX))
    }

    /// Returns whether this brick has changes that the replica set lost when it was restored from a
    /// backup, and the administrator has not yet chosen which data to keep.
    pub fn is_ahead_of_restore(&self) -> bool {
        (self.view.as_ref()).is_some_and(|it| self.is_ahead_of_restore_in(it))
    }

    pub(super) fn is_ahead_of_restore_in(&self, view: &RegistryView) -> bool {
        let applied = match self.synced_at_start {
            Some(_) => self.applied_at_start,
            None => self.last_number,
        };
        let newest = self.storing.as_ref().map_or(&self.epoch, |it| &it.epoch);
        let is_ahead = |mark: &RestoreMark| {
            newest.number < mark.epoch
                && applied >= mark.first_missing_change
                && !mark.later_records.contains(&self.epoch_ref())
        };
        // A copy may be another part of the restored backup, and only seem newer.
        let may_be_original = !self.emptied_at_start && !self.copied_at_start;
        // No other replica could overwrite the only brick of a set.
        view.bricks.len() > 1 && may_be_original && view.restores.iter().any(is_ahead)
    }

    /// Returns whether the registry records that the replica set was restored from other disks
    /// after the last epoch that this brick entered. If so, no heal log lists how this brick
    /// differs.
    pub fn has_missed_restore(&self) -> bool {
        let mut marks = self.view.iter().flat_map(|it| &it.restores);
        marks.any(|it| self.entered.number < it.epoch)
    }
}
