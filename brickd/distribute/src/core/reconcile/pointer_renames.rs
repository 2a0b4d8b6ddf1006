//! Counts the renames of pointers. A restored set lists the other sets' directories one at a time, so it
//! can miss a pointer that moves meanwhile. It starts over if the count for its objects has changed.
//!
//! Such renames soon cease, because a lookup of their objects waits for the restored set.

use std::collections::BTreeMap;

use mortar_common::placement::{Layout, SetIndex};
use mortar_proto::data::Object;
use mortar_sys::{Mutex, MutexGuard};

/// By the replica set that the pointers lead to: how many this brick has renamed as primary.
#[derive(Default)]
pub struct PointerRenames(Mutex<BTreeMap<u32, u64>>);

impl PointerRenames {
    /// Counts one rename of a local directory entry for the replica set of each of the `remote`
    /// objects. `layout` locates the objects that do not name their set.
    pub fn count(&self, layout: &Layout, remote: &[Object]) {
        for object in remote {
            let by_layout = || layout.home_of(object.gfid.unwrap_or_default());
            let home = SetIndex::from_home(object.home).unwrap_or_else(by_layout);
            *self.lock().entry(home.0).or_default() += 1;
        }
    }

    pub(super) fn counts(&self) -> impl Iterator<Item = (u32, u64)> {
        self.lock().clone().into_iter()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, u64>> {
        self.0.lock()
    }
}
