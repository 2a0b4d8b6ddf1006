//! Tests that the standalone log survives any failure of the replica. A change that is missing from
//! the log is missing from the volume after a merge.

use super::*;
use crate::heal::journal::WentOut;
use crate::heal::marks::Link;

const PARTNERS_LIFE: Incarnation = Incarnation(22);

/// Evicts the partner while the change `under_way` is in flight to it.
fn goes_alone(absent: &Absent, under_way: &Change) {
    let out = WentOut {
        epoch: named(1),
        life: Some(PARTNERS_LIFE),
        page_cache: 0,
    };
    absent
        .goes_on_alone(OTHER, out, Ordered::Here, [under_way].into_iter())
        .unwrap();
    absent
        .went_out(OTHER, named(1), [under_way].into_iter())
        .unwrap();
}

/// Simulates a process restart, after which the replica is about to serve standalone again.
fn started_anew(store: &Arc<Double>, writer: &Writer) -> Absent {
    let source: Arc<dyn HealSource> = store.clone();
    let again = Absent::written_by(source, ME, writer.clone());
    again.ensure(OTHER, Some(named(1))).unwrap();
    again.stays_alone(OTHER).unwrap();
    again
}

fn changed(absent: &Absent) -> Vec<u64> {
    let alone = absent.changed_alone(OTHER).unwrap().expect("a standalone log");
    let has = |id: &u64| alone.look(|marks| marks.has_changed(Gfid { hi: 0, lo: *id }));
    (10..20).filter(has).collect()
}

#[test]
fn what_is_changed_after_a_restart_is_in_the_list_at_once() {
    let (absent, store) = absent();
    in_sync(&absent);
    absent.note(&write(5, 15)).unwrap();
    goes_alone(&absent, &write(6, 16));
    absent.note(&write(7, 17)).unwrap();
    let known = "15 predates the eviction, and 16 may have reached the partner";
    assert_eq!(changed(&absent), [17], "{known}");
    let again = started_anew(&store, absent.writer());
    again.note(&write(8, 18)).unwrap();
    let third = started_anew(&store, absent.writer());
    third.note(&write(9, 19)).unwrap();
    assert_eq!(changed(&third), [16, 17, 18, 19]);
    // The replica is fenced, no longer serves, and merges after one more restart.
    let closed = Absent::written_by(store, ME, absent.writer().clone());
    assert_eq!(changed(&closed), [16, 17, 18, 19]);
}

#[test]
fn after_a_power_cut_all_that_was_touched_counts() {
    let (absent, store) = absent();
    in_sync(&absent);
    goes_alone(&absent, &write(6, 16));
    absent.note(&write(7, 17)).unwrap();
    let next_boot = Writer {
        boot: "another".to_owned(),
        mount: 9,
    };
    let again = started_anew(&store, &next_boot);
    assert_eq!(changed(&again), (10..20).collect::<Vec<_>>());
    // An object created long after all of this replica's dirty time spans.
    let untouched = Gfid {
        hi: 1 << 49,
        lo: 11,
    };
    let alone = again.changed_alone(OTHER).unwrap().expect("a standalone log");
    assert!(!alone.look(|marks| marks.has_changed(untouched)));
    let replaces = |gfid| {
        Step::Setattr(mortar_proto::data::SetAttrStep {
            gfid: Some(gfid),
            ..Default::default()
        })
    };
    let loses = |gfid| again.would_lose(&[OTHER], &replaces(gfid), Link::OneOfMany);
    assert!(loses(Gfid { hi: 0, lo: 11 }).unwrap() && !loses(untouched).unwrap());
}

/// The partner was killed or lost power after its eviction, so its unsynced changes may exist only
/// here.
#[test]
fn a_partner_in_another_life_lacks_more() {
    let (absent, _) = absent();
    in_sync(&absent);
    absent.confirmed(OTHER, 4);
    absent.note(&write(5, 15)).unwrap();
    goes_alone(&absent, &write(6, 16));
    absent
        .partner_lives_as(OTHER, PARTNERS_LIFE, 0, &[])
        .unwrap();
    assert_eq!(changed(&absent), [16]);
    absent
        .partner_lives_as(OTHER, Incarnation(23), 0, &[])
        .unwrap();
    assert_eq!(changed(&absent), [15, 16]);
}

/// The partner was killed while standalone. The changes that it had applied survive in its page
/// cache.
#[test]
fn a_partner_that_was_started_anew_lacks_only_what_was_under_way() {
    let met = |ordered: Ordered, life: Incarnation, page_cache: u64| {
        let (absent, store) = absent();
        in_sync(&absent);
        absent.confirmed(OTHER, 4);
        absent.note(&write(5, 15)).unwrap();
        let under_way = write(6, 16);
        absent.note(&under_way).unwrap();
        let out = WentOut {
            epoch: named(1),
            life: Some(PARTNERS_LIFE),
            page_cache: 40,
        };
        let changes = || [&under_way].into_iter();
        absent
            .goes_on_alone(OTHER, out, ordered, changes())
            .unwrap();
        absent.went_out(OTHER, named(1), changes()).unwrap();
        absent.note(&write(7, 17)).unwrap();
        absent
            .partner_lives_as(OTHER, life, page_cache, &[])
            .unwrap();
        let again = started_anew(&store, absent.writer());
        assert_eq!(changed(&again), changed(&absent), "after a restart of this replica");
        changed(&absent)
    };
    let next_life = Incarnation(23);
    assert_eq!(met(Ordered::There, PARTNERS_LIFE, 40), [17]);
    assert_eq!(met(Ordered::There, next_life, 40), [16, 17]);
    assert_eq!(met(Ordered::Here, next_life, 40), [16, 17]);
    assert_eq!(met(Ordered::There, next_life, 41), [15, 16, 17]);
}

