//! Inputs and outputs of the replication state machine.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopyState, EpochRef};
use mortar_proto::registry::Epoch;

use super::Awaited;

/// Intervals and timeouts of the state machine, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Interval between the primary's heartbeats to each in-sync backup.
    pub heartbeat_ms: u64,
    /// Duration of the read lease. The primary serves while every in-sync backup has acknowledged a
    /// heartbeat sent less than this long ago.
    pub lease_ms: u64,
    /// Time after which a silent backup is evicted or a silent primary replaced
    /// (`network.ping-timeout`).
    pub ping_timeout_ms: u64,
    /// Time after which a replica that has not applied a change is evicted
    /// (`storage.stall-timeout`).
    pub stall_timeout_ms: u64,
    /// How long a new replica set waits for all its bricks before it starts without the missing
    /// ones.
    pub first_start_ms: u64,
    /// Interval between retries of an unanswered proposal.
    pub propose_retry_ms: u64,
    /// How long client activity counts as recent. With two voters, a backup also waits this much
    /// longer than the primary before it goes standalone.
    pub client_activity_ms: u64,
    /// A session that sends nothing for this long is expired and fenced. Including the check interval,
    /// the locks of a killed client are released within 10 s by default.
    pub session_timeout_ms: u64,
    /// Grace period in which a new primary frees no orphans, so that sessions can reclaim their opens.
    pub reclaim_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat_ms: 250,
            lease_ms: 3_000,
            ping_timeout_ms: 5_000,
            stall_timeout_ms: 20_000,
            first_start_ms: 3_000,
            propose_retry_ms: 500,
            client_activity_ms: 2_000,
            session_timeout_ms: 8_000,
            reclaim_ms: 5_000,
        }
    }
}

impl Timing {
    /// Returns this timing with the given timeouts. Shortens the read lease if needed, so
    /// that it expires well before a primary can be replaced; otherwise the old and the new primary
    /// could both serve reads.
    pub fn with_timeouts(self, ping_timeout_ms: u64, stall_timeout_ms: u64) -> Self {
        Timing {
            lease_ms: self.lease_ms.min(ping_timeout_ms * 3 / 5),
            ping_timeout_ms,
            stall_timeout_ms,
            ..self
        }
    }
}

/// The registry's voting mode, which depends on its number of voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VotingMode {
    /// One voter, or three or more: a replica acts in an epoch only after a quorum has committed
    /// it.
    Quorum,
    /// Two voters: a running in-sync replica may continue standalone, without quorum.
    Two,
}

/// A replica's current role in its replica set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Role {
    /// Started, but does not know the set's current epoch yet.
    Starting,
    /// Cannot serve until the condition is met or the administrator intervenes.
    Waiting(Awaited),
    /// Not in sync and not being healed.
    Out,
    /// Being healed: receives changes but serves no clients.
    Syncing,
    /// In sync and following the primary.
    Backup,
    /// Chosen as primary; applies the changes it has received before it starts serving.
    Recovering,
    /// Orders changes and serves clients.
    Primary,
    /// Fenced after a split-brain, until that is resolved.
    SplitBrain,
    /// Stopped by a disk failure or on request, with the reason. Final for this incarnation.
    Stopped(String),
}

