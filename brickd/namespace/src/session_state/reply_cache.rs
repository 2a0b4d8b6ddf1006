//! The reply cache: results of a session's latest requests, so that a retried request is not
//! executed twice.

use std::collections::BTreeMap;

use brickd_store::steps::step_info;
use mortar_common::SessionId;
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::{Change, Recorded, Revocation, SlotSeq};

use super::SessionTable;

/// Maximum number of operations per request whose results are cached; a longer request violates the
/// protocol.
pub const OPS_PER_REQUEST_MAX: u32 = 64;

/// The result of looking up one operation in the reply cache.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum CacheLookup {
    /// The operation has not been executed, as far as this replica knows.
    New,
    /// The operation was executed, with this result.
    Done(Recorded),
    /// A later request has arrived on the same slot, so this one is a stale duplicate and must be
    /// dropped.
    Stale,
}

/// How to handle an arriving request, according to the reply cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestDisposition {
    /// Execute each operation, unless [`super::SessionTable::cached_result`] has its result.
    Proceed,
    /// An earlier transmission of the request failed at one operation; the retry stops there with
    /// the same errno.
    StopsAt {
        /// The index of the failed operation within the request.
        index: u32,
        /// The errno with which the operation failed.
        errno: i32,
    },
    /// A later request has arrived on the same slot, so this one is a stale duplicate and must be
    /// dropped.
    Stale,
}

/// The reply cache of one session, by slot.
#[derive(Debug, Default)]
pub(super) struct ReplyCache {
    slots: BTreeMap<u32, Slot>,
}

#[derive(Debug, Default)]
struct Slot {
    seq: u64,
    done: Vec<Recorded>,
}

impl ReplyCache {
    pub(super) fn record(&mut self, recorded: Recorded) {
        if recorded.slot >= SLOTS_PER_SESSION || recorded.index >= OPS_PER_REQUEST_MAX {
            return;
        }
        let slot = self.slots.entry(recorded.slot).or_default();
        if recorded.seq < slot.seq {
            return;
        }
        slot.advance(recorded.seq);
        match slot
            .done
            .iter_mut()
            .find(|done| done.index == recorded.index)
        {
            Some(done) => *done = recorded,
            None => slot.done.push(recorded),
        }
    }

    pub(super) fn begin(&mut self, slot: u32, seq: u64) -> RequestDisposition {
        if slot >= SLOTS_PER_SESSION {
            return RequestDisposition::Proceed;
        }
        let slot = self.slots.entry(slot).or_default();
        if seq < slot.seq {
            return RequestDisposition::Stale;
        }
        slot.advance(seq);
        let refusal = slot.done.iter().find(|done| done.errno != 0);
        refusal.map_or(RequestDisposition::Proceed, |refusal| {
            RequestDisposition::StopsAt {
                index: refusal.index,
                errno: refusal.errno,
            }
        })
    }

    pub(super) fn find(&self, slot: u32, seq: u64, index: u32) -> CacheLookup {
        let Some(slot) = self.slots.get(&slot) else {
            return CacheLookup::New;
        };
        if seq < slot.seq {
            return CacheLookup::Stale;
        }
        if seq > slot.seq {
            return CacheLookup::New;
        }
        slot.done
            .iter()
            .find(|done| done.index == index)
            .map_or(CacheLookup::New, |done| CacheLookup::Done(*done))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Recorded> + '_ {
        self.slots
            .values()
            .flat_map(|slot| slot.done.iter().copied())
    }

    /// Returns the latest sequence number of each request slot (as in NFSv4.1 sessions) that has no
    /// cached result. A joining replica needs these numbers too, or it would mistake a stale
    /// duplicate for a new request.
    pub(super) fn without_results(&self) -> impl Iterator<Item = SlotSeq> + '_ {
        self.slots
            .iter()
            .filter(|(_, slot)| slot.done.is_empty())
            .map(|(number, slot)| SlotSeq {
                slot: *number,
                seq: slot.seq,
            })
    }
}

impl SessionTable {
    /// Drops the results of revoked changes, so that their operations count as not executed.
    pub fn forget_results(&mut self, revocation: &Revocation) {
        if let Some(session) = self.sessions.get_mut(SessionId(revocation.session)) {
            for slot in session.reply_cache.slots.values_mut() {
                slot.done
                    .retain(|it| !revocation.numbers.contains(&it.number));
            }
        }
    }
}

impl Slot {
    fn advance(&mut self, seq: u64) {
        if seq > self.seq {
            self.seq = seq;
            self.done.clear();
        }
    }
}

/// Builds the reply cache entry that every replica stores for `change`. Returns `None` if the
/// change has no result to cache, or was not requested by a client (heals and other internal
/// changes).
pub fn cache_entry_of(change: &Change) -> Option<Recorded> {
    if change.session == 0 {
        return None;
    }
    let outcome = step_info(change.step.as_ref()?).outcome?;
    Some(Recorded {
        session: change.session,
        slot: change.slot,
        seq: change.seq,
        index: change.index,
        number: change.number,
        offset: outcome.offset,
        count: outcome.count,
        created: outcome.created,
        gfid: outcome.gfid,
        errno: outcome.errno,
    })
}
