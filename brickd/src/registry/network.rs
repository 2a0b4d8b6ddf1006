//! Outgoing Raft RPCs. A [`Transport`] carries them: gRPC between brickds, or a partitionable test
//! double.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::entry::RaftEntry;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::disk::{from_json, to_json};
use super::machine::Applied;
use super::recall::{Position, Seen};
use super::types::{Snapshot, SnapshotMeta, Types, Vote};

/// Retry delay after a failed RPC, in milliseconds. Short, so that a returning peer catches up at
/// once.
const RETRY_MS: u64 = 100;

/// Minimum timeout for an append that carries entries, which may be many and go to a slow disk.
/// With the heartbeat timeout, the same entries would be resent forever and nothing would commit.
const ENTRIES_WITHIN: Duration = Duration::from_secs(2);

/// The type of a Raft RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rpc {
    /// A candidate requests a vote.
    Vote,
    /// A peer checks whether it could win an election, without changing any state.
    PreVote,
    /// Log entries, or the leader's heartbeat.
    Append,
    /// The whole state, for a peer that needs entries that were compacted away.
    Snapshot,
    /// The leader transfers leadership to another voter.
    TransferLeader,
}

/// The destination of an RPC.
#[derive(Clone, Debug)]
pub struct Target {
    /// The peer's id.
    pub id: u64,
    /// HOST:PORT.
    pub address: String,
}

/// Why an RPC got no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransportError {
    /// The peer is unreachable, timed out, or is not taking part in Raft.
    #[error("{0}")]
    Failed(String),
}

/// Carries Raft RPCs and their replies.
pub trait Transport: Send + Sync + 'static {
    /// Sends one Raft RPC to a peer and waits up to `timeout` for the serialized reply.
    fn call(
        &self,
        to: Target,
        rpc: Rpc,
        body: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>>;
}

/// Wire format of a snapshot RPC.
#[derive(Serialize, Deserialize)]
pub struct SnapshotMessage {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub bytes: Vec<u8>,
}

/// Creates the per-peer RPC clients of one Raft node.
pub struct Links {
    pub transport: Arc<dyn Transport>,
    pub applied: Applied,
    pub seen: Seen,
}

impl RaftNetworkFactory<Types> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            target,
            first_address: node.addr.clone(),
            transport: Arc::clone(&self.transport),
            applied: self.applied.clone(),
            seen: self.seen.clone(),
        }
    }
}

/// Raft RPC client for one peer.
pub struct Link {
    target: u64,
    first_address: String,
    transport: Arc<dyn Transport>,
    applied: Applied,
    seen: Seen,
}

impl Link {
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        rpc: Rpc,
        question: &Q,
        timeout: Duration,
    ) -> Result<A, RPCError<Types>> {
        // Prefer the view, which has the current address. A newly added peer is not in it yet.
        let known = self
            .applied
            .state()
            .view
            .peers
            .get(&self.target)
            .map(address);
        let address = known.unwrap_or_else(|| self.first_address.clone());
        let body = to_json(question).map_err(|error| NetworkError::new(&error))?;
        let target = Target {
            id: self.target,
            address,
        };
        let answer = self.transport.call(target, rpc, body, timeout).await;
        let answer = answer.map_err(|error| Unreachable::new(&error))?;
        Ok(from_json(&answer).map_err(|error| NetworkError::new(&error))?)
    }
}

/// Returns the log position and vote term that a follower has once it accepts `request`.
fn position_of(request: &AppendEntriesRequest<Types>) -> Position {
    let last = request.entries.last().map(|entry| entry.log_id());
    Position::new(last.max(request.prev_log_id), Some(request.vote))
}

/// Formats the address of `peer` as HOST:PORT, with brackets around an IPv6 address.
pub fn address(peer: &mortar_proto::registry::Peer) -> String {
    host_port(&peer.host, peer.port)
}

/// Formats HOST:PORT, with brackets around an IPv6 address.
pub fn host_port(host: &str, port: u32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let timeout = match rpc.entries.is_empty() {
            true => option.hard_ttl(),
            false => option.hard_ttl().max(ENTRIES_WITHIN),
        };
        let answer: AppendEntriesResponse<Types> = self.call(Rpc::Append, &rpc, timeout).await?;
        if answer.is_success() {
            self.seen.note(self.target, position_of(&rpc));
        }
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let answer: VoteResponse<Types> = self.call(Rpc::Vote, &rpc, option.hard_ttl()).await?;
        if answer.vote_granted {
            let position = Position::new(None, Some(answer.vote));
            self.seen.note(self.target, position);
        }
        Ok(answer)
    }

    // Overrides the default, which grants the pre-vote: an unreachable peer must not count as a
    // grant.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(Rpc::PreVote, &rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let message = SnapshotMessage {
            vote,
            meta: snapshot.meta,
            bytes: snapshot.snapshot,
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = self.call(Rpc::Snapshot, &message, option.hard_ttl()) => {
                let answer: SnapshotResponse<Types> = answer?;
                // A peer that has voted for a newer leader replies with that vote and installs
                // nothing.
                if answer.vote == message.vote {
                    self.seen
                        .note(self.target, Position::new(message.meta.last_log_id, None));
                }
                Ok(answer)
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(Rpc::TransferLeader, &req, option.hard_ttl())
            .await
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(Duration::from_millis(
            RETRY_MS,
        ))))
    }
}
