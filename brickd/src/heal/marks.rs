//! The in-memory dirty records of one offline or syncing replica (the target): everything it may be
//! missing. No disk, clock or network access.
//!
//! Records are grouped by object: its attributes, its entries (for a directory) and its byte ranges
//! (for a file). A record is *pending* until a heal change has sent the state that it covers. From
//! then on the replication stream keeps the target up to date and the record blocks nothing, but it
//! is kept until the target confirms a sync that covers the number of that heal change. A change
//! that touches the record in between, and is not applied on the target, makes it pending again.
//! The change number thus acts as the record's version.

mod alone;
mod carried;
mod compared;

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{Bound, Range};

use mortar_common::Gfid;
use mortar_proto::data::Change;

pub use self::compared::Scope;
use super::links::{Held, Links};
pub use alone::Link;

use super::ranges::{RangeValue, Ranges};
use super::record::{MarkRecord, NameMark, RangeMark};
use super::touch::{Lacks, TO_THE_END, Touch, each_touch};
use super::touched::Span;

/// Maximum number of dirty records in memory per replica (about 100 bytes each). Beyond it they are
/// coarsened: to one range per file, then to whole directories, then to a comparison.
pub const MARKS_MAX: usize = 400_000;
/// When coarsening, a directory with more dirty entries than this is marked dirty as a whole.
const NAMES_KEPT: usize = 16;
/// Approximate number of dirty records per journal batch.
const RECORD_MARKS: usize = 1_000;

/// The heal progress of a dirty record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MarkState {
    /// Not yet sent to the target.
    Pending,
    /// Sent, but invalidated by later heal changes, so it must be sent once more before it is
    /// dropped. Does not block client changes.
    Owed,
    /// Sent in the heal change with this number. Dropped once a confirmed sync covers that number.
    Carried(u64),
}

impl RangeValue for MarkState {
    fn joined(self, other: Self) -> Self {
        match (self, other) {
            (MarkState::Carried(one), MarkState::Carried(two)) => MarkState::Carried(one.max(two)),
            _ if self == other => self,
            _ => MarkState::Pending,
        }
    }
    fn joins_neighbour(self, other: Self) -> bool {
        match (self, other) {
            (MarkState::Carried(_), MarkState::Carried(_)) => true,
            _ => self == other,
        }
    }
}

/// The comparison state of a directory that is dirty as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Listing {
    Pending,
    /// Being compared. From now on, the comparison and client changes mark individual entries.
    Comparing,
}

/// The dirty record of one directory entry.
#[derive(Clone, Copy, Debug)]
struct NameState {
    state: MarkState,
    held: Held,
    /// Changes every time the entry is marked dirty.
    counter: u64,
}

/// The dirty records of one object.
#[derive(Clone, Debug, Default)]
struct ObjectMarks {
    /// Position in the heal queue; lower values are healed first.
    since: u64,
    attributes: Option<(MarkState, Lacks)>,
    listing: Option<Listing>,
    names: BTreeMap<Box<[u8]>, NameState>,
    names_pending: usize,
    ranges: Ranges<MarkState>,
}

impl ObjectMarks {
    fn has_pending(&self) -> bool {
        self.listing.is_some()
            || self.names_pending > 0
            || matches!(self.attributes, Some((MarkState::Pending, _)))
            || self
                .ranges
                .iter()
                .any(|(_, state)| state == MarkState::Pending)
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
            .is_some_and(|mark| mark.state == MarkState::Pending)
    }

    fn settle_names(&mut self, links: &mut Links, number: u64) {
        for mark in self.names.values_mut() {
            if mark.state == MarkState::Pending {
                links.remove(mark.held);
            }
            mark.state = MarkState::Carried(number);
        }
        self.names_pending = 0;
    }

    fn is_blocked(&self) -> bool {
        self.attributes == Some((MarkState::Pending, Lacks::Attributes))
    }
}

/// The parts of one object that are pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// The attributes, xattrs or existence of the object.
    pub attributes: bool,
    /// The directory as a whole: its entries must be compared.
    pub listing: bool,
    /// Individual directory entries.
    pub names: bool,
    /// Byte ranges of the file.
    pub bytes: bool,
}

