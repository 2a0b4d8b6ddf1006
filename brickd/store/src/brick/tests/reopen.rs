//! Tests of persistence across a clean shutdown, a crash, and a restore to another disk.

use mortar_proto::data::{CopySynced, EpochRef, FsyncStep};
use mortar_proto::registry::{Copy, Epoch};

use super::super::{HealSource, StoredState};
use super::*;

#[test_macros::needs_root]
#[test]
fn everything_survives_a_clean_shutdown() {
    let mut fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let file = fix.file(dir, "f");
    fix.write(file, 0, b"text");
    let orphan = fix.file(dir, "o");
    fix.apply(unlink(dir, "o", orphan, true));
    let before = [Gfid::ROOT, dir, file, orphan].map(|gfid| fix.object(gfid));
    fix.reopen();
    assert_eq!(
        [Gfid::ROOT, dir, file, orphan].map(|gfid| fix.object(gfid)),
        before
    );
    assert_eq!(fix.brick().orphans().unwrap(), [orphan]);
    let last = fix.next.load(Ordering::Relaxed) - 1;
    assert_eq!(fix.brick().stored_state().last_number, last);
}

#[test_macros::needs_root]
#[test]
fn stored_state_and_heal_logs_persist() {
    let mut fix = Fixture::new();
    assert_eq!(fix.brick().stored_state(), StoredState::default());
    let epoch = |number| EpochRef {
        number,
        id: number * 7,
    };
    let state = StoredState {
        epoch: Some(Epoch {
            number: 4,
            id: 28,
            in_sync: vec![Copy {
                brick: 77,
                incarnation: 5,
            }],
            primary: 77,
        }),
        ancestry: vec![epoch(2), epoch(3)],
        lost_epochs: vec![epoch(2)],
        entered: Some(epoch(3)),
        healed_in: 2,
        alone: Some(epoch(4)),
        synced: 12,
        last_number: 15,
        applied: 0,
        clean_stop: Default::default(),
        is_copy_of_stop: false,
        recorded: vec![CopySynced {
            brick: 78,
            number: 11,
        }],
        emptied: false,
        copied: false,
        stopped_without_locks: true,
    };
    fix.brick().store_state(&state).unwrap();
    assert_eq!(fix.brick().stored_state(), state);
    fix.reopen();
    assert_eq!(fix.brick().stored_state(), state);
    fix.brick().append_record("partner", b"mark", true).unwrap();
    fix.reopen();
    assert_eq!(fix.brick().read_records("partner").unwrap(), [b"mark"]);
    assert_eq!(fix.brick().record_files().unwrap(), ["partner"]);
}

#[test_macros::needs_root]
#[test]
fn counters_are_never_reused_after_a_crash() {
    let mut fix = Fixture::new();
    let (changed, synced) = (fix.file(Gfid::ROOT, "a"), fix.file(Gfid::ROOT, "b"));
    let mut seen = BTreeCounters::default();
    for incarnation in 0..3 {
        for _ in 0..3 {
            fix.write(changed, 0, &[incarnation; 10]);
            seen.insert(fix.object(changed).data_counter);
        }
        fix.apply(Step::Fsync(FsyncStep {
            gfid: Some(changed),
            data_only: false,
            whole_brick: false,
        }));
        fix.write(changed, 0, b"lost count");
        let before = fix.object(changed);
        fix.crash();
        let after = fix.object(changed);
        assert!(
            after.data_counter >= before.data_counter,
            "{incarnation}: {after:?} {before:?}"
        );
        assert!(
            after.attr_counter >= before.attr_counter,
            "{incarnation}: {after:?} {before:?}"
        );
        let floor = fix.brick().stored_state().last_number;
        assert!(floor >= before.attr_counter);
        // Like the upper layers, continue above every change number that may have been used.
        fix.next.store(floor + 1, Ordering::Relaxed);
        fix.write(changed, 0, b"new");
        assert!(
            seen.insert(fix.object(changed).data_counter),
            "incarnation {incarnation}"
        );
    }
    let counter = fix.object(synced).data_counter;
    fix.reopen();
    assert_eq!(fix.object(synced).data_counter, counter);
}

