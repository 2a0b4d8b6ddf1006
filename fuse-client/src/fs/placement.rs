//! Where new objects begin in a volume of several replica sets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::placement::begin::{Begin, New, Room, Rooms};
use mortar_common::placement::{SetIndex, Slot, name_hash, name_slot};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, StatFs};

use super::Fs;
use crate::cache::NodeId;

/// The sets are asked for their room again after this.
const ROOMS_AGE: Duration = Duration::from_secs(10);

/// The room of each replica set, as it was told last.
#[derive(Debug, Default)]
pub struct KnownRooms(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    rooms: Option<(Instant, Arc<Rooms>)>,
    /// Sets that lately had no room for what was written.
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

/// Folders between the volume's root and the mount's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoldersAbove(pub usize);

impl Fs {
    /// A new object's gfid. In a volume of one set it is in the slot of its name.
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

    /// Where something new in a directory begins, as its home said last.
    fn told_begin(&self, parent: Gfid, here: Slot, new: New) -> Begin {
        let node = self.inodes.node(parent);
        let told = self.inodes.last(node).and_then(|attrs| attrs.begins);
        let code = match (told, new) {
            // The home does not say: it runs an older release.
            (None, _) if parent == Gfid::ROOT => return Begin::Apart,
            (None, _) => return Begin::In(here),
            (Some(told), New::File) => told.files,
            (Some(told), New::Folder) if self.is_in_root(node) => told.top_folders,
            (Some(told), New::Folder) => told.folders,
        };
        Begin::from_code(code, here)
    }

    /// Whether a directory lies in the volume's root.
    fn is_in_root(&self, dir: NodeId) -> bool {
        let in_mount = || self.places.of(dir).map(|place| place.parent);
        match self.above {
            FoldersAbove(0) => in_mount() == Some(NodeId::ROOT),
            FoldersAbove(1) => dir == NodeId::ROOT,
            FoldersAbove(_) => false,
        }
    }

    /// The gfid of a new object that must live with its directory.
    pub(super) fn gfid_beside(&self, parent: Gfid, name: &[u8]) -> Gfid {
        match self.router.layout() {
            Some(layout) => self.gfids.make_in(&layout, layout.slot_of(parent)),
            None => self.gfids.make(name_slot(parent, name)),
        }
    }

    /// A set that was thought to be up is not.
    pub(super) fn look_at_rooms_again(&self) {
        self.rooms.lock().rooms = None;
    }

    /// The set of a file had no room for what was written to it.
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
                "the replica set is full: new files are made in others that have room"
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

    /// A set that does not answer, or is full, gets nothing new.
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
