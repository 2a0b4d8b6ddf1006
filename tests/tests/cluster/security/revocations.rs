//! A recovered or restored registry has missed revocations, which a peer or a brick still knows of.

use std::fs;
use std::path::{Path, PathBuf};

use mortar_proto::registry::View;
use tests::cluster::{Cluster, Host, VOLUME, wait_until};

use super::{SOON, SOURCE, assert_contains, mount_refusal, secured};

const CLIENTS: [&str; 2] = ["gone", "reader"];

fn revoke(peer: &Host) {
    peer.mortar("client set reader v01=read-only").ok();
    peer.mortar("client remove gone").ok();
}

fn is_revoked(peer: &Host) -> bool {
    let list = peer.mortar("client list").ok();
    !list.contains("gone") && list.contains("v01=read-only") && !list.contains("all=")
}

/// Returns a pool in which only gfs03 runs, and has missed the revocations.
fn with_stale_survivor() -> Cluster {
    let cluster = secured(&CLIENTS);
    let peers = &cluster.hosts()[..3];
    peers[2].kill_brickd();
    wait_until(SOON, "the registry has a leader", || {
        peers[0]
            .mortar("client set gone all=read-write")
            .status
            .success()
    });
    revoke(&peers[0]);
    peers[..2].iter().for_each(Host::kill_brickd);
    peers[2].start_brickd();
    cluster
}

fn back_up(cluster: &Cluster) -> PathBuf {
    let backup = cluster.scratch_dir("backup").join("pool.json");
    let command = format!("registry backup {}", backup.display());
    cluster.mortar("gfs01", &command).ok();
    backup
}

fn wait_for_definition(cluster: &Cluster, is_stored: impl Fn(View) -> bool) {
    let file = cluster.brick("gfs01").join(".mortar/definition.json");
    wait_until(SOON, "the brick has stored the settings", || {
        fs::read(&file).is_ok_and(|it| is_stored(serde_json::from_slice(&it).unwrap()))
    });
}

/// Wipes the data directories of all peers, and restores the registry on `host`.
fn restore(cluster: &Cluster, host: &str, backup: &Path) -> String {
    let peers = &cluster.hosts()[..3];
    peers.iter().for_each(Host::kill_brickd);
    for peer in peers {
        fs::remove_dir_all(peer.data_dir()).unwrap();
        peer.start_brickd();
    }
    let command = format!("registry restore {}", backup.display());
    cluster.mortar(host, &command).ok()
}

/// Returns a pool whose backup predates the revocations.
fn with_stale_backup() -> (Cluster, PathBuf) {
    let cluster = secured(&CLIENTS);
    let backup = back_up(&cluster);
    revoke(cluster.host("gfs01"));
    wait_for_definition(&cluster, |it| {
        it.security.is_some_and(|it| !it.used_tokens.is_empty())
    });
    (cluster, backup)
}

#[test]
fn probed_peer_passes_on_its_revocations() {
    let cluster = with_stale_survivor();
    let peers = &cluster.hosts()[..3];
    peers[2].mortar("registry recover --force").ok();
    for peer in &peers[..2] {
        // Only the peer knows.
        fs::remove_file(cluster.brick(&peer.name).join(".mortar/definition.json")).unwrap();
        peer.start_brickd();
        peers[2].mortar(&format!("peer probe {}", peer.name)).ok();
        assert!(is_revoked(&peers[2]));
    }
    cluster.wait_in_sync(VOLUME);
    assert_contains(mount_refusal(&cluster, "gone"), "not registered");
    let mount = cluster.mount("reader", SOURCE, "");
    let error = fs::write(mount.join("file"), "x").unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));
}

#[test]
fn returning_peer_passes_on_its_revocations_without_a_probe() {
    let cluster = with_stale_survivor();
    let survivor = cluster.host("gfs03");
    survivor.mortar("registry recover --force").ok();
    assert!(!is_revoked(survivor));
    cluster.host("gfs01").start_brickd();
    wait_until(SOON, "the revocations are back", || is_revoked(survivor));
}

#[test]
fn restore_repeats_the_revocations_in_its_own_bricks() {
    let (cluster, backup) = with_stale_backup();
    restore(&cluster, "gfs01", &backup);
    assert!(is_revoked(cluster.host("gfs01")));
}

#[test]
fn brick_that_returns_after_a_restore_passes_on_its_revocations() {
    let (cluster, backup) = with_stale_backup();
    let witness = cluster.host("gfs03");
    restore(&cluster, "gfs03", &backup);
    assert!(!is_revoked(witness));
    for peer in &cluster.hosts()[..2] {
        let command = format!("peer probe {} --token {}", peer.name, peer.token());
        witness.mortar(&command).ok();
    }
    cluster.wait_in_sync(VOLUME);
    assert_contains(mount_refusal(&cluster, "gone"), "not registered");
    assert!(is_revoked(witness));
}

#[test]
fn detached_peer_stays_out_of_a_restored_pool() {
    let cluster = secured(&[]);
    let (first, detached) = (cluster.host("gfs01"), cluster.host("gfs03"));
    let key = detached
        .key_dir()
        .ensure_host_key()
        .unwrap()
        .fingerprint()
        .to_string();
    let backup = back_up(&cluster);
    first.mortar("peer detach gfs03").ok();
    wait_for_definition(&cluster, |it| it.peers.len() == 2);
    restore(&cluster, "gfs01", &backup);
    let restored: View = serde_json::from_slice(&fs::read(back_up(&cluster)).unwrap()).unwrap();
    assert!(!restored.security.unwrap().is_peer(&key));
}

#[test]
fn recovery_names_whom_it_admits() {
    let cluster = with_stale_survivor();
    let output = cluster.mortar("gfs03", "registry recover --force").ok();
    assert_contains(
        output,
        "Admitted peers: gfs01, gfs02, gfs03. Admitted clients: gone (all=read-write), reader \
         (all=read-write).",
    );
}

#[test]
fn restore_names_whom_it_admits() {
    let (cluster, backup) = with_stale_backup();
    let output = restore(&cluster, "gfs01", &backup);
    assert_contains(output, "Admitted clients: reader (v01=read-only).");
}

#[test]
fn brick_of_a_secured_pool_is_not_served_by_an_open_registry() {
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let (first, backup) = (cluster.host("gfs01"), back_up(&cluster));
    cluster.secure();
    wait_for_definition(&cluster, |it| it.security.is_some_and(|it| it.required));
    restore(&cluster, "gfs01", &backup);
    wait_until(SOON, "the brick refuses to start", || {
        let status = first.mortar("volume status v01").combined_output();
        status.contains("before the pool was secured")
    });
    for peer in ["gfs02", "gfs03"] {
        first.mortar(&format!("peer probe {peer}")).ok();
    }
    first.mortar("pool secure").ok();
    cluster.wait_in_sync(VOLUME);
}
