//! Finds directory cycles that span replica sets and are therefore unreachable from the root.
//!
//! A cycle cannot exist within one set. So it is enough to know, for each directory pointer, which
//! remote directory contains it.

use std::collections::{BTreeMap, HashSet};

use mortar_common::name::AWAY_DIR;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, pointer};
use mortar_proto::control::CheckPage;

/// Maximum number of directory pointers tracked per replica set.
const POINTERS_MAX: usize = 1 << 20;

/// Returns the pointer number (low half of the pointer's gfid) of the remote directory that
/// contains the brick path `path`, or `None` if the path is not inside a directory whose entry is
/// in another replica set.
pub fn remote_above(path: &str) -> Option<u64> {
    let mut names = path.strip_prefix('/')?.strip_prefix(AWAY_DIR)?.split('/');
    let (number, _) = pointer::pointer_to(Gfid::ROOT, names.nth(1)?.as_bytes())?;
    Some(number.lo)
}

/// A pointer to a directory, and the remote directory that contains the pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nested {
    /// The replica set that stores the pointer.
    pub set: SetIndex,
    /// The gfid of the pointer itself.
    pub pointer: Gfid,
    /// The pointer number of the enclosing remote directory; see [`remote_above`].
    pub below: u64,
}

/// The containment graph of directory pointers, keyed by pointer number.
#[derive(Clone, Debug, Default)]
pub struct Nesting {
    pointers: BTreeMap<u64, Nested>,
    /// Set if pointers were dropped because of the size limit.
    pub is_partial: bool,
}

impl Nesting {
    /// Adds the directory pointers reported in a check page from a brick of replica set `set`.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex) {
        self.is_partial |= self.pointers.len() >= POINTERS_MAX;
        for told in page.nested.iter().filter(|_| !self.is_partial) {
            let (pointer, below) = (told.pointer.unwrap_or_default(), told.below);
            self.pointers.insert(
                pointer.lo,
                Nested {
                    set,
                    pointer,
                    below,
                },
            );
        }
    }

    /// Merges in the directory pointers collected from another replica set.
    pub fn join(&mut self, other: &Nesting) {
        self.is_partial |= other.is_partial;
        self.pointers.extend(&other.pointers);
    }

    /// Returns each directory cycle as the list of pointers that form it.
    pub fn cycles(&self) -> Vec<Vec<Nested>> {
        let (mut seen, mut cycles) = (HashSet::new(), Vec::new());
        for mut number in self.pointers.keys().copied() {
            let mut way = Vec::new();
            while let Some(nested) = self.pointers.get(&number).filter(|_| seen.insert(number)) {
                way.push(*nested);
                number = nested.below;
            }
            if let Some(start) = way.iter().position(|it| it.pointer.lo == number) {
                cycles.push(way.split_off(start));
            }
        }
        cycles
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::control::CheckedNesting;

    use super::*;

    #[test]
    fn each_cycle_is_found_once_and_without_what_lies_below_it() {
        let edges = [(1, 2), (2, 3), (3, 2), (4, 3), (5, 5), (6, 7), (7, 99)];
        let nested = edges.map(|(lo, below)| CheckedNesting {
            pointer: Some(Gfid { hi: 1, lo }),
            below,
        });
        let page = CheckPage {
            nested: nested.to_vec(),
            ..CheckPage::default()
        };
        let mut nesting = Nesting::default();
        nesting.add(&page, SetIndex(0));
        let numbers = |cycle: Vec<Nested>| cycle.iter().map(|it| it.pointer.lo).collect();
        let cycles: Vec<Vec<u64>> = nesting.cycles().into_iter().map(numbers).collect();
        assert_eq!(cycles, [vec![2, 3], vec![5]]);
    }

    #[test]
    fn a_path_names_the_pointer_of_its_remote_directory() {
        let number = Gfid { hi: 5, lo: 6 }.pointer(7);
        let name = String::from_utf8(pointer::away_name(b"a~b", number, 2)).unwrap();
        for below in ["", "/c/d"] {
            let path = format!("/{AWAY_DIR}1/{name}{below}");
            assert_eq!(remote_above(&path), Some(number.lo));
        }
        assert_eq!(remote_above(&format!("/a/{name}")), None);
    }
}
