//! Tests of specific heal scenarios.

use std::time::Duration;

use brickd_repair::heal::progress::report;
use brickd_repair::heal::{CompareScope, HealControl, HealError, Healer, Progress};
use brickd_store::memory::tree::Tree;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    CreateStep, FreeStep, LinkStep, RenameMode, RenameStep, RmDirStep, SetAttrStep, UnlinkStep,
    WriteStep,
};

use super::rig::{Rig, gfid};

const FILE: u32 = libc::S_IFREG | 0o644;
const DIR: u32 = libc::S_IFDIR | 0o755;

fn create(rig: &Rig, parent: Gfid, name: &str, id: u64, mode: u32) -> Gfid {
    let step = CreateStep {
        parent: Some(parent),
        name: Bytes::copy_from_slice(name.as_bytes()),
        gfid: Some(gfid(id)),
        mode,
        ..Default::default()
    };
    rig.change(Step::Create(step), b"").unwrap();
    gfid(id)
}

fn write(rig: &Rig, file: Gfid, offset: u64, bytes: &[u8]) {
    let step = WriteStep {
        gfid: Some(file),
        offset,
        len: bytes.len() as u32,
        ..Default::default()
    };
    rig.change(Step::Write(step), bytes).unwrap();
}

fn unlink(rig: &Rig, parent: Gfid, name: &str) {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let (held, directory) = {
        let tree = rig.source.tree.lock();
        let held = tree.nodes[&parent].names[&name];
        (held, tree.nodes[&held].is_dir())
    };
    let (parent, gfid) = (Some(parent), Some(held));
    let step = if directory {
        Step::Rmdir(RmDirStep { parent, name, gfid })
    } else {
        Step::Unlink(UnlinkStep {
            parent,
            name,
            gfid,
            orphan: false,
            ..Default::default()
        })
    };
    rig.change(step, b"").unwrap();
}

fn rename(rig: &Rig, from: (Gfid, &str), to: (Gfid, &str), how: RenameMode) {
    let held = |(parent, name): (Gfid, &str)| {
        let tree = rig.source.tree.lock();
        tree.nodes[&parent].names.get(name.as_bytes()).copied()
    };
    let step = RenameStep {
        from_parent: Some(from.0),
        from_name: Bytes::copy_from_slice(from.1.as_bytes()),
        gfid: held(from),
        to_parent: Some(to.0),
        to_name: Bytes::copy_from_slice(to.1.as_bytes()),
        replaced: held(to),
        how: how.into(),
        ..Default::default()
    };
    rig.change(Step::Rename(step), b"").unwrap();
}

fn mv(rig: &Rig, from: (Gfid, &str), to: (Gfid, &str)) {
    rename(rig, from, to, RenameMode::RenameReplace);
}

/// Brings the target up to date and takes it offline, so that it misses all later changes.
fn take_target_offline(rig: &Rig) {
    let tree = rig.source.tree.lock().clone();
    rig.set_target_tree(tree);
}

/// Heals the target and asserts that both replicas are identical. Returns the number of heal
/// changes and of payload bytes sent.
fn heal(rig: &Rig) -> (u64, u64) {
    rig.heal();
    rig.assert_equal();
    rig.sent()
}

fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut random = super::changes::Random(seed);
    (0..len).map(|_| random.next() as u8 | 1).collect()
}

/// An unlinked file is freed on its last close, which can happen at any point of its heal.
#[test]
fn file_freed_during_its_heal_does_not_stall_the_heal() {
    let mut calls = 0;
    loop {
        let rig = Rig::new(Tree::new(), 1);
        let file = create(&rig, Gfid::ROOT, "file", 7, FILE);
        let unlinked = UnlinkStep {
            parent: Some(Gfid::ROOT),
            name: Bytes::from_static(b"file"),
            gfid: Some(file),
            orphan: true,
            ..Default::default()
        };
        rig.change(Step::Unlink(unlinked), b"").unwrap();
        take_target_offline(&rig);
        write(&rig, file, 0, &noise(1 << 20, 3));
        let free = FreeStep {
            gfid: Some(file),
            lost_path: None,
        };
        rig.line.lock().later = Some((calls, Step::Free(free)));
        rig.heal();
        if rig.line.lock().later.is_some() {
            break; // The heal finished first.
        }
        rig.assert_equal();
        calls += 1;
    }
    assert!(calls > 10, "the heal took only {calls} calls");
}

