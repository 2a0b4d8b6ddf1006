//! The simulated driver's session handling: retried requests, rejections, locks and expiry. The
//! session state itself is the product's.

use brickd_namespace::session_state::{CacheLookup, RequestDisposition, SessionStatus};
use brickd_replica::core::Role;
use mortar_common::SessionId;

use super::Bug;
use super::driver::ReplicaDriver;
use super::message::{Cell, Change, ClientOp, HostNo, Key, Outcome, ReplyBody, Request, Step};
use super::registers::{lock_of, locked_object};
use super::world::{KEYS, World};

/// The driver uses only one slot per session.
const SLOT: u32 = 0;
/// A gap of this length between two expiry checks means that the process was paused.
const PAUSE_THRESHOLD_MS: u64 = 2_000;

impl ReplicaDriver {
    /// Returns whether this replica lacks the data or the cached reply of `change`.
    pub fn lacks(&self, change: &Change) -> bool {
        let session = SessionId(change.session);
        let sessions = &self.memory.sessions;
        let lacks_bytes = matches!(change.step, Step::Set { .. })
            && self.disk.cells[change.key as usize].version < change.number;
        let lacks_result = change.session != 0
            && match sessions.session_status(session) {
                SessionStatus::Known => {
                    sessions.cached_result(session, SLOT, change.seq, 0) == CacheLookup::New
                }
                SessionStatus::Unknown => change.step == Step::Begin,
                SessionStatus::Ended => false,
            };
        lacks_bytes || lacks_result
    }
}

impl World {
    /// Returns whether the session of `request` is live on `host`, or is being opened by it.
    /// Refreshes a live session's timeout.
    pub fn accepts_session(&mut self, host: HostNo, request: &Request, now: u64) -> bool {
        let sessions = &mut self.replicas[host].memory.sessions;
        let session = SessionId(request.session);
        match sessions.session_status(session) {
            SessionStatus::Known => {
                sessions.record_activity(session, now);
                true
            }
            SessionStatus::Unknown => request.op == ClientOp::Open,
            SessionStatus::Ended => false,
        }
    }

    /// Handles a modifying request: replays the cached outcome of a duplicate, drops an outdated
    /// request, and validates a new one.
    pub fn handle_modifying_request(&mut self, host: HostNo, request: &Request) {
        let memory = &mut self.replicas[host].memory;
        if memory.busy.contains(&request.session) {
            return; // An earlier request is still in progress; the client will retry.
        }
        let session = SessionId(request.session);
        match memory.sessions.begin_request(session, SLOT, request.seq) {
            RequestDisposition::Proceed => {}
            RequestDisposition::StopsAt { errno, .. } => {
                return self.reply_under_lease(host, request, Outcome::from_errno(errno));
            }
            RequestDisposition::Stale => return,
        }
        match memory.sessions.cached_result(session, SLOT, request.seq, 0) {
            CacheLookup::New => {}
            CacheLookup::Done(_) if request.op.is_fsync() => {
                return self.repeat_fsync(host, request);
            }
            CacheLookup::Done(_) => return self.reply_under_lease(host, request, Outcome::Done),
            CacheLookup::Stale => return,
        }
        match request.op {
            ClientOp::Open | ClientOp::Lock(..) | ClientOp::Unlock(..)
                if memory.ending.contains(&request.session) =>
            {
                self.send_reply(host, request, ReplyBody::RetryLater, true);
            }
            ClientOp::Open if memory.sessions.session_status(session) == SessionStatus::Known => {
                self.reply_without_change(host, request, Outcome::Done);
            }
            ClientOp::Open => self.order_request(host, request, Key::MAX, Step::Begin, None),
            ClientOp::Lock(key, _) => self.validate_lock(host, request, key, false),
            ClientOp::Unlock(key, _) => self.validate_lock(host, request, key, true),
            _ => self.validate_change(host, request),
        }
    }

    /// Orders a retried fsync again, as a change without a session. Data that is durable on this
    /// replica may only be cached on another in-sync replica.
    fn repeat_fsync(&mut self, host: HostNo, request: &Request) {
        let key = request.op.key();
        let replica = &self.replicas[host];
        let ahead = replica.memory.ahead.get(&key).map(|ahead| ahead.1);
        let value = ahead.unwrap_or(replica.disk.cells[key as usize].value);
        if let Err(why) = self.order(host, (0, 0), key, Step::Fsync, Some((request, value))) {
            let body = self.unavailable_reply(Some(why));
            self.send_reply(host, request, body, true);
        }
    }

