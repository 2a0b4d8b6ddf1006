//! Tests which tracking state survives a power loss.

use std::path::Path;
use std::sync::Arc;

use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{FsyncStep, WriteStep};

use super::super::*;

const PARTNER: BrickId = BrickId(2);
const EPOCH: EpochRef = EpochRef { number: 3, id: 33 };
const FILE: Gfid = Gfid { hi: 1, lo: 7 };

fn write(number: u64, offset: u64, sync: bool) -> Change {
    let step = WriteStep {
        gfid: Some(FILE),
        offset,
        len: 10,
        sync,
        ..Default::default()
    };
    Change {
        number,
        step: Some(Step::Write(step)),
        ..Default::default()
    }
}

fn fsync(number: u64) -> Change {
    let step = FsyncStep {
        gfid: Some(FILE),
        ..Default::default()
    };
    Change {
        number,
        step: Some(Step::Fsync(step)),
        ..Default::default()
    }
}

/// Returns the store and tracker of a replica whose partner has just been evicted.
fn with_evicted_partner(dir: &Path) -> (Arc<MemBrick>, HealTracker) {
    let store = Arc::new(MemBrick::new(Tree::new()));
    let absent = HealTracker::new(store.clone(), BrickId(1), dir);
    absent.track_partner(PARTNER, 0);
    absent
        .on_partner_evicted(PARTNER, EPOCH, [].iter())
        .unwrap();
    (store, absent)
}

/// Returns the offset of the test file's first range that would still be dirty after a power loss
/// now.
fn dirty_offset_after_power_loss(store: &MemBrick) -> Option<u64> {
    let left = Arc::new(store.after_power_cut());
    let writer = PageCacheId {
        boot: "another".to_owned(),
        mount: 1,
    };
    let loaded = HealLog::load(
        left,
        PARTNER,
        &writer,
        Some(EPOCH),
        CompareScope::DirtySpans,
    )
    .unwrap();
    let (dirty, _) = loaded.expect("the heal log was created durably");
    dirty.with_records(|dirty| dirty.pending_range(FILE, 0).map(|range| range.start))
}

#[test]
fn fsync_also_syncs_the_heal_log_of_an_offline_replica() {
    let dir = tempfile::tempdir().unwrap();
    let (store, absent) = with_evicted_partner(dir.path());
    absent.record_change(&write(1, 500, false)).unwrap();
    assert_eq!(dirty_offset_after_power_loss(&store), None);
    absent.record_change(&fsync(2)).unwrap();
    assert_eq!(dirty_offset_after_power_loss(&store), Some(500));
    absent.record_change(&write(3, 0, true)).unwrap();
    assert_eq!(dirty_offset_after_power_loss(&store), Some(0));
}

#[test]
fn partner_sync_points_survive_a_restart_and_expose_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let (_, absent) = with_evicted_partner(dir.path());
    absent.confirm_recorded_sync(PARTNER, 40);
    absent.check_rollback(PARTNER, 40).unwrap();
    let dirty = absent.heal_log(PARTNER).unwrap();
    assert_eq!(
        dirty.with_records(|dirty| dirty.comparison_generation()),
        None
    );
    let known = partners_from_stored_state(&StoredState {
        recorded: absent.recorded_syncs(),
        ..StoredState::default()
    });
    assert_eq!(known[&PARTNER].recorded, 40);
    absent.check_rollback(PARTNER, 39).unwrap();
    assert!(
        dirty
            .with_records(|dirty| dirty.comparison_generation())
            .is_some()
    );
    assert_eq!(dirty.with_records(|dirty| dirty.scope()), CompareScope::All);
}

#[test]
fn emptied_brick_requires_a_full_comparison() {
    let dir = tempfile::tempdir().unwrap();
    let (_, absent) = with_evicted_partner(dir.path());
    absent.require_full_comparison(PARTNER).unwrap();
    let dirty = absent.heal_log(PARTNER).unwrap();
    assert_eq!(dirty.with_records(|dirty| dirty.scope()), CompareScope::All);
}
