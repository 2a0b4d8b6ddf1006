//! Tests of heal steps, which make one brick identical to another.

use std::collections::BTreeMap;

use mortar_proto::data::{
    FreeStep, HealDataStep, HealNameStep, ReadDir, RenameStep, SetAttrStep, SetXattrStep,
};

use super::super::HealSource;
use super::*;

fn heal_object(from: &Fixture, to: &Fixture, gfid: Gfid) {
    let step = from.brick().heal_object(gfid).unwrap();
    to.apply(Step::HealObject(step));
    if from.object(gfid).mode & libc::S_IFMT != libc::S_IFREG {
        return;
    }
    let mut offset = 0;
    while let Some((at, len, hole)) = from.brick().next_extent(gfid, offset).unwrap() {
        let mut bytes = Vec::new();
        if !hole {
            from.brick().read(gfid, at, len as u32, &mut bytes).unwrap();
        }
        let step = HealDataStep {
            lost: false,
            gfid: Some(gfid),
            offset: at,
            len,
            hole,
        };
        to.try_apply(Step::HealData(step), &bytes).unwrap();
        offset = at + len;
    }
}

fn heal_name(from: &Fixture, to: &Fixture, parent: Gfid, name: &str) {
    let there = from.lookup(parent, name).ok();
    let directory = there.as_ref().is_some_and(|there| there.is_dir());
    to.apply(Step::HealName(HealNameStep {
        parent: Some(parent),
        name: name.as_bytes().to_vec().into(),
        gfid: there.and_then(|there| there.gfid),
        directory,
    }));
}

/// Returns every path on the brick with its attributes, content checksum and xattr names.
fn tree(fix: &Fixture) -> BTreeMap<String, (Object, u64, Vec<u8>)> {
    let mut tree = BTreeMap::new();
    let mut pending = vec![(String::new(), Gfid::ROOT)];
    while let Some((path, dir)) = pending.pop() {
        let page = ReadDir {
            gfid: Some(dir),
            max_bytes: u32::MAX,
            plus: true,
            ..Default::default()
        };
        let page = fix.brick().read_dir(&page).unwrap();
        assert!(page.end);
        for entry in page.entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
            let gfid = entry.gfid.unwrap();
            let mut object = entry.object.unwrap();
            // Block counts may differ between replicas.
            object.blocks = 0;
            let content = match object.mode & libc::S_IFMT {
                libc::S_IFREG => fix.read_all(gfid),
                libc::S_IFLNK => fix.brick().read_link(gfid).unwrap().to_vec(),
                libc::S_IFDIR => {
                    object.size = 0;
                    pending.push((path.clone(), gfid));
                    Vec::new()
                }
                _ => Vec::new(),
            };
            let xattrs = fix.brick().list_xattr(gfid).unwrap().to_vec();
            tree.insert(path, (object, xxhash_rust::xxh3::xxh3_64(&content), xattrs));
        }
    }
    tree
}

