//! What earlier releases have stored opens intact, and their unfinished work is completed.

use std::fs;
use std::io::ErrorKind::QuotaExceeded;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::{RestoreState, Volume};
use tests::cluster::{Cluster, Host, VOLUME, assert_bricks_equal, wait_until};
use tests::raw_client::{backup_of, client_hello, hello, primary_of};
use tests::releases::interrupted::{
    self, RENAMED_FILES, RENAMED_FROM, RENAMED_TO, RESTORED, VOTERS,
};
use tests::releases::stored::{self, PEERS, RestoredCluster, STORED_BYTES_MAX, manifest_of};
use tests::releases::{
    MANAGED_SOURCE, MANAGED_VOLUME, SECONDARY, SNAPSHOT, SOURCE, wait_for_round,
};
use tests::trees::repository;

const SOON: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(60);

#[test(guarantee, long)]
fn volumes_stored_by_every_release_open_intact() {
    let volumes = stored::all();
    let script = fs::read_to_string(repository().join("tests/releases.sh")).unwrap();
    let releases = script.lines().find_map(|it| it.strip_prefix("RELEASES="));
    let versions = releases.unwrap().trim_matches('"').split(' ');
    let versions = Vec::from_iter(versions.map(|it| it.split_once('=').unwrap().0));
    let mut stored_releases = Vec::from_iter(volumes.iter().map(|it| &it.release));
    stored_releases.dedup();
    assert_eq!(stored_releases, versions);
    for stored in volumes {
        let opened = RestoredCluster::from_archive(&stored);
        let cluster = &opened.cluster;
        for peer in PEERS {
            cluster.host(peer).start_brickd();
        }
        if stored.snapshot_manifest.is_some() {
            cluster.host(SECONDARY).start_brickd();
        }
        let mount = cluster.mount("client", SOURCE, "");
        let assert_intact = || {
            let seen = manifest_of(mount.path());
            let differ = |(a, b): &(&str, &str)| a != b;
            let first = stored.manifest.lines().zip(seen.lines()).find(differ);
            assert!(
                stored.manifest == seen,
                "the stored volume {} differs from its manifest; first difference: {first:#?}",
                stored.name
            );
        };
        let assert_snapshot_intact = || {
            if let Some(manifest) = &stored.snapshot_manifest {
                assert_eq!(manifest_of(&mount.join(".snaps").join(SNAPSHOT)), *manifest);
            }
        };
        assert_intact();
        assert_snapshot_intact();
        cluster.wait_healed(VOLUME);
        let volume = cluster.volume(VOLUME);
        if volume.sets.len() > 1 {
            assert_upgraded(&volume);
        }
        if let Some(manifest) = &stored.managed_manifest {
            assert_keeps_checksums_hold_and_disks(cluster, manifest);
        }
        assert_intact();
        if volume.quotas.is_some() {
            let file = fs::File::create(mount.join("limited/large")).unwrap();
            assert_eq!(file.set_len(1 << 30).unwrap_err().kind(), QuotaExceeded);
        }
        fs::write(mount.join("late/new"), "of this release").unwrap();
        fs::rename(mount.join("folder/below"), mount.join("late/below")).unwrap();
        fs::remove_file(mount.join("folder/one")).unwrap();
        assert_eq!(
            fs::read_to_string(mount.join("late/below/two")).unwrap(),
            "one\n"
        );
        assert_snapshot_intact();
        if stored.snapshot_manifest.is_some() {
            wait_for_round(cluster);
            let secondary = cluster.mount(SECONDARY, &format!("{SECONDARY}:/v01"), "");
            assert_eq!(manifest_of(secondary.path()), manifest_of(mount.path()));
            secondary.unmount();
        }
        cluster.wait_healed(VOLUME);
        for set in &volume.sets {
            let bricks = volume
                .bricks
                .iter()
                .filter(|it| set.bricks.contains(&it.id));
            let paths = Vec::from_iter(bricks.map(|it| Path::new(&it.path)));
            assert_bricks_equal(paths[0], paths[1]);
        }
        match stored.name.as_str() {
            "0.2.0-forwarded" => assert_keeps_unfinished_copy(cluster),
            _ => cluster.assert_volume_check_clean(VOLUME),
        }
        mount.unmount();
        cluster.assert_logs_clean(&[]);
    }
}

