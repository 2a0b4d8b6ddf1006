//! Simulated clients. Each has one operation in flight, and retries it under the same sequence
//! number until it gets a reply.

use super::check::Operation;
use super::faults::CLIENT_RUNOUT_MS;
use super::message::{ClientNo, ClientOp, Event, HostNo, Key, Outcome, Reply, ReplyBody, Request};
use super::world::{KEYS, LOCKS, World};

/// Timeout after which a client retries a request, possibly on another host.
const RESEND_MS: u64 = 150;
/// Maximum time that a request can be delayed in flight.
const LATE_MAX_MS: u64 = 6_000;

/// The state of one simulated client.
#[derive(Debug, Default)]
pub struct Client {
    pub session: u64,
    /// Whether the session is open. Until it is, the client sends only open requests.
    pub opened: bool,
    /// Sequence number of the current request.
    pub seq: u64,
    /// How many times the current request has been sent.
    sent: u32,
    /// The operation in flight, and its index in the list of operations.
    pub pending: Option<(ClientOp, usize)>,
    /// Sequence number of the latest modifying request that was retried and has completed.
    pub last_retried: Option<u64>,
    /// A logical timestamp after which the session is known to have been alive.
    alive_after: u64,
    host: HostNo,
    turn: u64,
}

impl World {
    pub fn add_clients(&mut self) {
        for client in 0..self.random.between(2, 4) as usize {
            self.clients.push(Client::default());
            self.begin_session(client);
            let at = self.random.between(300, 900);
            self.schedule(at, Event::Client { client, turn: 0 });
        }
    }

    /// Handles a client's timer: starts its next operation, or retries the pending one. Ignores the
    /// timer if `turn` is outdated.
    pub fn on_client(&mut self, client: ClientNo, turn: u64) {
        if self.clients[client].turn != turn {
            return;
        }
        if self.clients[client].pending.is_none() {
            if self.now > self.faults_end_at + CLIENT_RUNOUT_MS {
                return;
            }
            let op = self.pick_op(client);
            self.stamp += 1;
            let operation = Operation {
                op,
                start: self.stamp,
                end: None,
            };
            self.operations.push(operation);
            let state = &mut self.clients[client];
            if state.opened {
                state.seq += 1;
                state.sent = 0;
            }
            state.pending = Some((op, self.operations.len() - 1));
        } else {
            // No reply: possibly try another host.
            if self.random.chance(40) {
                self.clients[client].host = self.random.below(self.replicas.len());
            }
        }
        self.send_request(client);
    }

    fn pick_op(&mut self, client: ClientNo) -> ClientOp {
        let key = self.pick_key(client);
        let session = self.clients[client].session;
        let lock = KEYS + self.random.below(LOCKS as usize) as u8;
        match self.random.below(25) {
            0..6 => ClientOp::Read(key),
            6..12 => ClientOp::Write(key, self.random.id()),
            12..15 => ClientOp::Create(key, self.random.id()),
            15..18 => ClientOp::Unlink(key),
            18..21 => ClientOp::Fsync(key),
            21 | 22 => ClientOp::Lock(lock, session),
            _ => ClientOp::Unlock(lock, session),
        }
    }

    /// Picks a register for the next operation of `client`. Clients colocated with replicas mostly
    /// use their own registers, so that a split-brain does not make every register conflict.
    fn pick_key(&mut self, client: ClientNo) -> Key {
        const OWN: [[Key; 3]; 2] = [[0, 1, 4], [2, 3, 5]];
        if self.clients_colocated && self.random.chance(80) {
            let own = OWN[client % OWN.len()];
            own[self.random.below(own.len())]
        } else {
            self.random.below(KEYS as usize) as Key
        }
    }

    fn begin_session(&mut self, client: ClientNo) {
        let session = self.random.id();
        let alive_after = self.stamp;
        let state = &mut self.clients[client];
        (state.session, state.opened, state.alive_after) = (session, false, alive_after);
        (state.seq, state.sent, state.last_retried) = (1, 0, None);
    }

    fn send_request(&mut self, client: ClientNo) {
        let state = &self.clients[client];
        if !state.opened && state.sent > 0 {
            // An open is sent only once per session id, so a late duplicate cannot reopen a session
            // in use.
            self.begin_session(client);
            self.rebind_pending_op(client);
        }
        let state = &mut self.clients[client];
        let Some((op, _)) = state.pending else { return };
        state.turn += 1;
        let (host, turn) = (state.host, state.turn);
        let request = Request {
            client,
            session: state.session,
            seq: state.seq,
            op: if state.opened { op } else { ClientOp::Open },
            attempt: state.sent,
        };
        state.sent += 1;
        let again = self.now + RESEND_MS + self.random.between(0, 100);
        self.schedule(again, Event::Client { client, turn });
        if !self.client_is_cut(client, host) {
            // Occasionally the network or a relaying host delays a request for a long time.
            let late = if self.random.chance(3) {
                self.random.between(100, LATE_MAX_MS)
            } else {
                0
            };
            let at = self.now + self.delay() + late;
            self.schedule(at, Event::ClientRequest(host, request));
        }
    }

