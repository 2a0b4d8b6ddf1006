//! Scenarios in which a replica's disk is full.

use super::*;

#[test]
fn a_disk_that_waits_for_room_does_not_hang() {
    let mut a = Bench::primary(1, Votes::Quorum);
    let ordered = a.core.order(WaitFor::Everyone, a.now).unwrap();
    for _ in 0..3 {
        a.core.waits_for_room(ordered.number, a.now);
        a.pass(15_000);
    }
    assert_eq!(a.core.role(), &Role::Primary);
}

#[test]
fn a_change_that_another_copy_has_applied_can_go_on_without_this_one() {
    let mut a = Bench::primary(3, Votes::Quorum);
    let number = order(&mut a);
    a.core.answered(B, number, Answer::Held, a.now);
    assert!(!a.core.is_applied_elsewhere(number));
    a.core.answered(B, number, Answer::Applied, a.now);
    assert!(a.core.is_applied_elsewhere(number));
    assert!(!a.core.is_applied_elsewhere(number + 1), "no such change exists");
}
