//! Which replica set each slot of a volume belongs to.
//!
//! A volume that gets more sets gets a new version of its layout. Clients and bricks name the version that they
//! know in each request and reply, and who knows an older one waits for the newer. So nobody judges a name by
//! another layout than the one who asked.

use std::collections::BTreeMap;

use super::{SLOTS, Slot};
use crate::Gfid;
use crate::ids::is_before;

/// Misplaced objects of one volume. Every view carries them.
pub const MISPLACED_MAX: usize = 10_000;

/// A replica set's number in its volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SetIndex(pub u32);

/// The slots `first` to `last` belong to `set`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotRange {
    /// The lowest slot.
    pub first: u32,
    /// The highest slot.
    pub last: u32,
    /// Their replica set.
    pub set: SetIndex,
}

impl SlotRange {
    fn len(&self) -> u32 {
        self.last + 1 - self.first
    }
}

impl SetIndex {
    /// As messages name the set in which an object lives: 0 is left for the one that the layout says.
    pub fn to_home(set: Option<SetIndex>) -> u32 {
        set.map_or(0, |set| set.0 + 1)
    }

    /// The reverse of [`SetIndex::to_home`].
    pub fn of_home(home: u32) -> Option<SetIndex> {
        home.checked_sub(1).map(SetIndex)
    }
}

/// Which replica set each slot of a volume belongs to.
///
/// A layout that changes moves nothing: an object lives where the layout of its birth says, which the clock in
/// its gfid tells.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// In the order of their slots, without a gap.
    ranges: Vec<SlotRange>,
    /// Oldest first.
    former: Vec<Former>,
    /// Files may live in other sets.
    relocated: bool,
    /// It is about to change.
    fenced: bool,
    /// Sets that have lost their objects once.
    given_up: Vec<SetIndex>,
    /// Objects that live elsewhere than their gfids say.
    misplaced: BTreeMap<Gfid, SetIndex>,
}

/// A layout that held until some time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Former {
    /// For objects whose clock is before this, in µs.
    pub until_us: u64,
    /// Its ranges, in the order of their slots.
    pub ranges: Vec<SlotRange>,
}

/// Why ranges of slots are no layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// It belongs to no set.
    #[error("slot {0} belongs to no replica set")]
    Gap(u32),
    /// It belongs to two ranges, or a range ends before it begins.
    #[error("slot {0} belongs to two replica sets")]
    Overlap(u32),
    /// There is no such slot.
    #[error("there is no slot {0}")]
    NoSuchSlot(u32),
}

