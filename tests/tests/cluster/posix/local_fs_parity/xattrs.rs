use super::*;

fn create_object(kind: &str, at: &Path) {
    let mode = Mode::from_raw_mode(0o666);
    match kind {
        "file" => fs::write(at, "x").unwrap(),
        "folder" => fs::create_dir(at).unwrap(),
        "symlink" => symlink("target", at).unwrap(),
        "fifo" => mknodat(CWD, at, FileType::Fifo, mode, 0).unwrap(),
        _ => mknodat(CWD, at, FileType::CharacterDevice, mode, makedev(0, 0)).unwrap(),
    }
    chown(at, Some(1000), Some(1000)).unwrap_or_else(|_| assert_eq!(kind, "symlink"));
}

/// Returns the sorted xattr names of `path`.
fn names(path: &Path) -> Result<Vec<String>> {
    let mut list = vec![0u8; XATTR_BYTES_MAX];
    let len = rustix::fs::llistxattr(path, &mut list[..])?;
    let mut names: Vec<String> = list[..len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .collect();
    names.sort();
    Ok(names)
}

#[test]
fn xattrs_on_all_file_types_match_the_local_file_system() {
    let users = [
        ("root", User::ROOT),
        ("its owner", User::ordinary(1000, 1000)),
        ("another user", User::ordinary(65534, 65534)),
    ];
    let attributes = [
        "user.a",
        "trusted.a",
        "security.a",
        CAPABILITY,
        "system.a",
        "nonsense",
        "user.",
        "trusted",
    ];
    let mut both = DiskComparison::new();
    for kind in ["file", "folder", "symlink", "fifo", "device"] {
        for (who, user) in users {
            for name in attributes {
                both.case(&format!("{name} on a {kind} by {who}"), |dir| {
                    let at = dir.join("at");
                    create_object(kind, &at);
                    let value: &[u8] = match name {
                        CAPABILITY => &CAPABILITY_VALUE,
                        _ => b"value",
                    };
                    user.run(|| {
                        let set = lsetxattr(&at, name, value, XattrFlags::empty());
                        let again = lsetxattr(&at, name, value, XattrFlags::CREATE);
                        let (got, listed) = (xattr(&at, name), names(&at));
                        let removed = rustix::fs::lremovexattr(&at, name);
                        let replaced = lsetxattr(&at, name, value, XattrFlags::REPLACE);
                        (set, again, got, listed, removed, replaced)
                    })
                });
            }
        }
    }
    both.case("xattrs set by root, read by another user", |dir| {
        let at = dir.join("at");
        create_object("file", &at);
        for name in ["user.a", "trusted.a", "security.a"] {
            setxattr(&at, name, b"1", XattrFlags::empty()).unwrap();
        }
        let seen = || {
            let got = ["user.a", "trusted.a", "security.a"].map(|name| xattr(&at, name));
            (names(&at), got)
        };
        (seen(), User::ordinary(65534, 65534).run(seen))
    });
    both.finish();
}

#[test]
fn xattr_name_and_value_limits_match_the_local_file_system() {
    let mut both = DiskComparison::new();
    both.case("short buffers", |dir| {
        let at = dir.join("at");
        fs::write(&at, "").unwrap();
        setxattr(&at, "user.a", b"0123456789", XattrFlags::empty()).unwrap();
        setxattr(&at, "user.empty", b"", XattrFlags::empty()).unwrap();
        let mut few = [0u8; 4];
        let mut exact = [0u8; 10];
        (
            getxattr(&at, "user.a", &mut few[..]),
            getxattr(&at, "user.a", &mut exact[..]),
            getxattr(&at, "user.a", &mut [0u8; 0][..]),
            getxattr(&at, "user.empty", &mut few[..]),
            listxattr(&at, &mut few[..]),
            listxattr(&at, &mut [0u8; 0][..]),
        )
    });
    for len in [5, 6, 255, 256, 300] {
        both.case(&format!("a name of {len} bytes"), |dir| {
            let at = dir.join("at");
            fs::write(&at, "").unwrap();
            let name = format!("user.{}", "n".repeat(len - 5));
            let set = setxattr(&at, &name, b"1", XattrFlags::empty());
            (set, xattr(&at, &name))
        });
    }
    both.case("a name that is not UTF-8", |dir| {
        let at = dir.join("at");
        fs::write(&at, "").unwrap();
        let name = OsStr::from_bytes(b"user.\xff\xfe\n");
        setxattr(&at, name, b"1", XattrFlags::empty()).unwrap();
        let mut value = [0u8; 8];
        (getxattr(&at, name, &mut value[..]), value)
    });
    both.finish();
}

/// An xattr or file size beyond the disks' limits is rejected, and existing xattrs are preserved. A
/// change that was ordered but cannot be applied would evict the replicas.
#[test]
fn oversized_xattrs_and_files_are_rejected_without_evicting_a_replica() {
    let both = DiskComparison::new();
    let at = both.mount.join("file");
    fs::write(&at, "x").unwrap();
    setxattr(&at, "user.kept", b"1", XattrFlags::empty()).unwrap();
    for bytes in [5_000, 60_000, 65_536, 65_537] {
        let refused = setxattr(&at, "user.big", &vec![b'x'; bytes], XattrFlags::empty());
        let errno = refused.expect_err("too large for a file system with 4 KiB blocks");
        assert!([Errno::NOSPC, Errno::TOOBIG].contains(&errno), "{errno}");
    }
    assert_eq!(xattr(&at, "user.kept"), Ok(b"1".to_vec()));
    let limits = both.cluster.volume(VOLUME).limits.unwrap();
    assert!(limits.links > 0 && limits.xattr_bytes > 0, "{limits:?}");
    let file = open_with(&at, OFlags::WRONLY).unwrap();
    for bytes in [limits.file_bytes + 1, i64::MAX as u64 - 1] {
        assert_eq!(ftruncate(&file, bytes), Err(Errno::FBIG));
        let far = rustix::io::pwrite(&file, b"x", bytes);
        assert_eq!(far, Err(Errno::FBIG));
    }
    drop(file);
    assert_eq!(xattr(&at, "user.big"), Err(Errno::NODATA));
    both.finish();
}
