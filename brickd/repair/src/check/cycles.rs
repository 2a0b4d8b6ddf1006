//! Finds directory cycles that span replica sets and are therefore unreachable from the root.
//!
//! A cycle cannot exist within one set. So it is enough to know, for each directory pointer, which
//! remote directory contains it.

use std::collections::{BTreeMap, HashSet};

use mortar_common::name::REMOTE_DIR;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, pointer};
use mortar_proto::control::CheckPage;

/// Maximum number of directory pointers tracked per replica set.
const POINTERS_MAX: usize = 1 << 20;

/// Identifies the pointer through which clients reach the brick path `path`, for detecting
/// directory cycles across replica sets. A pointer is an entry in another set for a directory
/// stored in this set, here `path` or an ancestor. Returns the low 64 bits of the pointer's gfid,
/// or `None` if `path` is not under such a directory.
pub fn enclosing_remote_dir(path: &str) -> Option<u64> {
    let (link, _) = split_at_link(path)?;
    Some(pointer::pointer_to(Gfid::ROOT, link.as_bytes())?.0.lo)
}

/// Splits a brick path that lies in the hidden directory for objects whose directory entries are in
/// other replica sets. Returns the name under which such an object is linked there, and the rest of
/// the path below it. Returns `None` for any other path.
pub fn split_at_link(path: &str) -> Option<(&str, &str)> {
    let names = path.strip_prefix('/')?.strip_prefix(REMOTE_DIR)?.split('/');
    let is_link = |name: &&str| pointer::pointer_to(Gfid::ROOT, name.as_bytes()).is_some();
    let link = names.skip(1).take(2).find(is_link)?;
    Some((link, path.split_once(link)?.1))
}

/// A pointer to a directory, and the remote directory that contains the pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NestedPointer {
    /// The replica set that stores the pointer.
    pub set: SetIndex,
    /// The gfid of the pointer itself.
    pub pointer: Gfid,
    /// The pointer number of the enclosing remote directory; see [`enclosing_remote_dir`].
    pub below: u64,
}

/// The containment graph of directory pointers, keyed by pointer number.
#[derive(Clone, Debug, Default)]
pub struct NestingGraph {
    pointers: BTreeMap<u64, NestedPointer>,
    /// Set if pointers were dropped because of the size limit.
    pub is_partial: bool,
}

impl NestingGraph {
    /// Collects the input for detecting directory cycles that span replica sets. `page` is a batch
    /// of `volume check` results from `set`; its entries for subdirectories in other sets are added
    /// to the graph. Once the graph holds 2^20 entries, ignores the page and sets `is_partial`.
    pub fn add(&mut self, page: &CheckPage, set: SetIndex) {
        self.is_partial |= self.pointers.len() >= POINTERS_MAX;
        for reported in page.nested.iter().filter(|_| !self.is_partial) {
            let (pointer, below) = (reported.pointer.unwrap_or_default(), reported.below);
            self.pointers.insert(
                pointer.lo,
                NestedPointer {
                    set,
                    pointer,
                    below,
                },
            );
        }
    }

    /// Merges `other`, the directory nesting graph collected from another replica set, into this
    /// one. The result is partial if either graph is.
    pub fn join(&mut self, other: &NestingGraph) {
        self.is_partial |= other.is_partial;
        self.pointers.extend(&other.pointers);
    }

    /// Returns each directory cycle as the list of pointers that form it. A pointer is a directory
    /// entry in one replica set whose subdirectory is stored in another.
    pub fn cycles(&self) -> Vec<Vec<NestedPointer>> {
        let (mut seen, mut cycles) = (HashSet::new(), Vec::new());
        for mut number in self.pointers.keys().copied() {
            let mut chain = Vec::new();
            while let Some(nested) = self.pointers.get(&number).filter(|_| seen.insert(number)) {
                chain.push(*nested);
                number = nested.below;
            }
            if let Some(start) = chain.iter().position(|it| it.pointer.lo == number) {
                cycles.push(chain.split_off(start));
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
    fn each_cycle_is_reported_once_without_its_descendants() {
        let edges = [(1, 2), (2, 3), (3, 2), (4, 3), (5, 5), (6, 7), (7, 99)];
        let nested = edges.map(|(lo, below)| CheckedNesting {
            pointer: Some(Gfid { hi: 1, lo }),
            below,
        });
        let page = CheckPage {
            nested: nested.to_vec(),
            ..CheckPage::default()
        };
        let mut nesting = NestingGraph::default();
        nesting.add(&page, SetIndex(0));
        let numbers = |cycle: Vec<NestedPointer>| cycle.iter().map(|it| it.pointer.lo).collect();
        let cycles: Vec<Vec<u64>> = nesting.cycles().into_iter().map(numbers).collect();
        assert_eq!(cycles, [vec![2, 3], vec![5]]);
    }

    #[test]
    fn path_yields_the_pointer_number_of_its_remote_directory() {
        let number = Gfid { hi: 5, lo: 6 }.pointer(7);
        let name = String::from_utf8(pointer::build_remote_name(
            b"a~b",
            number,
            2,
            mortar_common::link_dir::LinkDir::Group(7),
        ))
        .unwrap();
        for below in ["", "/c/d"] {
            let path = format!("/{REMOTE_DIR}1/07/{name}{below}");
            assert_eq!(enclosing_remote_dir(&path), Some(number.lo));
        }
        assert_eq!(enclosing_remote_dir(&format!("/a/{name}")), None);
    }
}