/// That sample was also killed while it migrated a second file. The unpacking gives the copy another
/// ctime than the original, so it is kept for the quarantine. Asserts that the check finds nothing else.
fn assert_keeps_unfinished_copy(cluster: &Cluster) {
    wait_until(TIMEOUT, "the check reports only the copy", || {
        let check = cluster.any_peer().mortar(&format!("volume check {VOLUME}"));
        check.stdout.contains("/large-4~") && check.stdout.ends_with("failed: 1 finding\n")
    });
}

/// Waits until every brick of `volume` has the mark of the upgrade, and asserts that no old state is
/// left: no forwarding record, no root alias, and no world-readable internal directory.
fn assert_upgraded(volume: &Volume) {
    for brick in &volume.bricks {
        let top = Path::new(&brick.path);
        let pointers = top.join(".mortar-pointers");
        wait_until(TIMEOUT, "the brick is marked as upgraded", || {
            rustix::fs::getxattr(&pointers, "trusted.mortar-upgraded", &mut [0; 8][..]).is_ok()
        });
        let records = fs::read_dir(pointers.join("given")).into_iter().flatten();
        assert_eq!(records.count(), 0, "{}", brick.path);
        for entry in fs::read_dir(top).unwrap().map(Result::unwrap) {
            let (name, metadata) = (entry.file_name(), entry.metadata().unwrap());
            // The root of these volumes has no symlink of its own.
            assert!(!metadata.is_symlink(), "{entry:?}");
            if name == ".mortar-pointers" || name.to_string_lossy().starts_with(".mortar-set-") {
                assert_eq!(metadata.permissions().mode() & 0o777, 0o700, "{entry:?}");
            }
        }
    }
}

/// Asserts that the stored files have checksums, that the snapshot is still held, and that the
/// volume on the pool's own disks matches `manifest`.
fn assert_keeps_checksums_hold_and_disks(cluster: &Cluster, manifest: &str) {
    let peer = cluster.any_peer();
    let refusal = peer.mortar(&format!("snapshot delete {SNAPSHOT}"));
    assert!(refusal.refused().contains("held"));
    let disks = peer.view().unwrap().inventory.unwrap().disks;
    assert_eq!(disks.len(), PEERS.len());
    let mount = cluster.mount("client", MANAGED_SOURCE, "");
    assert_eq!(manifest_of(mount.path()), manifest);
    fs::write(mount.join("new"), "of this release").unwrap();
    mount.unmount();
    cluster.wait_healed(MANAGED_VOLUME);
    let status = peer.mortar(&format!("volume bitrot {MANAGED_VOLUME} scrub status"));
    let status = status.ok();
    let bricks = cluster.volume(MANAGED_VOLUME).bricks.len();
    let complete = status.matches("Checksums: complete").count();
    assert_eq!(complete, bricks, "{status}");
    cluster.assert_volume_check_clean(MANAGED_VOLUME);
}

