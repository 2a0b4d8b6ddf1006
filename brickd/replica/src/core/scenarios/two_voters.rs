//! Scenarios with two voters: when a replica goes standalone, and in which epoch.

use super::*;

#[test]
fn primary_goes_standalone_when_partner_disk_fails_without_quorum() {
    let mut a = Harness::primary(2, VotingMode::Two);
    let number = order(&mut a);
    let commands = a.core.on_ack(B, number, ChangeAck::Failed, a.now);
    assert_eq!(stored(&commands), None, "the registry may still reply");
    let (expect, next, _) = proposal(&commands).expect("an eviction proposal");
    let commands = a
        .core
        .on_proposal_outcome(expect, ProposalOutcome::NoQuorum, a.now);
    assert_eq!(
        stored(&commands),
        Some(&next),
        "the proposed epoch is reused, as it may still be committed"
    );
}

/// Epochs with the same number differ only in their ids.
#[test]
fn standalone_epochs_of_two_replicas_have_different_ids() {
    let (mut a, mut b) = (
        Harness::primary(2, VotingMode::Two),
        Harness::backup(2, VotingMode::Two),
    );
    let ids = [(&mut a, B), (&mut b, A)].map(|(harness, other)| {
        let incarnation = incarnation_of(other.0);
        let commands =
            harness
                .core
                .on_replica_gone(other, incarnation, DeathCause::ProcessDied, harness.now);
        stored(&commands).expect("alone").id
    });
    assert!(ids[0] != ids[1] && !ids.contains(&0), "{ids:?}");
}

#[test]
fn backup_in_a_set_of_three_does_not_go_standalone() {
    let mut b = Harness::backup(3, VotingMode::Two);
    let commands = b
        .core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    assert_eq!(stored(&commands), None);
}

/// Returns a primary whose healed partner is joining, and the proposed epoch. The partner's acks
/// are required, and the proposal's outcome is unknown.
fn joining() -> (Harness, Epoch) {
    let mut a = Harness::primary(2, VotingMode::Two);
    let first = a.core.epoch_ref();
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let standalone = stored(&commands).expect("alone").clone();
    let commands = a.core.on_epoch_stored(ref_of(&standalone), a.now);
    let (expect, ..) = proposal(&commands).expect("the standalone epoch is proposed");
    a.core
        .on_proposal_outcome(expect, ProposalOutcome::Committed, a.now);
    a.view(&standalone, &[first], true);
    let restarted = Incarnation(902);
    a.report_state(2, restarted, first, &[]);
    a.advance(300);
    let commands = a.core.stream_up(B, restarted, 0, a.now);
    assert_eq!(commands, [Command::StartHeal(B)]);
    a.core.on_heal_complete(B, a.now);
    let commands = a.core.on_session_state_acked(B, a.now);
    let (expect, next, _) = proposal(&commands).expect("a join proposal");
    assert_eq!(members(&next), [1, 2]);
    let commands = a
        .core
        .on_proposal_outcome(expect, ProposalOutcome::NoQuorum, a.now);
    assert_eq!(stored(&commands), None, "the partner is alive");
    (a, next)
}

#[test]
fn death_of_a_joining_replica_starts_a_new_standalone_epoch() {
    let (mut a, with_it) = joining();
    let dies = Incarnation(902);
    let commands = a
        .core
        .on_replica_gone(B, dies, DeathCause::ProcessDied, a.now);
    let next = stored(&commands).expect("a new standalone epoch").clone();
    assert_eq!((next.number, members(&next)), (with_it.number + 1, vec![1]));
    a.core.on_epoch_stored(ref_of(&next), a.now);
    assert!(a.core.ancestry().contains(&ref_of(&with_it)));
    assert_eq!(
        a.core.required_replicas(),
        [],
        "the dead replica's acks are no longer required"
    );
}

#[test]
fn standalone_flag_is_stored_before_changes_are_applied() {
    let mut a = Harness::primary(2, VotingMode::Two);
    let number = order(&mut a);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let lone = stored(&commands)
        .expect("the standalone epoch is stored immediately")
        .clone();
    assert!(matches!(
        commands.last(),
        Some(Command::Store {
            standalone: true,
            ..
        })
    ));
    assert!(!commands.contains(&Command::Apply(number)));
    let commands = a.core.on_epoch_stored(ref_of(&lone), a.now);
    assert!(commands.contains(&Command::Apply(number)));
    // The epoch is proposed to the registry. The standalone flag is cleared once a view shows it.
    let first = epoch(1, 1, &[1, 2], 1);
    let (expect, next, _) = proposal(&commands).expect("corrects");
    assert_eq!((expect, ref_of(&next)), (ref_of(&first), ref_of(&lone)));
    a.core
        .on_proposal_outcome(expect, ProposalOutcome::Committed, a.now);
    let commands = a.view(&lone, &[ref_of(&first)], true);
    assert!(commands.contains(&Command::Store {
        epoch: lone.clone(),
        ancestry: vec![ref_of(&first)],
        standalone: false
    }));
    assert!(!a.core.standalone());
}

