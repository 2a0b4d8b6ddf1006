//! Two hosts that share two replica sets. Either host may fail at any time, and after a network
//! partition all sets continue from the bricks of the same host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::*;

const BRICKS: [&str; 2] = ["one", "two"];
const FOLDERS: usize = 8;
/// Longer than the timeout for detecting an unresponsive host.
const SILENT_FOR: Duration = Duration::from_secs(12);

fn cluster(others: &[&str]) -> Cluster {
    let cluster = Cluster::new(&[&SIDES, others].concat());
    let bricks = BRICKS.map(|brick| SIDES.map(|host| cluster.host(host).brick_spec(brick)));
    cluster.found_with(&SIDES, &bricks.concat(), 2);
    cluster
}

/// Creates top-level directories, distributed over both sets, with one file each.
fn fill(root: &Path) {
    for number in 0..FOLDERS {
        let folder = root.join(format!("folder{number}"));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("file"), "before").unwrap();
    }
}

/// Creates, fsyncs, renames and overwrites files in the root directory and in directories of both
/// sets. `by` tags their names and content.
fn work(root: &Path, by: &str) {
    for number in 0..FOLDERS {
        let folder = root.join(format!("folder{number}"));
        let new = root.join(format!("{by}-{number}"));
        fs::write(&new, by).unwrap();
        File::open(&new).unwrap().sync_all().unwrap();
        fs::rename(&new, folder.join(by)).unwrap();
        fs::write(folder.join("file"), by).unwrap();
        fs::write(root.join(format!("{by}-stays-{number}")), by).unwrap();
    }
}

/// Returns whether `root` contains exactly the result of [`work`] with the tag `by`.
fn has_work_of(root: &Path, by: &str) -> bool {
    let text = |path: PathBuf| fs::read_to_string(path).ok();
    let names = fs::read_dir(root).unwrap().flatten();
    let names: Vec<String> = names
        .map(|entry| entry.file_name().into_string().unwrap())
        .filter(|name| name != ".split-brain")
        .collect();
    names.len() == 2 * FOLDERS
        && (0..FOLDERS).all(|number| {
            let folder = root.join(format!("folder{number}"));
            let stays = root.join(format!("{by}-stays-{number}"));
            fs::read_dir(&folder).unwrap().count() == 2
                && [folder.join("file"), folder.join(by), stays]
                    .into_iter()
                    .all(|path| text(path).as_deref() == Some(by))
        })
}

/// Returns each set's epoch number and its count of in-sync replicas.
fn epochs(host: &Host) -> Vec<(u64, usize)> {
    let view = host.view().expect("read the registry view");
    let epochs = view.volumes[VOLUME].sets.iter().flat_map(|set| &set.epoch);
    epochs
        .map(|epoch| (epoch.number, epoch.in_sync.len()))
        .collect()
}

