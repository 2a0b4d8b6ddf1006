//! Compares small operations with their floor: a file system that makes only the FUSE, TCP and disk calls
//! that two replicas need, and checks nothing. Both run in turn, and the medians are printed.

mod bare_fs;
mod bare_replica;
mod role;

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tests::cluster::{Cluster, wait_until};

use bare_replica::BLOCK;
use role::Role;

/// For its first 5 s, a primary keeps unlinked files as orphans. Most rounds must come later.
const ROUNDS: usize = 61;
const FILES: usize = 200;

/// How a row's work is run in each round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Run {
    Once,
    PerFile,
    /// After two untimed passes.
    Warm,
}

/// A name, and the work for one path.
type Row = (&'static str, Run, fn(&Path) -> std::io::Result<()>);

const WRITE_THROUGH: [Row; 6] = [
    ("create, 4 KiB, close", Run::PerFile, |path| {
        fs::write(path, BLOCK)
    }),
    ("open, read, close, warm", Run::Warm, |path| {
        File::open(path)?.read_exact_at(&mut [0; BLOCK.len()], 0)
    }),
    ("rename", Run::PerFile, |path| {
        fs::rename(path, path.with_extension("new"))
    }),
    ("stat of a missing name", Run::PerFile, |path| {
        fs::exists(path).map(drop)
    }),
    ("unlink", Run::PerFile, |path| {
        fs::remove_file(path.with_extension("new"))
    }),
    ("mkdir", Run::PerFile, |path| fs::create_dir(path)),
];

const WRITE_BEHIND: [Row; 2] = [
    ("the calls of tar x, 12 KiB", Run::PerFile, |path| {
        let mut file = File::create(path.with_extension("tar"))?;
        (0..3).try_for_each(|_| file.write_all(&BLOCK))?;
        file.set_modified(UNIX_EPOCH)?;
        fchown(&file, Some(1), Some(1))?;
        file.set_permissions(Permissions::from_mode(0o640))
    }),
    ("2,000 random writes, fsync", Run::Once, |path| {
        let file = File::create(path.with_extension("large"))?;
        (0..2_000).try_for_each(|at| file.write_all_at(&BLOCK, at * 7_919 % 30_000 * 4_096))?;
        file.sync_all()
    }),
];

fn compare(cluster: &Cluster, write_behind: &str, rows: &[Row]) {
    cluster
        .mortar(
            "gfs01",
            &format!("volume set v01 performance.write-behind {write_behind}"),
        )
        .ok();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let roots = [cluster.scratch_dir(write_behind), mount.join(write_behind)];
    fs::create_dir(&roots[1]).expect("create the directory");
    let role = if write_behind == "on" {
        Role::BufferingClient
    } else {
        Role::Client
    };
    let bare = role.command(&roots[0], bare_replica::start_pair(cluster, write_behind));
    let mut bare = bare.and_then(|mut it| it.spawn()).expect("start the floor");
    wait_until(Duration::from_secs(10), "the floor is mounted", || {
        roots[0].metadata().is_ok_and(|it| it.ino() == 1)
    });
    let mut times = vec![[Vec::new(), Vec::new()]; rows.len()];
    for round in 0..ROUNDS {
        for ((name, run, work), times) in rows.iter().zip(&mut times) {
            for (root, times) in roots.iter().zip(times) {
                let paths = if *run == Run::Once { 1 } else { FILES };
                let pass = || {
                    (0..paths).for_each(|it| work(&root.join(format!("{round}-{it}"))).expect(name))
                };
                if *run == Run::Warm {
                    (0..2).for_each(|_| pass());
                }
                let began = Instant::now();
                pass();
                times.push(began.elapsed() / paths as u32);
            }
        }
    }
    println!("write-behind {write_behind}:");
    for ((name, ..), times) in rows.iter().zip(times) {
        let [floor, mortar] = times.map(|mut it| *it.select_nth_unstable(ROUNDS / 2).1);
        let share = floor.div_duration_f64(mortar);
        println!(
            "  {name:28} floor {floor:>9.2?}   Mortar {mortar:>9.2?}   floor / Mortar {share:.2}"
        );
    }
    rustix::mount::unmount(&roots[0], rustix::mount::UnmountFlags::empty())
        .expect("unmount the floor");
    bare.wait().expect("reap the floor");
    mount.unmount();
}

fn main() {
    if let [_, role, dir] = &Vec::from_iter(std::env::args())[..]
        && let Some(role) = Role::from_argument(role)
    {
        return role.run(Path::new(dir)).expect("serve the floor");
    }
    let cluster = Cluster::two_hosts();
    compare(&cluster, "off", &WRITE_THROUGH);
    compare(&cluster, "on", &WRITE_BEHIND);
}
