//! Tests of healing a target that is low on disk space.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use brickd_repair::heal::{CompareScope, DirtyRecords, HealLog};
use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, SetAttrStep};

use super::rig::{EPOCH, PARTNER, Rig, WAITS, writer};

/// Returns the extra bytes and objects that a target needs during a heal, because a new file is
/// written before the old one is freed.
fn slack(tree: &Tree) -> (u64, u64) {
    let largest = tree.nodes.values().map(|node| node.data.len()).max();
    (largest.unwrap_or(0) as u64, 2)
}

/// Creates a rig in which both replicas hold random files and the source then changes while the
/// target is offline.
fn rig_after_outage(seed: u64) -> Rig {
    let rig = Rig::new(Tree::new(), seed);
    rig.random_changes(150);
    let tree = rig.source.tree.lock().clone();
    rig.set_target_tree(tree);
    rig.random_changes(300);
    rig
}

/// The target's disk is full of files that were deleted on the source. They must be freed before
/// new data is sent, or the heal would deadlock.
#[test]
fn full_target_is_healed_with_minimal_extra_space() {
    for seed in 0..20 {
        let rig = rig_after_outage(seed);
        let (source, target) = (
            rig.source.tree.lock().clone(),
            rig.target.tree.lock().clone(),
        );
        let (taken, before) = (source.space_used(), target.space_used());
        let slack = slack(&source);
        rig.line.lock().capacity = Some((
            taken.0.max(before.0) + slack.0,
            taken.1.max(before.1) + slack.1,
        ));
        rig.heal();
        rig.assert_equal();
        let waited = rig.line.lock().waited;
        assert!(
            waited < WAITS,
            "seed {seed}: the heal waited although the target had enough space"
        );
    }
}

#[test]
fn heal_waits_for_space_and_resumes_automatically() {
    for seed in 100..110 {
        let rig = rig_after_outage(seed);
        let taken = rig.source.tree.lock().space_used();
        let before = rig.target.tree.lock().space_used();
        rig.line.lock().capacity = Some((taken.0 / 2, taken.1.max(before.1) + 2));
        rig.heal();
        rig.assert_equal();
        let line = rig.line.lock();
        assert!(line.waited >= WAITS || taken.0 == 0, "seed {seed}");
    }
}

/// A dirty record is in memory but its journal write failed with ENOSPC. Marking it again must not
/// treat it as journaled.
#[test]
fn dirty_records_are_journaled_after_enospc_clears() {
    let store = Arc::new(MemBrick::new(Tree::new()));
    let begun = HealLog::create(
        store.clone(),
        PARTNER,
        EPOCH,
        &writer(),
        DirtyRecords::new(),
    );
    let heal_log = begun.unwrap();
    let change = Change {
        number: 1,
        step: Some(Step::Setattr(SetAttrStep {
            gfid: Some(Gfid::ROOT),
            ..SetAttrStep::default()
        })),
        ..Change::default()
    };
    store.is_full.store(true, Ordering::Relaxed);
    assert!(heal_log.mark(&change).unwrap_err().is_out_of_resources());
    store.is_full.store(false, Ordering::Relaxed);
    heal_log.mark(&change).unwrap();
    let written = HealLog::load(store, PARTNER, &writer(), None, CompareScope::All);
    let (written, _) = written.unwrap().expect("the dirty records are journaled");
    assert!(written.with_records(|written| written.blocks_change(&change)));
}

/// The records span several batches, and the journal rejects the first.
#[test]
fn enospc_drops_none_of_many_dirty_records() {
    const OBJECTS: u64 = 2_500;
    let mut records = DirtyRecords::new();
    for number in 1..=OBJECTS {
        records.add(&Change {
            number,
            step: Some(Step::Setattr(SetAttrStep {
                gfid: Some(Gfid { hi: 7, lo: number }),
                ..SetAttrStep::default()
            })),
            ..Change::default()
        });
    }
    for add in [HealLog::on_target_lost, HealLog::merge_all] {
        let store = Arc::new(MemBrick::new(Tree::new()));
        let empty = DirtyRecords::new();
        let heal_log = HealLog::create(store.clone(), PARTNER, EPOCH, &writer(), empty).unwrap();
        store.is_full.store(true, Ordering::Relaxed);
        assert!(add(&heal_log, &records).unwrap_err().is_out_of_resources());
        store.is_full.store(false, Ordering::Relaxed);
        heal_log.make_durable().unwrap();
        let written = HealLog::load(store, PARTNER, &writer(), None, CompareScope::All);
        let (written, _) = written.unwrap().expect("the dirty records are journaled");
        let objects = written.with_records(|written| written.oldest_pending(usize::MAX).len());
        assert_eq!(objects as u64, OBJECTS);
    }
}