#[test]
fn no_program_notices_that_a_host_is_lost() {
    let cluster = cluster(&["client"]);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    fill(mount.path());
    let ends = AtomicBool::new(false);
    thread::scope(|scope| {
        let works = scope.spawn(|| {
            let mut rounds = 0;
            while !ends.load(Ordering::Relaxed) {
                work(mount.path(), "worker");
                rounds += 1;
            }
            rounds
        });
        let rounds_go_on = |what: &str| {
            let newest = || fs::metadata(mount.join("worker-stays-7")).and_then(|it| it.modified());
            let before = newest().ok();
            wait_until(WITHIN, what, || newest().ok() > before);
        };
        rounds_go_on("the workload has started");
        for host in SIDES.map(|host| cluster.host(host)) {
            host.kill_brickd();
            rounds_go_on("the workload continues after a host is killed");
            host.start_brickd();
            cluster.wait_in_sync(VOLUME);
            // The host becomes unreachable, so its peer has no proof of death.
            let partner = cluster.host(other(host));
            let before = epochs(partner);
            host.cut_link();
            thread::sleep(SILENT_FOR);
            rounds_go_on("the workload continues while a host is unreachable");
            host.restore_link();
            // One epoch evicts the host and the next readmits it. Until then, both hosts report
            // being in sync.
            wait_until(WITHIN, "the unreachable host is healed", || {
                let now = epochs(partner);
                let mut sets = now.iter().zip(&before);
                sets.all(|((now, copies), (before, _))| *now >= before + 2 && *copies == 2)
            });
        }
        ends.store(true, Ordering::Relaxed);
        assert!(works.join().unwrap() > 0);
    });
    assert!(has_work_of(mount.path(), "worker"));
    cluster.wait_healed(VOLUME);
    cluster.assert_check_finds_nothing(VOLUME);
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

/// Partitions the hosts, runs `work` on each mount, and reconnects them after both have continued
/// standalone.
fn apart(cluster: &Cluster, mounts: &[Mount; 2], work: impl Fn(&Mount, &str) + Sync) {
    cluster.host("gfs01").cut_link();
    thread::scope(|scope| {
        for (mount, by) in mounts.iter().zip(SIDES) {
            scope.spawn(|| work(mount, by));
        }
    });
    thread::sleep(SILENT_FOR);
    cluster.host("gfs01").restore_link();
}

/// Waits until all bricks of one host are fenced, and returns that host's name.
fn closed_host(cluster: &Cluster) -> &'static str {
    let mut closed = Vec::new();
    wait_until(WITHIN, "all bricks of one host are fenced", || {
        let status = status(cluster.host("gfs01"));
        let lines = status.lines().filter(|line| line.contains("split-brain"));
        let lines: Vec<&str> = lines.collect();
        closed = SIDES
            .into_iter()
            .filter(|host| {
                let of_host = |brick: &&str| {
                    let spec = cluster.host(host).brick_spec(brick);
                    lines.iter().any(|line| line.contains(&spec))
                };
                BRICKS.iter().all(of_host)
            })
            .collect();
        closed.len() == 1 && lines.len() >= BRICKS.len()
    });
    closed[0]
}

#[test(long)]
fn after_a_cut_all_sets_go_on_with_the_bricks_of_one_host() {
    for keeps_base in [true, false] {
        let cluster = cluster(&[]);
        let mounts = SIDES.map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
        fill(mounts[0].path());
        apart(&cluster, &mounts, |mount, by| work(mount.path(), by));
        let closed = closed_host(&cluster);
        let base = other(cluster.host(closed));
        for mount in &mounts {
            let what = "the volume has exactly the surviving host's changes";
            wait_until(WITHIN, what, || has_work_of(mount.path(), base));
        }
        // Choosing the fenced host would discard these later changes too.
        for number in 0..FOLDERS {
            let later = format!("folder{number}/later");
            fs::write(mounts[0].join(&later), "").unwrap();
            let info = format!("volume heal {VOLUME} info split-brain");
            let listed = cluster.host(base).mortar(&info).ok();
            assert!(listed.contains("/later"), "{listed}");
            fs::remove_file(mounts[0].join(&later)).unwrap();
        }
        let chosen = if keeps_base { base } else { closed };
        let spec = cluster.host(chosen).brick_spec(BRICKS[1]);
        let choose = format!("volume heal {VOLUME} split-brain source-brick {spec}");
        cluster.host(base).mortar(&choose).ok();
        cluster.wait_healed(VOLUME);
        for mount in &mounts {
            let what = "the volume has exactly the chosen host's changes";
            wait_until(WITHIN, what, || has_work_of(mount.path(), chosen));
        }
        cluster.assert_check_finds_nothing(VOLUME);
        mounts.into_iter().for_each(Mount::unmount);
    }
}

#[test]
fn a_host_that_changed_nothing_alone_is_healed_without_asking() {
    let cluster = cluster(&[]);
    let mounts = SIDES.map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    fill(mounts[0].path());
    cluster.wait_in_sync(VOLUME);
    apart(&cluster, &mounts, |mount, by| {
        if by == SIDES[0] {
            work(mount.path(), by);
        }
    });
    cluster.wait_healed(VOLUME);
    for mount in &mounts {
        wait_until(WITHIN, "the changes are visible on the mount", || {
            has_work_of(mount.path(), SIDES[0])
        });
    }
    cluster.assert_check_finds_nothing(VOLUME);
    mounts.into_iter().for_each(Mount::unmount);
    cluster.assert_logs_clean(&[CLOSED]);
}
