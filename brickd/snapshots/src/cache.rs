//! A primary's in-memory state for snapshots. It is dropped when the replica stops being the
//! primary.

use std::sync::Arc;

use mortar_common::Gfid;
use mortar_sys::{HashMap, Mutex};

use crate::listing::Names;
use crate::{CutNotes, TrimQueue};

/// Maximum number of entries in each of the cache's maps. A map is emptied before it would exceed
/// this.
const ENTRIES_MAX: usize = 1 << 18;

/// A primary's in-memory state for snapshots: cached reads of the brick, and notes that are not
/// worth storing there.
#[derive(Default)]
pub struct Cache {
    /// The files whose link counts on the brick differ from those that the snapshots must show.
    pub notes: CutNotes,
    /// The removed files that are kept for snapshots, and that may have blocks to free.
    pub trims: TrimQueue,
    listings: Mutex<Listings>,
    /// The live objects that are known to be unchanged since a snapshot, each with that snapshot's
    /// number and its own attribute counter. A change or a migration raises the counter, which
    /// invalidates the entry.
    unchanged: Mutex<HashMap<Gfid, (u32, u64)>>,
}

/// The parsed entries of saved directories, by the gfid and the content counter of the version
/// file.
#[derive(Default)]
struct Listings {
    versions: HashMap<(Gfid, u64), Arc<Names>>,
    entries: usize,
}

impl Cache {
    pub(crate) fn listing(&self, version: (Gfid, u64)) -> Option<Arc<Names>> {
        self.listings.lock().versions.get(&version).cloned()
    }

    pub(crate) fn add_listing(&self, version: (Gfid, u64), names: Names) -> Arc<Names> {
        let names = Arc::new(names);
        let mut all = self.listings.lock();
        if all.entries + names.len() > ENTRIES_MAX {
            *all = Listings::default();
        }
        all.entries += names.len() + 1;
        all.versions.insert(version, names.clone());
        names
    }

    pub(crate) fn is_unchanged(&self, owner: Gfid, since: (u32, u64)) -> bool {
        self.unchanged.lock().get(&owner) == Some(&since)
    }

    pub(crate) fn mark_unchanged(&self, owner: Gfid, since: (u32, u64)) {
        let mut all = self.unchanged.lock();
        if all.len() >= ENTRIES_MAX {
            all.clear();
        }
        all.insert(owner, since);
    }

    /// Drops the cached fact that the object `owner` is unchanged since a snapshot. Call it with
    /// `owner` locked exclusively, before its old state is saved.
    pub(crate) fn mark_saved(&self, owner: Gfid) {
        self.unchanged.lock().remove(&owner);
    }
}
