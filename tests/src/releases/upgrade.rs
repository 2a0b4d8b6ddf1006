//! A rolling upgrade from the last release, while a client of that release works.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::SOURCE;
use super::sample::{self, Features};
use super::stored::{PEERS, RestoredCluster, manifest_of};
use crate::cluster::{VOLUME, wait_until};

/// The rounds of work that must succeed between two steps of the upgrade.
const ROUNDS_PER_STEP: u64 = 200;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Upgrades a pool of the release `version`, whose programs are in the directory `programs`, to this
/// build. Returns the number of rounds of work.
///
/// # Panics
/// If the client sees an error, or the volume's content changes.
pub fn run(version: &str, programs: &Path) -> u64 {
    let opened = RestoredCluster::empty();
    let cluster = &opened.cluster;
    let (old, _disks) = sample::create(cluster, Features::of(version), programs);
    fs::create_dir(old.join("work")).unwrap();
    let without_work = |manifest: String| {
        let lines = manifest.lines().filter(|it| !it.starts_with("\"work"));
        Vec::from_iter(lines.map(str::to_owned))
    };
    let before = without_work(manifest_of(old.path()));
    let rounds = AtomicU64::new(0);
    let work = || {
        let round = rounds.load(Ordering::Relaxed).to_string();
        fs::write(old.join("work/new"), &round).unwrap();
        fs::rename(old.join("work/new"), old.join("work/last")).unwrap();
        assert_eq!(fs::read_to_string(old.join("work/last")).unwrap(), round);
        rounds.fetch_add(1, Ordering::Relaxed);
    };
    let wait_for_work = || {
        let target = rounds.load(Ordering::Relaxed) + ROUNDS_PER_STEP;
        wait_until(TIMEOUT, "the old client works", || {
            rounds.load(Ordering::Relaxed) >= target
        });
    };
    std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            for host in PEERS.map(|it| cluster.host(it)) {
                wait_for_work();
                host.stop_brickd();
                wait_for_work();
                host.use_programs(None);
                host.start_brickd();
                cluster.wait_in_sync(VOLUME);
            }
            wait_for_work();
        });
        while !upgrade.is_finished() {
            work();
        }
    });
    cluster.host("client").use_programs(None);
    let new = cluster.mount("client", SOURCE, "");
    assert_eq!(without_work(manifest_of(new.path())), before);
    fs::write(new.join("work/last"), "new client").unwrap();
    let seen = fs::read_to_string(old.join("work/last")).unwrap();
    assert_eq!(seen, "new client");
    cluster.assert_volume_check_clean(VOLUME);
    rounds.into_inner()
}
