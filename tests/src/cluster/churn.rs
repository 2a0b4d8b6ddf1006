//! A volume of several replica sets whose files move to and fro for as long as the cluster lives, whatever a test does
//! with it: `MORTAR_TEST_SETS=2 MORTAR_TEST_REBALANCE=1`.
//!
//! Each set has disks of its own. Beside its bricks another program seems to fill them, once those of one set and then
//! those of another, so that the rebalance always has something to even out.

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

/// Of each disk: sparse, and more than any test writes.
const DISK_MIB: u32 = 8 << 10;
/// What the other program takes of one.
const BALLAST_BYTES: u64 = 3 << 30;
/// How long it leaves the disks of a set full.
const FULL_FOR: Duration = Duration::from_secs(6);
const LOOK: Duration = Duration::from_millis(50);

/// The other program. It ends when this is dropped.
pub struct Churn {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Whether this run of tests has all files move.
pub fn is_wanted() -> bool {
    Variant::Rebalance.is_active()
}

impl Cluster {
    /// gfs01 and gfs02 with a volume of two replica sets whose files move, and hosts of these names for clients.
    #[track_caller]
    pub fn with_files_that_move(clients: &[&str]) -> Self {
        let peers = ["gfs01", "gfs02"];
        let hosts: Vec<&str> = peers.iter().chain(clients).copied().collect();
        let cluster = Cluster::new(&hosts);
        let bricks = cluster.bricks_with_disks(&peers, 2);
        cluster.found_with(&peers, &bricks, peers.len());
        cluster.have_files_move(&bricks, peers.len());
        cluster
    }

    /// Bricks for so many sets over these hosts, each on a disk of its own.
    pub(super) fn bricks_with_disks(&self, peers: &[&str], sets: usize) -> Vec<String> {
        let of_set = |set| {
            let hosts = peers.iter().map(|peer| self.host(peer));
            hosts.map(move |host| host.disk_of_set(set, DISK_MIB))
        };
        (0..sets).flat_map(of_set).collect()
    }

    /// Whether files may lie in any brick at any time.
    pub fn files_move(&self) -> bool {
        self.churn.get().is_some()
    }

    /// Has the files of the volume move, all that there are, to and fro.
    pub(super) fn have_files_move(&self, bricks: &[String], copies: usize) {
        let host = &self.hosts()[0];
        for words in [
            "cluster.rebal-throttle aggressive",
            "cluster.rebal-min-file-size 0",
        ] {
            host.mortar(&format!("volume set {VOLUME} {words}")).ok();
        }
        host.mortar(&format!("volume rebalance {VOLUME} start"))
            .ok();
        let ballast = |brick: &String| {
            let (_, path) = brick.split_once(':').expect("HOST:/PATH");
            PathBuf::from(path).with_file_name("ballast")
        };
        let sets: Vec<Vec<PathBuf>> = bricks
            .chunks(copies)
            .map(|set| set.iter().map(ballast).collect())
            .collect();
        let stop = Arc::new(AtomicBool::new(false));
        let ended = stop.clone();
        let thread = std::thread::spawn(move || fill_in_turn(&sets, &ended));
        let churn = Churn {
            stop,
            thread: Some(thread),
        };
        assert!(self.churn.set(churn).is_ok(), "a cluster has one volume");
    }

    /// Files stay where they are from now on.
    pub fn end_moves(&self) {
        if let Some(churn) = self.churn.get() {
            churn.stop.store(true, Ordering::Relaxed);
            let stop = format!("volume rebalance {VOLUME} stop");
            // It may have been stopped before.
            println!("{}", self.hosts()[0].mortar(&stop));
        }
    }

    /// How many files the current primaries have migrated to other sets.
    #[track_caller]
    pub fn files_migrated(&self) -> u64 {
        let words = format!("--json volume rebalance {VOLUME} status");
        let status: Value = serde_json::from_str(&self.hosts()[0].mortar(&words).ok()).unwrap();
        let sets = status["sets"].as_array().expect("a list of sets");
        sets.iter().map(|set| set["files"].as_u64().unwrap()).sum()
    }

    /// What has moved, for the log of a test.
    pub(super) fn say_what_moved(&self) {
        if self.churn.get().is_some() {
            let words = format!("volume rebalance {VOLUME} status");
            println!("{}", self.hosts()[0].mortar(&words));
        }
    }
}

fn fill_in_turn(sets: &[Vec<PathBuf>], ended: &AtomicBool) {
    for full in sets.iter().cycle() {
        for path in sets.iter().flatten() {
            // The disks may be on their way out.
            let Ok(file) = File::create(path) else { return };
            if full.contains(path) {
                let _ = fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES);
            }
        }
        let since = Instant::now();
        while since.elapsed() < FULL_FOR {
            if ended.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(LOOK);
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
