//! Tries every gRPC method, data role and operation in the `.proto` files with every kind of key.

use std::collections::BTreeSet;

use mortar_net::tls::Protocol;
use mortar_net::{Dialer, Key};
use mortar_proto::control::clients_client::ClientsClient;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{
    GeoCall, GeoReadRequest, Heartbeat, RootNamesRequest, VolumeName, WatchViewRequest,
};
use mortar_proto::data::{Hello, KeepAlive, Op, Open, ReplyStatus, Request, Role, op};
use mortar_proto::frame::{self, Kind};
use prost::Message;
use tests::cluster::{Cluster, Host, PORT, VOLUME};
use tests::fuzz::grpc::Method;
use tests::fuzz::{enum_values, message_fields};
use tests::raw_client::{RawClient, backup_of, client_hello, primary_of};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{SOON, secured};

/// The callers, ordered by what they may do with the test volume.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
enum Caller {
    NoKey,
    UnknownKey,
    Removed,
    OtherVolume,
    Reader,
    Writer,
    VolumeAdmin,
    PoolAdmin,
    Peer,
}

/// The first caller that may use each method. All others are only for peers.
const METHODS: [(Caller, &str); 7] = [
    (Caller::NoKey, "Pool/Identify Security/GetAuthority"),
    (Caller::UnknownKey, "Security/RedeemToken"),
    (
        Caller::OtherVolume,
        "Pool/Barrier Clients/KeepAlive Claims/List Security/Enroll",
    ),
    (Caller::Reader, "Pool/WatchView Pool/GetRootNames"),
    (Caller::Writer, "Claims/"),
    (
        Caller::VolumeAdmin,
        "Admin/GetView Admin/VolumeStart Admin/VolumeStop Admin/VolumeSet Admin/VolumeReset Admin/VolumeSessions \
         Admin/VolumeStatus Admin/VolumeHeal Admin/VolumeCheck Admin/VolumeRebalance Admin/VolumeQuota \
         Admin/VolumeSnapshot Admin/SnapshotDiff",
    ),
    (
        Caller::PoolAdmin,
        "Admin/ Security/Secure Security/GetSettings Security/RotateAuthority Security/AddClient \
         Security/SetRights Security/RemoveClient Security/NewWebToken Security/GetAuthorityKey \
         Security/PutAuthorityKey Security/IssueToken Security/RevokeToken",
    ),
];
const READS: &str = "lookup getattr readlink read readdir statfs getxattr listxattr seek getlock fsync get_quota \
    session_open session_close open release setlock release_owner keepalive snapshot_read delegate";
const WRITES: &str = "create link unlink rmdir rename setattr write fallocate copy_range setxattr removexattr update";

/// Returns a secured pool, and the credentials of each caller but `Peer`.
fn callers() -> (Cluster, Vec<(Caller, Dialer)>) {
    let cluster = secured(&[]);
    let peer = cluster.host("gfs01");
    peer.mortar(&format!(
        "volume create v02 {} force",
        peer.brick_spec("v02")
    ))
    .ok();
    let dialer = |key| Dialer::secured(key, peer.key_dir().trust().unwrap().unwrap()).unwrap();
    let mut all = vec![
        (Caller::NoKey, Dialer::default()),
        (Caller::UnknownKey, dialer(Key::generate().unwrap())),
    ];
    for (caller, rights) in [
        (Caller::Removed, "all=admin"),
        (Caller::OtherVolume, "v02=read-only"),
        (Caller::Reader, "v01=read-only"),
        (Caller::Writer, "v01=read-write"),
        (Caller::VolumeAdmin, "v01=admin"),
        (Caller::PoolAdmin, "all=admin"),
    ] {
        let dir = mortar_net::KeyDir::new(&cluster.scratch_dir(&format!("{caller:?}")));
        peer.mortar(&format!(
            "client add {caller:?} {} {rights}",
            dir.new_token().unwrap()
        ))
        .ok();
        all.push((caller, dialer(dir.ensure_host_key().unwrap())));
    }
    peer.mortar("client remove Removed").ok();
    (cluster, all)
}

