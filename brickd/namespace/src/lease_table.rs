//! The primary's record of which session caches what. See `common/client/src/lease.rs` for the protocol.
//! This is plain data without synchronization, clock or I/O.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A change is ordered after its recalls. | B reads the new state and tells A, which still sees the old. |
//! | A recall stays queued until it is acknowledged. | A second writer finds no holder and goes ahead. |
//! | A key that changed during a read is not granted. | The change finds no holder, and the old value is granted. |
//! | A new primary assumes that every session holds every key. | It changes what is cached under its predecessor's lease. |

mod broken_keys;
mod cached_names;
mod changes;
mod grants;
mod holders;
mod silent;
mod stalls;
mod writers;

use std::collections::VecDeque;

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{LeaseRequest, Recall, RecallCause};
use mortar_proto::lease::{KeyKind, LeaseKey, TERM_MS};
use mortar_sys::{HashMap, HashSet};

use changes::Changes;
use holders::HolderSet;

pub use broken_keys::{BrokenKey, broken_by, broken_by_migration};
pub use changes::{Author, Stamp};
pub use grants::Served;
pub use stalls::BatchId;
pub use writers::{FLUSH_WAIT_MAX_MS, STALLED_AFTER_MS, WRITER_GRACE_MS};

/// How long a primary assumes that a lease runs. The margin covers clock drift and kernel timeouts.
pub const LEASE_WAIT_MS: u64 = TERM_MS + TERM_MS / 10;
/// Maximum number of distinct keys, which then take 43 MB.
const KEYS_MAX: usize = 900_000;
/// Maximum number of keys of one session. A file takes two.
const KEYS_PER_SESSION_MAX: usize = 220_000;
/// Maximum length of a session's queue. At the limit, one recall of all keys replaces it.
const RECALLS_MAX: usize = 4096;

/// What a new primary knows about the leases of its predecessors.
#[derive(Debug)]
pub struct Takeover {
    /// A random number from which lease ids are derived.
    pub seed: u64,
    /// The sessions of clients.
    pub sessions: Vec<SessionId>,
    /// The files for which they may hold the `Write` key.
    pub writers: Vec<(Gfid, SessionId)>,
    /// The time by which their leases have ended.
    pub known_until_ms: u64,
    /// The time by which the leases of any other sessions have ended.
    pub unknown_until_ms: u64,
    /// The time by which healthy writers have found this primary.
    pub writers_until_ms: u64,
    /// The time by which the dentries of mounts without leases have expired.
    pub names_until_ms: u64,
}

/// How far a holder must have processed a recall. See `LeaseRequest` in `data.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecallStage {
    /// It serves nothing from the key.
    Dropped,
    /// It has also registered its opens.
    Settled,
}

#[derive(Debug)]
struct Outstanding {
    recall: Recall,
    /// The end of the lease at the time of the recall. A later renewal carries the recall.
    lease_ms: u64,
}

#[derive(Debug, Default)]
struct Holder {
    /// `None` if this element of the table is free.
    session: Option<SessionId>,
    lease_ms: u64,
    /// At some moment after this time, the session had no unregistered open and no buffered write.
    settled_ms: u64,
    /// When its last request arrived.
    heard_ms: u64,
    keys: usize,
    last_recall: u64,
    acked: LeaseRequest,
    recalls: VecDeque<Outstanding>,
    owed: stalls::Owed,
}

impl Holder {
    /// Returns whether this client session has reported all its open files and flushed its buffered
    /// writes since its last lease ended.
    fn is_idle(&self) -> bool {
        self.lease_ms < self.settled_ms
    }

    /// Returns the lease recalls that this session has not yet acknowledged up to `stage`. Omits
    /// those caused by its own changes, and those for which it owes nothing any more.
    fn awaited(&self, stage: RecallStage) -> impl Iterator<Item = &Outstanding> {
        let acked = match stage {
            RecallStage::Dropped => self.acked.dropped,
            RecallStage::Settled => self.acked.settled,
        };
        self.recalls.iter().filter(move |it| {
            it.recall.number > acked
                && it.recall.cause() != RecallCause::RecallOwn
                && it.lease_ms >= self.settled_ms
        })
    }
}

/// The leases of one primary.
#[derive(Debug, Default)]
pub struct LeaseTable {
    keys: HashMap<LeaseKey, HolderSet>,
    holders: Vec<Holder>,
    indexes: HashMap<SessionId, usize>,
    changes: Changes,
    /// The `Object` keys that silent sessions held.
    silent: HashMap<SessionId, HashSet<LeaseKey>>,
    writers: HashMap<Gfid, writers::Writer>,
    /// No writer is passed over before this time.
    writers_until_ms: u64,
    cached_names: cached_names::CachedNames,
    last_id: u64,
    unknown_until_ms: u64,
    to_notify: Vec<SessionId>,
}

impl LeaseTable {
    /// Forgets all leases, as when this replica stops being primary. Keeps the record of changes,
    /// because those in flight have yet to report their end.
    pub fn clear(&mut self) {
        *self = LeaseTable {
            changes: std::mem::take(&mut self.changes),
            last_id: self.last_id,
            ..LeaseTable::default()
        };
    }

