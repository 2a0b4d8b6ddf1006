//! A volume's layout and replica sets, as the registry keeps them.

use mortar_common::placement::{Former, Layout, LayoutError, SetIndex, SlotRange};

use crate::registry::{self, Epoch, Limits, ReplicaSet, Volume};

impl Volume {
    /// The replica set that has this brick.
    pub fn set_with(&self, brick: u64) -> Option<&ReplicaSet> {
        self.sets.iter().find(|set| set.bricks.contains(&brick))
    }

    /// The index of a brick's replica set.
    pub fn set_of(&self, brick: u64) -> u32 {
        self.set_with(brick).map_or(0, |set| set.index)
    }

    /// The bricks of a replica set, and those to which it moves, if it does.
    pub fn old_and_new<'a>(&self, set: &'a ReplicaSet) -> (&'a [u64], &'a [u64]) {
        let replica = self.replica.max(1) as usize;
        set.bricks.split_at(replica.min(set.bricks.len()))
    }

    /// Which replica set each slot of the volume belongs to, and did before.
    ///
    /// # Errors
    /// When a slot belongs to no set or to two.
    pub fn layout(&self) -> Result<Layout, LayoutError> {
        let former = self.former_layouts.iter().map(|former| Former {
            until_us: former.until_us,
            ranges: former.ranges.iter().map(read_range).collect(),
        });
        let layout = Layout::new(self.layout.iter().map(read_range))?;
        let layout = layout.with_relocated(self.rebalance.is_some());
        let layout = layout.with_fence(self.layout_fenced);
        let given_up = self.sets.iter().filter(|set| set.given_up);
        let layout = layout.with_given_up(given_up.map(|set| SetIndex(set.index)).collect());
        let misplaced = self.misplaced.iter().map(|object| {
            let (hi, lo) = (object.gfid_hi, object.gfid_lo);
            (mortar_common::Gfid { hi, lo }, SetIndex(object.set))
        });
        layout
            .with_misplaced(misplaced.collect())
            .after(former.collect())
    }
}

fn read_range(range: &registry::SlotRange) -> SlotRange {
    SlotRange {
        first: range.first,
        last: range.last,
        set: SetIndex(range.set),
    }
}

impl ReplicaSet {
    /// Whether this copy has all that was acknowledged.
    pub fn is_in_sync(&self, brick: u64) -> bool {
        self.epoch.as_ref().is_some_and(|epoch| epoch.lists(brick))
    }
}

impl Epoch {
    /// Whether this copy was in sync in it.
    pub fn lists(&self, brick: u64) -> bool {
        self.in_sync.iter().any(|copy| copy.brick == brick)
    }
}

impl Limits {
    /// What both can hold. 0 = not known.
    #[must_use]
    pub fn of_both(self, other: Limits) -> Limits {
        fn smaller<T: Ord + Default>(one: T, other: T) -> T {
            match one == T::default() || (other != T::default() && other < one) {
                true => other,
                false => one,
            }
        }
        Limits {
            links: smaller(self.links, other.links),
            xattr_bytes: smaller(self.xattr_bytes, other.xattr_bytes),
            file_bytes: smaller(self.file_bytes, other.file_bytes),
        }
    }
}

/// A layout's ranges, as the registry keeps them.
pub fn to_ranges(layout: &Layout) -> Vec<registry::SlotRange> {
    let range = |range: &SlotRange| registry::SlotRange {
        first: range.first,
        last: range.last,
        set: range.set.0,
    };
    layout.ranges().iter().map(range).collect()
}
