//! Scenario tests of the state machine, mostly event traces that break simpler designs.

mod epochs;
mod full_disk;
mod heals;
mod joining;
mod pause;
mod registry;
mod replaced;
mod siblings;
mod starting;
mod survivor_choice;
mod timeouts;
mod two_voters;

use brickd_store::brick::store::StoredState;
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::testing::{Harness, epoch, incarnation_of, members, proposal, ref_of, stored};
use super::{
    Awaited, ChangeAck, Command, DeathCause, NotServing, ProposalOutcome, Role, TAKEOVER_GAP,
    Timing, VotingMode, WaitFor,
};

const A: BrickId = BrickId(1);
const B: BrickId = BrickId(2);
const C: BrickId = BrickId(3);

fn order(harness: &mut Harness) -> u64 {
    let ordered = harness
        .core
        .order(WaitFor::Everyone, harness.now)
        .expect("ordered");
    assert_eq!(ordered.commands, []);
    ordered.number
}

// ------------------------------------------------------------ ordering and acks

#[test]
fn change_is_applied_when_held_and_replied_to_when_applied_everywhere() {
    let mut a = Harness::primary(3, VotingMode::Quorum);
    let number = order(&mut a);
    assert_eq!(a.core.on_ack(B, number, ChangeAck::Held, a.now), []);
    assert_eq!(
        a.core.on_ack(C, number, ChangeAck::Applied, a.now),
        [Command::Apply(number)]
    );
    assert_eq!(a.core.on_applied(number, a.now), []);
    assert_eq!(a.core.complete(), number - 1);
    assert_eq!(
        a.core.on_ack(B, number, ChangeAck::Applied, a.now),
        [Command::Reply(number)]
    );
    assert_eq!(a.core.complete(), number);
}

#[test]
fn ack_implies_receipt_of_all_earlier_changes() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let (first, second) = (order(&mut a), order(&mut a));
    let commands = a.core.on_ack(B, second, ChangeAck::Applied, a.now);
    assert_eq!(commands, [Command::Apply(first), Command::Apply(second)]);
    assert_eq!(a.core.on_applied(second, a.now), [Command::Reply(second)]);
    assert_eq!(a.core.on_applied(first, a.now), []);
    assert_eq!(
        a.core.on_ack(B, first, ChangeAck::Applied, a.now),
        [Command::Reply(first)]
    );
}

#[test]
fn open_needs_no_acks_but_needs_the_lease() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let ordered = a.core.order(WaitFor::Nothing, a.now).expect("ordered");
    assert_eq!(ordered.to, [B]);
    assert_eq!(ordered.commands, [Command::Apply(ordered.number)]);
    assert_eq!(
        a.core.on_applied(ordered.number, a.now),
        [Command::Reply(ordered.number)]
    );
    a.advance(3_000);
    assert_eq!(a.core.order(WaitFor::Nothing, a.now), Err(NotServing::Wait));
}

#[test]
fn replica_with_failed_disk_is_evicted_before_the_reply() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    let commands = a.core.on_ack(B, number, ChangeAck::Failed, a.now);
    let (next, commands) = a.commit(&commands);
    assert_eq!(members(&next), [1]);
    let epoch = EpochRef { number: 1, id: 1 };
    assert_eq!(
        commands,
        [
            Command::MarkDirty {
                brick: B,
                incarnation: incarnation_of(2),
                epoch,
                unacked: vec![number]
            },
            Command::CloseStream(B),
            Command::Apply(number),
        ]
    );
    assert_eq!(a.core.on_applied(number, a.now), [Command::Reply(number)]);
    assert_eq!(a.core.may_read(a.now), Ok(()));
}

#[test]
fn declined_change_cancels_a_handover() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    a.core.hand_over(B, 0, a.now);
    assert_eq!(
        a.core.order(WaitFor::Everyone, a.now),
        Err(NotServing::Wait)
    );
    a.core
        .on_declined(B, number, super::PartialRefusal::Undo, a.now);
    assert_eq!(proposal(&a.core.on_applied(number, a.now)), None);
    // The revocation can be ordered.
    order(&mut a);
}

