//! Tests of create, link, unlink and rename.

use std::sync::atomic::{AtomicUsize, Ordering};

use mortar_common::name::POINTERS_DIR;
use mortar_proto::control::CheckOrder;
use mortar_proto::data::{CreateStep, FreeStep, LinkStep, RenameMode, RenameStep};

use super::super::HealSource;
use super::super::store::check_sort_key;
use super::*;

fn link(gfid: Gfid, parent: Gfid, name: &str) -> Step {
    let name = name.as_bytes().to_vec().into();
    Step::Link(LinkStep {
        gfid: Some(gfid),
        parent: Some(parent),
        name,
        orphan: false,
        ..Default::default()
    })
}

fn rename(from: (Gfid, &str), gfid: Gfid, to: (Gfid, &str), replaced: Option<Gfid>) -> RenameStep {
    RenameStep {
        from_parent: Some(from.0),
        from_name: from.1.as_bytes().to_vec().into(),
        gfid: Some(gfid),
        to_parent: Some(to.0),
        to_name: to.1.as_bytes().to_vec().into(),
        replaced,
        ..RenameStep::default()
    }
}

/// One mode per file type, with bits that a umask or a chown would clear.
const TYPES: [u32; 7] = [
    libc::S_IFREG | 0o4755,
    libc::S_IFDIR | 0o2770,
    libc::S_IFLNK | 0o777,
    libc::S_IFIFO | 0o600,
    libc::S_IFSOCK | 0o666,
    libc::S_IFCHR | 0o620,
    libc::S_IFBLK | 0o660,
];

#[test_macros::needs_root]
#[test]
fn every_file_type_is_created_with_its_attributes_and_persists() {
    let mut fix = Fixture::new();
    let mut created = Vec::new();
    for mode in TYPES {
        let gfid = fix.gfid();
        let name = format!("{mode:o}");
        let rdev = if matches!(mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK) {
            libc::makedev(8, 1 << 12)
        } else {
            0
        };
        let change = fix.apply(Step::Create(CreateStep {
            parent: Some(Gfid::ROOT),
            name: name.clone().into_bytes().into(),
            gfid: Some(gfid),
            mode,
            uid: 1000,
            gid: 1001,
            rdev,
            target: if mode & libc::S_IFMT == libc::S_IFLNK {
                "a/b".into()
            } else {
                "".into()
            },
            ..CreateStep::default()
        }));
        created.push((name, mode, gfid, rdev, change));
    }
    for incarnation in 0..2 {
        for (name, mode, gfid, rdev, change) in &created {
            let object = fix.lookup(Gfid::ROOT, name).unwrap();
            assert_eq!(object, fix.object(*gfid));
            assert_eq!(
                (object.gfid, object.mode),
                (Some(*gfid), *mode),
                "incarnation {incarnation}"
            );
            assert_eq!((object.uid, object.gid, object.rdev), (1000, 1001, *rdev));
            assert_eq!(
                (object.mtime, object.ctime, object.atime),
                (change.time, change.time, change.time)
            );
            assert_eq!(
                (object.data_counter, object.attr_counter),
                (change.number, change.number)
            );
            let nlink = if mode & libc::S_IFMT == libc::S_IFDIR {
                2
            } else {
                1
            };
            assert_eq!(object.nlink, nlink);
            // Reapplying the change is a no-op.
            fix.brick().apply(change, &[]).unwrap();
        }
        let last = created.last().unwrap();
        assert_eq!(fix.object(Gfid::ROOT).mtime, last.4.time);
        assert_eq!(fix.object(Gfid::ROOT).nlink, 3);
        fix.reopen();
    }
    assert_eq!(fix.brick().read_link(created[2].2).unwrap(), "a/b");
    let device = std::fs::symlink_metadata(fix.root().join(&created[5].0)).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::rdev(&device), 0);
}

