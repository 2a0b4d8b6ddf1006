//! Serves client connections. The requests of a connection run sequentially, on the thread that
//! reads them.

mod again;
mod bad_blocks;
mod change;
mod fence;
mod holders;
mod links;
mod lost_names;
mod moves;
mod read;
mod relocate;
mod turns;
mod unanswered;

use std::io::BufReader;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::{FsError, Gfid, SessionId, cpu_latency};
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, Caller, Hello, KeepAlive, Op, Reply, ReplyStatus, Request, Role as HelloRole, SplitWork,
};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_proto::wire::LEVEL_SETS;
use tracing::debug;

use super::foresight::Foresight;
use super::plan::{self, Context, OtherSets, PlanError, Planned};
use crate::replica::clients::memory::{Recall, Standing};
use crate::replica::core::NotNow;
use crate::replica::keys::Keys;
use crate::replica::{Replica, now_ms};
pub use fence::NewestCreate;
pub use holders::Holders;
use turns::Turn;
pub use turns::Turns;
use unanswered::{DoneOfIt, Unanswered};

/// How long a request waits while the replica set is not ready. The client is then told to retry,
/// which it does at once, possibly on another brick.
const PATIENCE: Duration = Duration::from_millis(500);
/// Size of the read buffer, so that one syscall reads a small request.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// The reason sent to clients while the brick shuts down.
const STOPS: &str = "the brick is shutting down";

/// Notifies a client that the brick is shutting down and will execute no further requests, then
/// closes the write side of the connection.
///
/// Input already received is discarded, and the kernel resets the connection if more arrives. The
/// notice is sent first, so the client can read it even if its own sends fail.
fn say_farewell(mut connection: &TcpStream) -> Result<(), FrameError> {
    let mut farewell = Reply {
        reason: STOPS.to_owned(),
        untouched: true,
        farewell: true,
        ..Default::default()
    };
    farewell.set_status(ReplyStatus::ReplyNotReady);
    frame::send(&mut connection, Kind::Reply, &farewell, &[])?;
    // Errors are harmless here: the connection may have been reset.
    let _ = connection.shutdown(Shutdown::Write);
    let _ = std::io::copy(&mut connection, &mut std::io::sink());
    Ok(())
}

/// Returns the keepalive of `request` if that is its only operation.
fn keep_alive_of(request: &Request) -> Option<&KeepAlive> {
    match &request.ops[..] {
        [
            Op {
                op: Some(OpKind::Keepalive(alive)),
            },
        ] => Some(alive),
        _ => None,
    }
}

/// A request with the session and the credentials under which it runs.
struct Asked<'a> {
    request: &'a Request,
    session: SessionId,
    caller: Caller,
}