    /// Resets the lease table when this replica has become primary. Assumes that every session in
    /// `takeover` may still hold any lease from the previous primary, and recalls them all.
    pub fn take_over(&mut self, takeover: &Takeover) {
        self.clear();
        self.last_id = takeover.seed;
        self.unknown_until_ms = takeover.unknown_until_ms;
        self.writers_until_ms = takeover.writers_until_ms;
        self.cached_names.assume_all(takeover.names_until_ms);
        // Requests that began earlier may have missed the changes of another primary.
        self.changes.touch(LeaseKey::ALL);
        for session in &takeover.sessions {
            let index = self.index_of(*session);
            self.holders[index].lease_ms = takeover.known_until_ms;
            self.recall_all(index);
        }
        takeover
            .writers
            .iter()
            .for_each(|it| self.add_writer(it.0, it.1));
    }

    /// Records the lease recalls that `session` acknowledges in `request`, before the request is
    /// executed. Returns the table's logical time, to be used as [`Served::began`].
    pub fn receive(&mut self, session: SessionId, request: Option<&LeaseRequest>) -> Stamp {
        match (
            self.indexes.get(&session).map(|it| &mut self.holders[*it]),
            request,
        ) {
            (Some(holder), Some(request)) if request.id == holder.acked.id => {
                let acked = &mut holder.acked;
                acked.seen = acked.seen.max(request.seen.min(holder.last_recall));
                acked.dropped = acked.dropped.max(request.dropped.min(acked.seen));
                acked.settled = acked.settled.max(request.settled.min(acked.dropped));
                holder.owed.flush.take_if(|it| it.number <= acked.dropped);
                holder
                    .recalls
                    .retain(|it| match it.recall.cause() == RecallCause::RecallOwn {
                        true => it.recall.number > acked.seen,
                        false => it.recall.number > acked.settled,
                    });
            }
            // The session was inherited, and turns out to take no leases.
            (Some(_), None) => self.end_session(session),
            (Some(_), Some(_)) | (None, _) => {}
        }
        self.changes.now()
    }

    /// Records that `session` had no unreported open file and no buffered write at some moment
    /// after `since_ms`. Either requires a valid lease, so the session has nothing to report or
    /// flush for leases that ended earlier. An idle client thus need not fetch its lease recalls
    /// until it next uses its cache.
    pub fn record_settled(&mut self, session: SessionId, since_ms: u64) {
        if let Some(index) = self.indexes.get(&session) {
            let holder = &mut self.holders[*index];
            holder.settled_ms = since_ms;
            if holder.is_idle() {
                holder.owed.flush = None;
            }
        }
    }

    /// Forgets a session that was closed or has expired.
    pub fn end_session(&mut self, session: SessionId) {
        self.silent.remove(&session);
        self.remove_holder(session);
    }

    fn remove_holder(&mut self, session: SessionId) {
        if let Some(index) = self.indexes.remove(&session) {
            self.remove_keys(index);
            let written = self
                .writers
                .iter()
                .filter(|it| it.1.index == index)
                .map(|it| *it.0);
            for file in written.collect::<Vec<_>>() {
                self.remove_writer(file);
            }
            self.holders[index] = Holder::default();
        }
    }

    /// Starts a change by `author`: recalls the leases on `keys`, and grants none of them until
    /// [`LeaseTable::end_change`].
    pub fn begin_change(&mut self, keys: &[BrokenKey], author: Author, now_ms: u64) {
        let own = author
            .session()
            .and_then(|it| self.indexes.get(&it).copied());
        let indirect = author == Author::Server;
        // A delegation or a migration changes nothing, so the keys need no cooldown after it.
        let is_handover = keys.iter().any(|it| it.0.kind() == KeyKind::Names);
        for &(key, cause) in keys {
            self.changes.begin(key, now_ms);
            if key == LeaseKey::ALL {
                self.changes.mark_contended(key);
                self.revoke_all();
                continue;
            }
            let recall = |cause: RecallCause| Recall {
                number: 0,
                scope: key.scope,
                item: key.item,
                cause: cause.into(),
                indirect,
            };
            for other in self.take_other_holders(key, own) {
                self.push(other, recall(cause));
                // The holder itself may be the author of an indirect change.
                if !indirect && !is_handover {
                    self.changes.mark_contended(key);
                }
            }
            // Only a delegation recalls `Names` for a session, and it changes no name.
            if let Some(own) = own.filter(|_| key.kind() != KeyKind::Names) {
                self.push(own, recall(RecallCause::RecallOwn));
            }
        }
    }

    /// Allows leases on `keys` again, once the change that `author` started with
    /// [`LeaseTable::begin_change`] is applied here or abandoned.
    pub fn end_change(&mut self, keys: &[BrokenKey], author: Author, now_ms: u64) {
        keys.iter()
            .for_each(|it| self.changes.end(it.0, author, now_ms));
    }

