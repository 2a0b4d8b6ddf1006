//! Peers and clients before release 0.5.0 are refused, and brickd does not start beside them.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use mortar_proto::control::pool_server::{Pool, PoolServer};
use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::{Command, Outcome, View};
use mortar_proto::{Program, control, wire};
use rustix::process::Signal;
use tests::cluster::{AllowedLogLine, Cluster, PORT, Process, VOLUME, wait_until};
use tests::raw_client::{client_hello, hello, primary_of};
use tonic::codegen::tokio_stream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

const SOON: Duration = Duration::from_secs(20);

fn release_0_4_0() -> Option<Program> {
    Some(Program {
        release: "0.4.0".to_owned(),
        newest_wire: 1,
        level: 27,
    })
}

/// Identifies itself as the peer with this id, of release 0.4.0.
struct OldPeer(u64);

macro_rules! serve_only_identify {
    ($($method:ident($request:ty) -> $reply:ty;)*) => {
        #[tonic::async_trait]
        impl Pool for OldPeer {
            type WatchViewStream = tokio_stream::Empty<Result<View, Status>>;

            async fn identify(
                &self,
                _: Request<control::Empty>,
            ) -> Result<Response<control::Identity>, Status> {
                Ok(Response::new(control::Identity {
                    peer: self.0,
                    wire_version: wire::OLDEST,
                    program: release_0_4_0(),
                    ..control::Identity::default()
                }))
            }

            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$reply>, Status> {
                Err(Status::unimplemented(stringify!($method)))
            })*
        }
    };
}

serve_only_identify! {
    watch_view(control::WatchViewRequest) -> Self::WatchViewStream;
    leave(control::LeaveRequest) -> control::Done;
    join(control::JoinRequest) -> control::JoinReply;
    propose(Command) -> Outcome;
    barrier(control::Empty) -> control::BarrierReply;
    local_bricks(control::VolumeName) -> control::LocalBricksReply;
    prepare_brick(control::PrepareBrickRequest) -> control::PrepareBrickReply;
    local_disks(control::LocalDiskRequest) -> control::LocalDiskReply;
    local_heal(control::VolumeHealRequest) -> control::VolumeHealReply;
    local_check(control::CheckRequest) -> control::CheckPage;
    get_root_names(control::RootNamesRequest) -> control::RootNames;
    status(control::Empty) -> control::RegistryStatusReply;
    examine(control::Empty) -> control::Examined;
    local_sessions(control::SessionsRequest) -> control::SessionsReply;
    local_history(control::Empty) -> control::Activity;
    recall(control::RecallRequest) -> control::RecallReply;
}

/// Runs `work` while `peer` answers on `listener`.
fn with_old_peer<T>(listener: &TcpListener, peer: OldPeer, work: impl FnOnce() -> T) -> T {
    let listener = listener.try_clone().unwrap();
    listener.set_nonblocking(true).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(async {
        let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
        let router = Server::builder().add_service(PoolServer::new(peer));
        router.serve_with_incoming(incoming).await.unwrap();
    });
    work()
}

#[test]
fn old_programs_are_refused_and_brickd_waits_for_an_old_peer() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    for role in [Role::Client, Role::Link, Role::Stream] {
        let old = Hello {
            role: role.into(),
            program: release_0_4_0(),
            ..client_hello(&volume, primary_of(&volume), 4711)
        };
        let reply = hello(&cluster.primary(VOLUME).connect(SOON).unwrap(), &old).unwrap();
        let cure = "0.5.0 or later: upgrade Mortar on the ";
        assert!(
            reply.not_allowed && reply.refusal.contains(cure),
            "{reply:?}"
        );
    }

    let (new, old) = (cluster.host("gfs01"), cluster.host("gfs02"));
    let peers = new.view().unwrap().peers;
    let id = peers.values().find(|it| it.host == "gfs02").unwrap().id;
    old.stop_brickd();
    new.stop_brickd();
    let database = || fs::read(new.data_dir().join("registry.redb")).unwrap();
    let before = database();
    let cure = "the peer gfs02 runs Mortar 0.4.0: upgrade Mortar on gfs02";
    let start_and_see_it_wait = || {
        let brickd = Process::start(new.brickd_command(), &new.log());
        wait_until(SOON, "a command names the old peer", || {
            new.mortar("peer status").combined_output().contains(cure)
        });
        assert!(new.connect(SOON).is_err(), "the port is open");
        assert!(database() == before, "the registry was written");
        brickd
    };
    let address = SocketAddr::from((old.address, PORT));
    let listener = old.in_network(|| TcpListener::bind(address)).unwrap();
    let _brickd = with_old_peer(&listener, OldPeer(id), || {
        let mut stopped = start_and_see_it_wait();
        stopped.signal(Signal::TERM);
        assert!(stopped.wait(SOON).success());
        start_and_see_it_wait()
    });
    assert!(fs::read_to_string(new.log()).unwrap().contains(cure));

    // The old peer is stalled: its port is open, but it does not answer. Each round of queries connects.
    let mut unanswered = Vec::new();
    wait_until(
        SOON,
        "brickd has asked the stalled peer several times",
        || {
            unanswered.extend(listener.accept());
            assert!(new.connect(SOON).is_err(), "brickd has started");
            unanswered.len() >= 4
        },
    );
    drop((listener, unanswered));

    wait_until(SOON, "brickd starts without the old peer", || {
        new.connect(SOON).is_ok() && new.mortar("peer status").status.success()
    });
    old.start_brickd();
    cluster.wait_in_sync(VOLUME);
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: cure,
        why: "brickd has waited for that peer",
    }]);
}

/// Such a volume has the state of one that a client of release 0.2.0 has mounted.
#[test]
fn a_volume_that_has_grown_from_one_set_gets_movable_directories() {
    let cluster = Cluster::new(&["gfs01"]);
    let host = cluster.host("gfs01");
    cluster.bootstrap_single_set(&["gfs01"], &[host.brick_spec("first")]);
    let second = host.brick_spec("second");
    host.mortar(&format!("volume add-brick {VOLUME} {second} force"))
        .ok();
    wait_until(SOON, "the root's lock is no longer needed", || {
        !cluster
            .volume(VOLUME)
            .layout()
            .unwrap()
            .admits_old_clients()
    });
    cluster.assert_logs_clean(&[]);
}
