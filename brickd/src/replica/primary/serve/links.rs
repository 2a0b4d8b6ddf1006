//! Corrects the link counts reported to clients in a volume of several replica sets.

use mortar_common::Gfid;
use mortar_common::placement::{Layout, SetIndex};
use mortar_proto::data::{self, Object};

use crate::replica::keys::{Key, Keys, Mode};
use crate::replica::primary::plan;
use crate::replica::{Replica, now_ms};

/// The link count of a directory whose subdirectories are not counted, as on btrfs and overlayfs.
const NOT_COUNTED: u32 = 1;

impl Replica {
    /// Corrects `nlink` in `results`: subtracts links with a pending deferred unlink, and reports 1
    /// for a directory whose subdirectories cannot be counted locally.
    ///
    /// `names_went` is the count of completed deferred unlinks from before the results were read,
    /// and detects races with them.
    pub(super) fn count_links(
        &self,
        layout: &Layout,
        results: &mut [data::Result],
        names_went: u64,
    ) {
        for result in results {
            for object in result.objects_mut() {
                let gfid = object.gfid.unwrap_or_default();
                let memory = self.lock_memory();
                let changes = memory.leaving_names(gfid, now_ms()) > 0
                    || memory.names_went_since(gfid, names_went);
                drop(memory);
                if changes && let Some(links) = self.links_of(gfid) {
                    object.nlink = links;
                }
                if self.may_have_directories_elsewhere(layout, object) {
                    object.nlink = NOT_COUNTED;
                }
            }
        }
    }

    /// Returns the link count of object `gfid` minus its pending deferred unlinks, or `None` if the
    /// object no longer exists.
    fn links_of(&self, gfid: Gfid) -> Option<u32> {
        // An unlink updates the disk before the session state. It holds the object's key
        // throughout.
        let mut keys = Keys::none();
        keys.add(Key::Object(gfid), Mode::Use);
        let _pass = self.gate.enter(keys);
        let there = self.store.object(gfid).ok()?;
        let leaving = self.lock_memory().leaving_names(gfid, now_ms());
        Some(there.nlink.saturating_sub(leaving))
    }

    /// Returns whether `object` is a local directory whose on-disk link count may be wrong for
    /// clients. That count omits subdirectories that are pointers and, for the root, includes the
    /// brick's internal directories.
    fn may_have_directories_elsewhere(&self, layout: &Layout, object: &Object) -> bool {
        let is_dir = object.mode & libc::S_IFMT == libc::S_IFDIR;
        let is_there = object.nlink > 0 && !object.elsewhere;
        let Some(gfid) = object.gfid.filter(|_| is_dir && is_there) else {
            return false;
        };
        let is_here = layout.home_of(gfid) == SetIndex(self.setting().set);
        let has_pointers = || self.store().object(plan::folder_of(gfid)).is_ok();
        is_here && (gfid == Gfid::ROOT || has_pointers())
    }
}
