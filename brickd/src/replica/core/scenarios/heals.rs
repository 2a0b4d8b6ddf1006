//! Scenarios in which a heal or a join fails or stalls.

use super::super::order::IN_FLIGHT_MAX;
use super::joining::healing;
use super::*;

fn opens(commands: &[Command]) -> bool {
    let is_open = |command: &Command| matches!(command, Command::OpenStream { to: B, .. });
    commands.iter().any(is_open)
}

pub(super) fn healing_stopped(commands: &[Command]) -> bool {
    commands.contains(&Command::StopHeal(B))
}

#[test]
fn a_heal_that_does_not_work_is_tried_again_after_a_pause() {
    let mut a = healing();
    assert_eq!(a.core.syncing(), [B]);
    let commands = a.core.heal_failed(B, a.now);
    assert_eq!(commands, [Command::StopHeal(B), Command::CloseStream(B)]);
    assert_eq!(a.core.syncing(), []);
    assert!(!opens(&a.pass(1_900)));
    assert!(opens(&a.pass(400)));
}

#[test]
fn a_copy_that_applies_nothing_while_it_is_healed_is_healed_anew() {
    let mut a = healing();
    let number = a.core.order(WaitFor::Everyone, a.now).unwrap().number;
    a.core.applied(number, a.now);
    assert!(!healing_stopped(&a.pass(19_000)));
    let commands = a.pass(1_500);
    assert!(healing_stopped(&commands), "{commands:?}");
    let lacks = |command: &Command| matches!(command, Command::Mark { unanswered, .. } if *unanswered == [number]);
    assert!(commands.iter().any(lacks), "{commands:?}");
}

#[test]
fn a_switch_that_takes_too_long_holds_nothing_up() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    assert_eq!(a.core.heal_quiet(B, a.now), []);
    let commands = a.pass(1_900);
    assert!(!commands.contains(&Command::StartHeal(B)), "{commands:?}");
    assert_eq!(a.core.order(WaitFor::Everyone, a.now), Err(NotNow::Wait));
    let commands = a.pass(200);
    assert!(commands.contains(&Command::StartHeal(B)), "{commands:?}");
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}

#[test]
fn a_table_that_is_not_held_in_time_ends_the_heal() {
    let mut a = healing();
    assert_eq!(a.core.heal_quiet(B, a.now), [Command::SendTable(B)]);
    assert!(a.core.awaits_table(B) && !a.core.awaits_table(C));
    let commands = a.pass(2_100);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert!(!a.core.awaits_table(B) && a.core.syncing().is_empty());
}

#[test]
fn heal_changes_wait_when_too_many_are_on_their_way() {
    let mut a = healing();
    for _ in 0..IN_FLIGHT_MAX {
        assert!(a.core.order(WaitFor::Heal(B), a.now).is_ok());
    }
    assert_eq!(a.core.order(WaitFor::Heal(B), a.now), Err(NotNow::Wait));
    let nobody = a.core.order(WaitFor::Heal(C), a.now);
    assert!(matches!(nobody, Err(NotNow::Closed(_))), "{nobody:?}");
    a.core.stream_down(B, a.now);
    let broken = a.core.order(WaitFor::Heal(B), a.now);
    assert!(matches!(broken, Err(NotNow::Closed(_))), "{broken:?}");
}

#[test]
fn a_copy_that_dies_on_its_way_in_holds_nothing_up() {
    let mut a = healing();
    a.core.order(WaitFor::Everyone, a.now).unwrap();
    a.core.heal_quiet(B, a.now);
    assert_eq!(a.core.order(WaitFor::Everyone, a.now), Err(NotNow::Wait));
    let life = Incarnation(902);
    a.core.gone(B, life, Gone::ProcessDied, a.now);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}

#[test]
fn a_copy_is_out_when_the_primary_that_heals_it_dies_and_not_with_another() {
    let first = epoch(1, 1, &[1, 3], 1);
    let mut b = Bench::start(2, 3, Votes::Quorum, StoredState::default());
    b.learn(&first, &[]);
    let stream = b
        .core
        .accepts_stream(A, life(1), named(&first), false, b.now);
    stream.expect("the heal stream is accepted");
    for (dies, role) in [(C, Role::Syncing), (A, Role::Out)] {
        b.core.gone(dies, life(dies.0), Gone::ProcessDied, b.now);
        assert_eq!(b.core.role(), &role);
    }
}