/// The call comes from the peer's own address, which must not matter.
fn is_allowed<T>(
    host: &Host,
    dialer: &Dialer,
    call: impl AsyncFnOnce(Channel) -> Result<T, Status> + Send,
) -> bool {
    let endpoint = Endpoint::from_shared(format!("http://{}:{PORT}", host.address))
        .unwrap()
        .timeout(SOON);
    host.in_network(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let outcome = runtime.block_on(async {
            call(dialer.channel(&endpoint).await.unwrap())
                .await
                .map(drop)
        });
        !outcome.is_err_and(|it| it.code() == Code::PermissionDenied)
    })
}

#[test]
fn every_method_is_open_only_to_its_callers() {
    let (cluster, callers) = callers();
    let (host, volume) = (cluster.host("gfs01"), cluster.volume(VOLUME));
    let mut methods = Method::all();
    methods.sort_by_key(|it| it.path.ends_with("VolumeDelete"));
    assert!(methods.len() > 50);
    for method in methods {
        let name = method.path.strip_prefix("/mortar.control.").unwrap();
        let lists = |names: &str| {
            names
                .split(' ')
                .any(|it| it == name || it.ends_with('/') && name.starts_with(it))
        };
        let first = METHODS
            .iter()
            .find(|it| lists(it.1))
            .map_or(Caller::Peer, |it| it.0);
        let named = |volume: &str| {
            VolumeName {
                volume: volume.to_owned(),
            }
            .encode_to_vec()
        };
        let request = match name {
            "Pool/WatchView" => WatchViewRequest {
                after_index: 0,
                volume: VOLUME.to_owned(),
            }
            .encode_to_vec(),
            "Pool/GetRootNames" => RootNamesRequest {
                volume: volume.id.clone(),
            }
            .encode_to_vec(),
            // Their first field is a `GeoCall`, and their handlers check the caller.
            "Geo/Offer" | "Geo/Read" => GeoReadRequest {
                call: Some(GeoCall {
                    volume_id: Vec::new(),
                    volume: VOLUME.to_owned(),
                    session: 1,
                }),
                ..GeoReadRequest::default()
            }
            .encode_to_vec(),
            _ => named(VOLUME),
        };
        for (caller, dialer) in &callers {
            let may_send =
                |request| is_allowed(host, dialer, async |it| method.call(it, request).await);
            assert_eq!(
                may_send(request.clone()),
                *caller >= first,
                "{name} by {caller:?}"
            );
            if *caller == Caller::VolumeAdmin && name.starts_with("Admin/Volume") {
                assert_eq!(message_fields(method.input)[0], (1, "volume"));
                assert!(
                    ![
                        named("v02"),
                        named(""),
                        [named(VOLUME), named("v02")].concat()
                    ]
                    .into_iter()
                    .any(may_send),
                    "{name}"
                );
            }
        }
    }
}

