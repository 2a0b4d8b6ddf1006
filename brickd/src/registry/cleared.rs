//! Keeps a restarted peer out of Raft until other peers confirm that its state was not rolled back.
//! [`super::recall`] queries them for what this peer has acknowledged; this module evaluates the
//! replies.
//!
//! The quorum of replies is counted against the newest committed membership that any replier knows,
//! because all the members known to a long-offline peer may have left. In addition, no peer's Raft
//! message is handled before that peer has been queried. This detects the rollback even if the data
//! directory was saved before this peer knew any other.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::entry::RaftEntry;

use super::disk::Stored;
use super::recall::Position;
use super::types::StoredMembership;

/// Maximum number of repliers tracked per Raft instance; further ones are ignored. A pool has fewer
/// peers, but they come and go.
const HEARD_MAX: usize = 1024;

/// This peer's Raft position and membership as loaded from disk at startup.
#[derive(Clone, Debug, Default)]
pub struct Past {
    position: Position,
    membership: StoredMembership,
}

impl Past {
    /// Extracts the Raft position and the newest membership from the persisted state.
    pub fn of(stored: &Stored) -> Past {
        let in_log = stored.entries.values().rev().find_map(|entry| {
            let membership = entry.get_membership()?;
            Some(StoredMembership::new(Some(entry.log_id()), membership))
        });
        let in_snapshot = stored.snapshot.as_ref();
        let in_snapshot = in_snapshot.map(|(meta, _)| meta.last_membership.clone());
        Past {
            position: Position::stored(stored),
            membership: newest(in_log.unwrap_or_default(), in_snapshot.unwrap_or_default()),
        }
    }
}

/// Another peer's reply to a rollback query.
#[derive(Clone, Debug)]
pub struct Told {
    /// Id of the replying peer.
    pub peer: u64,
    /// Highest position that the replier has seen this peer acknowledge.
    pub position: Position,
    /// Newest membership that the replier knows to be committed.
    pub membership: StoredMembership,
}

/// Gate that decides whether this peer may send and handle Raft messages. Clones share state.
#[derive(Clone, Debug)]
pub struct Cleared(Arc<Mutex<Heard>>);

#[derive(Debug, Default)]
struct Heard {
    me: u64,
    /// `None` for a Raft instance that started with an empty log and so has nothing to lose.
    past: Option<Past>,
    /// Membership against which the quorum of replies is counted.
    membership: StoredMembership,
    peers: BTreeSet<u64>,
    rounds: u64,
    behind: Option<Position>,
    failure: String,
    looks: Looks,
}

/// Whether a background task is querying the other peers.
#[derive(Debug, Default, PartialEq, Eq)]
enum Looks {
    #[default]
    Not,
    On,
}

impl Cleared {
    /// Creates an open gate, for a Raft instance that starts with an empty log.
    pub fn at_once() -> Self {
        Cleared(Arc::default())
    }

    /// Creates a gate for peer `me`, which resumes from the persisted state `past` and must be
    /// checked for a rollback.
    pub fn after(me: u64, past: Past) -> Self {
        Cleared(Arc::new(Mutex::new(Heard {
            me,
            membership: past.membership.clone(),
            past: Some(past),
            ..Heard::default()
        })))
    }

    /// Returns whether the Raft instance started with an empty log rather than from persisted
    /// state.
    pub fn is_of_new_life(&self) -> bool {
        self.heard().past.is_none()
    }

    /// Returns whether the rollback check has passed, so that this peer may take part in Raft.
    pub fn is(&self) -> bool {
        self.heard().is_cleared()
    }

    /// Returns whether `peer` has replied to a rollback query since startup, or no check is needed.
    pub fn has_asked(&self, peer: u64) -> bool {
        let heard = self.heard();
        heard.past.is_none() || heard.peers.contains(&peer)
    }

    /// Records a peer's reply to a rollback query. `own` is the newest membership now in the local
    /// log.
    ///
    /// Only a peer's first reply is checked for a higher position: later ones also reflect what
    /// this peer has acknowledged since startup.
    pub fn hear(&self, told: Told, own: &StoredMembership) {
        self.heard().hear(told, own);
    }

    /// Returns this peer's position at startup and the higher one it once had, if a rollback was
    /// detected.
    pub fn behind(&self) -> Option<(Position, Position)> {
        let heard = self.heard();
        Some((heard.past.as_ref()?.position, heard.behind?))
    }

    /// Records why resetting this peer to a new identity failed. Returns false if the reason is
    /// unchanged.
    pub fn fail(&self, why: String) -> bool {
        let mut heard = self.heard();
        let is_new = heard.failure != why;
        heard.failure = why;
        is_new
    }

    /// Returns why resetting this peer to a new identity failed, or an empty string if it has not
    /// failed.
    pub fn failure(&self) -> String {
        self.heard().failure.clone()
    }

    /// Returns the ids and addresses of the other Raft members, which the rollback check must
    /// query.
    pub fn others(&self) -> Vec<(u64, String)> {
        let heard = self.heard();
        let others = heard.membership.nodes().filter(|(id, _)| **id != heard.me);
        others.map(|(id, node)| (*id, node.addr.clone())).collect()
    }

    /// Records that one round of queries to all other members has finished.
    pub fn end_round(&self) {
        self.heard().rounds += 1;
    }

