//! Scenarios for which streams, changes and heartbeats a replica accepts in which epoch.

use super::*;

fn at(number: u64, id: u64) -> EpochRef {
    EpochRef { number, id }
}

/// Returns brick 2, recovering as the new primary in the epoch after `number`, having received the
/// changes `received` from the dead brick 1.
fn taken_over(bricks: u64, number: u64, received: &[u64]) -> Bench {
    let mut b = Bench::start(2, bricks, Votes::Quorum, StoredState::default());
    let all: Vec<u64> = (1..=bricks).collect();
    let first = epoch(number, 1, &all, 1);
    b.learn(&first, &[]);
    let mine = named(&first);
    b.core
        .accepts_stream(A, life(1), mine, true, b.now)
        .unwrap();
    for change in received {
        b.core.received(A, *change, mine, 0, b.now).unwrap();
    }
    let commands = b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    b.commit(&commands);
    b
}

#[test]
fn no_number_is_used_again_after_a_takeover() {
    const RANGED: u64 = 1 << 23;
    for (number, last) in [
        (1, 2 << 40),
        (RANGED - 2, (RANGED - 1) << 40),
        (RANGED - 1, 8 + TAKEOVER_GAP),
    ] {
        let mut b = taken_over(2, number, &[8]);
        b.core.recovered(8, b.now);
        assert_eq!(b.core.last_number(), last, "after epoch {number}");
        // A duplicate event is ignored.
        assert_eq!(b.core.recovered(9, b.now), []);
        assert_eq!(b.core.last_number(), last);
    }
}

/// A change that only one replica received must reach all replicas before any read is served.
#[test]
fn nothing_is_read_before_all_have_the_longest_tail() {
    for (received, fetched, tail) in [(&[8][..], 12, 12), (&[8], 5, 8), (&[], 12, 12)] {
        let mut b = taken_over(3, 1, received);
        b.core.recovered(fetched, b.now);
        b.core.stream_up(C, life(3), tail - 1, b.now);
        b.answer_beacons();
        assert_eq!(b.core.may_read(b.now), Err(NotNow::Wait));
        b.core.answered(C, tail - 1, Answer::Applied, b.now);
        assert_eq!(b.core.may_read(b.now), Err(NotNow::Wait));
        assert!(b.core.complete() < tail);
        b.core.answered(C, tail, Answer::Applied, b.now);
        assert_eq!(b.core.may_read(b.now), Ok(()));
    }
    let mut b = taken_over(3, 1, &[]);
    b.core.recovered(0, b.now);
    b.core.stream_up(C, life(3), 0, b.now);
    b.answer_beacons();
    assert_eq!(b.core.may_read(b.now), Ok(()), "there is no tail");
}

#[test]
fn a_backup_knows_what_others_may_lack() {
    let mut b = Bench::backup(2, Votes::Quorum);
    let first = b.core.epoch_ref();
    for (number, complete) in [(8, 0), (9, 7), (10, 9), (11, 5), (9, 9)] {
        b.core.received(A, number, first, complete, b.now).unwrap();
    }
    assert_eq!((b.core.complete(), b.core.tail()), (9, vec![10, 11]));
    assert!(b.core.received(A, 12, at(1, 77), 9, b.now).is_err());
    assert_eq!(b.core.primary(), Some(A));
    let commands = b.core.received(A, 12, at(2, 2), 9, b.now).unwrap();
    assert_eq!(commands, [Command::ReadRegistry]);
    assert_eq!(b.core.primary(), None, "the primary may have been replaced");
}

#[test]
fn a_stream_counts_while_its_sender_is_primary() {
    for (primary, members) in [(1, [1, 2]), (3, [2, 3])] {
        let mut b = Bench::backup(3, Votes::Quorum);
        let first = b.core.epoch_ref();
        let second = epoch(2, 2, &members, primary);
        b.learn(&second, &[first]);
        let stays = b.core.received(A, 9, first, 0, b.now).is_ok();
        assert_eq!(stays, primary == 1);
        assert_eq!(b.core.history(), [first]);
    }
}

#[test]
fn a_registry_that_went_another_way_closes_the_copy() {
    let mut b = Bench::backup(2, Votes::Quorum);
    b.view(&epoch(2, 7, &[1], 1), &[at(1, 8)], true);
    assert_eq!(b.core.role(), &Role::Split);
    // A lagging peer may show an epoch that never took effect.
    for (linearizable, role) in [(false, Role::Backup), (true, Role::Split)] {
        let mut b = Bench::backup(2, Votes::Quorum);
        let first = b.core.epoch_ref();
        b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
        b.view(&epoch(1, 9, &[1, 2], 1), &[], linearizable);
        assert_eq!(b.core.role(), &role);
    }
}