// ------------------------------------------------------------ eviction of backups

#[test]
fn dead_backup_is_evicted_immediately_and_changes_wait_for_the_commit() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    assert_eq!(members(&proposal(&commands).expect("proposed").1), [1]);
    let no_quorum =
        a.core
            .on_proposal_outcome(a.core.epoch_ref(), ProposalOutcome::NoQuorum, a.now);
    assert_eq!(no_quorum, []);
    let again = a.advance(600);
    assert_eq!(
        proposal(&again),
        proposal(&commands),
        "the same proposal is retried"
    );
    let (_, commands) = a.commit(&again);
    assert!(commands.contains(&Command::Apply(number)));
}

#[test]
fn silent_backup_is_evicted_after_the_ping_timeout_unless_it_reconnects() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    a.core.stream_down(B, a.now);
    assert_eq!(proposal(&a.advance(4_000)), None);
    a.ack_heartbeats();
    a.core.stream_up(B, incarnation_of(2), 0, a.now);
    assert_eq!(proposal(&a.advance(4_000)), None);
    assert!(proposal(&a.advance(1_500)).is_some());
}

#[test]
fn backup_that_acks_heartbeats_but_applies_nothing_is_evicted() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    a.core.on_ack(B, number, ChangeAck::Held, a.now);
    a.core.on_applied(number, a.now);
    for _ in 0..19 {
        assert_eq!(proposal(&a.advance(1_000)), None);
        a.ack_heartbeats();
    }
    assert!(proposal(&a.advance(1_500)).is_some());
}

#[test]
fn primary_with_hung_disk_hands_over() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    a.core.on_ack(B, number, ChangeAck::Applied, a.now);
    let mut commands = Vec::new();
    for _ in 0..21 {
        commands.extend(a.advance(1_000));
        a.ack_heartbeats();
    }
    let (_, next, _) = proposal(&commands).expect("a handover is proposed");
    assert_eq!((members(&next), next.primary), (vec![2], 2));
    assert!(commands.contains(&Command::Abandon(vec![number])));
    let why = "disk stalled: applying a change to this brick has taken at least 20 s".to_owned();
    assert_eq!(a.core.role(), &Role::Stopped(why));
}

/// Pausing a host for minutes during a local apply must not stop its replica, which may be the only
/// one in sync.
#[test]
fn process_pause_is_not_mistaken_for_a_hung_disk() {
    let mut a = Harness::primary(1, VotingMode::Quorum);
    let order = |a: &mut Harness| a.core.order(WaitFor::Everyone, a.now).unwrap().number;
    let number = order(&mut a);
    a.advance(500);
    a.now += 120_000;
    let commands = a.core.tick(a.now);
    assert_eq!(a.core.role(), &Role::Primary, "{commands:?}");
    a.advance(19_000);
    assert_eq!(a.core.role(), &Role::Primary);
    let answered = a.core.on_applied(number, a.now);
    assert!(answered.contains(&Command::Reply(number)), "{answered:?}");
    // A disk that really hangs is still detected.
    order(&mut a);
    a.advance(21_000);
    assert!(matches!(a.core.role(), Role::Stopped(_)));
}

#[test]
fn primary_evicts_nobody_right_after_a_pause() {
    let mut a = Harness::primary(2, VotingMode::Two);
    a.now += 30_000;
    let commands = a.core.tick(a.now);
    assert_eq!(proposal(&commands), None);
    assert_eq!(stored(&commands), None);
    assert_eq!(a.core.may_read(a.now), Err(NotServing::Wait));
}

// ------------------------------------------------------------ lease and failover

#[test]
fn lease_expires_three_seconds_after_the_acked_heartbeat_was_sent() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let sent = a.now;
    a.advance(2_900);
    assert_eq!(a.core.may_read(a.now), Ok(()));
    a.core
        .on_heartbeat_reply(B, EpochRef { number: 9, id: 0 }, 0, sent);
    assert_eq!(
        a.core.role(),
        &Role::Out,
        "a newer epoch makes the primary step down immediately"
    );
    let mut a = Harness::primary(2, VotingMode::Quorum);
    a.advance(3_000);
    assert_eq!(a.core.may_read(a.now), Err(NotServing::Wait));
}