impl Replica {
    /// Completes the handshake with a client, or with a peer that only reads, and serves its
    /// requests until the connection closes.
    ///
    /// The connection is registered before the handshake, so a clean shutdown either waits for it
    /// or refuses it. Otherwise a client could be accepted, get no reply, and not know whether its
    /// request was executed.
    pub fn serve(self: &Arc<Self>, connection: TcpStream, hello: &Hello) -> Result<(), FrameError> {
        let served = self.connections.serve(connection);
        let mut connection = served.socket();
        let stops = self.connections.are_shut();
        let refusal = match stops {
            true => STOPS,
            false => self.refusal_of(hello),
        };
        let greeting = Hello {
            from_brick: self.setting().me.0,
            from_incarnation: self.setting().incarnation.0,
            page_caches: self.page_caches(),
            refusal: refusal.to_owned(),
            ..Hello::new(hello.role())
        };
        frame::send(&mut connection, Kind::Hello, &greeting, &[])?;
        if !refusal.is_empty() {
            return Ok(());
        }
        let from_peer = hello.role() == HelloRole::Peer;
        let session = SessionId(hello.session);
        let client = (!from_peer).then(|| self.usage.connect(session, hello.speaks()));
        let mut output = Vec::new();
        let mut foresight = Foresight::default();
        let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, connection);
        loop {
            // Every request read so far has been replied to.
            match (self.is_stopped(), from_peer) {
                (true, true) => return Ok(()),
                (true, false) => return say_farewell(connection),
                (false, _) => {}
            }
            let frame = match frame::receive(&mut input) {
                Err(FrameError::Closed) if self.connections.are_shut() && !from_peer => {
                    return say_farewell(connection);
                }
                other => other?,
            };
            if frame.kind != Kind::Request {
                return Err(FrameError::Kind(frame.kind as u8));
            }
            let began = Instant::now();
            let request: Request = frame.decode()?;
            let sent_bytes = frame.payload.len() as u64;
            cpu_latency::request_came();
            output.clear();
            let results = if from_peer {
                Ok(self.answer_peer(&request, &mut output))
            } else {
                self.answer_client(&request, frame.payload, &mut output)
            };
            self.streams.flush();
            let mut reply = self.reply_to(&request);
            match results {
                Ok(results) => reply.results = results,
                Err(unanswered) => {
                    output.clear();
                    reply.set_status(unanswered.status);
                    reply.reason = unanswered.reason;
                    reply.untouched = unanswered.done != DoneOfIt::PerhapsSome;
                    reply.merging = unanswered.done == DoneOfIt::MergesFirst;
                }
            }
            frame::send(&mut connection, Kind::Reply, &reply, &[&output])?;
            if let Some(client) = client
                .as_ref()
                .filter(|_| reply.status() == ReplyStatus::ReplyOk)
            {
                let bytes = (output.len() as u64, sent_bytes);
                self.usage
                    .answered(client, &request.ops, began.elapsed(), bytes);
            }
            if let Some((gfid, bytes)) = foresight.answered(&request.ops, &reply.results) {
                self.store.read_soon(gfid, bytes);
            }
        }
    }

    /// Returns the reason to refuse a connection, or an empty string to accept it. A client too old
    /// to understand layout changes is refused once the layout has changed or files have migrated,
    /// because it would miss files.
    fn refusal_of(&self, hello: &Hello) -> &'static str {
        let layout = self.layout();
        let has_grown = layout.is_some_and(|it| it.has_changed() || it.has_relocated());
        match hello.role() == HelloRole::Client && has_grown && hello.speaks().level < LEVEL_SETS {
            true => "this volume has been expanded with more replica sets, which this client does \
                 not support: upgrade Mortar on the client",
            false => "",
        }
    }

    fn reply_to(&self, request: &Request) -> Reply {
        let page_caches = match keep_alive_of(request) {
            Some(_) => self.page_caches(),
            None => Vec::new(),
        };
        let alone = self.lock_memory().has_one_session();
        let core = self.lock_core();
        Reply {
            slot: request.slot,
            seq: request.seq,
            epoch: Some(core.epoch_ref()),
            primary: core.primary().map_or(0, |primary| primary.0),
            alone,
            layout_version: self.layout_version(),
            page_caches,
            ..Default::default()
        }
    }

    /// Executes the heal and scrub queries of another replica, regardless of this replica's role.
    /// Read data is appended to `output`.
    fn answer_peer(&self, request: &Request, output: &mut Vec<u8>) -> Vec<data::Result> {
        let nobody = Asked {
            request,
            session: SessionId(0),
            caller: Caller::default(),
        };
        request
            .ops
            .iter()
            .map(|op| match crate::heal::answer(&*self.store, op) {
                Some(result) => result,
                None if let Some(OpKind::AloneMarks(ask)) = &op.op => self.tell_changed_alone(ask),
                None => plan::read(
                    op,
                    &self.context(&nobody, None, &Keys::none(), None),
                    output,
                )
                .unwrap_or_else(|error| plan::refused(error_of(&error))),
            })
            .collect()
    }

    fn answer_client(
        self: &Arc<Self>,
        request: &Request,
        input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, Unanswered> {
        if self.connections.are_shut() {
            let ends = Unanswered::new(ReplyStatus::ReplyNotReady, STOPS);
            return Err(ends.before_anything());
        }
        self.wait_for_layout(request.layout_version)
            .map_err(Unanswered::before_anything)?;
        let session = SessionId(request.session);
        if let Some(alive) = keep_alive_of(request) {
            // A keepalive uses no slot. It renews the session and reports when the client last
            // reached the primary.
            self.hear_of_primary(alive);
            self.check_standing(request, session)?;
            self.usage.tell(session, &alive.times);
            return Ok(vec![self.attend(session, alive)]);
        }
        if self.waits_for_merge(request) {
            let words = "a split-brain merge is in progress";
            return Err(Unanswered {
                done: DoneOfIt::MergesFirst,
                ..Unanswered::new(ReplyStatus::ReplyNotReady, words)
            });
        }
        self.check_standing(request, session)
            .map_err(Unanswered::before_anything)?;
        if let Some(result) = self
            .split_request(request)
            .map_err(|it| brick_failed(&it))?
        {
            return Ok(vec![result]);
        }
        if !request.for_set && self.layout().is_some() && request.ops.iter().any(plan::is_private) {
            return Ok(vec![plan::refused(FsError::NotPermitted)]);
        }
        let changes = !request.ops.iter().all(plan::is_read);
        if changes && request.slot >= SLOTS_PER_SESSION {
            let reason = "the request's session slot is out of range";
            return Err(Unanswered::new(ReplyStatus::ReplyMalformed, reason));
        }
        let _turn = changes.then(|| self.turns.take((request.session, request.slot)));
        let stops_at = if changes {
            self.begin_slot(request, session)?
        } else {
            None
        };
        let caller = request.caller.unwrap_or_default();
        let asked = Asked {
            request,
            session,
            caller,
        };
        let names_went = self.lock_memory().names_went();
        let (mut results, looked) = self.do_ops(&asked, stops_at, input, output)?;
        if let Some(layout) = self.layout() {
            self.count_links(&layout, &mut results, names_went);
            self.tell_begins(&layout, &request.ops, &mut results);
            if layout.has_relocated() {
                self.tell_homes(&layout, &request.ops, &mut results);
            }
        }
        if looked {
            // Check the lease just before replying, to ensure that the data read is not stale.
            self.lock_core().may_read(now_ms())?;
        }
        Ok(results)
    }

    /// Executes the operations of a request in order, stopping at the first failure. Returns their
    /// results, and whether any result reflects local state and so requires a valid lease.
    ///
    /// `stops_at` is the index and errno at which an earlier transmission of the request failed.
    fn do_ops(
        self: &Arc<Self>,
        asked: &Asked<'_>,
        stops_at: Option<(u32, i32)>,
        mut input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<(Vec<data::Result>, bool), Unanswered> {
        let (request, session) = (asked.request, asked.session);
        let changes = !request.ops.iter().all(plan::is_read);
        let mut results: Vec<data::Result> = Vec::with_capacity(request.ops.len());
        let mut previous: Option<Gfid> = None;
        let mut looked = false;
        for (index, op) in request.ops.iter().enumerate() {
            let result = if let Some(errno) = stops_at.filter(|stop| stop.0 == index as u32) {
                debug!(%session, slot = request.slot, seq = request.seq, "retransmitted request: replaying its recorded error");
                data::Result {
                    errno: errno.1,
                    ..Default::default()
                }
            } else if plan::is_read(op) {
                looked = true;
                if let Some(OpKind::LeaveAway(op)) = &op.op {
                    self.hear_who_leaves(op)?;
                }
                self.read(op, previous, asked, output)?
            } else {
                let payload = take_payload(op, &mut input)?;
                let changed = self.change(op, index as u32, previous, payload, asked);
                let (result, from_state) = changed.map_err(|it| match index {
                    0 => it,
                    _ => it.after_something(),
                })?;
                looked |= from_state;
                result
            };
            let failed = result.errno != 0;
            if failed && changes && stops_at.is_none() {
                self.settle(request, index as u32, result.errno, None)?;
            }
            previous = plan::returned(&result).or(previous);
            results.push(result);
            if failed {
                break;
            }
        }
        Ok((results, looked))
    }

    /// Tells the core of a backup when a client last reached the primary, as reported in its
    /// keepalive. A backup that cannot reach the primary then knows that its own link is at fault.
    fn hear_of_primary(&self, alive: &KeepAlive) {
        let mut core = self.lock_core();
        let primary = core.primary().map_or(0, |primary| primary.0);
        if primary != 0 && primary == alive.primary && primary != self.setting().me.0 {
            core.client_heard(now_ms().saturating_sub(u64::from(alive.heard_ms_ago)));
        }
    }

    fn check_standing(
        self: &Arc<Self>,
        request: &Request,
        session: SessionId,
    ) -> Result<(), Unanswered> {
        // Other replica sets send requests even when no client is left.
        if !self.lock_memory().is_of_a_set(session) {
            self.lock_core().client_here(now_ms());
        }
        self.wait_until_readable()?;
        let opens = matches!(
            request.ops.first().and_then(|op| op.op.as_ref()),
            Some(OpKind::SessionOpen(_))
        );
        let mut memory = self.lock_memory();
        match memory.standing(session) {
            Standing::Known => memory.heard(session, now_ms()),
            Standing::Unknown if opens => {}
            Standing::Unknown => {
                let status = ReplyStatus::ReplyUnknownSession;
                return Err(Unanswered::new(status, "no such session"));
            }
            Standing::Fenced => {
                let status = ReplyStatus::ReplyFenced;
                return Err(Unanswered::new(status, "the session has expired"));
            }
        }
        Ok(())
    }

    /// Waits briefly until this replica knows layout `version`, and fails with `ReplyNotReady`
    /// otherwise. A request based on a newer layout cannot be validated yet.
    fn wait_for_layout(&self, version: u64) -> Result<(), Unanswered> {
        let give_up_ms = now_ms() + PATIENCE.as_millis() as u64;
        while self.layout_version() < version {
            if now_ms() >= give_up_ms || self.is_stopped() {
                let words = "this host has not yet received the volume's latest layout";
                return Err(Unanswered::new(ReplyStatus::ReplyNotReady, words));
            }
            self.wait_for_move(Duration::from_millis(5));
        }
        Ok(())
    }

    fn wait_until_readable(&self) -> Result<(), Unanswered> {
        let give_up_ms = now_ms() + PATIENCE.as_millis() as u64;
        loop {
            let now = now_ms();
            let judged = self.lock_core().may_read(now);
            match judged {
                Ok(()) => return Ok(()),
                Err(NotNow::Wait) if now < give_up_ms && !self.is_stopped() => {
                    self.wait_for_move(Duration::from_millis(20));
                }
                Err(not_now) => return Err(not_now.into()),
            }
        }
    }

    fn context<'a>(
        &'a self,
        asked: &'a Asked<'_>,
        previous: Option<Gfid>,
        held: &'a Keys,
        others: Option<OtherSets<'a>>,
    ) -> Context<'a> {
        Context {
            previous,
            split: asked.request.split_work(),
            others,
            ..self.plain_context(&asked.caller, asked.session, held)
        }
    }

    /// Builds the basic context for planning an operation of `caller`, without information about
    /// other replica sets or split-brain merges. `held` is the set of conflict keys already
    /// acquired.
    pub(super) fn plain_context<'a>(
        &'a self,
        caller: &'a Caller,
        session: SessionId,
        held: &'a Keys,
    ) -> Context<'a> {
        Context {
            caller,
            session,
            previous: None,
            store: &*self.store,
            memory: &self.memory as &dyn Recall,
            limits: *crate::replica::lock(&self.limits),
            space: self.space_left(),
            held,
            split: SplitWork::SplitNone,
            others: None,
        }
    }

    fn tell(&self, planned: &Planned) -> Result<data::Result, Unanswered> {
        match plan::reply_of(planned, &*self.store) {
            Ok(result) => Ok(result),
            Err(error) => change::refusal(error),
        }
    }
}

