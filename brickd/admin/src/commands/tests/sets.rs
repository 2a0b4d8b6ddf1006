//! Tests of volumes with several replica sets.

use mortar_proto::control::{
    CopyRole, HealAction, PeerDetachRequest, RemoveBrickStep, VolumeRemoveBrickRequest,
};
use mortar_proto::registry::VolumeStatus;
use mortar_proto::registry::command::What;

use super::fixture::Pool;
use super::{create, create_error, heal, start};

const BRICKS: [&str; 4] = ["gfs01:/a", "gfs02:/a", "gfs01:/b", "gfs02:/b"];
const OTHERS: [&str; 4] = ["gfs01:/c", "gfs02:/c", "gfs01:/d", "gfs02:/d"];
const TWO_PEER_WARNING: &str = "continues with one host's data";

#[tokio::test]
async fn consecutive_bricks_form_a_replica_set() {
    let pool = Pool::new().await;
    let created = pool.admin.create_volume(create("v01", 2, &BRICKS)).await;
    let message = created.unwrap();
    assert!(
        message.contains("distributed over 2 replica sets"),
        "{message}"
    );
    let volume = pool.volume("v01");
    let ids: Vec<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    let sets: Vec<&[u64]> = volume.sets.iter().map(|set| &set.bricks[..]).collect();
    assert_eq!(sets, [&ids[..2], &ids[2..]]);
    assert_eq!(volume.layout.len(), 2);

    let mixed = ["gfs01:/c", "gfs01:/d", "gfs02:/c", "gfs02:/d"];
    let refusal = create_error(&pool, create("v02", 2, &mixed)).await;
    assert!(refusal.contains("present on the same server"), "{refusal}");
    let message = pool.admin.create_volume(create("v02", 1, &mixed)).await;
    let message = message.unwrap();
    assert!(
        message.contains("each file on only one of them"),
        "{message}"
    );
}

#[tokio::test]
async fn several_sets_on_two_peers_are_allowed_with_a_warning() {
    let pool = Pool::new().await;
    let detach = PeerDetachRequest {
        host: "gfs03".to_owned(),
        force: true,
    };
    let created = pool.admin.create_volume(create("v01", 2, &BRICKS)).await;
    assert!(
        !created.unwrap().contains(TWO_PEER_WARNING),
        "a third peer breaks the tie"
    );
    pool.admin.detach(detach).await.unwrap();
    let created = pool.admin.create_volume(create("v02", 2, &OTHERS)).await;
    let message = created.unwrap();
    assert!(message.contains(TWO_PEER_WARNING), "{message}");
}

/// The other replica sets may keep serving throughout.
#[tokio::test]
async fn set_without_primary_gets_advice_and_can_be_force_started() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.split_into_single_brick_sets("v");
    pool.remote.set_role(CopyRole::CopyWaiting);
    let states = pool.admin.volume_status("v").await.bricks;
    assert_eq!(states[0].detail, "");
    let trust = "'mortar volume start v force gfs02:/b'";
    assert!(states[1].detail.contains(trust), "{}", states[1].detail);

    let refusal = pool.admin.start_volume(start("v", true, "")).await;
    let message = refusal.unwrap_err().0;
    let unserved = "no replica of replica set 1 can become primary: gfs02:/b";
    assert!(
        message.contains(unserved) && !message.contains("gfs01"),
        "{message}"
    );
    let refusal = pool.admin.start_volume(start("v", true, "gfs01:/b")).await;
    let message = refusal.unwrap_err().0;
    assert!(
        message.contains("replica set 0 of volume v already has a primary"),
        "{message}"
    );
    let trusted = pool.admin.start_volume(start("v", true, "gfs02:/b"));
    trusted.await.unwrap();
    let Some(What::ChangeEpoch(change)) = pool.registry.last_epoch_change() else {
        panic!("no epoch was proposed")
    };
    assert_eq!(change.set, 1);
}

#[tokio::test]
async fn heal_report_includes_the_set_of_each_brick() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.split_into_single_brick_sets("v");
    let info = pool.admin.heal_volume(heal("v", HealAction::HealInfo));
    let sets: Vec<u32> = info.await.bricks.iter().map(|brick| brick.set).collect();
    assert_eq!(sets, [0, 1]);
}

#[tokio::test]
async fn stored_move_of_a_set_ends_with_its_commit() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/old"), ("gfs02", "/new")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.set_replica_count("v", 1);
    let remove = |step: RemoveBrickStep| {
        pool.admin.move_set(VolumeRemoveBrickRequest {
            volume: "v".to_owned(),
            bricks: vec!["gfs01:/old".to_owned()],
            step: step.into(),
            ..VolumeRemoveBrickRequest::default()
        })
    };
    let why = remove(RemoveBrickStep::RemoveStart).await.unwrap_err().0;
    assert!(why.contains("finish the move first"), "{why}");

    pool.set_in_sync("v", &[0]);
    let why = remove(RemoveBrickStep::RemoveCommit).await.unwrap_err().0;
    assert!(why.contains("not been fully copied to gfs02:/new"), "{why}");

    pool.set_in_sync("v", &[0, 1]);
    let done = remove(RemoveBrickStep::RemoveCommit).await.unwrap();
    assert!(done.starts_with("gfs01:/old is no longer in use"), "{done}");
    let paths = Vec::from_iter(pool.volume("v").bricks.into_iter().map(|it| it.path));
    assert_eq!(paths, ["/new"]);
}
