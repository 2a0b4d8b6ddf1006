//! The replication state machine of one replica: events in, commands out.
//!
//! It uses no tokio, clock, disk, network or randomness. Each event method takes the current time
//! (`now_ms`, CLOCK_BOOTTIME), updates the state and returns [`Command`]s, which the driver
//! executes in order.
//!
//! Reconfiguration is level-triggered. After each event and tick, the state alone determines which
//! epoch to propose: one that evicts a lost replica, adds a healed one, or replaces a dead primary.
//! A lost message, an unanswered proposal or a late event therefore only causes a delay.
//!
//! Invariants:
//! - A replica acts in an epoch only after storing it ([`Command::Store`]). The epoch's
//!   *restrictions* apply as soon as it is known.
//! - At most one proposal is in flight, and it is retried unchanged until its outcome is known.
//!   Meanwhile the primary requires acks both from the replicas it adds and from those it removes.
//! - A replica that has proposed itself as primary no longer replies to heartbeats of the old
//!   epoch.

mod ancestry;
mod awaited;
#[cfg(test)]
mod divergence_tests;
mod epoch;
mod failures;
mod handover;
mod join;
mod lease;
mod lost_epochs;
mod order;
mod reconfiguration;
mod restores;
mod rollback;
#[cfg(test)]
mod scenarios;
mod siblings;
mod start;
mod survivor;
#[cfg(test)]
mod testing;
pub(crate) mod types;

use std::collections::{BTreeMap, BTreeSet};

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

pub use awaited::Awaited;
pub use rollback::yielded_epoch;
pub use siblings::{Pairing, Siblings, StandaloneChanges};
pub use types::*;

/// Change numbers that a new primary skips, so that no number is assigned to two changes.
pub const TAKEOVER_GAP: u64 = 1 << 20;

/// The replication state machine of one replica.
#[derive(Debug)]
pub(crate) struct Core {
    me: BrickId,
    incarnation: Incarnation,
    timing: Timing,
    /// State of the PRNG that generates epoch ids.
    random: u64,
    role: Role,

    /// The current epoch. It is already stored on disk.
    epoch: Epoch,
    /// See `StoredState::entered`.
    entered: EpochRef,
    /// Ancestors of the current epoch, newest last.
    ancestry: Vec<EpochRef>,
    /// The ancestors whose changes this replica has taken over without having them.
    lost_epochs: Vec<EpochRef>,
    /// The ancestors whose changes a merge has taken over without their locks.
    merged_epochs: Vec<EpochRef>,
    /// The current epoch was created standalone, and the registry has not confirmed it.
    standalone: bool,
    /// The registry holds, or must be assumed to hold, an epoch older than the current one.
    unregistered: bool,
    /// Ancestors of the current epoch that the registry has not seen, oldest first.
    unregistered_ancestors: Vec<Epoch>,
    /// A newer epoch of which only the number and id are known.
    newer: Option<EpochRef>,
    /// The epoch that is being written to disk.
    storing: Option<StoringEpoch>,
    proposal: Option<Proposal>,

    view: Option<RegistryView>,
    /// State of this host's replicas of the volume's other replica sets.
    siblings: Siblings,
    /// The highest change number recorded as durable at startup. `None` once this incarnation has
    /// accepted changes.
    synced_at_start: Option<u64>,
    /// Number of the newest change on disk at startup.
    applied_at_start: u64,
    /// The brick was a file-level copy at startup. See `StoredState::copied`.
    copied_at_start: bool,
    /// See `StoredState::is_copy_of_stop`.
    copy_of_stop_at_start: bool,
    /// Files had been deleted directly from the brick at startup. See `StoredState::emptied`.
    emptied_at_start: bool,
    /// See `StoredState::healed_in`.
    healed_in: u64,
    /// The disk has lost changes that this replica once reported as synced.
    rolled_back: bool,
    /// A linearizable registry read has succeeded since startup.
    registry_read_done: bool,
    started_ms: u64,
    ticked_ms: u64,
    entered_ms: u64,
    /// When a linearizable registry read first succeeded in this epoch.
    quorum_ms: Option<u64>,
    next_read_ms: u64,
    next_query_ms: u64,
    next_heartbeat_ms: u64,
    next_open_ms: u64,
    /// Brick incarnations that are known to have ended.
    dead: BTreeMap<(BrickId, Incarnation), Death>,
    /// For each brick, the latest of its processes known to have ended. Kept because a brick
    /// incarnation in that process may become known only later.
    ended_processes: BTreeMap<BrickId, (Incarnation, Death)>,
    /// The latest state reported by each other replica.
    states: BTreeMap<BrickId, ReportedState>,
    /// When this restarted member of the epoch became eligible to take over.
    eligible_ms: Option<u64>,

