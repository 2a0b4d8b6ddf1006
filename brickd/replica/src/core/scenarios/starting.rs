//! Scenarios for which replica a starting or evicted replica waits for, and for how long.

use mortar_proto::data::{CopyState, CopySynced};

use super::super::siblings::{Pairing, Siblings, StandaloneChanges};
use super::*;

const FIRST: EpochRef = EpochRef { number: 1, id: 1 };

#[test]
fn evicted_replica_reports_waiting_while_its_primary_is_silent() {
    let first = epoch(1, 1, &[1], 1);
    let waits = Role::Waiting(Awaited::Newer(A));
    let out = || {
        let mut b = Harness::start(2, 2, VotingMode::Quorum, StoredState::default());
        b.learn(&first, &[]);
        b
    };
    let mut b = out();
    b.advance(950);
    assert_eq!(b.core.role(), &Role::Out, "the wait is not reported yet");
    b.advance(100);
    assert_eq!(b.core.role(), &waits);
    b.report_state(1, incarnation_of(1), FIRST, &[]);
    assert_eq!(b.core.role(), &Role::Out);
    b.advance(5_100);
    assert_eq!(b.core.role(), &waits, "the primary is silent again");
    b.report_state(1, incarnation_of(1), FIRST, &[]);
    b.core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    assert_eq!(b.core.role(), &waits, "the primary is dead");
    let mut b = out();
    b.advance(1_000);
    b.report_state(1, Incarnation(901), FIRST, &[]);
    assert_eq!(b.core.role(), &waits, "the epoch lists another incarnation");
}

/// The primary may have gone standalone between its last reply and its death.
#[test]
fn restarted_backup_waits_for_a_dead_primary_that_may_have_gone_standalone() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut b = Harness::restarted(2, 2, VotingMode::Two, &first, false);
    b.view(&first, &[], true);
    b.report_state(1, incarnation_of(1), FIRST, &[]);
    b.core
        .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now);
    let commands = b.advance(20_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
}

/// The lead set has learned of the reboot a moment earlier, and is in sync again. So no timeout applies.
#[test]
fn backup_takes_over_from_a_primary_that_has_rebooted_after_the_timeout() {
    let mut b = Harness::backup(2, VotingMode::Two);
    b.core.siblings(Siblings::Follow(Pairing::Paired), b.now);
    let mut commands = b.advance(5_100);
    commands.extend(
        b.core
            .on_replica_gone(A, incarnation_of(1), DeathCause::ProcessDied, b.now),
    );
    commands.extend(b.advance(1_000));
    assert_eq!(proposal(&commands), None, "it may have gone standalone");
    let commands = b.report_state(1, Incarnation(901), FIRST, &[]);
    let (_, next, _) = proposal(&commands).expect("a takeover proposal");
    assert_eq!(members(&next), [2]);
}

/// A volume with several sets is stopped and started. The lead set's brick stops last, so the other
/// sets are already in sync with their partners when it starts.
#[test]
fn lead_set_that_starts_last_takes_over_while_other_sets_are_in_sync() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Harness::restarted(1, 2, VotingMode::Two, &first, false);
    let siblings = Siblings::Lead {
        all_in_sync: true,
        all_followed: false,
        changed: StandaloneChanges::None,
    };
    a.core.siblings(siblings, a.now);
    let mut commands = a.view(&first, &[], true);
    commands.extend(a.report_state(2, Incarnation(902), FIRST, &[]));
    commands.extend(a.advance(1_000));
    let (_, next, _) = proposal(&commands).expect("a takeover proposal");
    assert_eq!(members(&next), [1]);
}

#[test]
fn takeovers_after_a_full_restart_are_staggered_from_the_old_primary() {
    for (me, after_ms) in [(1, 0), (2, 500), (3, 1_000)] {
        let first = epoch(1, 1, &[1, 2, 3], 1);
        let mut harness = Harness::restarted(me, 3, VotingMode::Quorum, &first, false);
        let mut commands = harness.view(&first, &[], true);
        for other in (1..=3).filter(|brick| *brick != me) {
            commands.extend(harness.report_state(other, Incarnation(other + 900), FIRST, &[]));
        }
        if after_ms > 0 {
            commands.extend(harness.advance(after_ms - 50));
            assert_eq!(proposal(&commands), None, "brick {me}");
            commands.extend(harness.advance(50));
        }
        assert!(proposal(&commands).is_some(), "brick {me}");
    }
}

#[test]
fn first_epoch_includes_only_bricks_that_replied_recently() {
    let mut a = Harness::start(1, 2, VotingMode::Quorum, StoredState::default());
    a.report_state(2, incarnation_of(2), EpochRef::default(), &[]);
    a.advance(6_000);
    assert_eq!(a.core.role(), &Role::Waiting(Awaited::Registry));
    let commands = a.view(&epoch(0, 0, &[], 0), &[], true);
    let (_, next, _) = proposal(&commands).expect("the first epoch");
    assert_eq!(members(&next), [1]);
}