/// Counters start at epoch << 40. If only 48 bits were stored, an object reloaded from disk would
/// appear older from epoch 256 on.
#[test_macros::needs_root]
#[test]
fn counters_of_a_high_epoch_are_not_truncated() {
    let mut fix = Fixture::new();
    fix.next.store(300 << 40, Ordering::Relaxed);
    let file = fix.file(Gfid::ROOT, "f");
    fix.write(file, 0, b"text");
    let before = counters(&fix, file);
    assert!(before.0 > 300 << 40);
    fix.reopen();
    assert_eq!(counters(&fix, file), before);
}

fn counters(fix: &Fixture, gfid: Gfid) -> (u64, u64) {
    let object = fix.object(gfid);
    (object.data_counter, object.attr_counter)
}

#[test_macros::needs_root]
#[test]
fn brick_of_release_0_1_0_is_read_and_upgraded() {
    const XATTR: &str = "trusted.mortar";
    let mut fix = Fixture::new();
    fix.next.store(300 << 40, Ordering::Relaxed);
    let [changed, left] = ["changed", "left"].map(|name| fix.file(Gfid::ROOT, name));
    for file in [changed, left] {
        fix.write(file, 0, b"text");
    }
    let before = [changed, left].map(|file| counters(&fix, file));
    fix.brick = None;
    let (volume, root) = (fix.root().join(".mortar/volume"), fix.root());
    let xattr_of = |name: &str| {
        let mut value = [0; 64];
        let len = rustix::fs::getxattr(root.join(name), XATTR, &mut value[..]).unwrap();
        value[..len].to_vec()
    };
    for name in ["changed", "left"] {
        let whole = xattr_of(name);
        // Version; gfid, flags and ctime; the counters without their upper 16 bits; the write-back
        // time.
        let short = [
            &[1],
            &whole[1..26],
            &whole[26..32],
            &whole[34..40],
            &whole[42..],
        ]
        .concat();
        assert_eq!(short.len(), 44);
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(root.join(name), XATTR, &short, flags).unwrap();
    }
    let mut state = std::fs::read(&volume).unwrap();
    assert_eq!(state[8], 6);
    state[8] = 1;
    std::fs::write(&volume, state).unwrap();

    fix.open();
    assert_eq!([changed, left].map(|file| counters(&fix, file)), before);
    let change = fix.write(changed, 0, b"more");
    fix.reopen();
    assert_eq!(fix.object(changed).data_counter, change.number);
    assert_eq!(counters(&fix, left), before[1]);
    assert_eq!((xattr_of("changed")[0], xattr_of("left")[0]), (2, 1));
    assert_eq!(std::fs::read(&volume).unwrap()[8], 6);
}

type BTreeCounters = std::collections::BTreeSet<u64>;

#[test_macros::needs_root]
#[test]
fn crash_leaves_no_partially_created_object() {
    let mut fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "named");
    let orphan = fix.file(Gfid::ROOT, "o");
    fix.apply(unlink(Gfid::ROOT, "o", orphan, true));
    let half = fix.file(Gfid::ROOT, "half");
    let unnamed = fix.gfid();
    fix.apply(create(Gfid::ROOT, "", unnamed, 0o100_600));
    let link = fix.gfid();
    let Step::Create(mut step) = create(Gfid::ROOT, "l", link, libc::S_IFLNK | 0o777) else {
        unreachable!()
    };
    step.target = "t".into();
    fix.apply(Step::Create(step));
    let dir = fix.dir(Gfid::ROOT, "d");
    let half_dir = fix.dir(Gfid::ROOT, "hd");
    let root = fix.root();
    fix.crash_then(|| {
        for name in ["half", "l"] {
            std::fs::remove_file(root.join(name)).unwrap();
        }
        std::fs::rename(
            root.join("hd"),
            root.join(format!(".mortar/txn/{half_dir}")),
        )
        .unwrap();
        std::fs::write(root.join(format!(".mortar/orphan/{file}")), "").unwrap();
        // The handle exists, but the orphan marker does not yet.
        std::fs::remove_file(root.join(format!(".mortar/orphan/{unnamed}"))).unwrap();
    });
    let mut expected = vec![file, orphan, dir];
    expected.sort();
    assert_eq!(fix.handles(), expected);
    assert_eq!(fix.brick().orphans().unwrap(), [orphan]);
    assert_eq!(
        fix.brick().object(half).unwrap_err().fs_error(),
        FsError::NotFound
    );
    assert_eq!(
        std::fs::read_dir(root.join(".mortar/txn")).unwrap().count(),
        0
    );
}

