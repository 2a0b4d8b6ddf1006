//! Changes that the second mount sees immediately. Negative lookups are never cached, open and lock
//! revalidate, a new listing is always current, and mutations are validated by the primary rather
//! than against the kernel's cache.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, RenameFlags, Timespec, Timestamps, XattrFlags, fgetxattr,
    getxattr, mknodat, removexattr, renameat_with, setxattr, utimensat,
};
use tests::mapping::{Access, Mapping};

use super::visibility_cases::{PreparedCases, Probe, VisibilityCase, create_file};
use super::*;

#[test]
fn changes_that_bypass_the_cache_are_visible_immediately() {
    let cases = [
        entry_cases().as_slice(),
        open_and_lock_cases().as_slice(),
        mutation_cases().as_slice(),
    ]
    .concat();
    let pair = Pair::new();
    let mut prepared = PreparedCases::new(&pair, &cases);
    let mut missed = Vec::new();
    for (number, kind) in cases.iter().enumerate() {
        prepared.change(number);
        if !prepared.is_visible(number) {
            missed.push(kind.what);
        }
    }
    assert!(missed.is_empty(), "not visible immediately: {missed:?}");
    drop(prepared);
    pair.verify_and_unmount();
}

fn no_setup(_dir: &Path) {}

fn overwrite(dir: &Path, bytes: &[u8], at: u64) {
    let path = dir.join("file");
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, at).unwrap();
}

/// Returns a probe that checks whether the entry `new` exists.
fn probe_new_entry(dir: &Path) -> Probe {
    let path = dir.join("new");
    Box::new(move || fs::symlink_metadata(&path).is_ok())
}

/// Returns a probe that checks whether a fresh listing has exactly the `expected` names.
fn probe_listing(dir: &Path, expected: &'static [&'static str]) -> Probe {
    let dir = dir.to_owned();
    Box::new(move || {
        let entries = fs::read_dir(&dir).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect::<BTreeSet<_>>() == expected.iter().map(|name| (*name).to_owned()).collect()
    })
}

fn entry_cases() -> Vec<VisibilityCase> {
    let make = |what, change| VisibilityCase {
        what,
        setup: create_file,
        prime: probe_new_entry,
        change,
    };
    vec![
        make("a file is created", |dir| {
            File::create(dir.join("new")).unwrap();
        }),
        make("a directory is created", |dir| {
            fs::create_dir(dir.join("new")).unwrap();
        }),
        make("a symlink is created", |dir| {
            symlink("file", dir.join("new")).unwrap();
        }),
        make("a FIFO is created", |dir| {
            let mode = Mode::from_raw_mode(0o600);
            mknodat(CWD, dir.join("new"), FileType::Fifo, mode, 0).unwrap();
        }),
        make("a hard link is created", |dir| {
            fs::hard_link(dir.join("file"), dir.join("new")).unwrap();
        }),
        make("a file is renamed to the name", |dir| {
            fs::rename(dir.join("file"), dir.join("new")).unwrap();
        }),
        VisibilityCase {
            what: "a listing after a file was created",
            setup: create_file,
            prime: |dir| probe_listing(dir, &["file", "new"]),
            change: |dir| {
                File::create(dir.join("new")).unwrap();
            },
        },
        VisibilityCase {
            what: "a listing after a file was removed",
            setup: create_file,
            prime: |dir| probe_listing(dir, &[]),
            change: |dir| fs::remove_file(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "a listing after a file was renamed",
            setup: create_file,
            prime: |dir| probe_listing(dir, &["new"]),
            change: |dir| fs::rename(dir.join("file"), dir.join("new")).unwrap(),
        },
    ]
}

fn open_and_lock_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "an open sees the new data",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                Box::new(move || fs::read(&path).unwrap() == b"0123AB6789")
            },
            change: |dir| overwrite(dir, b"AB", 4),
        },
        VisibilityCase {
            what: "an open sees the new size",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                Box::new(move || File::open(&path).unwrap().metadata().unwrap().len() == 3)
            },
            change: |dir| fs::write(dir.join("file"), "abc").unwrap(),
        },
        VisibilityCase {
            what: "another open of an open file",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                let first = File::open(&path).unwrap();
                Box::new(move || {
                    let _second = File::open(&path).unwrap();
                    let mut bytes = [0; 10];
                    first.read_at(&mut bytes, 0).unwrap();
                    &bytes == b"ABCDEFGHIJ"
                })
            },
            change: |dir| overwrite(dir, b"ABCDEFGHIJ", 0),
        },
        VisibilityCase {
            what: "a mapping sees mmap writes after another open",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                let mapping = Mapping::new(&File::open(&path).unwrap(), 10, Access::Read).unwrap();
                Box::new(move || {
                    let _open = File::open(&path).unwrap();
                    mapping.load(0, 4) == b"0AB3"
                })
            },
            change: |dir| {
                let mut options = File::options();
                let file = options
                    .read(true)
                    .write(true)
                    .open(dir.join("file"))
                    .unwrap();
                let mapping = Mapping::new(&file, 10, Access::Write).unwrap();
                mapping.store(1, b"AB");
                mapping.sync().unwrap();
            },
        },
        VisibilityCase {
            what: "data and size under flock",
            setup: create_file,
            prime: |dir| probe_under_lock(dir, BY_FLOCK),
            change: |dir| write_under_lock(dir, BY_FLOCK),
        },
        VisibilityCase {
            what: "data and size under fcntl",
            setup: create_file,
            prime: |dir| probe_under_lock(dir, BY_FCNTL),
            change: |dir| write_under_lock(dir, BY_FCNTL),
        },
    ]
}

