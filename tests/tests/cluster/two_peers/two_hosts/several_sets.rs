//! Two hosts with two replica sets each: one may be lost at any time, and after a cut all sets go on with
//! the bricks of the same host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::*;

const BRICKS: [&str; 2] = ["one", "two"];
const FOLDERS: usize = 8;
/// Longer than it takes to notice that a host is silent.
const SILENT_FOR: Duration = Duration::from_secs(12);

fn cluster(others: &[&str]) -> Cluster {
    let cluster = Cluster::new(&[&SIDES, others].concat());
    let bricks = BRICKS.map(|brick| SIDES.map(|host| cluster.host(host).brick_spec(brick)));
    cluster.found_with(&SIDES, &bricks.concat(), 2);
    cluster
}

/// Folders of the root, which lie in both sets, with a file each.
fn fill(root: &Path) {
    for number in 0..FOLDERS {
        let folder = root.join(format!("folder{number}"));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("file"), "before").unwrap();
    }
}

/// Changes names in the root and in folders of both sets, and syncs them.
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

/// Whether all that [`work`] did is there, and nothing else.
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

/// The number of each set's epoch, and how many copies are in sync in it.
fn epochs(host: &Host) -> Vec<(u64, usize)> {
    let view = host.view().expect("a view of the registry");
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
        rounds_go_on("work has begun");
        for host in SIDES.map(|host| cluster.host(host)) {
            host.kill_brickd();
            rounds_go_on("work goes on without a host that died");
            host.start_brickd();
            cluster.wait_in_sync(VOLUME);
            // A host that is gone without a word: its partner has no proof.
            let partner = cluster.host(other(host));
            let before = epochs(partner);
            host.cut_link();
            thread::sleep(SILENT_FOR);
            rounds_go_on("work goes on without a host that is silent");
            host.restore_link();
            // It was left in one epoch and comes back in the next. Until then both say that they are in sync.
            wait_until(WITHIN, "the host that was silent is healed", || {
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

/// Cuts the hosts off from each other until both have gone on alone.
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

/// The host whose bricks are closed.
fn closed_host(cluster: &Cluster) -> &'static str {
    let mut closed = Vec::new();
    wait_until(WITHIN, "all bricks of one host are closed", || {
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
            let what = "all that is there is of the host that goes on";
            wait_until(WITHIN, what, || has_work_of(mount.path(), base));
        }
        // Choosing the closed host discards these too.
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
            let what = "all that is there is of the host that was chosen";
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
        wait_until(WITHIN, "the work is there", || {
            has_work_of(mount.path(), SIDES[0])
        });
    }
    cluster.assert_check_finds_nothing(VOLUME);
    mounts.into_iter().for_each(Mount::unmount);
    cluster.assert_logs_clean(&[CLOSED]);
}
