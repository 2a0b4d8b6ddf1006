//! Drives the [`LeaseTable`](brickd_namespace::lease_table::LeaseTable): grants keys with
//! replies, and makes changes wait for their recalls.
//!
//! A change waits under its conflict keys, so a recalled name is really about to change.
//!
//! These leases cover what a mount reads. [`writes`] lets it buffer the writes to a file, and
//! [`delegations`] lets it log the changes of a directory.

mod cached_names;
mod delegations;
mod writes;

use std::time::Duration;

use brickd_namespace::lease_table::{
    Author, BatchId, BrokenKey, LEASE_WAIT_MS, RecallStage, Served, Stamp, Takeover,
    WRITER_GRACE_MS, broken_by_migration,
};
use brickd_namespace::session_state::{SessionStatus, SessionTable};
use mortar_common::ids::random_id;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::op::Op;
use mortar_proto::data::{LeaseReply, LeaseStatus, Reply, Request};
use mortar_proto::lease::facts::{Fact, facts_of};
use mortar_sys::{MutexGuard, Signal, now_ms};

use crate::clients::invalidated_dentries::DENTRY_TTL_MS;
use crate::core::{NotServing, Predecessor};
use crate::{NotServed, Replica, RequestHandler};

pub(super) use delegations::DelegationTenure;
pub use delegations::{Delegations, SilentHolder};
pub(crate) use writes::WriteLeaseState;
pub(super) use writes::WriteLeaseTenure;
pub use writes::WriteLeases;

/// A replica's state for leases. The lease table itself is part of the session state.
pub(crate) struct LeaseState {
    started_ms: u64,
    acknowledged: Signal,
}

impl Default for LeaseState {
    fn default() -> Self {
        LeaseState {
            started_ms: now_ms(),
            acknowledged: Signal::default(),
        }
    }
}

/// Keeps recalled keys from being granted. It must live until the change is applied locally.
#[must_use]
pub struct Recalled<'a> {
    replica: &'a Replica,
    keys: Vec<BrokenKey>,
    author: Author,
    /// Whether another session held one of the keys.
    pub had_holders: bool,
}

impl Drop for Recalled<'_> {
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            self.replica
                .lock_session_state()
                .leases
                .end_change(&self.keys, self.author, now_ms());
        }
    }
}

/// A request that is being executed.
pub(super) struct Arrival<'a> {
    replica: &'a Replica,
    session: SessionId,
    began: Stamp,
    /// Set if it is a batch of a change log that has not been answered before.
    batch: Option<BatchId>,
    has_results: bool,
}

impl Arrival<'_> {
    /// Returns what [`Leases::resume`] needs to continue this request, which must not be a batch.
    pub fn suspend(self) -> Stamp {
        self.began
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        if self.batch.is_some() {
            let answered = self.batch.filter(|_| self.has_results);
            let mut state = self.replica.lock_session_state();
            state.leases.end_batch(self.session, answered, now_ms());
        }
    }
}

/// Returns who `request` counts as coming from in the lease table: one request of a session, the
/// session as a whole if the request has no sequence number, or a server if no client sent it.
pub fn author_of(request: &Request) -> Author {
    match SessionId::from_wire(request.session).filter(|_| !request.for_set) {
        None => Author::Server,
        Some(session) if request.seq == 0 => Author::Session(session),
        Some(session) => Author::Request(session, request.slot, request.seq),
    }
}

/// The part of a replica that grants and recalls the leases under which mounts cache what they
/// read.
#[derive(Clone, Copy)]
pub struct Leases<'a> {
    replica: &'a Replica,
    state: &'a LeaseState,
}

impl Replica {
    /// Returns the part of this replica that grants and recalls the leases under which mounts cache
    /// what they read.
    pub fn leases(&self) -> Leases<'_> {
        Leases {
            replica: self,
            state: &self.lease_state,
        }
    }
}

impl<'a> Leases<'a> {
    /// Resets the table of client cache leases when this replica becomes primary. Any lease that
    /// the previous primary (`predecessor`) may have granted counts as held until it has certainly
    /// expired.
    pub(super) fn take_over(self, state: &mut SessionTable, predecessor: Predecessor, now_ms: u64) {
        let (known_ms, unknown_ms, writers_until_ms) = match predecessor {
            Predecessor::None => (0, 0, 0),
            // A dead process resets its connections, so clients with buffers retry at once.
            Predecessor::DeadSince(died_ms) => (died_ms, self.state.started_ms, 0),
            Predecessor::Unknown => (now_ms, now_ms, now_ms + WRITER_GRACE_MS),
        };
        let mut sessions = state.sessions();
        sessions.retain(|it| !state.is_inter_set_session(*it) && !state.is_silent(*it));
        let writers = self
            .replica
            .write_lease_state
            .may_exist()
            .then(|| state.last_writers());
        state.leases.take_over(&Takeover {
            writers: writers.unwrap_or_default(),
            seed: random_id(),
            sessions,
            known_until_ms: known_ms + LEASE_WAIT_MS,
            unknown_until_ms: unknown_ms + LEASE_WAIT_MS,
            writers_until_ms,
            names_until_ms: known_ms.max(unknown_ms) + DENTRY_TTL_MS,
        });
    }

