//! The placement policy for new objects. No other module encodes policy, and existing objects are
//! unaffected by it, so the rules may change in any release.
//!
//! Nearly all work happens within one directory, so a tree should stay in one replica set. New
//! trees are placed randomly, weighted by free space.

use super::{Layout, SLOTS, SetIndex, Slot};

/// New subdirectories of a top-level directory stay in its slot until the slot holds this many
/// bytes.
const TREE_BYTES: u64 = 1 << 30;
/// New objects stop using their directory's slot once it holds this many bytes.
pub const SLOT_BYTES: u64 = 64 << 30;
/// New files are placed independently if the recent files in their directory average at least this
/// size.
const BIG_FILE_BYTES: u64 = 16 << 20;

/// A replica set is nearly full when less than 1/N of its capacity is free. It then gets no new
/// objects while another set has more free space.
const NEARLY_FULL_PART: u64 = 10;

/// Returns whether `free` is less than a tenth of `total`. Both are in bytes, or both in inodes.
pub fn is_nearly_full(free: u64, total: u64) -> bool {
    free < total / NEARLY_FULL_PART
}

/// The depth of a directory below the volume's root.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    /// The root directory.
    Root,
    /// A direct child of the root.
    Top,
    /// Any deeper directory.
    Deeper,
}

/// The placement policy that a user has set on a directory with the xattr [`Wish::XATTR`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Wish {
    /// No policy is set.
    #[default]
    None,
    /// All new objects stay in the directory's replica set.
    Together,
    /// Each new file is placed independently of the directory.
    Spread,
}

impl Wish {
    /// The name of the xattr that holds the policy.
    pub const XATTR: &str = "user.mortar.placement";

    /// Parses the value of the placement xattr. Returns `None` unless it is `together` or `spread`.
    pub fn parse(value: &[u8]) -> Option<Wish> {
        match value.trim_ascii() {
            b"together" => Some(Wish::Together),
            b"spread" => Some(Wish::Spread),
            _ => None,
        }
    }
}

/// The kind of object being created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum New {
    /// A directory.
    Folder,
    /// Any object other than a directory.
    File,
}

/// The inputs for placing a new object, as known to the parent directory's home set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Directory {
    /// The directory's depth below the root.
    pub depth: Depth,
    /// The placement policy set on the directory.
    pub wish: Wish,
    /// The spill-over target if the directory's set is nearly full: a slot of a set that is not.
    pub refuge: Option<Slot>,
    /// The directory's slot.
    pub slot: Slot,
    /// The bytes stored in that slot.
    pub slot_bytes: u64,
    /// The slot that the directory's set currently uses for overflow from full slots.
    pub filling: Slot,
    /// The mean size of the files recently created in the directory; 0 = too few samples.
    pub recent_file_bytes: u64,
}

/// The placement decision for a new object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Begin {
    /// Place the object in this slot.
    In(Slot),
    /// Choose a replica set independently of the parent directory; see [`Rooms::draw`].
    Apart,
}

/// Wire codes of a placement. A code from `CODE_SLOTS` up is a slot number plus `CODE_SLOTS`.
const CODE_HERE: u32 = 0;
const CODE_APART: u32 = 1;
const CODE_SLOTS: u32 = 2;

impl Begin {
    /// Encodes the placement as the wire code that is sent to clients. `here` is the parent
    /// directory's slot.
    pub fn code(self, here: Slot) -> u32 {
        match self {
            Begin::In(slot) if slot == here => CODE_HERE,
            Begin::In(slot) => CODE_SLOTS + u32::from(slot.get()),
            Begin::Apart => CODE_APART,
        }
    }

    /// Decodes a wire code produced by [`Begin::code`]. An invalid code yields `here`, the parent
    /// directory's slot.
    pub fn from_code(code: u32, here: Slot) -> Begin {
        match code {
            CODE_APART => Begin::Apart,
            CODE_HERE => Begin::In(here),
            slot => match u16::try_from(slot - CODE_SLOTS) {
                Ok(slot) if slot < SLOTS => Begin::In(Slot::new(slot)),
                _ => Begin::In(here),
            },
        }
    }
}

