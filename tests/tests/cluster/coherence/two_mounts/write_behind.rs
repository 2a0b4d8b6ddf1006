//! Buffered writes, on a volume with `performance.write-behind on`.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{Instant, UNIX_EPOCH};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use tests::cluster::{VOLUME, signal_process};

use super::*;

/// A call that must flush the file.
type Barrier<'a> = &'a dyn Fn(&File);

fn on_brick(pair: &Pair, name: &str) -> Vec<u8> {
    fs::read(pair.cluster.brick("gfs01").join(name)).unwrap()
}

/// Creates `name` on the first mount. Its content, "old", has not reached the bricks when `then` returns.
/// `undo` reverts `then` before another attempt.
fn buffered_file(pair: &Pair, name: &str, then: impl Fn(), undo: impl Fn()) -> File {
    let mut buffered = None;
    wait_until(END_WITHIN, "a write is buffered", || {
        ignore_enoent(fs::remove_file(pair.one.join(name))).unwrap();
        let file = buffered.insert(File::create(pair.one.join(name)).unwrap());
        file.write_all(b"old").unwrap();
        then();
        let is_buffered = on_brick(pair, name).is_empty();
        if !is_buffered {
            undo();
        }
        is_buffered
    });
    buffered.unwrap()
}

fn pair_with_write_behind() -> Pair {
    let pair = Pair::new();
    pair.cluster
        .mortar("gfs01", "volume set v01 performance.write-behind on")
        .ok();
    pair
}

#[test]
fn buffered_changes_are_seen_by_both_mounts_and_flushed_in_time() {
    let pair = pair_with_write_behind();
    let buffered = |name| buffered_file(&pair, name, || (), || ());
    for mount in [&pair.one, &pair.two] {
        let _file = buffered("read");
        assert_eq!(fs::read(mount.join("read")).unwrap(), b"old");
        let file = buffered("stat");
        file.set_modified(UNIX_EPOCH).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o604))
            .unwrap();
        let seen = fs::metadata(mount.join("stat")).unwrap();
        assert_eq!(
            (seen.len(), seen.mtime(), seen.mode() & 0o777),
            (3, 0, 0o604)
        );
    }
    let lock = File::create(pair.one.join("lock")).unwrap();
    BY_FLOCK(&lock, FlockOperation::LockExclusive).unwrap();
    let barriers: [(&str, Barrier<'_>); 5] = [
        ("close", &|file| drop(file.try_clone())),
        ("fsync", &|file| file.sync_all().unwrap()),
        ("unlock", &|_| {
            BY_FLOCK(&lock, FlockOperation::Unlock).unwrap()
        }),
        ("rename", &|_| {
            fs::rename(pair.one.join("read"), pair.one.join("moved")).unwrap()
        }),
        ("unlink", &|_| {
            fs::remove_file(pair.one.join("moved")).unwrap()
        }),
    ];
    for (name, barrier) in barriers {
        let file = buffered(name);
        barrier(&file);
        assert_eq!(on_brick(&pair, name), b"old", "after {name}");
    }
    drop(lock);
    pair.verify_and_unmount();
}

#[test(guarantee)]
fn late_writes_of_a_stopped_client_do_not_replace_newer_data() {
    let pair = pair_with_write_behind();
    let client = pair.one.pid();
    let resume = || signal_process(client, Signal::CONT);
    wait_until(END_WITHIN, "a late write is refused", || {
        let file = buffered_file(
            &pair,
            "file",
            || signal_process(client, Signal::STOP),
            resume,
        );
        fs::write(pair.two.join("file"), "new").unwrap();
        resume();
        let synced = file.sync_all();
        let published = fs::hard_link(pair.one.join("file"), pair.one.join("link"))
            .and_then(|()| fs::remove_file(pair.one.join("link")));
        assert_eq!(published.is_ok(), synced.is_ok());
        let [other, damaged] = ["other", "file"].map(|it| pair.one.join(it));
        fs::write(&other, "new").unwrap();
        let exchanged = renameat_with(CWD, other, CWD, damaged, RenameFlags::EXCHANGE);
        assert_eq!(exchanged.is_ok(), synced.is_ok());
        assert_eq!(on_brick(&pair, "file"), b"new");
        assert_eq!(fs::read(pair.one.join("file")).unwrap(), b"new");
        // It succeeds if it was already in flight.
        synced.is_err_and(|it| it.raw_os_error() == Some(libc::EIO))
    });
}

