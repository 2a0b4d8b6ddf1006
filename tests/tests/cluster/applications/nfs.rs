//! Exports a mount with the kernel's NFS server, in a guest. Not every test machine's kernel has one.

use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, program};
use tests::scale;

const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs the shell script `init` in a guest with an NFS server, and checks that it reaches its end.
fn boot(cluster: &Cluster, init: &str) {
    let populate = format!(
        "MORTAR='{}' sh -e '{}/tests/cluster/applications/nfs/populate.sh'",
        program("mortar").display(),
        env!("CARGO_MANIFEST_DIR"),
    );
    let console = tests::guest::boot(cluster, &populate, init, TIMEOUT);
    assert!(console.contains("all checks pass"), "the guest has failed");
}

#[test(requires(
    "qemu-system-x86_64",
    "busybox",
    "exportfs",
    "fsx",
    "/opt/mortar-test-kernel/vmlinuz"
))]
fn fsx_passes_over_nfs_while_a_primary_and_the_client_are_killed() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let operations = scale::pick(200, 2_000);
    let init = format!("OPERATIONS={operations}\n{}", include_str!("nfs/export.sh"));
    std::thread::scope(|scope| {
        let guest = scope.spawn(|| boot(&cluster, &init));
        while !guest.is_finished() {
            cluster.reset_watchdog();
            if mount.join("kill").exists() {
                let victim = cluster.primary(VOLUME);
                victim.kill_brickd();
                victim.start_brickd();
                cluster.wait_in_sync(VOLUME);
                std::fs::remove_file(mount.join("kill")).unwrap();
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}

#[test(requires(
    "qemu-system-x86_64",
    "busybox",
    "exportfs",
    "arping",
    "fsx",
    "/opt/mortar-test-kernel/vmlinuz"
))]
fn failovers_of_the_gateway_show_no_late_write_and_no_duplicate_address() {
    let cluster = Cluster::one_host();
    let faults = match scale::is_full() {
        true => "stop kill-script stop cut kill-script stop kill-lock stop freeze stop",
        false => "stop",
    };
    let init = format!("FAULTS='{faults}'\n{}", include_str!("nfs/failover.sh"));
    std::thread::scope(|scope| {
        let guest = scope.spawn(|| boot(&cluster, &init));
        while !guest.is_finished() {
            cluster.reset_watchdog();
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}
