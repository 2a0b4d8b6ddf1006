//! Peer probe and detach, and the pool service's replies to peers and clients.

use brickd_registry::{ProbeOutcome, RegistryError};
use mortar_common::PeerId;
use mortar_common::cancellation::always;
use mortar_proto::control::raft_client::RaftClient;
use mortar_proto::control::{
    Empty, JoinRequest, LeaveRequest, RaftMessage, VolumeName, WatchViewRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, Peer, SetVolumeStatus, VolumeStatus};
use tokio::net::TcpListener;

use super::{Host, create, kill_all, leader, option, pool, slow, wait, wait_for_convergence};

// Needs the sandbox's /etc/hosts: a minimal root cannot resolve localhost.
#[test_macros::needs_root]
#[tokio::test(flavor = "multi_thread")]
async fn two_hosts_form_a_pool_and_both_vote() {
    let hosts = pool(2, slow()).await;
    assert_eq!(hosts[0].voters().await, 2);
    wait_for_convergence(&hosts).await;
    let view = hosts[1].registry.view();
    assert_eq!(view.peers.len(), 2);
    assert_eq!(view.generation, 1);
    assert_eq!(view.peers[&hosts[1].id()], hosts[1].registry.local());

    // Redundant probes in either direction print GlusterFS's messages.
    assert_eq!(
        hosts[1].probe(&hosts[0]).await.unwrap().to_string(),
        format!(
            "Host 127.0.0.1 port {} already in peer list",
            hosts[0].port()
        )
    );
    assert_eq!(
        hosts[0].probe(&hosts[0]).await.unwrap().to_string(),
        "Probe on localhost not needed"
    );
    // Probing a member by another name records an alias.
    hosts[0]
        .registry
        .invite("localhost", hosts[1].port(), None)
        .await
        .unwrap();
    assert_eq!(
        hosts[0].registry.view().peers[&hosts[1].id()].other_names,
        ["localhost"]
    );

    // Changes and reads work from both peers, whichever is the leader.
    let ids = [hosts[0].id(), hosts[1].id()];
    for (at, host) in hosts.iter().enumerate() {
        let outcome = host
            .registry
            .propose(create(&format!("v{at}"), &ids))
            .await
            .unwrap();
        assert_eq!(outcome.refusal, "");
        assert!(host.registry.view().volumes.contains_key(&format!("v{at}")));
        let again = host
            .registry
            .propose(create(&format!("v{at}"), &ids))
            .await
            .unwrap();
        assert_eq!(again.refusal, format!("Volume v{at} already exists"));
    }
    for host in &hosts {
        assert_eq!(host.registry.barrier().await.unwrap().volumes.len(), 2);
    }
    let registry = hosts[0].registry.clone();
    let blocking = std::thread::spawn(move || {
        let start = SetVolumeStatus {
            volume: "v0".to_owned(),
            status: VolumeStatus::VolumeStarted as i32,
        };
        let start = Command {
            what: Some(What::SetVolumeStatus(start)),
        };
        let outcome = registry.propose_while(start, always()).unwrap();
        (outcome.refusal, registry.barrier_blocking().unwrap())
    });
    let (refusal, view) = blocking.join().unwrap();
    assert_eq!(
        (refusal.as_str(), view.volumes["v0"].status()),
        ("", VolumeStatus::VolumeStarted)
    );
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_probe_reports_the_cause_and_changes_nothing() {
    let hosts = pool(2, slow()).await;
    let other = pool(2, slow()).await;
    let index = hosts[0].registry.view().index;
    let error = hosts[0].probe(&other[1]).await.unwrap_err().to_string();
    assert_eq!(
        error,
        "127.0.0.1 is either already part of another cluster or having volumes configured"
    );
    let error = hosts[0]
        .registry
        .invite("no-such-host.invalid", 24017, None)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("Name or service not known"),
        "{error}"
    );
    let closed = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let error = hosts[0]
        .registry
        .invite("127.0.0.1", closed, None)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("Transport endpoint is not connected"),
        "{error}"
    );
    // A port that speaks another protocol.
    let stranger = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = stranger.local_addr().unwrap().port();
    let talks = tokio::spawn(async move {
        while let Ok((mut socket, _)) = stranger.accept().await {
            use tokio::io::AsyncWriteExt;
            drop(socket.write_all(b"220 mail.example ESMTP\r\n").await);
        }
    });
    let error = hosts[0]
        .registry
        .invite("127.0.0.1", port, None)
        .await
        .unwrap_err();
    assert!(matches!(error, RegistryError::Refused(_)), "{error:?}");
    talks.abort();
    assert_eq!(hosts[0].registry.view().index, index);
    assert_eq!(other[1].registry.view().peers.len(), 2);

    kill_all(hosts).await;
    kill_all(other).await;
}

