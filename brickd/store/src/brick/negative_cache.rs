//! Negative cache of handles, which avoids repeated disk lookups.
//!
//! In a volume with several replica sets, every name is also looked up in its parent's pointer
//! directory, and most directories have none.

use std::sync::atomic::{AtomicBool, Ordering};

use mortar_sys::{HashSet, Mutex};

use super::disk_format::HandleName;

/// Maximum number of entries. The cache is cleared when it is full.
const ENTRIES_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct MissingHandles {
    entries: Mutex<NegativeEntries>,
    /// Set before the first lookup. In a volume of one replica set, there may never be one.
    is_used: AtomicBool,
}

#[derive(Default)]
struct NegativeEntries {
    missing: HashSet<HandleName>,
    /// Incremented whenever a handle is created.
    generation: u64,
}

/// The cache generation at the start of a disk lookup.
#[derive(Clone, Copy)]
pub(super) struct LookupGeneration(u64);

impl MissingHandles {
    /// Checks the negative cache before a disk lookup of the gfid handle `name`. Returns `None` if
    /// the handle is known to be missing. Otherwise returns a token to pass to `insert` if the disk
    /// lookup finds nothing.
    pub fn begin_lookup(&self, name: &HandleName) -> Option<LookupGeneration> {
        if !self.is_used.load(Ordering::SeqCst) {
            self.is_used.store(true, Ordering::SeqCst);
        }
        let entries = self.entries.lock();
        (!entries.missing.contains(name)).then_some(LookupGeneration(entries.generation))
    }

    /// Caches the gfid handle `name` as missing. Does nothing if any handle was created since
    /// `begin_lookup` returned `generation`. A full cache is emptied first.
    pub fn insert(&self, name: &HandleName, generation: LookupGeneration) {
        let mut entries = self.entries.lock();
        if entries.generation != generation.0 {
            return;
        }
        if entries.missing.len() >= ENTRIES_MAX {
            entries.missing.clear();
        }
        entries.missing.insert(*name);
    }

    /// Removes the newly created handle `name` from the negative cache, and prevents lookups in
    /// flight from caching a miss.
    pub fn invalidate(&self, name: &HandleName) {
        if !self.is_used.load(Ordering::SeqCst) {
            return;
        }
        let mut entries = self.entries.lock();
        entries.generation += 1;
        entries.missing.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_common::Gfid;

    #[test]
    fn handle_created_during_a_lookup_is_not_cached_as_missing() {
        let missing = MissingHandles::default();
        let name = HandleName::of(Gfid::ROOT.pointer(0));
        let generation = missing.begin_lookup(&name).unwrap();
        missing.invalidate(&name);
        missing.insert(&name, generation);
        let generation = missing.begin_lookup(&name).unwrap();
        missing.insert(&name, generation);
        assert!(missing.begin_lookup(&name).is_none());
        missing.invalidate(&name);
        assert!(missing.begin_lookup(&name).is_some());
    }

    #[test]
    fn cache_size_is_bounded() {
        let missing = MissingHandles::default();
        for number in 0..=ENTRIES_MAX as u64 {
            let name = HandleName::of(Gfid::ROOT.pointer(number));
            missing.insert(&name, missing.begin_lookup(&name).unwrap());
        }
        assert_eq!(missing.entries.lock().missing.len(), 1);
    }
}
