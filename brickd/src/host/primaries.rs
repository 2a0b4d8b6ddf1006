//! Chooses the preferred primary of each replica set, and returns the role to it after a failover.
//!
//! Every host derives the same choice from the registry, so nothing is stored. Older volumes and lower
//! sets choose first, so a new volume or set moves no primary of its predecessors.
//!
//! With two voters, the primaries of one volume stay on one host. Only one side of its split-brain can
//! be kept, so a mount must not write to both.

use std::collections::{HashMap, HashSet};

use brickd_distribute::Distributor;
use brickd_options::{PrimaryPlacement, failback_delay, primary_placement};
use brickd_replica::Urgency;
use brickd_replica::core::VotingMode;
use mortar_common::BrickId;
use mortar_proto::registry::{RebalanceStatus, ReplicaSet, View, Volume};
use mortar_sys::Mutex;

use super::BrickHost;
use super::siblings::{lead_set, needs_joint_decision};

/// Identifies a registry view: its pool, generation and index, and the voting mode.
type ViewId = Option<(u64, u64, u64, VotingMode)>;

/// The preferred primaries of the most recent view.
#[derive(Default)]
pub(super) struct PreferredPrimaries(Mutex<(ViewId, HashSet<u64>)>);

impl PreferredPrimaries {
    /// Returns the id of the brick that should be the primary of `set`, given the registry state
    /// `view` and the pool's quorum rules `votes`. The choice is cached until either changes.
    pub fn of(&self, view: &View, votes: VotingMode, set: &ReplicaSet) -> Option<u64> {
        let id = Some((view.pool, view.generation, view.index, votes));
        let mut cached = self.0.lock();
        if cached.0 != id {
            *cached = (id, choose(view, votes));
        }
        set.bricks.iter().copied().find(|it| cached.1.contains(it))
    }
}

/// Returns the ids of the preferred primary bricks, one for each replica set in `view`. If a volume
/// spreads its primaries, picks the brick whose host has the fewest primaries of that volume, with
/// ties broken by the fewest in the pool. Otherwise picks the set's first brick.
fn choose(view: &View, votes: VotingMode) -> HashSet<u64> {
    let mut volumes: Vec<&Volume> = view.volumes.values().collect();
    volumes.sort_by_key(|it| (it.created_secs, &it.name));
    let (mut chosen, mut in_pool) = (HashSet::new(), HashMap::<u64, usize>::new());
    for volume in volumes {
        let peers: HashMap<u64, u64> = volume.bricks.iter().map(|it| (it.id, it.peer)).collect();
        let placement = match needs_joint_decision(volume, votes) {
            true => PrimaryPlacement::First,
            false => primary_placement(volume),
        };
        let mut in_volume = HashMap::<u64, usize>::new();
        for set in &volume.sets {
            let mut bricks = set
                .staying()
                .iter()
                .filter_map(|it| Some((*it, *peers.get(it)?)));
            let best = match placement {
                PrimaryPlacement::First => bricks.next(),
                PrimaryPlacement::Spread => {
                    bricks.min_by_key(|(_, peer)| (in_volume.get(peer), in_pool.get(peer)))
                }
            };
            if let Some((brick, peer)) = best {
                chosen.insert(brick);
                *in_volume.entry(peer).or_default() += 1;
                *in_pool.entry(peer).or_default() += 1;
            }
        }
    }
    chosen
}

/// Returns the brick of `set` that is on the same host as the primary of the volume's lead set, the
/// first replica set that spans two hosts. Returns `None` if there is no such brick.
fn brick_beside_lead_primary(volume: &Volume, set: &ReplicaSet) -> Option<u64> {
    let peer_of = |id: u64| {
        volume
            .bricks
            .iter()
            .find(|it| it.id == id)
            .map(|it| it.peer)
    };
    let peer = peer_of(lead_set(volume)?.epoch.as_ref()?.primary)?;
    set.bricks
        .iter()
        .copied()
        .find(|it| peer_of(*it) == Some(peer))
}

impl BrickHost {
    /// Makes the local brick of `distributor` hand the primary role to its set's preferred primary,
    /// subject to `cluster.failback-delay`. Does nothing while files or bricks are being migrated,
    /// because a handover would interrupt that. A host in maintenance hands the role to any other at once.
    pub(super) fn fail_back(&self, view: &View, volume: &Volume, distributor: &Distributor) {
        let replica = distributor.replica();
        let Some(set) = volume.set(replica.setting().set) else {
            return;
        };
        let stays_up = |brick: &u64| {
            let brick = volume.brick(*brick);
            brick.is_some_and(|it| view.maintenance_of(it.peer).is_none())
        };
        if view.maintenance_of(self.me().0).is_some() {
            if let Some(successor) = set.bricks.iter().copied().find(stays_up) {
                replica.hand_over(BrickId(successor), Urgency::Now);
            }
            return;
        }
        let is_rebalancing = volume.rebalance.is_some_and(|run| {
            let progress = distributor.rebalance_progress();
            run.status() == RebalanceStatus::RebalanceRuns
                && !(progress.is_done && progress.run_id == run.id)
        });
        let is_moving = distributor.is_spilling()
            || set.drain != 0
            || set.bricks.len() != volume.replica.max(1) as usize;
        let votes = self.votes(view);
        let preferred = match needs_joint_decision(volume, votes) {
            true => brick_beside_lead_primary(volume, set),
            false => self.preferred_primaries.of(view, votes, set),
        };
        if let Some(delay) = failback_delay(volume).filter(|_| !is_rebalancing && !is_moving)
            && let Some(preferred) = preferred.filter(stays_up)
        {
            replica.hand_over(BrickId(preferred), Urgency::OnceStable(delay));
        }
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Brick;

    use super::*;

    /// Adds a volume whose sets have bricks on the given hosts. A brick's id ends with its host.
    fn add_volume(view: &mut View, sets: &[&[u64]]) -> String {
        let number = view.volumes.len() as u64;
        let mut volume = Volume {
            name: format!("v{}", 9 - number),
            created_secs: number as i64,
            ..Volume::default()
        };
        for (index, hosts) in (0..).zip(sets) {
            let id = |peer: &u64| number * 1000 + u64::from(index) * 10 + peer;
            volume.bricks.extend(hosts.iter().map(|peer| Brick {
                id: id(peer),
                peer: *peer,
                ..Brick::default()
            }));
            volume.sets.push(ReplicaSet {
                index,
                bricks: hosts.iter().map(id).collect(),
                ..ReplicaSet::default()
            });
        }
        let name = volume.name.clone();
        view.volumes.insert(name.clone(), volume);
        name
    }

    fn hosts_of_primaries(view: &View) -> Vec<u64> {
        let mut bricks = Vec::from_iter(choose(view, VotingMode::Quorum));
        bricks.sort_unstable();
        bricks.into_iter().map(|it| it % 10).collect()
    }

    #[test]
    fn primaries_are_spread_within_and_across_volumes() {
        let mut view = View::default();
        add_volume(&mut view, &[&[1, 2], &[1, 2], &[1, 2]]);
        assert_eq!(hosts_of_primaries(&view), [1, 2, 1]);
        add_volume(&mut view, &[&[1, 2]]);
        let last = add_volume(&mut view, &[&[1, 2, 3], &[1, 2, 3]]);
        assert_eq!(hosts_of_primaries(&view), [1, 2, 1, 2, 3, 1]);
        let options = &mut view.volumes.get_mut(&last).unwrap().options;
        options.insert("cluster.primary-placement".into(), "first".into());
        assert_eq!(hosts_of_primaries(&view), [1, 2, 1, 2, 1, 1]);
    }
}
