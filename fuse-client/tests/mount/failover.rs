//! Failover: applications only pause when a brick dies, freezes or loses the client's session.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mortar_proto::data::ReplyStatus;

use crate::Mount;
use crate::locks::fcntl_lock;

#[test_macros::needs_root]
#[test]
fn brick_restart_pauses_io_without_errors() {
    let mount = Mount::new();
    fs::write(mount.path("before"), b"1").unwrap();
    mount.fake.kill(0);
    let path = mount.path("after");
    let writer = std::thread::spawn(move || fs::write(path, b"2"));
    std::thread::sleep(Duration::from_millis(500));
    assert!(!writer.is_finished());
    mount.fake.restart(0);
    let began = Instant::now();
    writer.join().unwrap().unwrap();
    assert!(
        began.elapsed() < Duration::from_secs(1),
        "{:?}",
        began.elapsed()
    );
    assert_eq!(fs::read(mount.path("before")).unwrap(), b"1");
    assert_eq!(fs::read(mount.path("after")).unwrap(), b"2");
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn client_fails_over_promptly_from_a_killed_primary() {
    let mount = Mount::new();
    let file = File::create(mount.path("f")).unwrap();
    file.write_all_at(b"old", 0).unwrap();
    mount.fake.kill(0);
    let path = mount.path("f");
    let writer = std::thread::spawn(move || {
        let written = file.write_all_at(b"new", 0);
        (written, Instant::now())
    });
    std::thread::sleep(Duration::from_millis(300));
    mount.fake.set_primary(1);
    let moved_at = Instant::now();
    let (written, at) = writer.join().unwrap();
    written.unwrap();
    assert!(at.saturating_duration_since(moved_at) < Duration::from_millis(300));
    assert_eq!(fs::read(path).unwrap(), b"new");
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn client_fails_over_from_a_frozen_primary() {
    let mount = Mount::new();
    fs::write(mount.path("f"), b"1").unwrap();
    // Wait for the kernel's cached attributes to expire.
    std::thread::sleep(Duration::from_millis(1_100));
    mount.fake.freeze(0);
    let path = mount.path("f");
    let reader = std::thread::spawn(move || fs::metadata(path).map(|metadata| metadata.len()));
    std::thread::sleep(Duration::from_millis(1_500));
    assert!(!reader.is_finished());
    mount.fake.set_primary(1);
    let began = Instant::now();
    assert_eq!(reader.join().unwrap().unwrap(), 1);
    assert!(
        began.elapsed() < Duration::from_secs(2),
        "{:?}",
        began.elapsed()
    );
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn request_with_a_lost_reply_is_not_executed_twice() {
    let mount = Mount::new();
    let shared = &mount.fake.shared;
    let path = mount.path("log");
    let mut log = OpenOptions::new()
        .append(true)
        .create(true)
        .open(&path)
        .unwrap();
    log.write_all(b"one\n").unwrap();
    shared.drop_next_reply.store(true, Ordering::SeqCst);
    log.write_all(b"two\n").unwrap();
    shared.drop_next_reply.store(true, Ordering::SeqCst);
    fs::rename(&path, mount.path("log.1")).unwrap();
    shared.drop_next_reply.store(true, Ordering::SeqCst);
    fs::create_dir(mount.path("d")).unwrap();
    assert_eq!(fs::read(mount.path("log.1")).unwrap(), b"one\ntwo\n");
    assert_eq!(shared.resent.load(Ordering::SeqCst), 3);
    mount.assert_no_warnings();
}

#[test_macros::needs_root]
#[test]
fn evicted_client_continues_with_a_new_session() {
    let mount = Mount::new();
    let plain = File::create(mount.path("plain")).unwrap();
    let locked = File::create(mount.path("locked")).unwrap();
    fcntl_lock(&locked, libc::F_WRLCK, false).unwrap();
    let shared = &mount.fake.shared;
    let (session, _) = shared.tree.lock().unwrap().opens[0];
    shared.fenced.lock().unwrap().push(session);
    shared.tree.lock().unwrap().opens.clear();
    plain.sync_all().unwrap();
    assert_eq!(
        shared.tree.lock().unwrap().opens.len(),
        2,
        "open files are reopened in the new session"
    );
    let refusal = locked.write_all_at(b"no", 0).unwrap_err();
    assert_eq!(refusal.raw_os_error(), Some(libc::EIO));
    drop(locked);
    plain.write_all_at(b"goes on", 0).unwrap();
    fs::write(mount.path("locked"), b"yes").unwrap();
    assert!(mount.log().contains("1 locks are lost"));
}

/// If a change's reply is lost together with the session, the change is not retried where a repeat
/// would be visible: never an append, nor a write if other clients may have written since.
#[test_macros::needs_root]
#[test]
fn change_with_unknown_outcome_is_not_retried_in_a_new_session() {
    use ReplyStatus::{ReplyFenced, ReplyUnknownSession};
    let mount = Mount::new();
    let shared = &mount.fake.shared;
    let path = mount.path("log");
    let plain = File::create(&path);
    let plain = plain.unwrap();
    let append = OpenOptions::new().append(true).open(&path).unwrap();
    plain.write_all_at(b"one\n", 0).unwrap();
    let lose = |by| {
        *shared.ends_session.lock().unwrap() = Some(by);
        shared.drop_next_reply.store(true, Ordering::SeqCst);
    };
    let io_error = |outcome: std::io::Result<()>| {
        assert_eq!(outcome.unwrap_err().raw_os_error(), Some(libc::EIO));
    };
    lose(ReplyFenced);
    io_error((&append).write_all(b"two\n"));
    lose(ReplyUnknownSession);
    io_error((&append).write_all(b"six\n"));
    lose(ReplyFenced);
    io_error(plain.write_all_at(b"ONE\n", 0));
    lose(ReplyFenced);
    io_error(plain.set_len(12));
    // If the bricks lost all sessions, no other client can have written in between.
    lose(ReplyUnknownSession);
    plain.write_all_at(b"One\n", 0).unwrap();
    lose(ReplyFenced);
    plain.sync_all().unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"One\ntwo\nsix\n");
    let reported = mount.log().matches("its outcome is unknown").count();
    assert_eq!(reported, 4);
}

/// All bricks restart while the mount is idle. A request issued during their startup was not
/// executed by any brick, so it blocks and then runs once.
#[test_macros::needs_root]
#[test]
fn request_during_brick_startup_completes_once_bricks_are_ready() {
    let mount = Mount::new();
    let shared = &mount.fake.shared;
    let path = mount.path("log");
    let log = OpenOptions::new().append(true).create(true).open(&path);
    let log = log.unwrap();
    let (session, _) = shared.tree.lock().unwrap().opens[0];
    shared.starting.store(true, Ordering::SeqCst);
    shared.forgotten.lock().unwrap().push(session);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (&log).write_all(b"once"));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!writer.is_finished());
        shared.starting.store(false, Ordering::SeqCst);
        writer.join().unwrap().unwrap();
    });
    assert_eq!(fs::read(&path).unwrap(), b"once");
    mount.assert_no_warnings();
}

