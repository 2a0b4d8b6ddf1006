//! Scenarios in which a brick is replaced while the replica set is running.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;

use super::super::testing::{Harness, incarnation_of, members, proposal, ref_of};
use super::super::{ChangeAck, Command, DeathCause, ProposalOutcome, RegistryView, VotingMode};
use super::{A, B, C, order};

/// Delivers a registry view with the current epoch and with `bricks` as the set's bricks. Returns
/// the resulting commands.
fn view_with(harness: &mut Harness, bricks: &[BrickId]) -> Vec<Command> {
    let view = RegistryView {
        synced: 0,
        restores: Vec::new(),
        last_in_sync: Vec::new(),
        epoch: harness.core.epoch().clone(),
        ancestry: harness.core.ancestry().to_vec(),
        bricks: bricks.to_vec(),
        votes: harness.votes,
        linearizable: false,
    };
    harness.core.view(view, harness.now)
}

/// Returns the primary of a three-replica set in which B is in sync and C is being healed.
pub(super) fn primary_that_heals_c() -> Harness {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    let commands = a
        .core
        .on_replica_gone(C, incarnation_of(3), DeathCause::ProcessDied, a.now);
    a.commit(&commands);
    let (second, ancestry) = (a.core.epoch_ref(), a.core.ancestry().to_vec());
    a.report_state(3, Incarnation(900), second, &ancestry);
    let opened = a.advance(300);
    assert!(opened.iter().any(|command| matches!(
        command,
        Command::OpenStream { to, joined: false, .. } if *to == C
    )));
    let started = a.core.stream_up(C, Incarnation(900), 0, a.now);
    assert_eq!(started, [Command::StartHeal(C)]);
    a
}

#[test]
fn primary_heals_the_replacement_brick_and_forgets_the_old_one() {
    let mut a = primary_that_heals_c();
    let d = BrickId(4);
    let commands = view_with(&mut a, &[A, B, d]);
    assert!(commands.contains(&Command::StopHeal(C)), "{commands:?}");
    assert!(commands.contains(&Command::CloseStream(C)), "{commands:?}");
    assert_eq!(a.core.syncing(), []);
    let queries = a.advance(600);
    assert!(queries.contains(&Command::Query(d)), "{queries:?}");
    assert!(!queries.contains(&Command::Query(C)), "{queries:?}");
    // The new brick is empty and has never stored an epoch.
    a.ack_heartbeats();
    a.report_state(4, Incarnation(44), EpochRef::default(), &[]);
    let opened = a.advance(300);
    assert!(opened.contains(&Command::OpenStream {
        to: d,
        incarnation: Incarnation(44),
        joined: false
    }));
    // A late report from the removed brick is ignored.
    let epoch = a.core.epoch_ref();
    a.report_state(3, Incarnation(901), epoch, &[]);
    let later = a.advance(300);
    let to_c = |command: &Command| matches!(command, Command::OpenStream { to, .. } if *to == C);
    assert!(!later.iter().any(to_c), "{later:?}");
}

#[test]
fn acks_of_a_replaced_joining_replica_are_no_longer_required() {
    let mut a = primary_that_heals_c();
    a.core.on_heal_complete(C, a.now);
    let commands = a.core.on_session_state_acked(C, a.now);
    assert_eq!(
        members(&proposal(&commands).expect("proposed").1),
        [1, 2, 3]
    );
    let number = a.core.last_number();
    let epoch = a.core.epoch().clone();
    // The registry replaced the brick first, so the proposal is refused.
    view_with(&mut a, &[A, B, BrickId(4)]);
    let commands = a.core.on_proposal_outcome(
        ref_of(&epoch),
        ProposalOutcome::Refused(epoch.clone()),
        a.now,
    );
    assert_eq!(
        proposal(&commands),
        None,
        "no eviction is needed: the brick was never in an epoch"
    );
    assert_eq!(a.core.required_replicas(), [B]);
    let next = order(&mut a);
    assert_eq!(next, number + 1);
    let commands = a.core.on_ack(B, next, ChangeAck::Applied, a.now);
    assert_eq!(commands, [Command::Apply(next)]);
}

#[test]
fn in_sync_replica_missing_from_the_view_stays_until_evicted() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    view_with(&mut a, &[A, C]);
    assert_eq!(a.core.required_replicas(), [B]);
}