#[test]
fn backup_proposes_takeover_after_timeout_and_stops_granting_leases() {
    let mut b = Harness::backup(2, VotingMode::Quorum);
    let heartbeat = |b: &mut Harness| {
        b.core
            .on_heartbeat(BrickId(1), b.core.epoch_ref(), 7, b.now)
    };
    assert_eq!(
        heartbeat(&mut b),
        [Command::HeartbeatReply {
            to: BrickId(1),
            sent: 7
        }]
    );
    assert_eq!(proposal(&b.advance(5_000)), None);
    let commands = b.advance(500);
    assert!(proposal(&commands).is_some());
    assert_eq!(heartbeat(&mut b), []);
    let (next, commands) = b.commit(&commands);
    assert_eq!((members(&next), next.primary), (vec![2], 2));
    assert!(commands.contains(&Command::Recover));
    assert_eq!(b.core.may_read(b.now), Err(NotServing::Wait));
    b.core.on_recovered(0, b.now);
    assert_eq!(b.core.role(), &Role::Primary);
    assert!(b.core.last_number() >= TAKEOVER_GAP);
}

#[test]
fn the_second_backup_waits_for_the_first() {
    let die = |harness: &mut Harness| {
        harness.core.on_replica_gone(
            BrickId(1),
            incarnation_of(1),
            DeathCause::ProcessDied,
            harness.now,
        )
    };
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let commands = die(&mut b);
    assert_eq!(
        members(&proposal(&commands).expect("an immediate proposal").1),
        [2, 3]
    );
    let mut c = Harness::start(3, 3, VotingMode::Quorum, StoredState::default());
    c.learn(&epoch(1, 1, &[1, 2, 3], 1), &[]);
    assert_eq!(proposal(&die(&mut c)), None);
    assert!(proposal(&c.advance(250)).is_some());
}

#[test]
fn backup_notifies_the_driver_when_a_replica_rejoins() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    let without = epoch(2, 2, &[1, 2], 1);
    let commands = b.learn(&without, &[first]);
    let is_mark = |command: &Command| matches!(command, Command::MarkDirty { brick: C, .. });
    assert!(commands.iter().any(is_mark), "{commands:?}");
    let notification = Command::RoleChanged(Role::Backup);
    assert!(!commands.contains(&notification), "{commands:?}");
    let with = epoch(3, 3, &[1, 2, 3], 1);
    let commands = b.learn(&with, &[first, ref_of(&without)]);
    assert!(commands.contains(&notification), "{commands:?}");
    // The replica is replaced by a new incarnation within a single epoch change.
    let mut again = epoch(4, 4, &[1, 2, 3], 1);
    again.in_sync[2].incarnation += 1;
    let commands = b.learn(&again, &[first, ref_of(&without), ref_of(&with)]);
    assert!(commands.contains(&notification), "{commands:?}");
}

/// After a partition, a peer's watch may report the old process's end late, when the replica in the
/// new process is already being healed or back in sync.
#[test]
fn late_death_report_affects_only_incarnations_of_that_process() {
    let (old, new) = (Incarnation(0x0a << 32), Incarnation(0x0b << 32));
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let commands = a
        .core
        .on_replica_gone(B, incarnation_of(2), DeathCause::ProcessDied, a.now);
    let (second, _) = a.commit(&commands);
    let restarted = Incarnation::for_brick_start(new, 1);
    a.report_state(2, restarted, ref_of(&second), &[]);
    let commands = a.advance(300);
    assert!(has_open(&commands, restarted), "{commands:?}");
    let replaced = DeathCause::Goodbye { process: false };
    let commands = a.core.on_process_gone(B, old, replaced, a.now);
    assert!(!commands.contains(&Command::CloseStream(B)), "{commands:?}");
    assert_eq!(
        a.core.stream_up(B, restarted, 0, a.now),
        [Command::StartHeal(B)]
    );
    // The death of the replica's current process does count.
    let commands = a
        .core
        .on_process_gone(B, new, DeathCause::ProcessDied, a.now);
    assert!(commands.contains(&Command::CloseStream(B)), "{commands:?}");
    a.report_state(2, restarted, ref_of(&second), &[]);
    assert!(
        !has_open(&a.advance(600), restarted),
        "no stream is opened to a dead incarnation"
    );
}

