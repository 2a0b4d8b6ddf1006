//! Negative cache of handles, which avoids repeated disk lookups.
//!
//! In a volume with several replica sets, every name is also looked up in its parent's pointer
//! directory, and most directories have none.

use std::collections::HashSet;
use std::sync::Mutex;

use super::hot::lock;
use super::layout::HandleName;

/// Maximum number of entries. The cache is cleared when it is full.
const REMEMBERED_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct MissingHandles(Mutex<Known>);

#[derive(Default)]
struct Known {
    missing: HashSet<HandleName>,
    /// Incremented whenever a handle is created.
    made: u64,
}

/// The cache generation at the start of a disk lookup.
#[derive(Clone, Copy)]
pub(super) struct AskedAt(u64);

impl MissingHandles {
    /// Returns `None` if the handle is cached as missing. Otherwise returns the current generation,
    /// and the caller must look on disk.
    pub fn ask(&self, name: &HandleName) -> Option<AskedAt> {
        let known = lock(&self.0);
        (!known.missing.contains(name)).then_some(AskedAt(known.made))
    }

    /// Caches the handle `name` as missing, unless any handle was created since the disk lookup
    /// began.
    pub fn remember(&self, name: &HandleName, asked: AskedAt) {
        let mut known = lock(&self.0);
        if known.made != asked.0 {
            return;
        }
        if known.missing.len() >= REMEMBERED_MAX {
            known.missing.clear();
        }
        known.missing.insert(*name);
    }

    /// Removes the newly created handle `name` from the negative cache and invalidates lookups in
    /// flight.
    pub fn forget(&self, name: &HandleName) {
        let mut known = lock(&self.0);
        known.made += 1;
        known.missing.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_common::Gfid;

    #[test]
    fn a_handle_that_was_made_meanwhile_is_not_missing() {
        let missing = MissingHandles::default();
        let name = HandleName::of(Gfid::ROOT.pointer(0));
        let asked = missing.ask(&name).unwrap();
        missing.forget(&name);
        missing.remember(&name, asked);
        let asked = missing.ask(&name).unwrap();
        missing.remember(&name, asked);
        assert!(missing.ask(&name).is_none());
        missing.forget(&name);
        assert!(missing.ask(&name).is_some());
    }

    #[test]
    fn a_bounded_number_is_remembered() {
        let missing = MissingHandles::default();
        for number in 0..=REMEMBERED_MAX as u64 {
            let name = HandleName::of(Gfid::ROOT.pointer(number));
            missing.remember(&name, missing.ask(&name).unwrap());
        }
        assert_eq!(lock(&missing.0).missing.len(), 1);
    }
}