#[test_macros::needs_root]
#[test]
fn leak_among_many_new_files_is_hidden_and_then_freed() {
    let mut fix = Fixture::new();
    let names = (0..2_500).map(|number| number.to_string());
    let mut expected: Vec<Gfid> = names.map(|name| fix.file(Gfid::ROOT, &name)).collect();
    expected.sort();
    let leaked = fix.file(Gfid::ROOT, "leaked");
    let root = fix.root();
    fix.crash_then(|| std::fs::remove_file(root.join("leaked")).unwrap());
    let error = fix.brick().object(leaked).unwrap_err();
    assert_eq!(error.fs_error(), FsError::NotFound);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
    while fix.handles() != expected {
        assert!(std::time::Instant::now() < deadline, "not freed");
        std::thread::yield_now();
    }
}

#[test_macros::needs_root]
#[test]
fn restored_brick_rebuilds_its_handles() {
    let mut fix = Fixture::new();
    let outer = fix.dir(Gfid::ROOT, "outer");
    let inner = fix.dir(outer, "inner");
    let file = fix.file(inner, "f");
    fix.write(file, 0, b"text");
    fix.brick = None;
    // Simulate handles from another disk: directory handles are stale or refer to the wrong inode,
    // and file handles are missing.
    let handle = |gfid: Gfid| {
        let bucket = format!("{:06x}", gfid.clock_us() >> 28);
        fix.root()
            .join(".mortar/handle")
            .join(bucket)
            .join(gfid.to_string())
    };
    let text = std::fs::read_link(handle(outer)).unwrap();
    for gfid in [outer, inner] {
        std::fs::remove_file(handle(gfid)).unwrap();
    }
    std::os::unix::fs::symlink(&text, handle(inner)).unwrap();
    std::os::unix::fs::symlink("00000001ffffffff00000000", handle(outer)).unwrap();
    std::fs::remove_file(handle(file)).unwrap();
    fix.open();
    assert_eq!(fix.lookup(inner, "f").unwrap().gfid, Some(file));
    assert_eq!(fix.lookup(outer, "inner").unwrap().gfid, Some(inner));
    assert_eq!(fix.read_all(file), b"text");
    assert_eq!(fix.object(file).nlink, 1);
}

#[test_macros::needs_root]
#[test]
fn brick_copied_without_hard_links_is_repaired() {
    let mut fix = Fixture::new();
    let dir = fix.dir(Gfid::ROOT, "d");
    let file = fix.file(dir, "f");
    fix.write(file, 0, b"text");
    fix.brick = None;
    let copy = fix.temp_dir.path().join("copy");
    let status = std::process::Command::new("cp")
        .args(["-dR", "--preserve=mode,ownership,timestamps,xattr"])
        .args([fix.root(), copy.clone()])
        .status();
    assert!(status.unwrap().success());
    std::fs::remove_dir_all(fix.root()).unwrap();
    std::fs::rename(copy, fix.root()).unwrap();
    fix.open();
    assert_eq!(
        (fix.object(file).nlink, fix.read_all(file)),
        (1, b"text".to_vec())
    );
    fix.write(file, 0, b"more");
    assert_eq!(std::fs::read(fix.root().join("d/f")).unwrap(), b"more");
    assert_eq!(fix.lookup(Gfid::ROOT, "d").unwrap().gfid, Some(dir));
    fix.reopen();
    assert_eq!(*fix.brick().inner.walks.lock(), 0);
}

