//! Tests for changing a volume's replica count and for moving a replica set.

use mortar_proto::registry::{ChangeCopies, MoveSet, NewCopy};

use super::*;

fn change_replicas(replica: u32, add: &[(u32, Brick)], remove: &[u64]) -> Command {
    let new = |(set, brick): &(u32, Brick)| NewCopy {
        set: *set,
        brick: Some(brick.clone()),
    };
    command(What::ChangeCopies(ChangeCopies {
        volume: "v01".to_owned(),
        replica,
        add: add.iter().map(new).collect(),
        remove: remove.to_vec(),
        limits: None,
    }))
}

#[test]
fn a_replica_is_added_and_removed() {
    let mut view = started_with_a_spare();
    let epoch = view.volumes["v01"].sets[0].epoch.clone();
    let third = change_replicas(3, &[(0, new_brick(77, 3, "/b"))], &[]);
    assert_applied(&mut view, &third);
    let volume = view.volumes["v01"].clone();
    assert_eq!((volume.replica, volume.bricks.len()), (3, 3));
    assert_eq!(volume.sets[0].bricks, [10, 11, 77]);
    assert_eq!(
        volume.sets[0].epoch, epoch,
        "the new replica is not in sync"
    );
    // A retry succeeds and changes nothing.
    assert_applied(&mut view, &third);
    assert_eq!(view.volumes["v01"], volume);

    let fewer = change_replicas(2, &[], &[10]);
    assert_rejected(&mut view, &fewer, "is still in sync");
    set_in_sync(&mut view, &[11]);
    assert_applied(&mut view, &fewer);
    assert_applied(&mut view, &fewer);
    assert_eq!(view.volumes["v01"].sets[0].bricks, [11, 77]);
    assert_eq!(view.volumes["v01"].replica, 2);
    assert_rejected(
        &mut view,
        &change_replicas(1, &[], &[11]),
        "is still in sync",
    );
}

#[test]
fn an_invalid_replica_change_is_rejected() {
    let mut view = started_with_a_spare();
    let before = view.clone();
    let spare = || new_brick(77, 3, "/b");
    for (change, expected) in [
        (
            change_replicas(2, &[(0, spare())], &[]),
            "would have 3 bricks instead of 2",
        ),
        (
            change_replicas(3, &[(1, spare())], &[]),
            "has no replica set 1",
        ),
        (
            change_replicas(3, &[(0, new_brick(77, 4, "/b"))], &[]),
            "not part of the pool",
        ),
        (
            change_replicas(3, &[(0, new_brick(0, 3, "/b"))], &[]),
            "already part",
        ),
        (
            change_replicas(3, &[(0, new_brick(77, 1, "/bricks/v01"))], &[]),
            "already part",
        ),
        (
            change_replicas(4, &[(0, spare()), (0, new_brick(78, 3, "/b"))], &[]),
            "already part",
        ),
        (change_replicas(1, &[], &[9]), "is not part of volume v01"),
    ] {
        assert_rejected(&mut view, &change, expected);
        assert_eq!(view, before);
    }
}

#[test]
fn bricks_are_ordered_by_replica_set() {
    let mut view = two_peers();
    assert_applied(&mut view, &put(3, "gfs03"));
    let mut spread = volume("v01", 10);
    spread.replica = 1;
    spread.sets = vec![
        ReplicaSet {
            index: 0,
            bricks: vec![10],
            ..ReplicaSet::default()
        },
        ReplicaSet {
            index: 1,
            bricks: vec![11],
            ..ReplicaSet::default()
        },
    ];
    view.volumes.insert("v01".to_owned(), spread);
    let new = [(1, new_brick(78, 3, "/c")), (0, new_brick(77, 3, "/b"))];
    assert_applied(&mut view, &change_replicas(2, &new, &[]));
    let ids: Vec<u64> = view.volumes["v01"].bricks.iter().map(|it| it.id).collect();
    assert_eq!(ids, [10, 77, 11, 78]);
}

#[test]
fn a_set_moves_with_all_its_replicas() {
    let mut view = started_with_a_spare();
    let change = |add: &[Brick], remove: &[u64]| {
        command(What::MoveSet(MoveSet {
            replaces: 0,
            volume: "v01".to_owned(),
            set: 0,
            add: add.to_vec(),
            remove: remove.to_vec(),
            limits: None,
        }))
    };
    let new = [new_brick(77, 3, "/b"), new_brick(78, 1, "/more")];
    assert_rejected(
        &mut view,
        &change(&new[..1], &[]),
        "or 4 while it is being moved",
    );
    let begin = change(&new, &[]);
    assert_applied(&mut view, &begin);
    assert_applied(&mut view, &begin);
    let volume = &view.volumes["v01"];
    let set = &volume.sets[0];
    assert_eq!(
        volume.old_and_new_bricks(set),
        (&[10, 11][..], &[77, 78][..])
    );
    assert_eq!((volume.replica, view.level), (2, command_levels::MOVES));
    let end = change(&[], &[10, 11]);
    assert_rejected(&mut view, &end, "is still in sync");
    set_in_sync(&mut view, &[77, 78]);
    assert_rejected(&mut view, &change(&[], &[10]), "would have 3 bricks");
    assert_applied(&mut view, &end);
    assert_applied(&mut view, &end);
    assert_eq!(view.volumes["v01"].sets[0].bricks, [77, 78]);
    assert_eq!(view.volumes["v01"].bricks.len(), 2);
}