/// The probed peer also rejects an incompatible wire version.
#[tokio::test(flavor = "multi_thread")]
async fn a_join_with_an_incompatible_wire_version_is_rejected() {
    let fresh = Host::new(slow()).await;
    let request = JoinRequest {
        pool: 1,
        generation_id: 1,
        you: Some(fresh.registry.local()),
        wire_version: 99,
        ..JoinRequest::default()
    };
    let reply = fresh.registry.join(request).await;
    assert!(
        reply.refusal.contains("wire version 99") && reply.refusal.contains("upgrade Mortar on"),
        "{}",
        reply.refusal
    );
    assert!(fresh.registry.view().peers.is_empty());
    fresh.kill().await;
}

/// Asserts that detach is rejected for a peer with a brick, the local peer and an unknown peer.
async fn assert_invalid_detaches_fail(hosts: &[Host]) {
    let error = hosts[2]
        .registry
        .remove(PeerId(hosts[0].id()), false)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("hosts one or more bricks"), "{error}");
    let error = hosts[2]
        .registry
        .remove(PeerId(hosts[2].id()), false)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("is localhost"), "{error}");
    let error = hosts[2]
        .registry
        .remove(PeerId(4711), false)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("is not part of cluster"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_voter_count_stays_odd_and_a_detached_peer_can_rejoin() {
    let mut hosts = pool(4, slow()).await;
    assert_eq!(hosts[0].voters().await, 3, "the fourth peer is a learner");
    let fourth = hosts.pop().unwrap();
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

    assert_invalid_detaches_fail(&hosts).await;

    // Detach a voter; the learner is promoted in its place.
    let gone = hosts.pop().unwrap();
    let (old_id, old_port) = (gone.id(), gone.port());
    hosts[1]
        .registry
        .remove(PeerId(old_id), false)
        .await
        .unwrap();
    hosts.push(fourth);
    wait("three voters", || async {
        let status = hosts[0].registry.status().await.unwrap();
        let voters = status.members.iter().filter(|member| member.voter).count();
        (voters == 3 && status.members.len() == 3).then_some(())
    })
    .await;
    assert!(
        gone.registry.view().peers.is_empty(),
        "the detached peer forgot the pool"
    );
    assert_ne!(gone.id(), old_id, "the detached peer has a new id");
    assert_eq!(gone.port(), old_port);

    // The detached peer can rejoin, and ignores a delayed leave request.
    assert!(matches!(
        hosts[0].probe(&gone).await.unwrap(),
        ProbeOutcome::Joined(_)
    ));
    let mut client = gone.client().await;
    let late = LeaveRequest {
        pool: hosts[0].registry.view().pool,
        generation_id: 1,
        index: 1,
    };
    assert!(client.leave(late).await.unwrap().into_inner().failed);
    hosts.push(gone);
    wait_for_convergence(&hosts).await;
    assert_eq!(hosts[0].registry.view().peers.len(), 4);
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_can_be_detached_and_a_dead_peer_too() {
    let mut hosts = pool(3, slow()).await;
    wait("three voters", || async {
        (hosts[0].voters().await == 3).then_some(())
    })
    .await;
    let status = hosts[0].registry.status().await.unwrap();
    let lead = hosts.remove(leader(&hosts, &status));
    hosts[0]
        .registry
        .remove(PeerId(lead.id()), false)
        .await
        .unwrap();
    assert!(lead.registry.view().peers.is_empty());
    wait("two members", || async {
        let status = hosts[1].registry.status().await.unwrap();
        (status.members.len() == 2).then_some(())
    })
    .await;
    lead.kill().await;

    // A dead peer can be detached only by force, and finds out when it restarts.
    let third = Host::new(slow()).await;
    hosts[0].probe(&third).await.unwrap();
    wait("three voters", || async {
        (hosts[0].voters().await == 3).then_some(())
    })
    .await;
    let id = third.id();
    let dead = third.kill().await;
    let error = hosts[0]
        .registry
        .remove(PeerId(id), false)
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "One of the peers is probably down. Check with 'peer status'"
    );
    hosts[0].registry.remove(PeerId(id), true).await.unwrap();
    assert_eq!(hosts[0].registry.view().peers.len(), 2);
    let third = Host::restart(dead).await;
    wait("the peer to learn that it was detached", || async {
        (third.id() != id && third.registry.view().peers.is_empty()).then_some(())
    })
    .await;
    kill_all(hosts).await;
    third.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_peers_that_probe_each_other_end_in_one_pool() {
    let (one, two) = (Host::new(slow()).await, Host::new(slow()).await);
    let (first, second) = tokio::join!(one.probe(&two), two.probe(&one));
    if first.is_err() && second.is_err() {
        one.probe(&two).await.unwrap();
    }
    let hosts = vec![one, two];
    wait("one pool of two", || async {
        let views = (hosts[0].registry.view(), hosts[1].registry.view());
        (views.0 == views.1 && views.0.peers.len() == 2).then_some(())
    })
    .await;
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_of_another_pool_is_refused() {
    let host = Host::new(slow()).await;
    let mut client = RaftClient::connect(format!("http://{}", host.address))
        .await
        .unwrap();
    let message = RaftMessage {
        from: 5,
        to: host.id(),
        pool: 1,
        generation_id: 1,
        ..RaftMessage::default()
    };
    let status = client.vote(message.clone()).await.unwrap_err();
    assert_eq!(
        status.message(),
        "Raft message rejected: the receiving peer is in no pool"
    );
    host.registry
        .propose(create("v01", &[host.id()]))
        .await
        .unwrap();
    let status = client.append(message.clone()).await.unwrap_err();
    assert_eq!(
        status.message(),
        "Raft message rejected: the receiving peer is in another pool, or was separated from the \
         sender by a registry recovery"
    );
    let pool = host.registry.view().pool;
    let status = client
        .vote(RaftMessage { pool, ..message })
        .await
        .unwrap_err();
    assert_eq!(
        status.message(),
        "Raft message rejected: the receiving peer is in another pool, or was separated from the \
         sender by a registry recovery",
        "same pool, different generation"
    );
    host.kill().await;
}

/// A peer in no pool creates its own on the first change.
#[tokio::test(flavor = "multi_thread")]
async fn an_unjoined_peer_creates_its_own_pool_on_first_use() {
    let host = Host::new(slow()).await;
    assert_eq!(host.registry.barrier().await.unwrap().pool, 0);
    let local: Peer = host.registry.local();
    assert_eq!(
        (local.host.as_str(), local.port),
        ("127.0.0.1", u32::from(host.port()))
    );
    host.registry
        .propose(create("v01", &[local.id]))
        .await
        .unwrap();
    let view = host.registry.view();
    assert_ne!(view.pool, 0);
    // Its pool now has a volume, so it cannot join another pool.
    let other = Host::new(slow()).await;
    let error = other.probe(&host).await.unwrap_err().to_string();
    assert!(error.contains("already part of another cluster"), "{error}");
    // The other host's pool, created by the failed probe, is empty, so that host can join.
    assert!(matches!(
        host.probe(&other).await.unwrap(),
        ProbeOutcome::Joined(_)
    ));
    let hosts = vec![host, other];
    wait_for_convergence(&hosts).await;
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_is_watched_and_resumed() {
    let host = Host::new(slow()).await;
    let mut client = host.client().await;
    // A brickd in no pool serves an empty view, and creates its pool on the first change.
    let mut views = client
        .watch_view(WatchViewRequest::default())
        .await
        .unwrap()
        .into_inner();
    let first = views.message().await.unwrap().unwrap();
    assert_eq!((first.index, first.peers.len()), (0, 0));
    let outcome = host
        .registry
        .propose(create("v01", &[host.id()]))
        .await
        .unwrap();
    assert_eq!(outcome.refusal, "");
    let mut last = first;
    while !last.volumes.contains_key("v01") {
        let next = views.message().await.unwrap().unwrap();
        assert!(next.index > last.index);
        last = next;
    }
    let resume = WatchViewRequest {
        after_index: last.index,
        ..Default::default()
    };
    let mut resumed = client.watch_view(resume).await.unwrap().into_inner();
    host.registry.propose(option("v01", "x")).await.unwrap();
    let next = resumed.message().await.unwrap().unwrap();
    assert_eq!(next.index, last.index + 1, "the known view is not resent");

    let identity = client.identify(Empty {}).await.unwrap().into_inner();
    assert_eq!(
        (identity.peer, identity.volumes, identity.peers),
        (host.id(), 1, 1)
    );
    let volume = VolumeName {
        volume: "v01".to_owned(),
    };
    let bricks = client
        .local_bricks(volume)
        .await
        .unwrap()
        .into_inner()
        .bricks;
    assert_eq!(bricks[0].path, "/v01");
    let barrier = client.barrier(Empty {}).await.unwrap().into_inner();
    assert_eq!((barrier.index, barrier.refusal.as_str()), (next.index, ""));
    let status = client.status(Empty {}).await.unwrap().into_inner();
    assert_eq!(
        (status.leader, status.state.as_str()),
        (host.id(), "leader")
    );

    // Watch streams end when the registry stops, so that the server can shut down.
    host.registry.shutdown().await;
    assert!(resumed.message().await.unwrap().is_none());
    let error = host.registry.propose(option("v01", "y")).await.unwrap_err();
    assert!(matches!(error, RegistryError::Stopped(_)), "{error:?}");
    host.kill().await;
}

/// A new peer that two members probe concurrently joins only once.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_probed_from_two_sides_joins_once() {
    let mut hosts = pool(2, slow()).await;
    for _ in 0..3 {
        let new = Host::new(slow()).await;
        let (first, second) = tokio::join!(hosts[0].probe(&new), hosts[1].probe(&new));
        assert!(first.is_ok() || second.is_ok(), "{first:?} {second:?}");
        hosts.push(new);
        wait_for_convergence(&hosts).await;
        assert_eq!(hosts[0].registry.view().peers.len(), hosts.len());
        let local = hosts[hosts.len() - 1].registry.local();
        assert_eq!(hosts[0].registry.view().peers.get(&local.id), Some(&local));
    }
    assert_eq!(hosts.len(), 5);
    wait("five voters", || async {
        (hosts[0].voters().await == 5).then_some(())
    })
    .await;
    kill_all(hosts).await;
}
