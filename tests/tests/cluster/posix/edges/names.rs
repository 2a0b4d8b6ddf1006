use super::*;

/// Returns the sorted entry names of an open directory, without `.` and `..`.
fn names_in(directory: impl std::os::fd::AsFd) -> Vec<Vec<u8>> {
    let entries = Dir::read_from(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().to_bytes().to_vec());
    let mut names: Vec<_> = names.filter(|name| name != b"." && name != b"..").collect();
    names.sort();
    names
}

/// Reads a removed directory. Returns 0 if it has no entries, 1 if it has any, or the error of
/// getdents(2).
fn names_in_removed(directory: &OwnedFd) -> Result<usize> {
    let mut buffer = [std::mem::MaybeUninit::uninit(); 1024];
    let mut listing = RawDir::new(directory, &mut buffer);
    let first = listing.next();
    first.map_or(Ok(0), |entry| entry.map(|_| 1))
}

fn dir(path: &Path) -> OwnedFd {
    File::open(path).unwrap().into()
}

/// Opens the subdirectory `name` of `directory`.
fn open_subdirectory(directory: &OwnedFd, name: &OsStr) -> OwnedFd {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW;
    openat(directory, name, flags, Mode::empty()).unwrap()
}

/// Creates `depth` nested directories called `name` below `directory`, and returns the innermost one.
fn create_nested(directory: &Path, name: &OsStr, depth: usize) -> OwnedFd {
    let first = dir(directory);
    (0..depth).fold(first, |directory, _| {
        mkdirat(&directory, name, 0o755.into()).unwrap();
        open_subdirectory(&directory, name)
    })
}

fn open_nested(directory: &Path, name: &OsStr, depth: usize) -> OwnedFd {
    (0..depth).fold(dir(directory), |directory, _| {
        open_subdirectory(&directory, name)
    })
}

#[test]
fn names_of_all_bytes_and_lengths() {
    let mut both = DiskComparison::new();
    both.through_a_heal(|both| {
        both.persistent_case(
            "every byte as a name and inside a name",
            |directory| {
                let directory = dir(directory);
                for byte in (1..=255u8).filter(|byte| !b"/".contains(byte)) {
                    for name in [vec![byte], vec![b'x', byte, b'x']] {
                        if name != b"." {
                            mkdirat(&directory, name, 0o755.into()).unwrap();
                        }
                    }
                }
            },
            |directory| names_in(dir(directory)),
        );
        for len in [254, 255, 256] {
            for letter in ["n".as_bytes(), "ß".as_bytes(), b"\xff"] {
                let name = letter.repeat(len)[..len].to_vec();
                both.persistent_case(
                    &format!("a name of {len} bytes of {letter:?}"),
                    |directory| {
                        let at = directory.join(OsStr::from_bytes(&name));
                        // These calls may fail; the resulting state is compared below.
                        let _ = errno(fs::write(&at, "x"));
                        let _ = errno(symlink(&at, directory.join("to")));
                    },
                    |directory| {
                        let through = errno(fs::read(directory.join("to")));
                        (names_in(dir(directory)), through)
                    },
                );
            }
        }
    });
    both.case(
        "a directory that is removed while it is open",
        |directory| {
            let at = directory.join("at");
            fs::create_dir(&at).unwrap();
            let open = dir(&at);
            let before = fstat(&open).unwrap().st_nlink;
            fs::remove_dir(&at).unwrap();
            let listed = names_in_removed(&open);
            let flags = OFlags::CREATE | OFlags::WRONLY;
            let made = openat(&open, "file", flags, 0o644.into()).map(drop);
            let inner = mkdirat(&open, "inner", 0o755.into());
            let found = statat(&open, "file", AtFlags::empty()).map(|stat| stat.st_size);
            // Wait for the kernel's cached attributes and dentries to expire.
            std::thread::sleep(Duration::from_millis(1_200));
            let again = openat(
                &open,
                ".",
                OFlags::RDONLY | OFlags::DIRECTORY,
                Mode::empty(),
            );
            let entries = again.map(|again| names_in_removed(&again));
            let links = fstat(&open).map(|stat| stat.st_nlink);
            (before, listed, made, inner, found, links, entries)
        },
    );
    both.case("names that are reserved elsewhere", |directory| {
        let made = [".mortar", ".split-brain", "lost+found", "...", "~", "a\nb"]
            .map(|name| errno(fs::create_dir(directory.join(name))));
        (made, names_in(dir(directory)))
    });
    both.finish();
}

/// A path that is too long for one system call is walked one component at a time, as `rm -r` does.
#[test(busy, long)]
fn deep_trees_and_long_paths() {
    const DEPTH: usize = 1000;
    /// With 255-byte names, this depth exceeds the maximum path length.
    const LONG_DEPTH: usize = 40;
    let long: &'static OsStr = OsStr::new(Box::leak("n".repeat(255).into_boxed_str()));
    let short = OsStr::new("d");
    let mut both = DiskComparison::new();
    both.through_a_heal(|both| {
        for (name, depth) in [(short, DEPTH), (long, LONG_DEPTH)] {
            both.persistent_case(
                &format!("{depth} directories of {} bytes", name.len()),
                |directory| {
                    let last = create_nested(directory, name, depth);
                    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
                    let file = openat(&last, "file", flags, 0o644.into()).unwrap();
                    File::from(file).write_all(b"at the ground").unwrap();
                },
                move |directory| {
                    let last = open_nested(directory, name, depth);
                    let mut text = String::new();
                    let file = openat(&last, "file", OFlags::RDONLY, Mode::empty()).unwrap();
                    File::from(file).read_to_string(&mut text).unwrap();
                    text
                },
            );
        }
        for len in [4095usize, 4096] {
            both.persistent_case(
                &format!("a path of {len} bytes"),
                |directory| drop(create_nested(directory, long, 15)),
                move |directory| {
                    let mut path = [long.as_bytes(), b"/"].concat().repeat(15);
                    path.resize(len, b'f');
                    let directory = dir(directory);
                    let flags = OFlags::CREATE | OFlags::WRONLY;
                    let made = openat(&directory, path.as_slice(), flags, 0o644.into()).map(drop);
                    (
                        made,
                        statat(&directory, path, AtFlags::empty()).map(|stat| stat.st_size),
                    )
                },
            );
        }
    });
    both.case(
        "a deep tree is moved into another one and removed",
        |directory| {
            create_nested(directory, short, DEPTH);
            let inner = open_nested(directory, short, DEPTH / 2);
            mkdirat(dir(directory), "other", 0o755.into()).unwrap();
            let other = create_nested(&directory.join("other"), long, LONG_DEPTH);
            renameat(&inner, short, &other, "moved").unwrap();
            // Try to move a directory into its own descendant.
            let moved = (0..100).fold(open_subdirectory(&other, OsStr::new("moved")), |at, _| {
                open_subdirectory(&at, short)
            });
            let refused = renameat(dir(directory), "other", &moved, "loop");
            drop((inner, other, moved));
            let removed = errno(fs::remove_dir_all(directory.join("other")));
            let left = fs::remove_dir_all(directory.join("d"));
            (refused, removed, errno(left), names_in(dir(directory)))
        },
    );
    both.finish();
}
