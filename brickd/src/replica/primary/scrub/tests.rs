//! Tests of scrub repairs, and of their dirty records when a replica is evicted.

use std::sync::Mutex;

use bytes::Bytes;
use mortar_common::SessionId;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, EpochRef, HealDataStep, SetXattrStep, WriteStep};

use super::rig::{Copy, OTHER, THIRD, file, wait_until};
use super::*;
use crate::brick::Reserve;
use crate::replica::core::WaitFor;
use crate::replica::keys::keys_of;
use crate::replica::primary::order::Origin;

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
fn an_fsync_does_not_overtake_a_write_that_is_not_applied_here_yet() {
    let copy = Copy::with_others(&[]);
    let replica = &copy.replica;
    let gfid = file();
    copy.has_file(gfid, 5, &[(0, b"right")]);
    // A client's write is ordered, but its thread has not applied it yet.
    let step = write(gfid, b"newer");
    let pass = replica.gate.enter(keys_of(&step, SessionId(7)));
    let (numbered, waiter) = replica
        .order(
            &mut |_| Some(step.clone()),
            Bytes::from_static(b"newer"),
            Origin::default(),
            WaitFor::Everyone,
            PATIENCE,
        )
        .unwrap();
    let last = || replica.lock_core().last_number();
    let ordered = numbered.change.number;
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| copy.scrubber().sync(gfid));
        wait_until("the fsync is blocked or ordered", || {
            replica.gate.waiting() == 1 || last() > ordered
        });
        assert_eq!(last(), ordered, "the fsync overtook an unapplied write");
        replica.finish(&numbered, &waiter, Some(pass)).unwrap();
        syncing.join().unwrap().unwrap();
    });
    assert_eq!(last(), ordered + 1);
    assert_eq!(copy.read(gfid, 0, 5), b"newer");
}

/// Evicts the other replica and returns the first dirty range of file `gfid` in its heal log.
fn lacked(copy: &Copy, gfid: Gfid) -> Option<Range<u64>> {
    let absent = &copy.replica.absent;
    absent
        .went_out(OTHER, EpochRef::default(), [].iter())
        .unwrap();
    let marks = absent.marks(OTHER).expect("marks");
    assert!(marks.look(|marks| marks.everything()).is_none());
    marks.look(|marks| marks.pending_range(gfid, 0))
}

#[test_macros::needs_root]
#[test]
fn what_a_repair_changed_is_marked_for_a_copy_that_goes_out() {
    let copy = Copy::with_others(&[]);
    let gfid = file();
    copy.has_file(gfid, 8, &[(0, b"rightXXX")]);
    let capability = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let set = SetXattrStep {
        gfid: Some(gfid),
        name: Bytes::from_static(b"security.capability"),
        value: Bytes::from_static(capability),
        ..Default::default()
    };
    copy.apply(Step::Setxattr(set), &[]);
    let before = copy.replica.store().heal_object(gfid).unwrap();
    let scrubber = copy.scrubber();
    scrubber
        .repair(gfid, &(5..8), Bytes::from_static(b"YYY"))
        .unwrap();
    assert_eq!(copy.read(gfid, 0, 9), b"rightYYY");
    assert_eq!(lacked(&copy, gfid), Some(5..8));
    let after = copy.replica.store().heal_object(gfid).unwrap();
    assert_eq!(
        plain_sum(&after),
        plain_sum(&before),
        "the repair must change only the data"
    );
    let counter =
        |whole: mortar_proto::data::HealObjectStep| whole.object.unwrap_or_default().data_counter;
    assert!(counter(after) > counter(before), "the data counter must rise to invalidate caches");
}

#[test_macros::needs_root]
#[test]
fn what_is_given_is_marked_to_the_end_for_a_copy_that_went_out_meanwhile() {
    let copy = Copy::with_others(&[]);
    let gfid = file();
    copy.has_file(gfid, 300 << 10, &[(0, &[b'c'; 300 << 10])]);
    let mut scrubber = copy.scrubber();
    // Simulate an epoch change during the scrub.
    scrubber.epoch += 1;
    let given = scrubber.give_mine(&Differing {
        gfid,
        ranges: vec![0..100, 10 << 10..300 << 10],
    });
    assert!(matches!(given, Err(ScrubError::Changed)), "{given:?}");
    assert_eq!(lacked(&copy, gfid), Some(0..100));
    let marks = copy.replica.absent.marks(OTHER).expect("marks");
    let next = marks.look(|marks| marks.pending_range(gfid, 100));
    assert_eq!(next, Some(10 << 10..300 << 10));
}

/// A mock that saves no versions and records the ranges that it was called with.
#[derive(Default)]
struct Asked(Mutex<Vec<Vec<Range<u64>>>>);

impl KeepVersions for Asked {
    fn keep(&self, _: &Scrubber<'_>, differing: &Differing) -> Result<(), ScrubError> {
        self.0.lock().unwrap().push(differing.ranges.clone());
        Ok(())
    }
}