#[test(guarantee, long)]
fn work_that_0_4_0_left_unfinished_is_completed() {
    let stored = interrupted::stored("0.4.0");
    let opened = RestoredCluster::from_archive(&stored);
    let cluster = &opened.cluster;
    assert_eq!(interrupted::rename_intents().len(), RENAMED_FILES.len());
    for peer in VOTERS {
        cluster.host(peer).start_brickd();
    }
    let mount = cluster.mount("client", SOURCE, "");
    wait_until(TIMEOUT, "the renames are completed", || {
        interrupted::rename_intents().is_empty()
    });
    wait_until(TIMEOUT, "the restore is completed", || {
        interrupted::restore_job(cluster).state() == RestoreState::RestoreDone
    });
    let assert_intact = || {
        for path in RENAMED_FILES {
            let text = fs::read_to_string(mount.join(RENAMED_TO).join(path));
            assert_eq!(text.unwrap(), path);
        }
        assert_eq!(fs::read_dir(mount.join(RENAMED_FROM)).unwrap().count(), 0);
        assert_eq!(manifest_of(&mount.join(RESTORED)), stored.manifest);
        let snapshot = mount.join(".snaps").join(SNAPSHOT);
        assert_eq!(manifest_of(&snapshot.join(RESTORED)), stored.manifest);
        // What the restore has replaced is kept beside the directory.
        let beside = fs::read_dir(mount.join(RESTORED).parent().unwrap()).unwrap();
        let kept = beside.flat_map(|it| fs::read_to_string(it.unwrap().path().join("late/file")));
        assert_eq!(Vec::from_iter(kept), ["missed by one host\n"]);
    };
    assert_intact();
    cluster.wait_in_sync(VOLUME);
    assert_eq!(cluster.volume(VOLUME).sets[0].bricks.len(), 2);
    let commit = interrupted::move_command("commit");
    let committed = cluster.any_peer().mortar(&commit).ok();
    assert!(committed.contains("no longer in use"), "{committed}");
    assert_eq!(cluster.volume(VOLUME).sets[0].bricks.len(), 1);
    assert_intact();
    cluster.wait_in_sync(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn stored_volumes_stay_small() {
    let files = fs::read_dir(repository().join("tests/stored")).unwrap();
    let bytes: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes <= STORED_BYTES_MAX, "{bytes} bytes");
}

fn handshake(host: &Host, greeting: &Hello) -> Hello {
    hello(&host.connect(SOON).unwrap(), greeting).unwrap()
}

#[test]
fn data_connections_of_non_members_are_refused() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    let (primary, backup) = (primary_of(&volume), backup_of(&volume));
    let peer_of = |id: u64| {
        let brick = volume.bricks.iter().find(|brick| brick.id == id).unwrap();
        brick.peer
    };
    let host = cluster.backup(VOLUME);

    let client = client_hello(&volume, backup, 4711);
    let from = |role: Role, peer: u64, brick: u64| Hello {
        role: role.into(),
        from_peer: peer,
        from_brick: brick,
        session: 0,
        ..client.clone()
    };
    let partner = peer_of(primary);
    for role in [Role::Link, Role::Watch, Role::Peer] {
        let reply = handshake(host, &from(role, partner, primary));
        assert_eq!(reply.refusal, "");
    }
    // These roles pass access control, and the replica core then rejects them for their epoch.
    for role in [Role::Stream, Role::Tail] {
        let reply = handshake(host, &from(role, partner, primary));
        assert!(reply.refusal.contains("epoch"), "{role:?}: {reply:?}");
    }

    let non_member = 0x5157_a46e;
    for role in [
        Role::Link,
        Role::Watch,
        Role::Peer,
        Role::Stream,
        Role::Tail,
    ] {
        for _ in 0..3 {
            let reply = handshake(host, &from(role, non_member, primary));
            assert_eq!(
                reply.refusal, "the connecting peer is not in this host's list of pool members",
                "{role:?}"
            );
        }
    }
    for role in [Role::Peer, Role::Stream, Role::Tail] {
        let reply = handshake(host, &from(role, partner, backup));
        assert!(
            reply
                .refusal
                .ends_with("is not registered as a brick of the connecting peer"),
            "{reply:?}"
        );
    }
    let refused = || {
        let log = fs::read_to_string(host.log()).unwrap();
        let lines = log.lines().filter(|line| {
            line.contains("connection refused by access control")
                && line.contains(&format!("{non_member:016x}"))
        });
        lines.count()
    };
    wait_until(SOON, "the log has one refusal per role", || refused() == 5);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fs::write(mount.join("served"), "yes").unwrap();
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
