//! Write leases. One session may buffer changes to a file that no other session caches or has open.
//! Any use by another session, even a read, waits until the holder has flushed them.
//!
//! A silent holder is passed over, and may lose its buffers. So silence counts only while a healthy
//! client could have reached this primary.

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{Recall, RecallCause};
use mortar_proto::lease::LeaseKey;

use super::stalls::WriteRecall;
use super::{Author, LEASE_WAIT_MS, LeaseTable, RecallStage, Stamp};

/// Maximum wait for a holder that keeps sending requests, but does not flush its buffers or its log.
pub const FLUSH_WAIT_MAX_MS: u64 = 30_000;
/// A session that has been awaited for this long is reported, and gets no further write lease.
pub const STALLED_AFTER_MS: u64 = 3_000;
/// How long the holder of a write lease may be silent. A crashed client is replaced in this time.
/// After an outage, a healthy one may wait as long for a heartbeat, a probe or a TCP retransmission.
/// With the default ping timeout, a failover stays below 10 s even if the writer has failed too.
pub const WRITER_GRACE_MS: u64 = 2_500;

#[derive(Clone, Copy, Debug)]
pub(super) struct Writer {
    pub index: usize,
    recall: Option<WriteRecall>,
}

fn recall_of(file: Gfid, cause: RecallCause) -> Recall {
    let LeaseKey { scope, item } = LeaseKey::write(file);
    Recall {
        scope,
        item,
        cause: cause.into(),
        ..Recall::default()
    }
}

impl LeaseTable {
    pub(super) fn grant_write(&mut self, file: Gfid, session: SessionId, now_ms: u64) -> bool {
        // A session that has lost all its keys to an eviction may not know that yet.
        let object = [(LeaseKey::object(file), RecallCause::RecallRevoked)];
        let is_free = self
            .wait_until(&object, Some(session), RecallStage::Dropped, now_ms)
            .is_none_or(|it| it <= now_ms)
            && !self.is_held_by_other(file, Some(session))
            && self.writers.get(&file).is_none_or(|it| it.recall.is_none())
            && self.flush_stall_ms(session, now_ms) < STALLED_AFTER_MS
            && !self.changes.is_contended(LeaseKey::write(file), now_ms);
        if is_free {
            self.add_writer(file, session);
        }
        is_free
    }

    pub(super) fn add_writer(&mut self, file: Gfid, session: SessionId) {
        if let Some(&index) = self.indexes.get(&session) {
            self.writers.insert(
                file,
                Writer {
                    index,
                    recall: None,
                },
            );
        }
    }

    pub(super) fn remove_writer(&mut self, file: Gfid) {
        self.writers.remove(&file);
        self.changes.touch(LeaseKey::write(file));
    }

    /// Tells the session with the write lease on `file` to stop buffering changes. Other sessions
    /// still wait for the changes that it has already buffered.
    pub fn suspend_write(&mut self, file: Gfid) {
        if let Some(writer) = self.writers.get(&file) {
            self.push(writer.index, recall_of(file, RecallCause::RecallOwn));
        }
    }

    /// Ends the write lease, if any, of a session that has flushed and closed `file`.
    pub fn release_write(&mut self, file: Gfid, session: SessionId) {
        if self.writers.contains_key(&file) && !self.has_other_writer(file, Some(session)) {
            self.suspend_write(file);
            self.remove_writer(file);
        }
    }

    /// Returns whether a session other than `session` may have buffered changes to `file`.
    pub fn has_other_writer(&self, file: Gfid, session: Option<SessionId>) -> bool {
        self.writers
            .get(&file)
            .is_some_and(|it| self.holders[it.index].session != session)
    }

    /// Returns the session that has the write lease on `file`.
    pub fn writer_of(&self, file: Gfid) -> Option<SessionId> {
        self.holders[self.writers.get(&file)?.index].session
    }

    /// Asks `session` to return its delegation of `directory`, or all of its delegations if
    /// `directory` is the root.
    pub fn recall_delegation(&mut self, session: SessionId, directory: Gfid) {
        let index = self.index_of(session);
        self.push(index, recall_of(directory, RecallCause::RecallRevoked));
    }

