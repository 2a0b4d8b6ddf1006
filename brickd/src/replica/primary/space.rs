//! How much each copy can still take: no change is ordered that a copy's disk has no room for.
//!
//! Disks are not asked for every change. What is ordered is taken off what was measured last, so
//! that a fast writer cannot run into the reserve between two measurements; and a change that
//! would be refused is judged once more by what all copies say when they have applied everything
//! ordered before it: a removal is acknowledged when each copy holds it, and a copy whose disk is
//! busy gives its room back later than that. So does a new primary, which frees no file that lost
//! its last name while clients may still have to say that they have it open.

mod full;
mod healed;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_common::placement::begin::is_nearly_full;
use mortar_proto::data::{BeaconAnswer, DiskSpace, StatFs};

use super::plan::{Space, part_of, smaller, takes_pointers};
use crate::brick::room_on;
use crate::replica::{Replica, now_ms};

/// What is known of this copy's disk is asked for again after this.
const MEASURED_AGE: Duration = Duration::from_millis(100);
/// How long a change that finds no room waits for earlier ones to be applied everywhere and then to
/// hear of the other copies' disks: a copy that takes longer is put out of the set.
const NEWS_WITHIN: Duration = Duration::from_secs(10);
/// Between two looks for such news.
const NEWS_POLL: Duration = Duration::from_millis(20);

/// What is known of all copies' disks.
#[derive(Default)]
pub struct Disks {
    inner: Mutex<Inner>,
    /// Why this copy closed itself, if it is to start again by itself.
    closed: Mutex<Option<ClosedFor>>,
}

/// Why a copy closed itself that starts again by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClosedFor {
    /// Its disk was full.
    Room,
    /// Files were removed from its folder by somebody else.
    LostNames,
}

#[derive(Default)]
struct Inner {
    own: Option<Measured>,
    others: HashMap<BrickId, Said>,
    /// When copies that are healed were last asked.
    asked_ms: HashMap<BrickId, u64>,
    /// Ordered changes that wait for room on this primary's disk, and why.
    waiting: BTreeMap<u64, String>,
    /// What this copy last refused for want of room.
    refused: Option<(Instant, String)>,
}

/// Sizes of this copy's disk, reserves taken off.
type Measure<'a> = &'a dyn Fn() -> StatFs;

#[derive(Clone, Copy, Debug)]
struct Measured {
    at: Instant,
    room: DiskSpace,
    disk: StatFs,
}

/// What another copy said of itself.
#[derive(Clone, Copy, Debug)]
struct Said {
    /// When it was asked, on the clock of [`now_ms`].
    asked_ms: u64,
    room: DiskSpace,
    disk: StatFs,
    /// What a heal may take; `None`: it does not say.
    for_heal: Option<DiskSpace>,
}

impl Disks {
    /// Another copy measured how much it can take. An older release tells of its free bytes alone.
    pub fn learned(&self, answer: &BeaconAnswer) {
        let disk = answer.disk.unwrap_or(StatFs {
            block_size: 1,
            blocks_available: answer.free_bytes,
            ..StatFs::default()
        });
        let said = Said {
            asked_ms: answer.sent,
            room: room_on(&disk),
            disk,
            for_heal: answer.for_heal,
        };
        let copy = BrickId(answer.from_brick);
        self.lock().others.insert(copy, said);
    }

    /// A change that takes this much on each copy was ordered.
    pub fn taken(&self, bytes: u64, objects: u64) {
        let mut inner = self.lock();
        let Inner { own, others, .. } = &mut *inner;
        let own = own.iter_mut().map(|measured| &mut measured.room);
        for room in own.chain(others.values_mut().map(|said| &mut said.room)) {
            take(room, bytes, objects);
        }
    }

    /// What the fullest of these copies and this one can take.
    fn least(&self, measure: Measure<'_>, in_sync: &[BrickId]) -> Space {
        let own = self.own(measure, MEASURED_AGE);
        let inner = self.lock();
        let others = in_sync.iter().filter_map(|copy| inner.others.get(copy));
        let left = others.clone().map(|said| said.room).fold(own, least);
        Space {
            bytes_left: left.bytes,
            objects_left: left.objects,
            others_take_pointers: (others.clone())
                .all(|said| said.for_heal.is_some_and(takes_pointers)),
            others: others.map(|said| part_of(said.disk)).reduce(smaller),
        }
    }

    /// Whether this copy or one of these has little room left.
    fn is_nearly_full(&self, measure: Measure<'_>, in_sync: &[BrickId]) -> bool {
        self.own(measure, MEASURED_AGE);
        let inner = self.lock();
        let others = in_sync.iter().filter_map(|copy| inner.others.get(copy));
        let others = others.map(|said| (said.room, said.disk));
        let own = inner.own.map(|measured| (measured.room, measured.disk));
        own.into_iter()
            .chain(others)
            .any(|(room, disk)| lacks_room(room, &disk))
    }

    /// Measures this copy's disk now; whether all these copies were asked after `since_ms`.
    fn is_news(&self, measure: Measure<'_>, in_sync: &[BrickId], since_ms: u64) -> bool {
        self.own(measure, Duration::ZERO);
        let inner = self.lock();
        let mut others = in_sync.iter().filter_map(|copy| inner.others.get(copy));
        others.all(|said| said.asked_ms > since_ms)
    }

