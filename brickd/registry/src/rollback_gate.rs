//! Keeps a restarted peer out of Raft until other peers confirm that its state was not rolled back.
//! [`super::rollback_detection`] queries them for what this peer has acknowledged; this module evaluates the
//! replies.
//!
//! The quorum of replies is counted against the newest committed membership that any replier knows,
//! because all the members known to a long-offline peer may have left. In addition, no peer's Raft
//! message is handled before that peer has been queried. This detects the rollback even if the data
//! directory was saved before this peer knew any other.

use std::collections::BTreeSet;
use std::sync::Arc;

use mortar_sys::{Mutex, MutexGuard};
use openraft::entry::RaftEntry;

use super::disk::Stored;
use super::rollback_detection::Position;
use super::types::StoredMembership;

/// Maximum number of repliers tracked per Raft instance; further ones are ignored. A pool has fewer
/// peers, but they come and go.
const REPLIERS_MAX: usize = 1024;

/// This peer's Raft position and membership as loaded from disk at startup.
#[derive(Clone, Debug, Default)]
pub struct StartupState {
    position: Position,
    membership: StoredMembership,
}

impl StartupState {
    /// Extracts the last Raft log entry, the vote term and the newest membership from the persisted
    /// state.
    pub fn from_stored(stored: &Stored) -> StartupState {
        let in_log = stored.entries.values().rev().find_map(|entry| {
            let membership = entry.get_membership()?;
            Some(StoredMembership::new(Some(entry.log_id()), membership))
        });
        let in_snapshot = stored.snapshot.as_ref();
        let in_snapshot = in_snapshot.map(|(meta, _)| meta.last_membership.clone());
        StartupState {
            position: Position::from_stored(stored),
            membership: newest(in_log.unwrap_or_default(), in_snapshot.unwrap_or_default()),
        }
    }
}

/// Another peer's reply to a rollback query.
#[derive(Clone, Debug)]
pub struct PeerReport {
    /// Id of the replying peer.
    pub peer: u64,
    /// Highest position that the replier has seen this peer acknowledge.
    pub position: Position,
    /// Newest membership that the replier knows to be committed.
    pub membership: StoredMembership,
}

/// Gate that decides whether this peer may send and handle Raft messages. Clones share state.
#[derive(Clone, Debug)]
pub struct RollbackGate(Arc<Mutex<GateState>>);

#[derive(Debug, Default)]
struct GateState {
    me: u64,
    /// `None` for a Raft instance that started with an empty log and so has nothing to lose.
    past: Option<StartupState>,
    /// Membership against which the quorum of replies is counted.
    membership: StoredMembership,
    peers: BTreeSet<u64>,
    rounds: u64,
    behind: Option<Position>,
    failure: String,
    polling: Polling,
}

/// Whether a background task is querying the other peers.
#[derive(Debug, Default, PartialEq, Eq)]
enum Polling {
    #[default]
    Idle,
    Running,
}

impl RollbackGate {
    /// Creates a gate that allows Raft traffic immediately, for a node that starts with an empty
    /// log and so needs no rollback check.
    pub fn open() -> Self {
        RollbackGate(Arc::default())
    }

    /// Creates the gate that keeps the restarted peer `me` out of Raft until a quorum confirms that
    /// its data directory was not rolled back. `past` is the Raft state read from disk, which must
    /// not be older than what the peer had acknowledged to others. The gate is open at once if
    /// `past` lists no other member.
    pub fn for_restart(me: u64, past: StartupState) -> Self {
        RollbackGate(Arc::new(Mutex::new(GateState {
            me,
            membership: past.membership.clone(),
            past: Some(past),
            ..GateState::default()
        })))
    }

    /// Returns whether the Raft instance started with an empty log rather than from persisted
    /// state.
    pub fn is_fresh_start(&self) -> bool {
        self.lock().past.is_none()
    }

    /// Returns whether this peer may take part in Raft. True if it started with an empty log, or if
    /// a quorum has replied to the startup check and no reply showed that its data directory was
    /// rolled back.
    pub fn is_open(&self) -> bool {
        self.lock().is_open()
    }

    /// Returns whether `peer` has replied to the query with which the local peer checks at startup
    /// that its data directory was not rolled back. Always true if the local peer started with an
    /// empty Raft log, which needs no check.
    pub fn has_reply_from(&self, peer: u64) -> bool {
        let state = self.lock();
        state.past.is_none() || state.peers.contains(&peer)
    }

