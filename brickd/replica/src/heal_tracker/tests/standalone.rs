//! Tests that the standalone log survives any failure of the replica. A change that is missing from
//! the log is missing from the volume after a merge.

use brickd_repair::heal::dirty::Link;
use brickd_repair::heal::journal::EvictionInfo;

use super::*;

const PARTNER_INCARNATION: Incarnation = Incarnation(22);

/// Evicts the partner while the change `in_flight` is in flight to it.
fn go_standalone(absent: &HealTracker, in_flight: &Change) {
    let out = EvictionInfo {
        epoch: epoch_ref(1),
        incarnation: Some(PARTNER_INCARNATION),
        page_cache: 0,
    };
    absent
        .start_standalone_log(OTHER, out, Ordered::Here, [in_flight].into_iter())
        .unwrap();
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [in_flight].into_iter())
        .unwrap();
}

/// Simulates a process restart, after which the replica is about to serve standalone again.
fn restart(store: &Arc<MemBrick>, writer: &PageCacheId) -> HealTracker {
    let source: Arc<dyn HealSource> = store.clone();
    let again = HealTracker::with_page_cache(source, ME, writer.clone());
    again.ensure_heal_log(OTHER, Some(epoch_ref(1))).unwrap();
    again.resume_standalone_log(OTHER).unwrap();
    again
}

fn changed(absent: &HealTracker) -> Vec<u64> {
    let alone = absent
        .standalone_log(OTHER)
        .unwrap()
        .expect("a standalone log");
    let has = |id: &u64| alone.with_records(|dirty| dirty.has_changed(Gfid { hi: 0, lo: *id }));
    (10..20).filter(has).collect()
}

#[test]
fn changes_after_a_restart_are_logged_immediately() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent.record_change(&write(5, 15)).unwrap();
    go_standalone(&absent, &write(6, 16));
    absent.record_change(&write(7, 17)).unwrap();
    let known = "15 predates the eviction, and 16 may have reached the partner";
    assert_eq!(changed(&absent), [17], "{known}");
    let again = restart(&store, absent.page_cache_id());
    again.record_change(&write(8, 18)).unwrap();
    let third = restart(&store, absent.page_cache_id());
    third.record_change(&write(9, 19)).unwrap();
    assert_eq!(changed(&third), [16, 17, 18, 19]);
    // The replica is fenced, no longer serves, and merges after one more restart.
    let fenced = HealTracker::with_page_cache(store, ME, absent.page_cache_id().clone());
    assert_eq!(changed(&fenced), [16, 17, 18, 19]);
}

#[test]
fn after_a_power_loss_all_objects_in_dirty_spans_count_as_changed() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    go_standalone(&absent, &write(6, 16));
    absent.record_change(&write(7, 17)).unwrap();
    let next_boot = PageCacheId {
        boot: "another".to_owned(),
        mount: 9,
    };
    let again = restart(&store, &next_boot);
    assert_eq!(changed(&again), (10..20).collect::<Vec<_>>());
    // An object created long after all of this replica's dirty time spans.
    let untouched = Gfid {
        hi: 1 << 49,
        lo: 11,
    };
    let alone = again
        .standalone_log(OTHER)
        .unwrap()
        .expect("a standalone log");
    assert!(!alone.with_records(|dirty| dirty.has_changed(untouched)));
    let replaces = |gfid| {
        Step::Setattr(mortar_proto::data::SetAttrStep {
            gfid: Some(gfid),
            ..Default::default()
        })
    };
    let loses = |gfid| again.would_overwrite_standalone(&[OTHER], &replaces(gfid), Link::OneOfMany);
    assert!(loses(Gfid { hi: 0, lo: 11 }).unwrap() && !loses(untouched).unwrap());
}

