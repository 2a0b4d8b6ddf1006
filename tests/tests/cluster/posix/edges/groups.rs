use tests::acl::{ACL_UNDEFINED_ID, acl};

use super::*;

/// More than 32 supplementary groups, a traditional limit of network file systems.
static GROUPS: [u32; 100] = {
    let mut groups = [0; 100];
    let mut at = 0;
    while at < 100 {
        groups[at] = 5000 + at as u32;
        at += 1;
    }
    groups
};

const OWNER: User = User::ordinary(1000, 1000);
const OTHER_USER: User = User::ordinary(65534, 65534);
const MEMBER: User = User {
    groups: &GROUPS,
    ..User::ordinary(1001, 1001)
};

const ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// Returns the ACL user::rwx, group::---, group:5099:rwx, mask::rwx, other::---.
fn acl_for_last_group() -> Vec<u8> {
    acl(&[
        (0x01, 7, ACL_UNDEFINED_ID),
        (0x04, 0, ACL_UNDEFINED_ID),
        (0x08, 7, 5099),
        (0x10, 7, ACL_UNDEFINED_ID),
        (0x20, 0, ACL_UNDEFINED_ID),
    ])
}

/// Returns the results of readdir, mkdir, rmdir and opening a file for writing in the directory
/// `at`, as `user`.
fn probe_access(user: User, at: &Path) -> [Result<()>; 4] {
    user.run(|| {
        let mut options = OpenOptions::new();
        let inner = at.join(format!("by-{}", user.uid));
        [
            errno(fs::read_dir(at)).map(drop),
            errno(fs::create_dir(&inner)),
            errno(fs::remove_dir(&inner)),
            errno(options.write(true).open(at.join("file"))).map(drop),
        ]
    })
}

#[test]
fn hundredth_supplementary_group_grants_access() {
    let mut both = DiskComparison::new();
    both.through_a_heal(|both| {
        for group in [1001, 5000, 5031, 5032, 5099, 5100] {
            both.persistent_case(
                &format!("a directory of group {group}"),
                |dir| {
                    let at = dir.join("at");
                    fs::create_dir(&at).unwrap();
                    fs::write(at.join("file"), "x").unwrap();
                    for path in [at.join("file"), at] {
                        chown(&path, Some(1000), Some(group)).unwrap();
                        chmod(&path, 0o770);
                    }
                },
                |dir| [OWNER, MEMBER, OTHER_USER].map(|user| probe_access(user, &dir.join("at"))),
            );
        }
        both.persistent_case(
            "an ACL for the hundredth group",
            |dir| {
                let at = dir.join("at");
                fs::create_dir(&at).unwrap();
                fs::write(at.join("file"), "x").unwrap();
                for path in [at.join("file"), at] {
                    setxattr(&path, ACL, &acl_for_last_group(), XattrFlags::empty()).unwrap();
                }
            },
            |dir| [OWNER, MEMBER, OTHER_USER].map(|user| probe_access(user, &dir.join("at"))),
        );
    });
    both.case(
        "chgrp to the hundredth group, and to a group that the user is not in",
        |dir| {
            let at = dir.join("file");
            fs::write(&at, "x").unwrap();
            chown(&at, Some(1001), Some(1001)).unwrap();
            let done =
                [5099, 5100].map(|group| MEMBER.run(|| errno(chown(&at, None, Some(group)))));
            (done, fs::metadata(&at).unwrap().gid())
        },
    );
    both.finish();
}

#[test]
fn in_a_sticky_directory_only_owners_remove() {
    type Act = fn(&Path) -> Result<()>;
    let acts: [(&str, Act); 5] = [
        ("unlink", |at| errno(fs::remove_file(at.join("file")))),
        ("rmdir", |at| errno(fs::remove_dir(at.join("folder")))),
        ("rename away", |at| {
            errno(fs::rename(at.join("file"), at.join("../moved")))
        }),
        ("rename over", |at| {
            fs::write(at.join("mine"), "x").unwrap();
            errno(fs::rename(at.join("mine"), at.join("file")))
        }),
        ("link", |at| {
            errno(fs::hard_link(at.join("file"), at.join("link")))
        }),
    ];
    let users = [
        ("root", User::ROOT),
        ("the file's owner", OWNER),
        ("the directory's owner", User::ordinary(1002, 1002)),
        ("another user", OTHER_USER),
    ];
    let mut both = DiskComparison::new();
    for mode in [0o1777, 0o777, 0o3777] {
        for (who, user) in users {
            for (what, act) in acts {
                both.case(
                    &format!("{what} in a directory of mode {mode:o} by {who}"),
                    |dir| {
                        let at = dir.join("at");
                        fs::create_dir(&at).unwrap();
                        fs::write(at.join("file"), "x").unwrap();
                        fs::create_dir(at.join("folder")).unwrap();
                        for name in ["file", "folder"] {
                            chown(at.join(name), Some(1000), Some(1000)).unwrap();
                            chmod(&at.join(name), 0o777);
                        }
                        chown(&at, Some(1002), Some(1002)).unwrap();
                        chmod(&at, mode);
                        let outcome = user.run(|| act(&at));
                        let left = ["file", "folder", "link", "../moved"]
                            .map(|name| at.join(name).exists());
                        (outcome, left)
                    },
                );
            }
        }
    }
    both.finish();
}

/// Files inherit a directory's default ACL, and subdirectories also pass it on.
#[test]
fn acls_are_inherited_over_generations() {
    let mut both = DiskComparison::new();
    both.through_a_heal(|both| {
        for umask in [0, 0o077] {
            let user = User { umask, ..MEMBER };
            both.persistent_case(
                &format!("four generations under umask {umask:o}"),
                |dir| {
                    setxattr(dir, DEFAULT_ACL, &acl_for_last_group(), XattrFlags::empty()).unwrap();
                    user.run(|| {
                        fs::create_dir_all(dir.join("a/b/c")).unwrap();
                        fs::write(dir.join("a/b/c/file"), "x").unwrap();
                        symlink("file", dir.join("a/b/c/symlink")).unwrap();
                    });
                    // Stop the inheritance at this directory.
                    rustix::fs::removexattr(dir.join("a/b"), DEFAULT_ACL).unwrap();
                    user.run(|| {
                        fs::create_dir(dir.join("a/b/plain")).unwrap();
                        fs::rename(dir.join("a/b/c/file"), dir.join("a/b/plain/file")).unwrap();
                        fs::write(dir.join("a/b/plain/other"), "x").unwrap();
                    });
                },
                |dir| {
                    let seen = [
                        "a",
                        "a/b",
                        "a/b/c",
                        "a/b/plain",
                        "a/b/plain/file",
                        "a/b/plain/other",
                    ];
                    seen.map(|name| {
                        let at = dir.join(name);
                        let acls = [ACL, DEFAULT_ACL].map(|name| xattr(&at, name));
                        (name, mode_of(&at), acls)
                    })
                },
            );
        }
    });
    both.finish();
}
