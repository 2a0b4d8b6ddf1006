//! Tests of per-slot usage accounting.

use mortar_common::placement::Slot;
use mortar_proto::data::{FallocateStep, FreeStep};

use super::*;

const MIB: u64 = 1 << 20;
/// Allowance for a file's last block and file system overhead.
const SLACK: u64 = MIB / 8;

/// Creates a file in `slot` with `bytes` preallocated.
fn create_allocated(fix: &Fixture, name: &str, slot: Slot, bytes: u64) -> Gfid {
    let gfid = fix.maker.generate_placed(slot);
    fix.apply(create(Gfid::ROOT, name, gfid, libc::S_IFREG | 0o644));
    fix.apply(fallocate(gfid, 0, bytes));
    gfid
}

fn fallocate(gfid: Gfid, mode: i32, len: u64) -> Step {
    Step::Fallocate(FallocateStep {
        gfid: Some(gfid),
        mode: mode.cast_unsigned(),
        len,
        ..FallocateStep::default()
    })
}

#[track_caller]
fn assert_usage(fix: &Fixture, slot: Slot, bytes: u64) {
    fix.brick().sync_all().unwrap();
    let counted = fix.brick().slot_bytes(slot);
    assert!(
        (bytes..=bytes + SLACK).contains(&counted),
        "{counted} instead of {bytes}"
    );
}

#[test_macros::needs_root]
#[test]
fn slot_usage_tracks_allocated_bytes() {
    let mut fix = Fixture::new();
    let (one, other) = (Slot::new(9), Slot::new(16_383));
    let grown = create_allocated(&fix, "grown", one, 3 * MIB);
    let removed = create_allocated(&fix, "removed", one, 2 * MIB);
    let big = create_allocated(&fix, "big", other, 80 * MIB);
    assert_usage(&fix, one, 5 * MIB);
    assert_usage(&fix, other, 80 * MIB);
    fix.apply(fallocate(grown, 0, 7 * MIB));
    assert_usage(&fix, one, 9 * MIB);
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    fix.apply(fallocate(grown, punch, 6 * MIB));
    assert_usage(&fix, one, 3 * MIB);
    fix.reopen();
    assert_usage(&fix, one, 3 * MIB);
    // Unlink one file that is not cached and one that is.
    fix.apply(unlink(Gfid::ROOT, "removed", removed, false));
    fix.apply(fallocate(grown, 0, 4 * MIB));
    fix.apply(unlink(Gfid::ROOT, "grown", grown, false));
    assert_usage(&fix, one, 0);
    fix.apply(unlink(Gfid::ROOT, "big", big, true));
    assert_usage(&fix, other, 80 * MIB);
    fix.apply(Step::Free(FreeStep { gfid: Some(big) }));
    assert_usage(&fix, other, 0);
}

#[test_macros::needs_root]
#[test]
fn corrupt_counters_restart_at_zero() {
    let mut fix = Fixture::new();
    let slot = Slot::new(9);
    let old = create_allocated(&fix, "old", slot, 2 * MIB);
    let counts = fix.root().join(".mortar/slots");
    fix.reopen();
    let mut damaged = std::fs::read(&counts).unwrap();
    damaged[100] ^= 1;
    fix.brick = None;
    std::fs::write(&counts, damaged).unwrap();
    fix.open();
    assert_usage(&fix, slot, 0);
    create_allocated(&fix, "new", slot, MIB);
    assert_usage(&fix, slot, MIB);
    fix.apply(unlink(Gfid::ROOT, "old", old, false));
    assert_usage(&fix, slot, 0);
}

#[test_macros::needs_root]
#[test]
fn volume_with_one_replica_set_tracks_no_usage() {
    let mut fix = Fixture::new();
    let gfid = fix.file(Gfid::ROOT, "file");
    fix.apply(fallocate(gfid, 0, MIB));
    assert_usage(&fix, gfid.slot(), 0);
    fix.reopen();
    assert!(!fix.root().join(".mortar/slots").exists());
}
