//! Scenarios in which the registry's epoch differs from what the replica expects.

use super::two::both_alone;
use super::*;

/// A lagging peer's view is no reason to update the registry or to wait for it.
#[test]
fn a_view_that_lags_changes_nothing() {
    let mut a = Bench::primary(2, Votes::Two);
    let (first, second) = (a.core.epoch().clone(), epoch(2, 2, &[1, 2], 1));
    a.learn(&second, &[named(&first)]);
    a.view(&first, &[], false);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let lone = stored(&commands).expect("the replica goes standalone immediately").clone();
    let commands = a.core.stored(named(&lone), a.now);
    let (expect, next, _) = proposal(&commands).expect("the standalone epoch is proposed");
    assert_eq!((expect, named(&next)), (named(&second), named(&lone)));
}

#[test]
fn another_epoch_of_the_same_number_is_another_way_whoever_shows_it() {
    let mut b = Bench::backup(2, Votes::Quorum);
    b.view(&epoch(1, 9, &[1, 2], 1), &[], false);
    assert_eq!(b.core.role(), &Role::Split);
}

#[test]
fn what_the_registry_shows_counts_and_not_what_was_proposed() {
    let mut reborn = epoch(2, 9, &[1, 2], 1);
    reborn.in_sync[0].incarnation += 1;
    for (theirs, role) in [
        (epoch(2, 9, &[1, 2], 1), Role::Primary),
        (epoch(2, 9, &[2, 3], 2), Role::Out),
        (epoch(2, 9, &[1, 2], 2), Role::Out),
        (reborn, Role::Out),
    ] {
        let mut a = Bench::primary(3, Votes::Quorum);
        let first = a.core.epoch_ref();
        let number = order(&mut a);
        let commands = a.core.gone(C, life(3), Gone::ProcessDied, a.now);
        assert!(proposal(&commands).is_some());
        let commands = a.view(&theirs, &[first], true);
        assert_eq!(stored(&commands), Some(&theirs));
        assert_eq!(a.core.role(), &role);
        let abandoned = commands.contains(&Command::Abandon(vec![number]));
        assert_eq!(abandoned, role == Role::Out);
    }
}

#[test]
fn an_epoch_that_was_heard_of_first_is_entered() {
    let mut b = Bench::backup(3, Votes::Quorum);
    let (first, second) = (b.core.epoch_ref(), epoch(2, 2, &[1, 2, 3], 1));
    b.core.beacon(A, named(&second), 0, b.now);
    assert_eq!(b.core.primary(), None);
    b.learn(&second, &[first]);
    assert_eq!((b.core.role(), b.core.primary()), (&Role::Backup, Some(A)));
}

/// The primary handed over to this replica just after it had gone standalone.
#[test]
fn two_epochs_of_one_copy_alone_are_followed_by_one() {
    let mut b = Bench::backup(2, Votes::Two);
    let first = b.core.epoch_ref();
    let commands = b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    let mine = stored(&commands).expect("alone").clone();
    b.core.stored(named(&mine), b.now);
    let given = epoch(2, 77, &[2], 2);
    let commands = b.view(&given, &[first], true);
    let next = stored(&commands).expect("an epoch that descends from both").clone();
    assert_eq!((next.number, members(&next)), (3, vec![2]));
    let commands = b.core.stored(named(&next), b.now);
    for before in [named(&mine), named(&given)] {
        assert!(b.core.history().contains(&before), "{before:?}");
    }
    let (expect, told, lone) = proposal(&commands).expect("the new epoch is proposed");
    assert_eq!((expect, named(&told)), (named(&given), named(&next)));
    assert_eq!(lone, std::slice::from_ref(&mine));
    let shown = Proposed::Refused(mine.clone());
    let commands = b.core.proposed(named(&given), shown, b.now);
    let (expect, _, lone) = proposal(&commands).expect("the new epoch is proposed again");
    assert_eq!((expect, lone), (named(&mine), vec![]));
}

