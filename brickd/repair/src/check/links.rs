//! Verifies link counts against directory entries for millions of objects in bounded memory.
//!
//! Entries and link counts are summed in hash cells by gfid. Only the objects in cells whose two
//! sums differ are then counted individually.

use std::collections::{BTreeMap, HashSet};

use mortar_common::Gfid;
use mortar_proto::control::CheckPage;
use xxhash_rust::xxh3::xxh3_64;

const CELLS: usize = 1 << 16;
/// Maximum number of objects counted individually in one pass. The rest are found once these are
/// resolved.
const COUNTED_MAX: usize = 100_000;

/// Per-cell balance of directory entries against link counts, for one brick.
#[derive(Debug)]
pub struct LinkSums {
    /// Weighted sum of the entries found, minus that of the expected links.
    cells: Vec<u64>,
}

impl Default for LinkSums {
    fn default() -> Self {
        LinkSums {
            cells: vec![0; CELLS],
        }
    }
}

impl LinkSums {
    /// Feeds one page of `volume check` results into the first pass of the link count check. To
    /// bound memory, that pass keeps only one sum per hash bucket of gfids. Directory entries add
    /// and link counts subtract, so a consistent bucket ends at zero.
    pub fn add(&mut self, page: &CheckPage) {
        for gfid in names_of(page) {
            let (cell, weight) = cell_of(gfid);
            self.cells[cell] = self.cells[cell].wrapping_add(weight);
        }
        for object in &page.objects {
            let (cell, weight) = cell_of(object.gfid.unwrap_or_default());
            let links = weight.wrapping_mul(u64::from(object.links));
            self.cells[cell] = self.cells[cell].wrapping_sub(links);
        }
    }

    /// Prepares the second pass of the link count check, which identifies the objects whose count
    /// is wrong. The first pass only compared totals of directory entries and link counts per hash
    /// bucket. The returned counter tracks each object in the buckets that disagreed; `None` means
    /// that all agreed.
    pub fn suspects(&self) -> Option<LinkCounts> {
        let differ = |(_, sum): &(usize, &u64)| **sum != 0;
        let cells: HashSet<usize> = self
            .cells
            .iter()
            .enumerate()
            .filter(differ)
            .map(|it| it.0)
            .collect();
        (!cells.is_empty()).then(|| LinkCounts {
            only: Filter::Cells(cells),
            counts: BTreeMap::new(),
        })
    }
}

/// Exact per-object counts of directory entries and links, for a set of suspect objects.
#[derive(Debug)]
pub struct LinkCounts {
    only: Filter,
    counts: BTreeMap<Gfid, Count>,
}

#[derive(Debug)]
enum Filter {
    Cells(HashSet<usize>),
    Objects(HashSet<Gfid>),
}

/// The entry count and link count of one object.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Count {
    names: u64,
    /// `None` if the brick has no such object.
    links: Option<u32>,
    /// The attribute counter, which shows whether the object changed between two passes.
    changed_by: u64,
}

impl Count {
    fn is_consistent(&self) -> bool {
        self.names == u64::from(self.links.unwrap_or(0))
    }
}

impl LinkCounts {
    /// Feeds one page of `volume check` results into the recheck of objects whose link count an
    /// earlier pass found suspect. Records each such object's link count and counts its directory
    /// entries. Tracks at most 100,000 objects and ignores further ones.
    pub fn add(&mut self, page: &CheckPage) {
        for gfid in names_of(page) {
            if let Some(count) = self.count(gfid) {
                count.names += 1;
            }
        }
        for object in &page.objects {
            let changed_by = object
                .object
                .as_ref()
                .map_or(0, |object| object.attr_counter);
            if let Some(count) = self.count(object.gfid.unwrap_or_default()) {
                (count.links, count.changed_by) = (Some(object.links), changed_by);
            }
        }
    }

    /// Prepares a recheck of the objects whose link count seemed wrong in this pass, to rule out
    /// concurrent changes. Returns an empty counter limited to those objects, or `None` if there
    /// are none.
    pub fn next_pass(&self) -> Option<LinkCounts> {
        let wrong: HashSet<Gfid> = self.mismatches().map(|(gfid, _)| gfid).collect();
        (!wrong.is_empty()).then(|| LinkCounts {
            only: Filter::Objects(wrong),
            counts: BTreeMap::new(),
        })
    }

