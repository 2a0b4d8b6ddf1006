//! The refusal of peers that are too old, and the gate for new features.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use brickd_registry::{ProbeOutcome, RegistryError, StoredMembers};
use mortar_proto::Program;
use mortar_proto::control::pool_server::{Pool, PoolServer};
use mortar_proto::control::raft_client::RaftClient;
use mortar_proto::control::raft_server::{Raft, RaftServer};
use mortar_proto::control::{
    Activity, BarrierReply, BrickState, CheckPage, CheckRequest, ClientState, Done, Empty,
    Examined, Identity, JoinReply, JoinRequest, LeaveRequest, LocalBricksReply, LocalDiskReply,
    LocalDiskRequest, PrepareBrickReply, PrepareBrickRequest, RaftMessage, RecallReply,
    RecallRequest, RegistryStatusReply, RootNames, RootNamesRequest, SessionsReply,
    SessionsRequest, VolumeHealReply, VolumeHealRequest, VolumeName, WatchViewRequest,
};
use mortar_proto::registry::{Command, Outcome, View};
use mortar_proto::wire::{self, LEVEL, OLDEST_LEVEL};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::{Host, kill_all, pool, slow, wait};

type RpcResult<T> = Result<Response<T>, Status>;

const STAND_IN: u64 = 4711;
const TOO_OLD: u32 = OLDEST_LEVEL - 1;

/// A peer that announces any level, and has one client. It joins every pool, and fails all Raft RPCs.
#[derive(Default)]
struct StandIn {
    level: AtomicU32,
    client_level: AtomicU32,
    identifications: AtomicUsize,
    raft_messages: AtomicUsize,
}

impl StandIn {
    /// Returns a stand-in with `level`, its port and its server.
    async fn start(level: u32) -> (Arc<Self>, u16, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let peer = Arc::new(StandIn {
            level: level.into(),
            client_level: OLDEST_LEVEL.into(),
            ..StandIn::default()
        });
        let router = Server::builder()
            .add_service(PoolServer::from_arc(Arc::clone(&peer)))
            .add_service(RaftServer::from_arc(Arc::clone(&peer)));
        let serving = router.serve_with_incoming(TcpListenerStream::new(listener));
        (peer, port, tokio::spawn(async { serving.await.unwrap() }))
    }

    fn announce(&self, level: u32) {
        self.level.store(level, Ordering::SeqCst);
    }

    fn count_raft_message(&self) -> RpcResult<RaftMessage> {
        self.raft_messages.fetch_add(1, Ordering::SeqCst);
        unavailable()
    }
}

fn program(level: u32) -> Option<Program> {
    Some(Program {
        level,
        release: format!("0.0.{level}"),
        ..wire::ours()
    })
}

fn unavailable<T>() -> RpcResult<T> {
    Err(Status::unavailable("away"))
}

#[tonic::async_trait]
impl Raft for StandIn {
    async fn vote(&self, _: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.count_raft_message()
    }
    async fn pre_vote(&self, _: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.count_raft_message()
    }
    async fn append(&self, _: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.count_raft_message()
    }
    async fn snapshot(&self, _: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.count_raft_message()
    }
    async fn transfer_leader(&self, _: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.count_raft_message()
    }
}

#[tonic::async_trait]
impl Pool for StandIn {
    type WatchViewStream = tokio_stream::Empty<Result<View, Status>>;

