//! Scenarios for heartbeat replies, state queries and failure detection timeouts.

use super::*;

#[test]
fn a_beacon_is_answered_to_the_primary_by_who_is_meant() {
    let first = epoch(1, 1, &[1], 1);
    let answer = [Command::AnswerBeacon { to: A, sent: 7 }];
    let mut b = Bench::start(2, 3, Votes::Quorum, StoredState::default());
    b.learn(&first, &[]);
    assert_eq!(b.core.beacon(A, named(&first), 7, b.now), [], "an evicted replica does not reply");
    let stream = b
        .core
        .accepts_stream(A, life(1), named(&first), false, b.now);
    stream.expect("the heal stream is accepted");
    assert_eq!(b.core.beacon(A, named(&first), 7, b.now), answer);
    assert_eq!(b.core.beacon(C, named(&first), 7, b.now), []);
}

#[test]
fn an_answer_from_the_epoch_that_is_proposed_is_expected_and_no_other() {
    let mut a = Bench::primary(3, Votes::Quorum);
    let commands = a.core.gone(C, life(3), Gone::ProcessDied, a.now);
    let (_, next, _) = proposal(&commands).expect("an eviction proposal");
    assert_eq!(a.core.beacon_answer(B, named(&next), a.now, a.now), []);
    assert_eq!(a.core.role(), &Role::Primary);
    let newer = EpochRef { number: 9, id: 9 };
    a.core.beacon_answer(B, newer, a.now, a.now);
    assert_eq!(a.core.role(), &Role::Out);
}

#[test]
fn a_copy_that_answers_and_takes_no_stream_is_put_out() {
    let mut a = Bench::primary(2, Votes::Quorum);
    a.core.stream_down(B, a.now);
    for _ in 0..4 {
        assert_eq!(proposal(&a.pass(1_000)), None);
        a.answer_beacons();
    }
    let commands = a.pass(1_000);
    assert_eq!(
        proposal(&commands).map(|(_, next, _)| members(&next)),
        Some(vec![1])
    );
}

/// A client that was active before the network failed says nothing about connectivity now.
#[test]
fn the_first_client_after_a_while_gives_the_others_their_time_again() {
    let mut a = Bench::primary(2, Votes::Two);
    a.core.client_here(a.now);
    assert_eq!(
        stored(&a.pass(20_000)),
        None,
        "the client went idle before the partner timed out"
    );
    a.core.client_here(a.now);
    assert_eq!(stored(&a.pass(1_000)), None);
}

#[test]
fn a_primary_that_is_offered_a_stream_of_a_newer_epoch_names_nobody() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let newer = EpochRef { number: 2, id: 2 };
    let stream = a.core.accepts_stream(B, life(2), newer, true, a.now);
    assert!(stream.is_err());
    assert_eq!(a.core.may_read(a.now), Err(NotNow::NotPrimary(None)));
}

/// The death of a process covers all its replicas, even an incarnation that becomes known only
/// later.
#[test]
fn the_last_process_that_ended_is_remembered() {
    let [old, new] = [0x0a, 0x0b].map(|process| Incarnation(process << 32));
    let mut b = Bench::start(2, 2, Votes::Two, StoredState::default());
    for process in [old, new] {
        b.core.process_gone(A, process, Gone::ProcessDied, b.now);
    }
    let mut first = epoch(1, 1, &[1, 2], 1);
    first.in_sync[0].incarnation = Incarnation::of_start(new, 1).0;
    let commands = b.learn(&first, &[]);
    assert!(stored(&commands).is_some(), "the replica goes standalone immediately");
}

#[test]
fn of_many_that_died_those_that_count_are_remembered() {
    let mut b = Bench::backup(3, Votes::Quorum);
    b.core.gone(C, life(3), Gone::ProcessDied, b.now);
    for life in 5_000..5_200 {
        b.core.gone(A, Incarnation(life), Gone::ProcessDied, b.now);
    }
    assert!(b.core.is_dead(C, life(3)) && b.core.is_dead(A, Incarnation(5_199)));
    assert!(b.core.dead.len() <= 64, "{}", b.core.dead.len());
}

