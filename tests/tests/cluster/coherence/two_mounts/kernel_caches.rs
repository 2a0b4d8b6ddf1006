//! A change recalls what the second mount's kernel caches: dentries, attributes, xattrs, ACLs, and the
//! pages of a file that stays open.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use rustix::fs::{
    CWD, RenameFlags, XattrFlags, getxattr, lgetxattr, removexattr, renameat_with, setxattr,
};
use tests::acl::{ACL_UNDEFINED_ID, acl};
use tests::users::User;

use super::visibility_cases::{PreparedCases, Probe, VisibilityCase, create_file};
use super::*;

const USER: User = User::ordinary(1001, 1001);

#[test(guarantee, also(Fuser))]
fn a_change_is_visible_when_it_returns() {
    let cases = [
        dentry_cases().as_slice(),
        attribute_cases().as_slice(),
        content_cases().as_slice(),
    ]
    .concat();
    let pair = Pair::new();
    let mut prepared = PreparedCases::new(&pair, &cases);
    for (number, case) in cases.iter().enumerate() {
        // This restarts the kernel's timeouts.
        assert!(!prepared.is_visible(number), "{}", case.what);
        prepared.change(number);
        assert!(prepared.is_visible(number), "not visible: {}", case.what);
    }
    drop(prepared);
    pair.verify_and_unmount();
}

fn two_files(dir: &Path) {
    create_file(dir);
    fs::write(dir.join("other"), "other").unwrap();
}

/// Returns a function that builds a probe, which applies `changed` to the lstat(2) result of the
/// test file.
fn stat(changed: fn(&fs::Metadata) -> bool) -> impl Fn(&Path) -> Probe {
    move |dir: &Path| {
        let path = dir.join("file");
        Box::new(move || changed(&fs::symlink_metadata(&path).unwrap()))
    }
}

fn probe_removed(dir: &Path) -> Probe {
    let path = dir.join("file");
    Box::new(move || !path.exists())
}

/// Returns a probe that checks whether the test file's name refers to a different inode.
fn probe_replaced(dir: &Path) -> Probe {
    let path = dir.join("file");
    let ino = move || fs::symlink_metadata(&path).unwrap().ino();
    let before = ino();
    Box::new(move || ino() != before)
}

fn dentry_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "unlink",
            setup: create_file,
            prime: probe_removed,
            change: |dir| fs::remove_file(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "rmdir",
            setup: |dir| fs::create_dir(dir.join("file")).unwrap(),
            prime: probe_removed,
            change: |dir| fs::remove_dir(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "rename away",
            setup: create_file,
            prime: probe_removed,
            change: |dir| fs::rename(dir.join("file"), dir.join("new")).unwrap(),
        },
        VisibilityCase {
            what: "rename over",
            setup: two_files,
            prime: probe_replaced,
            change: |dir| fs::rename(dir.join("other"), dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "exchange",
            setup: two_files,
            prime: probe_replaced,
            change: |dir| {
                let (file, other) = (dir.join("file"), dir.join("other"));
                renameat_with(CWD, file, CWD, other, RenameFlags::EXCHANGE).unwrap();
            },
        },
        VisibilityCase {
            what: "whiteout",
            setup: create_file,
            prime: probe_replaced,
            change: |dir| {
                let (file, new) = (dir.join("file"), dir.join("new"));
                renameat_with(CWD, file, CWD, new, RenameFlags::WHITEOUT).unwrap();
            },
        },
        VisibilityCase {
            what: "a symlink is replaced",
            setup: |dir| symlink("a", dir.join("file")).unwrap(),
            prime: |dir| {
                let path = dir.join("file");
                Box::new(move || fs::read_link(&path).unwrap() == Path::new("b"))
            },
            change: |dir| {
                symlink("b", dir.join("new")).unwrap();
                fs::rename(dir.join("new"), dir.join("file")).unwrap();
            },
        },
        VisibilityCase {
            what: "the parent directory is renamed",
            setup: |dir| {
                fs::create_dir(dir.join("a")).unwrap();
                create_file(&dir.join("a"));
            },
            prime: |dir| probe_removed(&dir.join("a")),
            change: |dir| fs::rename(dir.join("a"), dir.join("b")).unwrap(),
        },
    ]
}

fn attribute_cases() -> Vec<VisibilityCase> {
    let mut cases = stat_cases();
    cases.extend(xattr_cases());
    cases
}