#[test]
fn heal_cost_is_proportional_to_the_changes() {
    let rig = Rig::new(Tree::new(), 1);
    for number in 0..100 {
        let dir = create(
            &rig,
            Gfid::ROOT,
            &format!("dir{number}"),
            1_000 + number,
            DIR,
        );
        for file in 0..100 {
            let id = 100_000 + number * 100 + file;
            let file = create(&rig, dir, &format!("file{file}"), id, FILE);
            write(&rig, file, 0, b"some content");
        }
    }
    let big = create(&rig, Gfid::ROOT, "big", 50, FILE);
    write(&rig, big, 0, &noise(8 << 20, 3));
    take_target_offline(&rig);
    for number in 0..100u64 {
        write(&rig, gfid(100_000 + number * 77), 4, &noise(100, number));
    }
    for place in 0..5 {
        write(&rig, big, place * 1_500_000, &noise(4096, place));
    }
    let (changes, bytes) = heal(&rig);
    assert_eq!(bytes, 100 * 100 + 5 * 4096);
    assert!(changes <= 101 * 3 + 5, "{changes} heal changes");
}

#[test]
fn renamed_directory_is_healed_without_copying_its_subtree() {
    let rig = Rig::new(Tree::new(), 2);
    let deep = create(&rig, Gfid::ROOT, "deep", 1, DIR);
    let tree = create(&rig, Gfid::ROOT, "tree", 2, DIR);
    for number in 0..500 {
        let file = create(&rig, tree, &format!("f{number}"), 100 + number, FILE);
        write(&rig, file, 0, &noise(1_000, number));
    }
    take_target_offline(&rig);
    mv(&rig, (Gfid::ROOT, "tree"), (deep, "moved"));
    let (changes, bytes) = heal(&rig);
    assert!(
        bytes == 0 && changes < 12,
        "{changes} changes, {bytes} bytes"
    );
}

#[test]
fn displaced_directory_is_relinked_from_the_orphans() {
    let rig = Rig::new(Tree::new(), 3);
    let old = create(&rig, Gfid::ROOT, "d", 1, DIR);
    for number in 0..300 {
        let file = create(&rig, old, &format!("f{number}"), 100 + number, FILE);
        write(&rig, file, 0, &noise(500, number));
    }
    take_target_offline(&rig);
    mv(&rig, (Gfid::ROOT, "d"), (Gfid::ROOT, "e"));
    create(&rig, Gfid::ROOT, "d", 2, DIR);
    let (changes, bytes) = heal(&rig);
    assert!(
        bytes == 0 && changes < 12,
        "{changes} changes, {bytes} bytes"
    );
}

