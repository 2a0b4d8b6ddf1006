//! Tests of the invariants of dirty records under any sequence of marking and healing.

use std::collections::BTreeSet;

use brickd_repair::heal::dirty::{CompareScope, DirtyRecords, DirtyState};
use brickd_repair::heal::footprint::{END_OF_FILE, Footprint, StaleMetadata};
use brickd_repair::heal::links::EntryBinding;
use brickd_repair::heal::ranges::RangeValue;
use brickd_repair::heal::record::DirtyBatch;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, FreeStep};

use super::changes::Random;

const NAMES: [&[u8]; 3] = [b"a", b"b", b"c"];

fn gfid(lo: u64) -> Gfid {
    Gfid { hi: 0, lo }
}

fn free(gfid: Gfid) -> Change {
    Change {
        step: Some(Step::Free(FreeStep {
            gfid: Some(gfid),
            lost_path: None,
        })),
        ..Default::default()
    }
}

fn mark(dirty: &mut DirtyRecords, touch: Footprint<'_>) {
    dirty.mark(touch, &mut DirtyBatch::default());
}

fn round_trip(dirty: &DirtyRecords) -> DirtyRecords {
    let mut again = DirtyRecords::new();
    let records = dirty.to_batches();
    records.iter().for_each(|record| again.restore(record));
    again
}

/// Applies one random operation, such as marking dirty, sending or syncing, to the records of one
/// of a few objects.
fn random_step(random: &mut Random, dirty: &mut DirtyRecords, number: u64) {
    let record = &mut DirtyBatch::default();
    let object = gfid(random.below(6));
    let name = NAMES[random.below(3) as usize];
    let start = random.below(50);
    let bytes = start..start + random.below(20);
    match random.below(14) {
        0 => dirty.mark(Footprint::Object(object, StaleMetadata::Times), record),
        1 => dirty.mark(Footprint::Object(object, StaleMetadata::Attributes), record),
        2..5 => {
            let mut held = || (random.below(2) == 0).then(|| gfid(random.below(6)));
            let (before, after) = (held(), held());
            let held = EntryBinding::Known { before, after };
            dirty.mark(Footprint::Name(object, name, held), record);
        }
        5..7 => dirty.mark(Footprint::Bytes(object, bytes), record),
        7 => dirty.mark_whole_dir(object, record),
        8 => dirty.begin_dir_scan(object),
        9 => dirty.finish_dir_scan(object),
        10 => dirty.set_entry_sent(object, name, number),
        11 => dirty.set_range_sent(object, bytes, number),
        12 => match random.below(3) {
            0 => dirty.set_attributes_sent(object, DirtyState::NeedsResend),
            1 => dirty.set_attributes_sent(object, DirtyState::Sent(number)),
            _ => dirty.set_all_sent(object, number),
        },
        _ if random.below(20) == 0 => dirty.reset(),
        _ => {
            let (before, gone) = (dirty.len(), dirty.drop_synced(number.saturating_sub(5)));
            assert_eq!(dirty.len(), before - gone);
        }
    }
}

/// Marks all dirty records as sent in change `number`, then confirms a sync that covers them.
fn send_and_sync_all(dirty: &mut DirtyRecords, number: u64) {
    for object in (0..6).map(gfid) {
        dirty.begin_dir_scan(object);
        dirty.finish_dir_scan(object);
        for (name, _) in dirty.pending_entries(object, b"", usize::MAX) {
            dirty.set_entry_sent(object, &name, number);
        }
        dirty.set_range_sent(object, 0..END_OF_FILE, number);
        dirty.set_attributes_sent(object, DirtyState::Sent(number));
    }
    dirty.drop_synced(number);
}

