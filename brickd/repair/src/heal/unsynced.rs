//! Tracks the changes since each partner replica's last confirmed sync, which a partner may be
//! missing if it is evicted now. No disk, clock or network access.
//!
//! An fsync does not remove a change from this list. A partner that is restored from a snapshot is
//! detected only if the snapshot predates its last sync. With a later snapshot it lacks every change
//! since then, fsynced or not.

use std::collections::BTreeMap;

use mortar_common::{BrickId, Gfid};
use mortar_proto::data::Change;
use mortar_sys::HashMap;

use super::dirty::{CompareScope, DirtyRecords, Fate};
use super::footprint::{Footprint, StaleMetadata, for_each_footprint};
use super::links::EntryBinding;
use super::ranges::{RangeValue, Ranges};
use super::record::DirtyBatch;

/// Maximum number of entries (about 100 bytes each). Beyond it they are coarsened like dirty
/// records.
pub const UNSYNCED_MAX: usize = 200_000;
/// At this many entries all replicas should be asked to sync, so that the list never overflows.
pub const SYNC_THRESHOLD: usize = 100_000;
/// When coarsening, a directory with more entries than this is tracked as a whole.
const NAMES_KEPT: usize = 16;

impl RangeValue for u64 {
    fn joined(self, other: Self) -> Self {
        self.max(other)
    }
    fn joins_neighbour(self, _: Self) -> bool {
        true
    }
}

/// The numbers of the last changes to one object's attributes, entries and byte ranges.
#[derive(Debug, Default)]
struct UnsyncedObject {
    attributes: u64,
    stale: Option<StaleMetadata>,
    listing: u64,
    names: HashMap<Box<[u8]>, u64>,
    ranges: Ranges<u64>,
    /// Whether a change has removed a name that may have been its last, or has freed it.
    is_unlinked: bool,
}

impl UnsyncedObject {
    fn len(&self) -> usize {
        1 + self.names.len() + self.ranges.len()
    }

    /// Forgets the object's attribute, entry and data changes numbered up to `floor`, which all
    /// replicas have synced. Returns whether any unsynced change remains.
    fn trim(&mut self, floor: u64) -> bool {
        self.names.retain(|_, number| *number > floor);
        if self.names.capacity() > 4 * self.names.len() + NAMES_KEPT {
            self.names.shrink_to_fit();
        }
        self.ranges.retain(|number| number > floor);
        if self.attributes <= floor {
            self.stale = None;
        }
        if self.listing <= floor {
            self.listing = 0;
        }
        self.has_unsynced()
    }

    /// Returns whether the object still has any unsynced attributes, entries or byte ranges.
    fn has_unsynced(&self) -> bool {
        self.listing > 0
            || self.stale.is_some()
            || !self.names.is_empty()
            || !self.ranges.is_empty()
    }
}

/// Everything that changed on this replica since the oldest confirmed sync of any tracked partner,
/// each item with the number of its last change.
#[derive(Debug, Default)]
pub struct UnsyncedChanges {
    partners: BTreeMap<BrickId, u64>,
    objects: HashMap<Gfid, UnsyncedObject>,
    count: usize,
    /// Changes up to this number are no longer tracked in detail.
    untracked_up_to: u64,
}

impl UnsyncedChanges {
    /// Creates an empty record of the changes that other replicas have not yet synced to disk.
    pub fn new() -> Self {
        UnsyncedChanges::default()
    }

    /// Starts tracking a partner replica that has synced all changes up to number `confirmed`. Call
    /// this when changes start being sent to it; every later change must be recorded.
    pub fn track_partner(&mut self, partner: BrickId, confirmed: u64) {
        self.partners.insert(partner, confirmed);
    }

    /// Stops tracking the changes that a partner replica has not synced, and drops those that only
    /// it was missing. Call this when the partner is gone permanently, or once its heal log holds
    /// those changes.
    pub fn untrack_partner(&mut self, partner: BrickId) {
        self.partners.remove(&partner);
        self.trim();
    }

    /// Records the objects, directory entries and byte ranges that `change` modifies, so that they
    /// can be healed if another replica is evicted before it syncs them to disk. Does nothing if no
    /// other replica is tracked. Above [`UNSYNCED_MAX`] records, bounds memory use by keeping less
    /// detail.
    pub fn record_change(&mut self, change: &Change) {
        if self.partners.is_empty() {
            return;
        }
        let number = change.number;
        for_each_footprint(change, &mut |access| {
            if !(matches!(access, Footprint::Unlinks(_)) && super::dirty::keeps_links(change)) {
                self.record_access(access, number);
            }
        });
        if self.count > UNSYNCED_MAX {
            self.coarsen();
        }
    }

