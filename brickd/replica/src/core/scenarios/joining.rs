//! Scenarios in which a replica is healed over a stream and joins the epoch.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopyState, EpochRef};

use super::super::testing::{Harness, epoch, incarnation_of, members, proposal, ref_of};
use super::super::{
    ChangeAck, Command, DeathCause, NotServing, ProposalOutcome, VotingMode, WaitFor,
};
use super::replaced::primary_that_heals_c;
use super::{A, B, C, order};

pub(super) fn healing() -> Harness {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let (next, _) = a.commit(&commands);
    a.report_state(2, Incarnation(902), ref_of(&next), &[]);
    let commands = a.advance(300);
    let to = Incarnation(902);
    assert!(commands.contains(&Command::OpenStream {
        to: B,
        incarnation: to,
        joined: false
    }));
    assert_eq!(a.core.stream_up(B, to, 0, a.now), [Command::StartHeal(B)]);
    a
}

#[test]
fn syncing_replica_receives_changes_but_its_acks_are_not_required() {
    let mut a = healing();
    let ordered = a.core.order(WaitFor::Everyone, a.now).expect("ordered");
    assert_eq!(ordered.to, [B]);
    assert_eq!(ordered.commands, [Command::Apply(ordered.number)]);
    assert_eq!(
        a.core.on_applied(ordered.number, a.now),
        [Command::Reply(ordered.number)]
    );
    let commands = a.core.stream_down(B, a.now);
    assert!(commands.contains(&Command::StopHeal(B)));
    assert!(
        matches!(&commands[0], Command::MarkDirty { unacked: unanswered, .. } if *unanswered == [ordered.number])
    );
}

/// After a crash, a replica continues from a change number above any that it could have used.
#[test]
fn change_numbers_skip_past_those_of_a_heal_target() {
    let mut a = healing();
    let floor = a.core.last_number() + 1_000_000;
    a.core
        .on_replica_gone(B, Incarnation(902), DeathCause::ProcessDied, a.now);
    let state = CopyState {
        brick: 2,
        incarnation: 903,
        epoch: Some(a.core.epoch_ref()),
        last_number: floor,
        ..CopyState::default()
    };
    a.core.on_partner_state(state, a.now);
    a.advance(300);
    a.core.stream_up(B, Incarnation(903), 0, a.now);
    let ordered = a.core.order(WaitFor::Everyone, a.now).expect("ordered");
    assert_eq!((ordered.to, ordered.number), (vec![B], floor + 1));
}

#[test]
fn join_pauses_drains_sends_session_state_and_then_proposes() {
    let mut a = healing();
    let block = a
        .core
        .order(WaitFor::Heal(B), a.now)
        .expect("ordered")
        .number;
    assert_eq!(a.core.on_heal_complete(B, a.now), []);
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    let commands = a.core.on_ack(B, block, ChangeAck::Applied, a.now);
    assert_eq!(commands, [Command::SendSessionState(B)]);
    let commands = a.core.on_session_state_acked(B, a.now);
    let (next, commands) = a.commit(&commands);
    assert_eq!(members(&next), [1, 2]);
    assert!(commands.contains(&Command::StopHeal(B)));
    let ordered = a
        .core
        .order(WaitFor::Everyone, a.now)
        .expect("ordering resumes");
    assert_eq!(ordered.commands, [], "the new backup's ack is now required");
}

#[test]
fn stream_that_breaks_while_sending_session_state_is_closed() {
    let mut a = healing();
    assert_eq!(
        a.core.on_heal_complete(B, a.now),
        [Command::SendSessionState(B)]
    );
    assert!(a.core.awaits_session_state(B));
    let commands = a.core.stream_down(B, a.now);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert!(
        !a.core.awaits_session_state(B),
        "the session state must not be sent after the stream broke"
    );
    assert_eq!(a.core.on_session_state_acked(B, a.now), []);
}

#[test]
fn join_with_unknown_outcome_keeps_acks_required() {
    let mut a = healing();
    a.core.on_heal_complete(B, a.now);
    let commands = a.core.on_session_state_acked(B, a.now);
    let (expect, ..) = proposal(&commands).expect("proposed");
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    a.core
        .on_proposal_outcome(expect, ProposalOutcome::NoQuorum, a.now);
    let ordered = a
        .core
        .order(WaitFor::Everyone, a.now)
        .expect("ordering resumes");
    assert_eq!(ordered.commands, []);
    let commands = a.core.on_ack(B, ordered.number, ChangeAck::Applied, a.now);
    assert_eq!(commands, [Command::Apply(ordered.number)]);
}

