//! Tracks the byte ranges that applications write in files that are being migrated.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mortar_common::Gfid;
use mortar_proto::data::Change;

use crate::steps::{Effect, TO_THE_END, facts};

/// Granularity of the tracking.
const BLOCK_BYTES: u64 = 64 << 10;
/// Maximum number of ranges per file. Beyond it, the whole file counts as dirty.
const RANGES_MAX: usize = 1 << 16;

/// Sorted, disjoint dirty byte ranges of one file, as a map from start to end.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changed(BTreeMap<u64, u64>);

/// The files that are being migrated, each with the ranges written since they were last taken.
#[derive(Default)]
pub struct Watched {
    /// Whether any file is tracked. Lets the write path skip the lock.
    is_watching: AtomicBool,
    files: Mutex<HashMap<Gfid, Changed>>,
}

impl Changed {
    /// Merges the ranges of `others` into this set of ranges.
    pub fn append(&mut self, others: Changed) {
        for (start, end) in others.0 {
            self.add(&(start..end));
        }
    }

    /// Adds `range`, rounded out to whole blocks, and merges it with ranges that it overlaps or
    /// touches.
    fn add(&mut self, range: &Range<u64>) {
        let mut start = range.start - range.start % BLOCK_BYTES;
        let end = range.end.div_ceil(BLOCK_BYTES);
        let mut end = end.checked_mul(BLOCK_BYTES).unwrap_or(TO_THE_END);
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
            self.0 = [(0, TO_THE_END)].into();
        }
    }

    /// Returns the dirty ranges, clipped to a file of `size` bytes.
    pub fn in_file(&self, size: u64) -> impl Iterator<Item = Range<u64>> {
        let within = self.0.iter().take_while(move |(start, _)| **start < size);
        within.map(move |(start, end)| *start..(*end).min(size))
    }

    /// Returns whether a dirty range extends past `size`, in which case the file may have been
    /// truncated.
    pub fn reaches_behind(&self, size: u64) -> bool {
        let last = self.0.values().next_back();
        last.is_some_and(|end| *end > size)
    }

    /// Returns the number of dirty bytes within the first `size` bytes of the file.
    pub fn bytes(&self, size: u64) -> u64 {
        self.in_file(size)
            .map(|range| range.end - range.start)
            .sum()
    }
}

impl Watched {
    /// Starts tracking writes to file `gfid`.
    pub fn begin(&self, gfid: Gfid) {
        self.lock().insert(gfid, Changed::default());
        self.is_watching.store(true, Ordering::SeqCst);
    }

    /// Stops tracking file `gfid` and discards its dirty ranges.
    pub fn end(&self, gfid: Gfid) {
        let mut files = self.lock();
        files.remove(&gfid);
        self.is_watching.store(!files.is_empty(), Ordering::SeqCst);
    }

    /// Returns whether file `gfid` is tracked, that is, being migrated.
    pub fn is_of(&self, gfid: Gfid) -> bool {
        self.lock().contains_key(&gfid)
    }

    /// Records the ranges that an applied `change` has written in tracked files.
    pub fn applied(&self, change: &Change) {
        if !self.is_watching.load(Ordering::SeqCst) {
            return;
        }
        let Some(step) = &change.step else {
            return;
        };
        let mut files = self.lock();
        for effect in facts(step).effects() {
            if let Effect::Writes(gfid, range) = effect
                && let Some(changed) = files.get_mut(gfid)
            {
                changed.add(range);
            }
        }
    }

    /// Returns and clears the dirty ranges of file `gfid`.
    pub fn take(&self, gfid: Gfid) -> Changed {
        self.lock()
            .get_mut(&gfid)
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Marks the `taken` ranges of file `gfid` dirty again, because they still have to be copied.
    pub fn put_back(&self, gfid: Gfid, taken: Changed) {
        if let Some(changed) = self.lock().get_mut(&gfid) {
            changed.append(taken);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Gfid, Changed>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{SetAttrStep, WriteStep};

    const FILE: Gfid = Gfid { hi: 1, lo: 2 };

    fn changed(ranges: &[Range<u64>]) -> Changed {
        let mut changed = Changed::default();
        ranges.iter().for_each(|range| changed.add(range));
        changed
    }

    #[test]
    fn ranges_that_touch_are_one() {
        let block = BLOCK_BYTES;
        let all = |changed: &Changed| changed.in_file(u64::MAX).collect::<Vec<_>>();
        let apart = changed(&[5..6, 3 * block..3 * block + 1, 10 * block..12 * block]);
        assert_eq!(
            all(&apart),
            [0..block, 3 * block..4 * block, 10 * block..12 * block]
        );
        let joined = changed(&[5..6, 3 * block..3 * block + 1, block..3 * block]);
        assert_eq!(joined, Changed([(0, 4 * block)].into()));
        let covered = changed(&[2 * block..3 * block, 5 * block..6 * block, 1..TO_THE_END]);
        assert_eq!(covered, Changed([(0, TO_THE_END)].into()));
        assert_eq!(apart.bytes(10 * block + 7), 2 * block + 7);
        assert_eq!(apart.bytes(0), 0);
        assert!(apart.reaches_behind(12 * block - 1) && !apart.reaches_behind(12 * block));
    }

    #[test]
    fn too_many_ranges_are_the_whole_file() {
        let mut many = Changed::default();
        for at in 0..=RANGES_MAX as u64 {
            many.add(&(2 * at * BLOCK_BYTES..2 * at * BLOCK_BYTES + 1));
        }
        assert_eq!(many, Changed([(0, TO_THE_END)].into()));
    }

    #[test]
    fn only_changes_of_watched_files_are_noted() {
        let watched = Watched::default();
        let write = |gfid| Change {
            step: Some(Step::Write(WriteStep {
                gfid: Some(gfid),
                offset: 10,
                len: 5,
                ..WriteStep::default()
            })),
            ..Change::default()
        };
        watched.applied(&write(FILE));
        watched.begin(FILE);
        watched.applied(&write(Gfid { hi: 1, lo: 3 }));
        assert_eq!(watched.take(FILE), Changed::default());
        watched.applied(&write(FILE));
        assert_eq!(watched.take(FILE).bytes(100), 100);
        let cut = SetAttrStep {
            gfid: Some(FILE),
            size: Some(BLOCK_BYTES),
            ..SetAttrStep::default()
        };
        watched.applied(&Change {
            step: Some(Step::Setattr(cut)),
            ..Change::default()
        });
        let after = watched.take(FILE);
        assert_eq!(
            after.in_file(3 * BLOCK_BYTES).next(),
            Some(BLOCK_BYTES..3 * BLOCK_BYTES)
        );
        watched.end(FILE);
        watched.applied(&write(FILE));
        assert_eq!(watched.take(FILE), Changed::default());
    }
}
