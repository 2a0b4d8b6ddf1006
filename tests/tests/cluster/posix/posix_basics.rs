//! Basic tests of each family of file system operations on a mount.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, UTIME_NOW, XattrFlags, getxattr, listxattr,
    mknodat, removexattr, setxattr, utimensat,
};
use rustix::io::Errno;
use tests::acl::{ACL_UNDEFINED_ID, acl};
use tests::cluster::{Cluster, Mount, VOLUME};

const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
const SOON: Duration = Duration::from_secs(10);

fn mounted() -> (Cluster, Mount) {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    (cluster, mount)
}

fn end(cluster: &Cluster, mount: Mount) {
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test(also(Fuser))]
fn directories_are_created_listed_and_removed() {
    const FILES: usize = 700;
    let (cluster, mount) = mounted();
    fs::create_dir_all(mount.join("a/b/c")).unwrap();
    assert_eq!(fs::metadata(mount.join("a")).unwrap().nlink(), 3);
    assert_eq!(
        fs::create_dir(mount.join("a")).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    let not_empty = fs::remove_dir(mount.join("a")).unwrap_err();
    assert_eq!(not_empty.kind(), ErrorKind::DirectoryNotEmpty);
    fs::remove_dir(mount.join("a/b/c")).unwrap();
    let dir = mount.join("many");
    fs::create_dir(&dir).unwrap();
    for number in 0..FILES {
        File::create(dir.join(format!("{number:05}"))).unwrap();
    }
    let listed = names(&dir);
    assert_eq!(listed.len(), FILES);
    assert!(
        listed
            .iter()
            .enumerate()
            .all(|(number, name)| *name == format!("{number:05}"))
    );
    // seekdir(3) returns to any position.
    let mut stream = rustix::fs::Dir::read_from(File::open(&dir).unwrap()).unwrap();
    let entries = Vec::from_iter(stream.by_ref().map(Result::unwrap));
    for pair in entries.windows(2).rev().step_by(37) {
        stream.seek(pair[0].offset()).unwrap();
        assert_eq!(
            stream.read().unwrap().unwrap().file_name(),
            pair[1].file_name()
        );
    }
    stream.rewind();
    assert_eq!(stream.count(), FILES + 2);
    assert!(!names(mount.path()).contains(&".mortar".to_owned()));
    assert_eq!(
        fs::metadata(mount.join(".mortar")).unwrap_err().kind(),
        ErrorKind::NotFound
    );
    end(&cluster, mount);
}

#[test]
fn links_symlinks_and_special_files() {
    let (cluster, mount) = mounted();
    fs::write(mount.join("a"), "a").unwrap();
    fs::create_dir(mount.join("d")).unwrap();
    fs::hard_link(mount.join("a"), mount.join("d/b")).unwrap();
    let (a, b) = (
        fs::metadata(mount.join("a")).unwrap(),
        fs::metadata(mount.join("d/b")).unwrap(),
    );
    assert_eq!((a.ino(), a.nlink()), (b.ino(), 2));
    fs::remove_file(mount.join("a")).unwrap();
    assert_eq!(fs::metadata(mount.join("d/b")).unwrap().nlink(), 1);
    let long = "x/".repeat(2000);
    symlink(&long, mount.join("s")).unwrap();
    assert_eq!(
        fs::read_link(mount.join("s")).unwrap().as_os_str(),
        OsStr::new(&long)
    );
    let made = [
        ("fifo", FileType::Fifo, 0),
        ("socket", FileType::Socket, 0),
        ("null", FileType::CharacterDevice, rustix::fs::makedev(1, 3)),
        ("disk", FileType::BlockDevice, rustix::fs::makedev(7, 99)),
    ];
    for (name, kind, device) in made {
        mknodat(
            CWD,
            mount.join(name),
            kind,
            Mode::from_raw_mode(0o600),
            device,
        )
        .unwrap();
        let meta = fs::symlink_metadata(mount.join(name)).unwrap();
        assert_eq!(FileType::from_raw_mode(meta.mode()), kind, "{name}");
        assert_eq!(meta.rdev(), device, "{name}");
        let on_brick = fs::symlink_metadata(cluster.brick("gfs01").join(name)).unwrap();
        assert_eq!(
            on_brick.rdev(),
            0,
            "{name} is a working device on the brick"
        );
    }
    end(&cluster, mount);
}

#[test]
fn attributes_are_set_and_survive_a_remount() {
    let (cluster, mount) = mounted();
    let path = mount.join("file");
    fs::write(&path, "x").unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o4751)).unwrap();
    std::os::unix::fs::chown(&path, Some(1234), Some(5678)).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
    let at = |secs| Timespec {
        tv_sec: secs,
        tv_nsec: 123_456_789,
    };
    let times = Timestamps {
        last_access: at(1_000_000_000),
        last_modification: at(-5),
    };
    utimensat(CWD, &path, &times, AtFlags::empty()).unwrap();
    let before = fs::metadata(&path).unwrap();
    assert_eq!(
        (before.mode() & 0o7777, before.uid(), before.gid()),
        (0o640, 1234, 5678)
    );
    assert_eq!((before.mtime(), before.mtime_nsec()), (-5, 123_456_789));
    assert_eq!(before.atime(), 1_000_000_000);
    mount.unmount();
    let mount = cluster.mount("client", "gfs02:/v01", "");
    let after = fs::metadata(mount.join("file")).unwrap();
    assert_eq!(
        (
            after.ino(),
            after.ctime(),
            after.ctime_nsec(),
            after.mtime(),
            after.nlink()
        ),
        (
            before.ino(),
            before.ctime(),
            before.ctime_nsec(),
            before.mtime(),
            before.nlink()
        )
    );
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    utimensat(CWD, mount.join("file"), &times, AtFlags::empty()).unwrap();
    let touched = fs::metadata(mount.join("file"))
        .unwrap()
        .modified()
        .unwrap();
    assert!(touched.elapsed().map_or(true, |since| since < SOON));
    assert!(SystemTime::now().duration_since(touched).is_ok() || touched.elapsed().is_err());
    end(&cluster, mount);
}

