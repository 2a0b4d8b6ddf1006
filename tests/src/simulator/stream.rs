//! Handles the messages between replicas, and opens and closes replication streams.

use brickd_replica::core::{Core, DeathCause, Role};
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopyState, EpochRef};

use super::Bug;
use super::message::{Change, HostNo, PeerMessage, StreamMessage};
use super::network::Conn;
use super::world::World;

impl World {
    pub fn on_peer_message(&mut self, from: HostNo, host: HostNo, note: PeerMessage) {
        let brick = World::brick(from);
        if self.replicas[host].incarnation == 0 {
            return;
        }
        match note {
            PeerMessage::Heartbeat { epoch, sent } => {
                self.with_core(host, |core, now| core.on_heartbeat(brick, epoch, sent, now));
            }
            PeerMessage::HeartbeatReply { epoch, sent, full } => {
                let memory = &mut self.replicas[host].memory;
                if full {
                    memory.full.insert(from);
                } else {
                    memory.full.remove(&from);
                }
                self.with_core(host, |core, now| {
                    core.on_heartbeat_reply(brick, epoch, sent, now)
                });
            }
            PeerMessage::Goodbye {
                incarnation,
                process,
            } => {
                let how = DeathCause::Goodbye { process };
                let replica_incarnation = Incarnation(incarnation);
                self.with_core(host, |core, now| {
                    core.on_replica_gone(brick, replica_incarnation, how, now)
                });
            }
            PeerMessage::Query(id) => {
                let state = Box::new(self.state_of(host));
                self.send_to_peer(host, from, PeerMessage::State(id, state));
                self.with_core(host, |core, now| core.on_query(World::brick(from), now));
            }
            PeerMessage::State(id, state) => {
                if self.replicas[host].memory.queries.get(&from) == Some(&id) {
                    self.with_core(host, |core, now| core.on_partner_state(*state, now));
                }
            }
            PeerMessage::Open {
                conn,
                incarnation,
                from_incarnation,
                epoch,
                joined,
            } => {
                if self.replicas[host].incarnation != incarnation {
                    return;
                }
                let epoch = self.interpret_epoch(host, epoch);
                self.on_open(host, from, from_incarnation, conn, epoch, joined);
            }
            PeerMessage::Opened {
                conn,
                last_number,
                synced,
            } => {
                self.on_opened(host, from, conn, last_number, synced);
            }
            PeerMessage::OpenRejected { conn } => {
                self.replicas[host]
                    .memory
                    .opening
                    .retain(|_, opening| *opening != conn);
            }
            PeerMessage::TailRequest { epoch } => self.on_tail_request(host, from, epoch),
            PeerMessage::Tail { epoch, changes } => {
                let core = self.replicas[host].core.as_ref();
                if core.is_some_and(|core| core.epoch_ref() == epoch) {
                    self.on_tail(host, from, changes);
                }
            }
        }
    }

    /// Returns `epoch` unchanged, unless [`Bug::SameNumber`] makes `host` mistake it for its own
    /// epoch of the same number.
    pub fn interpret_epoch(&self, host: HostNo, epoch: EpochRef) -> EpochRef {
        let core = self.replicas[host].core.as_ref();
        let mine = core.map_or(epoch, Core::epoch_ref);
        if self.bug == Bug::SameNumber && mine.number == epoch.number {
            mine
        } else {
            epoch
        }
    }

    /// Sends the changes that the backup `host` retains to the new primary `from`. Replies only
    /// once `host` is in `epoch`, since only then is the old primary's stream closed for good.
    fn on_tail_request(&mut self, host: HostNo, from: HostNo, epoch: EpochRef) {
        let core = self.replicas[host].core.as_ref();
        if core.is_some_and(|core| core.epoch_ref() == epoch && *core.role() == Role::Backup) {
            let changes = self.replicas[host].memory.tail.values().copied().collect();
            self.send_to_peer(host, from, PeerMessage::Tail { epoch, changes });
        }
    }

    fn state_of(&self, host: HostNo) -> CopyState {
        let Some(core) = &self.replicas[host].core else {
            return CopyState::default();
        };
        CopyState {
            brick: World::brick(host).0,
            incarnation: self.replicas[host].incarnation,
            epoch: Some(core.epoch_ref()),
            ancestry: core.ancestry().to_vec(),
            alone: core.standalone(),
            serving: matches!(core.role(), Role::Primary | Role::Backup | Role::Recovering),
            last_number: core.last_number(),
            healed_in: core.healed_in(),
            takeover_rank: core.takeover_rank(self.replicas[host].stored.applied),
            ..CopyState::default()
        }
    }

    pub fn on_stream(&mut self, conn: usize, host: HostNo, message: StreamMessage) {
        let ends = self.network.conns[conn].clone();
        let (side, other) = if ends.from.0 == host {
            (ends.from, ends.to)
        } else {
            (ends.to, ends.from)
        };
        if !ends.alive || self.replicas[host].incarnation != side.1 || side.1 == 0 {
            return;
        }
        match message {
            StreamMessage::Change {
                change,
                complete,
                synced,
            } => {
                self.on_change(host, conn, other.0, change, complete, &synced);
            }
            StreamMessage::Ack {
                number,
                answer,
                synced,
            } => {
                if self.replicas[host].memory.streams.get(&other.0) == Some(&conn) {
                    self.on_ack(host, other.0, number, answer, synced);
                }
            }
            StreamMessage::SessionSnapshot(table, states) => {
                let forgets = self.bug == Bug::ForgetReplyCache;
                let sessions = &mut self.replicas[host].memory.sessions;
                sessions.clear();
                sessions.import(if forgets { &[] } else { &table }, &states);
                self.send(conn, host, StreamMessage::SessionSnapshotAck);
            }
            StreamMessage::SessionSnapshotAck => {
                let brick = World::brick(other.0);
                if self.replicas[host].memory.streams.get(&other.0) == Some(&conn) {
                    self.with_core(host, |core, now| core.on_session_state_acked(brick, now));
                }
            }
            StreamMessage::Confirm(number) => {
                if self.replicas[host].memory.streams.get(&other.0) == Some(&conn) {
                    self.on_confirm(host, other.0, number);
                }
            }
        }
    }

