//! Both mounts operate on the same name or file concurrently.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

#[test]
fn concurrent_appends_are_atomic_and_applied_once() {
    const RECORDS: usize = 300;
    let pair = Pair::new();
    let paths = pair.paths("log");
    File::create(&paths[0]).unwrap();
    std::thread::scope(|scope| {
        for (who, path) in paths.iter().enumerate() {
            scope.spawn(move || {
                let mut log = File::options().append(true).open(path).unwrap();
                for number in 0..RECORDS {
                    // Records vary in length, and some exceed a page.
                    let filling = "x".repeat(number * 37 % 5_000);
                    let record = format!("{who} {number} {filling}\n");
                    assert_eq!(log.write(record.as_bytes()).unwrap(), record.len());
                }
            });
        }
    });
    for path in &paths {
        let text = fs::read_to_string(path).unwrap();
        let mut next = [0; 2];
        for line in text.lines() {
            let mut words = line.split(' ');
            let mut number = || words.next().unwrap().parse::<usize>().unwrap();
            let (who, number) = (number(), number());
            assert_eq!(
                number, next[who],
                "a record is out of order, lost or duplicated"
            );
            assert_eq!(words.next().unwrap().len(), number * 37 % 5_000, "torn");
            next[who] += 1;
        }
        assert_eq!(next, [RECORDS; 2]);
    }
    pair.verify_and_unmount();
}

/// The operation that both mounts attempt, given the mount point and the round number.
type RacingOperation = fn(&Path, usize) -> std::io::Result<()>;

#[test]
fn exactly_one_mount_wins_an_exclusive_create_mkdir_or_rename() {
    const ROUNDS: usize = 150;
    let pair = Pair::new();
    fs::create_dir(pair.one.join("to")).unwrap();
    let operations: [(&str, RacingOperation); 3] = [
        ("create", |mount, round| {
            File::create_new(mount.join(format!("file-{round}"))).map(drop)
        }),
        ("mkdir", |mount, round| {
            fs::create_dir(mount.join(format!("folder-{round}")))
        }),
        ("rename", |mount, round| {
            // Each mount uses its own target name. With a shared one, cached dentries could show
            // the same inode under both names for a second, and the rename would succeed as a
            // no-op.
            let to = format!(
                "to/{}-{round}",
                mount.display().to_string().replace('/', "_")
            );
            fs::rename(mount.join(format!("file-{round}")), mount.join(to))
        }),
    ];
    for (what, operation) in operations {
        let start = Barrier::new(2);
        let won = std::thread::scope(|scope| {
            let threads = [&pair.one, &pair.two].map(|mount| {
                let start = &start;
                scope.spawn(move || {
                    let attempts = (0..ROUNDS).map(|round| {
                        start.wait();
                        match operation(mount.path(), round) {
                            Ok(()) => true,
                            Err(error) => {
                                let lost = [ErrorKind::AlreadyExists, ErrorKind::NotFound];
                                assert!(lost.contains(&error.kind()), "{what}: {error}");
                                false
                            }
                        }
                    });
                    attempts.collect::<Vec<_>>()
                })
            });
            threads.map(|thread| thread.join().unwrap())
        });
        for round in 0..ROUNDS {
            assert!(won[0][round] != won[1][round], "{what} {round}: {won:?}");
        }
    }
    assert_eq!(fs::read_dir(pair.two.join("to")).unwrap().count(), ROUNDS);
    pair.verify_and_unmount();
}

/// Atomic replacement as used for configuration files, Maildir and package managers: a reader
/// always finds a complete old or new file, and never an older version than it has already seen.
#[test]
fn a_file_that_is_replaced_by_rename_is_always_there_and_never_older() {
    const ROUNDS: usize = 400;
    let pair = Pair::new();
    let [here, there] = pair.paths("current");
    let new = pair.one.join("new");
    let text = |round: usize| format!("{round} {}", "y".repeat(round * 13 % 3_000));
    fs::write(&here, text(0)).unwrap();
    let reads = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 1..=ROUNDS {
                fs::write(&new, text(round)).unwrap();
                fs::rename(&new, &here).unwrap();
            }
        });
        let (mut last, mut seen) = (0, BTreeSet::new());
        while !writer.is_finished() {
            let read = fs::read_to_string(&there).expect("the file always exists");
            let round: usize = read.split(' ').next().unwrap().parse().unwrap();
            assert!(read == text(round), "a mixture of two versions: {read}");
            assert!(round >= last, "read version {round} after version {last}");
            last = round;
            seen.insert(round);
        }
        writer.join().unwrap();
        seen.len()
    });
    assert!(reads > 3, "{reads} versions were read");
    pair.verify_and_unmount();
}

