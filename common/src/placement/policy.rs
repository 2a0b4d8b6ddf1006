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
const NEARLY_FULL_DIVISOR: u64 = 10;

/// Returns whether `free` is less than a tenth of `total`. Both are in bytes, or both in inodes.
pub fn is_nearly_full(free: u64, total: u64) -> bool {
    free < total / NEARLY_FULL_DIVISOR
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

/// The placement policy that a user has set on a directory with the xattr [`PlacementPolicy::XATTR`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PlacementPolicy {
    /// No policy is set.
    #[default]
    None,
    /// All new objects stay in the directory's replica set.
    Together,
    /// Each new file is placed independently of the directory.
    Spread,
}

impl PlacementPolicy {
    /// The name of the xattr that holds the policy.
    pub const XATTR: &str = "user.mortar.placement";

    /// Parses the value of the placement xattr. Returns `None` unless it is `together` or `spread`.
    pub fn parse(value: &[u8]) -> Option<PlacementPolicy> {
        match value.trim_ascii() {
            b"together" => Some(PlacementPolicy::Together),
            b"spread" => Some(PlacementPolicy::Spread),
            _ => None,
        }
    }
}

/// The kind of object being created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewKind {
    /// A directory.
    Directory,
    /// Any object other than a directory.
    File,
}

/// The inputs for placing a new object, as known to the parent directory's home set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParentInfo {
    /// The directory's depth below the root.
    pub depth: Depth,
    /// The placement policy set on the directory.
    pub policy: PlacementPolicy,
    /// The spill-over target if the directory's set is nearly full: a slot of a set that is not.
    pub spill_over: Option<Slot>,
    /// The directory's slot.
    pub slot: Slot,
    /// The bytes stored in that slot.
    pub slot_bytes: u64,
    /// The slot that the directory's set currently uses for overflow from full slots.
    pub overflow_slot: Slot,
    /// The mean size of the files recently created in the directory; 0 = too few samples.
    pub recent_file_bytes: u64,
}

/// The placement decision for a new object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Placement {
    /// Place the object in this slot.
    In(Slot),
    /// Choose a replica set independently of the parent directory; see [`SetSelector::choose_slot`].
    Independent,
}

/// Wire codes of a placement. A code from `CODE_SLOTS` up is a slot number plus `CODE_SLOTS`.
const CODE_HERE: u32 = 0;
const CODE_INDEPENDENT: u32 = 1;
const CODE_SLOTS: u32 = 2;

impl Placement {
    /// Encodes the placement decision for a new object as the wire code that is sent to clients: 0
    /// for `parent_slot` (the parent directory's hash slot), 1 for placement independent of the
    /// parent, and otherwise the slot number plus 2.
    pub fn code(self, parent_slot: Slot) -> u32 {
        match self {
            Placement::In(slot) if slot == parent_slot => CODE_HERE,
            Placement::In(slot) => CODE_SLOTS + u32::from(slot.get()),
            Placement::Independent => CODE_INDEPENDENT,
        }
    }

    /// Decodes a wire code produced by [`Placement::code`]. An invalid code yields placement in
    /// `parent_slot`, the parent directory's hash slot.
    pub fn from_code(code: u32, parent_slot: Slot) -> Placement {
        match code {
            CODE_INDEPENDENT => Placement::Independent,
            CODE_HERE => Placement::In(parent_slot),
            slot => match u16::try_from(slot - CODE_SLOTS) {
                Ok(slot) if slot < SLOTS => Placement::In(Slot::new(slot)),
                _ => Placement::In(parent_slot),
            },
        }
    }
}

/// Decides whether a new file or subdirectory is stored with its parent `directory` or placed
/// independently, in any replica set. A placement policy set by the user overrides the defaults.
///
/// By default, the object stays in its parent's hash slot, or goes to a substitute slot if space is
/// short. These objects are placed independently instead:
/// - entries of the root directory;
/// - files in a directory whose recent files were large;
/// - subdirectories of a large top-level directory.
pub fn place_new(directory: &ParentInfo, kind: NewKind) -> Placement {
    let with_parent = match (directory.spill_over, directory.slot_bytes < SLOT_BYTES) {
        (Some(spill_over), _) => Placement::In(spill_over),
        (None, true) => Placement::In(directory.slot),
        (None, false) => Placement::In(directory.overflow_slot),
    };
    match (directory.policy, kind) {
        (PlacementPolicy::Together, _) => {
            return Placement::In(directory.spill_over.unwrap_or(directory.slot));
        }
        (PlacementPolicy::Spread, NewKind::File) => return Placement::Independent,
        (PlacementPolicy::Spread, NewKind::Directory) | (PlacementPolicy::None, _) => {}
    }
    match (directory.depth, kind) {
        (_, NewKind::File) if directory.recent_file_bytes >= BIG_FILE_BYTES => {
            Placement::Independent
        }
        (Depth::Root, _) => Placement::Independent,
        (Depth::Top, NewKind::Directory) if directory.slot_bytes >= TREE_BYTES => {
            Placement::Independent
        }
        (Depth::Top | Depth::Deeper, _) => with_parent,
    }
}

