//! Placement hints: a directory's home set tells clients where to place new objects of that
//! directory. [`mortar_common::placement::policy`] makes the decision; this module gathers its
//! inputs.
//!
//! The client picks the replica set of a new object, because the set follows from the gfid. The
//! hint is piggybacked on the directory's attributes, so it costs no extra request, and the rules
//! can change without a client upgrade.
//!
//! | input | source |
//! |---|---|
//! | placement policy | the xattr `user.mortar.placement`, which new directories inherit |
//! | bytes stored in the slot | `brick/slot_usage.rs` |
//! | size of recently created files | a table in the primary's memory (`placement_hints/recent_files.rs`) |
//! | whether this set is nearly full | `placement_hints/spill_over.rs` |
//!
//! Only the client knows whether a directory is a child of the root, because its entry may be in
//! another set. The hint therefore covers both cases.

mod overflow_slot;
mod recent_files;
mod spill_over;

use std::sync::Mutex;

use mortar_common::Gfid;
use mortar_common::placement::policy::{
    Depth, NewKind, ParentInfo, PlacementPolicy, SLOT_BYTES, place_new,
};
use mortar_common::placement::{Layout, Slot};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Object, Op, Presence};

use self::overflow_slot::OverflowSlot;
use self::recent_files::RecentFiles;
use self::spill_over::SpillOver;
use crate::distribute::core::LocalSet;
use crate::distribute::{Distributor, lock};
use crate::replica::now_ms;
use crate::replica::primary::plan::is_internal;

/// The primary's in-memory inputs for placement hints. Rebuilt over time after a failover.
#[derive(Default)]
pub struct PlacementHints {
    overflow_slot: Mutex<OverflowSlot>,
    recent: Mutex<RecentFiles>,
    spill_over: SpillOver,
}

impl Distributor {
    /// Attaches a placement hint to each client-visible directory of this replica set in `results`.
    /// The hint tells clients in which set to create the directory's new objects. Also records the
    /// files that `ops` created, because their sizes influence later hints.
    pub(super) fn attach_placement_hints(
        &self,
        layout: &Layout,
        ops: &[Op],
        results: &mut [data::Result],
    ) {
        for (op, result) in ops.iter().zip(results) {
            if let Some(OpKind::Create(create)) = &op.op
                && result.created
                && let (Some(parent), Some(created)) = (create.parent, result.objects.first())
            {
                self.record_created_file(layout, parent, created);
            }
            for object in result.objects_mut() {
                if let Some(directory) = self.placement_inputs(layout, object) {
                    object.begins = Some(placement_hint(directory));
                }
            }
        }
    }

    /// Collects the data that decides in which replica set new files and subdirectories of
    /// directory `object` are created, such as its placement policy and recent file sizes. Returns
    /// `None` unless `object` is a client-visible directory of this set.
    ///
    /// Top-level directories are reported as `Depth::Deeper` too, because only the client knows
    /// whether a directory's parent is the root.
    fn placement_inputs(&self, layout: &Layout, object: &Object) -> Option<ParentInfo> {
        let set = self.index();
        let is_dir = object.mode & libc::S_IFMT == libc::S_IFDIR && !object.elsewhere;
        let gfid = object.gfid.filter(|_| is_dir)?;
        if is_internal(gfid) || layout.home_of(gfid) != set {
            return None;
        }
        let slot = layout.slot_of(gfid);
        let bytes_of = |slot: Slot| self.store().slot_bytes(slot);
        let slot_bytes = bytes_of(slot);
        let filling = match slot_bytes < SLOT_BYTES {
            true => slot,
            false => lock(&self.placement_hints.overflow_slot).slot(layout, set, bytes_of),
        };
        Some(ParentInfo {
            depth: match gfid {
                Gfid::ROOT => Depth::Root,
                _ => Depth::Deeper,
            },
            policy: self.placement_policy_of(gfid, object),
            spill_over: self.spill_over_slot(layout),
            slot,
            slot_bytes,
            overflow_slot: filling,
            recent_file_bytes: lock(&self.placement_hints.recent).mean_bytes(gfid),
        })
    }

    fn placement_policy_of(&self, gfid: Gfid, object: &Object) -> PlacementPolicy {
        if object.presence & Presence::User as u32 == 0 {
            return PlacementPolicy::None;
        }
        let value = self
            .store()
            .get_xattr(gfid, PlacementPolicy::XATTR.as_bytes());
        value
            .ok()
            .and_then(|value| PlacementPolicy::parse(&value))
            .unwrap_or_default()
    }

    /// Updates the file size statistics of directory `parent` after a create, so that its later
    /// files can be placed in replica sets according to their expected size. Periodically re-reads
    /// the sizes of the directory's recent local files. Does nothing unless `created` is a regular
    /// file outside the root directory.
    fn record_created_file(&self, layout: &Layout, parent: Gfid, created: &Object) {
        let is_file = created.mode & libc::S_IFMT == libc::S_IFREG;
        let Some(gfid) = created.gfid.filter(|_| is_file && parent != Gfid::ROOT) else {
            return;
        };
        if layout.home_of(gfid) != self.index() {
            return lock(&self.placement_hints.recent).record_remote_create(parent);
        }
        let now_ms = now_ms();
        // The table's lock is not held during disk I/O.
        let last = lock(&self.placement_hints.recent).files_to_sample(parent, now_ms);
        if let Some(files) = last {
            // A deleted file counts as empty.
            let bytes_of = |file| self.store().object(file).map_or(0, |file| file.size);
            let sizes = files.map(bytes_of);
            lock(&self.placement_hints.recent).record_sample(parent, sizes, now_ms);
        }
        lock(&self.placement_hints.recent).record_local_create(parent, gfid);
    }
}

/// Computes the hint that tells clients in which replica set to create new files and subdirectories
/// of `directory`.
fn placement_hint(directory: ParentInfo) -> data::Begins {
    let top = ParentInfo {
        depth: match directory.depth {
            Depth::Root => Depth::Root,
            Depth::Top | Depth::Deeper => Depth::Top,
        },
        ..directory
    };
    let code = |directory: &ParentInfo, new| place_new(directory, new).code(directory.slot);
    data::Begins {
        files: code(&directory, NewKind::File),
        folders: code(&directory, NewKind::Directory),
        top_folders: code(&top, NewKind::Directory),
    }
}
