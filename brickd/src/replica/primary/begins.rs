//! Placement hints: a directory's home set tells clients where to place new objects of that
//! directory. [`mortar_common::placement::begin`] makes the decision; this module gathers its
//! inputs.
//!
//! The client picks the replica set of a new object, because the set follows from the gfid. The
//! hint is piggybacked on the directory's attributes, so it costs no extra request, and the rules
//! can change without a client upgrade.
//!
//! | input | source |
//! |---|---|
//! | placement policy | the xattr `user.mortar.placement`, which new directories inherit |
//! | bytes stored in the slot | `brick/slot_bytes.rs` |
//! | size of recently created files | a table in the primary's memory (`begins/recent.rs`) |
//! | whether this set is nearly full | `begins/refuge.rs` |
//!
//! Only the client knows whether a directory is a child of the root, because its entry may be in
//! another set. The hint therefore covers both cases.

mod filling;
mod recent;
mod refuge;

use std::sync::{Arc, Mutex};

use mortar_common::Gfid;
use mortar_common::placement::begin::{Depth, Directory, New, SLOT_BYTES, Wish, begin};
use mortar_common::placement::{Layout, SetIndex, Slot};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Object, Op, Presence};

use self::filling::Filling;
use self::recent::RecentFiles;
use self::refuge::Refuge;
use super::plan::is_hidden;
use crate::replica::{Replica, lock, now_ms};

/// The primary's in-memory inputs for placement hints. Rebuilt over time after a failover.
#[derive(Default)]
pub struct Begins {
    filling: Mutex<Filling>,
    recent: Mutex<RecentFiles>,
    refuge: Refuge,
}

impl Replica {
    /// Attaches a placement hint to every directory in `results`, and records the files that `ops`
    /// created for the file size statistics.
    pub(super) fn tell_begins(
        self: &Arc<Self>,
        layout: &Layout,
        ops: &[Op],
        results: &mut [data::Result],
    ) {
        for (op, result) in ops.iter().zip(results) {
            if let Some(OpKind::Create(create)) = &op.op
                && result.created
                && let (Some(parent), Some(made)) = (create.parent, result.objects.first())
            {
                self.note_made(layout, parent, made);
            }
            for object in result.objects_mut() {
                if let Some(directory) = self.directory(layout, object) {
                    object.begins = Some(begins(directory));
                }
            }
        }
    }

    /// Gathers the placement inputs for `object`, or returns `None` unless it is a visible
    /// directory whose home is this set. A child of the root is reported as `Depth::Deeper`,
    /// because its entry may be in another set.
    fn directory(self: &Arc<Self>, layout: &Layout, object: &Object) -> Option<Directory> {
        let set = SetIndex(self.setting().set);
        let is_dir = object.mode & libc::S_IFMT == libc::S_IFDIR && !object.elsewhere;
        let gfid = object.gfid.filter(|_| is_dir)?;
        if is_hidden(gfid) || layout.home_of(gfid) != set {
            return None;
        }
        let slot = layout.slot_of(gfid);
        let bytes_of = |slot: Slot| self.store().slot_bytes(slot);
        let slot_bytes = bytes_of(slot);
        let filling = match slot_bytes < SLOT_BYTES {
            true => slot,
            false => lock(&self.begins.filling).slot(layout, set, bytes_of),
        };
        Some(Directory {
            depth: match gfid {
                Gfid::ROOT => Depth::Root,
                _ => Depth::Deeper,
            },
            wish: self.wish_of(gfid, object),
            refuge: self.refuge(layout),
            slot,
            slot_bytes,
            filling,
            recent_file_bytes: lock(&self.begins.recent).mean_bytes(gfid),
        })
    }

    fn wish_of(&self, gfid: Gfid, object: &Object) -> Wish {
        if object.presence & Presence::User as u32 == 0 {
            return Wish::None;
        }
        let value = self.store().get_xattr(gfid, Wish::XATTR.as_bytes());
        value
            .ok()
            .and_then(|value| Wish::parse(&value))
            .unwrap_or_default()
    }

    /// Records a newly created regular file in the size statistics of directory `parent`. Files in
    /// the root are skipped: their placement does not depend on their size.
    fn note_made(&self, layout: &Layout, parent: Gfid, made: &Object) {
        let is_file = made.mode & libc::S_IFMT == libc::S_IFREG;
        let Some(gfid) = made.gfid.filter(|_| is_file && parent != Gfid::ROOT) else {
            return;
        };
        if layout.home_of(gfid) != SetIndex(self.setting().set) {
            return lock(&self.begins.recent).made_apart(parent);
        }
        let now_ms = now_ms();
        // The table's lock is not held during disk I/O.
        let last = lock(&self.begins.recent).to_look_at(parent, now_ms);
        if let Some(files) = last {
            // A deleted file counts as empty.
            let bytes_of = |file| self.store().object(file).map_or(0, |file| file.size);
            let sizes = files.map(bytes_of);
            lock(&self.begins.recent).looked_at(parent, sizes, now_ms);
        }
        lock(&self.begins.recent).made_here(parent, gfid);
    }
}

/// Computes the placement hint for `directory` in its wire format.
fn begins(directory: Directory) -> data::Begins {
    let top = Directory {
        depth: match directory.depth {
            Depth::Root => Depth::Root,
            Depth::Top | Depth::Deeper => Depth::Top,
        },
        ..directory
    };
    let code = |directory: &Directory, new| begin(directory, new).code(directory.slot);
    data::Begins {
        files: code(&directory, New::File),
        folders: code(&directory, New::Folder),
        top_folders: code(&top, New::Folder),
    }
}