#[test]
fn swapped_entries_are_healed() {
    let rig = Rig::new(Tree::new(), 4);
    let dirs: Vec<Gfid> = (0..3)
        .map(|at| create(&rig, Gfid::ROOT, &format!("d{at}"), 10 + at, DIR))
        .collect();
    for (at, dir) in dirs.iter().enumerate() {
        let file = create(&rig, *dir, "f", 20 + at as u64, FILE);
        write(&rig, file, 0, &noise(100, at as u64));
    }
    create(&rig, Gfid::ROOT, "file", 30, FILE);
    take_target_offline(&rig);
    // A rotation of three, a swap of two files in different directories, and a swap of a file with
    // a directory.
    mv(&rig, (Gfid::ROOT, "d0"), (Gfid::ROOT, "t"));
    mv(&rig, (Gfid::ROOT, "d1"), (Gfid::ROOT, "d0"));
    mv(&rig, (Gfid::ROOT, "d2"), (Gfid::ROOT, "d1"));
    mv(&rig, (Gfid::ROOT, "t"), (Gfid::ROOT, "d2"));
    rename(
        &rig,
        (dirs[0], "f"),
        (dirs[1], "f"),
        RenameMode::RenameExchange,
    );
    rename(
        &rig,
        (Gfid::ROOT, "file"),
        (Gfid::ROOT, "d1"),
        RenameMode::RenameExchange,
    );
    let (_, bytes) = heal(&rig);
    assert_eq!(bytes, 0);
}

#[test]
fn a_child_that_became_the_parent_is_healed() {
    let rig = Rig::new(Tree::new(), 5);
    let mut chain = vec![Gfid::ROOT];
    for at in 0..6 {
        chain.push(create(
            &rig,
            chain[at],
            &format!("n{at}"),
            10 + at as u64,
            DIR,
        ));
    }
    take_target_offline(&rig);
    // /n0/n1/n2/n3/n4/n5 is turned upside down: /n5/n4/…/n0.
    for at in (1..6).rev() {
        mv(
            &rig,
            (chain[at], &format!("n{at}")),
            (Gfid::ROOT, &format!("n{at}")),
        );
    }
    for at in (1..6).rev() {
        mv(
            &rig,
            (Gfid::ROOT, &format!("n{}", at - 1)),
            (chain[at + 1], &format!("n{}", at - 1)),
        );
    }
    assert!(rig.source.tree.lock().is_below(chain[1], chain[6]));
    heal(&rig);
}

#[test]
fn entry_that_changed_its_file_type_is_healed() {
    let rig = Rig::new(Tree::new(), 6);
    create(&rig, Gfid::ROOT, "was a file", 1, FILE);
    let dir = create(&rig, Gfid::ROOT, "was a directory", 2, DIR);
    create(&rig, dir, "inside", 3, FILE);
    take_target_offline(&rig);
    unlink(&rig, Gfid::ROOT, "was a file");
    create(&rig, Gfid::ROOT, "was a file", 11, DIR);
    unlink(&rig, dir, "inside");
    unlink(&rig, Gfid::ROOT, "was a directory");
    let file = create(&rig, Gfid::ROOT, "was a directory", 12, FILE);
    write(&rig, file, 10, b"content");
    heal(&rig);
}

#[test]
fn hard_links_are_healed_as_links() {
    let rig = Rig::new(Tree::new(), 7);
    let dir = create(&rig, Gfid::ROOT, "dir", 1, DIR);
    let file = create(&rig, Gfid::ROOT, "first", 2, FILE);
    write(&rig, file, 0, &noise(10_000, 1));
    take_target_offline(&rig);
    for name in ["second", "third"] {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let step = LinkStep {
            gfid: Some(file),
            parent: Some(dir),
            name,
            orphan: false,
            ..Default::default()
        };
        rig.change(Step::Link(step), b"").unwrap();
    }
    unlink(&rig, Gfid::ROOT, "first");
    let (_, bytes) = heal(&rig);
    assert_eq!(bytes, 0);
    assert_eq!(rig.target.tree.lock().nodes[&file].object.nlink, 2);
}

#[test]
fn a_removed_tree_is_freed() {
    let rig = Rig::new(Tree::new(), 8);
    let top = create(&rig, Gfid::ROOT, "top", 1, DIR);
    let below = create(&rig, top, "below", 2, DIR);
    for number in 0..200 {
        create(&rig, below, &format!("f{number}"), 100 + number, FILE);
    }
    take_target_offline(&rig);
    for number in 0..200 {
        unlink(&rig, below, &format!("f{number}"));
    }
    unlink(&rig, top, "below");
    unlink(&rig, Gfid::ROOT, "top");
    heal(&rig);
    assert_eq!(rig.target.tree.lock().nodes.len(), 1);
}

