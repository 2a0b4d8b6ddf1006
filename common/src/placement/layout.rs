//! The layout: the mapping of a volume's slots to replica sets.
//!
//! Adding replica sets creates a new layout version. Every request and reply carries the sender's
//! version, and the side with the older one waits for the newer. A name is therefore never
//! evaluated under a different layout than the requester's.

use std::collections::{BTreeMap, BTreeSet};

use super::{SLOTS, Slot};
use crate::Gfid;
use crate::ids::is_before;

/// Maximum number of misplaced objects per volume. Every registry view carries the list.
pub const MISPLACED_MAX: usize = 10_000;

/// Number of former layouts at which a volume must begin to forget some.
pub const FORMER_LAYOUTS_MAX: usize = 64;

/// The index of a replica set in its volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SetIndex(pub u32);

/// An inclusive range of slots that belongs to one replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotRange {
    /// The lowest slot.
    pub first: u32,
    /// The highest slot.
    pub last: u32,
    /// The replica set that owns the range.
    pub set: SetIndex,
}

impl SlotRange {
    fn len(&self) -> u32 {
        self.last + 1 - self.first
    }
}

impl SetIndex {
    /// Encodes an object's location for the `home` field of protocol messages: the replica set's
    /// index plus 1. `None` becomes 0 and means that the object is in the set that the layout
    /// assigns.
    pub fn to_home(set: Option<SetIndex>) -> u32 {
        set.map_or(0, |set| set.0 + 1)
    }

    /// Decodes the `home` field of a protocol message into the replica set that stores the object.
    /// Returns `None` for 0, which means the set that the layout assigns.
    pub fn from_home(home: u32) -> Option<SetIndex> {
        home.checked_sub(1).map(SetIndex)
    }
}

/// The mapping of a volume's slots to replica sets.
///
/// Changing the layout moves no data. An object stays where the layout at its creation placed it,
/// and the timestamp in its gfid identifies that layout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// Sorted by slot, without gaps.
    ranges: Vec<SlotRange>,
    /// Earlier layouts, oldest first.
    former: Vec<PastLayout>,
    mobility: Mobility,
    /// Whether an old client has ever been admitted: one that cannot follow a migrated directory.
    had_old_clients: bool,
    /// The set that stores the root directory.
    root: SetIndex,
    /// Sets that are being emptied, and get no new objects.
    draining: Vec<SetIndex>,
    /// Sets that were emptied and removed. They may still own slots.
    retired: Vec<SetIndex>,
    /// Whether a layout change is being prepared.
    fenced: bool,
    /// Sets that were lost and restarted empty.
    lost_sets: Vec<SetIndex>,
    /// The actual set of each object whose gfid maps to a different one.
    misplaced: BTreeMap<Gfid, SetIndex>,
}

/// Which objects may have migrated away from the replica set that the layout assigns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mobility {
    /// The volume has never been rebalanced.
    Nothing,
    /// Only regular files, which clients can follow even if they cannot follow directories.
    Files,
    /// Objects of any type.
    Everything,
}

/// An earlier layout and the time at which it was replaced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastLayout {
    /// The layout applies to objects whose gfid timestamp is before this time, in µs.
    pub until_us: u64,
    /// The slot ranges, sorted by slot.
    pub ranges: Vec<SlotRange>,
}

/// The reason why a list of slot ranges is not a valid layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// The slot belongs to no set.
    #[error("hash slot {0} belongs to no replica set")]
    Gap(u32),
    /// The slot belongs to two ranges, or starts a range that ends before it.
    #[error("the range starting at hash slot {0} overlaps another range or ends before it starts")]
    Overlap(u32),
    /// The slot number is out of range.
    #[error("hash slot {0} is out of range")]
    NoSuchSlot(u32),
}

impl Layout {
    /// Builds a layout (the mapping of hash slots to replica sets) from slot ranges, given in any
    /// order.
    ///
    /// # Errors
    /// Fails unless the ranges cover every slot exactly once.
    pub fn new(ranges: impl IntoIterator<Item = SlotRange>) -> Result<Self, LayoutError> {
        let mut ranges: Vec<SlotRange> = ranges.into_iter().collect();
        ranges.sort_by_key(|range| range.first);
        let mut next = 0;
        for range in &ranges {
            if range.first > next {
                return Err(LayoutError::Gap(next));
            }
            if range.first < next || range.last < range.first {
                return Err(LayoutError::Overlap(range.first));
            }
            if range.last >= u32::from(SLOTS) {
                return Err(LayoutError::NoSuchSlot(range.last));
            }
            next = range.last + 1;
        }
        if next < u32::from(SLOTS) {
            return Err(LayoutError::Gap(next));
        }
        Ok(Layout::of_ranges(ranges))
    }

