//! Matches pointers (directory entries whose object is in another replica set) against their target
//! objects, for millions of pointers in bounded memory.
//!
//! One set stores the pointer; the other stores the object under a name in [`Gfid::REMOTE`]. Both
//! ends are summed in hash buckets (cells), and only the contents of cells that do not balance are
//! matched individually.

use std::collections::{BTreeMap, HashSet};

use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::control::{CheckPage, CheckedPointer};
use mortar_proto::data::HealObjectStep;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::brick::{Brick, BrickError, HealSource, Store};

const CELLS: usize = 1 << 16;
/// Maximum number of pointers matched individually. The rest are found once these are repaired.
const UNMATCHED_MAX: usize = 100_000;

/// The key that a pointer and its remote target have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PointerKey {
    /// The gfid of the target object.
    pub object: Gfid,
    /// The replica set that stores the target object.
    pub home: SetIndex,
    /// The target's entry name in the [`Gfid::REMOTE`] directory of the replica set that stores it.
    pub away: Vec<u8>,
}

impl PointerKey {
    /// Builds the key by which `volume check` pairs a directory entry (`reported`) with its object
    /// in another replica set. If the entry does not name that set, the volume's `layout`
    /// determines it.
    pub fn of_pointer(reported: &CheckedPointer, layout: &Layout) -> Self {
        let object = reported.object.unwrap_or_default();
        PointerKey {
            object,
            home: SetIndex::from_home(reported.home).unwrap_or_else(|| layout.home_of(object)),
            away: reported.away.clone(),
        }
    }

    fn of_object(reported: &CheckedPointer, set: SetIndex) -> Self {
        PointerKey {
            object: reported.object.unwrap_or_default(),
            home: set,
            away: reported.away.clone(),
        }
    }

    fn cell(&self) -> (usize, u64) {
        let seed = xxh3_64(&self.object.to_bytes()) ^ u64::from(self.home.0);
        let hash = xxh3_64_with_seed(&self.away, seed);
        (hash as usize % CELLS, hash | 1)
    }
}

/// Per-cell balance of a replica set's pointers against the objects that it stores for other sets.
#[derive(Clone, Debug)]
pub struct PointerSums {
    cells: Vec<u64>,
    /// Whether every page came from a brick that reports pointers.
    all_report_pointers: bool,
}

impl Default for PointerSums {
    fn default() -> Self {
        PointerSums {
            cells: vec![0; CELLS],
            all_report_pointers: true,
        }
    }
}

impl PointerSums {
    /// Feeds one page of results from replica set `set` into the check that every cross-set
    /// directory entry has its object, and vice versa. To bound memory, only one sum per hash
    /// bucket is kept. Entries add and objects subtract, so intact pairs cancel out once all sets
    /// are merged.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex, layout: &Layout) {
        self.all_report_pointers &= page.tells_pointers;
        for reported in &page.pointers {
            let (cell, weight) = PointerKey::of_pointer(reported, layout).cell();
            self.cells[cell] = self.cells[cell].wrapping_add(weight);
        }
        for reported in &page.away {
            let (cell, weight) = PointerKey::of_object(reported, set).cell();
            self.cells[cell] = self.cells[cell].wrapping_sub(weight);
        }
    }

    /// Merges another replica set's totals (`other`) into the check for dangling cross-set
    /// directory entries. An entry in one set cancels out its object in another, so only broken
    /// pairs remain after all sets are merged.
    pub fn join(&mut self, other: &PointerSums) {
        self.all_report_pointers &= other.all_report_pointers;
        for (cell, other) in self.cells.iter_mut().zip(&other.cells) {
            *cell = cell.wrapping_add(*other);
        }
    }

    /// Prepares the second pass of the check for cross-set directory entries that lack their
    /// object, or vice versa. The first pass only compared totals per hash bucket; the returned
    /// matcher examines each item in the buckets that disagreed. Call this after merging the totals
    /// of all replica sets.
    ///
    /// Returns `None` if all totals agree, or if a brick of an older release does not report such
    /// entries.
    pub fn suspects(&self) -> Option<PointerMatcher> {
        let cells = self.cells.iter().enumerate();
        let cells: HashSet<usize> = cells.filter(|it| *it.1 != 0).map(|it| it.0).collect();
        (self.all_report_pointers && !cells.is_empty()).then(|| PointerMatcher {
            only: Filter::Cells(cells),
            ends: BTreeMap::new(),
        })
    }
}

