//! Scenarios for which streams, changes and heartbeats a replica accepts in which epoch.

use super::*;

fn at(number: u64, id: u64) -> EpochRef {
    EpochRef { number, id }
}

/// Returns brick 2, recovering as the new primary in the epoch after `number`, having received the
/// changes `received` from the dead brick 1.
fn taken_over(bricks: u64, number: u64, received: &[u64]) -> Harness {
    let mut b = Harness::start(2, bricks, VotingMode::Quorum, StoredState::default());
    let all: Vec<u64> = (1..=bricks).collect();
    let first = epoch(number, 1, &all, 1);
    b.learn(&first, &[]);
    let mine = ref_of(&first);
    b.core
        .accept_stream(A, incarnation_of(1), mine, true, b.now)
        .unwrap();
    for change in received {
        b.core.received(A, *change, mine, 0, b.now).unwrap();
    }
    let commands = b
        .core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    b.commit(&commands);
    b
}

#[test]
fn change_numbers_are_not_reused_after_a_takeover() {
    const RANGED: u64 = 1 << 23;
    for (number, first) in [
        (1, 2 << 40),
        (RANGED - 2, (RANGED - 1) << 40),
        (RANGED - 1, 8 + TAKEOVER_GAP),
    ] {
        let mut b = taken_over(2, number, &[8]);
        b.core.on_recovered(8, b.now);
        let last = b.core.last_number();
        assert!(
            (first..first + (1 << 39)).contains(&last),
            "{last} after epoch {number}"
        );
        // A duplicate event is ignored.
        assert_eq!(b.core.on_recovered(9, b.now), []);
        assert_eq!(b.core.last_number(), last);
    }
}

/// A change that only one replica received must reach all replicas before any read is served.
#[test]
fn reads_wait_until_all_replicas_have_the_longest_tail() {
    for (received, fetched, tail) in [(&[8][..], 12, 12), (&[8], 5, 8), (&[], 12, 12)] {
        let mut b = taken_over(3, 1, received);
        b.core.on_recovered(fetched, b.now);
        b.core.stream_up(C, incarnation_of(3), tail - 1, b.now);
        b.ack_heartbeats();
        assert_eq!(b.core.may_read(b.now), Err(NotServing::Wait));
        b.core.on_ack(C, tail - 1, ChangeAck::Applied, b.now);
        assert_eq!(b.core.may_read(b.now), Err(NotServing::Wait));
        assert!(b.core.complete() < tail);
        b.core.on_ack(C, tail, ChangeAck::Applied, b.now);
        assert_eq!(b.core.may_read(b.now), Ok(()));
    }
    let mut b = taken_over(3, 1, &[]);
    b.core.on_recovered(0, b.now);
    b.core.stream_up(C, incarnation_of(3), 0, b.now);
    b.ack_heartbeats();
    assert_eq!(b.core.may_read(b.now), Ok(()), "there is no tail");
}

#[test]
fn backup_tracks_its_tail_of_incomplete_changes() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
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
fn stream_is_valid_only_while_its_sender_is_primary() {
    for (primary, members) in [(1, [1, 2]), (3, [2, 3])] {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        let first = b.core.epoch_ref();
        let second = epoch(2, 2, &members, primary);
        b.learn(&second, &[first]);
        let stays = b.core.received(A, 9, first, 0, b.now).is_ok();
        assert_eq!(stays, primary == 1);
        assert_eq!(b.core.ancestry(), [first]);
    }
}

#[test]
fn diverged_registry_fences_the_replica() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
    b.view(&epoch(2, 7, &[1], 1), &[at(1, 8)], true);
    assert_eq!(b.core.role(), &Role::SplitBrain);
    // A lagging peer may show an epoch that never took effect.
    for (linearizable, role) in [(false, Role::Backup), (true, Role::SplitBrain)] {
        let mut b = Harness::backup(2, VotingMode::Quorum);
        let first = b.core.epoch_ref();
        b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
        b.view(&epoch(1, 9, &[1, 2], 1), &[], linearizable);
        assert_eq!(b.core.role(), &role);
    }
}

/// A replica went standalone before the registry committed another replica's delayed proposal.
#[test]
fn epoch_that_diverges_from_a_known_newer_one_is_not_entered() {
    for (before, role) in [(vec![], Role::SplitBrain), (vec![at(2, 99)], Role::Backup)] {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        let first = b.core.epoch_ref();
        b.core.on_heartbeat(C, at(2, 99), 0, b.now);
        let next = epoch(3, 5, &[1, 2], 1);
        let ancestry = [vec![first], before].concat();
        let commands = b.view(&next, &ancestry, true);
        assert_eq!(stored(&commands).is_some(), role == Role::Backup);
        assert_eq!(b.core.role(), &role);
    }
}