/// The partner was killed or lost power after its eviction, so its unsynced changes may exist only
/// here.
#[test]
fn restarted_partner_may_miss_its_unsynced_changes() {
    let (absent, _) = new_tracker();
    in_sync(&absent);
    absent.confirm_sync(OTHER, 4);
    absent.record_change(&write(5, 15)).unwrap();
    go_standalone(&absent, &write(6, 16));
    absent
        .reconcile_standalone_log(OTHER, PARTNER_INCARNATION, 0, &[])
        .unwrap();
    assert_eq!(changed(&absent), [16]);
    absent
        .reconcile_standalone_log(OTHER, Incarnation(23), 0, &[])
        .unwrap();
    assert_eq!(changed(&absent), [15, 16]);
}

/// The partner was killed while standalone. The changes that it had applied survive in its page
/// cache.
#[test]
fn restarted_partner_with_the_same_page_cache_misses_only_in_flight_changes() {
    let met = |ordered: Ordered, incarnation: Incarnation, page_cache: u64| {
        let (absent, store) = new_tracker();
        in_sync(&absent);
        absent.confirm_sync(OTHER, 4);
        absent.record_change(&write(5, 15)).unwrap();
        let in_flight = write(6, 16);
        absent.record_change(&in_flight).unwrap();
        let out = EvictionInfo {
            epoch: epoch_ref(1),
            incarnation: Some(PARTNER_INCARNATION),
            page_cache: 40,
        };
        let changes = || [&in_flight].into_iter();
        absent
            .start_standalone_log(OTHER, out, ordered, changes())
            .unwrap();
        absent
            .on_partner_evicted(OTHER, epoch_ref(1), changes())
            .unwrap();
        absent.record_change(&write(7, 17)).unwrap();
        absent
            .reconcile_standalone_log(OTHER, incarnation, page_cache, &[])
            .unwrap();
        let again = restart(&store, absent.page_cache_id());
        assert_eq!(
            changed(&again),
            changed(&absent),
            "after a restart of this replica"
        );
        changed(&absent)
    };
    let next_incarnation = Incarnation(23);
    assert_eq!(met(Ordered::There, PARTNER_INCARNATION, 40), [17]);
    assert_eq!(met(Ordered::There, next_incarnation, 40), [16, 17]);
    assert_eq!(met(Ordered::Here, next_incarnation, 40), [16, 17]);
    assert_eq!(met(Ordered::There, next_incarnation, 41), [15, 16, 17]);
}

#[test]
fn page_cache_from_a_handshake_applies_to_one_incarnation() {
    let (absent, _) = new_tracker();
    let hello = |incarnation: Incarnation, page_cache| mortar_proto::data::Hello {
        from_brick: OTHER.0,
        from_incarnation: incarnation.0,
        page_cache,
        ..Default::default()
    };
    let without_identity = Incarnation(23);
    absent.learn_page_cache(&hello(PARTNER_INCARNATION, 40));
    assert_eq!(absent.page_cache_of(OTHER, PARTNER_INCARNATION), Some(40));
    absent.learn_page_cache(&hello(without_identity, 0));
    assert_eq!(absent.page_cache_of(OTHER, without_identity), None);
}

/// Neither the changes merged so far nor those that both replicas had before are standalone
/// changes. Only after a power loss of the partner may they exist only here.
#[test]
fn partner_killed_during_a_merge_loses_nothing() {
    const MERGE_SESSION: u64 = 7;
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent.confirm_sync(OTHER, 4);
    absent.record_change(&write(5, 15)).unwrap();
    go_standalone(&absent, &write(6, 16));
    absent
        .reconcile_standalone_log(OTHER, PARTNER_INCARNATION, 40, &[])
        .unwrap();
    absent.register_merge_session(MERGE_SESSION);
    let merged = Change {
        session: MERGE_SESSION,
        ..write(7, 17)
    };
    absent.record_change(&merged).unwrap();
    absent
        .reconcile_standalone_log(OTHER, Incarnation(23), 40, &[])
        .unwrap();
    assert_eq!(changed(&absent), [16]);
    // This replica is killed too.
    let again = restart(&store, absent.page_cache_id());
    again
        .reconcile_standalone_log(OTHER, Incarnation(24), 40, &[])
        .unwrap();
    assert_eq!(changed(&again), [16]);
    again
        .reconcile_standalone_log(OTHER, Incarnation(25), 41, &[])
        .unwrap();
    assert_eq!(changed(&again), [15, 16, 17]);
}

