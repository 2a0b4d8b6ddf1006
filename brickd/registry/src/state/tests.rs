//! Unit tests of the state machine: which commands are applied, which are rejected, and with what
//! message.

use mortar_proto::registry::{
    BrickStatus, Copy, DeleteVolume, FoundPool, Limits, ReplaceBrick, ResetOptions, SetOptions,
    SlotRange,
};

use super::*;
use mortar_proto::registry::Peer;

mod replace_brick;
mod replicas;
mod sets;

fn command(what: What) -> Command {
    Command { what: Some(what) }
}

fn peer(id: u64, host: &str) -> Peer {
    Peer {
        id,
        uuid: format!("uuid-{id}"),
        host: host.to_owned(),
        port: 24017,
        ..Peer::default()
    }
}

fn put(id: u64, host: &str) -> Command {
    command(What::PutPeer(PutPeer {
        key: String::new(),
        peer: Some(peer(id, host)),
        replaces: 0,
    }))
}

fn volume(name: &str, first_brick: u64) -> Volume {
    let brick = |at: u64| Brick {
        id: first_brick + at,
        peer: 1 + at,
        path: format!("/bricks/{name}"),
        status: BrickStatus::BrickUp as i32,
        disk: 0,
    };
    Volume {
        name: name.to_owned(),
        id: vec![first_brick as u8; 16],
        replica: 2,
        bricks: vec![brick(0), brick(1)],
        sets: vec![ReplicaSet {
            index: 0,
            bricks: vec![first_brick, first_brick + 1],
            ..ReplicaSet::default()
        }],
        layout: vec![SlotRange {
            first: 0,
            last: 16383,
            set: 0,
        }],
        ..Volume::default()
    }
}

fn create(volume: Volume) -> Command {
    command(What::CreateVolume(CreateVolume {
        volume: Some(volume),
    }))
}

fn set_status(name: &str, status: VolumeStatus) -> Command {
    let volume = name.to_owned();
    command(What::SetVolumeStatus(SetVolumeStatus {
        volume,
        status: status as i32,
    }))
}

/// Returns a view with two peers and the volume v01, created but not started.
fn two_peers() -> View {
    let mut view = View::default();
    for command in [
        command(What::FoundPool(FoundPool { pool: 9 })),
        put(1, "gfs01"),
        put(2, "gfs02"),
        create(volume("v01", 10)),
    ] {
        assert_applied(&mut view, &command);
    }
    view
}

#[track_caller]
fn assert_applied(view: &mut View, command: &Command) {
    let index = view.index;
    let outcome = apply(view, command);
    assert_eq!(outcome.refusal, "");
    assert_eq!((outcome.index, view.index), (index + 1, index + 1));
}

#[track_caller]
fn assert_rejected(view: &mut View, command: &Command, expected: &str) {
    let before = view.clone();
    let outcome = apply(view, command);
    assert!(
        outcome.refusal.contains(expected),
        "{:?} lacks {expected:?}",
        outcome.refusal
    );
    assert_eq!(*view, before, "a rejected command changes nothing");
}

#[test]
fn volume_lifecycle_from_create_to_delete() {
    let mut view = two_peers();
    let delete = command(What::DeleteVolume(DeleteVolume {
        volume: "v01".to_owned(),
    }));
    assert_rejected(
        &mut view,
        &set_status("v01", VolumeStatus::VolumeStopped),
        "not in the started state",
    );
    assert_applied(&mut view, &set_status("v01", VolumeStatus::VolumeStarted));
    assert_rejected(
        &mut view,
        &set_status("v01", VolumeStatus::VolumeStarted),
        "Volume v01 already started",
    );
    assert_rejected(
        &mut view,
        &delete,
        "Volume v01 has been started.Volume needs to be stopped before deletion.",
    );
    assert_applied(&mut view, &set_status("v01", VolumeStatus::VolumeStopped));
    assert_applied(&mut view, &delete);
    assert_rejected(&mut view, &delete, "Volume v01 does not exist");
}

