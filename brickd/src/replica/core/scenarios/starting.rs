//! Scenarios for which replica a starting or evicted replica waits for, and for how long.

use mortar_proto::data::{CopyState, CopySynced};

use super::super::siblings::{AloneWork, Siblings};
use super::*;

const FIRST: EpochRef = EpochRef { number: 1, id: 1 };

#[test]
fn a_copy_that_is_out_waits_for_its_primary_while_that_is_silent() {
    let first = epoch(1, 1, &[1], 1);
    let waits = Role::Waiting(Awaited::Newer(A));
    let out = || {
        let mut b = Bench::start(2, 2, Votes::Quorum, StoredState::default());
        b.learn(&first, &[]);
        b
    };
    let mut b = out();
    b.pass(950);
    assert_eq!(b.core.role(), &Role::Out, "the wait is not reported yet");
    b.pass(100);
    assert_eq!(b.core.role(), &waits);
    b.state(1, life(1), FIRST, &[]);
    assert_eq!(b.core.role(), &Role::Out);
    b.pass(5_100);
    assert_eq!(b.core.role(), &waits, "the primary is silent again");
    b.state(1, life(1), FIRST, &[]);
    b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    assert_eq!(b.core.role(), &waits, "the primary is dead");
    let mut b = out();
    b.pass(1_000);
    b.state(1, Incarnation(901), FIRST, &[]);
    assert_eq!(b.core.role(), &waits, "the epoch lists another incarnation");
}

/// The primary may have gone standalone between its last reply and its death.
#[test]
fn a_dead_primary_of_two_that_had_answered_may_have_gone_on() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Bench::restarted(2, 2, Votes::Two, &first, false);
    b.view(&first, &[], true);
    b.state(1, life(1), FIRST, &[]);
    b.core.gone(A, life(1), Gone::ProcessDied, b.now);
    let commands = b.pass(20_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
}

/// A volume with several sets is stopped and started. The lead set's brick stops last, so the other
/// sets are already in sync with their partners when it starts.
#[test]
fn a_set_that_starts_last_takes_over_though_the_others_are_in_sync() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Bench::restarted(1, 2, Votes::Two, &first, false);
    let siblings = Siblings::Lead {
        all_in_sync: true,
        all_followed: false,
        changed: AloneWork::None,
    };
    a.core.siblings(siblings, a.now);
    let mut commands = a.view(&first, &[], true);
    commands.extend(a.state(2, Incarnation(902), FIRST, &[]));
    commands.extend(a.pass(1_000));
    let (_, next, _) = proposal(&commands).expect("a takeover proposal");
    assert_eq!(members(&next), [1]);
}

#[test]
fn of_copies_that_all_restarted_the_old_primary_is_the_first_to_take_over() {
    for (me, after_ms) in [(1, 0), (2, 500), (3, 1_000)] {
        let first = epoch(1, 1, &[1, 2, 3], 1);
        let mut bench = Bench::restarted(me, 3, Votes::Quorum, &first, false);
        let mut commands = bench.view(&first, &[], true);
        for other in (1..=3).filter(|brick| *brick != me) {
            commands.extend(bench.state(other, Incarnation(other + 900), FIRST, &[]));
        }
        if after_ms > 0 {
            commands.extend(bench.pass(after_ms - 50));
            assert_eq!(proposal(&commands), None, "brick {me}");
            commands.extend(bench.pass(50));
        }
        assert!(proposal(&commands).is_some(), "brick {me}");
    }
}

#[test]
fn a_first_epoch_has_those_who_answered_lately() {
    let mut a = Bench::start(1, 2, Votes::Quorum, StoredState::default());
    a.state(2, life(2), EpochRef::default(), &[]);
    a.pass(6_000);
    assert_eq!(a.core.role(), &Role::Waiting(Awaited::Registry));
    let commands = a.view(&epoch(0, 0, &[], 0), &[], true);
    let (_, next, _) = proposal(&commands).expect("the first epoch");
    assert_eq!(members(&next), [1]);
}

