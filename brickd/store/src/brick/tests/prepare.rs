//! Tests of brick validation, initialization, opening and teardown.

use std::time::Duration;

use super::*;

fn error_message<T: std::fmt::Debug>(done: Result<T, BrickError>) -> String {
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
fn unsuitable_directories_are_rejected_with_a_clear_message() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b");
    let check = |path: &std::path::Path| error_message(Brick::check(path, true));
    assert!(check("relative/b".as_ref()).contains("not an absolute path"));
    assert!(check(&temp_dir.path().join("../b")).contains("not an absolute path"));
    assert!(check(&temp_dir.path().join("no/b")).contains("does not exist"));
    std::fs::write(&path, "").unwrap();
    assert!(check(&path).contains("not a directory"));
    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(temp_dir.path(), &path).unwrap();
    assert!(check(&path).contains("not a directory"));
    std::fs::remove_file(&path).unwrap();

    std::fs::create_dir_all(path.join("sub")).unwrap();
    assert!(error_message(Brick::check(&path, false)).contains("is not empty"));
    let limits = Brick::check(&path, true).unwrap();
    assert!(limits.links > 1000 && limits.xattr_bytes >= 2048 && limits.file_bytes > 1 << 40);
    std::fs::create_dir(path.join("sub/.mortar")).unwrap();
    assert!(check(&path).contains("another brick"));
    std::fs::remove_dir_all(path.join("sub")).unwrap();

    if rustix::fs::stat("/").unwrap().st_dev == rustix::fs::stat(temp_dir.path()).unwrap().st_dev {
        assert!(error_message(Brick::check(&path, false)).contains("root partition"));
    }
    Brick::initialize(&path, &identity(), true).unwrap();
    assert!(check(&path).contains("is already part of a volume"));
    assert!(check(&path.join("below")).contains("parent directory"));
    assert_eq!(std::fs::read_dir(temp_dir.path()).unwrap().count(), 1);
}

#[test_macros::needs_root]
#[test]
fn open_requires_an_intact_brick_with_a_matching_identity() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b");
    let open =
        |identity: &BrickIdentity| Brick::open(&path, identity, Reserve::default()).map(|_| ());
    assert!(error_message(open(&identity())).contains("the directory does not exist"));
    std::fs::create_dir(&path).unwrap();
    assert!(error_message(open(&identity())).contains("no .mortar"));
    Brick::initialize(&path, &identity(), true).unwrap();
    let other = BrickIdentity {
        brick: BrickId(1),
        ..identity()
    };
    assert!(error_message(open(&other)).contains("mount the right disk"));
    assert!(error_message(Brick::deinitialize(&path, &other, false)).contains("left unchanged"));

    let brick = Brick::open(&path, &identity(), Reserve::default()).unwrap();
    assert!(error_message(open(&identity())).contains("in use"));
    assert!(error_message(Brick::deinitialize(&path, &identity(), false)).contains("in use"));
    drop(brick);
    rustix::fs::lremovexattr(&path, "trusted.mortar").unwrap();
    assert!(error_message(open(&identity())).contains("lacks the xattr"));
    std::fs::remove_file(path.join(".mortar/volume")).unwrap();
    assert!(error_message(open(&identity())).contains(".mortar/volume"));
}

#[test_macros::needs_root]
#[test]
fn brick_without_changes_is_reported_as_unused() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("brick");
    assert_eq!(Brick::identity_if_unused(&path, Duration::ZERO), None);
    Brick::initialize(&path, &identity(), true).unwrap();
    assert_eq!(
        Brick::identity_if_unused(&path, Duration::ZERO),
        Some(identity())
    );
    assert_eq!(
        Brick::identity_if_unused(&path, Duration::from_secs(60)),
        None
    );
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
    assert_eq!(Brick::identity_if_unused(&path, Duration::ZERO), None);
}

