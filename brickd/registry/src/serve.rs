//! The registry's gRPC services: Raft RPCs, and pool requests from peers and clients.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{Stream, StreamExt};
use mortar_common::ProjectId;
use mortar_proto::control::pool_server::{Pool, PoolServer};
use mortar_proto::control::raft_server::{Raft, RaftServer};
use mortar_proto::control::{
    Activity, BarrierReply, CheckPage, CheckRequest, Done, Empty, Examined, HealAction, Identity,
    JoinReply, JoinRequest, LeaveRequest, LocalBricksReply, LocalDiskReply, LocalDiskRequest,
    PrepareBrickReply, PrepareBrickRequest, RaftMessage, RecallReply, RecallRequest,
    RegistryStatusReply, RootNames, RootNamesRequest, SessionsReply, SessionsRequest,
    VolumeHealReply, VolumeHealRequest, VolumeName, WatchViewRequest,
};
use mortar_proto::registry::{Command, Outcome, Right, View};
use mortar_proto::wire;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::error::RegistryError;
use super::network::Rpc;
use super::node::Node;
use super::propose::{Attempt, CHANGE_ID, GENERATION_ID, NOT_ACCEPTED, PROPOSE_MS};
use super::transport::{DETACHED, MESSAGE_BYTES_MAX, ROLLBACK_CHECK_PENDING};
use super::types::Change;
use super::{LocalBricks, Registry};
use crate::auth::Principal;

/// Maximum number of concurrent heal reports, each of which walks the brick. Further requests
/// queue, and cost nothing if they are cancelled while queued.
const CONCURRENT_REPORTS_MAX: usize = 2;

/// Creates the `Raft` and `Pool` services to add to this peer's gRPC server.
pub fn services(
    registry: &Registry,
    bricks: Arc<dyn LocalBricks>,
) -> (RaftServer<RaftService>, PoolServer<RegistryService>) {
    let raft = RaftServer::new(RaftService {
        registry: registry.clone(),
    })
    .max_decoding_message_size(MESSAGE_BYTES_MAX)
    .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let pool = RegistryService {
        registry: registry.clone(),
        bricks,
        reports: Arc::new(Semaphore::new(CONCURRENT_REPORTS_MAX)),
    };
    (
        raft,
        PoolServer::new(pool).max_encoding_message_size(MESSAGE_BYTES_MAX),
    )
}

/// gRPC service that handles Raft RPCs from other peers.
pub struct RaftService {
    registry: Registry,
}

impl RaftService {
    /// Checks with the sender of a Raft RPC, at `address`, that this peer's data directory was not
    /// rolled back to an older state. Queries the sender for the last log position that this peer
    /// acknowledged, and records the reply. The query completes even if the sender cancels its RPC.
    async fn query_sender(&self, node: &Arc<Node>, address: String) -> Result<(), Status> {
        let node = Arc::clone(node);
        let query = self.registry.run(move |inner| async move {
            inner.query_acknowledged_position(&node, &address).await;
            Ok(())
        });
        query.await.map_err(status)
    }

    /// Fails unless the sender of `message` is recent enough to take part in Raft. A query for its
    /// level completes even if the sender cancels its RPC.
    async fn check_sender(&self, node: &Arc<Node>, message: &RaftMessage) -> Result<(), Status> {
        let known = self.registry.inner.known_level(node, message.from);
        if message.level != 0 && known != Some(message.level) {
            node.levels.record(message.from, message.level);
        }
        if known.unwrap_or(0).max(message.level) >= wire::OLDEST_LEVEL {
            return Ok(());
        }
        let (node, from, address) = (Arc::clone(node), message.from, message.address.clone());
        let check = self.registry.run(move |inner| async move {
            let checked = inner.check_member_level(&node, from, &address).await;
            checked.map_err(RegistryError::Refused)
        });
        check.await.map_err(status)
    }

