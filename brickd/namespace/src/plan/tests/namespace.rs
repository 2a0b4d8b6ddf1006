//! Planner tests for create, link, unlink, rmdir and rename.

use mortar_proto::data::{Link, Lookup, Open, Release, Rename, RenameMode, RmDir, SetXattr};

use super::super::acl::tests::with_a_named_user;
use super::*;
use crate::session_state::CacheLookup;

fn rename_op(
    (from_parent, from_name): (Gfid, &'static str),
    (to_parent, to_name): (Gfid, &'static str),
    how: RenameMode,
) -> Rename {
    Rename {
        from_parent: Some(from_parent),
        from_name: from_name.into(),
        to_parent: Some(to_parent),
        to_name: to_name.into(),
        how: how as i32,
        ..Default::default()
    }
}

fn mv(from: (Gfid, &'static str), to: (Gfid, &'static str)) -> OpKind {
    OpKind::Rename(rename_op(from, to, RenameMode::RenameReplace))
}

fn rmdir(parent: Gfid, name: &'static str) -> OpKind {
    OpKind::Rmdir(RmDir {
        parent: Some(parent),
        name: name.into(),
        gfid: None,
    })
}

fn link(gfid: Gfid, name: &'static str) -> OpKind {
    OpKind::Link(Link {
        gfid: Some(gfid),
        parent: Some(Gfid::ROOT),
        name: name.into(),
        unnamed: false,
        home: 0,
        by_name: false,
    })
}

#[test]
fn create_replies_with_object_and_parent() {
    let mut set = TestSet::new();
    let op = create_op(Gfid::ROOT, "f", FILE | 0o666);
    let reply = set.run_ok(OpKind::Create(op.clone()));
    assert!(reply.created);
    assert_eq!(returned_gfid(&reply), op.gfid);
    assert_eq!(reply.objects[1].gfid, Some(Gfid::ROOT));
    let object = reply.objects[0];
    assert_eq!(
        (object.mode, object.uid, object.gid),
        (FILE | 0o644, 1000, 100)
    );
    let (found, _) = set
        .read(OpKind::Lookup(Lookup {
            parent: Some(Gfid::ROOT),
            name: "f".into(),
        }))
        .unwrap();
    assert_eq!(found.objects, [object]);
    // A retried create is recognized even without its reply cache entry.
    assert!(set.run_ok(OpKind::Create(op)).created && set.last.is_none());
}

#[test]
fn unnamed_file_can_be_linked_later() {
    let mut set = TestSet::new();
    let op = Create {
        open: true,
        ..create_op(Gfid::ROOT, "", FILE | 0o666)
    };
    let reply = set.run_ok(OpKind::Create(op.clone()));
    let gfid = returned_gfid(&reply).unwrap();
    assert!(reply.created && reply.objects.len() == 1);
    assert_eq!(reply.objects[0].nlink, 0);
    assert!(set.memory.has_open(set.session, gfid) && set.memory.is_orphan(gfid));
    // A retried create is recognized even without its reply cache entry.
    assert!(set.run_ok(OpKind::Create(op.clone())).created && set.last.is_none());
    // A client that does not know the file is unnamed must mean a different file.
    set.run_err(link(gfid, "n"), FsError::NotFound);
    let OpKind::Link(known) = link(gfid, "n") else {
        unreachable!()
    };
    let known = Link {
        unnamed: true,
        ..known
    };
    let reply = set.run_ok(OpKind::Link(known));
    assert_eq!(reply.objects[0].nlink, 1);
    assert!(!set.memory.is_orphan(gfid));
    set.run_err(OpKind::Create(op.clone()), FsError::Invalid);
    let unlike = |mode, open| {
        OpKind::Create(Create {
            mode,
            open,
            gfid: Some(pick_gfid(Gfid::ROOT, b"")),
            ..op.clone()
        })
    };
    set.run_err(unlike(FILE, false), FsError::Invalid);
    set.run_err(unlike(DIR, true), FsError::Invalid);
    set.run_err(unlike(LINK, true), FsError::Invalid);
}

#[test]
fn create_on_an_existing_name() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    set.create(Gfid::ROOT, "d", DIR | 0o755);
    set.create(Gfid::ROOT, "s", LINK);
    let plain = |name| Create {
        exclusive: false,
        open: true,
        ..create_op(Gfid::ROOT, name, FILE)
    };
    let reply = set.run_ok(OpKind::Create(plain("f")));
    assert!(!reply.created && returned_gfid(&reply) == Some(file));
    assert!(set.memory.has_open(set.session, file));
    set.run_err(
        OpKind::Create(create_op(Gfid::ROOT, "f", FILE)),
        FsError::Exists,
    );
    set.run_err(OpKind::Create(plain("d")), FsError::IsDirectory);
    set.run_err(OpKind::Create(plain("s")), FsError::Stale);
    let fifo = Create {
        mode: libc::S_IFIFO,
        ..plain("f")
    };
    set.run_err(OpKind::Create(fifo), FsError::Exists);
}

#[test]
fn invalid_creates_are_rejected() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    let gone = pick_gfid(Gfid::ROOT, b"gone");
    let root = Gfid::ROOT;
    set.run_err(
        OpKind::Create(create_op(file, "x", FILE)),
        FsError::NotDirectory,
    );
    set.run_err(OpKind::Create(create_op(gone, "x", FILE)), FsError::Stale);
    set.run_err(
        OpKind::Create(create_op(root, ".mortar", DIR)),
        FsError::NotPermitted,
    );
    set.run_err(
        OpKind::Create(create_op(root, "a/b", FILE)),
        FsError::Invalid,
    );
    set.run_err(
        OpKind::Create(create_op(root, "x", 0o150000)),
        FsError::Invalid,
    );
    let reused = Create {
        gfid: Some(file),
        ..create_op(root, "x", FILE)
    };
    set.run_err(OpKind::Create(reused), FsError::Invalid);
    let empty = Create {
        target: "".into(),
        ..create_op(root, "x", LINK)
    };
    set.run_err(OpKind::Create(empty), FsError::NotFound);
    let long = Create {
        target: vec![b'x'; 4096].into(),
        ..create_op(root, "x", LINK)
    };
    set.run_err(OpKind::Create(long), FsError::NameTooLong);
    set.space.objects_left = 0;
    set.run_err(OpKind::Create(create_op(root, "x", FILE)), FsError::NoSpace);
}

