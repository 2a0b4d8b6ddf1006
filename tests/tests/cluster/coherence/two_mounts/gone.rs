//! Directories that one mount removes while the other still caches them.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// An operation on a directory: its name, its function, and its expected result on an empty
/// directory.
type Use = (&'static str, fn(&Path) -> std::io::Result<()>, Empty);

/// A file type's name and a function that creates a file of that type.
type Made = (&'static str, fn(&Path));

#[derive(Clone, Copy, PartialEq)]
enum Empty {
    Succeeds,
    HasNothing,
}

const USES: [Use; 10] = [
    ("list", |dir| fs::read_dir(dir).map(drop), Empty::Succeeds),
    (
        "chmod",
        |dir| fs::set_permissions(dir, Permissions::from_mode(0o755)),
        Empty::Succeeds,
    ),
    (
        "mkdir",
        |dir| fs::create_dir(dir.join("x")),
        Empty::Succeeds,
    ),
    (
        "create",
        |dir| File::create(dir.join("x")).map(drop),
        Empty::Succeeds,
    ),
    (
        "symlink",
        |dir| symlink("to", dir.join("x")),
        Empty::Succeeds,
    ),
    (
        "link",
        |dir| fs::hard_link(dir.with_file_name("file"), dir.join("x")),
        Empty::Succeeds,
    ),
    (
        "rename into it",
        |dir| fs::rename(dir.with_file_name("file"), dir.join("x")),
        Empty::Succeeds,
    ),
    ("rmdir", |dir| fs::remove_dir(dir), Empty::Succeeds),
    (
        "open",
        |dir| File::open(dir.join("x")).map(drop),
        Empty::HasNothing,
    ),
    (
        "unlink",
        |dir| fs::remove_file(dir.join("x")),
        Empty::HasNothing,
    ),
];

#[test]
fn a_directory_is_gone_or_is_the_one_that_was_made_anew() {
    let pair = Pair::new();
    let [here, there] = pair.paths("dir");
    for (what, way, empty) in USES {
        for made_anew in [false, true] {
            File::create(pair.two.join("file")).unwrap();
            fs::create_dir(&here).unwrap();
            assert_eq!(fs::read_dir(&there).unwrap().count(), 0);
            fs::remove_dir(&here).unwrap();
            if made_anew {
                fs::create_dir(&here).unwrap();
            }
            let outcome = way(&there).map_err(|error| error.kind());
            let expected = match made_anew && empty == Empty::Succeeds {
                true => Ok(()),
                false => Err(ErrorKind::NotFound),
            };
            assert_eq!(outcome, expected, "{what}, recreated: {made_anew}");
            ignore_absence(fs::remove_dir_all(&here)).unwrap();
        }
    }
    pair.end();
}

/// A replica fails if a change does not apply to its state, so the primary must never order a
/// change in a removed directory.
#[test(busy, long)]
fn what_is_made_in_directories_while_they_go_fails_no_copy() {
    const ROUNDS: usize = 1_500;
    let pair = Pair::new();
    let goes_on = Arc::new(AtomicBool::new(true));
    let mut threads: Vec<_> = USES
        .into_iter()
        .map(|(_, way, _)| {
            let (goes_on, dir) = (goes_on.clone(), pair.two.join("dir"));
            std::thread::spawn(move || {
                while goes_on.load(Ordering::Relaxed) {
                    // Success depends on timing.
                    let _ = way(&dir);
                }
            })
        })
        .collect();
    let dir = pair.one.join("dir");
    threads.push(std::thread::spawn(move || {
        for _ in 0..ROUNDS {
            let _ = fs::create_dir(&dir);
            let _ = fs::remove_dir_all(&dir);
        }
        goes_on.store(false, Ordering::Relaxed);
    }));
    all_end(threads);
    pair.end();
}

/// The kernel may still cache the symlink's dentry, and sends a readlink for it.
#[test]
fn a_symlink_that_was_replaced_is_not_followed() {
    let pair = Pair::new();
    let put_in_its_place: [Made; 2] = [
        ("file", |path| fs::write(path, "new").unwrap()),
        ("link", |path| symlink("other", path).unwrap()),
    ];
    for (kind, make) in put_in_its_place {
        let [folder, there] = pair.paths(kind);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("target"), "old").unwrap();
        fs::write(folder.join("other"), "new").unwrap();
        symlink("target", folder.join("name")).unwrap();
        make(&folder.join("next"));
        let known = fs::read_dir(&there).unwrap().map(|entry| entry.unwrap());
        assert_eq!(known.count(), 4);
        fs::rename(folder.join("next"), folder.join("name")).unwrap();
        let read = fs::read_to_string(there.join("name"));
        assert_eq!(read.unwrap(), "new", "symlink replaced by a {kind}");
    }
    pair.end();
}
