//! Planner tests for sessions, opens and locks.

use LockKind::{LockFlock as Flock, LockPosix as Posix};
use LockType::{LockRead as Shared, LockUnlock as Unlock, LockWrite as Exclusive};
use mortar_proto::data::{
    Fsync, GetLock, KeepAlive, Lock, LockKind, LockType, Open, Release, ReleaseOwner, SessionClose,
    SetLock, result,
};

use super::*;
use crate::session_state::CacheLookup;

fn lock(kind: LockKind, lock_type: LockType, owner: u64, start: u64, end: u64) -> Lock {
    let mut lock = Lock {
        start,
        end,
        owner,
        handle: owner,
        ..Default::default()
    };
    lock.set_kind(kind);
    lock.set_type(lock_type);
    lock
}

fn set_lock(gfid: Gfid, lock: Lock, wait_ms: u32) -> OpKind {
    OpKind::Setlock(SetLock {
        gfid: Some(gfid),
        lock: Some(lock),
        wait_ms,
        will_wait: false,
    })
}

#[test]
fn posix_locks() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    set.run_ok(set_lock(file, lock(Posix, Exclusive, 1, 0, 9), 0));
    // The lock is already held, so no step is ordered.
    set.run_ok(set_lock(file, lock(Posix, Exclusive, 1, 2, 5), 0));
    assert!(set.last.is_none());
    set.run_err(
        set_lock(file, lock(Posix, Shared, 2, 9, 20), 0),
        FsError::Again,
    );
    set.run_ok(set_lock(file, lock(Posix, Shared, 2, 10, 20), 0));
    let query = GetLock {
        gfid: Some(file),
        lock: Some(lock(Posix, Exclusive, 3, 15, 15)),
    };
    let Some(result::Ok::Lock(found)) = set.read(OpKind::Getlock(query)).unwrap().0.ok else {
        panic!("the reply contains no lock")
    };
    assert_eq!(
        (found.owner, found.start, found.end, found.session),
        (2, 10, 20, 7)
    );
    let free = GetLock {
        gfid: Some(file),
        lock: Some(lock(Posix, Exclusive, 3, 50, 60)),
    };
    let Some(result::Ok::Lock(found)) = set.read(OpKind::Getlock(free)).unwrap().0.ok else {
        panic!("the reply contains no lock")
    };
    assert_eq!(found.r#type(), Unlock);
    // POSIX locks and flocks do not conflict.
    set.run_ok(set_lock(file, lock(Flock, Exclusive, 9, 0, 0), 0));
    set.run_err(
        set_lock(file, lock(Posix, Shared, 1, 9, 3), 0),
        FsError::Invalid,
    );
    set.run_ok(set_lock(file, lock(Posix, Unlock, 3, 0, 9), 0));
    assert!(set.last.is_none());
    set.run_ok(set_lock(file, lock(Posix, Unlock, 1, 0, 9), 0));
    set.run_ok(set_lock(file, lock(Posix, Shared, 2, 0, 9), 0));
}

#[test]
fn lock_wait_cycle_fails_with_edeadlk() {
    let mut set = TestSet::new();
    let (f, g) = (set.file("f", b""), set.file("g", b""));
    set.run_ok(set_lock(f, lock(Posix, Exclusive, 1, 0, 9), 0));
    set.run_ok(set_lock(g, lock(Posix, Exclusive, 2, 0, 9), 0));
    let wanted = Lock {
        session: 7,
        ..lock(Posix, Exclusive, 1, 0, 9)
    };
    set.run_err(set_lock(g, wanted, 100), FsError::Again);
    set.memory.wait_begin(g, &wanted).unwrap();
    set.run_err(
        set_lock(f, lock(Posix, Exclusive, 2, 5, 5), 100),
        FsError::Deadlock,
    );
    // A non-blocking request cannot deadlock.
    set.run_err(
        set_lock(f, lock(Posix, Exclusive, 2, 5, 5), 0),
        FsError::Again,
    );
    set.memory.wait_end(&wanted);
    set.run_err(
        set_lock(f, lock(Posix, Exclusive, 2, 5, 5), 100),
        FsError::Again,
    );
}

#[test]
fn failed_flock_conversion_drops_the_old_lock() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    set.run_ok(set_lock(file, lock(Flock, Shared, 1, 0, 0), 0));
    set.run_ok(set_lock(file, lock(Flock, Shared, 2, 0, 0), 0));
    set.run_err(
        set_lock(file, lock(Flock, Exclusive, 1, 0, 0), 100),
        FsError::Again,
    );
    assert!(matches!(set.last, Some(Step::Lock(_))));
    // The unlock must not enter the reply cache as if the lock had been granted.
    assert_eq!(
        set.memory.cached_result(set.session, 0, set.number, 0),
        CacheLookup::New
    );
    set.run_ok(set_lock(file, lock(Flock, Exclusive, 2, 0, 0), 100));
    set.run_err(
        set_lock(file, lock(Flock, Exclusive, 1, 0, 0), 100),
        FsError::Again,
    );
}

