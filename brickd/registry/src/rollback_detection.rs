//! Detects that this peer's data directory was rolled back to an older state. Such a peer has
//! forgotten its acknowledgements and votes and must not continue under its old id: an entry held
//! only by it and one other peer would be lost, and it could vote twice in one term.
//!
//! Each peer therefore records the latest entry and vote that every other peer has *acknowledged*,
//! and so has on disk (a leader may send entries that are not on its own disk yet). A starting peer
//! queries these records before it takes part in Raft. It waits until the repliers and itself form
//! a quorum, without which nothing could commit anyway, and it queries each other peer before
//! handling that peer's first message. If it learns that it once had a higher position, it becomes
//! a new peer outside any pool, and the administrator must probe it again. [`super::rollback_gate`]
//! evaluates the replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{RecallReply, RecallRequest};
use mortar_sys::{Mutex, MutexGuard};
use openraft::entry::RaftEntry;
use serde::{Deserialize, Serialize};

use super::LocalPeer;
use super::disk::{Completion, Disk, Key, Put, Stored, from_json, to_json};
use super::error::RegistryError;
use super::network::address;
use super::node::Node;
use super::rollback_gate::PeerReport;
use super::state::State;
use super::transport::detached_at;
use super::types::{LogId, StoredMembership, Vote};

/// Timeout for one peer's reply, in milliseconds.
const QUERY_TIMEOUT_MS: u64 = 500;
/// Delay between rounds of queries, in milliseconds.
const RETRY_MS: u64 = 100;
/// Delay between attempts to reset to a new identity, in milliseconds.
const RESET_RETRY_MS: u64 = 1000;
/// Maximum number of peers whose position is recorded; a pool has fewer.
const POSITIONS_MAX: usize = 256;

/// A peer's Raft progress: its last log entry and the term of its vote.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Position {
    /// Term of the last entry. A log that ends in an older term is older, regardless of its length.
    pub log_term: u64,
    /// Index of the last entry.
    pub last_log: u64,
    /// Term of the vote.
    pub vote_term: u64,
}

impl Position {
    /// Builds a Raft position (last log entry and vote term) from `last` and `vote`. Missing values
    /// count as 0.
    pub fn new(last: Option<LogId>, vote: Option<Vote>) -> Self {
        Position {
            log_term: last.map_or(0, |last| last.leader_id.term),
            last_log: last.map_or(0, |last| last.index),
            vote_term: vote.map_or(0, |vote| vote.leader_id().term),
        }
    }

    /// Returns the last Raft log entry and vote term found in the persisted state. Entries that
    /// were purged or compacted into the snapshot count too.
    pub fn from_stored(stored: &Stored) -> Self {
        let last = stored.entries.last_key_value();
        let last = last.map(|(_, entry)| entry.log_id());
        let snapshot = stored.snapshot.as_ref().and_then(|(of, _)| of.last_log_id);
        Position::new(last.max(stored.purged).max(snapshot), stored.vote)
    }

    /// Returns whether `other` has a later log entry or a higher vote term.
    pub fn is_behind(self, other: Position) -> bool {
        self.log() < other.log() || self.vote_term < other.vote_term
    }

    fn merge(self, other: Position) -> Self {
        let (log_term, last_log) = self.log().max(other.log());
        Position {
            log_term,
            last_log,
            vote_term: self.vote_term.max(other.vote_term),
        }
    }

    fn log(self) -> (u64, u64) {
        (self.log_term, self.last_log)
    }
}

/// The highest position that each other peer has acknowledged. Persisted lazily, with the next
/// database write.
#[derive(Clone)]
pub struct PeerPositions {
    disk: Disk,
    /// Lock order: before the write queue's lock.
    peers: Arc<Mutex<BTreeMap<u64, Position>>>,
}