/// Decides where to place a new object in `directory`: in a specific slot, or in an independently
/// chosen replica set.
pub fn begin(directory: &Directory, new: New) -> Begin {
    let stays = match (directory.refuge, directory.slot_bytes < SLOT_BYTES) {
        (Some(refuge), _) => Begin::In(refuge),
        (None, true) => Begin::In(directory.slot),
        (None, false) => Begin::In(directory.filling),
    };
    match (directory.wish, new) {
        (Wish::Together, _) => return Begin::In(directory.refuge.unwrap_or(directory.slot)),
        (Wish::Spread, New::File) => return Begin::Apart,
        (Wish::Spread, New::Folder) | (Wish::None, _) => {}
    }
    match (directory.depth, new) {
        (_, New::File) if directory.recent_file_bytes >= BIG_FILE_BYTES => Begin::Apart,
        (Depth::Root, _) => Begin::Apart,
        (Depth::Top, New::Folder) if directory.slot_bytes >= TREE_BYTES => Begin::Apart,
        (Depth::Top | Depth::Deeper, _) => stays,
    }
}

/// The free and used space of a replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// Free bytes; 0 = the set gets no new objects.
    pub free_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
}

/// The space of all replica sets, by index, for weighted random selection.
#[derive(Clone, Debug)]
pub struct Rooms {
    sets: Vec<Room>,
    /// Prefix sums of the free bytes of the eligible sets.
    free_upto: Vec<u128>,
}

impl Room {
    fn takes_more(&self) -> bool {
        let total = self.free_bytes.saturating_add(self.used_bytes);
        self.free_bytes > 0 && !is_nearly_full(self.free_bytes, total)
    }
}

impl Rooms {
    /// Builds the selection weights from the space of each replica set. Nearly full sets get no
    /// weight unless all sets are nearly full.
    pub fn new(sets: Vec<Room>) -> Self {
        let all_are_nearly_full = !sets.iter().any(Room::takes_more);
        let sum = |free: &mut u128, room: &Room| {
            if all_are_nearly_full || room.takes_more() {
                *free += u128::from(room.free_bytes);
            }
            Some(*free)
        };
        let free_upto = sets.iter().scan(0, sum).collect();
        Rooms { sets, free_upto }
    }

