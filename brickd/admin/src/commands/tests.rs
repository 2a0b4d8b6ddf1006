//! Tests of the admin service with an in-memory registry, fake local bricks and two other peers:
//! one that replies on a real port, and a frozen one that accepts connections but never replies.

mod check;
mod fixture;
mod replace;
mod sets;
mod status;
mod volume_create;

use std::time::{Duration, Instant};

use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::{
    CopyRole, Empty, HealAction, PeerDetachRequest, SessionsRequest, VolumeCreateRequest,
    VolumeHealRequest, VolumeResetRequest, VolumeSetRequest, VolumeStartRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{BrickStatus, VolumeStatus};

use super::{Refusal, ServeError, serve_socket};
use fixture::{Pool, wait_until};
use tonic::service::Routes;

/// Maximum delay that a frozen peer may add to a command.
const FROZEN_DELAY_MAX: Duration = Duration::from_millis(3500);

fn create(name: &str, replica: u32, bricks: &[&str]) -> VolumeCreateRequest {
    VolumeCreateRequest {
        volume: name.to_owned(),
        replica,
        transport: "tcp".to_owned(),
        bricks: bricks.iter().map(|brick| (*brick).to_owned()).collect(),
        ..VolumeCreateRequest::default()
    }
}

fn start(name: &str, force: bool, trusted_brick: &str) -> VolumeStartRequest {
    VolumeStartRequest {
        volume: name.to_owned(),
        force,
        trusted_brick: trusted_brick.to_owned(),
    }
}

fn heal(name: &str, action: HealAction) -> VolumeHealRequest {
    VolumeHealRequest {
        volume: name.to_owned(),
        action: action.into(),
        ..Default::default()
    }
}

fn set(name: &str, key: &str, value: &str) -> VolumeSetRequest {
    let options = [(key.to_owned(), value.to_owned())].into();
    VolumeSetRequest {
        volume: name.to_owned(),
        options,
    }
}

async fn create_error(pool: &Pool, request: VolumeCreateRequest) -> String {
    let Refusal(why) = pool.admin.create_volume(request).await.unwrap_err();
    why
}

#[tokio::test]
async fn volume_lifecycle_from_create_to_delete() {
    let pool = Pool::new().await;
    let request = create("v01", 2, &["gfs01:/b", "gfs02:/b"]);
    let message = pool.admin.create_volume(request).await.unwrap();
    let who_may = "\nAny host that can reach port 24017 may mount v01 and administer the pool;";
    let begin = format!("please start the volume to access data{who_may}");
    assert!(message.starts_with(&begin), "{message}");
    let volume = pool.volume("v01");
    assert_eq!(volume.id.len(), 16);
    assert_eq!(volume.status(), VolumeStatus::VolumeCreated);
    assert_eq!((volume.layout[0].first, volume.layout[0].last), (0, 16383));
    assert_eq!(
        (volume.layout.len(), volume.layout[0].set, volume.sets.len()),
        (1, 0, 1)
    );
    let ids: Vec<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    assert_eq!(volume.sets[0].bricks, ids);
    let epoch = volume.sets[0].epoch.as_ref().unwrap();
    assert_eq!((epoch.number, epoch.primary), (0, 0));
    assert_eq!(
        epoch.id, 0,
        "equals the epoch of a brick that was never started"
    );
    // The minimum over both bricks; 0 means that a brick's limit is unknown.
    let limits = volume.limits.unwrap();
    assert_eq!(
        (limits.links, limits.xattr_bytes, limits.file_bytes),
        (65_000, 4_000, 1 << 40)
    );
    assert_eq!(
        (
            pool.local.initialized_paths(),
            pool.remote.initialized_paths()
        ),
        (vec!["/b".into()], vec!["/b".into()])
    );

    let twice = create_error(&pool, create("v01", 2, &["gfs01:/c", "gfs02:/c"])).await;
    assert_eq!(twice, "Volume v01 already exists");

    pool.admin
        .start_volume(start("v01", false, ""))
        .await
        .unwrap();
    let again = pool
        .admin
        .start_volume(start("v01", false, ""))
        .await
        .unwrap_err();
    assert_eq!(again.0, "Volume v01 already started");
    let running = pool.admin.delete_volume("v01").await.unwrap_err();
    assert!(
        running
            .0
            .contains("Volume needs to be stopped before deletion.")
    );

    pool.admin.stop_volume("v01").await.unwrap();
    let stopped = pool.admin.stop_volume("v01").await.unwrap_err();
    assert_eq!(stopped.0, "Volume v01 is not in the started state");
    assert_eq!(pool.admin.delete_volume("v01").await.unwrap(), "");
    assert!(
        pool.local.initialized_paths().is_empty() && pool.remote.initialized_paths().is_empty()
    );
    let absent = pool.admin.stop_volume("v01").await.unwrap_err();
    assert_eq!(absent.0, "Volume v01 does not exist");
}

#[tokio::test]
async fn frozen_peer_times_out_quickly_and_shows_as_offline() {
    let pool = Pool::new().await;
    pool.add_volume(
        "v",
        &[("gfs01", "/b"), ("gfs03", "/b")],
        VolumeStatus::VolumeStarted,
    );
    // Run concurrently, because each command waits for the frozen peer to time out.
    let began = Instant::now();
    let (status, peers, why, info, launch) = tokio::join!(
        pool.admin.volume_status("v"),
        pool.admin.peer_status(),
        create_error(&pool, create("w", 2, &["gfs01:/c", "gfs03:/c"])),
        pool.admin.heal_volume(heal("v", HealAction::HealInfo)),
        pool.admin.heal_volume(heal("v", HealAction::HealLaunch)),
    );
    assert!(began.elapsed() < FROZEN_DELAY_MAX, "{:?}", began.elapsed());

    let [here, frozen] = &status.bricks[..] else {
        panic!("{status:?}")
    };
    assert!(here.online && here.role() == CopyRole::CopyPrimary);
    assert_eq!((frozen.online, frozen.host.as_str()), (false, "gfs03"));
    assert_eq!(frozen.detail, "gfs03 does not respond");
    let shown: Vec<(&str, bool, bool)> = peers
        .peers
        .iter()
        .map(|state| {
            (
                state.peer.as_ref().unwrap().host.as_str(),
                state.connected,
                state.local,
            )
        })
        .collect();
    let expected = [
        ("gfs01", true, true),
        ("gfs02", true, false),
        ("gfs03", false, false),
    ];
    assert_eq!(shown, expected);
    assert_eq!(why, "gfs03:/c: gfs03 does not respond");
    assert!(pool.local.initialized_paths().is_empty());
    assert_eq!(info.bricks[0].status, "Connected");
    assert_eq!(info.bricks[1].status, "Transport endpoint is not connected");
    let done = launch.done.unwrap();
    assert!(
        !done.failed && done.message.contains("gfs03 does not respond"),
        "{done:?}"
    );
}

#[tokio::test]
async fn options_are_validated_stored_by_full_name_and_reset() {
    let pool = Pool::new().await;
    pool.add_volume("v", &[("gfs01", "/b")], VolumeStatus::VolumeCreated);
    pool.admin
        .set_options(set("v", "ping-timeout", "10"))
        .await
        .unwrap();
    assert_eq!(pool.volume("v").options["network.ping-timeout"], "10");
    let why = pool
        .admin
        .set_options(set("v", "network.ping-timout", "10"))
        .await
        .unwrap_err()
        .0;
    assert!(why.contains("Did you mean network.ping-timeout?"), "{why}");
    let why = pool
        .admin
        .set_options(set("v", "ping-timeout", "0"))
        .await
        .unwrap_err()
        .0;
    assert!(why.contains("1 to 60 seconds"), "{why}");
    let why = pool
        .admin
        .set_options(set("w", "ping-timeout", "5"))
        .await
        .unwrap_err()
        .0;
    assert_eq!(why, "Volume w does not exist");
    assert!(
        pool.admin
            .set_options(set("all", "ping-timeout", "5"))
            .await
            .is_err()
    );

    let reset = |keys: &[&str]| VolumeResetRequest {
        volume: "v".to_owned(),
        keys: keys.iter().map(|key| (*key).to_owned()).collect(),
    };
    assert!(
        pool.admin
            .reset_options(reset(&["nonsense"]))
            .await
            .is_err()
    );
    let message = pool
        .admin
        .reset_options(reset(&["ping-timeout"]))
        .await
        .unwrap();
    assert_eq!(message, "reset volume successful");
    assert!(pool.volume("v").options.is_empty());
}

#[tokio::test]
async fn heal_needs_a_started_replicated_volume_and_can_be_disabled() {
    let pool = Pool::new().await;
    pool.add_volume("one", &[("gfs01", "/1")], VolumeStatus::VolumeStarted);
    pool.add_volume(
        "off",
        &[("gfs01", "/2"), ("gfs02", "/2")],
        VolumeStatus::VolumeStopped,
    );
    pool.add_volume(
        "v",
        &[("gfs01", "/3"), ("gfs02", "/3")],
        VolumeStatus::VolumeStarted,
    );
    let ask = async |name, action| {
        let reply = pool.admin.heal_volume(heal(name, action)).await;
        (reply.done.unwrap(), reply.bricks)
    };
    let (done, _) = ask("one", HealAction::HealLaunch).await;
    assert!(
        done.failed
            && done
                .message
                .ends_with("Volume one is not of type replicate")
    );
    let (done, _) = ask("off", HealAction::HealInfo).await;
    assert_eq!(
        (done.failed, done.message.as_str()),
        (true, "Volume off is not started")
    );
    let (done, _) = ask("none", HealAction::HealInfo).await;
    assert_eq!(done.message, "Volume none does not exist");
    let (done, bricks) = ask("v", HealAction::HealInfo).await;
    assert!(!done.failed);
    let shown: Vec<String> = bricks
        .iter()
        .map(|b| format!("{}:{} {}", b.host, b.path, b.total))
        .collect();
    assert_eq!(shown, ["gfs01:/3 1", "gfs02:/3 1"]);
    assert!(!ask("v", HealAction::HealFull).await.0.failed);
    assert!(!ask("v", HealAction::HealDisable).await.0.failed);
    assert_eq!(pool.volume("v").options["cluster.self-heal-daemon"], "off");
    let (done, _) = ask("v", HealAction::HealLaunch).await;
    assert!(done.failed && done.message.starts_with("Self-heal-daemon is disabled"));
}

#[tokio::test]
async fn a_brick_is_stopped_and_started() {
    let pool = Pool::new().await;
    pool.add_volume(
        "v",
        &[("gfs01", "/b"), ("gfs02", "/b")],
        VolumeStatus::VolumeStarted,
    );
    let (down, up) = (BrickStatus::BrickDown, BrickStatus::BrickUp);
    pool.admin
        .start_or_stop_brick("gfs02:/b", down)
        .await
        .unwrap();
    assert_eq!(pool.volume("v").bricks[1].status(), down);
    let again = pool
        .admin
        .start_or_stop_brick("gfs02:/b", down)
        .await
        .unwrap_err()
        .0;
    assert_eq!(again, "gfs02:/b of volume v is already stopped");
    pool.admin
        .start_or_stop_brick("gfs02:/b", up)
        .await
        .unwrap();
    assert_eq!(pool.volume("v").bricks[1].status(), up);
    let absent = pool
        .admin
        .start_or_stop_brick("gfs02:/c", up)
        .await
        .unwrap_err()
        .0;
    assert!(absent.contains("No such brick"), "{absent}");

    pool.admin
        .start_or_stop_brick("gfs02:/b", down)
        .await
        .unwrap();
    pool.admin.start_volume(start("v", true, "")).await.unwrap();
    assert_eq!(pool.volume("v").bricks[1].status(), up);
}

#[tokio::test]
async fn forcing_a_primary_needs_force_and_a_set_without_primary() {
    let pool = Pool::new().await;
    pool.add_volume(
        "v",
        &[("gfs01", "/b"), ("gfs02", "/b")],
        VolumeStatus::VolumeStarted,
    );
    let unforced = pool
        .admin
        .start_volume(start("v", false, "gfs02:/b"))
        .await
        .unwrap_err()
        .0;
    assert!(unforced.contains("requires 'force'"), "{unforced}");
    let absent = pool
        .admin
        .start_volume(start("v", true, "gfs02:/c"))
        .await
        .unwrap_err()
        .0;
    assert!(absent.contains("No such brick"), "{absent}");
    let serving = pool
        .admin
        .start_volume(start("v", true, "gfs02:/b"))
        .await
        .unwrap_err()
        .0;
    assert!(serving.contains("already has a primary"), "{serving}");

    pool.local.set_role(CopyRole::CopyWaiting);
    pool.remote.set_role(CopyRole::CopyWaiting);
    let before = pool.volume("v").sets[0].epoch.clone().unwrap();
    pool.admin
        .start_volume(start("v", true, "gfs02:/b"))
        .await
        .unwrap();
    let brick = pool.volume("v").bricks[1].id;
    let Some(What::ChangeEpoch(change)) = pool.registry.last_epoch_change() else {
        panic!("no epoch was proposed")
    };
    assert_eq!(
        (change.expect_number, change.expect_id),
        (before.number, before.id)
    );
    let next = change.next.unwrap();
    assert_eq!((next.number, next.primary), (before.number + 1, brick));
    assert_eq!(next.in_sync.len(), 1);
    assert_eq!(
        (next.in_sync[0].brick, next.in_sync[0].incarnation),
        (brick, 77)
    );
}

#[tokio::test]
async fn probe_and_detach_use_glusterfs_messages() {
    let pool = Pool::new().await;
    let itself = "Probe on localhost not needed";
    assert_eq!(pool.admin.probe("gfs01", "").await.unwrap(), itself);
    assert_eq!(pool.admin.probe("localhost", "").await.unwrap(), itself);
    let known = pool.admin.probe("gfs02", "").await.unwrap();
    assert!(known.starts_with("Host gfs02 port ") && known.ends_with("already in peer list"));
    assert_eq!(pool.admin.probe("new", "").await.unwrap(), "");
    let foreign = pool.admin.probe("foreign", "").await.unwrap_err().0;
    assert!(
        foreign.contains("already part of another cluster"),
        "{foreign}"
    );
    for bad in ["", "a b", "-h", "a\nb", "a/b"] {
        assert!(
            pool.admin
                .probe(bad, "")
                .await
                .unwrap_err()
                .0
                .contains("not a valid host name"),
            "{bad}"
        );
    }

    let detach = async |host: &str, force| {
        let request = PeerDetachRequest {
            host: host.to_owned(),
            force,
        };
        pool.admin.detach(request).await
    };
    assert!(
        detach("gfs01", false)
            .await
            .unwrap_err()
            .0
            .contains("is localhost")
    );
    assert_eq!(
        detach("gfs09", false).await.unwrap_err().0,
        "gfs09 is not part of cluster"
    );
    let down = detach("gfs03", false).await.unwrap_err().0;
    assert!(
        down.starts_with("One of the peers is probably down"),
        "{down}"
    );
    assert_eq!(detach("gfs03", true).await.unwrap(), "");
    pool.add_volume("v", &[("gfs02", "/b")], VolumeStatus::VolumeCreated);
    assert!(
        detach("gfs02", true)
            .await
            .unwrap_err()
            .0
            .contains("hosts one or more bricks")
    );
}

#[tokio::test]
async fn the_socket_is_private_and_replaced_only_when_stale() {
    use std::os::unix::fs::PermissionsExt;

    let pool = Pool::new().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("admin.sock");
    std::fs::write(&path, "not a socket").unwrap();
    let refused = serve_socket(
        &path,
        Routes::new(pool.admin.server()),
        std::future::ready(()),
    )
    .await;
    assert!(
        matches!(refused, Err(ServeError::NotSocket(_))),
        "{refused:?}"
    );
    std::fs::remove_file(&path).unwrap();
    // Simulate a killed brickd: a socket file with no listener.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());

    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let (service, at) = (pool.admin.clone(), path.clone());
    let serving = tokio::spawn(async move {
        serve_socket(&at, Routes::new(service.server()), async move {
            drop(stopped.await)
        })
        .await
    });
    wait_until("the socket accepts connections", || {
        std::os::unix::net::UnixStream::connect(&path).is_ok()
    })
    .await;
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let mut client = AdminClient::new(fixture::channel_to_socket(&path).await);
    let view = client.get_view(Empty {}).await.unwrap().into_inner();
    assert_eq!(view.peers.len(), 3);
    let taken = serve_socket(
        &path,
        Routes::new(pool.admin.server()),
        std::future::ready(()),
    )
    .await;
    assert!(matches!(taken, Err(ServeError::InUse(_))), "{taken:?}");
    stop.send(()).unwrap();
    serving.await.unwrap().unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn arbiter_mark_is_reset_only_by_name() {
    let pool = Pool::new().await;
    pool.add_volume("v", &[("gfs01", "/b")], VolumeStatus::VolumeCreated);
    for key in ["user.arbiter", "user.note"] {
        pool.admin.set_options(set("v", key, "on")).await.unwrap();
    }
    for (key, left) in [(None, 1), (Some("all"), 1), (Some("user.arbiter"), 0)] {
        let request = VolumeResetRequest {
            volume: "v".to_owned(),
            keys: Vec::from_iter(key.map(str::to_owned)),
        };
        pool.admin.reset_options(request).await.unwrap();
        assert_eq!(pool.volume("v").options.len(), left);
    }
}

#[tokio::test]
async fn refused_eviction_names_the_frozen_host() {
    let pool = Pool::new().await;
    pool.add_volume("v", &[("gfs03", "/b")], VolumeStatus::VolumeStarted);
    let request = SessionsRequest {
        volume: "v".to_owned(),
        evict: vec![1],
        ..Default::default()
    };
    let began = Instant::now();
    let Refusal(why) = pool.admin.evict(request).await.unwrap_err();
    assert!(why.contains("gfs03 does not respond"), "{why}");
    assert!(began.elapsed() < FROZEN_DELAY_MAX);
}