impl Wanted {
    /// Returns whether any part of the object is waiting to be healed.
    pub fn any(self) -> bool {
        self.attributes || self.listing || self.names || self.bytes
    }
}

/// A summary of one object's dirty records, for `volume heal info`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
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
pub struct Marks {
    objects: BTreeMap<Gfid, ObjectMarks>,
    count: usize,
    /// Number of directories that are dirty as a whole.
    listings: usize,
    links: Links,
    next_since: u64,
    next_counter: u64,
    /// The generation of the required comparison, if the records are incomplete. It changes
    /// whenever the comparison must restart.
    everything: Option<u64>,
    scope: Scope,
    compared: Option<Gfid>,
    /// For a log of standalone changes: the time spans that contain all changes not recorded
    /// individually.
    within: Option<Vec<Span>>,
}

impl Marks {
    /// Creates an empty set of dirty records, for a replica that is missing nothing.
    pub fn new() -> Self {
        Marks::default()
    }

    /// Marks everything that `change` modifies as dirty. Returns the newly added records, for the
    /// caller to append to the journal.
    pub fn add(&mut self, change: &Change) -> MarkRecord {
        let mut record = MarkRecord::default();
        each_touch(change, &mut |touch| self.mark(touch, &mut record));
        record
    }

    /// Returns whether `change` modifies or depends on state that is still waiting to be healed, in
    /// which case the heal target cannot apply it.
    pub fn touches(&self, change: &Change) -> bool {
        let mut marked = false;
        each_touch(change, &mut |touch| {
            marked = marked || self.is_pending(&touch)
        });
        marked
    }

    /// Marks one object, directory entry or byte range dirty and pending; read-only accesses are
    /// ignored. A record that did not exist before is also added to `record`, for the journal.
    pub fn mark(&mut self, touch: Touch<'_>, record: &mut MarkRecord) {
        match touch {
            Touch::Object(gfid, lacks) => {
                let object = self.pending_object(gfid);
                let before = object.attributes.map(|(_, before)| before);
                object.attributes =
                    Some((MarkState::Pending, before.map_or(lacks, |b| b.max(lacks))));
                if before.is_none() {
                    self.count += 1;
                    record.objects.push(gfid);
                }
            }
            Touch::Name(parent, name, held) => self.mark_name(parent, name, held, record),
            Touch::Bytes(gfid, range) => {
                let object = self.pending_object(gfid);
                let before = object.ranges.len();
                if !object.ranges.covers(&range) {
                    record.ranges.push(RangeMark {
                        gfid: Some(gfid),
                        start: range.start,
                        end: range.end,
                    });
                }
                object.ranges.set(range, MarkState::Pending);
                let after = object.ranges.len();
                self.count = self.count + after - before;
            }
            Touch::Reads(..) | Touch::Finds(_) | Touch::Takes(_) => {}
        }
        if self.count > MARKS_MAX {
            self.coarsen(record);
        }
    }

    /// Marks a directory dirty as a whole, so that all of its entries are compared. A new record is
    /// also added to `record`, for the journal.
    pub fn mark_listing(&mut self, gfid: Gfid, record: &mut MarkRecord) {
        let object = self.pending_object(gfid);
        if object.listing != Some(Listing::Pending) {
            record.listings.push(gfid);
        }
        if object.listing.replace(Listing::Pending).is_none() {
            self.count += 1;
            self.listings += 1;
        }
    }

    /// Merges a batch of dirty records, read from the journal or exported from another set of
    /// records, and restores the saved comparison position.
    pub fn restore(&mut self, from: &MarkRecord) {
        self.take_in(from, &mut MarkRecord::default());
        if from.compared.is_some() && self.everything.is_some() {
            self.compared = from.compared;
        }
    }

