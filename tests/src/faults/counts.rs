//! Named counters, which show what a run has exercised.

use std::collections::BTreeMap;
use std::fmt;

/// Named counters of the operations and events in one or more histories.
#[derive(Clone, Default, Debug)]
pub struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    /// Returns the value of the counter `what`, or 0 if it was never incremented.
    pub fn of(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }

    /// Adds every counter of `other` to the counter of the same name.
    pub fn add_all(&mut self, other: &Counts) {
        other
            .0
            .iter()
            .for_each(|(what, count)| self.add(what, *count));
    }

    pub(super) fn add(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self
            .0
            .iter()
            .map(|(what, count)| format!("{what}: {count}"));
        f.write_str(&counts.collect::<Vec<_>>().join("; "))
    }
}