fn stat_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "chmod",
            setup: create_file,
            prime: |dir| stat(|meta| meta.mode() & 0o7777 == 0o641)(dir),
            change: |dir| {
                let mode = fs::Permissions::from_mode(0o641);
                fs::set_permissions(dir.join("file"), mode).unwrap();
            },
        },
        VisibilityCase {
            what: "chmod that revokes access",
            setup: create_file,
            prime: |dir| {
                let path = dir.join("file");
                Box::new(move || USER.run(|| File::open(&path).is_err()))
            },
            change: |dir| {
                let mode = fs::Permissions::from_mode(0o600);
                fs::set_permissions(dir.join("file"), mode).unwrap();
            },
        },
        VisibilityCase {
            what: "chown",
            setup: create_file,
            prime: |dir| stat(|meta| (meta.uid(), meta.gid()) == (7, 8))(dir),
            change: |dir| {
                std::os::unix::fs::chown(dir.join("file"), Some(7), Some(8)).unwrap();
            },
        },
        VisibilityCase {
            what: "utimens",
            setup: create_file,
            prime: |dir| stat(|meta| meta.mtime() == 0)(dir),
            change: |dir| {
                let file = File::open(dir.join("file")).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            },
        },
        VisibilityCase {
            what: "a longer file",
            setup: create_file,
            prime: |dir| stat(|meta| meta.len() == 11)(dir),
            change: |dir| append(dir, "a"),
        },
        VisibilityCase {
            what: "a shorter file",
            setup: create_file,
            prime: |dir| stat(|meta| meta.len() == 3)(dir),
            change: |dir| truncate(dir, 3),
        },
        VisibilityCase {
            what: "a hard link is added",
            setup: create_file,
            prime: |dir| stat(|meta| meta.nlink() == 2)(dir),
            change: |dir| fs::hard_link(dir.join("file"), dir.join("link")).unwrap(),
        },
        VisibilityCase {
            what: "a hard link is removed",
            setup: |dir| {
                create_file(dir);
                fs::hard_link(dir.join("file"), dir.join("link")).unwrap();
            },
            prime: |dir| stat(|meta| meta.nlink() == 1)(dir),
            change: |dir| fs::remove_file(dir.join("link")).unwrap(),
        },
        VisibilityCase {
            what: "an open file is unlinked",
            setup: create_file,
            prime: |dir| {
                let file = File::open(dir.join("file")).unwrap();
                Box::new(move || file.metadata().unwrap().nlink() == 0)
            },
            change: |dir| fs::remove_file(dir.join("file")).unwrap(),
        },
        VisibilityCase {
            what: "a subdirectory is created",
            setup: |dir| fs::create_dir(dir.join("file")).unwrap(),
            prime: |dir| stat(|meta| meta.nlink() == 3)(dir),
            change: |dir| fs::create_dir(dir.join("file/below")).unwrap(),
        },
    ]
}

fn xattr_cases() -> Vec<VisibilityCase> {
    const NAME: &str = "user.name";
    fn value(path: &Path) -> Option<Vec<u8>> {
        let mut value = [0; 100];
        let len = lgetxattr(path, NAME, &mut value[..]).ok()?;
        Some(value[..len].to_vec())
    }
    fn set(dir: &Path, to: &[u8]) {
        setxattr(dir.join("file"), NAME, to, XattrFlags::empty()).unwrap();
    }
    fn watch(dir: &Path, expected: Option<&'static [u8]>) -> Probe {
        let path = dir.join("file");
        Box::new(move || value(&path).as_deref() == expected)
    }
    vec![
        VisibilityCase {
            what: "the first xattr",
            setup: create_file,
            prime: |dir| watch(dir, Some(b"1")),
            change: |dir| set(dir, b"1"),
        },
        VisibilityCase {
            what: "an xattr is changed",
            setup: |dir| {
                create_file(dir);
                set(dir, b"1");
            },
            prime: |dir| watch(dir, Some(b"2")),
            change: |dir| set(dir, b"2"),
        },
        VisibilityCase {
            what: "an xattr is removed",
            setup: |dir| {
                create_file(dir);
                set(dir, b"1");
            },
            prime: |dir| watch(dir, None),
            change: |dir| removexattr(dir.join("file"), NAME).unwrap(),
        },
        VisibilityCase {
            what: "an ACL that grants access",
            setup: |dir| {
                create_file(dir);
                let mode = fs::Permissions::from_mode(0o600);
                fs::set_permissions(dir.join("file"), mode).unwrap();
            },
            prime: |dir| {
                let path = dir.join("file");
                Box::new(move || USER.run(|| File::open(&path).is_ok()))
            },
            change: |dir| set_acl(&dir.join("file"), "system.posix_acl_access"),
        },
        VisibilityCase {
            what: "a default ACL",
            setup: |dir| fs::create_dir(dir.join("file")).unwrap(),
            prime: |dir| {
                let path = dir.join("file");
                let name = "system.posix_acl_default";
                Box::new(move || getxattr(&path, name, &mut [0; 100][..]).is_ok())
            },
            change: |dir| set_acl(&dir.join("file"), "system.posix_acl_default"),
        },
    ]
}