#[test]
fn the_second_brick_begins_when_the_first_had_its_time() {
    let mut b = Bench::start(2, 2, Votes::Quorum, StoredState::default());
    b.view(&epoch(0, 0, &[], 0), &[], true);
    b.state(1, life(1), EpochRef::default(), &[]);
    assert_eq!(proposal(&b.pass(5_950)), None);
    assert!(proposal(&b.pass(50)).is_some());
}

/// An epoch that appeared to be newer turns out to have diverged from the registry's.
#[test]
fn a_primary_goes_on_when_what_it_heard_of_is_another_way() {
    for (in_sync, role) in [
        (&[1][..], Role::Recovering),
        (&[1, 3], Role::Waiting(Awaited::PerhapsNewer(C))),
    ] {
        let mut a = Bench::primary(3, Votes::Quorum);
        a.learn(&epoch(2, 2, in_sync, 1), &[FIRST]);
        let theirs = EpochRef { number: 3, id: 99 };
        a.core.beacon(B, theirs, 0, a.now);
        a.pass(10_000);
        assert_eq!(a.core.role(), &Role::Out);
        a.state(2, life(2), EpochRef { number: 3, id: 98 }, &[FIRST]);
        assert_eq!(a.core.role(), &Role::Out, "the reported epoch is not the one in the heartbeat");
        a.state(2, life(2), theirs, &[FIRST]);
        assert_eq!(a.core.role(), &role);
    }
}

#[test]
fn a_backup_that_heard_of_a_newer_epoch_says_what_it_waits_for() {
    let newer = EpochRef { number: 2, id: 9 };
    for (is_known, awaited) in [(false, Awaited::Epoch(2)), (true, Awaited::Newer(C))] {
        let mut b = Bench::backup(3, Votes::Quorum);
        b.core.beacon(C, newer, 0, b.now);
        if is_known {
            b.state(3, life(3), newer, &[FIRST]);
        }
        b.pass(6_950);
        assert_eq!(b.core.role(), &Role::Backup);
        b.pass(50);
        assert_eq!(b.core.role(), &Role::Waiting(awaited));
    }
    let first = epoch(1, 1, &[1, 2, 3], 1);
    let mut b = Bench::restarted(2, 3, Votes::Quorum, &first, false);
    b.state(3, life(3), newer, &[FIRST]);
    b.pass(1_000);
    assert_eq!(b.core.role(), &Role::Waiting(Awaited::Newer(C)));
}

#[test]
fn the_first_brick_begins_the_first_epoch_with_all_that_answer() {
    let mut a = Bench::start(1, 3, Votes::Quorum, StoredState::default());
    a.view(&epoch(0, 0, &[], 0), &[], true);
    a.state(2, life(2), EpochRef::default(), &[]);
    assert_eq!(proposal(&a.pass(2_900)), None);
    let commands = a.pass(200);
    let (next, commands) = a.commit(&commands);
    assert_eq!((next.number, members(&next)), (1, vec![1, 2]));
    assert!(commands.contains(&Command::Recover));
}

#[test]
fn a_restarted_primary_is_out_while_its_backup_lives() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Bench::restarted(1, 2, Votes::Quorum, &first, false);
    a.view(&first, &[], true);
    a.state(2, life(2), named(&first), &[]);
    assert_eq!(proposal(&a.pass(2_000)), None);
    assert_eq!(a.core.role(), &Role::Out);
    // B takes over, and heals A over its stream.
    let second = epoch(2, 2, &[2], 2);
    a.learn(&second, &[named(&first)]);
    a.core
        .accepts_stream(B, life(2), named(&second), false, a.now)
        .expect("stream");
    assert_eq!(a.core.role(), &Role::Syncing);
}

#[test]
fn when_no_listed_life_is_left_the_old_primary_takes_over_first() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Bench::restarted(1, 2, Votes::Quorum, &first, false);
    a.view(&first, &[], true);
    let commands = a.state(2, Incarnation(902), named(&first), &[]);
    let (_, next, _) = proposal(&commands).expect("a takeover proposal");
    assert_eq!(
        next.in_sync
            .iter()
            .map(|copy| copy.incarnation)
            .collect::<Vec<_>>(),
        [901]
    );
    let mut b = Bench::restarted(2, 2, Votes::Quorum, &first, false);
    b.view(&first, &[], true);
    assert_eq!(
        proposal(&b.state(1, Incarnation(901), named(&first), &[])),
        None
    );
    assert!(proposal(&b.pass(600)).is_some(), "the backup takes over once its delay has passed");
}