#[test]
fn create_rejects_invalid_volumes() {
    let mut view = two_peers();
    let mut other = volume("v01", 20);
    assert_rejected(
        &mut view,
        &create(other.clone()),
        "Volume v01 already exists",
    );
    other.name = "v02".to_owned();
    assert_rejected(
        &mut view,
        &create(other),
        "gfs01:/bricks/v01 is already part of a volume: v01",
    );
    assert_rejected(
        &mut view,
        &create(volume("a/b", 20)),
        "may contain only letters",
    );
    let mut stranger = volume("v03", 20);
    stranger.bricks[1].peer = 7;
    assert_rejected(
        &mut view,
        &create(stranger),
        "is on a host that is not part of the pool",
    );
    let mut twice = volume("v03", 20);
    twice.bricks[1].peer = 1;
    assert_rejected(
        &mut view,
        &create(twice),
        "Found duplicate exports gfs01:/bricks/v03",
    );
    let mut loose = volume("v03", 20);
    loose.sets[0].bricks.pop();
    assert_rejected(
        &mut view,
        &create(loose),
        "must belong to exactly one replica set",
    );
    let mut nowhere = volume("v03", 20);
    nowhere.layout[0].set = 1;
    assert_rejected(
        &mut view,
        &create(nowhere),
        "the volume's layout assigns hash slots to a replica set",
    );
    let mut gap = volume("v03", 20);
    gap.layout[0].last -= 1;
    assert_rejected(
        &mut view,
        &create(gap),
        "slot 16383 belongs to no replica set",
    );
    // Creating an identical volume counts as a retry.
    assert_applied(&mut view, &create(volume("v01", 10)));
}

#[test]
fn options_are_set_and_reset() {
    let mut view = two_peers();
    let volume = "v01".to_owned();
    let options = [("a", "1"), ("b", "2"), ("c", "3")].map(|(k, v)| (k.to_owned(), v.to_owned()));
    let set = SetOptions {
        volume: volume.clone(),
        options: options.into(),
    };
    assert_applied(&mut view, &command(What::SetOptions(set)));
    let reset = |keys: Vec<String>| {
        command(What::ResetOptions(ResetOptions {
            volume: volume.clone(),
            keys,
        }))
    };
    assert_applied(&mut view, &reset(vec!["a".to_owned()]));
    assert_eq!(view.volumes["v01"].options.len(), 2);
    assert_applied(&mut view, &reset(vec![]));
    assert!(view.volumes["v01"].options.is_empty());
}

#[test]
fn a_brick_is_taken_down_and_up() {
    let mut view = two_peers();
    let set = |brick, status: BrickStatus| {
        let volume = "v01".to_owned();
        command(What::SetBrickStatus(SetBrickStatus {
            volume,
            brick,
            status: status as i32,
        }))
    };
    assert_applied(&mut view, &set(10, BrickStatus::BrickDown));
    assert_eq!(
        view.volumes["v01"].bricks[0].status(),
        BrickStatus::BrickDown
    );
    assert_rejected(
        &mut view,
        &set(99, BrickStatus::BrickUp),
        "is not part of volume v01",
    );
}

fn epoch(number: u64, id: u64, bricks: &[u64]) -> Epoch {
    Epoch {
        number,
        id,
        in_sync: bricks
            .iter()
            .map(|brick| Copy {
                brick: *brick,
                incarnation: 1,
            })
            .collect(),
        primary: bricks[0],
    }
}

fn change_to(expect: (u64, u64), next: Epoch, lone: Vec<Epoch>) -> Command {
    command(What::ChangeEpoch(ChangeEpoch {
        volume: "v01".to_owned(),
        set: 0,
        expect_number: expect.0,
        expect_id: expect.1,
        next: Some(next),
        lone,
    }))
}