impl Layout {
    /// The layout made of these ranges, in any order.
    ///
    /// # Errors
    /// When a slot belongs to no set or to two.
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
        Ok(Layout {
            ranges,
            former: Vec::new(),
            relocated: false,
            fenced: false,
            given_up: Vec::new(),
            misplaced: BTreeMap::new(),
        })
    }

    /// The same layout, after others, oldest first.
    ///
    /// # Errors
    /// When a slot belonged to no set or to two.
    pub fn after(self, former: Vec<Former>) -> Result<Self, LayoutError> {
        for one in &former {
            Layout::new(one.ranges.iter().copied())?;
        }
        Ok(Layout { former, ..self })
    }

    /// The same layout, of a volume whose files may have moved to other sets. Whoever names one says where it is.
    pub fn with_relocated(self, relocated: bool) -> Self {
        Layout { relocated, ..self }
    }

    /// The same layout, fenced or not.
    pub fn with_fence(self, fenced: bool) -> Self {
        Layout { fenced, ..self }
    }

    /// Whether the next layout is being prepared. No object is created meanwhile, so that its
    /// cut-over can be put behind every gfid that exists.
    pub fn is_fenced(&self) -> bool {
        self.fenced
    }

    /// The same layout, of a volume in which these sets were lost and started empty.
    pub fn with_given_up(self, given_up: Vec<SetIndex>) -> Self {
        Layout { given_up, ..self }
    }

    /// Whether a set was lost and started empty. Names of its former objects remain in other sets.
    pub fn was_given_up(&self, set: SetIndex) -> bool {
        self.given_up.contains(&set)
    }

    /// The same layout, with exceptions.
    pub fn with_misplaced(self, misplaced: BTreeMap<Gfid, SetIndex>) -> Self {
        Layout { misplaced, ..self }
    }

    /// How many more exceptions it can take.
    pub fn room_for_misplaced(&self) -> usize {
        MISPLACED_MAX.saturating_sub(self.misplaced.len())
    }

    /// Whether an object that is stored in `set` may have been made there under a former layout,
    /// although its clock is behind the end of that layout.
    pub fn may_be_misplaced(&self, gfid: Gfid, set: SetIndex) -> bool {
        let had_its_slot = |former: &Former| set_in(&former.ranges, gfid.slot()) == set;
        gfid.is_placed()
            && !self.misplaced.contains_key(&gfid)
            && self.home_of(gfid) != set
            && self.former.iter().any(had_its_slot)
    }

    /// Whether files may live elsewhere.
    pub fn has_relocated(&self) -> bool {
        self.relocated
    }

    /// Whether other layouts came before.
    pub fn has_changed(&self) -> bool {
        !self.former.is_empty()
    }

    /// The clock in gfids from which on this layout holds; `None` if it is the first.
    pub fn cut_over_us(&self) -> Option<u64> {
        self.former.last().map(|former| former.until_us)
    }

    /// Equal shares for `sets` replica sets, at least one and at most one for each slot.
    pub fn even(sets: u32) -> Self {
        let slots = u32::from(SLOTS);
        let sets = sets.clamp(1, slots);
        let begin = |set: u32| (u64::from(slots) * u64::from(set) / u64::from(sets)) as u32;
        let share = |set| SlotRange {
            first: begin(set),
            last: begin(set + 1) - 1,
            set: SetIndex(set),
        };
        Layout {
            ranges: (0..sets).map(share).collect(),
            former: Vec::new(),
            relocated: false,
            fenced: false,
            given_up: Vec::new(),
            misplaced: BTreeMap::new(),
        }
    }

    /// The layout in which `set_of` says whose each slot is.
    pub fn of_slots(set_of: impl Fn(Slot) -> SetIndex) -> Self {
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
        Layout {
            ranges,
            former: Vec::new(),
            relocated: false,
            fenced: false,
            given_up: Vec::new(),
            misplaced: BTreeMap::new(),
        }
    }

    /// The layout of a volume that had `sets` replica sets and gets `more`: each old one gives them an equal
    /// share of its slots, and keeps its lowest.
    pub fn with_more_sets(&self, sets: u32, more: u32) -> Self {
        let mut given: Vec<Slot> = Vec::new();
        for set in (0..sets).map(SetIndex) {
            let slots: Vec<Slot> = self.slots_of(set).collect();
            let all = u64::from(sets) + u64::from(more);
            let kept = (slots.len() as u64 * u64::from(sets)).div_ceil(all.max(1));
            given.extend(&slots[kept as usize..]);
        }
        given.sort_unstable();
        Layout::of_slots(|slot| match given.binary_search(&slot) {
            Ok(at) => SetIndex(sets + (at as u64 * u64::from(more) / given.len() as u64) as u32),
            Err(_) => self.set_of(slot),
        })
    }

    /// Its ranges, in the order of their slots.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// The replica set that a slot belongs to: what is new in it lives there.
    pub fn set_of(&self, slot: Slot) -> SetIndex {
        set_in(&self.ranges, slot)
    }

    /// The replica set in which an object lives.
    pub fn home_of(&self, gfid: Gfid) -> SetIndex {
        if !gfid.is_placed() {
            return SetIndex(0);
        }
        if let Some(set) = self.misplaced.get(&gfid) {
            return *set;
        }
        let born_then = |former: &&Former| is_before(gfid.clock_us(), former.until_us);
        let ranges = self.former.iter().find(born_then).map(|it| &it.ranges);
        set_in(ranges.unwrap_or(&self.ranges), gfid.slot())
    }

    /// The slot in which new things begin that stay with a directory. It is the directory's own, if that still
    /// belongs to the set in which the directory lives.
    pub fn slot_of(&self, directory: Gfid) -> Slot {
        let home = self.home_of(directory);
        match directory.is_placed() && self.set_of(directory.slot()) == home {
            true => directory.slot(),
            false => self.slot_in(home, directory.lo).unwrap_or_default(),
        }
    }

    /// The slots of a set.
    pub fn slots_of(&self, set: SetIndex) -> impl Iterator<Item = Slot> {
        let ranges = self.ranges.iter().filter(move |range| range.set == set);
        let slots = ranges.flat_map(|range| range.first..=range.last);
        slots.map(|slot| Slot::new(slot as u16))
    }

    /// One of a set's slots, picked by a hash; `None` = it has none.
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

    /// The sets that slots belong to, each range's.
    pub fn sets(&self) -> impl Iterator<Item = SetIndex> {
        self.ranges.iter().map(|range| range.set)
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
            [0, 2, 1]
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
    fn a_volume_that_grows_gives_new_sets_equal_shares() {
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
    fn an_object_stays_where_it_was_born() {
        let gfid = |clock_us| Gfid::new(Slot::new(SLOTS - 1), clock_us, 4);
        let (first, second) = (Layout::even(1), Layout::even(2));
        let former = |until_us, layout: &Layout| Former {
            until_us,
            ranges: layout.ranges().to_vec(),
        };
        let formers = vec![former(1_000, &first), former(2_000, &second)];
        let layout = second.with_more_sets(2, 1).after(formers).unwrap();
        let born = [999, 1_000, 1_999, 2_000, CLOCK_MASK / 4].map(gfid);
        assert_eq!(born.map(|it| layout.home_of(it).0), [0, 1, 1, 2, 2]);
        assert_eq!(
            layout.home_of(gfid(CLOCK_MASK)).0,
            0,
            "the clock began anew"
        );
        // What is new in a directory begins in the set where that lives.
        for directory in born {
            let slot = layout.slot_of(directory);
            assert_eq!(layout.set_of(slot), layout.home_of(directory));
        }
        assert_eq!(layout.slot_of(born[4]), born[4].slot());
        assert!(layout.has_changed() && !first.has_changed());
    }

    #[test]
    fn a_slot_of_no_set_or_of_two_is_refused() {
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
