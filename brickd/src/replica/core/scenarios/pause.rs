//! Scenarios in which the process is paused. Operations in flight resume with the timeout they had
//! left, and no more.

use super::heals::healing_stopped;
use super::joining::healing;
use super::*;

const PAUSE_MS: u64 = 120_000;

/// Runs for ten seconds, pauses the process for `PAUSE_MS`, and runs for five more. Returns the
/// emitted commands.
fn pause(bench: &mut Bench) -> Vec<Command> {
    let pass = |bench: &mut Bench, secs| {
        let mut all = Vec::new();
        for _ in 0..secs {
            all.extend(bench.pass(1_000));
            bench.answer_beacons();
        }
        all
    };
    let mut all = pass(bench, 10);
    bench.now += PAUSE_MS;
    all.extend(bench.core.tick(bench.now));
    bench.answer_beacons();
    all.extend(pass(bench, 5));
    all
}

/// Runs for six more seconds, which takes the total running time past the 20 s stall timeout.
/// Returns the emitted commands.
fn rest(bench: &mut Bench) -> Vec<Command> {
    let mut all = Vec::new();
    for _ in 0..6 {
        all.extend(bench.pass(1_000));
        bench.answer_beacons();
    }
    all
}

#[test]
fn a_change_that_another_copy_does_not_apply() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let number = order(&mut a);
    a.core.answered(B, number, Answer::Held, a.now);
    a.core.applied(number, a.now);
    assert_eq!(proposal(&pause(&mut a)), None);
    assert!(proposal(&rest(&mut a)).is_some());
}

#[test]
fn a_change_that_this_copy_does_not_apply() {
    let mut a = Bench::primary(1, Votes::Quorum);
    a.core.order(WaitFor::Everyone, a.now).unwrap();
    pause(&mut a);
    assert_eq!(a.core.role(), &Role::Primary);
    rest(&mut a);
    assert!(matches!(a.core.role(), Role::Stopped(_)));
}

#[test]
fn the_tail_that_another_copy_lacks() {
    let mut b = Bench::backup(3, Votes::Quorum);
    let first = b.core.epoch_ref();
    b.core.received(A, 8, first, 7, b.now).unwrap();
    let commands = b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    b.commit(&commands);
    b.core.recovered(8, b.now);
    b.core.stream_up(C, life(3), 7, b.now);
    assert_eq!(proposal(&pause(&mut b)), None);
    assert!(proposal(&rest(&mut b)).is_some());
}

#[test]
fn a_change_that_a_copy_does_not_apply_while_it_is_healed() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    assert!(!healing_stopped(&pause(&mut a)));
    assert!(healing_stopped(&rest(&mut a)));
}

#[test]
fn a_switch_that_waits_for_the_last_answers() {
    let mut a = healing();
    a.core.order(WaitFor::Heal(B), a.now).unwrap();
    a.core.heal_quiet(B, a.now);
    a.pass(1_000);
    a.now += PAUSE_MS;
    a.core.tick(a.now);
    assert_eq!(a.core.order(WaitFor::Everyone, a.now), Err(NotNow::Wait));
    a.pass(1_000);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_ok());
}