    /// Checks, when the fsync ordered as `number` is acknowledged, that the earlier changes to
    /// register `key` are durable on every in-sync replica.
    pub fn check_synced(&mut self, host: HostNo, key: Key, number: u64) {
        let version = |cells: &[Cell]| cells[key as usize].version;
        let covered = version(&self.replicas[host].disk.cells);
        let core = self.replicas[host].core.as_ref();
        let in_sync = core.map_or(Vec::new(), |core| core.in_sync());
        let lacks = in_sync.into_iter().find(|(brick, incarnation)| {
            let replica = &self.replicas[World::host_of(*brick)];
            replica.incarnation == incarnation.0
                && covered < number
                && version(&replica.durable.cells) < covered
        });
        if let Some((brick, _)) = lacks {
            self.fail(format!(
                "an fsync of register {key} is acknowledged, but brick {brick} has not synced it"
            ));
        }
    }

    fn validate_lock(&mut self, host: HostNo, request: &Request, key: Key, unlock: bool) {
        let memory = &self.replicas[host].memory;
        if memory.ahead.contains_key(&key) || !memory.ending.is_empty() {
            return self.send_reply(host, request, ReplyBody::RetryLater, true);
        }
        let (gfid, lock) = (locked_object(key), lock_of(request.session, unlock));
        let idle = if unlock {
            !memory.sessions.holds_overlapping_lock(gfid, &lock)
        } else {
            memory.sessions.holds_lock(gfid, &lock)
        };
        if idle {
            self.reply_without_change(host, request, Outcome::Done);
        } else if !unlock && memory.sessions.conflicting_lock(gfid, &lock).is_some() {
            self.reply_without_change(host, request, Outcome::WouldBlock);
        } else {
            self.order_request(host, request, key, Step::Lock { unlock }, None);
        }
    }

    /// Replies to a request that changes nothing. For a retry, first replicates `outcome` to all
    /// replicas, so that a delayed earlier attempt gets the same result.
    pub fn reply_without_change(&mut self, host: HostNo, request: &Request, outcome: Outcome) {
        if request.attempt == 0 || self.bug == Bug::ForgetRefusals {
            return self.reply_under_lease(host, request, outcome);
        }
        self.summary.settled += 1;
        self.order_request(host, request, Key::MAX, Step::Settled(outcome), None);
    }

    /// Checks that `host` would recognize a late duplicate of each client's last retried and
    /// completed request. The duplicate may arrive after `host` has become primary.
    pub fn check_reply_cache(&mut self, host: HostNo) {
        let memory = &self.replicas[host].memory;
        // A replica applies its queued changes before it becomes primary.
        let holds = |session: u64| {
            let mut held = memory.jobs.values().map(|job| &job.change);
            held.any(|change| change.session == session)
        };
        let forgotten = self.clients.iter().position(|client| {
            let session = SessionId(client.session);
            let sessions = &memory.sessions;
            let is_new = |seq| sessions.cached_result(session, SLOT, seq, 0) == CacheLookup::New;
            sessions.session_status(session) == SessionStatus::Known
                && client.last_retried.is_some_and(is_new)
                && !holds(client.session)
        });
        if let Some(client) = forgotten {
            let seq = self.clients[client].last_retried;
            self.fail(format!(
                "host {host} would treat a late duplicate of request #{seq:?} of client {client} \
                 as new"
            ));
        }
    }

    /// Ends the sessions that have timed out, if `host` is the primary. Time in which it was paused
    /// or had no lease does not count.
    pub fn expire_sessions(&mut self, host: HostNo) {
        let now = self.clock(host);
        let replica = &mut self.replicas[host];
        let Some(core) = replica
            .core
            .as_ref()
            .filter(|core| *core.role() == Role::Primary)
        else {
            return;
        };
        let memory = &mut replica.memory;
        let checked_ms = std::mem::replace(&mut memory.expiry_checked_ms, now);
        if now.saturating_sub(checked_ms) > PAUSE_THRESHOLD_MS || core.may_read(now).is_err() {
            memory.sessions.reset_idle_time(now);
        }
        let limit_ms = brickd_replica::core::Timing::default().session_timeout_ms;
        for session in memory.sessions.idle_sessions(now, limit_ms) {
            if self.replicas[host].memory.ending.insert(session.0) {
                let step = Step::End(session.0);
                if self.order(host, (0, 0), KEYS, step, None).is_err() {
                    self.replicas[host].memory.ending.remove(&session.0);
                }
            }
        }
    }
}