#[test]
fn a_file_removed_by_the_other_mount_lives_while_it_is_open() {
    let pair = Pair::new();
    let [here, there] = pair.paths("file");
    fs::write(&here, "as it was").unwrap();
    let mut options = File::options();
    let open = options.read(true).write(true).open(&there).unwrap();
    fs::remove_file(&here).unwrap();
    fs::write(&here, "another").unwrap();
    open.write_all_at(b"!", 9).unwrap();
    let mut bytes = [0; 20];
    let len = open.read_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes[..len], b"as it was!");
    assert!(
        open.metadata().unwrap().nlink() == 0,
        "the link count drops to 0"
    );
    open.set_len(2).unwrap();
    open.sync_all().unwrap();
    assert_eq!(open.read_at(&mut bytes, 0).unwrap(), 2);
    assert_eq!(fs::read_to_string(&here).unwrap(), "another");
    drop(open);
    assert!(
        fs::read_to_string(&there).is_ok_and(|text| text == "another"),
        "the name refers to the new file"
    );
    pair.verify_and_unmount();
}

/// A file system operation on a path.
type PathOperation = fn(&Path) -> std::io::Result<()>;

/// Operations that, on a local file system, either succeed or fail with ENOENT while the file at
/// the path is replaced concurrently.
const OPERATIONS: [(&str, PathOperation); 7] = [
    ("open", |path| File::open(path).map(drop)),
    ("read", |path| fs::read(path).map(drop)),
    ("open to write", |path| {
        File::options().write(true).open(path).map(drop)
    }),
    ("stat", |path| fs::metadata(path).map(drop)),
    ("chmod", |path| {
        fs::set_permissions(path, Permissions::from_mode(0o640))
    }),
    ("truncate", |path| {
        File::options()
            .write(true)
            .truncate(true)
            .open(path)
            .map(drop)
    }),
    ("link", |path| {
        let link = path.with_extension(format!("{:?}", std::thread::current().id()));
        fs::hard_link(path, &link).and_then(|()| fs::remove_file(link))
    }),
];

#[test(busy)]
fn operations_on_a_changing_path_succeed_or_return_enoent() {
    let rounds = tests::scale::pick(200, 4_000);
    let pair = Pair::new();
    for mount in ["one", "two"] {
        fs::create_dir(pair.one.join(mount)).unwrap();
    }
    let running = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let changes = [&pair.one, &pair.two].map(|mount| {
            scope.spawn(move || {
                let whose = mount.path();
                for round in 0..rounds {
                    let names = ["one/name", "two/name"].map(|name| mount.join(name));
                    let [from, to] = [round % 2, (round + 1) % 2].map(|at| &names[at]);
                    let new = from
                        .with_extension(format!("new-{}", whose.file_name().unwrap().display()));
                    fs::write(&new, "text").unwrap();
                    fs::rename(&new, from).unwrap();
                    if round % 3 == 0 {
                        ignore_enoent(fs::rename(from, to)).unwrap();
                    }
                    if round % 5 == 0 {
                        ignore_enoent(fs::remove_file(to)).unwrap();
                    }
                }
            })
        });
        for (number, (what, operation)) in OPERATIONS.into_iter().enumerate() {
            let (running, pair) = (&running, &pair);
            scope.spawn(move || {
                let names = ["one/name", "two/name"].map(|name| pair.two.join(name));
                for round in number.. {
                    if !running.load(Ordering::Relaxed) {
                        break;
                    }
                    let outcome = ignore_enoent(operation(&names[round % 2]));
                    outcome.unwrap_or_else(|error| panic!("{what} in round {round}: {error}"));
                }
            });
        }
        let ends = changes.map(|change| change.join());
        running.store(false, Ordering::Relaxed);
        ends.into_iter().for_each(|end| end.unwrap());
    });
    pair.verify_and_unmount();
}
