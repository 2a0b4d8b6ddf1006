//! Classic scenarios from the Raft papers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::raft::VoteRequest;

use super::{Cluster, TIMEOUT, create_pool, put, slow, wait};
use crate::node::Timing;
use crate::types::Vote;

/// Time after which a candidate that lacks its expected vote starts another election.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Two of four nodes campaign at once and get two votes each, so neither wins. A later election
/// succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_vote_is_resolved_by_a_later_election() {
    let cluster = Cluster::start(4, slow(), false).await;
    for one in [1, 2] {
        cluster.network.partition(one, &[3, 4]);
    }
    // Each peer writes its own first entry, and the one with the higher id counts as the newer log.
    // So 1 and 3 can vote for 2 and 4, but not the reverse.
    let has_both_votes = |candidate: u64| {
        let metrics = [candidate, candidate - 1].map(|id| cluster.node(id).metrics());
        let own = Vote::new(metrics[0].current_term, candidate);
        metrics.iter().all(|metrics| metrics.vote == own)
    };
    wait("both candidates to have two votes", || async {
        // Automatic elections are off. Retry only for a candidate whose messages were late: on a
        // slow machine, candidates that retry constantly outrun their voters.
        for candidate in [2, 4] {
            if !has_both_votes(candidate) {
                let raft = &cluster.node(candidate).raft;
                raft.trigger().elect(false).await.unwrap();
            }
        }
        let begin = Instant::now();
        while begin.elapsed() < VOTE_TIMEOUT {
            if has_both_votes(2) && has_both_votes(4) {
                return Some(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        None
    })
    .await;
    // Two of four votes are never a majority.
    tokio::time::sleep(Duration::from_millis(300)).await;
    for id in 1..=4 {
        assert_eq!(cluster.node(id).metrics().current_leader, None, "peer {id}");
    }
    cluster.network.heal();
    cluster.enable_elections();
    let leader = cluster.leader_of(&[1, 2, 3, 4]).await;
    let term = cluster.node(leader).metrics().current_term;
    let leaders = (1..=4).filter(|id| {
        let metrics = cluster.node(*id).metrics();
        metrics.state == ServerState::Leader && metrics.current_term == term
    });
    assert_eq!(leaders.count(), 1, "one leader per term");
    assert_eq!(
        cluster.write(&[1, 2, 3, 4], create_pool(9)).await.refusal,
        ""
    );
    cluster.shutdown().await;
}

/// A candidate that lacks committed entries gets no vote, regardless of its term.
#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_with_a_stale_log_gets_no_vote() {
    let mut cluster = Cluster::start(3, slow(), true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (stale, fresh) = (others[0], others[1]);
    cluster.network.partition(stale, &[1, 2, 3]);
    cluster.write(&[leader, fresh], put(7)).await;
    wait("the up-to-date follower to apply the entry", || async {
        (cluster.view_index(fresh) == cluster.view_index(leader)).then_some(())
    })
    .await;
    let stale_log = cluster.node(stale).metrics().last_applied;
    let term = cluster.node(leader).metrics().current_term;
    drop(cluster.stop(leader).await);

    let voter = cluster.node(fresh);
    let request = |term, log| VoteRequest::new(Vote::new(term, stale), log);
    wait("the dead leader's lease to expire", || async {
        // A pre-vote changes no state.
        let ours = voter
            .raft
            .pre_vote(request(term + 9, voter.metrics().last_applied))
            .await;
        ours.unwrap().vote_granted.then_some(())
    })
    .await;
    let refused = voter
        .raft
        .vote(request(term + 10, stale_log))
        .await
        .unwrap();
    assert!(!refused.vote_granted);
    cluster.network.heal();
    let winner = cluster.leader_of(&[stale, fresh]).await;
    assert_eq!(winner, fresh, "only the peer with the complete log can win");
    wait("the stale follower to catch up", || async {
        (cluster.view_index(stale) == cluster.view_index(fresh)).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

/// A follower hundreds of entries behind catches up in a few messages, not one per entry.
#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_catches_up_quickly() {
    let cluster = Cluster::start(3, slow(), true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let behind = if leader == 1 { 2 } else { 1 };
    let two: Vec<u64> = (1..=3).filter(|id| *id != behind).collect();
    cluster.network.partition(behind, &[1, 2, 3]);
    for _ in 0..400 {
        cluster.write(&two, put(7)).await;
    }
    let index = cluster.view_index(leader);
    let before = cluster.network.appends.load(Ordering::Relaxed);
    cluster.network.heal();
    let begin = Instant::now();
    wait("the follower to catch up", || async {
        (cluster.view_index(behind) >= index).then_some(())
    })
    .await;
    let messages = cluster.network.appends.load(Ordering::Relaxed) - before;
    println!(
        "400 entries behind: caught up in {:?} with {messages} messages",
        begin.elapsed()
    );
    assert!(
        begin.elapsed() < Duration::from_secs(3),
        "took {:?}",
        begin.elapsed()
    );
    assert!(messages < 100, "{messages} messages");
    assert_eq!(cluster.network.snapshots.load(Ordering::Relaxed), 0);
    cluster.shutdown().await;
}

/// A follower that needs compacted entries gets a snapshot and continues from it.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_compacted_log_gets_a_snapshot() {
    let timing = Timing {
        snapshot_every: 50,
        log_kept: 10,
        ..slow()
    };
    let cluster = Cluster::start(3, timing, true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let behind = if leader == 1 { 2 } else { 1 };
    let two: Vec<u64> = (1..=3).filter(|id| *id != behind).collect();
    cluster.network.partition(behind, &[1, 2, 3]);
    let stuck = cluster.node(behind).metrics().last_log_index;
    for id in 10..210 {
        cluster.write(&two, put(id)).await;
    }
    wait("the log to be compacted", || async {
        let purged = cluster
            .node(leader)
            .metrics()
            .purged
            .map(|purged| purged.index);
        (purged > stuck).then_some(())
    })
    .await;
    cluster.network.heal();
    let index = cluster.view_index(leader);
    wait("the follower to catch up", || async {
        (cluster.view_index(behind) >= index).then_some(())
    })
    .await;
    assert!(cluster.network.snapshots.load(Ordering::Relaxed) > 0);
    cluster.write(&[1, 2, 3], put(999)).await;
    wait("the next entry", || async {
        (cluster.storage[&behind].applied.view() == cluster.storage[&leader].applied.view())
            .then_some(())
    })
    .await;
    cluster.shutdown().await;
}

/// A partitioned leader commits nothing, rejects writes, and becomes a follower when it reconnects.
#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_leader_cannot_commit_and_steps_down() {
    let cluster = Cluster::start(3, slow(), true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let old = cluster.leader_of(&[1, 2, 3]).await;
    let rest: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let index = cluster.view_index(old);
    cluster.network.partition(old, &[1, 2, 3]);
    // The leader may accept this while its lease lasts, but must not acknowledge it.
    let isolated = cluster.node(old).raft.clone();
    let change = crate::types::Change {
        id: 77,
        command: put(77),
    };
    let never = tokio::spawn(async move { isolated.client_write(change).await });
    let new = cluster.leader_of(&rest).await;
    assert_ne!(new, old);
    cluster.write(&rest, put(8)).await;
    assert_eq!(
        cluster.view_index(old),
        index,
        "the old leader applied nothing"
    );
    // Once its lease has expired, the old leader rejects new writes.
    let refused = cluster
        .node(old)
        .raft
        .client_write(Default::default())
        .await;
    assert!(refused.is_err());

    cluster.network.heal();
    wait("the old leader to follow", || async {
        (cluster.node(old).metrics().current_leader == Some(new)).then_some(())
    })
    .await;
    wait("the old leader to catch up", || async {
        (cluster.storage[&old].applied.view() == cluster.storage[&new].applied.view()).then_some(())
    })
    .await;
    let view = cluster.storage[&old].applied.view();
    assert!(view.peers.contains_key(&8) && !view.peers.contains_key(&77));
    let answer = tokio::time::timeout(TIMEOUT, never).await.unwrap().unwrap();
    assert!(answer.is_err(), "a lost change is not acknowledged");
    cluster.shutdown().await;
}

/// With pre-vote, a partitioned peer rejoins without forcing an election.
#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_peer_does_not_raise_the_term() {
    let cluster = Cluster::start(3, slow(), true).await;
    cluster.write(&[1, 2, 3], create_pool(9)).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let lost = if leader == 1 { 2 } else { 1 };
    let term = cluster.node(leader).metrics().current_term;
    cluster.network.partition(lost, &[1, 2, 3]);
    // Long enough for several election timeouts.
    tokio::time::sleep(Duration::from_millis(4000)).await;
    cluster.network.heal();
    wait("the partitioned peer to follow again", || async {
        (cluster.node(lost).metrics().current_leader == Some(leader)).then_some(())
    })
    .await;
    assert_eq!(cluster.node(leader).metrics().current_term, term);
    cluster.shutdown().await;
}

/// A disk that is slow to sync must not stop the registry.
#[tokio::test(flavor = "multi_thread")]
async fn changes_commit_despite_slow_disks() {
    let cluster = Cluster::start(2, slow(), true).await;
    cluster.write(&[1, 2], create_pool(1)).await;
    let takes_ms = slow().heartbeat_ms * 5;
    let entries_take_ms = &cluster.network.append_delay_ms;
    entries_take_ms.store(takes_ms, Ordering::Relaxed);
    for id in 3..6 {
        cluster.write(&[1, 2], put(id)).await;
    }
    cluster.shutdown().await;
}