#[test]
fn counts_stay_exact_and_every_pending_object_is_queued() {
    for seed in 0..100 {
        let (mut random, mut dirty) = (Random(seed), DirtyRecords::new());
        for number in 1..200 {
            random_step(&mut random, &mut dirty, number);
            let records = dirty.to_batches();
            let written: usize = records.iter().map(DirtyBatch::len).sum();
            assert_eq!(dirty.len(), written, "seed {seed}, step {number}");
            let mut pending = BTreeSet::new();
            for of in dirty.summaries(usize::MAX) {
                let names = dirty.pending_entries(of.gfid, b"", usize::MAX);
                assert_eq!(
                    dirty.pending_entry_count(of.gfid),
                    names.len(),
                    "seed {seed}"
                );
                if dirty.pending_parts(of.gfid).any() {
                    pending.insert(of.gfid);
                }
            }
            let next: BTreeSet<Gfid> = dirty.oldest_pending(usize::MAX).into_iter().collect();
            assert_eq!(next, pending, "seed {seed}, step {number}");
        }
        send_and_sync_all(&mut dirty, 200);
        assert!(dirty.is_empty(), "seed {seed}: {dirty:?}");
        for object in (0..6).map(gfid) {
            assert!(
                !dirty.blocks_change(&free(object)),
                "seed {seed}: {dirty:?}"
            );
        }
    }
}

#[test]
fn oldest_object_is_healed_first_and_a_postponed_one_last() {
    let mut dirty = DirtyRecords::new();
    let [one, two, three] = [3, 2, 1].map(gfid);
    for object in [one, two, three, one] {
        mark(&mut dirty, Footprint::Object(object, StaleMetadata::Times));
    }
    assert_eq!(dirty.oldest_pending(9), [one, two, three]);
    assert_eq!(dirty.oldest_pending(2), [one, two]);
    dirty.postpone(one);
    assert_eq!(dirty.oldest_pending(9), [two, three, one]);
    dirty.postpone(two);
    assert_eq!(dirty.oldest_pending(9), [three, one, two]);
    // An object that is sent and then dirtied again goes to the back of the queue.
    dirty.set_attributes_sent(three, DirtyState::Sent(1));
    mark(&mut dirty, Footprint::Object(three, StaleMetadata::Times));
    assert_eq!(dirty.oldest_pending(9), [one, two, three]);
}

/// Beyond the range limit, two ranges are merged even if only one of them was sent.
#[test]
fn merged_ranges_never_count_unsent_bytes_as_sent() {
    const PLACES: u64 = 2_000;
    let (file, mut dirty) = (gfid(7), DirtyRecords::new());
    let place = |number: u64| number * 10..number * 10 + 1;
    for number in 0..PLACES {
        mark(&mut dirty, Footprint::Bytes(file, place(number)));
        if number % 2 == 0 {
            dirty.set_range_sent(file, place(number), number + 1);
        }
    }
    dirty.drop_synced(PLACES);
    for number in (1..PLACES).step_by(2) {
        let found = dirty.pending_range(file, place(number).start);
        assert!(found.is_some_and(|range| range.start == place(number).start));
    }
}

#[test]
fn journal_preserves_the_comparison_checkpoint() {
    for scope in [CompareScope::DirtySpans, CompareScope::All] {
        let mut dirty = DirtyRecords::new();
        dirty.require_comparison(CompareScope::DirtySpans, &mut DirtyBatch::default());
        let before = dirty.comparison_generation().unwrap();
        dirty.require_comparison(scope, &mut DirtyBatch::default());
        let record = &mut DirtyBatch::default();
        dirty.set_comparison_cursor(before, gfid(8), record);
        assert_eq!((dirty.comparison_cursor(), record.compared), (None, None));
        dirty.set_comparison_cursor(dirty.comparison_generation().unwrap(), gfid(9), record);
        assert_eq!(record.compared, Some(gfid(9)));
        for number in 0..3_000u64 {
            let name = number.to_string();
            let parent = gfid(number / 1_500);
            mark(
                &mut dirty,
                Footprint::Name(parent, name.as_bytes(), EntryBinding::Unknown),
            );
            mark(
                &mut dirty,
                Footprint::Object(gfid(100 + number), StaleMetadata::Times),
            );
        }
        let records = dirty.to_batches();
        assert!(records.len() < 10, "{} records", records.len());
        assert!(records.iter().all(|record| record.len() <= 1_010));
        let again = round_trip(&dirty);
        assert_eq!(
            (again.scope(), again.comparison_cursor()),
            (scope, Some(gfid(9)))
        );
        assert!(again.comparison_generation().is_some());
    }
    let mut few = DirtyRecords::new();
    mark(&mut few, Footprint::Object(gfid(1), StaleMetadata::Times));
    assert_eq!(round_trip(&few).comparison_generation(), None);
}

