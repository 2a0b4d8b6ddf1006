//! Corrects the link counts reported to clients in a volume of several replica sets.

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::plan;
use mortar_common::Gfid;
use mortar_common::placement::Layout;
use mortar_proto::data::{self, Object};
use mortar_sys::now_ms;

use crate::Distributor;
use crate::core::location::is_local_directory;

/// The link count of a directory whose subdirectories are not counted, as on btrfs and overlayfs.
const NOT_COUNTED: u32 = 1;

impl Distributor {
    /// Corrects the link counts in `results`, because on-disk counts can be wrong in a volume of
    /// several replica sets. Subtracts links whose directory entry another set has already deleted.
    /// Reports 1 (unknown) for the root and for directories that may have subdirectories in other
    /// sets.
    ///
    /// `unlink_count` is the number of unlinks that had completed before `results` were read. It is
    /// used to detect objects that were unlinked since then, whose link counts are read again.
    pub(super) fn fix_link_counts(
        &self,
        layout: &Layout,
        results: &mut [data::Result],
        unlink_count: u64,
    ) {
        for result in results {
            for object in result.objects_mut() {
                let gfid = object.gfid.unwrap_or_default();
                let sessions = self.replica.lock_session_state();
                let changes = sessions.pending_unlink_count(gfid, now_ms()) > 0
                    || sessions.unlink_completed_since(gfid, unlink_count);
                drop(sessions);
                // The description of a pointer has the pointer's own link count.
                if changes
                    && !object.elsewhere
                    && let Some(links) = self.effective_link_count(gfid)
                {
                    object.nlink = links;
                }
                if self.has_unreliable_link_count(layout, object) {
                    object.nlink = NOT_COUNTED;
                }
            }
        }
    }

    /// Returns the link count of the local object `gfid`, without the links whose directory entry
    /// another replica set has already deleted. Waits for any running change to the object. Returns
    /// `None` if the object cannot be read.
    fn effective_link_count(&self, gfid: Gfid) -> Option<u32> {
        // An unlink updates the disk before the session state. It holds the object's key
        // throughout.
        let mut keys = Keys::none();
        keys.add(Key::Object(gfid), Mode::Use);
        let _guard = self.replica.lock_keys(keys);
        let object = self.store().object(gfid).ok()?;
        let pending = self
            .replica
            .lock_session_state()
            .pending_unlink_count(gfid, now_ms());
        Some(object.nlink.saturating_sub(pending))
    }

    /// Returns whether `object` is a local directory whose on-disk link count may be wrong for
    /// clients. That holds for the root, whose count includes internal directories. It also holds
    /// for a directory that may have subdirectories in other replica sets, which the count omits.
    fn has_unreliable_link_count(&self, layout: &Layout, object: &Object) -> bool {
        let is_dir = object.is_dir();
        let is_there = object.nlink > 0 && !object.elsewhere;
        let Some(gfid) = object.gfid.filter(|_| is_dir && is_there) else {
            return false;
        };
        let has_pointers = || self.store().object(plan::pointer_dir_of(gfid)).is_ok();
        (gfid == Gfid::ROOT || has_pointers()) && is_local_directory(self, layout, gfid)
    }
}
