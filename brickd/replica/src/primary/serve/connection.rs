//! Serves the connection of a client, or of another replica that sends heal and scrub queries.
//!
//! Its requests run sequentially, on the thread that reads them. When it has been quiet for a while,
//! that thread returns, and the caller *parks* the connection until it has work again. A long poll
//! for callbacks counts as quiet.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::net::Shutdown;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use brickd_namespace::lease_table::Stamp;
use brickd_namespace::plan;
use mortar_common::{ProjectId, SessionId, cpu_latency};
use mortar_net::Socket;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Hello, Op, Reply, ReplyStatus, Request, Role};
use mortar_proto::frame::{self, Frame, FrameError, Kind};
use mortar_sys::now_ms;

use super::callbacks::LONG_POLL_MAX;
use super::late_requests::LatePayload;
use super::not_served::RequestEffect;
use super::{RequestHandler, SHUTTING_DOWN, keep_alive_of, opens_session};
use crate::Replica;
use crate::clients::connections::ConnectionGuard;
use crate::clients::privilege::Privilege;
use crate::clients::usage::ClientStats;
use crate::core::NotServing;

/// Size of the read buffer, so that one syscall reads a small request.
const READ_BUFFER_BYTES: usize = 8 << 10;

/// A connection that has completed its handshake. Dropping it closes the connection.
pub struct ServedConnection {
    registered: ConnectionGuard,
    hello: Hello,
    privilege: Privilege,
    confined_to: ProjectId,
    /// `None` for another replica.
    client: Option<Arc<ClientStats>>,
    late_payload: LatePayload,
    poll: Option<ParkedPoll>,
}

/// A long poll that has no reply yet.
struct ParkedPoll {
    request: Box<Request>,
    /// The last callback that the client has handled.
    acked: u64,
    stamp: Stamp,
    due: Instant,
}

/// Why a thread has stopped serving a connection.
#[derive(Debug)]
pub enum Pause {
    /// The connection must be dropped.
    Ended,
    /// It must be served again when its socket is readable, when [`Replica::poll_callbacks`] is
    /// ready, or at [`ServedConnection::due`].
    Quiet,
    /// Its client has sent another handshake, to use it for any brick of the same volume.
    Rebind(Box<Hello>),
}

impl ServedConnection {
    /// Returns the connection's socket.
    pub fn socket(&self) -> &Socket {
        self.registered.socket()
    }

    /// Returns when its long poll times out, if it has one.
    pub fn due(&self) -> Option<Instant> {
        self.poll.as_ref().map(|it| it.due)
    }

    fn is_from_peer(&self) -> bool {
        self.hello.role() == Role::Peer
    }
}

/// Notifies a client that the brick is shutting down and will execute no further requests, then
/// closes the write side of the connection.
///
/// Input already received is discarded, and the kernel resets the connection if more arrives. The
/// notice is sent first, so the client can read it even if its own sends fail.
pub(super) fn send_shutdown_notice(mut connection: &Socket) -> Result<(), FrameError> {
    let mut notice = Reply {
        reason: SHUTTING_DOWN.to_owned(),
        untouched: true,
        farewell: true,
        ..Default::default()
    };
    notice.set_status(ReplyStatus::ReplyNotReady);
    frame::send(&mut connection, Kind::Reply, &notice, &[])?;
    // Errors are harmless here: the connection may have been reset.
    let _ = connection.shutdown(Shutdown::Write);
    let _ = io::copy(&mut connection, &mut io::sink());
    Ok(())
}

/// Limits the wait of `request` to `limit` if it is a longer poll. Returns how long it was, and
/// the last callback that it acknowledges.
fn shorten_poll(request: &mut Request, limit: Duration) -> Option<(Duration, u64)> {
    let [
        Op {
            op: Some(OpKind::Keepalive(alive)),
        },
    ] = &mut request.ops[..]
    else {
        return None;
    };
    let asked = Duration::from_millis(alive.attend_ms.into()).min(LONG_POLL_MAX);
    (asked > limit && !alive.resume).then(|| {
        alive.attend_ms = (limit.as_millis() as u32).max(1);
        (asked, alive.answered)
    })
}

/// Returns the next frame, or `None` if none begins within the socket's read timeout. Neither `input`
/// nor TLS then holds a byte that a poll of the socket would miss.
fn next_frame(input: &mut BufReader<&Socket>) -> Result<Option<Frame>, FrameError> {
    match input.fill_buf().map(|it| it.is_empty()) {
        Ok(true) => Err(FrameError::Closed),
        Ok(false) => frame::receive(&mut WithoutTimeout(input)).map(Some),
        Err(error) if is_timeout(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A read with a timeout also ends when a stopped process continues.
fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// Repeats the reads that time out.
struct WithoutTimeout<R>(R);

impl<R: Read> Read for WithoutTimeout<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(into) {
                Err(error) if is_timeout(&error) => {}
                outcome => return outcome,
            }
        }
    }
}