#[test_macros::needs_root]
#[test]
fn a_file_that_differs_throughout_is_settled_in_bounded_parts() {
    const PART: u64 = PIECES_MAX as u64 * FINE_SUM_BYTES;
    const SIZE: u64 = PART + 2 * SUM_BYTES;
    let other = Copy::new(OTHER, Reserve::default());
    let copy = Copy::with_others(&[&other]);
    let gfid = file();
    let mine = vec![b'm'; SIZE as usize];
    let theirs = vec![b't'; SIZE as usize];
    copy.has_file(gfid, SIZE, &[(0, &mine)]);
    other.has_file(gfid, SIZE, &[(0, &theirs)]);
    let (scrubber, asked) = (copy.scrubber(), Asked::default());
    scrubber
        .compare(gfid, Checksums::default(), &asked)
        .unwrap();
    let asked = asked.0.into_inner().unwrap();
    assert_eq!(asked.len(), 2);
    assert_eq!(asked.concat(), [0..PART, PART..SIZE]);
}

#[test_macros::needs_root]
#[test]
fn a_comparison_of_a_set_that_changed_repairs_nothing_more() {
    let others = [OTHER, THIRD].map(|id| Copy::new(id, Reserve::default()));
    let copy = Copy::with_others(&[&others[0], &others[1]]);
    let gfid = file();
    copy.has_file(gfid, 5, &[(0, b"wrong")]);
    for other in &others {
        other.has_file(gfid, 5, &[(0, b"right")]);
    }
    let mut scrubber = copy.scrubber();
    scrubber.epoch += 1;
    let (mut seen, what) = (Seen::default(), vec![What::Bytes(0..5)]);
    let looked = scrubber.look_again(gfid, what.clone(), &mut seen, &Asked::default());
    assert!(matches!(looked, Err(ScrubError::Changed)), "{looked:?}");
    assert_eq!(copy.read(gfid, 0, 5), b"wrong");
    // With the epoch unchanged, the same replicas are repaired.
    scrubber.epoch -= 1;
    scrubber
        .compare(gfid, Checksums::default(), &Asked::default())
        .unwrap();
    assert_eq!(copy.read(gfid, 0, 5), b"right");
    assert_eq!(scrubber.scrub.counts(), (0, 1));
}

/// Simulates bit rot: overwrites one byte at `offset` without changing the data counter.
fn rot(copy: &Copy, gfid: Gfid, offset: u64) {
    let step = HealDataStep {
        gfid: Some(gfid),
        offset,
        len: 1,
        ..Default::default()
    };
    copy.apply(Step::HealData(step), b"x");
}

#[test_macros::needs_root]
#[test]
fn a_checksum_decides_between_two_copies_only_for_the_version_that_it_is_of() {
    const SIZE: u64 = 3 * SUM_BYTES;
    for other_has_changed in [false, true] {
        let other = Copy::new(OTHER, Reserve::default());
        let copy = Copy::with_others(&[&other]);
        let (gfid, content) = (file(), vec![b'c'; SIZE as usize]);
        for copy in [&copy, &other] {
            copy.has_file(gfid, SIZE, &[(0, &content)]);
        }
        let asked = Asked::default();
        copy.scrubber().compare_all(&asked).unwrap();
        let bucket = crate::brick::store::handle_bucket(gfid);
        let stored = [&copy, &other].map(|copy| copy.replica.store().load_sums(bucket));
        assert_eq!(stored[0], stored[1]);
        assert_eq!(stored[0][0].sums.len(), 3);
        rot(&copy, gfid, 7);
        if other_has_changed {
            let change = Change {
                number: 2,
                step: Some(write(gfid, b"c")),
                ..Default::default()
            };
            other.replica.store().apply(&change, b"c").unwrap();
        }
        copy.scrubber().compare_all(&asked).unwrap();
        let (byte, conflicts) = (copy.read(gfid, 7, 1), asked.0.into_inner().unwrap().len());
        match other_has_changed {
            false => assert_eq!((&byte[..], conflicts), (&b"c"[..], 0)),
            true => assert_eq!((&byte[..], conflicts), (&b"x"[..], 1)),
        }
    }
}

#[test_macros::needs_root]
#[test]
fn a_scheduled_scrub_compares_only_what_is_new_or_due() {
    let other = Copy::new(OTHER, Reserve::default());
    let copy = Copy::with_others(&[&other]);
    let compared = |interval| {
        let mut scrubber = copy.scrubber();
        scrubber.scrub = Arc::new(Scrub::with(vec![OTHER], Extent::Due(interval)));
        scrubber.compare_all(&Asked::default()).unwrap();
        scrubber.scrub.counts().0
    };
    let day = Duration::from_secs(86_400);
    assert_eq!([day, day].map(compared), [1, 0], "the root");
    let gfid = file();
    for copy in [&copy, &other] {
        copy.has_file(gfid, 5, &[(0, b"right")]);
    }
    assert_eq!([day, day, Duration::ZERO].map(compared), [1, 0, 2]);
}

#[test]
fn neighbouring_ranges_are_one() {
    let mut ranges = Vec::new();
    for range in [0..10, 10..20, 30..40, 40..41, 50..60] {
        add_range(&mut ranges, range);
    }
    assert_eq!(ranges, [0..20, 30..41, 50..60]);
}
