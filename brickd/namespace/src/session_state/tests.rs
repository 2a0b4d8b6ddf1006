mod locks;

use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::{
    CreateStep, FreeStep, LinkStep, LockStep, LockType, OpenStep, ReleaseStep, RenameStep,
    SessionEndStep, SessionOpenStep, SetAttrStep, SettledStep, UnlinkStep, WriteStep,
};

use mortar_proto::data::HeldLock;

use super::*;

const ONE: SessionId = SessionId(1);
const TWO: SessionId = SessionId(2);

fn gfid(lo: u64) -> Gfid {
    Gfid {
        hi: 3,
        lo: lo << 2 | 2,
    }
}

fn change(session: SessionId, slot: u32, seq: u64, step: Step) -> Change {
    Change {
        number: seq,
        session: session.0,
        slot,
        seq,
        step: Some(step),
        ..Default::default()
    }
}

fn open_session(memory: &mut SessionTable, session: SessionId) {
    let step = SessionOpenStep {
        session: session.0,
        host: "h".into(),
        ..Default::default()
    };
    memory.apply(&change(session, 0, 1, Step::SessionOpen(step)));
}

fn memory() -> SessionTable {
    let mut memory = SessionTable::new();
    open_session(&mut memory, ONE);
    open_session(&mut memory, TWO);
    memory
}

fn apply(memory: &mut SessionTable, step: Step) {
    memory.apply(&Change {
        step: Some(step),
        ..Default::default()
    });
}

fn write(memory: &mut SessionTable, seq: u64, index: u32) {
    let step = WriteStep {
        gfid: Some(gfid(9)),
        offset: seq * 10,
        len: 5,
        ..Default::default()
    };
    memory.apply(&Change {
        index,
        ..change(ONE, 3, seq, Step::Write(step))
    });
}

#[test]
fn results_are_cached_until_the_next_request_on_the_slot() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    write(&mut memory, 5, 2);
    let CacheLookup::Done(done) = memory.cached_result(ONE, 3, 5, 2) else {
        panic!("forgotten")
    };
    assert_eq!((done.offset, done.count, done.gfid), (50, 5, Some(gfid(9))));
    assert_eq!(done.number, 5);
    assert_eq!(memory.cached_result(ONE, 3, 5, 1), CacheLookup::New);
    assert_eq!(memory.cached_result(ONE, 3, 6, 0), CacheLookup::New);
    assert_eq!(memory.cached_result(ONE, 3, 4, 0), CacheLookup::Stale);
    assert_eq!(memory.cached_result(TWO, 3, 5, 0), CacheLookup::New);
    memory.begin_request(ONE, 3, 6);
    assert_eq!(memory.cached_result(ONE, 3, 5, 2), CacheLookup::Stale);
    write(&mut memory, 5, 0);
    assert_eq!(memory.cached_result(ONE, 3, 6, 0), CacheLookup::New);
    write(&mut memory, 7, 0);
    assert!(matches!(
        memory.cached_result(ONE, 3, 7, 0),
        CacheLookup::Done(_)
    ));
}

fn record_outcome(memory: &mut SessionTable, slot: u32, seq: u64, index: u32, errno: i32) {
    let step = SettledStep {
        errno,
        gfid: Some(gfid(9)),
        ..SettledStep::default()
    };
    memory.apply(&Change {
        index,
        ..change(ONE, slot, seq, Step::Settled(step))
    });
}

#[test]
fn retry_of_a_failed_request_stops_at_the_same_operation() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    record_outcome(&mut memory, 3, 5, 1, libc::EEXIST);
    let stops = RequestDisposition::StopsAt {
        index: 1,
        errno: libc::EEXIST,
    };
    assert_eq!(memory.begin_request(ONE, 3, 5), stops);
    assert!(matches!(
        memory.cached_result(ONE, 3, 5, 0),
        CacheLookup::Done(_)
    ));
    assert_eq!(memory.begin_request(ONE, 3, 6), RequestDisposition::Proceed);
    assert_eq!(memory.begin_request(ONE, 3, 5), RequestDisposition::Stale);
    // A no-op (errno 0) is not a failure.
    record_outcome(&mut memory, 3, 6, 0, 0);
    assert_eq!(memory.begin_request(ONE, 3, 6), RequestDisposition::Proceed);
    assert!(matches!(
        memory.cached_result(ONE, 3, 6, 0),
        CacheLookup::Done(_)
    ));
}