/// The free and used space of a replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SetSpace {
    /// Free bytes; 0 = the set gets no new objects.
    pub free_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
}

/// The space of all replica sets, by index, for weighted random selection.
#[derive(Clone, Debug)]
pub struct SetSelector {
    sets: Vec<SetSpace>,
    /// Prefix sums of the free bytes of the eligible sets.
    free_upto: Vec<u128>,
}

impl SetSpace {
    fn accepts_new_objects(&self) -> bool {
        let total = self.free_bytes.saturating_add(self.used_bytes);
        self.free_bytes > 0 && !is_nearly_full(self.free_bytes, total)
    }
}

impl SetSelector {
    /// Creates a selector that picks replica sets for new objects, weighted by their free space.
    /// `sets` is indexed by replica set. Nearly full sets are never picked, unless all sets are
    /// nearly full.
    pub fn new(sets: Vec<SetSpace>) -> Self {
        let all_are_nearly_full = !sets.iter().any(SetSpace::accepts_new_objects);
        let sum = |free: &mut u128, space: &SetSpace| {
            if all_are_nearly_full || space.accepts_new_objects() {
                *free += u128::from(space.free_bytes);
            }
            Some(*free)
        };
        let free_upto = sets.iter().scan(0, sum).collect();
        SetSelector { sets, free_upto }
    }