#[test_macros::needs_root]
#[test]
fn unnamed_file_is_an_orphan_until_it_is_linked() {
    let mut fix = Fixture::new();
    let (kept, named) = (fix.gfid(), fix.gfid());
    let created = [kept, named].map(|gfid| fix.apply(create(Gfid::ROOT, "", gfid, 0o100_600)));
    fix.write(named, 0, b"content");
    let root = fix.object(Gfid::ROOT);
    for incarnation in 0..2 {
        let object = fix.object(named);
        assert_eq!(
            (object.nlink, object.size),
            (0, 7),
            "incarnation {incarnation}"
        );
        assert_eq!(fix.brick().orphans().unwrap().len(), 2);
        // Reapplying the changes is a no-op.
        for change in &created {
            fix.brick().apply(change, &[]).unwrap();
        }
        fix.crash();
    }
    assert_eq!(fix.read_all(named), b"content");
    assert_eq!(fix.object(Gfid::ROOT).mtime, root.mtime);
    let Step::Link(step) = link(named, Gfid::ROOT, "n") else {
        unreachable!()
    };
    let step = LinkStep {
        orphan: true,
        ..step
    };
    let linked = fix.apply(Step::Link(step));
    assert_eq!(fix.brick().orphans().unwrap(), [kept]);
    fix.brick().apply(&linked, &[]).unwrap();
    assert_eq!(fix.lookup(Gfid::ROOT, "n").unwrap().nlink, 1);
    fix.apply(Step::Free(FreeStep {
        gfid: Some(kept),
        lost_path: None,
    }));
    fix.reopen();
    assert_eq!(fix.handles(), [named]);
    assert!(fix.brick().orphans().unwrap().is_empty());
}

#[test_macros::needs_root]
#[test]
fn failed_create_leaves_no_handle() {
    let fix = Fixture::new();
    fix.file(Gfid::ROOT, "a");
    let before = fix.handles();
    for mode in [libc::S_IFREG | 0o644, libc::S_IFDIR | 0o755] {
        let gfid = fix.gfid();
        assert_eq!(
            fix.expect_error(create(Gfid::ROOT, "a", gfid, mode)),
            FsError::Exists
        );
        assert_eq!(
            fix.brick().object(gfid).unwrap_err().fs_error(),
            FsError::NotFound
        );
    }
    assert_eq!(fix.handles(), before);
    let gfid = fix.gfid();
    assert_eq!(
        fix.expect_error(create(Gfid::ROOT, ".mortar", gfid, 0o100644)),
        FsError::NotPermitted
    );
    assert_eq!(
        fix.expect_error(create(Gfid::ROOT, "a/b", gfid, 0o100644)),
        FsError::Invalid
    );
    assert_eq!(fix.lookup(Gfid::ROOT, ".mortar"), Err(FsError::NotFound));
}

#[test_macros::needs_root]
#[test]
fn strays_are_invisible_and_moved_aside() {
    let fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    std::fs::write(fix.root().join("d/foreign"), "mine").unwrap();
    assert_eq!(fix.lookup(dir, "foreign"), Err(FsError::NotFound));
    assert!(fix.brick().is_empty_dir(dir).unwrap());
    let file = fix.file(dir, "foreign");
    assert_eq!(fix.lookup(dir, "foreign").unwrap().gfid, Some(file));
    assert!(!fix.brick().is_empty_dir(dir).unwrap());
    fix.apply(unlink(dir, "foreign", file, false));
    std::fs::create_dir(fix.root().join("d/sub")).unwrap();
    fix.apply(rmdir(Gfid::ROOT, "d", dir));
    assert!(!fix.root().join("d").exists());
    let strays = fix.root().join(".mortar/stray");
    let mut kept = Vec::new();
    for place in std::fs::read_dir(strays).unwrap() {
        for entry in std::fs::read_dir(place.unwrap().path()).unwrap() {
            kept.push(entry.unwrap().file_name());
        }
    }
    kept.sort();
    assert_eq!(kept, ["foreign", "sub"]);
}