/// Stores the ACL `u::rw,u:1001:r,g::-,m::r,o::-` in the xattr `name` of `path`.
fn set_acl(path: &Path, name: &str) {
    let entries: [(u16, u16, u32); 5] = [
        (1, 6, u32::MAX),
        (2, 4, 1001),
        (4, 0, u32::MAX),
        (16, 4, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    setxattr(path, name, &bytes, XattrFlags::empty()).unwrap();
}

/// Returns a probe that reads the test file through a descriptor that stays open, and compares the
/// data with `expected`.
fn probe_open_file(dir: &Path, expected: &'static [u8]) -> Probe {
    let file = File::open(dir.join("file")).unwrap();
    Box::new(move || {
        let mut bytes = [0; 100];
        let len = file.read_at(&mut bytes, 0).unwrap();
        &bytes[..len] == expected
    })
}

fn append(dir: &Path, text: &str) {
    let mut file = File::options().append(true).open(dir.join("file")).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn truncate(dir: &Path, len: u64) {
    let file = File::options().write(true).open(dir.join("file")).unwrap();
    file.set_len(len).unwrap();
}

fn content_cases() -> Vec<VisibilityCase> {
    vec![
        VisibilityCase {
            what: "an open file is overwritten in place",
            setup: create_file,
            prime: |dir| probe_open_file(dir, b"01AB456789"),
            change: |dir| {
                let file = File::options().write(true).open(dir.join("file")).unwrap();
                file.write_all_at(b"AB", 2).unwrap();
            },
        },
        VisibilityCase {
            what: "an open file is overwritten, and keeps its size and mtime",
            setup: create_file,
            prime: |dir| probe_open_file(dir, b"01AB456789"),
            change: |dir| {
                let file = File::options().write(true).open(dir.join("file")).unwrap();
                let mtime = file.metadata().unwrap().modified().unwrap();
                file.write_all_at(b"AB", 2).unwrap();
                file.set_modified(mtime).unwrap();
            },
        },
        VisibilityCase {
            what: "bytes appended to an open file",
            setup: create_file,
            prime: |dir| probe_open_file(dir, b"0123456789more"),
            change: |dir| append(dir, "more"),
        },
        VisibilityCase {
            what: "an open file is truncated",
            setup: create_file,
            prime: |dir| probe_open_file(dir, b"0123"),
            change: |dir| truncate(dir, 4),
        },
        VisibilityCase {
            what: "an open file is truncated and rewritten",
            setup: create_file,
            prime: |dir| probe_open_file(dir, b"new"),
            change: |dir| fs::write(dir.join("file"), "new").unwrap(),
        },
    ]
}

/// Each lookup of a new hard link refreshes the inode's attributes, so the kernel would keep its
/// cached ACL indefinitely.
#[test]
fn revoked_acl_entry_does_not_apply_through_a_new_link() {
    let pair = Pair::new();
    let name = "system.posix_acl_access";
    let grant_read = |to| {
        // Owner, named user, group, mask, other.
        let entries = [
            (1, 6, ACL_UNDEFINED_ID),
            (2, 4, to),
            (4, 0, ACL_UNDEFINED_ID),
            (16, 4, ACL_UNDEFINED_ID),
            (32, 0, ACL_UNDEFINED_ID),
        ];
        setxattr(
            pair.one.join("file"),
            name,
            &acl(&entries),
            XattrFlags::empty(),
        )
        .unwrap();
    };
    fs::write(pair.one.join("file"), "secret").unwrap();
    grant_read(1001);
    let reads = |name: &str| {
        let path = pair.two.join(name);
        USER.run(|| File::open(&path).is_ok())
    };
    assert!(reads("file"));
    grant_read(1002);
    fs::hard_link(pair.one.join("file"), pair.one.join("link")).unwrap();
    assert!(!reads("link") && !reads("file"));
    pair.verify_and_unmount();
}