#[test]
fn holes_are_healed_as_holes() {
    let rig = Rig::new(Tree::new(), 9);
    let file = create(&rig, Gfid::ROOT, "sparse", 1, FILE);
    write(&rig, file, 0, &noise(1 << 20, 1));
    take_target_offline(&rig);
    for size in [0, 16 << 20] {
        let step = SetAttrStep {
            gfid: Some(file),
            size: Some(size),
            ..Default::default()
        };
        rig.change(Step::Setattr(step), b"").unwrap();
    }
    write(&rig, file, 8 << 20, &noise(4096, 2));
    let (changes, bytes) = heal(&rig);
    assert_eq!(bytes, 4096);
    assert!(changes < 10, "{changes} heal changes");
}

/// A disk image of several TiB may hold only a few GiB of data. The rest must be compared without
/// being read.
#[test]
fn comparison_skips_holes_common_to_both_replicas() {
    const MIB: usize = 1 << 20;
    let rig = Rig::new(Tree::new(), 14);
    let file = create(&rig, Gfid::ROOT, "image", 1, FILE);
    write(&rig, file, 0, &noise(4096, 1));
    write(&rig, file, 63 * MIB as u64, &noise(4096, 2));
    take_target_offline(&rig);
    {
        // Bypass the heal log: put data on only one replica, once on each.
        let mut tree = rig.target.tree.lock();
        tree.nodes.get_mut(&file).unwrap().data[30 * MIB] = 7;
        let mut tree = rig.source.tree.lock();
        tree.nodes.get_mut(&file).unwrap().data[40 * MIB] = 7;
    }
    let theirs = rig.target.tree.lock().clone();
    rig.set_target_tree(theirs);
    rig.heal_log.require_comparison(CompareScope::All).unwrap();
    let (_, bytes) = heal(&rig);
    assert!(bytes <= 64 << 10, "{bytes} bytes were sent");
    // 16 coarse checksums from each offset where a replica has data, plus the fine ones.
    for side in [&*rig.source, &rig.target] {
        let summed = side.summed();
        assert!(summed <= 36 * MIB as u64, "{summed} bytes were read");
    }
}

#[test]
fn rolled_back_replica_receives_only_the_differences() {
    let rig = Rig::new(Tree::new(), 10);
    for number in 0..600 {
        let file = create(&rig, Gfid::ROOT, &format!("f{number}"), 100 + number, FILE);
        write(&rig, file, 0, &noise(3_000, number));
    }
    let big = create(&rig, Gfid::ROOT, "big", 50, FILE);
    write(&rig, big, 0, &noise(4 << 20, 3));
    take_target_offline(&rig);
    {
        // Modify the target directly, bypassing the heal log.
        let mut tree = rig.target.tree.lock();
        tree.nodes.get_mut(&big).unwrap().data[3_000_000] ^= 0xff;
        tree.nodes.get_mut(&gfid(123)).unwrap().data[10] ^= 0xff;
        tree.nodes.get_mut(&gfid(124)).unwrap().object.uid = 77;
    }
    let theirs = rig.target.tree.lock().clone();
    rig.set_target_tree(theirs);
    rig.heal_log.require_comparison(CompareScope::All).unwrap();
    let (changes, bytes) = heal(&rig);
    assert!(
        bytes <= 64 * 1024 + 3_000 && changes < 12,
        "{changes} changes, {bytes} bytes"
    );
}