    async fn handle_rpc(
        &self,
        rpc: Rpc,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let message = request.into_inner();
        let instance = self.registry.inner.instance();
        let Some(node) = instance.node else {
            return Err(Status::failed_precondition(
                "Raft message rejected: the receiving peer is in no pool",
            ));
        };
        let pool = &node.pool;
        if (message.pool, message.generation_id) != (pool.pool, pool.generation_id) {
            return Err(Status::failed_precondition(
                "Raft message rejected: the receiving peer is in another pool, or was separated \
                 from the sender by a registry recovery",
            ));
        }
        if message.to != pool.peer {
            return Err(Status::failed_precondition(
                "Raft message rejected: it is addressed to a different peer id",
            ));
        }
        let detached = instance.applied.state().detached_at(message.from);
        if let Some(at) = detached {
            return Err(detached_status(at));
        }
        self.check_sender(&node, &message).await?;
        if !node.rollback_gate.has_reply_from(message.from) {
            self.query_sender(&node, message.address).await?;
        }
        if !(node.rollback_gate.is_open() && node.rollback_gate.has_reply_from(message.from)) {
            return Err(Status::unavailable(ROLLBACK_CHECK_PENDING));
        }
        let body = node.handle_rpc(rpc, &message.body).await;
        let body = body.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(RaftMessage {
            body,
            from: message.to,
            to: message.from,
            pool: pool.pool,
            generation_id: pool.generation_id,
            ..RaftMessage::default()
        }))
    }
}

fn detached_status(at: u64) -> Status {
    let mut metadata = MetadataMap::new();
    if let Ok(at) = at.to_string().parse() {
        metadata.insert(DETACHED, at);
    }
    let message = "request rejected: the sending peer was detached from the pool";
    Status::with_metadata(tonic::Code::FailedPrecondition, message, metadata)
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.handle_rpc(Rpc::Vote, request).await
    }

    async fn pre_vote(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_rpc(Rpc::PreVote, request).await
    }

    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let reply = self.handle_rpc(Rpc::Append, request).await?;
        self.registry.inner.quorum_checks.record_leader_contact();
        Ok(reply)
    }

    async fn snapshot(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_rpc(Rpc::Snapshot, request).await
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_rpc(Rpc::TransferLeader, request).await
    }
}

/// gRPC service that handles pool requests from peers and clients.
pub struct RegistryService {
    registry: Registry,
    bricks: Arc<dyn LocalBricks>,
    reports: Arc<Semaphore>,
}

impl RegistryService {
    /// Calls `operation` with this host's bricks on a blocking thread, since it may wait for disk I/O.
    async fn with_bricks<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&dyn LocalBricks) -> T + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let bricks = Arc::clone(&self.bricks);
        let result = mortar_sys::task::run_blocking(move || operation(&*bricks)).await;
        result
            .map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

#[tonic::async_trait]
impl Pool for RegistryService {
    type WatchViewStream = Pin<Box<dyn Stream<Item = Result<View, Status>> + Send>>;