#[test]
fn stream_is_accepted_only_from_the_current_primary() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
    let now = b.now;
    let mine = b.core.epoch_ref();
    assert!(
        b.core
            .accept_stream(BrickId(1), Incarnation(5), mine, true, now)
            .is_err()
    );
    assert!(
        b.core
            .accept_stream(BrickId(1), incarnation_of(1), mine, false, now)
            .is_err()
    );
    let newer = EpochRef { number: 2, id: 2 };
    assert!(
        b.core
            .accept_stream(BrickId(1), incarnation_of(1), newer, true, now)
            .is_err()
    );
    assert!(b.core.tick(now).contains(&Command::ReadRegistry));
    assert!(b.core.received(C, 5, mine, 0, now).is_err());
    let mut b = Harness::backup(2, VotingMode::Quorum);
    let diverged = EpochRef { number: 1, id: 77 };
    let stream = b
        .core
        .accept_stream(A, incarnation_of(1), diverged, true, b.now);
    assert!(stream.is_err() && b.core.primary() == Some(A));
}

/// While an epoch is being stored, changes from its successor are expected if the sender remains
/// primary.
#[test]
fn unchanged_primary_is_followed_while_an_epoch_is_being_stored() {
    for (next, primary) in [(1, Some(A)), (3, None)] {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        let first = b.core.epoch_ref();
        b.view(&epoch(2, 2, &[1, 2, 3], next), &[first], true);
        let third = EpochRef { number: 3, id: 3 };
        b.core.received(A, 9, third, 0, b.now).unwrap();
        assert_eq!(b.core.primary(), primary);
    }
}

/// Ordering would stay paused for as long as the disk is full.
#[test]
fn no_join_begins_while_a_change_waits_for_free_space() {
    for waits_for_space in [false, true] {
        let mut a = healing();
        let ordered = a.core.order(WaitFor::Everyone, a.now).unwrap();
        if waits_for_space {
            a.core.note_waiting_for_space(ordered.number, a.now);
        }
        a.core.on_heal_complete(B, a.now);
        let can_order = a.core.order(WaitFor::Everyone, a.now).is_ok();
        assert_eq!(can_order, waits_for_space);
    }
}

#[test]
fn session_state_is_sent_only_after_all_changes_are_acked() {
    let complete_heal = |a: &mut Harness| a.core.on_heal_complete(C, a.now);
    // B has not applied a change yet.
    let mut a = primary_that_heals_c();
    let number = order(&mut a);
    a.core.on_ack(C, number, ChangeAck::Applied, a.now);
    a.core.on_ack(B, number, ChangeAck::Held, a.now);
    a.core.on_applied(number, a.now);
    assert_eq!(complete_heal(&mut a), []);
    let commands = a.core.on_ack(B, number, ChangeAck::Applied, a.now);
    assert!(
        commands.contains(&Command::SendSessionState(C)),
        "{commands:?}"
    );
    // B's stream is down, so it is unknown which changes B holds.
    let mut a = primary_that_heals_c();
    a.core.stream_down(B, a.now);
    assert_eq!(complete_heal(&mut a), []);
    // Another proposal is in flight.
    let mut a = primary_that_heals_c();
    a.core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    assert_eq!(complete_heal(&mut a), []);
}

fn opened(commands: &[Command]) -> Vec<(BrickId, Incarnation, bool)> {
    let open = |command: &Command| match command {
        Command::OpenStream {
            to,
            incarnation,
            joined,
        } => Some((*to, *incarnation, *joined)),
        _ => None,
    };
    commands.iter().filter_map(open).collect()
}

#[test]
fn only_streams_that_are_down_are_reopened() {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    assert_eq!(opened(&a.advance(500)), []);
    a.core.stream_down(B, a.now);
    assert_eq!(opened(&a.advance(250)), [(B, incarnation_of(2), true)]);
}

#[test]
fn joining_replica_is_not_healed_again() {
    let mut a = healing();
    a.core.on_heal_complete(B, a.now);
    let commands = a.core.on_session_state_acked(B, a.now);
    assert!(proposal(&commands).is_some());
    let epoch = a.core.epoch_ref();
    a.report_state(2, Incarnation(902), epoch, &[]);
    assert_eq!(opened(&a.advance(300)), []);
}

#[test]
fn heal_targets_the_latest_incarnation_and_needs_a_recent_report() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let (next, _) = a.commit(&commands);
    for restarted in [902, 903].map(Incarnation) {
        a.report_state(2, restarted, ref_of(&next), &[]);
        assert_eq!(opened(&a.advance(250)), [(B, restarted, false)]);
    }
    a.advance(3_000);
    assert_eq!(
        opened(&a.advance(500)),
        [],
        "a replica without a recent report may be gone"
    );
}
