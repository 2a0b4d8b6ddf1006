//! Detects requests that both replicas of a split-brain executed.
//!
//! A client whose request was unanswered when the network partition began retries it on whichever
//! replica it can reach. Both replicas then have the same change, which is neither a standalone
//! change nor a conflict. The replicas exchange the ids of such changes before they merge.

use std::collections::{BTreeMap, HashMap, HashSet};

use mortar_common::Gfid;
use mortar_proto::data::Change;
use xxhash_rust::xxh3::Xxh3;

use crate::heal::touch::{Touch, each_touch};

/// Maximum number of unacknowledged changes tracked; any more count as standalone changes.
const UNANSWERED_MAX: usize = 4_096;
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
pub(super) struct Resent {
    /// Changes ordered here that the partner did not acknowledge, by change number.
    unanswered: BTreeMap<u64, Change>,
    /// Ids of the changes applied here that the partner may consider its own standalone changes.
    made: HashSet<u64>,
    /// The sequence number of the first request on each (session, slot) since the eviction.
    first: HashMap<(u64, u32), u64>,
}

impl Resent {
    /// Tracks a change that was in flight when the partner was evicted. Returns `false` if the
    /// limit is reached and the change is not tracked.
    pub(super) fn is_under_way(&mut self, change: &Change, ordered: Ordered) -> bool {
        match ordered {
            Ordered::There => {
                self.made.insert(id_of(change));
                true
            }
            Ordered::Here if self.unanswered.len() < UNANSWERED_MAX => {
                self.unanswered.insert(change.number, change.clone());
                true
            }
            Ordered::Here => false,
        }
    }

    /// Records a change that is about to be applied here, remembering it as a possible retry if it
    /// belongs to the first request on its slot. Returns whether it is one of the changes that the
    /// partner left unacknowledged.
    pub(super) fn note(&mut self, change: &Change) -> bool {
        if self.unanswered.contains_key(&change.number) {
            return true;
        }
        let slot = (change.session, change.slot);
        // Internal changes (session 0) belong to no client request.
        if change.session == 0 {
            return false;
        }
        if self.first.len() < SLOTS_MAX || self.first.contains_key(&slot) {
            let first = *self.first.entry(slot).or_insert(change.seq);
            if first == change.seq {
                self.made.insert(id_of(change));
            }
        }
        false
    }

    /// Returns the ids of the changes that the partner did not acknowledge, for a state query.
    pub(super) fn unanswered(&self) -> Vec<u64> {
        self.unanswered.values().map(id_of).collect()
    }

    /// Returns the ids in `asked`, the partner's unacknowledged changes, that this replica has
    /// applied too.
    pub(super) fn made(&self, asked: &[u64]) -> Vec<u64> {
        let made = asked.iter().filter(|id| self.made.contains(id));
        made.copied().collect()
    }

    /// Drains the unacknowledged changes and returns those whose ids are not in `made`, the ids
    /// that the partner has applied. Returns `None` if there were no unacknowledged changes.
    pub(super) fn settle(&mut self, made: &[u64]) -> Option<Vec<Change>> {
        let unanswered = std::mem::take(&mut self.unanswered);
        let is_alone = |change: &Change| !made.contains(&id_of(change));
        (!unanswered.is_empty()).then(|| unanswered.into_values().filter(is_alone).collect())
    }
}

/// Hashes a change's request identity and the objects, entries and ranges that it affects, giving
/// an id that is equal on both replicas if they executed the same request with the same effect.
///
/// Different releases exchange these ids, so the hash input must not change.
fn id_of(change: &Change) -> u64 {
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
    each_touch(change, &mut |touch| match touch {
        Touch::Object(gfid, _) => of(0, gfid, [0; 2], b""),
        Touch::Name(parent, name, _) => of(1, parent, [0; 2], name),
        Touch::Bytes(gfid, range) => of(2, gfid, [range.start, range.end], b""),
        Touch::Reads(gfid, range) => of(3, gfid, [range.start, range.end], b""),
        Touch::Finds(gfid) => of(4, gfid, [0; 2], b""),
        Touch::Takes(gfid) => of(5, gfid, [0; 2], b""),
    });
    hash.digest()
}