    /// Chooses a slot for an independently placed object. The name hash `hash` picks two replica
    /// sets, weighted by free space, and the one with fewer used bytes wins. Returns `None` if no
    /// set has free space.
    pub fn draw(&self, hash: u64, layout: &Layout) -> Option<Slot> {
        let free = self.free_upto.last().copied().filter(|free| *free > 0)?;
        let drawn = |hash: u64| {
            let at = (u128::from(hash) * free) >> 64;
            self.free_upto.partition_point(|upto| *upto <= at)
        };
        // The two halves of a good hash are independent.
        let (one, other) = (drawn(hash), drawn(hash.rotate_left(32)));
        let used = |set: usize| self.sets.get(set).map(|room| room.used_bytes);
        let set = if used(other) < used(one) { other } else { one };
        layout.slot_in(SetIndex(set as u32), hash.rotate_left(16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Slot = Slot(7);
    const FILLING: Slot = Slot(8);

    fn directory(depth: Depth) -> Directory {
        Directory {
            depth,
            wish: Wish::None,
            refuge: None,
            slot: HERE,
            slot_bytes: 0,
            filling: FILLING,
            recent_file_bytes: 0,
        }
    }

    #[test]
    fn trees_part_near_the_root_and_stay_whole_below() {
        use Begin::{Apart, In};
        let full = |depth, slot_bytes| Directory {
            slot_bytes,
            ..directory(depth)
        };
        for (directory, file, folder) in [
            (directory(Depth::Root), Apart, Apart),
            (directory(Depth::Top), In(HERE), In(HERE)),
            (full(Depth::Top, TREE_BYTES), In(HERE), Apart),
            (full(Depth::Top, SLOT_BYTES), In(FILLING), Apart),
            (directory(Depth::Deeper), In(HERE), In(HERE)),
            (full(Depth::Deeper, TREE_BYTES), In(HERE), In(HERE)),
            (full(Depth::Deeper, SLOT_BYTES), In(FILLING), In(FILLING)),
        ] {
            assert_eq!(begin(&directory, New::File), file, "{directory:?}");
            assert_eq!(begin(&directory, New::Folder), folder, "{directory:?}");
        }
    }

    #[test]
    fn the_word_of_people_comes_first() {
        let told = |wish, depth| Directory {
            wish,
            recent_file_bytes: BIG_FILE_BYTES,
            slot_bytes: SLOT_BYTES,
            ..directory(depth)
        };
        for depth in [Depth::Root, Depth::Top, Depth::Deeper] {
            for new in [New::File, New::Folder] {
                let together = begin(&told(Wish::Together, depth), new);
                assert_eq!(together, Begin::In(HERE), "{depth:?} {new:?}");
            }
            assert_eq!(begin(&told(Wish::Spread, depth), New::File), Begin::Apart);
            assert_eq!(begin(&told(Wish::None, depth), New::File), Begin::Apart);
        }
        let below = begin(&told(Wish::Spread, Depth::Deeper), New::Folder);
        assert_eq!(below, Begin::In(FILLING));
        assert_eq!(Wish::parse(b"together\n"), Some(Wish::Together));
        assert_eq!(Wish::parse(b"spread"), Some(Wish::Spread));
        assert_eq!(Wish::parse(b"Spread it"), None);
    }

    #[test]
    fn a_set_that_is_nearly_full_gets_nothing_new() {
        let refuge = Slot(9);
        for wish in [Wish::None, Wish::Together] {
            let nearly_full = Directory {
                refuge: Some(refuge),
                wish,
                ..directory(Depth::Deeper)
            };
            for new in [New::File, New::Folder] {
                assert_eq!(begin(&nearly_full, new), Begin::In(refuge));
            }
        }
        let layout = Layout::even(2);
        let room = |free_bytes| Room {
            free_bytes,
            used_bytes: 1_000 - free_bytes,
        };
        let drawn = |free: [u64; 2]| {
            let rooms = Rooms::new(free.map(room).to_vec());
            let hashes = (0..200u32)
                .map(|number| super::super::name_hash(crate::Gfid::ROOT, &number.to_le_bytes()));
            let slots = hashes.filter_map(|hash| rooms.draw(hash, &layout));
            let sets = slots.map(|slot| layout.set_of(slot).0);
            sets.collect::<std::collections::BTreeSet<u32>>()
        };
        assert_eq!(drawn([99, 100]), [1].into());
        assert_eq!(drawn([90, 50]), [0, 1].into(), "both are nearly full");
        assert!(drawn([0, 0]).is_empty());
    }

    #[test]
    fn clients_are_told_where_things_begin() {
        let last = Slot::new(SLOTS - 1);
        for begin in [
            Begin::Apart,
            Begin::In(HERE),
            Begin::In(FILLING),
            Begin::In(Slot::new(0)),
            Begin::In(last),
        ] {
            assert_eq!(Begin::from_code(begin.code(HERE), HERE), begin);
        }
        assert_eq!(Begin::In(HERE).code(HERE), 0);
        let beyond = Begin::In(last).code(HERE) + 1;
        for senseless in [beyond, u32::MAX] {
            assert_eq!(Begin::from_code(senseless, HERE), Begin::In(HERE));
        }
    }

    #[test]
    fn a_full_set_gets_nothing_and_a_larger_one_more() {
        let layout = Layout::even(3);
        let room = |free_bytes| Room {
            free_bytes,
            used_bytes: 0,
        };
        let rooms = Rooms::new(vec![room(0), room(1 << 40), room(3 << 40)]);
        let mut got = [0; 3];
        for number in 0..30_000u32 {
            let hash = super::super::name_hash(crate::Gfid::ROOT, &number.to_le_bytes());
            let slot = rooms.draw(hash, &layout).unwrap();
            got[layout.set_of(slot).0 as usize] += 1;
        }
        assert_eq!(got[0], 0);
        let share = got[2] as f64 / 30_000.0;
        assert!((0.72..0.78).contains(&share), "{got:?}");
        assert_eq!(Rooms::new(vec![room(0)]).draw(5, &Layout::even(1)), None);
    }
}