#[test_macros::needs_root]
#[test]
fn teardown_removes_empty_internal_directories() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("brick");
    Brick::initialize(&path, &identity(), true).unwrap();
    for made in [".mortar-set-2", ".mortar-pointers/leaving", ".mortar-set-1"] {
        std::fs::create_dir_all(path.join(made)).unwrap();
    }
    std::fs::write(path.join(".mortar-set-1/file"), "kept").unwrap();
    Brick::deinitialize(&path, &identity(), false).unwrap();
    let left = std::fs::read_dir(&path).unwrap();
    let left: Vec<_> = left.map(|it| it.unwrap().file_name()).collect();
    assert_eq!(left, [".mortar-set-1"]);
}

#[test_macros::needs_root]
#[test]
fn teardown_reverts_initialization() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b");
    Brick::initialize(&path, &identity(), true).unwrap();
    Brick::deinitialize(&path, &identity(), false).unwrap();
    assert!(!path.exists());
    Brick::deinitialize(&path, &identity(), false).unwrap();

    std::fs::create_dir(&path).unwrap();
    Brick::initialize(&path, &identity(), true).unwrap();
    Brick::deinitialize(&path, &identity(), false).unwrap();
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
}

/// Files that predate the brick must not be deleted with it.
#[test_macros::needs_root]
#[test]
fn teardown_preserves_strays() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b");
    std::fs::create_dir(&path).unwrap();
    std::fs::create_dir(path.join("name")).unwrap();
    std::fs::write(path.join("name/file"), "text").unwrap();
    Brick::initialize(&path, &identity(), true).unwrap();
    let place = path.join(".mortar/stray/place");
    std::fs::create_dir(&place).unwrap();
    std::fs::rename(path.join("name"), place.join("name")).unwrap();
    Brick::deinitialize(&path, &identity(), false).unwrap();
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
fn former_brick_directory_can_be_reused() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b");
    std::fs::create_dir(&path).unwrap();
    Brick::initialize(&path, &identity(), true).unwrap();
    std::fs::remove_dir_all(path.join(".mortar")).unwrap();
    assert!(error_message(Brick::check(&path, true)).contains("already part of a volume"));
    Brick::deinitialize(&path, &identity(), true).unwrap();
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
        let _ = Brick::initialize(&path, there, true);
        assert_eq!(
            Brick::deinitialize(&path, &identity(), force).is_ok(),
            freed
        );
        if !freed {
            Brick::deinitialize(&path, there, false).unwrap();
        }
    }
    Brick::check(&path, true).unwrap();
}

#[test_macros::needs_root]
#[test]
fn files_of_a_deleted_volume_are_kept_but_hidden_in_a_new_brick() {
    let mut fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let file = fix.file(dir, "f");
    fix.write(file, 0, b"kept");
    fix.brick = None;
    Brick::deinitialize(&fix.root(), &identity(), false).unwrap();
    assert_eq!(std::fs::read(fix.root().join("d/f")).unwrap(), b"kept");
    assert!(error_message(Brick::check(&fix.root(), false)).contains("not empty"));
    Brick::initialize(&fix.root(), &identity(), true).unwrap();
    fix.open();
    assert_eq!(fix.lookup(Gfid::ROOT, "d"), Err(FsError::NotFound));
    assert_eq!(std::fs::read(fix.root().join("d/f")).unwrap(), b"kept");
}

#[test_macros::needs_root]
#[test]
fn reserve_is_not_reported_as_free_space() {
    let fix = Fixture::new();
    let whole = rustix::fs::statvfs(fix.root()).unwrap();
    let shown = fix.brick().stat_fs().unwrap();
    let reserved = Reserve::default().bytes_of(whole.f_blocks * whole.f_frsize);
    assert!(reserved >= 256 << 20);
    let free = whole.f_bavail * whole.f_frsize;
    let difference = free.abs_diff(shown.blocks_available * shown.block_size + reserved);
    assert!(difference < 512 << 20, "{difference}");
}