/// The housekeeping thread drains the dirty list and requeues recently changed inodes. A sync in
/// that window must not find the list empty and acknowledge metadata that is only in memory.
#[test_macros::needs_root]
#[test]
fn sync_waits_for_concurrent_write_back() {
    let fix = Fixture::new();
    let file = fix.file(Gfid::ROOT, "f");
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for syncs in [false, true] {
            let (fix, stop) = (&fix, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match syncs {
                        true => fix.brick().sync_all().unwrap(),
                        false => fix.brick().run_write_back_once(),
                    }
                }
            });
        }
        // Stop the threads even if the test fails, because the scope joins them.
        let _end = SetOnDrop(&stop);
        for _ in 0..300 {
            fix.write(file, 0, b"changed");
            let mtime = fix.object(file).mtime.unwrap();
            fix.brick().sync_all().unwrap();
            let disk = std::fs::metadata(fix.root().join("f")).unwrap();
            let on_disk = (
                std::os::unix::fs::MetadataExt::mtime(&disk),
                std::os::unix::fs::MetadataExt::mtime_nsec(&disk),
            );
            assert_eq!(on_disk, (mtime.secs, i64::from(mtime.nanos)));
        }
    });
}

struct SetOnDrop<'a>(&'a std::sync::atomic::AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Makes the directory `path` refuse new entries, or accept them again.
fn set_immutable(path: &std::path::Path, is_immutable: bool) {
    let dir = std::fs::File::open(path).unwrap();
    let mut flags = rustix::fs::ioctl_getflags(&dir).unwrap();
    flags.set(rustix::fs::IFlags::IMMUTABLE, is_immutable);
    rustix::fs::ioctl_setflags(&dir, flags).unwrap();
}

#[test_macros::needs_root]
#[test]
fn a_file_that_its_folder_refuses_stays_an_orphan() {
    let mut fixture = Fixture::new();
    let folder = fixture.create_object(Gfid::ROOT, "folder", libc::S_IFDIR | 0o700);
    let file = fixture.create_object(Gfid::ROOT, "file", libc::S_IFREG | 0o600);
    std::fs::write(fixture.root().join("file"), "data").unwrap();
    fixture.apply(Step::Unlink(UnlinkStep {
        parent: Some(Gfid::ROOT),
        name: "file".into(),
        gfid: Some(file),
        orphan: true,
        ..UnlinkStep::default()
    }));
    let (kept, name) = (fixture.gfid(), format!("{file}.kept"));
    let keep = fixture.change(Step::Keep(mortar_proto::data::KeepStep {
        gfid: Some(file),
        kept: Some(kept),
        folder: Some(folder),
        name: name.clone().into(),
    }));
    let assert_is_orphan = |fixture: &Fixture| {
        assert!(fixture.brick().inner.is_orphan(file));
        assert_eq!(fixture.brick().object(file).unwrap().size, 4);
        assert!(fixture.brick().object(kept).is_err());
    };
    let path = fixture.root().join("folder");
    set_immutable(&path, true);
    let failure = fixture.brick().apply(&keep, &[]).unwrap_err();
    assert!(fixture.brick().take_back(&keep, &failure));
    assert_is_orphan(&fixture);

    fixture.brick().apply(&keep, &[]).unwrap_err();
    fixture.crash();
    assert_is_orphan(&fixture);

    set_immutable(&path, false);
    fixture.brick().apply(&keep, &[]).unwrap();
    assert_eq!(std::fs::read(path.join(name)).unwrap(), b"data");
}

#[test_macros::needs_root]
#[test]
fn a_brick_opens_and_keeps_what_its_recovery_cannot_finish() {
    let mut fixture = Fixture::new();
    let staged = fixture
        .root()
        .join(format!(".mortar/txn/{}", fixture.gfid()));
    fixture.crash_then(|| {
        std::fs::create_dir(&staged).unwrap();
        std::fs::write(staged.join("file"), "data").unwrap();
    });
    assert_eq!(std::fs::read(staged.join("file")).unwrap(), b"data");
    assert_eq!(fixture.brick().leftovers().unwrap().len(), 1);
}
