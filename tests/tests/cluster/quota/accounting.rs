//! The counted usage equals a recount, whatever has happened meanwhile.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{TryRecvError, channel};

use libc::{EEXIST, EISDIR, ENOENT, ENOTDIR, ENOTEMPTY, EPERM, EXDEV};
use tests::cluster::{Cluster, FileSystem, PowerCutSymptom, VOLUME, cut_power, wait_until};
use tests::random::Random;
use tests::scale;

use super::{PEERS, SOON, SOURCE, errno, recount, volume, wait_for_usage};

const DIRECTORIES: usize = 6;
const OPEN_FILES_MAX: usize = 5;

fn random_change(top: &Path, random: &mut Random, open: &mut Vec<File>) -> std::io::Result<()> {
    let [path, other] = [(); 2].map(|()| {
        top.join(format!(
            "{}/{}",
            random.below(DIRECTORIES),
            random.below(25)
        ))
    });
    let size = random.between(0, 40_000);
    match random.below(12) {
        0..=2 => fs::write(path, vec![1; size as usize]),
        3 => fs::hard_link(path, other),
        4 | 5 => fs::rename(path, other),
        6 => File::options().write(true).open(path)?.set_len(size),
        7 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(path)),
        8 => {
            open.insert(0, File::create(&path)?);
            open.truncate(OPEN_FILES_MAX);
            fs::remove_file(path)
        }
        9 => open.iter().try_for_each(|it| it.write_all_at(b"x", size)),
        10 => fs::create_dir(&path)
            .and_then(|()| std::os::unix::fs::symlink("x", path.join("symlink"))),
        _ => fs::remove_dir_all(path),
    }
}

/// Runs `events` beside random changes. Its argument waits for some more changes.
fn under_load(top: &Path, events: impl FnOnce(&dyn Fn())) {
    (0..DIRECTORIES).for_each(|it| fs::create_dir_all(top.join(it.to_string())).unwrap());
    let done = &AtomicU64::new(0);
    std::thread::scope(|scope| {
        let (_running, stopped) = channel::<()>();
        scope.spawn(move || {
            let (mut random, mut open) = (Random::of_this_run(), Vec::new());
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let outcome = errno(random_change(top, &mut random, &mut open));
                assert!(
                    [0, ENOENT, EEXIST, EISDIR, ENOTDIR, ENOTEMPTY, EPERM, EXDEV]
                        .contains(&outcome),
                    "errno {outcome}"
                );
                done.fetch_add(1, Relaxed);
                scale::pace();
            }
        });
        events(&|| {
            let target = done.load(Relaxed) + scale::pick(150, 3_000);
            wait_until(5 * SOON, "the load makes progress", || {
                done.load(Relaxed) >= target
            });
        });
    });
}

#[test]
fn usage_equals_a_recount_after_failovers_power_cuts_and_a_rebalance() {
    let cluster = Cluster::with_power_disks(3, FileSystem::Ext4);
    let (hosts, mut random) = (
        ["gfs01", "gfs02"].map(|it| cluster.host(it)),
        Random::of_this_run(),
    );
    let mortar = |words: &str| cluster.mortar("gfs03", &format!("volume {words}")).ok();
    let mount = cluster.mount("client", SOURCE, "");
    under_load(&mount.join("tenant"), |work| {
        work();
        (0..DIRECTORIES).for_each(|it| {
            fs::write(mount.join(format!("tenant/{it}/large")), vec![1; 4 << 20]).unwrap()
        });
        mortar("quota v01 enable");
        mortar("quota v01 limit-usage /tenant 1GB");
        work();
        hosts[0].kill_brickd();
        work();
        hosts[0].start_brickd();
        cluster.wait_in_sync(VOLUME);
        mortar(&format!(
            "add-brick v01 {} force",
            ["gfs01", "gfs03"]
                .map(|it| cluster.host(it).disk_of_set(1, 1024))
                .join(" ")
        ));
        cluster.wait_in_sync(VOLUME);
        mortar("rebalance v01 start");
        wait_until(SOON, "files have migrated", || {
            let bricks = cluster.host("gfs03").volume_status(VOLUME).unwrap().bricks;
            bricks
                .iter()
                .flat_map(|it| &it.relocations)
                .any(|it| it.files > 0)
        });
        cut_power(&hosts[1..], PowerCutSymptom::ClosedConnections, &mut random);
        work();
        hosts[1].power_on();
        cluster.wait_in_sync(VOLUME);
    });
    wait_for_usage(&cluster, "/tenant", recount(&mount.join("tenant")));
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn scans_and_a_drain_under_load_miss_nothing() {
    let (cluster, mount) = volume(3);
    under_load(&mount.join("tenant"), |work| {
        work();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                cluster
                    .mortar("gfs03", "volume quota v01 limit-usage /tenant 1GB")
                    .ok()
            });
            let scanner = cluster.primary(VOLUME);
            wait_until(SOON, "the scan begins", || {
                cluster
                    .volume(VOLUME)
                    .quotas
                    .is_some_and(|it| !it.projects.is_empty())
            });
            scanner.kill_brickd();
            work();
            scanner.start_brickd();
        });
        cluster.wait_in_sync(VOLUME);
        let first_set = Vec::from_iter(
            PEERS[..2]
                .iter()
                .map(|it| format!("{it}:{}", cluster.brick(it).display())),
        )
        .join(" ");
        let remove = |step| {
            cluster.mortar(
                "gfs03",
                &format!("volume remove-brick v01 {first_set} {step}"),
            )
        };
        remove("start").ok();
        wait_until(2 * SOON, "the set is drained", || {
            remove("status").ok().contains("completed")
        });
    });
    wait_for_usage(&cluster, "/tenant", recount(&mount.join("tenant")));
    cluster.assert_volume_check_clean(VOLUME);
}
