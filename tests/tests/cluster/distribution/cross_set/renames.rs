//! Renames between directories in different replica sets.

use std::sync::atomic::AtomicUsize;

use super::*;

/// Number of top-level directories, which are distributed over the sets.
const DIRS: usize = 6;

#[test]
fn cross_set_renames_succeed_while_a_host_is_down() {
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let dir = |at: usize| mount.join(format!("folder{}", at % DIRS));
    for at in 0..DIRS {
        fs::create_dir_all(dir(at).join("tree/below")).unwrap();
        fs::write(dir(at).join("tree/below/file"), at.to_string()).unwrap();
        fs::write(dir(at).join("file"), at.to_string()).unwrap();
        fs::write(dir(at).join("old"), "old").unwrap();
        fs::rename(dir(at).join("tree"), dir(at).join(format!("tree{at}"))).unwrap();
    }
    // Each file and tree is renamed once through all directories, reusing the names that the
    // previous one had.
    for step in 0..DIRS {
        let victim = cluster.host(["gfs01", "gfs02"][step % 2]);
        victim.kill_brickd();
        for at in 0..DIRS {
            let (from, to) = (dir(at + step), dir(at + step + 1));
            let tree = format!("tree{at}");
            fs::rename(from.join(&tree), to.join(&tree)).unwrap();
            let name = if step == 0 { "file" } else { "moved" };
            fs::rename(from.join(name), to.join(format!("new{at}"))).unwrap();
            let content = fs::read_to_string(to.join(format!("new{at}"))).unwrap();
            assert_eq!(content, at.to_string());
        }
        for at in 0..DIRS {
            let here = dir(at + step + 1);
            fs::rename(here.join(format!("new{at}")), here.join("moved")).unwrap();
        }
        victim.start_brickd();
        cluster.wait_healed(VOLUME);
    }
    let other = cluster.mount("other", "gfs01,gfs02:/v01", "");
    for at in 0..DIRS {
        let dir = other.join(format!("folder{at}"));
        let tree = format!("tree{at}");
        assert_eq!(sorted_names(&dir), ["moved", "old", &tree]);
        for file in ["moved".to_owned(), format!("{tree}/below/file")] {
            let path = dir.join(file);
            assert_eq!(fs::read_to_string(&path).unwrap(), at.to_string());
            wait_until(
                TIMEOUT,
                "the file's old links are removed in its home set",
                || path.metadata().unwrap().nlink() == 1,
            );
        }
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// A rename that a killed primary had started is retried, and may have been completed by another
/// party in the meantime. The application must still see it succeed.
#[test]
fn renames_apply_exactly_once_while_primaries_are_killed() {
    const KILLS: usize = 8;
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let dir = |at: usize| mount.join(format!("folder{}", at % DIRS));
    for at in 0..DIRS {
        fs::create_dir(dir(at)).unwrap();
    }
    fs::write(dir(0).join("file"), "content").unwrap();
    fs::create_dir(dir(0).join("tree")).unwrap();
    let (is_over, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let moves = std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let mut moves = 0;
            while !is_over.load(Ordering::Relaxed) {
                let (from, to) = (dir(moves), dir(moves + 1));
                for name in ["file", "tree"] {
                    let moved = fs::rename(from.join(name), to.join(name));
                    moved.unwrap_or_else(|error| panic!("rename {moves} of {name}: {error}"));
                    assert!(
                        !from.join(name).exists(),
                        "rename {moves}: {name} still exists at the source"
                    );
                }
                // The destination directory is still usable.
                fs::write(to.join("new"), "new").unwrap();
                fs::remove_file(to.join("new")).unwrap();
                moves += 1;
                done.store(moves, Ordering::Relaxed);
            }
            moves
        });
        for kill in 0..KILLS {
            let victim = cluster.host(["gfs01", "gfs02"][kill % 2]);
            victim.kill_brickd();
            victim.start_brickd();
            cluster.wait_healed(VOLUME);
            // Otherwise all later kills could hit a single rename that is waiting for a timeout.
            let before = done.load(Ordering::Relaxed);
            wait_until(TIMEOUT, "the renames make progress", || {
                done.load(Ordering::Relaxed) > before || mover.is_finished()
            });
        }
        is_over.store(true, Ordering::Relaxed);
        mover.join().unwrap()
    });
    let last = dir(moves);
    assert_eq!(fs::read_to_string(last.join("file")).unwrap(), "content");
    assert!(sorted_names(&last.join("tree")).is_empty());
    cluster.assert_volume_check_clean(VOLUME);
}

