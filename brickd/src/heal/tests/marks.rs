//! Tests of the invariants of dirty records under any sequence of marking and healing.

use std::collections::BTreeSet;

use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, FreeStep};

use super::changes::Random;
use crate::heal::links::Held;
use crate::heal::marks::{MarkState, Marks, Scope};
use crate::heal::ranges::RangeValue;
use crate::heal::record::MarkRecord;
use crate::heal::touch::{Lacks, TO_THE_END, Touch};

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

fn mark(marks: &mut Marks, touch: Touch<'_>) {
    marks.mark(touch, &mut MarkRecord::default());
}

fn of_its_records(marks: &Marks) -> Marks {
    let mut again = Marks::new();
    let records = marks.records();
    records.iter().for_each(|record| again.restore(record));
    again
}

/// Applies one random operation, such as marking dirty, sending or syncing, to the records of one
/// of a few objects.
fn random_step(random: &mut Random, marks: &mut Marks, number: u64) {
    let record = &mut MarkRecord::default();
    let object = gfid(random.below(6));
    let name = NAMES[random.below(3) as usize];
    let start = random.below(50);
    let bytes = start..start + random.below(20);
    match random.below(14) {
        0 => marks.mark(Touch::Object(object, Lacks::Times), record),
        1 => marks.mark(Touch::Object(object, Lacks::Attributes), record),
        2..5 => {
            let mut held = || (random.below(2) == 0).then(|| gfid(random.below(6)));
            let (before, after) = (held(), held());
            let held = Held::Known { before, after };
            marks.mark(Touch::Name(object, name, held), record);
        }
        5..7 => marks.mark(Touch::Bytes(object, bytes), record),
        7 => marks.mark_listing(object, record),
        8 => marks.listing_begun(object),
        9 => marks.listing_done(object),
        10 => marks.carried_name(object, name, number),
        11 => marks.carried_bytes(object, bytes, number),
        12 => match random.below(3) {
            0 => marks.carried_object(object, MarkState::Owed),
            1 => marks.carried_object(object, MarkState::Carried(number)),
            _ => marks.carried_all(object, number),
        },
        _ if random.below(20) == 0 => marks.reset(),
        _ => {
            let (before, gone) = (marks.len(), marks.synced(number.saturating_sub(5)));
            assert_eq!(marks.len(), before - gone);
        }
    }
}

/// Marks all dirty records as sent in change `number`, then confirms a sync that covers them.
fn carry_all(marks: &mut Marks, number: u64) {
    for object in (0..6).map(gfid) {
        marks.listing_begun(object);
        marks.listing_done(object);
        for (name, _) in marks.pending_names(object, b"", usize::MAX) {
            marks.carried_name(object, &name, number);
        }
        marks.carried_bytes(object, 0..TO_THE_END, number);
        marks.carried_object(object, MarkState::Carried(number));
    }
    marks.synced(number);
}

#[test]
fn marks_are_counted_and_what_is_pending_has_its_turn() {
    for seed in 0..100 {
        let (mut random, mut marks) = (Random(seed), Marks::new());
        for number in 1..200 {
            random_step(&mut random, &mut marks, number);
            let records = marks.records();
            let written: usize = records.iter().map(MarkRecord::len).sum();
            assert_eq!(marks.len(), written, "seed {seed}, step {number}");
            let mut pending = BTreeSet::new();
            for of in marks.summaries(usize::MAX) {
                let names = marks.pending_names(of.gfid, b"", usize::MAX);
                assert_eq!(marks.names_pending(of.gfid), names.len(), "seed {seed}");
                if marks.wanted(of.gfid).any() {
                    pending.insert(of.gfid);
                }
            }
            let next: BTreeSet<Gfid> = marks.oldest(usize::MAX).into_iter().collect();
            assert_eq!(next, pending, "seed {seed}, step {number}");
        }
        carry_all(&mut marks, 200);
        assert!(marks.is_empty(), "seed {seed}: {marks:?}");
        for object in (0..6).map(gfid) {
            assert!(!marks.touches(&free(object)), "seed {seed}: {marks:?}");
        }
    }
}

#[test]
fn the_oldest_comes_first_and_what_is_put_off_last() {
    let mut marks = Marks::new();
    let [one, two, three] = [3, 2, 1].map(gfid);
    for object in [one, two, three, one] {
        mark(&mut marks, Touch::Object(object, Lacks::Times));
    }
    assert_eq!(marks.oldest(9), [one, two, three]);
    assert_eq!(marks.oldest(2), [one, two]);
    marks.put_off(one);
    assert_eq!(marks.oldest(9), [two, three, one]);
    marks.put_off(two);
    assert_eq!(marks.oldest(9), [three, one, two]);
    // An object that is sent and then dirtied again goes to the back of the queue.
    marks.carried_object(three, MarkState::Carried(1));
    mark(&mut marks, Touch::Object(three, Lacks::Times));
    assert_eq!(marks.oldest(9), [one, two, three]);
}