    /// Exports all dirty records, pending or not, as journal batches of bounded size.
    pub fn records(&self) -> Vec<MarkRecord> {
        let mut records = Vec::new();
        let mut record = MarkRecord {
            everything: self.everything.is_some(),
            touched_only: self.everything.is_some() && self.scope == Scope::Touched,
            compared: self.compared,
            ..Default::default()
        };
        for (gfid, object) in &self.objects {
            record.objects.extend(object.attributes.map(|_| *gfid));
            record.listings.extend(object.listing.map(|_| *gfid));
            for (range, _) in object.ranges.iter() {
                let mark = RangeMark {
                    gfid: Some(*gfid),
                    start: range.start,
                    end: range.end,
                };
                record.ranges.push(mark);
            }
            for name in object.names.keys() {
                record.names.push(NameMark {
                    parent: Some(*gfid),
                    name: name.to_vec(),
                });
                if record.len() >= RECORD_MARKS {
                    records.push(std::mem::take(&mut record));
                }
            }
            if record.len() >= RECORD_MARKS {
                records.push(std::mem::take(&mut record));
            }
        }
        if !record.is_empty() {
            records.push(record);
        }
        records
    }

    /// Returns up to `limit` objects that have pending dirty records, oldest first.
    pub fn oldest(&self, limit: usize) -> Vec<Gfid> {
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
    pub fn wanted(&self, gfid: Gfid) -> Wanted {
        let Some(object) = self.objects.get(&gfid) else {
            return Wanted::default();
        };
        Wanted {
            attributes: matches!(object.attributes, Some((MarkState::Pending, _))),
            listing: object.listing.is_some(),
            names: object.names_pending > 0,
            bytes: object
                .ranges
                .iter()
                .any(|(_, state)| state == MarkState::Pending),
        }
    }

    /// Returns whether the heal target cannot apply changes to the object until its attributes have
    /// been healed.
    pub fn is_blocked(&self, gfid: Gfid) -> bool {
        self.objects.get(&gfid).is_some_and(ObjectMarks::is_blocked)
    }

    /// Moves an object that cannot be healed right now to the back of the heal queue.
    pub fn put_off(&mut self, gfid: Gfid) {
        if let Some(object) = self.objects.get_mut(&gfid) {
            self.next_since += 1;
            object.since = self.next_since;
        }
    }

    /// Returns up to `limit` pending entries of directory `gfid` that sort after `after` (empty:
    /// from the start), each with its version counter.
    pub fn pending_names(&self, gfid: Gfid, after: &[u8], limit: usize) -> Vec<(Vec<u8>, u64)> {
        let Some(object) = self.objects.get(&gfid) else {
            return Vec::new();
        };
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        let pending = object
            .names
            .range::<[u8], _>(behind)
            .filter(|(_, mark)| mark.state == MarkState::Pending);
        pending
            .take(limit)
            .map(|(name, mark)| (name.to_vec(), mark.counter))
            .collect()
    }

    /// Returns the number of entries of directory `gfid` that are waiting to be healed.
    pub fn names_pending(&self, gfid: Gfid) -> usize {
        self.objects
            .get(&gfid)
            .map_or(0, |object| object.names_pending)
    }

    /// Returns the version counter of a dirty directory entry, or `None` if the entry is not
    /// pending. The counter changes whenever the entry is dirtied again.
    pub fn pending_name(&self, parent: Gfid, name: &[u8]) -> Option<u64> {
        let mark = self.objects.get(&parent)?.names.get(name)?;
        (mark.state == MarkState::Pending).then_some(mark.counter)
    }

    /// Returns the file's first pending dirty range at or after offset `from`, clipped to start no
    /// earlier than `from`.
    pub fn pending_range(&self, gfid: Gfid, from: u64) -> Option<Range<u64>> {
        let ranges = &self.objects.get(&gfid)?.ranges;
        let rest = from..TO_THE_END;
        let mut pending = ranges.within(&rest);
        pending
            .find(|(_, state)| *state == MarkState::Pending)
            .map(|(range, _)| range.start.max(from)..range.end)
    }

    /// Returns whether no dirty records remain and no comparison is required: the replica is
    /// missing nothing and has synced all heal changes.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.everything.is_none()
    }

    /// Returns the total number of dirty records.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the number of objects that have dirty records.
    pub fn objects(&self) -> usize {
        self.objects.len()
    }