    pub fn on_stream_down(&mut self, conn: usize, host: HostNo) {
        let ends = self.network.conns[conn].clone();
        let memory = &mut self.replicas[host].memory;
        if memory.incoming == Some(conn) {
            memory.incoming = None;
        }
        let side = if ends.from.0 == host {
            ends.from
        } else {
            ends.to
        };
        if self.replicas[host].incarnation != side.1 {
            return;
        }
        let other = ends.to.0;
        let memory = &mut self.replicas[host].memory;
        memory.opening.retain(|_, opening| *opening != conn);
        if ends.from.0 == host && memory.streams.get(&other) == Some(&conn) {
            memory.streams.remove(&other);
            self.mark_unacked_dirty(host, other);
            let brick: BrickId = World::brick(other);
            self.with_core(host, |core, now| core.stream_down(brick, now));
        }
    }

    pub fn open_stream(
        &mut self,
        host: HostNo,
        to: BrickId,
        incarnation: Incarnation,
        joined: bool,
        epoch: EpochRef,
    ) {
        let to = World::host_of(to);
        let replica_incarnation = self.replicas[host].incarnation;
        if self.replicas[host].memory.streams.contains_key(&to) {
            return;
        }
        if let Some(conn) = self.replicas[host].memory.opening.get(&to) {
            // Usually let a pending attempt continue, but abandon some in case they were lost.
            if self.random.chance(70) {
                return;
            }
            let conn = *conn;
            self.break_conn(conn, 1, 5);
        }
        let conn = self.network.conns.len();
        self.network.conns.push(Conn {
            from: (host, replica_incarnation),
            to: (to, incarnation.0),
            alive: true,
            open: false,
        });
        self.replicas[host].memory.opening.insert(to, conn);
        let note = PeerMessage::Open {
            conn,
            incarnation: incarnation.0,
            from_incarnation: replica_incarnation,
            epoch,
            joined,
        };
        self.send_to_peer(host, to, note);
    }

    pub fn on_open(
        &mut self,
        host: HostNo,
        from: HostNo,
        from_incarnation: u64,
        conn: usize,
        epoch: EpochRef,
        joined: bool,
    ) {
        if !self.network.conns[conn].alive {
            return;
        }
        let now = self.clock(host);
        let Some(core) = self.replicas[host].core.as_mut() else {
            return;
        };
        let brick = World::brick(from);
        match core.accept_stream(brick, Incarnation(from_incarnation), epoch, joined, now) {
            Err(why) => {
                self.trace(|| format!("host {host} rejects the stream from host {from}: {why}"));
                self.send_to_peer(host, from, PeerMessage::OpenRejected { conn });
            }
            Ok(commands) => {
                if let Some(old) = self.replicas[host].memory.incoming.replace(conn) {
                    self.break_conn(old, 1, 20);
                }
                self.network.conns[conn].open = true;
                let opened = PeerMessage::Opened {
                    conn,
                    last_number: self.replicas[host].memory.received_to,
                    synced: self.replicas[host].stored.synced,
                };
                self.send_to_peer(host, from, opened);
                self.execute_commands(host, commands);
            }
        }
    }

    pub fn on_opened(
        &mut self,
        host: HostNo,
        from: HostNo,
        conn: usize,
        last_number: u64,
        synced: u64,
    ) {
        let ends = self.network.conns[conn].clone();
        if !ends.alive
            || ends.from != (host, self.replicas[host].incarnation)
            || self.replicas[host].memory.opening.get(&from) != Some(&conn)
        {
            return;
        }
        let memory = &mut self.replicas[host].memory;
        memory.opening.remove(&from);
        memory.streams.insert(from, conn);
        let brick = World::brick(from);
        let replica_incarnation = Incarnation(ends.to.1);
        let required = self.replicas[host]
            .core
            .as_ref()
            .is_some_and(|core| core.required_replicas().contains(&brick));
        // Resend unacknowledged and unsent changes before any new one.
        if required {
            let complete = self.replicas[host].core.as_ref().map_or(0, Core::complete);
            let memory = &self.replicas[host].memory;
            let resend: Vec<Change> = memory.tail.values().copied().collect();
            for change in resend {
                self.send_change(host, from, change, complete);
            }
        } else {
            self.on_replica_returned(host, from, synced);
        }
        self.trace(|| {
            format!(
                "host {host} opened a stream to host {from}, whose last change is {last_number}"
            )
        });
        self.with_core(host, |core, now| {
            core.stream_up(brick, replica_incarnation, last_number, now)
        });
    }

    pub fn close_stream(&mut self, host: HostNo, to: HostNo) {
        let memory = &mut self.replicas[host].memory;
        let opening = memory.opening.remove(&to);
        let stream = memory.streams.remove(&to);
        memory.unacked.remove(&to);
        for conn in opening.into_iter().chain(stream) {
            self.break_conn(conn, 1, 20);
        }
    }
}