#[test]
fn backup_does_not_go_standalone_while_clients_reach_the_primary() {
    let mut b = Harness::backup(2, VotingMode::Two);
    for _ in 0..10 {
        assert_eq!(stored(&b.advance(1_200)), None);
        // Each heartbeat reports the reply to the previous one, or comes from a cut-off client.
        b.core.note_client_reached_primary(b.now - 1_200);
        b.core.note_client_reached_primary(0);
    }
    assert!(stored(&b.advance(6_000)).is_some());
}

#[test]
fn late_commit_of_a_handover_fences_neither_replica() {
    let mut a = Harness::primary(2, VotingMode::Two);
    let (first, handover, _) = proposal(&a.core.hand_over(B, 0, a.now)).expect("a handover");
    let mut b = Harness::backup(2, VotingMode::Two);
    let takeover = stored(&b.advance(7_500)).expect("a takeover").clone();
    b.core.on_epoch_stored(ref_of(&takeover), b.now);

    a.core.on_heartbeat(B, ref_of(&takeover), 0, a.now);
    a.learn(&handover, &[first]);
    assert_eq!(*a.core.role(), Role::Backup);
    b.report_state(A.0, incarnation_of(A.0), ref_of(&handover), &[first]);
    let commands = b.view(&handover, &[first], true);
    let next = stored(&commands).expect("a common successor").clone();
    assert_ne!(*b.core.role(), Role::SplitBrain);

    let commands = b.core.on_epoch_stored(ref_of(&next), b.now);
    let (expect, ..) = proposal(&commands).expect("a registration");
    assert_eq!(expect, ref_of(&handover));
    a.learn(&next, b.core.ancestry());
    assert_eq!(*a.core.role(), Role::Out);
}

#[test]
fn primary_that_is_cut_off_in_a_handover_yields_to_its_successor() {
    let mut a = Harness::primary(2, VotingMode::Two);
    a.core.hand_over(B, 0, a.now);
    assert!(a.core.has_proposed_handover());
    for second in 1..30 {
        a.core.note_client_request(a.now);
        assert_eq!(stored(&a.advance(1_000)), None, "after {second} s");
        if second >= 9 {
            a.core.note_client_reached_primary(a.now);
        }
    }
    let takes_over = (0..8).any(|_| {
        a.core.note_client_request(a.now);
        stored(&a.advance(1_000)).is_some()
    });
    assert!(takes_over, "the successor has failed too");
}

/// Sets up a split-brain: the replica under test goes standalone in epoch 2, and `other` reports a
/// different epoch 2. Returns the harness, the local epoch and the other's epoch.
pub(super) fn split_brain(mut harness: Harness, other: BrickId) -> (Harness, Epoch, EpochRef) {
    let first = harness.core.epoch_ref();
    let commands = harness.core.on_replica_gone(
        other,
        incarnation_of(other.0),
        DeathCause::ProcessDied,
        harness.now,
    );
    let mine = stored(&commands).expect("alone").clone();
    harness.core.on_epoch_stored(ref_of(&mine), harness.now);
    let theirs = EpochRef { number: 2, id: 99 };
    harness.report_state(other.0, incarnation_of(other.0), theirs, &[first]);
    (harness, mine, theirs)
}

#[test]
fn old_primary_survives_a_split_brain_and_resolves_it_after_the_merge() {
    let (mut a, mine, theirs) = split_brain(Harness::primary(2, VotingMode::Two), B);
    assert_eq!(a.core.role(), &Role::Primary);
    let (expect, next, _) = proposal(&a.advance(600)).expect("the standalone epoch is proposed");
    assert_eq!(ref_of(&next), ref_of(&mine));
    a.core
        .on_proposal_outcome(expect, ProposalOutcome::Committed, a.now);
    a.view(&mine, &[expect], true);
    let older = EpochRef { number: 2, id: 98 };
    assert!(
        !a.core.on_merged(B, older),
        "the partner is in a different epoch by now"
    );
    assert!(a.core.on_merged(B, theirs));
    let (_, next, lone) =
        proposal(&a.advance(50)).expect("a proposal with the partner's epoch as an ancestor");
    assert_eq!((next.number, next.primary), (3, 1));
    assert!(lone.iter().map(ref_of).any(|epoch| epoch == theirs));
}

#[test]
fn split_brain_fences_the_backup_until_the_operator_chooses() {
    let (mut a, mine, theirs) = split_brain(Harness::backup(2, VotingMode::Two), A);
    let first = EpochRef { number: 1, id: 1 };
    assert_eq!(a.core.role(), &Role::SplitBrain);
    assert!(matches!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Unavailable(_))
    ));
    a.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    a.advance(50);
    let early = a.core.choose_as_survivor(a.now);
    assert_eq!(
        proposal(&early),
        None,
        "the partner may have advanced meanwhile"
    );
    let commands = a.report_state(A.0, incarnation_of(A.0), theirs, &[first]);
    let (expect, next, lone) =
        proposal(&commands).expect("a proposal that resolves the split-brain");
    assert_eq!((expect, next.number), (first, 3));
    let named_too: Vec<EpochRef> = lone.iter().map(ref_of).collect();
    assert!(named_too.contains(&theirs) && named_too.contains(&ref_of(&mine)));
}