#[test]
fn a_stream_names_the_page_cache_of_one_incarnation() {
    let (absent, _) = absent();
    let hello = |life: Incarnation, page_cache| mortar_proto::data::Hello {
        from_brick: OTHER.0,
        from_incarnation: life.0,
        page_cache,
        ..Default::default()
    };
    let older_release = Incarnation(23);
    absent.learn_page_cache(&hello(PARTNERS_LIFE, 40));
    assert_eq!(absent.page_cache_of(OTHER, PARTNERS_LIFE), Some(40));
    absent.learn_page_cache(&hello(older_release, 0));
    assert_eq!(absent.page_cache_of(OTHER, older_release), None);
}

/// Neither the changes merged so far nor those that both replicas had before are standalone
/// changes. Only after a power loss of the partner may they exist only here.
#[test]
fn a_partner_that_is_killed_while_it_merges_has_lost_nothing() {
    const MERGES: u64 = 7;
    let (absent, store) = absent();
    in_sync(&absent);
    absent.confirmed(OTHER, 4);
    absent.note(&write(5, 15)).unwrap();
    goes_alone(&absent, &write(6, 16));
    absent
        .partner_lives_as(OTHER, PARTNERS_LIFE, 40, &[])
        .unwrap();
    absent.merges(MERGES);
    let brought = Change {
        session: MERGES,
        ..write(7, 17)
    };
    absent.note(&brought).unwrap();
    absent
        .partner_lives_as(OTHER, Incarnation(23), 40, &[])
        .unwrap();
    assert_eq!(changed(&absent), [16]);
    // This replica is killed too.
    let again = started_anew(&store, absent.writer());
    again
        .partner_lives_as(OTHER, Incarnation(24), 40, &[])
        .unwrap();
    assert_eq!(changed(&again), [16]);
    again
        .partner_lives_as(OTHER, Incarnation(25), 41, &[])
        .unwrap();
    assert_eq!(changed(&again), [15, 16, 17]);
}

/// No standalone log exists if the registry had three voters at the eviction, or was recovered with
/// one.
#[test]
fn where_nobody_kept_a_list_all_that_the_partner_may_lack_counts() {
    let (absent, store) = absent();
    in_sync(&absent);
    absent.confirmed(OTHER, 4);
    absent.went_out(OTHER, named(1), [].iter()).unwrap();
    absent.note(&write(5, 15)).unwrap();
    let closed = Absent::written_by(store.clone(), ME, absent.writer().clone());
    assert_eq!(changed(&closed), [15]);
    // Healing this replica discards its heal logs, but the standalone log stays until it is in
    // sync.
    let second = epoch(2, &[(OTHER, PARTNERS_LIFE)], OTHER);
    let healed = Absent::written_by(store, ME, absent.writer().clone());
    healed
        .in_role(&Role::Syncing, &second, LIFE, 5, &[ME, OTHER])
        .unwrap();
    assert!(healed.marks(OTHER).is_none());
    assert_eq!(changed(&healed), [15]);
    let third = epoch(3, &[(ME, LIFE), (OTHER, PARTNERS_LIFE)], OTHER);
    healed
        .in_role(&Role::Backup, &third, LIFE, 9, &[ME, OTHER])
        .unwrap();
    assert!(healed.changed_alone(OTHER).unwrap().is_none());
}

/// A client retries on the other replica a request that was unanswered when the partition began, so
/// both replicas have the change. The other in-flight changes exist only here.
#[test]
fn a_request_that_both_sides_carried_out_is_no_change_of_this_one() {
    let asked = |number: u64, id: u64| Change {
        session: 3,
        slot: id as u32,
        seq: 70,
        ..write(number, id)
    };
    let ((absent, store), (partner, _)) = (absent(), absent());
    in_sync(&absent);
    in_sync(&partner);
    let under_way = [asked(5, 15), asked(6, 16), asked(7, 17)];
    let out = WentOut {
        epoch: named(1),
        life: Some(PARTNERS_LIFE),
        page_cache: 0,
    };
    absent
        .goes_on_alone(OTHER, out, Ordered::Here, under_way.iter())
        .unwrap();
    absent.went_out(OTHER, named(1), under_way.iter()).unwrap();
    for change in &under_way {
        absent.note(change).unwrap();
    }
    // The partner received the first change before the partition. It then gets a retry of the
    // second, and a different request on the slot of the third.
    partner
        .goes_on_alone(ME, out, Ordered::There, under_way[..1].iter())
        .unwrap();
    partner.note(&asked(9, 16)).unwrap();
    let other = Change {
        seq: 71,
        ..asked(10, 17)
    };
    partner.note(&other).unwrap();
    let killed = Absent::written_by(store, ME, absent.writer().clone());
    assert_eq!(changed(&killed), [15, 16, 17], "after a restart, all in-flight changes count as standalone changes");

    let made = partner.made(ME, &absent.unanswered(OTHER));
    absent
        .partner_lives_as(OTHER, PARTNERS_LIFE, 40, &made)
        .unwrap();
    assert_eq!(changed(&absent), [17]);
    assert!(absent.unanswered(OTHER).is_empty());
}
