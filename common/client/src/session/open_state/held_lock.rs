//! The client's records of a file lock, and of its loss.

use std::sync::{Arc, OnceLock};

use mortar_common::Gfid;
use mortar_proto::data::LockKind;
use mortar_proto::mount;

use crate::records::{Record, Store};

/// A record that a lock owner may hold a lock on a file. It must exist from before the lock request until after the unlock.
#[derive(Clone, Debug)]
pub struct HeldLock {
    /// Who has taken the lock.
    pub holder: mount::Holder,
    /// POSIX lock or flock. An open file description lock and a flock on the same open file have the same owner.
    pub kind: LockKind,
    /// The flag of the holder's handle.
    pub lost: Arc<LostLocks>,
    pub(super) _record: Arc<Record>,
}

/// Set when a lock that was taken through one handle is lost.
#[derive(Debug, Default)]
pub struct LostLocks(pub(super) OnceLock<Record>);

impl HeldLock {
    /// Records a lock on `file` that is about to be requested.
    pub fn new(
        store: Store,
        file: Gfid,
        holder: mount::Holder,
        kind: LockKind,
        lost: Arc<LostLocks>,
    ) -> Self {
        let _record = Arc::new(store.insert(&mount::Lock {
            file: Some(file),
            holder: Some(holder),
            kind: kind.into(),
        }));
        HeldLock {
            holder,
            kind,
            lost,
            _record,
        }
    }

    pub(super) fn is_of(&self, owner: u64, kind: LockKind) -> bool {
        self.holder.owner == owner && self.kind == kind
    }
}

impl LostLocks {
    /// Returns whether a lock is lost.
    pub fn is_set(&self) -> bool {
        self.0.get().is_some()
    }
}
