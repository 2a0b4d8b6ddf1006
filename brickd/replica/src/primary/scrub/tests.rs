//! Tests of scrub repairs, and of their dirty records when a replica is evicted.

use brickd_namespace::Origin;
use brickd_namespace::keys::keys_of;
use brickd_store::brick::Reserve;
use bytes::Bytes;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, EpochRef, HealDataStep, SetXattrStep, WriteStep};
use mortar_sys::Mutex;

use super::test_fixture::{OTHER, THIRD, TestReplica, file, wait_until};
use super::*;
use crate::core::WaitFor;

fn write(gfid: Gfid, bytes: &[u8]) -> Step {
    Step::Write(WriteStep {
        gfid: Some(gfid),
        offset: 0,
        len: bytes.len() as u32,
        ..Default::default()
    })
}

#[test_macros::needs_root]
#[test]
fn a_change_that_was_planned_in_an_earlier_tenure_is_not_ordered() {
    let node = TestReplica::with_others(&[]);
    let (replica, gfid) = (&node.replica, file());
    node.create_file(gfid, 5, &[(0, b"newer")]);
    let step = write(gfid, b"stale");
    let order = || {
        let (payload, origin) = (Bytes::from_static(b"stale"), Origin::default());
        let mut step_at = |_| Some(step.clone());
        replica.order(
            &mut step_at,
            payload,
            origin,
            WaitFor::Everyone,
            ORDER_TIMEOUT,
        )
    };
    // The default tenure precedes the first.
    let outdated = replica
        .scheduler
        .acquire(keys_of(&step))
        .in_tenure(Default::default());
    assert!(order().is_err(), "an outdated change was ordered");
    drop(outdated);
    let guard = replica.lock_keys(keys_of(&step));
    let (numbered, waiter) = order().unwrap();
    replica
        .complete_change(&numbered, &waiter, Some(guard))
        .unwrap();
}

#[test_macros::needs_root]
#[test]
fn fsync_does_not_overtake_an_unapplied_write() {
    let node = TestReplica::with_others(&[]);
    let replica = &node.replica;
    let gfid = file();
    node.create_file(gfid, 5, &[(0, b"right")]);
    // A client's write is ordered, but its thread has not applied it yet.
    let step = write(gfid, b"newer");
    let pass = replica.lock_keys(keys_of(&step));
    let (numbered, waiter) = replica
        .order(
            &mut |_| Some(step.clone()),
            Bytes::from_static(b"newer"),
            Origin::default(),
            WaitFor::Everyone,
            ORDER_TIMEOUT,
        )
        .unwrap();
    let last = || replica.lock_core().last_number();
    let ordered = numbered.change.number;
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| node.scrubber().sync(gfid));
        wait_until("the fsync is blocked or ordered", || {
            replica.scheduler.waiting() == 1 || last() > ordered
        });
        assert_eq!(last(), ordered, "the fsync overtook an unapplied write");
        replica
            .complete_change(&numbered, &waiter, Some(pass))
            .unwrap();
        syncing.join().unwrap().unwrap();
    });
    assert_eq!(last(), ordered + 1);
    assert_eq!(node.read(gfid, 0, 5), b"newer");
}

/// Evicts the other replica and returns the first dirty range of file `gfid` in its heal log.
fn first_dirty_range_after_eviction(node: &TestReplica, gfid: Gfid) -> Option<Range<u64>> {
    let absent = &node.replica.heal_tracker;
    absent
        .on_partner_evicted(OTHER, EpochRef::default(), [].iter())
        .unwrap();
    let dirty = absent.heal_log(OTHER).expect("marks");
    assert!(
        dirty
            .with_records(|dirty| dirty.comparison_generation())
            .is_none()
    );
    dirty.with_records(|dirty| dirty.pending_range(gfid, 0))
}

