//! The usage of each project on one brick, and a recount that runs beside changes. Pure.
//!
//! A recount visits one handle bucket at a time. A change adjusts the new sum if its object was
//! visited, and counts as the visit if the object is in the current bucket.

use std::collections::BTreeSet;

use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::{Usage, UsageTable};
use mortar_sys::{HashMap, HashSet};

use crate::brick::store::handle_bucket;

/// Maximum number of cached charges. A full cache is emptied.
const CACHED_CHARGES_MAX: usize = 14_000;

/// What one object adds to a project. `None` if it is untagged or does not exist.
pub type Charge = Option<(ProjectId, Usage)>;

#[derive(Default)]
pub struct Ledger {
    pub totals: UsageTable,
    /// The objects that are being changed or visited.
    in_flight: Vec<Gfid>,
    /// The objects in flight whose handle was removed.
    freed: Vec<Gfid>,
    /// The charges of recently changed objects. Each saves a stat before the next change.
    cached: HashMap<Gfid, (ProjectId, Usage)>,
    recount: Option<Recount>,
}

#[derive(Default)]
struct Recount {
    sum: UsageTable,
    pending: BTreeSet<u32>,
    done: BTreeSet<u32>,
    current: Option<u32>,
    /// The counted objects of the current bucket.
    visited: HashSet<Gfid>,
}

/// What a recount must do next.
#[derive(Debug)]
pub enum RecountStep {
    /// Visit every object in this bucket.
    VisitBucket(u32),
    /// Visit this object, which the listing may have missed.
    Visit(Gfid),
    /// Nothing: the sum has replaced the totals. Exact totals were wrong for these projects.
    Done(BTreeSet<ProjectId>),
}

impl Ledger {
    pub fn new(totals: UsageTable) -> Self {
        Ledger {
            totals,
            ..Ledger::default()
        }
    }

    /// Reserves `objects` for a change, or for measuring them in a recount of quota usage. Returns
    /// `false`, and reserves nothing, if one of them is already reserved.
    pub fn try_begin(&mut self, objects: &[Gfid]) -> bool {
        let is_free = !objects.iter().any(|it| self.in_flight.contains(it));
        self.in_flight.extend(objects.iter().filter(|_| is_free));
        is_free
    }

    pub fn cached_charge(&self, object: Gfid) -> Charge {
        self.cached.get(&object).copied()
    }

    pub fn record_freed(&mut self, object: Gfid) {
        self.cached.remove(&object);
        if self.in_flight.contains(&object) {
            self.freed.push(object);
        }
    }

    /// Returns whether the change in flight has freed `object`.
    pub fn was_freed(&self, object: Gfid) -> bool {
        self.freed.contains(&object)
    }

    /// Ends the reservation of `object` that `try_begin` made. `before` and `after` are the
    /// object's quota project and usage before and after the change; the totals and any running
    /// recount are adjusted by the difference. A recount that has only measured the object passes
    /// equal values.
    pub fn end(&mut self, object: Gfid, before: Charge, after: Charge) {
        self.in_flight.retain(|it| *it != object);
        self.freed.retain(|it| *it != object);
        if self.cached.len() >= CACHED_CHARGES_MAX {
            self.cached.clear();
        }
        match after {
            Some(charge) => self.cached.insert(object, charge),
            None => self.cached.remove(&object),
        };
        replace(&mut self.totals, before, after);
        let (Some(recount), bucket) = (&mut self.recount, handle_bucket(object)) else {
            return;
        };
        if recount.current == Some(bucket) {
            let was_visited = !recount.visited.insert(object);
            replace(&mut recount.sum, before.filter(|_| was_visited), after);
        } else if recount.done.contains(&bucket) {
            replace(&mut recount.sum, before, after);
        } else {
            recount.pending.insert(bucket);
        }
    }

    /// Marks the quota usage as inexact, after a change with an unknown effect. Cancels any running
    /// recount.
    pub fn invalidate(&mut self) {
        (self.totals.is_counting, self.recount) = (true, None);
    }

    /// Begins a recount of the quota usage. The caller must list the subdirectories of the gfid
    /// index `.mortar/handle` only after this call.
    pub fn begin_recount(&mut self) {
        self.cached.clear();
        self.recount = Some(Recount::default());
    }

    pub fn add_buckets(&mut self, buckets: &[u32]) {
        self.recount
            .iter_mut()
            .for_each(|it| it.pending.extend(buckets));
    }