#[test]
fn second_brick_proposes_the_first_epoch_after_a_longer_timeout() {
    let mut b = Harness::start(2, 2, VotingMode::Quorum, StoredState::default());
    b.view(&epoch(0, 0, &[], 0), &[], true);
    b.report_state(1, incarnation_of(1), EpochRef::default(), &[]);
    assert_eq!(proposal(&b.advance(5_950)), None);
    assert!(proposal(&b.advance(50)).is_some());
}

/// An epoch that appeared to be newer turns out to have diverged from the registry's.
#[test]
fn sole_primary_resumes_when_the_newer_epoch_turns_out_diverged() {
    for (in_sync, role) in [
        (&[1][..], Role::Recovering),
        (&[1, 3], Role::Waiting(Awaited::PerhapsNewer(C))),
    ] {
        let mut a = Harness::primary(3, VotingMode::Quorum);
        a.learn(&epoch(2, 2, in_sync, 1), &[FIRST]);
        let theirs = EpochRef { number: 3, id: 99 };
        a.core.on_heartbeat(B, theirs, 0, a.now);
        a.advance(10_000);
        assert_eq!(a.core.role(), &Role::Out);
        a.report_state(
            2,
            incarnation_of(2),
            EpochRef { number: 3, id: 98 },
            &[FIRST],
        );
        assert_eq!(
            a.core.role(),
            &Role::Out,
            "the reported epoch is not the one in the heartbeat"
        );
        a.report_state(2, incarnation_of(2), theirs, &[FIRST]);
        assert_eq!(a.core.role(), &role);
    }
}

#[test]
fn backup_that_learned_of_a_newer_epoch_reports_what_it_waits_for() {
    let newer = EpochRef { number: 2, id: 9 };
    for (is_known, awaited) in [(false, Awaited::Epoch(2)), (true, Awaited::Newer(C))] {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        b.core.on_heartbeat(C, newer, 0, b.now);
        if is_known {
            b.report_state(3, incarnation_of(3), newer, &[FIRST]);
        }
        b.advance(6_950);
        assert_eq!(b.core.role(), &Role::Backup);
        b.advance(50);
        assert_eq!(b.core.role(), &Role::Waiting(awaited));
    }
    let first = epoch(1, 1, &[1, 2, 3], 1);
    let mut b = Harness::restarted(2, 3, VotingMode::Quorum, &first, false);
    b.report_state(3, incarnation_of(3), newer, &[FIRST]);
    b.advance(1_000);
    assert_eq!(b.core.role(), &Role::Waiting(Awaited::Newer(C)));
}

#[test]
fn first_brick_proposes_the_first_epoch_with_all_that_replied() {
    let mut a = Harness::start(1, 3, VotingMode::Quorum, StoredState::default());
    a.view(&epoch(0, 0, &[], 0), &[], true);
    a.report_state(2, incarnation_of(2), EpochRef::default(), &[]);
    assert_eq!(proposal(&a.advance(2_900)), None);
    let commands = a.advance(200);
    let (next, commands) = a.commit(&commands);
    assert_eq!((next.number, members(&next)), (1, vec![1, 2]));
    assert!(commands.contains(&Command::Recover));
}

#[test]
fn restarted_primary_does_not_take_over_while_its_backup_is_alive() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Harness::restarted(1, 2, VotingMode::Quorum, &first, false);
    a.view(&first, &[], true);
    a.report_state(2, incarnation_of(2), ref_of(&first), &[]);
    assert_eq!(proposal(&a.advance(2_000)), None);
    assert_eq!(a.core.role(), &Role::Out);
    // B takes over, and heals A over its stream.
    let second = epoch(2, 2, &[2], 2);
    a.learn(&second, &[ref_of(&first)]);
    a.core
        .accept_stream(B, incarnation_of(2), ref_of(&second), false, a.now)
        .expect("stream");
    assert_eq!(a.core.role(), &Role::Syncing);
}

#[test]
fn old_primary_takes_over_first_when_all_members_restarted() {
    let first = epoch(1, 1, &[1, 2], 1);
    let mut a = Harness::restarted(1, 2, VotingMode::Quorum, &first, false);
    a.view(&first, &[], true);
    let commands = a.report_state(2, Incarnation(902), ref_of(&first), &[]);
    let (_, next, _) = proposal(&commands).expect("a takeover proposal");
    assert_eq!(
        next.in_sync
            .iter()
            .map(|member| member.incarnation)
            .collect::<Vec<_>>(),
        [901]
    );
    let mut b = Harness::restarted(2, 2, VotingMode::Quorum, &first, false);
    b.view(&first, &[], true);
    assert_eq!(
        proposal(&b.report_state(1, Incarnation(901), ref_of(&first), &[])),
        None
    );
    assert!(
        proposal(&b.advance(600)).is_some(),
        "the backup takes over once its delay has passed"
    );
}