#[test]
fn a_refusal_says_what_the_registry_holds() {
    let primary_of_second = || {
        let mut a = Bench::primary(3, Votes::Quorum);
        let first = a.core.epoch().clone();
        let second = epoch(2, 2, &[1, 2, 3], 1);
        a.learn(&second, &[named(&first)]);
        let commands = a.core.gone(C, life(3), Gone::ProcessDied, a.now);
        assert!(proposal(&commands).is_some());
        (a, first, second)
    };
    let (mut a, first, second) = primary_of_second();
    let older = Proposed::Refused(first.clone());
    let commands = a.core.proposed(named(&second), older, a.now);
    let (expect, next, _) = proposal(&commands).expect("the newer epoch is proposed");
    assert_eq!((expect, next), (named(&first), second));
    let (mut a, _, second) = primary_of_second();
    let other = Proposed::Refused(epoch(2, 9, &[2, 3], 2));
    a.core.proposed(named(&second), other, a.now);
    assert_eq!(a.core.role(), &Role::Split);
}

#[test]
fn a_choice_that_came_too_late_is_void() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    b.core.operator_trusts_me(b.now);
    let (expect, ..) = proposal(&b.pass(2_100)).expect("a proposal for the chosen survivor");
    let served = Proposed::Refused(epoch(2, 5, &[1], 1));
    let mut commands = b.core.proposed(expect, served, b.now);
    commands.extend(b.pass(3_000));
    assert_eq!(proposal(&commands), None);
}

#[test]
fn of_two_that_went_on_alone_the_one_that_the_registry_shows_goes_on() {
    let (mut b, mine, _) = both_alone(Bench::backup(2, Votes::Two), A);
    assert_eq!(b.core.role(), &Role::Split);
    let commands = b.view(&mine, &[EpochRef { number: 1, id: 1 }], true);
    assert!(commands.contains(&Command::Recover), "{commands:?}");
    assert_eq!(b.core.role(), &Role::Recovering);
}

#[test]
fn a_primary_whose_disk_failed_gives_its_place_away_while_it_has_it() {
    for (next, given_to) in [
        (epoch(2, 9, &[1, 2], 1), Some(2)),
        (epoch(2, 9, &[1, 2], 2), None),
        (epoch(2, 9, &[2, 3], 2), None),
    ] {
        let mut a = Bench::primary(3, Votes::Quorum);
        let first = a.core.epoch_ref();
        a.core.disk_failed("it is broken".to_owned(), a.now);
        a.learn(&next, &[first]);
        let proposed = proposal(&a.pass(600)).map(|(_, epoch, _)| epoch.primary);
        assert_eq!(proposed, given_to, "{next:?}");
    }
}

#[test]
fn a_copy_is_healed_on_while_its_primary_stays() {
    let mut reborn = epoch(2, 2, &[1, 3], 1);
    reborn.in_sync[0].incarnation += 1;
    for (next, role) in [
        (epoch(2, 2, &[1, 3], 1), Role::Syncing),
        (epoch(2, 2, &[1, 3], 3), Role::Out),
        (reborn, Role::Out),
    ] {
        let first = epoch(1, 1, &[1], 1);
        let mut b = Bench::start(2, 3, Votes::Quorum, StoredState::default());
        b.learn(&first, &[]);
        b.core
            .accepts_stream(A, life(1), named(&first), false, b.now)
            .expect("the heal stream is accepted");
        assert_eq!(b.core.role(), &Role::Syncing);
        b.learn(&next, &[named(&first)]);
        assert_eq!(b.core.role(), &role, "{next:?}");
    }
}

#[test]
fn who_went_out_is_marked_and_nobody_else() {
    let mut b = Bench::backup(3, Votes::Quorum);
    let first = b.core.epoch_ref();
    let commands = b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
    let marked = commands.iter().filter_map(|command| match command {
        Command::Mark { brick, .. } => Some(*brick),
        _ => None,
    });
    assert_eq!(marked.collect::<Vec<_>>(), [C]);
}

#[test]
fn a_copy_that_the_registry_shows_goes_on_beside_another_way() {
    let mut a = Bench::primary(2, Votes::Quorum);
    let first = a.core.epoch_ref();
    a.learn(&epoch(2, 2, &[1], 1), &[first]);
    a.state(2, life(2), EpochRef { number: 2, id: 99 }, &[first]);
    assert_eq!(a.core.role(), &Role::Primary);
}