/// No standalone log exists if the registry had three voters at the eviction, or was recovered with
/// one.
#[test]
fn without_a_standalone_log_the_whole_heal_log_counts_as_changed() {
    let (absent, store) = new_tracker();
    in_sync(&absent);
    absent.confirm_sync(OTHER, 4);
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), [].iter())
        .unwrap();
    absent.record_change(&write(5, 15)).unwrap();
    let fenced = HealTracker::with_page_cache(store.clone(), ME, absent.page_cache_id().clone());
    assert_eq!(changed(&fenced), [15]);
    // Healing this replica discards its heal logs, but the standalone log stays until it is in
    // sync.
    let second = epoch(2, &[(OTHER, PARTNER_INCARNATION)], OTHER);
    let healed = HealTracker::with_page_cache(store, ME, absent.page_cache_id().clone());
    healed
        .on_role_change(&Role::Syncing, &second, INCARNATION, 5, &[ME, OTHER])
        .unwrap();
    assert!(healed.heal_log(OTHER).is_none());
    assert_eq!(changed(&healed), [15]);
    let third = epoch(3, &[(ME, INCARNATION), (OTHER, PARTNER_INCARNATION)], OTHER);
    healed
        .on_role_change(&Role::Backup, &third, INCARNATION, 9, &[ME, OTHER])
        .unwrap();
    assert!(healed.standalone_log(OTHER).unwrap().is_none());
}

/// A client retries on the other replica a request that was unanswered when the partition began, so
/// both replicas have the change. The other in-flight changes exist only here.
#[test]
fn request_executed_by_both_replicas_is_not_a_standalone_change() {
    let request = |number: u64, id: u64| Change {
        session: 3,
        slot: id as u32,
        seq: 70,
        ..write(number, id)
    };
    let ((absent, store), (partner, _)) = (new_tracker(), new_tracker());
    in_sync(&absent);
    in_sync(&partner);
    let in_flight = [request(5, 15), request(6, 16), request(7, 17)];
    let out = EvictionInfo {
        epoch: epoch_ref(1),
        incarnation: Some(PARTNER_INCARNATION),
        page_cache: 0,
    };
    absent
        .start_standalone_log(OTHER, out, Ordered::Here, in_flight.iter())
        .unwrap();
    absent
        .on_partner_evicted(OTHER, epoch_ref(1), in_flight.iter())
        .unwrap();
    for change in &in_flight {
        absent.record_change(change).unwrap();
    }
    // The partner received the first change before the partition. It then gets a retry of the
    // second, and a different request on the slot of the third.
    partner
        .start_standalone_log(ME, out, Ordered::There, in_flight[..1].iter())
        .unwrap();
    partner.record_change(&request(9, 16)).unwrap();
    let other = Change {
        seq: 71,
        ..request(10, 17)
    };
    partner.record_change(&other).unwrap();
    let killed = HealTracker::with_page_cache(store, ME, absent.page_cache_id().clone());
    assert_eq!(
        changed(&killed),
        [15, 16, 17],
        "after a restart, all in-flight changes count as standalone changes"
    );

    let made = partner.applied_change_ids(ME, &absent.unacked_change_ids(OTHER));
    absent
        .reconcile_standalone_log(OTHER, PARTNER_INCARNATION, 40, &made)
        .unwrap();
    assert_eq!(changed(&absent), [17]);
    assert!(absent.unacked_change_ids(OTHER).is_empty());
}
