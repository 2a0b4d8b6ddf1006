//! Sends a request and retries it until a primary processes it. After the session is fenced, the
//! request is retried in the new incarnation only if that is safe.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::Requester;
use mortar_proto::data::{Caller, HeldLock, Op, Reply, ReplyStatus, Request, Result as OpResult};
use mortar_proto::locator::IfDown;
use mortar_sys::now_ms;

use super::incarnation::{SessionIncarnation, SlotGuard};
use super::route::{BrickSearch, Choice};
use super::{Call, CallReply, Idempotency, Journal, Precondition, RECHECK_AFTER_MS};
use super::{IdleConnection, OPEN_POLL_INTERVAL, Session, WaitPolicy};
use crate::connection::{BrickClock, Connection, ConnectionError};
use crate::view::{BrickAddress, Feature, SetView};

/// How long a client retries after access is denied, before it returns EACCES.
const ACCESS_DENIED_GRACE: Duration = Duration::from_secs(2);
/// How often a late request is confirmed on its connection. It is then retried like any other.
const CONFIRMATIONS_MAX: u32 = 3;

impl Session {
    /// Sends `call` to the primary and blocks until it replies, retrying across failovers. Errors
    /// of individual operations are returned in the [`CallReply`].
    ///
    /// # Errors
    /// - [`FsError::Interrupted`] if the calling process is being killed.
    /// - [`FsError::TimedOut`] after `client.io-timeout`.
    /// - [`FsError::NotConnected`] if the volume is gone or the mount is ending.
    /// - [`FsError::Access`] if the bricks deny this client access.
    /// - [`FsError::Io`] if a modification's outcome is unknown and a retry is unsafe (after a
    ///   session loss or during a split-brain merge), or if a lock that the call depends on was
    ///   lost.
    pub fn call(&self, call: Call<'_>) -> Result<CallReply, FsError> {
        let waiting = self.wait_policy(&call.caller);
        self.call_with_policy(call, &waiting)
    }

    /// Returns the policy that limits how long a request of `caller` may block. The wait ends when
    /// the calling process is killed or the I/O timeout expires. The mount's timeout overrides the
    /// volume's; if neither is set, there is no deadline.
    pub fn wait_policy(&self, caller: &Caller) -> WaitPolicy {
        let io_timeout = self
            .mount
            .io_timeout
            .or_else(|| self.view.volume_using(Feature::IoTimeout)?.io_timeout);
        WaitPolicy::of(caller, io_timeout)
    }

