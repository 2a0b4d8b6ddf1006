//! Leases whose holder or primary fails.

use std::io::{Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::process::Signal;
use tests::cluster::{VOLUME, signal_process};

use super::*;

/// Stops the client of `mount`, runs `work`, and returns the size that stat(2) then reports for `path`.
/// The call starts while the client is stopped, so that its kernel could answer from the cache.
fn size_after_stall(mount: &Mount, path: &Path, work: impl FnOnce()) -> u64 {
    let client = mount.pid();
    fs::metadata(path).unwrap();
    signal_process(client, Signal::STOP);
    work();
    std::thread::scope(|scope| {
        scope.spawn(|| signal_process(mount.pid(), Signal::CONT));
        fs::metadata(path).unwrap().len()
    })
}

#[test(timed)]
fn a_stopped_reader_delays_a_writer_for_one_term() {
    let pair = Pair::new();
    let paths = ["a", "b", "c", "d"].map(|name| pair.paths(name));
    let files = paths
        .each_ref()
        .map(|[here, _]| File::create(here).unwrap());
    paths.iter().for_each(|[_, there]| assert!(there.exists()));
    let mut took = Duration::ZERO;
    let size = size_after_stall(&pair.two, &paths[0][1], || {
        let began = Instant::now();
        files.iter().for_each(|file| file.set_len(7).unwrap());
        took = began.elapsed();
    });
    tests::report::measurement(&format!(
        "four changes waited {took:?} for a stopped reader"
    ));
    assert_eq!(size, 7);
    assert!(
        took < Duration::from_secs(1),
        "waited more than once: {took:?}"
    );
    drop(files);
    pair.verify_and_unmount();
}

#[test]
fn a_failover_neither_outdates_a_cache_nor_detaches_a_bind_mount() {
    let pair = Pair::new();
    let ([here, there], [_, covered]) = (pair.paths("file"), pair.paths("covered"));
    let file = File::create(here).unwrap();
    fs::write(&covered, "").unwrap();
    mount_bind("/dev/null", &covered).unwrap();
    let primary = pair.cluster.primary(VOLUME);
    let size = size_after_stall(&pair.two, &there, || {
        primary.kill_brickd();
        file.set_len(7).unwrap();
    });
    assert_eq!(size, 7);
    assert_ne!(fs::metadata(&covered).unwrap().rdev(), 0);
    unmount(&covered, UnmountFlags::empty()).unwrap();
}

#[test]
fn a_file_opened_without_a_request_survives_its_removal() {
    let pair = Pair::new();
    // A new primary frees no file during its grace period.
    let [probe, _] = pair.paths("probe");
    wait_until(END_WITHIN, "an unlink frees a closed file at once", || {
        fs::write(&probe, "").unwrap();
        let on_brick = File::open(pair.cluster.brick("gfs01").join("probe")).unwrap();
        fs::remove_file(&probe).unwrap();
        on_brick.metadata().unwrap().nlink() == 0
    });
    let open = |name: &str| {
        fs::write(pair.one.join(name), name).unwrap();
        (name.to_owned(), File::open(pair.two.join(name)).unwrap())
    };
    let mut files = vec![open("unlinked here")];
    fs::remove_file(pair.two.join("unlinked here")).unwrap();
    files.extend([open("replaced here"), open("unlinked there")]);
    fs::remove_file(pair.one.join("unlinked there")).unwrap();
    fs::write(pair.two.join("new"), "").unwrap();
    fs::rename(pair.two.join("new"), pair.two.join("replaced here")).unwrap();
    files.push(open("unlinked during a stall"));
    size_after_stall(&pair.two, pair.two.path(), || {
        fs::remove_file(pair.one.join("unlinked during a stall")).unwrap();
    });
    for (name, file) in files {
        assert_eq!(file.metadata().unwrap().nlink(), 0, "{name}");
        assert_eq!(std::io::read_to_string(file).unwrap(), name);
    }
    pair.verify_and_unmount();
}

#[test]
fn a_dentry_that_this_mount_renamed_is_recalled_under_its_new_name() {
    let pair = Pair::new();
    let [here, there] = pair.paths("new");
    fs::write(pair.two.join("old"), "").unwrap();
    fs::hard_link(pair.two.join("old"), pair.two.join("other link")).unwrap();
    fs::rename(pair.two.join("old"), &there).unwrap();
    fs::remove_file(here).unwrap();
    assert!(!there.exists());
    pair.verify_and_unmount();
}

#[test(busy)]
fn concurrent_readers_see_every_append_and_no_padding() {
    let pair = Pair::new();
    follow_appends(&pair, "read-only", File::options().read(true));
    follow_appends(&pair, "read-write", File::options().read(true).write(true));
}

fn follow_appends(pair: &Pair, name: &str, options: &fs::OpenOptions) {
    const APPENDS: u64 = 1_000;
    const RECORD: [u8; 8] = *b"1234567\n";
    let [here, there] = pair.paths(name);
    let mut log = File::options()
        .create(true)
        .append(true)
        .open(here)
        .unwrap();
    let appended = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let file = options.open(&there).unwrap();
                while let count @ ..APPENDS = appended.load(Ordering::SeqCst) {
                    let mut tail = [0; 64];
                    let len = file
                        .read_at(&mut tail, count.saturating_sub(1) * 8)
                        .unwrap();
                    assert!(len > 0 || count == 0, "record {count} is missing");
                    assert!(
                        tail[..len].chunks(8).all(|it| it == RECORD),
                        "{:?}",
                        &tail[..len]
                    );
                }
            });
        }
        for count in 1..=APPENDS {
            log.write_all(&RECORD).unwrap();
            appended.store(count, Ordering::SeqCst);
        }
    });
}

