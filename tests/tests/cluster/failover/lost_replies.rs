//! A modification whose reply is lost is retried and served from the reply cache. Applications must
//! not notice.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use tests::cluster::VOLUME;
use tests::counted::CountedVolume;

type Change = fn(&Path) -> io::Result<()>;

/// The operations under test, applied to a root directory that contains `near` and `far`. In a
/// volume of two replica sets, `far` and its contents are placed in a different set than the root.
const CHANGES: &[(&str, Change)] = &[
    ("create a directory in far", |root| {
        fs::create_dir(root.join("far/dir"))
    }),
    ("create a file in that directory", |root| {
        fs::write(root.join("far/dir/file"), "1")
    }),
    ("move the directory to the root", |root| {
        fs::rename(root.join("far/dir"), root.join("dir"))
    }),
    ("move the directory back", |root| {
        fs::rename(root.join("dir"), root.join("far/dir"))
    }),
    ("move the file to the root", |root| {
        fs::rename(root.join("far/dir/file"), root.join("file"))
    }),
    ("hard-link the file into far", |root| {
        fs::hard_link(root.join("file"), root.join("far/link"))
    }),
    ("append to the file", |root| {
        OpenOptions::new()
            .append(true)
            .open(root.join("far/link"))?
            .write_all(b"2")
    }),
    ("unlink the file's first name", |root| {
        fs::remove_file(root.join("file"))
    }),
    ("rename another file over the link", |root| {
        fs::write(root.join("near/new"), "new")?;
        fs::rename(root.join("near/new"), root.join("far/link"))
    }),
    ("chmod the file", |root| {
        fs::set_permissions(root.join("far/link"), Permissions::from_mode(0o640))
    }),
    ("truncate the file", |root| {
        File::options()
            .write(true)
            .open(root.join("far/link"))?
            .set_len(1)
    }),
    ("create a symlink in the root", |root| {
        symlink("far/link", root.join("symlink"))
    }),
    ("move the symlink to far", |root| {
        fs::rename(root.join("symlink"), root.join("far/symlink"))
    }),
    ("remove the directory", |root| {
        fs::remove_dir(root.join("far/dir"))
    }),
    ("create a directory in the root", |root| {
        fs::create_dir(root.join("dir"))
    }),
    ("move the new directory into far", |root| {
        fs::rename(root.join("dir"), root.join("far/dir"))
    }),
    ("remove the new directory", |root| {
        fs::remove_dir(root.join("far/dir"))
    }),
    ("create a file in the root", |root| {
        fs::write(root.join("last"), "last")
    }),
];

/// An object's path, mode, link count, size, and content or symlink target.
type ObjectState = (PathBuf, u32, u64, u64, OsString);

/// Returns the state of `root` and of every object below it, sorted by path.
fn snapshot(root: &Path) -> Vec<ObjectState> {
    let mut seen = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        let meta = fs::symlink_metadata(&path).unwrap();
        let mut content = OsString::new();
        let (mut links, mut size) = (meta.nlink(), meta.size());
        if meta.is_dir() {
            // A directory's link count omits subdirectories that are in other replica sets.
            (links, size) = (0, 0);
            left.extend(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if meta.is_symlink() {
            content = fs::read_link(&path).unwrap().into();
        } else {
            content = fs::read_to_string(&path).unwrap().into();
        }
        let path = path.strip_prefix(root).unwrap().to_owned();
        seen.push((path, meta.mode(), links, size, content));
    }
    seen.sort();
    seen
}

#[test]
fn lost_replies_are_invisible() {
    let counted = CountedVolume::new(2);
    let far = counted.create_top_level_dir();
    fs::rename(&far, counted.mount.join("far")).unwrap();
    let disk = tempfile::tempdir().unwrap();
    fs::set_permissions(disk.path(), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(disk.path().join("far")).unwrap();
    for root in [disk.path(), counted.mount.path()] {
        fs::create_dir(root.join("near")).unwrap();
    }
    // Remove the candidate directories that were created while searching for `far`.
    for entry in fs::read_dir(counted.mount.path()).unwrap() {
        let name = entry.unwrap().file_name();
        if name != "near" && name != "far" {
            fs::remove_dir(counted.mount.path().join(name)).unwrap();
        }
    }
    // From then on, each reply also names the object's replica set.
    let start = format!("volume rebalance {VOLUME} start");
    counted.server().mortar(&start).ok();
    counted.counter.drop_first_replies();
    for (what, change) in CHANGES {
        let lost = counted.counter.dropped_replies();
        change(disk.path()).unwrap();
        change(counted.mount.path()).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(
            snapshot(counted.mount.path()),
            snapshot(disk.path()),
            "after: {what}"
        );
        assert!(
            counted.counter.dropped_replies() > lost,
            "no reply was lost: {what}"
        );
    }
}

/// After a close, the primary reports the session as ended to the retry and to any keepalive.
#[test]
fn unmount_does_not_reopen_the_closed_session() {
    let counted = CountedVolume::new(1);
    counted.counter.drop_first_replies();
    let requests = counted.counter.during(|| counted.mount.unmount());
    assert_eq!(counted.counter.dropped_replies(), 1, "{requests:?}");
    assert!(
        !requests.contains(&"SessionOpen".to_owned()),
        "{requests:?}"
    );
}
