//! Rebuilds the table of open files and locks from the records of a dead client process.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::mount;

use super::{HeldLock, LostLocks, OpenObject, OpenTable, Stage, State, Suspects};
use crate::records::Store;

impl OpenTable {
    /// Creates the table of the mount's open files and locks, which is saved in `store`. An open
    /// inherited from the previous client process is released unless a file handle is restored for
    /// it.
    pub fn new(store: Store) -> Self {
        let mut state = State {
            store,
            ..State::default()
        };
        for mut open in store.inherit::<mount::Open>() {
            let held = OpenObject {
                set: SetIndex(open.set),
                reopened_in: open.reopened_in.map(mortar_common::ProjectId),
                record: open.take_record(),
                stage: Stage::Unconfirmed,
                idle_since: Some(mortar_sys::now()),
                ..OpenObject::default()
            };
            state.held.insert(open.file.unwrap_or_default(), held);
        }
        store.inherit().for_each(|it| state.announce(it));
        let uses_other_sets = state.held.values().any(|it| it.set != SetIndex::default());
        OpenTable {
            uses_other_sets: uses_other_sets.into(),
            state: state.into(),
            suspects: Suspects::new(store),
            store,
            ..OpenTable::default()
        }
    }

    /// Returns the shared-memory store in which the mount's state is saved for a client restart.
    pub fn store(&self) -> Store {
        self.store
    }

    /// Counts a handle of `file` that the previous client process had open. The session registers
    /// the open again. `set` is the replica set that probably stores the file.
    pub fn inherit_handle(&self, file: Gfid, set: SetIndex) {
        self.record_use_of(set);
        let mut state = self.lock();
        let held = state.entry(file, set);
        held.add_handle();
        held.stage = Stage::Registered;
    }

    /// Restores the file locks that the previous client process has recorded. `flag_of` maps a
    /// handle number to that handle's lost-locks flag; the locks of a handle for which it returns
    /// `None` are dropped.
    pub fn inherit_locks(&self, flag_of: impl Fn(u64) -> Option<Arc<LostLocks>>) {
        for mut lost in self.store.inherit::<mount::LostLocks>() {
            flag_of(lost.handle).inspect(|it| drop(it.0.set(lost.take_record())));
        }
        for mut lock in self.store.inherit::<mount::Lock>() {
            let holder = lock.holder.unwrap_or_default();
            let kind = lock.kind();
            let file = lock.file.unwrap_or_default();
            if let Some(lost) = flag_of(holder.handle)
                && let State { held, locked, .. } = &mut *self.lock()
                && let Some(held) = held.get_mut(&file)
                && !held
                    .locks
                    .iter()
                    .any(|it| it.is_of(holder.owner, kind) && it.holder.handle == holder.handle)
            {
                self.has_had_locks.store(true, Ordering::SeqCst);
                locked.insert(file);
                held.locks.push(HeldLock {
                    holder,
                    kind,
                    lost,
                    _record: Arc::new(lock.take_record()),
                });
            }
        }
    }
}
