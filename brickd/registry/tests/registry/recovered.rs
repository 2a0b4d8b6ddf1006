//! `registry recover` on one or both peers, and the behaviour of peers that return afterwards.

use brickd_registry::{GenerationStatus, ProbeOutcome, Timing};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, DeleteVolume};

use super::{Host, create, kill_all, leader, option, pool, slow, wait, wait_for_convergence};

const PROBED_BY: &str = "run 'mortar peer probe 127.0.0.1' on 127.0.0.1";

async fn recover(host: &Host) {
    wait("recovery", || async {
        host.registry.recover(true, Vec::new()).await.ok()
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

async fn wait_until_superseded(host: &Host) {
    wait("the peer to detect the newer generation", || async {
        is_superseded(host).then_some(())
    })
    .await;
}

fn is_superseded(host: &Host) -> bool {
    matches!(
        host.registry.generation_status(),
        GenerationStatus::Superseded(_)
    )
}

/// Starts a pool of two hosts with one volume.
async fn two_host_pool(timing: Timing) -> Vec<Host> {
    let hosts = pool(2, timing).await;
    let ids = [hosts[0].id(), hosts[1].id()];
    let created = hosts[0].registry.propose(create("v01", &ids)).await;
    assert_eq!(created.unwrap().refusal, "");
    wait_for_convergence(&hosts).await;
    hosts
}

/// A returning peer detects that its generation is superseded, persists that, and refuses to start
/// a competing generation.
#[tokio::test(flavor = "multi_thread")]
async fn a_returning_peer_is_superseded_until_it_is_probed() {
    let mut hosts = two_host_pool(slow()).await;
    let lost = hosts.pop().unwrap().kill().await;
    let survivor = hosts.pop().unwrap();
    recover(&survivor).await;
    change(&survivor, "new").await;
    assert_eq!(
        survivor.registry.generation_status(),
        GenerationStatus::Current
    );

    let lost = Host::restart(lost).await;
    wait_until_superseded(&lost).await;
    let error = lost
        .registry
        .recover(true, Vec::new())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("generation 2"), "{error}");
    let error = lost.probe(&survivor).await.unwrap_err().to_string();
    assert!(error.contains(PROBED_BY), "{error}");

    let survivor = survivor.kill().await;
    let lost = Host::restart(lost.kill().await).await;
    assert!(
        is_superseded(&lost),
        "the status is persisted: no other peer is up"
    );
    let survivor = Host::restart(survivor).await;
    let joined = wait("the recovered peer to become leader", || async {
        survivor.probe(&lost).await.ok()
    })
    .await;
    assert!(matches!(joined, ProbeOutcome::Joined(_)), "{joined}");
    assert_eq!(lost.registry.generation_status(), GenerationStatus::Current);
    let hosts = vec![survivor, lost];
    wait_for_convergence(&hosts).await;
    assert_eq!(value(&hosts[1]), "new");
    kill_all(hosts).await;
}

/// If the newer generation is permanently lost, the superseded peer recovers into a still higher
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_peer_can_be_recovered_when_the_others_are_lost() {
    let mut hosts = two_host_pool(slow()).await;
    let lost = hosts.pop().unwrap().kill().await;
    let survivor = hosts.pop().unwrap();
    recover(&survivor).await;
    let lost = Host::restart(lost).await;
    wait_until_superseded(&lost).await;
    let survivor = survivor.kill().await;
    recover(&lost).await;
    assert_eq!(lost.registry.generation_status(), GenerationStatus::Current);
    assert_eq!(lost.registry.view().generation, 3);
    let survivor = Host::restart(survivor).await;
    wait_until_superseded(&survivor).await;
    kill_all(vec![survivor, lost]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn separately_recovered_peers_merge_when_one_probes_the_other() {
    let mut dead = Vec::new();
    for host in two_host_pool(slow()).await {
        dead.push(host.kill().await);
    }
    // Each peer recovers while the other is down.
    for at in 0..2 {
        let host = Host::restart(dead.remove(0)).await;
        recover(&host).await;
        change(&host, &format!("side {at}")).await;
        dead.push(host.kill().await);
    }
    let one = Host::restart(dead.remove(0)).await;
    let two = Host::restart(dead.remove(0)).await;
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
    let created = two.registry.propose(create("mine", &[two.id()])).await;
    assert_eq!(created.unwrap().refusal, "");
    let refused = one.probe(&two).await.unwrap_err().to_string();
    assert!(refused.contains("/bricks/mine of volume mine"), "{refused}");
    let volume = "mine".to_owned();
    let delete = Command {
        what: Some(What::DeleteVolume(DeleteVolume { volume })),
    };
    assert_eq!(two.registry.propose(delete).await.unwrap().refusal, "");
    let joined = one.probe(&two).await.unwrap();
    assert!(matches!(joined, ProbeOutcome::Joined(_)), "{joined}");
    let hosts = vec![one, two];
    wait_for_convergence(&hosts).await;
    assert_eq!(value(&hosts[1]), "side 0");
    // Higher than both earlier generations, because clients follow the highest they have seen.
    assert_eq!(hosts[1].registry.view().generation, 3);
    let again = hosts[1].probe(&hosts[0]).await.unwrap();
    assert!(
        matches!(again, ProbeOutcome::AlreadyMember { .. }),
        "{again}"
    );
    kill_all(hosts).await;
}

/// A follower learns of a commit only from the leader's next message, which here never arrives.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_keeps_the_last_acknowledged_change() {
    let timing = Timing {
        heartbeat_ms: 1000,
        election_min_ms: 3000,
        election_max_ms: 4000,
        ..slow()
    };
    let mut hosts = two_host_pool(timing).await;
    let status = hosts[0].registry.status().await.unwrap();
    let old_leader = hosts.remove(leader(&hosts, &status));
    let survivor = hosts.remove(0);
    change(&old_leader, "acknowledged").await;
    old_leader.kill().await;
    recover(&survivor).await;
    assert_eq!(value(&survivor), "acknowledged");
    survivor.kill().await;
}