#[test]
fn st_ino_ctime_and_nlink_survive_a_failover() {
    let (cluster, mount) = mounted();
    fs::create_dir(mount.join("d")).unwrap();
    for number in 0..20 {
        fs::write(mount.join(format!("d/f{number}")), "x").unwrap();
    }
    let seen = || -> Vec<_> {
        let meta = |number| fs::metadata(mount.join(format!("d/f{number}"))).unwrap();
        (0..20)
            .map(meta)
            .map(|meta| {
                (
                    meta.ino(),
                    meta.nlink(),
                    meta.ctime(),
                    meta.ctime_nsec(),
                    meta.mtime_nsec(),
                )
            })
            .collect()
    };
    let before = seen();
    cluster.primary(VOLUME).kill_brickd();
    fs::write(mount.join("after"), "x").unwrap();
    assert_eq!(seen(), before);
}

#[test]
fn xattrs_and_acls() {
    let (cluster, mount) = mounted();
    let path = mount.join("file");
    fs::write(&path, "x").unwrap();
    for (name, value) in [
        ("user.one", b"1".as_slice()),
        ("trusted.two", b""),
        ("user.big", &[b'x'; 1500]),
    ] {
        setxattr(&path, name, value, XattrFlags::CREATE).unwrap();
        let mut read = vec![0u8; 4096];
        let len = getxattr(&path, name, &mut read[..]).unwrap();
        assert_eq!(&read[..len], value, "{name}");
    }
    assert_eq!(
        setxattr(&path, "user.one", b"2", XattrFlags::CREATE),
        Err(Errno::EXIST)
    );
    assert_eq!(
        setxattr(&path, "user.none", b"2", XattrFlags::REPLACE),
        Err(Errno::NODATA)
    );
    // ENOSPC from a disk is retried while space may be freed, but the volume's fixed xattr limit
    // must fail immediately.
    let begin = Instant::now();
    for _ in 0..40 {
        let refused = setxattr(&path, "user.huge", &[b'x'; 3000], XattrFlags::empty());
        assert_eq!(refused, Err(Errno::NOSPC));
    }
    assert!(begin.elapsed() < Duration::from_secs(5));
    let mut list = vec![0u8; 4096];
    let len = listxattr(&path, &mut list[..]).unwrap();
    let listed = String::from_utf8_lossy(&list[..len]).into_owned();
    assert!(
        listed.contains("user.one") && listed.contains("trusted.two"),
        "{listed}"
    );
    assert!(
        !listed.contains("mortar"),
        "Mortar's internal xattr is listed: {listed}"
    );
    removexattr(&path, "user.one").unwrap();
    assert_eq!(removexattr(&path, "user.one"), Err(Errno::NODATA));
    let own = getxattr(&path, "trusted.mortar", &mut list[..]);
    assert!(own.is_err(), "Mortar's internal xattr is readable");

    fs::create_dir(mount.join("d")).unwrap();
    // user::OWNER, user:ID:PERMISSIONS, group::r-x, mask::MASK, other::OTHER
    let with_user = |id, permissions, owner, mask, other| {
        acl(&[
            (0x01, owner, ACL_UNDEFINED_ID),
            (0x02, permissions, id),
            (0x04, 5, ACL_UNDEFINED_ID),
            (0x10, mask, ACL_UNDEFINED_ID),
            (0x20, other, ACL_UNDEFINED_ID),
        ])
    };
    for (path, name, value) in [
        ("d", ACCESS_ACL, with_user(1001, 6, 7, 7, 5)),
        ("d", DEFAULT_ACL, with_user(1002, 7, 7, 7, 5)),
        ("file", ACCESS_ACL, with_user(1003, 4, 6, 4, 4)),
    ] {
        setxattr(mount.join(path), name, &value, XattrFlags::empty()).unwrap();
    }
    fs::write(mount.join("d/inherits"), "x").unwrap();
    let len = getxattr(mount.join("d/inherits"), ACCESS_ACL, &mut list[..]).unwrap();
    assert_eq!(list[..len], with_user(1002, 7, 6, 6, 4));
    end(&cluster, mount);
}

#[test]
fn read_only_and_subdirectory_mounts() {
    let (cluster, mount) = mounted();
    fs::create_dir_all(mount.join("sub/dir")).unwrap();
    fs::write(mount.join("sub/dir/file"), "x").unwrap();
    let sub = cluster.mount("client", "gfs01:/v01/sub/dir", "");
    assert_eq!(names(sub.path()), ["file"]);
    let up = fs::canonicalize(sub.join("..")).unwrap();
    assert_eq!(up, sub.path().parent().unwrap());
    let ro = cluster.mount("client", "gfs01:/v01", "ro");
    assert_eq!(
        fs::write(ro.join("no"), "x").unwrap_err().kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    assert_eq!(fs::read_to_string(ro.join("sub/dir/file")).unwrap(), "x");
    let missing = cluster.host("client").try_mount("gfs01:/v01/none", "");
    assert!(
        missing
            .err()
            .expect("mounting a missing subdirectory fails")
            .refused()
            .contains("none")
    );
}
