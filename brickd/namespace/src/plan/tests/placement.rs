//! Planner tests for the placement policy xattr of directories.

use mortar_common::ids::GfidGenerator;
use mortar_common::placement::policy::PlacementPolicy;
use mortar_proto::data::SetXattr;

use super::*;

fn set_policy(gfid: Gfid, policy: &'static str) -> OpKind {
    OpKind::Setxattr(SetXattr {
        gfid: Some(gfid),
        name: PlacementPolicy::XATTR.into(),
        value: policy.into(),
        ..SetXattr::default()
    })
}

fn policy_of(set: &TestSet, gfid: Gfid) -> Option<bytes::Bytes> {
    set.store
        .get_xattr(gfid, PlacementPolicy::XATTR.as_bytes())
        .ok()
}

#[test]
fn only_directories_accept_a_policy_and_only_a_known_one() {
    let mut set = TestSet::new();
    let (dir, file) = (set.create(Gfid::ROOT, "d", DIR), set.file("f", b""));
    set.run_ok(set_policy(dir, "spread"));
    set.run_err(set_policy(dir, "apart"), FsError::Invalid);
    set.run_err(set_policy(file, "spread"), FsError::Invalid);
    assert_eq!(policy_of(&set, dir).as_deref(), Some(&b"spread"[..]));
    // A merge accepts any value, since another release may have allowed it.
    let op = Op {
        op: Some(set_policy(file, "anything")),
    };
    let held = keys_of_op(&op, Some(set.session), None);
    let context = Context {
        split: SplitBrainWork::Merge,
        ..set.context(&held, None)
    };
    assert!(matches!(plan(&op, &context), Ok(Plan::Ready(_))));
}

#[test]
fn subdirectories_inherit_the_policy_in_multi_set_volumes() {
    let mut one = TestSet::new();
    let parent = one.create(Gfid::ROOT, "d", DIR);
    one.run_ok(set_policy(parent, "together"));
    let below = one.create(parent, "below", DIR);
    assert_eq!(policy_of(&one, below), None);

    let mut set = TestSet::new();
    set.placement = Some((0, Layout::even(2)));
    let generator = GfidGenerator::default();
    let make = |set: &mut TestSet, parent, name, mode| {
        let gfid = generator.generate_placed(Default::default());
        let create = Create {
            gfid: Some(gfid),
            ..create_op(parent, name, mode)
        };
        set.run_ok(OpKind::Create(create));
        gfid
    };
    let parent = make(&mut set, Gfid::ROOT, "d", DIR);
    set.run_ok(set_policy(parent, "together"));
    let below = make(&mut set, parent, "below", DIR);
    let deeper = make(&mut set, below, "deeper", DIR);
    let file = make(&mut set, parent, "file", FILE);
    for dir in [below, deeper] {
        assert_eq!(policy_of(&set, dir).as_deref(), Some(&b"together"[..]));
    }
    assert_eq!(policy_of(&set, file), None);

    // The policy is also sent along when the new directory is placed in another set.
    let remote = generator.generate_placed(Layout::even(2).slots_of(SetIndex(1)).next().unwrap());
    let create = Create {
        gfid: Some(remote),
        ..create_op(parent, "there", DIR)
    };
    let op = Op {
        op: Some(OpKind::Create(create)),
    };
    let held = keys_of_op(&op, Some(set.session), None);
    let Ok(Plan::Prerequisite(Prerequisite::Remote(RemoteRequest::Create(make)))) =
        plan(&op, &set.context(&held, None))
    else {
        panic!("no create request was sent to the other set");
    };
    assert_eq!(make.step.unwrap().placement, "together");
}
