//! Renames between directories in different replica sets.

use super::*;

/// Number of top-level directories, which are distributed over the sets.
const DIRS: usize = 6;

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
                    // docs/reference/posix.md.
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
    // A rename that loses a race can leave a surplus link behind: docs/operate/troubleshooting.md.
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
