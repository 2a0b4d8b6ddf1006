//! Chooses the disks for a lost replica set that is recreated beside the bricks of other sets.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use mortar_admin_common::bricks::BrickSpec;
use mortar_common::BrickId;
use mortar_proto::control::BrickState;
use mortar_proto::registry::{Brick, ReplicaSet, View, Volume};

use super::Refusal;
use super::provisioning::PlannedBrick;

/// A planned replica, and the existing brick whose disk it will share.
pub(super) struct MoveTarget<'a> {
    pub planned: PlannedBrick,
    pub beside: &'a Brick,
}

/// Chooses where `remove-brick` moves the replicas of `set`. Each goes into a new directory next to
/// an online brick of another set. Prefers disks that `set` does not use, distinct hosts, and the
/// most free space. Fails if too few such bricks are online, or if offline hosts would leave the
/// set on fewer hosts than now.
pub(super) fn choose_move_targets<'a>(
    view: &View,
    volume: &'a Volume,
    set: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Result<Vec<MoveTarget<'a>>, Refusal> {
    let leaving = volume
        .sets
        .iter()
        .filter(|it| it.index == set.index || it.drain != 0);
    let freed: BTreeSet<_> = leaving.flat_map(|it| disks_of(it, states)).collect();
    let others = volume
        .bricks
        .iter()
        .filter(|brick| !set.bricks.contains(&brick.id));
    let mut others: Vec<(&Brick, &BrickState)> = others
        .filter_map(|brick| Some((brick, states.get(&brick.id)?)))
        .filter(|(_, state)| state.online)
        .collect();
    // A disk that is being freed is the last choice.
    others.sort_by_key(|(_, state)| (freed.contains(&disk_of(state)), Reverse(state.bytes_free)));
    let mut hosts = BTreeSet::new();
    let (first, mut second): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|(brick, _)| hosts.insert(brick.peer));
    let replica = volume.replica.max(1) as usize;
    check_host_spread(view, volume, set, &hosts)?;
    let disks: BTreeSet<_> = first.iter().map(|(_, state)| disk_of(state)).collect();
    second.sort_by_key(|(_, state)| disks.contains(&disk_of(state)));
    let targets: Vec<MoveTarget<'_>> = first
        .into_iter()
        .chain(second)
        .take(replica)
        .filter_map(|(beside, _)| {
            let peer = view.peers.get(&beside.peer)?.clone();
            let id = BrickId::random();
            let spec = BrickSpec {
                host: peer.host.clone(),
                path: sibling_path(&beside.path, set.index, id),
            };
            let planned = PlannedBrick {
                peer,
                spec,
                id,
                set: set.index,
                disk: 0,
            };
            Some(MoveTarget { planned, beside })
        })
        .collect();
    match targets.len() == replica {
        true => Ok(targets),
        false => Err(Refusal(format!(
            "moving replica set {} needs the disks of {replica} bricks of other sets, but only \
             {} are online: check 'mortar volume status {}'",
            set.index,
            targets.len(),
            volume.name
        ))),
    }
}

/// Checks that offline hosts will not force `remove-brick` to move replica set `set` onto fewer
/// hosts than it spans now. The possible destinations are the hosts of the volume's other sets, and
/// `online_peers` holds the ids of those that are online. The check always passes if all of them
/// are online.
fn check_host_spread(
    view: &View,
    volume: &Volume,
    set: &ReplicaSet,
    online_peers: &BTreeSet<u64>,
) -> Result<(), Refusal> {
    let hosts_of = |is_own: bool| -> BTreeSet<u64> {
        let bricks = volume.bricks.iter();
        let bricks = bricks.filter(|brick| set.bricks.contains(&brick.id) == is_own);
        bricks.map(|brick| brick.peer).collect()
    };
    let (now, others) = (hosts_of(true), hosts_of(false));
    if online_peers.len() >= now.len().min(others.len()) {
        return Ok(());
    }
    let offline = others.difference(online_peers);
    let offline: Vec<&str> = offline
        .map(|peer| view.peers.get(peer).map_or("?", |peer| &peer.host))
        .collect();
    Err(Refusal(format!(
        "the replicas of set {} would be on fewer hosts than now, because no brick on {} is \
         online: start it, or first replace its bricks with 'mortar volume replace-brick {}'",
        set.index,
        offline.join(" and "),
        volume.name
    )))
}

/// Returns the (host, device) pairs of the disks that hold the bricks of `set`.
fn disks_of(set: &ReplicaSet, states: &HashMap<u64, BrickState>) -> BTreeSet<(String, String)> {
    let states = set.bricks.iter().filter_map(|id| states.get(id));
    states.map(disk_of).collect()
}