#[test]
fn new_object_inherits_group_and_acls_from_its_parent() {
    let mut set = TestSet::new();
    let setgid = set.create(Gfid::ROOT, "g", DIR | 0o755);
    set.edit(setgid, |object| {
        (object.mode, object.gid) = (DIR | 0o2775, 50)
    });
    let below = set.create(setgid, "d", DIR | 0o777);
    assert_eq!(
        (set.object(below).mode, set.object(below).gid),
        (DIR | 0o2755, 50)
    );
    let file = set.create(setgid, "f", FILE | 0o666);
    assert_eq!(
        (set.object(file).mode, set.object(file).gid),
        (FILE | 0o644, 50)
    );

    let with_acl = set.create(Gfid::ROOT, "a", DIR | 0o755);
    set.run_ok(OpKind::Setxattr(SetXattr {
        gfid: Some(with_acl),
        name: "system.posix_acl_default".into(),
        value: with_a_named_user().into(),
        ..Default::default()
    }));
    // The umask is ignored under a default ACL.
    let file = set.create(with_acl, "f", FILE | 0o666);
    assert_eq!(set.object(file).mode, FILE | 0o660);
    assert!(
        set.store
            .get_xattr(file, b"system.posix_acl_access")
            .is_ok()
    );
    let below = set.create(with_acl, "d", DIR | 0o777);
    assert_eq!(
        &set.store
            .get_xattr(below, b"system.posix_acl_default")
            .unwrap()[..],
        { with_a_named_user() }
    );
    let symlink = set.create(with_acl, "s", LINK);
    assert_eq!(
        (set.object(symlink).mode, set.object(symlink).presence),
        (LINK | 0o777, 0)
    );
    set.limits.xattr_bytes = 50;
    set.run_err(
        OpKind::Create(create_op(with_acl, "e", DIR | 0o777)),
        FsError::NoSpace,
    );
}

#[test]
fn links() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    let directory = set.create(Gfid::ROOT, "d", DIR);
    let reply = set.run_ok(link(file, "g"));
    assert_eq!(reply.objects[0].nlink, 2);
    set.run_err(link(file, "g"), FsError::Exists);
    set.run_err(link(directory, "f"), FsError::Exists);
    set.run_err(link(directory, "h"), FsError::NotPermitted);
    set.edit(file, |object| object.nlink = 5);
    set.run_err(link(file, "h"), FsError::TooManyLinks);
    set.edit(file, |object| object.nlink = 0);
    set.run_err(link(file, "h"), FsError::NotFound);
}

