//! The `Claims` gRPC service: acquire, renew, release and list service locks.

use mortar_proto::control::claims_server::{Claims, ClaimsServer};
use mortar_proto::control::{
    Empty, FormerHoldersReply, ServiceLockId, ServiceLockList, ServiceLockReply,
};
use mortar_proto::registry::{
    Command, EndServiceLock, ServiceLock, TakeServiceLock, command::What,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::super::Registry;
use super::super::network::address;
use super::super::serve::{not_accepted, parse_forwarded, status};
use super::RENEW_MS;

/// gRPC service for service locks, exposed on the admin socket and on the TCP port.
#[derive(Clone)]
pub struct ServiceLockApi {
    registry: Registry,
}

impl ServiceLockApi {
    /// Creates the gRPC server for service locks, backed by
    /// `registry`.
    pub fn server(registry: &Registry) -> ClaimsServer<Self> {
        ClaimsServer::new(ServiceLockApi {
            registry: registry.clone(),
        })
    }

    async fn propose(&self, what: What) -> Result<Response<ServiceLockReply>, Status> {
        let command = Command { what: Some(what) };
        let outcome = self.registry.propose(command).await.map_err(status)?;
        Ok(Response::new(ServiceLockReply {
            held: outcome.refusal.is_empty(),
            why: outcome.refusal,
            is_taken: false,
        }))
    }
}

#[tonic::async_trait]
impl Claims for ServiceLockApi {
    async fn take(
        &self,
        request: Request<ServiceLock>,
    ) -> Result<Response<ServiceLockReply>, Status> {
        let service_lock = request.into_inner();
        let take = TakeServiceLock {
            claim: Some(service_lock.clone()),
        };
        let mut reply = self.propose(What::TakeClaim(take)).await?;
        // Only a conflict with another holder is worth retrying; other rejections are permanent.
        let view = self.registry.view();
        let mut others = view.claims.iter();
        let has_it =
            others.any(|it| (it.kind, &it.name) == (service_lock.kind, &service_lock.name));
        reply.get_mut().is_taken = !reply.get_ref().held && has_it;
        Ok(reply)
    }

    async fn renew(
        &self,
        request: Request<ServiceLockId>,
    ) -> Result<Response<ServiceLockReply>, Status> {
        let forwarded = parse_forwarded(request.metadata()).transpose()?;
        let id = request.into_inner().id;
        let renewed = self.registry.run(move |inner| async move {
            let Some(forwarded) = forwarded else {
                return inner.renew_service_lock(id).await.map(Some);
            };
            let until = Instant::now() + std::time::Duration::from_millis(RENEW_MS);
            match inner.node() {
                Some(node) if node.is_leader_of(forwarded.generation_id) => {
                    Ok(inner.renew_as_leader(&node, id, until).await)
                }
                _ => Ok(None),
            }
        });
        let reply = renewed.await.map_err(status)?;
        reply.map(Response::new).ok_or_else(not_accepted)
    }

    async fn release(
        &self,
        request: Request<ServiceLockId>,
    ) -> Result<Response<ServiceLockReply>, Status> {
        let id = request.into_inner().id;
        let mut reply = self
            .propose(What::EndClaim(EndServiceLock { id, term: 0 }))
            .await?;
        reply.get_mut().held = false;
        Ok(reply)
    }

    async fn fence_former_holders(
        &self,
        request: Request<ServiceLock>,
    ) -> Result<Response<FormerHoldersReply>, Status> {
        let successor = request.into_inner();
        let fenced = self
            .registry
            .run(move |inner| async move { Ok(inner.fence_former_holders(&successor).await) });
        fenced.await.map(Response::new).map_err(status)
    }

    async fn fence_on_peer(
        &self,
        request: Request<ServiceLock>,
    ) -> Result<Response<FormerHoldersReply>, Status> {
        let successor = request.into_inner();
        let fenced = self
            .registry
            .run(move |inner| async move { Ok(inner.fence_on_this_peer(&successor).await) });
        fenced.await.map(Response::new).map_err(status)
    }

    async fn list(&self, _request: Request<Empty>) -> Result<Response<ServiceLockList>, Status> {
        let (view, note) = match self.registry.barrier().await {
            Ok(view) => (view, String::new()),
            Err(error) => (
                self.registry.view(),
                format!("this list of locks and group members may be stale: {error}"),
            ),
        };
        Ok(Response::new(ServiceLockList {
            locks: view.claims.clone(),
            peers: view.peers.values().map(address).collect(),
            note,
        }))
    }
}
