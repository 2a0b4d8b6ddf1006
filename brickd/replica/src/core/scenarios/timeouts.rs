//! Scenarios for heartbeat replies, state queries and failure detection timeouts.

use super::*;

#[test]
fn only_addressed_replicas_reply_to_the_primary_heartbeat() {
    let first = epoch(1, 1, &[1], 1);
    let answer = [Command::HeartbeatReply { to: A, sent: 7 }];
    let mut b = Harness::start(2, 3, VotingMode::Quorum, StoredState::default());
    b.learn(&first, &[]);
    assert_eq!(
        b.core.on_heartbeat(A, ref_of(&first), 7, b.now),
        [],
        "an evicted replica does not reply"
    );
    let stream = b
        .core
        .accept_stream(A, incarnation_of(1), ref_of(&first), false, b.now);
    stream.expect("the heal stream is accepted");
    assert_eq!(b.core.on_heartbeat(A, ref_of(&first), 7, b.now), answer);
    assert_eq!(b.core.on_heartbeat(C, ref_of(&first), 7, b.now), []);
}

#[test]
fn heartbeat_reply_from_a_newer_epoch_deposes_unless_it_was_proposed() {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    let commands = a
        .core
        .on_replica_gone(C, incarnation_of(3), DeathCause::ProcessDied, a.now);
    let (_, next, _) = proposal(&commands).expect("an eviction proposal");
    assert_eq!(
        a.core.on_heartbeat_reply(B, ref_of(&next), a.now, a.now),
        []
    );
    assert_eq!(a.core.role(), &Role::Primary);
    let newer = EpochRef { number: 9, id: 9 };
    a.core.on_heartbeat_reply(B, newer, a.now, a.now);
    assert_eq!(a.core.role(), &Role::Out);
}

#[test]
fn replica_that_acks_heartbeats_but_accepts_no_stream_is_evicted() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    a.core.stream_down(B, a.now);
    for _ in 0..4 {
        assert_eq!(proposal(&a.advance(1_000)), None);
        a.ack_heartbeats();
    }
    let commands = a.advance(1_000);
    assert_eq!(
        proposal(&commands).map(|(_, next, _)| members(&next)),
        Some(vec![1])
    );
}

/// A client that was active before the network failed says nothing about connectivity now.
#[test]
fn first_client_after_an_idle_period_restarts_the_timeouts() {
    let mut a = Harness::primary(2, VotingMode::Two);
    a.core.note_client_request(a.now);
    assert_eq!(
        stored(&a.advance(20_000)),
        None,
        "the client went idle before the partner timed out"
    );
    a.core.note_client_request(a.now);
    assert_eq!(stored(&a.advance(1_000)), None);
}

#[test]
fn primary_offered_a_stream_of_a_newer_epoch_stops_serving() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let newer = EpochRef { number: 2, id: 2 };
    let stream = a
        .core
        .accept_stream(B, incarnation_of(2), newer, true, a.now);
    assert!(stream.is_err());
    assert_eq!(a.core.may_read(a.now), Err(NotServing::NotPrimary(None)));
}

/// The death of a process covers all its replicas, even an incarnation that becomes known only
/// later.
#[test]
fn the_last_process_that_ended_is_remembered() {
    let [old, new] = [0x0a, 0x0b].map(|process| Incarnation(process << 32));
    let mut b = Harness::start(2, 2, VotingMode::Two, StoredState::default());
    for process in [old, new] {
        b.core
            .on_process_gone(A, process, DeathCause::ProcessDied, b.now);
    }
    let mut first = epoch(1, 1, &[1, 2], 1);
    first.in_sync[0].incarnation = Incarnation::for_brick_start(new, 1).0;
    let commands = b.learn(&first, &[]);
    assert!(
        stored(&commands).is_some(),
        "the replica goes standalone immediately"
    );
}

#[test]
fn dead_list_is_bounded_and_keeps_epoch_members() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    b.core
        .on_replica_gone(C, incarnation_of(3), DeathCause::ProcessDied, b.now);
    for incarnation in 5_000..5_200 {
        b.core
            .on_replica_gone(A, Incarnation(incarnation), DeathCause::ProcessDied, b.now);
    }
    assert!(b.core.is_dead(C, incarnation_of(3)) && b.core.is_dead(A, Incarnation(5_199)));
    assert!(b.core.dead.len() <= 64, "{}", b.core.dead.len());
}

