//! Connects a session to its [`LeaseCache`], and registers opens at the primary.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Object, Op, Reply, Request, op};
use mortar_proto::lease::facts::facts_of;
use mortar_sys::{MutexGuard, now_ms};

use super::open_state::{REOPEN_OPS_MAX, Registration, reopen};
use super::{Call, Idempotency, Session, WaitPolicy};
use crate::lease::{DataChange, LeaseCache, LocalOpenId, OpenFilter, Ticket};

/// What limits the lifetime of a client's cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caching {
    /// Leases, if the pool supports them.
    Leases,
    /// Fixed timeouts, if the client has a cache.
    Timeouts,
}

/// An open that needed no request. It must live as long as the file handle.
#[derive(Debug)]
pub struct LocalOpen(Arc<Session>, LocalOpenId);

impl Drop for LocalOpen {
    fn drop(&mut self) {
        self.0.lease_cache().opens.remove(self.1);
    }
}

/// Suspends local opens, and reads from backups, of what a request in flight may change.
pub(super) struct Changing<'a> {
    session: &'a Session,
    /// The file whose local opens are suspended; the inner `None` stands for all.
    opens: Option<Option<Gfid>>,
    data: DataChange,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        let mut cache = self.session.lease_cache();
        self.opens.inspect(|it| cache.opens.end_change(*it));
        cache.backup_reads.end_change(&self.data);
    }
}