    /// Sends a read-only call and blocks for the reply like [`Session::call`]. Stops waiting and
    /// returns `None` if the replica set is considered down, or becomes so during the wait.
    ///
    /// # Errors
    /// Same as [`Session::call`].
    pub fn call_unless_down(&self, call: &Call<'_>) -> Result<Option<CallReply>, FsError> {
        let waiting = self.wait_policy(&call.caller).unless_set_down();
        match self.call_with_policy(call.clone(), &waiting) {
            Err(FsError::SetDown) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Sends the read-only `call` and returns its reply. If the replica set is down, `if_down`
    /// selects whether to wait for the set or to return `None`.
    ///
    /// # Errors
    /// Same as [`Session::call`].
    pub fn ask(&self, call: &Call<'_>, if_down: IfDown) -> Result<Option<CallReply>, FsError> {
        match if_down {
            IfDown::Skip => self.call_unless_down(call),
            IfDown::Wait => self.call(call.clone()).map(Some),
        }
    }

    /// Sends a call and blocks for the reply like [`Session::call`], with the timeout and
    /// cancellation given by `waiting`.
    ///
    /// # Errors
    /// Same as [`Session::call`], and [`FsError::SetDown`] if `waiting` gives up on a replica set
    /// that is down.
    pub fn call_with_policy(
        &self,
        call: Call<'_>,
        waiting: &WaitPolicy,
    ) -> Result<CallReply, FsError> {
        while !self.is_open() {
            if self.view.is_retired(self.set) {
                return Ok(self.reply_of_retired_set(call.ops));
            }
            if self.is_denied.load(Ordering::Relaxed) {
                return Err(FsError::Access);
            }
            self.check_wait(waiting)?;
            self.route.sleep(OPEN_POLL_INTERVAL);
        }
        let _changing = self.prepare_change(&call, waiting)?;
        // An incarnation's locks are marked lost before the next one opens. A request in this
        // incarnation therefore either executes under its locks or is rejected with it.
        let mut slot = call.journal.and_then(Journal::take_inherited);
        let mut incarnation = slot
            .as_ref()
            .map_or_else(|| self.incarnation(), |it| it.incarnation().clone());
        let mut request = Request {
            caller: Some(call.caller),
            ops: call.ops,
            logged: call.logged,
            split_brain_work: call.split_brain_work.into(),
            for_set: call.requester != Requester::Client,
            job_token: match call.requester {
                Requester::Job(token) => token,
                Requester::Client | Requester::ReplicaSet => 0,
            },
            service_locks: call
                .precondition
                .filter(|_| call.idempotency.is_change())
                .map_or_else(Vec::new, Precondition::service_locks),
            ..Default::default()
        };
        let mut attempts = Attempts::of(call.idempotency, call.precondition);
        if slot.is_some() {
            assign_session_and_slot(&mut request, &incarnation, slot.as_ref());
            (request.again, attempts.outcome_unknown) = (true, true);
        }
        let mut silent = None;
        loop {
            let mut attempt = || {
                if let Some(silences) = silent.take() {
                    self.resume(&incarnation, &request, silences, waiting)?;
                }
                // Read first, so that the check is at least as new as the last resume.
                request.silences = incarnation.silences();
                attempts.check_precondition()?;
                if slot.is_none() {
                    slot = take_slot(&incarnation, call.idempotency, waiting)?;
                    assign_session_and_slot(&mut request, &incarnation, slot.as_ref());
                    call.journal
                        .inspect(|it| it.record(self.set, &mut request, call.idempotency));
                }
                let progress = (&mut attempts, &mut BrickSearch::default());
                self.send_until_processed(
                    &incarnation,
                    &mut request,
                    call.payload,
                    progress,
                    waiting,
                )
            };
            let outcome = attempt();
            if outcome.is_err() && !attempts.outcome_unknown {
                // The request is not in flight, so its slot can be reused at once.
                call.journal.inspect(|it| it.clear());
                slot.take().into_iter().for_each(SlotGuard::answered);
            } else if outcome.is_err() && slot.is_some() {
                // The change may have been applied.
                self.lease_cache().reset(now_ms());
                self.abandoned_until_ms
                    .fetch_max(attempts.lock_deadline_ms, Ordering::SeqCst);
            }
            match outcome {
                Ok(SendOutcome::Silent(silences, _)) => {
                    (silent, request.is_overdue) = (Some(silences), true);
                }
                Ok(SendOutcome::Replied(answer)) => {
                    match call.journal {
                        Some(journal) if answer.is_refusal() && !journal.outlasts_refusal() => {
                            journal.clear()
                        }
                        Some(journal) => slot = slot.and_then(|it| journal.hold(it)),
                        None => {}
                    }
                    slot.into_iter().for_each(SlotGuard::answered);
                    incarnation.confirm_cancelled(&request.abandoned);
                    self.sole_client
                        .store(answer.sole_client, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(
                    outcome @ (SendOutcome::Expired
                    | SendOutcome::UnknownSession
                    | SendOutcome::NotOpened),
                ) => {
                    slot = None;
                    call.journal
                        .filter(|_| !attempts.outcome_unknown)
                        .inspect(|it| it.clear());
                    self.renew(&incarnation, EndReason::of(&outcome), waiting)?;
                    let is_final = match call.idempotency {
                        Idempotency::Read | Idempotency::Repeatable => false,
                        Idempotency::Overwrites => matches!(outcome, SendOutcome::Expired),
                        Idempotency::NonIdempotent => true,
                    };
                    if attempts.outcome_unknown && is_final {
                        tracing::warn!(
                            "a modification was in flight when the session was lost (this client \
                             timed out and was evicted, or all replicas restarted); its outcome \
                             is unknown, so the application gets EIO"
                        );
                        return Err(FsError::Io);
                    }
                    incarnation = self.incarnation();
                    request.is_overdue |= matches!(outcome, SendOutcome::Expired);
                    attempts = Attempts::of(call.idempotency, call.precondition);
                }
                Err(FsError::NotConnected) if self.view.is_retired(self.set) => {
                    return match attempts.may_apply_twice() {
                        true => Err(FsError::Io),
                        false => Ok(self.reply_of_retired_set(request.ops)),
                    };
                }
                Err(error @ (FsError::Interrupted | FsError::TimedOut))
                    if attempts.outcome_unknown
                        && call.idempotency.is_change()
                        && !mortar_sys::is_planted("run-abandoned-changes") =>
                {
                    // The primary may work on it for long, and then overwrite what follows the
                    // caller's exit.
                    drop(slot);
                    self.cancel_soon();
                    return Err(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns what a removed replica set would reply: it stores no object.
    fn reply_of_retired_set(&self, ops: Vec<Op>) -> CallReply {
        let stale = OpResult {
            errno: libc::ESTALE,
            ..OpResult::default()
        };
        CallReply {
            set: self.set,
            ops,
            ..CallReply::from_cache(vec![stale])
        }
    }

    /// Sends `request` to the bricks of the replica set in turn, until one executes it or reports
    /// that the session is expired or unknown. A `SessionOpen` that gets no reply is not resent.
    ///
    /// Fails if `waiting` ends the wait, the volume is gone, access stays denied, or the request is
    /// rejected as malformed. Also fails if a retry during a split-brain merge could apply it
    /// twice.
    pub(super) fn send_until_processed(
        &self,
        incarnation: &SessionIncarnation,
        request: &mut Request,
        payload: &[u8],
        (attempts, search): (&mut Attempts<'_>, &mut BrickSearch),
        waiting: &WaitPolicy,
    ) -> Result<SendOutcome, FsError> {
        let sporadic_until = self.admit_sporadic(attempts.effect);
        let record_use = || {
            if sporadic_until.is_none_or(|it| mortar_sys::now() >= it) {
                self.record_use();
            }
        };
        loop {
            self.check_wait(waiting)?;
            record_use();
            let set = self.set_view().ok_or(FsError::NotConnected)?;
            let Some(Choice {
                brick,
                version,
                epoch,
                served_epoch,
            }) = self.route.choose(&set, search)
            else {
                let since = search.waiting_since();
                self.route.report_wait(self.set, since, || {
                    search
                        .problem()
                        .unwrap_or("the volume or its bricks are stopped")
                        .to_owned()
                });
                self.route.back_off(search);
                continue;
            };
            request.epoch = served_epoch;
            request.changed_in = self.caches.changed_in();
            request.locked_in = incarnation.locked_in();
            let ticket = self.stamp_lease_in(epoch, request);
            let sent_at = mortar_sys::now();
            let keep_waiting = || {
                sporadic_until.inspect(|_| record_use());
                self.route
                    .report_wait(self.set, sent_at, || format!("{brick} does not reply"));
                !self.route.should_abandon(brick.brick, version, sent_at)
                    && self.check_wait(waiting).is_ok()
            };
            let message = (&mut *request, payload);
            match self.exchange(&set, brick, incarnation, message, attempts, &keep_waiting)? {
                Ok((reply, payload)) => match reply.status() {
                    ReplyStatus::ReplyOk => {
                        self.update_lease(ticket, request, &reply);
                        match sporadic_until {
                            None => self.callbacks.record_use(),
                            Some(_) => self.finish_sporadic(),
                        }
                        self.caches.record_reply(request, &reply, attempts.effect);
                        incarnation.record_locks(request, &reply);
                        self.is_denied.store(false, Ordering::Relaxed);
                        self.report_outage(brick.brick, BrickClock::received(reply.clock_ms));
                        self.route.record_served(brick.brick, reply.epoch);
                        if reply.layout_version > set.layout_version {
                            // The reply may refer to objects that only the newer layout can locate.
                            self.view
                                .wait_for_layout(reply.layout_version, || self.check_wait(waiting))
                                .inspect_err(|_| attempts.outcome_unknown = true)?;
                        }
                        let results = reply.results;
                        return Ok(SendOutcome::Replied(CallReply {
                            results,
                            payload,
                            sent_at,
                            set: self.set,
                            incarnation: incarnation.number(),
                            sole_client: reply.alone,
                            ops: std::mem::take(&mut request.ops),
                        }));
                    }
                    ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
                        attempts.outcome_unknown |= !reply.untouched;
                        if reply.merging && attempts.may_apply_twice() {
                            tracing::warn!(
                                "split-brain merge: a non-idempotent request was in flight to \
                                 the replica that is now fenced and having its changes merged. \
                                 Returning EIO: its outcome is unknown, and a retry could apply \
                                 it twice"
                            );
                            return Err(FsError::Io);
                        }
                        self.brick_reachable.store(true, Ordering::Release);
                        self.record_redirect(brick, &reply, search);
                        waiting.set_last_error(search.problem());
                    }
                    ReplyStatus::ReplySilent => {
                        return Ok(SendOutcome::Silent(reply.silences, reply.broken_locks));
                    }
                    ReplyStatus::ReplySessionEnded => return Ok(SendOutcome::Expired),
                    ReplyStatus::ReplyUnknownSession => {
                        self.report_outage(brick.brick, BrickClock::received(reply.clock_ms));
                        return Ok(SendOutcome::UnknownSession);
                    }
                    ReplyStatus::ReplyMalformed => {
                        tracing::error!(
                            "{brick} rejected a request as malformed: {}",
                            reply.reason
                        );
                        return Err(FsError::Io);
                    }
                },
                Err(lost) => {
                    attempts.outcome_unknown |= matches!(
                        lost,
                        ConnectionError::Broken { .. } | ConnectionError::Cancelled { .. }
                    );
                    tracing::debug!("{lost}");
                    if matches!(lost, ConnectionError::Cancelled { .. }) {
                        self.brick_reachable.store(true, Ordering::Release);
                    }
                    let is_overloaded = matches!(lost, ConnectionError::Overloaded { .. });
                    if self.route.primary_and_silence().0 == Some(brick.brick) {
                        self.is_turned_away.store(is_overloaded, Ordering::Relaxed);
                    }
                    if lost.is_rejection() {
                        search.rejected(lost.to_string());
                    }
                    search.failed(brick.brick, lost.to_string());
                    waiting.set_last_error(search.problem());
                    if matches!(lost, ConnectionError::NotAllowed { .. }) {
                        self.route.record_denial();
                        if attempts.is_denial_final() {
                            if !self.is_denied.swap(true, Ordering::Relaxed) {
                                tracing::warn!("{lost}; applications get EACCES");
                            }
                            return Err(FsError::Access);
                        }
                    }
                    if request.again && opens_session(request) {
                        return Ok(SendOutcome::NotOpened);
                    }
                }
            }
        }
    }

    /// Sends `request` to `brick` and returns the reply, reusing an idle connection if possible.
    ///
    /// If the reused connection is broken, resends the request on a new connection, flagged as a
    /// retransmission, and records in `attempts` that the brick may already have executed the
    /// request. A `SessionOpen` request is not resent.
    ///
    /// The outer error is that of the request's precondition.
    fn exchange(
        &self,
        set: &SetView,
        brick: &BrickAddress,
        incarnation: &SessionIncarnation,
        (request, payload): (&mut Request, &[u8]),
        attempts: &mut Attempts<'_>,
        keep_waiting: &dyn Fn() -> bool,
    ) -> Result<Result<(Box<Reply>, Bytes), ConnectionError>, FsError> {
        let should_cancel = || !keep_waiting();
        let report_outage = |clock| self.report_outage(brick.brick, clock);
        request.layout_version = set.layout_version;
        while let Some(mut idle) = self.take_idle(brick, incarnation.id()) {
            let outcome = attempts.send(
                &mut idle.connection,
                (request, payload),
                &should_cancel,
                &report_outage,
            )?;
            match outcome {
                Ok(answer) => {
                    self.keep_idle(idle);
                    return Ok(Ok(answer));
                }
                Err(lost @ ConnectionError::Cancelled { .. }) => {
                    if idle.connection.is_relayed() {
                        // The other idle connections use the same relay.
                        self.drop_idle(brick);
                    }
                    return Ok(Err(lost));
                }
                Err(lost) if opens_session(request) => {
                    self.drop_idle(brick);
                    return Ok(Err(lost));
                }
                // The brick went down, possibly after executing the request. Its other idle
                // connections are dead too.
                Err(lost) => {
                    tracing::debug!("{lost}");
                    attempts.outcome_unknown = true;
                    self.drop_idle(brick);
                }
            }
        }
        let mut connection = match self.connect(set, brick, incarnation.id(), &should_cancel) {
            Ok(connection) => connection,
            Err(lost) => return Ok(Err(lost)),
        };
        let outcome = attempts.send(
            &mut connection,
            (request, payload),
            &should_cancel,
            &report_outage,
        )?;
        let Ok(answer) = outcome else {
            return Ok(outcome);
        };
        if answer.0.status() == ReplyStatus::ReplyOk {
            self.caches.record_served(connection.page_caches());
        }
        self.keep_idle(Box::new(IdleConnection {
            connection,
            brick: brick.clone(),
            session: incarnation.id(),
            used_at: mortar_sys::now(),
        }));
        Ok(Ok(answer))
    }

    fn record_redirect(&self, brick: &BrickAddress, reply: &Reply, search: &mut BrickSearch) {
        tracing::debug!(
            "{brick} is not the primary or is not ready to serve the request: {}",
            reply.reason
        );
        self.route
            .record_redirect(reply.primary, reply.epoch.as_ref());
        let reason = match reply.reason.as_str() {
            "" => "not the primary",
            reason => reason,
        };
        // The primary's reason explains more than the redirects of its backups.
        if reply.primary == brick.brick.0 {
            search.rejected(format!("{brick}: {reason}"));
        }
        search.failed(brick.brick, format!("{brick}: {reason}"));
    }
}

pub(super) enum SendOutcome {
    Replied(CallReply),
    /// The session has timed out this many times, and must be resumed. A resume also gets its
    /// broken locks.
    Silent(u64, Vec<HeldLock>),
    /// The session expired because the client timed out.
    Expired,
    /// No replica knows the session, because all of them restarted.
    UnknownSession,
    /// A `SessionOpen` was sent and its outcome is unknown.
    NotOpened,
}

/// The reason why an incarnation of the session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndReason {
    /// The client timed out, and a replica remembers the expiry.
    Expired,
    /// No replica knows the session.
    UnknownSession,
}

impl EndReason {
    pub(super) fn of(outcome: &SendOutcome) -> EndReason {
        match outcome {
            SendOutcome::Expired => EndReason::Expired,
            SendOutcome::Replied(_)
            | SendOutcome::Silent(..)
            | SendOutcome::UnknownSession
            | SendOutcome::NotOpened => EndReason::UnknownSession,
        }
    }
}

/// The retry state of a request in the current incarnation of the session.
#[derive(Default)]
pub(super) struct Attempts<'a> {
    /// Whether an attempt was sent whose outcome is unknown.
    outcome_unknown: bool,
    /// The kind of request; `None` while the session is set up.
    effect: Option<Idempotency>,
    /// When a brick first denied this client access.
    denied_since: Option<Instant>,
    /// The number of relayed attempts that got no reply in time.
    relay_timeouts: u32,
    precondition: Option<&'a dyn Precondition>,
    /// When the last successful check of the precondition began.
    checked_ms: u64,
    /// Until when that check is valid, if its validity is limited.
    deadline_ms: Option<u64>,
    /// The latest such deadline that a lock has set, or 0.
    lock_deadline_ms: u64,
}

impl<'a> Attempts<'a> {
    fn of(idempotency: Idempotency, precondition: Option<&'a dyn Precondition>) -> Self {
        Attempts {
            effect: Some(idempotency),
            precondition,
            ..Attempts::default()
        }
    }

    fn check_precondition(&mut self) -> Result<(), FsError> {
        if let Some(precondition) = self.precondition {
            let began_ms = now_ms();
            // A lock that is lost after this call fails the check.
            let validity = self
                .effect
                .filter(|it| it.is_change())
                .and_then(|_| precondition.validity());
            precondition.check()?;
            self.checked_ms = began_ms;
            self.deadline_ms = validity.map(|it| began_ms.saturating_add(it.as_millis() as u64));
            if let Some(deadline_ms) = self.deadline_ms.filter(|_| precondition.depends_on_lock()) {
                self.lock_deadline_ms = deadline_ms;
            }
        }
        Ok(())
    }

    /// Checks the precondition of a modifying request again if the last check is too old, and
    /// returns its error. While a change is blocked, another replica set may give away the lock
    /// that protects it.
    fn recheck_if_late(&mut self) -> Result<(), FsError> {
        let is_late = self.effect.is_some_and(Idempotency::is_change)
            && now_ms() >= self.checked_ms + RECHECK_AFTER_MS;
        match is_late {
            true => self.check_precondition(),
            false => Ok(()),
        }
    }

    /// Sends `request` once on `connection` and returns the reply. If the primary replies that the
    /// request has missed its deadline, checks the precondition again and resends it without its
    /// payload, a limited number of times. The outer error is that of the precondition.
    fn send(
        &mut self,
        connection: &mut Connection,
        (request, payload): (&mut Request, &[u8]),
        should_cancel: &dyn Fn() -> bool,
        report_outage: &dyn Fn(BrickClock) -> bool,
    ) -> Result<Result<(Box<Reply>, Bytes), ConnectionError>, FsError> {
        match self.deadline_ms.is_some() && report_outage(connection.clock()) {
            true => self.check_precondition()?,
            false => self.recheck_if_late()?,
        }
        connection.scale_relay_timeout(self.relay_timeouts);
        let mut outcome = self.transmit(connection, (request, payload), should_cancel);
        for _ in 0..CONFIRMATIONS_MAX {
            match &outcome {
                Ok((reply, _)) if reply.is_late => self.outcome_unknown |= !reply.untouched,
                Ok(_) | Err(_) => break,
            }
            report_outage(connection.clock());
            self.check_precondition()?;
            request.reuses_payload = true;
            outcome = self.transmit(connection, (request, &[]), should_cancel);
            request.reuses_payload = false;
        }
        if connection.is_relayed() && matches!(outcome, Err(ConnectionError::Cancelled { .. })) {
            self.relay_timeouts = self.relay_timeouts.saturating_add(1);
        }
        Ok(outcome)
    }

    fn transmit(
        &self,
        connection: &mut Connection,
        (request, payload): (&mut Request, &[u8]),
        should_cancel: &dyn Fn() -> bool,
    ) -> Result<(Box<Reply>, Bytes), ConnectionError> {
        let deadline = self.deadline_ms.and_then(|it| connection.time_at_brick(it));
        request.deadline_ms = deadline.map_or(0, NonZeroU64::get);
        let outcome = connection.exchange(request, &[payload], should_cancel);
        request.again = true;
        outcome
    }

    /// Returns whether a retry that bypasses the reply cache could apply this request twice. True
    /// if the request is non-idempotent and an earlier attempt may have been executed.
    fn may_apply_twice(&self) -> bool {
        self.outcome_unknown && self.effect == Some(Idempotency::NonIdempotent)
    }

    /// Records that a brick denied access, and returns whether denials have lasted long enough to
    /// be final. A host that has just started may not yet know the source addresses of its peers.
    fn is_denial_final(&mut self) -> bool {
        let since = *self.denied_since.get_or_insert_with(mortar_sys::now);
        since.elapsed() >= ACCESS_DENIED_GRACE
    }
}

fn take_slot(
    incarnation: &Arc<SessionIncarnation>,
    idempotency: Idempotency,
    waiting: &WaitPolicy,
) -> Result<Option<SlotGuard>, FsError> {
    match idempotency {
        Idempotency::Read => Ok(None),
        Idempotency::Repeatable | Idempotency::Overwrites | Idempotency::NonIdempotent => {
            incarnation.take_slot(|| waiting.check()).map(Some)
        }
    }
}

pub(super) fn assign_session_and_slot(
    request: &mut Request,
    incarnation: &SessionIncarnation,
    slot: Option<&SlotGuard>,
) {
    request.session = incarnation.id();
    request.again = false;
    (request.slot, request.seq) = slot.map_or((0, 0), SlotGuard::number);
    request.abandoned = slot.map_or_else(Vec::new, |_| incarnation.to_cancel());
}

fn opens_session(request: &Request) -> bool {
    use mortar_proto::data::op;
    let first = request.ops.first().and_then(|op| op.op.as_ref());
    matches!(first, Some(op::Op::SessionOpen(_)))
}
