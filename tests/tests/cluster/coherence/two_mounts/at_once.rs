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

use super::kinds::{Kind, Tried, Watch, file};
use super::*;

#[test]
fn what_need_not_be_believed_is_seen_at_once() {
    let kinds = [made().as_slice(), opened().as_slice(), judged().as_slice()].concat();
    let pair = Pair::new();
    let mut tried = Tried::new(&pair, &kinds);
    let mut missed = Vec::new();
    for (number, kind) in kinds.iter().enumerate() {
        tried.change(number);
        if !tried.is_seen(number) {
            missed.push(kind.what);
        }
    }
    assert!(missed.is_empty(), "not visible immediately: {missed:?}");
    drop(tried);
    pair.end();
}

fn nothing(_folder: &Path) {}

fn overwrite(folder: &Path, bytes: &[u8], at: u64) {
    let path = folder.join("file");
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, at).unwrap();
}

/// Returns a probe that checks whether the entry `new` exists.
fn there(folder: &Path) -> Watch {
    let path = folder.join("new");
    Box::new(move || fs::symlink_metadata(&path).is_ok())
}

/// Returns a probe that checks whether a fresh listing has exactly the `expected` names.
fn listed(folder: &Path, expected: &'static [&'static str]) -> Watch {
    let folder = folder.to_owned();
    Box::new(move || {
        let entries = fs::read_dir(&folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect::<BTreeSet<_>>() == expected.iter().map(|name| (*name).to_owned()).collect()
    })
}

fn made() -> Vec<Kind> {
    let make = |what, change| Kind {
        what,
        before: file,
        know: there,
        change,
    };
    vec![
        make("a file is created", |folder| {
            File::create(folder.join("new")).unwrap();
        }),
        make("a directory is created", |folder| {
            fs::create_dir(folder.join("new")).unwrap();
        }),
        make("a symlink is created", |folder| {
            symlink("file", folder.join("new")).unwrap();
        }),
        make("a FIFO is created", |folder| {
            let mode = Mode::from_raw_mode(0o600);
            mknodat(CWD, folder.join("new"), FileType::Fifo, mode, 0).unwrap();
        }),
        make("a hard link is created", |folder| {
            fs::hard_link(folder.join("file"), folder.join("new")).unwrap();
        }),
        make("a file is renamed to the name", |folder| {
            fs::rename(folder.join("file"), folder.join("new")).unwrap();
        }),
        Kind {
            what: "a listing after a file was created",
            before: file,
            know: |folder| listed(folder, &["file", "new"]),
            change: |folder| {
                File::create(folder.join("new")).unwrap();
            },
        },
        Kind {
            what: "a listing after a file was removed",
            before: file,
            know: |folder| listed(folder, &[]),
            change: |folder| fs::remove_file(folder.join("file")).unwrap(),
        },
        Kind {
            what: "a listing after a file was renamed",
            before: file,
            know: |folder| listed(folder, &["new"]),
            change: |folder| fs::rename(folder.join("file"), folder.join("new")).unwrap(),
        },
    ]
}

fn opened() -> Vec<Kind> {
    vec![
        Kind {
            what: "an open sees the new data",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                Box::new(move || fs::read(&path).unwrap() == b"0123AB6789")
            },
            change: |folder| overwrite(folder, b"AB", 4),
        },
        Kind {
            what: "an open sees the new size",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                Box::new(move || File::open(&path).unwrap().metadata().unwrap().len() == 3)
            },
            change: |folder| fs::write(folder.join("file"), "abc").unwrap(),
        },
        Kind {
            what: "another open of an open file",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                let first = File::open(&path).unwrap();
                Box::new(move || {
                    let _second = File::open(&path).unwrap();
                    let mut bytes = [0; 10];
                    first.read_at(&mut bytes, 0).unwrap();
                    &bytes == b"ABCDEFGHIJ"
                })
            },
            change: |folder| overwrite(folder, b"ABCDEFGHIJ", 0),
        },
        Kind {
            what: "a mapping sees mmap writes after another open",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                let mapping = Mapping::new(&File::open(&path).unwrap(), 10, Access::Read).unwrap();
                Box::new(move || {
                    let _open = File::open(&path).unwrap();
                    mapping.load(0, 4) == b"0AB3"
                })
            },
            change: |folder| {
                let mut options = File::options();
                let file = options
                    .read(true)
                    .write(true)
                    .open(folder.join("file"))
                    .unwrap();
                let mapping = Mapping::new(&file, 10, Access::Write).unwrap();
                mapping.store(1, b"AB");
                mapping.sync().unwrap();
            },
        },
        Kind {
            what: "data and size under flock",
            before: file,
            know: |folder| under(folder, BY_FLOCK),
            change: |folder| change_under(folder, BY_FLOCK),
        },
        Kind {
            what: "data and size under fcntl",
            before: file,
            know: |folder| under(folder, BY_FCNTL),
            change: |folder| change_under(folder, BY_FCNTL),
        },
    ]
}