#[test]
fn rolled_back_replica_does_not_take_over() {
    let first = epoch(1, 1, &[1, 2], 1);
    for (remembered, takes_over) in [(70, true), (71, false)] {
        let mut a = Harness::restarted(1, 2, VotingMode::Two, &first, false);
        a.core.synced_at_start = Some(70);
        a.view(&first, &[], true);
        let state = CopyState {
            brick: 2,
            incarnation: 902,
            epoch: Some(ref_of(&first)),
            recorded: vec![CopySynced {
                brick: 1,
                number: remembered,
            }],
            ..CopyState::default()
        };
        let mut commands = a.core.on_partner_state(state, a.now);
        commands.extend(a.advance(5_000));
        assert_eq!(proposal(&commands).is_some(), takes_over, "{remembered}");
        assert_eq!(a.core.rolled_back, !takes_over);
    }
}

#[test]
fn old_primary_yields_to_a_replica_with_newer_changes_even_if_that_falls_silent() {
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
        let mut a = Harness::restarted(1, 2, VotingMode::Quorum, &first, false);
        (a.core.applied_at_start, a.core.copied_at_start) = (70, copied[0]);
        a.view(&first, &[], true);
        let state = CopyState {
            brick: 2,
            incarnation: 902,
            epoch: Some(ref_of(&first)),
            takeover_rank: theirs,
            copied: copied[1],
            ..CopyState::default()
        };
        let mut commands = a.core.on_partner_state(state, a.now);
        commands.extend(a.advance(20_000));
        assert_eq!(proposal(&commands).is_none(), yields, "{theirs}");
    }
}

/// Returns brick 1, restarted from a disk of epoch 1 whose newest change is 70. It has learned that
/// it is the only member of epoch `number`, and that brick 2 was last in sync in epoch 1.
fn restarted_from_before_an_eviction(number: u64) -> Harness {
    let mut a = Harness::restarted(1, 2, VotingMode::Quorum, &epoch(1, 1, &[1, 2], 1), false);
    a.core.applied_at_start = 70;
    a.last_in_sync = vec![(A, number), (B, 1)];
    let mut commands = a.learn(&epoch(number, 2, &[1], 1), &[FIRST]);
    commands.extend(a.advance(20_000));
    assert_eq!(proposal(&commands), None);
    assert_eq!(a.core.role(), &Role::Waiting(Awaited::PerhapsNewer(B)));
    a
}

#[test]
fn disk_from_before_an_eviction_is_ranked_against_the_evicted_replica() {
    // The current epoch; whether this brick is a file-level copy; the evicted replica's newest
    // change; the next primary.
    for (number, copied, theirs, primary) in [
        (2, false, 0, Some(1)),
        (2, false, 70, Some(1)),
        (2, false, 71, Some(2)),
        (2, true, 70, None),
        (3, false, 70, Some(1)),
        (3, false, 71, None),
    ] {
        let mut a = restarted_from_before_an_eviction(number);
        a.core.copied_at_start = copied;
        let state = CopyState {
            brick: 2,
            incarnation: 902,
            epoch: Some(FIRST),
            takeover_rank: theirs,
            ..CopyState::default()
        };
        a.core.on_partner_state(state, a.now);
        a.advance(20_000);
        let proposed = a.core.proposal.as_ref().map(|it| it.next.primary);
        assert_eq!(proposed, primary, "{number} {copied} {theirs}");
        assert_eq!(a.core.is_rolled_back(), primary != Some(1));
    }
}

/// Reports brick 2 with a newer change than brick 1, and asserts that neither takes over.
fn assert_administrator_decides(mut a: Harness, healed_in: u64) {
    let state = CopyState {
        brick: 2,
        incarnation: 902,
        epoch: Some(FIRST),
        takeover_rank: 71,
        healed_in,
        ..CopyState::default()
    };
    a.core.on_partner_state(state, a.now);
    a.advance(20_000);
    assert!(a.core.proposal.is_none());
    assert_eq!(a.core.role(), &Role::Waiting(Awaited::LostState));
}

#[test]
fn partly_healed_replica_does_not_replace_its_rolled_back_source() {
    assert_administrator_decides(restarted_from_before_an_eviction(2), 2);
}

