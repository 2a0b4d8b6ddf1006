//! Tests of how views are applied.

use super::*;

fn view(index: u64, primary: u64) -> View {
    let peer = registry::Peer {
        id: 5,
        host: "gfs01".into(),
        port: 7,
        ..Default::default()
    };
    let epoch = registry::Epoch {
        number: index,
        id: 1,
        primary,
        ..Default::default()
    };
    let set = registry::ReplicaSet {
        bricks: vec![9],
        epoch: Some(epoch),
        ..Default::default()
    };
    let brick = registry::Brick {
        id: 9,
        peer: 5,
        ..Default::default()
    };
    let volume = registry::Volume {
        name: "v".into(),
        id: vec![1; 16],
        status: VolumeStatus::VolumeStarted.into(),
        bricks: vec![brick],
        sets: vec![set],
        layout: mortar_proto::layout::to_ranges(&Layout::even(1)),
        ..Default::default()
    };
    View {
        index,
        pool: 3,
        peers: [(5, peer)].into(),
        volumes: [("v".to_owned(), volume)].into(),
        ..Default::default()
    }
}

#[test]
fn address_override_lasts_until_the_peer_advertises_a_new_address() {
    let shared = Shared {
        name: "v".to_owned(),
        state: Mutex::default(),
        changed: Signal::default(),
        layout_overdue: tokio::sync::Notify::new(),
        root_squash: AtomicBool::new(false),
        features: Default::default(),
        incompatible: Default::default(),
        channels: Arc::default(),
    };
    let address = || match &shared.lock().volume {
        Some(Volume::Present(volume)) => volume.sets[0].bricks[0].to_string(),
        _ => panic!("no volume"),
    };
    shared.apply_view(&view(1, 9)).unwrap();
    let inner = shared.advertised(5).unwrap();
    let outer = Host {
        name: "192.0.2.1".to_owned(),
        port: 8,
    };
    shared.override_address(5, inner, outer);
    assert_eq!(address(), "192.0.2.1:8");
    shared.apply_view(&view(2, 9)).unwrap();
    assert_eq!(
        address(),
        "192.0.2.1:8",
        "a new view dropped the address override"
    );
    let mut moved = view(3, 9);
    moved.peers.get_mut(&5).unwrap().host = "gfs01.example".to_owned();
    shared.apply_view(&moved).unwrap();
    assert_eq!(address(), "gfs01.example:7");
}

#[test]
fn older_view_is_ignored() {
    let shared = Shared {
        name: "v".to_owned(),
        state: Mutex::default(),
        changed: Signal::default(),
        layout_overdue: tokio::sync::Notify::new(),
        root_squash: AtomicBool::new(false),
        features: Default::default(),
        incompatible: Default::default(),
        channels: Arc::default(),
    };
    shared.apply_view(&view(2, 9)).unwrap();
    shared.apply_view(&view(1, 0)).unwrap();
    let state = shared.lock();
    let Some(Volume::Present(volume)) = &state.volume else {
        panic!("no volume")
    };
    assert_eq!(volume.sets[0].primary, Some(BrickId(9)));
    assert_eq!(volume.sets[0].bricks[0].to_string(), "gfs01:7");
    assert_eq!(state.version, 1);
    drop(state);
    assert!(
        shared
            .apply_view(&View {
                pool: 4,
                ..view(3, 9)
            })
            .is_err()
    );
}