#[test_macros::needs_root]
#[test]
fn repaired_range_is_marked_dirty_for_an_evicted_replica() {
    let node = TestReplica::with_others(&[]);
    let gfid = file();
    node.create_file(gfid, 8, &[(0, b"rightXXX")]);
    let capability = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let set = SetXattrStep {
        gfid: Some(gfid),
        name: Bytes::from_static(b"security.capability"),
        value: Bytes::from_static(capability),
        ..Default::default()
    };
    node.apply(Step::Setxattr(set), &[]);
    let before = node.replica.store().heal_object(gfid).unwrap();
    let scrubber = node.scrubber();
    scrubber
        .repair(gfid, &(5..8), Bytes::from_static(b"YYY"))
        .unwrap();
    assert_eq!(node.read(gfid, 0, 9), b"rightYYY");
    assert_eq!(first_dirty_range_after_eviction(&node, gfid), Some(5..8));
    let after = node.replica.store().heal_object(gfid).unwrap();
    assert_eq!(
        scrub_sum(&after),
        scrub_sum(&before),
        "the repair must change only the data"
    );
    let counter =
        |whole: mortar_proto::data::HealObjectStep| whole.object.unwrap_or_default().data_counter;
    assert!(
        counter(after) > counter(before),
        "the data counter must rise to invalidate caches"
    );
}

#[test_macros::needs_root]
#[test]
fn overwrite_marks_all_ranges_dirty_despite_an_eviction() {
    let node = TestReplica::with_others(&[]);
    let gfid = file();
    node.create_file(gfid, 300 << 10, &[(0, &[b'c'; 300 << 10])]);
    let mut scrubber = node.scrubber();
    // Simulate an epoch change during the scrub.
    scrubber.epoch += 1;
    let given = scrubber.overwrite_from_primary(&DataMismatch {
        gfid,
        ranges: vec![0..100, 10 << 10..300 << 10],
    });
    assert!(matches!(given, Err(ScrubError::Changed)), "{given:?}");
    assert_eq!(first_dirty_range_after_eviction(&node, gfid), Some(0..100));
    let dirty = node.replica.heal_tracker.heal_log(OTHER).expect("marks");
    let next = dirty.with_records(|dirty| dirty.pending_range(gfid, 100));
    assert_eq!(next, Some(10 << 10..300 << 10));
}

/// A mock that saves no versions and records the ranges that it was called with.
#[derive(Default)]
struct RecordingKeeper(Mutex<Vec<Vec<Range<u64>>>>);

impl KeepVersions for RecordingKeeper {
    fn keep(&self, _: &Scrubber<'_>, differing: &DataMismatch) -> Result<(), ScrubError> {
        self.0.lock().push(differing.ranges.clone());
        Ok(())
    }
}

#[test_macros::needs_root]
#[test]
fn fully_mismatched_file_is_handled_in_bounded_batches() {
    const PART: u64 = PIECES_MAX as u64 * FINE_SUM_BYTES;
    const SIZE: u64 = PART + 2 * SUM_BYTES;
    let other = TestReplica::new(OTHER, Reserve::default());
    let node = TestReplica::with_others(&[&other]);
    let gfid = file();
    let mine = vec![b'm'; SIZE as usize];
    let theirs = vec![b't'; SIZE as usize];
    node.create_file(gfid, SIZE, &[(0, &mine)]);
    other.create_file(gfid, SIZE, &[(0, &theirs)]);
    let (scrubber, keeper) = (node.scrubber(), RecordingKeeper::default());
    scrubber
        .compare(gfid, Checksums::default(), &keeper)
        .unwrap();
    let keeper = keeper.0.into_inner();
    assert_eq!(keeper.len(), 2);
    assert_eq!(keeper.concat(), [0..PART, PART..SIZE]);
}