    /// Returns true if the gate is closed and no task is querying peers yet. The caller must then
    /// query them until [`Cleared::end_look`] returns true.
    pub fn begin_look(&self) -> bool {
        let mut heard = self.heard();
        let begins = !heard.is_cleared() && heard.looks == Looks::Not;
        if begins {
            heard.looks = Looks::On;
        }
        begins
    }

    /// Marks the querying task as finished and returns true if the gate is open; otherwise returns
    /// false.
    pub fn end_look(&self) -> bool {
        let mut heard = self.heard();
        let ends = heard.is_cleared();
        if ends {
            heard.looks = Looks::Not;
        }
        ends
    }

    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Heard {
    fn hear(&mut self, told: Told, own: &StoredMembership) {
        let Some(past) = &self.past else { return };
        if self.peers.len() >= HEARD_MAX && !self.peers.contains(&told.peer) {
            return;
        }
        let is_first = self.peers.insert(told.peer);
        let own = newest(own.clone(), past.membership.clone());
        let is_newer = told.membership.log_id() > own.log_id();
        if is_first && past.position.is_behind(told.position) {
            self.behind = self.behind.or(Some(told.position));
        }
        // Nothing commits without the sole voter, so this peer once had that membership and lost
        // it.
        if is_newer && is_only_voter(self.me, &own) {
            let had = Position::new(*told.membership.log_id(), None);
            self.behind = self.behind.or(Some(had));
        }
        if is_newer {
            self.membership = newest(told.membership, std::mem::take(&mut self.membership));
        }
    }

    fn is_cleared(&self) -> bool {
        let is_alone = self.membership.nodes().all(|(id, _)| *id == self.me);
        self.past.is_none()
            || self.behind.is_none() && (self.rounds > 0 || is_alone) && self.is_enough()
    }

    /// Returns whether the repliers and this peer form a majority of every voter set of the
    /// membership.
    fn is_enough(&self) -> bool {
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
    use crate::registry::types::{LogId, Vote};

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

    fn after(last_log: u64, membership: &StoredMembership) -> Cleared {
        let past = Past {
            position: at(last_log),
            membership: membership.clone(),
        };
        Cleared::after(ME, past)
    }

    fn told(peer: u64, last_log: u64, membership: &StoredMembership) -> Told {
        Told {
            peer,
            position: at(last_log),
            membership: membership.clone(),
        }
    }

    #[test]
    fn a_majority_clears_and_one_that_saw_more_does_not() {
        let three = of(5, &[1, ME, 3]);
        let peer = after(9, &three);
        peer.end_round();
        assert!(!peer.is() && !peer.has_asked(1));
        peer.hear(told(1, 9, &three), &three);
        assert!(peer.is() && peer.has_asked(1) && !peer.has_asked(3));
        // Peer 1's second reply includes progress since startup, so it is ignored.
        peer.hear(told(1, 12, &three), &three);
        assert!(peer.is());
        // Peer 3's first reply counts.
        peer.hear(told(3, 12, &three), &three);
        assert!(!peer.is());
        assert_eq!(peer.behind(), Some((at(9), at(12))));
    }

    #[test]
    fn answers_are_counted_by_the_newest_membership() {
        let old = of(5, &[1, ME, 3]);
        let new = of(50, &[ME, 4, 5]);
        let peer = after(9, &old);
        peer.end_round();
        assert!(peer.begin_look() && !peer.begin_look() && !peer.end_look());
        peer.hear(told(4, 9, &new), &old);
        assert!(peer.is() && peer.end_look());
        assert_eq!(peer.others().len(), 2);
        // A larger membership needs more replies, unless it is already in the local log.
        let larger = of(60, &[1, ME, 4, 5, 6, 7, 8, 9, 10]);
        peer.hear(told(5, 0, &larger), &larger);
        assert!(peer.is());
        peer.hear(told(6, 0, &larger), &new);
        assert!(!peer.is() && peer.begin_look());
        peer.hear(told(8, 0, &larger), &new);
        assert!(peer.is());
        // An older membership is ignored.
        peer.hear(told(1, 0, &old), &new);
        assert!(peer.is());
    }

    #[test]
    fn the_only_voter_waits_for_nobody_and_can_have_missed_nothing() {
        let alone = of(0, &[ME]);
        let peer = after(9, &alone);
        assert!(peer.is() && !peer.begin_look(), "there is no peer to query");
        // The membership was created since startup and is in the local log.
        let two = of(20, &[1, ME]);
        peer.hear(told(1, 0, &two), &two);
        assert!(peer.is() && peer.behind().is_none());
        // The membership was created before the rollback and is missing locally.
        let peer = after(9, &alone);
        peer.hear(told(1, 0, &two), &alone);
        assert!(!peer.is() && peer.behind().is_some());
        assert!(peer.fail("a full disk".to_owned()) && !peer.fail("a full disk".to_owned()));
        assert_eq!(peer.failure(), "a full disk");
    }

    #[test]
    fn a_life_that_begins_with_nothing_asks_nobody() {
        let peer = Cleared::at_once();
        assert!(peer.is() && peer.has_asked(7) && !peer.begin_look());
        // State saved before any other peer was known still requires the check.
        let nobody = StoredMembership::default();
        let peer = Cleared::after(ME, Past::default());
        assert!(peer.is() && !peer.has_asked(7));
        peer.hear(told(7, 4, &nobody), &nobody);
        assert!(!peer.is());
    }
}
