//! Chooses the replica sets of a job's new objects. The estimate assumes that they can use the
//! space of all sets.

use mortar_common::FsError;
use mortar_common::ids::random_id;
use mortar_common::placement::{SetIndex, Slot};
use mortar_proto::registry::Volume;

use super::Walk;

/// The space that a new object may take besides its data.
const OBJECT_BYTES: u64 = 8 << 10;
/// A replica set's free space is queried again after placing this much there, because others use
/// the disks too.
const GRANT_BYTES_MAX: u64 = 16 << 20;

impl Walk {
    /// Returns the placement slot for a new object of `bytes`: `preferred`, unless its replica set
    /// lacks the space and another one has it.
    pub(super) fn slot_with_room(&mut self, preferred: Slot, bytes: u64) -> Result<Slot, FsError> {
        if !self.target.with_volume(Volume::is_distributed)? {
            return Ok(preferred);
        }
        let layout = self.target.layout()?;
        let others = layout
            .sets()
            .filter_map(|it| layout.slot_in(it, random_id()));
        for slot in [preferred].into_iter().chain(others) {
            // A set that is being drained, or has been removed, still has slots.
            let set = layout.set_of(slot);
            if layout.accepts_objects(set)
                && self.take_room(set, bytes.saturating_add(OBJECT_BYTES))?
            {
                return Ok(slot);
            }
        }
        Ok(preferred)
    }

    /// Deducts `bytes` from the known free space of `set`. Returns `false` if they do not fit.
    fn take_room(&mut self, set: SetIndex, bytes: u64) -> Result<bool, FsError> {
        let granted = self.granted.entry(set).or_default();
        if *granted < bytes {
            let free = self.target.free_space(set)?.0.bytes;
            *granted = free.min(GRANT_BYTES_MAX.max(bytes));
        }
        let has_room = *granted >= bytes;
        if has_room {
            *granted -= bytes;
        }
        Ok(has_room)
    }
}
