//! Pool level checks with peers of different releases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_registry::{ProbeOutcome, RegistryError};
use mortar_proto::Program;
use mortar_proto::control::pool_server::{Pool, PoolServer};
use mortar_proto::control::{
    Activity, BarrierReply, CheckPage, CheckRequest, Done, Empty, Examined, Identity, JoinReply,
    JoinRequest, LeaveRequest, LocalBricksReply, LocalDiskReply, LocalDiskRequest,
    PrepareBrickReply, PrepareBrickRequest, RecallReply, RecallRequest, RegistryStatusReply,
    RootNames, RootNamesRequest, SessionsReply, SessionsRequest, VolumeHealReply,
    VolumeHealRequest, VolumeName, WatchViewRequest,
};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{
    ChangeSnapshots, Command, Outcome, RestoreJob, SwapRestoreJob, View, command,
};
use mortar_proto::wire;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::{Host, kill_all, pool, slow, wait};

type RpcResult<T> = Result<Response<T>, Status>;

/// Fake peer that identifies itself and joins like release 0.1.0, which requires equal wire
/// versions, or like this release once `upgraded` is set. It implements nothing else, so Raft sees
/// it as offline.
#[derive(Clone, Default)]
struct OldPeer {
    upgraded: Arc<AtomicBool>,
    /// The level to which it is upgraded, instead of this release's.
    level: Option<u32>,
}

const OLD_PEER: u64 = 0x0_1_0;

fn unavailable<T>() -> RpcResult<T> {
    Err(Status::unavailable("away"))
}

#[tonic::async_trait]
impl Pool for OldPeer {
    type WatchViewStream = tokio_stream::Empty<Result<View, Status>>;

    async fn identify(&self, _: Request<Empty>) -> RpcResult<Identity> {
        let upgraded = self.upgraded.load(Ordering::Relaxed);
        Ok(Response::new(Identity {
            peer: OLD_PEER,
            wire_version: 1,
            version: "0.1.0".to_owned(),
            program: upgraded.then(|| Program {
                level: self.level.unwrap_or(wire::LEVEL),
                ..wire::ours()
            }),
            ..Identity::default()
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<JoinReply> {
        let request = request.into_inner();
        let refusal = match request.wire_version {
            1 => String::new(),
            other => format!("the inviting peer speaks wire version {other}; this one 1"),
        };
        Ok(Response::new(JoinReply {
            refusal,
            peer: request.you,
            ..JoinReply::default()
        }))
    }

    async fn watch_view(&self, _: Request<WatchViewRequest>) -> RpcResult<Self::WatchViewStream> {
        unavailable()
    }
    async fn leave(&self, _: Request<LeaveRequest>) -> RpcResult<Done> {
        unavailable()
    }
    async fn propose(&self, _: Request<Command>) -> RpcResult<Outcome> {
        unavailable()
    }
    async fn barrier(&self, _: Request<Empty>) -> RpcResult<BarrierReply> {
        unavailable()
    }
    async fn local_bricks(&self, _: Request<VolumeName>) -> RpcResult<LocalBricksReply> {
        unavailable()
    }
    async fn prepare_brick(&self, _: Request<PrepareBrickRequest>) -> RpcResult<PrepareBrickReply> {
        unavailable()
    }
    async fn local_disks(&self, _: Request<LocalDiskRequest>) -> RpcResult<LocalDiskReply> {
        unavailable()
    }
    async fn local_heal(&self, _: Request<VolumeHealRequest>) -> RpcResult<VolumeHealReply> {
        unavailable()
    }
    async fn local_check(&self, _: Request<CheckRequest>) -> RpcResult<CheckPage> {
        unavailable()
    }
    async fn get_root_names(&self, _: Request<RootNamesRequest>) -> RpcResult<RootNames> {
        unavailable()
    }
    async fn status(&self, _: Request<Empty>) -> RpcResult<RegistryStatusReply> {
        unavailable()
    }
    async fn examine(&self, _: Request<Empty>) -> RpcResult<Examined> {
        unavailable()
    }
    async fn local_sessions(&self, _: Request<SessionsRequest>) -> RpcResult<SessionsReply> {
        unavailable()
    }

    async fn local_history(&self, _: Request<Empty>) -> RpcResult<Activity> {
        unavailable()
    }

    async fn recall(&self, _: Request<RecallRequest>) -> RpcResult<RecallReply> {
        unavailable()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_level_is_rejected_until_the_old_peer_is_upgraded() {
    let hosts = pool(3, slow()).await;
    let registry = &hosts[0].registry;
    registry.require_level(wire::LEVEL).await.unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let old = OldPeer::default();
    let server = Server::builder().add_service(PoolServer::new(old.clone()));
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let joined = registry.invite("127.0.0.1", port, None).await.unwrap();
    assert!(matches!(joined, ProbeOutcome::Joined(_)), "{joined}");

    registry.require_level(0).await.unwrap();
    let refusal = registry.require_level(wire::LEVEL).await.unwrap_err();
    assert!(matches!(refusal, RegistryError::Refused(_)), "{refusal:?}");
    assert!(
        refusal.to_string().ends_with("upgrade Mortar on 127.0.0.1"),
        "{refusal}"
    );

    old.upgraded.store(true, Ordering::Relaxed);
    registry.require_level(wire::LEVEL).await.unwrap();
    // An offline peer keeps its last reported level.
    server.abort();
    assert!(server.await.unwrap_err().is_cancelled());
    registry.require_level(wire::LEVEL).await.unwrap();
    kill_all(hosts).await;
}

/// Release 0.4.0 could continue neither job, even if it is offline when that begins.
#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_and_the_discard_of_a_clone_wait_for_an_offline_peer() {
    let hosts = pool(3, slow()).await;
    let registry = &hosts[0].registry;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let old = OldPeer {
        upgraded: Arc::new(AtomicBool::new(true)),
        level: Some(wire::LEVEL_DELEGATIONS),
    };
    let server = Server::builder().add_service(PoolServer::new(old));
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    registry.invite("127.0.0.1", port, None).await.unwrap();
    registry.require_level(wire::LEVEL_GEO).await.unwrap();
    server.abort();

    let swap = |takes_over| {
        What::Mirror(SwapRestoreJob {
            new: Some(RestoreJob {
                takes_over,
                ..RestoreJob::default()
            }),
            ..SwapRestoreJob::default()
        })
    };
    for (what, cause) in [
        (swap(false), "does not exist"),
        (swap(true), "upgrade Mortar"),
        (What::DiscardClone(1), "upgrade Mortar"),
    ] {
        let change = ChangeSnapshots {
            volume: "v".to_owned(),
            what: Some(what),
        };
        let what = Some(command::What::ChangeSnapshots(change));
        let outcome = registry.propose(Command { what }).await;
        let refusal = outcome.map_or_else(|it| it.to_string(), |it| it.refusal);
        assert!(refusal.contains(cause), "{refusal}");
    }
    kill_all(hosts).await;
}

/// Until a new member's level is known, a primary omits features that older replicas lack.
#[tokio::test(flavor = "multi_thread")]
async fn members_learn_the_level_of_a_new_peer_immediately() {
    let mut hosts = pool(2, slow()).await;
    let new = Host::new(slow()).await;
    hosts[0].probe(&new).await.unwrap();
    hosts.push(new);
    for host in &hosts {
        wait("all members in the view", || async {
            (host.registry.view().peers.len() == 3).then_some(())
        })
        .await;
        assert_eq!(host.registry.min_peer_level(), wire::LEVEL);
    }
    kill_all(hosts).await;
}