#[test]
fn locks_are_released_by_owner_or_by_handle() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    for kind in [Posix, Flock] {
        set.run_ok(set_lock(file, lock(kind, Exclusive, 1, 0, 9), 0));
    }
    let flush = ReleaseOwner {
        gfid: Some(file),
        owner: 1,
        ..Default::default()
    };
    set.run_ok(OpKind::ReleaseOwner(flush));
    set.run_ok(OpKind::ReleaseOwner(flush));
    assert!(set.last.is_none());
    set.run_ok(set_lock(file, lock(Posix, Exclusive, 2, 0, 9), 0));
    set.run_err(
        set_lock(file, lock(Flock, Exclusive, 2, 0, 9), 0),
        FsError::Again,
    );
    let close = ReleaseOwner {
        handle: 1,
        whole_handle: true,
        ..flush
    };
    set.run_ok(OpKind::ReleaseOwner(close));
    set.run_ok(set_lock(file, lock(Flock, Exclusive, 2, 0, 9), 0));
    let unknown = ReleaseOwner {
        handle: 0,
        whole_handle: true,
        ..flush
    };
    set.run_err(OpKind::ReleaseOwner(unknown), FsError::Invalid);
}

#[test]
fn opens() {
    let mut set = TestSet::new();
    let file = set.file("f", b"abc");
    let directory = set.create(Gfid::ROOT, "d", DIR);
    let link = set.create(Gfid::ROOT, "s", LINK);
    let fifo = set.create(Gfid::ROOT, "p", libc::S_IFIFO);
    let open = |gfid, truncate| {
        OpKind::Open(Open {
            gfid: Some(gfid),
            truncate,
            ..Default::default()
        })
    };
    set.run_ok(open(directory, false));
    assert!(set.last.is_none());
    set.run_err(open(directory, true), FsError::IsDirectory);
    set.run_err(open(link, false), FsError::Loop);
    set.run_err(open(fifo, false), FsError::NoDevice);
    let reply = set.run_ok(open(file, true));
    assert_eq!(reply.objects[0].size, 0);
    assert!(set.memory.has_open(set.session, file));
    set.run_ok(open(file, false));
    assert!(set.last.is_none());
    set.run_ok(OpKind::Release(Release { gfid: Some(file) }));
    assert!(!set.memory.is_open(file));
    set.run_ok(OpKind::Release(Release { gfid: Some(file) }));
    assert!(set.last.is_none());
    set.run_ok(OpKind::Fsync(Fsync {
        gfid: Some(file),
        data_only: true,
    }));
    set.run_ok(OpKind::Fsync(Fsync {
        gfid: Some(fifo),
        data_only: true,
    }));
    set.run_ok(OpKind::Keepalive(KeepAlive::default()));
}

#[test]
fn unlinked_file_cannot_be_opened_by_name() {
    let mut set = TestSet::new();
    let file = set.file("f", b"abc");
    set.open(file);
    set.run_ok(unlink_op("f", None));
    let open = |truncate, unnamed| {
        OpKind::Open(Open {
            gfid: Some(file),
            truncate,
            unnamed,
            ..Default::default()
        })
    };
    set.run_err(open(false, false), FsError::Stale);
    set.run_err(open(true, false), FsError::Stale);
    set.run_ok(open(false, true));
}

#[test]
fn closed_session_holds_nothing_and_cannot_be_reopened() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    set.open(file);
    set.run_ok(set_lock(file, lock(Posix, Exclusive, 1, 0, 9), 0));
    set.run_ok(unlink_op("f", None));
    set.run_ok(OpKind::SessionClose(SessionClose {}));
    assert_eq!(set.memory.freeable(), [file]);
    set.run_err(
        OpKind::SessionOpen(SessionOpen::default()),
        FsError::NotConnected,
    );
    set.run_err(
        set_lock(file, lock(Posix, Exclusive, 1, 0, 9), 0),
        FsError::NotConnected,
    );
    let open = Open {
        gfid: Some(file),
        ..Default::default()
    };
    set.run_err(OpKind::Open(open), FsError::NotConnected);
}

#[test]
fn the_limit_of_orphans_refuses_only_further_orphans() {
    let mut set = TestSet::new();
    let [last, refused, _] = ["last", "refused", "closed"].map(|it| set.file(it, b""));
    set.open(last);
    set.open(refused);
    let others = (1..orphans::ORPHANS_MAX as u64).map(|lo| Gfid { hi: u64::MAX, lo });
    set.memory.add_orphans(others);
    set.run_ok(unlink_op("last", None));
    set.run_err(unlink_op("refused", None), FsError::NoSpace);
    let unnamed = Create {
        open: true,
        ..create_op(Gfid::ROOT, "", FILE | 0o600)
    };
    set.run_err(OpKind::Create(unnamed), FsError::NoSpace);
    let replace = mortar_proto::data::Rename {
        from_parent: Some(Gfid::ROOT),
        from_name: "closed".into(),
        to_parent: Some(Gfid::ROOT),
        to_name: "refused".into(),
        ..Default::default()
    };
    set.run_err(OpKind::Rename(replace), FsError::NoSpace);
    set.run_ok(unlink_op("closed", None));
}
