//! Scenario tests of the state machine, mostly event traces that break simpler designs.

mod chosen;
mod epochs;
mod heals;
mod joining;
mod pause;
mod registry;
mod replaced;
mod room;
mod siblings;
mod silence;
mod starting;
mod two;

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::testing::{Bench, epoch, life, members, named, proposal, stored};
use super::{
    Answer, Awaited, Command, Gone, NotNow, Proposed, Role, TAKEOVER_GAP, Timing, Votes, WaitFor,
};
use crate::brick::store::StoredState;

const A: BrickId = BrickId(1);
const B: BrickId = BrickId(2);
const C: BrickId = BrickId(3);

fn order(bench: &mut Bench) -> u64 {
    let ordered = bench
        .core
        .order(WaitFor::Everyone, bench.now)
        .expect("ordered");
    assert_eq!(ordered.commands, []);
    ordered.number
}

// ------------------------------------------------------------ ordering and acks

#[test]
fn a_change_is_applied_when_held_and_answered_when_applied_everywhere() {
    let mut a = Bench::primary(3, Votes::Quorum);
    let number = order(&mut a);
    assert_eq!(a.core.answered(B, number, Answer::Held, a.now), []);
    assert_eq!(
        a.core.answered(C, number, Answer::Applied, a.now),
        [Command::Apply(number)]
    );
    assert_eq!(a.core.applied(number, a.now), []);
    assert_eq!(a.core.complete(), number - 1);
    assert_eq!(
        a.core.answered(B, number, Answer::Applied, a.now),
        [Command::Answer(number)]
    );
    assert_eq!(a.core.complete(), number);
}

#[test]
fn an_answer_says_that_all_before_it_is_held() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let (first, second) = (order(&mut a), order(&mut a));
    let commands = a.core.answered(B, second, Answer::Applied, a.now);
    assert_eq!(commands, [Command::Apply(first), Command::Apply(second)]);
    assert_eq!(a.core.applied(second, a.now), [Command::Answer(second)]);
    assert_eq!(a.core.applied(first, a.now), []);
    assert_eq!(
        a.core.answered(B, first, Answer::Applied, a.now),
        [Command::Answer(first)]
    );
}

#[test]
fn an_open_waits_for_nobody_but_needs_the_lease() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let ordered = a.core.order(WaitFor::Nothing, a.now).expect("ordered");
    assert_eq!(ordered.to, [B]);
    assert_eq!(ordered.commands, [Command::Apply(ordered.number)]);
    assert_eq!(
        a.core.applied(ordered.number, a.now),
        [Command::Answer(ordered.number)]
    );
    a.pass(3_000);
    assert_eq!(a.core.order(WaitFor::Nothing, a.now), Err(NotNow::Wait));
}

#[test]
fn a_copy_whose_disk_failed_is_put_out_before_the_change_is_answered() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    let commands = a.core.answered(B, number, Answer::Failed, a.now);
    let (next, commands) = a.commit(&commands);
    assert_eq!(members(&next), [1]);
    let epoch = EpochRef { number: 1, id: 1 };
    assert_eq!(
        commands,
        [
            Command::Mark {
                brick: B,
                incarnation: life(2),
                epoch,
                unanswered: vec![number]
            },
            Command::CloseStream(B),
            Command::Apply(number),
        ]
    );
    assert_eq!(a.core.applied(number, a.now), [Command::Answer(number)]);
    assert_eq!(a.core.may_read(a.now), Ok(()));
}

// ------------------------------------------------------------ eviction of backups

#[test]
fn a_dead_backup_goes_at_once_and_nothing_is_answered_before_it_is_out() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    assert_eq!(members(&proposal(&commands).expect("proposed").1), [1]);
    let no_quorum = a
        .core
        .proposed(a.core.epoch_ref(), Proposed::NoQuorum, a.now);
    assert_eq!(no_quorum, []);
    let again = a.pass(600);
    assert_eq!(
        proposal(&again),
        proposal(&commands),
        "the same proposal is retried"
    );
    let (_, commands) = a.commit(&again);
    assert!(commands.contains(&Command::Apply(number)));
}

#[test]
fn a_silent_backup_goes_after_the_ping_timeout_unless_its_stream_comes_back() {
    let mut a = Bench::primary(2, Votes::Quorum);
    a.core.stream_down(B, a.now);
    assert_eq!(proposal(&a.pass(4_000)), None);
    a.answer_beacons();
    a.core.stream_up(B, life(2), 0, a.now);
    assert_eq!(proposal(&a.pass(4_000)), None);
    assert!(proposal(&a.pass(1_500)).is_some());
}

#[test]
fn a_backup_that_answers_beacons_and_applies_nothing_is_put_out() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    a.core.answered(B, number, Answer::Held, a.now);
    a.core.applied(number, a.now);
    for _ in 0..19 {
        assert_eq!(proposal(&a.pass(1_000)), None);
        a.answer_beacons();
    }
    assert!(proposal(&a.pass(1_500)).is_some());
}

