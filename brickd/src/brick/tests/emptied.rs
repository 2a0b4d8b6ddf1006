//! Tests of files deleted directly from the brick directory, bypassing Mortar.

use super::super::{HealSource, Look, StoredState};
use super::*;

const FILES: usize = 100;

/// Creates a brick with one directory of files and a recorded sync.
fn filled() -> (Fixture, Gfid, Vec<Gfid>) {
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

fn empty(fix: &Fixture) {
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

fn assert_is_to_be_healed(fix: &Fixture, files: &[Gfid]) {
    let stored = fix.brick().stored_state();
    assert!(stored.emptied);
    assert_eq!(stored.synced, 0);
    let mut orphans = fix.brick().orphans().unwrap();
    orphans.sort();
    assert_eq!(orphans, files);
}

#[test_macros::needs_root]
#[test]
fn a_brick_that_is_emptied_while_it_is_open_is_given_up_and_then_healed() {
    for look in [Look::Now, Look::Again] {
        let (mut fix, _, files) = filled();
        fix.brick().check_names(look).unwrap();
        empty(&fix);
        if look == Look::Again {
            // One check is not conclusive: an unlink may have removed the entry but not yet the
            // handle.
            fix.brick().check_names(look).unwrap();
        }
        let refused = fix.brick().check_names(look).unwrap_err();
        assert!(matches!(refused, BrickError::Emptied(_)), "{refused}");
        fix.reopen();
        assert_is_to_be_healed(&fix, &files);
        fix.brick().check_names(Look::Now).unwrap();
        fix.reopen();
        assert_is_to_be_healed(&fix, &files);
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
fn a_brick_that_is_emptied_before_its_files_are_sampled_is_noticed() {
    let (fix, _, _) = filled();
    empty(&fix);
    fix.brick().check_names(Look::Again).unwrap();
    let refused = fix.brick().check_names(Look::Again).unwrap_err();
    assert!(matches!(refused, BrickError::Emptied(_)), "{refused}");
}

#[test_macros::needs_root]
#[test]
fn a_brick_that_was_emptied_while_nobody_used_it_is_to_be_healed() {
    let (mut fix, _, files) = filled();
    fix.brick = None;
    empty(&fix);
    fix.open();
    assert_is_to_be_healed(&fix, &files);
}

#[test_macros::needs_root]
#[test]
fn what_is_removed_in_the_volume_is_not_missed() {
    let (mut fix, dir, files) = filled();
    fix.brick().check_names(Look::Now).unwrap();
    for (at, file) in files.iter().enumerate() {
        let in_use = at % 2 == 0;
        fix.apply(unlink(dir, &format!("f{at}"), *file, in_use));
        fix.brick().check_names(Look::Again).unwrap();
    }
    fix.reopen();
    fix.brick().check_names(Look::Now).unwrap();
    assert_eq!(fix.brick().stored_state().synced, 12);
}

/// The handles of both are symlinks. The handle of a deleted directory is stale and is removed.
#[test_macros::needs_root]
#[test]
fn symlinks_and_directories_are_told_apart() {
    let (mut fix, dir, mut files) = filled();
    let kept = symlink(&fix, Gfid::ROOT);
    files.push(symlink(&fix, dir));
    empty(&fix);
    fix.reopen();
    assert_is_to_be_healed(&fix, &files);
    let mut left = [files, vec![kept]].concat();
    left.sort();
    assert_eq!(fix.handles(), left);
    assert_eq!(fix.lookup(Gfid::ROOT, "s").unwrap().gfid, Some(kept));
}
