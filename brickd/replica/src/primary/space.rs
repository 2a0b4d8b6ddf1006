//! Free space accounting: no change is ordered unless it fits on the disk of every in-sync replica.
//!
//! Disks are not measured for every change. Ordered changes are subtracted from the last
//! measurement, so that a fast writer cannot run into the reserve between two measurements. A large
//! change does not rely on these figures: it first allocates its blocks (`space/reservation.rs`).
//!
//! Other bricks on a disk spend the same free space. So a measurement covers only a small share of
//! it, after which all disks are measured again. Together the bricks then overrun far less than the
//! reserve.
//!
//! A change that does not fit is checked once more, against the space that all replicas report
//! after they have applied every earlier change. Space can lag for two reasons. A replica with a
//! busy disk frees the space of a removal some time after acknowledging it. And a new primary frees
//! no unlinked files while clients may still reclaim their opens.

mod disk_full;
mod heal_target;
mod reservation;

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use brickd_namespace::plan::{Planned, Space, min_statfs, per_set_share};
use brickd_store::brick::free_space_of;
use mortar_common::BrickId;
use mortar_common::placement::policy::is_nearly_full;
use mortar_proto::data::{BeaconAnswer, DiskSpace, StatFs};
use mortar_sys::{HashMap, Mutex, MutexGuard, now_ms};

use crate::Replica;
use crate::core::Role;

/// Maximum age of the cached measurement of the local disk.
const MEASUREMENT_TTL: Duration = Duration::from_millis(100);
/// A measurement covers changes of the free space divided by this, but at least
/// [`COVERED_BYTES_MIN`].
const COVERED_SHARE: u64 = 32;
const COVERED_BYTES_MIN: u64 = 8 << 20;
/// How long a change that does not fit waits for earlier changes to be applied and for fresh free
/// space reports. A replica that takes longer is evicted.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval while waiting for fresh reports.
const REFRESH_POLL: Duration = Duration::from_millis(20);
/// How long such a change waits for the blocks of removed files that no snapshot shows.
const TRIM_TIMEOUT: Duration = Duration::from_secs(2);
const UNLIMITED: DiskSpace = DiskSpace {
    bytes: u64::MAX,
    objects: u64::MAX,
};

/// The known free space of all replicas' disks.
#[derive(Default)]
pub(crate) struct SpaceTracker {
    inner: Mutex<SpaceState>,

    /// Whether an overwrite may need new blocks on the local disk.
    copies_on_write: OnceLock<bool>,
}

#[derive(Default)]
struct SpaceState {
    own: Option<Measured>,
    /// The bytes of ordered changes that are not complete. A measurement may not include them.
    in_flight_bytes: u64,
    /// The bytes that may still be ordered before all disks are measured again.
    covered_bytes: u64,
    others: HashMap<BrickId, SpaceReport>,
    /// When each heal target was last queried for its free space.
    queried_ms: HashMap<BrickId, u64>,
    /// Ordered changes that wait for free space on this primary's disk, with their errors.
    waiting: BTreeMap<u64, String>,
    /// The time and error of the last change that this replica rejected for lack of space.
    refused: Option<(Instant, String)>,
    /// The numbers of the latest reservations that did not fit on the local disk.
    failed_reservations: VecDeque<u64>,
}

/// Counts the bytes of a change as in flight until it is dropped.
pub(crate) struct Charge<'a> {
    tracker: &'a SpaceTracker,
    bytes: u64,
    /// The change has used up what the last measurements cover.
    needs_measurement: bool,
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.tracker.lock().in_flight_bytes -= self.bytes;
        }
    }
}

/// Measures the local disk, with the reserves subtracted.
type Measure<'a> = &'a dyn Fn() -> StatFs;

#[derive(Clone, Copy, Debug)]
struct Measured {
    at: Instant,
    free: DiskSpace,
    disk: StatFs,
}

/// The free space that another replica has reported.
#[derive(Clone, Debug)]
struct SpaceReport {
    /// When the query was sent, on the clock of [`now_ms`].
    queried_ms: u64,
    free: DiskSpace,
    disk: StatFs,
    /// The space available to a heal, or `None` if the replica does not report it.
    for_heal: Option<DiskSpace>,
    copies_on_write: bool,
    failed_reservations: Vec<u64>,
}

impl SpaceState {
    /// Returns the free space of the local disk, measured at most `age` ago.
    fn local_free(&mut self, measure: Measure<'_>, age: Duration) -> DiskSpace {
        if let Some(own) = self.own
            && own.at.elapsed() < age
        {
            return own.free;
        }
        let disk = measure();
        let free = self.unclaimed(&disk);
        let at = mortar_sys::now();
        self.own = Some(Measured { at, free, disk });
        free
    }