    fn of_ranges(ranges: Vec<SlotRange>) -> Self {
        Layout {
            ranges,
            former: Vec::new(),
            mobility: Mobility::Nothing,
            had_old_clients: true,
            root: SetIndex(0),
            draining: Vec::new(),
            retired: Vec::new(),
            fenced: false,
            lost_sets: Vec::new(),
            misplaced: BTreeMap::new(),
        }
    }

    /// Attaches the volume's earlier layouts, oldest first. They are needed because an object stays
    /// where the layout at its creation placed it.
    ///
    /// # Errors
    /// Fails unless each earlier layout covers every hash slot exactly once.
    pub fn with_history(self, former: Vec<PastLayout>) -> Result<Self, LayoutError> {
        for one in &former {
            Layout::new(one.ranges.iter().copied())?;
        }
        Ok(Layout { former, ..self })
    }

    /// Sets which objects may have migrated. Protocol messages about them name their actual set.
    pub fn with_mobility(self, mobility: Mobility) -> Self {
        Layout { mobility, ..self }
    }

    /// Sets whether a client that cannot follow a migrated directory has ever been admitted.
    pub fn with_old_clients(self, had_old_clients: bool) -> Self {
        Layout {
            had_old_clients,
            ..self
        }
    }

    /// Returns whether a client that cannot follow a migrated directory may be mounted.
    pub fn admits_old_clients(&self) -> bool {
        self.had_old_clients && !self.moves_directories()
    }

    /// Sets the replica set that stores the root directory.
    pub fn with_root(self, root: SetIndex) -> Self {
        Layout { root, ..self }
    }

    /// Sets the list of replica sets that are being emptied.
    pub fn with_draining(self, draining: Vec<SetIndex>) -> Self {
        Layout { draining, ..self }
    }

    /// Returns whether `set` is being emptied, and must get no new objects.
    pub fn is_draining(&self, set: SetIndex) -> bool {
        self.draining.contains(&set)
    }

    /// Returns whether `set` may get new objects.
    pub fn accepts_objects(&self, set: SetIndex) -> bool {
        !self.is_draining(set) && !self.is_retired(set)
    }

    /// Sets the list of replica sets that have been removed.
    pub fn with_retired(self, retired: Vec<SetIndex>) -> Self {
        Layout { retired, ..self }
    }

    /// Returns whether `set` has been emptied and removed.
    pub fn is_retired(&self, set: SetIndex) -> bool {
        self.retired.contains(&set)
    }

    /// Sets whether the layout is fenced, which blocks object creation while the next layout is
    /// prepared.
    pub fn with_fence(self, fenced: bool) -> Self {
        Layout { fenced, ..self }
    }

    /// Returns whether object creation is blocked (fenced) while the next layout is being prepared.
    /// An object's creation time selects the layout that locates it, so every existing object must
    /// predate the next layout.
    pub fn is_fenced(&self) -> bool {
        self.fenced
    }

    /// Sets the list of replica sets that were permanently lost and restarted empty.
    pub fn with_lost_sets(self, lost_sets: Vec<SetIndex>) -> Self {
        Layout { lost_sets, ..self }
    }

    /// Returns whether `set` was permanently lost and restarted empty. Other sets may still have
    /// directory entries for its former objects.
    pub fn was_lost(&self, set: SetIndex) -> bool {
        self.lost_sets.contains(&set)
    }

    /// Sets the exceptions to the layout: objects stored in a different replica set than their gfid
    /// maps to.
    pub fn with_misplaced(self, misplaced: BTreeMap<Gfid, SetIndex>) -> Self {
        Layout { misplaced, ..self }
    }

    /// Returns how many more entries fit into the list of misplaced objects, which holds at most
    /// [`MISPLACED_MAX`]. An object is misplaced if it is stored in a different replica set than
    /// its gfid maps to.
    pub fn misplaced_capacity_left(&self) -> usize {
        MISPLACED_MAX.saturating_sub(self.misplaced.len())
    }