/// Returns a probe that locks a file that stays open, and checks for the new data and size.
fn under(folder: &Path, lock: LockWay) -> Watch {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .open(folder.join("file"))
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

fn change_under(folder: &Path, lock: LockWay) {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .open(folder.join("file"))
        .unwrap();
    lock(&file, FlockOperation::LockExclusive).unwrap();
    file.write_all_at(b"AB", 1).unwrap();
    file.write_all_at(b"more", 10).unwrap();
    lock(&file, FlockOperation::Unlock).unwrap();
}

/// Wraps a mutating probe so that its first call, which precedes the change, returns false without
/// running `act`.
fn once(mut act: impl FnMut() -> bool + 'static) -> Watch {
    let mut done = false;
    Box::new(move || std::mem::replace(&mut done, true) && act())
}

fn fails<T>(outcome: std::io::Result<T>, kind: ErrorKind) -> bool {
    outcome.err().is_some_and(|error| error.kind() == kind)
}

fn judged() -> Vec<Kind> {
    let mut kinds = judged_names();
    kinds.extend(judged_contents());
    kinds.extend(judged_attributes());
    kinds.extend(judged_by_an_old_name());
    kinds
}

/// The `security.capability` value for CAP_NET_RAW.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn exchange(folder: &Path) {
    let (file, other) = (folder.join("file"), folder.join("other"));
    fs::rename(&file, folder.join("between")).unwrap();
    fs::rename(&other, &file).unwrap();
    fs::rename(folder.join("between"), &other).unwrap();
}

/// Renames `file` to `old` and creates a new `file`.
fn put_away(folder: &Path) {
    fs::rename(folder.join("file"), folder.join("old")).unwrap();
    fs::write(folder.join("file"), "new").unwrap();
}

fn two_with_xattr(folder: &Path, with: &str) {
    for name in ["file", "other"] {
        fs::write(folder.join(name), name).unwrap();
    }
    setxattr(folder.join(with), "user.x", b"1", XattrFlags::empty()).unwrap();
}

/// Caches the xattrs of both files, and returns a probe that checks whether `act` succeeds on
/// `file`.
fn change_xattr(folder: &Path, act: fn(&Path) -> rustix::io::Result<()>) -> Watch {
    for name in ["file", "other"] {
        let _ = getxattr(folder.join(name), "user.x", &mut [0u8; 8][..]);
    }
    let path = folder.join("file");
    once(move || act(&path).is_ok())
}

fn judged_by_an_old_name() -> Vec<Kind> {
    vec![
        Kind {
            what: "link to a file renamed and recreated meanwhile",
            before: file,
            know: |folder| {
                let (path, saved) = (folder.join("file"), folder.join("saved"));
                assert!(path.exists());
                once(move || {
                    fs::hard_link(&path, &saved).unwrap();
                    fs::read(&saved).unwrap() == b"new"
                })
            },
            change: put_away,
        },
        Kind {
            what: "link to a file renamed and recreated meanwhile, while it is open",
            before: file,
            know: |folder| {
                let (path, saved) = (folder.join("file"), folder.join("saved"));
                let reader = File::open(&path).unwrap();
                once(move || {
                    fs::hard_link(&path, &saved).unwrap();
                    reader.metadata().unwrap().len() == 10 && fs::read(&saved).unwrap() == b"new"
                })
            },
            change: put_away,
        },
        Kind {
            what: "XATTR_CREATE after two files swapped names",
            before: |folder| two_with_xattr(folder, "file"),
            know: |folder| {
                change_xattr(folder, |path| {
                    setxattr(path, "user.x", b"2", XattrFlags::CREATE)
                })
            },
            change: exchange,
        },
        Kind {
            what: "XATTR_REPLACE after two files swapped names",
            before: |folder| two_with_xattr(folder, "other"),
            know: |folder| {
                change_xattr(folder, |path| {
                    setxattr(path, "user.x", b"2", XattrFlags::REPLACE)
                })
            },
            change: exchange,
        },
        Kind {
            what: "removexattr after two files swapped names",
            before: |folder| two_with_xattr(folder, "other"),
            know: |folder| change_xattr(folder, |path| removexattr(path, "user.x")),
            change: exchange,
        },
        Kind {
            what: "chown of a file whose capability was cleared meanwhile",
            before: |folder| {
                file(folder);
                let (path, flags) = (folder.join("file"), XattrFlags::empty());
                setxattr(path, "security.capability", &CAPABILITY, flags).unwrap();
            },
            know: |folder| {
                let path = folder.join("file");
                getxattr(&path, "security.capability", &mut [0u8; 32][..]).unwrap();
                once(move || chown(&path, Some(2), None).is_ok())
            },
            change: |folder| chown(folder.join("file"), Some(1), None).unwrap(),
        },
    ]
}