    last_number: u64,
    complete: u64,

    // Used as primary.
    pending: BTreeMap<u64, PendingChange>,
    links: BTreeMap<BrickId, Link>,
    syncing: BTreeMap<BrickId, Syncing>,
    join: Option<PendingJoin>,
    /// The number of the last change that this primary sent to its backups; 0 if none.
    last_replicated: u64,
    handover: Option<handover::Handover>,
    /// The disk failed while other replicas were in sync: one of them must be made primary.
    needs_successor: bool,
    /// This replica was chosen as the survivor, and the epoch for that is not proposed yet.
    survivor_choice: Option<SurvivorChoice>,

    // Used as backup or syncing replica.
    last_heartbeat_ms: u64,
    /// The longest lease duration that any primary has announced.
    longest_lease_ms: u64,
    succession: Succession,
    /// The number of the last epoch in which this replica, as a backup, saw the primary die, and when.
    primary_death: Option<(u64, u64)>,
    /// When the primary was last heard from. Unlike `last_heartbeat_ms`, not reset after a pause.
    primary_heard_ms: u64,
    client_heard_ms: Option<u64>,
    /// After a handover, the time until which only the successor may go standalone on a timeout.
    successor_due_ms: u64,
    /// When a client with a session last sent a request to this replica as primary.
    client_request_ms: Option<u64>,
    incoming: Option<IncomingStream>,
    /// Numbers of received changes that are not known to be applied on all in-sync replicas.
    received: BTreeSet<u64>,
    /// The primary from which a change that it ordered itself has arrived. Such a change follows
    /// the whole tail that it inherited from its predecessor.
    tail_received_from: Option<(BrickId, Incarnation)>,
}

/// An epoch that is being written to disk, with the state that takes effect once it is durable.
#[derive(Clone, Debug)]
struct StoringEpoch {
    epoch: Epoch,
    ancestry: Vec<EpochRef>,
    standalone: bool,
    unregistered: bool,
    unregistered_ancestors: Vec<Epoch>,
}

/// An epoch proposal: a compare-and-set in the registry whose outcome is not known yet.
#[derive(Clone, Debug)]
struct Proposal {
    expect: EpochRef,
    next: Epoch,
    unregistered_ancestors: Vec<Epoch>,
    sent_ms: u64,
    /// The registry reported that it has no quorum.
    no_quorum: bool,
    /// Set if an override replaces the evidence that a takeover normally needs.
    chosen_by: Option<ChosenBy>,
}

/// The authority by which a replica was chosen as the survivor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChosenBy {
    /// The administrator chose it, regardless of the changes on other replicas.
    Operator,
    /// The other replica's standalone changes are merged here, up to its last reported epoch.
    Merge,
}

#[derive(Clone, Copy, Debug)]
struct SurvivorChoice {
    by: ChosenBy,
    since_ms: u64,
}

/// How and when an incarnation ended.
#[derive(Clone, Copy, Debug)]
struct Death {
    how: DeathCause,
    at_ms: u64,
}

/// The state that another replica reported, and when it arrived.
#[derive(Clone, Debug)]
struct ReportedState {
    state: PartnerState,
    at_ms: u64,
}

