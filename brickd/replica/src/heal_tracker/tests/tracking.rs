//! Tests which changes are tracked for a partner replica, and for how long.

use brickd_repair::heal::unsynced::SYNC_THRESHOLD;

use super::*;

fn is_dirty(absent: &HealTracker, brick: BrickId, id: u64) -> bool {
    let dirty = absent.heal_log(brick).expect("marks");
    dirty.with_records(|dirty| dirty.blocks_change(&write(99, id)))
}

/// Returns a tracker whose partner was evicted with an empty heal log and is being healed from
/// change 5 on.
fn with_running_heal() -> (HealTracker, Arc<MemBrick>) {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent.on_heal_started(OTHER, 5, [].iter()).unwrap();
    (absent, store)
}

#[test]
fn only_changes_numbered_before_heal_start_are_logged_when_applied() {
    let (absent, _) = with_running_heal();
    for number in [4, 5, 6, 7] {
        absent.record_change(&write(number, number * 10)).unwrap();
    }
    let marked = [40, 50, 60, 70].map(|id| is_dirty(&absent, OTHER, id));
    assert_eq!(marked, [true, true, false, false]);
    // The change was sent, but the partner did not apply it.
    absent.log_unapplied(OTHER, &write(6, 60));
    assert!(is_dirty(&absent, OTHER, 60) && !is_dirty(&absent, OTHER, 70));
}

#[test]
fn aborted_heal_logs_sent_and_later_changes() {
    let (absent, _) = with_running_heal();
    absent.record_change(&write(6, 60)).unwrap();
    assert!(!is_dirty(&absent, OTHER, 60));
    absent.on_heal_aborted(OTHER);
    assert!(
        is_dirty(&absent, OTHER, 60),
        "the partner may have lost the change"
    );
    absent.record_change(&write(7, 70)).unwrap();
    assert!(is_dirty(&absent, OTHER, 70) && !needs_comparison(&absent, OTHER));
}

#[test]
fn unacked_changes_are_logged_at_eviction() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    let sent = [write(5, 50), write(6, 60)];
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), sent.iter())
        .unwrap();
    assert!(is_dirty(&absent, OTHER, 50) && is_dirty(&absent, OTHER, 60));
    assert!(!is_dirty(&absent, OTHER, 70));
}

#[test]
fn only_the_removed_replica_is_forgotten() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    for brick in [OTHER, THIRD] {
        absent
            .on_partner_evicted(brick, epoch_ref(1), [].iter())
            .unwrap();
    }
    absent.retain_partners(|| vec![OTHER]);
    assert_eq!(
        absent.heal_logs().len(),
        2,
        "nothing is dropped if this replica is the one that was removed"
    );
    absent.retain_partners(|| vec![ME, OTHER]);
    assert!(absent.heal_log(THIRD).is_none() && absent.heal_log(OTHER).is_some());
    assert_eq!(absent.heal_logs().len(), 1);
    let left = [HealLog::file_name(OTHER)];
    assert_eq!(store.record_files().unwrap(), left);
}

#[test]
fn replica_removed_while_this_one_was_down_is_forgotten() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    for brick in [OTHER, THIRD] {
        absent
            .on_partner_evicted(brick, epoch_ref(1), [].iter())
            .unwrap();
    }
    let source: Arc<dyn HealSource> = store.clone();
    let again = HealTracker::with_page_cache(source, ME, absent.page_cache_id().clone());
    again.retain_partners(|| vec![ME, OTHER]);
    assert_eq!(
        store.record_files().unwrap().len(),
        2,
        "the restarted replica is not in an epoch yet"
    );
    let alone = epoch(2, &[(ME, INCARNATION)], ME);
    again
        .on_role_change(&Role::Primary, &alone, INCARNATION, 0, &[OTHER, THIRD])
        .unwrap();
    again.retain_partners(|| vec![ME, OTHER]);
    let left = [HealLog::file_name(OTHER)];
    assert_eq!(store.record_files().unwrap(), left);
}

#[test]
fn highest_recorded_sync_point_is_reported() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent.confirm_recorded_sync(OTHER, 9);
    absent.confirm_recorded_sync(OTHER, 8);
    let reported = absent.recorded_syncs();
    let reported: Vec<_> = reported.iter().map(|one| (one.brick, one.number)).collect();
    assert_eq!(
        reported,
        [(OTHER.0, 9)],
        "the third replica has recorded no sync point"
    );
}

/// The stored sync point exposes a brick that was restored from a backup, even if both replicas
/// restarted.
#[test]
fn recorded_sync_points_survive_a_restart() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent.confirm_recorded_sync(OTHER, 9);
    store.state.lock().recorded = absent.recorded_syncs();
    let writer = absent.page_cache_id().clone();
    let again = HealTracker::with_page_cache(store, ME, writer);
    assert_eq!(again.recorded_syncs(), absent.recorded_syncs());
}

/// Changes merged in from the other replica of a split-brain did not originate here.
#[test]
fn merged_changes_are_not_standalone_changes() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    let out = epoch_ref(1).into();
    absent
        .start_standalone_log(OTHER, out, Ordered::Here, [].iter())
        .unwrap();
    absent.register_merge_session(7);
    assert!(absent.is_merge_session(7) && !absent.is_merge_session(8));
    for (session, id) in [(7, 70), (8, 80)] {
        let change = Change {
            session,
            ..write(session, id)
        };
        absent.record_change(&change).unwrap();
    }
    let alone = absent
        .standalone_log(OTHER)
        .unwrap()
        .expect("a standalone log");
    let has = |lo| alone.with_records(|dirty| dirty.has_changed(Gfid { hi: 0, lo }));
    assert!(!has(70) && has(80));
}

#[test]
fn long_list_of_unsynced_changes_requests_a_sync() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    let mut noted = 1..=2 * SYNC_THRESHOLD as u64;
    let last = noted.find(|number| {
        absent.record_change(&write(*number, *number)).unwrap();
        absent.wants_sync()
    });
    // Each write adds two entries: an object and a range.
    assert_eq!(last, Some(SYNC_THRESHOLD as u64 / 2));
}