/// Returns a probe that locks a file that stays open, and checks for the new data and size.
fn probe_under_lock(dir: &Path, lock: LockFn) -> Probe {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .open(dir.join("file"))
        .unwrap();
    Box::new(move || {
        lock(&file, FlockOperation::LockShared).unwrap();
        let mut bytes = [0; 20];
        let len = file.read_at(&mut bytes, 0).unwrap();
        let size = file.metadata().unwrap().len();
        lock(&file, FlockOperation::Unlock).unwrap();
        &bytes[..len] == b"0AB3456789more" && size == 14
    })
}

fn write_under_lock(dir: &Path, lock: LockFn) {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .open(dir.join("file"))
        .unwrap();
    lock(&file, FlockOperation::LockExclusive).unwrap();
    file.write_all_at(b"AB", 1).unwrap();
    file.write_all_at(b"more", 10).unwrap();
    lock(&file, FlockOperation::Unlock).unwrap();
}

/// Wraps a mutating probe so that its first call, which precedes the change, returns false without
/// running `act`.
fn skip_first_call(mut act: impl FnMut() -> bool + 'static) -> Probe {
    let mut done = false;
    Box::new(move || std::mem::replace(&mut done, true) && act())
}

fn fails<T>(outcome: std::io::Result<T>, kind: ErrorKind) -> bool {
    outcome.err().is_some_and(|error| error.kind() == kind)
}

fn mutation_cases() -> Vec<VisibilityCase> {
    let mut cases = namespace_mutation_cases();
    cases.extend(content_mutation_cases());
    cases.extend(attribute_mutation_cases());
    cases.extend(stale_dentry_cases());
    cases
}

/// The `security.capability` value for CAP_NET_RAW.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn exchange(dir: &Path) {
    let (file, other) = (dir.join("file"), dir.join("other"));
    fs::rename(&file, dir.join("between")).unwrap();
    fs::rename(&other, &file).unwrap();
    fs::rename(dir.join("between"), &other).unwrap();
}

/// Renames `file` to `old` and creates a new `file`.
fn rename_and_recreate(dir: &Path) {
    fs::rename(dir.join("file"), dir.join("old")).unwrap();
    fs::write(dir.join("file"), "new").unwrap();
}

fn two_with_xattr(dir: &Path, with: &str) {
    for name in ["file", "other"] {
        fs::write(dir.join(name), name).unwrap();
    }
    setxattr(dir.join(with), "user.x", b"1", XattrFlags::empty()).unwrap();
}

