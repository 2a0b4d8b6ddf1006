//! Chooses the replica set for new objects in a distributed volume.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::placement::begin::{Begin, New, Room, Rooms};
use mortar_common::placement::{SetIndex, Slot, name_hash, name_slot};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, StatFs};

use super::Fs;
use crate::cache::NodeId;

/// TTL of the cached free space of the replica sets.
const ROOMS_AGE: Duration = Duration::from_secs(10);

/// The cached free space of each replica set.
#[derive(Debug, Default)]
pub struct KnownRooms(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    rooms: Option<(Instant, Arc<Rooms>)>,
    /// Replica sets that recently failed a write with ENOSPC.
    full: BTreeMap<SetIndex, Instant>,
}

impl KnownRooms {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_full(&self, set: SetIndex) -> bool {
        let full = &self.lock().full;
        full.get(&set)
            .is_some_and(|since| since.elapsed() < ROOMS_AGE)
    }
}

/// Depth of the mounted directory below the volume's root directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoldersAbove(pub usize);

impl Fs {
    /// Generates the gfid of a new object, whose slot determines the replica set that stores it.
    /// Follows the parent's placement policy and avoids full sets. In a volume of one set, the slot
    /// is a hash of the name.
    pub(super) fn new_gfid(&self, parent: Gfid, name: &[u8], new: New) -> Gfid {
        let Some(layout) = self.router.layout() else {
            return self.gfids.make(name_slot(parent, name));
        };
        let here = layout.slot_of(parent);
        let slot = match self.told_begin(parent, here, new) {
            Begin::In(slot) if !self.rooms.is_full(layout.set_of(slot)) => slot,
            Begin::In(_) | Begin::Apart => {
                let rooms = self.rooms();
                let drawn = rooms.draw(name_hash(parent, name), &layout);
                drawn.unwrap_or(here)
            }
        };
        self.gfids.make_in(&layout, slot)
    }

    /// Returns the placement for a new file or subdirectory of `parent`, from the policy in the
    /// parent's cached attributes. `here` is the parent's own slot.
    fn told_begin(&self, parent: Gfid, here: Slot, new: New) -> Begin {
        let node = self.inodes.node(parent);
        let told = self.inodes.last(node).and_then(|attrs| attrs.begins);
        let code = match (told, new) {
            // No policy was reported: the parent's replica set runs an older release.
            (None, _) if parent == Gfid::ROOT => return Begin::Apart,
            (None, _) => return Begin::In(here),
            (Some(told), New::File) => told.files,
            (Some(told), New::Folder) if self.is_in_root(node) => told.top_folders,
            (Some(told), New::Folder) => told.folders,
        };
        Begin::from_code(code, here)
    }

    /// Returns whether `dir` is a direct child of the volume's root directory.
    fn is_in_root(&self, dir: NodeId) -> bool {
        let in_mount = || self.places.of(dir).map(|place| place.parent);
        match self.above {
            FoldersAbove(0) => in_mount() == Some(NodeId::ROOT),
            FoldersAbove(1) => dir == NodeId::ROOT,
            FoldersAbove(_) => false,
        }
    }

    /// Generates the gfid of a new object that must be stored in the same replica set as its
    /// `parent` directory.
    pub(super) fn gfid_beside(&self, parent: Gfid, name: &[u8]) -> Gfid {
        match self.router.layout() {
            Some(layout) => self.gfids.make_in(&layout, layout.slot_of(parent)),
            None => self.gfids.make(name_slot(parent, name)),
        }
    }

    /// Discards the cached free space of the replica sets, so that the next placement queries them
    /// again. Called when a set turns out to be down.
    pub(super) fn look_at_rooms_again(&self) {
        self.rooms.lock().rooms = None;
    }

    /// Marks the replica set that stores `file` as full after an ENOSPC, so that new objects are
    /// placed in other sets for a while.
    pub(super) fn found_full(&self, file: Gfid) {
        if self.router.layout().is_none() {
            return;
        }
        let set = self.home_of(file);
        let is_news = !self.rooms.is_full(set);
        let mut known = self.rooms.lock();
        known.full.insert(set, Instant::now());
        if is_news {
            known.rooms = None;
            tracing::info!(
                set = set.0,
                "replica set is full: new files are placed in other sets that have free space"
            );
        }
    }

    fn rooms(&self) -> Arc<Rooms> {
        if let Some((since, rooms)) = &self.rooms.lock().rooms
            && since.elapsed() < ROOMS_AGE
        {
            return rooms.clone();
        }
        let sets = self.router.sets();
        let rooms = (0..sets).map(|set| self.room_of(SetIndex(set)));
        let rooms = Arc::new(Rooms::new(rooms.collect()));
        self.rooms.lock().rooms = Some((Instant::now(), rooms.clone()));
        rooms
    }

    /// Queries the free and used bytes of a replica set. Returns zeros for a set that is full or
    /// does not reply, so that nothing is placed in it.
    fn room_of(&self, set: SetIndex) -> Room {
        let sizes = match self.rooms.is_full(set) {
            true => Err(FsError::NoSpace),
            false => self.sizes_of(Caller::default(), set),
        };
        let bytes = |sizes: StatFs, blocks: u64| blocks.saturating_mul(sizes.block_size);
        sizes.map_or(
            Room {
                free_bytes: 0,
                used_bytes: 0,
            },
            |sizes| Room {
                free_bytes: bytes(sizes, sizes.blocks_available),
                used_bytes: bytes(sizes, sizes.blocks.saturating_sub(sizes.blocks_free)),
            },
        )
    }
}
