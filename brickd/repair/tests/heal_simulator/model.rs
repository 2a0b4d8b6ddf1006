//! Tests of dirty records against a naive model, and randomized outages and heals of a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use brickd_repair::heal::dirty::{DIRTY_RECORDS_MAX, DirtyRecords, DirtyState};
use brickd_repair::heal::footprint::{Footprint, StaleMetadata, for_each_footprint};
use brickd_repair::heal::links::EntryBinding;
use brickd_repair::heal::record::DirtyBatch;
use brickd_repair::heal::{CompareScope, DirtySpans, HealLog, LogTrust, PageCacheId};
use brickd_store::brick::Store;
use brickd_store::memory::mem_brick::MemBrick;
use brickd_store::memory::tree::Tree;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, FreeStep};

use super::changes::{Random, random_step};
use super::rig::{EPOCH, PARTNER, Rig, writer};

/// The change number in which the entry was sent (`None`: pending), and its object before the first
/// change and after the last.
type NaiveName = (Option<u64>, Option<Gfid>, Option<Gfid>);

/// A model that stores every dirty record separately. Data is tracked per grain up to a limit that
/// no random change reaches, which also stands for everything beyond it.
#[derive(Default, Clone)]
struct Naive {
    /// The change number in which the attributes were sent (`None`: pending), and the stale part.
    objects: BTreeMap<Gfid, (Option<u64>, StaleMetadata)>,
    names: BTreeMap<(Gfid, Vec<u8>), NaiveName>,
    bytes: BTreeMap<(Gfid, u64), Option<u64>>,
}

const GRAIN: u64 = 500;
const LAST: u64 = 100_000;

fn grains(gfid: Gfid, start: u64, end: u64) -> impl Iterator<Item = (Gfid, u64)> {
    (start / GRAIN..end.min(LAST).div_ceil(GRAIN)).map(move |at| (gfid, at))
}

impl Naive {
    fn add(&mut self, change: &Change) {
        for_each_footprint(change, &mut |touch| match touch {
            Footprint::Object(gfid, lacks) => {
                let lacks = self
                    .objects
                    .get(&gfid)
                    .map_or(lacks, |(_, before)| lacks.max(*before));
                self.objects.insert(gfid, (None, lacks));
            }
            Footprint::Name(parent, name, EntryBinding::Known { before, after }) => {
                let key = (parent, name.to_vec());
                let first = match self.names.get(&key) {
                    Some((None, first, _)) => *first,
                    _ => before,
                };
                self.names.insert(key, (None, first, after));
            }
            Footprint::Name(_, _, EntryBinding::Unknown) => {
                panic!("a change always knows the old and new object of an entry")
            }
            Footprint::Bytes(gfid, range) => {
                self.bytes
                    .extend(grains(gfid, range.start, range.end).map(|key| (key, None)));
            }
            Footprint::Reads(..) | Footprint::Requires(_) | Footprint::Unlinks(_) => {}
        });
    }

    fn touches(&self, change: &Change) -> bool {
        let mut found = false;
        let blocked = |gfid| self.objects.get(&gfid) == Some(&(None, StaleMetadata::Attributes));
        let bytes = |gfid, range: &std::ops::Range<u64>| {
            grains(gfid, range.start, range.end).any(|key| self.bytes.get(&key) == Some(&None))
        };
        for_each_footprint(change, &mut |touch| {
            found |= match touch {
                Footprint::Object(gfid, _) | Footprint::Requires(gfid) => blocked(gfid),
                Footprint::Name(parent, name, _) => {
                    matches!(self.names.get(&(parent, name.to_vec())), Some((None, ..)))
                }
                Footprint::Bytes(gfid, range) => bytes(gfid, &range),
                Footprint::Reads(gfid, range) => blocked(gfid) || bytes(gfid, &range),
                Footprint::Unlinks(gfid) => {
                    self.names
                        .iter()
                        .any(|((parent, _), (state, first, last))| {
                            let concerns =
                                *parent == gfid || *first == Some(gfid) || *last == Some(gfid);
                            concerns && state.is_none()
                        })
                }
            }
        });
        found
    }

