//! Disks without POSIX ACLs, the default of ZFS. btrfs with `noacl` stands in for it.

use std::fs;

use tests::cluster::{CLI_TIMEOUT, Cluster, VOLUME, run};

#[test(requires("mkfs.btrfs", "setfacl"))]
fn a_disk_without_acls_is_refused_and_an_existing_brick_on_it_keeps_serving() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    let brick = host.small_disk_with_mkfs("mkfs.btrfs -q", 1024, "acl");
    cluster.bootstrap_single_set(&["gfs01"], std::slice::from_ref(&brick));
    host.stop_brickd();
    let remount = "umount disk; mount -o loop,noacl disk.img disk";
    run(host.script(&host.brick(""), remount), CLI_TIMEOUT).ok();
    host.start_brickd();
    cluster.wait_in_sync(VOLUME);

    let refused = host
        .mortar(&format!("volume create v02 {brick}2 force"))
        .refused();
    assert!(refused.contains("POSIX ACLs"), "{refused}");
    let mount = cluster.mount("client", "gfs01:/v01", "io-timeout=10");
    let shell = |script| run(host.script(mount.path(), script), CLI_TIMEOUT);
    shell("echo data >file; cp -p file copy").ok();
    let refused = shell("setfacl -m u:9:rw file").refused();
    assert!(refused.contains("not supported"), "{refused}");
    assert_eq!(fs::read_to_string(mount.join("copy")).unwrap(), "data\n");
    cluster.assert_logs_clean(&[]);
}
