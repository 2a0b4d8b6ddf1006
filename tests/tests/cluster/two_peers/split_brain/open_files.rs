//! A descriptor that is open during a merge either reaches the merged file or returns EIO.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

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

/// The merge keeps only one of the two files.
#[test]
fn a_write_to_a_file_that_both_sides_created_is_visible_or_fails() {
    let split = SplitBrain::new(|_| {});
    let (opened, files) = std::sync::mpsc::channel();
    let create = |root: &Path| {
        opened
            .send(File::create(root.join("log")).unwrap())
            .unwrap()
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

/// A merge that stalls leaves a partial copy under a temporary name, with the gfid of the original.
/// The test creates that state by a rename.
#[test]
fn a_staged_file_returns_eio_until_it_is_moved_into_place() {
    let split = SplitBrain::new(|root| fs::write(root.join("file"), "text").unwrap());
    // The versions directory exists only while there is a conflict.
    let create = |text: &str, root: &Path| fs::write(root.join("conflict"), text).unwrap();
    split.diverge(|root| create("one", root), |root| create("two", root));
    split.wait_merged();
    let path = split.mounts[0].join("file");
    let staged = split.mounts[0].join(SPLIT_DIR).join("copy.part");
    let file = File::options().append(true).read(true).open(&path).unwrap();
    fs::rename(&path, &staged).unwrap();
    let errors = [
        file.read_at(&mut [0; 4], 0).err(),
        (&file).write(b"lost").err(),
    ];
    assert_eq!(
        errors.map(|error| error.and_then(|it| it.raw_os_error())),
        [Some(libc::EIO); 2]
    );
    fs::rename(&staged, &path).unwrap();
    (&file).write_all(b" more").unwrap();
    assert_eq!(read(path).as_deref(), Some("text more"));
    drop(file);
    split.heal("split-brain latest-mtime /conflict");
    split.finish();
}
