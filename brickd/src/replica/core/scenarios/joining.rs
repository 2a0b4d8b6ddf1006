//! Scenarios in which a replica is healed over a stream and joins the epoch.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopyState, EpochRef};

use super::super::testing::{Bench, epoch, life, members, named, proposal};
use super::super::{Answer, Command, Gone, NotNow, Proposed, Votes, WaitFor};
use super::replaced::primary_that_heals_c;
use super::{A, B, C, order};

pub(super) fn healing() -> Bench {
    let mut a = Bench::primary(2, Votes::Quorum);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let (next, _) = a.commit(&commands);
    a.state(2, Incarnation(902), named(&next), &[]);
    let commands = a.pass(300);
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
fn a_syncing_copy_is_sent_changes_and_not_waited_for() {
    let mut a = healing();
    let ordered = a.core.order(WaitFor::Everyone, a.now).expect("ordered");
    assert_eq!(ordered.to, [B]);
    assert_eq!(ordered.commands, [Command::Apply(ordered.number)]);
    assert_eq!(
        a.core.applied(ordered.number, a.now),
        [Command::Answer(ordered.number)]
    );
    let commands = a.core.stream_down(B, a.now);
    assert!(commands.contains(&Command::StopHeal(B)));
    assert!(
        matches!(&commands[0], Command::Mark { unanswered, .. } if *unanswered == [ordered.number])
    );
}

/// After a crash, a replica continues from a change number above any that it could have used.
#[test]
fn what_a_copy_gets_is_newer_than_all_that_it_can_have() {
    let mut a = healing();
    let floor = a.core.last_number() + 1_000_000;
    a.core.gone(B, Incarnation(902), Gone::ProcessDied, a.now);
    let state = CopyState {
        brick: 2,
        incarnation: 903,
        epoch: Some(a.core.epoch_ref()),
        last_number: floor,
        ..CopyState::default()
    };
    a.core.copy_state(state, a.now);
    a.pass(300);
    a.core.stream_up(B, Incarnation(903), 0, a.now);
    let ordered = a.core.order(WaitFor::Everyone, a.now).expect("ordered");
    assert_eq!((ordered.to, ordered.number), (vec![B], floor + 1));
}

#[test]
fn the_switch_pauses_drains_sends_the_table_and_then_proposes() {
    let mut a = healing();
    let block = a
        .core
        .order(WaitFor::Heal(B), a.now)
        .expect("ordered")
        .number;
    assert_eq!(a.core.heal_quiet(B, a.now), []);
    assert_eq!(a.core.order(WaitFor::Everyone, a.now), Err(NotNow::Wait));
    let commands = a.core.answered(B, block, Answer::Applied, a.now);
    assert_eq!(commands, [Command::SendTable(B)]);
    let commands = a.core.table_held(B, a.now);
    let (next, commands) = a.commit(&commands);
    assert_eq!(members(&next), [1, 2]);
    assert!(commands.contains(&Command::StopHeal(B)));
    let ordered = a.core.order(WaitFor::Everyone, a.now).expect("ordering resumes");
    assert_eq!(ordered.commands, [], "the new backup's ack is now required");
}

#[test]
fn a_stream_that_breaks_with_the_table_on_its_way_is_not_the_next_one() {
    let mut a = healing();
    assert_eq!(a.core.heal_quiet(B, a.now), [Command::SendTable(B)]);
    assert!(a.core.awaits_table(B));
    let commands = a.core.stream_down(B, a.now);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert!(
        !a.core.awaits_table(B),
        "the session state must not be sent after the stream broke"
    );
    assert_eq!(a.core.table_held(B, a.now), []);
}

#[test]
fn a_join_whose_outcome_is_unknown_keeps_its_answers_required() {
    let mut a = healing();
    a.core.heal_quiet(B, a.now);
    let commands = a.core.table_held(B, a.now);
    let (expect, ..) = proposal(&commands).expect("proposed");
    assert_eq!(a.core.order(WaitFor::Everyone, a.now), Err(NotNow::Wait));
    a.core.proposed(expect, Proposed::NoQuorum, a.now);
    let ordered = a
        .core
        .order(WaitFor::Everyone, a.now)
        .expect("ordering resumes");
    assert_eq!(ordered.commands, []);
    let commands = a.core.answered(B, ordered.number, Answer::Applied, a.now);
    assert_eq!(commands, [Command::Apply(ordered.number)]);
}

#[test]
fn a_stream_is_taken_from_the_primary_of_the_epoch_alone() {
    let mut b = Bench::backup(2, Votes::Quorum);
    let now = b.now;
    let mine = b.core.epoch_ref();
    assert!(
        b.core
            .accepts_stream(BrickId(1), Incarnation(5), mine, true, now)
            .is_err()
    );
    assert!(
        b.core
            .accepts_stream(BrickId(1), life(1), mine, false, now)
            .is_err()
    );
    let newer = EpochRef { number: 2, id: 2 };
    assert!(
        b.core
            .accepts_stream(BrickId(1), life(1), newer, true, now)
            .is_err()
    );
    assert!(b.core.tick(now).contains(&Command::ReadRegistry));
    assert!(b.core.received(C, 5, mine, 0, now).is_err());
    let mut b = Bench::backup(2, Votes::Quorum);
    let beside = EpochRef { number: 1, id: 77 };
    let stream = b.core.accepts_stream(A, life(1), beside, true, b.now);
    assert!(stream.is_err() && b.core.primary() == Some(A));
}

/// While an epoch is being stored, changes from its successor are expected if the sender remains
/// primary.
#[test]
fn a_primary_that_goes_on_is_followed_while_its_epoch_is_stored() {
    for (next, primary) in [(1, Some(A)), (3, None)] {
        let mut b = Bench::backup(3, Votes::Quorum);
        let first = b.core.epoch_ref();
        b.view(&epoch(2, 2, &[1, 2, 3], next), &[first], true);
        let third = EpochRef { number: 3, id: 3 };
        b.core.received(A, 9, third, 0, b.now).unwrap();
        assert_eq!(b.core.primary(), primary);
    }
}

/// Ordering would stay paused for as long as the disk is full.
#[test]
fn no_switch_begins_while_a_change_waits_for_room() {
    for waits_for_room in [false, true] {
        let mut a = healing();
        let ordered = a.core.order(WaitFor::Everyone, a.now).unwrap();
        if waits_for_room {
            a.core.waits_for_room(ordered.number, a.now);
        }
        a.core.heal_quiet(B, a.now);
        let goes_on = a.core.order(WaitFor::Everyone, a.now).is_ok();
        assert_eq!(goes_on, waits_for_room);
    }
}

#[test]
fn a_table_is_sent_when_every_copy_has_answered_everything() {
    let quiet = |a: &mut Bench| a.core.heal_quiet(C, a.now);
    // B has not applied a change yet.
    let mut a = primary_that_heals_c();
    let number = order(&mut a);
    a.core.answered(C, number, Answer::Applied, a.now);
    a.core.answered(B, number, Answer::Held, a.now);
    a.core.applied(number, a.now);
    assert_eq!(quiet(&mut a), []);
    let commands = a.core.answered(B, number, Answer::Applied, a.now);
    assert!(commands.contains(&Command::SendTable(C)), "{commands:?}");
    // B's stream is down, so it is unknown which changes B holds.
    let mut a = primary_that_heals_c();
    a.core.stream_down(B, a.now);
    assert_eq!(quiet(&mut a), []);
    // Another proposal is in flight.
    let mut a = primary_that_heals_c();
    a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    assert_eq!(quiet(&mut a), []);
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
fn a_stream_that_is_down_is_opened_again_and_no_other() {
    let mut a = Bench::primary(3, Votes::Quorum);
    assert_eq!(opened(&a.pass(500)), []);
    a.core.stream_down(B, a.now);
    assert_eq!(opened(&a.pass(250)), [(B, life(2), true)]);
}

#[test]
fn a_copy_on_its_way_in_is_not_healed_again() {
    let mut a = healing();
    a.core.heal_quiet(B, a.now);
    let commands = a.core.table_held(B, a.now);
    assert!(proposal(&commands).is_some());
    let epoch = a.core.epoch_ref();
    a.state(2, Incarnation(902), epoch, &[]);
    assert_eq!(opened(&a.pass(300)), []);
}

#[test]
fn a_copy_is_healed_in_the_life_that_it_has_and_while_it_answers() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let (next, _) = a.commit(&commands);
    for life in [902, 903].map(Incarnation) {
        a.state(2, life, named(&next), &[]);
        assert_eq!(opened(&a.pass(250)), [(B, life, false)]);
    }
    a.pass(3_000);
    assert_eq!(opened(&a.pass(500)), [], "a replica without a recent report may be gone");
}
