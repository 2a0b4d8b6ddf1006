//! Changes made on only one side of a split-brain are merged, even under load and across crashes.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use tests::cluster::{AllowedLogLine, wait_until};
use tests::outage::StopWhenDropped;

use super::{FENCED_LOG, MERGE_TIMEOUT, SIDES, STANDALONE_TIMEOUT, SplitBrain, read};

/// The log line that may appear when the surviving replica is killed, because the merge applies its
/// changes through a client session.
const MERGE_CLIENT_EVICTED_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "a modification was in flight when the session was lost",
    why: "the merge is a client of the surviving replica, which was killed; the merge restarts",
};

#[test]
fn non_conflicting_changes_merge_automatically() {
    let split = SplitBrain::new(|root| {
        for name in [
            "of-one",
            "of-two",
            "removed-by-one",
            "removed-by-two",
            "moved-by-two",
        ] {
            fs::write(root.join(name), "before").unwrap();
        }
        fs::create_dir(root.join("dir")).unwrap();
        fs::write(root.join("dir/kept"), "before").unwrap();
    });
    split.diverge(
        |root| {
            fs::write(root.join("of-one"), "after one").unwrap();
            fs::remove_file(root.join("removed-by-one")).unwrap();
            fs::write(root.join("dir/new-of-one"), "one").unwrap();
            fs::create_dir_all(root.join("both/deep")).unwrap();
            fs::write(root.join("both/deep/one"), "one").unwrap();
        },
        |root| {
            let mut file = File::options()
                .append(true)
                .open(root.join("of-two"))
                .unwrap();
            file.write_all(b" after two").unwrap();
            drop(file);
            fs::remove_file(root.join("removed-by-two")).unwrap();
            fs::rename(root.join("moved-by-two"), root.join("dir/moved")).unwrap();
            fs::write(root.join("dir/new-of-two"), "two").unwrap();
            fs::hard_link(root.join("dir/kept"), root.join("dir/linked")).unwrap();
            fs::create_dir_all(root.join("both/deep")).unwrap();
            fs::write(root.join("both/deep/two"), "two").unwrap();
        },
    );
    split.wait_merged();
    let after = |name: &str, text: &str| {
        split.wait_on_both_mounts(&format!("{name} is '{text}'"), |root| {
            read(root.join(name)).as_deref() == Some(text)
        });
    };
    after("of-one", "after one");
    after("of-two", "before after two");
    after("dir/new-of-one", "one");
    after("dir/new-of-two", "two");
    after("dir/moved", "before");
    after("dir/linked", "before");
    after("both/deep/one", "one");
    after("both/deep/two", "two");
    split.wait_on_both_mounts("the removed files are gone", |root| {
        ["removed-by-one", "removed-by-two", "moved-by-two"]
            .iter()
            .all(|name| !root.join(name).exists())
    });
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

/// Each side creates one object of every special file type and a directory, with a non-default
/// owner.
#[test]
fn every_kind_of_object_is_merged() {
    fn make(root: &Path, side: &str) {
        let of = |name: &str| root.join(format!("{name}-of-{side}"));
        symlink(format!("target of {side}"), of("link")).unwrap();
        for (name, kind) in [
            ("fifo", FileType::Fifo),
            ("socket", FileType::Socket),
            ("device", FileType::CharacterDevice),
        ] {
            mknodat(
                CWD,
                of(name),
                kind,
                Mode::from_raw_mode(0o640),
                makedev(1, 3),
            )
            .unwrap();
        }
        fs::create_dir(of("directory")).unwrap();
        symlink("..", of("directory").join("up")).unwrap();
        for name in ["link", "fifo", "socket", "device", "directory"] {
            lchown(of(name), Some(1_000), Some(1_001)).unwrap();
        }
    }
    let split = SplitBrain::new(|_| ());
    split.diverge(|root| make(root, "one"), |root| make(root, "two"));
    split.wait_merged();
    for side in ["one", "two"] {
        split.wait_on_both_mounts(
            &format!("the objects created on side {side} are merged"),
            |root| {
                let of = |name: &str| root.join(format!("{name}-of-{side}"));
                let is = |name: &str, mode: u32| {
                    let meta = fs::symlink_metadata(of(name));
                    meta.is_ok_and(|it| (it.mode(), it.uid(), it.gid()) == (mode, 1_000, 1_001))
                };
                let target = fs::read_link(of("link")).ok();
                let rdev = fs::symlink_metadata(of("device")).map_or(0, |it| it.rdev());
                target == Some(format!("target of {side}").into())
                    && rdev == makedev(1, 3)
                    && is("link", libc::S_IFLNK | 0o777)
                    && is("fifo", libc::S_IFIFO | 0o640)
                    && is("socket", libc::S_IFSOCK | 0o640)
                    && is("device", libc::S_IFCHR | 0o640)
                    && is("directory", libc::S_IFDIR | 0o755)
                    && fs::read_link(of("directory").join("up")).is_ok()
            },
        );
    }
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

/// Applications write as the partition starts, while it lasts, and during the merge. A request that
/// got no reply is retried on the side that is still reachable; both sides then have that change,
/// which is not a conflict. A client of the fenced side blocks until its changes are merged, and
/// then continues with its open files.
#[test(also(WriteBehind), busy)]
fn continuous_writers_see_no_errors_across_split_brain_and_merge() {
    /// Minimum number of rounds before, during and after the partition.
    const ROUNDS: usize = 20;
    let split = SplitBrain::new(|root| {
        for side in SIDES {
            fs::create_dir(root.join(side)).unwrap();
        }
    });
    let rounds = SIDES.map(|_| AtomicUsize::new(0));
    let stop = SIDES.map(|_| AtomicBool::new(false));
    let work = |dir: PathBuf, rounds: &AtomicUsize, stop: &AtomicBool| {
        let mut log = File::create(dir.join("log")).unwrap();
        let mut state = File::create(dir.join("state")).unwrap();
        let mut logged = String::new();
        while !stop.load(Ordering::Relaxed) {
            let text = format!("{}\n", rounds.load(Ordering::Relaxed));
            log.write_all(text.as_bytes()).unwrap();
            logged += &text;
            assert_eq!(read(dir.join("log")).as_ref(), Some(&logged));
            state.set_len(0).unwrap();
            state.seek(SeekFrom::Start(0)).unwrap();
            state.write_all(text.as_bytes()).unwrap();
            assert_eq!(read(dir.join("state")).as_ref(), Some(&text));
            fs::write(dir.join("new"), &text).unwrap();
            fs::rename(dir.join("new"), dir.join("saved")).unwrap();
            assert_eq!(read(dir.join("saved")).as_ref(), Some(&text));
            fs::create_dir(dir.join("passing")).unwrap();
            fs::write(dir.join("passing/file"), &text).unwrap();
            // By path: a descriptor of a recreated directory does not survive the merge.
            fs::remove_file(dir.join("passing/file")).unwrap();
            fs::remove_dir(dir.join("passing")).unwrap();
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let _ends = stop.each_ref().map(StopWhenDropped);
        let mut workers = Vec::new();
        for (at, side) in SIDES.into_iter().enumerate() {
            let (rounds, stop, work) = (&rounds[at], &stop[at], &work);
            let dir = split.mounts[at].join(side);
            workers.push(scope.spawn(move || work(dir, rounds, stop)));
        }
        let some_more = |at: usize| {
            let before = rounds[at].load(Ordering::Relaxed);
            wait_until(
                STANDALONE_TIMEOUT,
                &format!("the worker on {} makes progress", SIDES[at]),
                || {
                    rounds[at].load(Ordering::Relaxed) >= before + ROUNDS
                        || workers[at].is_finished()
                },
            );
        };
        (0..SIDES.len()).for_each(some_more);
        split.diverge(|_| some_more(0), |_| some_more(1));
        split.wait_merged();
        (0..SIDES.len()).for_each(some_more);
        for stop in &stop {
            stop.store(true, Ordering::Relaxed);
        }
        for worker in workers {
            worker.join().unwrap();
        }
    });
    for (at, side) in SIDES.into_iter().enumerate() {
        let rounds = rounds[at].load(Ordering::Relaxed);
        let log: String = (0..rounds).map(|round| format!("{round}\n")).collect();
        let last = format!("{}\n", rounds - 1);
        split.wait_on_both_mounts(&format!("the data written on {side} is merged"), |root| {
            let dir = root.join(side);
            let mut names: Vec<_> = fs::read_dir(&dir)
                .unwrap()
                .map(|entry| entry.unwrap().file_name())
                .collect();
            names.sort();
            names == ["log", "saved", "state"]
                && read(dir.join("log")).as_ref() == Some(&log)
                && read(dir.join("saved")).as_ref() == Some(&last)
                && read(dir.join("state")).as_ref() == Some(&last)
        });
    }
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

/// Writes continue on the surviving replica during the merge, and both brickd processes are killed
/// midway: first the fenced side's, which runs the merge, then the survivor's.
#[test(busy, long)]
fn merge_resumes_after_kills_under_write_load() {
    const FILES: usize = 400;
    const FEW: usize = 10;
    let file = |side: &str, number: usize| format!("{side}/{number}");
    let removed = |side: &str, number: usize| format!("{side}/removed-{number}");
    // Both sides do the same work, because either can survive.
    let split = SplitBrain::new(|root| {
        for side in SIDES {
            fs::create_dir(root.join(side)).unwrap();
            let names = (0..FILES).map(|number| file(side, number));
            for name in names.chain((0..FEW).map(|number| removed(side, number))) {
                fs::write(root.join(name), "before").unwrap();
            }
        }
    });
    let cluster = &split.cluster;
    let text = |number: usize| format!("file {number}, changed");
    let work = |side: &str, root: &Path| {
        for number in 0..FILES {
            fs::write(root.join(file(side, number)), text(number)).unwrap();
        }
        for number in 0..FEW {
            fs::remove_file(root.join(removed(side, number))).unwrap();
        }
    };
    split.diverge(|root| work(SIDES[0], root), |root| work(SIDES[1], root));
    let merged_into = |at: usize| {
        let brick = cluster.brick(SIDES[at]);
        let is_there =
            |number: &usize| read(brick.join(file(SIDES[1 - at], *number))) == Some(text(*number));
        (0..FILES).filter(is_there).count()
    };
    let mut survivor = 0;
    wait_until(MERGE_TIMEOUT, "the merge has started", || {
        let found = (0..SIDES.len()).find(|&at| merged_into(at) > 0);
        found.inspect(|&at| survivor = at).is_some()
    });
    let merged_count = || merged_into(survivor);
    let done = AtomicBool::new(false);
    let live = |number: usize| format!("live-{number}");
    let written = std::thread::scope(|scope| {
        let root = split.mounts[survivor].path();
        let end = StopWhenDropped(&done);
        let writer = scope.spawn(|| {
            let mut written = Vec::new();
            for number in 0.. {
                match fs::write(root.join(live(number)), text(number)) {
                    Ok(()) => written.push(number),
                    // The survivor is the only in-sync replica, so a write that was in flight when
                    // it was killed has an unknown outcome and returns EIO.
                    Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}"),
                }
                if done.load(Ordering::Relaxed) {
                    break;
                }
                tests::scale::pace();
            }
            written
        });
        let mut before = 0;
        for host in [SIDES[1 - survivor], SIDES[survivor]] {
            let what = format!("the merge is in progress before {host} is killed");
            wait_until(MERGE_TIMEOUT, &what, || merged_count() >= before + FEW);
            cluster.host(host).kill_brickd();
            before = merged_count();
            assert!(
                before < FILES,
                "the merge finished before {host} was killed"
            );
            cluster.host(host).start_brickd();
        }
        split.wait_merged();
        drop(end);
        writer.join().expect("join the writer thread")
    });
    assert!(written.len() > FEW);
    split.wait_on_both_mounts("all changes are merged", |root| {
        let has_work_of = |side: &&str| {
            (0..FILES).all(|number| read(root.join(file(side, number))) == Some(text(number)))
                && (0..FEW).all(|number| !root.join(removed(side, number)).exists())
        };
        let is_written = |number: &usize| read(root.join(live(*number))) == Some(text(*number));
        SIDES.iter().all(has_work_of) && written.iter().all(is_written)
    });
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish_allowing(&[FENCED_LOG, MERGE_CLIENT_EVICTED_LOG]);
}

#[test]
fn preallocated_space_survives_a_merge() {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{FallocateFlags, fallocate};

    const RESERVED: u64 = 4 << 20;
    let names = |side: &str| ["new", "same", "longer", "other"].map(|how| format!("{side}-{how}"));
    let split = SplitBrain::new(|root| {
        for name in ["one", "two"]
            .iter()
            .flat_map(|side| names(side).into_iter().skip(1))
        {
            fs::write(root.join(name), "old").unwrap();
        }
    });
    let work = |side: &'static str| {
        move |root: &Path| {
            for (name, text) in names(side).iter().zip(["new", "", "old and more", "xyz"]) {
                let mut options = fs::File::options();
                let file = options
                    .create(true)
                    .write(true)
                    .open(root.join(name))
                    .unwrap();
                std::io::Write::write_all(&mut &file, text.as_bytes()).unwrap();
                fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVED).unwrap();
            }
        }
    };
    split.diverge(work("one"), work("two"));
    for name in ["one", "two"].iter().flat_map(|side| names(side)) {
        split.wait_on_both_mounts(&format!("{name} keeps its preallocated space"), |root| {
            fs::metadata(root.join(&name)).is_ok_and(|file| file.blocks() * 512 >= RESERVED)
        });
    }
}

