//! Dispatches messages and failure events from peer links to the affected local replicas.

use std::sync::{Arc, Weak};

use brickd_replica::Replica;
use brickd_replica::core::DeathCause;
use brickd_replica::link::Events;
use mortar_common::{BrickId, Incarnation, PeerId};
use mortar_proto::data::link_message::What;
use mortar_proto::data::{Goodbye, LinkMessage};
use tracing::info;

use super::BrickHost;

/// Forwards link events to the brick host.
pub(super) struct LinkEvents {
    host: Weak<BrickHost>,
}

impl LinkEvents {
    pub(super) fn new(host: &Arc<BrickHost>) -> Arc<Self> {
        Arc::new(LinkEvents {
            host: Arc::downgrade(host),
        })
    }
}

impl Events for LinkEvents {
    fn message(&self, message: LinkMessage) {
        if let Some(host) = self.host.upgrade()
            && let Some(message_body) = message.what
        {
            host.deliver_link_message(message_body);
        }
    }

    fn reachable(&self, peer: PeerId, process: Incarnation) {
        if let Some(host) = self.host.upgrade() {
            host.processes.lock().insert(peer, process);
        }
    }

    fn unreachable(&self, peer: PeerId) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        host.for_each_partner_of_peer(peer, |replica, brick| replica.on_peer_unreachable(brick));
    }

    fn died(&self, peer: PeerId, process: Incarnation, replaced: bool) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        info!(%peer, %process, replaced, "a peer's brickd process died");
        host.notify_peer_process_exit(
            peer,
            process,
            if replaced {
                DeathCause::Goodbye { process: false }
            } else {
                DeathCause::ProcessDied
            },
        );
    }
}

impl BrickHost {
    /// Delivers a control message between replicas (heartbeat, state query, state report or
    /// shutdown notice) to the local replicas that it concerns.
    pub(super) fn deliver_link_message(&self, message_body: What) {
        let to = match &message_body {
            What::Beacon(beacon) => beacon.to_brick,
            What::BeaconAnswer(answer) => answer.to_brick,
            What::Query(query) => query.to_brick,
            What::State(_) => 0,
            What::Goodbye(goodbye) => return self.handle_goodbye(*goodbye),
        };
        let replicas: Vec<Arc<Replica>> = {
            let running = self.lock_running();
            match &message_body {
                What::State(state) => running
                    .values()
                    .map(|it| it.replica())
                    .filter(|replica| {
                        replica.setting().volume.0 == state.volume[..]
                            && replica.setting().set == state.set
                            && replica.setting().me.0 != state.brick
                    })
                    .cloned()
                    .collect(),
                _ => running
                    .get(&BrickId(to))
                    .map(|it| it.replica().clone())
                    .into_iter()
                    .collect(),
            }
        };
        for replica in replicas {
            replica.handle_link_message(message_body.clone());
        }
    }

    pub(super) fn handle_goodbye(&self, goodbye: Goodbye) {
        if goodbye.brick != 0 {
            let (brick, incarnation) = (BrickId(goodbye.brick), Incarnation(goodbye.incarnation));
            for replica in self.local_partners_of(brick) {
                replica.on_replica_gone(brick, incarnation, DeathCause::Goodbye { process: false });
            }
            return;
        }
        let peer = {
            let processes = self.processes.lock();
            processes
                .iter()
                .find(|(_, process)| process.0 == goodbye.incarnation)
                .map(|(peer, _)| *peer)
        };
        if let Some(peer) = peer {
            info!(%peer, "a peer's brickd is shutting down");
            let process = Incarnation(goodbye.incarnation);
            self.notify_peer_process_exit(peer, process, DeathCause::Goodbye { process: true });
        }
    }

    /// Reports the exit of the brickd `process` on `peer` to each local replica that shares a
    /// replica set with a brick there. `cause` distinguishes a crash from a clean shutdown.
    fn notify_peer_process_exit(&self, peer: PeerId, process: Incarnation, cause: DeathCause) {
        self.for_each_partner_of_peer(peer, |replica, brick| {
            replica.on_process_gone(brick, process, cause);
        });
    }

    fn for_each_partner_of_peer(&self, peer: PeerId, each: impl Fn(&Arc<Replica>, BrickId)) {
        let view = self.registry.view();
        for volume in view.volumes.values() {
            for brick in volume.bricks.iter().filter(|brick| brick.peer == peer.0) {
                for replica in self.local_partners_of(BrickId(brick.id)) {
                    each(&replica, BrickId(brick.id));
                }
            }
        }
    }

    /// Returns the running local replicas that are in the same replica set as `brick`, excluding
    /// `brick` itself.
    fn local_partners_of(&self, brick: BrickId) -> Vec<Arc<Replica>> {
        let view = self.registry.view();
        view.volumes
            .values()
            .flat_map(|volume| &volume.sets)
            .filter(|set| set.bricks.contains(&brick.0))
            .flat_map(|set| &set.bricks)
            .filter(|other| **other != brick.0)
            .filter_map(|other| self.running_replica(BrickId(*other)))
            .collect()
    }
}
