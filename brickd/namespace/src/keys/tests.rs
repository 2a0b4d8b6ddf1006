use std::collections::HashSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use mortar_proto::data::{
    CreateStep, FreeStep, FsyncStep, Lock, LockStep, OpenStep, ReleaseStep, RenameStep, RmDirStep,
    SessionEndStep, SetAttrStep, WriteStep,
};

/// A naive reference model of the queue, which rescans all tickets in admission order.
#[derive(Default)]
struct Oracle {
    tickets: Vec<(u32, Keys)>,
}

impl Oracle {
    /// Returns the tickets that hold all their keys. A key is granted if all earlier tickets were
    /// granted it and none of them blocks the mode.
    fn running(&self) -> HashSet<u32> {
        let mut running = HashSet::new();
        let mut blocked: HashSet<Key> = HashSet::new();
        let mut held: Vec<(Key, Mode)> = Vec::new();
        for (ticket, keys) in &self.tickets {
            let mut free = true;
            for (key, mode) in keys.iter() {
                let up = !blocked.contains(&key)
                    && !held
                        .iter()
                        .any(|(have, by)| *have == key && by.blocks(mode));
                if up {
                    held.push((key, mode));
                } else {
                    blocked.insert(key);
                    free = false;
                }
            }
            if free {
                running.insert(*ticket);
            }
        }
        running
    }
}

fn random_keys(random: &mut StdRng) -> Keys {
    let mut keys = Keys::none();
    for _ in 0..random.random_range(0..4) {
        let gfid = Gfid {
            hi: 0,
            lo: random.random_range(0..5),
        };
        let key = if random.random_bool(0.5) {
            Key::Object(gfid)
        } else {
            Key::Name(gfid, 1)
        };
        keys.add(key, Mode::ALL[random.random_range(0..4)]);
    }
    keys
}

#[test]
fn queue_matches_the_reference_model() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut queue = KeyQueue::new();
        let mut oracle = Oracle::default();
        let mut next = 0;
        for _ in 0..200 {
            let before = oracle.running();
            if oracle.tickets.is_empty() || random.random_bool(0.5) {
                let keys = random_keys(&mut random);
                oracle.tickets.push((next, keys.clone()));
                assert_eq!(
                    queue.admit(next, keys),
                    oracle.running().contains(&next),
                    "{seed}"
                );
                next += 1;
            } else {
                // Usually finish a running ticket; occasionally cancel a waiting one.
                let cancel = random.random_bool(0.1);
                let candidates: Vec<u32> = oracle
                    .tickets
                    .iter()
                    .map(|(ticket, _)| *ticket)
                    .filter(|ticket| cancel || before.contains(ticket))
                    .collect();
                assert!(
                    !candidates.is_empty(),
                    "deadlock: no ticket is running, seed {seed}"
                );
                let ticket = candidates[random.random_range(0..candidates.len())];
                oracle.tickets.retain(|(other, _)| *other != ticket);
                let ready: HashSet<u32> = queue.done(&ticket).into_iter().collect();
                let expected: HashSet<u32> = oracle
                    .running()
                    .into_iter()
                    .filter(|other| !before.contains(other))
                    .collect();
                assert_eq!(ready, expected, "seed {seed}");
            }
            assert_eq!(queue.len(), oracle.tickets.len());
            assert!(
                oracle
                    .running()
                    .iter()
                    .all(|ticket| queue.is_running(ticket))
            );
        }
        let all: Vec<u32> = oracle.tickets.iter().map(|(ticket, _)| *ticket).collect();
        for ticket in all {
            queue.done(&ticket);
        }
        assert!(queue.is_empty() && queue.active_keys() == 0, "seed {seed}");
    }
}

fn gfid(lo: u64) -> Gfid {
    Gfid { hi: 7, lo }
}

fn keys(step: Step) -> Keys {
    keys_of_all([&step], Some(SessionId(1)))
}

fn conflict(earlier: &Keys, later: &Keys) -> bool {
    earlier.iter().any(|(key, mode)| {
        later
            .iter()
            .any(|(other, wants)| key == other && mode.blocks(wants))
    })
}

fn create(parent: u64, name: &'static str, object: u64) -> Keys {
    keys(Step::Create(CreateStep {
        parent: Some(gfid(parent)),
        name: name.into(),
        gfid: Some(gfid(object)),
        ..Default::default()
    }))
}