#[test]
fn a_primary_whose_own_disk_hangs_gives_its_place_away() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    a.core.answered(B, number, Answer::Applied, a.now);
    let mut commands = Vec::new();
    for _ in 0..21 {
        commands.extend(a.pass(1_000));
        a.answer_beacons();
    }
    let (_, next, _) = proposal(&commands).expect("a handover is proposed");
    assert_eq!((members(&next), next.primary), (vec![2], 2));
    assert!(commands.contains(&Command::Abandon(vec![number])));
    let why = "disk stalled: a change has not completed for 20 s".to_owned();
    assert_eq!(a.core.role(), &Role::Stopped(why));
}

/// Pausing a host for minutes during a local apply must not stop its replica, which may be the only
/// one in sync.
#[test]
fn a_pause_is_no_hang_of_the_disk() {
    let mut a = Bench::primary(1, Votes::Quorum);
    let order = |a: &mut Bench| a.core.order(WaitFor::Everyone, a.now).unwrap().number;
    let number = order(&mut a);
    a.pass(500);
    a.now += 120_000;
    let commands = a.core.tick(a.now);
    assert_eq!(a.core.role(), &Role::Primary, "{commands:?}");
    a.pass(19_000);
    assert_eq!(a.core.role(), &Role::Primary);
    let answered = a.core.applied(number, a.now);
    assert!(answered.contains(&Command::Answer(number)), "{answered:?}");
    // A disk that really hangs is still detected.
    order(&mut a);
    a.pass(21_000);
    assert!(matches!(a.core.role(), Role::Stopped(_)));
}

#[test]
fn a_primary_that_stood_still_reads_before_it_thinks_anybody_lost() {
    let mut a = Bench::primary(2, Votes::Two);
    a.now += 30_000;
    let commands = a.core.tick(a.now);
    assert_eq!(proposal(&commands), None);
    assert_eq!(stored(&commands), None);
    assert_eq!(a.core.may_read(a.now), Err(NotNow::Wait));
}

// ------------------------------------------------------------ lease and failover

#[test]
fn a_lease_ends_three_seconds_after_the_answered_beacon_was_sent() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let sent = a.now;
    a.pass(2_900);
    assert_eq!(a.core.may_read(a.now), Ok(()));
    a.core
        .beacon_answer(B, EpochRef { number: 9, id: 0 }, 0, sent);
    assert_eq!(a.core.role(), &Role::Out, "a newer epoch makes the primary step down immediately");
    let mut a = Bench::primary(2, Votes::Quorum);
    a.pass(3_000);
    assert_eq!(a.core.may_read(a.now), Err(NotNow::Wait));
}

#[test]
fn a_backup_asks_for_the_place_after_its_time_and_vouches_no_more() {
    let mut b = Bench::backup(2, Votes::Quorum);
    let beacon = |b: &mut Bench| b.core.beacon(BrickId(1), b.core.epoch_ref(), 7, b.now);
    assert_eq!(
        beacon(&mut b),
        [Command::AnswerBeacon {
            to: BrickId(1),
            sent: 7
        }]
    );
    assert_eq!(proposal(&b.pass(5_000)), None);
    let commands = b.pass(500);
    assert!(proposal(&commands).is_some());
    assert_eq!(beacon(&mut b), []);
    let (next, commands) = b.commit(&commands);
    assert_eq!((members(&next), next.primary), (vec![2], 2));
    assert!(commands.contains(&Command::Recover));
    assert_eq!(b.core.may_read(b.now), Err(NotNow::Wait));
    b.core.recovered(0, b.now);
    assert_eq!(b.core.role(), &Role::Primary);
    assert!(b.core.last_number() >= TAKEOVER_GAP);
}

#[test]
fn the_second_backup_waits_for_the_first() {
    let die = |bench: &mut Bench| {
        bench
            .core
            .gone(BrickId(1), life(1), Gone::ProcessDied, bench.now)
    };
    let mut b = Bench::backup(3, Votes::Quorum);
    let commands = die(&mut b);
    assert_eq!(members(&proposal(&commands).expect("an immediate proposal").1), [2, 3]);
    let mut c = Bench::start(3, 3, Votes::Quorum, StoredState::default());
    c.learn(&epoch(1, 1, &[1, 2, 3], 1), &[]);
    assert_eq!(proposal(&die(&mut c)), None);
    assert!(proposal(&c.pass(250)).is_some());
}

