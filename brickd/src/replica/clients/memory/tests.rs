mod locks;

use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::{
    CreateStep, FreeStep, LinkStep, LockStep, LockType, OpenStep, ReleaseStep, RenameStep,
    SessionEndStep, SessionOpenStep, SetAttrStep, SettledStep, UnlinkStep, WriteStep,
};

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

fn open_session(memory: &mut Memory, session: SessionId) {
    let step = SessionOpenStep {
        session: session.0,
        host: "h".into(),
        ..Default::default()
    };
    memory.apply(&change(session, 0, 1, Step::SessionOpen(step)));
}

fn memory() -> Memory {
    let mut memory = Memory::new();
    open_session(&mut memory, ONE);
    open_session(&mut memory, TWO);
    memory
}

fn apply(memory: &mut Memory, step: Step) {
    memory.apply(&Change {
        step: Some(step),
        ..Default::default()
    });
}

fn write(memory: &mut Memory, seq: u64, index: u32) {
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
fn results_are_kept_until_the_next_request_of_the_slot() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    write(&mut memory, 5, 2);
    let Seen::Done(done) = memory.find(ONE, 3, 5, 2) else {
        panic!("forgotten")
    };
    assert_eq!((done.offset, done.count, done.gfid), (50, 5, Some(gfid(9))));
    assert_eq!(done.number, 5);
    assert_eq!(memory.find(ONE, 3, 5, 1), Seen::New);
    assert_eq!(memory.find(ONE, 3, 6, 0), Seen::New);
    assert_eq!(memory.find(ONE, 3, 4, 0), Seen::Older);
    assert_eq!(memory.find(TWO, 3, 5, 0), Seen::New);
    memory.begin(ONE, 3, 6);
    assert_eq!(memory.find(ONE, 3, 5, 2), Seen::Older);
    write(&mut memory, 5, 0);
    assert_eq!(memory.find(ONE, 3, 6, 0), Seen::New);
    write(&mut memory, 7, 0);
    assert!(matches!(memory.find(ONE, 3, 7, 0), Seen::Done(_)));
}

fn settle(memory: &mut Memory, slot: u32, seq: u64, index: u32, errno: i32) {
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
fn a_request_that_was_refused_stops_where_it_did_until_the_next_of_its_slot() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    settle(&mut memory, 3, 5, 1, libc::EEXIST);
    let stops = Begun::StopsAt {
        index: 1,
        errno: libc::EEXIST,
    };
    assert_eq!(memory.begin(ONE, 3, 5), stops);
    assert!(matches!(memory.find(ONE, 3, 5, 0), Seen::Done(_)));
    assert_eq!(memory.begin(ONE, 3, 6), Begun::Goes);
    assert_eq!(memory.begin(ONE, 3, 5), Begun::Older);
    // A no-op (errno 0) is not a failure.
    settle(&mut memory, 3, 6, 0, 0);
    assert_eq!(memory.begin(ONE, 3, 6), Begun::Goes);
    assert!(matches!(memory.find(ONE, 3, 6, 0), Seen::Done(_)));
}

/// If a slot's newest request left no result, a replica that joins must still recognize a stale
/// duplicate of the previous request.
#[test]
fn a_joining_copy_knows_how_far_every_slot_is() {
    let mut memory = memory();
    write(&mut memory, 5, 0);
    settle(&mut memory, 4, 8, 0, libc::ENOENT);
    memory.begin(ONE, 3, 6);
    let (table, states) = memory.export();
    let mut copy = Memory::new();
    copy.import(&table, &states);
    assert_eq!(copy.begin(ONE, 3, 5), Begun::Older);
    assert_eq!(copy.begin(ONE, 3, 6), Begun::Goes);
    let stops = Begun::StopsAt {
        index: 0,
        errno: libc::ENOENT,
    };
    assert_eq!(copy.begin(ONE, 4, 8), stops);
}

#[test]
fn results_are_bounded() {
    let mut memory = memory();
    let recorded = |slot, index| Recorded {
        session: 1,
        slot,
        seq: 9,
        index,
        ..Default::default()
    };
    memory.record(recorded(SLOTS_PER_SESSION, 0));
    memory.record(recorded(0, OPS_PER_REQUEST_MAX));
    memory.record(Recorded {
        session: 99,
        ..recorded(0, 0)
    });
    assert_eq!(memory.find(ONE, SLOTS_PER_SESSION, 9, 0), Seen::New);
    assert!(memory.export().0.iter().all(|recorded| recorded.seq == 1));
}

fn open(memory: &mut Memory, session: u64, lo: u64) {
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
fn an_end_is_final_and_takes_everything_with_it() {
    let mut memory = memory();
    open(&mut memory, 1, 5);
    apply(&mut memory, lock_step(lock_for(1)));
    assert!(memory.is_open(gfid(5)) && memory.conflicting_lock(gfid(5), &lock_for(2)).is_some());
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 1 }));
    assert_eq!(memory.standing(ONE), Standing::Fenced);
    assert_eq!(memory.standing(SessionId(77)), Standing::Unknown);
    // Neither a change that is applied after the session's end nor a late session open has any
    // effect.
    open(&mut memory, 1, 6);
    apply(&mut memory, lock_step(lock_for(1)));
    open_session(&mut memory, ONE);
    assert_eq!(memory.standing(ONE), Standing::Fenced);
    assert!(!memory.is_open(gfid(5)) && !memory.is_open(gfid(6)));
    assert!(memory.conflicting_lock(gfid(5), &lock_for(2)).is_none());
}

