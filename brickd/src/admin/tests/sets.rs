//! Tests of volumes with several replica sets.

use mortar_proto::control::{CopyRole, HealAction, PeerDetachRequest};
use mortar_proto::registry::VolumeStatus;
use mortar_proto::registry::command::What;

use super::fixture::Pool;
use super::{create, heal, refused, start};

const BRICKS: [&str; 4] = ["gfs01:/a", "gfs02:/a", "gfs01:/b", "gfs02:/b"];
const OTHERS: [&str; 4] = ["gfs01:/c", "gfs02:/c", "gfs01:/d", "gfs02:/d"];
const ONE_SIDE: &str = "continues with one host's data";

#[tokio::test]
async fn bricks_that_follow_each_other_are_a_set() {
    let pool = Pool::new().await;
    let made = pool.admin.create_volume(create("v01", 2, &BRICKS)).await;
    let words = made.unwrap();
    assert!(words.contains("distributed over 2 replica sets"), "{words}");
    let volume = pool.volume("v01");
    let ids: Vec<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    let sets: Vec<&[u64]> = volume.sets.iter().map(|set| &set.bricks[..]).collect();
    assert_eq!(sets, [&ids[..2], &ids[2..]]);
    assert_eq!(volume.layout.len(), 2);

    let mixed = ["gfs01:/c", "gfs01:/d", "gfs02:/c", "gfs02:/d"];
    let refusal = refused(&pool, create("v02", 2, &mixed)).await;
    assert!(refusal.contains("present on the same server"), "{refusal}");
    let words = pool.admin.create_volume(create("v02", 1, &mixed)).await;
    let words = words.unwrap();
    assert!(words.contains("each file on only one of them"), "{words}");
}

#[tokio::test]
async fn two_hosts_may_hold_several_sets() {
    let pool = Pool::new().await;
    let detach = PeerDetachRequest {
        host: "gfs03".to_owned(),
        force: true,
    };
    let made = pool.admin.create_volume(create("v01", 2, &BRICKS)).await;
    assert!(!made.unwrap().contains(ONE_SIDE), "a third peer breaks the tie");
    pool.admin.detach(detach).await.unwrap();
    let made = pool.admin.create_volume(create("v02", 2, &OTHERS)).await;
    let words = made.unwrap();
    assert!(words.contains(ONE_SIDE), "{words}");
}

/// The other replica sets may keep serving throughout.
#[tokio::test]
async fn a_set_that_nobody_serves_says_what_helps_and_is_helped() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.part("v");
    pool.there.set_role(CopyRole::CopyWaiting);
    let told = pool.admin.volume_status("v").await.bricks;
    assert_eq!(told[0].detail, "");
    let trust = "'mortar volume start v force gfs02:/b'";
    assert!(told[1].detail.contains(trust), "{}", told[1].detail);

    let refusal = pool.admin.start_volume(start("v", true, "")).await;
    let words = refusal.unwrap_err().0;
    let unserved = "no replica of replica set 1 can become primary: gfs02:/b";
    assert!(
        words.contains(unserved) && !words.contains("gfs01"),
        "{words}"
    );
    let refusal = pool.admin.start_volume(start("v", true, "gfs01:/b")).await;
    let words = refusal.unwrap_err().0;
    assert!(
        words.contains("replica set 0 of volume v already has a primary"),
        "{words}"
    );
    let trusted = pool.admin.start_volume(start("v", true, "gfs02:/b"));
    trusted.await.unwrap();
    let Some(What::ChangeEpoch(change)) = pool.registry.last_epoch_change() else {
        panic!("no epoch was proposed")
    };
    assert_eq!(change.set, 1);
}

#[tokio::test]
async fn a_report_tells_the_set_of_each_brick() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.part("v");
    let info = pool.admin.heal_volume(heal("v", HealAction::HealInfo));
    let sets: Vec<u32> = info.await.bricks.iter().map(|brick| brick.set).collect();
    assert_eq!(sets, [0, 1]);
}
