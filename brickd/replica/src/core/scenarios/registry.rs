//! Scenarios in which the registry's epoch differs from what the replica expects.

use super::two_voters::split_brain;
use super::*;

/// A lagging peer's view is no reason to update the registry or to wait for it.
#[test]
fn stale_view_is_ignored() {
    let mut a = Harness::primary(2, VotingMode::Two);
    let (first, second) = (a.core.epoch().clone(), epoch(2, 2, &[1, 2], 1));
    a.learn(&second, &[ref_of(&first)]);
    a.view(&first, &[], false);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let lone = stored(&commands)
        .expect("the replica goes standalone immediately")
        .clone();
    let commands = a.core.on_epoch_stored(ref_of(&lone), a.now);
    let (expect, next, _) = proposal(&commands).expect("the standalone epoch is proposed");
    assert_eq!((expect, ref_of(&next)), (ref_of(&second), ref_of(&lone)));
}

#[test]
fn same_number_with_another_id_fences_even_in_a_non_linearizable_view() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
    b.view(&epoch(1, 9, &[1, 2], 1), &[], false);
    assert_eq!(b.core.role(), &Role::SplitBrain);
}

#[test]
fn registry_epoch_overrides_the_proposal_in_flight() {
    let mut restarted = epoch(2, 9, &[1, 2], 1);
    restarted.in_sync[0].incarnation += 1;
    for (theirs, role) in [
        (epoch(2, 9, &[1, 2], 1), Role::Primary),
        (epoch(2, 9, &[2, 3], 2), Role::Out),
        (epoch(2, 9, &[1, 2], 2), Role::Out),
        (restarted, Role::Out),
    ] {
        let mut a = Harness::primary(3, VotingMode::Quorum);
        let first = a.core.epoch_ref();
        let number = order(&mut a);
        let commands = a
            .core
            .on_replica_gone(C, incarnation_of(3), DeathCause::ProcessDied, a.now);
        assert!(proposal(&commands).is_some());
        let commands = a.view(&theirs, &[first], true);
        assert_eq!(stored(&commands), Some(&theirs));
        assert_eq!(a.core.role(), &role);
        let abandoned = commands.contains(&Command::Abandon(vec![number]));
        assert_eq!(abandoned, role == Role::Out);
    }
}

#[test]
fn epoch_first_seen_in_a_heartbeat_is_entered() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let (first, second) = (b.core.epoch_ref(), epoch(2, 2, &[1, 2, 3], 1));
    b.core.on_heartbeat(A, ref_of(&second), 0, b.now);
    assert_eq!(b.core.primary(), None);
    b.learn(&second, &[first]);
    assert_eq!((b.core.role(), b.core.primary()), (&Role::Backup, Some(A)));
}

/// The primary handed over to this replica just after it had gone standalone.
#[test]
fn two_epochs_with_the_same_sole_member_get_a_common_successor() {
    let mut b = Harness::backup(2, VotingMode::Two);
    let first = b.core.epoch_ref();
    let commands = b
        .core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    let mine = stored(&commands).expect("alone").clone();
    b.core.on_epoch_stored(ref_of(&mine), b.now);
    let given = epoch(2, 77, &[2], 2);
    let commands = b.view(&given, &[first], true);
    let next = stored(&commands)
        .expect("an epoch that descends from both")
        .clone();
    assert_eq!((next.number, members(&next)), (3, vec![2]));
    let commands = b.core.on_epoch_stored(ref_of(&next), b.now);
    for before in [ref_of(&mine), ref_of(&given)] {
        assert!(b.core.ancestry().contains(&before), "{before:?}");
    }
    let (expect, proposed, lone) = proposal(&commands).expect("the new epoch is proposed");
    assert_eq!((expect, ref_of(&proposed)), (ref_of(&given), ref_of(&next)));
    assert_eq!(lone, std::slice::from_ref(&mine));
    let shown = ProposalOutcome::Refused(mine.clone());
    let commands = b.core.on_proposal_outcome(ref_of(&given), shown, b.now);
    let (expect, _, lone) = proposal(&commands).expect("the new epoch is proposed again");
    assert_eq!((expect, lone), (ref_of(&mine), vec![]));
}

