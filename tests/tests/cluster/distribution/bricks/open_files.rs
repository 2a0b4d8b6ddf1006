//! Files migrate to a new replica set while applications keep them open.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, links_in, wait_until};
use tests::locks::range;
use tests::mapping::{Access, Mapping};
use tests::outage::StopWhenDropped;
use tests::pattern;
use tests::random::Random;
use tests::runner::Variant;
use tests::scale;
use tests::sqlite::Sqlite;

use super::writer::{TIMEOUT, brick_dir};

/// Size of each brick's disk.
const DISK_MIB: u32 = 1200;
/// Files that are held open throughout the migration.
const NAMES: [&str; 9] = [
    "image", "log", "locked", "flocked", "mapped", "idle", "removed", "renamed", "cut",
];
const DATABASE: &str = "rows.db";
const BYTES: usize = 16 << 20;
/// Number of files that only fill the disk. They are too small to migrate, so they cannot take the
/// place of an open file that has to be retried.
const OTHERS: usize = 60;
const OTHER_BYTES: usize = 4 << 20;
const BLOCK: usize = 4096;
/// Maximum write latency while the file migrates. An idle machine needs a few milliseconds.
const WRITE_LATENCY_MAX: Duration = Duration::from_secs(2);

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

/// Writes and verifies random blocks through one descriptor until `stop` is set. Returns the
/// expected content and the highest write latency.
fn random_io(file: &File, stop: &AtomicBool) -> (Vec<u8>, Duration) {
    let mut expected = pattern::blocks(0, BYTES);
    let mut random = Random::of_this_run();
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        scale::pace();
        let at = random.below(BYTES / BLOCK) * BLOCK;
        let block = [random.below(256) as u8; BLOCK];
        let began = Instant::now();
        file.write_all_at(&block, at as u64).unwrap();
        longest = longest.max(began.elapsed());
        expected[at..at + BLOCK].copy_from_slice(&block);
        let at = random.below(BYTES / BLOCK) * BLOCK;
        let mut actual = [0; BLOCK];
        file.read_exact_at(&mut actual, at as u64).unwrap();
        assert!(
            actual == expected[at..at + BLOCK],
            "wrong data in the block at offset {at}"
        );
        if random.below(50) == 0 {
            file.sync_data().unwrap();
        }
    }
    (expected, longest)
}

/// Truncates `file`, writes at random offsets (also past EOF) and reads it back until `stop` is
/// set. Truncated data must not reappear.
fn truncate_and_verify(file: &File, stop: &AtomicBool) {
    let mut random = Random::of_this_run();
    let mut expected = pattern::blocks(NAMES.len() - 1, BYTES);
    while !stop.load(Ordering::Relaxed) {
        // Keep it large enough to migrate.
        let end = BYTES / 2 + random.below(BYTES / 2);
        let at = random.below(BYTES - BLOCK);
        file.set_len(end as u64).unwrap();
        expected.truncate(end);
        // Give the migration a chance to copy the file while it is truncated.
        std::thread::sleep(Duration::from_millis(random.between(0, 60)));
        let block = [random.below(256) as u8; BLOCK];
        file.write_all_at(&block, at as u64).unwrap();
        expected.resize(expected.len().max(at + BLOCK), 0);
        expected[at..at + BLOCK].copy_from_slice(&block);
        let from = random.below(expected.len());
        let mut actual = vec![0; (expected.len() - from).min(1 << 20)];
        file.read_exact_at(&mut actual, from as u64).unwrap();
        assert!(
            actual == expected[from..from + actual.len()],
            "wrong data in the truncated file, from offset {from}"
        );
    }
    let mut actual = vec![0; expected.len()];
    file.read_exact_at(&mut actual, 0).unwrap();
    assert!(actual == expected, "wrong data in the truncated file");
}

/// Appends numbered lines prefixed with `prefix` through one descriptor until `stop` is set. Returns
/// the number of lines.
fn append(path: &Path, prefix: char, stop: &AtomicBool) -> usize {
    let mut log = File::options().append(true).open(path).unwrap();
    let lines = (0..).take_while(|_| !stop.load(Ordering::Relaxed));
    lines
        .map(|number| {
            let line = format!("{prefix}{number:07}\n");
            log.write_all(line.as_bytes()).unwrap();
            scale::pace();
        })
        .count()
}