/// Caches the xattrs of both files, and returns a probe that checks whether `act` succeeds on
/// `file`.
fn change_xattr(dir: &Path, act: fn(&Path) -> rustix::io::Result<()>) -> Probe {
    for name in ["file", "other"] {
        let _ = getxattr(dir.join(name), "user.x", &mut [0u8; 8][..]);
    }
    let path = dir.join("file");
    skip_first_call(move || act(&path).is_ok())
}

fn stale_dentry_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "link to a file renamed and recreated meanwhile",
            setup: create_file,
            prime: |dir| {
                let (path, saved) = (dir.join("file"), dir.join("saved"));
                assert!(path.exists());
                skip_first_call(move || {
                    fs::hard_link(&path, &saved).unwrap();
                    fs::read(&saved).unwrap() == b"new"
                })
            },
            change: rename_and_recreate,
        },
        VisibilityCase {
            what: "link to a file renamed and recreated meanwhile, while it is open",
            setup: create_file,
            prime: |dir| {
                let (path, saved) = (dir.join("file"), dir.join("saved"));
                let reader = File::open(&path).unwrap();
                skip_first_call(move || {
                    fs::hard_link(&path, &saved).unwrap();
                    reader.metadata().unwrap().len() == 10 && fs::read(&saved).unwrap() == b"new"
                })
            },
            change: rename_and_recreate,
        },
        VisibilityCase {
            what: "XATTR_CREATE after two files swapped names",
            setup: |dir| two_with_xattr(dir, "file"),
            prime: |dir| {
                change_xattr(dir, |path| {
                    setxattr(path, "user.x", b"2", XattrFlags::CREATE)
                })
            },
            change: exchange,
        },
        VisibilityCase {
            what: "XATTR_REPLACE after two files swapped names",
            setup: |dir| two_with_xattr(dir, "other"),
            prime: |dir| {
                change_xattr(dir, |path| {
                    setxattr(path, "user.x", b"2", XattrFlags::REPLACE)
                })
            },
            change: exchange,
        },
        VisibilityCase {
            what: "removexattr after two files swapped names",
            setup: |dir| two_with_xattr(dir, "other"),
            prime: |dir| change_xattr(dir, |path| removexattr(path, "user.x")),
            change: exchange,
        },
        VisibilityCase {
            what: "chown of a file whose capability was cleared meanwhile",
            setup: |dir| {
                create_file(dir);
                let (path, flags) = (dir.join("file"), XattrFlags::empty());
                setxattr(path, "security.capability", &CAPABILITY, flags).unwrap();
            },
            prime: |dir| {
                let path = dir.join("file");
                getxattr(&path, "security.capability", &mut [0u8; 32][..]).unwrap();
                skip_first_call(move || chown(&path, Some(2), None).is_ok())
            },
            change: |dir| chown(dir.join("file"), Some(1), None).unwrap(),
        },
    ]
}

/// Returns the cases that check that an attribute change by path reaches the file that currently
/// has that name.
fn attribute_mutation_cases() -> Vec<VisibilityCase> {
    let replace = |dir: &Path| {
        fs::write(dir.join("new"), "new").unwrap();
        fs::rename(dir.join("new"), dir.join("file")).unwrap();
    };
    vec![
        VisibilityCase {
            what: "chmod of a file replaced meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                assert!(path.exists());
                skip_first_call(move || {
                    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
                    let now = File::open(&path).unwrap().metadata().unwrap();
                    now.mode() & 0o777 == 0o600 && now.len() == 3
                })
            },
            change: replace,
        },
        VisibilityCase {
            what: "utimes of a file replaced meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                assert!(path.exists());
                skip_first_call(move || {
                    let at = Timespec {
                        tv_sec: 1_000,
                        tv_nsec: 0,
                    };
                    let times = Timestamps {
                        last_access: at,
                        last_modification: at,
                    };
                    utimensat(CWD, &path, &times, AtFlags::empty()).unwrap();
                    File::open(&path).unwrap().metadata().unwrap().mtime() == 1_000
                })
            },
            change: replace,
        },
        VisibilityCase {
            what: "setxattr of a file replaced meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                assert!(path.exists());
                skip_first_call(move || {
                    setxattr(&path, "user.x", b"1", XattrFlags::empty()).unwrap();
                    let now = File::open(&path).unwrap();
                    fgetxattr(&now, "user.x", &mut [0u8; 8][..]).is_ok()
                })
            },
            change: replace,
        },
    ]
}

