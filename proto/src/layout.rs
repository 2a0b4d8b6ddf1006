//! Helpers for a volume's layout and replica sets as stored in the registry.

use mortar_common::placement::{Layout, LayoutError, Mobility, PastLayout, SetIndex, SlotRange};

use crate::registry::{self, Epoch, ReplicaSet, Volume};

impl Volume {
    /// Returns the peer that runs the volume's background jobs: the host of its first replica set's primary.
    /// Returns `None` unless the volume is started.
    pub fn job_peer(&self) -> Option<u64> {
        let primary = self.sets.first()?.epoch.as_ref()?.primary;
        let brick = self.bricks.iter().find(|it| it.id == primary)?;
        (self.status() == crate::registry::VolumeStatus::VolumeStarted).then_some(brick.peer)
    }

    /// Returns whether the volume has, or has had, several replica sets. Its bricks may then hold
    /// directory entries for objects in other sets.
    pub fn is_distributed(&self) -> bool {
        self.sets.len() > 1 || !self.retired_sets.is_empty()
    }

    /// Returns the replica set with the number `index`, unless it has been removed.
    pub fn set(&self, index: u32) -> Option<&ReplicaSet> {
        self.sets.iter().find(|set| set.index == index)
    }

    /// Returns the index that the next new replica set gets.
    pub fn next_set_index(&self) -> u32 {
        (self.sets.len() + self.retired_sets.len()) as u32
    }

    /// Returns the replica set that contains the brick with id `brick`, if any.
    pub fn set_with(&self, brick: u64) -> Option<&ReplicaSet> {
        self.sets.iter().find(|set| set.bricks.contains(&brick))
    }

    /// Returns the index of the replica set that contains `brick`, or 0 if none does.
    pub fn set_of(&self, brick: u64) -> u32 {
        self.set_with(brick).map_or(0, |set| set.index)
    }

    /// Splits the brick ids of `set` into its original bricks (the first `replica` ids, one per
    /// replica of the volume) and the new bricks that the set is migrating to. The second slice is
    /// empty if the set is not migrating. Neither has outgoing bricks.
    pub fn old_and_new_bricks<'a>(&self, set: &'a ReplicaSet) -> (&'a [u64], &'a [u64]) {
        let (replica, staying) = (self.replica.max(1) as usize, set.staying());
        staying.split_at(replica.min(staying.len()))
    }

    /// Returns the member of a replica set that has this id.
    pub fn brick(&self, id: u64) -> Option<&registry::Brick> {
        self.bricks.iter().find(|it| it.id == id)
    }

    /// Builds the volume's [`Layout`], the map from hash slots to replica sets, from this registry
    /// record. The result also carries the other data needed to locate and place objects, such as
    /// earlier layouts and lost replica sets.
    ///
    /// # Errors
    /// Fails unless the current and each earlier layout cover every slot exactly once.
    pub fn layout(&self) -> Result<Layout, LayoutError> {
        let former = self.former_layouts.iter().map(|former| PastLayout {
            until_us: former.until_us,
            ranges: former.ranges.iter().map(read_range).collect(),
        });
        let layout = Layout::new(self.layout.iter().map(read_range))?;
        let layout = layout.with_mobility(match (self.moves_directories, self.rebalance) {
            (true, _) => Mobility::Everything,
            (false, Some(_)) => Mobility::Files,
            (false, None) => Mobility::Nothing,
        });
        let draining = self.sets.iter().filter(|set| set.drain != 0);
        let layout = layout.with_draining(draining.map(|set| SetIndex(set.index)).collect());
        let layout = layout.with_retired(self.retired_sets.iter().copied().map(SetIndex).collect());
        let layout = layout.with_old_clients(!self.has_no_old_clients);
        let layout = layout.with_root(SetIndex(self.root_set));
        let layout = layout.with_fence(self.layout_fenced);
        let lost_sets = self.sets.iter().filter(|set| set.given_up);
        let layout = layout.with_lost_sets(lost_sets.map(|set| SetIndex(set.index)).collect());
        let misplaced = self.misplaced.iter().map(|object| {
            let (hi, lo) = (object.gfid_hi, object.gfid_lo);
            (mortar_common::Gfid { hi, lo }, SetIndex(object.set))
        });
        layout
            .with_misplaced(misplaced.collect())
            .with_history(former.collect())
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
    /// Returns the members that are not outgoing.
    pub fn staying(&self) -> &[u64] {
        &self.bricks[..self.bricks.len().saturating_sub(self.outgoing.len())]
    }

    /// Returns the successors that are still being copied.
    pub fn copy_targets(&self) -> impl Iterator<Item = u64> {
        let staying = self.staying().iter().copied();
        staying.filter(|it| self.filling.contains(it))
    }

    /// Returns the number of bricks that the current epoch lists.
    pub fn in_sync_count(&self) -> usize {
        self.epoch.as_ref().map_or(0, |it| it.in_sync.len())
    }

    /// Returns whether the replica set's current epoch lists `brick` as in sync, so that it has all
    /// acknowledged changes. Returns `false` if the set has no epoch yet.
    pub fn is_in_sync(&self, brick: u64) -> bool {
        self.epoch.as_ref().is_some_and(|epoch| epoch.lists(brick))
    }

    /// Returns the newest epoch with a number below `before` that lists `brick` as in sync.
    pub fn last_in_sync(&self, brick: u64, before: u64) -> Option<&Epoch> {
        let epochs = self.history.iter().chain(&self.epoch);
        epochs
            .filter(|epoch| epoch.number < before && epoch.lists(brick))
            .max_by_key(|epoch| epoch.number)
    }
}

impl Epoch {
    /// Returns whether this epoch lists `brick` as in sync.
    pub fn lists(&self, brick: u64) -> bool {
        self.in_sync.iter().any(|entry| entry.brick == brick)
    }
}

/// Converts the current hash slot ranges of `layout` to the protobuf form that the registry stores.
pub fn to_ranges(layout: &Layout) -> Vec<registry::SlotRange> {
    let range = |range: &SlotRange| registry::SlotRange {
        first: range.first,
        last: range.last,
        set: range.set.0,
    };
    layout.ranges().iter().map(range).collect()
}