#[test_macros::needs_root]
#[test]
fn last_unlink_frees_the_file_unless_it_is_open() {
    let fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "a");
    fix.apply(link(file, Gfid::ROOT, "b"));
    assert_eq!(fix.object(file).nlink, 2);
    let change = fix.apply(unlink(Gfid::ROOT, "a", file, true));
    assert_eq!(fix.object(file).nlink, 1);
    assert_eq!(fix.object(file).ctime, change.time);
    assert!(fix.brick().orphans().unwrap().is_empty());
    fix.brick().apply(&change, &[]).unwrap();

    fix.write(file, 0, b"text");
    fix.apply(unlink(Gfid::ROOT, "b", file, true));
    assert_eq!(fix.brick().orphans().unwrap(), [file]);
    assert_eq!(
        (fix.object(file).nlink, fix.read_all(file)),
        (0, b"text".to_vec())
    );
    let free = Step::Free(FreeStep {
        gfid: Some(file),
        lost_path: None,
    });
    fix.apply(free.clone());
    fix.apply(free);
    assert_eq!(
        fix.brick().object(file).unwrap_err().fs_error(),
        FsError::NotFound
    );
    assert!(fix.brick().orphans().unwrap().is_empty());
    assert!(fix.handles().is_empty());

    let file = fix.file(Gfid::ROOT, "a");
    assert_eq!(
        fix.expect_error(unlink(Gfid::ROOT, "a", fix.gfid(), false)),
        FsError::Stale
    );
    fix.apply(unlink(Gfid::ROOT, "a", file, false));
    assert!(fix.handles().is_empty());
}

/// On a full disk, the entry may be removed while the following steps fail. The change is then
/// reapplied.
#[test_macros::needs_root]
#[test]
fn interrupted_removal_is_completed() {
    let fix = Fixture::new();
    let [gone, replaced, moved] = ["gone", "replaced", "moved"].map(|n| fix.file(Gfid::ROOT, n));
    std::fs::remove_file(fix.root().join("gone")).unwrap();
    fix.apply(unlink(Gfid::ROOT, "gone", gone, false));
    std::fs::rename(fix.root().join("moved"), fix.root().join("replaced")).unwrap();
    let to = (Gfid::ROOT, "replaced");
    fix.apply(Step::Rename(rename(
        (Gfid::ROOT, "moved"),
        moved,
        to,
        Some(replaced),
    )));
    assert_eq!(fix.handles(), [moved]);
}

#[test_macros::needs_root]
#[test]
fn a_big_file_is_freed_in_the_background() {
    let fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "big");
    let big = super::super::apply::FREE_WHOLE_BYTES_MAX + (1 << 20);
    let step = mortar_proto::data::FallocateStep {
        gfid: Some(file),
        len: big,
        ..Default::default()
    };
    fix.apply(Step::Fallocate(step));
    assert_eq!(fix.object(file).size, big);
    fix.apply(unlink(Gfid::ROOT, "big", file, false));
    assert_eq!(
        fix.brick().object(file).unwrap_err().fs_error(),
        FsError::NotFound
    );
    let txn = fix.root().join(".mortar/txn");
    let until = std::time::Instant::now() + std::time::Duration::from_secs(20);
    while std::fs::read_dir(&txn).unwrap().count() > 0 {
        assert!(
            std::time::Instant::now() < until,
            "the large file was not freed in time"
        );
        std::thread::yield_now();
    }
}