/// Records which ends of a pointer were found.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Ends {
    /// The replica set that stores the pointer, and the pointer's own gfid.
    pointer: Option<(SetIndex, Gfid)>,
    object: bool,
}

#[derive(Debug)]
enum Filter {
    Cells(HashSet<usize>),
    Names(HashSet<PointerKey>),
}

/// Matches suspect pointers with their target objects individually.
#[derive(Debug)]
pub struct PointerMatcher {
    only: Filter,
    ends: BTreeMap<PointerKey, Ends>,
}

impl PointerMatcher {
    /// Pairs cross-set directory entries with their objects, to find those that lack a counterpart.
    /// `page` is a batch of `volume check` results from replica set `set`. Tracks only the pairs
    /// that the previous pass found suspect, and at most 100,000.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex, layout: &Layout) {
        for reported in &page.pointers {
            if let Some(ends) = self.ends(PointerKey::of_pointer(reported, layout)) {
                ends.pointer = Some((set, reported.pointer.unwrap_or_default()));
            }
        }
        for reported in &page.away {
            if let Some(ends) = self.ends(PointerKey::of_object(reported, set)) {
                ends.object = true;
            }
        }
    }

    fn ends(&mut self, name: PointerKey) -> Option<&mut Ends> {
        let wanted = match &self.only {
            Filter::Cells(cells) => cells.contains(&name.cell().0),
            Filter::Names(names) => names.contains(&name),
        };
        let has_capacity = self.ends.len() < UNMATCHED_MAX || self.ends.contains_key(&name);
        (wanted && has_capacity).then(|| self.ends.entry(name).or_default())
    }

    /// Returns a new matcher that rechecks only this pass's unmatched items: cross-set directory
    /// entries without an object, and objects without an entry. The recheck rules out mismatches
    /// caused by operations in flight. Returns `None` if everything matched.
    pub fn next_pass(&self) -> Option<PointerMatcher> {
        let names = self
            .dangling_pointers()
            .map(|(name, ..)| name)
            .chain(self.unreferenced_objects());
        let names: HashSet<PointerKey> = names.cloned().collect();
        (!names.is_empty()).then(|| PointerMatcher {
            only: Filter::Names(names),
            ends: BTreeMap::new(),
        })
    }

    /// Returns the keys of the objects whose directory entry was not found. Each object exists in
    /// the replica set that its key names; the entry should be in another set.
    pub fn unreferenced_objects(&self) -> impl Iterator<Item = &PointerKey> {
        let alone = self.ends.iter().filter(|(_, ends)| ends.pointer.is_none());
        alone.map(|(name, _)| name)
    }

    /// Returns the dangling pointers: directory entries that exist in one replica set, but whose
    /// object was not found in the set that they point to. Each item is (key, replica set of the
    /// entry, gfid of the entry).
    pub fn dangling_pointers(&self) -> impl Iterator<Item = (&PointerKey, SetIndex, Gfid)> {
        let alone = self.ends.iter().filter(|(_, ends)| !ends.object);
        alone.filter_map(|(name, ends)| ends.pointer.map(|(set, id)| (name, set, id)))
    }
}

/// Describes a pointer (a directory entry whose object is in another replica set), so that `volume
/// check` can verify that the object exists. The pointer is stored as the symlink `gfid`, and
/// `step` holds its metadata. Returns `None` if `gfid` is not a valid pointer.
pub(super) fn pointer_record(gfid: Gfid, step: &HealObjectStep) -> Option<CheckedPointer> {
    if !gfid.is_pointer() || step.target.is_empty() {
        return None;
    }
    // Rename intents are symlinks too.
    let pointer = Pointer::from_text(&step.target)?;
    let home = |it: &&mortar_proto::data::Xattr| it.name == pointer::HOME_XATTR;
    let pointer = match step.xattrs.iter().find(home) {
        Some(home) => pointer.with_home_xattr(&home.value)?,
        None => pointer,
    };
    Some(CheckedPointer {
        object: Some(pointer.object),
        home: SetIndex::to_home(pointer.home),
        away: pointer.remote_name,
        pointer: Some(gfid),
        is_unseen: step.object.is_some_and(|object| object.nlink == 0),
    })
}