#[test]
fn subdirectory_count_is_capped_by_the_link_limit() {
    let mut set = TestSet::new();
    for name in ["a", "b", "c"] {
        set.create(Gfid::ROOT, name, DIR);
    }
    set.run_err(
        OpKind::Create(create_op(Gfid::ROOT, "d", DIR)),
        FsError::TooManyLinks,
    );
    set.create(Gfid::ROOT, "f", FILE);
}

#[test]
fn unlinked_file_is_freed_unless_it_is_open() {
    let mut set = TestSet::new();
    let file = set.file("f", b"abc");
    set.run_err(
        unlink_op("f", Some(pick_gfid(Gfid::ROOT, b"f"))),
        FsError::Stale,
    );
    set.run_err(unlink_op("nothing", None), FsError::NotFound);
    set.open(file);
    set.run_ok(link(file, "g"));
    set.run_ok(unlink_op("g", Some(file)));
    assert!(set.memory.freeable().is_empty() && !set.memory.is_orphan(file));
    let reply = set.run_ok(unlink_op("f", None));
    assert_eq!((reply.objects[0].nlink, reply.objects[0].size), (0, 3));
    assert!(set.memory.is_orphan(file) && set.memory.freeable().is_empty());
    set.run_ok(OpKind::Release(Release { gfid: Some(file) }));
    assert_eq!(set.memory.freeable(), [file]);

    let other = set.file("h", b"abc");
    let reply = set.run_ok(unlink_op("h", Some(other)));
    assert_eq!((reply.objects[0].nlink, reply.objects[0].size), (0, 3));
    assert!(set.store.object(other).is_err());
}

#[test]
fn directories_are_removed_when_they_are_empty() {
    let mut set = TestSet::new();
    let directory = set.create(Gfid::ROOT, "d", DIR);
    set.file("f", b"");
    set.create(directory, "x", FILE);
    set.run_err(rmdir(Gfid::ROOT, "d"), FsError::NotEmpty);
    set.run_err(rmdir(Gfid::ROOT, "f"), FsError::NotDirectory);
    set.run_err(unlink_op("d", None), FsError::IsDirectory);
    let x = Unlink {
        parent: Some(directory),
        name: "x".into(),
        gfid: None,
    };
    set.run_ok(OpKind::Unlink(x));
    let reply = set.run_ok(rmdir(Gfid::ROOT, "d"));
    assert_eq!((reply.objects[0].nlink, reply.objects[1].nlink), (0, 2));
    set.run_err(
        OpKind::Create(create_op(directory, "y", FILE)),
        FsError::Stale,
    );
}

#[test]
fn rename_over_an_existing_entry() {
    let mut set = TestSet::new();
    let root = Gfid::ROOT;
    let (f, g) = (set.file("f", b""), set.file("g", b""));
    let full = set.create(root, "full", DIR);
    set.create(full, "x", FILE);
    set.create(root, "empty", DIR);
    set.run_err(mv((root, "f"), (root, "full")), FsError::IsDirectory);
    set.run_err(mv((root, "full"), (root, "f")), FsError::NotDirectory);
    set.run_err(mv((root, "empty"), (root, "full")), FsError::NotEmpty);
    set.run_err(mv((root, "nothing"), (root, "f")), FsError::NotFound);
    let wrong = Rename {
        gfid: Some(g),
        ..rename_op((root, "f"), (root, "h"), RenameMode::RenameReplace)
    };
    set.run_err(OpKind::Rename(wrong), FsError::Stale);
    set.run_ok(mv((root, "full"), (root, "empty")));
    set.open(g);
    let reply = set.run_ok(mv((root, "f"), (root, "g")));
    let gfids: Vec<_> = reply
        .objects
        .iter()
        .map(|object| object.gfid.unwrap())
        .collect();
    assert_eq!(gfids, [f, root, root, g]);
    assert!(set.memory.is_orphan(g));
    // Both names link to the same object: a no-op.
    set.run_ok(link(f, "again"));
    set.run_ok(mv((root, "again"), (root, "g")));
    assert!(set.last.is_none() && set.object(f).nlink == 2);
}