/// An action for the driver. Commands must be executed in the order returned.
#[derive(Clone, PartialEq, Debug)]
pub enum Command {
    /// Apply the change with this number locally, then call [`super::Core::on_applied`]. Every
    /// in-sync backup holds it.
    Apply(u64),
    /// Reply to the client: every in-sync replica has applied the change with this number.
    Reply(u64),
    /// Abandon the changes with these numbers and redirect their clients to the next primary. The
    /// clients retransmit, and are answered from the reply cache.
    Abandon(Vec<u64>),
    /// Open a replication stream to a backup of the current epoch or to a heal target.
    OpenStream {
        /// The receiving replica.
        to: BrickId,
        /// The expected incarnation of the receiver.
        incarnation: Incarnation,
        /// `true` if the receiver is in sync and its acks are required, `false` if it is a heal
        /// target.
        joined: bool,
    },
    /// Close the stream to this replica and drop the changes queued for retransmission to it.
    CloseStream(BrickId),
    /// Send a heartbeat.
    Heartbeat {
        /// The receiving replica.
        to: BrickId,
        /// The send time (`now_ms`), which the reply echoes.
        sent: u64,
    },
    /// Reply to a heartbeat with this replica's current epoch.
    HeartbeatReply {
        /// The sender of the heartbeat.
        to: BrickId,
        /// The send time, echoed from the heartbeat.
        sent: u64,
    },
    /// Query this replica's state, and pass the reply to [`super::Core::on_partner_state`].
    Query(BrickId),
    /// Perform a linearizable registry read, then call [`super::Core::view`] with `linearizable`
    /// set.
    ReadRegistry,
    /// Compare-and-set the epoch in the registry, then call [`super::Core::on_proposal_outcome`].
    Propose {
        /// The epoch that the registry is expected to hold.
        expect: EpochRef,
        /// The epoch that replaces it.
        next: Epoch,
        /// Ancestors of `next` that the registry has not seen, such as standalone epochs, oldest
        /// first.
        unregistered_ancestors: Vec<Epoch>,
    },
    /// Durably store the epoch, its ancestry and the standalone flag, then call
    /// [`super::Core::on_epoch_stored`].
    Store {
        /// The epoch to store.
        epoch: Epoch,
        /// Its ancestors, newest last.
        ancestry: Vec<EpochRef>,
        /// Whether the epoch was created standalone, without the registry.
        standalone: bool,
    },
    /// Start dirty tracking for an evicted replica. Record the changes it may lack, durably enough
    /// that no acknowledged change is missed, and record every later change too.
    MarkDirty {
        /// The evicted replica.
        brick: BrickId,
        /// Its incarnation at the time of the eviction.
        incarnation: Incarnation,
        /// The last epoch in which it was in sync.
        epoch: EpochRef,
        /// Changes that it was sent but has not confirmed as applied. It may lack these in addition
        /// to the changes it has not synced.
        unacked: Vec<u64>,
    },
    /// Schedule a full comparison for the replica of the preceding [`Command::MarkDirty`]. It may hold
    /// changes that this replica never received, because the primary that sent them is gone too or
    /// has not sent them here yet.
    ///
    /// The comparison is cancelled if `cleared_by` delivers a change ordered in an epoch after
    /// `epoch`. By then it has sent this replica everything that it sent to the evicted one.
    SuspectDivergence {
        /// The evicted replica.
        brick: BrickId,
        /// The last epoch in which it was in sync.
        epoch: EpochRef,
        /// The primary of `epoch`, if it is still the primary.
        cleared_by: Option<BrickId>,
    },
    /// Start or resume healing this replica over its stream.
    StartHeal(BrickId),
    /// Stop healing this replica, for example because it is gone or the local replica is no longer
    /// primary.
    StopHeal(BrickId),
    /// Send this replica the session state (sessions, opens, locks and reply cache), after all
    /// changes ordered so far and before any later one. Call
    /// [`super::Core::on_session_state_acked`] when it acknowledges.
    SendSessionState(BrickId),
    /// Recover as the new primary: apply all received changes, fetch the longest tail from the
    /// other in-sync replicas, then call [`super::Core::on_recovered`].
    ///
    /// Those replicas reply only once they are in this epoch, and from then on reject the old
    /// primary. The command is repeated if the epoch changes meanwhile; the newest epoch's members
    /// count.
    Recover,
    /// Count the changes up to this number as received and applied. This primary has ordered them, and
    /// may become a backup whose new primary sends them again.
    SkipOrdered(u64),
    /// Wake the threads that wait for a role change, and log the role. Also emitted on a backup
    /// when a replica joins the epoch, since that replica no longer lacks any change.
    RoleChanged(Role),
}

/// The outcome of an epoch proposal.
#[derive(Clone, PartialEq, Debug)]
pub enum ProposalOutcome {
    /// The registry now holds the proposed epoch.
    Committed,
    /// The compare-and-set failed, because the registry holds this other epoch.
    Refused(Epoch),
    /// The registry has no quorum, or did not reply.
    NoQuorum,
}

