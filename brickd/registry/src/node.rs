//! This peer's Raft node for one generation of one pool.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::registry::Peer;
use mortar_sys::{Mutex, MutexGuard};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::{BasicNode, Config, EntryPayload, SnapshotPolicy};

use super::disk::{Disk, Stored, from_json, to_json};
use super::generations::{GenerationStatus, GenerationTracker};
use super::levels::Levels;
use super::log::Log;
use super::network::{PeerClientFactory, Rpc, Target, Transport, address};
use super::raft_messages::{AppendReply, SnapshotMessage, VoteMessage};
use super::rollback_detection::PeerPositions;
use super::rollback_gate::RollbackGate;
use super::service_locks::RenewalTracker;
use super::state::State;
use super::state_machine::{AppliedState, StateMachine};
use super::types::{Metrics, PoolMeta, Raft, Snapshot, Types};

/// Raft timeouts, in milliseconds, and compaction thresholds, in log entries.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Interval between the leader's heartbeats. Raft on every peer also wakes five times per
    /// interval, so this determines the CPU use of an idle brickd.
    pub heartbeat_ms: u64,
    /// Minimum time a follower waits, after the leader's lease expires, before starting an
    /// election.
    pub election_min_ms: u64,
    /// Maximum election timeout; also the length of the leader's lease.
    pub election_max_ms: u64,
    /// Number of log entries between snapshots.
    pub snapshot_every: u64,
    /// Entries retained before the latest snapshot, so that a briefly offline peer catches up from
    /// the log.
    pub log_kept: u64,
}

impl Default for Timing {
    /// Returns the default timings: a crashed leader is replaced within 650 to 800 ms plus two round trips.
    /// openraft waits `heartbeat_ms` for the reply to a heartbeat, and `election_min_ms` for a vote and its
    /// fsync. Both leave room for a voter with a round trip of 150 ms.
    fn default() -> Self {
        Timing {
            heartbeat_ms: 200,
            election_min_ms: 250,
            election_max_ms: 400,
            snapshot_every: 1000,
            log_kept: 500,
        }
    }
}

/// Timeout for sending and installing a snapshot, in milliseconds.
const SNAPSHOT_MS: u64 = 5000;
const INVITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of log entries per append RPC.
const ENTRIES_PER_MESSAGE: u64 = 300;

/// A running Raft node.
pub struct Node {
    /// openraft's handle.
    pub raft: Raft,
    /// The pool and generation that this node belongs to.
    pub pool: PoolMeta,
    /// The positions that other peers have acknowledged.
    pub peer_positions: PeerPositions,
    /// The levels that other peers have reported.
    pub levels: Levels,
    /// Keeps the node out of Raft until the rollback check has passed.
    pub rollback_gate: RollbackGate,
    /// Whether this generation has been superseded.
    pub generation_tracker: GenerationTracker,
    log: Log,
    transport: Arc<dyn Transport>,
    /// Whether the generation's bootstrap commands are in the log.
    bootstrapped: AtomicBool,
    /// Service lock renewal times, tracked while this peer is the leader.
    renewals: Mutex<RenewalTracker>,
}

