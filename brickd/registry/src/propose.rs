//! Proposals and linearizable reads, routed to the current leader.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use mortar_common::StillWanted;
use mortar_common::cancellation::always;
use mortar_common::ids::random_id;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, RegistryStatusReply};
use mortar_proto::registry::{Command, Outcome, Peer, View, command::What};
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Status};

use super::LocalPeer;
use super::error::RegistryError;
use super::node::Node;
use super::state::level_of;
use super::types::Change;

/// Timeout of a proposal or barrier, in milliseconds, excluding the final count of reachable
/// voters.
pub const PROPOSE_MS: u64 = 2000;
/// Extended timeout for an in-flight change, in milliseconds. Applies while a majority of voters is
/// reachable, which means that only their disks are slow.
const SLOW_MS: u64 = 10_000;
/// Timeout of a peer detach, in milliseconds. Longer, because it first changes the Raft membership.
const DETACH_MS: u64 = 10_000;
/// Timeout of one attempt, in milliseconds, after which the leader is looked up again.
const ATTEMPT_MS: u64 = 900;
/// Timeout for a leader to confirm its leadership with a quorum, in milliseconds. Less than
/// [`ATTEMPT_MS`], so that the sender learns that its change was not accepted.
const CONFIRM_MS: u64 = 500;
/// Interval between leader lookups, in milliseconds.
pub const LEADER_POLL_MS: u64 = 20;
/// Timeout of a voter reachability check, in milliseconds.
const COUNT_MS: u64 = 500;
/// gRPC metadata key for the id of a forwarded proposal. Such a request is not forwarded again.
pub const CHANGE_ID: &str = "mortar-change-id";
/// gRPC metadata key for the pool generation of a forwarding peer. A peer superseded by a recovery
/// must neither modify the new generation nor mistake its reads for current ones.
pub const GENERATION_ID: &str = "mortar-generation-id";
/// gRPC metadata key that marks an error as having had no effect, so another peer may be tried.
pub const NOT_ACCEPTED: &str = "mortar-not-taken";

/// The result of one attempt to commit a change.
#[derive(Debug)]
pub enum Attempt {
    /// The change was applied or definitively rejected.
    Decided(Outcome),
    /// The attempt had no effect: there is no leader, or the leader has changed.
    NotAccepted,
    /// The change may have been applied, or may be applied later.
    Unknown,
}

impl LocalPeer {
    /// Like [`Self::propose`], but ends when this peer stops. The caller may keep a brick open, and
    /// a stopped Raft node applies nothing more.
    pub(super) async fn propose_until_stop(
        self: &Arc<Self>,
        command: Command,
        wanted: StillWanted,
    ) -> Result<Outcome, RegistryError> {
        if *self.stopping.borrow() {
            return Err(RegistryError::stopped("brickd is shutting down"));
        }
        let (begin, voters) = (Instant::now(), self.node().map_or(0, |it| it.voters()));
        let outcome = self.unless_stopping(self.propose(command, wanted)).await;
        outcome.unwrap_or_else(|| {
            Err(RegistryError::Unknown {
                waited_ms: begin.elapsed().as_millis() as u64,
                reachable: 0,
                voters,
            })
        })
    }

    /// Like [`Self::barrier`], but fails once this peer stops.
    pub(super) async fn barrier_until_stop(self: &Arc<Self>) -> Result<Arc<View>, RegistryError> {
        let view = self.unless_stopping(self.barrier()).await;
        view.unwrap_or_else(|| Err(RegistryError::stopped("brickd is shutting down")))
    }