/// A replica went standalone before the registry committed another replica's delayed proposal.
#[test]
fn an_epoch_beside_a_newer_one_is_not_acted_in() {
    for (before, role) in [(vec![], Role::Split), (vec![at(2, 99)], Role::Backup)] {
        let mut b = Bench::backup(3, Votes::Quorum);
        let first = b.core.epoch_ref();
        b.core.beacon(C, at(2, 99), 0, b.now);
        let next = epoch(3, 5, &[1, 2], 1);
        let history = [vec![first], before].concat();
        let commands = b.view(&next, &history, true);
        assert_eq!(stored(&commands).is_some(), role == Role::Backup);
        assert_eq!(b.core.role(), &role);
    }
}

#[test]
fn beacons_of_other_epochs_are_answered_and_looked_into() {
    let mut b = Bench::backup(2, Votes::Quorum);
    let first = b.core.epoch_ref();
    b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
    let answer = Command::AnswerBeacon { to: A, sent: 7 };
    let mut beacon = |epoch| b.core.beacon(A, epoch, 7, b.now);
    assert_eq!(beacon(first), std::slice::from_ref(&answer));
    assert_eq!(beacon(at(2, 77)), [Command::Query(A), answer.clone()]);
    assert_eq!(beacon(at(3, 3)), [Command::ReadRegistry, answer]);
    let mut a = Bench::primary(2, Votes::Quorum);
    let mut answered = |epoch| a.core.beacon_answer(B, epoch, 7, a.now);
    assert_eq!(answered(at(0, 0)), []);
    assert_eq!(answered(at(1, 77)), [Command::Query(B)]);
}

#[test]
fn a_primary_alone_sends_beacons_four_times_a_second() {
    let sent = |commands: Vec<Command>| {
        let is_beacon = |command: &&Command| matches!(command, Command::Beacon { to: C, .. });
        commands.iter().filter(is_beacon).count()
    };
    assert_eq!(sent(Bench::primary(3, Votes::Quorum).pass(2_000)), 8);
    assert_eq!(sent(Bench::backup(3, Votes::Quorum).pass(2_000)), 0);
}

/// Without a client, this replica may be the isolated one. Its first client may arrive just as the
/// partition ends, so the partner then gets a full timeout.
#[test]
fn a_primary_of_two_goes_on_alone_for_a_client_only() {
    let mut a = Bench::primary(2, Votes::Two);
    let commands = a.pass(20_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    for _ in 0..4 {
        a.core.client_here(a.now);
        let commands = a.pass(1_000);
        assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    }
    a.core.client_here(a.now);
    let commands = a.pass(1_500);
    assert_eq!(stored(&commands).map(members), Some(vec![1]));
    let alone = stored(&commands).map(named).unwrap();
    assert!(!a.core.alone());
    a.core.stored(alone, a.now);
    assert!(a.core.alone());
}

#[test]
fn who_stops_says_where_to_go() {
    let mut a = Bench::primary(3, Votes::Quorum);
    let commands = a.core.disk_failed("it is broken".to_owned(), a.now);
    let (_, next, _) = proposal(&commands).expect("a handover is proposed");
    assert_eq!((members(&next), next.primary), (vec![2, 3], 2));
    let closed = NotNow::Closed("it is broken".to_owned());
    assert_eq!(a.core.may_read(a.now), Err(closed));
    for mut stopped in [
        Bench::primary(3, Votes::Quorum),
        Bench::backup(3, Votes::Quorum),
    ] {
        let mut commands = stopped.core.stop(stopped.now);
        assert!(matches!(
            &commands[..],
            [.., Command::RoleChanged(Role::Stopped(_))]
        ));
        commands.extend(stopped.pass(9_000));
        assert_eq!(proposal(&commands), None, "the other replicas propose the takeover");
    }
    let mut b = Bench::backup(3, Votes::Quorum);
    b.core.stop(b.now);
    assert_eq!(b.core.may_read(b.now), Err(NotNow::NotPrimary(Some(A))));
}

#[test]
fn a_copy_tells_what_it_proposes_and_what_waits() {
    let mut a = Bench::primary(2, Votes::Quorum);
    assert_eq!(a.core.in_sync(), [(A, life(1)), (B, life(2))]);
    assert_eq!(a.core.oldest_pending_ms(), None);
    let since = a.now;
    order(&mut a);
    a.pass(500);
    order(&mut a);
    assert_eq!(a.core.oldest_pending_ms(), Some(since));
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let (expect, next, _) = proposal(&commands).unwrap();
    assert!(a.core.proposes(expect, next.id));
    assert!(!a.core.proposes(expect, next.id + 1) && !a.core.proposes(at(9, 9), next.id));
    assert_eq!(a.core.state_of(B), None);
    a.state(2, life(2), expect, &[]);
    let told = a.core.state_of(B).expect("the reported state is recorded");
    assert_eq!((told.brick, told.epoch), (2, Some(expect)));
}

#[test]
fn a_lease_is_over_before_a_primary_is_thought_lost() {
    let timing = Timing::with_timeouts(10_000, 60_000);
    assert_eq!(
        (timing.ping_timeout_ms, timing.stall_timeout_ms),
        (10_000, 60_000)
    );
    assert_eq!(timing.lease_ms, 3_000);
    assert_eq!(Timing::with_timeouts(2_000, 60_000).lease_ms, 1_200);
}
