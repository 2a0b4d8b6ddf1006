//! Scenarios in which the administrator chooses the surviving replica.

use mortar_common::Incarnation;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::super::siblings::{Pairing, Siblings};
use super::super::testing::{Bench, epoch, life, members, named, proposal, stored};
use super::super::{Command, Proposed, Role, Votes};
use super::A;
use super::two::both_alone;

const FIRST: EpochRef = EpochRef { number: 1, id: 1 };

/// Sets up replica 2, restarted from its standalone epoch 2, while the registry holds replica 1's
/// epoch 2. The administrator chooses replica 2 before it has heard from replica 1. Also returns
/// replica 1's epoch.
fn chosen_right_after_a_restart() -> (Bench, Epoch) {
    let mut b = Bench::restarted(2, 2, Votes::Two, &epoch(2, 7, &[2], 2), true);
    let theirs = epoch(2, 99, &[1], 1);
    b.view(&theirs, &[FIRST], true);
    assert_eq!(b.core.role(), &Role::Split);
    assert_eq!(proposal(&b.core.operator_trusts_me(b.now)), None);
    (b, theirs)
}

#[test]
fn a_copy_chosen_right_after_its_restart_names_the_way_of_the_other() {
    let (mut b, theirs) = chosen_right_after_a_restart();
    assert!(b.pass(50).contains(&Command::Query(A)), "the partner is queried immediately");
    let commands = b.state(A.0, life(A.0), named(&theirs), &[FIRST]);
    let (expect, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(expect, named(&theirs));
    let told = lone.iter().any(|epoch| named(epoch) == named(&theirs));
    assert!(told, "the partner would stay fenced: {lone:?}");
}

#[test]
fn a_copy_chosen_while_the_other_is_silent_goes_on_soon() {
    let (mut b, _) = chosen_right_after_a_restart();
    assert_eq!(proposal(&b.pass(1_900)), None);
    assert!(proposal(&b.pass(200)).is_some());
}

#[test]
fn the_choice_of_the_operator_outlives_a_refusal() {
    let (mut b, theirs) = chosen_right_after_a_restart();
    let commands = b.state(A.0, life(A.0), named(&theirs), &[FIRST]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    // The partner has restarted and registered a new epoch.
    b.now += 50;
    let later = epoch(3, 98, &[1], 1);
    b.core
        .proposed(expect, Proposed::Refused(later.clone()), b.now);
    let history = [FIRST, named(&theirs)];
    b.view(&later, &history, true);
    let commands = b.state(A.0, life(A.0), named(&later), &history);
    let (expect, next, lone) = proposal(&commands).expect("again");
    assert_eq!((expect, members(&next)), (named(&later), vec![2]));
    assert!(lone.iter().any(|epoch| named(epoch) == named(&later)));
}

/// The lead set was resolved first, and unfences this replica before its own choice is registered.
#[test]
fn a_choice_outlives_a_refusal_also_when_the_copy_was_opened_meanwhile() {
    let (mut b, _, theirs) = both_alone(Bench::backup(2, Votes::Two), A);
    assert_eq!(b.core.role(), &Role::Split);
    b.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    b.pass(50);
    b.core.operator_trusts_me(b.now);
    let commands = b.state(A.0, life(A.0), theirs, &[FIRST]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    b.core.siblings(Siblings::Follow(Pairing::Sole), b.now);
    assert_eq!(b.core.role(), &Role::Recovering);

    let served = epoch(theirs.number, theirs.id, &[1], 1);
    let refused = Proposed::Refused(served.clone());
    let commands = b.core.proposed(expect, refused, b.now);
    assert_eq!(b.core.role(), &Role::Split);
    let (expect, next, lone) = proposal(&commands).expect("again");
    assert_eq!((expect, members(&next)), (theirs, vec![2]));
    assert!(lone.iter().any(|epoch| named(epoch) == theirs));
}

#[test]
fn a_choice_is_void_when_another_copy_goes_on_first() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    assert_eq!(proposal(&b.core.operator_trusts_me(b.now)), None);
    // The lost replica is back and has served clients.
    let served = epoch(2, 5, &[1], 1);
    b.learn(&served, &[FIRST]);
    let mut commands = b.state(A.0, life(A.0), named(&served), &[FIRST]);
    commands.extend(b.pass(3_000));
    assert_eq!(proposal(&commands), None);
}

/// The registry has advanced meanwhile, and has never seen the chosen replica's epoch.
#[test]
fn a_way_that_is_chosen_late_is_named_as_an_ancestor() {
    let mine = epoch(2, 7, &[2], 2);
    let mut b = Bench::restarted(2, 2, Votes::Two, &mine, true);
    let before = [FIRST, EpochRef { number: 2, id: 98 }];
    let theirs = epoch(3, 99, &[1], 1);
    b.view(&theirs, &before, true);
    b.core.operator_trusts_me(b.now);
    let commands = b.state(A.0, life(A.0), named(&theirs), &before);
    let (_, next, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(next.number, 4);
    assert!(
        lone.iter().any(|epoch| named(epoch) == named(&mine)),
        "{lone:?}"
    );
}

#[test]
fn what_is_proposed_already_becomes_the_operators_word() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    b.state(A.0, Incarnation(901), FIRST, &[]);
    let (expect, next, _) = proposal(&b.pass(1_000)).expect("a takeover proposal");
    assert_eq!(members(&next), [2]);
    b.core.operator_trusts_me(b.now);
    let commands = b.core.proposed(expect, Proposed::NoQuorum, b.now);
    assert!(stored(&commands).is_some(), "the replica goes standalone without waiting for quorum");
}

#[test]
fn no_way_is_named_where_there_is_none() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    b.core.operator_trusts_me(b.now);
    // The partner starts with an empty disk.
    let commands = b.state(A.0, Incarnation(901), EpochRef::default(), &[]);
    let (expect, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!((expect, lone), (FIRST, vec![]));
}
