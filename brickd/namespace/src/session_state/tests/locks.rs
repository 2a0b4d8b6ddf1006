//! Tests of byte-range lock ownership and lock waiters.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A naive reference model that stores the locks byte by byte.
type Model = BTreeMap<(u64, u64), (u64, i32)>;

#[test]
fn locks_match_a_per_byte_model() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut memory = memory();
        // (owner, byte) -> (handle, type)
        let mut model = Model::new();
        for _ in 0..60 {
            let start = random.random_range(0..20);
            let end = random.random_range(start..20);
            let mut lock = Lock {
                session: random.random_range(1..3),
                start,
                end,
                handle: random.random_range(1..3),
                r#type: random.random_range(0..3),
                ..Default::default()
            };
            lock.owner = lock.session;
            let mine = |byte| model.get(&(lock.owner, byte));
            let is_held = (start..=end).all(|byte| mine(byte) == Some(&(lock.handle, lock.r#type)));
            let is_touched = (start..=end).any(|byte| mine(byte).is_some());
            assert_eq!(
                (
                    memory.holds_lock(gfid(1), &lock),
                    memory.holds_overlapping_lock(gfid(1), &lock),
                    memory.holds_any(gfid(1), &lock, LockScope::Range)
                ),
                (is_held, is_touched, is_touched),
                "seed {seed}"
            );
            let free = (start..=end).all(|byte| {
                (1..3).filter(|owner| *owner != lock.owner).all(|owner| {
                    model.get(&(owner, byte)).is_none_or(|(_, held)| {
                        lock.r#type() == LockType::LockUnlock || (*held == 0 && lock.r#type == 0)
                    })
                })
            });
            assert_eq!(
                memory.conflicting_lock(gfid(1), &lock).is_none(),
                free,
                "seed {seed}"
            );
            if free {
                let step = LockStep {
                    gfid: Some(gfid(1)),
                    lock: Some(lock),
                    ..Default::default()
                };
                apply(&mut memory, Step::Lock(step));
                for byte in start..=end {
                    model.remove(&(lock.owner, byte));
                    if lock.r#type() != LockType::LockUnlock {
                        model.insert((lock.owner, byte), (lock.handle, lock.r#type));
                    }
                }
            }
            check_locks(&memory, &model, seed);
        }
    }
}

fn check_locks(memory: &SessionTable, model: &Model, seed: u64) {
    let mut found = Model::new();
    let (_, states) = memory.export();
    let held: Vec<Lock> = states
        .iter()
        .flat_map(|state| &state.locks)
        .filter_map(|held| held.lock)
        .collect();
    for lock in &held {
        for byte in lock.start..=lock.end {
            let before = found.insert((lock.owner, byte), (lock.handle, lock.r#type));
            assert!(
                before.is_none(),
                "two locks of one owner on byte {byte}, seed {seed}"
            );
        }
        let neighbour = held.iter().any(|other| {
            (other.owner, other.handle, other.r#type) == (lock.owner, lock.handle, lock.r#type)
                && other.start == lock.end + 1
        });
        assert!(!neighbour, "adjacent ranges were not merged, seed {seed}");
    }
    assert_eq!(&found, model, "seed {seed}");
}

#[test]
fn lock_waiter_is_tracked_until_its_session_ends() {
    let mut memory = memory();
    open_session(&mut memory, SessionId(3));
    let byte = |session, at| Lock {
        start: at,
        end: at,
        ..lock_for(session)
    };
    apply(&mut memory, lock_step(byte(1, 0)));
    apply(&mut memory, lock_step(byte(2, 1)));
    memory.wait_begin(gfid(5), &byte(1, 1)).unwrap();
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 3 }));
    assert_eq!(memory.wait_begin(gfid(5), &byte(2, 0)), Err(Deadlock));
    apply(&mut memory, Step::SessionEnd(SessionEndStep { session: 1 }));
    assert_eq!(memory.wait_begin(gfid(5), &byte(2, 0)), Ok(()));
}

#[test]
fn a_lock_to_the_end_of_the_file_can_be_split() {
    let mut memory = memory();
    let end = i64::MAX as u64;
    let whole = Lock {
        session: 1,
        r#type: LockType::LockWrite as i32,
        end,
        ..Default::default()
    };
    let step = |lock| {
        Step::Lock(LockStep {
            gfid: Some(gfid(1)),
            lock: Some(lock),
            ..Default::default()
        })
    };
    apply(&mut memory, step(whole));
    let hole = Lock {
        start: 5,
        end: 6,
        r#type: LockType::LockUnlock as i32,
        ..whole
    };
    apply(&mut memory, step(hole));
    let other = Lock {
        session: 2,
        start: 5,
        end: 6,
        ..whole
    };
    assert!(memory.conflicting_lock(gfid(1), &other).is_none());
    assert!(
        memory
            .conflicting_lock(gfid(1), &Lock { end: 7, ..other })
            .is_some()
    );
    assert!(
        memory
            .conflicting_lock(
                gfid(1),
                &Lock {
                    start: end,
                    end,
                    ..other
                }
            )
            .is_some()
    );
}