/// This can only result from a split-brain or from manual changes to a brick.
#[test]
fn an_object_of_another_type_is_replaced() {
    for order in [3, 1 << 30] {
        let rig = Rig::new(Tree::new(), 14);
        let dir = create(&rig, Gfid::ROOT, "dir", 1 << 20, DIR);
        take_target_offline(&rig);
        create(&rig, dir, "x", order, DIR);
        let theirs = rig.source.tree.lock().clone();
        unlink(&rig, dir, "x");
        let file = create(&rig, dir, "x", order, FILE);
        write(&rig, file, 0, b"content");
        rig.set_target_tree(theirs);
        rig.heal_log.require_comparison(CompareScope::All).unwrap();
        heal(&rig);
    }
}

#[test]
fn interrupted_comparison_resumes_from_its_checkpoint() {
    let rig = Rig::new(Tree::new(), 11);
    let objects = 12_000;
    for number in 0..objects {
        let dir = Gfid::ROOT;
        create(&rig, dir, &format!("f{number}"), 100 + number, FILE);
    }
    take_target_offline(&rig);
    rig.heal_log.require_comparison(CompareScope::All).unwrap();
    // At 64 objects per query, the target is lost after the first checkpoint (8,192 objects).
    rig.line.lock().lost_in = Some(2 * 150);
    let progress = rig.heal();
    rig.assert_equal();
    let compared = progress.compared();
    assert!(
        compared > objects && compared < objects + 2_000,
        "{compared} compared"
    );
}

#[test]
fn heal_info_describes_the_dirty_records() {
    let rig = Rig::new(Tree::new(), 12);
    let dir = create(&rig, Gfid::ROOT, "dir", 1, DIR);
    let file = create(&rig, dir, "file", 2, FILE);
    write(&rig, file, 0, &noise(1_000, 1));
    take_target_offline(&rig);
    write(&rig, file, 100, &noise(50, 2));
    write(&rig, file, 500, &noise(50, 2));
    create(&rig, dir, "new", 3, FILE);
    let info = report(&rig.heal_log, &*rig.source, None, "gfs02:/brick");
    let why = |gfid: Gfid| {
        let gfid = gfid.to_string();
        info.entries
            .iter()
            .find(|entry| entry.gfid == gfid)
            .unwrap()
            .why
            .clone()
    };
    assert_eq!(
        why(file),
        "100 bytes in 2 ranges and its attributes must be healed on gfs02:/brick"
    );
    assert_eq!(
        why(dir),
        "1 name in the directory and its attributes must be healed on gfs02:/brick"
    );
    assert_eq!((info.total, info.bytes_pending, info.healing), (3, 100, 0));
}

#[test]
fn a_disabled_healer_does_nothing_until_it_is_enabled() {
    let rig = Rig::new(Tree::new(), 13);
    create(&rig, Gfid::ROOT, "new", 1, FILE);
    let (control, progress) = (HealControl::default(), Progress::new());
    control.disable();
    std::thread::scope(|scope| {
        let healer = scope.spawn(|| Healer::new(&rig, &control, &progress).run());
        mortar_sys::sleep(Duration::from_millis(150));
        assert_eq!(rig.sent().0, 0);
        control.enable();
        let deadline = mortar_sys::now() + Duration::from_secs(20);
        while !healer.is_finished() && mortar_sys::now() < deadline {
            mortar_sys::sleep(Duration::from_millis(5));
        }
        assert!(matches!(healer.join().unwrap(), HealError::Stopped));
    });
    rig.assert_equal();
}

/// During a full comparison every change is logged, so an application dirties entries as fast as
/// they are healed.
#[test]
fn busy_directory_does_not_starve_other_objects() {
    let rig = Rig::new(Tree::new(), 1);
    let busy = create(&rig, Gfid::ROOT, "busy", 1, DIR);
    // At 1,024 pending entries the healer sends them before it has compared the whole directory.
    for number in 0..1_100 {
        create(&rig, busy, &format!("file{number}"), 10 + number, FILE);
    }
    rig.heal_log.require_comparison(CompareScope::All).unwrap();
    rig.line.lock().busy = Some(busy);
    rig.heal();
    rig.assert_equal();
}