/// Beyond the range limit, two ranges are merged even if only one of them was sent.
#[test]
fn of_many_places_none_counts_as_carried_that_is_not() {
    const PLACES: u64 = 2_000;
    let (file, mut marks) = (gfid(7), Marks::new());
    let place = |number: u64| number * 10..number * 10 + 1;
    for number in 0..PLACES {
        mark(&mut marks, Touch::Bytes(file, place(number)));
        if number % 2 == 0 {
            marks.carried_bytes(file, place(number), number + 1);
        }
    }
    marks.synced(PLACES);
    for number in (1..PLACES).step_by(2) {
        let found = marks.pending_range(file, place(number).start);
        assert!(found.is_some_and(|range| range.start == place(number).start));
    }
}

#[test]
fn what_is_written_down_says_how_far_a_comparison_came() {
    for scope in [Scope::Touched, Scope::All] {
        let mut marks = Marks::new();
        marks.mark_everything(Scope::Touched, &mut MarkRecord::default());
        let before = marks.everything().unwrap();
        marks.mark_everything(scope, &mut MarkRecord::default());
        let record = &mut MarkRecord::default();
        marks.set_compared(before, gfid(8), record);
        assert_eq!((marks.compared(), record.compared), (None, None));
        marks.set_compared(marks.everything().unwrap(), gfid(9), record);
        assert_eq!(record.compared, Some(gfid(9)));
        for number in 0..3_000u64 {
            let name = number.to_string();
            let parent = gfid(number / 1_500);
            mark(
                &mut marks,
                Touch::Name(parent, name.as_bytes(), Held::Unknown),
            );
            mark(&mut marks, Touch::Object(gfid(100 + number), Lacks::Times));
        }
        let records = marks.records();
        assert!(records.len() < 10, "{} records", records.len());
        assert!(records.iter().all(|record| record.len() <= 1_010));
        let again = of_its_records(&marks);
        assert_eq!((again.scope(), again.compared()), (scope, Some(gfid(9))));
        assert!(again.everything().is_some());
    }
    let mut few = Marks::new();
    mark(&mut few, Touch::Object(gfid(1), Lacks::Times));
    assert_eq!(of_its_records(&few).everything(), None);
}

#[test]
fn where_ranges_are_joined_nothing_pending_is_forgotten() {
    use MarkState::{Carried, Owed, Pending};
    for (one, other, joined, joins) in [
        (Carried(3), Carried(5), Carried(5), true),
        (Owed, Owed, Owed, true),
        (Owed, Pending, Pending, false),
        (Owed, Carried(3), Pending, false),
        (Carried(3), Pending, Pending, false),
    ] {
        for (one, other) in [(one, other), (other, one)] {
            assert_eq!(one.joined(other), joined, "{one:?} {other:?}");
            assert_eq!(one.joins_neighbour(other), joins, "{one:?} {other:?}");
        }
    }
}

#[test]
fn a_name_that_changes_again_is_pending_anew() {
    let mut marks = Marks::new();
    let counter = |marks: &Marks| marks.pending_name(gfid(1), b"a");
    mark(&mut marks, Touch::Name(gfid(1), b"a", Held::Unknown));
    let first = counter(&marks).expect("the entry is pending");
    mark(&mut marks, Touch::Name(gfid(1), b"a", Held::Unknown));
    assert!(counter(&marks).is_some_and(|second| second != first));
    marks.carried_name(gfid(1), b"a", 7);
    assert_eq!(counter(&marks), None);
}

#[test]
fn bytes_wait_until_the_attributes_are_carried() {
    let mut marks = Marks::new();
    mark(&mut marks, Touch::Object(gfid(1), Lacks::Times));
    assert!(!marks.is_blocked(gfid(1)));
    mark(&mut marks, Touch::Object(gfid(1), Lacks::Attributes));
    assert!(marks.is_blocked(gfid(1)));
    marks.carried_object(gfid(1), MarkState::Carried(7));
    assert!(!marks.is_blocked(gfid(1)));
}

#[test]
fn a_directory_that_is_marked_whole_is_written_down_once() {
    let (mut marks, mut record) = (Marks::new(), MarkRecord::default());
    for _ in 0..2 {
        marks.mark_listing(gfid(1), &mut record);
        assert_eq!(record.listings, [gfid(1)]);
    }
}

/// The freed object may have been linked in that directory.
#[test]
fn while_a_directory_is_marked_whole_whatever_is_freed_counts_as_marked() {
    let mut marks = Marks::new();
    assert!(!marks.touches(&free(gfid(9))));
    marks.mark_listing(gfid(1), &mut MarkRecord::default());
    assert!(marks.touches(&free(gfid(9))));
}

#[test]
fn what_is_to_be_carried_once_more_is_marked_again() {
    for (state, marked) in [(MarkState::Owed, 1), (MarkState::Carried(7), 0)] {
        let mut marks = Marks::new();
        marks.carried_object(gfid(1), state);
        assert_eq!(marks.len(), marked, "{state:?}");
    }
}

#[test]
fn how_much_may_differ_is_written_down() {
    for scope in [Scope::Touched, Scope::All] {
        let (mut marks, mut record) = (Marks::new(), MarkRecord::default());
        marks.mark_everything(scope, &mut record);
        assert!(record.everything);
        assert_eq!(record.touched_only, scope == Scope::Touched);
    }
}
