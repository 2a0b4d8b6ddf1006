//! Tests of per-slot usage accounting.

use mortar_common::placement::Slot;
use mortar_proto::data::{FallocateStep, FreeStep};

use super::*;

const MIB: u64 = 1 << 20;
/// Allowance for a file's last block and file system overhead.
const SLACK: u64 = MIB / 8;

/// Creates a file in `slot` with `bytes` preallocated.
fn filled(fix: &Fixture, name: &str, slot: Slot, bytes: u64) -> Gfid {
    let gfid = fix.maker.make_placed(slot);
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
fn holds(fix: &Fixture, slot: Slot, bytes: u64) {
    fix.brick().sync_all().unwrap();
    let counted = fix.brick().slot_bytes(slot);
    assert!(
        (bytes..=bytes + SLACK).contains(&counted),
        "{counted} instead of {bytes}"
    );
}

#[test_macros::needs_root]
#[test]
fn a_slot_holds_what_its_files_take() {
    let mut fix = Fixture::new();
    let (one, other) = (Slot::new(9), Slot::new(16_383));
    let grown = filled(&fix, "grown", one, 3 * MIB);
    let removed = filled(&fix, "removed", one, 2 * MIB);
    let big = filled(&fix, "big", other, 80 * MIB);
    holds(&fix, one, 5 * MIB);
    holds(&fix, other, 80 * MIB);
    fix.apply(fallocate(grown, 0, 7 * MIB));
    holds(&fix, one, 9 * MIB);
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    fix.apply(fallocate(grown, punch, 6 * MIB));
    holds(&fix, one, 3 * MIB);
    fix.reopen();
    holds(&fix, one, 3 * MIB);
    // Unlink one file that is not cached and one that is.
    fix.apply(unlink(Gfid::ROOT, "removed", removed, false));
    fix.apply(fallocate(grown, 0, 4 * MIB));
    fix.apply(unlink(Gfid::ROOT, "grown", grown, false));
    holds(&fix, one, 0);
    fix.apply(unlink(Gfid::ROOT, "big", big, true));
    holds(&fix, other, 80 * MIB);
    fix.apply(Step::Free(FreeStep { gfid: Some(big) }));
    holds(&fix, other, 0);
}

#[test_macros::needs_root]
#[test]
fn lost_counts_begin_at_zero() {
    let mut fix = Fixture::new();
    let slot = Slot::new(9);
    let old = filled(&fix, "old", slot, 2 * MIB);
    let counts = fix.root().join(".mortar/slots");
    fix.reopen();
    let mut damaged = std::fs::read(&counts).unwrap();
    damaged[100] ^= 1;
    fix.brick = None;
    std::fs::write(&counts, damaged).unwrap();
    fix.open();
    holds(&fix, slot, 0);
    filled(&fix, "new", slot, MIB);
    holds(&fix, slot, MIB);
    fix.apply(unlink(Gfid::ROOT, "old", old, false));
    holds(&fix, slot, 0);
}

#[test_macros::needs_root]
#[test]
fn a_volume_of_one_set_counts_nothing() {
    let mut fix = Fixture::new();
    let gfid = fix.file(Gfid::ROOT, "file");
    fix.apply(fallocate(gfid, 0, MIB));
    holds(&fix, gfid.slot(), 0);
    fix.reopen();
    assert!(!fix.root().join(".mortar/slots").exists());
}
