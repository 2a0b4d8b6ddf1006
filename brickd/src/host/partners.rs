//! The peers that share a replica set with this host. Only they get a link and a watch, so a host's threads
//! do not grow with the pool. Raft watches the voters by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mortar_common::PeerId;
use mortar_proto::registry::{Peer, View};

/// How long a former partner keeps its link. A removed brick still sends its goodbye over it.
const LINGER: Duration = Duration::from_secs(60);

/// The present and the recent partners, each with the time at which it was last seen to be one.
#[derive(Default)]
pub(super) struct Partners(BTreeMap<PeerId, Instant>);

impl Partners {
    /// Returns the peers that the host `me` must be linked to at `now`.
    pub(super) fn update(&mut self, view: &View, me: PeerId, now: Instant) -> Vec<Peer> {
        self.0
            .extend(partners_in(view, me).into_iter().map(|it| (it, now)));
        self.0.retain(|_, seen| now.duration_since(*seen) < LINGER);
        let peers = self.0.keys().filter_map(|it| view.peers.get(&it.0));
        peers.cloned().collect()
    }
}

/// Stopped volumes count too, so that their replicas find each other as soon as they start.
fn partners_in(view: &View, me: PeerId) -> BTreeSet<PeerId> {
    let mut partners = BTreeSet::new();
    for volume in view.volumes.values() {
        let own = volume.bricks.iter().filter(|it| it.peer == me.0);
        let members = own
            .filter_map(|it| volume.set_with(it.id))
            .flat_map(|it| &it.bricks);
        partners.extend(
            members
                .filter_map(|it| volume.brick(*it))
                .map(|it| PeerId(it.peer)),
        );
    }
    partners.remove(&me);
    partners
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{Brick, ReplicaSet, Volume};

    use super::*;

    /// Returns a pool of five peers with one volume, whose replica `sets` list the peers of their bricks.
    fn pool_with(sets: &[[u64; 2]]) -> View {
        let mut volume = Volume::default();
        for peers in sets {
            let mut set = ReplicaSet::default();
            for &peer in peers {
                let id = volume.bricks.len() as u64 + 1;
                set.bricks.push(id);
                volume.bricks.push(Brick {
                    id,
                    peer,
                    ..Brick::default()
                });
            }
            volume.sets.push(set);
        }
        let peers = (1..=5).map(|id| {
            (
                id,
                Peer {
                    id,
                    ..Peer::default()
                },
            )
        });
        View {
            peers: peers.collect(),
            volumes: [("v".to_owned(), volume)].into(),
            ..View::default()
        }
    }

    #[test]
    fn a_host_is_linked_to_its_partners_and_briefly_to_former_ones() {
        let (mut partners, start) = (Partners::default(), mortar_sys::now());
        let mut linked = |sets: &[[u64; 2]], now| {
            let peers = partners.update(&pool_with(sets), PeerId(1), now);
            Vec::from_iter(peers.iter().map(|it| it.id))
        };
        assert_eq!(linked(&[[1, 2], [3, 1], [2, 4]], start), [2, 3]);
        let replaced = [[1, 2], [5, 1], [2, 4]];
        assert_eq!(linked(&replaced, start + LINGER / 2), [2, 3, 5]);
        assert_eq!(linked(&replaced, start + LINGER), [2, 5]);
    }
}