    async fn watch_view(
        &self,
        request: Request<WatchViewRequest>,
    ) -> Result<Response<Self::WatchViewStream>, Status> {
        let (caller, volume) = (Principal::of_request(&request), &request.get_ref().volume);
        if !volume.is_empty() {
            caller
                .require(Right::ReadOnly, volume)
                .map_err(Status::permission_denied)?;
        }
        let views = self.registry.subscribe();
        let stopping = self.registry.inner.stopping.subscribe();
        let mut isolated = self.registry.inner.isolated.subscribe();
        let stream = super::view_stream::stream(views, request.into_inner())
            .map(move |view| Ok(caller.restrict(view)))
            .take_until(async move { isolated.changed().await })
            .take_until(stopped(stopping));
        Ok(Response::new(Box::pin(stream)))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        Ok(Response::new(
            self.registry.join(request.into_inner()).await,
        ))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<Done>, Status> {
        let request = request.into_inner();
        let left = self
            .registry
            .run(move |inner| async move { inner.leave(&request).await });
        left.await
            .map(Response::new)
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn propose(&self, request: Request<Command>) -> Result<Response<Outcome>, Status> {
        let Some(forwarded) = parse_forwarded(request.metadata()) else {
            let outcome = self.registry.propose(request.into_inner()).await;
            return outcome.map(Response::new).map_err(status);
        };
        let Forwarded { id, generation_id } = forwarded?;
        let change = Change {
            id,
            command: request.into_inner(),
        };
        // The sender times out sooner; this deadline bounds the abandoned work.
        let until = Instant::now() + 5 * Duration::from_millis(PROPOSE_MS);
        let attempt = self.registry.run(move |inner| async move {
            match inner.node() {
                Some(node) if node.is_leader_of(generation_id) => {
                    inner.commit_as_leader(&node, &change, until).await
                }
                _ => Ok(Attempt::NotAccepted),
            }
        });
        match attempt.await.map_err(status)? {
            Attempt::Decided(outcome) => Ok(Response::new(outcome)),
            Attempt::NotAccepted => Err(not_accepted()),
            Attempt::Unknown => Err(Status::unknown(
                "the leader could not confirm the registry change: it may or may not have been \
                 applied",
            )),
        }
    }

    async fn barrier(&self, request: Request<Empty>) -> Result<Response<BarrierReply>, Status> {
        let forwarded = parse_forwarded(request.metadata()).transpose()?;
        let reply = |index, refusal: &str| BarrierReply {
            index,
            refusal: refusal.to_owned(),
        };
        let Some(Forwarded { generation_id, .. }) = forwarded else {
            let result = self.registry.barrier().await;
            return Ok(Response::new(match result {
                Ok(view) => reply(view.index, ""),
                Err(error) => reply(0, &error.to_string()),
            }));
        };
        let until = Instant::now() + Duration::from_millis(PROPOSE_MS);
        let index = self.registry.run(move |inner| async move {
            match inner.node() {
                Some(node) if node.is_leader_of(generation_id) => {
                    Ok(inner.read_index_as_leader(&node, until).await)
                }
                _ => Ok(None),
            }
        });
        Ok(Response::new(match index.await.map_err(status)? {
            Some(index) => reply(index, ""),
            None => reply(0, "this peer cannot confirm that it is the registry leader"),
        }))
    }

    async fn local_bricks(
        &self,
        request: Request<VolumeName>,
    ) -> Result<Response<LocalBricksReply>, Status> {
        let volume = request.into_inner().volume;
        self.with_bricks(move |bricks| LocalBricksReply {
            bricks: bricks.states(&volume),
        })
        .await
    }

    async fn prepare_brick(
        &self,
        request: Request<PrepareBrickRequest>,
    ) -> Result<Response<PrepareBrickReply>, Status> {
        let request = request.into_inner();
        self.with_bricks(move |bricks| bricks.prepare(&request))
            .await
    }

    async fn local_disks(
        &self,
        request: Request<LocalDiskRequest>,
    ) -> Result<Response<LocalDiskReply>, Status> {
        self.with_bricks(move |bricks| bricks.disks(request.get_ref()))
            .await
    }

    async fn local_sessions(
        &self,
        request: Request<SessionsRequest>,
    ) -> Result<Response<SessionsReply>, Status> {
        self.with_bricks(move |bricks| bricks.sessions(request.get_ref()))
            .await
    }

    async fn local_history(&self, _: Request<Empty>) -> Result<Response<Activity>, Status> {
        Ok(Response::new(crate::samples::of_this_host()))
    }

    async fn local_heal(
        &self,
        request: Request<VolumeHealRequest>,
    ) -> Result<Response<VolumeHealReply>, Status> {
        let request = request.into_inner();
        let permit = match request.action() {
            HealAction::HealInfo
            | HealAction::HealInfoSummary
            | HealAction::HealInfoSplitBrain
            | HealAction::HealInfoDamaged
            | HealAction::HealCount => Arc::clone(&self.reports).acquire_owned().await.ok(),
            HealAction::HealLaunch
            | HealAction::HealFull
            | HealAction::HealEnable
            | HealAction::HealDisable
            | HealAction::HealSplitLatestMtime
            | HealAction::HealSplitBiggerFile
            | HealAction::HealSplitSourceBrick
            | HealAction::HealSplitTrust
            | HealAction::HealScrub
            | HealAction::HealAccept => None,
        };
        self.with_bricks(move |bricks| {
            let reply = bricks.heal(&request);
            drop(permit);
            reply
        })
        .await
    }

    async fn local_check(
        &self,
        request: Request<CheckRequest>,
    ) -> Result<Response<CheckPage>, Status> {
        let request = request.into_inner();
        self.with_bricks(move |bricks| bricks.check(&request)).await
    }

    async fn get_root_names(
        &self,
        request: Request<RootNamesRequest>,
    ) -> Result<Response<RootNames>, Status> {
        let (caller, view, id) = (
            Principal::of_request(&request),
            self.registry.view(),
            &request.get_ref().volume,
        );
        caller
            .may_mount(id, &view)
            .map_err(Status::permission_denied)?;
        if view
            .volumes
            .values()
            .any(|it| it.id == *id && caller.confinement(&it.name) != ProjectId::NONE)
        {
            return Ok(Response::new(RootNames::default()));
        }
        let ends = request.remote_addr().zip(request.local_addr());
        let ends = ends.map(|(theirs, ours)| (theirs.ip(), ours.ip()));
        let request = request.into_inner();
        self.with_bricks(move |bricks| bricks.root_names(&request, ends))
            .await
    }

    async fn identify(&self, _request: Request<Empty>) -> Result<Response<Identity>, Status> {
        let inner = &self.registry.inner;
        let key = inner.authenticator.presented_key();
        let (identity, instance) = (inner.identity(), inner.instance());
        let state = instance.applied.state();
        let pool = instance.node.as_ref().map(|node| &node.pool);
        Ok(Response::new(Identity {
            peer: identity.peer,
            pool: pool.map_or(0, |pool| pool.pool),
            uuid: identity.uuid,
            wire_version: wire::OLDEST,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            program: Some(wire::ours()),
            volumes: state.view.volumes.len() as u32,
            peers: state.view.peers.len() as u32,
            generation: pool.map_or(0, |pool| pool.generation),
            generation_id: pool.map_or(0, |pool| pool.generation_id),
            process: inner.process,
            now_us: UNIX_EPOCH.elapsed().ok().map(|it| it.as_micros() as u64),
            key: key.map(|it| it.to_string()).unwrap_or_default(),
            overloaded: self.bricks.refused_connections().is_recent,
            goes_on: instance
                .node
                .as_ref()
                .is_some_and(|node| node.is_generation_active()),
        }))
    }

    async fn status(
        &self,
        _request: Request<Empty>,
    ) -> Result<Response<RegistryStatusReply>, Status> {
        Ok(Response::new(self.registry.inner.local_status()))
    }

    async fn examine(&self, _request: Request<Empty>) -> Result<Response<Examined>, Status> {
        Ok(Response::new(self.registry.examine().await))
    }

    async fn recall(
        &self,
        request: Request<RecallRequest>,
    ) -> Result<Response<RecallReply>, Status> {
        let recalled = self.registry.inner.handle_recall(request.get_ref());
        recalled.map(Response::new).map_err(detached_status)
    }
}

async fn stopped(mut stopping: tokio::sync::watch::Receiver<bool>) {
    // An error means that the registry was dropped, which also counts as stopped.
    drop(stopping.wait_for(|stopping| *stopping).await);
}

/// The metadata that a peer attaches to a forwarded request.
pub struct Forwarded {
    id: u64,
    /// Id of the sender's pool generation.
    pub generation_id: u64,
}

/// Parses the metadata that a peer attaches when it forwards a request to the Raft leader. Returns
/// `None` if the request was not forwarded.
pub fn parse_forwarded(metadata: &MetadataMap) -> Option<Result<Forwarded, Status>> {
    let number = |key| {
        let digits = metadata.get(key)?.to_str().ok()?;
        u64::from_str_radix(digits, 16).ok()
    };
    metadata.get(CHANGE_ID)?;
    let read = number(CHANGE_ID).zip(number(GENERATION_ID));
    let read = read.map(|(id, generation_id)| Forwarded { id, generation_id });
    Some(read.ok_or_else(|| {
        Status::invalid_argument(
            "invalid metadata in a request forwarded to the registry leader: an id is missing or \
             not hexadecimal",
        )
    }))
}

/// Returns the gRPC error for a forwarded request that had no effect, because this peer is not, or
/// cannot confirm that it is, the Raft leader.
pub fn not_accepted() -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(
        NOT_ACCEPTED,
        tonic::metadata::MetadataValue::from_static("1"),
    );
    Status::with_metadata(
        tonic::Code::Unavailable,
        "request not accepted: this peer cannot act as the registry leader now",
        metadata,
    )
}

/// Converts a registry error to a gRPC `Unavailable` status.
pub fn status(error: RegistryError) -> Status {
    Status::unavailable(error.to_string())
}