    /// Sends the reply to `request` from `host` to its client. The reply is lost in a partition,
    /// and occasionally at random. `by_primary` says whether `host` replies as the primary.
    pub fn send_reply(
        &mut self,
        host: HostNo,
        request: &Request,
        body: ReplyBody,
        by_primary: bool,
    ) {
        let Request {
            client,
            session,
            seq,
            attempt,
            ..
        } = *request;
        if self.client_is_cut(client, host) || self.random.chance(1) {
            return;
        }
        let at = self.now + self.delay();
        let reply = Reply {
            client,
            host,
            session,
            seq,
            attempt,
            body,
            by_primary,
        };
        self.schedule(at, Event::ClientReply(reply));
    }

    pub fn on_reply(&mut self, reply: Reply) {
        let Reply {
            client,
            host,
            session,
            seq,
            attempt,
            body,
            by_primary,
        } = reply;
        if by_primary {
            // The client acts as a witness: it reports to the other replicas that it reaches the
            // primary.
            for other in (0..self.replicas.len()).filter(|other| *other != host) {
                if !self.client_is_cut(client, other) {
                    let at = self.now + self.random.between(1, 4);
                    self.schedule(at, Event::PrimaryReachable { host: other });
                }
            }
        }
        let state = &mut self.clients[client];
        // The connection of an earlier attempt is closed, so a reply on it is never read.
        let is_current = (state.session, state.seq, state.sent) == (session, seq, attempt + 1);
        let Some((op, number)) = state.pending.filter(|_| is_current) else {
            return;
        };
        state.turn += 1;
        let turn = state.turn;
        let wait = match body {
            ReplyBody::Outcome(_) if !state.opened => {
                state.opened = true;
                (state.seq, state.sent) = (seq + 1, 0);
                self.random.between(1, 3)
            }
            ReplyBody::Outcome(outcome) => {
                if attempt > 0 && !matches!(op, ClientOp::Read(_)) {
                    state.last_retried = Some(seq);
                }
                state.pending = None;
                state.alive_after = self.operations[number].start;
                self.stamp += 1;
                self.operations[number].end = Some((self.stamp, outcome));
                self.trace(|| format!("client {client} #{seq} {op:?} -> {outcome:?}"));
                self.random.between(1, 160)
            }
            ReplyBody::Redirect(other) => {
                state.host = match other {
                    Some(other) => other,
                    None => (host + 1) % self.replicas.len(),
                };
                self.random.between(5, 60)
            }
            ReplyBody::RetryLater => self.random.between(10, 80),
            ReplyBody::SessionEnded => {
                self.end_session(client, op);
                self.random.between(5, 60)
            }
        };
        self.schedule(self.now + wait, Event::Client { client, turn });
    }

    /// Handles a fenced session: records the loss of its locks and starts a new session. A
    /// modifying request that was retried without a reply may have been applied, so it is not sent
    /// again.
    fn end_session(&mut self, client: ClientNo, op: ClientOp) {
        self.summary.fenced += 1;
        let state = &self.clients[client];
        let (old, start) = (state.session, state.alive_after);
        let unknown = state.opened && state.sent > 1 && !matches!(op, ClientOp::Read(_));
        self.trace(|| {
            format!(
                "client {client} learns that session {:04x} ended",
                old & 0xffff
            )
        });
        self.stamp += 1;
        for lock in KEYS..KEYS + LOCKS {
            self.operations.push(Operation {
                op: ClientOp::Expire(lock, old),
                start,
                end: Some((self.stamp, Outcome::Done)),
            });
        }
        self.begin_session(client);
        if unknown {
            self.clients[client].pending = None;
        } else {
            self.rebind_pending_op(client);
        }
    }

    fn rebind_pending_op(&mut self, client: ClientNo) {
        let state = &mut self.clients[client];
        if let Some((op, number)) = &mut state.pending {
            *op = op.in_session(state.session);
            self.operations[*number].op = *op;
        }
    }
}

impl Outcome {
    /// Returns the outcome of an operation on a register whose value is `held`, and the register's
    /// new value.
    pub fn of(op: ClientOp, held: Option<u64>) -> (Outcome, Option<u64>) {
        match op {
            ClientOp::Read(_) => (Outcome::Value(held), held),
            ClientOp::Write(_, value) => (Outcome::Done, Some(value)),
            ClientOp::Create(_, value) if held.is_none() => (Outcome::Done, Some(value)),
            ClientOp::Create(..) => (Outcome::Exists, held),
            ClientOp::Unlink(_) if held.is_some() => (Outcome::Done, None),
            ClientOp::Unlink(_) => (Outcome::NotFound, None),
            ClientOp::Fsync(_) | ClientOp::Open => (Outcome::Done, held),
            ClientOp::Lock(_, owner) if held.is_none_or(|held| held == owner) => {
                (Outcome::Done, Some(owner))
            }
            ClientOp::Lock(..) => (Outcome::WouldBlock, held),
            ClientOp::Unlock(_, owner) | ClientOp::Expire(_, owner) => {
                (Outcome::Done, held.filter(|held| *held != owner))
            }
        }
    }
}
