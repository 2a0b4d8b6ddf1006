//! Invalid volume commands and mount requests.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use super::*;

#[test]
fn invalid_brick_and_replica_counts_are_rejected() {
    let cluster = single_peer_cluster();
    let host = cluster.host("gfs01");
    let bricks: Vec<String> = (0..3)
        .map(|number| host.brick_spec(&format!("bricks/b{number}")))
        .collect();
    assert_create_fails(
        &cluster,
        &format!("replica 2 {} force", bricks.join(" ")),
        "multiple",
    );
    assert_create_fails(&cluster, "replica 2 force", "");
    assert_create_fails(&cluster, &format!("replica 0 {} force", bricks[0]), "");
    assert_create_fails(&cluster, &format!("replica two {} force", bricks[0]), "");
    assert!((0..3).all(|number| {
        !host
            .brick(&format!("bricks/b{number}"))
            .join(".mortar")
            .exists()
    }));
}

#[test]
fn invalid_volume_names_are_rejected() {
    let cluster = single_peer_cluster();
    let host = cluster.host("gfs01");
    let brick = host.brick_spec("bricks/one");
    let longest = "v".repeat(300);
    let names: [&[u8]; 8] = [
        b"",
        longest.as_bytes(),
        b"a/b",
        b"..",
        b"-rf",
        b"new\nline",
        b"\xff\xfe",
        b"all",
    ];
    for name in names {
        let args: [&OsStr; 5] = [
            OsStr::new("volume"),
            OsStr::new("create"),
            OsStr::from_bytes(name),
            OsStr::new(&brick),
            OsStr::new("force"),
        ];
        host.mortar_args(&args).refused();
    }
    assert!(
        !host.brick("bricks/one/.mortar").exists(),
        "a failed volume create left .mortar in the brick"
    );
    let listed = host.mortar("volume list").combined_output();
    assert!(listed.contains("No volumes present"), "{listed}");
}

#[test]
fn a_started_volume_is_not_deleted() {
    let cluster = Cluster::one_host();
    let output = cluster.mortar("gfs01", "volume delete v01").refused();
    assert!(
        output.contains("needs to be stopped before deletion"),
        "{output}"
    );
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("a"), "a").unwrap();
    let twice = cluster.mortar("gfs01", "volume start v01").refused();
    assert!(twice.contains("already started"), "{twice}");
}

#[test]
fn commands_on_a_nonexistent_volume_fail() {
    let cluster = single_peer_cluster();
    for args in [
        "volume start no",
        "volume stop no",
        "volume delete no",
        "volume info no",
    ] {
        let output = cluster.mortar("gfs01", args).refused();
        assert!(
            output.contains("Volume no does not exist"),
            "`{args}`: {output}"
        );
    }
    let mount = cluster.host("client").try_mount("gfs01:/no", "");
    let output = mount
        .err()
        .expect("mounting a nonexistent volume should fail")
        .refused();
    assert!(
        output.contains("no") && output.contains("exist"),
        "{output}"
    );
}

#[test]
fn a_stopped_volume_is_not_mounted() {
    let cluster = Cluster::one_host();
    cluster.mortar("gfs01", "volume stop v01").ok();
    let mount = cluster.host("client").try_mount("gfs01:/v01", "");
    let output = mount
        .err()
        .expect("mounting a stopped volume should fail")
        .refused();
    assert!(
        output.contains("v01") && output.contains("start"),
        "{output}"
    );
    cluster.mortar("gfs01", "volume delete v01").ok();
}

#[test]
fn invalid_mount_sources_and_options_are_rejected() {
    let cluster = Cluster::one_host();
    let client = cluster.host("client");
    for source in [
        "",
        "gfs01",
        "gfs01:",
        "gfs01:/",
        ":/v01",
        "gfs01:v01/../x",
        "nowhere:/v01",
    ] {
        let mount = client.try_mount(source, "mount-timeout=1");
        mount
            .err()
            .unwrap_or_else(|| panic!("'{source}' was mounted"))
            .refused();
    }
    let options = client.try_mount("gfs01:/v01", "attribute-timeout=soon");
    assert!(
        options
            .err()
            .expect("a non-numeric timeout should fail the mount")
            .refused()
            .contains("attribute-timeout")
    );
}