    /// Records that a partner replica has synced every change up to `number`, and drops the changes
    /// that all partners have synced. Ignores an untracked partner and an outdated `number`.
    pub fn confirm_sync(&mut self, partner: BrickId, number: u64) {
        if let Some(confirmed) = self.partners.get_mut(&partner)
            && *confirmed < number
        {
            *confirmed = number;
            self.trim();
        }
    }

    /// Returns the initial heal records for a partner replica that is evicted now: all changes
    /// since its last confirmed sync. If some of those changes are not known, the result also makes
    /// the heal compare the recently modified objects of both replicas.
    pub fn dirty_records_for(&self, partner: BrickId) -> DirtyRecords {
        let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
        let confirmed = self.partners.get(&partner).copied();
        if confirmed.is_none_or(|confirmed| confirmed < self.untracked_up_to) {
            dirty.require_comparison(CompareScope::DirtySpans, &mut record);
        }
        let confirmed = confirmed.unwrap_or(0);
        // Insert in order of last change, so that the oldest is healed first.
        let mut objects: Vec<(&Gfid, &UnsyncedObject)> = self.objects.iter().collect();
        objects.sort_unstable_by_key(|(gfid, object)| (object.attributes, **gfid));
        for (gfid, object) in objects {
            if let Some(stale) = object.stale
                && object.attributes > confirmed
            {
                dirty.mark(Footprint::Object(*gfid, stale), &mut record);
            }
            if object.listing > confirmed {
                dirty.mark_whole_dir(*gfid, &mut record);
            }
            for (name, _) in object
                .names
                .iter()
                .filter(|(_, number)| **number > confirmed)
            {
                dirty.mark(
                    Footprint::Name(*gfid, name, EntryBinding::Unknown),
                    &mut record,
                );
            }
            for (range, _) in object
                .ranges
                .iter()
                .filter(|(_, number)| *number > confirmed)
            {
                dirty.mark(Footprint::Bytes(*gfid, range.clone()), &mut record);
            }
            let fate = if object.is_unlinked {
                Fate::Unlinked
            } else {
                Fate::Named
            };
            dirty.raise_fate(*gfid, fate, &mut record);
            record = DirtyBatch::default();
        }
        dirty
    }

    /// Returns whether the replica `partner` has not yet confirmed a sync of some change to the
    /// range `bytes` of the file `gfid`. Also `true` if that replica's unsynced changes are not all
    /// tracked.
    pub fn may_list(&self, partner: BrickId, gfid: Gfid, bytes: &std::ops::Range<u64>) -> bool {
        let confirmed = self.partners.get(&partner);
        let Some(confirmed) = confirmed.filter(|it| **it >= self.untracked_up_to) else {
            return true;
        };
        let object = self.objects.get(&gfid);
        object.is_some_and(|it| {
            it.ranges
                .overlapping(bytes)
                .any(|(_, number)| number > *confirmed)
        })
    }