/// The primary's state for a replica whose acks it requires.
#[derive(Clone, Debug)]
struct Link {
    incarnation: Incarnation,
    up: bool,
    /// When the stream went down. Meaningful only while it is down.
    down_ms: u64,
    /// When the replica was last heard from, or its silence timer was last reset.
    heard_ms: u64,
    /// When the replica was last heard from.
    replied_ms: u64,
    /// Send time of the newest heartbeat that the replica acknowledged in this epoch.
    lease_ms: Option<u64>,
    /// The last change inherited from the previous primary. No read is served until the replica has
    /// acknowledged it.
    unacked_tail: Option<InheritedTail>,
    /// The replica has received every change up to this number.
    received: u64,
    failed: bool,
}

#[derive(Clone, Copy, Debug)]
struct InheritedTail {
    number: u64,
    since_ms: u64,
}

/// The primary's state for a replica that it is healing.
#[derive(Clone, Debug)]
struct Syncing {
    incarnation: Incarnation,
    up: bool,
    /// Unacknowledged changes: change number to send time.
    unacked: BTreeMap<u64, u64>,
    /// Earliest time at which the stream may be reopened.
    not_before_ms: u64,
    /// No dirty records remain for the replica.
    clean: bool,
}

/// A healed replica's join into the epoch. Ordering of new changes is paused meanwhile.
#[derive(Clone, Copy, Debug)]
struct PendingJoin {
    brick: BrickId,
    since_ms: u64,
    stage: JoinStage,
}

/// Progress of a join.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JoinStage {
    /// Waiting for the changes in flight to be acknowledged.
    Draining,
    /// The session state was sent and is not acknowledged yet.
    SendingSessionState,
    /// The replica's acks are required, and the epoch that includes it is proposed.
    Proposed,
}

/// The replication stream that a primary has opened to this replica.
#[derive(Clone, Copy, Debug)]
struct IncomingStream {
    from: BrickId,
    incarnation: Incarnation,
}

/// Some of the other replicas of a set.
type Backups = smallvec::SmallVec<[BrickId; 2]>;

/// An ordered change that has not been replied to yet.
#[derive(Clone, Debug)]
struct PendingChange {
    ordered_ms: u64,
    /// In-sync replicas that have not acknowledged receipt yet.
    to_hold: Backups,
    /// In-sync replicas that have not applied the change yet.
    to_apply: Backups,
    /// When the local apply was requested.
    apply_ms: Option<u64>,
    /// The local disk was full when the change was to be applied.
    waits_for_space: bool,
    /// This replica has applied or declined the change.
    applied_here: bool,
    /// The in-sync replicas that have declined the change.
    declined_by: Backups,
    split: PartialRefusal,
}

/// What becomes of a change that some in-sync replicas decline, and others apply. The later variant
/// prevails if their reasons differ.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PartialRefusal {
    /// The primary undoes it, and all replicas stay in sync.
    Undo,
    /// It stands, and the replicas that lack it leave the epoch.
    Evict,
}

impl Core {
    /// Returns this replica's current role.
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the current epoch: the replica set's numbered configuration of primary and in-sync
    /// replicas. Its number is 0 until this replica enters its first epoch.
    pub fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// Returns the number and id of the current epoch.
    pub fn epoch_ref(&self) -> EpochRef {
        ancestry::epoch_ref(&self.epoch)
    }

    /// Returns the ancestors of the current epoch, newest last.
    pub fn ancestry(&self) -> &[EpochRef] {
        &self.ancestry
    }

    /// Returns whether this replica was serving alone when it was fenced by a split-brain: it is
    /// fenced, and its epoch lists only one in-sync replica.
    pub fn is_fenced_sole_member(&self) -> bool {
        self.role == Role::SplitBrain && self.epoch.in_sync.len() == 1
    }

    /// Returns whether this replica is the primary and `epoch` is neither its current epoch nor an
    /// ancestor of that epoch. A client that was last served in such an epoch comes from the other
    /// side of a split-brain that has not been merged yet.
    pub fn is_primary_without_epoch(&self, epoch: EpochRef) -> bool {
        let here = self.epoch_ref();
        epoch != here && self.is_primary() && !ancestry::descends_from(here, &self.ancestry, epoch)
    }

    /// Returns whether the current epoch was created standalone (without quorum) and the registry
    /// has not confirmed it yet.
    pub fn standalone(&self) -> bool {
        self.standalone
    }

