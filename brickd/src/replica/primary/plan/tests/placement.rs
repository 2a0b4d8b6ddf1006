//! Planner tests for the placement policy xattr of directories.

use mortar_common::ids::GfidMaker;
use mortar_common::placement::begin::Wish;
use mortar_proto::data::SetXattr;

use super::*;

fn say(of: Gfid, word: &'static str) -> OpKind {
    OpKind::Setxattr(SetXattr {
        gfid: Some(of),
        name: Wish::XATTR.into(),
        value: word.into(),
        ..SetXattr::default()
    })
}

fn said(set: &Set, of: Gfid) -> Option<bytes::Bytes> {
    set.store.get_xattr(of, Wish::XATTR.as_bytes()).ok()
}

#[test]
fn only_directories_take_a_word_and_only_a_known_one() {
    let mut set = Set::new();
    let (folder, file) = (set.make(Gfid::ROOT, "d", DIR), set.file("f", b""));
    set.done(say(folder, "spread"));
    set.refused(say(folder, "apart"), FsError::Invalid);
    set.refused(say(file, "spread"), FsError::Invalid);
    assert_eq!(said(&set, folder).as_deref(), Some(&b"spread"[..]));
    // A merge accepts any value, since another release may have allowed it.
    let op = Op {
        op: Some(say(file, "anything")),
    };
    let held = keys_of_op(&op, set.session, None);
    let context = Context {
        split: SplitWork::SplitMerge,
        ..set.context(&held, None)
    };
    assert!(matches!(plan(&op, &context), Ok(Plan::Ready(_))));
}

#[test]
fn new_folders_take_the_word_over_where_there_are_several_sets() {
    let mut one = Set::new();
    let parent = one.make(Gfid::ROOT, "d", DIR);
    one.done(say(parent, "together"));
    let below = one.make(parent, "below", DIR);
    assert_eq!(said(&one, below), None);

    let mut set = Set::new();
    set.of_sets = Some((0, Layout::even(2)));
    let maker = GfidMaker::default();
    let make = |set: &mut Set, parent, name, mode| {
        let gfid = maker.make_placed(Default::default());
        let create = Create {
            gfid: Some(gfid),
            ..create_op(parent, name, mode)
        };
        set.done(OpKind::Create(create));
        gfid
    };
    let parent = make(&mut set, Gfid::ROOT, "d", DIR);
    set.done(say(parent, "together"));
    let below = make(&mut set, parent, "below", DIR);
    let deeper = make(&mut set, below, "deeper", DIR);
    let file = make(&mut set, parent, "file", FILE);
    for folder in [below, deeper] {
        assert_eq!(said(&set, folder).as_deref(), Some(&b"together"[..]));
    }
    assert_eq!(said(&set, file), None);

    // The policy is also sent along when the new directory is placed in another set.
    let there = maker.make_placed(Layout::even(2).slots_of(SetIndex(1)).next().unwrap());
    let create = Create {
        gfid: Some(there),
        ..create_op(parent, "there", DIR)
    };
    let op = Op {
        op: Some(OpKind::Create(create)),
    };
    let held = keys_of_op(&op, set.session, None);
    let Ok(Plan::First(First::There(Ask::Make(make)))) = plan(&op, &set.context(&held, None))
    else {
        panic!("no create request was sent to the other set");
    };
    assert_eq!(make.step.unwrap().placement, "together");
}