#[test]
fn an_epoch_change_is_a_compare_and_set() {
    let mut view = two_peers();
    assert_applied(
        &mut view,
        &change_to((0, 0), epoch(1, 100, &[10, 11]), vec![]),
    );
    let second = change_to((1, 100), epoch(2, 200, &[10]), vec![]);
    assert_applied(&mut view, &second);
    assert_rejected(
        &mut view,
        &change_to((1, 100), epoch(2, 201, &[11]), vec![]),
        "is at epoch 2 (00000000000000c8), not the expected 1 (0000000000000064); another change \
         came first",
    );
    // A retry succeeds and changes nothing, even after a later epoch change.
    assert_applied(&mut view, &second);
    assert_applied(
        &mut view,
        &change_to((2, 200), epoch(3, 300, &[10, 11]), vec![]),
    );
    assert_applied(&mut view, &second);
    let set = &view.volumes["v01"].sets[0];
    assert_eq!(set.epoch.as_ref().unwrap().number, 3);
    assert_eq!(
        set.history.iter().map(|past| past.id).collect::<Vec<_>>(),
        [100, 200]
    );
}

#[test]
fn an_invalid_epoch_is_rejected() {
    let mut view = two_peers();
    assert_applied(
        &mut view,
        &change_to((0, 0), epoch(5, 100, &[10, 11]), vec![]),
    );
    assert_rejected(
        &mut view,
        &change_to((5, 100), epoch(5, 101, &[10]), vec![]),
        "must have a number above 5",
    );
    assert_rejected(
        &mut view,
        &change_to((5, 100), epoch(6, 0, &[10]), vec![]),
        "and a non-zero id",
    );
    assert_rejected(
        &mut view,
        &change_to((5, 100), epoch(6, 1, &[77]), vec![]),
        "is not part of replica set 0",
    );
    let mut nobody = epoch(6, 1, &[10]);
    nobody.primary = 11;
    assert_rejected(
        &mut view,
        &change_to((5, 100), nobody, vec![]),
        "lacks its primary",
    );
}

#[test]
fn standalone_epochs_enter_the_bounded_history() {
    let mut view = two_peers();
    assert_applied(
        &mut view,
        &change_to((0, 0), epoch(1, 100, &[10, 11]), vec![]),
    );
    let lone = vec![epoch(2, 777, &[11])];
    assert_applied(&mut view, &change_to((1, 100), epoch(3, 300, &[11]), lone));
    let history = &view.volumes["v01"].sets[0].history;
    assert_eq!(
        history.iter().map(|past| past.id).collect::<Vec<_>>(),
        [100, 777]
    );
    for number in 4..200 {
        let expect = (number - 1, 100 * (number - 1));
        assert_applied(
            &mut view,
            &change_to(expect, epoch(number, 100 * number, &[10, 11]), vec![]),
        );
    }
    let history = &view.volumes["v01"].sets[0].history;
    assert_eq!(history.len(), ANCESTRY_MAX);
    assert_eq!(history.last().unwrap().number, 198);
}

#[test]
fn a_peer_with_bricks_cannot_be_removed() {
    let mut view = two_peers();
    assert_applied(&mut view, &put(3, "gfs03"));
    let remove = |id| command(What::RemovePeer(RemovePeer { id }));
    assert_rejected(
        &mut view,
        &remove(2),
        "Peer gfs02 hosts one or more bricks.",
    );
    assert_applied(&mut view, &remove(3));
    assert_rejected(&mut view, &remove(3), "is not part of cluster");
}

fn change(id: u64, command: Command) -> Change {
    Change { id, command }
}

#[test]
fn a_retried_proposal_gets_the_cached_reply_and_is_applied_once() {
    let mut state = State {
        view: two_peers(),
        ..State::default()
    };
    let start = change(5, set_status("v01", VolumeStatus::VolumeStarted));
    let first = state.apply(1, &start);
    assert_eq!(first.refusal, "");
    assert_eq!(state.apply(2, &start), first);
    let again = change(6, set_status("v01", VolumeStatus::VolumeStarted));
    assert!(state.apply(3, &again).refusal.contains("already started"));
    for id in 100..100 + 2 * REPLY_CACHE_MAX as u64 {
        state.apply(4, &change(id, put(1, "gfs01")));
    }
    assert_eq!(state.answers.len(), REPLY_CACHE_MAX);
}

