//! Tracks what changes in objects while they are copied for a migration: the byte ranges of files,
//! and the pointers of directories.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_store::steps::{END_OF_FILE, Effect, for_each_effect};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::Change;
use mortar_sys::{HashMap, Mutex, MutexGuard};

use crate::plan::pointer_dir_of;

/// Granularity of the tracking.
const BLOCK_BYTES: u64 = 64 << 10;
/// Maximum number of ranges per file. Beyond it, the whole file counts as dirty.
const RANGES_MAX: usize = 1 << 16;

/// Maximum number of changes remembered for the pointers of one directory.
const POINTER_CHANGES_MAX: usize = 1 << 16;

/// The changes to the pointers of one directory.
#[derive(Debug, Default)]
pub struct DirtyPointers {
    /// The names that were created, removed or replaced.
    pub names: BTreeSet<Bytes>,
    /// The pointers that were redirected or linked, in any directory.
    pub changed: BTreeSet<Gfid>,
}

impl DirtyPointers {
    /// Returns the number of recorded changes that the migration has yet to copy.
    pub fn count(&self) -> usize {
        self.names.len() + self.changed.len()
    }

    /// Returns whether this record of changes is incomplete, because it has reached its size limit.
    pub fn is_partial(&self) -> bool {
        self.count() >= POINTER_CHANGES_MAX
    }
}

#[derive(Default)]
struct Tracked {
    objects: HashMap<Gfid, DirtyRanges>,
    pointer_dirs: HashMap<Gfid, DirtyPointers>,
}

/// Sorted, disjoint dirty byte ranges of one file, as a map from start to end.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DirtyRanges(BTreeMap<u64, u64>);

/// The objects that are being migrated, each with its changes since they were last taken.
#[derive(Default)]
pub struct WriteTracker {
    /// Whether any object is tracked. Lets the write path skip the lock.
    is_tracking: AtomicBool,
    tracked: Mutex<Tracked>,
}

impl DirtyRanges {
    /// Merges the ranges of `others` into this set of ranges.
    pub fn append(&mut self, others: DirtyRanges) {
        for (start, end) in others.0 {
            self.add(&(start..end));
        }
    }

    /// Marks `range` dirty, rounded out to whole blocks, and merges it with ranges that it overlaps
    /// or touches. Beyond `RANGES_MAX` ranges, marks the whole file dirty.
    fn add(&mut self, range: &Range<u64>) {
        let mut start = range.start - range.start % BLOCK_BYTES;
        let end = range.end.div_ceil(BLOCK_BYTES);
        let mut end = end.checked_mul(BLOCK_BYTES).unwrap_or(END_OF_FILE);
        while let Some((at, upto)) = self.0.range(..=end).next_back() {
            let (at, upto) = (*at, *upto);
            if upto < start {
                break;
            }
            (start, end) = (start.min(at), end.max(upto));
            self.0.remove(&at);
        }
        self.0.insert(start, end);
        if self.0.len() > RANGES_MAX {
            self.0 = [(0, END_OF_FILE)].into();
        }
    }

    /// Returns the dirty ranges, clipped to a file of `size` bytes.
    pub fn clipped_to(&self, size: u64) -> impl Iterator<Item = Range<u64>> {
        let within = self.0.iter().take_while(move |(start, _)| **start < size);
        within.map(move |(start, end)| *start..(*end).min(size))
    }

    /// Returns whether a dirty range extends past `size`, in which case the file may have been
    /// truncated.
    pub fn extends_past(&self, size: u64) -> bool {
        let last = self.0.values().next_back();
        last.is_some_and(|end| *end > size)
    }

    /// Returns the number of dirty bytes within the first `size` bytes of the file.
    pub fn bytes(&self, size: u64) -> u64 {
        self.clipped_to(size)
            .map(|range| range.end - range.start)
            .sum()
    }
}

impl WriteTracker {
    /// Starts recording the writes to `gfid`. Returns `false` if another migration tracks it.
    pub fn track(&self, gfid: Gfid) -> bool {
        let mut tracked = self.lock();
        let Entry::Vacant(entry) = tracked.objects.entry(gfid) else {
            return false;
        };
        entry.insert(DirtyRanges::default());
        self.is_tracking.store(true, Ordering::SeqCst);
        true
    }

    /// Starts recording changes to those entries of the migrating `directory` whose objects are in
    /// other replica sets (pointers).
    pub fn track_pointers(&self, directory: Gfid) {
        let (mut tracked, dir) = (self.lock(), pointer_dir_of(directory));
        tracked.pointer_dirs.insert(dir, DirtyPointers::default());
    }

    /// Stops tracking `gfid` and discards its changes.
    pub fn untrack(&self, gfid: Gfid) {
        let mut tracked = self.lock();
        tracked.objects.remove(&gfid);
        tracked.pointer_dirs.remove(&pointer_dir_of(gfid));
        let is_tracking = !tracked.objects.is_empty();
        self.is_tracking.store(is_tracking, Ordering::SeqCst);
    }

    /// Returns whether `gfid` is tracked, that is, being migrated.
    pub fn is_tracked(&self, gfid: Gfid) -> bool {
        self.lock().objects.contains_key(&gfid)
    }

