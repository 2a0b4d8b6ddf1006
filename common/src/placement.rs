//! Placement: pure functions that map names and objects to replica sets.
//!
//! An object is stored in the set that owns its slot, which is part of its gfid. [`policy`] chooses
//! the slot of a new object.

mod layout;
pub mod policy;

pub use layout::{
    FORMER_LAYOUTS_MAX, Layout, LayoutError, MISPLACED_MAX, Mobility, PastLayout, SetIndex,
    SlotRange,
};

use xxhash_rust::xxh3::xxh3_64;

use crate::ids::Gfid;

/// Number of hash buckets of a volume.
pub const SLOTS: u16 = 16384;

/// One of a volume's 16384 hash buckets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Slot(u16);

impl Slot {
    /// Creates a hash slot from `value`, truncated to 14 bits.
    pub fn new(value: u16) -> Self {
        Slot(value % SLOTS)
    }

    /// Returns the hash slot's number, from 0 to 16383.
    pub fn get(self) -> u16 {
        self.0
    }
}

/// Returns the hash that is used to place a directory entry and to order listings: xxh3_64(parent
/// gfid ‖ name).
pub fn name_hash(parent: Gfid, name: &[u8]) -> u64 {
    /// Most names are shorter, and need no allocation.
    const SHORT_NAME_BYTES: usize = 80;
    let parent = parent.to_bytes();
    let mut buffer = [0; size_of::<Gfid>() + SHORT_NAME_BYTES];
    let Some(key) = buffer.get_mut(..parent.len() + name.len()) else {
        return xxh3_64(&[&parent, name].concat());
    };
    let (head, tail) = key.split_at_mut(parent.len());
    head.copy_from_slice(&parent);
    tail.copy_from_slice(name);
    xxh3_64(key)
}

/// Returns the hash slot of a directory entry: the top 14 bits of its name hash. An rsync temporary
/// name is hashed as its final name.
pub fn name_slot(parent: Gfid, name: &[u8]) -> Slot {
    Slot((name_hash(parent, placement_name(name)) >> 50) as u16)
}

/// Returns the part of a file name that is hashed to choose its replica set. A name that looks like
/// an rsync temporary name (`.f.Xy12Ab`) maps to its final name (`f`), so that the final rename
/// stays within one set. Other names are returned unchanged.
pub fn placement_name(name: &[u8]) -> &[u8] {
    const SUFFIX: usize = 7; // a dot and six characters
    if name.len() > SUFFIX + 1 && name[0] == b'.' {
        let (stem, suffix) = name.split_at(name.len() - SUFFIX);
        if suffix[0] == b'.' && suffix[1..].iter().all(u8::is_ascii_alphanumeric) {
            return &stem[1..];
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_name_is_placed_as_the_final_one() {
        assert_eq!(placement_name(b".f.Xy12Ab"), b"f");
        assert_eq!(placement_name(b".git"), b".git");
        assert_eq!(placement_name(b".a.b"), b".a.b");
        assert_eq!(
            name_slot(Gfid::ROOT, b".file.txt.a1B2c3"),
            name_slot(Gfid::ROOT, b"file.txt")
        );
    }

    #[test]
    fn slots_are_spread_evenly() {
        let mut high = 0;
        for number in 0..10_000u32 {
            if name_slot(Gfid::ROOT, format!("file{number}").as_bytes()).get() >= SLOTS / 2 {
                high += 1;
            }
        }
        assert!(
            (4_700..5_300).contains(&high),
            "{high} of 10000 in the upper half"
        );
    }
}
