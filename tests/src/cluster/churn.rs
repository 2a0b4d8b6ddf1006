//! Continuous rebalance in the background of any test: files migrate between the volume's replica
//! sets for the lifetime of the cluster. Enabled by `MORTAR_TEST_SETS=2 MORTAR_TEST_REBALANCE=1`.
//!
//! Each replica set has its own disks. A thread allocates ballast files next to the bricks of each
//! set in turn, so that disk usage is always unbalanced.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;

use super::{Cluster, VOLUME};
use crate::runner::Variant;

/// Size of each disk image: sparse, and larger than any test writes.
const DISK_MIB: u32 = 8 << 10;
/// Size of the ballast file on one disk.
const BALLAST_BYTES: u64 = 3 << 30;
/// How long the ballast stays on one replica set.
const FULL_FOR: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Handle of the thread that rotates the ballast. Dropping it stops the thread.
pub struct Churn {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Returns whether this test run uses continuous rebalance.
pub fn is_enabled() -> bool {
    Variant::Rebalance.is_active()
}

impl Cluster {
    /// Creates one disk per replica set on each of `peers`, and returns the `HOST:/PATH` of a brick
    /// on each disk, ordered by set.
    pub(super) fn bricks_with_disks(&self, peers: &[&str], sets: usize) -> Vec<String> {
        let of_set = |set| {
            let hosts = peers.iter().map(|peer| self.host(peer));
            hosts.map(move |host| host.disk_of_set(set, DISK_MIB))
        };
        (0..sets).flat_map(of_set).collect()
    }

    /// Returns whether continuous rebalance was started, in which case a file may be in any replica
    /// set at any time.
    pub fn has_continuous_rebalance(&self) -> bool {
        self.churn.get().is_some()
    }

    /// Starts a continuous rebalance that migrates files of every size between the replica sets.
    /// `replica_count` is the number of bricks per set.
    pub(super) fn start_continuous_rebalance(&self, bricks: &[String], replica_count: usize) {
        let host = &self.hosts()[0];
        for args in [
            "cluster.rebal-throttle aggressive",
            "cluster.rebal-min-file-size 0",
        ] {
            host.mortar(&format!("volume set {VOLUME} {args}")).ok();
        }
        host.mortar(&format!("volume rebalance {VOLUME} start"))
            .ok();
        let ballast = |brick: &String| {
            let (_, path) = brick.split_once(':').expect("HOST:/PATH");
            PathBuf::from(path).with_file_name("ballast")
        };
        let sets: Vec<Vec<PathBuf>> = bricks
            .chunks(replica_count)
            .map(|set| set.iter().map(ballast).collect())
            .collect();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || rotate_ballast(&sets, &stopped));
        let churn = Churn {
            stop,
            thread: Some(thread),
        };
        assert!(
            self.churn.set(churn).is_ok(),
            "continuous rebalance was already started"
        );
    }

    /// Stops the continuous rebalance, if there is one.
    pub fn stop_continuous_rebalance(&self) {
        if let Some(churn) = self.churn.get() {
            churn.stop.store(true, Ordering::Relaxed);
            let stop = format!("volume rebalance {VOLUME} stop");
            // The command fails if the rebalance is already stopped.
            println!("{}", self.hosts()[0].mortar(&stop));
        }
    }

    /// Returns the number of files that the current primaries have migrated to other replica sets.
    #[track_caller]
    pub fn files_migrated(&self) -> u64 {
        let args = format!("--json volume rebalance {VOLUME} status");
        let status: Value = serde_json::from_str(&self.hosts()[0].mortar(&args).ok()).unwrap();
        let sets = status["sets"].as_array().expect("`sets` is not an array");
        sets.iter().map(|set| set["files"].as_u64().unwrap()).sum()
    }

    /// Prints the rebalance status to the test output if continuous rebalance was started.
    pub(super) fn print_rebalance_status(&self) {
        if self.churn.get().is_some() {
            let args = format!("volume rebalance {VOLUME} status");
            println!("{}", self.hosts()[0].mortar(&args));
        }
    }
}

fn rotate_ballast(sets: &[Vec<PathBuf>], stopped: &AtomicBool) {
    for full in sets.iter().cycle() {
        for path in sets.iter().flatten() {
            // The disks may already be in teardown.
            let Ok(file) = File::create(path) else { return };
            if full.contains(path) {
                let _ = fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES);
            }
        }
        let since = Instant::now();
        while since.elapsed() < FULL_FOR {
            if stopped.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Churn {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
