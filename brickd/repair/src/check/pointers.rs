//! Matches pointers (directory entries whose object is in another replica set) against their target
//! objects, for millions of pointers in bounded memory.
//!
//! One set stores the pointer; the other stores the object under a name in [`Gfid::REMOTE`]. Both
//! ends are summed in hash buckets (cells), and only the contents of cells that do not balance are
//! matched individually.

use std::collections::{BTreeMap, HashSet};

use brickd_store::brick::{Brick, BrickError, HealSource, Store};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::control::{CheckPage, CheckedPointer};
use mortar_proto::data::HealObjectStep;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const CELLS: usize = 1 << 16;
/// Maximum number of pointers matched individually. A later check finds the remaining mismatches
/// once these are repaired.
const UNMATCHED_MAX: usize = 100_000;

/// The key that pairs a pointer (a directory entry whose object is in another replica set) with
/// that object.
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
    /// Returns the key that identifies the target of `reported`, a directory entry for an object in
    /// another replica set. If the entry does not name the object's set, `layout` determines it.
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

    /// Hashes this key. Returns its hash bucket and the nonzero value to add to or subtract from
    /// that bucket's sum.
    fn cell(&self) -> (usize, u64) {
        let seed = xxh3_64(&self.object.to_bytes()) ^ u64::from(self.home.0);
        let hash = xxh3_64_with_seed(&self.away, seed);
        (hash as usize % CELLS, hash | 1)
    }
}

/// Checksums that detect directory entries whose object in another replica set is missing, and vice
/// versa. Each entry adds a hash and each object subtracts it, so intact pairs sum to zero.
#[derive(Clone, Debug)]
pub struct PointerSums {
    cells: Vec<u64>,
}

impl Default for PointerSums {
    fn default() -> Self {
        PointerSums {
            cells: vec![0; CELLS],
        }
    }
}

impl PointerSums {
    /// Updates the checksums with one `page` of the scan of replica set `set`. Each directory entry
    /// that points to another set adds a hash, and each object stored for another set subtracts
    /// one. Once all sets are merged, a nonzero sum means that an entry or its object is missing.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex, layout: &Layout) {
        for reported in &page.pointers {
            let (cell, weight) = PointerKey::of_pointer(reported, layout).cell();
            self.cells[cell] = self.cells[cell].wrapping_add(weight);
        }
        for reported in &page.away {
            let (cell, weight) = PointerKey::of_object(reported, set).cell();
            self.cells[cell] = self.cells[cell].wrapping_sub(weight);
        }
    }

    /// Adds the checksums in `other` to those in `self`, bucket by bucket.
    ///
    /// `volume check` uses this to combine the results of all replica sets. A directory entry in
    /// one set and its object in another cancel out, so a nonzero total means that one is missing.
    pub fn join(&mut self, other: &PointerSums) {
        for (cell, other) in self.cells.iter_mut().zip(&other.cells) {
            *cell = cell.wrapping_add(*other);
        }
    }

    /// Returns a matcher that finds which directory entries lack their object in another replica
    /// set, and vice versa. It examines only the hash buckets whose checksum is nonzero. Call this
    /// after merging the checksums of all sets.
    ///
    /// Returns `None` if all checksums are zero.
    pub fn suspects(&self) -> Option<PointerMatcher> {
        let cells = self.cells.iter().enumerate();
        let cells: HashSet<usize> = cells.filter(|it| *it.1 != 0).map(|it| it.0).collect();
        (!cells.is_empty()).then(|| PointerMatcher {
            only: Filter::Cells(cells),
            ends: BTreeMap::new(),
        })
    }
}

/// Records whether the scan found a pointer (a cross-set directory entry) and its object.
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

/// Pairs directory entries with their objects in other replica sets, one by one, to find those
/// without a counterpart.
#[derive(Debug)]
pub struct PointerMatcher {
    only: Filter,
    ends: BTreeMap<PointerKey, Ends>,
}

impl PointerMatcher {
    /// Records the directory entries that refer to objects in other replica sets, and such objects,
    /// from `page`, a part of the scan of replica set `set`. Tracks only the entry-object pairs
    /// that the previous pass could not verify, and at most `UNMATCHED_MAX` of them.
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

    /// Returns a matcher for a rescan of the mismatches found so far, or `None` if there are none.
    /// A mismatch is a directory entry without its object in another replica set, or vice versa.
    /// The rescan rules out false alarms caused by operations in flight.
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

    /// Returns the objects that should have a directory entry in another replica set, but for which
    /// the scan found none.
    pub fn unreferenced_objects(&self) -> impl Iterator<Item = &PointerKey> {
        let alone = self.ends.iter().filter(|(_, ends)| ends.pointer.is_none());
        alone.map(|(name, _)| name)
    }

    /// Returns the directory entries that point to an object in another replica set that the scan
    /// did not find. Each item is (key of the object, replica set of the entry, gfid of the entry).
    pub fn dangling_pointers(&self) -> impl Iterator<Item = (&PointerKey, SetIndex, Gfid)> {
        let alone = self.ends.iter().filter(|(_, ends)| !ends.object);
        alone.filter_map(|(name, ends)| ends.pointer.map(|(set, id)| (name, set, id)))
    }
}

/// Parses the symlink `gfid` as a pointer: a directory entry whose object is in another replica
/// set. `step` holds the symlink's target and metadata. Returns the record that `volume check`
/// needs to find the object, or `None` if `gfid` is not a valid pointer.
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

/// Returns a `volume check` record for each pointer in `ids` that exists on `brick`. A pointer is a
/// directory entry whose object is in another replica set. A record is flagged `is_unseen` if
/// clients cannot see the pointer: it is unlinked, or belongs to an unfinished migration or rename.
pub(super) fn lookup_pointers(brick: &Brick, ids: &[Gfid]) -> Result<CheckPage, BrickError> {
    let mut page = CheckPage {
        tells_pointers: true,
        ..CheckPage::default()
    };
    let staged = present(brick.read_dir(&mortar_proto::data::ReadDir {
        gfid: Some(Gfid::STAGED_POINTERS),
        max_bytes: u32::MAX,
        ..Default::default()
    }))?;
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
            || staged
                .iter()
                .flat_map(|page| &page.entries)
                .any(|entry| entry.gfid == Some(id));
        page.pointers.push(reported);
    }
    Ok(page)
}

fn is_name_of(brick: &Brick, dir: Gfid, name: &str, id: Gfid) -> Result<bool, BrickError> {
    let found = present(brick.lookup(dir, name.as_bytes()))?;
    Ok(found.is_some_and(|found| found.gfid == Some(id)))
}

/// Converts an errno error from the brick, such as ENOENT, to `Ok(None)`. Passes on other errors,
/// such as disk failures.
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
}
