//! Tests of files deleted directly from the brick directory, bypassing Mortar.

use super::super::{DeletionCheck, HealSource, StoredState};
use super::*;

const FILES: usize = 100;

/// Creates a brick with one directory of files and a recorded sync.
fn populated_brick() -> (Fixture, Gfid, Vec<Gfid>) {
    let fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let files = (0..FILES).map(|at| fix.file(dir, &format!("f{at}")));
    let files = files.collect();
    let synced = StoredState {
        synced: 12,
        ..fix.brick().stored_state()
    };
    fix.brick().store_state(&synced).unwrap();
    (fix, dir, files)
}

fn delete_externally(fix: &Fixture) {
    std::fs::remove_dir_all(fix.root().join("d")).unwrap();
}

fn symlink(fix: &Fixture, parent: Gfid) -> Gfid {
    let gfid = fix.gfid();
    fix.apply(Step::Create(CreateStep {
        parent: Some(parent),
        name: b"s".to_vec().into(),
        gfid: Some(gfid),
        mode: libc::S_IFLNK | 0o777,
        target: b"leads nowhere".to_vec().into(),
        ..CreateStep::default()
    }));
    gfid
}

fn assert_needs_full_heal(fix: &Fixture, files: &[Gfid]) {
    let stored = fix.brick().stored_state();
    assert!(stored.emptied);
    assert_eq!(stored.synced, 0);
    let mut orphans = fix.brick().orphans().unwrap();
    orphans.sort();
    assert_eq!(orphans, files);
}

#[test_macros::needs_root]
#[test]
fn deletion_on_an_open_brick_fails_it_until_it_is_healed() {
    for look in [DeletionCheck::Immediate, DeletionCheck::Periodic] {
        let (mut fix, _, files) = populated_brick();
        fix.brick().check_external_deletion(look).unwrap();
        delete_externally(&fix);
        if look == DeletionCheck::Periodic {
            // One periodic check is not conclusive.
            fix.brick().check_external_deletion(look).unwrap();
        }
        let refused = fix.brick().check_external_deletion(look).unwrap_err();
        assert!(matches!(refused, BrickError::Emptied(_)), "{refused}");
        fix.reopen();
        assert_needs_full_heal(&fix, &files);
        fix.brick()
            .check_external_deletion(DeletionCheck::Immediate)
            .unwrap();
        fix.reopen();
        assert_needs_full_heal(&fix, &files);
        let healed = StoredState {
            synced: 20,
            ..fix.brick().stored_state()
        };
        fix.brick().store_state(&healed).unwrap();
        fix.reopen();
        assert!(!fix.brick().stored_state().emptied);
    }
}

#[test_macros::needs_root]
#[test]
fn deletion_before_the_first_sample_is_detected() {
    let (fix, _, _) = populated_brick();
    delete_externally(&fix);
    fix.brick()
        .check_external_deletion(DeletionCheck::Periodic)
        .unwrap();
    let refused = fix
        .brick()
        .check_external_deletion(DeletionCheck::Periodic)
        .unwrap_err();
    assert!(matches!(refused, BrickError::Emptied(_)), "{refused}");
}

#[test_macros::needs_root]
#[test]
fn deletion_on_a_closed_brick_requires_a_full_heal() {
    let (mut fix, _, files) = populated_brick();
    fix.brick = None;
    delete_externally(&fix);
    fix.open();
    assert_needs_full_heal(&fix, &files);
}

#[test_macros::needs_root]
#[test]
fn deletion_on_a_crashed_brick_requires_a_full_heal() {
    let (mut fix, _, files) = populated_brick();
    let dir = fix.root().join("d");
    fix.crash_then(|| std::fs::remove_dir_all(dir).unwrap());
    assert_needs_full_heal(&fix, &files);
}

#[test_macros::needs_root]
#[test]
fn regular_unlinks_are_not_reported_as_external_deletion() {
    let (mut fix, dir, files) = populated_brick();
    fix.brick()
        .check_external_deletion(DeletionCheck::Immediate)
        .unwrap();
    for (at, file) in files.iter().enumerate() {
        let in_use = at % 2 == 0;
        fix.apply(unlink(dir, &format!("f{at}"), *file, in_use));
        fix.brick()
            .check_external_deletion(DeletionCheck::Periodic)
            .unwrap();
    }
    fix.reopen();
    fix.brick()
        .check_external_deletion(DeletionCheck::Immediate)
        .unwrap();
    assert_eq!(fix.brick().stored_state().synced, 12);
}

/// During a create and during an unlink, a file briefly has a handle but no directory entry.
#[test_macros::needs_root]
#[test]
fn creates_and_unlinks_in_flight_are_not_reported_as_external_deletion() {
    const FILES_CREATED: usize = 2_000;
    let fix = Fixture::new();
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            for _ in 0..FILES_CREATED {
                let file = fix.file(Gfid::ROOT, "f");
                fix.apply(unlink(Gfid::ROOT, "f", file, false));
            }
        });
        while !worker.is_finished() {
            fix.brick()
                .check_external_deletion(DeletionCheck::Immediate)
                .unwrap();
        }
    });
    assert!(!fix.brick().stored_state().emptied);
}

/// The handles of both are symlinks. The handle of a deleted directory is stale and is removed.
#[test_macros::needs_root]
#[test]
fn recovery_distinguishes_symlinks_from_directory_handles() {
    let (mut fix, dir, mut files) = populated_brick();
    let kept = symlink(&fix, Gfid::ROOT);
    files.push(symlink(&fix, dir));
    delete_externally(&fix);
    fix.reopen();
    assert_needs_full_heal(&fix, &files);
    let mut left = [files, vec![kept]].concat();
    left.sort();
    assert_eq!(fix.handles(), left);
    assert_eq!(fix.lookup(Gfid::ROOT, "s").unwrap().gfid, Some(kept));
}
