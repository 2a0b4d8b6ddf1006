//! A set of block numbers, stored as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Default)]
pub struct Ranges {
    /// The end of each range, by its start. No two ranges touch.
    ends: BTreeMap<u64, u64>,
    count: u64,
}

impl Ranges {
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the parts of the set that lie in `wanted`.
    pub fn within(&self, wanted: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let before = self.ends.range(..wanted.start).next_back();
        let inside = self.ends.range(wanted.start..wanted.end.max(wanted.start));
        let all = before.into_iter().chain(inside);
        all.map(move |(start, end)| *start.max(&wanted.start)..*end.min(&wanted.end))
            .filter(|it| !it.is_empty())
    }

    /// Returns how many blocks of `wanted` are not in the set.
    pub fn missing(&self, wanted: Range<u64>) -> u64 {
        let present: u64 = self
            .within(wanted.clone())
            .map(|it| it.end - it.start)
            .sum();
        wanted.end - wanted.start - present
    }

    pub fn remove(&mut self, removed: Range<u64>) {
        for part in Vec::from_iter(self.within(removed)) {
            let (&start, &end) = self.ends.range(..=part.start).next_back().unwrap();
            self.ends.remove(&start);
            let rest = [(start, part.start), (part.end, end)];
            self.ends.extend(rest.into_iter().filter(|it| it.0 < it.1));
            self.count -= part.end - part.start;
        }
    }

    pub fn insert(&mut self, added: Range<u64>) {
        if added.is_empty() || self.missing(added.clone()) == 0 {
            return;
        }
        self.remove(added.clone());
        self.count += added.end - added.start;
        let end = self.ends.remove(&added.end).unwrap_or(added.end);
        match self.ends.range_mut(..added.start).next_back() {
            Some((_, before)) if *before == added.start => *before = end,
            _ => _ = self.ends.insert(added.start, end),
        }
    }
}