#[test]
fn heartbeats_from_other_epochs_get_a_reply_and_trigger_a_query() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
    let answer = Command::HeartbeatReply { to: A, sent: 7 };
    let mut heartbeat = |epoch| b.core.on_heartbeat(A, epoch, 7, b.now);
    assert_eq!(heartbeat(first), std::slice::from_ref(&answer));
    assert_eq!(heartbeat(at(2, 77)), [Command::Query(A), answer.clone()]);
    assert_eq!(heartbeat(at(3, 3)), [Command::ReadRegistry, answer]);
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let mut answered = |epoch| a.core.on_heartbeat_reply(B, epoch, 7, a.now);
    assert_eq!(answered(at(0, 0)), []);
    assert_eq!(answered(at(1, 77)), [Command::Query(B)]);
}

#[test]
fn only_the_primary_sends_heartbeats_four_times_a_second() {
    let sent = |commands: Vec<Command>| {
        let is_heartbeat = |command: &&Command| matches!(command, Command::Heartbeat { to: C, .. });
        commands.iter().filter(is_heartbeat).count()
    };
    assert_eq!(
        sent(Harness::primary(3, VotingMode::Quorum).advance(2_000)),
        8
    );
    assert_eq!(
        sent(Harness::backup(3, VotingMode::Quorum).advance(2_000)),
        0
    );
}

/// Without a client, this replica may be the isolated one. Its first client may arrive just as the
/// partition ends, so the partner then gets a full timeout.
#[test]
fn two_voter_primary_goes_standalone_only_with_an_active_client() {
    let mut a = Harness::primary(2, VotingMode::Two);
    let commands = a.advance(20_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    for _ in 0..4 {
        a.core.note_client_request(a.now);
        let commands = a.advance(1_000);
        assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    }
    a.core.note_client_request(a.now);
    let commands = a.advance(1_500);
    assert_eq!(stored(&commands).map(members), Some(vec![1]));
    let alone = stored(&commands).map(ref_of).unwrap();
    assert!(!a.core.standalone());
    a.core.on_epoch_stored(alone, a.now);
    assert!(a.core.standalone());
}

#[test]
fn failed_primary_hands_over_and_stopped_backup_redirects() {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    let commands = a.core.disk_failed("it is broken".to_owned(), a.now);
    let (_, next, _) = proposal(&commands).expect("a handover is proposed");
    assert_eq!((members(&next), next.primary), (vec![2, 3], 2));
    let closed = NotServing::Unavailable("it is broken".to_owned());
    assert_eq!(a.core.may_read(a.now), Err(closed));
    for mut stopped in [
        Harness::primary(3, VotingMode::Quorum),
        Harness::backup(3, VotingMode::Quorum),
    ] {
        let mut commands = stopped.core.stop(stopped.now);
        assert!(matches!(
            &commands[..],
            [.., Command::RoleChanged(Role::Stopped(_))]
        ));
        commands.extend(stopped.advance(9_000));
        assert_eq!(
            proposal(&commands),
            None,
            "the other replicas propose the takeover"
        );
    }
    let mut b = Harness::backup(3, VotingMode::Quorum);
    b.core.stop(b.now);
    assert_eq!(b.core.may_read(b.now), Err(NotServing::NotPrimary(Some(A))));
}

#[test]
fn accessors_report_proposal_pending_changes_and_partner_state() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    assert_eq!(
        a.core.in_sync(),
        [(A, incarnation_of(1)), (B, incarnation_of(2))]
    );
    assert_eq!(a.core.oldest_pending_ms(), None);
    let since = a.now;
    order(&mut a);
    a.advance(500);
    order(&mut a);
    assert_eq!(a.core.oldest_pending_ms(), Some(since));
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let (expect, next, _) = proposal(&commands).unwrap();
    assert!(a.core.is_proposing(expect, next.id));
    assert!(!a.core.is_proposing(expect, next.id + 1) && !a.core.is_proposing(at(9, 9), next.id));
    assert_eq!(a.core.state_of(B), None);
    a.report_state(2, incarnation_of(2), expect, &[]);
    let reported = a.core.state_of(B).expect("the reported state is recorded");
    assert_eq!((reported.brick, reported.epoch), (2, Some(expect)));
}

#[test]
fn lease_is_shortened_for_a_short_ping_timeout() {
    let timing = Timing::default().with_timeouts(10_000, 60_000);
    assert_eq!(
        (timing.ping_timeout_ms, timing.stall_timeout_ms),
        (10_000, 60_000)
    );
    assert_eq!(timing.lease_ms, 3_000);
    assert_eq!(
        Timing::default().with_timeouts(2_000, 60_000).lease_ms,
        1_200
    );
}