    async fn unless_stopping<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stopping = self.stopping.subscribe();
        let has_stopped = |it: &bool| *it && !mortar_sys::is_planted("wait-for-stopped-registry");
        tokio::select! {
            biased;
            _ = stopping.wait_for(has_stopped) => None,
            outcome = work => Some(outcome),
        }
    }

    pub(super) async fn propose(
        self: &Arc<Self>,
        command: Command,
        wanted: StillWanted,
    ) -> Result<Outcome, RegistryError> {
        self.ensure_pool().await?;
        let change = Change {
            id: random_id(),
            command,
        };
        self.submit_while(change, &wanted).await
    }

    /// Submits `change` to the Raft leader, retrying until it is applied, is rejected or times out;
    /// its id makes retries idempotent. Then waits, with a timeout, for the local copy of the
    /// registry to include it. Fails first if some peer's release does not support the change.
    pub(super) async fn submit(self: &Arc<Self>, change: Change) -> Result<Outcome, RegistryError> {
        self.submit_while(change, &always()).await
    }

    async fn submit_while(
        self: &Arc<Self>,
        change: Change,
        wanted: &StillWanted,
    ) -> Result<Outcome, RegistryError> {
        self.require_level(level_of(&change.command)).await?;
        let detaches = matches!(change.command.what, Some(What::RemovePeer(_)));
        let waited_ms = if detaches { DETACH_MS } else { PROPOSE_MS };
        let begin = Instant::now();
        let mut deadline = begin + Duration::from_millis(waited_ms);
        let mut unknown = false;
        loop {
            if !unknown && !wanted() {
                return Err(RegistryError::Cancelled);
            }
            let attempt_ms = if detaches { DETACH_MS } else { ATTEMPT_MS };
            let until = deadline.min(Instant::now() + Duration::from_millis(attempt_ms));
            match self.attempt(&change, until).await? {
                Attempt::Decided(outcome) => {
                    self.wait_for_index(outcome.index, deadline).await;
                    return Ok(outcome);
                }
                Attempt::NotAccepted => {}
                Attempt::Unknown => unknown = true,
            }
            let next = Instant::now() + Duration::from_millis(LEADER_POLL_MS);
            if next >= deadline {
                let (reachable, voters) = self.count_voters().await;
                let is_slow = unknown && 2 * reachable > voters;
                if is_slow && begin.elapsed() < Duration::from_millis(SLOW_MS) {
                    deadline = Instant::now() + Duration::from_millis(PROPOSE_MS);
                    continue;
                }
                return Err(match unknown {
                    true => RegistryError::Unknown {
                        waited_ms: begin.elapsed().as_millis() as u64,
                        reachable,
                        voters,
                    },
                    false => no_leader(reachable, voters),
                });
            }
            sleep_until(next).await;
        }
    }

    async fn attempt(&self, change: &Change, until: Instant) -> Result<Attempt, RegistryError> {
        let node = self
            .node()
            .ok_or_else(|| RegistryError::stopped("this peer is no longer in a pool"))?;
        let leader = node.metrics().current_leader;
        match leader {
            None => Ok(Attempt::NotAccepted),
            Some(leader) if leader == node.pool.peer => {
                self.commit_as_leader(&node, change, until).await
            }
            Some(leader) => Ok(match self.peer(leader) {
                Some(peer) => self.forward(&node, &peer, change, until).await,
                None => Attempt::NotAccepted,
            }),
        }
    }

    /// Commits `change` as the Raft leader, waiting at most until `until`. Returns
    /// `Attempt::NotAccepted` while a new or recovered pool is still being initialized, or if no
    /// quorum confirms the leadership.
    pub(super) async fn commit_as_leader(
        &self,
        node: &Node,
        change: &Change,
        until: Instant,
    ) -> Result<Attempt, RegistryError> {
        match node.is_bootstrapped() {
            true => self.commit(node, change, until).await,
            false => Ok(Attempt::NotAccepted),
        }
    }

    /// Confirms leadership with a quorum and commits `change`, even while the pool is still being
    /// initialized. If `change` detaches a peer, first removes that peer from the Raft membership.
    /// The result says whether the change was decided, had no effect, or is still uncertain at
    /// `until`.
    pub(super) async fn commit(
        &self,
        node: &Node,
        change: &Change,
        until: Instant,
    ) -> Result<Attempt, RegistryError> {
        if let Some(What::RemovePeer(removal)) = &change.command.what {
            match timeout_at(until, self.remove_from_raft(node, removal.id, change)).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(attempt))) => return Ok(attempt),
                Ok(Err(error)) => return Err(error),
                Err(_elapsed) => return Ok(Attempt::Unknown),
            }
        }
        // A leader that has lost its followers still accepts changes until its lease expires, and
        // their fate would be unknown. Confirm the quorum first.
        let confirmed = until.min(Instant::now() + Duration::from_millis(CONFIRM_MS));
        if !confirm_leadership(node, confirmed).await {
            return Ok(Attempt::NotAccepted);
        }
        match timeout_at(until, node.raft.client_write(change.clone())).await {
            Ok(Ok(reply)) => Ok(Attempt::Decided(reply.data)),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Ok(Attempt::NotAccepted)
            }
            Ok(Err(RaftError::Fatal(error))) => Err(RegistryError::stopped(error)),
            Ok(Err(RaftError::APIError(_))) | Err(_) => Ok(Attempt::Unknown),
        }
    }

    async fn forward(
        &self,
        node: &Node,
        leader: &Peer,
        change: &Change,
        until: Instant,
    ) -> Attempt {
        let Ok(channel) = self.connections.channel(leader) else {
            return Attempt::NotAccepted;
        };
        let request = forwarded_request(change.command.clone(), node, change.id);
        match timeout_at(until, PoolClient::new(channel).propose(request)).await {
            Ok(Ok(outcome)) => Attempt::Decided(outcome.into_inner()),
            Ok(Err(status)) if is_definitely_not_accepted(&status) => Attempt::NotAccepted,
            Ok(Err(_)) | Err(_) => Attempt::Unknown,
        }
    }

    pub(super) async fn barrier(self: &Arc<Self>) -> Result<Arc<View>, RegistryError> {
        if self.node().is_none() {
            return Ok(self.instance().applied.view());
        }
        let deadline = Instant::now() + Duration::from_millis(PROPOSE_MS);
        loop {
            let until = deadline.min(Instant::now() + Duration::from_millis(ATTEMPT_MS));
            if let Some(index) = self.read_index(until).await?
                && self.wait_for_index(index, deadline).await
            {
                return Ok(self.instance().applied.view());
            }
            let next = Instant::now() + Duration::from_millis(LEADER_POLL_MS);
            if next >= deadline {
                let (reachable, voters) = self.count_voters().await;
                return Err(no_leader(reachable, voters));
            }
            sleep_until(next).await;
        }
    }

    /// Queries the leader for the registry version that a linearizable read must wait for (Raft
    /// ReadIndex). Returns `None` if no leader confirmed one by `until`.
    async fn read_index(&self, until: Instant) -> Result<Option<u64>, RegistryError> {
        let node = self
            .node()
            .ok_or_else(|| RegistryError::stopped("this peer is no longer in a pool"))?;
        let Some(leader) = node.metrics().current_leader else {
            return Ok(None);
        };
        if leader == node.pool.peer {
            return Ok(self.read_index_as_leader(&node, until).await);
        }
        let Some(peer) = self.peer(leader) else {
            return Ok(None);
        };
        let Ok(channel) = self.connections.channel(&peer) else {
            return Ok(None);
        };
        let request = forwarded_request(Empty {}, &node, 0);
        let answer = timeout_at(until, PoolClient::new(channel).barrier(request)).await;
        Ok(match answer {
            Ok(Ok(reply)) if reply.get_ref().refusal.is_empty() => Some(reply.get_ref().index),
            _ => None,
        })
    }

    /// Confirms leadership and returns the registry version that a linearizable read must wait for.
    /// Returns `None` if leadership is not confirmed by `until`, or the pool is still being
    /// initialized.
    pub(super) async fn read_index_as_leader(&self, node: &Node, until: Instant) -> Option<u64> {
        let is_leader = node.is_bootstrapped() && confirm_leadership(node, until).await;
        is_leader.then(|| self.instance().applied.state().view.index)
    }

    /// Waits until the local copy of the registry has reached version `index`. Returns false on
    /// timeout.
    async fn wait_for_index(&self, index: u64, deadline: Instant) -> bool {
        let mut views = self.instance().applied.subscribe();
        let caught_up = views.wait_for(|view| view.index >= index);
        timeout_at(deadline, caught_up)
            .await
            .is_ok_and(|waited| waited.is_ok())
    }

    pub(super) fn peer(&self, id: u64) -> Option<Peer> {
        self.instance().applied.state().view.peers.get(&id).cloned()
    }

    /// Contacts every Raft voter and returns `(reachable, total)`. This peer counts as reachable if
    /// it is a voter. Returns `(0, 0)` if this peer is in no pool.
    pub(super) async fn count_voters(&self) -> (usize, usize) {
        let Some(node) = self.node() else {
            return (0, 0);
        };
        let voters: Vec<u64> = node.metrics().membership_config.voter_ids().collect();
        let answers = voters.iter().map(|voter| async {
            *voter == node.pool.peer || self.query_status(*voter).await.is_some()
        });
        let answers = mortar_sys::task::join_all(answers).await;
        (
            answers.iter().filter(|answers| **answers).count(),
            voters.len(),
        )
    }

    /// Queries the registry status of `peer`. Returns `None` if it is unreachable, or if the reply
    /// has a different peer id or pool generation (recovery count).
    pub(super) async fn query_status(&self, peer: u64) -> Option<RegistryStatusReply> {
        let channel = self.connections.channel(&self.peer(peer)?).ok()?;
        let limit = Duration::from_millis(COUNT_MS);
        let answer = tokio::time::timeout(limit, PoolClient::new(channel).status(Empty {})).await;
        let reply = answer.ok()?.ok()?.into_inner();
        let ours = self.node()?.pool.generation;
        (reply.local == peer && reply.generation == ours).then_some(reply)
    }
}

