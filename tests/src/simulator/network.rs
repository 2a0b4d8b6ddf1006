//! The simulated network: partitions, replication streams and failure detection.

use std::collections::BTreeMap;

use super::message::{ClientNo, Event, HostNo, PeerMessage, StreamMessage};
use super::world::World;

/// A replication stream between two replica incarnations.
#[derive(Clone, Debug)]
pub struct Conn {
    pub from: (HostNo, u64),
    pub to: (HostNo, u64),
    pub alive: bool,
    /// Whether the other end has accepted the stream.
    pub open: bool,
}

/// The active partitions and the connections.
#[derive(Debug, Default)]
pub struct Network {
    /// Number of active faults that cut each direction.
    cuts: BTreeMap<(HostNo, HostNo), u32>,
    client_cuts: BTreeMap<(ClientNo, HostNo), u32>,
    pub conns: Vec<Conn>,
    /// Time of the last delivery in each direction, which keeps messages in order.
    last: BTreeMap<(usize, HostNo), u64>,
    last_peer_message: BTreeMap<(HostNo, HostNo), u64>,
}

impl Network {
    pub fn is_cut(&self, from: HostNo, to: HostNo) -> bool {
        from != to && self.cuts.get(&(from, to)).is_some_and(|cuts| *cuts > 0)
    }

    pub fn connected(&self, a: HostNo, b: HostNo) -> bool {
        !self.is_cut(a, b) && !self.is_cut(b, a)
    }

    pub fn client_is_cut(&self, client: ClientNo, host: HostNo) -> bool {
        self.client_cuts
            .get(&(client, host))
            .is_some_and(|cuts| *cuts > 0)
    }

    pub fn cut(&mut self, from: HostNo, to: HostNo) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub fn restore(&mut self, from: HostNo, to: HostNo) {
        if let Some(cuts) = self.cuts.get_mut(&(from, to)) {
            *cuts -= 1;
        }
    }

    pub fn cut_client(&mut self, client: ClientNo, host: HostNo) {
        *self.client_cuts.entry((client, host)).or_default() += 1;
    }

    pub fn restore_client(&mut self, client: ClientNo, host: HostNo) {
        if let Some(cuts) = self.client_cuts.get_mut(&(client, host)) {
            *cuts -= 1;
        }
    }
}

impl World {
    /// Returns a random network delay in ms: usually short, occasionally long.
    pub fn delay(&mut self) -> u64 {
        if self.random.chance(2) {
            self.random.between(5, 120)
        } else {
            self.random.between(1, 4)
        }
    }

    /// Sends `message` from host `from` to the other end of stream `conn`. A partition loses the
    /// message and breaks the stream.
    pub fn send(&mut self, conn: usize, from: HostNo, message: StreamMessage) {
        let ends = &self.network.conns[conn];
        let to = if ends.from.0 == from {
            ends.to.0
        } else {
            ends.from.0
        };
        if !ends.alive {
            return;
        }
        if self.network.is_cut(from, to) {
            self.break_conn(conn, 200, 3_000);
            return;
        }
        let at = self.now + self.delay();
        let last = self.network.last.entry((conn, to)).or_default();
        *last = at.max(*last);
        let at = *last;
        self.schedule(at, Event::Stream { conn, to, message });
    }

    /// Breaks stream `conn`. Each end notices after a random delay between `low_ms` and `high_ms`.
    pub fn break_conn(&mut self, conn: usize, low_ms: u64, high_ms: u64) {
        if !self.network.conns[conn].alive {
            return;
        }
        self.network.conns[conn].alive = false;
        let ends = [
            self.network.conns[conn].from.0,
            self.network.conns[conn].to.0,
        ];
        for end in ends {
            let at = self.now + self.random.between(low_ms, high_ms);
            self.schedule(at, Event::StreamDown { conn, at: end });
        }
    }

    /// Sends a message from host `from` to host `to` outside any stream. It is lost if that
    /// direction is partitioned.
    pub fn send_to_peer(&mut self, from: HostNo, to: HostNo, message: PeerMessage) {
        if self.network.is_cut(from, to) {
            return;
        }
        let at = self.now + self.delay();
        let last = self
            .network
            .last_peer_message
            .entry((from, to))
            .or_default();
        *last = at.max(*last);
        let at = *last;
        self.schedule(
            at,
            Event::Note {
                from,
                to,
                note: message,
            },
        );
    }

    /// Breaks the streams of an incarnation of `host` that has ended. After a kill (`by_kill`),
    /// reachable peers notice at once and usually get proof of death; after a power cut they only
    /// time out.
    pub fn propagate_exit(&mut self, host: HostNo, incarnation: u64, by_kill: bool) {
        for conn in 0..self.network.conns.len() {
            let ends = &self.network.conns[conn];
            let other = match (
                ends.from == (host, incarnation),
                ends.to == (host, incarnation),
            ) {
                (true, _) => ends.to.0,
                (_, true) => ends.from.0,
                _ => continue,
            };
            if by_kill && self.network.connected(host, other) {
                self.break_conn(conn, 1, 5);
            } else {
                self.break_conn(conn, 1_000, 6_000);
            }
        }
        for other in 0..self.replicas.len() {
            let hidden = self.random.chance(25);
            if other == host || !by_kill || hidden || !self.network.connected(host, other) {
                continue;
            }
            // A FIN, then a refused connection. A quick restart may hide the latter.
            let at = self.now + self.random.between(1, 8);
            let other_incarnation = self.replicas[other].incarnation;
            if other_incarnation != 0 {
                self.schedule(
                    at,
                    Event::Gone {
                        at: other,
                        incarnation: other_incarnation,
                        of: host,
                        dead_incarnation: incarnation,
                    },
                );
            }
        }
    }
}