#[test]
fn directory_cannot_move_into_its_own_subtree() {
    let mut set = TestSet::new();
    let root = Gfid::ROOT;
    let a = set.create(root, "a", DIR);
    let b = set.create(a, "b", DIR);
    let c = set.create(b, "c", DIR);
    set.create(c, "f", FILE);
    set.run_err(mv((root, "a"), (a, "x")), FsError::Invalid);
    set.run_err(mv((root, "a"), (c, "x")), FsError::Invalid);
    set.run_err(mv((c, "f"), (root, "a")), FsError::NotEmpty);
    set.run_err(mv((b, "c"), (root, "a")), FsError::NotEmpty);
    let exchange = rename_op((b, "c"), (root, "a"), RenameMode::RenameExchange);
    set.run_err(OpKind::Rename(exchange), FsError::Invalid);
    set.run_ok(mv((a, "b"), (root, "b")));
    assert!(matches!(&set.last, Some(Step::Rename(step)) if step.moves_directory));
    set.run_ok(mv((root, "a"), (c, "a")));
    set.run_ok(mv((root, "b"), (root, "z")));
    assert!(matches!(&set.last, Some(Step::Rename(step)) if !step.moves_directory));
}

#[test]
fn renames_that_exchange_or_leave_a_whiteout() {
    let mut set = TestSet::new();
    let root = Gfid::ROOT;
    let (f, d) = (set.file("f", b""), set.create(root, "d", DIR));
    let below = set.create(d, "e", DIR);
    let noreplace = rename_op((root, "f"), (root, "d"), RenameMode::RenameNoreplace);
    set.run_err(OpKind::Rename(noreplace), FsError::Exists);
    let exchange = |from, to| OpKind::Rename(rename_op(from, to, RenameMode::RenameExchange));
    set.run_err(exchange((root, "f"), (root, "nothing")), FsError::NotFound);
    set.run_ok(exchange((root, "f"), (d, "e")));
    assert_eq!(set.store.lookup(root, b"f").unwrap().gfid, Some(below));
    assert_eq!(set.store.lookup(d, b"e").unwrap().gfid, Some(f));

    let mut whiteout = rename_op((root, "f"), (root, "moved"), RenameMode::RenameWhiteout);
    set.run_err(OpKind::Rename(whiteout.clone()), FsError::Invalid);
    whiteout.whiteout = Some(pick_gfid(root, b"f"));
    let mut onto = whiteout.clone();
    onto.set_how(RenameMode::RenameWhiteoutNoreplace);
    onto.to_name = "d".into();
    set.run_err(OpKind::Rename(onto), FsError::Exists);
    whiteout.set_how(RenameMode::RenameWhiteoutNoreplace);
    set.run_ok(OpKind::Rename(whiteout));
    assert_eq!(set.store.lookup(root, b"f").unwrap().mode, libc::S_IFCHR);
}

#[test]
fn retransmitted_change_is_served_from_the_reply_cache() {
    let mut set = TestSet::new();
    let op = create_op(Gfid::ROOT, "f", FILE);
    let first = set.run_ok(OpKind::Create(op.clone()));
    let CacheLookup::Done(recorded) = set.memory.cached_result(set.session, 0, set.number, 0)
    else {
        panic!("the create is not in the reply cache")
    };
    let op = Op {
        op: Some(OpKind::Create(op)),
    };
    let again = rebuild_reply(&op, None, &recorded, &set.store).unwrap();
    assert_eq!(again, first);
    // An object deleted since then is reported with nlink 0.
    set.run_ok(unlink_op("f", None));
    let again = rebuild_reply(&op, None, &recorded, &set.store).unwrap();
    assert_eq!((again.errno, again.objects[0].nlink), (0, 0));
}

#[test]
fn omitted_gfid_refers_to_the_previous_result() {
    let mut set = TestSet::new();
    let file = set.file("f", b"");
    let op = Op {
        op: Some(OpKind::Open(Open::default())),
    };
    let held = keys_of_op(&op, Some(set.session), Some(file));
    let Ok(Plan::Ready(planned)) = plan(&op, &set.context(&held, Some(file))) else {
        panic!("refused")
    };
    assert_eq!(planned.touched, [file]);
    assert_eq!(set.plan(&op).err(), Some(FsError::Invalid));
    set.run_err(OpKind::Open(Open::default()), FsError::Invalid);
}

#[test]
fn exchange_verifies_both_expected_gfids() {
    let mut set = TestSet::new();
    let (one, two) = (set.file("one", b""), set.file("two", b""));
    let exchange = |gfid, to_gfid| {
        OpKind::Rename(Rename {
            gfid: Some(gfid),
            to_gfid: Some(to_gfid),
            ..rename_op(
                (Gfid::ROOT, "one"),
                (Gfid::ROOT, "two"),
                RenameMode::RenameExchange,
            )
        })
    };
    set.run_err(exchange(one, one), FsError::Stale);
    set.run_err(exchange(two, two), FsError::Stale);
    set.run_ok(exchange(one, two));
    set.run_ok(exchange(two, one));
}
