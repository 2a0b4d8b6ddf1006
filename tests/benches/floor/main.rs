//! Compares small operations with their floor: a file system that makes only the FUSE, TCP and disk calls
//! that two replicas need, and checks nothing. Both run in turn, and the medians are printed.

mod bare_fs;
mod bare_replica;

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Instant, UNIX_EPOCH};

use tests::cluster::Cluster;

use bare_fs::BareFs;
use bare_replica::BLOCK;

const ROUNDS: usize = 15;
const FILES: usize = 200;

/// A name, the number of paths per round, and the work for one path.
type Row = (&'static str, usize, fn(&Path) -> std::io::Result<()>);

const WRITE_THROUGH: [Row; 5] = [
    ("create, 4 KiB, close", FILES, |path| fs::write(path, BLOCK)),
    ("rename", FILES, |path| {
        fs::rename(path, path.with_extension("new"))
    }),
    ("lookup", FILES, |path| fs::exists(path).map(drop)),
    ("unlink", FILES, |path| {
        fs::remove_file(path.with_extension("new"))
    }),
    ("mkdir", FILES, |path| fs::create_dir(path)),
];

const WRITE_BEHIND: [Row; 2] = [
    ("the calls of tar x, 12 KiB", FILES, |path| {
        let mut file = File::create(path.with_extension("tar"))?;
        (0..3).try_for_each(|_| file.write_all(&BLOCK))?;
        file.set_modified(UNIX_EPOCH)?;
        fchown(&file, Some(1), Some(1))?;
        file.set_permissions(Permissions::from_mode(0o640))
    }),
    ("1,000 scattered writes", 1, |path| {
        let file = File::create(path.with_extension("large"))?;
        (0..1_000).try_for_each(|at| file.write_all_at(&BLOCK, at * 7_919 % 30_000 * 4_096))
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
    let batch_max = if write_behind == "on" { 64 } else { 1 };
    let bare = BareFs::new(bare_replica::start_pair(cluster, write_behind), batch_max);
    let bare =
        fuser::spawn_mount(bare, &roots[0], &fuser::Config::default()).expect("mount the floor");
    let mut times = vec![[Vec::new(), Vec::new()]; rows.len()];
    for round in 0..ROUNDS {
        for ((name, paths, work), times) in rows.iter().zip(&mut times) {
            for (root, times) in roots.iter().zip(times) {
                let began = Instant::now();
                (0..*paths).for_each(|it| work(&root.join(format!("{round}-{it}"))).expect(name));
                times.push(began.elapsed() / *paths as u32);
            }
        }
    }
    println!("write-behind {write_behind}:");
    for ((name, ..), times) in rows.iter().zip(times) {
        let [floor, mortar] = times.map(|mut it| *it.select_nth_unstable(ROUNDS / 2).1);
        let share = floor.div_duration_f64(mortar);
        println!(
            "  {name:28} floor {floor:>9.1?}   Mortar {mortar:>9.1?}   floor / Mortar {share:.2}"
        );
    }
    bare.umount_and_join().expect("unmount the floor");
    mount.unmount();
}

fn main() {
    let cluster = Cluster::two_hosts();
    compare(&cluster, "off", &WRITE_THROUGH);
    compare(&cluster, "on", &WRITE_BEHIND);
}