/// Workers that share a queue claim a job by renaming it into their own directory.
#[test]
fn only_one_concurrent_rename_of_an_entry_succeeds() {
    const JOBS: usize = 60;
    let cluster = cluster();
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    let queue = mounts[0].join("queue");
    fs::create_dir(&queue).unwrap();
    for job in 0..JOBS {
        fs::write(queue.join(job.to_string()), job.to_string()).unwrap();
    }
    let claimed: Vec<usize> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..4)
            .map(|worker| {
                let root = mounts[worker % 2].path();
                scope.spawn(move || {
                    let own = root.join(format!("worker{worker}"));
                    fs::create_dir(&own).unwrap();
                    let claim = |job: &usize| {
                        let (from, to) = (root.join("queue"), own.join("job"));
                        match fs::rename(from.join(job.to_string()), &to) {
                            Ok(()) => {
                                assert_eq!(fs::read_to_string(&to).unwrap(), job.to_string());
                                fs::remove_file(&to).unwrap();
                                true
                            }
                            Err(error) => {
                                assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
                                false
                            }
                        }
                    };
                    (0..JOBS).filter(claim).count()
                })
            })
            .collect();
        workers.into_iter().map(|it| it.join().unwrap()).collect()
    });
    assert_eq!(claimed.iter().sum::<usize>(), JOBS, "{claimed:?}");
    assert!(sorted_names(&mounts[1].join("queue")).is_empty());
    cluster.assert_volume_check_clean(VOLUME);
}

/// Two clients repeatedly rename the same two paths in opposite directions.
#[test]
fn opposite_renames_do_not_deadlock() {
    let cluster = cluster();
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    for at in 0..DIRS {
        fs::create_dir(mounts[0].join(format!("folder{at}"))).unwrap();
    }
    std::thread::scope(|scope| {
        for (worker, mount) in mounts.iter().enumerate() {
            scope.spawn(move || {
                for round in 0..120 {
                    let pair = [round % DIRS, (round + 1 + round / DIRS) % DIRS];
                    let [from, to] = if worker == 0 {
                        pair
                    } else {
                        [pair[1], pair[0]]
                    };
                    let path = |at: usize| mount.join(format!("folder{at}/file"));
                    // The other client keeps renaming the file away, which can cause ESTALE:
                    // docs/programs.md.
                    let is_stale = |error: &std::io::Error| {
                        error.kind() == std::io::ErrorKind::StaleNetworkFileHandle
                    };
                    while let Err(error) = fs::write(path(from), "content") {
                        assert!(is_stale(&error), "{error}");
                    }
                    // The other client may have renamed it first.
                    if let Err(error) = fs::rename(path(from), path(to)) {
                        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
                    }
                }
            });
        }
    });
    for at in 0..DIRS {
        let file = mounts[1].join(format!("folder{at}/file"));
        let content = fs::read_to_string(file).unwrap_or("content".to_owned());
        assert_eq!(content, "content");
    }
    // A rename that loses a race can leave a surplus link behind: docs/failures.md.
    let output = cluster
        .mortar("gfs01", "volume check v01")
        .combined_output();
    let surplus = output
        .matches("no directory entry refers to this object")
        .count();
    match surplus {
        0 => cluster.assert_volume_check_clean(VOLUME),
        _ => assert!(
            output.contains(&format!("failed: {surplus} finding")),
            "{output}"
        ),
    }
}