/// A change that has been assigned its sequence number.
#[derive(Clone, PartialEq, Debug)]
pub struct OrderedChange {
    /// The change's sequence number.
    pub number: u64,
    /// The epoch in which the change was ordered.
    pub epoch: EpochRef,
    /// The replicas to send the change to, both in-sync and syncing.
    pub to: Vec<BrickId>,
    /// All changes up to this number are applied on every in-sync replica.
    pub complete: u64,
    /// Commands to execute now, typically [`Command::Apply`] if no backup's ack is needed.
    pub commands: Vec<Command>,
}

/// The reason why a change cannot be ordered, or a read served, at the moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotServing {
    /// This replica is not the primary. Holds the primary, if known.
    NotPrimary(Option<BrickId>),
    /// A transient condition: recovery, a join or handover, an expired lease or too many changes in
    /// flight. Retry after the core's state changes.
    Wait,
    /// Blocked until the condition is met or the administrator intervenes.
    Awaits(Awaited),
    /// The replica is fenced or stopped, or the heal target is gone. Holds the reason for the log.
    Unavailable(String),
}

/// The acks that an ordered change needs before it is applied locally and replied to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitFor {
    /// None: the change is sent to the backups asynchronously. Used for opens.
    Nothing,
    /// Every in-sync backup must hold the change before the local apply, and apply it before the
    /// reply. Used for all changes to the disk and to locks.
    Everyone,
    /// A heal change, which is sent only to this syncing replica and is not applied locally.
    Heal(BrickId),
}

/// A replica's acknowledgement of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeAck {
    /// Received in order and held in memory, but not applied yet.
    Held,
    /// Applied. From a syncing replica, it can also mean skipped and marked dirty again.
    Applied,
    /// The replica's disk failed, so it must be evicted.
    Failed,
}

/// The registry's state for this replica set.
#[derive(Clone, PartialEq, Debug)]
pub struct RegistryView {
    /// The set's epoch. Its number is 0 before the first start.
    pub epoch: Epoch,
    /// Its ancestors, newest last.
    pub ancestry: Vec<EpochRef>,
    /// Where in that ancestry the set has continued from other disks.
    pub restores: Vec<mortar_proto::restore_marks::RestoreMark>,
    /// The set's bricks. The first becomes the primary of a new set.
    pub bricks: Vec<BrickId>,
    /// For each of them that was ever in sync, the number of the last epoch in which it was.
    pub last_in_sync: Vec<(BrickId, u64)>,
    /// The registry's voting mode.
    pub votes: VotingMode,
    /// The change number up to which this replica is known to have synced while it was the only one
    /// in sync; 0 if unknown.
    pub synced: u64,
    /// Whether a quorum confirmed the read. Otherwise the view is the local applied state, which
    /// may be stale.
    pub linearizable: bool,
}

/// The evidence that another replica's incarnation has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeathCause {
    /// Its process died: a FIN was followed by a refused connection. With two voters, its vote is
    /// lost too.
    ProcessDied,
    /// The brick, or its whole process, announced a clean shutdown.
    Goodbye {
        /// The whole process is stopping, including its registry vote.
        process: bool,
    },
}

/// How a replica has become primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Succession {
    /// Counts its tenures as primary since it started.
    pub number: u64,
    /// The primary before it.
    pub predecessor: Predecessor,
}

/// What a primary knows about the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Predecessor {
    /// The replica set has never had another.
    #[default]
    None,
    /// This replica was its backup, and has had proof of its death since this time.
    DeadSince(u64),
    /// It may have served until now, and may have had sessions that this replica does not know.
    Unknown,
}

/// Another replica's reply to a state query.
pub type PartnerState = CopyState;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_expires_before_the_ping_timeout() {
        for ping_timeout_ms in [1_000, 2_000, 5_000, 60_000] {
            let timing = Timing::default().with_timeouts(ping_timeout_ms, 20_000);
            assert!(timing.lease_ms < ping_timeout_ms, "{timing:?}");
            assert!(timing.lease_ms > 2 * timing.heartbeat_ms, "{timing:?}");
        }
        assert_eq!(
            Timing::default().with_timeouts(5_000, 20_000).lease_ms,
            3_000
        );
    }
}
