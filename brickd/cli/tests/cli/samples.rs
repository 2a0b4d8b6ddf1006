//! Sample data for the mock brickd.

use mortar_common::placement::Layout;
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::{
    Brick, BrickStatus, Copy, Epoch, Peer, ReplicaSet, View, Volume, VolumeStatus,
};
use serde_json::Value;

use crate::fixture::{MockBrickd, RunOutput};

/// Builds a registry peer record with the given ID and host name.
pub fn peer(id: u64, host: &str) -> Peer {
    Peer {
        id,
        uuid: format!("{id:08}-aaaa-bbbb-cccc-dddddddddddd"),
        host: host.to_owned(),
        port: 24017,
        ..Peer::default()
    }
}

/// Builds a started replica-2 volume with bricks on peers 1 and 2.
pub fn volume(name: &str) -> Volume {
    let brick = |id: u64, peer| Brick {
        id,
        peer,
        path: format!("/data/{name}"),
        status: BrickStatus::BrickUp.into(),
        disk: 0,
    };
    let epoch = Epoch {
        number: 3,
        id: u64::MAX,
        in_sync: vec![Copy {
            brick: 11,
            incarnation: 5,
        }],
        primary: 11,
    };
    Volume {
        name: name.to_owned(),
        id: (0..16).collect(),
        status: VolumeStatus::VolumeStarted.into(),
        replica: 2,
        bricks: vec![brick(11, 1), brick(12, 2)],
        sets: vec![ReplicaSet {
            bricks: vec![11, 12],
            epoch: Some(epoch),
            ..Default::default()
        }],
        layout: to_ranges(&Layout::even(1)),
        options: [("network.ping-timeout".to_owned(), "10".to_owned())].into(),
        ..Default::default()
    }
}

/// Builds a started replica-2 volume with two replica sets; the second set's bricks are at `/more`.
pub fn volume_of_two_sets(name: &str) -> Volume {
    let mut volume = volume(name);
    for (id, peer) in [(13, 1), (14, 2)] {
        volume.bricks.push(Brick {
            id,
            peer,
            path: "/more".to_owned(),
            status: BrickStatus::BrickUp.into(),
            disk: 0,
        });
    }
    volume.sets.push(ReplicaSet {
        index: 1,
        bricks: vec![13, 14],
        ..Default::default()
    });
    volume
}

/// Starts a mock brickd whose pool has the peers gfs01 and gfs02 and the volume gv0.
pub fn two_peers() -> MockBrickd {
    let view = View {
        peers: [(1, peer(1, "gfs01")), (2, peer(2, "gfs02"))].into(),
        volumes: [("gv0".to_owned(), volume("gv0"))].into(),
        ..Default::default()
    };
    MockBrickd::start(move |script| script.view = view.clone())
}

/// Parses the standard output of a `mortar --json` run, and panics if it is not valid JSON.
pub fn json_of(ran: &RunOutput) -> Value {
    serde_json::from_str(&ran.out).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
}
