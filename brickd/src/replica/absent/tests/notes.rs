//! Tests which changes are tracked for a partner replica, and for how long.

use super::*;
use crate::heal::recent::RECENT_SYNC_WANTED;

fn lacks(absent: &Absent, copy: BrickId, id: u64) -> bool {
    let marks = absent.marks(copy).expect("marks");
    marks.look(|marks| marks.touches(&write(99, id)))
}

/// Returns a tracker whose partner was evicted with an empty heal log and is being healed from
/// change 5 on.
fn healed() -> (Absent, Arc<Double>) {
    let (absent, store) = absent();
    in_sync(&absent);
    absent.went_out(OTHER, named(1), [].iter()).unwrap();
    absent.heal_begins(OTHER, 5, [].iter()).unwrap();
    (absent, store)
}

#[test]
fn what_was_numbered_before_a_heal_began_is_marked_and_later_changes_are_judged() {
    let (absent, _) = healed();
    for number in [4, 5, 6, 7] {
        absent.note(&write(number, number * 10)).unwrap();
    }
    let marked = [40, 50, 60, 70].map(|id| lacks(&absent, OTHER, id));
    assert_eq!(marked, [true, true, false, false]);
    // The change was sent, but the partner did not apply it.
    absent.mark_again(OTHER, &write(6, 60));
    assert!(lacks(&absent, OTHER, 60) && !lacks(&absent, OTHER, 70));
}

#[test]
fn after_a_heal_that_ended_early_all_is_marked_again() {
    let (absent, _) = healed();
    absent.note(&write(6, 60)).unwrap();
    assert!(!lacks(&absent, OTHER, 60));
    absent.heal_ends(OTHER);
    assert!(lacks(&absent, OTHER, 60), "the partner may have lost the change");
    absent.note(&write(7, 70)).unwrap();
    assert!(lacks(&absent, OTHER, 70) && !everything(&absent, OTHER));
}

#[test]
fn what_a_copy_did_not_answer_is_marked_as_it_goes_out() {
    let (absent, _) = absent();
    in_sync(&absent);
    let sent = [write(5, 50), write(6, 60)];
    absent.went_out(OTHER, named(1), sent.iter()).unwrap();
    assert!(lacks(&absent, OTHER, 50) && lacks(&absent, OTHER, 60));
    assert!(!lacks(&absent, OTHER, 70));
}

#[test]
fn a_copy_that_has_left_the_set_is_forgotten_and_no_other() {
    let (absent, store) = absent();
    in_sync(&absent);
    for copy in [OTHER, THIRD] {
        absent.went_out(copy, named(1), [].iter()).unwrap();
    }
    absent.forget_all_but(|| vec![OTHER]);
    assert_eq!(absent.all_marks().len(), 2, "nothing is dropped if this replica is the one that was removed");
    absent.forget_all_but(|| vec![ME, OTHER]);
    assert!(absent.marks(THIRD).is_none() && absent.marks(OTHER).is_some());
    assert_eq!(absent.all_marks().len(), 1);
    let left = [PartnerMarks::file_name(OTHER)];
    assert_eq!(store.record_files().unwrap(), left);
}

#[test]
fn a_copy_that_left_while_this_one_was_down_is_forgotten_too() {
    let (absent, store) = absent();
    in_sync(&absent);
    for copy in [OTHER, THIRD] {
        absent.went_out(copy, named(1), [].iter()).unwrap();
    }
    let source: Arc<dyn HealSource> = store.clone();
    let again = Absent::written_by(source, ME, absent.writer().clone());
    again.forget_all_but(|| vec![ME, OTHER]);
    assert_eq!(
        store.record_files().unwrap().len(),
        2,
        "the restarted replica is not in an epoch yet"
    );
    let alone = epoch(2, &[(ME, LIFE)], ME);
    again
        .in_role(&Role::Primary, &alone, LIFE, 0, &[OTHER, THIRD])
        .unwrap();
    again.forget_all_but(|| vec![ME, OTHER]);
    let left = [PartnerMarks::file_name(OTHER)];
    assert_eq!(store.record_files().unwrap(), left);
}

#[test]
fn what_a_copy_has_recorded_is_said_on() {
    let (absent, _) = absent();
    in_sync(&absent);
    absent.recorded(OTHER, 9);
    absent.recorded(OTHER, 8);
    let told = absent.recorded_syncs();
    let told: Vec<_> = told.iter().map(|one| (one.brick, one.number)).collect();
    assert_eq!(told, [(OTHER.0, 9)], "the third replica has recorded no sync point");
}

/// The stored sync point exposes a brick that was restored from a backup, even if both replicas
/// restarted.
#[test]
fn what_a_copy_had_recorded_is_known_after_a_restart() {
    let (absent, store) = absent();
    in_sync(&absent);
    absent.recorded(OTHER, 9);
    store.state.lock().unwrap().recorded = absent.recorded_syncs();
    let writer = absent.writer().clone();
    let again = Absent::written_by(store, ME, writer);
    assert_eq!(again.recorded_syncs(), absent.recorded_syncs());
}

#[test]
fn what_all_have_fsynced_is_not_marked() {
    let fsync = |number| Change {
        number,
        step: Some(Step::Fsync(mortar_proto::data::FsyncStep {
            gfid: Some(Gfid { hi: 0, lo: 50 }),
            data_only: false,
        })),
        ..Default::default()
    };
    for (third, is_lacked) in [(6, false), (5, true)] {
        let (absent, _) = absent();
        in_sync(&absent);
        absent.note(&write(5, 50)).unwrap();
        absent.fsync_ordered(&fsync(6));
        absent.applied_by(OTHER, 6);
        absent.applied_by_up_to(THIRD, third);
        absent.went_out(OTHER, named(1), [].iter()).unwrap();
        assert_eq!(lacks(&absent, OTHER, 50), is_lacked);
    }
}

/// Changes merged in from the other replica of a split-brain did not originate here.
#[test]
fn what_a_merge_brings_was_not_changed_here_alone() {
    let (absent, _) = absent();
    in_sync(&absent);
    let out = named(1).into();
    absent
        .goes_on_alone(OTHER, out, Ordered::Here, [].iter())
        .unwrap();
    absent.merges(7);
    assert!(absent.is_merging(7) && !absent.is_merging(8));
    for (session, id) in [(7, 70), (8, 80)] {
        let change = Change {
            session,
            ..write(session, id)
        };
        absent.note(&change).unwrap();
    }
    let alone = absent.changed_alone(OTHER).unwrap().expect("a standalone log");
    let has = |lo| alone.look(|marks| marks.has_changed(Gfid { hi: 0, lo }));
    assert!(!has(70) && has(80));
}

#[test]
fn a_long_list_of_recent_changes_asks_for_a_sync() {
    let (absent, _) = absent();
    in_sync(&absent);
    let mut noted = 1..=2 * RECENT_SYNC_WANTED as u64;
    let last = noted.find(|number| {
        absent.note(&write(*number, *number)).unwrap();
        absent.wants_sync()
    });
    // Each write adds two entries: an object and a range.
    assert_eq!(last, Some(RECENT_SYNC_WANTED as u64 / 2));
}