    async fn identify(&self, _: Request<Empty>) -> RpcResult<Identity> {
        self.identifications.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(Identity {
            peer: STAND_IN,
            wire_version: wire::OLDEST,
            program: program(self.level.load(Ordering::SeqCst)),
            ..Identity::default()
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<JoinReply> {
        Ok(Response::new(JoinReply {
            peer: request.into_inner().you,
            ..JoinReply::default()
        }))
    }

    async fn local_bricks(&self, _: Request<VolumeName>) -> RpcResult<LocalBricksReply> {
        let level = self.client_level.load(Ordering::SeqCst);
        let client = ClientState {
            host: "app01".to_owned(),
            mount_point: "/mnt".to_owned(),
            release: format!("0.0.{level}"),
            level,
            ..ClientState::default()
        };
        let brick = BrickState {
            // The second has never connected to this replica.
            clients: vec![client, ClientState::default()],
            ..BrickState::default()
        };
        Ok(Response::new(LocalBricksReply {
            bricks: vec![brick],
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

/// Returns a pool of three hosts and a stand-in, with the stand-in's port and server.
async fn pool_with_stand_in() -> (Vec<Host>, Arc<StandIn>, u16, JoinHandle<()>) {
    let hosts = pool(3, slow()).await;
    let (peer, port, server) = StandIn::start(OLDEST_LEVEL).await;
    let joined = hosts[0].registry.invite("127.0.0.1", port, None).await;
    assert!(matches!(joined, Ok(ProbeOutcome::Joined(_))), "{joined:?}");
    for host in &hosts {
        wait("all members in the view", || async {
            (host.registry.view().peers.len() == 4).then_some(())
        })
        .await;
    }
    (hosts, peer, port, server)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_is_too_old_is_neither_probed_nor_joined() {
    let host = Host::new(slow()).await;
    let (_, port, server) = StandIn::start(TOO_OLD).await;
    let probed = host.registry.invite("127.0.0.1", port, None).await;
    let refusal = probed.unwrap_err().to_string();
    assert!(refusal.contains("runs Mortar 0.0.34"), "{refusal}");
    assert!(
        refusal.ends_with("upgrade Mortar on 127.0.0.1"),
        "{refusal}"
    );

    let request = JoinRequest {
        pool: 1,
        generation_id: 1,
        you: Some(host.registry.local()),
        wire_version: wire::OLDEST,
        program: program(TOO_OLD),
        ..JoinRequest::default()
    };
    let refusal = host.registry.join(request).await.refusal;
    assert!(
        refusal.ends_with("upgrade Mortar on the inviting peer"),
        "{refusal}"
    );
    assert_eq!(host.voters().await, 0);
    server.abort();
    host.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_takes_no_part_in_raft_while_it_is_too_old() {
    let (hosts, peer, port, server) = pool_with_stand_in().await;
    let sent = || peer.raft_messages.load(Ordering::SeqCst);
    let asked = || peer.identifications.load(Ordering::SeqCst);
    let is_reached_after = async |before| {
        wait("a Raft message", || async {
            (sent() > before).then_some(())
        })
        .await;
    };
    is_reached_after(0).await;

    let identity = hosts[0].client().await.identify(Empty {}).await.unwrap();
    let identity = identity.into_inner();
    let client = RaftClient::connect(format!("http://{}", hosts[0].address))
        .await
        .unwrap();
    let pre_vote = async |level, port| {
        let vote = r#"{"vote":{"leader_id":{"term":1,"node_id":1},"committed":false}}"#;
        let message = RaftMessage {
            body: vote.into(),
            from: STAND_IN,
            to: identity.peer,
            pool: identity.pool,
            generation_id: identity.generation_id,
            address: format!("127.0.0.1:{port}"),
            level,
        };
        client.clone().pre_vote(message).await.map(drop)
    };
    let become_too_old = async || {
        peer.announce(TOO_OLD);
        for host in &hosts {
            // Makes the host ask for the levels.
            host.registry.require_level(LEVEL).await.unwrap_err();
        }
    };
    // No query is needed for a known member, nor below for one that states its level.
    let wrong_port = hosts[1].port();
    pre_vote(0, wrong_port).await.unwrap();

    become_too_old().await;
    let refusal = pre_vote(0, port).await.unwrap_err();
    assert!(refusal.message().contains("upgrade Mortar on"), "{refusal}");
    // The leader asks before each attempt.
    let ten_attempts = async || {
        let until = asked() + 10;
        wait("attempts", || async { (asked() >= until).then_some(()) }).await;
    };
    ten_attempts().await;
    let before = sent();
    ten_attempts().await;
    assert_eq!(sent(), before);

    pre_vote(0, wrong_port).await.unwrap_err();
    pre_vote(LEVEL, wrong_port).await.unwrap();

    become_too_old().await;
    let before = sent();
    peer.announce(OLDEST_LEVEL);
    pre_vote(0, port).await.unwrap();
    is_reached_after(before).await;
    server.abort();
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_and_clients_are_found_without_writing_the_registry() {
    let (mut hosts, peer, _, server) = pool_with_stand_in().await;
    let (dir, ..) = hosts.remove(1).kill().await;
    let database = || std::fs::read(dir.path().join("registry.redb")).unwrap();
    let before = database();
    let mut members = StoredMembers::read(dir.path(), Handle::current()).unwrap();
    let mut found = async || Vec::from_iter(members.find_too_old().await);
    assert_eq!(found().await, [""; 0]);

    peer.client_level.store(TOO_OLD, Ordering::SeqCst);
    let client =
        "app01:/mnt is mounted with Mortar 0.0.34: unmount it, and upgrade Mortar on app01";
    assert_eq!(found().await, [client]);
    peer.announce(TOO_OLD);
    let member =
        "the peer 127.0.0.1 runs Mortar 0.0.34: upgrade Mortar on 127.0.0.1, or stop its brickd";
    assert_eq!(found().await, [member]);

    server.abort();
    assert!(server.await.unwrap_err().is_cancelled());
    assert_eq!(
        found().await,
        [""; 0],
        "an unreachable member blocks nothing"
    );
    assert!(database() == before);
    kill_all(hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_level_is_rejected_until_every_member_has_it() {
    let host = Host::new(slow()).await;
    let registry = &host.registry;
    let (peer, port, server) = StandIn::start(LEVEL).await;
    registry.invite("127.0.0.1", port, None).await.unwrap();
    registry.require_level(LEVEL).await.unwrap();
    let refusal = registry.require_level(LEVEL + 1).await.unwrap_err();
    assert!(matches!(refusal, RegistryError::Refused(_)), "{refusal:?}");
    assert!(
        refusal.to_string().ends_with("upgrade Mortar on 127.0.0.1"),
        "{refusal}"
    );

    peer.announce(LEVEL + 1);
    registry.require_level(LEVEL + 1).await.unwrap();
    // An offline peer keeps its last reported level.
    server.abort();
    assert!(server.await.unwrap_err().is_cancelled());
    registry.require_level(LEVEL + 1).await.unwrap();
    host.kill().await;
}