    fn synced(&mut self, up_to: u64) {
        let stays = |state: &Option<u64>| state.is_none_or(|number| number > up_to);
        self.objects.retain(|_, (state, _)| stays(state));
        self.names.retain(|_, (state, ..)| stays(state));
        self.bytes.retain(|_, state| stays(state));
    }
}

/// Rounds a change's offsets and lengths down to whole grains, so that the model is exact.
fn aligned(mut change: Change) -> Change {
    use mortar_proto::data::change::Step;
    let down = |value: &mut u64| *value = *value / GRAIN * GRAIN;
    match &mut change.step {
        Some(Step::Write(step)) => {
            down(&mut step.offset);
            step.len = step.len / GRAIN as u32 * GRAIN as u32;
        }
        Some(Step::Setattr(step)) => step.size.iter_mut().for_each(down),
        Some(Step::Fallocate(step)) => [&mut step.offset, &mut step.len].into_iter().for_each(down),
        Some(Step::CopyRange(step)) => {
            [&mut step.from_offset, &mut step.to_offset, &mut step.len]
                .into_iter()
                .for_each(down);
        }
        _ => {}
    }
    change
}

fn random_change(random: &mut Random, tree: &mut Tree, number: u64) -> Change {
    let (step, payload) = random_step(random, tree);
    let change = Change {
        number,
        step: Some(step),
        ..Default::default()
    };
    let _refused = tree.apply(&change, &payload);
    aligned(change)
}

#[test]
fn dirty_records_match_a_naive_model() {
    for seed in 0..30 {
        let (mut random, mut tree) = (Random(seed), Tree::new());
        let (mut dirty, mut naive) = (DirtyRecords::new(), Naive::default());
        let mut written = DirtyRecords::new();
        for number in 1..600 {
            let change = random_change(&mut random, &mut tree, number);
            assert_eq!(
                dirty.blocks_change(&change),
                naive.touches(&change),
                "seed {seed}: {change:?}"
            );
            if random.below(3) > 0 {
                written.restore(&dirty.add(&change));
                naive.add(&change);
            }
            send_some(&mut random, &mut dirty, &mut naive, number);
            if random.below(40) == 0 {
                dirty.drop_synced(number - 10.min(number));
                naive.synced(number - 10.min(number));
            }
            assert_eq!(dirty.is_empty(), naive_is_empty(&naive), "seed {seed}");
        }
        let probe = random_change(&mut random, &mut tree, 1_000);
        if naive.touches(&probe) {
            assert!(
                written.blocks_change(&probe),
                "a dirty record was not journaled: {probe:?}"
            );
        }
        let mut again = DirtyRecords::new();
        dirty
            .to_batches()
            .iter()
            .for_each(|record| again.restore(record));
        dirty.reset();
        assert_eq!(
            again.len(),
            again
                .to_batches()
                .iter()
                .map(DirtyBatch::len)
                .sum::<usize>()
        );
        for _ in 0..200 {
            let probe = random_change(&mut random, &mut tree, 1_000);
            assert_eq!(dirty.blocks_change(&probe), again.blocks_change(&probe));
        }
    }
}

fn naive_is_empty(naive: &Naive) -> bool {
    naive.objects.is_empty() && naive.names.is_empty() && naive.bytes.is_empty()
}

/// Marks a random part of one pending object as sent in both the records and the model, as a healer
/// would.
fn send_some(random: &mut Random, dirty: &mut DirtyRecords, naive: &mut Naive, number: u64) {
    let Some(gfid) = dirty.oldest_pending(3).last().copied() else {
        return;
    };
    match random.below(3) {
        0 => {
            dirty.set_attributes_sent(gfid, DirtyState::Sent(number));
            if let Some(state) = naive.objects.get_mut(&gfid) {
                *state = (Some(number), StaleMetadata::Times);
            }
        }
        1 => {
            for (name, _) in dirty.pending_entries(gfid, b"", 3) {
                dirty.set_entry_sent(gfid, &name, number);
                if let Some((state, ..)) = naive.names.get_mut(&(gfid, name)) {
                    *state = Some(number);
                }
            }
        }
        _ => {
            let (start, end) = (
                random.below(100) * GRAIN,
                100 * GRAIN + random.below(150) * GRAIN,
            );
            dirty.set_range_sent(gfid, start..end, number);
            let last = end >= LAST;
            for key in grains(gfid, start, end) {
                if let Some(state) = naive.bytes.get_mut(&key)
                    && state.is_none()
                {
                    *state = Some(number);
                }
            }
            if last {
                dirty.set_range_sent(gfid, LAST..u64::MAX, number);
            }
        }
    }
}

