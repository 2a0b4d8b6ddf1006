//! Detects requests that both replicas of a split-brain executed.
//!
//! A client whose request was unanswered when the network partition began retries it on whichever
//! replica it can reach. Both replicas then have the same change, which is neither a standalone
//! change nor a conflict. The replicas exchange the ids of such changes before they merge.

use std::collections::{BTreeMap, HashMap, HashSet};

use brickd_repair::heal::footprint::{Footprint, for_each_footprint};
use mortar_common::Gfid;
use mortar_proto::data::Change;
use xxhash_rust::xxh3::Xxh3;

/// Maximum number of unacknowledged changes tracked; any more count as standalone changes.
const UNACKED_MAX: usize = 4_096;
/// Maximum number of session slots whose first request is tracked; requests on further slots count
/// as not executed here.
const SLOTS_MAX: usize = 65_536;

/// Which replica ordered an in-flight change: this one or the evicted partner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ordered {
    /// Ordered by this replica; the partner may not have received it.
    Here,
    /// Ordered by the partner, which has it but may not know that this replica does too.
    There,
}

/// The changes that were in flight at a partner's eviction, and the requests that clients may have
/// retried since.
#[derive(Default)]
pub(super) struct RetriedRequests {
    /// Changes ordered here that the partner did not acknowledge, by change number.
    unacked: BTreeMap<u64, Change>,
    /// Ids of the changes applied here that the partner may consider its own standalone changes.
    applied: HashSet<u64>,
    /// The sequence number of the first request on each (session, slot) since the eviction.
    first_seq: HashMap<(u64, u32), u64>,
}

impl RetriedRequests {
    /// Remembers a change that was in flight when the partner replica was evicted. Both replicas
    /// may have applied it, and a split-brain merge must not treat that as a conflict. `ordered`
    /// says which of the two was primary for the change.
    ///
    /// Returns `false`, and remembers nothing, if this replica was primary and already tracks
    /// `UNACKED_MAX` such changes.
    pub(super) fn track_in_flight(&mut self, change: &Change, ordered: Ordered) -> bool {
        match ordered {
            Ordered::There => {
                self.applied.insert(change_id(change));
                true
            }
            Ordered::Here if self.unacked.len() < UNACKED_MAX => {
                self.unacked.insert(change.number, change.clone());
                true
            }
            Ordered::Here => false,
        }
    }

    /// Remembers `change` if it may be a client's retry of a request that the evicted partner
    /// replica also executed. A split-brain merge must not treat such a duplicate as a conflict.
    /// Only the first request on each session slot (as in NFSv4.1) after the eviction can be such a
    /// retry.
    ///
    /// The return value answers a separate question: whether `change` was sent to the partner
    /// before the eviction and is still unacknowledged.
    pub(super) fn record_change(&mut self, change: &Change) -> bool {
        if self.unacked.contains_key(&change.number) {
            return true;
        }
        let slot = (change.session, change.slot);
        // Internal changes (session 0) belong to no client request.
        if change.session == 0 {
            return false;
        }
        if self.first_seq.len() < SLOTS_MAX || self.first_seq.contains_key(&slot) {
            let first = *self.first_seq.entry(slot).or_insert(change.seq);
            if first == change.seq {
                self.applied.insert(change_id(change));
            }
        }
        false
    }

    /// Returns the ids of the changes that the evicted partner replica never acknowledged, so that
    /// it can be asked which of them it applied.
    pub(super) fn unacked(&self) -> Vec<u64> {
        self.unacked.values().map(change_id).collect()
    }

    /// Returns which of the changes `ids` this replica has applied. The other side of a split-brain
    /// asks this about changes for which it got no ack, so that they do not count as conflicts.
    pub(super) fn applied(&self, ids: &[u64]) -> Vec<u64> {
        let applied_ids = ids.iter().filter(|id| self.applied.contains(id));
        applied_ids.copied().collect()
    }

    /// Returns the changes that were in flight when a split-brain began and that the partner
    /// replica did not apply. `applied_ids` lists the changes that the partner reports as applied.
    /// Returns `None` if no changes were in flight. Clears the list of in-flight changes.
    pub(super) fn take_missing(&mut self, applied_ids: &[u64]) -> Option<Vec<Change>> {
        let unanswered = std::mem::take(&mut self.unacked);
        let is_missing = |change: &Change| !applied_ids.contains(&change_id(change));
        (!unanswered.is_empty()).then(|| unanswered.into_values().filter(is_missing).collect())
    }
}

/// Hashes a change's request identity and the objects, entries and ranges that it affects, giving
/// an id that is equal on both replicas if they executed the same request with the same effect.
///
/// Different releases exchange these ids, so the hash input must not change.
fn change_id(change: &Change) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&change.session.to_le_bytes());
    hash.update(&change.slot.to_le_bytes());
    hash.update(&change.seq.to_le_bytes());
    hash.update(&change.index.to_le_bytes());
    let mut of = |kind: u8, gfid: Gfid, range: [u64; 2], name: &[u8]| {
        hash.update(&[kind]);
        hash.update(&gfid.to_bytes());
        hash.update(&range[0].to_le_bytes());
        hash.update(&range[1].to_le_bytes());
        hash.update(&(name.len() as u64).to_le_bytes());
        hash.update(name);
    };
    for_each_footprint(change, &mut |access| match access {
        Footprint::Object(gfid, _) => of(0, gfid, [0; 2], b""),
        Footprint::Name(parent, name, _) => of(1, parent, [0; 2], name),
        Footprint::Bytes(gfid, range) => of(2, gfid, [range.start, range.end], b""),
        Footprint::Reads(gfid, range) => of(3, gfid, [range.start, range.end], b""),
        Footprint::Requires(gfid) => of(4, gfid, [0; 2], b""),
        Footprint::Unlinks(gfid) => of(5, gfid, [0; 2], b""),
    });
    hash.digest()
}
