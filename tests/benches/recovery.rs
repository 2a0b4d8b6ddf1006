//! The time until replicas with many small files are in sync again.
//!
//! `cargo bench -p tests --bench recovery -- [FILES...]` heals a brick that has missed 5,000 files. It
//! then grows the volume to each number of files, 30,000 by default, and kills both bricks.
//! `MORTAR_TEST_BIN_DIR` selects another release, and `TMPDIR` the disk.

use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

const FILES_PER_DIR: usize = 1_000;
const MISSED_DIRS: usize = 5;
const ROUNDS: usize = 5;
/// Delays between the end of a copy and the kill. Bricks compare only what changed recently.
const DELAYS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(20)];
const TIMEOUT: Duration = Duration::from_secs(600);

fn write_files(cluster: &Cluster, mount: &Mount, prefix: &str, dirs: Range<usize>) {
    for number in dirs {
        cluster.reset_watchdog();
        let dir = mount.join(format!("{prefix}{number}"));
        fs::create_dir(&dir).expect("create a directory");
        for file in 0..FILES_PER_DIR {
            fs::write(dir.join(file.to_string()), [b'x'; 4096]).expect("write a file");
        }
    }
}

fn wait_in_sync(cluster: &Cluster) {
    wait_until(TIMEOUT, "the replicas are in sync", || {
        cluster.reset_watchdog();
        cluster.host("gfs03").in_sync(VOLUME).is_ok()
    });
}

/// Returns the median time from the start of a brick that has missed files until it is in sync.
fn heal_missed_files(cluster: &Cluster, mount: &Mount) -> Duration {
    let backup = cluster.host("gfs02");
    let mut times = Vec::from_iter((0..ROUNDS).map(|round| {
        backup.kill_brickd();
        let dirs = round * MISSED_DIRS..(round + 1) * MISSED_DIRS;
        write_files(cluster, mount, "missed", dirs);
        // Both bricks share a disk, and the heal must not pay for flushing the source.
        rustix::fs::sync();
        let started = Instant::now();
        backup.start_brickd();
        wait_in_sync(cluster);
        started.elapsed()
    }));
    times.sort();
    times[ROUNDS / 2]
}

/// Kills and restarts both bricks. Returns the times until they serve, and until they are in sync.
fn restart_both(cluster: &Cluster, mount: &Mount) -> [Duration; 2] {
    let hosts = ["gfs01", "gfs02"].map(|it| cluster.host(it));
    hosts.iter().for_each(|it| it.kill_brickd());
    let started = Instant::now();
    hosts.iter().for_each(|it| it.start_brickd());
    fs::write(mount.join("probe"), "x").expect("write after the restart");
    let serves = started.elapsed();
    wait_in_sync(cluster);
    [serves, started.elapsed()]
}

fn main() {
    let mut sizes = Vec::from_iter(std::env::args().filter_map(|it| it.parse::<usize>().ok()));
    if sizes.is_empty() {
        sizes = vec![30_000];
    }
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs03:/v01", "");
    let missed = MISSED_DIRS * FILES_PER_DIR;
    let heal = heal_missed_files(&cluster, &mount);
    println!("{missed} missed files: in sync after {heal:.2?}");
    drop((mount, cluster));

    for delay in DELAYS {
        let cluster = Cluster::three_peers();
        let mount = cluster.mount("client", "gfs03:/v01", "");
        let mut written = 0;
        for files in &sizes {
            let dirs = files / FILES_PER_DIR;
            write_files(&cluster, &mount, "copied", written..dirs);
            written = dirs;
            std::thread::sleep(delay);
            let [serves, in_sync] = restart_both(&cluster, &mount);
            println!(
                "{files} files, both bricks killed {delay:?} after the copy: \
                 serving after {serves:.2?}, in sync after {in_sync:.2?}"
            );
        }
    }
}
