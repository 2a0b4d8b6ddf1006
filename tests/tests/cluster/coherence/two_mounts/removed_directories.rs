//! Directories that one mount removes while the other still caches them.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// An operation on a directory: its name, its function, and its expected result on an empty
/// directory.
type DirOperation = (&'static str, fn(&Path) -> std::io::Result<()>, OnEmptyDir);

/// A file type's name and a function that creates a file of that type.
type FileFactory = (&'static str, fn(&Path));

#[derive(Clone, Copy, PartialEq)]
enum OnEmptyDir {
    Succeeds,
    NotFound,
}

const OPERATIONS: [DirOperation; 10] = [
    (
        "list",
        |dir| fs::read_dir(dir).map(drop),
        OnEmptyDir::Succeeds,
    ),
    (
        "chmod",
        |dir| fs::set_permissions(dir, Permissions::from_mode(0o755)),
        OnEmptyDir::Succeeds,
    ),
    (
        "mkdir",
        |dir| fs::create_dir(dir.join("x")),
        OnEmptyDir::Succeeds,
    ),
    (
        "create",
        |dir| File::create(dir.join("x")).map(drop),
        OnEmptyDir::Succeeds,
    ),
    (
        "symlink",
        |dir| symlink("to", dir.join("x")),
        OnEmptyDir::Succeeds,
    ),
    (
        "link",
        |dir| fs::hard_link(dir.with_file_name("file"), dir.join("x")),
        OnEmptyDir::Succeeds,
    ),
    (
        "rename into it",
        |dir| fs::rename(dir.with_file_name("file"), dir.join("x")),
        OnEmptyDir::Succeeds,
    ),
    ("rmdir", |dir| fs::remove_dir(dir), OnEmptyDir::Succeeds),
    (
        "open",
        |dir| File::open(dir.join("x")).map(drop),
        OnEmptyDir::NotFound,
    ),
    (
        "unlink",
        |dir| fs::remove_file(dir.join("x")),
        OnEmptyDir::NotFound,
    ),
];

#[test]
fn operations_see_a_directory_as_removed_or_recreated() {
    let pair = Pair::new();
    let [here, there] = pair.paths("dir");
    for (what, operation, empty) in OPERATIONS {
        for recreated in [false, true] {
            File::create(pair.two.join("file")).unwrap();
            fs::create_dir(&here).unwrap();
            assert_eq!(fs::read_dir(&there).unwrap().count(), 0);
            fs::remove_dir(&here).unwrap();
            if recreated {
                fs::create_dir(&here).unwrap();
            }
            let outcome = operation(&there).map_err(|error| error.kind());
            let expected = match recreated && empty == OnEmptyDir::Succeeds {
                true => Ok(()),
                false => Err(ErrorKind::NotFound),
            };
            assert_eq!(outcome, expected, "{what}, recreated: {recreated}");
            ignore_enoent(fs::remove_dir_all(&here)).unwrap();
        }
    }
    pair.verify_and_unmount();
}

/// A replica fails if a change does not apply to its state, so the primary must never order a
/// change in a removed directory.
#[test(busy, long)]
fn creates_racing_with_rmdir_do_not_fail_a_replica() {
    let rounds = tests::scale::pick(250, 15_000);
    let pair = Pair::new();
    let running = Arc::new(AtomicBool::new(true));
    let mut threads: Vec<_> = OPERATIONS
        .into_iter()
        .map(|(_, operation, _)| {
            let (running, dir) = (running.clone(), pair.two.join("dir"));
            std::thread::spawn(move || {
                while running.load(Ordering::Relaxed) {
                    // Success depends on timing.
                    let _ = operation(&dir);
                }
            })
        })
        .collect();
    let dir = pair.one.join("dir");
    threads.push(std::thread::spawn(move || {
        for _ in 0..rounds {
            let _ = fs::create_dir(&dir);
            let _ = fs::remove_dir_all(&dir);
        }
        running.store(false, Ordering::Relaxed);
    }));
    join_all(threads);
    pair.verify_and_unmount();
}

/// The kernel may still cache the symlink's dentry, and sends a readlink for it.
#[test]
fn a_symlink_that_was_replaced_is_not_followed() {
    let pair = Pair::new();
    let replacements: [FileFactory; 2] = [
        ("file", |path| fs::write(path, "new").unwrap()),
        ("link", |path| symlink("other", path).unwrap()),
    ];
    for (kind, make) in replacements {
        let [dir, there] = pair.paths(kind);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("target"), "old").unwrap();
        fs::write(dir.join("other"), "new").unwrap();
        symlink("target", dir.join("name")).unwrap();
        make(&dir.join("next"));
        let known = fs::read_dir(&there).unwrap().map(|entry| entry.unwrap());
        assert_eq!(known.count(), 4);
        fs::rename(dir.join("next"), dir.join("name")).unwrap();
        let read = fs::read_to_string(there.join("name"));
        assert_eq!(read.unwrap(), "new", "symlink replaced by a {kind}");
    }
    pair.verify_and_unmount();
}
