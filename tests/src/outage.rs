//! Runs real workloads through a brick outage: kills a brickd midway, restarts it, and checks that
//! both replicas end up identical.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::cluster::{Cluster, Mount, Ran, Running, wait_until};
use crate::scale;

/// How long the brick stays offline.
const AWAY: Duration = Duration::from_secs(2);
const MIDDLE_WITHIN: Duration = Duration::from_secs(300);
const WITHIN: Duration = Duration::from_secs(240);
const WITHIN_FULL: Duration = Duration::from_secs(40 * 60);

/// Returns the timeout for one workload at the current test scale.
pub fn within() -> Duration {
    scale::pick(WITHIN, WITHIN_FULL)
}

/// Creates a cluster with a started replica-2 volume, and mounts the volume.
#[track_caller]
pub fn mounted() -> (Cluster, Mount) {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    (cluster, mount)
}

/// Waits for the heal, asserts that the bricks are identical, unmounts, and asserts that the logs
/// are clean.
#[track_caller]
pub fn end(cluster: &Cluster, mount: Mount) {
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Runs `command`. Once `middle` returns true, kills brickd on the host `victim` and restarts it
/// two seconds later. Returns the command's output.
///
/// # Panics
/// If the command fails, times out, or exits before the outage, in which case nothing was tested.
#[track_caller]
pub fn through_an_outage(
    cluster: &Cluster,
    victim: &str,
    command: Command,
    within: Duration,
    mut middle: impl FnMut() -> bool,
) -> Ran {
    let mut work = Running::start(command);
    wait_until(MIDDLE_WITHIN, "the workload is half done", || {
        middle() || !work.is_running()
    });
    if !work.is_running() {
        panic!(
            "the workload finished before the brick was killed: {}",
            work.finish(within)
        );
    }
    let host = cluster.host(victim);
    host.kill_brickd();
    std::thread::sleep(AWAY);
    host.start_brickd();
    let ran = work.finish(within);
    assert!(
        ran.status.success(),
        "workload failed with {victim} offline for {AWAY:?}: {ran}"
    );
    ran
}

/// Counts the non-directory entries under the brick directory `folder` recursively, excluding
/// `.mortar`. Returns 0 if the directory does not exist.
pub fn files_below(folder: &Path) -> usize {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name() != ".mortar")
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => files_below(&entry.path()),
            Ok(_) => 1,
            Err(_) => 0,
        })
        .sum()
}

/// Returns the size of `file` in bytes, or 0 if it does not exist.
pub fn size_of(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |meta| meta.len())
}

/// Sets a stop flag when dropped, so that workers polling the flag stop even if the test panics.
pub struct StopWhenDropped<'a>(pub &'a AtomicBool);

impl Drop for StopWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
