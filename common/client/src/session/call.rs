//! One request of a session: it is sent until a brick judges it, and in another life of the session only if
//! that does no harm.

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

/// A client that hears of a newer layout waits so long for it.
const LAYOUT_WITHIN: Duration = Duration::from_secs(5);

/// A client that may not mount the volume asks for so long.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// What sending a request twice would do, if it ever had to be sent in another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Nothing: it reads. It takes no slot.
    Read,
    /// The same again, and nobody else can tell: it asks for what is this session's own, or for
    /// durability.
    Repeatable,
    /// The same again: it names what it sets. Not when the session has expired, though: others may
    /// have built on what it did, and would find their own changes overwritten by its second time.
    Overwrites,
    /// Something else: it makes, removes, moves or appends. Never sent again in another session.
    Once,
}

/// Who has something done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Asker {
    /// A client.
    #[default]
    Client,
    /// Another replica set of the volume: it may name what no client sees.
    ReplicaSet,
}

/// Checked before a call is first sent, and again before it is retried in a new session.
pub trait Precondition: fmt::Debug + Sync {
    /// Runs with no mutex or slot held, so it may send requests of its own.
    ///
    /// # Errors
    /// The error with which the call fails.
    fn check(&self) -> Result<(), FsError>;
}

/// One request: operations in order, with the bytes that writes among them carry.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// On whose behalf.
    pub caller: Caller,
    /// What to do.
    pub ops: Vec<Op>,
    /// Bytes of the writes, in the order of the operations.
    pub payload: &'a [u8],
    /// What sending it twice would do.
    pub effect: Effect,
    /// What it has to do with a split; nothing, for a mount.
    pub split: SplitWork,
    /// Who asks.
    pub asker: Asker,
    /// Fails the call when a lock that it depends on is lost, also while it is in flight.
    pub precondition: Option<&'a dyn Precondition>,
}

impl Call<'_> {
    /// Operations of a client that carry no bytes and go through no open file.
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

/// The primary's answer to a [`Call`].
#[derive(Debug)]
pub struct Answer {
    /// One result for each operation up to the first that failed.
    pub results: Vec<OpResult>,
    /// Bytes of the reads, in the order of the results.
    pub payload: Bytes,
    /// When the attempt that was answered was sent.
    pub sent_at: Instant,
    /// Which replica set answered.
    pub set: SetIndex,
    /// In which life of the session.
    pub life: LifeNumber,
    /// No other client had a session.
    pub alone: bool,
    /// The operations, given back.
    pub asked: Vec<Op>,
}

impl Answer {
    /// What others than the set itself know.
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

    /// The result of operation `at`, taken out.
    ///
    /// # Errors
    /// What the operation failed with; [`FsError::Io`] when it was not come to.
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
    /// Sends a call until it is answered.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] when the caller is being killed; [`FsError::TimedOut`] after
    /// `client.io-timeout`; [`FsError::NotConnected`] when the volume is gone or the mount ends;
    /// [`FsError::Io`] when a [`Effect::Once`] call may or may not have been done by a session
    /// that was fenced, and when a lock it was made under was lost with that session. Failures of operations are in the [`Answer`].
    pub fn call(&self, call: Call<'_>) -> Result<Answer, FsError> {
        let waiting = self.patience(&call.caller);
        self.call_while(call, &waiting)
    }

    /// How long a request of this caller waits.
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

    /// As [`Session::call`] for what only reads; `None` when the set is down.
    ///
    /// # Errors
    /// Those of [`Session::call`].
    pub fn call_unless_down(&self, call: &Call<'_>) -> Result<Option<Answer>, FsError> {
        let waiting = self.patience(&call.caller).while_it_is_up();
        match self.call_while(call.clone(), &waiting) {
            Err(FsError::SetDown) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// As [`Session::call`], for as long as `waiting` says.
    ///
    /// # Errors
    /// Those of [`Session::call`].
    pub fn call_while(&self, call: Call<'_>, waiting: &Waiting) -> Result<Answer, FsError> {
        while !self.is_open() {
            self.may_go_on(waiting)?;
            self.route.sleep(OPEN_TICK);
        }
        // The locks of a life are lost before the next one begins: a request in this life either
        // is made under its locks, or is refused with it.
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
                            "a change was under way when this client was put out for its silence; \
                             whether it was made is not known, the application gets EIO"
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

    /// Tries bricks until one judges the request.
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
                            // What it tells of may live where this client does not look yet.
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
                                "a change was under way as a brick died whose changes are merged now; whether it \
                                 was made is not known, the application gets EIO"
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
                        tracing::error!("{brick} does not understand a request: {}", reply.reason);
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
                                tracing::warn!("{lost}; programs get EACCES");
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

    /// One attempt: over an idle connection if there is one, and at once over a new one if that
    /// turns out to be dead. Once it was sent, every further attempt says so: what was sent over a
    /// connection that is given up may still arrive.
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
                        // The others of its kind go the same way.
                        self.drop_idle(brick);
                    }
                    return Err(lost);
                }
                Err(lost) if opens_session(request) => {
                    self.drop_idle(brick);
                    return Err(lost);
                }
                // The brick went away, and with it all connections of its like: perhaps after it
                // had done what it was asked for.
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
        tracing::debug!("{brick} is not the one to ask: {}", reply.reason);
        self.route.hint(reply.primary, reply.epoch.as_ref());
        hunt.failed(brick.brick, format!("{brick}: {}", reply.reason));
    }
}

pub(super) enum Judged {
    Answer(Answer),
    /// The session was ended for its silence.
    Expired,
    /// No copy knows the session: all were started anew.
    Forgotten,
    /// What was to open the session was sent, and nobody said what became of it.
    NotOpened,
}

/// How a life of the session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    /// For its silence: a copy remembers that.
    Expired,
    /// No copy knows of it.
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

/// What has become of a request so far in this life of the session.
#[derive(Default)]
pub(super) struct Tries {
    /// It was sent at least once and nobody said whether it was done.
    unanswered: bool,
    /// To do it twice would do something else.
    is_once: bool,
    /// Since when this client is told that it may not mount the volume.
    refused_since: Option<Instant>,
}

impl Tries {
    fn of(effect: Effect) -> Self {
        Tries {
            is_once: effect == Effect::Once,
            ..Tries::default()
        }
    }

    /// Whether a merge may bring what the request is to do, and it would be done twice.
    fn may_be_merged(&self) -> bool {
        self.unanswered && self.is_once
    }

    /// A brick says that this client may not mount the volume: whether that is final. A host that has just started
    /// may not know yet from which addresses the others of its pool speak.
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