impl Session {
    /// Locks and returns the session's lease cache. The guard must not be held while waiting.
    pub fn lease_cache(&self) -> MutexGuard<'_, LeaseCache> {
        self.lease_cache.lock()
    }

    /// Locks and returns the lease cache, or returns `None` if the mount or the pool uses no
    /// leases. The guard must not be held while waiting.
    pub fn leased(&self) -> Option<MutexGuard<'_, LeaseCache>> {
        let cache = (self.mount.caching == Caching::Leases).then(|| self.lease_cache());
        cache.filter(|it| it.is_supported())
    }

    /// Adds the acknowledgement of lease recalls to `request`, and asks for a renewal of the lease.
    /// A keepalive renews nothing, so that no writer waits for an idle client. Returns the ticket
    /// with which to process the reply, or `None` if the mount uses no leases.
    pub(super) fn stamp_lease(&self, request: &mut Request) -> Option<Ticket> {
        self.stamp_lease_in(self.route.epoch(), request)
    }

    /// Adds the recall acknowledgement and the lease renewal to `request`, which goes to the
    /// primary of `epoch`. Returns the ticket for the reply, as [`Session::stamp_lease`] does.
    pub(super) fn stamp_lease_in(&self, epoch: u64, request: &mut Request) -> Option<Ticket> {
        let mut ticket =
            (self.mount.caching == Caching::Leases).then(|| self.lease_cache().ticket(now_ms()))?;
        ticket.request.renew = !matches!(
            request.ops[..],
            [Op {
                op: Some(op::Op::Keepalive(_))
            }]
        );
        // The primary frees no file while a lease holder may have opens to report.
        if epoch != self.opens_confirmed_in.load(Ordering::Acquire) {
            ticket.request.settled = 0;
        }
        request.lease = Some(ticket.request);
        Some(ticket)
    }

    /// Updates the lease cache from a primary's successful `reply` to `request`.
    pub(super) fn update_lease(&self, ticket: Option<Ticket>, request: &Request, reply: &Reply) {
        if let Some(ticket) = ticket {
            let facts = facts_of(request, &reply.results);
            let (mut cache, now_ms) = (self.lease_cache(), now_ms());
            cache.on_reply(&ticket, reply.lease.as_ref(), &facts, now_ms);
            cache.backup_reads.record_reply(reply.epoch, &facts);
            if let Some(time) = reply.lease.as_ref().and_then(|it| it.time) {
                cache
                    .overlay
                    .set_clock(time, ticket.sent_ms, mortar_sys::since_boot());
            }
        }
    }

    /// Opens a file for reading without a request, if its attributes are cached. The caller must have
    /// counted the handle with `OpenState::begin_open`.
    pub fn open_locally(self: &Arc<Self>, gfid: Gfid) -> Option<(LocalOpen, Object)> {
        let (id, object) = self.leased()?.open(gfid, now_ms())?;
        let open = LocalOpen(self.clone(), id);
        // An abandoned unlink may still arrive.
        self.incarnation()
            .to_cancel()
            .is_empty()
            .then_some((open, object))
    }

    /// Prepares the open files for the modifying `call`. Suspends local opens (those made without a
    /// request) and reads from backups until the returned guard is dropped. Registers at the primary
    /// the local opens of files that the call may free.
    pub(super) fn prepare_change(
        &self,
        call: &Call<'_>,
        waiting: &WaitPolicy,
    ) -> Result<Option<Changing<'_>>, FsError> {
        if !call.idempotency.is_change() {
            return Ok(None);
        }
        // The files in a change log have no local opens.
        let op = call
            .ops
            .last()
            .and_then(|it| it.op.as_ref())
            .filter(|_| call.logged.is_empty());
        let (opens, may_free) = match op {
            None => (None, false),
            Some(op::Op::Unlink(unlink)) => (Some(unlink.gfid), true),
            Some(op::Op::Rename(_)) => (Some(None), true),
            Some(op) => (Some(mortar_proto::routing_target(op)), false),
        };
        let data = DataChange::of(&call.ops);
        let mut cache = self.lease_cache();
        opens.inspect(|it| cache.opens.begin_change(*it));
        cache.backup_reads.begin_change(data.clone());
        drop(cache);
        let changing = Changing {
            session: self,
            opens,
            data,
        };
        if let Some(file) = opens.filter(|_| may_free) {
            // The primary may lack opens after a restart or a resume.
            if self.opens_confirmed_in.load(Ordering::Acquire) == 0 {
                self.reclaim_opens(waiting)?;
            }
            self.register_local_opens(file.map_or(OpenFilter::All, OpenFilter::File), waiting)?;
        }
        Ok(Some(changing))
    }

    /// Registers the local opens that `filter` selects at the primary.
    ///
    /// # Errors
    /// Same as [`Session::call_with_policy`].
    pub fn register_local_opens(
        &self,
        filter: OpenFilter,
        waiting: &WaitPolicy,
    ) -> Result<(), FsError> {
        let opens = self.lease_cache().opens.select(filter, now_ms());
        for (id, gfid) in opens {
            // A closed handle stays listed until its last reference is dropped.
            if let Some(registration) = self.open_state.share_open(gfid) {
                let outcome = match registration {
                    Registration::AlreadyRegistered => Ok(()),
                    Registration::Needed => self.register_open(gfid, waiting),
                };
                // The handle keeps the registration alive.
                self.open_state.close(gfid);
                outcome?;
            }
            self.lease_cache().opens.remove(id);
        }
        Ok(())
    }

    fn register_open(&self, gfid: Gfid, waiting: &WaitPolicy) -> Result<(), FsError> {
        // The file can be missing only after an eviction. Its next read then finds out why.
        let call = Call::new(
            Caller::default(),
            vec![reopen(gfid)],
            Idempotency::Repeatable,
        );
        if self.call_with_policy(call, waiting)?.take(0).is_ok() {
            self.open_state.mark_registered(gfid);
        }
        Ok(())
    }

    /// Registers all open files again if the replica set has a new epoch.
    /// A primary replies to an open before its backups have it, so its successor may lack the open.
    ///
    /// # Errors
    /// Same as [`Session::call_with_policy`].
    pub fn reclaim_opens(&self, waiting: &WaitPolicy) -> Result<(), FsError> {
        let epoch = self.route.epoch();
        if !self.is_open() || epoch == self.opens_confirmed_in.load(Ordering::Acquire) {
            return Ok(());
        }
        let files = self.open_state.doubt_registrations();
        let outcome = self.reopen_all(&files, waiting);
        files.iter().for_each(|it| self.open_state.close(*it));
        outcome?;
        self.opens_confirmed_in.fetch_max(epoch, Ordering::AcqRel);
        Ok(())
    }

    /// Returns whether [`Session::reclaim_opens`] has succeeded in the newest known epoch.
    pub(super) fn has_reclaimed_opens(&self) -> bool {
        self.route.epoch() == self.opens_confirmed_in.load(Ordering::Acquire)
    }

    fn reopen_all(&self, mut files: &[Gfid], waiting: &WaitPolicy) -> Result<(), FsError> {
        while !files.is_empty() {
            let ops = files
                .iter()
                .take(REOPEN_OPS_MAX)
                .copied()
                .map(reopen)
                .collect();
            let call = Call::new(Caller::default(), ops, Idempotency::Repeatable);
            // The request stops at a file that is not in this replica set.
            let done = self.call_with_policy(call, waiting)?.results.len();
            files = &files[done.clamp(1, files.len())..];
        }
        Ok(())
    }
}
