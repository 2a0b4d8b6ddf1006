//! A bounded, sorted set of disjoint byte ranges of one file, each with a value.

use std::ops::Range;

/// Maximum number of ranges per file. Beyond it the two closest neighbours with compatible values
/// are merged, or, if there are none, the two closest of any value.
pub const RANGES_PER_FILE_MAX: usize = 256;

/// The value attached to a byte range.
pub trait RangeValue: Copy + PartialEq {
    /// Combines the values of two byte ranges that are being merged into one. The result must be
    /// conservative: it must imply everything that either value does.
    fn joined(self, other: Self) -> Self;
    /// Returns whether two adjacent byte ranges with the values `self` and `other` should be merged
    /// as soon as they touch.
    fn joins_neighbour(self, other: Self) -> bool;
}

/// The byte ranges of one file, each with a value of type `V`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ranges<V> {
    spans: Vec<(Range<u64>, V)>,
}

impl<V> Default for Ranges<V> {
    fn default() -> Self {
        Ranges { spans: Vec::new() }
    }
}

impl<V: RangeValue> Ranges<V> {
    /// Assigns `value` to `range`, overwriting any overlapping parts of existing ranges. Merges the
    /// range with adjacent ones that have a compatible value. Above [`RANGES_PER_FILE_MAX`] ranges,
    /// also merges two close ones, including the gap between them.
    pub fn set(&mut self, range: Range<u64>, value: V) {
        if range.is_empty() {
            return;
        }
        self.cut(&range);
        let mut at = self
            .spans
            .partition_point(|(span, _)| span.start < range.start);
        self.spans.insert(at, (range, value));
        if at > 0 && self.can_join(at - 1) {
            self.join(at - 1);
            at -= 1;
        }
        if at + 1 < self.spans.len() && self.can_join(at) {
            self.join(at);
        }
        if self.spans.len() > RANGES_PER_FILE_MAX {
            self.join_closest();
        }
    }

    /// Removes `range` from the set, trimming or splitting the ranges that overlap it.
    pub fn cut(&mut self, range: &Range<u64>) {
        let first = self
            .spans
            .partition_point(|(span, _)| span.end <= range.start);
        let last = self
            .spans
            .partition_point(|(span, _)| span.start < range.end);
        if first >= last {
            return;
        }
        let mut rest = Vec::with_capacity(2);
        let (head, head_value) = &self.spans[first];
        if head.start < range.start {
            rest.push((head.start..range.start, *head_value));
        }
        let (tail, tail_value) = &self.spans[last - 1];
        if tail.end > range.end {
            rest.push((range.end..tail.end, *tail_value));
        }
        self.spans.splice(first..last, rest);
    }

    /// Iterates over all ranges and their values in offset order.
    pub fn iter(&self) -> impl Iterator<Item = (&Range<u64>, V)> {
        self.spans.iter().map(|(span, value)| (span, *value))
    }

    /// Iterates over the ranges that overlap `range`, in offset order and without clipping them.
    pub fn overlapping(&self, range: &Range<u64>) -> impl Iterator<Item = (&Range<u64>, V)> {
        let first = self
            .spans
            .partition_point(|(span, _)| span.end <= range.start);
        let last = self
            .spans
            .partition_point(|(span, _)| span.start < range.end)
            .max(first);
        self.spans[first..last]
            .iter()
            .map(|(span, value)| (span, *value))
    }

    /// Returns whether every byte of `range` lies in some stored range.
    pub fn covers(&self, range: &Range<u64>) -> bool {
        let mut reached = range.start;
        for (span, _) in self.overlapping(range) {
            if span.start > reached {
                return false;
            }
            reached = span.end;
        }
        reached >= range.end
    }

    /// Keeps only the ranges whose value satisfies `keep`.
    pub fn retain(&mut self, mut keep: impl FnMut(V) -> bool) {
        self.spans.retain(|(_, value)| keep(*value));
    }

    /// Calls `each` on the value of every range to modify it in place.
    pub fn each_mut(&mut self, mut each: impl FnMut(&mut V)) {
        self.spans.iter_mut().for_each(|(_, value)| each(value));
    }

    /// Merges all ranges, and the gaps between them, into a single range. Their values are combined
    /// with [`RangeValue::joined`].
    pub fn flatten(&mut self) {
        while self.spans.len() > 1 {
            self.join(self.spans.len() - 2);
        }
    }

    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns whether there are no ranges.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    fn can_join(&self, at: usize) -> bool {
        let ((left, value), (right, other)) = (&self.spans[at], &self.spans[at + 1]);
        left.end == right.start && value.joins_neighbour(*other)
    }

    fn join(&mut self, at: usize) {
        let (right, other) = self.spans.remove(at + 1);
        let (left, value) = &mut self.spans[at];
        left.end = right.end;
        *value = value.joined(other);
    }

    fn join_closest(&mut self) {
        let cost = |at: &usize| {
            let ((left, value), (right, other)) = (&self.spans[*at], &self.spans[at + 1]);
            (!value.joins_neighbour(*other), right.start - left.end)
        };
        if let Some(at) = (0..self.spans.len().saturating_sub(1)).min_by_key(cost) {
            self.join(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RangeValue for u8 {
        fn joined(self, other: Self) -> Self {
            self.max(other)
        }
        fn joins_neighbour(self, other: Self) -> bool {
            self == other
        }
    }

    #[test]
    fn set_and_cut_match_a_per_byte_model() {
        let mut random = 7u64;
        let mut next = |below: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (random >> 33) % below
        };
        let (mut ranges, mut bytes) = (Ranges::default(), [0u8; 200]);
        for _ in 0..20_000 {
            let start = next(200);
            let end = (start + next(30)).min(200);
            let value = next(4) as u8;
            if value == 0 {
                ranges.cut(&(start..end));
            } else {
                ranges.set(start..end, value);
            }
            bytes[start as usize..end as usize].fill(value);
            let mut seen = [0u8; 200];
            let mut last_end = 0;
            for (span, value) in ranges.iter() {
                assert!(!span.is_empty() && span.start >= last_end);
                last_end = span.end;
                seen[span.start as usize..span.end as usize].fill(value);
            }
            assert_eq!(seen, bytes);
            let all = bytes[start as usize..end as usize]
                .iter()
                .all(|byte| *byte != 0);
            assert_eq!(ranges.covers(&(start..end)), all);
        }
    }

    #[test]
    fn merging_at_the_range_limit_keeps_all_bytes_covered() {
        let mut ranges = Ranges::default();
        for at in 0..10_000u64 {
            ranges.set(at * 10 * at..at * 10 * at + 3, 1u8);
            assert!(ranges.len() <= RANGES_PER_FILE_MAX);
        }
        for at in 0..10_000u64 {
            assert!(ranges.covers(&(at * 10 * at..at * 10 * at + 3)));
        }
    }
}
