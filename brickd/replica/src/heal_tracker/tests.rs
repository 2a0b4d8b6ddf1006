//! Regression tests for trusting wrong information about a partner. Each case can lose data.

mod power_loss;
mod standalone;
mod tracking;

use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::Gfid;
use mortar_proto::data::WriteStep;
use mortar_proto::data::change::Step;

use super::*;

const ME: BrickId = BrickId(1);
const OTHER: BrickId = BrickId(2);
const THIRD: BrickId = BrickId(3);
const INCARNATION: Incarnation = Incarnation(11);

impl HealTracker {
    /// Returns the records of the changes that replica `brick` may be missing: its heal log plus the
    /// changes that it has not synced. Returns `None` if it has no heal log, and those are not all known.
    fn possibly_missing(&self, brick: BrickId) -> Option<DirtyRecords> {
        let inner = self.lock();
        let partner = inner.partners.get(&brick)?;
        let fully_tracked = partner.tracked_after.map(|after| partner.synced >= after);
        let recent = fully_tracked.map(|_| inner.unsynced.dirty_records_for(brick));
        match (&partner.heal_log, recent) {
            (Some(log), recent) => {
                let mut log = log.with_records(DirtyRecords::clone);
                for record in recent.iter().flat_map(DirtyRecords::to_batches) {
                    log.restore(&record);
                }
                Some(log)
            }
            (None, recent) => recent.filter(|_| fully_tracked == Some(true)),
        }
    }
}

fn new_tracker() -> (HealTracker, Arc<MemBrick>) {
    let store = Arc::new(MemBrick::new(Tree::new()));
    let writer = PageCacheId {
        boot: "boot".to_owned(),
        mount: 7,
    };
    let source: Arc<dyn HealSource> = store.clone();
    (HealTracker::with_page_cache(source, ME, writer), store)
}

fn epoch(number: u64, members: &[(BrickId, Incarnation)], primary: BrickId) -> Epoch {
    let copy = |(brick, incarnation): &(BrickId, Incarnation)| Copy {
        brick: brick.0,
        incarnation: incarnation.0,
    };
    Epoch {
        number,
        id: number * 7,
        in_sync: members.iter().map(copy).collect(),
        primary: primary.0,
    }
}

fn epoch_ref(number: u64) -> EpochRef {
    EpochRef {
        number,
        id: number * 7,
    }
}

fn write(number: u64, id: u64) -> Change {
    let step = WriteStep {
        gfid: Some(Gfid { hi: 0, lo: id }),
        offset: 0,
        len: 10,
        ..Default::default()
    };
    Change {
        number,
        step: Some(Step::Write(step)),
        ..Default::default()
    }
}

/// Puts the replica in sync with both partners, starting at change 0.
fn in_sync(absent: &HealTracker) {
    let members = [
        (ME, INCARNATION),
        (OTHER, Incarnation(22)),
        (THIRD, Incarnation(33)),
    ];
    let first = epoch(1, &members, ME);
    absent
        .on_role_change(&Role::Backup, &first, INCARNATION, 0, &[OTHER, THIRD])
        .unwrap();
}

fn needs_comparison(absent: &HealTracker, copy: BrickId) -> bool {
    let dirty = absent.heal_log(copy).expect("marks");
    dirty.with_records(|dirty| dirty.comparison_generation().is_some())
}

#[test]
fn own_sync_point_reported_by_the_primary_is_ignored() {
    let (absent, _store) = new_tracker();
    in_sync(&absent);
    absent.confirm_sync(ME, 40);
    let reported = [(ME, 70), (THIRD, 60)].map(|(brick, number)| CopySynced {
        brick: brick.0,
        number,
    });
    absent.import_sync_points(&reported);
    let mut news = absent.sync_points();
    news.sort_by_key(|synced| synced.brick);
    let news: Vec<_> = news.iter().map(|one| (one.brick, one.number)).collect();
    assert_eq!(news, [(ME.0, 40), (THIRD.0, 60)]);
}

#[test]
fn records_about_partners_are_discarded_when_this_replica_is_healed() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(THIRD, epoch_ref(1), [].iter())
        .unwrap();
    absent.record_change(&write(5, 50)).unwrap();
    assert!(absent.possibly_missing(OTHER).is_some() && !needs_comparison(&absent, THIRD));
    assert!(!store.record_files().unwrap().is_empty());
    // While evicted, this replica misses changes. Those that the heal delivers are tracked for no
    // partner.
    let second = epoch(2, &[(OTHER, Incarnation(22))], OTHER);
    absent
        .on_role_change(&Role::Syncing, &second, INCARNATION, 5, &[OTHER, THIRD])
        .unwrap();
    assert!(absent.possibly_missing(OTHER).is_none() && absent.possibly_missing(THIRD).is_none());
    assert!(
        store.record_files().unwrap().is_empty(),
        "the heal logs must be deleted from disk too"
    );
    let third = epoch(3, &[(ME, INCARNATION), (OTHER, Incarnation(22))], OTHER);
    absent
        .on_role_change(&Role::Backup, &third, INCARNATION, 9, &[OTHER, THIRD])
        .unwrap();
    assert!(
        absent.possibly_missing(OTHER).is_none(),
        "the partner has not yet synced the changes from before tracking resumed"
    );
    absent.confirm_sync(OTHER, 9);
    assert!(absent.possibly_missing(OTHER).is_some());
    absent.ensure_heal_log(THIRD, Some(epoch_ref(1))).unwrap();
    assert!(needs_comparison(&absent, THIRD));
}