/// If a slot's newest request left no result, a replica that joins must still recognize a stale
/// duplicate of the previous request.
#[test]
fn joining_replica_receives_the_sequence_number_of_every_slot() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    record_outcome(&mut memory, 4, 8, 0, libc::ENOENT);
    memory.begin_request(ONE, 3, 6);
    let (table, states) = memory.export();
    let mut joiner = SessionTable::new();
    joiner.import(&table, &states);
    assert_eq!(joiner.begin_request(ONE, 3, 5), RequestDisposition::Stale);
    assert_eq!(joiner.begin_request(ONE, 3, 6), RequestDisposition::Proceed);
    let stops = RequestDisposition::StopsAt {
        index: 0,
        errno: libc::ENOENT,
    };
    assert_eq!(joiner.begin_request(ONE, 4, 8), stops);
}

#[test]
fn reply_cache_is_bounded() {
    let mut memory = memory();
    let recorded = |slot, index| Recorded {
        session: 1,
        slot,
        seq: 9,
        index,
        ..Default::default()
    };
    memory.cache_result(recorded(SLOTS_PER_SESSION, 0));
    memory.cache_result(recorded(0, OPS_PER_REQUEST_MAX));
    memory.cache_result(Recorded {
        session: 99,
        ..recorded(0, 0)
    });
    assert_eq!(
        memory.cached_result(ONE, SLOTS_PER_SESSION, 9, 0),
        CacheLookup::New
    );
    assert!(memory.export().0.iter().all(|recorded| recorded.seq == 1));
}

fn open(memory: &mut SessionTable, session: u64, lo: u64) {
    apply(
        memory,
        Step::Open(OpenStep {
            session,
            gfid: Some(gfid(lo)),
        }),
    );
}

fn lock_for(session: u64) -> Lock {
    Lock {
        session,
        r#type: LockType::LockWrite as i32,
        end: 9,
        ..Default::default()
    }
}

fn lock_step(lock: Lock) -> Step {
    Step::Lock(LockStep {
        gfid: Some(gfid(5)),
        lock: Some(lock),
        ..Default::default()
    })
}

#[test]
fn session_end_is_final_and_releases_opens_and_locks() {
    let mut memory = memory();
    open(&mut memory, 1, 5);
    apply(&mut memory, lock_step(lock_for(1)));
    assert!(memory.is_open(gfid(5)) && memory.conflicting_lock(gfid(5), &lock_for(2)).is_some());
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 1 }));
    assert_eq!(memory.session_status(ONE), SessionStatus::Ended);
    assert_eq!(memory.session_status(SessionId(77)), SessionStatus::Unknown);
    // Neither a change that is applied after the session's end nor a late session open has any
    // effect.
    open(&mut memory, 1, 6);
    apply(&mut memory, lock_step(lock_for(1)));
    open_session(&mut memory, ONE);
    assert_eq!(memory.session_status(ONE), SessionStatus::Ended);
    assert!(!memory.is_open(gfid(5)) && !memory.is_open(gfid(6)));
    assert!(memory.conflicting_lock(gfid(5), &lock_for(2)).is_none());
}

#[test]
fn orphan_is_freed_after_the_last_close() {
    let mut memory = memory();
    open(&mut memory, 1, 5);
    open(&mut memory, 2, 5);
    let unlink = UnlinkStep {
        gfid: Some(gfid(5)),
        orphan: true,
        ..Default::default()
    };
    apply(&mut memory, Step::Unlink(unlink));
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 1 }));
    assert!(memory.is_open(gfid(5)) && memory.freeable().is_empty());
    assert!(
        !memory.frees_soon(),
        "the orphan may stay open indefinitely"
    );
    memory.set_reclaim(Reclaim::Running);
    assert!(
        memory.frees_soon(),
        "sessions have not reclaimed their opens yet"
    );
    memory.set_reclaim(Reclaim::Over);
    apply(
        &mut memory,
        Step::Release(ReleaseStep {
            session: 2,
            gfid: Some(gfid(5)),
        }),
    );
    assert!(memory.freeable() == [gfid(5)] && memory.may_free(gfid(5)));
    assert!(memory.frees_soon());
    memory.set_reclaim(Reclaim::Running);
    assert!(memory.freeable().is_empty() && memory.is_open(gfid(1)));
    memory.set_reclaim(Reclaim::Over);
    apply(
        &mut memory,
        Step::Free(FreeStep {
            gfid: Some(gfid(5)),
            lost_path: None,
        }),
    );
    assert!(memory.freeable().is_empty() && !memory.may_free(gfid(5)));
    assert!(!memory.frees_soon());
}

