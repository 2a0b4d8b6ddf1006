//! Peer messaging and failure detection.
//!
//! A peer opens two connections to each peer with which it shares a replica set. On the *link* it
//! sends small messages (heartbeats, queries, goodbyes) and the other peer only receives. On the *watch* only the
//! watched peer sends, one byte every [`HEARTBEAT_MS`]. The kernel therefore closes the watch of a
//! killed brickd with a FIN, whereas a firewall produces RSTs or silence. A FIN followed by a
//! refused connect, or a new process in place of the old one, is proof of death. Anything else only
//! means "unreachable".

mod connect;
mod outgoing;
mod watch;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use mortar_common::{Incarnation, PeerId};
use mortar_net::{Dialer, Socket};
use mortar_proto::data::{Goodbye, LinkMessage, link_message};
use mortar_proto::frame::{self, FrameError};
use mortar_proto::registry::Peer;
use mortar_sys::Mutex;
use tracing::debug;

pub use connect::{CONNECT_TIMEOUT, ConnectTarget, StopFlag, connect, open};

/// Interval at which a watched process sends one byte.
pub const HEARTBEAT_MS: u64 = 500;
/// Time without data on a watch after which the peer is reported unreachable.
pub const UNREACHABLE_AFTER_MS: u64 = 2_000;
/// Capacity of a link's send queue. Excess messages are dropped, which is safe because all messages
/// are repeated.
const QUEUE_MAX: usize = 1024;

/// Callbacks for messages and liveness changes of other peers. They run on the link threads and
/// must not block.
pub trait Events: Send + Sync {
    /// Handles a message received from another peer.
    fn message(&self, message: LinkMessage);
    /// Called when `peer` becomes reachable. `process` identifies the running instance of its
    /// brickd.
    fn reachable(&self, peer: PeerId, process: Incarnation);
    /// Called when `peer` stops responding without proof that its brickd has died.
    fn unreachable(&self, peer: PeerId);
    /// Called when the brickd instance `process` on `peer` is proven dead. `replaced` is true if a
    /// new brickd is already running there.
    fn died(&self, peer: PeerId, process: Incarnation, replaced: bool);
}

/// Link and watch connections to other peers.
pub struct Links {
    process: Incarnation,
    dialer: Dialer,
    events: Arc<dyn Events>,
    peers: Mutex<HashMap<PeerId, PeerLink>>,
}

struct PeerLink {
    /// Local peer ID with which the connections were opened.
    me: PeerId,
    address: (String, u32),
    queue: SyncSender<LinkMessage>,
    stop: Arc<connect::StopFlag>,
}

impl Links {
    /// Creates an empty set of peer links. `process` identifies this brickd instance, and `events`
    /// receives messages and liveness changes.
    pub fn new(process: Incarnation, dialer: Dialer, events: Arc<dyn Events>) -> Arc<Self> {
        Arc::new(Links {
            process,
            dialer,
            events,
            peers: Mutex::default(),
        })
    }

    /// Returns the id of this brickd process instance, which changes on every restart.
    pub fn process(&self) -> Incarnation {
        self.process
    }

    /// Updates the links to match `peers`: connects to new peers, drops removed ones, and
    /// reconnects if a peer's address or the local ID `me` has changed. `me` itself is skipped.
    pub fn set_peers(&self, me: PeerId, peers: impl IntoIterator<Item = Peer>) {
        let mut wanted: HashMap<PeerId, Peer> = peers
            .into_iter()
            .map(|peer| (PeerId(peer.id), peer))
            .collect();
        wanted.remove(&me);
        let mut linked = self.peers.lock();
        linked.retain(|id, entry| {
            let is_there = |peer: &Peer| (peer.host.clone(), peer.port) == entry.address;
            let stays = entry.me == me && wanted.get(id).is_some_and(is_there);
            if !stays {
                entry.stop.stop();
            }
            stays
        });
        for (id, peer) in wanted {
            linked
                .entry(id)
                .or_insert_with(|| self.start(me, id, &peer));
        }
    }

    /// Queues `message` for the peer `to` without blocking. The message is dropped if the peer is
    /// unknown or unreachable, or its queue is full.
    pub fn send(&self, to: PeerId, message: link_message::What) {
        let linked = self.peers.lock();
        if let Some(entry) = linked.get(&to) {
            match entry.queue.try_send(LinkMessage {
                what: Some(message),
            }) {
                Ok(()) => {}
                Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {
                    debug!(peer = %to, "dropped a message to a peer: the link's send queue is full or closed");
                }
            }
        }
    }

    /// Queues for all linked peers a notice that a local brick is shutting down cleanly. Brick ID 0 means
    /// the whole process. Delivery is best effort.
    pub fn broadcast_goodbye(&self, goodbye: Goodbye) {
        let ids: Vec<PeerId> = {
            let linked = self.peers.lock();
            linked.keys().copied().collect()
        };
        for id in ids {
            self.send(id, link_message::What::Goodbye(goodbye));
        }
    }

    /// Receives messages on an incoming peer link and passes them to the event handler. Blocks
    /// until the connection ends.
    pub fn serve_link(&self, mut connection: Socket) -> Result<(), FrameError> {
        loop {
            let frame = frame::receive(&mut connection)?;
            self.events.message(frame.decode()?);
        }
    }

    /// Sends heartbeats on an incoming failure detection (watch) connection. Blocks until the
    /// watching peer disconnects.
    pub fn serve_watch(&self, connection: Socket) -> Result<(), FrameError> {
        watch::serve(connection)
    }

    /// Removes all peer links, and signals their sender and failure detector threads to stop. Does
    /// not wait for the threads.
    pub fn stop(&self) {
        for (_, entry) in self.peers.lock().drain() {
            entry.stop.stop();
        }
    }

    fn start(&self, me: PeerId, id: PeerId, peer: &Peer) -> PeerLink {
        let (queue, messages) = sync_channel(QUEUE_MAX);
        let stop = Arc::new(connect::StopFlag::default());
        let target = ConnectTarget {
            host: peer.host.clone(),
            port: peer.port,
            from_peer: me,
            from_process: self.process,
            dialer: self.dialer.clone(),
        };
        outgoing::start(target.clone(), messages, Arc::clone(&stop));
        watch::start(id, target, Arc::clone(&self.events), Arc::clone(&stop));
        PeerLink {
            me,
            address: (peer.host.clone(), peer.port),
            queue,
            stop,
        }
    }
}
