//! Measures for how long a session has failed to send the changes that others wait for.
//!
//! Its heartbeats do not tell: they may pass a network that drops its larger requests. Time does not count while
//! the delay may be this primary's own.

use mortar_common::{Gfid, SessionId};
use mortar_sys::HashMap;

use super::{Holder, LeaseTable};
use crate::session_state::SessionTable;

/// The slot and the sequence number of a batch of a change log.
pub type BatchId = (u32, u64);

/// The recall of a write lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteRecall {
    pub number: u64,
    pub since_ms: u64,
}

/// What one session has been asked to send.
#[derive(Debug, Default)]
pub(super) struct Owed {
    /// The oldest recall of a write lease that it has not acknowledged. It acknowledges no later one before.
    pub flush: Option<WriteRecall>,
    /// When each delegation was first recalled. Those that have been returned are dropped before the next grant.
    returns: HashMap<Gfid, u64>,
    running_batches: u32,
    /// A retransmission of this batch is no progress.
    answered: BatchId,
    progress_ms: u64,
}

impl LeaseTable {
    fn holder(&self, session: SessionId) -> Option<&Holder> {
        self.indexes.get(&session).map(|it| &self.holders[*it])
    }

    fn owed_by(&mut self, session: SessionId) -> Option<&mut Owed> {
        self.indexes
            .get(&session)
            .map(|it| &mut self.holders[*it].owed)
    }

    /// Records the arrival of a `batch` of changes from `session`. Returns `true` if it counts as
    /// running, and the caller must then call [`LeaseTable::end_batch`]. An answered batch that is
    /// retransmitted does not count.
    pub fn begin_batch(&mut self, session: SessionId, batch: BatchId) -> bool {
        let owed = self.owed_by(session).filter(|it| it.answered != batch);
        owed.map(|it| it.running_batches += 1).is_some()
    }

    /// Records that a batch of changes from `session` has ended at `now_ms`. `answered` is its id,
    /// or `None` if the client must send it again.
    pub fn end_batch(&mut self, session: SessionId, answered: Option<BatchId>, now_ms: u64) {
        if let Some(owed) = self.owed_by(session) {
            // A new tenure may have begun meanwhile.
            owed.running_batches = owed.running_batches.saturating_sub(1);
            (owed.answered, owed.progress_ms) = (answered.unwrap_or(owed.answered), now_ms);
        }
    }

    /// Returns the time since which `session` has left a write lease recall unanswered, or `None`
    /// if there is no such recall.
    pub fn flush_awaited_since(&self, session: SessionId) -> Option<u64> {
        Some(self.holder(session)?.owed.flush?.since_ms)
    }

    /// Returns for how long `session` has failed to flush its buffered writes.
    pub fn flush_stall_ms(&self, session: SessionId, now_ms: u64) -> u64 {
        self.flush_awaited_since(session)
            .map_or(0, |it| now_ms.saturating_sub(it.max(self.writers_until_ms)))
    }
}

impl SessionTable {
    /// Asks `session` to return its delegation of `directory`, and starts to measure the wait. If
    /// `directory` is the root, asks for all of the session's delegations.
    pub fn await_return(&mut self, session: SessionId, directory: Gfid, now_ms: u64) {
        self.leases.recall_delegation(session, directory);
        self.forget_returned(session);
        let directories = match directory {
            Gfid::ROOT => Vec::from_iter(self.delegations.of(session)),
            one => vec![one],
        };
        if let Some(owed) = self.leases.owed_by(session) {
            for directory in directories {
                owed.returns.entry(directory).or_insert(now_ms);
            }
        }
    }

    /// Forgets the recalls of directory delegations that `session` has answered. Must be called
    /// before a new delegation is granted, which may be for the same directory.
    pub fn forget_returned(&mut self, session: SessionId) {
        if let Some(owed) = self.leases.owed_by(session) {
            owed.returns
                .retain(|it, _| self.delegations.holder(*it) == Some(session));
        }
    }

    /// Returns for how long `session` has neither returned a recalled directory delegation (the
    /// right to change a directory locally) nor sent any of the changes that it has logged under
    /// one.
    pub fn log_stall_ms(&self, session: SessionId, now_ms: u64) -> u64 {
        let Some(Holder { owed, .. }) = self.leases.holder(session) else {
            return 0;
        };
        let held = owed.returns.iter();
        let held = held.filter(|it| self.delegations.holder(*it.0) == Some(session));
        let oldest_ms = held.map(|it| *it.1).min();
        let excused_ms = owed.progress_ms.max(self.leases.writers_until_ms);
        oldest_ms
            .filter(|_| owed.running_batches == 0)
            .map_or(0, |it| now_ms.saturating_sub(it.max(excused_ms)))
    }
}