    /// Returns the number of unsynced objects, directory entries and byte ranges tracked. At
    /// [`SYNC_THRESHOLD`] or more, all replicas should sync.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether no unsynced changes are tracked.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn record_access(&mut self, access: Footprint<'_>, number: u64) {
        let gfid = match &access {
            Footprint::Object(gfid, _)
            | Footprint::Name(gfid, ..)
            | Footprint::Bytes(gfid, _)
            | Footprint::Unlinks(gfid) => *gfid,
            Footprint::Reads(..) | Footprint::Requires(_) => return,
        };
        let count = &mut self.count;
        let object = self.objects.entry(gfid).or_insert_with(|| {
            *count += 1;
            UnsyncedObject::default()
        });
        match access {
            Footprint::Object(_, stale) => {
                object.attributes = object.attributes.max(number);
                object.stale = object.stale.max(Some(stale));
            }
            Footprint::Name(_, name, _) => match object.names.get_mut(name) {
                Some(last) => *last = (*last).max(number),
                None => {
                    object.names.insert(name.into(), number);
                    *count += 1;
                }
            },
            Footprint::Bytes(_, range) => {
                let before = object.ranges.len();
                object.ranges.set(range, number);
                *count = *count + object.ranges.len() - before;
            }
            Footprint::Unlinks(_) => object.is_unlinked = true,
            Footprint::Reads(..) | Footprint::Requires(_) => {}
        }
    }

    fn trim(&mut self) {
        let Some(floor) = self.partners.values().min().copied() else {
            self.objects = HashMap::default();
            self.count = 0;
            return;
        };
        self.objects.retain(|_, object| object.trim(floor));
        if self.objects.capacity() > 4 * self.objects.len() + NAMES_KEPT {
            self.objects.shrink_to_fit();
        }
        self.count = self.objects.values().map(UnsyncedObject::len).sum();
    }

    fn coarsen(&mut self) {
        let enough = UNSYNCED_MAX / 4 * 3;
        for object in self.objects.values_mut() {
            object.ranges.flatten();
            if object.names.len() > NAMES_KEPT {
                object.listing = object
                    .names
                    .values()
                    .copied()
                    .fold(object.listing, u64::max);
                object.names = HashMap::default();
            }
        }
        self.count = self.objects.values().map(UnsyncedObject::len).sum();
        if self.count > enough {
            let last = |object: &UnsyncedObject| {
                let names = object.names.values().copied().max().unwrap_or(0);
                let ranges = object
                    .ranges
                    .iter()
                    .map(|(_, number)| number)
                    .max()
                    .unwrap_or(0);
                object.attributes.max(object.listing).max(names).max(ranges)
            };
            self.untracked_up_to = self
                .objects
                .values()
                .map(last)
                .fold(self.untracked_up_to, u64::max);
            self.objects = HashMap::default();
            self.count = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{CreateStep, WriteStep};

    const PARTNER: BrickId = BrickId(1);
    const OTHER: BrickId = BrickId(2);

    fn gfid(lo: u64) -> Gfid {
        Gfid { hi: 0, lo }
    }

    fn create(number: u64, parent: u64, name: &str, id: u64) -> Change {
        let step = CreateStep {
            parent: Some(gfid(parent)),
            name: Bytes::copy_from_slice(name.as_bytes()),
            gfid: Some(gfid(id)),
            ..Default::default()
        };
        Change {
            number,
            step: Some(Step::Create(step)),
            ..Default::default()
        }
    }

    fn write(number: u64, id: u64, offset: u64) -> Change {
        let step = WriteStep {
            gfid: Some(gfid(id)),
            offset,
            len: 10,
            ..Default::default()
        };
        Change {
            number,
            step: Some(Step::Write(step)),
            ..Default::default()
        }
    }

    #[test]
    fn partner_is_missing_the_changes_since_its_own_sync() {
        let mut recent = UnsyncedChanges::new();
        recent.record_change(&create(1, 1, "before anybody is followed", 9));
        assert!(recent.is_empty());
        recent.track_partner(PARTNER, 1);
        recent.track_partner(OTHER, 1);
        recent.record_change(&create(2, 1, "a", 10));
        recent.record_change(&write(3, 10, 0));
        recent.confirm_sync(PARTNER, 2);
        recent.record_change(&write(4, 11, 100));
        let dirty = recent.dirty_records_for(PARTNER);
        assert!(dirty.blocks_change(&write(9, 10, 5)) && dirty.blocks_change(&write(9, 11, 0)));
        assert!(
            !dirty.blocks_change(&create(9, 1, "a", 12)),
            "the entry was synced"
        );
        assert!(
            recent
                .dirty_records_for(OTHER)
                .blocks_change(&create(9, 1, "a", 12))
        );
        recent.confirm_sync(PARTNER, 4);
        recent.confirm_sync(OTHER, 4);
        assert!(recent.is_empty() && recent.dirty_records_for(PARTNER).is_empty());
        assert!(
            recent
                .dirty_records_for(BrickId(3))
                .comparison_generation()
                .is_some(),
            "an untracked partner needs a comparison"
        );
    }

    #[test]
    fn coarsening_a_full_list_loses_no_change() {
        let mut recent = UnsyncedChanges::new();
        recent.track_partner(PARTNER, 0);
        for number in 1..UNSYNCED_MAX as u64 {
            recent.record_change(&create(
                number,
                1 + number % 7,
                &format!("n{number}"),
                100 + number,
            ));
            assert!(recent.len() <= UNSYNCED_MAX + 4);
        }
        let dirty = recent.dirty_records_for(PARTNER);
        for number in (1..UNSYNCED_MAX as u64).step_by(997) {
            assert!(dirty.blocks_change(&write(0, 100 + number, 0)));
            assert!(dirty.blocks_change(&create(0, 1 + number % 7, &format!("n{number}"), 5)));
        }
    }
}
