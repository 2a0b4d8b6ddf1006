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
fn failed_heal_is_retried_after_a_delay() {
    let mut a = healing();
    assert_eq!(a.core.syncing(), [B]);
    let commands = a.core.heal_failed(B, a.now);
    assert_eq!(commands, [Command::StopHeal(B), Command::CloseStream(B)]);
    assert_eq!(a.core.syncing(), []);
    assert!(!opens(&a.advance(1_900)));
    assert!(opens(&a.advance(400)));
}

#[test]
fn heal_is_aborted_if_the_target_applies_nothing() {
    let mut a = healing();
    let number = a.core.order(WaitFor::Everyone, a.now).unwrap().number;
    a.core.on_applied(number, a.now);
    assert!(!healing_stopped(&a.advance(19_000)));
    let commands = a.advance(1_500);
    assert!(healing_stopped(&commands), "{commands:?}");
    let lacks = |command: &Command| matches!(command, Command::MarkDirty { unacked: unanswered, .. } if *unanswered == [number]);
    assert!(commands.iter().any(lacks), "{commands:?}");
}

#[test]
fn slow_join_is_aborted_and_ordering_resumes() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    assert_eq!(a.core.on_heal_complete(B, a.now), []);
    let commands = a.advance(1_900);
    assert!(!commands.contains(&Command::StartHeal(B)), "{commands:?}");
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    let commands = a.advance(200);
    assert!(commands.contains(&Command::StartHeal(B)), "{commands:?}");
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}

#[test]
fn unacked_session_state_aborts_the_heal() {
    let mut a = healing();
    assert_eq!(
        a.core.on_heal_complete(B, a.now),
        [Command::SendSessionState(B)]
    );
    assert!(a.core.awaits_session_state(B) && !a.core.awaits_session_state(C));
    let commands = a.advance(2_100);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert!(!a.core.awaits_session_state(B) && a.core.syncing().is_empty());
}

#[test]
fn heal_changes_wait_when_too_many_are_in_flight() {
    let mut a = healing();
    for _ in 0..IN_FLIGHT_MAX {
        assert!(a.core.order(WaitFor::Heal(B), a.now).is_ok());
    }
    assert_eq!(a.core.order(WaitFor::Heal(B), a.now), Err(NotServing::Wait));
    let nobody = a.core.order(WaitFor::Heal(C), a.now);
    assert!(
        matches!(nobody, Err(NotServing::Unavailable(_))),
        "{nobody:?}"
    );
    a.core.stream_down(B, a.now);
    let broken = a.core.order(WaitFor::Heal(B), a.now);
    assert!(
        matches!(broken, Err(NotServing::Unavailable(_))),
        "{broken:?}"
    );
}

#[test]
fn ordering_resumes_when_a_joining_replica_dies() {
    let mut a = healing();
    a.core.order(WaitFor::Everyone, a.now).unwrap();
    a.core.on_heal_complete(B, a.now);
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    let incarnation = Incarnation(902);
    a.core
        .on_replica_gone(B, incarnation, DeathCause::ProcessDied, a.now);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}

#[test]
fn heal_target_stops_syncing_only_when_its_primary_dies() {
    let first = epoch(1, 1, &[1, 3], 1);
    let mut b = Harness::start(2, 3, VotingMode::Quorum, StoredState::default());
    b.learn(&first, &[]);
    let stream = b
        .core
        .accept_stream(A, incarnation_of(1), ref_of(&first), false, b.now);
    stream.expect("the heal stream is accepted");
    for (dies, role) in [(C, Role::Syncing), (A, Role::Out)] {
        b.core
            .on_replica_gone(dies, incarnation_of(dies.0), DeathCause::ProcessDied, b.now);
        assert_eq!(b.core.role(), &role);
    }
}