    /// Records what `change` has done to tracked objects, so that their migrations copy it again.
    pub fn record_change(&self, change: &Change) {
        if !self.is_tracking.load(Ordering::SeqCst) {
            return;
        }
        let Some(step) = &change.step else {
            return;
        };
        let mut tracked = self.lock();
        let has_room = |dirty: &&mut DirtyPointers| !dirty.is_partial();
        for_each_effect(step, |effect| {
            if let Effect::Writes(gfid, range) = effect
                && let Some(changed) = tracked.objects.get_mut(gfid)
            {
                changed.add(range);
            } else if let Effect::Name { parent, name, .. } = effect
                && let Some(dirty) = tracked.pointer_dirs.get_mut(parent).filter(has_room)
            {
                dirty.names.insert(Bytes::copy_from_slice(name));
            } else if let Effect::Changes(gfid) | Effect::Renames(gfid) = effect
                && gfid.is_pointer()
            {
                for dirty in tracked.pointer_dirs.values_mut().filter(has_room) {
                    dirty.changed.insert(*gfid);
                }
            }
        });
    }

    /// Returns the byte ranges of the migrating file `gfid` that were written since they were last
    /// taken for copying, and clears them. The result is empty if the file is not being migrated.
    pub fn take(&self, gfid: Gfid) -> DirtyRanges {
        let mut tracked = self.lock();
        let dirty = tracked.objects.get_mut(&gfid);
        dirty.map(std::mem::take).unwrap_or_default()
    }

    /// Returns and clears the recorded changes to those entries of the migrating `directory` whose
    /// objects are in other replica sets (pointers).
    pub fn take_pointers(&self, directory: Gfid) -> DirtyPointers {
        let mut tracked = self.lock();
        let dirty = tracked.pointer_dirs.get_mut(&pointer_dir_of(directory));
        dirty.map(std::mem::take).unwrap_or_default()
    }

    /// Marks the `taken` ranges of file `gfid` dirty again, because they still have to be copied.
    /// Does nothing if the file is no longer tracked.
    pub fn put_back(&self, gfid: Gfid, taken: DirtyRanges) {
        if let Some(changed) = self.lock().objects.get_mut(&gfid) {
            changed.append(taken);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Tracked> {
        self.tracked.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{SetAttrStep, WriteStep};

    const FILE: Gfid = Gfid { hi: 1, lo: 2 };

    fn changed(ranges: &[Range<u64>]) -> DirtyRanges {
        let mut changed = DirtyRanges::default();
        ranges.iter().for_each(|range| changed.add(range));
        changed
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let block = BLOCK_BYTES;
        let all = |changed: &DirtyRanges| changed.clipped_to(u64::MAX).collect::<Vec<_>>();
        let apart = changed(&[5..6, 3 * block..3 * block + 1, 10 * block..12 * block]);
        assert_eq!(
            all(&apart),
            [0..block, 3 * block..4 * block, 10 * block..12 * block]
        );
        let joined = changed(&[5..6, 3 * block..3 * block + 1, block..3 * block]);
        assert_eq!(joined, DirtyRanges([(0, 4 * block)].into()));
        let covered = changed(&[2 * block..3 * block, 5 * block..6 * block, 1..END_OF_FILE]);
        assert_eq!(covered, DirtyRanges([(0, END_OF_FILE)].into()));
        assert_eq!(apart.bytes(10 * block + 7), 2 * block + 7);
        assert_eq!(apart.bytes(0), 0);
        assert!(apart.extends_past(12 * block - 1) && !apart.extends_past(12 * block));
    }

    #[test]
    fn too_many_ranges_mark_the_whole_file_dirty() {
        let mut many = DirtyRanges::default();
        for at in 0..=RANGES_MAX as u64 {
            many.add(&(2 * at * BLOCK_BYTES..2 * at * BLOCK_BYTES + 1));
        }
        assert_eq!(many, DirtyRanges([(0, END_OF_FILE)].into()));
    }

    #[test]
    fn only_writes_to_tracked_files_are_recorded() {
        let tracker = WriteTracker::default();
        let write = |gfid| Change {
            step: Some(Step::Write(WriteStep {
                gfid: Some(gfid),
                offset: 10,
                len: 5,
                ..WriteStep::default()
            })),
            ..Change::default()
        };
        tracker.record_change(&write(FILE));
        tracker.track(FILE);
        tracker.record_change(&write(Gfid { hi: 1, lo: 3 }));
        assert_eq!(tracker.take(FILE), DirtyRanges::default());
        tracker.record_change(&write(FILE));
        assert_eq!(tracker.take(FILE).bytes(100), 100);
        let cut = SetAttrStep {
            gfid: Some(FILE),
            size: Some(BLOCK_BYTES),
            ..SetAttrStep::default()
        };
        tracker.record_change(&Change {
            step: Some(Step::Setattr(cut)),
            ..Change::default()
        });
        let after = tracker.take(FILE);
        assert_eq!(
            after.clipped_to(3 * BLOCK_BYTES).next(),
            Some(BLOCK_BYTES..3 * BLOCK_BYTES)
        );
        tracker.untrack(FILE);
        tracker.record_change(&write(FILE));
        assert_eq!(tracker.take(FILE), DirtyRanges::default());
    }
}