/// Looks up the pointers `ids` on the brick, to tell `volume check` which exist and whether clients
/// can see them. A pointer is a directory entry whose object is in another replica set. Missing
/// pointers are omitted; those that are unlinked or part of a migration are flagged as invisible.
pub(super) fn lookup_pointers(brick: &Brick, ids: &[Gfid]) -> Result<CheckPage, BrickError> {
    let mut page = CheckPage {
        tells_pointers: true,
        ..CheckPage::default()
    };
    for &id in ids {
        let step = present(brick.heal_object(id))?;
        let Some(mut reported) = step.and_then(|step| pointer_record(id, &step)) else {
            continue;
        };
        let object = reported.object.unwrap_or_default();
        // A local target hides the pointer: it is being migrated to another set, or its migration
        // did not happen.
        reported.is_unseen |= present(brick.object(object))?.is_some()
            || is_name_of(brick, Gfid::FORWARDING, &object.to_string(), id)?
            || is_name_of(brick, Gfid::STAGED_POINTERS, &id.to_string(), id)?;
        page.pointers.push(reported);
    }
    Ok(page)
}

fn is_name_of(brick: &Brick, dir: Gfid, name: &str, id: Gfid) -> Result<bool, BrickError> {
    let found = present(brick.lookup(dir, name.as_bytes()))?;
    Ok(found.is_some_and(|found| found.gfid == Some(id)))
}

/// Maps an errno-style rejection by the brick, such as "not found", to `Ok(None)`. Other errors are
/// passed on.
fn present<T>(found: Result<T, BrickError>) -> Result<Option<T>, BrickError> {
    match found {
        Err(BrickError::Refused { .. }) => Ok(None),
        found => found.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: u64 = 50_000;
    const SETS: [SetIndex; 2] = [SetIndex(0), SetIndex(1)];

    fn end(lo: u64, home: u32) -> CheckedPointer {
        CheckedPointer {
            object: Some(Gfid { hi: 1, lo }),
            home,
            away: format!("name~{lo}").into_bytes(),
            pointer: Some(Gfid { hi: 2, lo }),
            ..CheckedPointer::default()
        }
    }

    /// Builds pages in which the first set has many pointers to objects of the second, omitting the
    /// given pointers and objects.
    fn pages(no_pointers: &[u64], no_objects: &[u64]) -> [CheckPage; 2] {
        let all = |but: &[u64], home| {
            let left = (0..NAMES).filter(|lo| !but.contains(lo));
            left.map(|lo| end(lo, home)).collect()
        };
        let page = CheckPage {
            tells_pointers: true,
            ..CheckPage::default()
        };
        [
            CheckPage {
                pointers: all(no_pointers, SetIndex::to_home(Some(SETS[1]))),
                ..page.clone()
            },
            CheckPage {
                away: all(no_objects, 0),
                ..page
            },
        ]
    }

    fn suspects(pages: &[CheckPage; 2]) -> Option<PointerMatcher> {
        let layout = Layout::even(2);
        let mut sums = PointerSums::default();
        for (page, set) in pages.iter().zip(SETS) {
            let mut of_set = PointerSums::default();
            of_set.add(page, set, &layout);
            sums.join(&of_set);
        }
        sums.suspects()
    }

    fn dangling(unmatched: &PointerMatcher) -> Vec<u64> {
        let pointers = unmatched
            .dangling_pointers()
            .map(|(name, ..)| name.object.lo);
        pointers.collect()
    }

    #[test]
    fn dangling_pointer_is_found_among_many() {
        assert!(suspects(&pages(&[], &[])).is_none());
        let wrong = pages(&[7], &[3000, 4000]);
        let mut unmatched = suspects(&wrong).expect("sums differ");
        let add = |unmatched: &mut PointerMatcher, pages: &[CheckPage; 2]| {
            for (page, set) in pages.iter().zip(SETS) {
                unmatched.add(page, set, &Layout::even(2));
            }
        };
        add(&mut unmatched, &wrong);
        assert_eq!(dangling(&unmatched), [3000, 4000]);
        // One of them was an operation in flight. New mismatches are ignored.
        let mut again = unmatched.next_pass().expect("some ends are unmatched");
        add(&mut again, &pages(&[7], &[4000, 5000]));
        assert_eq!(dangling(&again), [4000]);
        assert!(
            again
                .unreferenced_objects()
                .map(|name| name.object.lo)
                .eq([7])
        );
        let mut again = again.next_pass().expect("some ends are unmatched");
        add(&mut again, &pages(&[], &[]));
        assert!(again.next_pass().is_none());
    }

    #[test]
    fn no_suspects_if_a_brick_does_not_report_pointers() {
        let mut pages = pages(&[7], &[]);
        pages[1].tells_pointers = false;
        assert!(suspects(&pages).is_none());
    }
}
