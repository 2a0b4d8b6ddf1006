//! Paths that `volume create` must reject as bricks.

use std::fs;

use super::*;

#[test]
fn relative_brick_path_is_rejected() {
    assert_create_fails(
        &single_peer_cluster(),
        "gfs01:relative/path force",
        "abs-path",
    );
}

#[test]
fn brick_inside_another_brick_is_rejected() {
    let cluster = Cluster::one_host();
    let nested = cluster
        .host("gfs01")
        .brick_spec("glusterfs/distributed/nested");
    assert_create_fails(
        &cluster,
        &format!("{nested} force"),
        "contained by an existing brick",
    );
    let left = fs::read_dir(cluster.brick("gfs01")).unwrap().flatten();
    assert!(
        left.map(|entry| entry.file_name())
            .all(|name| name == ".mortar" || name == "nested")
    );
}

#[test]
fn brick_containing_another_brick_is_rejected() {
    let cluster = Cluster::one_host();
    let around = cluster.host("gfs01").brick_spec("glusterfs");
    assert_create_fails(
        &cluster,
        &format!("{around} force"),
        "contained by an existing brick",
    );
}

#[test]
fn brick_of_another_volume_is_rejected() {
    let cluster = Cluster::one_host();
    let used = cluster.host("gfs01").brick_spec("glusterfs/distributed");
    assert_create_fails(
        &cluster,
        &format!("{used} force"),
        "already part of a volume",
    );
}

#[test]
fn duplicate_brick_is_rejected() {
    let cluster = single_peer_cluster();
    let brick = cluster.host("gfs01").brick_spec("bricks/one");
    assert_create_fails(
        &cluster,
        &format!("replica 2 {brick} {brick} force"),
        "brick",
    );
    assert!(!cluster.host("gfs01").brick("bricks/one/.mortar").exists());
}

#[test]
fn regular_file_as_brick_is_rejected() {
    let cluster = single_peer_cluster();
    let brick = cluster.host("gfs01").brick_spec("bricks/file");
    fs::write(cluster.host("gfs01").brick("bricks/file"), "x").unwrap();
    assert_create_fails(&cluster, &format!("{brick} force"), "not a directory");
}

#[test]
fn brick_on_a_read_only_disk_is_rejected() {
    let cluster = single_peer_cluster();
    let host = cluster.host("gfs01");
    let brick = host.small_disk(64, "ro");
    assert_create_fails(&cluster, &format!("{brick} force"), "read-only");
}

#[test]
fn brick_on_a_full_disk_is_rejected() {
    let cluster = single_peer_cluster();
    let host = cluster.host("gfs01");
    let brick = host.small_disk(64, "rw");
    assert_create_fails(&cluster, &format!("{brick} force"), "space");
}

#[test]
fn brick_on_an_unknown_host_is_rejected() {
    let cluster = single_peer_cluster();
    assert_create_fails(&cluster, "nowhere:/bricks/one force", "nowhere");
    // gfs02 resolves, but runs no brickd and is not a peer.
    assert_create_fails(&cluster, "gfs02:/bricks/one force", "gfs02");
}
