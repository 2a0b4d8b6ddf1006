//! The gRPC transport for Raft RPCs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use mortar_proto::control::RaftMessage;
use mortar_proto::control::raft_client::RaftClient;
use mortar_proto::wire;
use tonic::Code;
use tonic::metadata::MetadataMap;

use super::LocalPeer;
use super::connect::Connections;
use super::network::{Rpc, Target, Transport, TransportError, address};
use super::rollback_gate::RollbackGate;
use super::types::PoolMeta;

/// Maximum size of a message between registries. A snapshot of a full registry fits.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Error text of a peer whose startup rollback check has not passed yet.
pub const ROLLBACK_CHECK_PENDING: &str =
    "this peer is still verifying with other peers that its Raft state was not rolled back";
/// gRPC metadata key of a rejection: the log index at which the sender was detached.
pub const DETACHED: &str = "mortar-detached";

/// Sends the Raft RPCs of this peer for one pool generation.
pub struct GrpcTransport {
    registry: Weak<LocalPeer>,
    connections: Connections,
    pool: PoolMeta,
    rollback_gate: RollbackGate,
}

impl GrpcTransport {
    pub(super) fn new(
        registry: &Arc<LocalPeer>,
        pool: &PoolMeta,
        rollback_gate: &RollbackGate,
    ) -> Self {
        GrpcTransport {
            registry: Arc::downgrade(registry),
            connections: registry.raft_connections.clone(),
            pool: pool.clone(),
            rollback_gate: rollback_gate.clone(),
        }
    }
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        to: Target,
        rpc: Rpc,
        body: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let registry = Weak::clone(&self.registry);
        let own = registry.upgrade().map(|inner| address(&inner.local()));
        let message = RaftMessage {
            address: own.unwrap_or_default(),
            body,
            from: self.pool.peer,
            to: to.id,
            pool: self.pool.pool,
            generation_id: self.pool.generation_id,
            level: wire::LEVEL,
        };
        let channel = self.connections.to_address(&to.address);
        let (pool, rollback_gate) = (self.pool.clone(), self.rollback_gate.clone());
        let connections = self.connections.clone();
        async move {
            if !rollback_gate.is_open() {
                return Err(TransportError::Failed(ROLLBACK_CHECK_PENDING.to_owned()));
            }
            check_level(&registry, &to).await?;
            let mut client = RaftClient::new(channel.map_err(TransportError::Failed)?)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let call = async {
                match rpc {
                    Rpc::Vote => client.vote(message).await,
                    Rpc::PreVote => client.pre_vote(message).await,
                    Rpc::Append => client.append(message).await,
                    Rpc::Snapshot => client.snapshot(message).await,
                    Rpc::TransferLeader => client.transfer_leader(message).await,
                }
            };
            let reply = tokio::time::timeout(timeout, call).await.map_err(|_| {
                TransportError::Failed(format!(
                    "Raft RPC timed out: no reply in {} ms",
                    timeout.as_millis()
                ))
            })?;
            match reply {
                Ok(reply) => Ok(reply.into_inner().body),
                Err(status) => {
                    if status.code() == Code::FailedPrecondition {
                        connections.report_wrong_peer(&to.address);
                    }
                    if let Some(at) = detached_at(status.metadata())
                        && let Some(registry) = registry.upgrade()
                    {
                        registry.handle_detachment(&pool, at);
                    }
                    Err(TransportError::Failed(status.message().to_owned()))
                }
            }
        }
        .boxed()
    }
}

/// Fails unless the member `to` is recent enough to vote, and to acknowledge entries.
async fn check_level(registry: &Weak<LocalPeer>, to: &Target) -> Result<(), TransportError> {
    let running = registry.upgrade().and_then(|it| Some((it.node()?, it)));
    let Some((node, registry)) = running else {
        return Err(TransportError::Failed("Raft is not running".to_owned()));
    };
    let checked = registry.check_member_level(&node, to.id, &to.address).await;
    checked.map_err(TransportError::Failed)
}

/// Extracts from a gRPC error's metadata the log index at which this peer was detached. Returns
/// `None` if the error has another cause.
pub(super) fn detached_at(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(DETACHED)?.to_str().ok()?.parse().ok()
}