#[test]
fn a_copy_that_starts_asks_the_registry_until_it_answers() {
    let mut b = Bench::start(2, 2, Votes::Quorum, StoredState::default());
    assert!(!b.pass(450).contains(&Command::ReadRegistry));
    assert!(b.pass(100).contains(&Command::ReadRegistry));
    let asked = b.pass(2_000);
    let asked = asked
        .iter()
        .filter(|command| **command == Command::ReadRegistry);
    assert_eq!(asked.count(), 4);
}

#[test]
fn a_copy_of_two_whose_partner_was_stopped_asks_the_registry_at_once() {
    let mut b = Bench::backup(2, Votes::Two);
    let stopped = Gone::Goodbye { process: false };
    let commands = b.core.gone(A, life(1), stopped, b.now);
    assert_eq!(stored(&commands), None, "the partner's peer can still vote");
    let (_, next, _) = proposal(&commands).expect("an immediate proposal");
    assert_eq!(members(&next), [2]);
}

#[test]
fn each_backup_has_its_turn_after_a_silence() {
    let mut c = Bench::start(3, 3, Votes::Quorum, StoredState::default());
    c.learn(&epoch(1, 1, &[1, 2, 3], 1), &[]);
    assert_eq!(proposal(&c.pass(5_350)), None);
    assert!(proposal(&c.pass(50)).is_some());
    // With two voters, the backup waits longer so that clients can report that they reach the
    // primary.
    let mut b = Bench::backup(2, Votes::Two);
    assert_eq!(stored(&b.pass(6_950)), None);
    assert!(stored(&b.pass(50)).is_some());
}

#[test]
fn others_are_asked_twice_a_second() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    let asked = b.pass(2_000);
    let asked = asked
        .iter()
        .filter(|command| **command == Command::Query(A));
    assert_eq!(asked.count(), 4);
}

#[test]
fn copies_that_know_all_they_need_ask_nobody() {
    let mut stopped = Bench::primary(2, Votes::Quorum);
    stopped.core.stop(stopped.now);
    let [primary, backup] = [Bench::primary, Bench::backup].map(|start| start(2, Votes::Quorum));
    for mut bench in [primary, backup, stopped] {
        let commands = bench.pass(2_000);
        let asks = |command: &Command| matches!(command, Command::ReadRegistry | Command::Query(_));
        assert!(!commands.iter().any(asks), "{commands:?}");
    }
}

/// A syncing replica may have joined the epoch just before its primary died.
#[test]
fn a_copy_that_is_healed_asks_the_registry_now_and_then_and_a_backup_does_not() {
    for (in_sync, reads) in [(&[1][..], 2), (&[1, 2], 0)] {
        let first = epoch(1, 1, in_sync, 1);
        let mut b = Bench::start(2, 2, Votes::Quorum, StoredState::default());
        b.learn(&first, &[]);
        let stream = b
            .core
            .accepts_stream(A, life(1), named(&first), reads == 0, b.now);
        stream.expect("the stream is accepted");
        let mut asked = Vec::new();
        for _ in 0..12 {
            b.core.beacon(A, named(&first), 0, b.now);
            asked.extend(b.pass(1_000));
        }
        let asked = asked
            .iter()
            .filter(|command| **command == Command::ReadRegistry);
        assert_eq!(asked.count(), reads);
    }
}

/// The primary's brick may have started with a longer `network.ping-timeout`, and keeps serving
/// reads for its longer lease.
#[test]
fn a_primary_with_a_longer_lease_is_waited_for() {
    let taken_over_after = |lease_ms: Option<u64>| {
        let mut b = Bench::backup(3, Votes::Quorum);
        if let Some(lease_ms) = lease_ms {
            b.core.leased_for(lease_ms);
        }
        let silent_since = b.now;
        while proposal(&b.pass(100)).is_none() {}
        b.now - silent_since
    };
    let usual_ms = taken_over_after(None);
    assert_eq!(taken_over_after(Some(1_000)), usual_ms);
    assert_eq!(taken_over_after(Some(6_000)), usual_ms + 5_000);
}