/// Returns a standalone primary whose proposal to register its epoch is in flight, with the
/// registry's epoch and the standalone epoch.
fn standalone_and_registering() -> (Harness, EpochRef, Epoch) {
    let mut a = Harness::primary(2, VotingMode::Two);
    let first = a.core.epoch_ref();
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let standalone = stored(&commands).expect("alone").clone();
    a.core.on_epoch_stored(ref_of(&standalone), a.now);
    let mut commands = a.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    commands.extend(a.advance(5_000));
    let (expect, next, _) = proposal(&commands).expect("the standalone epoch is proposed");
    assert_eq!((expect, ref_of(&next)), (first, ref_of(&standalone)));
    (a, first, next)
}

/// The survivor's epoch is being registered, and does not list the partner's epoch as an ancestor
/// yet.
#[test]
fn choice_takes_effect_after_a_proposal_in_flight() {
    let (mut a, first, next) = standalone_and_registering();
    let theirs = EpochRef { number: 2, id: 77 };
    a.report_state(B.0, incarnation_of(B.0), theirs, &[first]);
    a.core.choose_as_survivor(a.now);
    let mut commands = a
        .core
        .on_proposal_outcome(first, ProposalOutcome::Committed, a.now);
    commands.extend(a.view(&next, &[first], true));
    commands.extend(a.advance(5_000));
    let (_, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert!(lone.iter().any(|epoch| ref_of(epoch) == theirs));
}

/// The survivor's epoch is being registered, and the partner has not reported its epoch yet.
#[test]
fn choice_waits_for_the_partner_epoch_despite_a_proposal_in_flight() {
    let (mut a, first, next) = standalone_and_registering();
    a.core.choose_as_survivor(a.now);
    a.advance(50);
    a.core
        .on_proposal_outcome(first, ProposalOutcome::Committed, a.now);
    a.view(&next, &[first], true);
    let theirs = EpochRef { number: 2, id: 77 };
    let mut commands = a.report_state(B.0, incarnation_of(B.0), theirs, &[first]);
    commands.extend(a.advance(50));
    let (_, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert!(lone.iter().any(|epoch| ref_of(epoch) == theirs));
}

/// The registry has committed the chosen replica's epoch, but that replica's view does not show it
/// yet.
#[test]
fn choice_is_proposed_again_when_refused_with_its_own_epoch() {
    let (mut a, first, standalone) = standalone_and_registering();
    a.core
        .on_proposal_outcome(first, ProposalOutcome::Committed, a.now);
    a.core.choose_as_survivor(a.now);
    a.now += 50;
    let theirs = EpochRef { number: 2, id: 77 };
    let commands = a.report_state(B.0, incarnation_of(B.0), theirs, &[first]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(expect, first);

    let refused = ProposalOutcome::Refused(standalone.clone());
    let mut commands = a.core.on_proposal_outcome(expect, refused, a.now);
    a.now += 50;
    commands.extend(a.report_state(B.0, incarnation_of(B.0), theirs, &[first]));
    let (expect, _, lone) = proposal(&commands).expect("a second proposal for the chosen survivor");
    assert_eq!(expect, ref_of(&standalone));
    assert!(lone.iter().any(|epoch| ref_of(epoch) == theirs));
}

#[test]
fn stale_replica_waits_for_the_partner_that_went_standalone() {
    // A went standalone and died. B starts while the registry still lists both.
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    b.core.on_replica_gone(
        BrickId(1),
        incarnation_of(1),
        DeathCause::ProcessDied,
        b.now,
    );
    assert_eq!(proposal(&b.advance(20_000)), None);
    assert!(matches!(
        b.core.role(),
        Role::Waiting(Awaited::PerhapsNewer(_))
    ));
    // A returns in a new incarnation, with its standalone epoch.
    b.report_state(
        1,
        Incarnation(901),
        EpochRef { number: 2, id: 5 },
        &[ref_of(&first)],
    );
    assert_eq!(proposal(&b.advance(5_000)), None);
}

#[test]
fn standalone_replica_serves_again_after_a_restart() {
    let lone = epoch(2, 5, &[1], 1);
    for (standalone, serves) in [(true, true), (false, false)] {
        let mut a = Harness::restarted(1, 2, VotingMode::Two, &lone, standalone);
        a.view(&epoch(1, 1, &[1, 2], 1), &[], false);
        let commands = a.advance(6_000);
        assert_eq!(stored(&commands).is_some(), serves);
        if let Some(next) = stored(&commands).map(ref_of) {
            a.core.on_epoch_stored(next, a.now);
            assert_eq!(
                a.core.unregistered_ancestors,
                std::slice::from_ref(&lone),
                "the earlier standalone epoch is kept as an ancestor"
            );
        }
    }
}
