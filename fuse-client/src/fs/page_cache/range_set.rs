//! A bounded set of byte ranges.

use std::ops::Range;

/// Maximum number of ranges in a set. Beyond it, the lowest range is discarded.
const RANGES_MAX: usize = 64;

/// A set of sorted, non-overlapping byte ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeSet(pub Vec<Range<u64>>);

impl RangeSet {
    /// Creates a set that contains only `range`.
    pub fn from_range(range: Range<u64>) -> Self {
        RangeSet(std::iter::once(range).collect())
    }

    /// Adds `range` to the set, trimming any ranges that it overlaps; ranges are not merged.
    /// Ignores an empty range. Discards the lowest range if the set then has more than 64.
    pub fn add(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.remove(range.clone());
        let at = self.0.partition_point(|one| one.start < range.start);
        self.0.insert(at, range);
        if self.0.len() > RANGES_MAX {
            self.0.remove(0);
        }
    }

    /// Subtracts a byte range from the set, splitting ranges as needed.
    pub fn remove(&mut self, removed: Range<u64>) {
        if removed.is_empty() || self.0.iter().all(|one| !overlap(one, &removed)) {
            return;
        }
        let left = |one: &Range<u64>| {
            let before = one.start..one.end.min(removed.start);
            let after = one.start.max(removed.end)..one.end;
            [before, after]
                .into_iter()
                .filter(|piece| !piece.is_empty())
        };
        self.0 = self.0.iter().flat_map(left).collect();
    }
}

/// Returns whether two byte ranges overlap.
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}
