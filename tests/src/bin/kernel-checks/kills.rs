//! Kills the client of the first mount again and again, while programs use it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};
use tests::client_processes::kill_worker;

const RECORDS_PER_KILL: usize = 20;
/// Three FUSE requests.
const LARGE_APPEND_WORDS: usize = 280_000;
/// More than one getdents(2) returns.
const LISTED_FILES: usize = 150;
/// The rival asks for the lock only this soon after a request of the holder. In emulation, a series of
/// restarts can take so long that the holder counts as silent, and rightly loses the lock.
const CONTEND_FOR: Duration = Duration::from_secs(2);

pub fn programs_see_only_pauses(dirs @ [one, two]: &[PathBuf; 2], records: usize) {
    ["list", "a", "b"]
        .iter()
        .for_each(|it| fs::create_dir_all(one.join(it)).unwrap());
    (0..LISTED_FILES).for_each(|it| fs::write(one.join(format!("list/{it:0250}")), "").unwrap());
    let mut listing = fs::read_dir(one.join("list")).unwrap();
    listing.next().unwrap().unwrap();
    let unnamed = [
        File::create_new(one.join("gone")),
        File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_TMPFILE)
            .open(one),
    ]
    .map(Result::unwrap);
    fs::remove_file(one.join("gone")).unwrap();
    fs::copy("/bin/sh", one.join("sh")).unwrap();
    let mut shell = Command::new(one.join("sh"))
        .current_dir(one.join("a"))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    fs::remove_file(two.join("sh")).unwrap();
    let [held, waiting, rival] = [one, one, two].map(|it| File::create(it.join("lock")).unwrap());
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let is_over = &AtomicBool::new(false);
    let contend = |_: &_, _| {
        let began = Instant::now();
        waiting.set_len(0).unwrap();
        while began.elapsed() < CONTEND_FOR && !is_over.load(Ordering::Relaxed) {
            assert_eq!(
                flock(&rival, FlockOperation::NonBlockingLockShared),
                Err(rustix::io::Errno::AGAIN)
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    let steps: [&(dyn Fn(_, _) + Sync); 4] =
        [&append, &append_asynchronously, &change_names, &contend];
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| flock(&waiting, FlockOperation::LockExclusive).unwrap());
        let programs = steps.map(|step| {
            scope.spawn(move || {
                (0..)
                    .take_while(|_| !is_over.load(Ordering::Relaxed))
                    .for_each(|round| step(dirs, round))
            })
        });
        for kill in (1..=(records / RECORDS_PER_KILL) as u64)
            .take_while(|_| !programs.iter().any(|it| it.is_finished()))
        {
            // Some die in their replay, and some before it.
            let (thread, delay_ms) = match kill % 10 {
                3 => ("fuse-", 0),
                5 => ("view", 0),
                _ => ("fuse-", kill * 37 % 120),
            };
            kill_worker(
                one.parent().unwrap(),
                thread,
                Duration::from_millis(delay_ms),
            );
        }
        is_over.store(true, Ordering::Relaxed);
        let (outcomes, has_waited) = (programs.map(|it| it.join().is_ok()), !waiter.is_finished());
        drop(held);
        assert_eq!((outcomes, has_waited), ([true; 4], true));
    });
    assert_eq!(
        listing.map(Result::unwrap).fold(1, |count, _| count + 1),
        LISTED_FILES
    );
    unnamed.iter().for_each(|it| {
        it.write_all_at(b"data", 0)
            .and_then(|()| it.sync_all())
            .unwrap()
    });
    shell
        .stdin
        .take()
        .unwrap()
        .write_all(b"echo alive >../said")
        .unwrap();
    assert!(shell.wait().unwrap().success());
    assert_eq!(fs::read(two.join("said")).unwrap(), b"alive\n");
}

fn new_log(path: &Path, flags: i32) -> File {
    File::options()
        .append(true)
        .create_new(true)
        .custom_flags(flags)
        .open(path)
        .unwrap()
}

fn numbers(from: usize, count: usize) -> Vec<u8> {
    (from..from + count).flat_map(usize::to_le_bytes).collect()
}

fn append([one, two]: &[PathBuf; 2], round: usize) {
    let (mut log, data) = (new_log(&one.join("log"), 0), numbers(round, 50));
    data.chunks(8).for_each(|it| log.write_all(it).unwrap());
    assert_eq!(fs::read(two.join("log")).unwrap(), data);
    fs::remove_file(one.join("log")).unwrap();
}

fn append_asynchronously([one, two]: &[PathBuf; 2], round: usize) {
    let (log, data) = (
        new_log(&one.join("large"), libc::O_DIRECT),
        numbers(round, LARGE_APPEND_WORDS),
    );
    assert_eq!(
        tests::aio::submit_and_wait(&log, &[(&data, 0)]),
        [data.len() as i64]
    );
    assert!(
        fs::read(two.join("large")).unwrap() == data,
        "a large append differs"
    );
    fs::remove_file(one.join("large")).unwrap();
}

fn change_names([one, _]: &[PathBuf; 2], round: usize) {
    let [first, second, third] = ["a/x", "b/y", "z"].map(|it| one.join(format!("{it}{round}")));
    fs::create_dir(&first)
        .and_then(|()| fs::rename(&first, &second))
        .unwrap();
    File::create_new(&first).unwrap();
    renameat_with(CWD, &first, CWD, &second, RenameFlags::EXCHANGE).unwrap();
    rustix::fs::setxattr(&second, "user.x", b"1", rustix::fs::XattrFlags::CREATE).unwrap();
    rustix::fs::removexattr(&second, "user.x").unwrap();
    fs::hard_link(&second, &third)
        .and_then(|()| fs::remove_file(&second))
        .unwrap();
    std::os::unix::fs::symlink("target", &second).unwrap();
    fs::remove_dir(first)
        .and(fs::remove_file(second))
        .and(fs::remove_file(third))
        .unwrap();
}
