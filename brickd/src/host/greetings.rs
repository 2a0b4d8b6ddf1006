//! Tells every peer the source address of this host, which access control and relays depend on.
//!
//! A peer learns it from any link or watch, but only partners keep those open. So each peer is sent a
//! *greeting*, a link that closes after its handshake. A peer that starts greets all others, and they
//! greet it in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use brickd_replica::link::{self, ConnectTarget};
use mortar_common::{Incarnation, PeerId};
use mortar_proto::data::Role;
use mortar_proto::registry::{Peer, View};
use mortar_sys::Mutex;

use super::BrickHost;

/// A greeting is repeated after this long, because the route to its peer may have changed.
const VALID_FOR: Duration = Duration::from_secs(300);
/// Minimum delay before a failed greeting is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The last greeting of each peer.
#[derive(Clone, Default)]
pub(super) struct Greetings(Arc<Mutex<BTreeMap<PeerId, Greeting>>>);

struct Greeting {
    /// This host's id at that time.
    from: PeerId,
    sent_at: Instant,
    /// The process that has accepted it.
    received_by: Option<Incarnation>,
}

impl Greeting {
    fn is_due(&self, me: PeerId) -> bool {
        let interval = self.received_by.map_or(RETRY_AFTER, |_| VALID_FOR);
        self.from != me || self.sent_at.elapsed() >= interval
    }
}

impl BrickHost {
    /// Greets, in the background, the peers in `view` that may not know this host's address.
    pub(super) fn greet_peers(&self, view: &View) {
        let (me, mut greetings) = (self.me(), self.greetings.0.lock());
        greetings.retain(|id, it| view.peers.contains_key(&id.0) && !it.is_due(me));
        let is_due = |it: &&Peer| it.id != me.0 && !greetings.contains_key(&PeerId(it.id));
        let due = Vec::from_iter(view.peers.values().filter(is_due));
        drop(greetings);
        due.into_iter().for_each(|it| self.greet(it, None));
    }

    /// Greets `peer`, whose `process` has just connected, unless that process has been greeted.
    pub(super) fn greet_in_turn(&self, peer: &Peer, process: Incarnation) {
        let greeted = self
            .greetings
            .0
            .lock()
            .get(&PeerId(peer.id))
            .map(|it| it.received_by);
        if greeted != Some(Some(process)) {
            self.greet(peer, Some(process));
        }
    }

    /// `expected` counts as greeted meanwhile, so that two peers do not keep answering each other.
    fn greet(&self, peer: &Peer, expected: Option<Incarnation>) {
        let (id, from, sent_at) = (PeerId(peer.id), self.me(), mortar_sys::now());
        let target = ConnectTarget {
            host: peer.host.clone(),
            port: peer.port,
            from_peer: from,
            from_process: self.links().process(),
            dialer: self.dialer(),
        };
        let greetings = self.greetings.clone();
        greetings.0.lock().insert(
            id,
            Greeting {
                from,
                sent_at,
                received_by: expected,
            },
        );
        mortar_sys::workers::spawn(move || {
            let reply = link::open(&target, &target.hello(Role::Link))
                .ok()
                .map(|it| it.1);
            let reply = reply.filter(|it| it.refusal.is_empty());
            if let Some(last) = greetings
                .0
                .lock()
                .get_mut(&id)
                .filter(|it| it.sent_at == sent_at)
            {
                last.received_by = reply.map(|it| Incarnation(it.from_incarnation));
            }
        });
    }
}
