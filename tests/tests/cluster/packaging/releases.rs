//! Compatibility with older releases: their stored volumes open intact, and their peers and clients
//! are accepted. A test double sends the same handshake as release 0.1.0.

use std::fs;
use std::io::ErrorKind::QuotaExceeded;
use std::path::Path;
use std::time::Duration;

use mortar_proto::data::{Hello, Role};
use tests::cluster::{Cluster, Host, VOLUME, assert_bricks_equal, wait_until};
use tests::raw_client::{backup_of, client_hello, hello, primary_of};
use tests::releases::stored::{self, PEERS, RestoredCluster, STORED_BYTES_MAX, manifest_of};
use tests::releases::{SECONDARY, SNAPSHOT, SOURCE, wait_for_round};
use tests::trees::repository;

const SOON: Duration = Duration::from_secs(20);

#[test(guarantee, long)]
fn volumes_stored_by_every_release_open_intact() {
    let volumes = stored::all();
    let script = fs::read_to_string(repository().join("tests/releases.sh")).unwrap();
    let releases = script.lines().find_map(|it| it.strip_prefix("RELEASES="));
    let versions = releases.unwrap().trim_matches('"').split(' ');
    let versions = Vec::from_iter(versions.map(|it| it.split_once('=').unwrap().0));
    assert_eq!(
        Vec::from_iter(volumes.iter().map(|it| &it.release)),
        versions
    );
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
                "the volume stored by {} differs from its manifest; first difference: {first:#?}",
                stored.release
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
        let records = volume.bricks.iter();
        let records = records.map(|it| Path::new(&it.path).join(".mortar-pointers/given"));
        wait_until(SOON, "the interrupted migration is settled", || {
            records.clone().flat_map(fs::read_dir).flatten().count() == 0
        });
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
        cluster.assert_volume_check_clean(VOLUME);
        mount.unmount();
        cluster.assert_logs_clean(&[]);
    }
}

#[test]
fn stored_volumes_stay_small() {
    let files = fs::read_dir(repository().join("tests/stored")).unwrap();
    let bytes: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes <= STORED_BYTES_MAX, "{bytes} bytes");
}

/// Converts a `Hello` to the form that 0.1.0 sends: wire version 1 and no program information.
fn as_release_0_1_0(greeting: Hello) -> Hello {
    Hello {
        wire_version: 1,
        program: None,
        ..greeting
    }
}

fn handshake(host: &Host, greeting: &Hello) -> Hello {
    hello(&host.connect(SOON).unwrap(), greeting).unwrap()
}

#[test]
fn peers_and_clients_of_0_1_0_are_accepted_and_non_members_are_not() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    let (primary, backup) = (primary_of(&volume), backup_of(&volume));
    let peer_of = |id: u64| {
        let brick = volume.bricks.iter().find(|brick| brick.id == id).unwrap();
        brick.peer
    };
    let host = cluster.backup(VOLUME);

    let client = as_release_0_1_0(client_hello(&volume, backup, 4711));
    let reply = handshake(host, &client);
    assert_eq!((reply.refusal.as_str(), reply.wire_version), ("", 1));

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
        assert_eq!((reply.refusal.as_str(), reply.wire_version), ("", 1));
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
