//! While a mount is busy, the client and the brick hosts keep their CPUs out of deep idle states.
//! They release the latency limit when the mount is idle.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tests::cluster::{Cluster, wait_until};

const DEVICE: &str = "/dev/cpu_dma_latency";
const WITHIN: Duration = Duration::from_secs(20);

/// Returns whether process `pid` holds a CPU latency limit. All test hosts share the same CPUs, so
/// this checks for an open descriptor rather than for the limit in effect.
fn holds_latency_limit(pid: u32) -> bool {
    let open = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    open.flatten()
        .any(|fd| fs::read_link(fd.path()).is_ok_and(|file| file == Path::new(DEVICE)))
}

#[test(devices(DEVICE))]
fn cpus_are_kept_awake_by_a_busy_mount_and_not_by_a_quiet_one() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("client", "gfs01,gfs02:/v01", "cpu-latency=any");
    let bricks = ["gfs01", "gfs02"].map(|host| cluster.host(host).brickd_pid().unwrap());
    let all = [bricks[0], bricks[1], mount.pid()];
    wait_until(
        WITHIN,
        "all busy processes hold a CPU latency limit",
        || {
            for _ in 0..50 {
                fs::write(mount.join("file"), "changed").unwrap();
                fs::write(other.join("other"), "changed").unwrap();
            }
            all.into_iter().all(holds_latency_limit)
        },
    );
    assert!(
        !holds_latency_limit(other.pid()),
        "a mount with cpu-latency=any holds a limit"
    );
    wait_until(
        WITHIN,
        "all idle processes release their CPU latency limit",
        || !all.into_iter().any(holds_latency_limit),
    );
    mount.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