    /// Returns whether clock skew can explain why the object `gfid` is in replica set `set`,
    /// although its gfid maps to another set. This is the case if `set` owned the object's hash
    /// slot in an earlier layout: the creation time in the gfid may then select the wrong layout.
    ///
    /// Returns `false` if the object is already recorded as misplaced, or was created while the
    /// volume had a single set.
    pub fn may_be_misplaced(&self, gfid: Gfid, set: SetIndex) -> bool {
        let had_its_slot = |former: &PastLayout| set_in(&former.ranges, gfid.slot()) == set;
        gfid.is_placed()
            && !self.misplaced.contains_key(&gfid)
            && self.home_of(gfid) != set
            && self.former.iter().any(had_its_slot)
    }

    /// Returns whether a rebalance may have migrated files away from the replica set that the
    /// layout assigns.
    pub fn has_migrated(&self) -> bool {
        self.mobility != Mobility::Nothing
    }

    /// Returns whether directories, symlinks and special files may have migrated too.
    pub fn moves_directories(&self) -> bool {
        self.mobility == Mobility::Everything
    }

    /// Returns whether this layout has replaced an earlier one, as happens when replica sets are
    /// added to the volume.
    pub fn has_changed(&self) -> bool {
        !self.former.is_empty()
    }

    /// Returns the time at which this layout took effect, as a gfid timestamp in µs. Returns `None`
    /// if it is the volume's first layout.
    pub fn cut_over_us(&self) -> Option<u64> {
        self.former.last().map(|former| former.until_us)
    }

    /// Builds a layout that divides the hash slots evenly among `sets` replica sets. `sets` is
    /// clamped between 1 and the number of slots.
    pub fn even(sets: u32) -> Self {
        let slots = u32::from(SLOTS);
        let sets = sets.clamp(1, slots);
        let begin = |set: u32| (u64::from(slots) * u64::from(set) / u64::from(sets)) as u32;
        let share = |set| SlotRange {
            first: begin(set),
            last: begin(set + 1) - 1,
            set: SetIndex(set),
        };
        Layout::of_ranges((0..sets).map(share).collect())
    }

    /// Builds a layout that assigns each hash slot to the replica set returned by `set_of`.
    pub fn from_fn(set_of: impl Fn(Slot) -> SetIndex) -> Self {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for slot in 0..SLOTS {
            let (at, set) = (u32::from(slot), set_of(Slot::new(slot)));
            match ranges.last_mut() {
                Some(last) if last.set == set => last.last = at,
                _ => ranges.push(SlotRange {
                    first: at,
                    last: at,
                    set,
                }),
            }
        }
        Layout::of_ranges(ranges)
    }

    /// Returns the slot assignment after adding `more` replica sets, numbered from `first`. They get
    /// the slots of retired sets, and what the other sets have beyond an equal share. The result has
    /// only slot ranges: history, flags and exception lists are not carried over.
    pub fn with_more_sets(&self, first: u32, more: u32) -> Self {
        let share = usize::from(SLOTS) / (self.sets().count() + more as usize);
        let (mut owned, mut reassigned) = (BTreeMap::new(), Vec::new());
        for slot in (0..SLOTS).map(Slot::new) {
            let set = self.set_of(slot);
            let count: &mut usize = owned.entry(set).or_default();
            *count += 1;
            if *count > share || self.is_retired(set) {
                reassigned.push(slot);
            }
        }
        Layout::from_fn(|slot| match reassigned.binary_search(&slot) {
            Ok(at) => {
                SetIndex(first + (at as u64 * u64::from(more) / reassigned.len() as u64) as u32)
            }
            Err(_) => self.set_of(slot),
        })
    }

    /// Returns the current ranges of hash slots with their replica sets, sorted by slot.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// Returns the replica set that currently owns the hash slot `slot`, and so stores new objects
    /// with that slot.
    pub fn set_of(&self, slot: Slot) -> SetIndex {
        set_in(&self.ranges, slot)
    }

