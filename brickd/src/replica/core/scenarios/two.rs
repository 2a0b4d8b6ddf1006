//! Scenarios with two voters: when a replica goes standalone, and in which epoch.

use super::*;

#[test]
fn a_partner_whose_disk_failed_is_left_when_the_registry_has_no_quorum() {
    let mut a = Bench::primary(2, Votes::Two);
    let number = order(&mut a);
    let commands = a.core.answered(B, number, Answer::Failed, a.now);
    assert_eq!(stored(&commands), None, "the registry may still reply");
    let (expect, next, _) = proposal(&commands).expect("an eviction proposal");
    let commands = a.core.proposed(expect, Proposed::NoQuorum, a.now);
    assert_eq!(stored(&commands), Some(&next), "the proposed epoch is reused, as it may still be committed");
}

/// Epochs with the same number differ only in their ids.
#[test]
fn two_that_go_alone_make_two_epochs() {
    let (mut a, mut b) = (Bench::primary(2, Votes::Two), Bench::backup(2, Votes::Two));
    let ids = [(&mut a, B), (&mut b, A)].map(|(bench, other)| {
        let life = life(other.0);
        let commands = bench.core.gone(other, life, Gone::ProcessDied, bench.now);
        stored(&commands).expect("alone").id
    });
    assert!(ids[0] != ids[1] && !ids.contains(&0), "{ids:?}");
}

#[test]
fn of_three_copies_none_goes_alone() {
    let mut b = Bench::backup(3, Votes::Two);
    let commands = b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    assert_eq!(stored(&commands), None);
}

/// Returns a primary whose healed partner is joining, and the proposed epoch. The partner's acks
/// are required, and the proposal's outcome is unknown.
fn joining() -> (Bench, Epoch) {
    let mut a = Bench::primary(2, Votes::Two);
    let first = a.core.epoch_ref();
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let alone = stored(&commands).expect("alone").clone();
    let commands = a.core.stored(named(&alone), a.now);
    let (expect, ..) = proposal(&commands).expect("the standalone epoch is proposed");
    a.core.proposed(expect, Proposed::Committed, a.now);
    a.view(&alone, &[first], true);
    let reborn = Incarnation(902);
    a.state(2, reborn, first, &[]);
    a.pass(300);
    let commands = a.core.stream_up(B, reborn, 0, a.now);
    assert_eq!(commands, [Command::StartHeal(B)]);
    a.core.heal_quiet(B, a.now);
    let commands = a.core.table_held(B, a.now);
    let (expect, next, _) = proposal(&commands).expect("a join proposal");
    assert_eq!(members(&next), [1, 2]);
    let commands = a.core.proposed(expect, Proposed::NoQuorum, a.now);
    assert_eq!(stored(&commands), None, "the partner is alive");
    (a, next)
}

#[test]
fn who_dies_on_its_way_in_is_left_in_an_epoch_of_its_own() {
    let (mut a, with_it) = joining();
    let dies = Incarnation(902);
    let commands = a.core.gone(B, dies, Gone::ProcessDied, a.now);
    let next = stored(&commands).expect("a new standalone epoch").clone();
    assert_eq!((next.number, members(&next)), (with_it.number + 1, vec![1]));
    a.core.stored(named(&next), a.now);
    assert!(a.core.history().contains(&named(&with_it)));
    assert_eq!(a.core.required(), [], "the dead replica's acks are no longer required");
}

#[test]
fn a_survivor_of_two_goes_on_alone_with_its_mark_on_the_disk_first() {
    let mut a = Bench::primary(2, Votes::Two);
    let number = order(&mut a);
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let lone = stored(&commands).expect("the standalone epoch is stored immediately").clone();
    assert!(matches!(
        commands.last(),
        Some(Command::Store { alone: true, .. })
    ));
    assert!(!commands.contains(&Command::Apply(number)));
    let commands = a.core.stored(named(&lone), a.now);
    assert!(commands.contains(&Command::Apply(number)));
    // The epoch is proposed to the registry. The standalone flag is cleared once a view shows it.
    let first = epoch(1, 1, &[1, 2], 1);
    let (expect, next, _) = proposal(&commands).expect("corrects");
    assert_eq!((expect, named(&next)), (named(&first), named(&lone)));
    a.core.proposed(expect, Proposed::Committed, a.now);
    let commands = a.view(&lone, &[named(&first)], true);
    assert!(commands.contains(&Command::Store {
        epoch: lone.clone(),
        history: vec![named(&first)],
        alone: false
    }));
    assert!(!a.core.alone());
}

