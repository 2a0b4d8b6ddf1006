//! Tests of the invariants of dirty records under any sequence of marking and healing.

use std::collections::BTreeSet;

use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, FreeStep};

use super::changes::Random;
use crate::heal::dirty::{CompareScope, DirtyRecords, DirtyState};
use crate::heal::footprint::{END_OF_FILE, Footprint, StaleMetadata};
use crate::heal::links::EntryBinding;
use crate::heal::ranges::RangeValue;
use crate::heal::record::DirtyBatch;

const NAMES: [&[u8]; 3] = [b"a", b"b", b"c"];

fn gfid(lo: u64) -> Gfid {
    Gfid { hi: 0, lo }
}

fn free(gfid: Gfid) -> Change {
    Change {
        step: Some(Step::Free(FreeStep { gfid: Some(gfid) })),
        ..Default::default()
    }
}

fn mark(marks: &mut DirtyRecords, touch: Footprint<'_>) {
    marks.mark(touch, &mut DirtyBatch::default());
}

fn round_trip(marks: &DirtyRecords) -> DirtyRecords {
    let mut again = DirtyRecords::new();
    let records = marks.to_batches();
    records.iter().for_each(|record| again.restore(record));
    again
}

/// Applies one random operation, such as marking dirty, sending or syncing, to the records of one
/// of a few objects.
fn random_step(random: &mut Random, marks: &mut DirtyRecords, number: u64) {
    let record = &mut DirtyBatch::default();
    let object = gfid(random.below(6));
    let name = NAMES[random.below(3) as usize];
    let start = random.below(50);
    let bytes = start..start + random.below(20);
    match random.below(14) {
        0 => marks.mark(Footprint::Object(object, StaleMetadata::Times), record),
        1 => marks.mark(Footprint::Object(object, StaleMetadata::Attributes), record),
        2..5 => {
            let mut held = || (random.below(2) == 0).then(|| gfid(random.below(6)));
            let (before, after) = (held(), held());
            let held = EntryBinding::Known { before, after };
            marks.mark(Footprint::Name(object, name, held), record);
        }
        5..7 => marks.mark(Footprint::Bytes(object, bytes), record),
        7 => marks.mark_whole_dir(object, record),
        8 => marks.begin_dir_scan(object),
        9 => marks.finish_dir_scan(object),
        10 => marks.set_entry_sent(object, name, number),
        11 => marks.set_range_sent(object, bytes, number),
        12 => match random.below(3) {
            0 => marks.set_attributes_sent(object, DirtyState::NeedsResend),
            1 => marks.set_attributes_sent(object, DirtyState::Sent(number)),
            _ => marks.set_all_sent(object, number),
        },
        _ if random.below(20) == 0 => marks.reset(),
        _ => {
            let (before, gone) = (marks.len(), marks.drop_synced(number.saturating_sub(5)));
            assert_eq!(marks.len(), before - gone);
        }
    }
}

/// Marks all dirty records as sent in change `number`, then confirms a sync that covers them.
fn send_and_sync_all(marks: &mut DirtyRecords, number: u64) {
    for object in (0..6).map(gfid) {
        marks.begin_dir_scan(object);
        marks.finish_dir_scan(object);
        for (name, _) in marks.pending_entries(object, b"", usize::MAX) {
            marks.set_entry_sent(object, &name, number);
        }
        marks.set_range_sent(object, 0..END_OF_FILE, number);
        marks.set_attributes_sent(object, DirtyState::Sent(number));
    }
    marks.drop_synced(number);
}

#[test]
fn counts_stay_exact_and_every_pending_object_is_queued() {
    for seed in 0..100 {
        let (mut random, mut marks) = (Random(seed), DirtyRecords::new());
        for number in 1..200 {
            random_step(&mut random, &mut marks, number);
            let records = marks.to_batches();
            let written: usize = records.iter().map(DirtyBatch::len).sum();
            assert_eq!(marks.len(), written, "seed {seed}, step {number}");
            let mut pending = BTreeSet::new();
            for of in marks.summaries(usize::MAX) {
                let names = marks.pending_entries(of.gfid, b"", usize::MAX);
                assert_eq!(
                    marks.pending_entry_count(of.gfid),
                    names.len(),
                    "seed {seed}"
                );
                if marks.pending_parts(of.gfid).any() {
                    pending.insert(of.gfid);
                }
            }
            let next: BTreeSet<Gfid> = marks.oldest_pending(usize::MAX).into_iter().collect();
            assert_eq!(next, pending, "seed {seed}, step {number}");
        }
        send_and_sync_all(&mut marks, 200);
        assert!(marks.is_empty(), "seed {seed}: {marks:?}");
        for object in (0..6).map(gfid) {
            assert!(
                !marks.blocks_change(&free(object)),
                "seed {seed}: {marks:?}"
            );
        }
    }
}

