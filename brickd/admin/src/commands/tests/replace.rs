//! Tests of `replace-brick` and `reset-brick`: which requests are rejected, and that a rejection
//! changes nothing.

use mortar_proto::control::{ResetBrickStep, VolumeReplaceBrickRequest, VolumeResetBrickRequest};
use mortar_proto::registry::{BrickStatus, VolumeStatus};

use super::fixture::{FakeDisk, Pool};
use crate::commands::ProposeError;

fn replace(brick: &str, with: &str) -> VolumeReplaceBrickRequest {
    VolumeReplaceBrickRequest {
        volume: "v".to_owned(),
        brick: brick.to_owned(),
        with: with.to_owned(),
    }
}

fn reset(brick: &str, step: ResetBrickStep, with: &str, force: bool) -> VolumeResetBrickRequest {
    VolumeResetBrickRequest {
        volume: "v".to_owned(),
        brick: brick.to_owned(),
        step: step.into(),
        with: with.to_owned(),
        force,
    }
}

/// Creates a test pool with the started volume `v` on gfs01:/b and gfs02:/b, both in sync. It has
/// only these two peers, so a brick leaves before its replacement joins.
async fn pool() -> Pool {
    let pool = Pool::new().await;
    pool.registry.remove_peer(3);
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.set_in_sync("v", &[0, 1]);
    pool
}

async fn replace_error(pool: &Pool, brick: &str, with: &str) -> String {
    let before = pool.volume("v");
    let refusal = pool.admin.replace_brick(replace(brick, with)).await;
    let now = pool.volume("v");
    assert_eq!(
        now.bricks, before.bricks,
        "a rejected command changes nothing"
    );
    assert!(
        pool.local.initialized_paths().is_empty() && pool.remote.initialized_paths().is_empty()
    );
    refusal.unwrap_err().0
}

#[tokio::test]
async fn new_brick_replaces_the_old_one() {
    let pool = pool().await;
    let old = pool.volume("v").bricks;
    let done = pool
        .admin
        .replace_brick(replace("gfs01:/b", "gfs02:/c"))
        .await;
    let done = done.unwrap();
    assert!(
        done.starts_with(
            "replace-brick commit force operation successful. Another replica is also on gfs02"
        ),
        "{done}"
    );
    let volume = pool.volume("v");
    let new = &volume.bricks[0];
    assert!(new.id != old[0].id && new.id != 0);
    assert_eq!((new.peer, new.path.as_str()), (2, "/c"));
    assert_eq!(new.status(), BrickStatus::BrickUp);
    assert_eq!(volume.sets[0].bricks, [new.id, old[1].id]);
    let in_sync = &volume.sets[0].epoch.as_ref().unwrap().in_sync;
    assert_eq!(
        in_sync.len(),
        1,
        "the old brick is evicted and the new one is not in sync yet"
    );
    assert_eq!(pool.remote.initialized_paths(), ["/c"]);
}

#[tokio::test]
async fn invalid_replacement_is_rejected_and_changes_nothing() {
    let pool = pool().await;
    let why = replace_error(&pool, "gfs01:/x", "gfs02:/c").await;
    assert_eq!(why, "brick: gfs01:/x does not exist in volume: v");
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/b").await;
    assert_eq!(why, "gfs02:/b is already part of a volume (v)");
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/b/c").await;
    assert!(why.contains("containing or be contained"), "{why}");
    let why = replace_error(&pool, "gfs01:/b", "gfs01:/b").await;
    assert!(why.contains("reset-brick v gfs01:/b start"), "{why}");
    let why = replace_error(&pool, "gfs01:/b", "elsewhere:/c").await;
    assert!(why.contains("peer probe elsewhere"), "{why}");
    pool.remote.refuse_check("read-only file system");
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
    assert_eq!(why, "gfs02:/c: read-only file system");
    pool.remote.refuse_check("");
    pool.remote.refuse_make("disk full");
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
    assert_eq!(why, "gfs02:/c: disk full");
    pool.remote.refuse_make("");
    let no_quorum = ProposeError::NotApplied("no quorum: 1 of 2 voters reachable".to_owned());
    pool.registry.fail_next(no_quorum.clone());
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
    assert_eq!(why, no_quorum.to_string());

    pool.set_in_sync("v", &[0]);
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
    assert!(why.contains("no in-sync replica would remain"), "{why}");
    pool.admin.stop_volume("v").await.unwrap();
    let why = replace_error(&pool, "gfs02:/b", "gfs02:/c").await;
    assert_eq!(why, "Volume v is not in the started state");
}

