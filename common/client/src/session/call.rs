//! Sends a request and retries it until a primary processes it. After the session is fenced, the
//! request is retried in the new incarnation only if that is safe.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, Op, Reply, ReplyStatus, Request, Result as OpResult, SplitWork};

use super::life::{Life, LifeNumber, SlotGuard};
use super::route::Hunt;
use super::{Idle, OPEN_TICK, Session, Waiting};
use crate::connection::Lost;
use crate::view::{BrickAddress, SetView, Volume};

/// How long a client waits for a newer layout version that a reply has announced.
const LAYOUT_WITHIN: Duration = Duration::from_secs(5);

/// How long a client retries after access is denied, before it returns EACCES.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// Whether a request can safely be retried in a new session, where the reply cache cannot detect
/// the duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Read-only. Always safe to retry, and needs no slot.
    Read,
    /// Idempotent and invisible to other clients: it changes only the session's own state, or syncs
    /// data.
    Repeatable,
    /// Idempotent, because it sets absolute values. It is not retried after the session has
    /// expired, since it could overwrite later changes of other clients.
    Overwrites,
    /// Not idempotent: it creates, removes, renames or appends. Never retried in a new session.
    Once,
}

/// The kind of sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Asker {
    /// An ordinary client.
    #[default]
    Client,
    /// Another replica set of the volume, which may access objects that are hidden from clients.
    ReplicaSet,
}

/// A condition that is checked before a call is first sent, and again before it is retried in a new
/// session.
pub trait Precondition: fmt::Debug + Sync {
    /// Checks that the call may be sent. Runs with no mutex or slot held, so it may send requests
    /// of its own.
    ///
    /// # Errors
    /// The error with which the call fails.
    fn check(&self) -> Result<(), FsError>;
}

/// A request to send: a list of operations and the data of its writes.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// Credentials of the calling process.
    pub caller: Caller,
    /// The operations, executed in order.
    pub ops: Vec<Op>,
    /// The data of the writes, in the order of the operations.
    pub payload: &'a [u8],
    /// Whether the request can be retried in a new session.
    pub effect: Effect,
    /// The request's role in split-brain recovery; none for a mount.
    pub split: SplitWork,
    /// Whether a client or another replica set sends the request.
    pub asker: Asker,
    /// Fails the call when a lock that it depends on is lost, also while it is in flight.
    pub precondition: Option<&'a dyn Precondition>,
}

impl Call<'_> {
    /// Creates an ordinary client call without payload or precondition.
    pub fn new(caller: Caller, ops: Vec<Op>, effect: Effect) -> Self {
        Call {
            caller,
            ops,
            payload: &[],
            effect,
            split: SplitWork::SplitNone,
            asker: Asker::Client,
            precondition: None,
        }
    }
}

/// The primary's reply to a [`Call`].
#[derive(Debug)]
pub struct Answer {
    /// One result per operation, up to and including the first that failed.
    pub results: Vec<OpResult>,
    /// The data of the reads, in the order of the results.
    pub payload: Bytes,
    /// When the successful attempt was sent.
    pub sent_at: Instant,
    /// The replica set that replied.
    pub set: SetIndex,
    /// The session incarnation in which the reply was received.
    pub life: LifeNumber,
    /// Whether this was the only client with a session.
    pub alone: bool,
    /// The request's operations, returned to the caller.
    pub asked: Vec<Op>,
}

impl Answer {
    /// Builds a reply from `results` that come from the peers' caches instead of from the replica
    /// set's primary.
    pub fn of_others(results: Vec<OpResult>) -> Answer {
        Answer {
            results,
            payload: Bytes::new(),
            sent_at: Instant::now(),
            set: SetIndex::default(),
            life: LifeNumber::default(),
            alone: false,
            asked: Vec::new(),
        }
    }

    /// Takes the result of the operation at index `at` out of the reply.
    ///
    /// # Errors
    /// The operation's own error, or [`FsError::Io`] if the operation was not executed.
    pub fn take(&mut self, at: usize) -> Result<OpResult, FsError> {
        let result = self
            .results
            .get_mut(at)
            .map(std::mem::take)
            .ok_or(FsError::Io)?;
        match result.errno {
            0 => Ok(result),
            errno => Err(FsError::from_errno(errno)),
        }
    }
}