/// Returns whether a quorum confirms this peer's leadership by `until` (Raft ReadIndex). On
/// success, everything committed so far has been applied locally.
pub async fn confirm_leadership(node: &Node, until: Instant) -> bool {
    let read = async {
        let linearizer = node.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        linearizer.ok()?.await_ready(&node.raft).await.ok()
    };
    matches!(timeout_at(until, read).await, Ok(Some(_)))
}

/// Wraps `message` in a gRPC request for forwarding to the Raft leader. The metadata carries the
/// change `id`, for deduplication, and the id of this peer's Raft cluster (its pool generation).
pub fn forwarded_request<T>(message: T, node: &Node, id: u64) -> Request<T> {
    let mut request = Request::new(message);
    for (key, value) in [(CHANGE_ID, id), (GENERATION_ID, node.pool.generation_id)] {
        // Hex digits are always valid metadata.
        if let Ok(value) = format!("{value:016x}").parse() {
            request.metadata_mut().insert(key, value);
        }
    }
    request
}

fn no_leader(reachable: usize, voters: usize) -> RegistryError {
    if reachable > voters / 2 {
        RegistryError::NoLeader { reachable, voters }
    } else {
        RegistryError::NoQuorum { reachable, voters }
    }
}

/// Returns whether a failed RPC definitely had no effect: the peer marked it as not accepted, or no
/// connection was established.
fn is_definitely_not_accepted(status: &Status) -> bool {
    if status.metadata().contains_key(NOT_ACCEPTED) {
        return true;
    }
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
