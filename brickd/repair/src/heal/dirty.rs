//! The in-memory dirty records of one offline or syncing replica (the target): everything it may be
//! missing. No disk, clock or network access.
//!
//! Records are grouped by object: its attributes, its entries (for a directory) and its byte ranges
//! (for a file). A record is *pending* until a heal change has sent the state that it covers. From
//! then on the replication stream keeps the target up to date and the record blocks nothing, but it
//! is kept until the target confirms a sync that covers the number of that heal change. A change
//! that touches the record in between, and is not applied on the target, makes it pending again.
//! The change number thus acts as the record's version.

mod comparison;
mod fates;
mod lifecycle;
mod standalone;

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{Bound, Range};

use mortar_common::Gfid;
use mortar_proto::data::Change;

pub use self::comparison::CompareScope;
pub(super) use self::fates::keeps_links;
pub use self::fates::{Completeness, Fate};
use super::links::{EntryBinding, PendingLinks};
pub use standalone::Link;

use super::dirty_spans::Span;
use super::footprint::{END_OF_FILE, Footprint, StaleMetadata, for_each_footprint};
use super::ranges::{RangeValue, Ranges};
use super::record::{DirtyBatch, DirtyEntry, DirtyRange};

/// Maximum number of dirty records in memory per replica (about 100 bytes each). Beyond it they are
/// coarsened: to one range per file, then to whole directories, then to a comparison.
pub const DIRTY_RECORDS_MAX: usize = 400_000;
/// When coarsening, a directory with more dirty entries than this is marked dirty as a whole.
const NAMES_KEPT: usize = 16;
/// Approximate number of dirty records per journal batch.
const RECORDS_PER_BATCH: usize = 1_000;

/// The heal progress of a dirty record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirtyState {
    /// Not yet sent to the target.
    Pending,
    /// Sent, but invalidated by later heal changes, so it must be sent once more before it is
    /// dropped. Does not block client changes.
    NeedsResend,
    /// Sent in the heal change with this number. Dropped once a confirmed sync covers that number.
    Sent(u64),
}

impl RangeValue for DirtyState {
    fn joined(self, other: Self) -> Self {
        match (self, other) {
            (DirtyState::Sent(one), DirtyState::Sent(two)) => DirtyState::Sent(one.max(two)),
            _ if self == other => self,
            _ => DirtyState::Pending,
        }
    }
    fn joins_neighbour(self, other: Self) -> bool {
        match (self, other) {
            (DirtyState::Sent(_), DirtyState::Sent(_)) => true,
            _ => self == other,
        }
    }
}

/// The comparison state of a directory that is dirty as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DirScan {
    Pending,
    /// Being compared. From now on, the comparison and client changes mark individual entries.
    Comparing,
}

/// The dirty record of one directory entry.
#[derive(Clone, Copy, Debug)]
struct EntryRecord {
    state: DirtyState,
    binding: EntryBinding,
    /// Changes every time the entry is marked dirty.
    counter: u64,
}

/// The dirty records of one object.
#[derive(Clone, Debug, Default)]
struct ObjectRecords {
    /// Position in the heal queue; lower values are healed first.
    since: u64,
    attributes: Option<(DirtyState, StaleMetadata)>,
    listing: Option<DirScan>,
    names: BTreeMap<Box<[u8]>, EntryRecord>,
    names_pending: usize,
    ranges: Ranges<DirtyState>,
    fate: Fate,
    /// Number of hard links that recorded changes have added, and not removed again.
    added_links: u64,
}

impl ObjectRecords {
    fn has_pending(&self) -> bool {
        self.listing.is_some()
            || self.names_pending > 0
            || matches!(self.attributes, Some((DirtyState::Pending, _)))
            || self
                .ranges
                .iter()
                .any(|(_, state)| state == DirtyState::Pending)
    }

    fn len(&self) -> usize {
        usize::from(self.attributes.is_some())
            + usize::from(self.listing.is_some())
            + self.names.len()
            + self.ranges.len()
    }

    fn is_name_pending(&self, name: &[u8]) -> bool {
        self.names
            .get(name)
            .is_some_and(|mark| mark.state == DirtyState::Pending)
    }

