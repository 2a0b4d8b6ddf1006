//! Tests of brick validation, initialization, opening and teardown.

use std::time::Duration;

use super::*;

fn refusal<T: std::fmt::Debug>(done: Result<T, BrickError>) -> String {
    match done {
        Err(error) => {
            let sentence = error.to_string();
            assert!(
                !sentence.contains('\n') && sentence.len() < 400,
                "{sentence}"
            );
            sentence
        }
        Ok(done) => panic!("expected an error: {done:?}"),
    }
}

#[test_macros::needs_root]
#[test]
fn folders_that_cannot_be_bricks_are_refused_in_words() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    let check = |path: &std::path::Path| refusal(Brick::check(path, true));
    assert!(check("relative/b".as_ref()).contains("not an absolute path"));
    assert!(check(&folder.path().join("../b")).contains("not an absolute path"));
    assert!(check(&folder.path().join("no/b")).contains("does not exist"));
    std::fs::write(&path, "").unwrap();
    assert!(check(&path).contains("not a directory"));
    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(folder.path(), &path).unwrap();
    assert!(check(&path).contains("not a directory"));
    std::fs::remove_file(&path).unwrap();

    std::fs::create_dir_all(path.join("sub")).unwrap();
    assert!(refusal(Brick::check(&path, false)).contains("is not empty"));
    let limits = Brick::check(&path, true).unwrap();
    assert!(limits.links > 1000 && limits.xattr_bytes >= 2048 && limits.file_bytes > 1 << 40);
    std::fs::create_dir(path.join("sub/.mortar")).unwrap();
    assert!(check(&path).contains("another brick"));
    std::fs::remove_dir_all(path.join("sub")).unwrap();

    if rustix::fs::stat("/").unwrap().st_dev == rustix::fs::stat(folder.path()).unwrap().st_dev {
        assert!(refusal(Brick::check(&path, false)).contains("root partition"));
    }
    Brick::make(&path, &identity(), true).unwrap();
    assert!(check(&path).contains("is already part of a volume"));
    assert!(check(&path.join("below")).contains("parent directory"));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test_macros::needs_root]
#[test]
fn only_the_brick_that_is_meant_is_opened() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    let open =
        |identity: &BrickIdentity| Brick::open(&path, identity, Reserve::default()).map(|_| ());
    assert!(refusal(open(&identity())).contains("the directory does not exist"));
    std::fs::create_dir(&path).unwrap();
    assert!(refusal(open(&identity())).contains("no .mortar"));
    Brick::make(&path, &identity(), true).unwrap();
    let other = BrickIdentity {
        brick: BrickId(1),
        ..identity()
    };
    assert!(refusal(open(&other)).contains("mount the right disk"));
    assert!(refusal(Brick::unmake(&path, &other, false)).contains("left unchanged"));

    let brick = Brick::open(&path, &identity(), Reserve::default()).unwrap();
    assert!(refusal(open(&identity())).contains("in use"));
    assert!(refusal(Brick::unmake(&path, &identity(), false)).contains("in use"));
    drop(brick);
    rustix::fs::lremovexattr(&path, "trusted.mortar").unwrap();
    assert!(refusal(open(&identity())).contains("lacks the xattr"));
    std::fs::remove_file(path.join(".mortar/volume")).unwrap();
    assert!(refusal(open(&identity())).contains(".mortar/volume"));
}

#[test_macros::needs_root]
#[test]
fn a_folder_in_which_nothing_was_changed_is_told() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("brick");
    assert_eq!(Brick::unused(&path, Duration::ZERO), None);
    Brick::make(&path, &identity(), true).unwrap();
    assert_eq!(Brick::unused(&path, Duration::ZERO), Some(identity()));
    assert_eq!(Brick::unused(&path, Duration::from_secs(60)), None);
    let brick = Brick::open(&path, &identity(), Reserve::default()).unwrap();
    let change = Change {
        number: 1,
        step: Some(create(
            Gfid::ROOT,
            "a",
            Gfid { hi: 9, lo: 4 },
            libc::S_IFREG,
        )),
        time: Some(Time::default()),
        ..Change::default()
    };
    brick.apply(&change, &[]).unwrap();
    drop(brick);
    assert_eq!(Brick::unused(&path, Duration::ZERO), None);
}