fn namespace_mutation_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "O_EXCL of a file created meanwhile",
            setup: no_setup,
            prime: |dir| {
                let path = dir.join("new");
                assert!(!path.exists());
                skip_first_call(move || fails(File::create_new(&path), ErrorKind::AlreadyExists))
            },
            change: |dir| {
                File::create(dir.join("new")).unwrap();
            },
        },
        VisibilityCase {
            what: "mkdir of a directory created meanwhile",
            setup: no_setup,
            prime: |dir| {
                let path = dir.join("new");
                assert!(!path.exists());
                skip_first_call(move || fails(fs::create_dir(&path), ErrorKind::AlreadyExists))
            },
            change: |dir| fs::create_dir(dir.join("new")).unwrap(),
        },
        VisibilityCase {
            what: "rmdir of a directory filled meanwhile",
            setup: |dir| fs::create_dir(dir.join("d")).unwrap(),
            prime: |dir| {
                let path = dir.join("d");
                assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
                skip_first_call(move || fails(fs::remove_dir(&path), ErrorKind::DirectoryNotEmpty))
            },
            change: |dir| create_file(&dir.join("d")),
        },
        VisibilityCase {
            what: "unlink of a file removed meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                assert!(path.exists());
                skip_first_call(move || fails(fs::remove_file(&path), ErrorKind::NotFound))
            },
            change: |dir| fs::remove_file(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "unlink of a file replaced meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                assert!(path.exists());
                skip_first_call(move || fs::remove_file(&path).is_ok() && !path.exists())
            },
            change: |dir| {
                fs::write(dir.join("new"), "new").unwrap();
                fs::rename(dir.join("new"), dir.join("file")).unwrap();
            },
        },
        VisibilityCase {
            what: "rename of a file removed meanwhile",
            setup: create_file,
            prime: |dir| {
                let (path, to) = (dir.join("file"), dir.join("to"));
                assert!(path.exists());
                skip_first_call(move || fails(fs::rename(&path, &to), ErrorKind::NotFound))
            },
            change: |dir| fs::remove_file(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "NOREPLACE onto a file created meanwhile",
            setup: create_file,
            prime: |dir| {
                let (path, to) = (dir.join("file"), dir.join("to"));
                assert!(!to.exists());
                skip_first_call(move || {
                    let flags = RenameFlags::NOREPLACE;
                    renameat_with(CWD, &path, CWD, &to, flags) == Err(Errno::EXIST)
                })
            },
            change: |dir| fs::write(dir.join("to"), "to").unwrap(),
        },
    ]
}

fn content_mutation_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "an append after another",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                let mut log = File::options().append(true).open(&path).unwrap();
                skip_first_call(move || {
                    log.write_all(b"two").unwrap();
                    fs::read(&path).unwrap() == b"0123456789onetwo"
                })
            },
            change: |dir| {
                let path = dir.join("file");
                let mut log = File::options().append(true).open(path).unwrap();
                log.write_all(b"one").unwrap();
            },
        },
        VisibilityCase {
            what: "a write to a file truncated meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                let file = File::options().write(true).open(&path).unwrap();
                skip_first_call(move || {
                    file.write_all_at(b"xyz", 5).unwrap();
                    fs::read(&path).unwrap() == b"01\0\0\0xyz"
                })
            },
            change: |dir| {
                let path = dir.join("file");
                let file = File::options().write(true).open(path).unwrap();
                file.set_len(2).unwrap();
            },
        },
        VisibilityCase {
            what: "XATTR_CREATE of an xattr set meanwhile",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                skip_first_call(move || {
                    setxattr(&path, "user.x", b"2", XattrFlags::CREATE) == Err(Errno::EXIST)
                })
            },
            change: |dir| {
                setxattr(dir.join("file"), "user.x", b"1", XattrFlags::CREATE).unwrap();
            },
        },
    ]
}