#[test]
fn membership_tracks_peers_and_is_cleared_by_a_new_generation() {
    let mut state = State::default();
    state.apply(
        1,
        &change(1, command(What::FoundPool(FoundPool { pool: 9 }))),
    );
    state.apply(2, &change(2, put(1, "gfs01")));
    state.apply(3, &change(3, put(2, "gfs02")));
    state.apply(4, &change(4, put(3, "gfs03")));
    state.apply(
        5,
        &change(5, command(What::RemovePeer(RemovePeer { id: 3 }))),
    );
    assert_eq!(state.members, BTreeSet::from([1, 2]));
    assert_eq!(state.detached_at(3), Some(5));
    // A host that lost its data directory is a new peer; the old one must be removed first.
    for host in ["gfs02", "GFS02"] {
        let refusal = state.apply(6, &change(0, put(4, host))).refusal;
        assert!(refusal.contains("probe it again"), "{refusal}");
    }

    let view = state.view.clone();
    let index = view.index;
    let next = NewGeneration {
        generation: 2,
        view: Some(view),
    };
    let outcome = state.apply(1, &change(7, command(What::NewGeneration(next.clone()))));
    assert_eq!((outcome.refusal.as_str(), outcome.index), ("", index + 1));
    assert_eq!((state.view.generation, state.view.peers.len()), (2, 2));
    assert!(state.members.is_empty() && state.detached_at(3).is_none());
    let again = state.apply(2, &change(8, command(What::NewGeneration(next))));
    assert!(again.refusal.contains("is not newer"), "{}", again.refusal);
    assert_eq!(state.apply(3, &change(9, put(4, "gfs02"))).refusal, "");
}

#[test]
fn state_from_an_older_release_is_readable() {
    let state: State = serde_json::from_str(r#"{"view":{"index":3,"pool":9}}"#).unwrap();
    assert_eq!((state.view.index, state.view.pool), (3, 9));
    let json = serde_json::to_vec(&State {
        view: two_peers(),
        ..State::default()
    })
    .unwrap();
    assert_eq!(
        serde_json::from_slice::<State>(&json).unwrap().view,
        two_peers()
    );
}

// ------------------------------------------------------------ replace-brick

fn set_in_sync(view: &mut View, in_sync: &[u64]) {
    let now = view.volumes["v01"].sets[0]
        .epoch
        .clone()
        .unwrap_or_default();
    let replica = |brick: &u64| Copy {
        brick: *brick,
        incarnation: brick * 11,
    };
    let next = Epoch {
        number: now.number + 1,
        id: now.number + 100,
        in_sync: in_sync.iter().map(replica).collect(),
        primary: in_sync[0],
    };
    let change = command(What::ChangeEpoch(ChangeEpoch {
        volume: "v01".to_owned(),
        set: 0,
        expect_number: now.number,
        expect_id: now.id,
        next: Some(next),
        lone: vec![],
    }));
    assert_applied(view, &change);
}

fn new_brick(id: u64, peer: u64, path: &str) -> Brick {
    Brick {
        id,
        peer,
        path: path.to_owned(),
        status: BrickStatus::BrickUp as i32,
        disk: 0,
    }
}

/// Returns a view with v01 started on bricks 10 and 11, both in sync, and a spare peer gfs03.
fn started_with_a_spare() -> View {
    let mut view = two_peers();
    assert_applied(&mut view, &put(3, "gfs03"));
    assert_applied(&mut view, &set_status("v01", VolumeStatus::VolumeStarted));
    set_in_sync(&mut view, &[10, 11]);
    view
}
