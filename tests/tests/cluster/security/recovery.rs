//! Peers join and leave a secured pool, and its registry is recovered.

use std::fs;
use std::os::unix::fs::MetadataExt;

use tests::cluster::{Cluster, Host, VOLUME, wait_until};

use super::{SOON, SOURCE, assert_contains, mount_refusal, secured};

#[track_caller]
fn probe(from: &Host, host: &Host) {
    from.mortar(&format!(
        "peer probe {} --token {}",
        host.name,
        host.token()
    ))
    .ok();
}

#[test]
fn peer_joins_once_with_its_token_and_the_ca_is_replaced_after_it_leaves() {
    let cluster = Cluster::three_peers_and(2, &["client", "gfs04"]);
    let [first, offline, new, client] =
        ["gfs01", "gfs03", "gfs04", "client"].map(|it| cluster.host(it));
    first.mortar("pool secure").ok();
    cluster.add_client("client", "v01=read-write");
    fs::write(client.mount(SOURCE, "").join("file"), "x").unwrap();
    cluster.add_client("gfs04", "v01=read-write");
    let (old_ca, token) = (client.key_dir().trust().unwrap(), new.token());
    new.start_brickd();
    let probe = |token: &str| first.mortar(&format!("peer probe gfs04 --token {token}"));
    assert_contains(first.mortar("peer probe gfs04").refused(), "--token");
    assert_contains(
        probe(&client.token()).refused(),
        "not presented the token's key",
    );
    offline.kill_brickd();
    probe(&token).ok();
    offline.start_brickd();
    wait_until(SOON, "all peers reach each other", || {
        new.mortar("pool secure").status.success()
    });
    client.mount("gfs04:/v01", "").unmount();

    assert_contains(first.mortar("peer detach gfs04").ok(), "rotate-ca");
    assert_eq!(
        fs::read_dir(new.key_dir().path()).unwrap().count(),
        1,
        "only its own key is left"
    );
    assert_contains(probe(&token).refused(), "token was used");
    assert!(!first.mortar("client list").ok().contains("gfs04"));
    first.mortar("pool rotate-ca").ok();
    assert_eq!(
        fs::read(client.mount(SOURCE, "").join("file")).unwrap(),
        b"x"
    );
    assert_ne!(client.key_dir().trust().unwrap(), old_ca);
    assert_eq!(
        client.key_dir().trust().unwrap(),
        first.key_dir().trust().unwrap()
    );
}

#[test]
fn restored_pool_serves_its_old_clients() {
    let cluster = secured(&["client", "removed"]);
    let (peers, backup) = (
        &cluster.hosts()[..3],
        cluster.scratch_dir("backup").join("pool.json"),
    );
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), "kept").unwrap();
    peers[0].mortar("client remove removed").ok();
    peers[2]
        .mortar(&format!("registry backup {}", backup.display()))
        .ok();
    assert_eq!(backup.metadata().unwrap().mode() & 0o777, 0o600);

    peers.iter().for_each(Host::kill_brickd);
    for peer in peers {
        fs::remove_dir_all(peer.data_dir()).unwrap();
        peer.start_brickd();
    }
    assert_contains(
        peers[0]
            .mortar(&format!("registry restore {}", backup.display()))
            .ok(),
        "--token",
    );
    peers[1..].iter().for_each(|it| probe(&peers[0], it));
    cluster.wait_in_sync(VOLUME);
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"kept");
    assert_eq!(
        fs::read(cluster.mount("client", "gfs03:/v01", "").join("file")).unwrap(),
        b"kept"
    );
    assert_contains(mount_refusal(&cluster, "removed"), "not registered");
}

#[test]
fn peers_rejoin_after_a_recovery_and_after_losing_their_keys() {
    let cluster = secured(&["client"]);
    let peers = &cluster.hosts()[..3];
    let mount = cluster.mount("client", SOURCE, "");
    peers[1..].iter().for_each(Host::kill_brickd);
    peers[0].mortar("registry recover --force").ok();
    for peer in &peers[1..] {
        peer.start_brickd();
        peers[0].mortar(&format!("peer probe {}", peer.name)).ok();
    }
    cluster.wait_in_sync(VOLUME);

    peers[1].kill_brickd();
    fs::remove_dir_all(peers[1].key_dir().path()).unwrap();
    peers[1].start_brickd();
    fs::write(mount.join("file"), "x").unwrap();
    assert_contains(peers[0].mortar("peer probe gfs02").refused(), "--token");
    for peer in peers {
        assert_contains(peer.mortar("doctor").refused(), "gfs02 has lost its key");
    }
    probe(&peers[0], &peers[1]);
    cluster.assert_healed_and_equal();
}
