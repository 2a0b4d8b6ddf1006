//! Names that lead to objects of other replica sets, matched against what those sets have, for millions of names in
//! bounded memory.
//!
//! One set has the pointer, the other has the object under its name in [`Gfid::AWAY`]. Both ends are added up in cells,
//! and only what is in a cell whose sums differ is looked at one by one.

use std::collections::{BTreeMap, HashSet};

use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::control::{CheckPage, CheckedPointer};
use mortar_proto::data::HealObjectStep;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::brick::{Brick, BrickError, HealSource, Store};

const CELLS: usize = 1 << 16;
/// Pointers looked at one by one. What is above is found when these are mended.
const UNMATCHED_MAX: usize = 100_000;

/// What the two ends have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Name {
    /// The object.
    pub object: Gfid,
    /// Its replica set.
    pub home: SetIndex,
    /// Its name there.
    pub away: Vec<u8>,
}

impl Name {
    /// That of a pointer.
    pub fn of_pointer(told: &CheckedPointer, layout: &Layout) -> Self {
        let object = told.object.unwrap_or_default();
        Name {
            object,
            home: SetIndex::of_home(told.home).unwrap_or_else(|| layout.home_of(object)),
            away: told.away.clone(),
        }
    }

    fn of_object(told: &CheckedPointer, set: SetIndex) -> Self {
        Name {
            object: told.object.unwrap_or_default(),
            home: set,
            away: told.away.clone(),
        }
    }

    fn cell(&self) -> (usize, u64) {
        let seed = xxh3_64(&self.object.to_bytes()) ^ u64::from(self.home.0);
        let hash = xxh3_64_with_seed(&self.away, seed);
        (hash as usize % CELLS, hash | 1)
    }
}

/// The pointers of a replica set less the objects that it has for others.
#[derive(Clone, Debug)]
pub struct PointerSums {
    cells: Vec<u64>,
    /// All pages tell of pointers.
    is_told: bool,
}

impl Default for PointerSums {
    fn default() -> Self {
        PointerSums {
            cells: vec![0; CELLS],
            is_told: true,
        }
    }
}

impl PointerSums {
    /// Takes in a page of a brick of this set.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex, layout: &Layout) {
        self.is_told &= page.tells_pointers;
        for told in &page.pointers {
            let (cell, weight) = Name::of_pointer(told, layout).cell();
            self.cells[cell] = self.cells[cell].wrapping_add(weight);
        }
        for told in &page.away {
            let (cell, weight) = Name::of_object(told, set).cell();
            self.cells[cell] = self.cells[cell].wrapping_sub(weight);
        }
    }

    /// Takes in what another set has told.
    pub fn join(&mut self, other: &PointerSums) {
        self.is_told &= other.is_told;
        for (cell, other) in self.cells.iter_mut().zip(&other.cells) {
            *cell = cell.wrapping_add(*other);
        }
    }

    /// Begins to match one by one, once all sets have joined; `None`: every name has its object, or a brick of an older
    /// release does not tell.
    pub fn suspects(&self) -> Option<Unmatched> {
        let cells = self.cells.iter().enumerate();
        let cells: HashSet<usize> = cells.filter(|it| *it.1 != 0).map(|it| it.0).collect();
        (self.is_told && !cells.is_empty()).then(|| Unmatched {
            only: Only::Cells(cells),
            ends: BTreeMap::new(),
        })
    }
}

/// Which ends are there.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Ends {
    /// The set that has the pointer, and the pointer's own id.
    pointer: Option<(SetIndex, Gfid)>,
    object: bool,
}

#[derive(Debug)]
enum Only {
    Cells(HashSet<usize>),
    Names(HashSet<Name>),
}

/// Names and objects that are matched one by one.
#[derive(Debug)]
pub struct Unmatched {
    only: Only,
    ends: BTreeMap<Name, Ends>,
}

impl Unmatched {
    /// Takes in a page of a brick of this set.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex, layout: &Layout) {
        for told in &page.pointers {
            if let Some(ends) = self.ends(Name::of_pointer(told, layout)) {
                ends.pointer = Some((set, told.pointer.unwrap_or_default()));
            }
        }
        for told in &page.away {
            if let Some(ends) = self.ends(Name::of_object(told, set)) {
                ends.object = true;
            }
        }
    }

    fn ends(&mut self, name: Name) -> Option<&mut Ends> {
        let wanted = match &self.only {
            Only::Cells(cells) => cells.contains(&name.cell().0),
            Only::Names(names) => names.contains(&name),
        };
        let room = self.ends.len() < UNMATCHED_MAX || self.ends.contains_key(&name);
        (wanted && room).then(|| self.ends.entry(name).or_default())
    }

    /// Ends without their other end are to be matched once more; `None`: there are none.
    pub fn again(&self) -> Option<Unmatched> {
        let names = self.pointers().map(|(name, ..)| name).chain(self.objects());
        let names: HashSet<Name> = names.cloned().collect();
        (!names.is_empty()).then(|| Unmatched {
            only: Only::Names(names),
            ends: BTreeMap::new(),
        })
    }

    /// Objects without their pointers.
    pub fn objects(&self) -> impl Iterator<Item = &Name> {
        let alone = self.ends.iter().filter(|(_, ends)| ends.pointer.is_none());
        alone.map(|(name, _)| name)
    }

    /// Pointers without their objects, the set of each, and its id.
    pub fn pointers(&self) -> impl Iterator<Item = (&Name, SetIndex, Gfid)> {
        let alone = self.ends.iter().filter(|(_, ends)| !ends.object);
        alone.filter_map(|(name, ends)| ends.pointer.map(|(set, id)| (name, set, id)))
    }
}

