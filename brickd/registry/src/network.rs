//! Outgoing Raft RPCs. A [`Transport`] carries them: gRPC between brickds, or a partitionable test
//! double.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::disk::{from_json, to_json};
use super::raft_messages::{AppendReply, SnapshotMessage, VoteMessage};
use super::rollback_detection::{PeerPositions, Position};
use super::state_machine::AppliedState;
use super::types::{Snapshot, Types, Vote};

/// Retry delay after a failed RPC, in milliseconds. Short, so that a returning peer catches up at
/// once.
const RETRY_MS: u64 = 100;

/// Minimum timeout for an append that carries entries, which may be many and go to a slow disk.
/// With the heartbeat timeout, the same entries would be resent forever and nothing would commit.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Creates the per-peer RPC clients of one Raft node.
pub struct PeerClientFactory {
    pub transport: Arc<dyn Transport>,
    pub applied: AppliedState,
    pub seen: PeerPositions,
}

impl RaftNetworkFactory<Types> for PeerClientFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerClient {
        PeerClient {
            target,
            first_address: node.addr.clone(),
            transport: Arc::clone(&self.transport),
            applied: self.applied.clone(),
            seen: self.seen.clone(),
        }
    }
}

/// Raft RPC client for one peer.
pub struct PeerClient {
    target: u64,
    first_address: String,
    transport: Arc<dyn Transport>,
    applied: AppliedState,
    seen: PeerPositions,
}

impl PeerClient {
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        rpc: Rpc,
        request: &Q,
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
        let body = to_json(request).map_err(|error| NetworkError::new(&error))?;
        let target = Target {
            id: self.target,
            address,
        };
        let reply = self.transport.call(target, rpc, body, timeout).await;
        let reply = reply.map_err(|error| Unreachable::new(&error))?;
        Ok(from_json(&reply).map_err(|error| NetworkError::new(&error))?)
    }
}

/// Returns the log position and vote term that a follower has once it accepts `request`.
fn position_after(request: &AppendEntriesRequest<Types>) -> Position {
    Position::new(request.last_log_id(), Some(request.vote))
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

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let timeout = match rpc.entries.is_empty() {
            true => option.hard_ttl(),
            false => option.hard_ttl().max(APPEND_TIMEOUT),
        };
        let reply: AppendReply = self.call(Rpc::Append, &rpc, timeout).await?;
        let result = reply.into_result(&rpc).ok_or_else(|| {
            let why = "the peer reports a conflict before the first log entry";
            NetworkError::new(&TransportError::Failed(why.to_owned()))
        })?;
        if result.is_ok() {
            self.seen.record(self.target, position_after(&rpc));
        }
        Ok(result)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = VoteMessage::from(rpc);
        let reply: VoteResponse<Types> = self.call(Rpc::Vote, &message, option.hard_ttl()).await?;
        if reply.vote_granted {
            let position = Position::new(None, Some(reply.vote));
            self.seen.record(self.target, position);
        }
        Ok(reply)
    }

    // Overrides the default, which grants the pre-vote: an unreachable peer must not count as a
    // grant.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = VoteMessage::from(rpc);
        self.call(Rpc::PreVote, &message, option.hard_ttl()).await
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
            reply = self.call(Rpc::Snapshot, &message, option.hard_ttl()) => {
                let reply: SnapshotResponse<Types> = reply?;
                // A peer that has voted for a newer leader replies with that vote and installs
                // nothing.
                if reply.vote == message.vote {
                    self.seen
                        .record(self.target, Position::new(message.meta.last_log_id, None));
                }
                Ok(reply)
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
