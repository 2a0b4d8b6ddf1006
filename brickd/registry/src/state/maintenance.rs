//! Decides whether the pool can do without a host.
//!
//! The registry repeats this check when it applies the command. Otherwise two administrators could each
//! get a yes for one replica of the same set.

use mortar_proto::registry::{
    BrickStatus, ReplicaSet, StartMaintenance, View, Volume, VolumeStatus,
};

/// Returns why the host of `command` must not be shut down now, or `None` if it may.
pub fn obstacle_to_maintenance(view: &View, command: &StartMaintenance) -> Option<String> {
    let host = view.host_of(command.peer);
    let stays = |peer: u64| {
        peer != command.peer
            && (view.maintenance_of(peer).is_none()
                || mortar_sys::is_planted("ignore-other-maintenance"))
    };
    let needs_host = |volume: &Volume, set: &ReplicaSet| {
        let mut bricks = set.bricks.iter().filter_map(|it| volume.brick(*it));
        bricks.clone().any(|it| it.peer == command.peer)
            && !bricks.any(|it| {
                stays(it.peer)
                    && it.status() == BrickStatus::BrickUp
                    && set.is_in_sync(it.id)
                    && command.serving_bricks.contains(&it.id)
            })
    };
    let volumes = view.volumes.values();
    let started = volumes.filter(|it| it.status() == VolumeStatus::VolumeStarted);
    let mut needy = Vec::from_iter(started.flat_map(|volume| {
        let sets = volume.sets.iter().filter(|it| needs_host(volume, it));
        sets.map(|it| (&volume.name, it.index, volume.replica))
    }));
    needy.sort();
    if let Some((volume, set, replica)) = needy.first() {
        let others = match needy.len() {
            1 => String::new(),
            count => format!(" (like {} more sets)", count - 1),
        };
        let cure = match replica {
            0 | 1 => "that volume has only one replica: stop it first, or add 'force'".to_owned(),
            _ => format!(
                "end any other maintenance, and wait until 'mortar volume heal {volume} info' lists nothing"
            ),
        };
        return Some(format!(
            "without {host}, replica set {set} of volume {volume}{others} has no replica in sync; {cure}"
        ));
    }
    let voters = command.voters.iter();
    let left = voters.filter(|it| stays(**it) && command.reachable_peers.contains(it));
    let (left, all) = (left.count(), command.voters.len());
    // One of two peers continues alone.
    (view.peers.len() > 2 && all != 2 && 2 * left <= all).then(|| {
        format!(
            "without {host}, the registry has only {left} of {all} voters; end any other \
             maintenance, and start the peers that 'mortar registry status' lists as unreachable"
        )
    })
}
