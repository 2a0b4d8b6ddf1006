//! Scenarios in which a replica's disk is full.

use super::*;

#[test]
fn waiting_for_free_space_is_not_a_stall() {
    let mut a = Harness::primary(1, VotingMode::Quorum);
    let ordered = a.core.order(WaitFor::Everyone, a.now).unwrap();
    for _ in 0..3 {
        a.core.note_waiting_for_space(ordered.number, a.now);
        a.advance(15_000);
    }
    assert_eq!(a.core.role(), &Role::Primary);
}

#[test]
fn change_counts_as_applied_elsewhere_once_a_backup_applied_it() {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    let number = order(&mut a);
    a.core.on_ack(B, number, ChangeAck::Held, a.now);
    assert!(!a.core.is_applied_elsewhere(number));
    a.core.on_ack(B, number, ChangeAck::Applied, a.now);
    assert!(a.core.is_applied_elsewhere(number));
    assert!(
        !a.core.is_applied_elsewhere(number + 1),
        "no such change exists"
    );
}