#[test_macros::needs_root]
#[test]
fn renames_move_replace_and_are_idempotent() {
    let fix = Fixture::new();
    let (one, two) = (fix.dir(Gfid::ROOT, "one"), fix.dir(Gfid::ROOT, "two"));
    let (a, b) = (fix.file(one, "a"), fix.file(two, "b"));
    let step = Step::Rename(rename((one, "a"), a, (two, "b"), Some(b)));
    let change = fix.apply(step.clone());
    fix.brick().apply(&change, &[]).unwrap();
    assert_eq!(fix.lookup(one, "a"), Err(FsError::NotFound));
    assert_eq!(fix.lookup(two, "b").unwrap().gfid, Some(a));
    assert_eq!(
        fix.brick().object(b).unwrap_err().fs_error(),
        FsError::NotFound
    );
    for (gfid, what) in [(one, "from"), (two, "to")] {
        assert_eq!(fix.object(gfid).mtime, change.time, "{what}");
    }
    assert_eq!(fix.object(a).ctime, change.time);
    assert_ne!(fix.object(a).mtime, change.time);

    // A replaced file that is open becomes an orphan.
    let c = fix.file(two, "c");
    let mut step = rename((two, "c"), c, (two, "b"), Some(a));
    step.replaced_orphan = true;
    fix.apply(Step::Rename(step));
    assert_eq!(fix.brick().orphans().unwrap(), [a]);

    // A directory replaces an empty one, whose handle is removed.
    let (sub, old) = (fix.dir(one, "sub"), fix.dir(two, "old"));
    fix.file(sub, "inside");
    fix.apply(Step::Rename(rename(
        (one, "sub"),
        sub,
        (two, "old"),
        Some(old),
    )));
    assert_eq!(fix.brick().parent_of_dir(sub).unwrap(), two);
    assert_eq!(fix.brick().path_of(sub).unwrap(), "/two/old");
    assert_eq!(
        fix.brick().object(old).unwrap_err().fs_error(),
        FsError::NotFound
    );
    assert_eq!((fix.object(one).nlink, fix.object(two).nlink), (2, 3));

    // The destination exists and must not be replaced.
    let mut step = rename((two, "b"), c, (two, "old"), None);
    step.how = RenameMode::RenameNoreplace as i32;
    assert_eq!(fix.expect_error(Step::Rename(step)), FsError::Exists);
}

#[test_macros::needs_root]
#[test]
fn exchange_and_whiteout() {
    let mut fix = Fixture::new();
    let (file, dir) = (fix.file(Gfid::ROOT, "f"), fix.dir(Gfid::ROOT, "d"));
    let mut step = rename((Gfid::ROOT, "f"), file, (Gfid::ROOT, "d"), Some(dir));
    step.how = RenameMode::RenameExchange as i32;
    let change = fix.apply(Step::Rename(step));
    fix.brick().apply(&change, &[]).unwrap();
    assert_eq!(fix.lookup(Gfid::ROOT, "f").unwrap().gfid, Some(dir));
    assert_eq!(fix.lookup(Gfid::ROOT, "d").unwrap().gfid, Some(file));

    let white = fix.gfid();
    let mut step = rename((Gfid::ROOT, "d"), file, (Gfid::ROOT, "e"), None);
    step.how = RenameMode::RenameWhiteout as i32;
    step.whiteout = Some(white);
    (step.whiteout_uid, step.whiteout_gid) = (1001, 1002);
    let change = fix.apply(Step::Rename(step));
    for _ in 0..2 {
        fix.brick().apply(&change, &[]).unwrap();
        assert_eq!(fix.lookup(Gfid::ROOT, "e").unwrap().gfid, Some(file));
        let object = fix.lookup(Gfid::ROOT, "d").unwrap();
        assert_eq!(
            (object.gfid, object.mode, object.rdev),
            (Some(white), libc::S_IFCHR, 0)
        );
        assert_eq!((object.uid, object.gid), (1001, 1002));
        assert_eq!(object.nlink, 1);
        fix.reopen();
    }
    assert_eq!(
        std::fs::read_dir(fix.root().join(".mortar/txn"))
            .unwrap()
            .count(),
        0
    );
}

#[test_macros::needs_root]
#[test]
fn interrupted_whiteout_rename_is_completed() {
    complete_whiteout_rename(|root, _| std::fs::rename(root.join("f"), root.join("g")).unwrap());
}

#[test_macros::needs_root]
#[test]
fn whiteout_without_its_attributes_is_created_again() {
    complete_whiteout_rename(|root, white| {
        let name = super::super::disk_format::HandleName::of(white);
        let handle = root
            .join(".mortar/handle")
            .join(name.c_str().to_str().unwrap());
        std::fs::create_dir_all(handle.parent().unwrap()).unwrap();
        std::fs::write(handle, "").unwrap();
    });
}

