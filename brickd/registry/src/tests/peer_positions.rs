//! Tests for recording the positions that other peers have acknowledged.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use futures::future::pending;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::VoteRequest;
use openraft::{BasicNode, RaftNetworkV2};

use super::{Cluster, FakeTransport, create_pool, slow, wait};
use crate::disk::Disk;
use crate::network::PeerClientFactory;
use crate::rollback_detection::{PeerPositions, Position};
use crate::types::{LogId, Vote};

/// A peer that has voted for a newer leader rejects a snapshot with the same reply type that
/// accepts one. The rejection must not count as an acknowledgement.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_snapshot_is_not_recorded_as_acknowledged() {
    let cluster = Cluster::start(3, slow(), true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let behind = if leader == 1 { 2 } else { 1 };
    let sender = cluster.node(leader);
    sender.raft.trigger().snapshot().await.unwrap();
    let mut snapshot = wait("the snapshot", || async {
        sender.raft.get_snapshot().await.unwrap()
    })
    .await;
    // Prevent any election from succeeding: a peer that follows a leader grants no vote.
    cluster.network.partition(leader, &[1, 2, 3]);
    cluster.network.partition(behind, &[1, 2, 3]);

    // Fake a snapshot far ahead of the receiver's log.
    let old = sender.metrics().vote;
    let last = LogId::new(old.leader_id().to_owned(), 1000);
    snapshot.meta.last_log_id = Some(last);
    let stranger = (1..=3).find(|id| *id != leader && *id != behind).unwrap();
    let voter = cluster.node(behind);
    let voted = wait("the vote", || async {
        let term = voter.metrics().current_term + 1;
        let request = VoteRequest::new(Vote::new(term, stranger), Some(last));
        let reply = voter.raft.vote(request).await.unwrap();
        reply.vote_granted.then_some(reply.vote)
    })
    .await;
    assert!(voted > old);

    // Only this link crosses the partition. Entries of a new term would outrank the snapshot.
    const NOT_PARTITIONED: u64 = 0;
    let mut links = PeerClientFactory {
        transport: Arc::new(FakeTransport {
            from: NOT_PARTITIONED,
            network: Arc::clone(&cluster.network),
        }),
        applied: cluster.storage[&leader].applied.clone(),
        seen: sender.peer_positions.clone(),
    };
    let before = sender.peer_positions.of(behind);
    let mut link = links.new_client(behind, &BasicNode::default()).await;
    let option = || RPCOption::new(Duration::from_secs(30));
    let sent = link.full_snapshot(old, snapshot.clone(), pending(), option());
    let reply = sent.await.unwrap();
    assert!(reply.vote > old, "refused: {}", reply.vote);
    let after = sender.peer_positions.of(behind);
    assert!(after.last_log < 1000, "{before:?} {after:?}");

    // An accepted snapshot is recorded.
    let newer = Vote::new_committed(voter.metrics().current_term + 9, leader);
    snapshot.meta.last_log_id = Some(last);
    let sent = link.full_snapshot(newer, snapshot, pending(), option());
    assert_eq!(sent.await.unwrap().vote, newer);
    let had = Position::new(Some(last), None);
    assert_eq!(sender.peer_positions.of(behind).last_log, had.last_log);
    cluster.shutdown().await;
}

/// When threads record different peers concurrently, the last write must contain all of them.
/// Out-of-order writes showed up in about one round in three.
#[test]
fn concurrent_updates_are_persisted_in_order() {
    const PEERS: u64 = 32;
    let noted = Position {
        last_log: 7,
        ..Position::default()
    };
    for round in 0..30 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("registry.redb");
        let (disk, mut stored) = Disk::open(&path).unwrap();
        let seen = PeerPositions::new(disk.clone(), &mut stored);
        let all_at_once = Barrier::new(PEERS as usize);
        std::thread::scope(|threads| {
            for peer in 1..=PEERS {
                let (seen, all_at_once) = (&seen, &all_at_once);
                threads.spawn(move || {
                    all_at_once.wait();
                    seen.record(peer, noted);
                });
            }
        });
        disk.close();
        let (disk, stored) = Disk::open(&path).unwrap();
        disk.close();
        assert_eq!(stored.seen.len(), PEERS as usize, "round {round}");
    }
}