/// The target of a removed pointer must first be unlinked by its home set.
#[test]
fn removed_pointer_becomes_a_deferred_unlink_and_is_not_freeable() {
    let mut memory = memory();
    let pointer = gfid(5).pointer(1);
    let unlink = UnlinkStep {
        gfid: Some(pointer),
        orphan: true,
        ..Default::default()
    };
    apply(&mut memory, Step::Unlink(unlink));
    assert!(memory.freeable().is_empty() && memory.deferred_unlinks() == [pointer]);
    let free = FreeStep {
        gfid: Some(pointer),
        lost_path: None,
    };
    apply(&mut memory, Step::Free(free));
    assert!(memory.deferred_unlinks().is_empty());
}

/// Only an object that loses its last link while it is open becomes an orphan.
#[test]
fn object_with_a_remaining_link_is_not_an_orphan() {
    let mut memory = memory();
    let (one, two) = (Some(gfid(5)), Some(gfid(6)));
    let unlink = |orphan| {
        Step::Unlink(UnlinkStep {
            gfid: one,
            orphan,
            ..Default::default()
        })
    };
    let rename = |replaced_orphan| {
        Step::Rename(RenameStep {
            replaced: two,
            replaced_orphan,
            ..Default::default()
        })
    };
    apply(&mut memory, unlink(false));
    apply(&mut memory, rename(false));
    assert!(memory.freeable().is_empty());
    apply(&mut memory, unlink(true));
    apply(&mut memory, rename(true));
    assert_eq!(memory.freeable(), [gfid(5), gfid(6)]);
    let link = |orphan| {
        Step::Link(LinkStep {
            gfid: one,
            orphan,
            ..Default::default()
        })
    };
    apply(&mut memory, link(true));
    assert_eq!(memory.freeable(), [gfid(6)]);
}

#[test]
fn setattr_registers_an_open_only_if_requested() {
    let mut memory = memory();
    for open in [false, true] {
        let step = SetAttrStep {
            gfid: Some(gfid(5)),
            size: Some(0),
            open,
            ..Default::default()
        };
        memory.apply(&change(ONE, 1, 2, Step::Setattr(step)));
        assert_eq!(memory.has_open(ONE, gfid(5)), open);
    }
    assert!(!memory.has_open(TWO, gfid(5)));
}

#[test]
fn freeing_an_object_drops_its_locks() {
    let mut memory = memory();
    apply(&mut memory, lock_step(lock_for(1)));
    let freed = gfid(5);
    apply(
        &mut memory,
        Step::Free(FreeStep {
            gfid: Some(freed),
            lost_path: None,
        }),
    );
    assert!(memory.conflicting_lock(freed, &lock_for(2)).is_none());
    assert!(memory.session_state(ONE).unwrap().locks.is_empty());
}

#[test]
fn state_is_kept_per_session() {
    let mut memory = memory();
    let read = |session| Lock {
        r#type: LockType::LockRead as i32,
        ..lock_for(session)
    };
    for session in [1, 2] {
        open(&mut memory, session, 5);
        apply(&mut memory, lock_step(read(session)));
    }
    open(&mut memory, 2, 6);
    let state = memory.session_state(TWO).unwrap();
    let held = HeldLock {
        gfid: Some(gfid(5)),
        lock: Some(read(2)),
    };
    assert_eq!((state.session, state.host), (2, "h".to_owned()));
    assert_eq!(
        (state.opens, state.locks),
        (vec![gfid(5), gfid(6)], vec![held])
    );
    assert_eq!(memory.session_state(SessionId(3)), None);
    assert_eq!(memory.sessions(), [ONE, TWO]);
    assert!(!memory.has_single_client());
    let of_replica_sets = SessionOpenStep {
        session: 99,
        mount_point: INTER_SET_MOUNT_POINT.to_owned(),
        ..SessionOpenStep::default()
    };
    apply(&mut memory, Step::SessionOpen(of_replica_sets));
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 2 }));
    assert!(memory.has_single_client());
}

#[test]
fn sessions_locks_and_opens_are_bounded() {
    let mut memory = memory();
    for session in 2..SESSIONS_MAX as u64 {
        assert!(memory.can_add_session());
        open_session(&mut memory, SessionId(10 + session));
    }
    assert!(!memory.can_add_session());
    for number in 0..LOCKS_PER_OBJECT_MAX as u64 - 1 {
        assert!(memory.can_add_lock(gfid(5)), "{number}");
        let lock = Lock {
            start: number * 2,
            end: number * 2,
            ..lock_for(1)
        };
        apply(&mut memory, lock_step(lock));
    }
    assert!(!memory.can_add_lock(gfid(5)));
    for number in 0..OPENS_PER_SESSION_MAX as u64 {
        memory.opens.insert(ONE, gfid(number));
    }
    assert!(!memory.can_add_open(ONE) && memory.can_add_open(TWO));
    memory.opens.remove(ONE, gfid(7));
    assert!(memory.can_add_open(ONE));
}