impl Replica {
    /// Completes the handshake of `connection`. Refuses it during shutdown, or if `handler` does, and
    /// then returns `None`.
    ///
    /// The connection is registered before the handshake, so a clean shutdown either waits for it
    /// or refuses it. Otherwise a client could get no reply and not know whether its request ran.
    pub fn accept(
        &self,
        connection: Socket,
        hello: Hello,
        (privilege, confined_to): (Privilege, ProjectId),
    ) -> Result<Option<ServedConnection>, FrameError> {
        let registered = self.connections.register(connection);
        let refusal = match self.connections.is_shutting_down() {
            true => SHUTTING_DOWN,
            false => "",
        };
        let greeting = Hello {
            from_brick: self.setting().me.0,
            from_incarnation: self.setting().incarnation.0,
            page_caches: self.page_caches(),
            refusal: refusal.to_owned(),
            clock_ms: now_ms(),
            ..Hello::new(hello.role())
        };
        frame::send(&mut registered.socket(), Kind::Hello, &greeting, &[])?;
        let connect = || {
            self.usage
                .connect(SessionId(hello.session), hello.version_support())
        };
        if !refusal.is_empty() {
            return Ok(None);
        }
        Ok(Some(ServedConnection {
            client: (hello.role() != Role::Peer).then(connect),
            registered,
            hello,
            privilege,
            confined_to,
            late_payload: LatePayload::default(),
            poll: None,
        }))
    }