/// Two mounts concurrently move two directories into each other; exactly one rename must succeed.
#[test]
fn concurrent_renames_never_create_a_directory_cycle() {
    const ROUNDS: usize = 40;
    let cluster = cluster();
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    for round in 0..ROUNDS {
        let names = ["a", "b"].map(|name| format!("{name}{round}"));
        for name in &names {
            fs::create_dir_all(mounts[0].join(name).join("inside")).unwrap();
        }
        for mount in &mounts {
            names.iter().for_each(|name| {
                mount.join(name).join("inside").metadata().unwrap();
            });
        }
        let begin = Barrier::new(2);
        let moved: Vec<bool> = std::thread::scope(|scope| {
            let movers: Vec<_> = (0..2)
                .map(|which| {
                    let (one, other) = (&names[which], &names[1 - which]);
                    let (mount, begin) = (&mounts[which], &begin);
                    scope.spawn(move || {
                        let to = mount.join(other).join("inside").join(one);
                        begin.wait();
                        fs::rename(mount.join(one), to).is_ok()
                    })
                })
                .collect();
            movers.into_iter().map(|it| it.join().unwrap()).collect()
        });
        assert_ne!(moved[0], moved[1], "round {round}: {moved:?}");
        let (outer, inner) = match moved[0] {
            true => (&names[1], &names[0]),
            false => (&names[0], &names[1]),
        };
        wait_until(
            TIMEOUT,
            "both mounts show one directory inside the other",
            || {
                mounts.iter().all(|mount| {
                    let path = mount.join(outer).join("inside").join(inner).join("inside");
                    path.is_dir() && !mount.join(inner).exists()
                })
            },
        );
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// One mount renames an empty directory while the other removes it; exactly one must succeed.
#[test]
fn concurrent_rename_and_rmdir_never_both_succeed() {
    const ROUNDS: usize = 40;
    let cluster = cluster();
    let [one, two] = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    for number in 0..4 {
        fs::create_dir(one.join(format!("into{number}"))).unwrap();
    }
    for round in 0..ROUNDS {
        let name = format!("moved{round}");
        // Rename within the root directory, or into a directory that may be in any set.
        let to = match round % 5 {
            4 => format!("renamed{round}"),
            number => format!("into{number}/{name}"),
        };
        fs::create_dir(one.join(&name)).unwrap();
        assert!(two.join(&name).is_dir());
        let start = Barrier::new(2);
        let (moved, removed) = std::thread::scope(|scope| {
            let moved = scope.spawn(|| {
                start.wait();
                fs::rename(one.join(&name), one.join(&to))
            });
            start.wait();
            let removed = fs::remove_dir(two.join(&name));
            (moved.join().unwrap(), removed)
        });
        assert_ne!(moved.is_ok(), removed.is_ok(), "{moved:?}, {removed:?}");
        let file = two.join(&to).join("file");
        let written = fs::write(&file, "text");
        assert_eq!(
            written.is_ok(),
            moved.is_ok(),
            "{}: {written:?}",
            file.display()
        );
    }
    cluster.assert_volume_check_clean(VOLUME);
}

/// All bricks may stop during a cross-set rename. The result that the application sees is final: a
/// failed rename is not applied later, over data written since.
#[test]
fn failed_rename_is_not_applied_later() {
    const STOPS: usize = 6;
    const MOVERS: usize = 4;
    /// An interrupted rename is resolved after about half a second.
    const LATER: Duration = Duration::from_secs(3);
    let cluster = cluster();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let dirs: Vec<PathBuf> = (0..6)
        .map(|number| mount.join(format!("folder{number}")))
        .collect();
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let stop = AtomicBool::new(false);
    let move_files = |mover: usize| {
        let (mut moved, mut failed) = (0, Vec::new());
        for number in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let name = format!("{mover}-{number}");
            let [from, to] = [number, number / 6 + number + 1].map(|it| dirs[it % 6].join(&name));
            // Either write may fail too, in which case it is unknown whether the file was created.
            if from == to || fs::write(&from, "new").is_err() || fs::write(&to, "old").is_err() {
                continue;
            }
            match fs::rename(&from, &to) {
                Ok(()) => {
                    assert_eq!(fs::read_to_string(&to).unwrap(), "new");
                    moved += 1;
                }
                Err(_) => {
                    let mut text = fs::read_to_string(&to).unwrap();
                    if File::options()
                        .append(true)
                        .open(&to)
                        .unwrap()
                        .write_all(b"+")
                        .is_ok()
                    {
                        text += "+";
                        failed.push((to, text));
                    }
                }
            }
        }
        (moved, failed)
    };
    let outcomes = std::thread::scope(|scope| {
        let _stopping = StopWhenDropped(&stop);
        let movers: Vec<_> = (0..MOVERS)
            .map(|mover| scope.spawn(move || move_files(mover)))
            .collect();
        for _ in 0..STOPS {
            std::thread::sleep(Duration::from_secs(1));
            cluster.mortar("gfs01", "volume stop v01").ok();
            cluster.mortar("gfs01", "volume start v01").ok();
        }
        stop.store(true, Ordering::Relaxed);
        movers
            .into_iter()
            .map(|mover| mover.join().unwrap())
            .collect::<Vec<_>>()
    });
    std::thread::sleep(LATER);
    for (moved, failed) in outcomes {
        assert!(moved > 0);
        for (path, text) in failed {
            assert_eq!(
                fs::read_to_string(&path).unwrap(),
                text,
                "{}",
                path.display()
            );
        }
    }
    cluster.assert_volume_check_clean(VOLUME);
}