    /// Returns the gfid and a message for each object whose link count differs from its number of
    /// directory entries. Reports an object only if both counts and its attribute version are the
    /// same as in the previous pass, `before`.
    pub fn confirmed(&self, before: &LinkCounts) -> Vec<(Gfid, String)> {
        let same = self
            .mismatches()
            .filter(|(gfid, count)| before.counts.get(gfid) == Some(count));
        let words = |count: &Count| match (count.links, count.names) {
            (None, names) => {
                format!("wrong link count: {names} directory entries refer to a missing object")
            }
            (Some(links), names) => {
                format!(
                    "wrong link count: {links} links, but {names} directory entries in the volume"
                )
            }
        };
        same.map(|(gfid, count)| (gfid, words(count))).collect()
    }

    fn mismatches(&self) -> impl Iterator<Item = (Gfid, &Count)> {
        let counts = self
            .counts
            .iter()
            .filter(|(_, count)| !count.is_consistent());
        counts.map(|(gfid, count)| (*gfid, count))
    }

    fn count(&mut self, gfid: Gfid) -> Option<&mut Count> {
        let wanted = match &self.only {
            Filter::Cells(cells) => cells.contains(&cell_of(gfid).0),
            Filter::Objects(objects) => objects.contains(&gfid),
        };
        let has_capacity = self.counts.len() < COUNTED_MAX || self.counts.contains_key(&gfid);
        (wanted && has_capacity).then(|| self.counts.entry(gfid).or_default())
    }
}

fn names_of(page: &CheckPage) -> impl Iterator<Item = Gfid> + '_ {
    page.names.chunks_exact(16).filter_map(Gfid::from_slice)
}

/// Assigns an object to a hash bucket for the link count check, which balances directory entries
/// against link counts per bucket. Returns (bucket index, weight of each link). The pseudo-random
/// weight keeps errors of different objects from cancelling out.
fn cell_of(gfid: Gfid) -> (usize, u64) {
    let hash = xxh3_64(&gfid.to_bytes());
    (hash as usize % CELLS, hash | 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::control::CheckedObject;
    use mortar_proto::data::Object;

    const FILES: u64 = 100_000;

    fn gfid(lo: u64) -> Gfid {
        Gfid { hi: 3, lo }
    }

    fn object(lo: u64, links: u32, changed_by: u64) -> CheckedObject {
        let object = Object {
            attr_counter: changed_by,
            ..Object::default()
        };
        CheckedObject {
            gfid: Some(gfid(lo)),
            object: Some(object),
            links,
            ..CheckedObject::default()
        }
    }

    /// Builds a page of many files with one link each, except for `others`, given as (file, links,
    /// entries).
    fn page(changed_by: u64, others: &[(u64, u32, usize)]) -> CheckPage {
        let mut page = CheckPage::default();
        for lo in 0..FILES {
            let other = others.iter().find(|other| other.0 == lo);
            let (links, names) = other.map_or((1, 1), |other| (other.1, other.2));
            page.objects.push(object(lo, links, changed_by));
            for _ in 0..names {
                page.names.extend(gfid(lo).to_bytes());
            }
        }
        page
    }

    fn confirmed(pages: [&CheckPage; 3]) -> Vec<(Gfid, String)> {
        let mut sums = LinkSums::default();
        sums.add(pages[0]);
        let Some(mut first) = sums.suspects() else {
            return Vec::new();
        };
        first.add(pages[1]);
        assert!(
            first.counts.len() < 100,
            "too many objects are counted individually"
        );
        let Some(mut second) = first.next_pass() else {
            return Vec::new();
        };
        second.add(pages[2]);
        second.confirmed(&first)
    }

    #[test]
    fn only_wrong_link_counts_are_reported() {
        let right = page(1, &[(5, 3, 3), (6, 0, 0)]);
        assert_eq!(confirmed([&right; 3]), []);
        let wrong = page(1, &[(5, 3, 2), (6, 0, 1), (9, 1, 0)]);
        let found = confirmed([&wrong; 3]);
        let gfids: Vec<u64> = found.iter().map(|(gfid, _)| gfid.lo).collect();
        assert_eq!(gfids, [5, 6, 9]);
        assert!(
            found[0].1.contains("3 links, but 2 directory entries"),
            "{found:?}"
        );
        let mut no_object = page(1, &[]);
        no_object.names.extend(gfid(FILES).to_bytes());
        let found = confirmed([&no_object; 3]);
        assert!(
            found[0]
                .1
                .contains("1 directory entries refer to a missing object"),
            "{found:?}"
        );
    }

    #[test]
    fn object_that_changes_between_passes_is_not_reported() {
        let (wrong, right) = (page(1, &[(5, 3, 2)]), page(2, &[(5, 3, 3)]));
        assert_eq!(confirmed([&wrong, &right, &right]), []);
        assert_eq!(confirmed([&wrong, &wrong, &right]), []);
        let wrong_again = page(2, &[(5, 3, 2)]);
        assert_eq!(confirmed([&wrong, &wrong, &wrong_again]), []);
    }
}
