//! Namespace operations on files that continuously migrate between replica sets.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME};
use tests::scale;

const FILES: usize = 24;
const RUN_TIME: Duration = Duration::from_secs(14);
const RUN_TIME_FULL: Duration = Duration::from_secs(600);

fn name(number: usize) -> String {
    format!("file{number}")
}

/// Stats, reads and lists all files by path until the deadline `until`. Returns the number of
/// rounds.
fn read_loop(dir: &Path, until: Instant) -> usize {
    let mut rounds = 0;
    while Instant::now() < until {
        for number in 0..FILES {
            let path = dir.join(name(number));
            let size = fs::metadata(&path).map(|it| it.len());
            assert!(
                matches!(size, Ok(4)),
                "stat of {}: {size:?}",
                path.display()
            );
            let mut text = String::new();
            let file = File::open(&path).and_then(|mut file| file.read_to_string(&mut text));
            assert!(
                matches!(file, Ok(4)),
                "reading {}: {file:?}",
                path.display()
            );
        }
        let listed = fs::read_dir(dir).unwrap().count();
        assert_eq!(listed, FILES, "entries in {}", dir.display());
        rounds += 1;
    }
    rounds
}

/// Creates, appends to, renames, links and unlinks a file until the deadline `until`. Returns the
/// number of rounds.
fn modify_loop(dir: &Path, until: Instant) -> usize {
    let mut rounds = 0;
    while Instant::now() < until {
        let (file, other) = (dir.join(name(0)), dir.join("other"));
        fs::write(&file, format!("{rounds}")).unwrap();
        let mut log = File::options().append(true).open(&file).unwrap();
        log.write_all(b" and more").unwrap();
        drop(log);
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            format!("{rounds} and more")
        );
        fs::rename(&file, &other).unwrap();
        assert!(!file.exists() && other.exists());
        fs::hard_link(&other, &file).unwrap();
        fs::remove_file(&other).unwrap();
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            format!("{rounds} and more")
        );
        fs::remove_file(&file).unwrap();
        assert!(!file.exists());
        rounds += 1;
    }
    rounds
}

#[test(busy)]
fn entries_stay_visible_while_files_migrate_back_and_forth() {
    let cluster = Cluster::with_continuous_rebalance(&["client", "other"]);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let [one, two] = [mounts[0].path(), mounts[1].path()];
    for dir in ["read", "changed", "changed-there"] {
        fs::create_dir(one.join(dir)).unwrap();
    }
    for number in 0..FILES {
        fs::write(one.join("read").join(name(number)), "text").unwrap();
    }
    let until = Instant::now() + scale::pick(RUN_TIME, RUN_TIME_FULL);
    std::thread::scope(|scope| {
        for root in [one, two] {
            scope.spawn(move || {
                println!("{} rounds of lookups", read_loop(&root.join("read"), until))
            });
        }
        for dir in [one.join("changed"), two.join("changed-there")] {
            scope.spawn(move || println!("{} rounds of changes", modify_loop(&dir, until)));
        }
    });
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
