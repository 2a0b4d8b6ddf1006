//! Tests of `volume create`: validation, rollback, interruption and slow disks.

use std::time::Duration;

use mortar_proto::control::admin_server::Admin;

use super::fixture::{Pool, wait_until};
use super::{create, create_error};
use crate::commands::ProposeError;

#[tokio::test]
async fn create_rejects_unknown_hosts_and_overlapping_paths() {
    let pool = Pool::new().await;
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "nohost.invalid:/b"])).await;
    assert!(
        why.starts_with("Host nohost.invalid is not in 'Peer in Cluster' state"),
        "{why}"
    );
    assert!(why.contains("peer probe"), "{why}");
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "gfs01:/c"])).await;
    assert!(
        why.contains("Multiple bricks of a replicate volume"),
        "{why}"
    );
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "gfs01:/b/c"])).await;
    assert!(why.contains("overlap: one is inside the other"), "{why}");
    let why = create_error(&pool, create("", 1, &["gfs01:/b"])).await;
    assert!(why.contains("cannot be empty"), "{why}");
    let why = create_error(&pool, create(&"v".repeat(300), 1, &["gfs01:/b"])).await;
    assert!(why.contains("300 characters"), "{why}");

    pool.admin
        .create_volume(create("v", 1, &["gfs01:/data/b"]))
        .await
        .unwrap();
    let why = create_error(&pool, create("w", 1, &["gfs01:/data/b"])).await;
    assert!(why.contains("already part of a volume"), "{why}");
    for place in ["gfs01:/data", "gfs01:/data/b/c"] {
        let why = create_error(&pool, create("w", 1, &[place])).await;
        assert!(why.contains("containing or be contained"), "{place}: {why}");
    }
    pool.admin
        .create_volume(create("w", 1, &["gfs01:/data/bc"]))
        .await
        .unwrap();
    let mut forced = create("x", 2, &["gfs01:/x1", "gfs01:/x2"]);
    forced.force = true;
    pool.admin.create_volume(forced).await.unwrap();
}

#[tokio::test]
async fn host_without_a_pool_creates_a_volume_from_local_bricks() {
    let pool = Pool::new().await;
    pool.registry.leave_pool();
    let why = create_error(&pool, create("v", 1, &["gfs02:/b"])).await;
    assert!(why.contains("peer probe gfs02"), "{why}");
    pool.admin
        .create_volume(create("v", 1, &["gfs01:/b"]))
        .await
        .unwrap();
    assert_eq!(pool.volume("v").bricks[0].peer, 1);
}

#[tokio::test]
async fn failed_create_is_rolled_back() {
    let pool = Pool::new().await;
    pool.remote.refuse_check("read-only file system");
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "gfs02:/b"])).await;
    assert_eq!(why, "gfs02:/b: read-only file system");
    pool.remote.refuse_check("");
    pool.remote.refuse_make("disk full");
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "gfs02:/b"])).await;
    assert_eq!(why, "gfs02:/b: disk full");
    assert!(
        pool.local.initialized_paths().is_empty(),
        "the brick directory on the other host was released"
    );
    pool.remote.refuse_make("");

    let no_quorum = "no quorum: 1 of 2 voters reachable".to_owned();
    pool.registry
        .fail_next(ProposeError::NotApplied(no_quorum.clone()));
    let why = create_error(&pool, create("v", 2, &["gfs01:/b", "gfs02:/b"])).await;
    assert_eq!(why, no_quorum);
    assert!(
        pool.local.initialized_paths().is_empty() && pool.remote.initialized_paths().is_empty()
    );

    // The reply was lost: the volume may exist, so its brick directories must stay.
    pool.registry
        .fail_next(ProposeError::Unknown("no answer".to_owned()));
    assert_eq!(
        create_error(&pool, create("v", 2, &["gfs01:/b", "gfs02:/b"])).await,
        "no answer"
    );
    assert_eq!(
        (
            pool.local.initialized_paths().len(),
            pool.remote.initialized_paths().len()
        ),
        (1, 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_command_runs_to_completion() {
    let pool = Pool::new().await;
    pool.local.set_delay(Duration::from_millis(300));
    let request = tonic::Request::new(create("v", 1, &["gfs01:/b"]));
    let call = Admin::volume_create(&pool.admin, request);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), call)
            .await
            .is_err()
    );
    wait_until("the volume is created anyway", || pool.has_volume("v")).await;
}

/// Testing a new brick calls sync, which waits for all other writes to its disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn create_succeeds_on_slow_disks() {
    let pool = Pool::new().await;
    let slow = crate::commands::PEER_TIMEOUT + Duration::from_millis(100);
    pool.local.set_delay(slow);
    pool.remote.set_delay(slow);
    let request = tonic::Request::new(create("v", 2, &["gfs01:/b", "gfs02:/b"]));
    Admin::volume_create(&pool.admin, request).await.unwrap();
    assert!(pool.has_volume("v"));
}