    fn set_entries_sent(&mut self, links: &mut PendingLinks, number: u64) {
        for mark in self.names.values_mut() {
            if mark.state == DirtyState::Pending {
                links.remove(mark.binding);
            }
            mark.state = DirtyState::Sent(number);
        }
        self.names_pending = 0;
    }

    fn is_blocked(&self) -> bool {
        self.attributes == Some((DirtyState::Pending, StaleMetadata::Attributes))
    }
}

/// The parts of one object that are pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingParts {
    /// The attributes, xattrs or existence of the object.
    pub attributes: bool,
    /// The directory as a whole: its entries must be compared.
    pub listing: bool,
    /// Individual directory entries.
    pub names: bool,
    /// Byte ranges of the file.
    pub bytes: bool,
}

impl PendingParts {
    /// Returns whether any part of the object is waiting to be healed.
    pub fn any(self) -> bool {
        self.attributes || self.listing || self.names || self.bytes
    }
}

/// A summary of one object's dirty records, for `volume heal info`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirtySummary {
    /// The gfid of the object.
    pub gfid: Gfid,
    /// Whether the attributes are dirty.
    pub attributes: bool,
    /// The number of dirty directory entries.
    pub names: usize,
    /// Whether the directory is dirty as a whole.
    pub listing: bool,
    /// The dirty byte ranges.
    pub ranges: Vec<Range<u64>>,
    /// Whether any record is still pending, rather than only waiting for a confirmed sync.
    pub pending: bool,
}

/// The attributes, directory entries and byte ranges that one offline or syncing replica may be
/// missing.
#[derive(Clone, Debug, Default)]
pub struct DirtyRecords {
    objects: BTreeMap<Gfid, ObjectRecords>,
    count: usize,
    /// Number of directories that are dirty as a whole.
    listings: usize,
    links: PendingLinks,
    next_since: u64,
    next_counter: u64,
    /// Set if the records are incomplete, so that source and target must be scanned for
    /// differences. The number changes whenever that scan must restart.
    comparison_generation: Option<u64>,
    scope: CompareScope,
    compared: Option<Gfid>,
    /// For a log of changes made without quorum: the ranges of creation time that contain every
    /// object modified without a record of its own.
    within: Option<Vec<Span>>,
    /// Records were dropped to bound the memory.
    has_overflowed: bool,
}

impl DirtyRecords {
    /// Creates an empty set of dirty records (in-memory heal log entries), for a replica that has
    /// missed no changes.
    pub fn new() -> Self {
        DirtyRecords::default()
    }

    /// Marks everything that `change` modifies as dirty (in need of healing). Returns the newly
    /// added records, for the caller to append to the on-disk heal log.
    pub fn add(&mut self, change: &Change) -> DirtyBatch {
        let mut record = DirtyBatch::default();
        for_each_footprint(change, &mut |access| self.mark(access, &mut record));
        self.add_fates(change, &mut record);
        record
    }

    /// Returns whether the replica being healed cannot apply `change`, because the change modifies
    /// or depends on unhealed state. While a scan for unrecorded differences is outstanding, all
    /// state counts as unhealed.
    pub fn blocks_change(&self, change: &Change) -> bool {
        let mut marked = false;
        for_each_footprint(change, &mut |access| {
            marked = marked || self.is_pending(&access)
        });
        marked
    }

    /// Marks the object, directory entry or byte range in `access` as waiting to be healed; other
    /// kinds of access are ignored. A new dirty record is also added to `record`, the batch for the
    /// on-disk heal log. Above [`DIRTY_RECORDS_MAX`] records, merges them into coarser ones.
    pub fn mark(&mut self, access: Footprint<'_>, record: &mut DirtyBatch) {
        match access {
            Footprint::Object(gfid, stale) => {
                let object = self.pending_object(gfid);
                let before = object.attributes.map(|(_, before)| before);
                object.attributes =
                    Some((DirtyState::Pending, before.map_or(stale, |b| b.max(stale))));
                if before.is_none() {
                    self.count += 1;
                    record.objects.push(gfid);
                }
            }
            Footprint::Name(parent, name, binding) => {
                self.mark_entry(parent, name, binding, record)
            }
            Footprint::Bytes(gfid, range) => {
                let object = self.pending_object(gfid);
                let before = object.ranges.len();
                if !object.ranges.covers(&range) {
                    record.ranges.push(DirtyRange {
                        gfid: Some(gfid),
                        start: range.start,
                        end: range.end,
                    });
                }
                object.ranges.set(range, DirtyState::Pending);
                let after = object.ranges.len();
                self.count = self.count + after - before;
            }
            Footprint::Reads(..) | Footprint::Requires(_) | Footprint::Unlinks(_) => {}
        }
        if self.count > DIRTY_RECORDS_MAX {
            self.coarsen(record);
        }
    }

