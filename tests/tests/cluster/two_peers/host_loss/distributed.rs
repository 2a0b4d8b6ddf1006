//! Two hosts that share two replica sets. After a network partition, all sets continue
//! from the bricks of the same host.

use std::thread;

use super::*;

const BRICKS: [&str; 2] = ["one", "two"];
const DIRS: usize = 8;
/// Longer than the timeout for detecting an unresponsive host.
const PARTITION_TIME: Duration = Duration::from_secs(12);

fn cluster() -> Cluster {
    let cluster = Cluster::new(&SIDES);
    let bricks = BRICKS.map(|brick| SIDES.map(|host| cluster.host(host).brick_spec(brick)));
    cluster.bootstrap_with_bricks(&SIDES, &bricks.concat(), 2);
    cluster
}

/// Creates top-level directories, distributed over both sets, with one file each.
fn populate(root: &Path) {
    for number in 0..DIRS {
        let dir = root.join(format!("folder{number}"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("file"), "before").unwrap();
    }
}

/// Creates, fsyncs, renames and overwrites files in the root directory and in directories of both
/// sets. `tag` tags their names and content.
fn work(root: &Path, tag: &str) {
    for number in 0..DIRS {
        let dir = root.join(format!("folder{number}"));
        let new = root.join(format!("{tag}-{number}"));
        fs::write(&new, tag).unwrap();
        File::open(&new).unwrap().sync_all().unwrap();
        fs::rename(&new, dir.join(tag)).unwrap();
        fs::write(dir.join("file"), tag).unwrap();
        fs::write(root.join(format!("{tag}-stays-{number}")), tag).unwrap();
    }
}

/// Returns whether `root` contains exactly the result of [`work`] with the tag `tag`.
fn has_work_of(root: &Path, tag: &str) -> bool {
    let text = |path: PathBuf| fs::read_to_string(path).ok();
    let names = fs::read_dir(root).unwrap().flatten();
    let names: Vec<String> = names
        .map(|entry| entry.file_name().into_string().unwrap())
        .filter(|name| name != ".split-brain")
        .collect();
    names.len() == 2 * DIRS
        && (0..DIRS).all(|number| {
            let dir = root.join(format!("folder{number}"));
            let stays = root.join(format!("{tag}-stays-{number}"));
            fs::read_dir(&dir).unwrap().count() == 2
                && [dir.join("file"), dir.join(tag), stays]
                    .into_iter()
                    .all(|path| text(path).as_deref() == Some(tag))
        })
}

/// Partitions the hosts, runs `work` on each mount, and reconnects them after both have continued
/// standalone.
fn diverge(cluster: &Cluster, mounts: &[Mount; 2], work: impl Fn(&Mount, &str) + Sync) {
    cluster.host("gfs01").cut_link();
    thread::scope(|scope| {
        for (mount, tag) in mounts.iter().zip(SIDES) {
            scope.spawn(|| work(mount, tag));
        }
    });
    thread::sleep(PARTITION_TIME);
    cluster.host("gfs01").restore_link();
}

/// Waits until all bricks of one host are fenced, and returns that host's name.
fn fenced_host(cluster: &Cluster) -> &'static str {
    let mut fenced = Vec::new();
    wait_until(TIMEOUT, "all bricks of one host are fenced", || {
        let status = volume_status(cluster.host("gfs01"));
        let lines = status.lines().filter(|line| line.contains("split-brain"));
        let lines: Vec<&str> = lines.collect();
        fenced = SIDES
            .into_iter()
            .filter(|host| {
                let of_host = |brick: &&str| {
                    let spec = cluster.host(host).brick_spec(brick);
                    lines.iter().any(|line| line.contains(&spec))
                };
                BRICKS.iter().all(of_host)
            })
            .collect();
        fenced.len() == 1 && lines.len() >= BRICKS.len()
    });
    fenced[0]
}

#[test(long)]
fn after_a_partition_all_sets_continue_from_the_same_host() {
    for keeps_survivor in [true, false] {
        let cluster = cluster();
        let mounts = SIDES.map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
        populate(mounts[0].path());
        let open = [0, 1].map(|side| File::open(mounts[side].join("folder0/file")).unwrap());
        diverge(&cluster, &mounts, |mount, tag| work(mount.path(), tag));
        let fenced = fenced_host(&cluster);
        let survivor = other_host_name(cluster.host(fenced));
        for mount in &mounts {
            let what = "the volume has exactly the surviving host's changes";
            wait_until(TIMEOUT, what, || has_work_of(mount.path(), survivor));
        }
        // Choosing the fenced host would discard these later changes too.
        for number in 0..DIRS {
            let later = format!("folder{number}/later");
            fs::write(mounts[0].join(&later), "").unwrap();
            let info = format!("volume heal {VOLUME} info split-brain");
            let listed = cluster.host(survivor).mortar(&info).ok();
            assert!(listed.contains("/later"), "{listed}");
            fs::remove_file(mounts[0].join(&later)).unwrap();
        }
        let chosen = if keeps_survivor { survivor } else { fenced };
        let spec = cluster.host(chosen).brick_spec(BRICKS[1]);
        let choose = format!("volume heal {VOLUME} split-brain source-brick {spec}");
        cluster.host(survivor).mortar(&choose).ok();
        cluster.wait_healed(VOLUME);
        for mount in &mounts {
            let what = "the volume has exactly the chosen host's changes";
            wait_until(TIMEOUT, what, || has_work_of(mount.path(), chosen));
        }
        for (file, side) in open.into_iter().zip(SIDES) {
            // The fenced side's changes were out of reach for a time, even if it was chosen.
            let errno = file.sync_all().err().and_then(|it| it.raw_os_error());
            let has_lost = side != chosen || side == fenced;
            assert_eq!(errno, has_lost.then_some(libc::EIO), "fsync on {side}");
        }
        cluster.assert_volume_check_clean(VOLUME);
        mounts.into_iter().for_each(Mount::unmount);
    }
}