    /// Returns the time until which a change by `session` must wait for the recall of the leases on
    /// `keys`, unless their holders acknowledge the recall up to `stage` sooner. The time may have
    /// passed. Returns `None` if all holders have done so.
    pub fn wait_until(
        &self,
        keys: &[BrokenKey],
        session: Option<SessionId>,
        stage: RecallStage,
        now_ms: u64,
    ) -> Option<u64> {
        let others = self
            .holders
            .iter()
            .filter(|it| it.session != session && !it.is_idle());
        let awaited = others.flat_map(|it| it.awaited(stage));
        let awaited = awaited.filter(|it| {
            keys.iter()
                .any(|key| LeaseKey::of(&it.recall).covers(key.0))
        });
        let unknown = Some(self.unknown_until_ms).filter(|it| now_ms < *it);
        awaited.map(|it| it.lease_ms).chain(unknown).max()
    }

    /// Returns whether any client session has yet to report whether it has opened `file` from its
    /// cache.
    pub fn is_unsettled(&self, file: Gfid) -> bool {
        let mut awaited = self
            .holders
            .iter()
            .filter(|it| !it.is_idle())
            .flat_map(|it| it.awaited(RecallStage::Settled));
        awaited.any(|it| LeaseKey::of(&it.recall).covers(LeaseKey::object(file)))
    }

    /// Returns whether a session other than `session` may open `file` from its cache, without a
    /// request to the server.
    pub fn is_held_by_other(&self, file: Gfid, session: Option<SessionId>) -> bool {
        let holders = self.keys.get(&LeaseKey::object(file));
        holders.is_some_and(|it| {
            it.iter()
                .any(|index| self.holders[index].session != session)
        })
    }

    /// Returns whether `session` has lease recalls to acknowledge.
    pub fn has_recalls(&self, session: SessionId) -> bool {
        let holder = self.indexes.get(&session).map(|it| &self.holders[*it]);
        holder.is_some_and(|it| it.awaited(RecallStage::Settled).next().is_some())
    }

    /// Returns whether `session` has asked this primary for a lease that may still run.
    pub fn is_leased(&self, session: SessionId, now_ms: u64) -> bool {
        let holder = self.indexes.get(&session).map(|it| &self.holders[*it]);
        holder.is_some_and(|it| it.heard_ms > 0 && now_ms < it.lease_ms)
    }

    /// Returns the sessions for which lease recalls have been queued since the last call, so that
    /// they can be notified.
    pub fn take_notifications(&mut self) -> Vec<SessionId> {
        self.to_notify.sort_unstable();
        self.to_notify.dedup();
        std::mem::take(&mut self.to_notify)
    }

    /// Recalls all leases of all client sessions.
    pub fn revoke_all(&mut self) {
        self.keys = HashMap::default();
        for index in 0..self.holders.len() {
            if self.holders[index].keys > 0 {
                self.recall_all(index);
            }
        }
    }

    /// Frees the lease table's records of when objects last changed, if those changes are old. Must
    /// be called periodically.
    pub fn forget_old_changes(&mut self, now_ms: u64) {
        self.changes.forget_old(now_ms);
        self.cached_names.forget_old(now_ms);
    }

    fn index_of(&mut self, session: SessionId) -> usize {
        *self.indexes.entry(session).or_insert_with(|| {
            let free = self.holders.iter().position(|it| it.session.is_none());
            let index = free.unwrap_or_else(|| {
                self.holders.push(Holder::default());
                self.holders.len() - 1
            });
            self.last_id = self.last_id.wrapping_add(1).max(1);
            (self.holders[index].session, self.holders[index].acked.id) =
                (Some(session), self.last_id);
            index
        })
    }

    fn take_other_holders(&mut self, key: LeaseKey, own: Option<usize>) -> Vec<usize> {
        let Some(holders) = self.keys.get_mut(&key) else {
            return Vec::new();
        };
        let others: Vec<usize> = holders.iter().filter(|it| Some(*it) != own).collect();
        for other in &others {
            holders.remove(*other);
            self.holders[*other].keys -= 1;
        }
        if holders.is_empty() {
            self.keys.remove(&key);
        }
        others
    }

    fn push(&mut self, index: usize, recall: Recall) {
        let holder = &mut self.holders[index];
        if holder.recalls.len() >= RECALLS_MAX {
            return self.recall_all(index);
        }
        holder.last_recall += 1;
        let recall = Recall {
            number: holder.last_recall,
            ..recall
        };
        holder.recalls.push_back(Outstanding {
            recall,
            lease_ms: holder.lease_ms,
        });
        if recall.cause() != RecallCause::RecallOwn {
            self.to_notify.extend(holder.session);
        }
    }

    fn recall_all(&mut self, index: usize) {
        self.remove_keys(index);
        self.holders[index].recalls.clear();
        // The default recall revokes `LeaseKey::ALL`.
        self.push(index, Recall::default());
    }

    fn remove_keys(&mut self, index: usize) {
        if std::mem::take(&mut self.holders[index].keys) > 0 {
            self.keys.retain(|_, holders| {
                holders.remove(index);
                !holders.is_empty()
            });
            self.keys.shrink_to_fit();
        }
    }
}
