//! Per-object locks that make changes to a file's link count atomic for other threads.

use mortar_common::Gfid;
use mortar_sys::{Mutex, MutexGuard};

use super::open_brick::OBJECT_LOCKS;

/// Striped per-object locks, held while linking or unlinking a file. They make the last-link check,
/// the orphan marker update and the operation atomic. Conflict keys serialize the changes to one
/// object, but a heal displaces entries without holding the displaced object's key. Only the
/// inode cache is locked under one of these.
#[derive(Default)]
pub(super) struct LinkLocks([Mutex<InTransition>; OBJECT_LOCKS]);

/// The files of one stripe that are being created or freed. Bounded by the changes in flight.
#[derive(Default)]
pub(super) struct InTransition(Vec<Gfid>);

impl InTransition {
    /// Returns whether a create or unlink in flight explains why `gfid` has no directory entry.
    pub fn contains(&self, gfid: Gfid) -> bool {
        self.0.contains(&gfid)
    }
}

/// Guard returned by [`LinkLocks::begin_transition`]. Do not drop it under a link lock.
pub(super) struct Transition<'a> {
    locks: &'a LinkLocks,
    gfid: Gfid,
}

impl LinkLocks {
    /// Takes the lock of `gfid`. Unrelated objects may share it.
    pub fn of(&self, gfid: Gfid) -> MutexGuard<'_, InTransition> {
        self.0[gfid.lo as usize % OBJECT_LOCKS].lock()
    }

    /// Marks the file `gfid` as being created or freed, until the guard is dropped. Meanwhile the
    /// file may be linked in the gfid index `.mortar/handle` with neither a directory entry nor an
    /// orphan marker (the record of a file that is deliberately kept unlinked).
    pub fn begin_transition(&self, gfid: Gfid) -> Transition<'_> {
        self.of(gfid).0.push(gfid);
        Transition { locks: self, gfid }
    }
}

impl Drop for Transition<'_> {
    fn drop(&mut self) {
        let files = &mut self.locks.of(self.gfid).0;
        if let Some(at) = files.iter().position(|gfid| *gfid == self.gfid) {
            files.swap_remove(at);
        }
    }
}
