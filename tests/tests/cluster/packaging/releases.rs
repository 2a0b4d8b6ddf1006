//! Compatibility with older releases: their stored volumes open intact, and their peers and clients
//! are accepted. A test double sends the same handshake as release 0.1.0.

use std::fs;
use std::time::Duration;

use mortar_proto::data::{Hello, Role};
use tests::cluster::{Cluster, Host, VOLUME, assert_bricks_equal, wait_until};
use tests::frames::{backup_of, client_hello, hello, primary_of};
use tests::stored::{self, Opened, PEERS, STORED_BYTES_MAX, manifest_of};

const SOON: Duration = Duration::from_secs(20);

#[test]
fn what_every_release_stored_opens_whole() {
    let volumes = stored::all();
    assert!(!volumes.is_empty(), "no release has stored a volume");
    for stored in volumes {
        let opened = Opened::with(&stored);
        let cluster = &opened.cluster;
        for peer in PEERS {
            cluster.host(peer).start_brickd();
        }
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let seen = manifest_of(mount.path());
        let differ = |(a, b): &(&str, &str)| a != b;
        let first = stored.manifest.lines().zip(seen.lines()).find(differ);
        assert!(
            stored.manifest == seen,
            "the volume stored by {} differs from its manifest; first difference: {first:#?}",
            stored.release
        );
        cluster.wait_healed(VOLUME);
        fs::write(mount.join("late/new"), "of this release").unwrap();
        fs::rename(mount.join("folder/below"), mount.join("many/below")).unwrap();
        fs::remove_file(mount.join("folder/one")).unwrap();
        assert_eq!(
            fs::read_to_string(mount.join("many/below/two")).unwrap(),
            "one\n"
        );
        cluster.wait_healed(VOLUME);
        assert_bricks_equal(&opened.brick(PEERS[0]), &opened.brick(PEERS[1]));
        cluster.assert_check_finds_nothing(VOLUME);
        mount.unmount();
        cluster.assert_logs_clean(&[]);
    }
}

#[test]
fn stored_volumes_stay_small() {
    let files = fs::read_dir(tests::trees::repository().join("tests/stored")).unwrap();
    let bytes: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes <= STORED_BYTES_MAX, "{bytes} bytes");
}

/// Converts a `Hello` to the form that 0.1.0 sends: wire version 1 and no program information.
fn old(greeting: Hello) -> Hello {
    Hello {
        wire_version: 1,
        program: None,
        ..greeting
    }
}

fn answer_of(host: &Host, greeting: &Hello) -> Hello {
    hello(&host.connect(SOON).unwrap(), greeting).unwrap()
}

#[test]
fn hosts_and_clients_of_0_1_0_are_understood_and_strangers_are_not() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    let (primary, backup) = (primary_of(&volume), backup_of(&volume));
    let peer_of = |id: u64| {
        let brick = volume.bricks.iter().find(|brick| brick.id == id).unwrap();
        brick.peer
    };
    let host = cluster.backup(VOLUME);

    let client = old(client_hello(&volume, backup, 4711));
    let answer = answer_of(host, &client);
    assert_eq!((answer.refusal.as_str(), answer.wire_version), ("", 1));

    let from = |role: Role, peer: u64, brick: u64| Hello {
        role: role.into(),
        from_peer: peer,
        from_brick: brick,
        session: 0,
        ..client.clone()
    };
    let partner = peer_of(primary);
    for role in [Role::Link, Role::Watch, Role::Peer] {
        let answer = answer_of(host, &from(role, partner, primary));
        assert_eq!((answer.refusal.as_str(), answer.wire_version), ("", 1));
    }
    // These roles pass access control, and the replica core then rejects them for their epoch.
    for role in [Role::Stream, Role::Tail] {
        let answer = answer_of(host, &from(role, partner, primary));
        assert!(answer.refusal.contains("epoch"), "{role:?}: {answer:?}");
    }

    let stranger = 0x5157_a46e;
    for role in [
        Role::Link,
        Role::Watch,
        Role::Peer,
        Role::Stream,
        Role::Tail,
    ] {
        for _ in 0..3 {
            let answer = answer_of(host, &from(role, stranger, primary));
            assert_eq!(answer.refusal, "the connecting peer is not a member of this pool", "{role:?}");
        }
    }
    for role in [Role::Peer, Role::Stream, Role::Tail] {
        let answer = answer_of(host, &from(role, partner, backup));
        assert!(
            answer.refusal.ends_with("does not belong to the connecting peer"),
            "{answer:?}"
        );
    }
    let refused = || {
        let log = fs::read_to_string(host.log()).unwrap();
        let lines = log.lines().filter(|line| {
            line.contains("connection refused by access control") && line.contains(&format!("{stranger:016x}"))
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