/// Changes to an object cannot reach an entry whose handle was lost, so the heal must replace that
/// entry.
#[test_macros::needs_root]
#[test]
fn entry_with_a_lost_handle_is_healed() {
    let from = Fixture::new();
    let mut to = Fixture::new();
    let file = from.file(Gfid::ROOT, "same");
    let other = from.file(Gfid::ROOT, "other");
    let dir = from.dir(Gfid::ROOT, "dir");
    let make_all = |to: &Fixture| {
        for gfid in [file, other, dir] {
            heal_object(&from, to, gfid);
        }
        for name in ["same", "other", "dir"] {
            heal_name(&from, to, Gfid::ROOT, name);
        }
    };
    make_all(&to);
    to.reopen();
    for gfid in [file, other, dir] {
        let bucket = format!("{:06x}", super::super::store::handle_bucket(gfid));
        let handles = to.root().join(".mortar/handle").join(bucket);
        std::fs::remove_file(handles.join(gfid.to_string())).unwrap();
    }
    from.write(file, 0, b"written later");
    let rename = |from_name: &str, to_name: &str, replaced| {
        Step::Rename(RenameStep {
            from_parent: Some(Gfid::ROOT),
            from_name: from_name.as_bytes().to_vec().into(),
            to_parent: Some(Gfid::ROOT),
            to_name: to_name.as_bytes().to_vec().into(),
            gfid: Some(file),
            replaced,
            ..Default::default()
        })
    };
    make_all(&to);
    assert_eq!(tree(&to), tree(&from));
    assert!(to.brick().orphans().unwrap().is_empty());
    // The entry now refers to another object on the source.
    let handles = to.root().join(".mortar/handle");
    let bucket = format!("{:06x}", super::super::store::handle_bucket(other));
    to.reopen();
    std::fs::remove_file(handles.join(bucket).join(other.to_string())).unwrap();
    from.apply(rename("same", "other", Some(other)));
    for name in ["same", "other"] {
        heal_name(&from, &to, Gfid::ROOT, name);
    }
    heal_object(&from, &to, file);
    assert_eq!(tree(&to), tree(&from));
    assert!(to.brick().orphans().unwrap().is_empty());
}

#[test_macros::needs_root]
#[test]
fn empty_brick_is_healed_to_a_full_replica() {
    let from = Fixture::new();
    let mut to = Fixture::new();
    let dir = from.dir(Gfid::ROOT, "d");
    let file = from.file(dir, "f");
    from.write(file, 0, b"start");
    from.write(file, 300_000, b"after a hole");
    let link = from.gfid();
    let Step::Create(mut step) = create(dir, "l", link, libc::S_IFLNK | 0o777) else {
        unreachable!()
    };
    step.target = "f".into();
    from.apply(Step::Create(step));
    let device = from.gfid();
    let Step::Create(mut step) = create(dir, "dev", device, libc::S_IFCHR | 0o600) else {
        unreachable!()
    };
    step.rdev = libc::makedev(1, 3);
    from.apply(Step::Create(step));
    from.apply(Step::Setxattr(SetXattrStep {
        gfid: Some(file),
        name: "user.x".into(),
        value: "y".into(),
        new_mode: None,
    }));
    from.apply(Step::Setattr(SetAttrStep {
        gfid: Some(file),
        mode: Some(0o4711),
        uid: Some(3),
        atime: Some(Time { secs: 5, nanos: 6 }),
        ..Default::default()
    }));
    from.apply(Step::Link(mortar_proto::data::LinkStep {
        gfid: Some(file),
        parent: Some(Gfid::ROOT),
        name: "hard".into(),
        ..Default::default()
    }));
    // Heal the objects in any order, then the entries.
    for gfid in [file, dir, link, device] {
        heal_object(&from, &to, gfid);
    }
    assert_eq!(to.brick().orphans().unwrap().len(), 4);
    for (parent, name) in [
        (dir, "f"),
        (dir, "l"),
        (dir, "dev"),
        (Gfid::ROOT, "hard"),
        (Gfid::ROOT, "d"),
    ] {
        heal_name(&from, &to, parent, name);
        heal_name(&from, &to, parent, name);
    }
    assert_eq!(tree(&to), tree(&from));
    assert!(to.brick().orphans().unwrap().is_empty());
    to.reopen();
    assert_eq!(tree(&to), tree(&from));
    assert!(to.brick().next_extent(file, 8192).unwrap().unwrap().2);
}