/// After a power loss on all hosts, unsynced writes are gone, so fsync must fail once on each file
/// that was open. Files opened afterwards are unaffected.
#[test_macros::needs_root]
#[test]
fn fsync_fails_once_after_all_page_caches_were_lost() {
    let mount = Mount::new();
    let shared = &mount.fake.shared;
    let path = mount.path("data");
    let file = File::create(&path).unwrap();
    let dir = File::open(mount.path("")).unwrap();
    let restart_all = |page_cache| {
        *shared.page_cache.lock().unwrap() = page_cache;
        *shared.ends_session.lock().unwrap() = Some(ReplyStatus::ReplyUnknownSession);
        shared.drop_next_reply.store(true, Ordering::SeqCst);
        file.write_all_at(b"lost", 0).unwrap();
    };
    restart_all("");
    file.sync_all().unwrap();
    restart_all("of the next boot");
    for open in [&file, &dir] {
        let reported = open.sync_all().unwrap_err();
        assert_eq!(reported.raw_os_error(), Some(libc::EIO));
        open.sync_all().unwrap();
    }
    // The fsync is in flight when the page caches are lost.
    *shared.page_cache.lock().unwrap() = "of the one after";
    *shared.ends_session.lock().unwrap() = Some(ReplyStatus::ReplyUnknownSession);
    shared.drop_next_reply.store(true, Ordering::SeqCst);
    assert!(file.sync_data().is_err());
    File::open(&path).unwrap().sync_all().unwrap();
    assert_eq!(mount.log().matches("page cache did not survive").count(), 2);
}

#[test_macros::needs_root]
#[test]
fn process_blocked_on_an_unavailable_volume_can_be_killed() {
    let mount = Mount::new();
    mount.fake.kill(0);
    mount.fake.kill(1);
    let mut waiter = Command::new("stat").arg(mount.path("x")).spawn().unwrap();
    std::thread::sleep(Duration::from_millis(700));
    assert!(waiter.try_wait().unwrap().is_none());
    waiter.kill().unwrap();
    let began = Instant::now();
    assert!(!waiter.wait().unwrap().success());
    assert!(
        began.elapsed() < Duration::from_secs(3),
        "{:?}",
        began.elapsed()
    );
    // The mount still works.
    mount.fake.restart(0);
    fs::write(mount.path("x"), b"1").unwrap();
}

#[test_macros::needs_root]
#[test]
fn a_name_whose_target_keeps_changing_is_not_reported_missing() {
    let mount = Mount::new();
    mount.fake.shared.tree.lock().unwrap().replaces_targets = true;
    let error = fs::metadata(mount.path("file")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
}