    /// Chooses a hash slot for an object that is placed independently of its directory. The name
    /// hash `hash` picks two replica sets, weighted by free space, and the slot comes from the one
    /// with fewer used bytes. Returns `None` if no set has free space.
    pub fn choose_slot(&self, hash: u64, layout: &Layout) -> Option<Slot> {
        let free = self.free_upto.last().copied().filter(|free| *free > 0)?;
        let drawn = |hash: u64| {
            let at = (u128::from(hash) * free) >> 64;
            self.free_upto.partition_point(|upto| *upto <= at)
        };
        // The two halves of a good hash are independent.
        let (one, other) = (drawn(hash), drawn(hash.rotate_left(32)));
        let used = |set: usize| self.sets.get(set).map(|space| space.used_bytes);
        let set = if used(other) < used(one) { other } else { one };
        layout.slot_in(SetIndex(set as u32), hash.rotate_left(16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Slot = Slot(7);
    const OVERFLOW: Slot = Slot(8);

    fn directory(depth: Depth) -> ParentInfo {
        ParentInfo {
            depth,
            policy: PlacementPolicy::None,
            spill_over: None,
            slot: HERE,
            slot_bytes: 0,
            overflow_slot: OVERFLOW,
            recent_file_bytes: 0,
        }
    }

    #[test]
    fn trees_are_spread_near_the_root_and_kept_together_below() {
        use Placement::{In, Independent};
        let full = |depth, slot_bytes| ParentInfo {
            slot_bytes,
            ..directory(depth)
        };
        for (directory, file, subdirectory) in [
            (directory(Depth::Root), Independent, Independent),
            (directory(Depth::Top), In(HERE), In(HERE)),
            (full(Depth::Top, TREE_BYTES), In(HERE), Independent),
            (full(Depth::Top, SLOT_BYTES), In(OVERFLOW), Independent),
            (directory(Depth::Deeper), In(HERE), In(HERE)),
            (full(Depth::Deeper, TREE_BYTES), In(HERE), In(HERE)),
            (full(Depth::Deeper, SLOT_BYTES), In(OVERFLOW), In(OVERFLOW)),
        ] {
            assert_eq!(place_new(&directory, NewKind::File), file, "{directory:?}");
            assert_eq!(
                place_new(&directory, NewKind::Directory),
                subdirectory,
                "{directory:?}"
            );
        }
    }

    #[test]
    fn explicit_policy_takes_precedence() {
        let with_policy = |policy, depth| ParentInfo {
            policy,
            recent_file_bytes: BIG_FILE_BYTES,
            slot_bytes: SLOT_BYTES,
            ..directory(depth)
        };
        for depth in [Depth::Root, Depth::Top, Depth::Deeper] {
            for kind in [NewKind::File, NewKind::Directory] {
                let together = place_new(&with_policy(PlacementPolicy::Together, depth), kind);
                assert_eq!(together, Placement::In(HERE), "{depth:?} {kind:?}");
            }
            assert_eq!(
                place_new(&with_policy(PlacementPolicy::Spread, depth), NewKind::File),
                Placement::Independent
            );
            assert_eq!(
                place_new(&with_policy(PlacementPolicy::None, depth), NewKind::File),
                Placement::Independent
            );
        }
        let below = place_new(
            &with_policy(PlacementPolicy::Spread, Depth::Deeper),
            NewKind::Directory,
        );
        assert_eq!(below, Placement::In(OVERFLOW));
        assert_eq!(
            PlacementPolicy::parse(b"together\n"),
            Some(PlacementPolicy::Together)
        );
        assert_eq!(
            PlacementPolicy::parse(b"spread"),
            Some(PlacementPolicy::Spread)
        );
        assert_eq!(PlacementPolicy::parse(b"Spread it"), None);
    }

    #[test]
    fn nearly_full_set_gets_no_new_objects() {
        let spill_over = Slot(9);
        for policy in [PlacementPolicy::None, PlacementPolicy::Together] {
            let nearly_full = ParentInfo {
                spill_over: Some(spill_over),
                policy,
                ..directory(Depth::Deeper)
            };
            for kind in [NewKind::File, NewKind::Directory] {
                assert_eq!(place_new(&nearly_full, kind), Placement::In(spill_over));
            }
        }
        let layout = Layout::even(2);
        let space = |free_bytes| SetSpace {
            free_bytes,
            used_bytes: 1_000 - free_bytes,
        };
        let drawn = |free: [u64; 2]| {
            let selector = SetSelector::new(free.map(space).to_vec());
            let hashes = (0..200u32)
                .map(|number| super::super::name_hash(crate::Gfid::ROOT, &number.to_le_bytes()));
            let slots = hashes.filter_map(|hash| selector.choose_slot(hash, &layout));
            let sets = slots.map(|slot| layout.set_of(slot).0);
            sets.collect::<std::collections::BTreeSet<u32>>()
        };
        assert_eq!(drawn([99, 100]), [1].into());
        assert_eq!(drawn([90, 50]), [0, 1].into(), "both are nearly full");
        assert!(drawn([0, 0]).is_empty());
    }

    #[test]
    fn placement_round_trips_through_its_wire_code() {
        let last = Slot::new(SLOTS - 1);
        for placement in [
            Placement::Independent,
            Placement::In(HERE),
            Placement::In(OVERFLOW),
            Placement::In(Slot::new(0)),
            Placement::In(last),
        ] {
            assert_eq!(Placement::from_code(placement.code(HERE), HERE), placement);
        }
        assert_eq!(Placement::In(HERE).code(HERE), 0);
        let beyond = Placement::In(last).code(HERE) + 1;
        for invalid in [beyond, u32::MAX] {
            assert_eq!(Placement::from_code(invalid, HERE), Placement::In(HERE));
        }
    }

    #[test]
    fn sets_are_chosen_in_proportion_to_free_space() {
        let layout = Layout::even(3);
        let space = |free_bytes| SetSpace {
            free_bytes,
            used_bytes: 0,
        };
        let selector = SetSelector::new(vec![space(0), space(1 << 40), space(3 << 40)]);
        let mut got = [0; 3];
        for number in 0..30_000u32 {
            let hash = super::super::name_hash(crate::Gfid::ROOT, &number.to_le_bytes());
            let slot = selector.choose_slot(hash, &layout).unwrap();
            got[layout.set_of(slot).0 as usize] += 1;
        }
        assert_eq!(got[0], 0);
        let share = got[2] as f64 / 30_000.0;
        assert!((0.72..0.78).contains(&share), "{got:?}");
        assert_eq!(
            SetSelector::new(vec![space(0)]).choose_slot(5, &Layout::even(1)),
            None
        );
    }
}