/// Recovers from a crash in a rename with a whiteout. `interrupt` leaves what it has done in the brick.
fn complete_whiteout_rename(interrupt: impl FnOnce(&std::path::Path, Gfid)) {
    let mut fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "f");
    let white = fix.gfid();
    let mut step = rename((Gfid::ROOT, "f"), file, (Gfid::ROOT, "g"), None);
    step.how = RenameMode::RenameWhiteout as i32;
    step.whiteout = Some(white);
    let change = fix.change(Step::Rename(step));
    let text: String = prost::Message::encode_to_vec(&change)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let root = fix.root();
    fix.crash_then(|| {
        std::os::unix::fs::symlink(text, root.join(".mortar/txn/change-9")).unwrap();
        interrupt(&root, white);
    });
    assert_eq!(fix.lookup(Gfid::ROOT, "g").unwrap().gfid, Some(file));
    assert_eq!(fix.lookup(Gfid::ROOT, "f").unwrap().gfid, Some(white));
}

#[test_macros::needs_root]
#[test]
fn gfids_resolve_to_client_visible_paths() {
    let fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let file = fix.file(dir, "f");
    assert_eq!(fix.brick().path_of(Gfid::ROOT).unwrap(), "/");
    assert_eq!(fix.brick().path_of(file).unwrap(), "/d/f");
    assert_eq!(fix.brick().path_of(fix.gfid()), None);
    let (sub, other) = (fix.dir(dir, "sub"), fix.file(Gfid::ROOT, "other"));
    let deep = fix.file(sub, "deep");
    let queried = [deep, fix.gfid(), sub, Gfid::ROOT, other, file];
    let mut paths: Vec<_> = fix.brick().paths_of(&queried).into_values().collect();
    paths.sort();
    assert_eq!(paths, ["/", "/d/f", "/d/sub", "/d/sub/deep", "/other"]);
    // An entry whose object is in another replica set resolves to the path that clients see.
    let pointers = fix.dir(Gfid::ROOT, POINTERS_DIR);
    let (of_sub, of_root) = (
        fix.dir(pointers, &sub.to_string()),
        fix.dir(pointers, &Gfid::ROOT.to_string()),
    );
    let (below, top) = (fix.file(of_sub, "there"), fix.file(of_root, "there"));
    let path = |gfid| fix.brick().path_of(gfid).unwrap();
    assert_eq!([path(below), path(top)], ["/d/sub/there", "/there"]);
    assert_eq!([path(of_sub), path(of_root)], ["/d/sub", "/"]);
    assert_eq!(path(pointers), format!("/{POINTERS_DIR}"));
    assert_eq!(fix.brick().parent_of_dir(dir).unwrap(), Gfid::ROOT);
    assert_eq!(
        fix.expect_error(link(dir, Gfid::ROOT, "x")),
        FsError::NotPermitted
    );
}

/// A heal may read an object during its creation. Until a symlink has its gfid, it looks like a
/// stale directory handle, which would be removed.
#[test_macros::needs_root]
#[test]
fn symlink_survives_a_lookup_during_its_creation() {
    const LINKS: usize = 300;
    let fix = Fixture::new();
    let name = |number: usize| format!("link{number}");
    let links: Vec<Gfid> = (0..LINKS).map(|_| fix.gfid()).collect();
    let created = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(next) = links.get(created.load(Ordering::Acquire)) {
                // The object may not exist yet.
                let _ = fix.brick().object(*next);
            }
        });
        for (number, gfid) in links.iter().enumerate() {
            let Step::Create(step) = create(Gfid::ROOT, &name(number), *gfid, libc::S_IFLNK) else {
                unreachable!()
            };
            fix.apply(Step::Create(CreateStep {
                target: "somewhere".into(),
                ..step
            }));
            created.store(number + 1, Ordering::Release);
        }
    });
    for (number, gfid) in links.iter().enumerate() {
        assert_eq!(fix.brick().read_link(*gfid).unwrap(), "somewhere");
        let found = fix.lookup(Gfid::ROOT, &name(number)).unwrap();
        assert_eq!(found.gfid, Some(*gfid));
    }
}