#[test]
fn a_copy_that_was_rolled_back_leaves_the_place_to_who_remembers() {
    let first = epoch(1, 1, &[1, 2], 1);
    for (remembered, takes_over) in [(70, true), (71, false)] {
        let mut a = Bench::restarted(1, 2, Votes::Two, &first, false);
        a.core.synced_at_start = Some(70);
        a.view(&first, &[], true);
        let state = CopyState {
            brick: 2,
            incarnation: 902,
            epoch: Some(named(&first)),
            recorded: vec![CopySynced {
                brick: 1,
                number: remembered,
            }],
            ..CopyState::default()
        };
        let mut commands = a.core.copy_state(state, a.now);
        commands.extend(a.pass(5_000));
        assert_eq!(proposal(&commands).is_some(), takes_over, "{remembered}");
        assert_eq!(a.core.rolled_back, !takes_over);
    }
}

#[test]
fn the_old_primary_yields_to_a_replica_with_newer_changes_while_that_answers() {
    let first = epoch(1, 1, &[1, 2], 1);
    // The partner's newest change; whether this brick and the partner's are file-level copies;
    // whether this brick yields.
    for (theirs, copied, yields) in [
        (0, [false, false], false),
        (70, [false, false], false),
        (71, [false, false], true),
        (71, [false, true], false),
        (69, [true, false], true),
        (0, [true, false], false),
        (71, [true, true], true),
    ] {
        let mut a = Bench::restarted(1, 2, Votes::Quorum, &first, false);
        (a.core.applied_at_start, a.core.copied_at_start) = (70, copied[0]);
        a.view(&first, &[], true);
        let state = CopyState {
            brick: 2,
            incarnation: 902,
            epoch: Some(named(&first)),
            applied_at_start: theirs,
            copied: copied[1],
            ..CopyState::default()
        };
        let mut commands = a.core.copy_state(state, a.now);
        commands.extend(a.pass(4_000));
        assert_eq!(proposal(&commands).is_none(), yields, "{theirs}");
        commands.extend(a.pass(2_000));
        assert!(proposal(&commands).is_some(), "{theirs}");
    }
}

#[test]
fn a_copy_whose_folder_was_emptied_takes_over_if_there_is_no_other() {
    for (in_sync, takes_over) in [(&[1, 2][..], false), (&[1], true)] {
        let first = epoch(1, 1, in_sync, 1);
        let stored = StoredState {
            epoch: Some(first.clone()),
            emptied: true,
            ..StoredState::default()
        };
        let bricks = in_sync.len() as u64;
        let mut a = Bench::restarted_with(1, bricks, Votes::Quorum, &stored);
        let mut commands = a.view(&first, &[], true);
        if bricks > 1 {
            commands.extend(a.state(2, Incarnation(902), named(&first), &[]));
        }
        commands.extend(a.pass(5_000));
        assert_eq!(proposal(&commands).is_some(), takes_over, "{in_sync:?}");
    }
}

#[test]
fn an_older_registry_is_put_right_and_never_followed() {
    let mut a = Bench::primary(1, Votes::Quorum);
    let second = epoch(2, 2, &[1], 1);
    let first = a.core.epoch_ref();
    a.learn(&second, &[first]);
    assert_eq!(
        a.view(&epoch(1, 1, &[1], 1), &[], false),
        [],
        "a peer's view may be stale"
    );
    let commands = a.view(&epoch(1, 1, &[1], 1), &[], true);
    assert_eq!(
        proposal(&commands).map(|(expect, next, _)| (expect, named(&next))),
        Some((first, named(&second)))
    );
    assert_eq!(a.core.epoch_ref(), named(&second));
}