    /// Returns the replica set that the layout assigns to `gfid`: the set that owned its hash slot
    /// when the object was created. An entry in the list of misplaced objects overrides this.
    /// Objects created while the volume had a single set map to set 0. Migrations are ignored,
    /// except that of the root directory, whose set also has the versions directory.
    pub fn home_of(&self, gfid: Gfid) -> SetIndex {
        if gfid == Gfid::ROOT || gfid == Gfid::SPLIT {
            return self.root;
        }
        if !gfid.is_placed() {
            return SetIndex(0);
        }
        if let Some(set) = self.misplaced.get(&gfid) {
            return *set;
        }
        let created_under = |former: &&PastLayout| is_before(gfid.clock_us(), former.until_us);
        let ranges = self.former.iter().find(created_under).map(|it| &it.ranges);
        set_in(ranges.unwrap_or(&self.ranges), gfid.slot())
    }

    /// Returns a hash slot for new objects that should be stored in the same replica set as
    /// `directory`, which is `home`. Prefers the slot in the directory's gfid, and otherwise picks
    /// another slot of that set. Returns slot 0 if the set owns no slots.
    pub fn slot_of(&self, directory: Gfid, home: SetIndex) -> Slot {
        match directory.is_placed() && self.set_of(directory.slot()) == home {
            true => directory.slot(),
            false => self.slot_in(home, directory.lo).unwrap_or_default(),
        }
    }

    /// Returns the hash slots that `set` currently owns.
    pub fn slots_of(&self, set: SetIndex) -> impl Iterator<Item = Slot> {
        let ranges = self.ranges.iter().filter(move |range| range.set == set);
        let slots = ranges.flat_map(|range| range.first..=range.last);
        slots.map(|slot| Slot::new(slot as u16))
    }

    /// Picks one of the hash slots that `set` owns, selected by `hash`. Returns `None` if the set
    /// owns no slots.
    pub fn slot_in(&self, set: SetIndex, hash: u64) -> Option<Slot> {
        let of_set = || self.ranges.iter().filter(|range| range.set == set);
        let count: u32 = of_set().map(SlotRange::len).sum();
        let mut nth = (hash % u64::from(count.max(1))) as u32;
        for range in of_set() {
            if nth < range.len() {
                return Some(Slot::new((range.first + nth) as u16));
            }
            nth -= range.len();
        }
        None
    }

    /// Returns the volume's replica sets in ascending order, without the retired ones.
    pub fn sets(&self) -> impl Iterator<Item = SetIndex> + use<> {
        let mut sets: BTreeSet<SetIndex> = self.ranges.iter().map(|range| range.set).collect();
        sets.retain(|set| !self.is_retired(*set));
        sets.into_iter()
    }
}