    /// Returns the free space of `disk`, less the changes in flight.
    fn unclaimed(&self, disk: &StatFs) -> DiskSpace {
        let mut free = free_space_of(disk);
        subtract(&mut free, self.in_flight_bytes, 0);
        free
    }
}

impl SpaceTracker {
    /// Records the free space that another replica reports in a heartbeat reply.
    pub(crate) fn record_report(&self, answer: &BeaconAnswer) {
        let Some(disk) = answer.disk else { return };
        let mut inner = self.lock();
        let report = SpaceReport {
            queried_ms: answer.sent,
            free: inner.unclaimed(&disk),
            disk,
            for_heal: answer.for_heal,
            copies_on_write: answer.copies_on_write,
            failed_reservations: answer.failed_reservations.clone(),
        };
        let brick = BrickId(answer.from_brick);
        inner.others.insert(brick, report);
    }

    /// Subtracts the `bytes` and inodes (`objects`) of a newly ordered change from the cached free
    /// space of every replica.
    fn charge(&self, bytes: u64, objects: u64) -> Charge<'_> {
        let mut inner = self.lock();
        let SpaceState { own, others, .. } = &mut *inner;
        let own = own.iter_mut().map(|measured| &mut measured.free);
        let mut least_bytes = u64::MAX;
        for free in own.chain(others.values_mut().map(|report| &mut report.free)) {
            subtract(free, bytes, objects);
            least_bytes = least_bytes.min(free.bytes);
        }
        let share = (least_bytes / COVERED_SHARE).max(COVERED_BYTES_MIN);
        let covered = inner.covered_bytes.min(share).checked_sub(bytes);
        inner.covered_bytes = covered.unwrap_or(share);
        inner.in_flight_bytes += bytes;
        Charge {
            tracker: self,
            bytes,
            needs_measurement: covered.is_none(),
        }
    }

    /// Returns the space available for new changes: the lowest free bytes and inodes among the
    /// local disk and the `in_sync` replicas. The result also has those replicas' combined `statfs`
    /// figures. Replicas that have never reported are ignored. `measure` reads the local disk if
    /// the cached value has expired.
    fn min_free(&self, measure: Measure<'_>, in_sync: &[BrickId]) -> Space {
        let mut inner = self.lock();
        let own = inner.local_free(measure, MEASUREMENT_TTL);
        let others = in_sync.iter().filter_map(|brick| inner.others.get(brick));
        let left = others.clone().map(|report| report.free).fold(own, least);
        Space {
            bytes_left: left.bytes,
            objects_left: left.objects,
            others_for_heal: (others.clone())
                .map(|report| report.for_heal.unwrap_or_default())
                .fold(UNLIMITED, least),
            copies_on_write: others.clone().any(|report| report.copies_on_write),
            others: others
                .map(|report| per_set_share(report.disk))
                .reduce(min_statfs),
        }
    }

    /// Returns whether the local disk or that of any `in_sync` replica is nearly full, judging by
    /// the last reports. Calls `measure` if the cached local measurement has expired.
    fn is_nearly_full(&self, measure: Measure<'_>, in_sync: &[BrickId]) -> bool {
        self.local_free(measure, MEASUREMENT_TTL);
        let inner = self.lock();
        let others = in_sync.iter().filter_map(|brick| inner.others.get(brick));
        let others = others.map(|report| (report.free, report.disk));
        let own = inner.own.map(|measured| (measured.free, measured.disk));
        own.into_iter()
            .chain(others)
            .any(|(free, disk)| is_low_on_space(free, &disk))
    }

    /// Returns whether the free space figures are recent enough to justify an ENOSPC: each
    /// `in_sync` replica's report was requested after `since_ms`. Replicas that have never reported
    /// are ignored. Also refreshes the local figure by calling `measure`.
    fn has_fresh_reports(&self, measure: Measure<'_>, in_sync: &[BrickId], since_ms: u64) -> bool {
        self.local_free(measure, Duration::ZERO);
        let inner = self.lock();
        let mut others = in_sync.iter().filter_map(|brick| inner.others.get(brick));
        others.all(|report| report.queried_ms > since_ms)
    }

    fn local_free(&self, measure: Measure<'_>, age: Duration) -> DiskSpace {
        self.lock().local_free(measure, age)
    }

    fn lock(&self) -> MutexGuard<'_, SpaceState> {
        self.inner.lock()
    }
}

/// The part of a replica that accounts for the free space of the replica set, and handles a full
/// disk.
#[derive(Clone, Copy)]
pub struct SpaceManager<'a> {
    replica: &'a Replica,
    tracker: &'a SpaceTracker,
}

