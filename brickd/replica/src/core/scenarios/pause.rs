//! Scenarios in which the process is paused. Operations in flight resume with the timeout they had
//! left, and no more.

use super::heals::healing_stopped;
use super::joining::healing;
use super::*;

const PAUSE_MS: u64 = 120_000;

/// Runs for ten seconds, pauses the process for `PAUSE_MS`, and runs for five more. Returns the
/// emitted commands.
fn pause(harness: &mut Harness) -> Vec<Command> {
    let pass = |harness: &mut Harness, secs| {
        let mut all = Vec::new();
        for _ in 0..secs {
            all.extend(harness.advance(1_000));
            harness.ack_heartbeats();
        }
        all
    };
    let mut all = pass(harness, 10);
    harness.now += PAUSE_MS;
    all.extend(harness.core.tick(harness.now));
    harness.ack_heartbeats();
    all.extend(pass(harness, 5));
    all
}

/// Runs for six more seconds, which takes the total running time past the 20 s stall timeout.
/// Returns the emitted commands.
fn run_past_stall_timeout(harness: &mut Harness) -> Vec<Command> {
    let mut all = Vec::new();
    for _ in 0..6 {
        all.extend(harness.advance(1_000));
        harness.ack_heartbeats();
    }
    all
}

#[test]
fn pause_extends_the_stall_timeout_of_a_backup() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    a.core.on_ack(B, number, ChangeAck::Held, a.now);
    a.core.on_applied(number, a.now);
    assert_eq!(proposal(&pause(&mut a)), None);
    assert!(proposal(&run_past_stall_timeout(&mut a)).is_some());
}

#[test]
fn pause_extends_the_stall_timeout_of_the_local_disk() {
    let mut a = Harness::primary(1, VotingMode::Quorum);
    a.core.order(WaitFor::Everyone, a.now).unwrap();
    pause(&mut a);
    assert_eq!(a.core.role(), &Role::Primary);
    run_past_stall_timeout(&mut a);
    assert!(matches!(a.core.role(), Role::Stopped(_)));
}

#[test]
fn pause_extends_the_timeout_for_acking_the_inherited_tail() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    b.core.received(A, 8, first, 7, b.now).unwrap();
    let commands = b
        .core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    b.commit(&commands);
    b.core.on_recovered(8, b.now);
    b.core.stream_up(C, incarnation_of(3), 7, b.now);
    assert_eq!(proposal(&pause(&mut b)), None);
    assert!(proposal(&run_past_stall_timeout(&mut b)).is_some());
}

#[test]
fn pause_extends_the_stall_timeout_of_a_heal_target() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    assert!(!healing_stopped(&pause(&mut a)));
    assert!(healing_stopped(&run_past_stall_timeout(&mut a)));
}

#[test]
fn pause_extends_the_drain_timeout_of_a_join() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    a.core.on_heal_complete(B, a.now);
    a.advance(1_000);
    a.now += PAUSE_MS;
    a.core.tick(a.now);
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    a.advance(1_000);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}