#[test]
fn file_level_copy_does_not_trust_the_eviction_that_it_records() {
    let mut a = restarted_from_before_an_eviction(2);
    (a.core.entered, a.core.copied_at_start) = (a.core.epoch_ref(), true);
    assert_administrator_decides(a, 0);
}

#[test]
fn standalone_backup_survives_a_disk_that_diverged_before_their_last_epoch() {
    let (shared, alone) = (epoch(4, 4, &[1, 2], 1), epoch(5, 5, &[2], 2));
    for (ancestry, survives) in [(vec![FIRST], true), (vec![FIRST, ref_of(&shared)], false)] {
        let mut b = Harness::restarted(2, 2, VotingMode::Two, &alone, true);
        b.core.ancestry = vec![FIRST, ref_of(&shared)];
        b.view(&shared, &[FIRST], false);
        b.report_state(
            1,
            Incarnation(901),
            EpochRef { number: 5, id: 9 },
            &ancestry,
        );
        assert_eq!(b.core.role() != &Role::SplitBrain, survives);
    }
}

#[test]
fn forced_start_does_not_fence_a_disk_that_lacks_the_abandoned_epoch() {
    let mut a = restarted_from_before_an_eviction(2);
    a.core.rolled_back = true;
    a.learn(&epoch(3, 3, &[2], 2), &[FIRST]);
    assert_eq!(a.core.role(), &Role::Waiting(Awaited::Newer(B)));
}

#[test]
fn replica_that_yields_reports_no_lost_changes_later() {
    let mut a = restarted_from_before_an_eviction(2);
    let state = CopyState {
        brick: 2,
        incarnation: 902,
        epoch: Some(FIRST),
        takeover_rank: 71,
        ..CopyState::default()
    };
    let commands = a.core.on_partner_state(state, a.now);
    let (next, _) = a.commit(&commands);
    assert_eq!(members(&next), [2]);
    assert!(!a.core.lost_epochs().contains(&FIRST));
}

#[test]
fn disk_that_has_yielded_before_another_restart_is_not_fenced() {
    let forced = epoch(3, 3, &[2], 2);
    let yielded = crate::core::yielded_epoch(&epoch(2, 2, &[1], 1), forced.in_sync[0]);
    for (next, is_fenced) in [(yielded, false), (forced, true)] {
        let mut a = restarted_from_before_an_eviction(2);
        a.view(&epoch(4, 4, &[2], 2), &[FIRST, ref_of(&next)], true);
        assert_eq!(a.core.role() == &Role::SplitBrain, is_fenced);
    }
}

#[test]
fn emptied_brick_takes_over_only_if_its_set_has_no_other_brick() {
    let cases = [(&[1, 2][..], 2, false), (&[1], 2, false), (&[1], 1, true)];
    for (in_sync, bricks, takes_over) in cases {
        let first = epoch(1, 1, in_sync, 1);
        let stored = StoredState {
            epoch: Some(first.clone()),
            emptied: true,
            ..StoredState::default()
        };
        let mut a = Harness::restarted_with(1, bricks, VotingMode::Quorum, &stored);
        let mut commands = a.view(&first, &[], true);
        if bricks > 1 {
            commands.extend(a.report_state(2, Incarnation(902), ref_of(&first), &[]));
        }
        commands.extend(a.advance(5_000));
        assert_eq!(proposal(&commands).is_some(), takes_over, "{in_sync:?}");
    }
}

#[test]
fn outdated_registry_is_updated_and_never_followed() {
    let mut a = Harness::primary(1, VotingMode::Quorum);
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
        proposal(&commands).map(|(expect, next, _)| (expect, ref_of(&next))),
        Some((first, ref_of(&second)))
    );
    assert_eq!(a.core.epoch_ref(), ref_of(&second));
}

#[test]
fn takeover_by_an_outdated_disk_image_leaves_a_restore_mark() {
    let marks_in_epoch = |current: u64| {
        let epochs = Vec::from_iter((1..=current).map(|it| epoch(it, it, &[1, 2], 1)));
        let (last, earlier) = epochs.split_last().unwrap();
        let stored = StoredState {
            epoch: Some(epochs[0].clone()),
            applied: 7,
            ..StoredState::default()
        };
        let mut a = Harness::restarted_with(1, 2, VotingMode::Quorum, &stored);
        a.learn(last, &Vec::from_iter(earlier.iter().map(ref_of)));
        let mut commands = a.report_state(2, Incarnation(902), FIRST, &[]);
        commands.extend(a.advance(500));
        let (_, _, marks) = proposal(&commands).expect("a takeover");
        Vec::from_iter(marks.iter().map(|it| it.id))
    };
    assert_eq!(marks_in_epoch(2), [0; 0], "a crash explains one epoch");
    assert_eq!(marks_in_epoch(3), [8]);
}