fn take_payload(op: &Op, input: &mut Bytes) -> Result<Bytes, Unanswered> {
    let Some(OpKind::Write(write)) = &op.op else {
        return Ok(Bytes::new());
    };
    let len = write.len as usize;
    if len > input.len() {
        let reason = "the write's length exceeds the request's payload";
        return Err(Unanswered::new(ReplyStatus::ReplyMalformed, reason));
    }
    Ok(input.split_to(len))
}

fn lock_wait_ms(op: &Op) -> u64 {
    match &op.op {
        Some(OpKind::Setlock(op)) => u64::from(op.wait_ms),
        _ => 0,
    }
}

fn error_of(error: &PlanError) -> FsError {
    match error {
        PlanError::Refused(error) => *error,
        PlanError::Brick(failure) => failure.fs_error(),
        PlanError::First(_) => FsError::Io,
    }
}

fn brick_failed(failure: &crate::brick::BrickError) -> Unanswered {
    tracing::error!(%failure, "cannot read from the brick");
    Unanswered::new(ReplyStatus::ReplyNotReady, failure.to_string())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::super::scrub::rig::{Copy, ME};
    use super::*;
    use crate::brick::Reserve;

    /// Connects a client that sends a request before it reads the handshake. Returns the handshake
    /// and the reply, if any.
    fn ask(copy: &Copy) -> (Hello, Option<Reply>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (there, _) = listener.accept().unwrap();
        let request = Request::default();
        frame::send(&mut client, Kind::Request, &request, &[]).unwrap();
        let replica = Arc::clone(&copy.replica);
        let server =
            std::thread::spawn(move || replica.serve(there, &Hello::new(HelloRole::Client)));
        let greeting = frame::receive(&mut client).unwrap().decode().unwrap();
        let reply = frame::receive(&mut client).map(|frame| frame.decode().unwrap());
        drop(client);
        drop(server.join().unwrap());
        (greeting, reply.ok())
    }

    #[test]
    fn a_farewell_is_heard_by_who_asks_at_the_same_time() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for _ in 0..2000 {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (there, _) = listener.accept().unwrap();
            there.shutdown(Shutdown::Read).unwrap();
            let server = std::thread::spawn(move || say_farewell(&there).unwrap());
            // The send fails if the connection has already been reset.
            let _ = frame::send(
                &mut client,
                Kind::Request,
                &Request::default(),
                &[7; 100].map(|_| &[1u8; 1000][..]),
            );
            server.join().unwrap();
            let reply: Reply = frame::receive(&mut client).unwrap().decode().unwrap();
            assert!(reply.farewell && reply.untouched);
        }
    }

    #[test_macros::needs_root]
    #[test]
    fn who_is_greeted_is_answered_also_when_the_brick_stops() {
        let copy = Copy::new(ME, Reserve::default());
        let (greeting, reply) = ask(&copy);
        assert_eq!(greeting.refusal, "");
        assert!(reply.is_some());
        copy.replica.halt();
        let (greeting, reply) = ask(&copy);
        assert_eq!(greeting.refusal, STOPS);
        assert!(reply.is_none());
    }
}
