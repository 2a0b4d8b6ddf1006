//! Data directories that are lost or rolled back to an older state.

use std::path::Path;
use std::sync::Arc;

use brickd_registry::{ProbeOutcome, Timing};
use mortar_common::PeerId;
use tempfile::TempDir;

use super::{Host, create, kill_all, option, pool, slow, wait, wait_for_convergence};

type Dead = (Arc<TempDir>, std::net::SocketAddr, Timing);

/// Copies the files of a data directory.
fn copy(from: &Path, to: &Path) {
    for file in ["identity", "registry.redb"] {
        std::fs::copy(from.join(file), to.join(file)).unwrap();
    }
}

fn save(dead: &Dead) -> TempDir {
    let saved = tempfile::tempdir().unwrap();
    copy(dead.0.path(), saved.path());
    saved
}

fn restore(saved: &TempDir, dead: &Dead) {
    copy(saved.path(), dead.0.path());
}

async fn three_voters(hosts: &[Host]) {
    wait("three voters", || async {
        (hosts[0].voters().await == 3).then_some(())
    })
    .await;
}

/// Returns the peer id of each brick of `volume`.
fn brick_peers(host: &Host, volume: &str) -> Vec<u64> {
    let view = host.registry.view();
    view.volumes[volume]
        .bricks
        .iter()
        .map(|brick| brick.peer)
        .collect()
}

/// Sets the test option to `value`. Retries, as a busy machine may need; the change is idempotent.
async fn change(host: &Host, value: &str) {
    let outcome = wait("a change", || async {
        host.registry.propose(option("v01", value)).await.ok()
    });
    assert_eq!(outcome.await.refusal, "");
}

/// Starts three peers and a volume with one brick on each. Returns the hosts and their ids.
async fn three_host_pool() -> (Vec<Host>, Vec<u64>) {
    let hosts = pool(3, slow()).await;
    let ids: Vec<u64> = hosts.iter().map(Host::id).collect();
    let outcome = hosts[0]
        .registry
        .propose(create("v01", &ids))
        .await
        .unwrap();
    assert_eq!(outcome.refusal, "");
    three_voters(&hosts).await;
    wait_for_convergence(&hosts).await;
    (hosts, ids)
}