    /// Marks a directory dirty as a whole, so that the heal compares all of its entries between
    /// source and target. A newly created dirty record is also added to `record`, the batch to
    /// write to disk.
    pub fn mark_whole_dir(&mut self, gfid: Gfid, record: &mut DirtyBatch) {
        let object = self.pending_object(gfid);
        if object.listing != Some(DirScan::Pending) {
            record.listings.push(gfid);
        }
        if object.listing.replace(DirScan::Pending).is_none() {
            self.count += 1;
            self.listings += 1;
        }
    }

    /// Adds the dirty records of `from`, a batch in the heal log's on-disk format, to this set. If
    /// the batch stores how far an unfinished scan for differences between the replicas got,
    /// restores that position too.
    pub fn restore(&mut self, from: &DirtyBatch) {
        self.merge_batch(from, &mut DirtyBatch::default());
        if from.compared.is_some() && self.comparison_generation.is_some() {
            self.compared = from.compared;
        }
    }

    /// Exports all dirty records, including those already sent to the heal target, as batches of
    /// bounded size for the on-disk heal log.
    pub fn to_batches(&self) -> Vec<DirtyBatch> {
        let mut records = Vec::new();
        let mut record = DirtyBatch {
            everything: self.comparison_generation.is_some(),
            touched_only: self.comparison_generation.is_some()
                && self.scope == CompareScope::DirtySpans,
            compared: self.compared,
            ..Default::default()
        };
        for (gfid, object) in &self.objects {
            record.objects.extend(object.attributes.map(|_| *gfid));
            record.listings.extend(object.listing.map(|_| *gfid));
            record.add_fate(*gfid, object.fate);
            for (range, _) in object.ranges.iter() {
                let mark = DirtyRange {
                    gfid: Some(*gfid),
                    start: range.start,
                    end: range.end,
                };
                record.ranges.push(mark);
            }
            for name in object.names.keys() {
                record.names.push(DirtyEntry {
                    parent: Some(*gfid),
                    name: name.to_vec(),
                });
                if record.len() >= RECORDS_PER_BATCH {
                    records.push(std::mem::take(&mut record));
                }
            }
            if record.len() >= RECORDS_PER_BATCH {
                records.push(std::mem::take(&mut record));
            }
        }
        if !record.is_empty() {
            records.push(record);
        }
        records
    }

    /// Returns up to `limit` objects that are waiting to be healed, longest waiting first.
    pub fn oldest_pending(&self, limit: usize) -> Vec<Gfid> {
        let mut heap = BinaryHeap::new();
        for (gfid, object) in &self.objects {
            if object.has_pending() {
                heap.push((object.since, *gfid));
                if heap.len() > limit {
                    heap.pop();
                }
            }
        }
        heap.into_sorted_vec()
            .into_iter()
            .map(|(_, gfid)| gfid)
            .collect()
    }

    /// Returns which parts of an object (attributes, entries, data) are waiting to be healed.
    pub fn pending_parts(&self, gfid: Gfid) -> PendingParts {
        let Some(object) = self.objects.get(&gfid) else {
            return PendingParts::default();
        };
        PendingParts {
            attributes: matches!(object.attributes, Some((DirtyState::Pending, _))),
            listing: object.listing.is_some(),
            names: object.names_pending > 0,
            bytes: object
                .ranges
                .iter()
                .any(|(_, state)| state == DirtyState::Pending),
        }
    }

    /// Returns whether the replica being healed cannot yet apply client changes to object `gfid`.
    /// True while the object's existence, size, owner, mode or xattrs are waiting to be healed.
    /// Unhealed timestamps do not block changes.
    pub fn is_blocked(&self, gfid: Gfid) -> bool {
        self.objects
            .get(&gfid)
            .is_some_and(ObjectRecords::is_blocked)
    }