/// A volume is started and its first primary is stopped immediately. The other replica learns of
/// the shutdown before it learns of the first epoch.
#[test]
fn death_reported_before_the_first_epoch_is_remembered() {
    let process = Incarnation(0x0a << 32);
    let mut b = Harness::start(2, 2, VotingMode::Two, StoredState::default());
    let how = DeathCause::Goodbye { process: true };
    b.core.on_process_gone(BrickId(1), process, how, b.now);
    let mut first = epoch(1, 1, &[1, 2], 1);
    first.in_sync[0].incarnation = Incarnation::for_brick_start(process, 1).0;
    let commands = b.learn(&first, &[]);
    let next = stored(&commands).expect("the replica goes standalone immediately");
    assert_eq!(members(next), [2]);
}

/// Both replicas were in sync when this process was paused. The primary may have gone standalone
/// before its process died.
#[test]
fn paused_backup_queries_the_restarted_primary_before_taking_over() {
    let mut b = Harness::backup(2, VotingMode::Two);
    let first = b.core.epoch_ref();
    b.core.on_heartbeat(BrickId(1), first, 0, b.now);
    b.now += 8_000;
    let commands = b.core.on_replica_gone(
        BrickId(1),
        incarnation_of(1),
        DeathCause::ProcessDied,
        b.now,
    );
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    let commands = b.advance(1_000);
    assert_eq!((proposal(&commands), stored(&commands)), (None, None));
    assert!(commands.contains(&Command::Query(BrickId(1))));
    // The restarted primary reports that it never went standalone.
    let commands = b.report_state(1, Incarnation(901), first, &[]);
    let next = proposal(&commands).map(|(_, next, _)| next);
    let next = next
        .or(stored(&commands).cloned())
        .expect("the backup takes over");
    assert_eq!(members(&next), [2]);
}

fn has_open(commands: &[Command], wanted: Incarnation) -> bool {
    commands.iter().any(
        |command| matches!(command, Command::OpenStream { incarnation, .. } if *incarnation == wanted),
    )
}

#[test]
fn new_primary_serves_no_reads_until_backups_have_its_tail() {
    let mut b = Harness::backup(3, VotingMode::Quorum);
    let first = b.core.epoch_ref();
    b.core
        .received(BrickId(1), 8, first, 7, b.now)
        .expect("received");
    let commands = b.core.on_replica_gone(
        BrickId(1),
        incarnation_of(1),
        DeathCause::ProcessDied,
        b.now,
    );
    let (_, commands) = b.commit(&commands);
    assert!(commands.contains(&Command::MarkDirty {
        brick: BrickId(1),
        incarnation: incarnation_of(1),
        epoch: first,
        unacked: vec![8]
    }));
    b.core.on_recovered(8, b.now);
    b.core.stream_up(C, incarnation_of(3), 7, b.now);
    b.ack_heartbeats();
    assert_eq!(b.core.may_read(b.now), Err(NotServing::Wait));
    b.core.on_ack(C, 8, ChangeAck::Applied, b.now);
    assert_eq!(b.core.may_read(b.now), Ok(()));
}

#[test]
fn deposed_primary_abandons_pending_changes() {
    let mut a = Harness::primary(2, VotingMode::Quorum);
    let number = order(&mut a);
    let next = epoch(2, 2, &[2], 2);
    let commands = a.view(&next, &[a.core.epoch_ref()], false);
    assert!(commands.contains(&Command::Abandon(vec![number])));
    assert_eq!(a.core.on_ack(B, number, ChangeAck::Applied, a.now), []);
    assert!(a.core.order(WaitFor::Everyone, a.now).is_err());
}