impl Session {
    /// Sends `call` to the primary and blocks until it replies, retrying across failovers. Errors
    /// of individual operations are returned in the [`Answer`].
    ///
    /// # Errors
    /// - [`FsError::Interrupted`] if the calling process is being killed.
    /// - [`FsError::TimedOut`] after `client.io-timeout`.
    /// - [`FsError::NotConnected`] if the volume is gone or the mount is ending.
    /// - [`FsError::Io`] if the session was fenced and either the outcome of an [`Effect::Once`]
    ///   call is unknown or a lock that the call depends on was lost.
    pub fn call(&self, call: Call<'_>) -> Result<Answer, FsError> {
        let waiting = self.patience(&call.caller);
        self.call_while(call, &waiting)
    }

    /// Returns the wait policy for a request of `caller`: the mount's I/O timeout, or else the
    /// volume's.
    pub fn patience(&self, caller: &Caller) -> Waiting {
        let io_timeout = self
            .mounted
            .io_timeout
            .or_else(|| match self.view.current().0 {
                Volume::Present(volume) => volume.io_timeout,
                Volume::Absent => None,
            });
        Waiting::of(caller, io_timeout)
    }

    /// Sends a read-only call like [`Session::call`], but returns `None` instead of blocking if the
    /// replica set is down.
    ///
    /// # Errors
    /// Same as [`Session::call`].
    pub fn call_unless_down(&self, call: &Call<'_>) -> Result<Option<Answer>, FsError> {
        let waiting = self.patience(&call.caller).while_it_is_up();
        match self.call_while(call.clone(), &waiting) {
            Err(FsError::SetDown) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Sends a call and blocks for the reply like [`Session::call`], with the timeout and
    /// cancellation given by `waiting`.
    ///
    /// # Errors
    /// Same as [`Session::call`].
    pub fn call_while(&self, call: Call<'_>, waiting: &Waiting) -> Result<Answer, FsError> {
        while !self.is_open() {
            self.may_go_on(waiting)?;
            self.route.sleep(OPEN_TICK);
        }
        // An incarnation's locks are marked lost before the next one opens. A request in this
        // incarnation therefore either executes under its locks or is rejected with it.
        let mut life = self.life();
        call.precondition.map_or(Ok(()), Precondition::check)?;
        let mut slot = take_slot(&life, call.effect, waiting)?;
        let mut request = Request {
            caller: Some(call.caller),
            ops: call.ops,
            split_work: call.split.into(),
            for_set: call.asker == Asker::ReplicaSet,
            ..Default::default()
        };
        let mut tries = Tries::of(call.effect);
        loop {
            address(&mut request, &life, slot.as_ref());
            let mut hunt = Hunt::default();
            let judged = self.until_judged(
                &life,
                &mut request,
                call.payload,
                (&mut tries, &mut hunt),
                waiting,
            );
            match judged {
                Ok(Judged::Answer(answer)) => {
                    if let Some(slot) = slot {
                        slot.answered();
                    }
                    self.alone.store(answer.alone, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(judged @ (Judged::Expired | Judged::Forgotten | Judged::NotOpened)) => {
                    drop(slot);
                    self.renew(&life, End::of(&judged), waiting)?;
                    let is_final = match call.effect {
                        Effect::Read | Effect::Repeatable => false,
                        Effect::Overwrites => matches!(judged, Judged::Expired),
                        Effect::Once => true,
                    };
                    if tries.unanswered && is_final {
                        tracing::warn!(
                            "a modification was in flight when this client timed out and was \
                             evicted; its outcome is unknown, so the application gets EIO"
                        );
                        return Err(FsError::Io);
                    }
                    life = self.life();
                    call.precondition.map_or(Ok(()), Precondition::check)?;
                    slot = take_slot(&life, call.effect, waiting)?;
                    tries = Tries::of(call.effect);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends `request` to the bricks of the replica set in turn, until one executes it or rejects
    /// the session.
    pub(super) fn until_judged(
        &self,
        life: &Life,
        request: &mut Request,
        payload: &[u8],
        (tries, hunt): (&mut Tries, &mut Hunt),
        waiting: &Waiting,
    ) -> Result<Judged, FsError> {
        loop {
            self.may_go_on(waiting)?;
            let set = self.set_now()?;
            let version = self.route.version();
            let Some(brick) = self.route.choose(&set, hunt) else {
                self.route.pause(hunt);
                continue;
            };
            request.epoch = self.route.served();
            let sent_at = Instant::now();
            let stay = || {
                !self.route.left(brick.brick, version, sent_at) && self.may_go_on(waiting).is_ok()
            };
            let asked = (&mut *request, payload);
            match self.exchange(&set, &brick, life, asked, tries, &stay) {
                Ok((reply, payload)) => match reply.status() {
                    ReplyStatus::ReplyOk => {
                        self.not_allowed.store(false, Ordering::Relaxed);
                        self.route.confirm(brick.brick, reply.epoch.as_ref());
                        self.route.was_served(reply.epoch);
                        if reply.layout_version > set.layout_version {
                            // The reply may refer to objects that only the newer layout can locate.
                            self.view
                                .wait_for_layout(reply.layout_version, LAYOUT_WITHIN);
                        }
                        let results = reply.results;
                        return Ok(Judged::Answer(Answer {
                            results,
                            payload,
                            sent_at,
                            set: self.set,
                            life: life.number(),
                            alone: reply.alone,
                            asked: std::mem::take(&mut request.ops),
                        }));
                    }
                    ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
                        tries.unanswered |= !reply.untouched;
                        if reply.merging && tries.may_be_merged() {
                            tracing::warn!(
                                "a modification was in flight to a brick that failed and is now \
                                 being merged after a split-brain; its outcome is unknown, so the \
                                 application gets EIO"
                            );
                            return Err(FsError::Io);
                        }
                        self.greeted.store(true, Ordering::Release);
                        self.not_here(&brick, &reply, hunt);
                        waiting.note(hunt.problem());
                    }
                    ReplyStatus::ReplyFenced => return Ok(Judged::Expired),
                    ReplyStatus::ReplyUnknownSession => return Ok(Judged::Forgotten),
                    ReplyStatus::ReplyMalformed => {
                        tracing::error!("{brick} rejected a request as malformed: {}", reply.reason);
                        return Err(FsError::Io);
                    }
                },
                Err(lost) => {
                    tries.unanswered |= matches!(lost, Lost::Broken { .. } | Lost::GivenUp { .. });
                    tracing::debug!("{lost}");
                    if matches!(lost, Lost::GivenUp { .. }) {
                        self.greeted.store(true, Ordering::Release);
                    }
                    hunt.failed(brick.brick, lost.to_string());
                    waiting.note(hunt.problem());
                    if matches!(lost, Lost::NotAllowed { .. }) {
                        self.route.refuses();
                        if tries.are_all_refused() {
                            if !self.not_allowed.swap(true, Ordering::Relaxed) {
                                tracing::warn!("{lost}; applications get EACCES");
                            }
                            return Err(FsError::Access);
                        }
                    }
                    if request.again && opens_session(request) {
                        return Ok(Judged::NotOpened);
                    }
                }
            }
        }
    }

    /// Sends `request` to `brick` and returns the reply. Uses an idle connection if there is one,
    /// and falls back to a new one if that is dead. After the first send the request is flagged as
    /// a retransmission, because data on an abandoned connection may still arrive.
    fn exchange(
        &self,
        set: &SetView,
        brick: &BrickAddress,
        life: &Life,
        (request, payload): (&mut Request, &[u8]),
        tries: &mut Tries,
        stay: &dyn Fn() -> bool,
    ) -> Result<(Reply, Bytes), Lost> {
        let give_up = || !stay();
        request.layout_version = set.layout_version;
        while let Some(mut idle) = self.take_idle(brick, life.id()) {
            let outcome = idle.connection.exchange(request, &[payload], &give_up);
            request.again = true;
            match outcome {
                Ok(answer) => {
                    self.keep_idle(idle);
                    return Ok(answer);
                }
                Err(lost @ Lost::GivenUp { .. }) => {
                    if idle.connection.is_relayed() {
                        // The other idle connections use the same relay.
                        self.drop_idle(brick);
                    }
                    return Err(lost);
                }
                Err(lost) if opens_session(request) => {
                    self.drop_idle(brick);
                    return Err(lost);
                }
                // The brick went down, possibly after executing the request. Its other idle
                // connections are dead too.
                Err(lost) => {
                    tracing::debug!("{lost}");
                    tries.unanswered = true;
                    self.drop_idle(brick);
                }
            }
        }
        let mut connection = self.connect(set, brick, life.id(), &give_up)?;
        let outcome = connection.exchange(request, &[payload], &give_up);
        request.again = true;
        let answer = outcome?;
        if answer.0.status() == ReplyStatus::ReplyOk {
            self.caches.served(connection.page_caches());
        }
        self.keep_idle(Idle {
            connection,
            brick: brick.clone(),
            session: life.id(),
        });
        Ok(answer)
    }

    fn not_here(&self, brick: &BrickAddress, reply: &Reply, hunt: &mut Hunt) {
        tracing::debug!("{brick} is not serving as primary: {}", reply.reason);
        self.route.hint(reply.primary, reply.epoch.as_ref());
        hunt.failed(brick.brick, format!("{brick}: {}", reply.reason));
    }
}

pub(super) enum Judged {
    Answer(Answer),
    /// The session expired because the client timed out.
    Expired,
    /// No replica knows the session, because all of them restarted.
    Forgotten,
    /// A `SessionOpen` was sent and its outcome is unknown.
    NotOpened,
}

/// The reason why an incarnation of the session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    /// The client timed out, and a replica remembers the expiry.
    Expired,
    /// No replica knows the session.
    Forgotten,
}

impl End {
    pub(super) fn of(judged: &Judged) -> End {
        match judged {
            Judged::Expired => End::Expired,
            Judged::Answer(_) | Judged::Forgotten | Judged::NotOpened => End::Forgotten,
        }
    }
}

/// The retry state of a request in the current incarnation of the session.
#[derive(Default)]
pub(super) struct Tries {
    /// Whether an attempt was sent whose outcome is unknown.
    unanswered: bool,
    /// Whether the request is not idempotent.
    is_once: bool,
    /// When a brick first denied this client access.
    refused_since: Option<Instant>,
}

impl Tries {
    fn of(effect: Effect) -> Self {
        Tries {
            is_once: effect == Effect::Once,
            ..Tries::default()
        }
    }

    /// Returns whether a split-brain merge may already contain this non-idempotent request, so that
    /// a retry could apply it twice.
    fn may_be_merged(&self) -> bool {
        self.unanswered && self.is_once
    }

    /// Records that a brick denied access, and returns whether denials have lasted long enough to
    /// be final. A host that has just started may not yet know the source addresses of its peers.
    fn are_all_refused(&mut self) -> bool {
        let since = *self.refused_since.get_or_insert_with(Instant::now);
        since.elapsed() >= REFUSED_FOR
    }
}

fn take_slot(
    life: &Arc<Life>,
    effect: Effect,
    waiting: &Waiting,
) -> Result<Option<SlotGuard>, FsError> {
    match effect {
        Effect::Read => Ok(None),
        Effect::Repeatable | Effect::Overwrites | Effect::Once => {
            life.take_slot(|| waiting.check()).map(Some)
        }
    }
}

pub(super) fn address(request: &mut Request, life: &Life, slot: Option<&SlotGuard>) {
    request.session = life.id();
    request.again = false;
    (request.slot, request.seq) = slot.map_or((0, 0), SlotGuard::number);
}

fn opens_session(request: &Request) -> bool {
    use mortar_proto::data::op;
    let first = request.ops.first().and_then(|op| op.op.as_ref());
    matches!(first, Some(op::Op::SessionOpen(_)))
}