/// Waits until `new` has a new id and no pool, probes it, and asserts that it takes over the bricks
/// of peer `old`.
async fn assert_rejoins_as_new_peer(hosts: &mut Vec<Host>, new: Host, old: u64) {
    wait("the host to get a new identity", || async {
        (new.id() != old && new.registry.view().peers.is_empty()).then_some(())
    })
    .await;
    change(&hosts[0], "without it").await;
    let probed = hosts[0].probe(&new).await.unwrap();
    assert!(matches!(probed, ProbeOutcome::Reinstalled(..)), "{probed}");
    assert!(
        probed
            .to_string()
            .contains("takes over the bricks of the old one"),
        "{probed}"
    );
    hosts.push(new);
    three_voters(hosts).await;
    wait_for_convergence(hosts).await;
    let view = hosts[0].registry.view();
    assert_eq!(view.peers.len(), 3, "the old peer is removed");
    assert!(!view.peers.contains_key(&old));
    assert_eq!(brick_peers(&hosts[0], "v01")[2], hosts[2].id());
    wait("the old peer to leave the Raft membership", || async {
        let members = hosts[0].registry.status().await.unwrap().members;
        let there: Vec<u64> = members.iter().map(|member| member.id).collect();
        (there.len() == 3 && !there.contains(&old)).then_some(())
    })
    .await;
    three_voters(hosts).await;
    change(&hosts[2], "all of them").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_host_rejoins_as_a_new_peer_with_its_old_bricks() {
    let (mut hosts, ids) = three_host_pool().await;
    let (dir, address, timing) = hosts.pop().unwrap().kill().await;
    drop(dir);
    let fresh = Arc::new(tempfile::tempdir().unwrap());
    let new = Host::restart((fresh, address, timing)).await;
    assert_ne!(new.id(), ids[2]);
    assert_rejoins_as_new_peer(&mut hosts, new, ids[2]).await;
    kill_all(hosts).await;
}

/// Backs up the third peer's data directory, has that peer acknowledge more changes, and returns
/// the now stale backup.
async fn stale_backup(hosts: &mut Vec<Host>) -> TempDir {
    let dead = hosts.pop().unwrap().kill().await;
    let saved = save(&dead);
    hosts.push(Host::restart(dead).await);
    for round in 0..5 {
        change(&hosts[2], &format!("acknowledged {round}")).await;
    }
    wait_for_convergence(hosts).await;
    saved
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_from_an_old_backup_is_detected() {
    let (mut hosts, ids) = three_host_pool().await;
    let saved = stale_backup(&mut hosts).await;
    let dead = hosts.pop().unwrap().kill().await;
    restore(&saved, &dead);
    let restored = Host::restart(dead).await;
    assert_rejoins_as_new_peer(&mut hosts, restored, ids[2]).await;
    kill_all(hosts).await;
}

/// The acknowledged positions that peers record for each other survive restarts.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_while_all_peers_were_down_is_detected() {
    let (mut hosts, ids) = three_host_pool().await;
    let saved = stale_backup(&mut hosts).await;
    let mut dead = Vec::new();
    for host in hosts {
        dead.push(host.kill().await);
    }
    restore(&saved, &dead[2]);
    let restored = Host::restart(dead.pop().unwrap()).await;
    let state = restored.registry.status().await.unwrap().state;
    assert!(
        state.contains("waiting for a majority of the voters to reply"),
        "{state}"
    );
    let mut hosts = Vec::new();
    for dead in dead {
        hosts.push(Host::restart(dead).await);
    }
    wait("a quorum of the other two peers", || async {
        hosts[0].registry.barrier().await.ok()
    })
    .await;
    assert_eq!(
        hosts[0].registry.view().volumes["v01"].options["test.key"],
        "acknowledged 4"
    );
    assert_rejoins_as_new_peer(&mut hosts, restored, ids[2]).await;
    kill_all(hosts).await;
}

/// In a pool of two, the other peer has no quorum. It is recovered by force and then re-adds the
/// restored peer.
#[tokio::test(flavor = "multi_thread")]
async fn in_a_pool_of_two_a_restored_peer_rejoins_after_recovery() {
    let mut hosts = pool(2, slow()).await;
    let ids: Vec<u64> = hosts.iter().map(Host::id).collect();
    hosts[0]
        .registry
        .propose(create("v01", &ids))
        .await
        .unwrap();
    wait_for_convergence(&hosts).await;
    let dead = hosts.pop().unwrap().kill().await;
    let saved = save(&dead);
    hosts.push(Host::restart(dead).await);
    wait("both peers to be active", || async {
        hosts[1].registry.barrier().await.ok()
    })
    .await;
    change(&hosts[1], "acknowledged").await;
    let dead = hosts.pop().unwrap().kill().await;
    restore(&saved, &dead);
    let restored = Host::restart(dead).await;
    wait("the host to get a new identity", || async {
        (restored.id() != ids[1] && restored.registry.view().peers.is_empty()).then_some(())
    })
    .await;
    let error = hosts[0].probe(&restored).await.unwrap_err().to_string();
    assert!(error.contains("quorum is not met"), "{error}");
    hosts[0].registry.recover(true, Vec::new()).await.unwrap();
    let probed = hosts[0].probe(&restored).await.unwrap();
    assert!(matches!(probed, ProbeOutcome::Reinstalled(..)), "{probed}");
    hosts.push(restored);
    wait("both to vote", || async {
        (hosts[0].voters().await == 2).then_some(())
    })
    .await;
    wait_for_convergence(&hosts).await;
    let view = hosts[1].registry.barrier().await.unwrap();
    assert_eq!(view.volumes["v01"].options["test.key"], "acknowledged");
    assert_eq!(brick_peers(&hosts[0], "v01"), [ids[0], hosts[1].id()]);
    kill_all(hosts).await;
}

/// Ordinary restarts, of one peer or all, pass the rollback check.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_keeps_its_identity() {
    let (mut hosts, ids) = three_host_pool().await;
    for round in 0..6 {
        change(&hosts[0], &format!("round {round}")).await;
        let dead = hosts.remove(0).kill().await;
        hosts.push(Host::restart(dead).await);
    }
    let mut dead: Vec<(usize, Dead)> = Vec::new();
    for (at, host) in hosts.into_iter().enumerate() {
        dead.push((at, host.kill().await));
    }
    let mut hosts = Vec::new();
    for (_, dead) in dead.into_iter().rev() {
        hosts.push(Host::restart(dead).await);
    }
    wait("a quorum", || async {
        hosts[0].registry.barrier().await.ok()
    })
    .await;
    let mut now: Vec<u64> = hosts.iter().map(Host::id).collect();
    let mut before = ids;
    now.sort_unstable();
    before.sort_unstable();
    assert_eq!(now, before);
    change(&hosts[0], "all of them").await;
    kill_all(hosts).await;
}