/// If the unlock sent on close is lost and the file is then released, the lock must not remain
/// until the session ends.
#[test]
fn lock_is_released_with_the_last_handle_of_its_session() {
    let mut memory = memory();
    for session in [1, 2] {
        open(&mut memory, session, 5);
    }
    apply(&mut memory, lock_step(lock_for(1)));
    assert!(memory.conflicting_lock(gfid(5), &lock_for(2)).is_some());
    let release = |session| ReleaseStep {
        session,
        gfid: Some(gfid(5)),
    };
    apply(&mut memory, Step::Release(release(2)));
    assert!(memory.conflicting_lock(gfid(5), &lock_for(2)).is_some());
    apply(&mut memory, Step::Release(release(1)));
    assert!(memory.conflicting_lock(gfid(5), &lock_for(2)).is_none());
}

#[test]
fn idle_sessions_are_detected() {
    let mut memory = memory();
    assert!(memory.idle_sessions(1_000_000, 10).is_empty() && memory.last_activity_ms().is_none());
    memory.start_expiry_timers(100);
    memory.record_activity(ONE, 200);
    assert_eq!(memory.idle_sessions(205, 100), [TWO]);
    assert_eq!(memory.idle_sessions(400, 100), [ONE, TWO]);
    assert_eq!(memory.last_activity_ms(), Some(200));
    memory.reset_idle_time(350);
    assert!(
        memory.idle_sessions(400, 100).is_empty(),
        "time in which the replica could not serve is not idle time"
    );
    assert_eq!(memory.idle_sessions(451, 100), [ONE, TWO]);
}

#[test]
fn joining_replica_receives_the_whole_session_state() {
    let mut memory = memory();
    let create = CreateStep {
        gfid: Some(gfid(4)),
        open: true,
        ..Default::default()
    };
    memory.apply(&change(ONE, 1, 8, Step::Create(create)));
    write(&mut memory, 6, 0);
    for (start, end) in [(0, 4), (10, 14)] {
        let r#type = LockType::LockRead as i32;
        let lock = Lock {
            session: 2,
            owner: 8,
            r#type,
            start,
            end,
            ..Default::default()
        };
        let lock = LockStep {
            gfid: Some(gfid(4)),
            lock: Some(lock),
            ..Default::default()
        };
        apply(&mut memory, Step::Lock(lock));
    }
    apply(
        &mut memory,
        Step::SessionEnd(SessionEndStep { session: 55 }),
    );
    let (table, states) = memory.export();
    let mut joiner = SessionTable::new();
    open_session(&mut joiner, SessionId(1234));
    joiner.add_orphans([gfid(70)]);
    joiner.clear();
    // Import in parts, as the frame size limit requires.
    for state in &states {
        joiner.import(&[], std::slice::from_ref(state));
    }
    for recorded in &table {
        joiner.import(std::slice::from_ref(recorded), &[]);
    }
    assert_eq!(joiner.export(), (table, states));
    assert!(joiner.is_open(gfid(4)) && joiner.is_orphan(gfid(70)));
    assert_eq!(joiner.session_status(SessionId(55)), SessionStatus::Ended);
    assert_eq!(
        joiner.session_status(SessionId(1234)),
        SessionStatus::Unknown
    );
}

#[test]
fn state_is_accessible_through_a_mutex() {
    let memory = Mutex::new(memory());
    let mut sessions = Vec::new();
    memory.with_state(&mut |memory| sessions = memory.sessions());
    assert_eq!(sessions, [ONE, TWO]);
}

/// A mount has one session with each replica set. Another set identifies the mount, not its session
/// id.
#[test]
fn session_is_found_by_its_mount() {
    let mut memory = SessionTable::new();
    let mounts = [
        ("h", 1, "/a"),
        ("h", 1, "/b"),
        ("h", 2, "/a"),
        ("g", 1, "/a"),
    ];
    for (id, (host, pid, mount_point)) in (1..).zip(mounts) {
        let step = SessionOpenStep {
            mount: 0,
            session: id,
            host: host.into(),
            pid,
            mount_point: mount_point.into(),
        };
        apply(&mut memory, Step::SessionOpen(step));
    }
    for id in 1..=mounts.len() as u64 {
        let mount = memory.mount_of(SessionId(id)).unwrap();
        assert_eq!(memory.session_of(&mount), Some(SessionId(id)));
    }
    assert_eq!(memory.mount_of(SessionId(9)), None);
    assert_eq!(memory.session_of(&SessionOpen::default()), None);
}