#[test_macros::needs_root]
#[test]
fn empty_folders_for_other_sets_go_with_the_brick() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("brick");
    Brick::make(&path, &identity(), true).unwrap();
    for made in [".mortar-set-2", ".mortar-pointers/leaving", ".mortar-set-1"] {
        std::fs::create_dir_all(path.join(made)).unwrap();
    }
    std::fs::write(path.join(".mortar-set-1/file"), "kept").unwrap();
    Brick::unmake(&path, &identity(), false).unwrap();
    let left = std::fs::read_dir(&path).unwrap();
    let left: Vec<_> = left.map(|it| it.unwrap().file_name()).collect();
    assert_eq!(left, [".mortar-set-1"]);
}

#[test_macros::needs_root]
#[test]
fn unmake_takes_back_what_make_made() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    Brick::make(&path, &identity(), true).unwrap();
    Brick::unmake(&path, &identity(), false).unwrap();
    assert!(!path.exists());
    Brick::unmake(&path, &identity(), false).unwrap();

    std::fs::create_dir(&path).unwrap();
    Brick::make(&path, &identity(), true).unwrap();
    Brick::unmake(&path, &identity(), false).unwrap();
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
}

/// Files that predate the brick must not be deleted with it.
#[test_macros::needs_root]
#[test]
fn what_was_in_the_way_of_a_name_outlives_the_brick() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    std::fs::create_dir(&path).unwrap();
    std::fs::create_dir(path.join("name")).unwrap();
    std::fs::write(path.join("name/file"), "text").unwrap();
    Brick::make(&path, &identity(), true).unwrap();
    let place = path.join(".mortar/stray/place");
    std::fs::create_dir(&place).unwrap();
    std::fs::rename(path.join("name"), place.join("name")).unwrap();
    Brick::unmake(&path, &identity(), false).unwrap();
    let [strays] = std::fs::read_dir(&path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    let text = std::fs::read_to_string(strays.join("place/name/file")).unwrap();
    assert_eq!(text, "text");
}

/// Before a brick is rebuilt, its directory may have been emptied or replaced with a copy of
/// another brick.
#[test_macros::needs_root]
#[test]
fn a_folder_that_was_a_brick_is_freed_to_be_one_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    std::fs::create_dir(&path).unwrap();
    Brick::make(&path, &identity(), true).unwrap();
    std::fs::remove_dir_all(path.join(".mortar")).unwrap();
    assert!(refusal(Brick::check(&path, true)).contains("already part of a volume"));
    Brick::unmake(&path, &identity(), true).unwrap();
    Brick::check(&path, true).unwrap();

    let copied = BrickIdentity {
        brick: BrickId(1),
        ..identity()
    };
    let foreign = BrickIdentity {
        volume: VolumeId([7; 16]),
        ..identity()
    };
    for (there, force, freed) in [
        (&copied, false, false),
        (&foreign, true, false),
        (&copied, true, true),
    ] {
        let _ = Brick::make(&path, there, true);
        assert_eq!(Brick::unmake(&path, &identity(), force).is_ok(), freed);
        if !freed {
            Brick::unmake(&path, there, false).unwrap();
        }
    }
    Brick::check(&path, true).unwrap();
}

#[test_macros::needs_root]
#[test]
fn files_of_a_deleted_volume_stay_but_do_not_come_back_to_life() {
    let mut fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let file = fix.file(dir, "f");
    fix.write(file, 0, b"kept");
    fix.brick = None;
    Brick::unmake(&fix.root(), &identity(), false).unwrap();
    assert_eq!(std::fs::read(fix.root().join("d/f")).unwrap(), b"kept");
    assert!(refusal(Brick::check(&fix.root(), false)).contains("not empty"));
    Brick::make(&fix.root(), &identity(), true).unwrap();
    fix.open();
    assert_eq!(fix.lookup(Gfid::ROOT, "d"), Err(FsError::NotFound));
    assert_eq!(std::fs::read(fix.root().join("d/f")).unwrap(), b"kept");
}

#[test_macros::needs_root]
#[test]
fn what_is_reserved_is_not_shown_as_free() {
    let fix = Fixture::new();
    let whole = rustix::fs::statvfs(fix.root()).unwrap();
    let shown = fix.brick().stat_fs().unwrap();
    let reserved = Reserve::default().bytes_of(whole.f_blocks * whole.f_frsize);
    assert!(reserved >= 256 << 20);
    let free = whole.f_bavail * whole.f_frsize;
    let difference = free.abs_diff(shown.blocks_available * shown.block_size + reserved);
    assert!(difference < 512 << 20, "{difference}");
}