#[tokio::test]
async fn reset_requires_a_stopped_brick_and_the_same_directory() {
    use ResetBrickStep::{ResetBrickCommit, ResetBrickStart};
    let pool = pool().await;
    let old = pool.volume("v").bricks[1].clone();
    let commit = reset("gfs02:/b", ResetBrickCommit, "gfs02:/b", true);
    let why = pool.admin.reset_brick(commit.clone()).await.unwrap_err().0;
    assert!(
        why.contains("must be stopped") && why.contains("reset-brick v gfs02:/b start"),
        "{why}"
    );
    let start = reset("gfs02:/b", ResetBrickStart, "", false);
    let done = pool.admin.reset_brick(start).await.unwrap();
    assert_eq!(done, "reset-brick start operation successful");
    assert_eq!(pool.volume("v").bricks[1].status(), BrickStatus::BrickDown);
    let elsewhere = reset("gfs02:/b", ResetBrickCommit, "gfs02:/c", true);
    let why = pool.admin.reset_brick(elsewhere).await.unwrap_err().0;
    assert_eq!(
        why,
        "When destination brick is new, please use replace-brick command."
    );
    let done = pool.admin.reset_brick(commit).await.unwrap();
    assert_eq!(done, "reset-brick commit force operation successful");
    let new = pool.volume("v").bricks[1].clone();
    assert_eq!((new.peer, &new.path), (old.peer, &old.path));
    assert_ne!(new.id, old.id);
    assert_eq!(new.status(), BrickStatus::BrickUp);
    let only = reset("gfs01:/b", ResetBrickStart, "", false);
    let why = pool.admin.reset_brick(only).await.unwrap_err().0;
    assert!(why.contains("no in-sync replica would remain"), "{why}");
    assert_eq!(pool.volume("v").bricks[0].status(), BrickStatus::BrickUp);
}

/// The old replica is kept if the volume's data does not fit on the new disk.
#[tokio::test]
async fn too_small_disk_is_rejected_with_both_sizes() {
    const MIB: u64 = 1 << 20;
    let pool = pool().await;
    let disk = |room, used, taken| FakeDisk {
        available: Some(room * MIB),
        used: used * MIB,
        volume_usage: Some(taken * MIB),
    };
    pool.local.set_disk(disk(300, 900, 400));
    pool.remote.set_disk(disk(300, 900, 400));
    let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
    assert_eq!(
        why,
        "gfs02:/c cannot replace gfs01:/b: volume v holds 400 MiB, but only 300 MiB are \
         available, excluding reserved space: use a larger disk, or remove files first"
    );
    let start = reset("gfs02:/b", ResetBrickStep::ResetBrickStart, "", false);
    pool.admin.reset_brick(start).await.unwrap();
    let before = pool.volume("v");
    let commit = reset(
        "gfs02:/b",
        ResetBrickStep::ResetBrickCommit,
        "gfs02:/b",
        true,
    );
    let why = pool.admin.reset_brick(commit).await.unwrap_err().0;
    assert!(why.contains("400 MiB") && why.contains("300 MiB"), "{why}");
    assert_eq!(pool.volume("v").bricks, before.bricks);
}

/// A brick's disk may hold unrelated data, and a size may be unknown.
#[tokio::test]
async fn disk_is_accepted_only_if_the_data_is_known_to_fit() {
    let disk = |available, used, volume_usage| FakeDisk {
        available,
        used,
        volume_usage,
    };
    for (disk, refusal) in [
        (disk(Some(500), 900, Some(400)), None),
        (disk(Some(500), 499, None), None),
        (disk(Some(500), 900, None), Some("cannot measure")),
        (disk(Some(500), 0, None), Some("cannot measure")),
        (
            disk(None, 900, Some(400)),
            Some("not report the free space"),
        ),
    ] {
        let pool = pool().await;
        pool.local.set_disk(disk);
        pool.remote.set_disk(disk);
        if let Some(refusal) = refusal {
            let why = replace_error(&pool, "gfs01:/b", "gfs02:/c").await;
            assert!(why.contains(refusal), "{why}");
        } else {
            let done = pool.admin.replace_brick(replace("gfs01:/b", "gfs02:/c"));
            done.await.unwrap();
        }
    }
}