    /// Returns the total size of all pending dirty ranges. `size_of` supplies the file size for a
    /// range that extends to EOF.
    pub fn bytes_pending(&self, mut size_of: impl FnMut(Gfid) -> u64) -> u64 {
        let mut sum = 0u64;
        for (gfid, object) in &self.objects {
            for (range, state) in object.ranges.iter() {
                if state == MarkState::Pending {
                    let end = if range.end == TO_THE_END {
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
    pub fn summaries(&self, limit: usize) -> Vec<Summary> {
        let summary = |(gfid, object): (&Gfid, &ObjectMarks)| Summary {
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

    fn mark_name(&mut self, parent: Gfid, name: &[u8], held: Held, record: &mut MarkRecord) {
        self.pending_object(parent);
        let Some(object) = self.objects.get_mut(&parent) else {
            return;
        };
        if object.listing == Some(Listing::Pending) {
            return;
        }
        let before = object.names.get(name).copied();
        let held = match before {
            Some(mark) if mark.state == MarkState::Pending => mark.held.then(held),
            _ => held,
        };
        self.next_counter += 1;
        let counter = self.next_counter;
        object.names.insert(
            name.into(),
            NameState {
                state: MarkState::Pending,
                held,
                counter,
            },
        );
        match before {
            Some(mark) if mark.state == MarkState::Pending => self.links.remove(mark.held),
            _ => object.names_pending += 1,
        }
        self.links.add(held);
        if before.is_none() {
            self.count += 1;
            record.names.push(NameMark {
                parent: Some(parent),
                name: name.to_vec(),
            });
        }
    }

    fn is_pending(&self, touch: &Touch<'_>) -> bool {
        if self.everything.is_some() {
            return true;
        }
        if let Touch::Takes(gfid) = touch
            && (self.listings > 0 || self.links.differ(*gfid))
        {
            return true;
        }
        let (Touch::Object(gfid, _)
        | Touch::Name(gfid, ..)
        | Touch::Bytes(gfid, _)
        | Touch::Reads(gfid, _)
        | Touch::Finds(gfid)
        | Touch::Takes(gfid)) = touch;
        let Some(object) = self.objects.get(gfid) else {
            return false;
        };
        match touch {
            Touch::Object(..) | Touch::Finds(_) => object.is_blocked(),
            Touch::Name(_, name, _) => object.listing.is_some() || object.is_name_pending(name),
            Touch::Bytes(_, range) => pending_within(&object.ranges, range),
            Touch::Reads(_, range) => object.is_blocked() || pending_within(&object.ranges, range),
            Touch::Takes(_) => object.names_pending > 0,
        }
    }

    fn pending_object(&mut self, gfid: Gfid) -> &mut ObjectMarks {
        let object = self.objects.entry(gfid).or_default();
        if !object.has_pending() {
            self.next_since += 1;
            object.since = self.next_since;
        }
        object
    }

    /// Coarsens the dirty records until at most three quarters of the limit are in use: merges each
    /// file's ranges, then marks whole directories, then falls back to a comparison. Everything
    /// dirty stays covered.
    fn coarsen(&mut self, record: &mut MarkRecord) {
        let enough = MARKS_MAX / 4 * 3;
        for object in self.objects.values_mut() {
            object.ranges.each_mut(|state| *state = MarkState::Pending);
            object.ranges.flatten();
        }
        self.count = self.objects.values().map(ObjectMarks::len).sum();
        if self.count > enough {
            for (gfid, object) in &mut self.objects {
                if object.names.len() > NAMES_KEPT {
                    object.settle_names(&mut self.links, 0);
                    object.names.clear();
                    self.listings += usize::from(object.listing.is_none());
                    object.listing = Some(Listing::Pending);
                    record.listings.push(*gfid);
                }
            }
            self.count = self.objects.values().map(ObjectMarks::len).sum();
        }
        if self.count > enough {
            self.objects.clear();
            (self.count, self.listings, self.links) = (0, 0, Links::default());
            self.mark_everything(self.scope, record);
        }
    }
}

fn pending_within(ranges: &Ranges<MarkState>, range: &Range<u64>) -> bool {
    ranges
        .within(range)
        .any(|(_, state)| state == MarkState::Pending)
}