impl Node {
    /// Starts a Raft node from `stored`, the database contents read at startup. `rollback_gate`
    /// holds back the node's Raft messages until other peers confirm that this data is not an old
    /// copy, such as a restored backup.
    pub async fn start(
        pool: PoolMeta,
        timing: &Timing,
        disk: Disk,
        mut stored: Stored,
        applied: AppliedState,
        transport: Arc<dyn Transport>,
        rollback_gate: RollbackGate,
    ) -> Result<Self, String> {
        let config = Config {
            cluster_name: format!("{:016x}", pool.generation_id),
            heartbeat_interval: timing.heartbeat_ms,
            election_timeout_min: timing.election_min_ms,
            election_timeout_max: timing.election_max_ms,
            install_snapshot_timeout: SNAPSHOT_MS,
            max_payload_entries: ENTRIES_PER_MESSAGE,
            // A peer that lags by more than the retained log needs a snapshot anyway.
            replication_lag_threshold: timing.snapshot_every + timing.log_kept,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every),
            max_in_snapshot_log_to_keep: timing.log_kept,
            enable_pre_vote: Some(true),
            // The committed index is written lazily, so a restarted leader must be re-elected.
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|error| error.to_string())?);
        let log = Log::new(disk.clone(), &mut stored);
        let peer_positions = PeerPositions::new(disk.clone(), &mut stored);
        let levels = Levels::new(disk.clone(), &mut stored);
        let machine = StateMachine::new(disk, applied.clone(), &mut stored)
            .map_err(|error| format!("the registry's Raft snapshot is corrupt: {error}"))?;
        let clients = PeerClientFactory {
            transport: Arc::clone(&transport),
            applied,
            seen: peer_positions.clone(),
        };
        let raft = Raft::new(pool.peer, config, clients, log.clone(), machine)
            .await
            .map_err(|error| error.to_string())?;
        let generation_tracker = match rollback_gate.is_fresh_start() {
            true => GenerationTracker::default(),
            false => GenerationTracker::for_restart(stored.left_behind.take()),
        };
        let bootstrapped = AtomicBool::new(pool.founding.is_empty());
        Ok(Node {
            raft,
            pool,
            peer_positions,
            levels,
            rollback_gate,
            generation_tracker,
            log,
            transport,
            bootstrapped,
            renewals: Mutex::default(),
        })
    }

    /// Asks the voter `peer` to start an election and so take over the Raft leadership. Returns
    /// `None` if `peer` does not reply, or this peer is not the leader.
    ///
    /// This peer leads until it sees the new term. openraft's own transfer stops it at once and for good,
    /// which can leave the pool without a leader if `peer` then fails.
    pub async fn invite_to_lead(&self, peer: &Peer) -> Option<()> {
        let metrics = Some(self.metrics()).filter(|it| it.state.is_leader())?;
        let request =
            TransferLeaderRequest::<Types>::new(metrics.vote, peer.id, metrics.last_applied);
        let target = Target {
            id: peer.id,
            address: address(peer),
        };
        let call = self.transport.call(
            target,
            Rpc::TransferLeader,
            to_json(&request).ok()?,
            INVITE_TIMEOUT,
        );
        call.await.ok().map(drop)
    }

    /// Locks the leader's record of lease renewals for locks and group memberships. Hold the guard
    /// only briefly.
    pub fn renewals(&self) -> MutexGuard<'_, RenewalTracker> {
        self.renewals.lock()
    }

    /// Initializes a new Raft cluster with this peer, at `address`, as the only voter. Does nothing
    /// if the node is already initialized.
    pub async fn initialize(&self, address: String) -> Result<(), String> {
        if self
            .raft
            .is_initialized()
            .await
            .map_err(|error| error.to_string())?
        {
            return Ok(());
        }
        let members = BTreeMap::from([(self.pool.peer, BasicNode::new(address))]);
        self.raft
            .initialize(members)
            .await
            .map_err(|error| error.to_string())
    }

    /// Handles a Raft RPC from another peer and returns the serialized reply.
    pub async fn handle_rpc(&self, rpc: Rpc, body: &[u8]) -> io::Result<Vec<u8>> {
        let raft = &self.raft;
        let vote_request = || from_json::<VoteMessage>(body).map(Into::into);
        match rpc {
            Rpc::Vote => {
                let reply = raft.vote(vote_request()?).await;
                to_json(&reply.map_err(io::Error::other)?)
            }
            Rpc::PreVote => {
                let reply = raft.pre_vote(vote_request()?).await;
                to_json(&reply.map_err(io::Error::other)?)
            }
            Rpc::Append => {
                let result = raft.append_entries(from_json(body)?).await;
                to_json(&AppendReply::from(result.map_err(io::Error::other)?))
            }
            Rpc::Snapshot => {
                let SnapshotMessage { vote, meta, bytes } = from_json(body)?;
                let snapshot = Snapshot {
                    meta,
                    snapshot: bytes,
                };
                let reply = raft.install_full_snapshot(vote, snapshot).await;
                to_json(&reply.map_err(io::Error::other)?)
            }
            Rpc::TransferLeader => {
                let reply = raft.handle_transfer_leader(from_json(body)?).await;
                to_json(&reply.map_err(io::Error::other)?)
            }
        }
    }

    /// Returns a copy of the registry state `applied` with all later entries of the local Raft log
    /// applied to it, committed or not. Such an entry may have committed without this follower's
    /// knowledge, if the leader failed before announcing the commit.
    pub fn state_with_uncommitted(&self, applied: &AppliedState) -> State {
        let mut state = applied.state().clone();
        let last = self.metrics().last_applied.map_or(0, |log_id| log_id.index);
        for entry in self.log.entries_after(last) {
            if let EntryPayload::Normal(change) = &entry.payload
                && !super::service_locks::is_stale_expiry(
                    &change.command,
                    entry.log_id.leader_id.term,
                )
            {
                state.apply(entry.log_id.index, change);
            }
        }
        state
    }

    /// Returns whether the pool is fully initialized, so that the registry may accept changes.
    /// False while the peer that created or recovered the pool has yet to commit the initial state,
    /// which would overwrite other changes. Always true on a peer that joined an existing pool.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.load(Ordering::SeqCst)
    }

    /// Records that the commands that initialize a new or recovered pool have been applied.
    pub fn set_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::SeqCst);
    }

    /// Returns the latest Raft metrics.
    pub fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the number of Raft voters, or 0 while a membership change is in joint consensus or
    /// not yet known to be committed.
    pub fn voters(&self) -> usize {
        let metrics = self.metrics();
        let membership = &metrics.membership_config;
        let settled = *membership.log_id() <= metrics.last_applied
            && membership.membership().get_joint_config().len() == 1;
        if settled {
            membership.voter_ids().count()
        } else {
            0
        }
    }

    /// Returns whether this peer's Raft cluster is active as far as the peer knows: it has a leader
    /// and was not superseded by a `registry recover` on another peer.
    pub fn is_generation_active(&self) -> bool {
        self.generation_tracker.get() == GenerationStatus::Current
            && self.metrics().current_leader.is_some()
    }

    /// Returns whether this peer considers itself the leader of the Raft cluster `generation_id`
    /// (each pool recovery creates a new one). Does not confirm leadership with a quorum.
    pub fn is_leader_of(&self, generation_id: u64) -> bool {
        self.pool.generation_id == generation_id
            && self.raft.metrics().borrow_watched().current_leader == Some(self.pool.peer)
    }
}