#[test]
fn refusal_updates_the_known_registry_epoch() {
    let primary_of_second = || {
        let mut a = Harness::primary(3, VotingMode::Quorum);
        let first = a.core.epoch().clone();
        let second = epoch(2, 2, &[1, 2, 3], 1);
        a.learn(&second, &[ref_of(&first)]);
        let commands = a
            .core
            .on_replica_gone(C, incarnation_of(3), DeathCause::ProcessDied, a.now);
        assert!(proposal(&commands).is_some());
        (a, first, second)
    };
    let (mut a, first, second) = primary_of_second();
    let older = ProposalOutcome::Refused(first.clone());
    let commands = a.core.on_proposal_outcome(ref_of(&second), older, a.now);
    let (expect, next, _) = proposal(&commands).expect("the newer epoch is proposed");
    assert_eq!((expect, next), (ref_of(&first), second));
    let (mut a, _, second) = primary_of_second();
    let other = ProposalOutcome::Refused(epoch(2, 9, &[2, 3], 2));
    a.core.on_proposal_outcome(ref_of(&second), other, a.now);
    assert_eq!(a.core.role(), &Role::SplitBrain);
}

#[test]
fn survivor_choice_is_dropped_if_the_registry_has_advanced() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    b.core.choose_as_survivor(b.now);
    let (expect, ..) = proposal(&b.advance(2_100)).expect("a proposal for the chosen survivor");
    let served = ProposalOutcome::Refused(epoch(2, 5, &[1], 1));
    let mut commands = b.core.on_proposal_outcome(expect, served, b.now);
    commands.extend(b.advance(3_000));
    assert_eq!(proposal(&commands), None);
}

#[test]
fn replica_with_the_registered_epoch_survives_a_split_brain() {
    let (mut b, mine, _) = split_brain(Harness::backup(2, VotingMode::Two), A);
    assert_eq!(b.core.role(), &Role::SplitBrain);
    let commands = b.view(&mine, &[EpochRef { number: 1, id: 1 }], true);
    assert!(commands.contains(&Command::Recover), "{commands:?}");
    assert_eq!(b.core.role(), &Role::Recovering);
}

#[test]
fn primary_with_failed_disk_hands_over_only_while_still_primary() {
    for (next, given_to) in [
        (epoch(2, 9, &[1, 2], 1), Some(2)),
        (epoch(2, 9, &[1, 2], 2), None),
        (epoch(2, 9, &[2, 3], 2), None),
    ] {
        let mut a = Harness::primary(3, VotingMode::Quorum);
        let first = a.core.epoch_ref();
        a.core.disk_failed("it is broken".to_owned(), a.now);
        a.learn(&next, &[first]);
        let proposed = proposal(&a.advance(600)).map(|(_, epoch, _)| epoch.primary);
        assert_eq!(proposed, given_to, "{next:?}");
    }
}

#[test]
fn heal_continues_across_epochs_with_the_same_primary() {
    let mut restarted = epoch(2, 2, &[1, 3], 1);
    restarted.in_sync[0].incarnation += 1;
    for (next, role) in [
        (epoch(2, 2, &[1, 3], 1), Role::Syncing),
        (epoch(2, 2, &[1, 3], 3), Role::Out),
        (restarted, Role::Out),
    ] {
        let first = epoch(1, 1, &[1], 1);
        let mut b = Harness::start(2, 3, VotingMode::Quorum, StoredState::default());
        b.learn(&first, &[]);
        b.core
            .accept_stream(A, incarnation_of(1), ref_of(&first), false, b.now)
            .expect("the heal stream is accepted");
        assert_eq!(b.core.role(), &Role::Syncing);
        b.learn(&next, &[ref_of(&first)]);
        assert_eq!(b.core.role(), &role, "{next:?}");
    }
}

#[test]
fn only_evicted_replicas_are_marked_dirty() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    let commands = b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
    let marked = commands.iter().filter_map(|command| match command {
        Command::MarkDirty { brick, .. } => Some(*brick),
        _ => None,
    });
    assert_eq!(marked.collect::<Vec<_>>(), [C]);
}

#[test]
fn registered_primary_keeps_serving_despite_a_diverged_partner() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let first = a.core.epoch_ref();
    a.learn(&epoch(2, 2, &[1], 1), &[first]);
    a.report_state(
        2,
        incarnation_of(2),
        EpochRef { number: 2, id: 99 },
        &[first],
    );
    assert_eq!(a.core.role(), &Role::Primary);
}
