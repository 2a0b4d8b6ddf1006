//! Chooses the replica set for new objects in a distributed volume.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::placement::policy::{NewKind, Placement, SetSelector, SetSpace};
use mortar_common::placement::{SetIndex, Slot, name_hash, name_slot};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, StatFs};

use crate::cache::NodeId;
use crate::fs::Fs;

/// TTL of the cached free space of the replica sets.
const SPACE_TTL: Duration = Duration::from_secs(10);

/// The cached free space of each replica set.
#[derive(Debug, Default)]
pub struct SetSpaceCache(Mutex<SetSpaceState>);

#[derive(Debug, Default)]
struct SetSpaceState {
    space: Option<(Instant, Arc<SetSelector>)>,
    /// Replica sets that recently failed a write with ENOSPC.
    full: BTreeMap<SetIndex, Instant>,
}

impl SetSpaceCache {
    fn lock(&self) -> MutexGuard<'_, SetSpaceState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_full(&self, set: SetIndex) -> bool {
        let full = &self.lock().full;
        full.get(&set)
            .is_some_and(|since| since.elapsed() < SPACE_TTL)
    }
}

/// Depth of the mounted directory below the volume's root directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountDepth(pub usize);

impl Fs {
    /// Chooses the replica set for a new object and generates a gfid that routes to that set. A
    /// gfid embeds a hash slot, which the volume's layout maps to a set. The choice follows the
    /// parent directory's placement policy and avoids full sets. In a volume of one set, the slot
    /// is a hash of the name.
    pub(in crate::fs) fn new_gfid(&self, parent: Gfid, name: &[u8], new: NewKind) -> Gfid {
        let Some(layout) = self.router.layout() else {
            return self.gfids.generate(name_slot(parent, name));
        };
        let parent_slot = layout.slot_of(parent);
        let slot = match self.placement_in(parent, parent_slot, new) {
            Placement::In(slot) if !self.set_space.is_full(layout.set_of(slot)) => slot,
            Placement::In(_) | Placement::Independent => {
                let space = self.space_of_sets();
                let drawn = space.choose_slot(name_hash(parent, name), &layout);
                drawn.unwrap_or(parent_slot)
            }
        };
        self.gfids.generate_in(&layout, slot)
    }

    /// Decides where to store a new child of the directory `parent`, according to that directory's
    /// placement policy. Returns either a hash slot, which determines the replica set, or
    /// `Independent`, which lets the caller pick any set.
    ///
    /// If the policy is unknown, returns `Independent` for a child of the root. Any other child
    /// gets the parent's hash slot, `parent_slot`.
    fn placement_in(&self, parent: Gfid, parent_slot: Slot, new: NewKind) -> Placement {
        let node = self.inodes.node(parent);
        let policy = self.inodes.last_attrs(node).and_then(|attrs| attrs.begins);
        let code = match (policy, new) {
            // No policy was reported: the parent's replica set runs an older release.
            (None, _) if parent == Gfid::ROOT => return Placement::Independent,
            (None, _) => return Placement::In(parent_slot),
            (Some(policy), NewKind::File) => policy.files,
            (Some(policy), NewKind::Directory) if self.is_top_level_dir(node) => policy.top_folders,
            (Some(policy), NewKind::Directory) => policy.folders,
        };
        Placement::from_code(code, parent_slot)
    }

    /// Returns whether `dir` is a direct child of the volume's root directory.
    fn is_top_level_dir(&self, dir: NodeId) -> bool {
        let in_mount = || self.dir_locations.get(dir).map(|place| place.parent);
        match self.mount_depth {
            MountDepth(0) => in_mount() == Some(NodeId::ROOT),
            MountDepth(1) => dir == NodeId::ROOT,
            MountDepth(_) => false,
        }
    }

    /// Generates the gfid of a new object that must be stored in the same replica set as its
    /// `parent` directory.
    pub(in crate::fs) fn colocated_gfid(&self, parent: Gfid, name: &[u8]) -> Gfid {
        match self.router.layout() {
            Some(layout) => self.gfids.generate_in(&layout, layout.slot_of(parent)),
            None => self.gfids.generate(name_slot(parent, name)),
        }
    }

    /// Discards the cached free space of the replica sets, so that the next placement queries them
    /// again. Called when a set turns out to be down.
    pub(in crate::fs) fn invalidate_set_space(&self) {
        self.set_space.lock().space = None;
    }

    /// Marks the replica set that stores `file` as full after an ENOSPC, so that new objects are
    /// placed in other sets for the next 10 s. Also discards the cached free space if the set was
    /// not yet marked. Does nothing in a volume of one set.
    pub(in crate::fs) fn mark_set_full(&self, file: Gfid) {
        if self.router.layout().is_none() {
            return;
        }
        let set = self.home_of(file);
        let is_newly_full = !self.set_space.is_full(set);
        let mut state = self.set_space.lock();
        state.full.insert(set, Instant::now());
        if is_newly_full {
            state.space = None;
            tracing::info!(
                set = set.0,
                "replica set is full: new files are placed in other sets that have free space"
            );
        }
    }

    fn space_of_sets(&self) -> Arc<SetSelector> {
        if let Some((since, space)) = &self.set_space.lock().space
            && since.elapsed() < SPACE_TTL
        {
            return space.clone();
        }
        let sets = self.router.set_count();
        let space = (0..sets).map(|set| self.query_set_space(SetIndex(set)));
        let space = Arc::new(SetSelector::new(space.collect()));
        self.set_space.lock().space = Some((Instant::now(), space.clone()));
        space
    }

    /// Queries the free and used bytes of a replica set. Returns zeros if the query fails or the
    /// set returned ENOSPC in the last 10 s, so that new objects are placed elsewhere.
    fn query_set_space(&self, set: SetIndex) -> SetSpace {
        let sizes = match self.set_space.is_full(set) {
            true => Err(FsError::NoSpace),
            false => self.statfs_of_set(Caller::default(), set),
        };
        let bytes = |sizes: StatFs, blocks: u64| blocks.saturating_mul(sizes.block_size);
        sizes.map_or(
            SetSpace {
                free_bytes: 0,
                used_bytes: 0,
            },
            |sizes| SetSpace {
                free_bytes: bytes(sizes, sizes.blocks_available),
                used_bytes: bytes(sizes, sizes.blocks.saturating_sub(sizes.blocks_free)),
            },
        )
    }
}