/// What a brick tells of an object that is a pointer.
pub(super) fn told_of(gfid: Gfid, step: &HealObjectStep) -> Option<CheckedPointer> {
    if !gfid.is_pointer() || step.target.is_empty() {
        return None;
    }
    // Notes of moves are symlinks too.
    let pointer = Pointer::from_text(&step.target)?;
    let home = |it: &&mortar_proto::data::Xattr| it.name == pointer::HOME_XATTR;
    let pointer = match step.xattrs.iter().find(home) {
        Some(home) => pointer.moved(&home.value)?,
        None => pointer,
    };
    Some(CheckedPointer {
        object: Some(pointer.object),
        home: SetIndex::to_home(pointer.home),
        away: pointer.away,
        pointer: Some(gfid),
        is_unseen: step.object.is_some_and(|object| object.nlink == 0),
    })
}

/// The pointers of these ids that a brick has at this moment, and whether clients see them.
pub(super) fn pointers_here(brick: &Brick, ids: &[Gfid]) -> Result<CheckPage, BrickError> {
    let mut page = CheckPage {
        tells_pointers: true,
        ..CheckPage::default()
    };
    for &id in ids {
        let step = present(brick.heal_object(id))?;
        let Some(mut told) = step.and_then(|step| told_of(id, &step)) else {
            continue;
        };
        let object = told.object.unwrap_or_default();
        // The object is here while it goes to another set, or has stayed: then it hides the pointer.
        told.is_unseen |= present(brick.object(object))?.is_some()
            || is_name_of(brick, Gfid::GIVEN, &object.to_string(), id)?
            || is_name_of(brick, Gfid::ARRIVING, &id.to_string(), id)?;
        page.pointers.push(told);
    }
    Ok(page)
}

fn is_name_of(brick: &Brick, folder: Gfid, name: &str, id: Gfid) -> Result<bool, BrickError> {
    let found = present(brick.lookup(folder, name.as_bytes()))?;
    Ok(found.is_some_and(|found| found.gfid == Some(id)))
}

/// What is not there is `None`.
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

    /// The first set has names of many objects of the second one, but for these pointers and objects.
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

    fn suspects(pages: &[CheckPage; 2]) -> Option<Unmatched> {
        let layout = Layout::even(2);
        let mut sums = PointerSums::default();
        for (page, set) in pages.iter().zip(SETS) {
            let mut of_set = PointerSums::default();
            of_set.add(page, set, &layout);
            sums.join(&of_set);
        }
        sums.suspects()
    }

    fn alone(unmatched: &Unmatched) -> Vec<u64> {
        let pointers = unmatched.pointers().map(|(name, ..)| name.object.lo);
        pointers.collect()
    }

    #[test]
    fn a_name_without_its_object_is_found_among_many() {
        assert!(suspects(&pages(&[], &[])).is_none());
        let wrong = pages(&[7], &[3000, 4000]);
        let mut unmatched = suspects(&wrong).expect("sums differ");
        let add = |unmatched: &mut Unmatched, pages: &[CheckPage; 2]| {
            for (page, set) in pages.iter().zip(SETS) {
                unmatched.add(page, set, &Layout::even(2));
            }
        };
        add(&mut unmatched, &wrong);
        assert_eq!(alone(&unmatched), [3000, 4000]);
        // One of them was under way. What is new is not looked at.
        let mut again = unmatched.again().expect("some are alone");
        add(&mut again, &pages(&[7], &[4000, 5000]));
        assert_eq!(alone(&again), [4000]);
        assert!(again.objects().map(|name| name.object.lo).eq([7]));
        let mut again = again.again().expect("some are alone");
        add(&mut again, &pages(&[], &[]));
        assert!(again.again().is_none());
    }

    #[test]
    fn nothing_is_said_when_a_brick_does_not_tell() {
        let mut pages = pages(&[7], &[]);
        pages[1].tells_pointers = false;
        assert!(suspects(&pages).is_none());
    }
}