#[test]
fn a_backup_of_two_asks_the_clients_before_it_goes_alone() {
    let mut b = Bench::backup(2, Votes::Two);
    for _ in 0..10 {
        assert_eq!(stored(&b.pass(1_000)), None, "a client still reaches the primary");
        b.core.client_heard(b.now);
    }
    assert!(stored(&b.pass(2_500)).is_some());
}

/// Sets up a split-brain: the replica under test goes standalone in epoch 2, and `other` reports a
/// different epoch 2. Returns the harness, the local epoch and the other's epoch.
pub(super) fn both_alone(mut bench: Bench, other: BrickId) -> (Bench, Epoch, EpochRef) {
    let first = bench.core.epoch_ref();
    let commands = bench
        .core
        .gone(other, life(other.0), Gone::ProcessDied, bench.now);
    let mine = stored(&commands).expect("alone").clone();
    bench.core.stored(named(&mine), bench.now);
    let theirs = EpochRef { number: 2, id: 99 };
    bench.state(other.0, life(other.0), theirs, &[first]);
    (bench, mine, theirs)
}

#[test]
fn of_two_that_went_on_alone_the_old_primary_goes_on_and_settles_what_is_merged() {
    let (mut a, mine, theirs) = both_alone(Bench::primary(2, Votes::Two), B);
    assert_eq!(a.core.role(), &Role::Primary);
    let (expect, next, _) = proposal(&a.pass(600)).expect("the standalone epoch is proposed");
    assert_eq!(named(&next), named(&mine));
    a.core.proposed(expect, Proposed::Committed, a.now);
    a.view(&mine, &[expect], true);
    let older = EpochRef { number: 2, id: 98 };
    assert!(!a.core.merged(B, older), "the partner is in a different epoch by now");
    assert!(a.core.merged(B, theirs));
    let (_, next, lone) = proposal(&a.pass(50)).expect("a proposal with the partner's epoch as an ancestor");
    assert_eq!((next.number, next.primary), (3, 1));
    assert!(lone.iter().map(named).any(|epoch| epoch == theirs));
}

#[test]
fn both_alone_is_a_split_until_the_operator_chooses() {
    let (mut a, mine, theirs) = both_alone(Bench::backup(2, Votes::Two), A);
    let first = EpochRef { number: 1, id: 1 };
    assert_eq!(a.core.role(), &Role::Split);
    assert!(matches!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotNow::Closed(_))
    ));
    a.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    a.pass(50);
    let early = a.core.operator_trusts_me(a.now);
    assert_eq!(proposal(&early), None, "the partner may have advanced meanwhile");
    let commands = a.state(A.0, life(A.0), theirs, &[first]);
    let (expect, next, lone) = proposal(&commands).expect("a proposal that resolves the split-brain");
    assert_eq!((expect, next.number), (first, 3));
    let named_too: Vec<EpochRef> = lone.iter().map(named).collect();
    assert!(named_too.contains(&theirs) && named_too.contains(&named(&mine)));
}

/// Returns a standalone primary whose proposal to register its epoch is in flight, with the
/// registry's epoch and the standalone epoch.
fn alone_and_being_registered() -> (Bench, EpochRef, Epoch) {
    let mut a = Bench::primary(2, Votes::Two);
    let first = a.core.epoch_ref();
    let commands = a.core.gone(B, life(2), Gone::ProcessDied, a.now);
    let alone = stored(&commands).expect("alone").clone();
    a.core.stored(named(&alone), a.now);
    let mut commands = a.view(&epoch(1, 1, &[1, 2], 1), &[], true);
    commands.extend(a.pass(5_000));
    let (expect, next, _) = proposal(&commands).expect("the standalone epoch is proposed");
    assert_eq!((expect, named(&next)), (first, named(&alone)));
    (a, first, next)
}