#[test]
fn incarnation_that_is_not_in_the_epoch_tracks_nothing() {
    let (absent, _) = new_tracker();
    let members = [(ME, Incarnation(10)), (OTHER, Incarnation(22))];
    let first = epoch(1, &members, OTHER);
    let waiting = Role::Waiting(crate::core::Awaited::PerhapsNewer(OTHER));
    absent
        .on_role_change(&waiting, &first, INCARNATION, 0, &[OTHER, THIRD])
        .unwrap();
    assert!(absent.possibly_missing(OTHER).is_none());
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    assert!(needs_comparison(&absent, OTHER));
}

#[test]
fn aborted_heal_does_not_require_a_comparison() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent.record_change(&write(5, 50)).unwrap();
    absent.on_heal_started(OTHER, 5, [].iter()).unwrap();
    absent.record_change(&write(6, 60)).unwrap();
    // The partner is evicted again: its unacknowledged changes are logged first, then the heal is
    // stopped.
    absent
        .on_partner_evicted(OTHER, epoch_ref(2), [].iter())
        .unwrap();
    absent.on_heal_aborted(OTHER);
    assert!(!needs_comparison(&absent, OTHER));
    let dirty = absent.heal_log(OTHER).expect("marks");
    assert!(dirty.with_records(
        |dirty| dirty.blocks_change(&write(9, 50)) && dirty.blocks_change(&write(9, 60))
    ));
}

#[test]
fn sync_point_of_a_heal_target_is_not_propagated() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent.confirm_sync(THIRD, 3);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent.on_heal_started(OTHER, 5, [].iter()).unwrap();
    absent.confirm_sync(OTHER, 6);
    let reported = |absent: &HealTracker| -> Vec<u64> {
        absent.sync_points().iter().map(|news| news.brick).collect()
    };
    assert_eq!(reported(&absent), [THIRD.0]);
    absent.on_partner_in_sync(OTHER);
    absent.confirm_sync(OTHER, 7);
    assert!(reported(&absent).contains(&OTHER.0));
}

#[test]
fn suspected_divergence_is_cleared_by_a_change_of_a_later_epoch() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent
        .suspect_divergence(OTHER, epoch_ref(1), Some(THIRD))
        .unwrap();
    assert!(needs_comparison(&absent, OTHER));
    absent
        .clear_suspected_divergence(THIRD, epoch_ref(1))
        .unwrap();
    assert!(
        needs_comparison(&absent, OTHER),
        "the change was ordered before the eviction"
    );
    absent
        .clear_suspected_divergence(THIRD, epoch_ref(2))
        .unwrap();
    assert!(!needs_comparison(&absent, OTHER));
}

#[test]
fn suspected_divergence_without_a_clearing_primary_persists() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent
        .suspect_divergence(OTHER, epoch_ref(1), None)
        .unwrap();
    absent
        .clear_suspected_divergence(THIRD, epoch_ref(2))
        .unwrap();
    assert!(needs_comparison(&absent, OTHER));
}

#[test]
fn changes_in_flight_at_heal_start_are_logged() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    assert!(absent.is_heal_log_empty(OTHER));
    // This change waits for a slow third replica, so it is applied and recorded here only later.
    let waits = write(5, 50);
    absent
        .on_heal_started(OTHER, 5, [&waits].into_iter())
        .unwrap();
    assert!(!absent.is_heal_log_empty(OTHER));
    let dirty = absent.heal_log(OTHER).expect("marks");
    assert!(dirty.with_records(|dirty| dirty.blocks_change(&waits)));
}

#[test]
fn change_sent_to_a_heal_target_is_dirty_after_a_restart() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent.on_heal_started(OTHER, 5, [].iter()).unwrap();
    assert!(
        !absent.withhold_if_dirty(OTHER, &write(6, 60)),
        "the heal target can apply the change"
    );
    assert!(
        absent.is_heal_log_empty(OTHER),
        "a sent change does not delay the end of the heal"
    );
    // This process is killed, the change is lost in flight, and no other replica was in sync.
    let again = HealTracker::with_page_cache(store, ME, absent.page_cache_id.clone());
    again.ensure_heal_log(OTHER, Some(epoch_ref(1))).unwrap();
    assert!(!needs_comparison(&again, OTHER));
    let dirty = again.heal_log(OTHER).expect("marks");
    assert!(dirty.with_records(|dirty| dirty.blocks_change(&write(9, 60))));
}

#[test]
fn logs_of_an_earlier_incarnation_are_deleted_when_the_partner_is_in_sync() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    let alone = [write(2, 20)];
    let out = epoch_ref(1).into();
    absent
        .start_standalone_log(OTHER, out, Ordered::Here, alone.iter())
        .unwrap();
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    assert_eq!(store.record_files().unwrap().len(), 2);
    // This process restarts, and the partner comes in sync without the logs ever being loaded.
    let again = HealTracker::with_page_cache(store.clone(), ME, absent.page_cache_id.clone());
    in_sync(&again);
    assert_eq!(store.record_files().unwrap(), Vec::<String>::new());
    assert!(again.standalone_log(OTHER).unwrap().is_none());
}

#[test]
fn late_change_does_not_recreate_a_deleted_heal_log() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    let held = absent.heal_log(OTHER).expect("marks");
    absent.on_partner_in_sync(OTHER);
    held.mark(&write(7, 70)).unwrap();
    held.make_durable().unwrap();
    assert_eq!(store.record_files().unwrap(), Vec::<String>::new());
}
