//! A descriptor that is open during a merge either reaches the merged file or returns EIO.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mortar_common::name::SPLIT_DIR;

use super::{SIDES, SplitBrain, read};

#[test]
fn an_open_file_that_replaced_an_identical_one_stays_usable() {
    let split = SplitBrain::new(|root| {
        for side in SIDES {
            fs::write(root.join(side), "").unwrap();
        }
    });
    let (opened, files) = std::sync::mpsc::channel();
    let replace = |side: &str, root: &Path| {
        fs::remove_file(root.join(side)).unwrap();
        opened.send(File::create(root.join(side)).unwrap()).unwrap();
    };
    split.diverge(
        |root| replace(SIDES[0], root),
        |root| replace(SIDES[1], root),
    );
    split.wait_merged();
    for mut file in files.try_iter() {
        file.write_all(b"after").unwrap();
    }
    split.wait_on_both_mounts("both writes are visible", |root| {
        SIDES
            .iter()
            .all(|side| read(root.join(side)).as_deref() == Some("after"))
    });
    split.finish();
}

/// The merge puts the fenced side's files into the old directory.
#[test]
fn a_create_in_a_recreated_directory_is_visible_or_fails() {
    let split = SplitBrain::new(|root| {
        for side in SIDES {
            fs::create_dir(root.join(side)).unwrap();
        }
    });
    let (opened, directories) = std::sync::mpsc::channel();
    let recreate = |path: PathBuf| {
        fs::remove_dir(&path).unwrap();
        fs::create_dir(&path).unwrap();
        fs::write(path.join("file"), "kept").unwrap();
        opened.send((File::open(&path).unwrap(), path)).unwrap();
    };
    split.diverge(
        |root| recreate(root.join(SIDES[0])),
        |root| recreate(root.join(SIDES[1])),
    );
    split.wait_merged();
    for (directory, path) in directories.try_iter() {
        let created = rustix::fs::mkdirat(&directory, "new", rustix::fs::Mode::RWXU);
        assert_eq!(created.is_ok(), path.join("new").exists(), "{created:?}");
        assert_eq!(read(path.join("file")).as_deref(), Some("kept"));
    }
    split.finish();
}

/// The merge keeps only one of the two files.
#[test]
fn a_write_to_a_file_that_both_sides_created_is_visible_or_fails() {
    let split = SplitBrain::new(|_| {});
    let (opened, files) = std::sync::mpsc::channel();
    let create = |root: &Path| {
        let mut file = File::create(root.join("log")).unwrap();
        file.write_all(b"old").unwrap();
        file.sync_all().unwrap();
        opened.send(file).unwrap();
    };
    split.diverge(create, create);
    split.wait_merged();
    let mut acknowledged = 0;
    for (file, text) in files.try_iter().zip(["one", "two"]) {
        match file.write_all_at(text.as_bytes(), 0) {
            Ok(()) => acknowledged += 1,
            Err(error) => {
                assert_eq!(error.raw_os_error(), Some(libc::EIO));
                continue;
            }
        }
        split.wait_on_both_mounts("the acknowledged write is visible", |root| {
            read(root.join("log")).as_deref() == Some(text)
        });
    }
    assert!(acknowledged > 0, "the surviving side's file is unusable");
    split.finish();
}

/// Opens `file` and renames it to a temporary name in the versions directory. That is the state of a
/// copy that a merge has staged, which has the gfid of its original. Returns the descriptor and the
/// temporary path.
fn stage_open_file() -> (SplitBrain, File, PathBuf) {
    let split = SplitBrain::new(|root| fs::write(root.join("file"), "text").unwrap());
    // The versions directory exists only while there is a conflict.
    let create = |text: &str, root: &Path| fs::write(root.join("conflict"), text).unwrap();
    split.diverge(|root| create("one", root), |root| create("two", root));
    split.wait_merged();
    let path = split.mounts[0].join("file");
    let staged = split.mounts[0].join(SPLIT_DIR).join("copy.part");
    let file = File::options().append(true).read(true).open(&path).unwrap();
    fs::rename(&path, &staged).unwrap();
    (split, file, staged)
}

#[track_caller]
fn assert_io_fails(mut file: &File) {
    let errors = [file.read_at(&mut [0; 4], 0), file.write(b"lost")].map(Result::err);
    assert_eq!(
        errors.map(|error| error.and_then(|it| it.raw_os_error())),
        [Some(libc::EIO); 2]
    );
}

#[test]
fn a_staged_file_returns_eio_until_it_is_moved_into_place() {
    let (split, mut file, staged) = stage_open_file();
    assert_io_fails(&file);
    let path = split.mounts[0].join("file");
    fs::rename(&staged, &path).unwrap();
    file.write_all(b" more").unwrap();
    assert_eq!(read(path).as_deref(), Some("text more"));
    drop(file);
    split.heal("split-brain latest-mtime /conflict");
    split.finish();
}

#[test]
fn a_discarded_staged_file_accepts_no_writes() {
    let (split, file, staged) = stage_open_file();
    fs::remove_file(staged).unwrap();
    assert_io_fails(&file);
    drop(file);
    split.heal("split-brain latest-mtime /conflict");
    split.finish();
}