#[test(guarantee)]
fn every_role_is_open_only_to_its_callers() {
    let (cluster, mut callers) = callers();
    let (host, volume) = (cluster.backup(VOLUME), cluster.volume(VOLUME));
    let primary = volume
        .bricks
        .iter()
        .find(|it| it.id == primary_of(&volume))
        .unwrap();
    let hello = Hello {
        from_brick: primary.id,
        from_peer: primary.peer,
        ..client_hello(&volume, backup_of(&volume), 1)
    };
    callers.push((Caller::Peer, cluster.primary(VOLUME).dialer()));
    for (caller, dialer) in &callers {
        for role in enum_values("Role") {
            let mut socket = host.connect_as(dialer, Protocol::Data);
            frame::send(
                &mut socket,
                Kind::Hello,
                &Hello {
                    role,
                    ..hello.clone()
                },
                &[],
            )
            .unwrap();
            let reply: Hello = frame::receive(&mut socket).unwrap().decode().unwrap();
            let first = if role == Role::Client as i32 {
                Caller::Reader
            } else {
                Caller::Peer
            };
            let is_denied = reply.not_allowed || reply.refusal.contains("no peer's key");
            assert_eq!(
                is_denied,
                *caller < first,
                "role {role} by {caller:?}: {}",
                reply.refusal
            );
            assert!(!is_denied || frame::receive(&mut socket).is_err());
        }
        let beat = Heartbeat {
            hello: Some(hello.clone()),
            ..Heartbeat::default()
        };
        let keep_alive = async |it| {
            ClientsClient::new(it)
                .keep_alive(tonic::codegen::tokio_stream::once(beat))
                .await?
                .into_inner()
                .message()
                .await
        };
        assert_eq!(
            is_allowed(host, dialer, keep_alive),
            *caller >= Caller::Reader,
            "{caller:?}"
        );
        is_allowed(host, dialer, async |it| {
            let view = PoolClient::new(it)
                .watch_view(WatchViewRequest::default())
                .await?
                .into_inner()
                .message()
                .await?
                .unwrap();
            assert_eq!(view.volumes.contains_key(VOLUME), *caller >= Caller::Reader);
            assert_eq!(
                view.security.unwrap().clients.is_empty(),
                *caller < Caller::PoolAdmin
            );
            Ok(())
        });
    }
}

#[test]
fn every_operation_is_open_only_to_its_callers() {
    let (cluster, callers) = callers();
    let (host, volume) = (cluster.primary(VOLUME), cluster.volume(VOLUME));
    let bystander = RawClient::open(host, &volume);
    for (caller, dialer) in callers.iter().filter(|it| it.0 >= Caller::Reader) {
        let may_send = |op: Op, envelope| {
            let request = Request {
                seq: 2,
                ops: vec![op],
                ..envelope
            };
            let reply = RawClient::open_as(host, &volume, dialer)
                .exchange(request, &[])
                .unwrap();
            !reply
                .results
                .iter()
                .any(|it| [libc::EROFS, libc::EPERM].contains(&it.errno))
        };
        let allowed = message_fields(".mortar.data.Op")
            .into_iter()
            .filter(|(tag, _)| {
                let mut encoded = Vec::new();
                prost::encoding::message::encode(*tag, &(), &mut encoded);
                may_send(Op::decode(&encoded[..]).unwrap(), Request::default())
            });
        let writes = *caller >= Caller::Writer;
        let expected = READS.split(' ').chain(WRITES.split(' ').filter(|_| writes));
        assert_eq!(
            BTreeSet::from_iter(allowed.map(|it| it.1)),
            expected.collect(),
            "{caller:?}"
        );

        let open = |truncate| Op {
            op: Some(op::Op::Open(Open {
                truncate,
                ..Open::default()
            })),
        };
        assert_eq!(may_send(open(true), Request::default()), writes);
        // A reader may only return delegations.
        let delegate = op::Op::Delegate(mortar_proto::data::Delegate {
            directory: Some(mortar_common::Gfid::ROOT),
            ..Default::default()
        });
        assert!(writes || !may_send(delegate.into(), Request::default()));
        assert!(!may_send(
            open(false),
            Request {
                for_set: true,
                ..Request::default()
            }
        ));
        assert!(!may_send(
            open(false),
            Request {
                split_brain_work: 2,
                ..Request::default()
            }
        ));
        let mut intruder = RawClient::connect(
            host,
            dialer,
            &client_hello(&volume, primary_of(&volume), bystander.session()),
        );
        assert_eq!(
            intruder
                .request(op::Op::Keepalive(KeepAlive::default()))
                .unwrap()
                .status(),
            ReplyStatus::ReplySessionEnded
        );
        let mut owner = bystander.connect_same_session(host, &volume, primary_of(&volume));
        assert_eq!(
            owner
                .request(op::Op::Keepalive(KeepAlive::default()))
                .unwrap()
                .status(),
            ReplyStatus::ReplyOk
        );
    }
}
