//! Storage tests: openraft's conformance suite, restarts and size bounds.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use redb::StorageBackend;
use tempfile::TempDir;

use super::{Cluster, create_pool, put, slow, wait};
use crate::disk::{Completion, Disk, Key, Put, to_json};
use crate::log::Log;
use crate::preallocated_file::{PREALLOCATED_BYTES, PreallocatedFile};
use crate::state_machine::{AppliedState, StateMachine};
use crate::types::{Change, PoolMeta, Types};

struct Stores;

impl StoreBuilder<Types, Log, StateMachine, (TempDir, CloseOnDrop)> for Stores {
    async fn build(
        &self,
    ) -> Result<((TempDir, CloseOnDrop), Log, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let (disk, mut stored) = Disk::open(&dir.path().join("registry.redb")).unwrap();
        let log = Log::new(disk.clone(), &mut stored);
        let machine =
            StateMachine::new(disk.clone(), AppliedState::default(), &mut stored).unwrap();
        Ok(((dir, CloseOnDrop(disk)), log, machine))
    }
}

/// Closes the database when a test case ends.
struct CloseOnDrop(Disk);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_passes_the_openraft_suite() {
    Suite::<Types, Log, StateMachine, Stores, (TempDir, CloseOnDrop)>::test_all(Stores)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_from_a_previous_instance_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("registry.redb");
    let (old, _) = Disk::open(&path).unwrap();
    old.write(vec![Put::Entry(7, b"{}".to_vec())], Completion::Lazy);
    let pool = PoolMeta {
        peer: 1,
        pool: 2,
        ..PoolMeta::default()
    };
    let new = old.reset(Some(&pool)).await.unwrap();
    let late = old
        .write_durable(vec![Put::Meta(Key::Pool, b"garbage".to_vec())])
        .await;
    assert!(
        late.unwrap_err()
            .to_string()
            .contains("the registry database was reset")
    );
    new.close();
    let (disk, stored) = Disk::open(&path).unwrap();
    assert_eq!(stored.pool, Some(pool));
    assert!(stored.entries.is_empty());
    disk.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_database_gives_a_descriptive_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("registry.redb");
    let (disk, _) = Disk::open(&path).unwrap();
    disk.write_durable(vec![Put::Meta(Key::Vote, b"no vote".to_vec())])
        .await
        .unwrap();
    disk.close();
    let error = Disk::open(&path).err().unwrap();
    assert!(
        error.contains("'vote' in the registry database is corrupt"),
        "{error}"
    );
    std::fs::write(&path, [7; 9000]).unwrap();
    let error = Disk::open(&path).err().unwrap();
    assert!(error.contains("data directory away"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_keeps_its_preallocated_space_when_it_shrinks_or_closes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("registry.redb");
    let allocated = || std::fs::metadata(&path).unwrap().blocks() * 512;
    for round in 0..4 {
        let (disk, stored) = Disk::open(&path).unwrap();
        assert_eq!(stored.levels.get(&1).copied().unwrap_or(0), round);
        assert!(Disk::open(&path).is_err(), "the database is not locked");
        let entries = (0..64).map(|index| Put::Entry(index, vec![7; 50_000]));
        disk.write_durable(entries.collect()).await.unwrap();
        // redb frees pages a few commits after their deletion.
        for _ in 0..10 {
            let levels = to_json(&std::collections::BTreeMap::from([(1, round + 1)])).unwrap();
            let puts = vec![Put::DropFrom(0), Put::Meta(Key::Levels, levels)];
            disk.write_durable(puts).await.unwrap();
            assert!(allocated() >= PREALLOCATED_BYTES, "after a deletion");
        }
        disk.close();
        assert!(allocated() >= PREALLOCATED_BYTES, "after close");
    }
}

#[test]
fn a_range_that_is_cut_off_and_added_again_reads_as_zeros() {
    let file = PreallocatedFile::new(tempfile::tempfile().unwrap()).unwrap();
    file.set_len(200_000).unwrap();
    file.write(0, &[7; 200_000]).unwrap();
    file.set_len(100).unwrap();
    assert!(file.read(100, &mut [0]).is_err());
    file.set_len(300_000).unwrap();
    let mut contents = vec![1; 300_000];
    file.read(0, &mut contents).unwrap();
    assert_eq!(contents[..100], [7; 100]);
    assert!(contents[100..].iter().all(|byte| *byte == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_small_changes_keep_the_disk_bounded() {
    let mut cluster = Cluster::start(1, slow(), true).await;
    cluster.write(&[1], create_pool(9)).await;
    let raft = cluster.node(1).raft.clone();
    for _ in 0..100 {
        let writes = (0..100).map(|_| {
            let id = mortar_common::ids::random_id();
            raft.client_write(Change {
                id,
                command: put(1),
            })
        });
        for written in futures::future::join_all(writes).await {
            assert_eq!(written.unwrap().data.refusal, "");
        }
    }
    let timing = slow();
    wait("the log to be compacted", || async {
        let metrics = cluster.node(1).metrics();
        let kept = metrics.last_log_index? - metrics.purged?.index;
        (kept <= 2 * timing.snapshot_every + timing.log_kept).then_some(())
    })
    .await;
    assert_eq!(cluster.view_index(1), 10_001);
    let dir = cluster.stop(1).await;
    let bytes = std::fs::metadata(dir.path().join("registry.redb"))
        .unwrap()
        .len();
    println!("10000 changes: {} KiB on the disk", bytes >> 10);
    assert!(bytes < 16 << 20, "{bytes} bytes on the disk");

    // The complete state survives a restart.
    cluster.open(1, dir).await;
    cluster.leader_of(&[1]).await;
    wait("the state to be restored", || async {
        (cluster.view_index(1) == 10_001).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_shows_its_state_without_a_quorum() {
    let mut cluster = Cluster::start(2, slow(), true).await;
    cluster.write(&[1, 2], create_pool(9)).await;
    for id in 1..=20 {
        cluster.write(&[1, 2], put(id)).await;
    }
    // Once applied, the committed index reaches the disk shortly afterwards.
    wait("both to apply", || async {
        (cluster.view_index(2) == 21).then_some(())
    })
    .await;
    let alone = cluster.stop(2).await;
    drop(cluster.stop(1).await);
    cluster.open(2, alone).await;
    wait("the state to be restored", || async {
        (cluster.view_index(2) == 21).then_some(())
    })
    .await;
    assert_eq!(
        cluster
            .node(2)
            .metrics()
            .current_leader
            .filter(|leader| *leader == 2),
        None
    );
    cluster.shutdown().await;
}

#[test]
fn a_serialized_command_is_small() {
    let change = Change {
        id: 1,
        command: put(1),
    };
    let bytes = to_json(&Arc::new(change).command).unwrap();
    assert!(bytes.len() < 200, "{} bytes for one peer", bytes.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_database_does_not_open_with_other_content() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("registry.redb");
    let pool = PoolMeta {
        pool: 123_456_789,
        ..PoolMeta::default()
    };
    let (disk, _) = Disk::open(&path).unwrap();
    disk.reset(Some(&pool)).await.unwrap().close();
    let mut bytes = std::fs::read(&path).unwrap();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"123456789") {
            bytes[at] = b'9';
        }
    }
    std::fs::write(&path, bytes).unwrap();
    let error = Disk::open(&path).err().expect("the damage is noticed");
    assert!(error.contains("mortar peer probe"), "{error}");
}
