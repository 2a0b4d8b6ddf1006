//! Tests for changing a volume's replica count and for moving a replica set.

use mortar_proto::registry::{ChangeCopies, MoveSet, NewCopy};
use mortar_proto::wire::LEVEL_MOVES;

use super::*;

fn copies(replica: u32, add: &[(u32, Brick)], remove: &[u64]) -> Command {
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
fn a_set_gets_a_copy_and_loses_one() {
    let mut view = started_with_a_spare();
    let epoch = view.volumes["v01"].sets[0].epoch.clone();
    let third = copies(3, &[(0, new_brick(77, 3, "/b"))], &[]);
    done(&mut view, &third);
    let volume = view.volumes["v01"].clone();
    assert_eq!((volume.replica, volume.bricks.len()), (3, 3));
    assert_eq!(volume.sets[0].bricks, [10, 11, 77]);
    assert_eq!(volume.sets[0].epoch, epoch, "the new replica is not in sync");
    // A retry succeeds and changes nothing.
    done(&mut view, &third);
    assert_eq!(view.volumes["v01"], volume);

    let fewer = copies(2, &[], &[10]);
    refused(&mut view, &fewer, "is still in sync");
    put_in_epoch(&mut view, &[11]);
    done(&mut view, &fewer);
    done(&mut view, &fewer);
    assert_eq!(view.volumes["v01"].sets[0].bricks, [11, 77]);
    assert_eq!(view.volumes["v01"].replica, 2);
    refused(&mut view, &copies(1, &[], &[11]), "is still in sync");
}

#[test]
fn what_makes_no_sense_changes_nothing() {
    let mut view = started_with_a_spare();
    let before = view.clone();
    let spare = || new_brick(77, 3, "/b");
    for (change, words) in [
        (
            copies(2, &[(0, spare())], &[]),
            "would have 3 bricks instead of 2",
        ),
        (copies(3, &[(1, spare())], &[]), "has no replica set 1"),
        (
            copies(3, &[(0, new_brick(77, 4, "/b"))], &[]),
            "not part of the pool",
        ),
        (
            copies(3, &[(0, new_brick(0, 3, "/b"))], &[]),
            "already part",
        ),
        (
            copies(3, &[(0, new_brick(77, 1, "/bricks/v01"))], &[]),
            "already part",
        ),
        (
            copies(4, &[(0, spare()), (0, new_brick(78, 3, "/b"))], &[]),
            "already part",
        ),
        (copies(1, &[], &[9]), "is not part of volume v01"),
    ] {
        refused(&mut view, &change, words);
        assert_eq!(view, before);
    }
}

#[test]
fn the_bricks_of_a_set_follow_each_other() {
    let mut view = two_peers();
    done(&mut view, &put(3, "gfs03"));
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
    done(&mut view, &copies(2, &new, &[]));
    let ids: Vec<u64> = view.volumes["v01"].bricks.iter().map(|it| it.id).collect();
    assert_eq!(ids, [10, 77, 11, 78]);
}

#[test]
fn a_set_moves_with_all_its_copies() {
    let mut view = started_with_a_spare();
    let change = |add: &[Brick], remove: &[u64]| {
        command(What::MoveSet(MoveSet {
            volume: "v01".to_owned(),
            set: 0,
            add: add.to_vec(),
            remove: remove.to_vec(),
            limits: None,
        }))
    };
    let new = [new_brick(77, 3, "/b"), new_brick(78, 1, "/more")];
    refused(&mut view, &change(&new[..1], &[]), "or 4 while it moves");
    let begin = change(&new, &[]);
    done(&mut view, &begin);
    done(&mut view, &begin);
    let volume = &view.volumes["v01"];
    let set = &volume.sets[0];
    assert_eq!(volume.old_and_new(set), (&[10, 11][..], &[77, 78][..]));
    assert_eq!((volume.replica, view.level), (2, LEVEL_MOVES));
    let end = change(&[], &[10, 11]);
    refused(&mut view, &end, "is still in sync");
    put_in_epoch(&mut view, &[77, 78]);
    refused(&mut view, &change(&[], &[10]), "would have 3 bricks");
    done(&mut view, &end);
    done(&mut view, &end);
    assert_eq!(view.volumes["v01"].sets[0].bricks, [77, 78]);
    assert_eq!(view.volumes["v01"].bricks.len(), 2);
}