    fn own(&self, measure: Measure<'_>, age: Duration) -> DiskSpace {
        let mut inner = self.lock();
        if let Some(own) = inner.own
            && own.at.elapsed() < age
        {
            return own.room;
        }
        let disk = measure();
        let room = room_on(&disk);
        let at = Instant::now();
        inner.own = Some(Measured { at, room, disk });
        room
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// Sizes of this copy's disk, measured now: whoever asks may have waited for just that.
    pub(in crate::replica) fn disk_now(&self) -> StatFs {
        let disk = self.measure_disk();
        self.disks.own(&|| disk, Duration::ZERO);
        disk
    }

    /// What the fullest in-sync copy can take.
    pub(in crate::replica) fn space_left(&self) -> Space {
        let measure = || self.measure_disk();
        self.disks.least(&measure, &self.in_sync_bricks())
    }

    /// Whether an in-sync copy has little room left.
    pub(super) fn is_nearly_full(&self) -> bool {
        let measure = || self.measure_disk();
        self.disks.is_nearly_full(&measure, &self.in_sync_bricks())
    }

    /// A change found no room: waits until every in-sync copy has applied what was ordered so far,
    /// has freed what nobody needs, and has then said anew what it can take; or for a while.
    pub(in crate::replica) fn wait_for_news_of_space(self: &Arc<Self>) {
        let begin = Instant::now();
        // Known when nothing is to be freed any more: that is ordered too.
        let mut ordered = None;
        let mut settled_ms = None;
        while begin.elapsed() < NEWS_WITHIN && !self.is_stopped() && !self.disks.keeps_waiting() {
            if settled_ms.is_none() {
                let frees_soon = self.lock_memory().frees_soon();
                let core = self.lock_core();
                if !frees_soon && core.complete() >= *ordered.get_or_insert(core.last_number()) {
                    settled_ms = Some(now_ms());
                }
            }
            let in_sync = self.in_sync_bricks();
            let measure = || self.measure_disk();
            let is_news = |since| self.disks.is_news(&measure, &in_sync, since);
            if settled_ms.is_some_and(is_news) {
                return;
            }
            self.wait_for_move(NEWS_POLL);
        }
    }

    /// A disk that does not answer has no room.
    fn measure_disk(&self) -> StatFs {
        self.store.stat_fs().unwrap_or_default()
    }

    fn in_sync_bricks(&self) -> Vec<BrickId> {
        let in_sync = self.lock_core().in_sync();
        in_sync.into_iter().map(|(brick, _)| brick).collect()
    }
}

/// Whether little is left of a disk.
pub(super) fn lacks_room(room: DiskSpace, disk: &StatFs) -> bool {
    let bytes = disk.blocks.saturating_mul(disk.block_size);
    is_nearly_full(room.bytes, bytes) || is_nearly_full(room.objects, disk.files)
}

fn least(one: DiskSpace, other: DiskSpace) -> DiskSpace {
    DiskSpace {
        bytes: one.bytes.min(other.bytes),
        objects: one.objects.min(other.objects),
    }
}

fn take(room: &mut DiskSpace, bytes: u64, objects: u64) {
    room.bytes = room.bytes.saturating_sub(bytes);
    room.objects = room.objects.saturating_sub(objects);
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: BrickId = BrickId(2);
    const OUT: BrickId = BrickId(3);

    fn disk(bytes: u64, files_free: u64) -> StatFs {
        StatFs {
            block_size: 1,
            blocks: 1 << 20,
            blocks_free: bytes,
            blocks_available: bytes,
            files: 100,
            files_free,
            ..StatFs::default()
        }
    }

    fn learned(disks: &Disks, copy: BrickId, asked_ms: u64, disk: StatFs) {
        disks.learned(&BeaconAnswer {
            from_brick: copy.0,
            sent: asked_ms,
            disk: Some(disk),
            ..BeaconAnswer::default()
        });
    }

    fn left(disks: &Disks, own: StatFs) -> (u64, u64) {
        let space = disks.least(&|| own, &[OTHER]);
        (space.bytes_left, space.objects_left)
    }

    #[test]
    fn the_fullest_copy_counts_and_what_is_ordered_is_taken_off() {
        let disks = Disks::default();
        let own = disk(1000, 90);
        assert_eq!(left(&disks, own), (1000, 90));
        learned(&disks, OTHER, 1, disk(300, 95));
        learned(&disks, OUT, 1, disk(1, 1));
        assert_eq!(left(&disks, own), (300, 90));
        disks.taken(200, 30);
        assert_eq!(left(&disks, own), (100, 60));
        disks.taken(200, 70);
        assert_eq!(left(&disks, own), (0, 0));
        learned(&disks, OTHER, 2, disk(5000, 99));
        let left = left(&disks, own);
        assert!(
            left == (600, 0) || left == (1000, 90),
            "{left:?} is not what was left or measured"
        );
    }

    #[test]
    fn inodes_that_are_not_counted_or_not_told_of_are_no_limit() {
        let disks = Disks::default();
        let uncounted = StatFs {
            files: 0,
            ..disk(1000, 0)
        };
        assert_eq!(left(&disks, uncounted), (1000, u64::MAX));
        disks.learned(&BeaconAnswer {
            from_brick: OTHER.0,
            free_bytes: 700,
            ..BeaconAnswer::default()
        });
        assert_eq!(left(&disks, uncounted), (700, u64::MAX));
    }

    #[test]
    fn room_that_was_made_is_seen_when_it_is_asked_for() {
        let disks = Disks::default();
        assert_eq!(left(&disks, disk(0, 0)), (0, 0));
        let now = disk(700, 9);
        assert!(disks.is_news(&|| now, &[OTHER], 5), "nobody else is known");
        learned(&disks, OTHER, 5, disk(0, 0));
        assert!(!disks.is_news(&|| now, &[OTHER], 5));
        learned(&disks, OTHER, 6, disk(800, 7));
        assert!(disks.is_news(&|| now, &[OTHER], 5));
        assert_eq!(left(&disks, now), (700, 7));
    }
}