#[test]
fn a_backup_is_told_that_another_copy_is_back() {
    let mut b = Bench::backup(3, Votes::Quorum);
    let first = b.core.epoch_ref();
    let without = epoch(2, 2, &[1, 2], 1);
    let commands = b.learn(&without, &[first]);
    let is_mark = |command: &Command| matches!(command, Command::Mark { brick: C, .. });
    assert!(commands.iter().any(is_mark), "{commands:?}");
    let told = Command::RoleChanged(Role::Backup);
    assert!(!commands.contains(&told), "{commands:?}");
    let with = epoch(3, 3, &[1, 2, 3], 1);
    let commands = b.learn(&with, &[first, named(&without)]);
    assert!(commands.contains(&told), "{commands:?}");
    // The replica is replaced by a new incarnation within a single epoch change.
    let mut again = epoch(4, 4, &[1, 2, 3], 1);
    again.in_sync[2].incarnation += 1;
    let commands = b.learn(&again, &[first, named(&without), named(&with)]);
    assert!(commands.contains(&told), "{commands:?}");
}

/// After a partition, a peer's watch may report the old process's end late, when the replica in the
/// new process is already being healed or back in sync.
#[test]
fn a_late_word_of_a_dead_process_is_about_its_own_lives() {
    let (old, new) = (Incarnation(0x0a << 32), Incarnation(0x0b << 32));
    let mut a = Bench::primary(2, Votes::Quorum);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let (second, _) = a.commit(&commands);
    let lives = Incarnation::of_start(new, 1);
    a.state(2, lives, named(&second), &[]);
    let commands = a.pass(300);
    assert!(has_open(&commands, lives), "{commands:?}");
    let replaced = Gone::Goodbye { process: false };
    let commands = a.core.process_gone(B, old, replaced, a.now);
    assert!(!commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert_eq!(
        a.core.stream_up(B, lives, 0, a.now),
        [Command::StartHeal(B)]
    );
    // The death of the replica's current process does count.
    let commands = a.core.process_gone(B, new, Gone::ProcessDied, a.now);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    a.state(2, lives, named(&second), &[]);
    assert!(!has_open(&a.pass(600), lives), "no stream is opened to a dead incarnation");
}

/// A volume is started and its first primary is stopped immediately. The other replica learns of
/// the shutdown before it learns of the first epoch.
#[test]
fn a_death_that_is_known_before_the_epoch_that_lists_it_counts() {
    let process = Incarnation(0x0a << 32);
    let mut b = Bench::start(2, 2, Votes::Two, StoredState::default());
    let how = Gone::Goodbye { process: true };
    b.core.process_gone(BrickId(1), process, how, b.now);
    let mut first = epoch(1, 1, &[1, 2], 1);
    first.in_sync[0].incarnation = Incarnation::of_start(process, 1).0;
    let commands = b.learn(&first, &[]);
    let next = stored(&commands).expect("the replica goes standalone immediately");
    assert_eq!(members(next), [2]);
}

/// Both replicas were in sync when this process was paused. The primary may have gone standalone
/// before its process died.
#[test]
fn a_copy_that_stood_still_asks_the_next_life_before_it_takes_the_place_of_a_dead_primary() {
    let mut b = Bench::backup(2, Votes::Two);
    let first = b.core.epoch_ref();
    b.core.beacon(BrickId(1), first, 0, b.now);
    b.now += 8_000;
    let commands = b.core.gone(BrickId(1), life(1), Gone::ProcessDied, b.now);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    let commands = b.pass(1_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    assert!(commands.contains(&Command::Query(BrickId(1))));
    // The restarted primary reports that it never went standalone.
    let commands = b.state(1, Incarnation(901), first, &[]);
    let next = proposal(&commands).map(|(_, next, _)| next);
    let next = next.or(stored(&commands).cloned()).expect("the backup takes over");
    assert_eq!(members(&next), [2]);
}

fn has_open(commands: &[Command], life: Incarnation) -> bool {
    commands.iter().any(
        |command| matches!(command, Command::OpenStream { incarnation, .. } if *incarnation == life),
    )
}

#[test]
fn a_new_primary_reads_nothing_before_the_others_have_its_tail() {
    let mut b = Bench::backup(3, Votes::Quorum);
    let first = b.core.epoch_ref();
    b.core
        .received(BrickId(1), 8, first, 7, b.now)
        .expect("received");
    let commands = b.core.gone(BrickId(1), life(1), Gone::ProcessDied, b.now);
    let (_, commands) = b.commit(&commands);
    assert!(commands.contains(&Command::Mark {
        brick: BrickId(1),
        incarnation: life(1),
        epoch: first,
        unanswered: vec![8]
    }));
    b.core.recovered(8, b.now);
    b.core.stream_up(C, life(3), 7, b.now);
    b.answer_beacons();
    assert_eq!(b.core.may_read(b.now), Err(NotNow::Wait));
    b.core.answered(C, 8, Answer::Applied, b.now);
    assert_eq!(b.core.may_read(b.now), Ok(()));
}

#[test]
fn a_primary_that_lost_its_place_answers_nothing_more() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    let next = epoch(2, 2, &[2], 2);
    let commands = a.view(&next, &[a.core.epoch_ref()], false);
    assert!(commands.contains(&Command::Abandon(vec![number])));
    assert_eq!(a.core.answered(B, number, Answer::Applied, a.now), []);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_err());
}