/// Primaries look up pointer directories constantly, so the brick caches which ones are missing.
#[test_macros::needs_root]
#[test]
fn creating_a_pointer_directory_invalidates_the_negative_cache() {
    let fix = Fixture::new();
    let pointer_dir = Gfid::ROOT.pointer(0);
    for _ in 0..2 {
        for _ in 0..2 {
            let missing = fix.brick().object(pointer_dir).unwrap_err();
            assert_eq!(missing.fs_error(), FsError::NotFound);
        }
        fix.apply(create(
            Gfid::ROOT,
            "folder",
            pointer_dir,
            libc::S_IFDIR | 0o700,
        ));
        // Simulate a cache eviction to force a disk lookup.
        fix.brick().inner.inode_cache.remove(pointer_dir);
        assert_eq!(fix.object(pointer_dir).gfid, Some(pointer_dir));
        fix.apply(rmdir(Gfid::ROOT, "folder", pointer_dir));
    }
}

#[test_macros::needs_root]
#[test]
fn removed_objects_are_reclaimed_on_drain_and_on_close() {
    let mut fix = Fixture::new();
    let open_and_removed = |fix: &Fixture| {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
        let places = descriptors.filter_map(|it| std::fs::read_link(it.unwrap().path()).ok());
        let of_this = fix.root().to_str().unwrap().to_owned();
        places
            .filter_map(|place| place.to_str().map(str::to_owned))
            .filter(|place| place.starts_with(&of_this) && place.ends_with("(deleted)"))
            .count()
    };
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let remove_all = |fix: &Fixture| {
        let created: Vec<_> = names
            .iter()
            .map(|name| fix.file(Gfid::ROOT, name))
            .collect();
        let dirs: Vec<_> = names
            .iter()
            .map(|name| fix.dir(Gfid::ROOT, &format!("d{name}")))
            .collect();
        for (name, gfid) in names.iter().zip(created) {
            fix.write(gfid, 0, &[7; 4096]);
            fix.apply(unlink(Gfid::ROOT, name, gfid, false));
        }
        for (name, gfid) in names.iter().zip(dirs) {
            fix.apply(rmdir(Gfid::ROOT, &format!("d{name}"), gfid));
        }
    };
    remove_all(&fix);
    let freeing = &fix.brick().inner.reclaim;
    freeing.drain();
    assert_eq!(freeing.pending_space().objects, 0);
    assert_eq!(open_and_removed(&fix), 0);
    remove_all(&fix);
    drop(fix.brick.take());
    assert_eq!(open_and_removed(&fix), 0);
}

/// Later pages of a check are served from the listing cached for the first page.
#[test_macros::needs_root]
#[test]
fn handles_are_listed_in_order_page_by_page() {
    let fix = Fixture::new();
    let all_pages = |order: CheckOrder, meanwhile: &dyn Fn()| {
        let brick = fix.brick();
        brick.clear_check_cache();
        let (mut listed, mut bucket) = (Vec::new(), 0);
        while let Some(next) = brick.bucket_from(bucket).unwrap() {
            let mut after = Gfid::default();
            loop {
                let page = brick.handles_after(order, next, after, 7).unwrap();
                let Some(last) = page.last() else { break };
                after = *last;
                listed.extend(page);
                meanwhile();
            }
            bucket = next + 1;
        }
        listed
    };
    let mut created: Vec<Gfid> = (0..50)
        .map(|number| fix.file(Gfid::ROOT, &number.to_string()))
        .collect();
    for order in [CheckOrder::CheckByGfid, CheckOrder::CheckByAge] {
        created.sort_by_key(|gfid| check_sort_key(order, *gfid));
        assert_eq!(all_pages(order, &|| ()), created);
        // A concurrent check that clears the cache does not affect this one's result.
        assert_eq!(
            all_pages(order, &|| fix.brick().clear_check_cache()),
            created
        );
        created.push(fix.file(Gfid::ROOT, &format!("{order:?}")));
        created.sort_by_key(|gfid| check_sort_key(order, *gfid));
        assert_eq!(all_pages(order, &|| ()), created);
    }
}