#[test(guarantee)]
fn overlapping_batches_survive_a_failover() {
    const BLOCK_BYTES: usize = 100_000;
    let pair = pair_with_write_behind();
    let primary = pair.cluster.primary(VOLUME);
    let file = buffered_file(&pair, "file", || (), || ());
    let mut expected = vec![0; 31 * BLOCK_BYTES];
    file.set_len(expected.len() as u64).unwrap();
    for round in 0..200 {
        let offset = round * 777_777 % (30 * BLOCK_BYTES);
        let block = &mut expected[offset..][..BLOCK_BYTES];
        block.fill(round as u8);
        file.write_all_at(block, offset as u64).unwrap();
        if round == 180 {
            primary.kill_brickd();
        }
    }
    assert!(fs::read(pair.two.join("file")).unwrap() == expected);
    file.sync_all().unwrap();
    drop(file);

    primary.start_brickd();
    pair.cluster.assert_healed_and_equal();
}

/// Returns a file with a buffered write, whose client is stopped.
fn file_of_stopped_client(pair: &Pair, client: u32) -> File {
    let signal = |signal| signal_process(client, signal);
    buffered_file(
        pair,
        "file",
        || signal(Signal::STOP),
        || signal(Signal::CONT),
    )
}

/// Starts to fetch the size of that file on the second mount.
fn spawn_reader(pair: &Pair) -> JoinHandle<u64> {
    let path = pair.two.join("file");
    std::thread::spawn(move || fs::metadata(path).unwrap().len())
}

#[test(timed)]
fn a_writer_that_fails_with_the_primary_does_not_break_the_pause_limit() {
    let pair = pair_with_write_behind();
    let (client, primary) = (pair.one.pid(), pair.cluster.primary(VOLUME));
    let _file = file_of_stopped_client(&pair, client);
    let began = Instant::now();
    primary.freeze_brickd();
    spawn_reader(&pair).join().unwrap();
    let pause = began.elapsed();
    signal_process(client, Signal::CONT);
    primary.thaw_brickd();
    assert!(pause < Duration::from_secs(10), "paused for {pause:?}");
}

#[test]
fn a_late_chmod_does_not_undo_a_newer_one() {
    let pair = pair_with_write_behind();
    let (client, [here, there]) = (pair.one.pid(), pair.paths("file"));
    let chmod = |path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    let file = buffered_file(&pair, "file", || (), || ());
    file.set_permissions(fs::Permissions::from_mode(0o666))
        .unwrap();
    signal_process(client, Signal::STOP);
    chmod(there, 0o600);
    signal_process(client, Signal::CONT);
    assert_eq!(fs::metadata(here).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn a_clean_stop_waits_for_buffered_writes() {
    let pair = pair_with_write_behind();
    drop(buffered_file(&pair, "file", || (), || ()));
    // A descriptor in this process would be flushed by the exec of `volume start`, and block it.
    let writer = std::process::Command::new("env")
        .args([
            "--default-signal=INT",
            "LC_ALL=C",
            "dd",
            "if=/dev/zero",
            "bs=1",
        ])
        .arg(format!("of={}", pair.one.join("file").display()))
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    wait_until(END_WITHIN, "dd is writing", || {
        on_brick(&pair, "file").len() > 1000
    });
    for command in ["volume stop v01", "volume start v01"] {
        pair.cluster.mortar("gfs01", command).ok();
    }
    rustix::process::kill_process(rustix::process::Pid::from_child(&writer), Signal::INT).unwrap();
    let report = String::from_utf8(writer.wait_with_output().unwrap().stderr).unwrap();
    let (acknowledged, _) = report
        .lines()
        .find(|it| it.contains(" copied"))
        .unwrap()
        .split_once(' ')
        .unwrap();
    let stored = fs::read(pair.two.join("file")).unwrap().len();
    assert!(
        stored >= acknowledged.parse().unwrap(),
        "{stored} bytes after {report}"
    );
}