    /// Moves an object that cannot be healed right now to the back of the heal queue.
    pub fn postpone(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid) {
            self.next_since += 1;
            object.since = self.next_since;
        }
    }

    /// Returns up to `limit` entries of directory `gfid` that are waiting to be healed and sort
    /// after the name `after` (empty: from the start). Each comes with a version that changes
    /// whenever the entry is dirtied again.
    pub fn pending_entries(&self, gfid: Gfid, after: &[u8], limit: usize) -> Vec<(Vec<u8>, u64)> {
        let Some(object) = self.objects.get(&gfid) else {
            return Vec::new();
        };
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        let pending = object
            .names
            .range::<[u8], _>(behind)
            .filter(|(_, mark)| mark.state == DirtyState::Pending);
        pending
            .take(limit)
            .map(|(name, mark)| (name.to_vec(), mark.counter))
            .collect()
    }

    /// Returns the number of entries of directory `gfid` that are waiting to be healed.
    pub fn pending_entry_count(&self, gfid: Gfid) -> usize {
        self.objects
            .get(&gfid)
            .map_or(0, |object| object.names_pending)
    }

    /// Returns the version of a directory entry's dirty record, or `None` if the entry is not
    /// waiting to be healed. The version changes whenever the entry is dirtied again.
    pub fn pending_entry_version(&self, parent: Gfid, name: &[u8]) -> Option<u64> {
        let mark = self.objects.get(&parent)?.names.get(name)?;
        (mark.state == DirtyState::Pending).then_some(mark.counter)
    }

    /// Returns what is known about a directory entry, or `None` if it is not waiting to be healed.
    pub fn pending_binding(&self, parent: Gfid, name: &[u8]) -> Option<EntryBinding> {
        let mark = self.objects.get(&parent)?.names.get(name)?;
        (mark.state == DirtyState::Pending).then_some(mark.binding)
    }

    /// Returns the file's first byte range at or after offset `from` that is waiting to be healed.
    /// A range that starts before `from` is clipped.
    pub fn pending_range(&self, gfid: Gfid, from: u64) -> Option<Range<u64>> {
        let ranges = &self.objects.get(&gfid)?.ranges;
        let rest = from..END_OF_FILE;
        let mut pending = ranges.overlapping(&rest);
        pending
            .find(|(_, state)| *state == DirtyState::Pending)
            .map(|(range, _)| range.start.max(from)..range.end)
    }

    /// Returns whether any of `bytes` in the file `gfid` are marked dirty, even if they were
    /// already sent to the heal target. Also `true` if an overflow has dropped records, and the
    /// scan that replaces them has not finished.
    pub fn may_list(&self, gfid: Gfid, bytes: &Range<u64>) -> bool {
        let object = self.objects.get(&gfid);
        self.has_overflowed && self.comparison_generation.is_some()
            || object.is_some_and(|it| it.ranges.overlapping(bytes).next().is_some())
    }

    /// Returns whether nothing is left to heal: no dirty records remain, and no scan for unrecorded
    /// differences is outstanding.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.comparison_generation.is_none()
    }

    /// Returns the total number of dirty records.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the number of objects that have dirty records.
    pub fn objects(&self) -> usize {
        self.objects.len()
    }

    /// Returns the number of file data bytes that are waiting to be healed. `size_of` supplies the
    /// file size for a dirty range that extends to EOF.
    pub fn bytes_pending(&self, mut size_of: impl FnMut(Gfid) -> u64) -> u64 {
        let mut sum = 0u64;
        for (gfid, object) in &self.objects {
            for (range, state) in object.ranges.iter() {
                if state == DirtyState::Pending {
                    let end = if range.end == END_OF_FILE {
                        size_of(*gfid)
                    } else {
                        range.end
                    };
                    sum = sum.saturating_add(end.saturating_sub(range.start));
                }
            }
        }
        sum
    }

    /// Summarizes the dirty records of up to `limit` objects, for `volume heal info`.
    pub fn summaries(&self, limit: usize) -> Vec<DirtySummary> {
        let summary = |(gfid, object): (&Gfid, &ObjectRecords)| DirtySummary {
            gfid: *gfid,
            attributes: object.attributes.is_some(),
            names: object.names.len(),
            listing: object.listing.is_some(),
            ranges: object
                .ranges
                .iter()
                .map(|(range, _)| range.clone())
                .collect(),
            pending: object.has_pending(),
        };
        self.objects.iter().take(limit).map(summary).collect()
    }

    fn mark_entry(
        &mut self,
        parent: Gfid,
        name: &[u8],
        binding: EntryBinding,
        record: &mut DirtyBatch,
    ) {
        self.pending_object(parent);
        let Some(object) = self.objects.get_mut(&parent) else {
            return;
        };
        if object.listing == Some(DirScan::Pending) {
            return;
        }
        let before = object.names.get(name).copied();
        let binding = match before {
            Some(mark) if mark.state == DirtyState::Pending => mark.binding.then(binding),
            _ => binding,
        };
        self.next_counter += 1;
        let counter = self.next_counter;
        object.names.insert(
            name.into(),
            EntryRecord {
                state: DirtyState::Pending,
                binding,
                counter,
            },
        );
        match before {
            Some(mark) if mark.state == DirtyState::Pending => self.links.remove(mark.binding),
            _ => object.names_pending += 1,
        }
        self.links.add(binding);
        if before.is_none() {
            self.count += 1;
            record.names.push(DirtyEntry {
                parent: Some(parent),
                name: name.to_vec(),
            });
        }
    }

    fn is_pending(&self, access: &Footprint<'_>) -> bool {
        if self.comparison_generation.is_some() {
            return true;
        }
        if let Footprint::Unlinks(gfid) = access
            && (self.listings > 0 || self.links.may_differ(*gfid))
        {
            return true;
        }
        let (Footprint::Object(gfid, _)
        | Footprint::Name(gfid, ..)
        | Footprint::Bytes(gfid, _)
        | Footprint::Reads(gfid, _)
        | Footprint::Requires(gfid)
        | Footprint::Unlinks(gfid)) = access;
        let Some(object) = self.objects.get(gfid) else {
            return false;
        };
        match access {
            Footprint::Object(..) | Footprint::Requires(_) => object.is_blocked(),
            Footprint::Name(_, name, _) => object.listing.is_some() || object.is_name_pending(name),
            Footprint::Bytes(_, range) => pending_within(&object.ranges, range),
            Footprint::Reads(_, range) => {
                object.is_blocked() || pending_within(&object.ranges, range)
            }
            Footprint::Unlinks(_) => object.names_pending > 0,
        }
    }

    fn pending_object(&mut self, gfid: Gfid) -> &mut ObjectRecords {
        let object = self.objects.entry(gfid).or_default();
        if !object.has_pending() {
            self.next_since += 1;
            object.since = self.next_since;
        }
        object
    }

    /// Bounds memory use by replacing precise dirty records with coarser ones, until at most three
    /// quarters of [`DIRTY_RECORDS_MAX`] remain. Merges each file's byte ranges first, then marks
    /// whole directories instead of entries. As a last resort, drops all records and schedules a
    /// scan of both replicas for differences. New records are added to `record`, the batch for the
    /// on-disk heal log.
    fn coarsen(&mut self, record: &mut DirtyBatch) {
        let enough = DIRTY_RECORDS_MAX / 4 * 3;
        for object in self.objects.values_mut() {
            object.ranges.each_mut(|state| *state = DirtyState::Pending);
            object.ranges.flatten();
        }
        self.count = self.objects.values().map(ObjectRecords::len).sum();
        if self.count > enough {
            for (gfid, object) in &mut self.objects {
                if object.names.len() > NAMES_KEPT {
                    object.set_entries_sent(&mut self.links, 0);
                    object.names.clear();
                    self.listings += usize::from(object.listing.is_none());
                    object.listing = Some(DirScan::Pending);
                    record.listings.push(*gfid);
                }
            }
            self.count = self.objects.values().map(ObjectRecords::len).sum();
        }
        if self.count > enough {
            self.objects.clear();
            self.has_overflowed = true;
            (self.count, self.listings, self.links) = (0, 0, PendingLinks::default());
            self.require_comparison(self.scope, record);
        }
    }
}

fn pending_within(ranges: &Ranges<DirtyState>, range: &Range<u64>) -> bool {
    ranges
        .overlapping(range)
        .any(|(_, state)| state == DirtyState::Pending)
}