#[test_macros::needs_root]
#[test]
fn conflicting_entries_are_displaced_and_relinked() {
    let from = Fixture::new();
    let to = Fixture::new();
    let apply_both = |step: Step| {
        let change = from.apply(step);
        to.brick().apply(&change, &[]).unwrap();
        to.next
            .store(from.next.load(Ordering::Relaxed), Ordering::Relaxed);
    };
    let ids: Vec<Gfid> = (0..6).map(|_| from.gfid()).collect();
    let (a, b, c) = (ids[0], ids[1], ids[2]);
    apply_both(create(Gfid::ROOT, "a", a, libc::S_IFDIR | 0o755));
    apply_both(create(a, "b", b, libc::S_IFDIR | 0o755));
    apply_both(create(b, "c", c, libc::S_IFDIR | 0o755));
    for (name, gfid) in [("x", ids[3]), ("y", ids[4]), ("gone", ids[5])] {
        apply_both(create(c, name, gfid, libc::S_IFREG | 0o644));
    }
    // The source inverts the hierarchy to /b/a/c, exchanges x and y, and removes one file.
    let mv = |from_parent, from_name: &str, gfid, to_parent, to_name: &str| {
        Step::Rename(RenameStep {
            from_parent: Some(from_parent),
            from_name: from_name.as_bytes().to_vec().into(),
            gfid: Some(gfid),
            to_parent: Some(to_parent),
            to_name: to_name.as_bytes().to_vec().into(),
            ..Default::default()
        })
    };
    from.apply(mv(a, "b", b, Gfid::ROOT, "b"));
    from.apply(mv(Gfid::ROOT, "a", a, b, "a"));
    from.apply(mv(b, "c", c, a, "c"));
    from.apply(mv(c, "x", ids[3], c, "t"));
    from.apply(mv(c, "y", ids[4], c, "x"));
    from.apply(mv(c, "t", ids[3], c, "y"));
    from.apply(unlink(c, "gone", ids[5], false));
    let names = [
        (b, "a"),
        (a, "b"),
        (Gfid::ROOT, "a"),
        (Gfid::ROOT, "b"),
        (b, "c"),
        (a, "c"),
        (c, "x"),
        (c, "y"),
        (c, "t"),
        (c, "gone"),
    ];
    for turn in 0..names.len() {
        // The order does not matter.
        let (parent, name) = names[(turn * 7 + 3) % names.len()];
        heal_name(&from, &to, parent, name);
    }
    for gfid in [a, b, c, ids[3], ids[4], Gfid::ROOT] {
        heal_object(&from, &to, gfid);
    }
    assert_eq!(tree(&to), tree(&from));
    assert_eq!(to.brick().orphans().unwrap(), [ids[5]]);
    to.apply(Step::Free(FreeStep {
        gfid: Some(ids[5]),
        lost_path: None,
    }));
    assert_eq!(to.handles(), from.handles());
}

#[test_macros::needs_root]
#[test]
fn displaced_directory_is_freed_recursively() {
    let from = Fixture::new();
    let to = Fixture::new();
    let top = to.dir(Gfid::ROOT, "top");
    let mut dir = top;
    for depth in 0..5 {
        to.file(dir, "f");
        dir = to.dir(dir, &format!("d{depth}"));
    }
    let kept = to.file(dir, "kept");
    to.apply(Step::Link(mortar_proto::data::LinkStep {
        gfid: Some(kept),
        parent: Some(Gfid::ROOT),
        name: "elsewhere".into(),
        ..Default::default()
    }));
    heal_name(&from, &to, Gfid::ROOT, "top");
    assert_eq!(to.brick().orphans().unwrap(), [top]);
    assert_eq!(to.lookup(Gfid::ROOT, "top"), Err(FsError::NotFound));
    assert_eq!(to.brick().path_of(top), None);
    to.apply(Step::Free(FreeStep {
        gfid: Some(top),
        lost_path: None,
    }));
    assert!(to.brick().orphans().unwrap().is_empty());
    assert_eq!(to.handles(), [kept]);
    assert_eq!(to.object(kept).nlink, 1);
}