    /// Advances the recount of quota usage, and returns what the caller must do next. Returns
    /// `None` if no recount is running, as after one was invalidated.
    pub fn advance_recount(&mut self) -> Option<RecountStep> {
        let recount = self.recount.as_mut()?;
        let is_missed = |it: &&Gfid| {
            recount.current == Some(handle_bucket(**it)) && !recount.visited.contains(it)
        };
        if let Some(missed) = self.in_flight.iter().find(is_missed) {
            return Some(RecountStep::Visit(*missed));
        }
        recount.done.extend(recount.current);
        (recount.current, recount.visited) = (recount.pending.pop_first(), HashSet::default());
        if let Some(bucket) = recount.current {
            return Some(RecountStep::VisitBucket(bucket));
        }
        let old = std::mem::replace(&mut self.totals, self.recount.take()?.sum);
        let projects = old
            .projects
            .keys()
            .chain(self.totals.projects.keys())
            .map(|it| ProjectId(*it));
        Some(RecountStep::Done(
            projects
                .filter(|it| !old.is_counting && old.of(*it) != self.totals.of(*it))
                .collect(),
        ))
    }
}

fn replace(table: &mut UsageTable, before: Charge, after: Charge) {
    if before != after {
        before
            .into_iter()
            .for_each(|(project, usage)| table.subtract(project, usage));
        after
            .into_iter()
            .for_each(|(project, usage)| table.add(project, usage));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::brick::store::CLOCK_BITS_IN_BUCKET;

    struct Simulation {
        random: StdRng,
        ledger: Ledger,
        disk: BTreeMap<Gfid, Charge>,
        /// The changes that have reached the disk, but not the ledger.
        unfinished: BTreeMap<Gfid, Charge>,
    }

    impl Simulation {
        fn interleave_changes(&mut self) {
            while self.random.random_ratio(3, 4) {
                let number = self.random.random_range(0..18u64);
                let object = Gfid::new(
                    Gfid::ROOT.slot(),
                    (number / 3) << CLOCK_BITS_IN_BUCKET,
                    number << 8,
                );
                if self.ledger.try_begin(&[object]) {
                    let usage = Usage::of_file(self.random.random_range(0..50_000));
                    let new = self
                        .random
                        .random_bool(0.6)
                        .then(|| (ProjectId(self.random.random_range(1..3)), usage));
                    self.unfinished
                        .insert(object, self.disk.insert(object, new).flatten());
                } else {
                    self.finish(object);
                }
            }
        }

        fn finish(&mut self, object: Gfid) {
            if let Some(before) = self.unfinished.remove(&object) {
                self.ledger.end(object, before, self.disk[&object]);
            }
        }

        fn recount(&mut self) -> BTreeSet<ProjectId> {
            self.ledger.begin_recount();
            let buckets = Vec::from_iter(self.disk.keys().copied().map(handle_bucket));
            self.interleave_changes();
            self.ledger.add_buckets(&buckets);
            loop {
                let listed = match self.ledger.advance_recount().unwrap() {
                    RecountStep::Done(wrong) => return wrong,
                    RecountStep::Visit(object) => vec![object],
                    RecountStep::VisitBucket(bucket) => {
                        self.interleave_changes();
                        self.disk
                            .iter()
                            .filter(|it| it.1.is_some() && handle_bucket(*it.0) == bucket)
                            .map(|it| *it.0)
                            .collect()
                    }
                };
                for object in listed {
                    self.finish(object);
                    self.ledger
                        .end(object, self.disk[&object], self.disk[&object]);
                    self.interleave_changes();
                }
            }
        }
    }

    #[test]
    fn recount_is_exact_beside_changes() {
        for seed in 0..1_000 {
            let mut it = Simulation {
                random: StdRng::seed_from_u64(seed),
                ledger: Ledger::default(),
                disk: BTreeMap::new(),
                unfinished: BTreeMap::new(),
            };
            (0..seed % 12).for_each(|_| it.interleave_changes());
            it.ledger.totals.add(ProjectId(1), Usage::DIRECTORY);
            assert_eq!(it.recount(), [ProjectId(1)].into(), "seed {seed}");
            let mut expected = UsageTable::default();
            for (object, charge) in it.disk.clone() {
                it.finish(object);
                replace(&mut expected, None, charge);
            }
            assert_eq!(it.ledger.totals, expected, "seed {seed}");
        }
    }
}