#[test(also(WriteBehind))]
fn a_mounts_own_writes_do_not_hide_a_truncate() {
    let pair = Pair::new();
    let [here, there] = pair.paths("file");
    let truncate = |len| {
        File::options()
            .write(true)
            .open(&there)
            .and_then(|it| it.set_len(len))
            .unwrap()
    };
    let mut file = File::create_new(&here).unwrap();
    file.write_all(&[1; 2000]).unwrap();
    truncate(1000);
    assert_eq!(file.seek(SeekFrom::End(0)).unwrap(), 1000);
    let mut log = File::options().append(true).open(&here).unwrap();
    truncate(500);
    log.write_all(&[2; 600]).unwrap();
    assert_eq!(file.seek(SeekFrom::End(0)).unwrap(), 1100);
}

#[test]
fn a_mounts_own_changes_do_not_hide_an_overwrite() {
    let pair = Pair::new();
    let [here, there] = pair.paths("file");
    let writer = File::create(here).unwrap();
    writer.write_all_at(&[1; 8192], 0).unwrap();
    let (file, mut byte) = (
        File::options().read(true).write(true).open(there).unwrap(),
        [0],
    );
    file.read_exact_at(&mut byte, 0).unwrap();
    writer.write_all_at(&[2], 0).unwrap();
    file.write_all_at(&[3], 8192).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    file.read_exact_at(&mut byte, 0).unwrap();
    assert_eq!(byte, [2]);
}

/// The kernel sends RELEASE in the background, so it races with the unlink.
#[test]
fn an_unlink_right_after_a_cached_read_returns() {
    let pair = Pair::new();
    let workers = ["a", "b", "c", "d"].map(|name| {
        let directory = pair.one.join(name);
        fs::create_dir(&directory).unwrap();
        let path = directory.join("file");
        std::thread::spawn(move || {
            for _ in 0..tests::scale::pick(300, 10_000) {
                fs::write(&path, "x").unwrap();
                assert_eq!(fs::read(&path).unwrap(), b"x");
                fs::remove_file(&path).unwrap();
            }
        })
    });
    for worker in workers {
        wait_until(END_WITHIN, "every unlink returns", || worker.is_finished());
        worker.join().unwrap();
    }
}