/// The backup lists no other peer to query, so the first incoming Raft message triggers the check.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_a_single_peer_state_is_detected() {
    let alone = Host::new(slow()).await;
    let old = alone.id();
    let outcome = alone.registry.propose(create("v01", &[old])).await.unwrap();
    assert_eq!(outcome.refusal, "");
    let dead = alone.kill().await;
    let saved = save(&dead);
    let first = Host::restart(dead).await;
    // A sole member does not wait for other peers.
    wait("the peer to elect itself", || async {
        first.registry.barrier().await.ok()
    })
    .await;
    let mut hosts = vec![first];
    for _ in 0..2 {
        let host = Host::new(slow()).await;
        hosts[0].probe(&host).await.unwrap();
        hosts.push(host);
    }
    three_voters(&hosts).await;
    change(&hosts[0], "acknowledged").await;
    wait_for_convergence(&hosts).await;
    assert_eq!(hosts[0].id(), old);

    // This peer was always the leader, so the others have recorded no acknowledgement from it.
    let dead = hosts.remove(0).kill().await;
    restore(&saved, &dead);
    let restored = Host::restart(dead).await;
    wait("the host to get a new identity", || async {
        (restored.id() != old && restored.registry.view().peers.is_empty()).then_some(())
    })
    .await;
    change(&hosts[0], "without it").await;
    let probed = hosts[0].probe(&restored).await.unwrap();
    assert!(matches!(probed, ProbeOutcome::Reinstalled(..)), "{probed}");
    hosts.push(restored);
    three_voters(&hosts).await;
    wait_for_convergence(&hosts).await;
    assert_eq!(brick_peers(&hosts[0], "v01"), [hosts[2].id()]);
    kill_all(hosts).await;
}

/// If the new identity cannot be written, the reset is retried.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_identity_reset_is_retried() {
    let (mut hosts, ids) = three_host_pool().await;
    let saved = stale_backup(&mut hosts).await;
    let dead = hosts.pop().unwrap().kill().await;
    restore(&saved, &dead);
    // A directory at the temporary file's path makes the write fail.
    let obstacle = dead.0.path().join("identity.new");
    std::fs::create_dir(&obstacle).unwrap();
    let restored = Host::restart(dead).await;
    let state = wait("the identity reset to fail", || async {
        let state = restored.registry.status().await.unwrap().state;
        state.contains("the reset failed").then_some(state)
    })
    .await;
    assert!(state.contains("rolled back to an older state"), "{state}");
    assert_eq!(restored.id(), ids[2]);
    std::fs::remove_dir(&obstacle).unwrap();
    assert_rejoins_as_new_peer(&mut hosts, restored, ids[2]).await;
    kill_all(hosts).await;
}

/// While the peer was offline, all the members it knew were detached and others joined.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_rejoins_after_all_members_it_knew_have_left() {
    let mut hosts = pool(3, slow()).await;
    three_voters(&hosts).await;
    wait_for_convergence(&hosts).await;
    let offline = hosts.pop().unwrap();
    let id = offline.id();
    let offline = offline.kill().await;
    // Add enough peers to keep quorum after each change, although one is offline.
    for _ in 0..3 {
        let host = Host::new(slow()).await;
        wait("the new host to join", || async {
            hosts[0].probe(&host).await.ok()
        })
        .await;
        hosts.push(host);
    }
    wait("five voters", || async {
        (hosts[0].voters().await == 5).then_some(())
    })
    .await;
    for _ in 0..2 {
        let leaves = hosts.remove(0);
        wait("the old member to be detached", || async {
            let removed = hosts[1].registry.remove(PeerId(leaves.id()), true).await;
            let there = hosts[1].registry.view();
            (removed.is_ok() || !there.peers.contains_key(&leaves.id())).then_some(())
        })
        .await;
        leaves.kill().await;
    }
    let back = Host::restart(offline).await;
    hosts.push(back);
    wait_for_convergence(&hosts).await;
    assert_eq!(hosts[3].id(), id, "the peer keeps its id");
    assert_eq!(hosts[0].registry.view().peers.len(), 4);
    three_voters(&hosts).await;
    let outcome = wait("a change proposed on the returning peer", || async {
        let create = create("v01", &[id]);
        hosts[3].registry.propose(create).await.ok()
    });
    assert_eq!(outcome.await.refusal, "");
    kill_all(hosts).await;
}

/// Raft must never see one id with two logs.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_an_empty_database_is_a_new_peer() {
    let host = Host::new(Timing::default()).await;
    let id = host.id();
    let stopped = host.kill().await;
    std::fs::write(stopped.0.path().join("registry.redb"), "").unwrap();
    let host = Host::restart(stopped).await;
    assert_ne!(host.id(), id);
    host.kill().await;
}