#[test_macros::needs_root]
#[test]
fn object_of_another_type_is_replaced_only_with_the_replace_flag() {
    let from = Fixture::new();
    let to = Fixture::new();
    let gfid = from.dir(Gfid::ROOT, "n");
    to.apply(create(Gfid::ROOT, "n", gfid, libc::S_IFREG | 0o644));
    let mut step = from.brick().heal_object(gfid).unwrap();
    assert_eq!(
        to.expect_error(Step::HealObject(step.clone())),
        FsError::Exists
    );
    step.replace = true;
    to.apply(Step::HealObject(step));
    heal_name(&from, &to, Gfid::ROOT, "n");
    heal_object(&from, &to, gfid);
    assert_eq!(tree(&to), tree(&from));
}

/// A heal's conflict keys cover the entries it removes, but not their objects. Two entries of one
/// file can thus be removed concurrently, by two heals or by a heal and an unlink. The last removal
/// must create the orphan marker.
#[test_macros::needs_root]
#[test]
fn last_of_two_concurrent_unlinks_marks_the_orphan() {
    for removes in [false, true] {
        let fix = Fixture::new();
        let dirs = [fix.dir(Gfid::ROOT, "one"), fix.dir(Gfid::ROOT, "two")];
        for _ in 0..400 {
            let file = fix.file(dirs[0], "f");
            fix.apply(Step::Link(mortar_proto::data::LinkStep {
                gfid: Some(file),
                parent: Some(dirs[1]),
                name: "f".into(),
                ..Default::default()
            }));
            let heals = |parent| {
                Step::HealName(HealNameStep {
                    parent: Some(parent),
                    name: "f".into(),
                    ..Default::default()
                })
            };
            let other = match removes {
                true => unlink(dirs[1], "f", file, true),
                false => heals(dirs[1]),
            };
            let steps = [heals(dirs[0]), other].map(|step| fix.change(step));
            let barrier = std::sync::Barrier::new(2);
            std::thread::scope(|scope| {
                for step in &steps {
                    scope.spawn(|| {
                        barrier.wait();
                        fix.brick().apply(step, &[]).unwrap();
                    });
                }
            });
            assert_eq!(fix.brick().orphans().unwrap(), [file], "removes: {removes}");
            fix.apply(Step::Free(FreeStep {
                gfid: Some(file),
                lost_path: None,
            }));
            assert!(!fix.handles().contains(&file));
        }
    }
}

/// A heal removes a file's only entry, and a link ordered on the primary then adds another. A
/// leftover orphan marker would make this replica treat the file as deleted once it becomes
/// primary.
#[test_macros::needs_root]
#[test]
fn link_during_a_heal_clears_the_orphan_marker() {
    let fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "old");
    fix.apply(Step::HealName(HealNameStep {
        parent: Some(Gfid::ROOT),
        name: "old".into(),
        ..Default::default()
    }));
    assert_eq!(fix.brick().orphans().unwrap(), [file]);
    fix.apply(Step::Link(mortar_proto::data::LinkStep {
        gfid: Some(file),
        parent: Some(Gfid::ROOT),
        name: "new".into(),
        ..Default::default()
    }));
    assert!(fix.brick().orphans().unwrap().is_empty());
}

/// A free races with a heal that removes the file's last entry. The file must end up freed or
/// marked as an orphan; without a marker it would leak.
#[test_macros::needs_root]
#[test]
fn free_racing_with_a_heal_does_not_leak_the_file() {
    let fix = Fixture::new();
    for _ in 0..2_000 {
        let file = fix.file(Gfid::ROOT, "f");
        let displaces = Step::HealName(HealNameStep {
            parent: Some(Gfid::ROOT),
            name: "f".into(),
            ..Default::default()
        });
        let frees = Step::Free(FreeStep {
            gfid: Some(file),
            lost_path: None,
        });
        let steps = [displaces, frees.clone()].map(|step| fix.change(step));
        let barrier = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            for step in &steps {
                scope.spawn(|| {
                    barrier.wait();
                    fix.brick().apply(step, &[]).unwrap();
                });
            }
        });
        let marked = fix.brick().orphans().unwrap();
        assert_eq!(fix.handles().contains(&file), marked.contains(&file));
        fix.apply(frees);
        assert!(!fix.handles().contains(&file));
    }
}