    /// Returns how this replica last became primary: how many times it has done so since it
    /// started, and which primary it replaced.
    pub fn succession(&self) -> Succession {
        self.succession
    }

    /// Returns the primary of the current epoch, or `None` if there is none or a newer epoch is
    /// known to exist.
    pub fn primary(&self) -> Option<BrickId> {
        (self.epoch.primary != 0 && self.newer.is_none()).then_some(BrickId(self.epoch.primary))
    }

    /// Returns the in-sync replicas of the current epoch, including this replica if it is in sync.
    pub fn in_sync(&self) -> Vec<(BrickId, Incarnation)> {
        self.epoch
            .in_sync
            .iter()
            .map(ancestry::member_ids)
            .collect()
    }

    /// Returns the change number up to which all changes are applied on every in-sync replica.
    pub fn complete(&self) -> u64 {
        self.complete
    }

    /// Returns the highest change number known to this replica.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Returns the time at which this primary assigned a number to its oldest change in flight, or
    /// `None` if no change is in flight.
    #[cfg(test)]
    pub fn oldest_pending_ms(&self) -> Option<u64> {
        self.pending
            .values()
            .next()
            .map(|pending| pending.ordered_ms)
    }

    /// Returns whether this replica's pending epoch proposal is the one that replaces the epoch
    /// `expect` with a new epoch identified by `id`.
    pub fn is_proposing(&self, expect: EpochRef, id: u64) -> bool {
        self.proposal
            .as_ref()
            .is_some_and(|proposal| proposal.expect == expect && proposal.next.id == id)
    }

    /// Returns the replicas whose acks this primary requires: the in-sync backups and any replica
    /// that is joining the epoch.
    pub fn required_replicas(&self) -> Vec<BrickId> {
        self.links.keys().copied().collect()
    }

    /// Returns the replicas that this primary is healing and whose replication stream is connected.
    #[cfg(test)]
    pub fn syncing(&self) -> Vec<BrickId> {
        self.syncing
            .iter()
            .filter(|(_, replica)| replica.up)
            .map(|(brick, _)| *brick)
            .collect()
    }

    /// Returns the numbers of the changes that this replica has received but that are not known to
    /// be applied on all in-sync replicas. A replica that is evicted now may lack them.
    pub fn tail(&self) -> Vec<u64> {
        self.received.iter().copied().collect()
    }

    /// Returns the state that replica `brick` last reported, if any.
    pub fn state_of(&self, brick: BrickId) -> Option<&PartnerState> {
        self.states.get(&brick).map(|seen| &seen.state)
    }

    /// Returns the registry's voting mode. With two voters, a replica may continue without quorum;
    /// otherwise a majority is always required. Returns `VotingMode::Quorum` until the registry has
    /// been read.
    pub fn votes(&self) -> VotingMode {
        self.view
            .as_ref()
            .map_or(VotingMode::Quorum, |view| view.votes)
    }

    fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary | Role::Recovering)
    }

    fn become_role(&mut self, role: Role, out: &mut Vec<Command>) {
        if self.role != role {
            match role {
                Role::Primary | Role::Recovering | Role::Syncing => self.synced_at_start = None,
                Role::Backup => (self.synced_at_start, self.rolled_back) = (None, false),
                Role::Starting | Role::Waiting(_) | Role::Out => {}
                Role::SplitBrain | Role::Stopped(_) => {}
            }
            if role == Role::Syncing {
                self.healed_in = self.epoch.number;
            }
            if role == Role::Primary {
                self.succession.number += 1;
                self.succession.predecessor = match self.primary_death.take() {
                    Some((epoch, at_ms)) if epoch + 1 == self.epoch.number => {
                        Predecessor::DeadSince(at_ms)
                    }
                    None if self.epoch.number <= 1 && self.succession.number == 1 => {
                        Predecessor::None
                    }
                    Some(_) | None => Predecessor::Unknown,
                };
            }
            self.role = role.clone();
            out.push(Command::RoleChanged(role));
        }
    }

    /// Returns a nonzero pseudo-random epoch id (splitmix64, seeded at each start of the replica).
    fn random_id(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.random;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31).max(1)
    }
}