    /// Records another peer's reply to the startup check that detects a rollback of the local data
    /// directory. Either of two findings proves a rollback:
    /// - `report` shows that the local peer once acknowledged a later Raft log entry or vote than
    ///   it found on disk. Only a peer's first reply is compared, because later replies include
    ///   progress since startup.
    /// - `report` has a newer Raft membership than `own`, the newest in the local log, although the
    ///   local peer is the only voter in `own`.
    ///
    /// The quorum of replies is counted against the newest membership seen.
    pub fn record_reply(&self, report: PeerReport, own: &StoredMembership) {
        self.lock().record_reply(report, own);
    }

    /// Returns `None` unless a rollback of the data directory was detected. Otherwise returns two
    /// Raft positions: the one found on disk at startup, and the later one that this peer had
    /// reached before.
    pub fn detected_rollback(&self) -> Option<(Position, Position)> {
        let state = self.lock();
        Some((state.past.as_ref()?.position, state.behind?))
    }

    /// Records why this peer could not be reset to a new identity after a rollback of its data
    /// directory. Returns whether the reason differs from the last one recorded.
    pub fn record_failure(&self, why: String) -> bool {
        let mut state = self.lock();
        let is_new = state.failure != why;
        state.failure = why;
        is_new
    }

    /// Returns why this peer could not be reset to a new identity after a rollback of its data
    /// directory, or an empty string if no reset has failed.
    pub fn failure(&self) -> String {
        self.lock().failure.clone()
    }

    /// Returns the ids and addresses of the other Raft members. A restarted peer queries them to
    /// check that its data directory was not rolled back.
    pub fn others(&self) -> Vec<(u64, String)> {
        let state = self.lock();
        let others = state.membership.nodes().filter(|(id, _)| **id != state.me);
        others.map(|(id, node)| (*id, node.addr.clone())).collect()
    }

    /// Records that the startup check for a rolled-back data directory has queried every other Raft
    /// member once more. A restarted peer stays out of Raft until at least one such round has
    /// finished.
    pub fn end_round(&self) {
        self.lock().rounds += 1;
    }

    /// Ensures that only one task polls other peers to check whether this peer's data directory was
    /// rolled back. Returns true if the caller is to be that task; it must then poll until
    /// [`RollbackGate::end_polling`] returns true. Returns false if the check has passed or another
    /// task is polling.
    pub fn begin_polling(&self) -> bool {
        let mut state = self.lock();
        let begins = !state.is_open() && state.polling == Polling::Idle;
        if begins {
            state.polling = Polling::Running;
        }
        begins
    }

    /// Returns whether the task that polls other peers for signs of a rolled-back data directory
    /// may stop, because the check has passed. If so, records that the task has ended.
    pub fn end_polling(&self) -> bool {
        let mut state = self.lock();
        let ends = state.is_open();
        if ends {
            state.polling = Polling::Idle;
        }
        ends
    }

    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.0.lock()
    }
}

impl GateState {
    fn record_reply(&mut self, report: PeerReport, own: &StoredMembership) {
        let Some(past) = &self.past else { return };
        if self.peers.len() >= REPLIERS_MAX && !self.peers.contains(&report.peer) {
            return;
        }
        let is_first = self.peers.insert(report.peer);
        let own = newest(own.clone(), past.membership.clone());
        let is_newer = report.membership.log_id() > own.log_id();
        if is_first && past.position.is_behind(report.position) {
            self.behind = self.behind.or(Some(report.position));
        }
        // Nothing commits without the sole voter, so this peer once had that membership and lost
        // it.
        if is_newer && is_only_voter(self.me, &own) {
            let had = Position::new(*report.membership.log_id(), None);
            self.behind = self.behind.or(Some(had));
        }
        if is_newer {
            self.membership = newest(report.membership, std::mem::take(&mut self.membership));
        }
    }

    fn is_open(&self) -> bool {
        let is_alone = self.membership.nodes().all(|(id, _)| *id == self.me);
        self.past.is_none()
            || self.behind.is_none() && (self.rounds > 0 || is_alone) && self.has_quorum()
    }

    /// Returns whether this peer and the peers that replied to the rollback check form a majority
    /// of the Raft voters (of both configurations, during joint consensus).
    fn has_quorum(&self) -> bool {
        let configs = self.membership.membership().get_joint_config();
        configs.iter().all(|voters| {
            let there = voters
                .iter()
                .filter(|id| **id == self.me || self.peers.contains(id));
            there.count() > voters.len() / 2
        })
    }
}

fn newest(one: StoredMembership, other: StoredMembership) -> StoredMembership {
    match other.log_id() > one.log_id() {
        true => other,
        false => one,
    }
}

fn is_only_voter(me: u64, membership: &StoredMembership) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(me) && voters.next().is_none()
}