#[test]
fn oldest_object_is_healed_first_and_a_postponed_one_last() {
    let mut marks = DirtyRecords::new();
    let [one, two, three] = [3, 2, 1].map(gfid);
    for object in [one, two, three, one] {
        mark(&mut marks, Footprint::Object(object, StaleMetadata::Times));
    }
    assert_eq!(marks.oldest_pending(9), [one, two, three]);
    assert_eq!(marks.oldest_pending(2), [one, two]);
    marks.postpone(one);
    assert_eq!(marks.oldest_pending(9), [two, three, one]);
    marks.postpone(two);
    assert_eq!(marks.oldest_pending(9), [three, one, two]);
    // An object that is sent and then dirtied again goes to the back of the queue.
    marks.set_attributes_sent(three, DirtyState::Sent(1));
    mark(&mut marks, Footprint::Object(three, StaleMetadata::Times));
    assert_eq!(marks.oldest_pending(9), [one, two, three]);
}

/// Beyond the range limit, two ranges are merged even if only one of them was sent.
#[test]
fn merged_ranges_never_count_unsent_bytes_as_sent() {
    const PLACES: u64 = 2_000;
    let (file, mut marks) = (gfid(7), DirtyRecords::new());
    let place = |number: u64| number * 10..number * 10 + 1;
    for number in 0..PLACES {
        mark(&mut marks, Footprint::Bytes(file, place(number)));
        if number % 2 == 0 {
            marks.set_range_sent(file, place(number), number + 1);
        }
    }
    marks.drop_synced(PLACES);
    for number in (1..PLACES).step_by(2) {
        let found = marks.pending_range(file, place(number).start);
        assert!(found.is_some_and(|range| range.start == place(number).start));
    }
}

#[test]
fn journal_preserves_the_comparison_checkpoint() {
    for scope in [CompareScope::DirtySpans, CompareScope::All] {
        let mut marks = DirtyRecords::new();
        marks.require_comparison(CompareScope::DirtySpans, &mut DirtyBatch::default());
        let before = marks.comparison_generation().unwrap();
        marks.require_comparison(scope, &mut DirtyBatch::default());
        let record = &mut DirtyBatch::default();
        marks.set_comparison_cursor(before, gfid(8), record);
        assert_eq!((marks.comparison_cursor(), record.compared), (None, None));
        marks.set_comparison_cursor(marks.comparison_generation().unwrap(), gfid(9), record);
        assert_eq!(record.compared, Some(gfid(9)));
        for number in 0..3_000u64 {
            let name = number.to_string();
            let parent = gfid(number / 1_500);
            mark(
                &mut marks,
                Footprint::Name(parent, name.as_bytes(), EntryBinding::Unknown),
            );
            mark(
                &mut marks,
                Footprint::Object(gfid(100 + number), StaleMetadata::Times),
            );
        }
        let records = marks.to_batches();
        assert!(records.len() < 10, "{} records", records.len());
        assert!(records.iter().all(|record| record.len() <= 1_010));
        let again = round_trip(&marks);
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
    let mut marks = DirtyRecords::new();
    let counter = |marks: &DirtyRecords| marks.pending_entry_version(gfid(1), b"a");
    mark(
        &mut marks,
        Footprint::Name(gfid(1), b"a", EntryBinding::Unknown),
    );
    let first = counter(&marks).expect("the entry is pending");
    mark(
        &mut marks,
        Footprint::Name(gfid(1), b"a", EntryBinding::Unknown),
    );
    assert!(counter(&marks).is_some_and(|second| second != first));
    marks.set_entry_sent(gfid(1), b"a", 7);
    assert_eq!(counter(&marks), None);
}

#[test]
fn object_is_blocked_until_its_attributes_are_sent() {
    let mut marks = DirtyRecords::new();
    mark(&mut marks, Footprint::Object(gfid(1), StaleMetadata::Times));
    assert!(!marks.is_blocked(gfid(1)));
    mark(
        &mut marks,
        Footprint::Object(gfid(1), StaleMetadata::Attributes),
    );
    assert!(marks.is_blocked(gfid(1)));
    marks.set_attributes_sent(gfid(1), DirtyState::Sent(7));
    assert!(!marks.is_blocked(gfid(1)));
}

#[test]
fn whole_directory_record_is_journaled_once() {
    let (mut marks, mut record) = (DirtyRecords::new(), DirtyBatch::default());
    for _ in 0..2 {
        marks.mark_whole_dir(gfid(1), &mut record);
        assert_eq!(record.listings, [gfid(1)]);
    }
}

/// The freed object may have been linked in that directory.
#[test]
fn whole_directory_record_blocks_every_free() {
    let mut marks = DirtyRecords::new();
    assert!(!marks.blocks_change(&free(gfid(9))));
    marks.mark_whole_dir(gfid(1), &mut DirtyBatch::default());
    assert!(marks.blocks_change(&free(gfid(9))));
}

#[test]
fn needing_a_resend_creates_a_dirty_record() {
    for (state, marked) in [(DirtyState::NeedsResend, 1), (DirtyState::Sent(7), 0)] {
        let mut marks = DirtyRecords::new();
        marks.set_attributes_sent(gfid(1), state);
        assert_eq!(marks.len(), marked, "{state:?}");
    }
}

#[test]
fn comparison_scope_is_journaled() {
    for scope in [CompareScope::DirtySpans, CompareScope::All] {
        let (mut marks, mut record) = (DirtyRecords::new(), DirtyBatch::default());
        marks.require_comparison(scope, &mut record);
        assert!(record.everything);
        assert_eq!(record.touched_only, scope == CompareScope::DirtySpans);
    }
}
