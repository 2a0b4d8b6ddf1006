//! The life cycle of dirty records: sent in heal changes, dropped when a confirmed sync covers
//! them, or pending again if the target is lost first.

use std::ops::Range;

use mortar_common::Gfid;

use super::super::links::{EntryBinding, PendingLinks};
use super::{DirScan, DirtyRecords, DirtyState, ObjectRecords, StaleMetadata};

impl DirtyRecords {
    /// Marks every dirty record as unsent, so that the heal starts over. Used when the target
    /// replica was lost before it confirmed a sync.
    ///
    /// Also discards assumptions about the target's state. A record of stale timestamps now covers
    /// all attributes, and a dirty directory entry no longer records which objects it refers to.
    pub fn reset(&mut self) {
        self.links = PendingLinks::default();
        for object in self.objects.values_mut() {
            if let Some((state, stale)) = &mut object.attributes {
                (*state, *stale) = (DirtyState::Pending, StaleMetadata::Attributes);
            }
            if let Some(listing) = &mut object.listing {
                *listing = DirScan::Pending;
            }
            for mark in object.names.values_mut() {
                (mark.state, mark.binding) = (DirtyState::Pending, EntryBinding::Unknown);
                self.links.add(EntryBinding::Unknown);
            }
            object.names_pending = object.names.len();
            object.ranges.each_mut(|state| *state = DirtyState::Pending);
        }
    }

    /// Drops the dirty records sent in heal changes up to number `up_to`, which the target has
    /// synced. Returns the number of records dropped.
    pub fn drop_synced(&mut self, up_to: u64) -> usize {
        let is_synced = |state: DirtyState| matches!(state, DirtyState::Sent(at) if at <= up_to);
        let before = self.count;
        self.objects.retain(|_, object| {
            object.attributes = object.attributes.filter(|(state, _)| !is_synced(*state));
            object.names.retain(|_, mark| !is_synced(mark.state));
            object.ranges.retain(|state| !is_synced(state));
            object.len() > 0
        });
        self.count = self.objects.values().map(ObjectRecords::len).sum();
        before - self.count
    }

    /// Marks all dirty records of the object `gfid` as sent to the heal target in change `number`.
    /// The records are kept until the target has synced that change. A directory's pending
    /// comparison of all its entries is cancelled. Does nothing if the object has no dirty records.
    pub fn set_all_sent(&mut self, gfid: Gfid, number: u64) {
        let Some(object) = self.objects.get_mut(&gfid) else {
            return;
        };
        let before = object.len();
        object.set_entries_sent(&mut self.links, number);
        object
            .ranges
            .each_mut(|state| *state = DirtyState::Sent(number));
        object.attributes = Some((DirtyState::Sent(number), StaleMetadata::Times));
        self.listings -= usize::from(object.listing.take().is_some());
        let after = object.len();
        self.count = self.count + after - before;
    }

    /// Records that an object's attributes were sent to the heal target. Pass `NeedsResend` as
    /// `state` if the attributes must be sent again after the object's entries and data, and `Sent`
    /// otherwise. If the object has no dirty record, only `NeedsResend` creates a record.
    pub fn set_attributes_sent(&mut self, gfid: Gfid, state: DirtyState) {
        match self.objects.get_mut(&gfid) {
            Some(object) => {
                let before = object.attributes.replace((state, StaleMetadata::Times));
                self.count += usize::from(before.is_none());
            }
            None if state == DirtyState::NeedsResend => {
                self.pending_object(gfid).attributes = Some((state, StaleMetadata::Times));
                self.count += 1;
            }
            None => {}
        }
    }

    /// Records that the entry `name` in directory `parent` was sent to the heal target in change
    /// `number`. Does nothing if the entry has no dirty record.
    pub fn set_entry_sent(&mut self, parent: Gfid, name: &[u8], number: u64) {
        if let Some(object) = self.objects.get_mut(&parent)
            && let Some(mark) = object.names.get_mut(name)
        {
            if mark.state == DirtyState::Pending {
                object.names_pending -= 1;
                self.links.remove(mark.binding);
            }
            mark.state = DirtyState::Sent(number);
        }
    }

    /// Records that the file's dirty bytes within `range` were sent to the heal target in change
    /// `number`.
    pub fn set_range_sent(&mut self, gfid: Gfid, range: Range<u64>, number: u64) {
        let Some(object) = self.objects.get_mut(&gfid) else {
            return;
        };
        let before = object.ranges.len();
        let pending: Vec<Range<u64>> = object
            .ranges
            .overlapping(&range)
            .filter(|(_, state)| *state == DirtyState::Pending)
            .map(|(span, _)| span.start.max(range.start)..span.end.min(range.end))
            .collect();
        for span in pending {
            object.ranges.set(span, DirtyState::Sent(number));
        }
        self.count = self.count + object.ranges.len() - before;
    }

    /// Records that the heal starts comparing a directory's entries between source and target. From
    /// now on its entries are marked dirty individually. Does nothing unless the directory is
    /// marked dirty as a whole.
    pub fn begin_dir_scan(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid)
            && object.listing.is_some()
        {
            object.listing = Some(DirScan::Comparing);
        }
    }

    /// Clears the flag that marks a whole directory dirty, after its entries were compared between
    /// heal source and target. Keeps the flag if it was set again during the comparison.
    pub fn finish_dir_scan(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid)
            && object.listing == Some(DirScan::Comparing)
        {
            object.listing = None;
            self.count -= 1;
            self.listings -= 1;
        }
    }
}