impl PeerPositions {
    /// Loads the Raft position (last log entry and vote term) that each other peer has
    /// acknowledged, moving the data out of `stored`.
    pub fn new(disk: Disk, stored: &mut Stored) -> Self {
        PeerPositions {
            disk,
            peers: Arc::new(Mutex::new(std::mem::take(&mut stored.seen))),
        }
    }

    /// Remembers the latest Raft log entry and vote term that `peer` has acknowledged. After a
    /// restart, `peer` queries this record to detect that its data directory was rolled back. The
    /// record never moves backwards, and is persisted lazily. Further peers are ignored once
    /// `POSITIONS_MAX` are recorded.
    pub fn record(&self, peer: u64, position: Position) {
        let mut peers = self.peers();
        let known = peers.get(&peer).copied();
        let newest = known.unwrap_or_default().merge(position);
        if known == Some(newest) || known.is_none() && peers.len() >= POSITIONS_MAX {
            return;
        }
        peers.insert(peer, newest);
        // Serializing integers cannot fail. Queue the write under the lock, so that an older map is
        // never written after a newer one.
        if let Ok(written) = to_json(&*peers) {
            self.disk
                .write(vec![Put::Meta(Key::Seen, written)], Completion::Lazy);
        }
    }

    /// Returns the highest Raft log entry and vote term that `peer` has acknowledged, or zeros if
    /// none is recorded.
    pub fn of(&self, peer: u64) -> Position {
        self.peers().get(&peer).copied().unwrap_or_default()
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, Position>> {
        self.peers.lock()
    }
}

impl LocalPeer {
    /// Spawns a task that checks with other peers whether this peer's data directory was rolled
    /// back to an older state. If it was, the task resets this peer to a new identity. Does nothing
    /// if the check has passed or is already running.
    pub(super) fn spawn_rollback_check(self: &Arc<Self>, node: &Arc<Node>) {
        if node.rollback_gate.begin_polling() {
            let (inner, node) = (Arc::clone(self), Arc::clone(node));
            mortar_sys::task::spawn(async move { inner.run_rollback_check(&node).await });
        }
    }

    async fn run_rollback_check(self: &Arc<Self>, node: &Arc<Node>) {
        loop {
            let is_current = self.node().is_some_and(|now| Arc::ptr_eq(&now, node));
            if !is_current || *self.stopping.borrow() {
                return;
            }
            if let Some((has, had)) = node.rollback_gate.detected_rollback() {
                let Err(error) = self.reset_after_rollback(node, has, had).await else {
                    return;
                };
                if node.rollback_gate.record_failure(error.to_string()) {
                    tracing::error!(
                        "cannot reset this peer's identity after a data directory rollback; \
                         retrying: {error}"
                    );
                }
                tokio::time::sleep(Duration::from_millis(RESET_RETRY_MS)).await;
                continue;
            }
            let others = node.rollback_gate.others();
            let queries = others.iter().map(|(id, known)| async move {
                let known = match self.peer(*id) {
                    Some(peer) => address(&peer),
                    None => known.clone(),
                };
                self.query_acknowledged_position(node, &known).await
            });
            mortar_sys::task::join_all(queries).await;
            node.rollback_gate.end_round();
            if node.rollback_gate.end_polling() {
                return;
            }
            if node.rollback_gate.detected_rollback().is_none() {
                tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            }
        }
    }

    /// Queries the peer at `address` for the highest Raft log entry and vote it has seen this peer
    /// acknowledge, and records the reply for rollback detection. Ignores timeouts and peers of
    /// another Raft cluster. Leaves the pool if the reply says that this peer was detached.
    pub(super) async fn query_acknowledged_position(
        self: &Arc<Self>,
        node: &Arc<Node>,
        address: &str,
    ) {
        let Ok(channel) = self.connections.to_address(address) else {
            return;
        };
        let request = RecallRequest {
            peer: node.pool.peer,
            pool: node.pool.pool,
            generation_id: node.pool.generation_id,
        };
        let limit = Duration::from_millis(QUERY_TIMEOUT_MS);
        let result = tokio::time::timeout(limit, PoolClient::new(channel).recall(request)).await;
        match result {
            Ok(Ok(reply)) => {
                if let Some(report) = decode_report(reply.get_ref()) {
                    node.rollback_gate
                        .record_reply(report, &node.metrics().membership_config);
                    self.spawn_rollback_check(node);
                }
            }
            Ok(Err(status)) => {
                if let Some(at) = detached_at(status.metadata()) {
                    self.handle_detachment(&node.pool, at);
                }
            }
            Err(_elapsed) => {}
        }
    }