/// Returns the (host, device) pair that identifies a brick's disk.
fn disk_of(brick: &BrickState) -> (String, String) {
    (brick.host.clone(), brick.device.clone())
}

/// Returns the directory for a new replica next to the brick at `path`: `PATH.set<set>-<4 hex
/// digits of id>`. An existing suffix of that form is replaced, so that paths do not grow with each
/// move.
fn sibling_path(path: &str, set: u32, id: BrickId) -> String {
    let is_move_suffix = |end: &str| {
        let (set, id) = end.split_once('-').unwrap_or_default();
        let is_set = !set.is_empty() && set.bytes().all(|it| it.is_ascii_digit());
        is_set && id.len() == 4 && id.bytes().all(|it| it.is_ascii_hexdigit())
    };
    let plain = match path.rsplit_once(".set") {
        Some((plain, end)) if is_move_suffix(end) => plain,
        _ => path,
    };
    format!("{plain}.set{set}-{:04x}", id.0 as u16)
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Peer;

    use super::*;

    /// Returns the ids of the bricks next to which replica set `set` would be placed. `bricks`
    /// lists (peer id, free bytes), two per set; 0 free bytes means offline.
    fn chosen(bricks: &[(u64, u64)], set: usize) -> Result<Vec<u64>, Refusal> {
        let brick = |(at, (peer, _)): (usize, &(u64, u64))| Brick {
            id: at as u64 + 1,
            peer: *peer,
            path: format!("/b{at}"),
            ..Brick::default()
        };
        let volume = Volume {
            replica: 2,
            bricks: bricks.iter().enumerate().map(brick).collect(),
            sets: (0..bricks.len() as u64 / 2)
                .map(|index| ReplicaSet {
                    index: index as u32,
                    bricks: vec![index * 2 + 1, index * 2 + 2],
                    ..ReplicaSet::default()
                })
                .collect(),
            ..Volume::default()
        };
        let peer = |id: u64| Peer {
            host: format!("gfs{id}"),
            ..Peer::default()
        };
        let peers = bricks.iter().map(|(id, _)| (*id, peer(*id)));
        let view = View {
            peers: peers.collect(),
            ..View::default()
        };
        let state = |(at, (peer, free)): (usize, &(u64, u64))| {
            let state = BrickState {
                host: format!("gfs{peer}"),
                device: format!("/dev/{free}"),
                bytes_free: *free,
                online: *free > 0,
                ..BrickState::default()
            };
            (at as u64 + 1, state)
        };
        let states = bricks.iter().enumerate().map(state).collect();
        let targets = choose_move_targets(&view, &volume, &volume.sets[set], &states)?;
        Ok(targets.iter().map(|target| target.beside.id).collect())
    }

    #[test]
    fn paths_do_not_grow_with_each_move() {
        let beside = |path| sibling_path(path, 2, BrickId(0x12_00ab));
        assert_eq!(beside("/b"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-85e6"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-old"), "/b.set1-old.set2-00ab");
        assert_eq!(beside("/b.sets"), "/b.sets.set2-00ab");
    }

    #[test]
    fn set_moves_to_the_emptiest_disks_on_distinct_hosts() {
        let hosts = [(1, 10), (2, 20), (3, 50), (3, 40), (4, 5), (5, 5)];
        assert_eq!(chosen(&hosts, 2).unwrap(), [3, 2]);
        // Two hosts: the disk that is being freed is not chosen.
        assert_eq!(
            chosen(&[(1, 10), (2, 10), (1, 90), (2, 90)], 1).unwrap(),
            [1, 2]
        );
        // All other bricks are on one host.
        assert_eq!(
            chosen(&[(1, 10), (1, 20), (2, 90), (3, 90)], 1).unwrap(),
            [2, 1]
        );
        // On one host, distinct disks are preferred.
        let one_host = [(1, 10), (1, 10), (1, 9), (1, 9), (2, 90), (3, 90)];
        assert_eq!(chosen(&one_host, 2).unwrap(), [1, 3]);
        let refusal = chosen(&[(1, 10), (1, 0), (3, 90), (4, 90)], 1).unwrap_err();
        assert!(refusal.0.contains("but only 1 are online"), "{refusal}");
    }

    #[test]
    fn offline_hosts_do_not_reduce_the_host_spread() {
        let bricks = [(1, 90), (2, 90), (3, 0), (4, 10), (3, 0), (4, 20)];
        let refusal = chosen(&bricks, 0).unwrap_err();
        assert!(
            refusal.0.contains("because no brick on gfs3 is online"),
            "{refusal}"
        );
    }
}