    /// Serves the requests of `connection` until it ends, this replica stops, or it has been quiet for
    /// the time `quiet`.
    pub fn serve(
        &self,
        connection: &mut ServedConnection,
        handler: &dyn RequestHandler,
        quiet: Duration,
    ) -> Result<Pause, FrameError> {
        let (socket, from_peer) = (connection.socket().clone(), connection.is_from_peer());
        socket.set_read_timeout(Some(quiet))?;
        self.answer_parked_poll(connection, handler)?;
        let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, &socket);
        let mut output = Vec::new();
        let shut_down = || send_shutdown_notice(&socket).map(|()| Pause::Ended);
        loop {
            // Every request read so far has been replied to.
            match (self.is_stopped(), from_peer) {
                (true, true) => return Ok(Pause::Ended),
                (true, false) => return shut_down(),
                (false, _) => {}
            }
            let frame = match next_frame(&mut input) {
                Err(FrameError::Closed) if self.connections.is_shutting_down() && !from_peer => {
                    return shut_down();
                }
                other => other?,
            };
            let Some(frame) = frame else {
                return Ok(Pause::Quiet);
            };
            if frame.kind == Kind::Hello && !from_peer && input.buffer().is_empty() {
                let (next, first) = (frame.decode_boxed::<Hello>()?, &connection.hello);
                let sender_of = |it: &Hello| (it.role, it.from_incarnation, it.version_support());
                if sender_of(&next) == sender_of(first)
                    && next.volume == first.volume
                    && !first.relayed
                {
                    return Ok(Pause::Rebind(next));
                }
            }
            if frame.kind != Kind::Request {
                return Err(FrameError::Kind(frame.kind as u8));
            }
            // A poll is not parked while another request waits in the buffer.
            let poll_limit = match input.buffer().is_empty() {
                true => quiet,
                false => LONG_POLL_MAX,
            };
            self.answer(connection, frame, handler, (poll_limit, &mut output))?;
            if connection.poll.is_some() {
                return Ok(Pause::Quiet);
            }
        }
    }

    /// Returns whether the parked `connection` has a long poll that must be answered before it is due.
    pub fn poll_callbacks(&self, connection: &ServedConnection, task: &Context<'_>) -> Poll<()> {
        connection.poll.as_ref().map_or(Poll::Pending, |poll| {
            self.check_parked_poll(SessionId(poll.request.session), poll.acked, task.waker())
        })
    }

    /// Runs the request in `frame`, and sends its reply. A long poll that has waited in vain for
    /// `poll_limit` is stored in `connection` instead.
    #[inline]
    fn answer(
        &self,
        connection: &mut ServedConnection,
        frame: Frame,
        handler: &dyn RequestHandler,
        (poll_limit, output): (Duration, &mut Vec<u8>),
    ) -> Result<(), FrameError> {
        let (began, mut socket) = (mortar_sys::now(), connection.registered.socket());
        let mut request: Box<Request> = frame.decode_boxed()?;
        request.confined_to = connection.confined_to.0;
        let session = SessionId(request.session);
        let longer_poll = shorten_poll(&mut request, poll_limit);
        let sent_bytes = frame.payload.len() as u64;
        let payload = connection.late_payload.exchange(&request, frame.payload);
        cpu_latency::count_request();
        output.clear();
        let key = socket.remote_key();
        let owns_session =
            || key.is_none_or(|it| self.lock_session_state().bind_owner(session, it));
        if !owns_session() {
            let (mut reply, _) = self.reply_header(&request, handler.layout_version());
            reply.set_status(ReplyStatus::ReplySessionEnded);
            reply.untouched = true;
            return frame::send(&mut socket, Kind::Reply, &reply, &[]);
        }
        let is_for_primary = request.backup_counter.is_none();
        let mut arrival = is_for_primary.then(|| self.leases().receive(&request));
        let results = if let Err(denied) = connection.privilege.check(&request) {
            Ok(vec![plan::error_reply(denied)])
        } else if connection.is_from_peer() {
            self.handle_peer_request(&request, output)
        } else {
            handler.handle(&request, payload.clone(), output)
        };
        self.streams.flush();
        if opens_session(&request) {
            owns_session();
        }
        if let Some((duration, acked)) = longer_poll
            && let Ok([result]) = results.as_deref()
            && result.ok == Some(data::result::Ok::Count(acked))
            && self.may_hold_poll(session)
            && let Some(arrival) = arrival.take()
        {
            connection.poll = Some(ParkedPoll {
                request,
                acked,
                stamp: arrival.suspend(),
                due: began + duration,
            });
            return Ok(());
        }
        let (mut reply, readable) = self.reply_header(&request, handler.layout_version());
        match results {
            Ok(results) => {
                reply.results = results;
                if let Some(arrival) = arrival {
                    self.leases().complete_reply(
                        &request,
                        (arrival, readable),
                        handler,
                        &mut reply,
                    );
                }
            }
            Err(not_served) => {
                output.clear();
                reply.set_status(not_served.status);
                self.describe_silence(&request, &mut reply);
                connection
                    .late_payload
                    .keep_if_late(&request, payload, &mut reply);
                reply.reason = not_served.reason;
                reply.untouched = not_served.effect != RequestEffect::MaybePartial;
                reply.merging = not_served.effect == RequestEffect::AwaitingMerge;
            }
        }
        frame::send(&mut socket, Kind::Reply, &reply, &[output])?;
        if let Some(client) = &connection.client
            && reply.status() == ReplyStatus::ReplyOk
        {
            let bytes = (output.len() as u64, sent_bytes);
            self.usage
                .record_request(client, &request.ops, began.elapsed(), bytes);
        }
        Ok(())
    }

    fn answer_parked_poll(
        &self,
        connection: &mut ServedConnection,
        handler: &dyn RequestHandler,
    ) -> Result<(), FrameError> {
        let Some(poll) = connection.poll.take() else {
            return Ok(());
        };
        let request = &*poll.request;
        let result = self.end_parked_poll(SessionId(request.session), poll.acked);
        let (mut reply, readable) = self.reply_header(request, handler.layout_version());
        reply.results = vec![result];
        let arrival = self.leases().resume(request, poll.stamp);
        self.leases()
            .complete_reply(request, (arrival, readable), handler, &mut reply);
        frame::send(&mut connection.socket(), Kind::Reply, &reply, &[])
    }

    /// Adds to `reply`, which refuses `request` because its session has timed out, the data needed
    /// to resume that session: its count of timeouts and, if `request` asks to resume, the locks
    /// that it has lost.
    fn describe_silence(&self, request: &Request, reply: &mut Reply) {
        let session = SessionId(request.session);
        let state = self.lock_session_state();
        reply.silences = state.silences(session);
        if keep_alive_of(request).is_some_and(|it| it.resume) {
            reply.broken_locks = state.broken_locks(session).to_vec();
        }
    }

    /// Returns a reply without results, and whether this replica may serve reads at that moment.
    fn reply_header(
        &self,
        request: &Request,
        layout_version: u64,
    ) -> (Reply, Result<(), NotServing>) {
        let page_caches = match keep_alive_of(request) {
            Some(_) => self.page_caches(),
            None => Vec::new(),
        };
        let core = self.lock_core();
        let clock_ms = now_ms();
        let reply = Reply {
            slot: request.slot,
            seq: request.seq,
            epoch: Some(core.epoch_ref()),
            primary: core.primary().map_or(0, |primary| primary.0),
            lost_changes: request
                .changed_in
                .is_some_and(|it| core.lacks_changes_of(it)),
            layout_version,
            page_caches,
            clock_ms,
            ..Default::default()
        };
        (reply, core.may_read(clock_ms))
    }
}
