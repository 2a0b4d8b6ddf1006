//! Scenarios in which the administrator chooses the surviving replica.

use mortar_common::Incarnation;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::super::siblings::{Pairing, Siblings};
use super::super::testing::{Harness, epoch, incarnation_of, members, proposal, ref_of, stored};
use super::super::{Command, ProposalOutcome, Role, VotingMode};
use super::A;
use super::two_voters::split_brain;

const FIRST: EpochRef = EpochRef { number: 1, id: 1 };

/// Sets up replica 2, restarted from its standalone epoch 2, while the registry holds replica 1's
/// epoch 2. The administrator chooses replica 2 before it has heard from replica 1. Also returns
/// replica 1's epoch.
fn chosen_right_after_a_restart() -> (Harness, Epoch) {
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &epoch(2, 7, &[2], 2), true);
    let theirs = epoch(2, 99, &[1], 1);
    b.view(&theirs, &[FIRST], true);
    assert_eq!(b.core.role(), &Role::SplitBrain);
    assert_eq!(proposal(&b.core.choose_as_survivor(b.now)), None);
    (b, theirs)
}

#[test]
fn replica_chosen_after_restart_lists_the_partner_epoch_as_ancestor() {
    let (mut b, theirs) = chosen_right_after_a_restart();
    assert!(
        b.advance(50).contains(&Command::Query(A)),
        "the partner is queried immediately"
    );
    let commands = b.report_state(A.0, incarnation_of(A.0), ref_of(&theirs), &[FIRST]);
    let (expect, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(expect, ref_of(&theirs));
    let is_ancestor = lone.iter().any(|epoch| ref_of(epoch) == ref_of(&theirs));
    assert!(is_ancestor, "the partner would stay fenced: {lone:?}");
}

#[test]
fn chosen_replica_waits_only_briefly_for_a_silent_partner() {
    let (mut b, _) = chosen_right_after_a_restart();
    assert_eq!(proposal(&b.advance(1_900)), None);
    assert!(proposal(&b.advance(200)).is_some());
}

#[test]
fn choice_survives_a_refused_proposal() {
    let (mut b, theirs) = chosen_right_after_a_restart();
    let commands = b.report_state(A.0, incarnation_of(A.0), ref_of(&theirs), &[FIRST]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    // The partner has restarted and registered a new epoch.
    b.now += 50;
    let later = epoch(3, 98, &[1], 1);
    b.core
        .on_proposal_outcome(expect, ProposalOutcome::Refused(later.clone()), b.now);
    let ancestry = [FIRST, ref_of(&theirs)];
    b.view(&later, &ancestry, true);
    let commands = b.report_state(A.0, incarnation_of(A.0), ref_of(&later), &ancestry);
    let (expect, next, lone) = proposal(&commands).expect("again");
    assert_eq!((expect, members(&next)), (ref_of(&later), vec![2]));
    assert!(lone.iter().any(|epoch| ref_of(epoch) == ref_of(&later)));
}

/// The lead set was resolved first, and unfences this replica before its own choice is registered.
#[test]
fn choice_survives_a_refusal_after_the_replica_was_unfenced() {
    let (mut b, _, theirs) = split_brain(Harness::backup(2, VotingMode::Two), A);
    assert_eq!(b.core.role(), &Role::SplitBrain);
    b.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    b.advance(50);
    b.core.choose_as_survivor(b.now);
    let commands = b.report_state(A.0, incarnation_of(A.0), theirs, &[FIRST]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    b.core.siblings(Siblings::Follow(Pairing::Sole), b.now);
    assert_eq!(b.core.role(), &Role::Recovering);

    let served = epoch(theirs.number, theirs.id, &[1], 1);
    let refused = ProposalOutcome::Refused(served.clone());
    let commands = b.core.on_proposal_outcome(expect, refused, b.now);
    assert_eq!(b.core.role(), &Role::SplitBrain);
    let (expect, next, lone) = proposal(&commands).expect("again");
    assert_eq!((expect, members(&next)), (theirs, vec![2]));
    assert!(lone.iter().any(|epoch| ref_of(epoch) == theirs));
}

#[test]
fn choice_is_dropped_if_another_replica_takes_over_first() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    assert_eq!(proposal(&b.core.choose_as_survivor(b.now)), None);
    // The lost replica is back and has served clients.
    let served = epoch(2, 5, &[1], 1);
    b.learn(&served, &[FIRST]);
    let mut commands = b.report_state(A.0, incarnation_of(A.0), ref_of(&served), &[FIRST]);
    commands.extend(b.advance(3_000));
    assert_eq!(proposal(&commands), None);
}

/// The registry has advanced meanwhile, and has never seen the chosen replica's epoch.
#[test]
fn epoch_chosen_late_is_listed_as_an_ancestor() {
    let mine = epoch(2, 7, &[2], 2);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &mine, true);
    let before = [FIRST, EpochRef { number: 2, id: 98 }];
    let theirs = epoch(3, 99, &[1], 1);
    b.view(&theirs, &before, true);
    b.core.choose_as_survivor(b.now);
    let commands = b.report_state(A.0, incarnation_of(A.0), ref_of(&theirs), &before);
    let (_, next, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(next.number, 4);
    assert!(
        lone.iter().any(|epoch| ref_of(epoch) == ref_of(&mine)),
        "{lone:?}"
    );
}

#[test]
fn choice_applies_to_a_proposal_already_in_flight() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    b.report_state(A.0, Incarnation(901), FIRST, &[]);
    let (expect, next, _) = proposal(&b.advance(1_000)).expect("a takeover proposal");
    assert_eq!(members(&next), [2]);
    b.core.choose_as_survivor(b.now);
    let commands = b
        .core
        .on_proposal_outcome(expect, ProposalOutcome::NoQuorum, b.now);
    assert!(
        stored(&commands).is_some(),
        "the replica goes standalone without waiting for quorum"
    );
}

#[test]
fn partner_without_an_epoch_adds_no_ancestor() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    b.core.choose_as_survivor(b.now);
    // The partner starts with an empty disk.
    let commands = b.report_state(A.0, Incarnation(901), EpochRef::default(), &[]);
    let (expect, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!((expect, lone), (FIRST, vec![]));
}
