//! Locking and cache coherence between two mounts of one volume.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::{Mount, wait_until};

#[test_macros::needs_root]
#[test]
fn appends_from_two_mounts_lose_nothing() {
    let mut mount = Mount::new();
    let second = mount.second_mount();
    let append = |path: PathBuf, word: &'static str| {
        std::thread::spawn(move || {
            let mut file = OpenOptions::new()
                .append(true)
                .create(true)
                .open(path)
                .unwrap();
            for n in 0..200 {
                file.write_all(format!("{word} {n}\n").as_bytes()).unwrap();
            }
        })
    };
    let threads = [
        append(mount.path("log"), "first"),
        append(second.join("log"), "second"),
    ];
    for thread in threads {
        thread.join().unwrap();
    }
    let text = fs::read_to_string(mount.path("log")).unwrap();
    let of = |word: &str| text.lines().filter(|line| line.starts_with(word)).count();
    assert_eq!((of("first "), of("second ")), (200, 200));
    assert_eq!(text.lines().count(), 400);
    mount.assert_no_warnings();
}

pub fn fcntl_lock(file: &File, kind: i32, wait: bool) -> std::io::Result<()> {
    // SAFETY: `flock` is plain data, for which all zeros is valid.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as i16;
    let command = if wait { libc::F_SETLKW } else { libc::F_SETLK };
    // SAFETY: the descriptor is open and `lock` outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &lock) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[test_macros::needs_root]
#[test]
fn locking_makes_writes_visible_across_mounts() {
    const ROUNDS: usize = 100;
    let mut mount = Mount::new();
    let second = mount.second_mount();
    fs::write(mount.path("counter"), b"0000000000").unwrap();
    let count = |path: PathBuf| {
        std::thread::spawn(move || {
            let mut file = OpenOptions::new()
                .read(true)
                .write(true)
                .open(path)
                .unwrap();
            for _ in 0..ROUNDS {
                fcntl_lock(&file, libc::F_WRLCK, true).unwrap();
                let mut text = String::new();
                file.seek(SeekFrom::Start(0)).unwrap();
                file.read_to_string(&mut text).unwrap();
                let value: u64 = text.trim().parse().unwrap();
                file.seek(SeekFrom::Start(0)).unwrap();
                file.write_all(format!("{:010}", value + 1).as_bytes())
                    .unwrap();
                fcntl_lock(&file, libc::F_UNLCK, false).unwrap();
            }
        })
    };
    let threads = [count(mount.path("counter")), count(second.join("counter"))];
    for thread in threads {
        thread.join().unwrap();
    }
    let counted = mount
        .fake
        .shared
        .tree
        .lock()
        .unwrap()
        .file_contents(b"counter")
        .unwrap();
    assert_eq!(
        String::from_utf8(counted).unwrap(),
        format!("{:010}", 2 * ROUNDS)
    );
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn close_releases_locks_and_waiters_can_be_interrupted() {
    let mut mount = Mount::new();
    let second = mount.second_mount();
    let held = File::create(mount.path("f")).unwrap();
    fcntl_lock(&held, libc::F_WRLCK, false).unwrap();
    let other = OpenOptions::new()
        .write(true)
        .open(second.join("f"))
        .unwrap();
    let refusal = fcntl_lock(&other, libc::F_WRLCK, false).unwrap_err();
    assert_eq!(refusal.raw_os_error(), Some(libc::EAGAIN));
    // A waiter on the other mount times out after one second.
    let status = Command::new("flock")
        .args(["-w", "1"])
        .arg(second.join("f"))
        .arg("true")
        .status();
    assert_eq!(status.unwrap().code(), Some(1));
    // Another waiter is killed.
    let mut waiter = Command::new("flock")
        .arg(second.join("f"))
        .arg("true")
        .spawn()
        .unwrap();
    std::thread::sleep(Duration::from_millis(300));
    assert!(waiter.try_wait().unwrap().is_none());
    waiter.kill().unwrap();
    let began = Instant::now();
    waiter.wait().unwrap();
    assert!(
        began.elapsed() < Duration::from_secs(5),
        "{:?}",
        began.elapsed()
    );
    drop(held);
    fcntl_lock(&other, libc::F_WRLCK, true).unwrap();
    drop(other);
    wait_until("the last lock is released", || {
        mount.fake.shared.tree.lock().unwrap().locks.is_empty()
    });
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn open_sees_writes_from_another_mount() {
    let mount = Mount::new();
    let path = mount.path("f");
    fs::write(&path, b"first").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"first");
    mount
        .fake
        .shared
        .tree
        .lock()
        .unwrap()
        .replace(b"f", b"other");
    assert_eq!(fs::read(&path).unwrap(), b"other");
}

/// Another mount replaces a directory whose dentry this mount has cached. A rename must move the
/// replacement, and the new path must show the replacement's contents at once.
#[test_macros::needs_root]
#[test]
fn rename_with_a_stale_dentry_moves_the_current_entry() {
    let mut mount = Mount::new();
    let second = mount.second_mount();
    for name in ["one", "two"] {
        fs::create_dir(mount.path(name)).unwrap();
        fs::write(mount.path(name).join("id"), name).unwrap();
    }
    assert_eq!(fs::read(mount.path("one").join("id")).unwrap(), b"one");
    fs::rename(second.join("one"), second.join("elsewhere")).unwrap();
    fs::rename(second.join("two"), second.join("one")).unwrap();
    let aside = mount.path("aside");
    fs::rename(mount.path("one"), &aside).unwrap();
    assert_eq!(fs::read(aside.join("id")).unwrap(), b"two");
    fs::remove_dir_all(&aside).unwrap();
    assert_eq!(fs::read(second.join("elsewhere/id")).unwrap(), b"one");
    mount.assert_no_warnings();
}

/// RENAME_EXCHANGE must use the current target when another mount has replaced it, although the
/// kernel does not look up the cached target dentry again.
#[test_macros::needs_root]
#[test]
fn exchange_with_a_stale_dentry_swaps_the_current_entries() {
    let mut mount = Mount::new();
    let second = mount.second_mount();
    for name in ["one", "two", "three"] {
        fs::create_dir(mount.path(name)).unwrap();
        fs::write(mount.path(name).join("id"), name).unwrap();
    }
    let id = |name: &str| fs::read_to_string(mount.path(name).join("id")).unwrap();
    assert_eq!((id("one"), id("two")), ("one".to_owned(), "two".to_owned()));
    fs::rename(second.join("two"), second.join("elsewhere")).unwrap();
    fs::rename(second.join("three"), second.join("two")).unwrap();
    rustix::fs::renameat_with(
        rustix::fs::CWD,
        mount.path("one"),
        rustix::fs::CWD,
        mount.path("two"),
        rustix::fs::RenameFlags::EXCHANGE,
    )
    .unwrap();
    assert_eq!(
        (id("one"), id("two")),
        ("three".to_owned(), "one".to_owned())
    );
    mount.assert_no_warnings();
}
