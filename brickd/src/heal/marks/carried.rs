//! The life cycle of dirty records: sent in heal changes, dropped when a confirmed sync covers
//! them, or pending again if the target is lost first.

use std::ops::Range;

use mortar_common::Gfid;

use super::super::links::{Held, Links};
use super::{Lacks, Listing, MarkState, Marks, ObjectMarks};

impl Marks {
    /// Resets every dirty record that was sent but not confirmed to pending. Called when the target
    /// is lost during a heal.
    pub fn reset(&mut self) {
        self.links = Links::default();
        for object in self.objects.values_mut() {
            if let Some((state, lacks)) = &mut object.attributes {
                (*state, *lacks) = (MarkState::Pending, Lacks::Attributes);
            }
            if let Some(listing) = &mut object.listing {
                *listing = Listing::Pending;
            }
            for mark in object.names.values_mut() {
                (mark.state, mark.held) = (MarkState::Pending, Held::Unknown);
                self.links.add(Held::Unknown);
            }
            object.names_pending = object.names.len();
            object.ranges.each_mut(|state| *state = MarkState::Pending);
        }
    }

    /// Drops the dirty records sent in heal changes up to number `up_to`, which the target has
    /// synced. Returns the number of records dropped.
    pub fn synced(&mut self, up_to: u64) -> usize {
        let goes = |state: MarkState| matches!(state, MarkState::Carried(at) if at <= up_to);
        let before = self.count;
        self.objects.retain(|_, object| {
            object.attributes = object.attributes.filter(|(state, _)| !goes(*state));
            object.names.retain(|_, mark| !goes(mark.state));
            object.ranges.retain(|state| !goes(state));
            object.len() > 0
        });
        self.count = self.objects.values().map(ObjectMarks::len).sum();
        before - self.count
    }

    /// Sets all dirty records of an object to "sent" in heal change `number` or earlier, so that a
    /// sync covering `number` drops them.
    pub fn carried_all(&mut self, gfid: Gfid, number: u64) {
        let Some(object) = self.objects.get_mut(&gfid) else {
            return;
        };
        let before = object.len();
        object.settle_names(&mut self.links, number);
        object
            .ranges
            .each_mut(|state| *state = MarkState::Carried(number));
        object.attributes = Some((MarkState::Carried(number), Lacks::Times));
        self.listings -= usize::from(object.listing.take().is_some());
        let after = object.len();
        self.count = self.count + after - before;
    }

    /// Records that a heal change sent an object's attributes, by setting their dirty record to
    /// `state`. With [`MarkState::Owed`] they must be sent once more, and the record is created if
    /// missing.
    pub fn carried_object(&mut self, gfid: Gfid, state: MarkState) {
        match self.objects.get_mut(&gfid) {
            Some(object) => {
                let before = object.attributes.replace((state, Lacks::Times));
                self.count += usize::from(before.is_none());
            }
            None if state == MarkState::Owed => {
                self.pending_object(gfid).attributes = Some((state, Lacks::Times));
                self.count += 1;
            }
            None => {}
        }
    }

    /// Records that heal change `number` sent the directory entry `name` in `parent`.
    pub fn carried_name(&mut self, parent: Gfid, name: &[u8], number: u64) {
        if let Some(object) = self.objects.get_mut(&parent)
            && let Some(mark) = object.names.get_mut(name)
        {
            if mark.state == MarkState::Pending {
                object.names_pending -= 1;
                self.links.remove(mark.held);
            }
            mark.state = MarkState::Carried(number);
        }
    }

    /// Records that heal change `number` sent the pending parts of the file's byte range `range`.
    pub fn carried_bytes(&mut self, gfid: Gfid, range: Range<u64>, number: u64) {
        let Some(object) = self.objects.get_mut(&gfid) else {
            return;
        };
        let before = object.ranges.len();
        let pending: Vec<Range<u64>> = object
            .ranges
            .within(&range)
            .filter(|(_, state)| *state == MarkState::Pending)
            .map(|(span, _)| span.start.max(range.start)..span.end.min(range.end))
            .collect();
        for span in pending {
            object.ranges.set(span, MarkState::Carried(number));
        }
        self.count = self.count + object.ranges.len() - before;
    }

    /// Starts the comparison of a directory that is dirty as a whole. From now on its entries are
    /// marked dirty individually.
    pub fn listing_begun(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid)
            && object.listing.is_some()
        {
            object.listing = Some(Listing::Comparing);
        }
    }

    /// Drops a directory's whole-directory dirty record after its comparison, unless the directory
    /// was marked dirty as a whole again in the meantime.
    pub fn listing_done(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid)
            && object.listing == Some(Listing::Comparing)
        {
            object.listing = None;
            self.count -= 1;
            self.listings -= 1;
        }
    }
}