/// Returns the cases that check that an attribute change by path reaches the file that currently
/// has that name.
fn judged_attributes() -> Vec<Kind> {
    let replace = |folder: &Path| {
        fs::write(folder.join("new"), "new").unwrap();
        fs::rename(folder.join("new"), folder.join("file")).unwrap();
    };
    vec![
        Kind {
            what: "chmod of a file replaced meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                assert!(path.exists());
                once(move || {
                    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
                    let now = File::open(&path).unwrap().metadata().unwrap();
                    now.mode() & 0o777 == 0o600 && now.len() == 3
                })
            },
            change: replace,
        },
        Kind {
            what: "utimes of a file replaced meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                assert!(path.exists());
                once(move || {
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
        Kind {
            what: "setxattr of a file replaced meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                assert!(path.exists());
                once(move || {
                    setxattr(&path, "user.x", b"1", XattrFlags::empty()).unwrap();
                    let now = File::open(&path).unwrap();
                    fgetxattr(&now, "user.x", &mut [0u8; 8][..]).is_ok()
                })
            },
            change: replace,
        },
    ]
}

fn judged_names() -> Vec<Kind> {
    vec![
        Kind {
            what: "O_EXCL of a file created meanwhile",
            before: nothing,
            know: |folder| {
                let path = folder.join("new");
                assert!(!path.exists());
                once(move || fails(File::create_new(&path), ErrorKind::AlreadyExists))
            },
            change: |folder| {
                File::create(folder.join("new")).unwrap();
            },
        },
        Kind {
            what: "mkdir of a directory created meanwhile",
            before: nothing,
            know: |folder| {
                let path = folder.join("new");
                assert!(!path.exists());
                once(move || fails(fs::create_dir(&path), ErrorKind::AlreadyExists))
            },
            change: |folder| fs::create_dir(folder.join("new")).unwrap(),
        },
        Kind {
            what: "rmdir of a directory filled meanwhile",
            before: |folder| fs::create_dir(folder.join("d")).unwrap(),
            know: |folder| {
                let path = folder.join("d");
                assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
                once(move || fails(fs::remove_dir(&path), ErrorKind::DirectoryNotEmpty))
            },
            change: |folder| file(&folder.join("d")),
        },
        Kind {
            what: "unlink of a file removed meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                assert!(path.exists());
                once(move || fails(fs::remove_file(&path), ErrorKind::NotFound))
            },
            change: |folder| fs::remove_file(folder.join("file")).unwrap(),
        },
        Kind {
            what: "unlink of a file replaced meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                assert!(path.exists());
                once(move || fs::remove_file(&path).is_ok() && !path.exists())
            },
            change: |folder| {
                fs::write(folder.join("new"), "new").unwrap();
                fs::rename(folder.join("new"), folder.join("file")).unwrap();
            },
        },
        Kind {
            what: "rename of a file removed meanwhile",
            before: file,
            know: |folder| {
                let (path, to) = (folder.join("file"), folder.join("to"));
                assert!(path.exists());
                once(move || fails(fs::rename(&path, &to), ErrorKind::NotFound))
            },
            change: |folder| fs::remove_file(folder.join("file")).unwrap(),
        },
        Kind {
            what: "NOREPLACE onto a file created meanwhile",
            before: file,
            know: |folder| {
                let (path, to) = (folder.join("file"), folder.join("to"));
                assert!(!to.exists());
                once(move || {
                    let flags = RenameFlags::NOREPLACE;
                    renameat_with(CWD, &path, CWD, &to, flags) == Err(Errno::EXIST)
                })
            },
            change: |folder| fs::write(folder.join("to"), "to").unwrap(),
        },
    ]
}

fn judged_contents() -> Vec<Kind> {
    vec![
        Kind {
            what: "an append after another",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                let mut log = File::options().append(true).open(&path).unwrap();
                once(move || {
                    log.write_all(b"two").unwrap();
                    fs::read(&path).unwrap() == b"0123456789onetwo"
                })
            },
            change: |folder| {
                let path = folder.join("file");
                let mut log = File::options().append(true).open(path).unwrap();
                log.write_all(b"one").unwrap();
            },
        },
        Kind {
            what: "a write to a file truncated meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                let file = File::options().write(true).open(&path).unwrap();
                once(move || {
                    file.write_all_at(b"xyz", 5).unwrap();
                    fs::read(&path).unwrap() == b"01\0\0\0xyz"
                })
            },
            change: |folder| {
                let path = folder.join("file");
                let file = File::options().write(true).open(path).unwrap();
                file.set_len(2).unwrap();
            },
        },
        Kind {
            what: "XATTR_CREATE of an xattr set meanwhile",
            before: file,
            know: |folder| {
                let path = folder.join("file");
                once(move || {
                    setxattr(&path, "user.x", b"2", XattrFlags::CREATE) == Err(Errno::EXIST)
                })
            },
            change: |folder| {
                setxattr(folder.join("file"), "user.x", b"1", XattrFlags::CREATE).unwrap();
            },
        },
    ]
}