/// Inserts one row per transaction until `stop` is set. Returns the number of rows.
fn insert(database: &Path, stop: &AtomicBool) -> usize {
    let mut sqlite = Sqlite::start(database).unwrap();
    let rows = (0..).take_while(|_| !stop.load(Ordering::Relaxed));
    rows.map(|row| {
        let sql = format!("INSERT INTO rows VALUES ({row}, randomblob(2000)); SELECT changes();");
        assert_eq!(sqlite.query(&sql).unwrap(), "1");
        scale::pace();
    })
    .count()
}

/// Tries to take the test's byte-range lock on `file`. Returns whether a conflicting lock prevented
/// it.
fn is_lock_contended(file: &File) -> bool {
    range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 100, 10) == Err(rustix::io::Errno::AGAIN)
}

#[test(also(Sqlite), busy, long)]
fn open_files_migrate_while_primaries_are_killed() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client", "other"]);
    let disk = |host: &str| cluster.host(host).small_disk(DISK_MIB, "noatime");
    let bricks = [disk("gfs01"), disk("gfs02")];
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03", "gfs04"], &bricks, 2);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let [one, two] = [mounts[0].join("tree"), mounts[1].join("tree")];
    fs::create_dir(&one).unwrap();
    for (number, name) in NAMES.iter().enumerate() {
        fs::write(one.join(name), pattern::blocks(number, BYTES)).unwrap();
    }
    fs::write(one.join("log"), []).unwrap();
    // The initial lines have the same length as the appended ones.
    let mut log = File::options().append(true).open(one.join("log")).unwrap();
    log.write_all(&b"0       \n".repeat(BYTES / 9)).unwrap();
    drop(log);
    for number in 0..OTHERS {
        let other = one.join(format!("other{number}"));
        fs::write(other, pattern::blocks(number, OTHER_BYTES)).unwrap();
    }
    let database = Variant::Sqlite.is_active().then(|| one.join(DATABASE));
    if let Some(database) = &database {
        let begin = "CREATE TABLE rows (id INTEGER PRIMARY KEY, bytes BLOB); \
                     CREATE TABLE ballast AS SELECT randomblob(8000000) AS bytes; SELECT 'made';";
        assert_eq!(
            Sqlite::start(database).unwrap().query(begin).unwrap(),
            "made"
        );
    }

    let open_here = |name: &str| open(&one.join(name));
    let (image, to_truncate) = (open_here("image"), open_here("cut"));
    let (locked, flocked) = (open_here("locked"), open_here("flocked"));
    range(&locked, libc::F_OFD_SETLK, libc::F_WRLCK, 100, 10).unwrap();
    flocked.lock().unwrap();
    let other_side = open(&two.join("locked"));
    let other_flock = open(&two.join("flocked"));
    let mapping = Mapping::new(&open_here("mapped"), BYTES, Access::Write).unwrap();
    let (idle, removed, renamed) = (
        open_here("idle"),
        open_here("removed"),
        open_here("renamed"),
    );
    let inode = image.metadata().unwrap().ino();

    let mortar = |words: &str| cluster.mortar("gfs02", &format!("volume {words}"));
    let new = [disk("gfs03"), disk("gfs04")];
    mortar(&format!("add-brick {VOLUME} {} force", new.join(" "))).ok();
    let old: PathBuf = brick_dir(&bricks[1]).join("tree");
    let all: Vec<&str> = NAMES
        .into_iter()
        .chain(database.as_ref().map(|_| DATABASE))
        .collect();
    let migrated_count = || all.iter().filter(|name| !old.join(name).exists()).count();
    let stop = AtomicBool::new(false);
    let (written, longest, lines, rows) = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let writer = scope.spawn(|| random_io(&image, &stop));
        let truncator = scope.spawn(|| truncate_and_verify(&to_truncate, &stop));
        let appenders = [(&one, 'a'), (&two, 'b')];
        let appenders = appenders.map(|(at, prefix)| {
            let (log, stop) = (at.join("log"), &stop);
            scope.spawn(move || append(&log, prefix, stop))
        });
        let inserter = database
            .as_ref()
            .map(|it| scope.spawn(|| insert(it, &stop)));
        let fails = || {
            let appends = appenders.iter().any(|it| it.is_finished());
            let inserts = inserter.iter().any(|it| it.is_finished());
            writer.is_finished() || truncator.is_finished() || inserts || appends
        };
        mortar(&format!("set {VOLUME} cluster.rebal-throttle aggressive")).ok();
        mortar(&format!("set {VOLUME} cluster.rebal-min-file-size 5MB")).ok();
        mortar(&format!("rebalance {VOLUME} start")).ok();
        for (moved, host) in [(1, "gfs01"), (3, "gfs03")] {
            wait_until(TIMEOUT, "files migrate", || migrated_count() >= moved);
            cluster.host(host).kill_brickd();
            cluster.host(host).start_brickd();
        }
        let mut stored = 0;
        wait_until(TIMEOUT, "all open files have migrated", || {
            stored += 1;
            mapping.store(stored * 5000 % BYTES, &[stored as u8]);
            assert!(is_lock_contended(&other_side) && other_flock.try_lock().is_err());
            fails() || migrated_count() == all.len()
        });
        stop.store(true, Ordering::Relaxed);
        let (written, longest) = writer.join().unwrap();
        truncator.join().unwrap();
        let lines = appenders.map(|it| it.join().unwrap());
        (
            written,
            longest,
            lines,
            inserter.map(|it| it.join().unwrap()),
        )
    });
    println!("the longest write took {} ms", longest.as_millis());
    assert!(longest < WRITE_LATENCY_MAX * 4, "{longest:?}");

    // Verify the files through the old descriptors, and by path on the other mount.
    assert!(fs::read(two.join("image")).unwrap() == written);
    assert_eq!(image.metadata().unwrap().ino(), inode);
    let log = fs::read_to_string(two.join("log")).unwrap();
    for (prefix, count) in [('a', lines[0]), ('b', lines[1])] {
        let of_one = log.lines().filter(|line| line.starts_with(prefix));
        let expected = (0..count).map(|number| format!("{prefix}{number:07}"));
        assert!(of_one.eq(expected), "lines of {prefix}");
    }
    if let Some(rows) = rows {
        let count = Sqlite::start(&two.join(DATABASE))
            .unwrap()
            .query_lines::<2>("SELECT count(*) FROM rows; PRAGMA integrity_check;")
            .unwrap();
        assert_eq!(count, [rows.to_string(), "ok".to_owned()]);
    }
    let stored = mapping.load(0, BYTES);
    mapping.sync().unwrap();
    assert!(fs::read(two.join("mapped")).unwrap() == stored);
    assert!(is_lock_contended(&other_side) && other_flock.try_lock().is_err());
    drop((locked, flocked));
    // close(2) releases locks asynchronously, so another mount may still see them briefly.
    wait_until(TIMEOUT, "the locks are released", || {
        !is_lock_contended(&other_side) && other_flock.try_lock().is_ok()
    });
    fs::remove_file(two.join("removed")).unwrap();
    fs::rename(two.join("renamed"), two.join("new-name")).unwrap();
    for (name, file) in [
        ("idle", &idle),
        ("removed", &removed),
        ("renamed", &renamed),
    ] {
        let number = NAMES.iter().position(|it| *it == name).unwrap();
        let mut actual = Vec::new();
        (&*file).read_to_end(&mut actual).unwrap();
        assert!(actual == pattern::blocks(number, BYTES), "{name}");
        file.write_all_at(b"end", BYTES as u64).unwrap();
        file.sync_all().unwrap();
    }
    assert_eq!(removed.metadata().unwrap().nlink(), 0);
    assert!(fs::read(two.join("new-name")).unwrap().ends_with(b"end"));
    drop((
        to_truncate,
        image,
        mapping,
        idle,
        removed,
        renamed,
        other_side,
        other_flock,
    ));
    fs::remove_dir_all(&one).unwrap();
    // With all descriptors closed, the deleted files must be freed.
    let files = || {
        let remote_dir = brick_dir(&new[0]).join(".mortar-set-1");
        links_in(remote_dir).count()
    };
    wait_until(TIMEOUT, "removed files are freed", || files() == 0);
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