impl Replica {
    /// Returns the part of this replica that accounts for the free space of the replica set, and
    /// handles a full disk.
    pub fn space(&self) -> SpaceManager<'_> {
        SpaceManager {
            replica: self,
            tracker: &self.space_tracker,
        }
    }
}

impl<'a> SpaceManager<'a> {
    /// Returns a fresh `statfs` of the local brick and updates the cached measurement. Bypasses the
    /// cache because the caller may be waiting for space to be freed.
    pub(crate) fn refresh_local_disk(self) -> StatFs {
        let disk = self.measure_disk();
        self.tracker.local_free(&|| disk, Duration::ZERO);
        disk
    }

    /// Subtracts the bytes and inodes that the change `planned` needs from the cached free space of
    /// every replica. The caller keeps the returned guard until the change is complete.
    pub(super) fn charge_plan(self, planned: &Planned) -> Charge<'a> {
        if planned.space_bytes == 0 && planned.space_objects == 0 {
            return Charge {
                tracker: self.tracker,
                bytes: 0,
                needs_measurement: false,
            };
        }
        self.charge(DiskSpace {
            bytes: planned.space_bytes,
            objects: planned.space_objects,
        })
    }

    /// Subtracts `space` from the cached free space of every replica, and requests new measurements
    /// if they are due. The caller keeps the returned guard until its change is complete.
    pub(super) fn charge(self, space: DiskSpace) -> Charge<'a> {
        let charge = self.tracker.charge(space.bytes, space.objects);
        if charge.needs_measurement {
            self.refresh_local_disk();
            self.request_reports();
        }
        charge
    }

    /// Returns the minimum free space (bytes and inodes) across all in-sync replicas. Uses cached
    /// measurements, minus the changes ordered since.
    pub(super) fn left(self) -> Space {
        let measure = || self.measure_disk();
        let mut space = self.tracker.min_free(&measure, &self.in_sync_bricks());
        space.copies_on_write |= self.copies_on_write();
        space
    }

    /// Returns whether the brick's file system is copy-on-write, so that an overwrite may need new
    /// blocks.
    pub(crate) fn copies_on_write(self) -> bool {
        let known = &self.tracker.copies_on_write;
        *known.get_or_init(|| self.replica.store.copies_on_write())
    }

    /// Returns whether the disk of any in-sync replica is nearly full.
    pub fn is_nearly_full(self) -> bool {
        let measure = || self.measure_disk();
        self.tracker
            .is_nearly_full(&measure, &self.in_sync_bricks())
    }

    /// Waits for up-to-date free space figures before a change fails with ENOSPC. Returns once
    /// every in-sync replica has applied all earlier changes, freed unused orphans and reported its
    /// space again. Gives up on timeout, on shutdown, or if a change is already blocked on the full
    /// local disk.
    pub(super) fn wait_for_fresh_reports(self) {
        self.replica
            .lock_session_state()
            .leases
            .forget_presumed_opens();
        let begin = mortar_sys::now();
        // Fixed only once no orphans remain to be freed, because those frees are ordered too.
        let mut ordered = None;
        let mut settled_ms = None;
        while begin.elapsed() < REFRESH_TIMEOUT
            && !self.replica.is_stopped()
            && !self.tracker.has_blocked_changes()
            // A backup gets no reports, and its caller must find the new primary.
            && (self.replica.role().0 == Role::Primary
                || mortar_sys::is_planted("wait-for-space-as-backup"))
        {
            if settled_ms.is_none() {
                let frees_soon = self.replica.lock_session_state().frees_soon();
                let is_trimming =
                    begin.elapsed() < TRIM_TIMEOUT && self.replica.snapshots().is_trimming();
                let core = self.replica.lock_core();
                if !frees_soon
                    && !is_trimming
                    && core.complete() >= *ordered.get_or_insert(core.last_number())
                {
                    settled_ms = Some(now_ms());
                }
            }
            let in_sync = self.in_sync_bricks();
            let measure = || self.measure_disk();
            let is_fresh = |since| self.tracker.has_fresh_reports(&measure, &in_sync, since);
            if settled_ms.is_some_and(is_fresh) {
                return;
            }
            self.replica.wait_for_core_change(REFRESH_POLL);
        }
    }

    /// Asks the other in-sync replicas for their free space, which a heartbeat reply carries.
    fn request_reports(self) {
        let others = self.in_sync_bricks().into_iter();
        for brick in others.filter(|it| *it != self.replica.setting.me) {
            self.replica
                .ports
                .send(brick, self.replica.build_heartbeat(brick, now_ms()));
        }
    }

    /// Returns the `statfs` of the local brick, or all zeros (no free space) if it fails.
    fn measure_disk(self) -> StatFs {
        self.replica.store.stat_fs().unwrap_or_default()
    }

    fn in_sync_bricks(self) -> Vec<BrickId> {
        let core = self.replica.lock_core();
        let members = core.epoch().in_sync.iter();
        members.map(|member| BrickId(member.brick)).collect()
    }
}

