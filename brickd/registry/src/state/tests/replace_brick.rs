//! Tests for replacing a brick.

use super::*;

fn replace(brick: u64, with: Brick) -> Command {
    command(What::ReplaceBrick(ReplaceBrick {
        volume: "v01".to_owned(),
        brick,
        with: Some(with),
        limits: Some(Limits {
            links: 500,
            xattr_bytes: 0,
            file_bytes: 1 << 40,
            ..Limits::default()
        }),
    }))
}

#[test]
fn an_evicted_brick_is_replaced_in_place() {
    let mut view = started_with_a_spare();
    view.volumes.get_mut("v01").unwrap().limits = Some(Limits {
        links: 65_000,
        xattr_bytes: 4_000,
        file_bytes: 1 << 30,
        ..Limits::default()
    });
    let spare = replace(10, new_brick(77, 3, "/b"));
    assert_rejected(&mut view, &spare, "is still in sync");
    set_in_sync(&mut view, &[11]);
    let epoch = view.volumes["v01"].sets[0].epoch.clone();
    assert_applied(&mut view, &spare);
    let volume = view.volumes["v01"].clone();
    assert_eq!(volume.sets[0].bricks, [77, 11]);
    assert_eq!(volume.bricks[0], new_brick(77, 3, "/b"));
    assert_eq!(
        volume.sets[0].epoch, epoch,
        "the new replica is not in sync"
    );
    let limits = volume.limits.unwrap();
    assert_eq!(
        (limits.links, limits.xattr_bytes, limits.file_bytes),
        (500, 4_000, 1 << 30),
        "the limits that all disks support"
    );
    // A retry succeeds, and the old brick's peer can be detached.
    assert_applied(&mut view, &spare);
    assert_eq!(view.volumes["v01"], volume);
    assert_applied(&mut view, &command(What::RemovePeer(RemovePeer { id: 1 })));
    // The old brick cannot appear in a new epoch.
    let back = ChangeEpoch {
        volume: "v01".to_owned(),
        set: 0,
        expect_number: 2,
        expect_id: 101,
        next: Some(Epoch {
            number: 3,
            id: 1,
            in_sync: vec![Copy {
                brick: 10,
                incarnation: 110,
            }],
            primary: 10,
        }),
        lone: vec![],
    };
    assert_rejected(
        &mut view,
        &command(What::ChangeEpoch(back)),
        "not part of replica set 0",
    );
}

#[test]
fn the_same_path_with_a_new_id_is_a_new_brick() {
    let mut view = started_with_a_spare();
    set_in_sync(&mut view, &[10]);
    assert_applied(&mut view, &replace(11, new_brick(78, 2, "/bricks/v01")));
    assert_eq!(view.volumes["v01"].sets[0].bricks, [10, 78]);
}

#[test]
fn replace_brick_rejects_data_loss_and_invalid_bricks() {
    let mut view = started_with_a_spare();
    set_in_sync(&mut view, &[11]);
    let spare = || new_brick(77, 3, "/b");
    assert_rejected(
        &mut view,
        &replace(11, spare()),
        "it is the only in-sync replica",
    );
    assert_rejected(&mut view, &replace(9, spare()), "is not part of volume v01");
    assert_rejected(
        &mut view,
        &replace(10, new_brick(77, 4, "/b")),
        "not part of the pool",
    );
    assert_rejected(
        &mut view,
        &replace(10, new_brick(77, 2, "/bricks/v01")),
        "gfs02:/bricks/v01 is already part of a volume: v01",
    );
    for id in [0, 10] {
        assert_rejected(
            &mut view,
            &replace(10, new_brick(id, 3, "/b")),
            "is zero or a duplicate",
        );
    }
    assert_rejected(
        &mut view,
        &replace(10, new_brick(11, 3, "/b")),
        "already part of a volume",
    );
    assert_applied(&mut view, &set_status("v01", VolumeStatus::VolumeStopped));
    assert_rejected(&mut view, &replace(10, spare()), "not in the started state");
    let mut never_served = two_peers();
    assert_applied(
        &mut never_served,
        &set_status("v01", VolumeStatus::VolumeStarted),
    );
    assert_rejected(
        &mut never_served,
        &replace(10, new_brick(77, 2, "/b")),
        "only in-sync replica",
    );
}
