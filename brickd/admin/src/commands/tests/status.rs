//! Tests of `volume status` and `heal info`, including their staleness warnings.

use mortar_proto::control::{CopyRole, HealAction};
use mortar_proto::registry::VolumeStatus;

use super::fixture::Pool;
use super::heal;

#[tokio::test]
async fn stale_status_is_corrected_or_flagged() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    // The registry has evicted gfs01, which still reports itself as primary.
    pool.set_in_sync("v", &[1]);
    let status = pool.admin.volume_status("v").await;
    assert_eq!(status.note, "");
    let [evicted, in_sync] = &status.bricks[..] else {
        panic!("{status:?}")
    };
    assert_eq!(evicted.role(), CopyRole::CopyOut);
    assert_eq!(
        evicted.detail,
        "not in sync; the brick has been evicted from its replica set but has not noticed yet"
    );
    assert_eq!(
        (in_sync.role(), in_sync.detail.as_str()),
        (CopyRole::CopyPrimary, "")
    );

    pool.registry
        .lose_quorum("no quorum: 1 of 3 voters reachable");
    let note = "this volume status may be stale: no quorum: 1 of 3 voters reachable";
    assert_eq!(pool.admin.volume_status("v").await.note, note);
    assert_eq!(pool.admin.volume_status("").await.note, note);
    let info = pool
        .admin
        .heal_volume(heal("v", HealAction::HealInfo))
        .await;
    assert_eq!(info.done.unwrap().message, note);
}

/// A brick that serves in a different pool generation is reported as offline.
#[tokio::test]
async fn peer_of_another_generation_is_reported_as_needing_a_probe() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.registry.apart.lock().insert(2);
    let status = pool.admin.volume_status("v").await;
    let [here, apart] = &status.bricks[..] else {
        panic!("{status:?}")
    };
    assert_eq!(
        (here.role(), here.detail.as_str()),
        (CopyRole::CopyPrimary, "")
    );
    assert_eq!((apart.role(), apart.online), (CopyRole::CopyOut, false));
    assert!(
        apart.detail.contains("peer probe gfs02"),
        "{}",
        apart.detail
    );
    let peers = pool.admin.peer_status().await.peers;
    let states: Vec<&str> = peers.iter().map(|peer| peer.state.as_str()).collect();
    assert!(states[0] == "Peer in Cluster" && states[1].contains("peer probe gfs02"));
}

/// Without a primary, the status of each waiting replica shows the command that makes it serve.
#[tokio::test]
async fn volume_without_primary_reports_recovery_advice() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.local.set_role(CopyRole::CopyWaiting);
    let detail = async || pool.admin.volume_status("v").await.bricks[0].detail.clone();
    assert_eq!(detail().await, "", "the other replica is serving");
    pool.remote.set_role(CopyRole::CopyWaiting);
    let trust = "'mortar volume start v force gfs01:/b'";
    let advice = detail().await;
    assert!(
        advice.contains(trust) && !advice.contains("recover"),
        "{advice}"
    );
    assert!(!advice.contains("never fully healed"), "{advice}");
    pool.set_in_sync("v", &[1]);
    let advice = detail().await;
    assert!(
        advice.contains(trust) && advice.contains("never fully healed"),
        "{advice}"
    );
    pool.set_in_sync("v", &[0]);
    pool.registry
        .lose_quorum("no quorum: 1 of 2 voters reachable");
    let advice = detail().await;
    let recover = "run 'mortar registry recover --force' on gfs01, then 'mortar volume start";
    assert!(
        advice.contains(trust) && advice.contains(recover),
        "{advice}"
    );
}

#[tokio::test]
async fn status_covers_all_missing_and_stopped_volumes() {
    let pool = Pool::new().await;
    pool.add_volume("b", &[("gfs02", "/b")], VolumeStatus::VolumeStarted);
    pool.add_volume("a", &[("gfs01", "/a")], VolumeStatus::VolumeStopped);
    let all = pool.admin.volume_status("").await;
    let names: Vec<&str> = all
        .others
        .iter()
        .map(|one| one.volume.as_ref().unwrap().name.as_str())
        .collect();
    assert_eq!(names, ["a", "b"]);
    assert_eq!(
        all.others[0].problem.as_ref().unwrap().message,
        "Volume a is not started"
    );
    assert!(all.others[1].problem.is_none() && all.others[1].bricks[0].online);
    let absent = pool.admin.volume_status("c").await.problem.unwrap();
    assert_eq!(absent.message, "Volume c does not exist");
}

#[test]
fn a_cause_that_many_sets_share_is_stated_once_and_without_destructive_advice() {
    use crate::commands::force_start::{Quorum, add_advice, explain_no_primary};
    use mortar_proto::control::{BrickState, CopyReason};
    use mortar_proto::registry::{ReplicaSet, Volume};

    let sets = (0..48).map(|index| ReplicaSet {
        index,
        bricks: [0, 1].map(|it| 2 * u64::from(index) + it).into(),
        ..ReplicaSet::default()
    });
    let volume = Volume {
        status: VolumeStatus::VolumeStarted.into(),
        sets: sets.collect(),
        ..Volume::default()
    };
    let waiting = |id| BrickState {
        id,
        host: format!("gfs{id}"),
        path: "/b".to_owned(),
        incarnation: 1,
        role: CopyRole::CopyWaiting.into(),
        reason: CopyReason::ReasonRegistry.into(),
        detail: "waiting for registry quorum".to_owned(),
        ..BrickState::default()
    };
    for quorum in [Quorum::Reachable, Quorum::Slow, Quorum::Missing] {
        let mut bricks = Vec::from_iter((0..96).map(waiting));
        add_advice(&volume, &mut bricks, quorum);
        assert_eq!(
            bricks[0].detail.contains("force"),
            quorum == Quorum::Missing
        );
        let message = explain_no_primary(&Vec::from_iter(&volume.sets), &volume, &bricks);
        assert!(
            message.len() < 400 && !message.contains("force"),
            "{message}"
        );
        assert_eq!(message.matches("registry quorum").count(), 1);
        assert_eq!(
            mortar_admin_common::health::problems_of_bricks(&bricks).len(),
            1
        );
    }
}

#[tokio::test]
async fn member_that_is_too_old_is_named_with_the_fix() {
    let pool = Pool::new().await;
    pool.registry.remove_peer(3);
    pool.remote.set_release("0.4.0", 27);
    let words = "gfs02 runs Mortar 0.4.0, which is too old for this pool";
    let cure = "upgrade Mortar on gfs02 to 0.5.0 or later";
    let state = format!("{words}: {cure}");
    let overview = pool.admin.pool_overview().await;
    assert_eq!(overview.peers[1].state, state);
    assert_eq!(overview.problems, [state]);
    let findings = pool.admin.doctor().await.findings;
    let found = findings.iter().find(|it| it.words == words);
    assert!(
        found.is_some_and(|it| it.is_fault && it.cure == cure),
        "{findings:?}"
    );

    pool.remote.set_release("0.5.0", 35);
    let overview = pool.admin.pool_overview().await;
    assert_eq!(overview.peers[1].state, "Peer in Cluster");
    assert!(overview.problems.is_empty(), "{:?}", overview.problems);
}