/// The survivor's epoch is being registered, and does not list the partner's epoch as an ancestor
/// yet.
#[test]
fn a_choice_is_carried_out_although_an_epoch_is_on_its_way() {
    let (mut a, first, next) = alone_and_being_registered();
    let theirs = EpochRef { number: 2, id: 77 };
    a.state(B.0, life(B.0), theirs, &[first]);
    a.core.operator_trusts_me(a.now);
    let mut commands = a.core.proposed(first, Proposed::Committed, a.now);
    commands.extend(a.view(&next, &[first], true));
    commands.extend(a.pass(5_000));
    let (_, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert!(lone.iter().any(|epoch| named(epoch) == theirs));
}

/// The survivor's epoch is being registered, and the partner has not reported its epoch yet.
#[test]
fn a_choice_waits_for_the_other_side_although_an_epoch_is_on_its_way() {
    let (mut a, first, next) = alone_and_being_registered();
    a.core.operator_trusts_me(a.now);
    a.pass(50);
    a.core.proposed(first, Proposed::Committed, a.now);
    a.view(&next, &[first], true);
    let theirs = EpochRef { number: 2, id: 77 };
    let mut commands = a.state(B.0, life(B.0), theirs, &[first]);
    commands.extend(a.pass(50));
    let (_, _, lone) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert!(lone.iter().any(|epoch| named(epoch) == theirs));
}

/// The registry has committed the chosen replica's epoch, but that replica's view does not show it
/// yet.
#[test]
fn a_choice_is_proposed_again_after_the_chosen_sides_own_epoch() {
    let (mut a, first, alone) = alone_and_being_registered();
    a.core.proposed(first, Proposed::Committed, a.now);
    a.core.operator_trusts_me(a.now);
    a.now += 50;
    let theirs = EpochRef { number: 2, id: 77 };
    let commands = a.state(B.0, life(B.0), theirs, &[first]);
    let (expect, ..) = proposal(&commands).expect("a proposal for the chosen survivor");
    assert_eq!(expect, first);

    let refused = Proposed::Refused(alone.clone());
    let mut commands = a.core.proposed(expect, refused, a.now);
    a.now += 50;
    commands.extend(a.state(B.0, life(B.0), theirs, &[first]));
    let (expect, _, lone) = proposal(&commands).expect("a second proposal for the chosen survivor");
    assert_eq!(expect, named(&alone));
    assert!(lone.iter().any(|epoch| named(epoch) == theirs));
}

#[test]
fn a_stale_copy_of_two_waits_for_the_one_that_went_alone() {
    // A went standalone and died. B starts while the registry still lists both.
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    b.core.gone(BrickId(1), life(1), Gone::ProcessDied, b.now);
    assert_eq!(proposal(&b.pass(20_000)), None);
    assert!(matches!(
        b.core.role(),
        Role::Waiting(Awaited::PerhapsNewer(_))
    ));
    // A returns in a new incarnation, with its standalone epoch.
    b.state(
        1,
        Incarnation(901),
        EpochRef { number: 2, id: 5 },
        &[named(&first)],
    );
    assert_eq!(proposal(&b.pass(5_000)), None);
}

#[test]
fn a_copy_of_two_that_had_gone_alone_serves_again_after_a_restart() {
    let lone = epoch(2, 5, &[1], 1);
    for (alone, serves) in [(true, true), (false, false)] {
        let mut a = Bench::restarted(1, 2, Votes::Two, &lone, alone);
        a.view(&epoch(1, 1, &[1, 2], 1), &[], false);
        let commands = a.pass(6_000);
        assert_eq!(stored(&commands).is_some(), serves);
        if let Some(next) = stored(&commands).map(named) {
            a.core.stored(next, a.now);
            assert_eq!(
                a.core.lone,
                std::slice::from_ref(&lone),
                "the earlier standalone epoch is kept as an ancestor"
            );
        }
    }
}
