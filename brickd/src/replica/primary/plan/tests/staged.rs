//! Planner tests for the staged copies of migrating files.

use mortar_proto::data::{GetAttr, Link, Open, Read, SetAttr, Write};

use super::*;

#[test]
fn clients_can_neither_read_nor_change_a_staged_copy() {
    let mut set = TestSet::new();
    let file = set.file("f", b"stale");
    set.placement = Some((0, Layout::even(2)));
    let gfid = Some(file);
    let reads = [
        OpKind::Getattr(GetAttr {
            gfid,
            ..GetAttr::default()
        }),
        OpKind::Read(Read {
            gfid,
            len: 5,
            ..Read::default()
        }),
    ];
    let changes = [
        OpKind::Open(Open {
            gfid,
            unnamed: true,
            ..Open::default()
        }),
        OpKind::Write(Write {
            gfid,
            len: 1,
            ..Write::default()
        }),
    ];
    let errors = |set: &TestSet| {
        let held = Keys::none();
        let context = set.context(&held, None);
        let op = |kind| Op { op: Some(kind) };
        let reads = reads
            .clone()
            .map(|kind| read(&op(kind), &context, &mut Vec::new()).err().map(errno));
        [reads, changes.clone().map(|kind| set.plan(&op(kind)).err())].concat()
    };
    set.store.edit(file, |object| object.mode = STAGED_MODE);
    assert_eq!(errors(&set), [None; 4], "a file after chmod 1000");
    set.store.edit(file, |object| object.gid = STAGED_GID);
    assert_eq!(errors(&set), [Some(FsError::Stale); 4]);
}

#[test]
fn a_staged_copy_cannot_be_linked_even_by_another_set() {
    let mut set = TestSet::new();
    let file = set.file("f", b"stale");
    set.store
        .edit(file, |it| (it.mode, it.gid) = (STAGED_MODE, STAGED_GID));
    let link = Link {
        gfid: Some(file),
        parent: Some(Gfid::ROOT),
        name: "g".into(),
        ..Link::default()
    };
    set.run_err(OpKind::Link(link), FsError::Stale);
}

#[test]
fn users_cannot_give_a_file_the_reserved_group() {
    let mut set = TestSet::new();
    let chgrp = SetAttr {
        gfid: Some(set.file("f", b"")),
        gid: Some(STAGED_GID),
        ..SetAttr::default()
    };
    set.run_err(OpKind::Setattr(chgrp), FsError::Invalid);
    set.caller.gid = STAGED_GID;
    set.run_err(
        OpKind::Create(create_op(Gfid::ROOT, "g", FILE)),
        FsError::Invalid,
    );
}
