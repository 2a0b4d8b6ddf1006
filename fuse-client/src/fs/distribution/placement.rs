//! Chooses the replica set for new objects in a distributed volume.

use mortar_common::ids::GfidGenerator;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_common::placement::policy::{NewKind, Placement, SetSelector, SetSpace};
use mortar_common::placement::{Layout, SetIndex, Slot, name_hash, name_slot};
use mortar_proto::data::Caller;
use mortar_sys::{Mutex, MutexGuard};

use crate::fs::Fs;

/// TTL of the cached free space of the replica sets.
const SPACE_TTL: Duration = Duration::from_secs(10);

/// The source of new gfids, and the cached free space of each replica set.
#[derive(Debug, Default)]
pub(in crate::fs) struct PlacementState {
    gfids: GfidGenerator,
    space: Mutex<SetSpaceState>,
    /// The bytes that this mount has written since the query.
    written: AtomicU64,
}

#[derive(Debug, Default)]
struct SetSpaceState {
    /// When the space was queried, from which sets, and the result.
    space: Option<(Instant, Vec<SetIndex>, Arc<SetSelector>)>,
    /// Replica sets that recently failed a write with ENOSPC.
    full: BTreeMap<SetIndex, Instant>,
}

impl PlacementState {
    /// Adds `bytes` to the amount that this mount has written or allocated. That amount tells when
    /// the cached free space of the replica sets is outdated.
    pub fn count_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, SetSpaceState> {
        self.space.lock()
    }

    fn is_full(&self, set: SetIndex) -> bool {
        let full = &self.lock().full;
        full.get(&set)
            .is_some_and(|since| since.elapsed() < SPACE_TTL)
    }
}

/// Chooses the replica set and the gfid of each new object.
#[derive(Clone, Copy)]
pub(in crate::fs) struct Placer<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that chooses the replica set for each new file or directory.
    pub(in crate::fs) fn placer(&self) -> Placer<'_> {
        Placer { fs: self }
    }
}

