//! Tokens: those that a host prints, and those that enroll many hosts.

use std::fs;

use mortar_net::{Key, authority};
use tests::cluster::Cluster;

use super::{SOURCE, assert_contains, mount_refusal};

#[test]
fn token_breaks_no_mount_and_voids_no_other() {
    let cluster = Cluster::one_host();
    let (peer, client) = (cluster.host("gfs01"), cluster.host("client"));
    let [first, _] = [(); 2].map(|()| client.token());
    client.mount("gfs01:/v01", "").unmount();
    peer.mortar("pool secure").ok();
    assert_contains(
        client.try_mount("gfs01:/v01", "").err().unwrap().refused(),
        "give the token",
    );
    peer.mortar(&format!("client add web {first} v01=read-write"))
        .ok();
    client.mount("gfs01:/v01", "").unmount();
}

#[test]
fn one_token_enrolls_a_limited_number_of_hosts() {
    let cluster = Cluster::three_peers_and(2, &["one", "two", "three"]);
    let (peer, file) = (
        cluster.host("gfs01"),
        cluster.scratch_dir("token").join("file"),
    );
    let create = |words: &str| {
        fs::write(
            &file,
            peer.mortar(&format!("client token create {words} v01=read-write"))
                .ok(),
        )
        .unwrap()
    };
    let enroll =
        |host, flags: &str| cluster.mortar(host, &format!("enroll {} {flags}", file.display()));
    let named = "--host gfs02 --name web";
    let mounted = cluster.mount("one", SOURCE, "");
    peer.mortar("pool secure").refused();
    create("fleet --uses 2");
    for _ in 0..2 {
        assert_contains(enroll("one", named).ok(), "client web\n");
    }
    peer.mortar("pool secure").ok();
    mounted.unmount();
    enroll("two", "").ok();
    fs::write(cluster.mount("two", SOURCE, "").join("file"), "data").unwrap();
    assert!(
        cluster
            .host("two")
            .key_dir()
            .enrollment_token()
            .unwrap()
            .is_none()
    );
    assert_contains(enroll("three", named).refused(), "used up");

    create("brief --expires 1s");
    tests::cluster::wait_until(super::SOON, "the token has expired", || {
        peer.mortar("client token list").ok().contains("expired")
    });
    assert_contains(enroll("three", named).refused(), "has expired");
    assert!(!peer.mortar("client token list").ok().contains("brief"));

    create("more --uses 9");
    assert_contains(enroll("three", named).ok(), "client web-");
    assert_contains(peer.mortar("client remove web").stderr, "stay valid");
    assert_contains(enroll("one", named).refused(), "was removed");
    assert_contains(mount_refusal(&cluster, "one"), "not registered");
    for (voiding, lost) in [
        ("pool rotate-ca", &[][..]),
        ("registry recover --force", &cluster.hosts()[1..3]),
    ] {
        create("last");
        lost.iter().for_each(|it| it.kill_brickd());
        assert_contains(peer.mortar(voiding).ok(), "tokens are void");
        assert_contains(peer.mortar("client token list --json").ok(), "[]");
    }
}

#[test]
fn stored_token_overrides_no_pin_addition_or_removal() {
    let cluster = Cluster::one_host();
    let (peer, client) = (cluster.host("gfs01"), cluster.host("client"));
    let keys = client.key_dir();
    let store_token = || {
        let token = peer.mortar("client token create t v01=read-write").ok();
        keys.set_enrollment_token(Some(token.trim().parse().unwrap()))
            .unwrap();
    };
    let refusal = || client.try_mount("gfs01:/v01", "").err().unwrap().refused();
    peer.mortar("pool secure").ok();
    store_token();
    let other = authority::create(&Key::generate().unwrap(), None).unwrap();
    keys.set_authority(Some(&other.certificate)).unwrap();
    client.mount("gfs01:/v01", "").unmount();
    assert_eq!(keys.read("ca.pem").unwrap(), Some(other.certificate));

    std::fs::remove_dir_all(keys.path()).unwrap();
    peer.mortar("client token revoke t").ok();
    store_token();
    peer.mortar("client token revoke t").ok();
    cluster.add_client("client", "v01=read-write");
    client.mount("gfs01:/v01", "").unmount();
    assert!(keys.enrollment_token().unwrap().is_none());

    peer.mortar("client remove client").ok();
    store_token();
    assert_contains(refusal(), "not registered");
}
