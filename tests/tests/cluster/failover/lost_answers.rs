//! A change whose answer is lost on the way is asked for again, and answered from what was recorded of it. A program
//! must not see any of that.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use tests::cluster::VOLUME;
use tests::counted::Counted;

type Change = fn(&Path) -> io::Result<()>;

/// What is done in a root that has the directories `near` and `far`. In a volume of two replica sets, `far` and what
/// is made in it live in another one than the root.
const CHANGES: &[(&str, Change)] = &[
    ("make a directory in far", |root| {
        fs::create_dir(root.join("far/dir"))
    }),
    ("make a file in it", |root| {
        fs::write(root.join("far/dir/file"), "1")
    }),
    ("move the directory to the root", |root| {
        fs::rename(root.join("far/dir"), root.join("dir"))
    }),
    ("move it back", |root| {
        fs::rename(root.join("dir"), root.join("far/dir"))
    }),
    ("move the file to the root", |root| {
        fs::rename(root.join("far/dir/file"), root.join("file"))
    }),
    ("name it in far too", |root| {
        fs::hard_link(root.join("file"), root.join("far/link"))
    }),
    ("append to it", |root| {
        OpenOptions::new()
            .append(true)
            .open(root.join("far/link"))?
            .write_all(b"2")
    }),
    ("take its first name", |root| {
        fs::remove_file(root.join("file"))
    }),
    ("put another file in its place", |root| {
        fs::write(root.join("near/new"), "new")?;
        fs::rename(root.join("near/new"), root.join("far/link"))
    }),
    ("change its mode", |root| {
        fs::set_permissions(root.join("far/link"), Permissions::from_mode(0o640))
    }),
    ("cut it", |root| {
        File::options()
            .write(true)
            .open(root.join("far/link"))?
            .set_len(1)
    }),
    ("make a symbolic link in the root", |root| {
        symlink("far/link", root.join("symlink"))
    }),
    ("move it to far", |root| {
        fs::rename(root.join("symlink"), root.join("far/symlink"))
    }),
    ("remove the directory", |root| {
        fs::remove_dir(root.join("far/dir"))
    }),
    ("make one in the root", |root| {
        fs::create_dir(root.join("dir"))
    }),
    ("move it into far", |root| {
        fs::rename(root.join("dir"), root.join("far/dir"))
    }),
    ("remove it there", |root| {
        fs::remove_dir(root.join("far/dir"))
    }),
    ("make a file in the root", |root| {
        fs::write(root.join("last"), "last")
    }),
];

/// Path, mode, names, size, and what it holds.
type Seen = (PathBuf, u32, u64, u64, OsString);

/// All that lies below a root, and the root itself.
fn look(root: &Path) -> Vec<Seen> {
    let mut seen = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        let there = fs::symlink_metadata(&path).unwrap();
        let mut holds = OsString::new();
        let (mut names, mut size) = (there.nlink(), there.size());
        if there.is_dir() {
            // Of a directory that has some in other sets, the names are not counted.
            (names, size) = (0, 0);
            left.extend(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if there.is_symlink() {
            holds = fs::read_link(&path).unwrap().into();
        } else {
            holds = fs::read_to_string(&path).unwrap().into();
        }
        let path = path.strip_prefix(root).unwrap().to_owned();
        seen.push((path, there.mode(), names, size, holds));
    }
    seen.sort();
    seen
}

#[track_caller]
fn does_all_of_it(sets: usize, prepare: impl FnOnce(&Counted)) {
    let counted = Counted::new(sets);
    let far = counted.folder();
    fs::rename(&far, counted.mount.join("far")).unwrap();
    let disk = tempfile::tempdir().unwrap();
    fs::set_permissions(disk.path(), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(disk.path().join("far")).unwrap();
    for root in [disk.path(), counted.mount.path()] {
        fs::create_dir(root.join("near")).unwrap();
    }
    // Names that were tried for the folder.
    for entry in fs::read_dir(counted.mount.path()).unwrap() {
        let name = entry.unwrap().file_name();
        if name != "near" && name != "far" {
            fs::remove_dir(counted.mount.path().join(name)).unwrap();
        }
    }
    prepare(&counted);
    counted.counter.lose_answers();
    for (what, change) in CHANGES {
        let lost = counted.counter.lost();
        change(disk.path()).unwrap();
        change(counted.mount.path()).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(
            look(counted.mount.path()),
            look(disk.path()),
            "after: {what}"
        );
        assert!(counted.counter.lost() > lost, "no answer was lost: {what}");
    }
}

#[test]
fn of_a_volume_of_one_set() {
    does_all_of_it(1, |_| {});
}

#[test]
fn of_a_volume_of_two_sets() {
    does_all_of_it(2, |_| {});
}

/// From then on each answer says in which set an object lives.
#[test]
fn of_a_volume_that_is_evened_out() {
    does_all_of_it(2, |counted| {
        let start = format!("volume rebalance {VOLUME} start");
        counted.server().mortar(&start).ok();
    });
}