impl Placer<'_> {
    /// Chooses the replica set for a new object and generates a gfid that routes to that set. A
    /// gfid embeds a hash slot, which the volume's layout maps to a set. The choice follows the
    /// parent directory's placement policy and avoids full sets. In a volume of one set, the slot
    /// is a hash of the name.
    pub(in crate::fs) fn new_gfid(self, parent: Gfid, name: &[u8], new: NewKind) -> Gfid {
        let Some(layout) = self.fs.router.layout() else {
            return self.fs.placement.gfids.generate(name_slot(parent, name));
        };
        let parent_slot = layout.slot_of(parent, self.fs.homes().home_of(parent));
        let has_room = |set| layout.accepts_objects(set) && !self.fs.placement.is_full(set);
        let slot = match self.placement_in(parent, parent_slot, new) {
            Placement::In(slot) if has_room(layout.set_of(slot)) => slot,
            Placement::In(_) | Placement::Independent => {
                let hash = name_hash(parent, name);
                let set = self.space_of_sets(&layout).choose(hash);
                set.and_then(|set| layout.slot_in(set, hash))
                    .unwrap_or(parent_slot)
            }
        };
        self.fs.placement.gfids.generate_in(&layout, slot)
    }

    /// Like [`Placer::new_gfid`], for a file without a name. Returns `None` if the file must stay
    /// in the replica set of `parent`, because there is no other, or the primary does not offer to
    /// place it. One of release 0.5.0 does not until it has learned the level of every peer.
    pub(in crate::fs) fn new_unnamed_gfid(self, parent: Gfid) -> Option<Gfid> {
        self.fs.router.layout()?;
        let hints = self
            .fs
            .inodes
            .last_attrs(self.fs.inodes.node(parent))?
            .begins?;
        hints.covers_unnamed.then(|| {
            let stand_in = mortar_common::ids::random_id().to_le_bytes();
            self.new_gfid(parent, &stand_in, NewKind::File)
        })
    }

    /// Decides where to store a new child of the directory `parent`, according to that directory's
    /// placement policy. Returns either a hash slot, which determines the replica set, or
    /// `Independent`, which lets the caller pick any set.
    ///
    /// If the policy is unknown, returns `Independent` for a child of the root. Any other child
    /// gets the parent's hash slot, `parent_slot`.
    fn placement_in(self, parent: Gfid, parent_slot: Slot, new: NewKind) -> Placement {
        let node = self.fs.inodes.node(parent);
        let policy = self
            .fs
            .inodes
            .last_attrs(node)
            .and_then(|attrs| attrs.begins);
        let code = match (policy, new) {
            // The parent's attributes are not cached, or its replica set reports no policy.
            (None, _) if parent == Gfid::ROOT => return Placement::Independent,
            (None, _) => return Placement::In(parent_slot),
            (Some(policy), NewKind::File) => policy.files,
            (Some(policy), NewKind::Directory) => policy.folders,
        };
        Placement::from_code(code, parent_slot)
    }

    /// Generates the gfid of a new object that must be stored in the same replica set as its
    /// `parent` directory.
    pub(in crate::fs) fn colocated_gfid(self, parent: Gfid, name: &[u8]) -> Gfid {
        match self.fs.router.layout() {
            Some(layout) => self.fs.placement.gfids.generate_in(
                &layout,
                layout.slot_of(parent, self.fs.homes().home_of(parent)),
            ),
            None => self.fs.placement.gfids.generate(name_slot(parent, name)),
        }
    }

    /// Marks the replica set that stores `file` as full after an ENOSPC, so that new objects are
    /// placed in other sets for the next 10 s. Also discards the cached free space if the set was
    /// not yet marked. Does nothing in a volume of one set.
    pub(in crate::fs) fn mark_set_full(self, file: Gfid) {
        if self.fs.router.layout().is_none() {
            return;
        }
        let set = self.fs.homes().home_of(file);
        let is_newly_full = !self.fs.placement.is_full(set);
        let mut state = self.fs.placement.lock();
        state.full.insert(set, mortar_sys::now());
        if is_newly_full {
            state.space = None;
            tracing::info!(
                set = set.0,
                "replica set is full: new files are placed in other sets that have free space"
            );
        }
    }

    /// Returns the free space of the replica sets that accept new objects. Queries them if the
    /// cached figures are outdated.
    fn space_of_sets(self, layout: &Layout) -> Arc<SetSelector> {
        let mut sets = self.fs.router.sets();
        sets.retain(|set| layout.accepts_objects(*set));
        if let Some((since, queried, space)) = &self.fs.placement.lock().space
            && since.elapsed() < SPACE_TTL
            && *queried == sets
            && self.fs.placement.written.load(Ordering::Relaxed) <= space.valid_for_bytes()
        {
            return space.clone();
        }
        self.fs.placement.written.store(0, Ordering::Relaxed);
        let space = sets.iter().filter_map(|set| self.query_set_space(*set));
        let space = Arc::new(SetSelector::new(space.collect()));
        self.fs.placement.lock().space = Some((mortar_sys::now(), sets, space.clone()));
        space
    }

    /// Queries the space of a replica set. Returns `None` if the query fails or the set returned
    /// ENOSPC in the last 10 s, so that new objects are placed elsewhere.
    fn query_set_space(self, set: SetIndex) -> Option<SetSpace> {
        if self.fs.placement.is_full(set) {
            return None;
        }
        let sizes = self.fs.statfs_of_set(Caller::default(), set).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(sizes.block_size);
        let used_bytes = bytes(sizes.blocks.saturating_sub(sizes.blocks_free));
        Some(SetSpace {
            set,
            total_bytes: used_bytes.saturating_add(bytes(sizes.blocks_available)),
            free_bytes: bytes(sizes.blocks_available),
            total_inodes: sizes.files,
            free_inodes: sizes.files_free,
        })
    }
}

impl PlacementState {
    /// Discards the cached free space of the replica sets, so that the next placement queries them
    /// again. Called when a set turns out to be down.
    pub(in crate::fs) fn invalidate_set_space(&self) {
        self.lock().space = None;
    }
}