#[test_macros::needs_root]
#[test]
fn scrub_stops_repairing_after_an_epoch_change() {
    let others = [OTHER, THIRD].map(|id| TestReplica::new(id, Reserve::default()));
    let node = TestReplica::with_others(&[&others[0], &others[1]]);
    let gfid = file();
    node.create_file(gfid, 5, &[(0, b"wrong")]);
    for other in &others {
        other.create_file(gfid, 5, &[(0, b"right")]);
    }
    let mut scrubber = node.scrubber();
    scrubber.epoch += 1;
    let (mut seen, what) = (ObjectFindings::default(), vec![Mismatch::Bytes(0..5)]);
    let looked = scrubber.recheck(gfid, what.clone(), &mut seen, &RecordingKeeper::default());
    assert!(matches!(looked, Err(ScrubError::Changed)), "{looked:?}");
    assert_eq!(node.read(gfid, 0, 5), b"wrong");
    // With the epoch unchanged, the same replicas are repaired.
    scrubber.epoch -= 1;
    scrubber
        .compare(gfid, Checksums::default(), &RecordingKeeper::default())
        .unwrap();
    assert_eq!(node.read(gfid, 0, 5), b"right");
    assert_eq!(scrubber.scrub.counts(), (0, 1));
}

/// Simulates bit rot: overwrites one byte at `offset` without changing the data counter.
fn rot(node: &TestReplica, gfid: Gfid, offset: u64) {
    let step = HealDataStep {
        gfid: Some(gfid),
        offset,
        len: 1,
        ..Default::default()
    };
    node.apply(Step::HealData(step), b"x");
}

#[test_macros::needs_root]
#[test]
fn checksum_breaks_a_tie_only_for_its_own_file_version() {
    const SIZE: u64 = 3 * SUM_BYTES;
    for other_has_changed in [false, true] {
        let other = TestReplica::new(OTHER, Reserve::default());
        let node = TestReplica::with_others(&[&other]);
        let (gfid, content) = (file(), vec![b'c'; SIZE as usize]);
        for node in [&node, &other] {
            node.create_file(gfid, SIZE, &[(0, &content)]);
        }
        let keeper = RecordingKeeper::default();
        node.scrubber().compare_all(&keeper).unwrap();
        let bucket = brickd_store::brick::store::handle_bucket(gfid);
        let stored = [&node, &other].map(|node| node.replica.store().load_checksums(bucket));
        assert_eq!(stored[0], stored[1]);
        assert_eq!(stored[0][0].sums.len(), 3);
        rot(&node, gfid, 7);
        if other_has_changed {
            let change = Change {
                number: 2,
                step: Some(write(gfid, b"c")),
                ..Default::default()
            };
            other.replica.store().apply(&change, b"c").unwrap();
        }
        node.scrubber().compare_all(&keeper).unwrap();
        let (byte, conflicts) = (node.read(gfid, 7, 1), keeper.0.into_inner().len());
        match other_has_changed {
            false => assert_eq!((&byte[..], conflicts), (&b"c"[..], 0)),
            true => assert_eq!((&byte[..], conflicts), (&b"x"[..], 1)),
        }
    }
}

#[test_macros::needs_root]
#[test]
fn a_scheduled_scrub_compares_only_what_is_new_or_due() {
    let other = TestReplica::new(OTHER, Reserve::default());
    let node = TestReplica::with_others(&[&other]);
    let compared = |interval| {
        let mut scrubber = node.scrubber();
        scrubber.scrub = Arc::new(Scrub::new(vec![OTHER], ScrubScope::Due(interval)));
        scrubber.compare_all(&RecordingKeeper::default()).unwrap();
        scrubber.scrub.counts().0
    };
    let day = Duration::from_secs(86_400);
    assert_eq!([day, day].map(compared), [1, 0], "the root");
    let gfid = file();
    for node in [&node, &other] {
        node.create_file(gfid, 5, &[(0, b"right")]);
    }
    assert_eq!([day, day, Duration::ZERO].map(compared), [1, 0, 2]);
}

#[test]
fn adjacent_ranges_are_merged() {
    let mut ranges = Vec::new();
    for range in [0..10, 10..20, 30..40, 40..41, 50..60] {
        add_range(&mut ranges, range);
    }
    assert_eq!(ranges, [0..20, 30..41, 50..60]);
}