#[test]
fn joining_range_states_preserves_pending() {
    use DirtyState::{NeedsResend, Pending, Sent};
    for (one, other, joined, joins) in [
        (Sent(3), Sent(5), Sent(5), true),
        (NeedsResend, NeedsResend, NeedsResend, true),
        (NeedsResend, Pending, Pending, false),
        (NeedsResend, Sent(3), Pending, false),
        (Sent(3), Pending, Pending, false),
    ] {
        for (one, other) in [(one, other), (other, one)] {
            assert_eq!(one.joined(other), joined, "{one:?} {other:?}");
            assert_eq!(one.joins_neighbour(other), joins, "{one:?} {other:?}");
        }
    }
}

#[test]
fn entry_dirtied_again_gets_a_new_version() {
    let mut dirty = DirtyRecords::new();
    let counter = |dirty: &DirtyRecords| dirty.pending_entry_version(gfid(1), b"a");
    mark(
        &mut dirty,
        Footprint::Name(gfid(1), b"a", EntryBinding::Unknown),
    );
    let first = counter(&dirty).expect("the entry is pending");
    mark(
        &mut dirty,
        Footprint::Name(gfid(1), b"a", EntryBinding::Unknown),
    );
    assert!(counter(&dirty).is_some_and(|second| second != first));
    dirty.set_entry_sent(gfid(1), b"a", 7);
    assert_eq!(counter(&dirty), None);
}

#[test]
fn object_is_blocked_until_its_attributes_are_sent() {
    let mut dirty = DirtyRecords::new();
    mark(&mut dirty, Footprint::Object(gfid(1), StaleMetadata::Times));
    assert!(!dirty.is_blocked(gfid(1)));
    mark(
        &mut dirty,
        Footprint::Object(gfid(1), StaleMetadata::Attributes),
    );
    assert!(dirty.is_blocked(gfid(1)));
    dirty.set_attributes_sent(gfid(1), DirtyState::Sent(7));
    assert!(!dirty.is_blocked(gfid(1)));
}

#[test]
fn whole_directory_record_is_journaled_once() {
    let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
    for _ in 0..2 {
        dirty.mark_whole_dir(gfid(1), &mut record);
        assert_eq!(record.listings, [gfid(1)]);
    }
}

/// The freed object may have been linked in that directory.
#[test]
fn whole_directory_record_blocks_every_free() {
    let mut dirty = DirtyRecords::new();
    assert!(!dirty.blocks_change(&free(gfid(9))));
    dirty.mark_whole_dir(gfid(1), &mut DirtyBatch::default());
    assert!(dirty.blocks_change(&free(gfid(9))));
}

#[test]
fn needing_a_resend_creates_a_dirty_record() {
    for (state, marked) in [(DirtyState::NeedsResend, 1), (DirtyState::Sent(7), 0)] {
        let mut dirty = DirtyRecords::new();
        dirty.set_attributes_sent(gfid(1), state);
        assert_eq!(dirty.len(), marked, "{state:?}");
    }
}

#[test]
fn comparison_scope_is_journaled() {
    for scope in [CompareScope::DirtySpans, CompareScope::All] {
        let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
        dirty.require_comparison(scope, &mut record);
        assert!(record.everything);
        assert_eq!(record.touched_only, scope == CompareScope::DirtySpans);
    }
}