#[test]
fn an_xattr_removed_from_a_directory_stays_removed() {
    use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

    let set = |path: PathBuf, name: &str| setxattr(path, name, b"1", XattrFlags::empty()).unwrap();
    let has = |path: PathBuf, name: &str| getxattr(path, name, &mut [0; 8]).is_ok();
    let split = SplitBrain::new(|root| {
        for name in ["one", "two", "both"] {
            fs::create_dir(root.join(name)).unwrap();
            set(root.join(name), "user.removed");
            set(root.join(name), "user.kept");
        }
    });
    let work = |side: &'static str| {
        move |root: &Path| {
            removexattr(root.join(side), "user.removed").unwrap();
            set(root.join("both"), &format!("user.{side}"));
        }
    };
    split.diverge(work("one"), work("two"));
    split.wait_merged();
    split.wait_on_both_mounts("each side's removal is merged", |root| {
        let is_merged =
            |side| has(root.join(side), "user.kept") && !has(root.join(side), "user.removed");
        is_merged("one") && is_merged("two")
    });
    let both = split.mounts[0].join("both");
    assert!(has(both.clone(), "user.one") || has(both, "user.two"));
    let discarded = AllowedLogLine {
        text: "both replicas changed a directory's attributes",
        why: "both sides set an xattr on the same directory",
    };
    let log = |host| fs::read_to_string(split.cluster.host(host).log()).unwrap();
    assert!(SIDES.map(log).concat().contains(discarded.text));
    split.finish_allowing(&[FENCED_LOG, discarded]);
}
