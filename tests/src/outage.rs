//! Runs real workloads through a brick outage: kills a brickd midway, restarts it, and checks that
//! both replicas end up identical.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::cluster::{Cluster, CommandOutput, Mount, RunningCommand, wait_until};
use crate::scale;

/// How long the brick stays offline.
const DOWNTIME: Duration = Duration::from_secs(2);
const MIDPOINT_TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT: Duration = Duration::from_secs(240);
const TIMEOUT_FULL: Duration = Duration::from_secs(40 * 60);

/// Returns the timeout for one workload at the current test scale.
pub fn workload_timeout() -> Duration {
    scale::pick(TIMEOUT, TIMEOUT_FULL)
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
pub fn verify_and_unmount(cluster: &Cluster, mount: Mount) {
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Runs `command`. Once `is_midway` returns true, kills brickd on the host `victim` and restarts it
/// two seconds later. Returns the command's output.
///
/// # Panics
/// If the command fails, times out, or exits before the outage, in which case nothing was tested.
#[track_caller]
pub fn run_with_outage(
    cluster: &Cluster,
    victim: &str,
    command: Command,
    timeout: Duration,
    mut is_midway: impl FnMut() -> bool,
) -> CommandOutput {
    let mut work = RunningCommand::start(command);
    wait_until(MIDPOINT_TIMEOUT, "the workload is half done", || {
        is_midway() || !work.is_running()
    });
    if !work.is_running() {
        panic!(
            "the workload finished before the brick was killed: {}",
            work.finish(timeout)
        );
    }
    let host = cluster.host(victim);
    host.kill_brickd();
    std::thread::sleep(DOWNTIME);
    host.start_brickd();
    let output = work.finish(timeout);
    assert!(
        output.status.success(),
        "workload failed with {victim} offline for {DOWNTIME:?}: {output}"
    );
    output
}

/// Counts the non-directory entries under the brick directory `dir` recursively, excluding
/// `.mortar`. Returns 0 if the directory does not exist.
pub fn files_below(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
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