#[cfg(test)]
mod tests {
    use openraft::{BasicNode, Membership};

    use super::*;
    use crate::types::{LogId, Vote};

    const ME: u64 = 2;

    /// Returns a membership at log `index` in which all nodes are voters.
    fn of(index: u64, voters: &[u64]) -> StoredMembership {
        let nodes = voters.iter().map(|id| (*id, BasicNode::default()));
        let membership = Membership::new(
            vec![voters.iter().copied().collect()],
            nodes.collect::<std::collections::BTreeMap<_, _>>(),
        );
        let log_id = LogId::new(*Vote::new(3, 1).leader_id(), index);
        StoredMembership::new(Some(log_id), membership.unwrap())
    }

    fn at(last_log: u64) -> Position {
        Position {
            log_term: 3,
            last_log,
            vote_term: 3,
        }
    }

    fn after(last_log: u64, membership: &StoredMembership) -> RollbackGate {
        let past = StartupState {
            position: at(last_log),
            membership: membership.clone(),
        };
        RollbackGate::for_restart(ME, past)
    }

    fn report(peer: u64, last_log: u64, membership: &StoredMembership) -> PeerReport {
        PeerReport {
            peer,
            position: at(last_log),
            membership: membership.clone(),
        }
    }

    #[test]
    fn a_majority_opens_the_gate_and_a_higher_position_closes_it() {
        let three = of(5, &[1, ME, 3]);
        let peer = after(9, &three);
        peer.end_round();
        assert!(!peer.is_open() && !peer.has_reply_from(1));
        peer.record_reply(report(1, 9, &three), &three);
        assert!(peer.is_open() && peer.has_reply_from(1) && !peer.has_reply_from(3));
        // Peer 1's second reply includes progress since startup, so it is ignored.
        peer.record_reply(report(1, 12, &three), &three);
        assert!(peer.is_open());
        // Peer 3's first reply counts.
        peer.record_reply(report(3, 12, &three), &three);
        assert!(!peer.is_open());
        assert_eq!(peer.detected_rollback(), Some((at(9), at(12))));
    }

    #[test]
    fn replies_are_counted_against_the_newest_membership() {
        let old = of(5, &[1, ME, 3]);
        let new = of(50, &[ME, 4, 5]);
        let peer = after(9, &old);
        peer.end_round();
        assert!(peer.begin_polling() && !peer.begin_polling() && !peer.end_polling());
        peer.record_reply(report(4, 9, &new), &old);
        assert!(peer.is_open() && peer.end_polling());
        assert_eq!(peer.others().len(), 2);
        // A larger membership needs more replies, unless it is already in the local log.
        let larger = of(60, &[1, ME, 4, 5, 6, 7, 8, 9, 10]);
        peer.record_reply(report(5, 0, &larger), &larger);
        assert!(peer.is_open());
        peer.record_reply(report(6, 0, &larger), &new);
        assert!(!peer.is_open() && peer.begin_polling());
        peer.record_reply(report(8, 0, &larger), &new);
        assert!(peer.is_open());
        // An older membership is ignored.
        peer.record_reply(report(1, 0, &old), &new);
        assert!(peer.is_open());
    }

    #[test]
    fn a_sole_voter_does_not_wait_and_cannot_have_missed_a_commit() {
        let alone = of(0, &[ME]);
        let peer = after(9, &alone);
        assert!(
            peer.is_open() && !peer.begin_polling(),
            "there is no peer to query"
        );
        // The membership was created since startup and is in the local log.
        let two = of(20, &[1, ME]);
        peer.record_reply(report(1, 0, &two), &two);
        assert!(peer.is_open() && peer.detected_rollback().is_none());
        // The membership was created before the rollback and is missing locally.
        let peer = after(9, &alone);
        peer.record_reply(report(1, 0, &two), &alone);
        assert!(!peer.is_open() && peer.detected_rollback().is_some());
        assert!(
            peer.record_failure("a full disk".to_owned())
                && !peer.record_failure("a full disk".to_owned())
        );
        assert_eq!(peer.failure(), "a full disk");
    }

    #[test]
    fn a_fresh_start_skips_the_rollback_check() {
        let peer = RollbackGate::open();
        assert!(peer.is_open() && peer.has_reply_from(7) && !peer.begin_polling());
        // State saved before any other peer was known still requires the check.
        let nobody = StoredMembership::default();
        let peer = RollbackGate::for_restart(ME, StartupState::default());
        assert!(peer.is_open() && !peer.has_reply_from(7));
        peer.record_reply(report(7, 4, &nobody), &nobody);
        assert!(!peer.is_open());
    }
}
