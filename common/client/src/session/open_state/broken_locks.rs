//! The locks that a primary has taken from a silent session, which keeps its others.

use mortar_proto::data;

use super::{HeldLock, LostLockSummary, OpenObject, OpenTable};

impl OpenTable {
    /// Flags the locks that match `broken` as lost, and returns those that were not flagged yet. Their
    /// records stay until they are closed.
    pub fn lose_broken_locks(&self, broken: &[data::HeldLock]) -> LostLockSummary {
        let (mut state, mut lost) = (self.lock(), LostLockSummary::default());
        for (file, lock) in broken.iter().filter_map(|it| it.gfid.zip(it.lock)) {
            let Some(held) = state.held.get_mut(&file) else {
                continue;
            };
            held.broken_ms
                .insert((lock.owner, lock.kind()), mortar_sys::now_ms());
            let records = held.locks.iter();
            for record in records.filter(|it| it.is_of(lock.owner, lock.kind())) {
                if !record.lost.is_set() {
                    lost.locks += 1;
                    lost.files.push(file);
                }
                self.suspects.lose(record);
            }
        }
        lost
    }
}

impl OpenObject {
    /// Returns whether the primary may have revoked `lock` before this client recorded the grant. A
    /// grant can come from the reply cache, long after the request was executed.
    pub(super) fn was_broken(&self, lock: &HeldLock) -> bool {
        let broken_ms = self.broken_ms.get(&(lock.holder.owner, lock.kind));
        broken_ms.is_some_and(|it| *it >= lock.holder.requested_ms)
            && !mortar_sys::is_planted("trust-late-grants")
    }
}
