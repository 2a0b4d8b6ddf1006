//! Tests for when an evicted replica may hold changes that this replica never received.

use mortar_common::BrickId;

use super::testing::{Harness, epoch, incarnation_of, ref_of};
use super::{Command, Role, VotingMode};

const C: BrickId = BrickId(3);
fn suspected(commands: &[Command]) -> Vec<(BrickId, Option<BrickId>)> {
    let suspect = |command: &Command| match command {
        Command::SuspectDivergence {
            brick, cleared_by, ..
        } => Some((*brick, *cleared_by)),
        _ => None,
    };
    commands.iter().filter_map(suspect).collect()
}

#[test]
fn backup_evicted_with_its_primary_is_suspected_of_divergence() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    b.core
        .received(BrickId(1), 8, first, 7, b.now)
        .expect("received");
    // The old primary is not suspect: it applied only changes that this replica holds.
    let commands = b.learn(&epoch(2, 2, &[2], 2), &[first]);
    assert_eq!(suspected(&commands), [(C, None)]);
}

#[test]
fn surviving_primary_can_clear_suspected_divergence() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    let commands = b.learn(&epoch(2, 2, &[1, 2], 1), &[first]);
    assert_eq!(suspected(&commands), [(C, Some(BrickId(1)))]);
}

#[test]
fn new_primary_evicted_before_sending_its_tail_is_suspected() {
    for heard in [false, true] {
        let mut b = Harness::backup(3, VotingMode::Quorum);
        let first = b.core.epoch_ref();
        let second = epoch(2, 2, &[2, 3], 3);
        b.learn(&second, &[first]);
        let stream = b
            .core
            .accept_stream(C, incarnation_of(3), ref_of(&second), true, b.now);
        stream.expect("stream");
        let of = if heard { ref_of(&second) } else { first };
        b.core.received(C, 8, of, 7, b.now).expect("received");
        let commands = b.learn(&epoch(3, 3, &[2], 2), &[first, ref_of(&second)]);
        let expected = if heard { vec![] } else { vec![(C, None)] };
        assert_eq!(suspected(&commands), expected, "heard: {heard}");
    }
}

#[test]
fn replica_evicted_before_its_tail_was_fetched_is_suspected() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    let second = epoch(2, 2, &[2, 3], 2);
    b.learn(&second, &[first]);
    assert_eq!(b.core.role(), &Role::Recovering);
    let commands = b.learn(&epoch(3, 3, &[2], 2), &[first, ref_of(&second)]);
    assert_eq!(suspected(&commands), [(C, None)]);
}

#[test]
fn evicted_primary_cannot_clear_suspected_divergence() {
    let mut b = Harness::backup(4, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    let commands = b.learn(&epoch(2, 2, &[2, 3], 3), &[first]);
    assert_eq!(suspected(&commands), [(BrickId(4), None)]);
}
