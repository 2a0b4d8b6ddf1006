use tests::acl::{ACL_UNDEFINED_ID, acl};

use super::*;

type Creator = fn(&Path) -> Result<()>;

const CREATORS: [(&str, Creator); 9] = [
    ("file 0666", |at| create(at, 0o666)),
    ("file 0777", |at| create(at, 0o777)),
    ("file 07777", |at| create(at, 0o7777)),
    ("file 02640", |at| create(at, 0o2640)),
    ("directory 0777", |at| mkdirat(CWD, at, 0o777.into())),
    ("directory 01770", |at| mkdirat(CWD, at, 0o1770.into())),
    ("fifo 0666", |at| mknod(at, FileType::Fifo, 0o666)),
    ("socket 0700", |at| mknod(at, FileType::Socket, 0o700)),
    ("symlink", |at| errno(symlink("target", at))),
];

fn create(at: &Path, mode: u32) -> Result<()> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
    open(at, flags, Mode::from_raw_mode(mode)).map(|_| ())
}

fn mknod(at: &Path, kind: FileType, mode: u32) -> Result<()> {
    mknodat(CWD, at, kind, Mode::from_raw_mode(mode), 0)
}

#[test]
fn modes_owners_and_acls_of_new_objects_match_the_local_file_system() {
    let user = |umask, groups| User {
        umask,
        groups,
        ..User::ordinary(1000, 1000)
    };
    let users = [
        ("root, umask 0", User::ROOT),
        (
            "root, umask 077",
            User {
                umask: 0o077,
                ..User::ROOT
            },
        ),
        ("a group member, umask 022", user(0o022, &[2000])),
        ("a user, umask 027", user(0o027, &[])),
    ];
    const SETGID: u32 = 0o2777;
    let few = acl(&[
        (1, 7, ACL_UNDEFINED_ID),
        (4, 5, ACL_UNDEFINED_ID),
        (0x20, 0, ACL_UNDEFINED_ID),
    ]);
    let parents = [
        ("plain", 0o777, None),
        ("setgid", SETGID, None),
        ("short default ACL", 0o777, Some(few)),
        ("default ACL", 0o777, Some(long_acl())),
        ("setgid and default ACL", SETGID, Some(long_acl())),
    ];
    let mut both = DiskComparison::new();
    for (parent, mode, default) in &parents {
        for (who, user) in users {
            for (what, make) in CREATORS {
                both.case(
                    &format!("{what} in a directory ({parent}) by {who}"),
                    |dir| {
                        let dir = dir.join("parent");
                        fs::create_dir(&dir).unwrap();
                        chown(&dir, None, Some(2000)).unwrap();
                        fs::set_permissions(&dir, Permissions::from_mode(*mode)).unwrap();
                        if let Some(default) = default {
                            let flags = XattrFlags::CREATE;
                            setxattr(&dir, DEFAULT_ACL, default, flags).unwrap();
                        }
                        let made = dir.join("made");
                        user.run(|| make(&made))
                            .map(|()| security_attributes(&made))
                    },
                );
            }
        }
    }
    both.finish();
}

#[test]
fn acls_and_modes_interact_as_on_the_local_file_system() {
    type Step = (&'static str, User, fn(&Path) -> Result<()>);
    let owner = User::ordinary(1000, 1000);
    let member = User {
        groups: &[3000],
        ..owner
    };
    let steps: &[&[Step]] = &[
        &[
            ("an ACL is set", owner, |at| {
                setxattr(at, ACL, &long_acl(), XattrFlags::empty())
            }),
            ("chmod 0640", owner, |at| chmod(at, 0o640)),
            ("chmod 0777", owner, |at| chmod(at, 0o777)),
            ("a write", owner, |at| {
                errno(open_with(at, OFlags::WRONLY)?.write_all_at(b"new", 0))
            }),
            ("the ACL is removed", owner, |at| removexattr(at, ACL)),
            ("the ACL is removed again", owner, |at| removexattr(at, ACL)),
        ],
        &[("an ACL that is equivalent to a mode", owner, |at| {
            let few = acl(&[
                (1, 6, ACL_UNDEFINED_ID),
                (4, 4, ACL_UNDEFINED_ID),
                (0x20, 0, ACL_UNDEFINED_ID),
            ]);
            setxattr(at, ACL, &few, XattrFlags::empty())
        })],
        &[("an ACL without the owner entry", owner, |at| {
            let bad = acl(&[(4, 4, ACL_UNDEFINED_ID), (0x20, 0, ACL_UNDEFINED_ID)]);
            setxattr(at, ACL, &bad, XattrFlags::empty())
        })],
        &[("a truncated ACL", owner, |at| {
            setxattr(at, ACL, &long_acl()[..7], XattrFlags::empty())
        })],
        &[("a default ACL", owner, |at| {
            setxattr(at, DEFAULT_ACL, &long_acl(), XattrFlags::empty())
        })],
        &[("an ACL set by another user", User::ordinary(1, 1), |at| {
            setxattr(at, ACL, &long_acl(), XattrFlags::empty())
        })],
        &[
            ("an ACL set by an owner outside the group", owner, |at| {
                setxattr(at, ACL, &long_acl(), XattrFlags::empty())
            }),
            ("chmod 02750 by an owner outside the group", owner, |at| {
                chmod(at, 0o2750)
            }),
        ],
        &[
            ("an ACL set by an owner in the group", member, |at| {
                setxattr(at, ACL, &long_acl(), XattrFlags::empty())
            }),
            ("chmod 02750 by an owner in the group", member, |at| {
                chmod(at, 0o2750)
            }),
        ],
    ];
    let mut both = DiskComparison::new();
    for kind in ["file", "folder"] {
        for steps in steps {
            let names: Vec<&str> = steps.iter().map(|(what, ..)| *what).collect();
            both.case(&format!("on a {kind}: {}", names.join(", ")), |dir| {
                let at = dir.join(kind);
                match kind {
                    "file" => fs::write(&at, "x").unwrap(),
                    _ => fs::create_dir(&at).unwrap(),
                }
                chown(&at, Some(1000), Some(3000)).unwrap();
                fs::set_permissions(&at, Permissions::from_mode(0o2775)).unwrap();
                let outcomes = steps.iter().map(|(_, who, step)| {
                    let outcome = who.run(|| step(&at));
                    let may_read =
                        User::ordinary(1002, 1).run(|| open_with(&at, OFlags::RDONLY).map(|_| ()));
                    (outcome, security_attributes(&at), may_read)
                });
                outcomes.collect::<Vec<_>>()
            });
        }
    }
    both.finish();
}

fn chmod(at: &Path, mode: u32) -> Result<()> {
    errno(fs::set_permissions(at, Permissions::from_mode(mode)))
}

/// Returns the ACL user::rwx, user:1002:r-x, group::r-x, group:1003:rw-, mask::r-x, other::--x.
fn long_acl() -> Vec<u8> {
    acl(&[
        (0x01, 7, ACL_UNDEFINED_ID),
        (0x02, 5, 1002),
        (0x04, 5, ACL_UNDEFINED_ID),
        (0x08, 6, 1003),
        (0x10, 5, ACL_UNDEFINED_ID),
        (0x20, 1, ACL_UNDEFINED_ID),
    ])
}