    async fn reset_after_rollback(
        self: &Arc<Self>,
        node: &Arc<Node>,
        has: Position,
        had: Position,
    ) -> Result<(), RegistryError> {
        let _pool_guard = self.pool_lock.lock().await;
        if !self.node().is_some_and(|now| Arc::ptr_eq(&now, node)) {
            return Ok(());
        }
        let host = self.local().host;
        self.renew_identity()?;
        self.reset_instance(None, State::default()).await?;
        tracing::error!(
            has = ?has,
            had = ?had,
            "the data directory of {host} was rolled back to an older state: this host now has a \
             new peer identity and is in no pool. Run 'mortar peer probe {host}' on another peer \
             to add it back with its bricks"
        );
        Ok(())
    }

    /// Answers a restarted peer that is checking whether its data directory was rolled back, for
    /// example to a backup. Replies with the latest Raft log entry and vote that the requester is
    /// known to have acknowledged, and the committed Raft membership. The reply is empty if the
    /// requester is in another Raft cluster. If it was detached, returns `Err` with the log index
    /// of its removal.
    pub(super) fn handle_recall(&self, request: &RecallRequest) -> Result<RecallReply, u64> {
        let instance = self.instance();
        let Some(node) = instance.node else {
            return Ok(RecallReply::default());
        };
        if (node.pool.pool, node.pool.generation_id) != (request.pool, request.generation_id) {
            return Ok(RecallReply::default());
        }
        if let Some(at) = instance.applied.state().detached_at(request.peer) {
            return Err(at);
        }
        let seen = node.peer_positions.of(request.peer);
        // If this is empty, the requester counts the reply against the membership that it knows.
        let membership = to_json(&node.metrics().committed_membership_config);
        Ok(RecallReply {
            member: true,
            log_term: seen.log_term,
            last_log: seen.last_log,
            vote_term: seen.vote_term,
            peer: node.pool.peer,
            membership: membership.unwrap_or_default(),
        })
    }
}

/// Decodes another peer's reply to the startup check for a rolled-back data directory. The reply
/// states the latest Raft log entry and vote that this peer had acknowledged. Returns `None` if the
/// reply is malformed or its sender is not in this Raft cluster.
fn decode_report(reply: &RecallReply) -> Option<PeerReport> {
    let membership = match reply.membership.as_slice() {
        [] => StoredMembership::default(),
        bytes => from_json(bytes).ok()?,
    };
    reply.member.then_some(PeerReport {
        peer: reply.peer,
        position: Position {
            log_term: reply.log_term,
            last_log: reply.last_log,
            vote_term: reply.vote_term,
        },
        membership,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_behind_if_its_log_or_vote_is_older() {
        let at = |last_log, vote_term| Position {
            log_term: 3,
            last_log,
            vote_term,
        };
        assert!(at(1, 5).is_behind(at(2, 5)) && at(2, 4).is_behind(at(1, 5)));
        assert!(!at(2, 5).is_behind(at(2, 5)) && !at(9, 9).is_behind(Position::default()));
        assert_eq!(at(1, 5).merge(at(2, 4)), at(2, 5));
        // A new leader may have truncated entries that an old leader had sent.
        let newer = Position {
            log_term: 4,
            ..at(1, 5)
        };
        assert!(at(9, 5).is_behind(newer) && !newer.is_behind(at(9, 5)));
    }
}
