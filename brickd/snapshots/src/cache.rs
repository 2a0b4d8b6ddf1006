//! What a primary remembers of the history. It ends with the tenure.

use std::sync::Arc;

use mortar_common::Gfid;
use mortar_sys::{HashMap, Mutex};

use crate::listing::Names;
use crate::{CutNotes, TrimQueue};

/// Each part is emptied before it would exceed this many entries.
const ENTRIES_MAX: usize = 1 << 18;

/// Saves repeated reads of the brick, and holds what is not worth storing there.
#[derive(Default)]
pub struct Cache {
    /// The files that snapshots do not show as the brick has them.
    pub notes: CutNotes,
    /// The kept files that may be larger than necessary.
    pub trims: TrimQueue,
    listings: Mutex<Listings>,
    /// For a live object, a snapshot since which it has no version, and its attribute counter. A change or
    /// a migration raises that counter.
    unchanged: Mutex<HashMap<Gfid, (u32, u64)>>,
}

/// The parsed versions of directories, by gfid and content counter.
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
        let (names, mut all) = (Arc::new(names), self.listings.lock());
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

    /// Must be called under the exclusive key of `owner`, before it gets a version.
    pub(crate) fn mark_saved(&self, owner: Gfid) {
        self.unchanged.lock().remove(&owner);
    }
}