#[test_macros::needs_root]
#[test]
fn the_mtime_read_for_a_heal_survives_a_crash_of_the_source() {
    let mut source = Fixture::new();
    let file = source.file(Gfid::ROOT, "file");
    source.write(file, 0, b"data");
    let sent = source.brick().heal_object(file).unwrap().object.unwrap();
    source.crash();
    assert_eq!(source.object(file).mtime, sent.mtime);
}

fn set_xattr(fix: &Fixture, gfid: Gfid, name: &'static str, bytes: usize) {
    fix.apply(Step::Setxattr(SetXattrStep {
        gfid: Some(gfid),
        name: name.into(),
        value: vec![7; bytes].into(),
        new_mode: None,
    }));
}

#[test_macros::needs_root]
#[test]
fn heal_shrinks_xattrs_before_it_grows_others() {
    let (from, to) = (Fixture::new(), Fixture::new());
    let file = from.file(Gfid::ROOT, "file");
    for (small, large) in [
        ("user.a", "user.b"),
        ("user.b", "user.a"),
        ("user.a", "user.b"),
    ] {
        set_xattr(&from, file, small, 20);
        set_xattr(&from, file, large, 3_000);
        heal_object(&from, &to, file);
        let healed = to.brick().get_xattr(file, large.as_bytes());
        assert_eq!(healed.unwrap().len(), 3_000);
    }
}

#[test_macros::needs_root]
#[test]
fn lost_ranges_stay_exact_beside_the_largest_xattrs() {
    let fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "file");
    fix.write(file, 300 << 12, b"end");
    let offsets = || (0..150).map(|block| block << 13);
    for offset in offsets() {
        fix.apply(Step::HealData(HealDataStep {
            gfid: Some(file),
            offset,
            len: 4_096,
            hole: true,
            lost: true,
        }));
    }
    set_xattr(
        &fix,
        file,
        "user.a",
        crate::xattr_size::xattr_room(2_048) as usize - 20,
    );
    let is_readable = |at| fix.brick().read(file, at, 1, &mut Vec::new()).is_ok();
    assert!(offsets().all(|at| !is_readable(at) && is_readable(at + 4_096)));
}

#[test]
fn objects_that_a_heal_has_unlinked_are_set_aside_with_their_data() {
    let (empty, fix) = (Fixture::new(), Fixture::new());
    let below = fix.dir(fix.dir(Gfid::ROOT, "dir"), "below");
    for (parent, name) in [(Gfid::ROOT, "file"), (below, "deep")] {
        fix.write(fix.file(parent, name), 0, name.as_bytes());
    }
    let shared = fix.file(below, "shared");
    fix.apply(Step::HealName(HealNameStep {
        parent: Some(Gfid::ROOT),
        name: "link".into(),
        gfid: Some(shared),
        directory: false,
    }));
    for name in ["file", "dir"] {
        heal_name(&empty, &fix, Gfid::ROOT, name);
    }

    assert_eq!(fix.brick().set_aside_orphans().unwrap(), 2);
    let strays = std::fs::read_dir(fix.root().join(".mortar/stray")).unwrap();
    let mut contents = Vec::from_iter(strays.map(|it| {
        let path = it.unwrap().path();
        let file = if path.is_dir() {
            path.join("below/deep")
        } else {
            path
        };
        std::fs::read_to_string(file).unwrap()
    }));
    contents.sort();
    assert_eq!(contents, ["deep", "file"]);
    assert_eq!(fix.brick().orphans().unwrap(), []);
    assert_eq!(fix.object(shared).nlink, 1);
    assert!(
        fix.handles()
            .iter()
            .all(|it| [Gfid::ROOT, shared].contains(it))
    );
}