#[test]
fn starting_replica_polls_the_registry_until_it_replies() {
    let mut b = Harness::start(2, 2, VotingMode::Quorum, StoredState::default());
    assert!(!b.advance(450).contains(&Command::ReadRegistry));
    assert!(b.advance(100).contains(&Command::ReadRegistry));
    let emitted = b.advance(2_000);
    let emitted = emitted
        .iter()
        .filter(|command| **command == Command::ReadRegistry);
    assert_eq!(emitted.count(), 4);
}

#[test]
fn two_voter_backup_proposes_immediately_when_the_partner_brick_stops() {
    let mut b = Harness::backup(2, VotingMode::Two);
    let stopped = DeathCause::Goodbye { process: false };
    let commands = b.core.on_replica_gone(A, incarnation_of(1), stopped, b.now);
    assert_eq!(stored(&commands), None, "the partner's peer can still vote");
    let (_, next, _) = proposal(&commands).expect("an immediate proposal");
    assert_eq!(members(&next), [2]);
}

#[test]
fn backups_take_over_in_staggered_order_after_a_timeout() {
    let mut c = Harness::start(3, 3, VotingMode::Quorum, StoredState::default());
    c.learn(&epoch(1, 1, &[1, 2, 3], 1), &[]);
    assert_eq!(proposal(&c.advance(5_350)), None);
    assert!(proposal(&c.advance(50)).is_some());
    // With two voters, the backup waits longer so that clients can report that they reach the
    // primary.
    let mut b = Harness::backup(2, VotingMode::Two);
    assert_eq!(stored(&b.advance(6_950)), None);
    assert!(stored(&b.advance(50)).is_some());
}

#[test]
fn partners_are_queried_twice_a_second() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    let emitted = b.advance(2_000);
    let emitted = emitted
        .iter()
        .filter(|command| **command == Command::Query(A));
    assert_eq!(emitted.count(), 4);
}

#[test]
fn replicas_in_steady_state_send_no_queries() {
    let mut stopped = Harness::primary(2, VotingMode::Quorum);
    stopped.core.stop(stopped.now);
    let [primary, backup] =
        [Harness::primary, Harness::backup].map(|start| start(2, VotingMode::Quorum));
    for mut harness in [primary, backup, stopped] {
        let commands = harness.advance(2_000);
        let is_query =
            |command: &Command| matches!(command, Command::ReadRegistry | Command::Query(_));
        assert!(!commands.iter().any(is_query), "{commands:?}");
    }
}

/// A syncing replica may have joined the epoch just before its primary died.
#[test]
fn syncing_replica_polls_the_registry_but_a_backup_does_not() {
    for (in_sync, reads) in [(&[1][..], 2), (&[1, 2], 0)] {
        let first = epoch(1, 1, in_sync, 1);
        let mut b = Harness::start(2, 2, VotingMode::Quorum, StoredState::default());
        b.learn(&first, &[]);
        let stream = b
            .core
            .accept_stream(A, incarnation_of(1), ref_of(&first), reads == 0, b.now);
        stream.expect("the stream is accepted");
        let mut emitted = Vec::new();
        for _ in 0..12 {
            b.core.on_heartbeat(A, ref_of(&first), 0, b.now);
            emitted.extend(b.advance(1_000));
        }
        let emitted = emitted
            .iter()
            .filter(|command| **command == Command::ReadRegistry);
        assert_eq!(emitted.count(), reads);
    }
}

/// The primary's brick may have started with a longer `network.ping-timeout`, and keeps serving
/// reads for its longer lease.
#[test]
fn takeover_waits_for_a_longer_lease_of_the_primary() {
    let taken_over_after = |lease_ms: Option<u64>| {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        if let Some(lease_ms) = lease_ms {
            b.core.note_primary_lease(lease_ms);
        }
        let silent_since = b.now;
        while proposal(&b.advance(100)).is_none() {}
        b.now - silent_since
    };
    let usual_ms = taken_over_after(None);
    assert_eq!(taken_over_after(Some(1_000)), usual_ms);
    assert_eq!(taken_over_after(Some(6_000)), usual_ms + 5_000);
}
