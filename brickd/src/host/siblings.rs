//! Coordinates siblings, the replicas of a volume's different sets on this host, in a two-host pool
//! where either host may continue standalone.

use std::sync::Arc;

use brickd_replica::Replica;
use brickd_replica::core::{Pairing, Siblings, StandaloneChanges, VotingMode};
use mortar_common::{BrickId, PeerId};
use mortar_proto::registry::{BrickStatus, ReplicaSet, View, Volume};

use super::BrickHost;

impl BrickHost {
    /// Returns the state of the volume's other replica sets on this host, which set `index`
    /// consults before it serves without quorum. In a two-host pool, a host makes that decision
    /// jointly for all sets of a volume. Returns `Siblings::None` if set `index` needs no such
    /// coordination.
    pub(super) fn siblings(&self, view: &View, volume: &Volume, index: u32) -> Siblings {
        if !needs_joint_decision(volume, self.votes(view)) {
            return Siblings::None;
        }
        let me = self.me();
        let pairing = |set: &ReplicaSet| {
            let replica = self.local_replica_of_set(volume, set, me);
            replica.map_or_else(
                || self.pairing_of_offline_replica(volume, set, me),
                |replica| replica.pairing(),
            )
        };
        siblings_of(volume, index, pairing, || self.standalone_changes(volume))
    }

    /// Prompts the volume's other replica sets on this host to follow the decision of set `index`
    /// on whether to serve without quorum. In a two-host pool, the first set that spans both hosts
    /// makes that decision for the whole volume. Does nothing for any other set or pool size.
    pub(super) fn notify_siblings(&self, view: &View, volume: &Volume, index: u32) {
        let is_this_set = |set: &ReplicaSet| set.index == index;
        if !needs_joint_decision(volume, self.votes(view))
            || !lead_set(volume).is_some_and(is_this_set)
        {
            return;
        }
        let me = self.me();
        let others = volume.sets.iter().filter(|set| !is_this_set(set));
        for replica in others.filter_map(|set| self.local_replica_of_set(volume, set, me)) {
            replica.refresh_siblings();
        }
    }

    /// Classifies this host's offline replica of `set` as `Starting` or `Unavailable`. The replica
    /// is `Starting` if its brick is configured to run and has not failed to start.
    ///
    /// The volume's other replica sets do not serve without quorum while a replica is starting,
    /// because that replica may hold changes that the other host lacks.
    fn pairing_of_offline_replica(&self, volume: &Volume, set: &ReplicaSet, me: PeerId) -> Pairing {
        let mut bricks = volume.bricks.iter();
        let here = bricks.find(|brick| brick.peer == me.0 && set.bricks.contains(&brick.id));
        let starts = here.is_some_and(|brick| {
            brick.status() == BrickStatus::BrickUp
                && !self.lock_start_failures().contains_key(&BrickId(brick.id))
        });
        match starts {
            true => Pairing::Starting,
            false => Pairing::Unavailable,
        }
    }

    /// Returns the running replica of `set` on this host (peer `me`), if any.
    fn local_replica_of_set(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        me: PeerId,
    ) -> Option<Arc<Replica>> {
        let here = |brick: &&u64| peer_of(volume, **brick) == Some(me.0);
        let brick = set.bricks.iter().find(here)?;
        self.running_replica(BrickId(*brick))
    }
}

/// Returns whether a host's replicas of `volume` must decide jointly whether to keep serving
/// without quorum. That is so in a two-host pool (`votes`), if the volume has several replica sets
/// and at least one spans both hosts.
pub(super) fn needs_joint_decision(volume: &Volume, votes: VotingMode) -> bool {
    volume.sets.len() > 1 && votes == VotingMode::Two && lead_set(volume).is_some()
}

/// Returns the first replica set that spans two hosts, if any. This set decides for the whole
/// volume whether a host keeps serving without quorum.
pub(super) fn lead_set(volume: &Volume) -> Option<&ReplicaSet> {
    volume.sets.iter().find(|set| spans_two_hosts(volume, set))
}

fn spans_two_hosts(volume: &Volume, set: &ReplicaSet) -> bool {
    let mut peers = set.bricks.iter().map(|brick| peer_of(volume, *brick));
    let first = peers.next();
    peers.any(|peer| Some(peer) != first)
}

fn peer_of(volume: &Volume, brick: u64) -> Option<u64> {
    let mut bricks = volume.bricks.iter();
    bricks.find(|it| it.id == brick).map(|it| it.peer)
}

/// Returns what replica set `index` must know about the volume's other sets before it serves
/// without quorum in a two-host pool. The lead set, the first with bricks on both hosts, makes that
/// decision for the whole volume.
///
/// - For the lead set, returns a summary of all other sets.
/// - For another set on both hosts, returns the state of the lead set.
/// - For a set on one host, returns `Siblings::None`.
///
/// `pairing` returns the state of a set's replica on this host. `standalone_changes` returns
/// whether this host has made changes without quorum.
fn siblings_of(
    volume: &Volume,
    index: u32,
    pairing: impl Fn(&ReplicaSet) -> Pairing,
    standalone_changes: impl FnOnce() -> StandaloneChanges,
) -> Siblings {
    let Some(lead) = lead_set(volume) else {
        return Siblings::None;
    };
    if lead.index != index {
        let set = volume.sets.iter().find(|set| set.index == index);
        // A set on a single host loses both replicas or neither, so it needs no coordination.
        return match set.is_some_and(|set| spans_two_hosts(volume, set)) {
            true => Siblings::Follow(pairing(lead)),
            false => Siblings::None,
        };
    }
    let others = volume.sets.iter().filter(|set| set.index != index);
    let others = others.map(|set| match pairing(set) {
        // A network partition between the hosts does not separate this set's replicas.
        Pairing::Paired if !spans_two_hosts(volume, set) => Pairing::Sole,
        pairing => pairing,
    });
    Siblings::for_lead(others, standalone_changes())
}