fn set_in(ranges: &[SlotRange], slot: Slot) -> SetIndex {
    let slot = u32::from(slot.get());
    let at = ranges.partition_point(|range| range.last < slot);
    ranges[at].set
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::CLOCK_MASK;

    fn range(first: u32, last: u32, set: u32) -> SlotRange {
        let set = SetIndex(set);
        SlotRange { first, last, set }
    }

    #[test]
    fn each_slot_belongs_to_the_set_of_its_range() {
        let ranges = [range(8192, 16383, 1), range(0, 99, 0), range(100, 8191, 2)];
        let layout = Layout::new(ranges).unwrap();
        for (slot, set) in [(0, 0), (99, 0), (100, 2), (8191, 2), (8192, 1), (16383, 1)] {
            assert_eq!(layout.set_of(Slot::new(slot)), SetIndex(set), "slot {slot}");
        }
        assert_eq!(
            layout.sets().map(|set| set.0).collect::<Vec<_>>(),
            [0, 1, 2]
        );
    }

    #[test]
    fn a_hash_picks_any_slot_of_a_set_and_no_other() {
        let ranges = [range(0, 9, 0), range(10, 16379, 1), range(16380, 16383, 0)];
        let layout = Layout::new(ranges).unwrap();
        let picked: std::collections::BTreeSet<u16> = (0..1000)
            .filter_map(|hash| layout.slot_in(SetIndex(0), hash))
            .map(Slot::get)
            .collect();
        assert_eq!(picked, (0..10).chain(16380..16384).collect());
        assert_eq!(layout.slot_in(SetIndex(2), 7), None);
    }

    #[test]
    fn equal_shares_differ_by_one_slot_at_most() {
        for sets in [1, 2, 3, 5, 1000, 16384] {
            let layout = Layout::even(sets);
            assert_eq!(
                Layout::new(layout.ranges().iter().copied()),
                Ok(layout.clone())
            );
            let sizes: Vec<u32> = layout
                .ranges()
                .iter()
                .map(|r| r.last + 1 - r.first)
                .collect();
            assert_eq!(sizes.len() as u32, sets);
            let (least, most) = (sizes.iter().min(), sizes.iter().max());
            assert!(
                most.unwrap() - least.unwrap() <= 1,
                "{sets} sets: {sizes:?}"
            );
        }
    }

    #[test]
    fn added_sets_get_equal_shares() {
        let mut layout = Layout::even(1);
        assert_eq!(layout.with_more_sets(1, 1), Layout::even(2));
        for sets in 1..20 {
            let before = layout.clone();
            layout = layout.with_more_sets(sets, 1);
            let share = usize::from(SLOTS) / (sets as usize + 1);
            for set in (0..=sets).map(SetIndex) {
                let slots = layout.slots_of(set).count();
                assert!(slots.abs_diff(share) <= 20, "{slots} of {sets} sets");
                let moved = |slot: &Slot| set.0 < sets && before.set_of(*slot) != set;
                assert!(!layout.slots_of(set).any(|slot| moved(&slot)));
            }
        }
        assert!(layout.ranges().len() < 250, "{}", layout.ranges().len());
        let grown = Layout::even(3).with_more_sets(3, 3);
        let sets: std::collections::BTreeSet<SetIndex> = grown.sets().collect();
        assert_eq!(sets.len(), 6);
    }

    #[test]
    fn every_set_keeps_slots_however_often_sets_come_and_go() {
        let (mut layout, mut retired) = (Layout::even(1), Vec::new());
        for added in 1..300 {
            layout = layout
                .with_retired(retired.clone())
                .with_more_sets(added, 1);
            assert_eq!(layout.sets().count(), added as usize + 1 - retired.len());
            retired.extend((added % 3 == 0).then_some(SetIndex(added / 3)));
        }
    }

    #[test]
    fn object_keeps_its_home_set_across_layout_changes() {
        let gfid = |clock_us| Gfid::new(Slot::new(SLOTS - 1), clock_us, 4);
        let (first, second) = (Layout::even(1), Layout::even(2));
        let former = |until_us, layout: &Layout| PastLayout {
            until_us,
            ranges: layout.ranges().to_vec(),
        };
        let formers = vec![former(1_000, &first), former(2_000, &second)];
        let layout = second.with_more_sets(2, 1).with_history(formers).unwrap();
        let created = [999, 1_000, 1_999, 2_000, CLOCK_MASK / 4].map(gfid);
        assert_eq!(created.map(|it| layout.home_of(it).0), [0, 1, 1, 2, 2]);
        assert_eq!(
            layout.home_of(gfid(CLOCK_MASK)).0,
            0,
            "the timestamp wrapped around"
        );
        // New objects in a directory are placed in the directory's home set.
        for directory in created {
            let slot = layout.slot_of(directory, layout.home_of(directory));
            assert_eq!(layout.set_of(slot), layout.home_of(directory));
        }
        assert_eq!(layout.slot_of(created[4], SetIndex(2)), created[4].slot());
        assert!(layout.has_changed() && !first.has_changed());
    }

    #[test]
    fn gaps_and_overlaps_are_rejected() {
        let refused = |ranges: &[SlotRange]| Layout::new(ranges.iter().copied()).unwrap_err();
        assert_eq!(refused(&[]), LayoutError::Gap(0));
        assert_eq!(refused(&[range(0, 16382, 0)]), LayoutError::Gap(16383));
        assert_eq!(
            refused(&[range(0, 9, 0), range(11, 16383, 1)]),
            LayoutError::Gap(10)
        );
        assert_eq!(
            refused(&[range(0, 9, 0), range(9, 16383, 1)]),
            LayoutError::Overlap(9)
        );
        assert_eq!(
            refused(&[range(0, 9, 0), range(10, 3, 1)]),
            LayoutError::Overlap(10)
        );
        assert_eq!(
            refused(&[range(0, 16384, 0)]),
            LayoutError::NoSuchSlot(16384)
        );
    }
}