#[test]
fn coarsening_at_the_record_limit_loses_nothing() {
    let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
    let mut written = DirtyRecords::new();
    let gfid = |number: u64| Gfid { hi: number, lo: 2 };
    for number in 0..DIRTY_RECORDS_MAX as u64 + 5_000 {
        let name = format!("n{number}");
        dirty.mark(
            Footprint::Name(gfid(number % 100), name.as_bytes(), EntryBinding::Unknown),
            &mut record,
        );
        assert!(dirty.len() <= DIRTY_RECORDS_MAX);
        if record.len() > 1_000 {
            written.restore(&std::mem::take(&mut record));
        }
    }
    written.restore(&std::mem::take(&mut record));
    assert!(
        dirty.comparison_generation().is_none(),
        "whole-directory records suffice here"
    );
    for number in 0..100 {
        assert!(
            dirty.pending_parts(gfid(number)).any() && written.pending_parts(gfid(number)).any()
        );
    }
    let free = FreeStep {
        gfid: Some(gfid(777)),
        lost_path: None,
    };
    let freed = Change {
        step: Some(Step::Free(free)),
        ..Default::default()
    };
    assert!(
        dirty.blocks_change(&freed),
        "any of the directories may have linked the object"
    );
    for number in 0..DIRTY_RECORDS_MAX as u64 + 5_000 {
        dirty.mark(
            Footprint::Object(gfid(number), StaleMetadata::Times),
            &mut record,
        );
        assert!(dirty.len() <= DIRTY_RECORDS_MAX);
    }
    assert!(dirty.comparison_generation().is_some() && record.everything);
}

#[test]
fn journal_is_trusted_only_for_the_same_epoch_and_mount() {
    let rig = Rig::new(Tree::new(), 1);
    rig.random_changes(200);
    let load = |writer: &PageCacheId, epoch| {
        HealLog::load(
            rig.source.clone(),
            PARTNER,
            writer,
            epoch,
            CompareScope::DirtySpans,
        )
        .unwrap()
        .unwrap()
    };
    let (found, trust) = load(&writer(), Some(EPOCH));
    assert_eq!(trust, LogTrust::Complete);
    let gfids: BTreeSet<Gfid> = found
        .with_records(|dirty| dirty.oldest_pending(10_000))
        .into_iter()
        .collect();
    let expected: BTreeSet<Gfid> = rig
        .heal_log
        .with_records(|dirty| dirty.oldest_pending(10_000))
        .into_iter()
        .collect();
    assert_eq!(gfids, expected);
    let other = mortar_proto::data::EpochRef { id: 34, ..EPOCH };
    assert!(matches!(
        load(&writer(), Some(other)).1,
        LogTrust::MaybeIncomplete(_)
    ));
    let (found, trust) = load(
        &PageCacheId {
            mount: 8,
            ..writer()
        },
        None,
    );
    assert!(matches!(trust, LogTrust::MaybeIncomplete(_)));
    assert!(found.with_records(|dirty| dirty.comparison_generation().is_some()));
    rig.heal_log.discard().unwrap();
    assert!(
        HealLog::load(
            rig.source.clone(),
            PARTNER,
            &writer(),
            None,
            CompareScope::All
        )
        .unwrap()
        .is_none()
    );
}

/// Simulates one outage: `absent` random changes while the target is offline, then a heal under
/// `live` client changes. If `lossy`, the target also crashes during the heal. Asserts that the
/// replicas end up identical.
fn run_outage(seed: u64, absent: usize, live: usize, lossy: bool) -> Rig {
    let rig = Rig::new(Tree::new(), seed);
    rig.random_changes(100);
    // Both replicas start from this state.
    let tree = rig.source.tree.lock().clone();
    rig.set_target_tree(tree);
    rig.random_changes(absent);
    {
        let mut line = rig.line.lock();
        line.live_left = live;
        line.lost_in = lossy.then(|| line.random.below(200) as usize);
    }
    rig.heal();
    rig.assert_equal();
    rig
}