#[test]
fn an_orphan_is_freed_when_nobody_has_it_open() {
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
    assert!(!memory.frees_soon(), "the orphan may stay open indefinitely");
    memory.set_reclaim(Reclaim::Running);
    assert!(memory.frees_soon(), "sessions have not reclaimed their opens yet");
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
        }),
    );
    assert!(memory.freeable().is_empty() && !memory.may_free(gfid(5)));
    assert!(!memory.frees_soon());
}

/// The target of a removed pointer must first be unlinked by its home set.
#[test]
fn a_removed_pointer_is_owed_and_not_freed() {
    let mut memory = memory();
    let pointer = gfid(5).pointer(1);
    let unlink = UnlinkStep {
        gfid: Some(pointer),
        orphan: true,
        ..Default::default()
    };
    apply(&mut memory, Step::Unlink(unlink));
    assert!(memory.freeable().is_empty() && memory.debts() == [pointer]);
    let free = FreeStep {
        gfid: Some(pointer),
    };
    apply(&mut memory, Step::Free(free));
    assert!(memory.debts().is_empty());
}

/// Only an object that loses its last link while it is open becomes an orphan.
#[test]
fn what_has_a_name_left_is_no_orphan() {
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
fn attributes_are_changed_with_and_without_an_open() {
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
fn locks_of_what_is_freed_are_forgotten() {
    let mut memory = memory();
    apply(&mut memory, lock_step(lock_for(1)));
    let freed = gfid(5);
    apply(&mut memory, Step::Free(FreeStep { gfid: Some(freed) }));
    assert!(memory.conflicting_lock(freed, &lock_for(2)).is_none());
    assert!(memory.session_state(ONE).unwrap().locks.is_empty());
}

#[test]
fn sessions_are_told_apart() {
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
    assert!(!memory.has_one_session());
    let of_replica_sets = SessionOpenStep {
        session: 99,
        mount_point: OF_REPLICA_SETS.to_owned(),
        ..SessionOpenStep::default()
    };
    apply(&mut memory, Step::SessionOpen(of_replica_sets));
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 2 }));
    assert!(memory.has_one_session());
}

#[test]
fn what_clients_hold_is_bounded() {
    let mut memory = memory();
    for session in 2..SESSIONS_MAX as u64 {
        assert!(memory.has_room_for_session());
        open_session(&mut memory, SessionId(10 + session));
    }
    assert!(!memory.has_room_for_session());
    for number in 0..LOCKS_PER_OBJECT_MAX as u64 - 1 {
        assert!(memory.has_room_for_lock(gfid(5)), "{number}");
        let lock = Lock {
            start: number * 2,
            end: number * 2,
            ..lock_for(1)
        };
        apply(&mut memory, lock_step(lock));
    }
    assert!(!memory.has_room_for_lock(gfid(5)));
    for number in 0..OPENS_PER_SESSION_MAX as u64 {
        memory.opens.insert(ONE, gfid(number));
    }
    assert!(!memory.has_room_for_open(ONE) && memory.has_room_for_open(TWO));
    memory.opens.remove(ONE, gfid(7));
    assert!(memory.has_room_for_open(ONE));
}

/// If the unlock sent on close is lost and the file is then released, the lock must not remain
/// until the session ends.
#[test]
fn a_lock_goes_with_the_last_handle_of_its_session() {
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
fn who_was_not_heard() {
    let mut memory = memory();
    assert!(memory.silent(1_000_000, 10).is_empty() && memory.last_heard_ms().is_none());
    memory.start_hearing(100);
    memory.heard(ONE, 200);
    assert_eq!(memory.silent(205, 100), [TWO]);
    assert_eq!(memory.silent(400, 100), [ONE, TWO]);
    assert_eq!(memory.last_heard_ms(), Some(200));
    memory.forgive_silence(350);
    assert!(memory.silent(400, 100).is_empty(), "time in which the replica could not serve is not idle time");
    assert_eq!(memory.silent(451, 100), [ONE, TWO]);
}

#[test]
fn a_joining_copy_gets_all_of_it() {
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
    let mut copy = Memory::new();
    open_session(&mut copy, SessionId(1234));
    copy.add_orphans([gfid(70)]);
    copy.clear();
    // Import in parts, as the frame size limit requires.
    for state in &states {
        copy.import(&[], std::slice::from_ref(state));
    }
    for recorded in &table {
        copy.import(std::slice::from_ref(recorded), &[]);
    }
    assert_eq!(copy.export(), (table, states));
    assert!(copy.is_open(gfid(4)) && copy.is_orphan(gfid(70)));
    assert_eq!(copy.standing(SessionId(55)), Standing::Fenced);
    assert_eq!(copy.standing(SessionId(1234)), Standing::Unknown);
}

#[test]
fn a_memory_that_is_shared_is_looked_at() {
    let memory = Mutex::new(memory());
    let mut sessions = Vec::new();
    memory.recall(&mut |memory| sessions = memory.sessions());
    assert_eq!(sessions, [ONE, TWO]);
}

/// A mount has one session with each replica set. Another set identifies the mount, not its session
/// id.
#[test]
fn the_session_of_a_mount_is_found() {
    let mut memory = Memory::new();
    let mounts = [
        ("h", 1, "/a"),
        ("h", 1, "/b"),
        ("h", 2, "/a"),
        ("g", 1, "/a"),
    ];
    for (id, (host, pid, mount_point)) in (1..).zip(mounts) {
        let step = SessionOpenStep {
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
