//! `registry recover` on one or both peers, and the behaviour of peers that return afterwards.

use brickd::registry::{Invited, Standing, Timing};
use mortar_proto::registry::{Command, DeleteVolume, command::What};

use super::{Host, agree, create, end, leader, option, pool, slow, wait};

const PROBED_BY: &str = "run 'mortar peer probe 127.0.0.1' on 127.0.0.1";

async fn recover(host: &Host) {
    wait("recovery", || async {
        host.registry.recover(true).await.ok()
    })
    .await;
}

async fn change(host: &Host, value: &str) {
    let changed = host.registry.propose(option("v01", value)).await;
    assert_eq!(changed.unwrap().refusal, "");
}

fn value(host: &Host) -> String {
    host.registry.view().volumes["v01"].options["test.key"].clone()
}

async fn left_behind(host: &Host) {
    wait("the peer to detect the newer generation", || async {
        is_left_behind(host).then_some(())
    })
    .await;
}

fn is_left_behind(host: &Host) -> bool {
    matches!(host.registry.standing(), Standing::LeftBehind(_))
}

/// Starts a pool of two hosts with one volume.
async fn two(timing: Timing) -> Vec<Host> {
    let hosts = pool(2, timing).await;
    let ids = [hosts[0].id(), hosts[1].id()];
    let made = hosts[0].registry.propose(create("v01", &ids)).await;
    assert_eq!(made.unwrap().refusal, "");
    agree(&hosts).await;
    hosts
}

/// A returning peer detects that its generation is superseded, persists that, and refuses to start
/// a competing generation.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_away_is_left_behind_until_it_is_probed() {
    let mut hosts = two(slow()).await;
    let lost = hosts.pop().unwrap().kill().await;
    let left = hosts.pop().unwrap();
    recover(&left).await;
    change(&left, "new").await;
    assert_eq!(left.registry.standing(), Standing::Newest);

    let lost = Host::revive(lost).await;
    left_behind(&lost).await;
    let error = lost.registry.recover(true).await.unwrap_err().to_string();
    assert!(error.contains("generation 2"), "{error}");
    let error = lost.probe(&left).await.unwrap_err().to_string();
    assert!(error.contains(PROBED_BY), "{error}");

    let left = left.kill().await;
    let lost = Host::revive(lost.kill().await).await;
    assert!(is_left_behind(&lost), "the status is persisted: no other peer is up");
    let left = Host::revive(left).await;
    let joined = wait("the recovered peer to become leader", || async {
        left.probe(&lost).await.ok()
    })
    .await;
    assert!(matches!(joined, Invited::Joined(_)), "{joined}");
    assert_eq!(lost.registry.standing(), Standing::Newest);
    let hosts = vec![left, lost];
    agree(&hosts).await;
    assert_eq!(value(&hosts[1]), "new");
    end(hosts).await;
}

/// If the newer generation is permanently lost, the superseded peer recovers into a still higher
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_left_behind_can_be_recovered_when_the_others_are_lost() {
    let mut hosts = two(slow()).await;
    let lost = hosts.pop().unwrap().kill().await;
    let left = hosts.pop().unwrap();
    recover(&left).await;
    let lost = Host::revive(lost).await;
    left_behind(&lost).await;
    let left = left.kill().await;
    recover(&lost).await;
    assert_eq!(lost.registry.standing(), Standing::Newest);
    assert_eq!(lost.registry.view().generation, 3);
    let left = Host::revive(left).await;
    left_behind(&left).await;
    end(vec![left, lost]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_recovered_are_one_pool_when_one_probes_the_other() {
    let mut dead = Vec::new();
    for host in two(slow()).await {
        dead.push(host.kill().await);
    }
    // Each peer recovers while the other is down.
    for at in 0..2 {
        let host = Host::revive(dead.remove(0)).await;
        recover(&host).await;
        change(&host, &format!("side {at}")).await;
        dead.push(host.kill().await);
    }
    let one = Host::revive(dead.remove(0)).await;
    let two = Host::revive(dead.remove(0)).await;
    wait("each peer to lead its own generation", || async {
        let both = (one.registry.barrier().await, two.registry.barrier().await);
        (both.0.is_ok() && both.1.is_ok()).then_some(())
    })
    .await;
    assert_eq!(
        (value(&one), value(&two)),
        ("side 0".into(), "side 1".into())
    );
    // A volume that exists on only one side is not dropped silently.
    let made = two.registry.propose(create("mine", &[two.id()])).await;
    assert_eq!(made.unwrap().refusal, "");
    let refused = one.probe(&two).await.unwrap_err().to_string();
    assert!(refused.contains("/bricks/mine of volume mine"), "{refused}");
    let volume = "mine".to_owned();
    let delete = Command {
        what: Some(What::DeleteVolume(DeleteVolume { volume })),
    };
    assert_eq!(two.registry.propose(delete).await.unwrap().refusal, "");
    let joined = one.probe(&two).await.unwrap();
    assert!(matches!(joined, Invited::Joined(_)), "{joined}");
    let hosts = vec![one, two];
    agree(&hosts).await;
    assert_eq!(value(&hosts[1]), "side 0");
    // Higher than both earlier generations, because clients follow the highest they have seen.
    assert_eq!(hosts[1].registry.view().generation, 3);
    let again = hosts[1].probe(&hosts[0]).await.unwrap();
    assert!(matches!(again, Invited::Already { .. }), "{again}");
    end(hosts).await;
}

/// A follower learns of a commit only from the leader's next message, which here never arrives.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_last_is_known_to_who_recovers() {
    let timing = Timing {
        heartbeat_ms: 1000,
        election_min_ms: 3000,
        election_max_ms: 4000,
        ..slow()
    };
    let mut hosts = two(timing).await;
    let status = hosts[0].registry.status().await.unwrap();
    let leads = hosts.remove(leader(&hosts, &status));
    let left = hosts.remove(0);
    change(&leads, "acknowledged").await;
    leads.kill().await;
    recover(&left).await;
    assert_eq!(value(&left), "acknowledged");
    left.kill().await;
}