#[test]
fn creates_run_in_parallel_and_a_removal_of_their_directory_waits() {
    let rmdir = keys(Step::Rmdir(RmDirStep {
        parent: Some(gfid(1)),
        name: "d".into(),
        gfid: Some(gfid(2)),
    }));
    assert!(!conflict(&create(2, "a", 10), &create(2, "b", 11)));
    assert!(conflict(&create(2, "a", 10), &create(2, "a", 11)));
    assert!(conflict(&create(2, "a", 10), &rmdir) && conflict(&rmdir, &create(2, "a", 10)));
    assert!(!conflict(&create(1, "x", 10), &rmdir));
}

#[test]
fn fsync_waits_for_writes_and_blocks_only_removals() {
    let write = keys(Step::Write(WriteStep {
        gfid: Some(gfid(5)),
        ..Default::default()
    }));
    let fsync = keys(Step::Fsync(FsyncStep {
        gfid: Some(gfid(5)),
        data_only: false,
        whole_brick: false,
    }));
    let over = keys(Step::Rename(RenameStep {
        from_parent: Some(gfid(1)),
        from_name: "a".into(),
        gfid: Some(gfid(6)),
        to_parent: Some(gfid(1)),
        to_name: "b".into(),
        replaced: Some(gfid(5)),
        ..Default::default()
    }));
    let open = keys(Step::Open(OpenStep {
        session: 3,
        gfid: Some(gfid(5)),
    }));
    assert!(conflict(&write, &fsync) && !conflict(&fsync, &write));
    assert!(conflict(&fsync, &over));
    assert!(conflict(&open, &over) && conflict(&over, &open));
    assert!(
        conflict(&open, &open),
        "opens and releases of one object must stay in order"
    );
}

/// On every replica alike, a session's open or lock is either granted before the session ends or
/// refused afterwards.
#[test]
fn opens_and_locks_conflict_with_the_end_of_their_session() {
    let file = Some(gfid(5));
    let end = keys(Step::SessionEnd(SessionEndStep { session: 1 }));
    let other_end = keys(Step::SessionEnd(SessionEndStep { session: 2 }));
    let lock = Lock {
        session: 1,
        ..Default::default()
    };
    let lock = keys(Step::Lock(LockStep {
        gfid: file,
        lock: Some(lock),
        ..Default::default()
    }));
    let release = keys(Step::Release(ReleaseStep {
        session: 1,
        gfid: file,
    }));
    let set_attr = |open| {
        keys(Step::Setattr(SetAttrStep {
            gfid: file,
            open,
            ..Default::default()
        }))
    };
    for holds in [&lock, &release, &set_attr(true)] {
        assert!(conflict(holds, &end) && conflict(&end, holds));
        assert!(!conflict(holds, &other_end));
    }
    assert!(!conflict(&set_attr(false), &end));
    // Locks on one file stay in order with each other and with the release that drops them.
    let free = keys(Step::Free(FreeStep {
        gfid: file,
        lost_path: None,
    }));
    for later in [&lock, &release, &free] {
        assert!(conflict(&lock, later) && conflict(later, &lock));
    }
}

#[test]
fn a_change_has_the_keys_of_its_step() {
    let open = Step::Open(OpenStep {
        session: 1,
        gfid: Some(gfid(5)),
    });
    let change = Change {
        session: 1,
        step: Some(open.clone()),
        ..Default::default()
    };
    assert_eq!(keys_of_step(&change), keys(open));
    assert!(!keys_of_step(&change).is_empty() && keys_of_step(&Change::default()).is_empty());
}

#[test]
fn directory_moves_conflict_with_each_other() {
    let moved = |object: u64| {
        keys(Step::Rename(RenameStep {
            from_parent: Some(gfid(object * 10)),
            from_name: "x".into(),
            gfid: Some(gfid(object)),
            to_parent: Some(gfid(object * 10 + 1)),
            to_name: "x".into(),
            moves_directory: true,
            ..Default::default()
        }))
    };
    assert!(conflict(&moved(1), &moved(2)));
}

#[test]
fn stronger_modes_cover_weaker_ones() {
    let mut held = Keys::none();
    held.add(Key::Tree, Mode::Use);
    let mut needed = Keys::none();
    needed.add(Key::Tree, Mode::Change);
    assert!(!held.covers(&needed) && held.covers(&Keys::none()));
    assert!(held.union(&needed).covers(&needed));
    assert!(!Mode::Use.covers(Mode::Sync) && Mode::Change.covers(Mode::Sync));
    assert!(Mode::Remove.covers(Mode::Change) && !Mode::Change.covers(Mode::Remove));
}