#[test]
fn changes_made_while_the_replica_was_offline_are_healed() {
    for seed in 0..40 {
        run_outage(seed, 400, 0, false);
    }
}

#[test]
fn heal_completes_under_live_changes() {
    for seed in 100..140 {
        let rig = run_outage(seed, 300, 600, false);
        assert!(rig.line.lock().number > 300);
    }
}

#[test]
fn healing_may_be_interrupted_anywhere() {
    for seed in 200..280 {
        run_outage(seed, 200, 400, true);
    }
}

/// The target has no heal log and an entirely different history.
#[test]
fn replica_with_unknown_history_is_healed_by_comparison() {
    for seed in 300..360 {
        let rig = Rig::new(Tree::new(), seed);
        rig.random_changes(150);
        let mut theirs = rig.source.tree.lock().clone();
        let mut random = Random(seed * 7);
        for number in 0..seed % 3 * 150 {
            let (step, payload) = random_step(&mut random, &theirs);
            let _refused = theirs.apply(
                &Change {
                    number,
                    step: Some(step),
                    ..Default::default()
                },
                &payload,
            );
        }
        rig.random_changes(150);
        rig.set_target_tree(if seed % 4 == 0 { Tree::new() } else { theirs });
        rig.heal_log.require_comparison(CompareScope::All).unwrap();
        {
            let mut line = rig.line.lock();
            line.live_left = 200;
            line.lost_in = (seed % 2 == 0).then(|| line.random.below(200) as usize);
        }
        rig.heal();
        rig.assert_equal();
    }
}

#[test]
fn after_both_lose_power_only_dirty_spans_need_comparing() {
    let (mut compared, mut objects) = (0, 0);
    for seed in 0..60 {
        let rig = Rig::new(Tree::new(), seed);
        rig.random_changes(300);
        let mut theirs = rig.source.tree.lock().clone();
        let mut random = Random(seed * 7 + 1);
        let (ours, noted) = (
            DirtySpans::new(rig.source.clone()),
            Arc::new(MemBrick::new(Tree::new())),
        );
        let touched = DirtySpans::new(noted.clone());
        // Each replica applies changes that the other does not, and keeps them through its power
        // failure.
        for number in 1..1 + seed % 4 * 4 {
            let now_ms = number * 10_000;
            let (step, payload) = random_step(&mut random, &theirs);
            let change = Change {
                number,
                step: Some(step),
                ..Default::default()
            };
            touched.mark_before_apply(&change, now_ms).unwrap();
            let _refused = theirs.apply(&change, &payload);
            let (step, payload) = random_step(&mut random, &rig.source.tree.lock());
            let change = Change {
                number,
                step: Some(step.clone()),
                ..Default::default()
            };
            ours.mark_before_apply(&change, now_ms).unwrap();
            let _refused = rig.change(step, &payload);
        }
        rig.set_target_tree(theirs);
        let codes = noted.read_dirty_spans().unwrap().unwrap();
        let codes: Vec<u32> = codes.into_iter().map(|(_, code)| code).collect();
        rig.target.replace_dirty_spans(&codes).unwrap();
        rig.heal_log
            .require_comparison(CompareScope::DirtySpans)
            .unwrap();
        rig.line.lock().live_left = (seed % 3 * 50) as usize;
        objects += rig.source.tree.lock().nodes.len() as u64;
        compared += rig.heal().compared();
        rig.assert_equal();
    }
    assert!(
        compared < objects / 2,
        "{compared} of {objects} objects were compared"
    );
}

#[test]
fn replica_without_a_span_file_is_compared_in_full() {
    let rig = Rig::new(Tree::new(), 5);
    rig.random_changes(100);
    rig.set_target_tree(Tree::new());
    rig.target.remove_span_file();
    rig.heal_log
        .require_comparison(CompareScope::DirtySpans)
        .unwrap();
    rig.heal();
    rig.assert_equal();
}