    /// Unlocks `state`, and wakes the long polls of the sessions that have new recalls.
    fn notify_holders(self, mut state: MutexGuard<'_, SessionTable>) {
        let sessions = state.leases.take_notifications();
        let is_leased = |it: &SessionId| state.leases.is_leased(*it, now_ms());
        let leased = Vec::from_iter(sessions.iter().copied().filter(is_leased));
        drop(state);
        let callbacks = &self.replica.callbacks;
        sessions.into_iter().for_each(|it| callbacks.wake(it));
        leased
            .into_iter()
            .for_each(|it| callbacks.summon_sporadic(it));
    }

    /// Does a primary's periodic work for client cache leases: detects whether this primary was cut
    /// off or stalled, and drops old change records.
    pub(crate) fn maintain(self) {
        let (mut state, now_ms) = self.replica.write_leases().lock_after_outage_check(None);
        state.leases.forget_old_changes(now_ms);
        self.notify_holders(state);
    }

    /// Updates the lease table for `request`, which is about to be executed: notes the contact with
    /// its client, and the lease recalls that it acknowledges. Returns the state from which the
    /// lease part of the reply is built.
    pub(super) fn receive(self, request: &Request) -> Arrival<'a> {
        let session = SessionId(request.session);
        let mut state = self.replica.lock_session_state();
        state.leases.record_contact(session, now_ms());
        let began = state.leases.receive(session, request.lease.as_ref());
        cached_names::record(&mut state, request);
        if matches!(
            request.ops.first().and_then(|it| it.op.as_ref()),
            Some(Op::Delegate(_))
        ) {
            state.forget_returned(session);
        }
        let is_batch = !request.logged.is_empty();
        let batch = Some((request.slot, request.seq))
            .filter(|it| is_batch && state.leases.begin_batch(session, *it));
        drop(state);
        self.state.acknowledged.notify_all();
        if is_batch && batch.is_none() {
            self.replica.delegations().forget_evicted(session);
        }
        Arrival {
            replica: self.replica,
            session,
            began,
            batch,
            has_results: false,
        }
    }

    /// Continues the suspended `request`. Unlike a new arrival, that is no sign of life of its client.
    pub(super) fn resume(self, request: &Request, began: Stamp) -> Arrival<'a> {
        Arrival {
            replica: self.replica,
            session: SessionId(request.session),
            began,
            batch: None,
            has_results: false,
        }
    }

    /// Adds to `reply` the cache leases that its results grant, and whether the requesting mount is
    /// the only client. `readable` says whether this replica still held its read lease as primary
    /// after executing `request`.
    pub(super) fn complete_reply(
        self,
        request: &Request,
        (mut arrival, readable): (Arrival<'_>, Result<(), NotServing>),
        handler: &dyn RequestHandler,
        reply: &mut Reply,
    ) {
        let results = &reply.results;
        arrival.has_results = true;
        let began = arrival.began;
        drop(arrival);
        let Some(renews) = request.lease.map(|it| it.renew) else {
            let mut state = self.replica.lock_session_state();
            cached_names::record(&mut state, request);
            reply.alone = state.has_single_client();
            return;
        };
        let mut facts = facts_of(request, results);
        self.replica.delegations().review(request, results);
        facts.retain(|fact| match *fact {
            Fact::Attributes(gfid, object) => {
                handler.owns(gfid, object) && self.replica.split_brain().is_outside_merge(gfid)
            }
            Fact::Found(_) | Fact::Changed(_) | Fact::NewDirectory(_) | Fact::Page(..) => true,
        });
        let status = match renews && readable.is_ok() {
            true => LeaseStatus::LeaseRenewed,
            false => LeaseStatus::LeaseUnchanged,
        };
        let author = author_of(request);
        let changed = self
            .replica
            .write_leases()
            .bufferable_file(request, results);
        let mut state = self.replica.lock_session_state();
        reply.alone = state.has_single_client();
        let session = author.session();
        let writable = changed.and_then(|(file, is_bufferable)| {
            let is_writable =
                is_bufferable && session.is_some_and(|it| state.is_sole_writer(it, file));
            if !is_writable {
                state.leases.suspend_write(file);
            }
            is_writable.then_some(file)
        });
        let Some(session) = session.filter(|it| {
            state.session_status(*it) == SessionStatus::Known && !state.is_silent(*it)
        }) else {
            reply.lease = Some(LeaseReply::default());
            return;
        };
        let is_free = |it| state.delegations.holder(it).is_none_or(|it| it == session);
        facts.retain(|fact| match *fact {
            Fact::Attributes(gfid, _) | Fact::Page(gfid, ..) => is_free(gfid),
            Fact::Found(it) | Fact::Changed(it) | Fact::NewDirectory(it) => is_free(it.parent),
        });
        let has_delegations = state.delegations.count(session) > 0;
        let served = Served {
            session,
            author,
            began,
            facts: &facts,
            writable,
            status,
        };
        let granted = state.leases.reply(&served, now_ms());
        self.notify_holders(state);
        reply.lease = Some(LeaseReply {
            time: has_delegations.then(|| self.replica.present_time()),
            ..granted
        });
    }

    /// Recalls the cache leases on `keys` from all sessions except that of `author`, who is about
    /// to make a change. Blocks for at most one lease term. Returns a guard that keeps those leases
    /// from being granted again; hold it until the change is applied locally.
    pub(super) fn recall(self, keys: Vec<BrokenKey>, author: Author) -> Recalled<'a> {
        let mut recalled = Recalled {
            replica: self.replica,
            keys,
            author,
            had_holders: false,
        };
        if !recalled.keys.is_empty() {
            let mut state = self.replica.lock_session_state();
            let now_ms = now_ms();
            state.leases.begin_change(&recalled.keys, author, now_ms);
            let awaited = state.leases.wait_until(
                &recalled.keys,
                author.session(),
                RecallStage::Settled,
                now_ms,
            );
            recalled.had_holders = awaited.is_some();
            self.notify_holders(state);
            self.wait_for_holders(&recalled, RecallStage::Dropped, 0);
        }
        recalled
    }

    /// Recalls all client leases on `objects` before they migrate, and gives even idle holders one
    /// lease term to register their opens. Returns a guard that keeps the leases from being granted
    /// again.
    pub fn recall_for_migration(self, objects: &[Gfid]) -> Recalled<'a> {
        self.replica.write_leases().recall(objects, None);
        let deadline_ms = now_ms() + LEASE_WAIT_MS;
        let recalled = self.recall(broken_by_migration(objects), Author::Server);
        // A write lease may have been granted in between.
        self.replica.write_leases().recall(objects, None);
        self.wait_for_holders(&recalled, RecallStage::Settled, deadline_ms);
        recalled
    }

    /// Recalls all cache leases of all clients, without waiting. Used when requests would now get
    /// different replies although no object has changed.
    pub fn revoke_all(self) {
        let mut state = self.replica.lock_session_state();
        state.leases.revoke_all();
        self.notify_holders(state);
    }

    /// Blocks until the clients that hold the `recalled` leases have processed the recall up to
    /// `stage`, or until both their leases and `deadline_ms` have expired. Waits at most
    /// `LEASE_WAIT_MS`.
    fn wait_for_holders(self, recalled: &Recalled<'_>, stage: RecallStage, deadline_ms: u64) {
        if !recalled.had_holders {
            return;
        }
        // The keys are not granted meanwhile, so later recalls do not extend the wait.
        let limit_ms = now_ms() + LEASE_WAIT_MS;
        let mut state = self.replica.lock_session_state();
        while let Some(lease_ms) =
            state
                .leases
                .wait_until(&recalled.keys, recalled.author.session(), stage, now_ms())
            && let left_ms @ 1.. = lease_ms
                .max(deadline_ms)
                .min(limit_ms)
                .saturating_sub(now_ms())
        {
            state = self
                .state
                .acknowledged
                .wait_timeout(state, Duration::from_millis(left_ms));
        }
    }

    /// Builds the retry status for a `request` that has waited in vain for session `holder` to send
    /// its buffered changes. The message names the holder's mount, unless the requester is confined
    /// and must not learn of other hosts.
    fn held_up_by(self, holder: SessionId, request: Option<&Request>) -> NotServed {
        let mount = match request.is_some_and(|it| it.confined_to != 0) {
            // A confined client must learn nothing about other hosts.
            true => "another mount".to_owned(),
            false => format!(
                "the mount on {}",
                self.replica.sessions().mount_name(holder)
            ),
        };
        NotServed::not_ready(format!(
            "{mount} has not sent the changes that it has buffered"
        ))
    }

    /// Returns the signal that wakes waiting threads when a client may have acknowledged a lease
    /// recall. Wait on it while holding the lock of the session state.
    fn acknowledgements(self) -> &'a Signal {
        &self.state.acknowledged
    }
}