    /// Returns whether `directory` is about to migrate, or is in use by a session other than `session`.
    pub fn is_directory_shared(&self, directory: Gfid, session: SessionId, now_ms: u64) -> bool {
        let mut holders = self
            .keys
            .get(&LeaseKey::names(directory))
            .into_iter()
            .flat_map(|it| it.iter())
            .map(|it| &self.holders[it]);
        holders.any(|it| it.session != Some(session) && now_ms < it.lease_ms)
            || self.cached_names.contains(directory, now_ms)
            || self
                .changes
                .last_change_ms(LeaseKey::write(directory), now_ms)
                >= now_ms
    }

    /// Returns the files that have a write lease.
    pub fn buffered_files(&self) -> Vec<Gfid> {
        self.writers.keys().copied().collect()
    }

    /// Records that clients may be unable to reach this primary, or to have their changes accepted.
    pub fn record_outage(&mut self, now_ms: u64) {
        self.writers_until_ms = now_ms + WRITER_GRACE_MS;
    }

    /// Records the arrival of a request of `session`, even one that renews no lease.
    pub fn record_contact(&mut self, session: SessionId, now_ms: u64) {
        if let Some(index) = self.indexes.get(&session) {
            self.holders[*index].heard_ms = now_ms;
        }
    }

    /// Returns the lease table's logical time, a counter that orders reads and changes.
    pub fn stamp(&self) -> Stamp {
        self.changes.now()
    }

    /// Returns whether a read of `files` that `session` began at `began` may have missed buffered changes.
    pub fn was_buffered(&self, files: &[Gfid], session: Option<SessionId>, began: Stamp) -> bool {
        let has_ended = |file| {
            !self
                .changes
                .is_stable(LeaseKey::write(file), Author::Server, began)
        };
        files
            .iter()
            .any(|it| self.has_other_writer(*it, session) || has_ended(*it))
    }

    /// Recalls another session's write lease on `file`, so that `session` can use the file. Returns
    /// `None` once there is nothing to wait for: the holder has flushed or timed out, or there is
    /// none. Otherwise returns the latest time at which to call again.
    pub fn recall_write(
        &mut self,
        file: Gfid,
        session: Option<SessionId>,
        now_ms: u64,
    ) -> Option<u64> {
        let Writer { index, recall } = *self
            .writers
            .get(&file)
            .filter(|_| self.has_other_writer(file, session))?;
        let recall = recall.unwrap_or_else(|| {
            self.push(index, recall_of(file, RecallCause::RecallRevoked));
            WriteRecall {
                number: self.holders[index].last_recall,
                since_ms: now_ms,
            }
        });
        self.writers.insert(
            file,
            Writer {
                index,
                recall: Some(recall),
            },
        );
        let holder = &mut self.holders[index];
        let is_owed = holder.acked.dropped < recall.number && !holder.is_idle();
        // A holder that is stuck delays the others once, and not for each of its files.
        let oldest = match is_owed {
            true => *holder.owed.flush.get_or_insert(recall),
            false => recall,
        };
        // A slow disk or replica must not make the holder look silent.
        let active_ms = self
            .changes
            .last_change_ms(LeaseKey::object(file), now_ms)
            .max(holder.heard_ms)
            .max(recall.since_ms);
        let grace_ms = match mortar_sys::is_planted("pass-over-writers-at-once") {
            true => 0,
            false => oldest.since_ms.max(holder.heard_ms) + WRITER_GRACE_MS,
        };
        let until_ms = holder
            .lease_ms
            .max(active_ms + LEASE_WAIT_MS)
            .max(grace_ms)
            .min(oldest.since_ms + FLUSH_WAIT_MAX_MS)
            .max(self.writers_until_ms)
            .min(recall.since_ms + FLUSH_WAIT_MAX_MS);
        if is_owed && now_ms < until_ms {
            return Some(until_ms);
        }
        self.remove_writer(file);
        self.changes.mark_contended(LeaseKey::write(file));
        None
    }
}