/// Returns whether the free bytes or inodes in `free` are low relative to the capacity of `disk`.
pub fn is_low_on_space(free: DiskSpace, disk: &StatFs) -> bool {
    let bytes = disk.blocks.saturating_mul(disk.block_size);
    is_nearly_full(free.bytes, bytes) || is_nearly_full(free.objects, disk.files)
}

fn least(one: DiskSpace, other: DiskSpace) -> DiskSpace {
    DiskSpace {
        bytes: one.bytes.min(other.bytes),
        objects: one.objects.min(other.objects),
    }
}

fn subtract(free: &mut DiskSpace, bytes: u64, objects: u64) {
    free.bytes = free.bytes.saturating_sub(bytes);
    free.objects = free.objects.saturating_sub(objects);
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

    fn learned(disks: &SpaceTracker, brick: BrickId, queried_ms: u64, disk: StatFs) {
        disks.record_report(&BeaconAnswer {
            from_brick: brick.0,
            sent: queried_ms,
            disk: Some(disk),
            ..BeaconAnswer::default()
        });
    }

    fn left(disks: &SpaceTracker, own: StatFs) -> (u64, u64) {
        let space = disks.min_free(&|| own, &[OTHER]);
        (space.bytes_left, space.objects_left)
    }

    #[test]
    fn fullest_replica_limits_space_and_changes_are_subtracted() {
        let disks = SpaceTracker::default();
        let own = disk(1000, 90);
        assert_eq!(left(&disks, own), (1000, 90));
        learned(&disks, OTHER, 1, disk(300, 95));
        learned(&disks, OUT, 1, disk(1, 1));
        assert_eq!(left(&disks, own), (300, 90));
        disks.charge(200, 30);
        assert_eq!(left(&disks, own), (100, 60));
        disks.charge(200, 70);
        assert_eq!(left(&disks, own), (0, 0));
        learned(&disks, OTHER, 2, disk(5000, 99));
        let left = left(&disks, own);
        assert!(
            left == (600, 0) || left == (1000, 90),
            "{left:?} is neither the accounted nor the measured free space"
        );
    }

    #[test]
    fn a_measurement_does_not_forget_the_changes_in_flight() {
        let disks = SpaceTracker::default();
        let charge = disks.charge(200, 0);
        learned(&disks, OTHER, 1, disk(300, 95));
        assert_eq!(left(&disks, disk(1000, 90)).0, 100);
        drop(charge);
        learned(&disks, OTHER, 2, disk(300, 95));
        assert_eq!(left(&disks, disk(1000, 90)).0, 300);
    }

    /// No measurement expires and no heartbeat is due while the bricks write.
    #[test]
    fn bricks_on_one_disk_do_not_each_spend_its_free_space() {
        const WRITE: u64 = 1 << 20;
        const FREE: u64 = 1000 * WRITE;
        let bricks = [(); 4].map(|()| SpaceTracker::default());
        let mut used = 0;
        let measure = |brick, used| learned(brick, OTHER, 1, disk(FREE.saturating_sub(used), 9));
        bricks.iter().for_each(|brick| measure(brick, 0));
        for brick in bricks.iter().cycle().take(4000) {
            if left(brick, disk(u64::MAX, 9)).0 >= WRITE {
                used += WRITE;
                if brick.charge(WRITE, 0).needs_measurement {
                    measure(brick, used);
                }
            }
        }
        assert!(
            (FREE..=FREE + 4 * COVERED_BYTES_MIN).contains(&used),
            "{used}"
        );
    }

    #[test]
    fn uncounted_inodes_are_unlimited() {
        let disks = SpaceTracker::default();
        let uncounted = StatFs {
            files: 0,
            ..disk(1000, 0)
        };
        assert_eq!(left(&disks, uncounted), (1000, u64::MAX));
    }

    #[test]
    fn freed_space_is_seen_after_a_refresh() {
        let disks = SpaceTracker::default();
        assert_eq!(left(&disks, disk(0, 0)), (0, 0));
        let now = disk(700, 9);
        assert!(
            disks.has_fresh_reports(&|| now, &[OTHER], 5),
            "no other replica has reported yet"
        );
        learned(&disks, OTHER, 5, disk(0, 0));
        assert!(!disks.has_fresh_reports(&|| now, &[OTHER], 5));
        learned(&disks, OTHER, 6, disk(800, 7));
        assert!(disks.has_fresh_reports(&|| now, &[OTHER], 5));
        assert_eq!(left(&disks, now), (700, 7));
    }
}
