//! While a mount is busy, its client and the bricks' hosts keep their CPUs from sleeping deeply;
//! when it is quiet they may sleep again.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tests::cluster::{Cluster, wait_until};

const DEVICE: &str = "/dev/cpu_dma_latency";
const WITHIN: Duration = Duration::from_secs(20);

/// Whether a process holds a limit. Its CPUs are those of every host here.
fn holds(pid: u32) -> bool {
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
    wait_until(WITHIN, "a busy process lets its CPUs sleep", || {
        for _ in 0..50 {
            fs::write(mount.join("file"), "changed").unwrap();
            fs::write(other.join("other"), "changed").unwrap();
        }
        all.into_iter().all(holds)
    });
    assert!(!holds(other.pid()), "a mount that may not keeps them awake");
    wait_until(WITHIN, "a quiet process keeps CPUs awake", || {
        !all.into_iter().any(holds)
    });
    mount.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
