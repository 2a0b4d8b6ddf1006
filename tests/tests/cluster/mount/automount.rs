//! Boots systemd with volumes in fstab, and with autofs. Not every test machine's kernel has autofs.

use std::time::Duration;

use tests::cluster::Cluster;

#[test(requires(
    "qemu-system-x86_64",
    "busybox",
    "automount",
    "/lib/systemd/systemd",
    "/opt/mortar-test-kernel/vmlinuz"
))]
fn fstab_lines_and_automounts_work_under_systemd() {
    let cluster = Cluster::one_host();
    let populate = concat!(
        "sh -e '",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster/mount/automount/populate.sh'"
    );
    // The test brings the network up only after the local file systems.
    let console = tests::guest::boot(
        &cluster,
        populate,
        "ip link set eth0 down; exec /lib/systemd/systemd",
        Duration::from_secs(240),
    );
    assert!(
        console.contains("written through: plain gluster lazy auto/v01"),
        "a mount has failed"
    );
}
