//! Free space accounting: no change is ordered unless it fits on the disk of every in-sync replica.
//!
//! Disks are not measured for every change. Ordered changes are subtracted from the last
//! measurement, so that a fast writer cannot run into the reserve between two measurements.
//!
//! A change that does not fit is checked once more, against the space that all replicas report
//! after they have applied every earlier change. Space can lag for two reasons. A replica with a
//! busy disk frees the space of a removal some time after acknowledging it. And a new primary frees
//! no unlinked files while clients may still reclaim their opens.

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

/// Maximum age of the cached measurement of the local disk.
const MEASURED_AGE: Duration = Duration::from_millis(100);
/// How long a change that does not fit waits for earlier changes to be applied and for fresh free
/// space reports. A replica that takes longer is evicted.
const NEWS_WITHIN: Duration = Duration::from_secs(10);
/// Poll interval while waiting for fresh reports.
const NEWS_POLL: Duration = Duration::from_millis(20);

/// The known free space of all replicas' disks.
#[derive(Default)]
pub struct Disks {
    inner: Mutex<Inner>,
    /// Why this replica fenced itself, if it will restart automatically.
    closed: Mutex<Option<ClosedFor>>,
}

/// A reason for which a replica fences itself and later restarts automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClosedFor {
    /// The brick's disk was full.
    Room,
    /// Files were deleted from the brick directory behind Mortar's back.
    LostNames,
}

#[derive(Default)]
struct Inner {
    own: Option<Measured>,
    others: HashMap<BrickId, Said>,
    /// When each heal target was last queried for its free space.
    asked_ms: HashMap<BrickId, u64>,
    /// Ordered changes that wait for free space on this primary's disk, with their errors.
    waiting: BTreeMap<u64, String>,
    /// The time and error of the last change that this replica rejected for lack of space.
    refused: Option<(Instant, String)>,
}

/// Measures the local disk, with the reserves subtracted.
type Measure<'a> = &'a dyn Fn() -> StatFs;

#[derive(Clone, Copy, Debug)]
struct Measured {
    at: Instant,
    room: DiskSpace,
    disk: StatFs,
}

/// The free space that another replica has reported.
#[derive(Clone, Copy, Debug)]
struct Said {
    /// When the query was sent, on the clock of [`now_ms`].
    asked_ms: u64,
    room: DiskSpace,
    disk: StatFs,
    /// The space available to a heal, or `None` if the replica does not report it.
    for_heal: Option<DiskSpace>,
}

impl Disks {
    /// Records the free space that another replica reports in a heartbeat reply. An older release
    /// reports only its free bytes.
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

    /// Subtracts the `bytes` and inodes (`objects`) of a newly ordered change from the cached free
    /// space of every replica.
    pub fn taken(&self, bytes: u64, objects: u64) {
        let mut inner = self.lock();
        let Inner { own, others, .. } = &mut *inner;
        let own = own.iter_mut().map(|measured| &mut measured.room);
        for room in own.chain(others.values_mut().map(|said| &mut said.room)) {
            take(room, bytes, objects);
        }
    }

    /// Returns the minimum free space across the local disk and the `in_sync` replicas.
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

    /// Returns whether the local disk or that of any `in_sync` replica is nearly full.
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

    /// Remeasures the local disk, and returns whether the known free space reports of the `in_sync`
    /// replicas were all requested after `since_ms`.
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
    /// Measures the local disk, bypassing and refreshing the cache, because the caller may be
    /// waiting for space to be freed.
    pub(in crate::replica) fn disk_now(&self) -> StatFs {
        let disk = self.measure_disk();
        self.disks.own(&|| disk, Duration::ZERO);
        disk
    }

    /// Returns the minimum free space (bytes and inodes) across all in-sync replicas.
    pub(in crate::replica) fn space_left(&self) -> Space {
        let measure = || self.measure_disk();
        self.disks.least(&measure, &self.in_sync_bricks())
    }

    /// Returns whether the disk of any in-sync replica is nearly full.
    pub(super) fn is_nearly_full(&self) -> bool {
        let measure = || self.measure_disk();
        self.disks.is_nearly_full(&measure, &self.in_sync_bricks())
    }

    /// Waits for up-to-date free space figures before a change fails with ENOSPC. Returns once
    /// every in-sync replica has applied all earlier changes, freed unused orphans and reported its
    /// space again, or on timeout.
    pub(in crate::replica) fn wait_for_news_of_space(self: &Arc<Self>) {
        let begin = Instant::now();
        // Fixed only once no orphans remain to be freed, because those frees are ordered too.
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

    /// Returns the `statfs` of the local brick, or all zeros (no free space) if it fails.
    fn measure_disk(&self) -> StatFs {
        self.store.stat_fs().unwrap_or_default()
    }

    fn in_sync_bricks(&self) -> Vec<BrickId> {
        let in_sync = self.lock_core().in_sync();
        in_sync.into_iter().map(|(brick, _)| brick).collect()
    }
}

/// Returns whether the free bytes or inodes in `room` are low relative to the capacity of `disk`.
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
            "{left:?} is neither the accounted nor the measured free space"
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
        assert!(disks.is_news(&|| now, &[OTHER], 5), "no other replica has reported yet");
        learned(&disks, OTHER, 5, disk(0, 0));
        assert!(!disks.is_news(&|| now, &[OTHER], 5));
        learned(&disks, OTHER, 6, disk(800, 7));
        assert!(disks.is_news(&|| now, &[OTHER], 5));
        assert_eq!(left(&disks, now), (700, 7));
    }
}
