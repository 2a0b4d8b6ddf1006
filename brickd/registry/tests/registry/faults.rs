//! Leader failure, quorum loss and forced recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use brickd_registry::{ProbeOutcome, RegistryError, Timing};

use super::{Host, create, kill_all, leader, option, pool, slow, wait, wait_for_convergence};

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_the_view_is_readable_and_changes_are_rejected() {
    let mut hosts = pool(2, slow()).await;
    let ids = [hosts[0].id(), hosts[1].id()];
    assert_eq!(
        hosts[0]
            .registry
            .propose(create("v01", &ids))
            .await
            .unwrap()
            .refusal,
        ""
    );
    wait_for_convergence(&hosts).await;
    let lost = hosts.pop().unwrap().kill().await;
    let alone = &hosts[0].registry;
    let begin = Instant::now();
    // Rejected outright, even if the leader has not noticed the loss yet: it accepts no change
    // whose fate would be unknown.
    let error = alone.propose(option("v01", "lost")).await.unwrap_err();
    assert_eq!(error.to_string(), "no quorum: 1 of 2 voters reachable");
    // A proposal cancelled while there is no leader is never sent.
    let checks = Arc::new(AtomicU32::new(0));
    let (registry, counted) = (alone.clone(), Arc::clone(&checks));
    let wanted = Arc::new(move || counted.fetch_add(1, Ordering::Relaxed) < 3);
    let change = option("v01", "not wanted");
    let waits = tokio::task::spawn_blocking(move || registry.propose_while(change, wanted));
    assert_eq!(waits.await.unwrap().unwrap_err(), RegistryError::Cancelled);
    assert_eq!(checks.load(Ordering::Relaxed), 4);
    let error = alone.barrier().await.unwrap_err();
    assert_eq!(
        error,
        RegistryError::NoQuorum {
            reachable: 1,
            voters: 2
        }
    );
    assert!(
        begin.elapsed() < Duration::from_secs(10),
        "bounded: {:?}",
        begin.elapsed()
    );
    let error = alone.invite("127.0.0.1", 1, None).await.unwrap_err();
    assert!(error.to_string().contains("not connected"), "{error}");
    let stranger = Host::new(slow()).await;
    let error = hosts[0].probe(&stranger).await.unwrap_err().to_string();
    assert!(error.starts_with("Cluster quorum is not met."), "{error}");
    assert!(alone.view().volumes.contains_key("v01"));
    let status = alone.status().await.unwrap();
    let reachable = status
        .members
        .iter()
        .filter(|member| member.reachable)
        .count();
    assert_eq!((status.members.len(), reachable), (2, 1));

    // Once the peer is back, changes work again, also from the restarted peer.
    hosts.push(Host::restart(lost).await);
    wait("a quorum", || async {
        hosts[1].registry.barrier().await.ok()
    })
    .await;
    let outcome = hosts[1]
        .registry
        .propose(option("v01", "back"))
        .await
        .unwrap();
    assert_eq!(outcome.refusal, "");
    wait_for_convergence(&hosts).await;
    kill_all(hosts).await;
    stranger.kill().await;
}

/// Measures how long a pool of three is leaderless, with production timings.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_and_nothing_is_lost() {
    let mut hosts = pool(3, Timing::default()).await;
    let ids: Vec<u64> = hosts.iter().map(Host::id).collect();
    assert_eq!(
        hosts[0]
            .registry
            .propose(create("v01", &ids))
            .await
            .unwrap()
            .refusal,
        ""
    );
    wait("three voters", || async {
        (hosts[0].voters().await == 3).then_some(())
    })
    .await;
    let mut longest = Duration::ZERO;
    for round in 0..4 {
        let status = hosts[0].registry.status().await.unwrap();
        let at = leader(&hosts, &status);
        let killed = hosts.remove(at);
        // Do not wait for the kill to finish: timing starts here.
        let begin = Instant::now();
        let killed = tokio::spawn(killed.kill());
        let value = format!("round {round}");
        let outcome = hosts[0]
            .registry
            .propose(option("v01", &value))
            .await
            .unwrap();
        assert_eq!(outcome.refusal, "");
        println!(
            "killed the leader: a change committed {:?} later",
            begin.elapsed()
        );
        longest = longest.max(begin.elapsed());
        let dead = killed.await.unwrap();
        hosts.push(Host::restart(dead).await);
        let barrier = wait("the killed peer to rejoin", || async {
            hosts[2].registry.barrier().await.ok()
        });
        assert_eq!(barrier.await.volumes["v01"].options["test.key"], value);
        wait("a stable leader", || async {
            let status = hosts[0].registry.status().await.unwrap();
            ids.contains(&status.leader).then_some(())
        })
        .await;
    }
    println!("longest time without a leader: {longest:?}");
    assert!(longest < Duration::from_secs(2), "{longest:?}");
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_quorum_is_recovered_by_force() {
    let mut hosts = pool(2, slow()).await;
    let ids = [hosts[0].id(), hosts[1].id()];
    assert_eq!(
        hosts[0]
            .registry
            .propose(create("v01", &ids))
            .await
            .unwrap()
            .refusal,
        ""
    );
    wait_for_convergence(&hosts).await;
    let error = hosts[0]
        .registry
        .recover(true, Vec::new())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("there is nothing to recover"), "{error}");

    let lost = hosts.pop().unwrap().kill().await;
    let survivor = hosts.pop().unwrap();
    let error = survivor
        .registry
        .recover(false, Vec::new())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("Use --force"), "{error}");
    let before = survivor.registry.view();
    survivor.registry.recover(true, Vec::new()).await.unwrap();
    let view = survivor.registry.barrier().await.unwrap();
    assert_eq!((view.generation, view.pool), (2, before.pool));
    assert!(
        view.index > before.index,
        "resuming watchers see the new view"
    );
    let (mut volume, old) = (view.volumes["v01"].clone(), &before.volumes["v01"]);
    assert_ne!(volume.revisions, old.revisions);
    volume.revisions.clone_from(&old.revisions);
    assert_eq!(volume, *old);
    assert_eq!(
        survivor
            .registry
            .propose(option("v01", "alone"))
            .await
            .unwrap()
            .refusal,
        ""
    );
    assert_eq!(survivor.voters().await, 1);

    // The recovery survives a restart.
    let survivor = Host::restart(survivor.kill().await).await;
    wait("a leader", || async {
        survivor.registry.barrier().await.ok()
    })
    .await;
    assert_eq!(survivor.registry.view().generation, 2);

    // The other peer is in the old generation and can change nothing until it is probed again.
    let other = Host::restart(lost).await;
    assert!(other.registry.propose(option("v01", "old")).await.is_err());
    let joined = survivor.probe(&other).await.unwrap();
    assert!(matches!(joined, ProbeOutcome::Joined(_)), "{joined}");
    assert_eq!(
        other.id(),
        ids[1],
        "the peer keeps its id, and so its bricks"
    );
    let hosts = [survivor, other];
    wait("both to vote", || async {
        (hosts[0].voters().await == 2).then_some(())
    })
    .await;
    wait_for_convergence(&hosts).await;
    let view = hosts[1].registry.barrier().await.unwrap();
    assert_eq!(view.volumes["v01"].options["test.key"], "alone");
    kill_all(hosts.into()).await;
}
