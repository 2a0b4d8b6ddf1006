//! Rebalancing: a replica set that is fuller than the others migrates files to a set with more free
//! space.
//!
//! The largest files migrate first. That keeps the number of pointers low, so most operations in a
//! directory still involve only one set. `rebalance/migration.rs` migrates a single file.

mod dirty_ranges;
mod forwarding;
mod migration;
mod queue;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::control;
use mortar_proto::data::{DirEntry, ReadDir, StatFs};
use mortar_proto::wire::LEVEL_OPEN_FILES;
use tracing::{debug, info};

use super::plan::is_internal;
use super::scrub::Verifier;
use crate::brick::BrickError;
use crate::options::RebalanceThrottle;
use crate::replica::core::Role;
use crate::replica::{Replica, lock, now_ms};
use dirty_ranges::DirtyTracker;
use queue::{FileOutcome, MigrationQueue};

/// A set migrates nothing unless it exceeds its fair share by this fraction of its capacity.
const TOLERANCE: f64 = 0.02;
/// Maximum number of candidates collected by one tree walk.
const CANDIDATES_MAX: usize = 1 << 16;
/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;
/// Minimum pause after a round that could not migrate anything.
const PAUSE_MIN_MS: u64 = 2_000;
/// The pause after such a round is this multiple of the round's duration.
const PAUSE_FACTOR: u64 = 20;
/// Maximum pause after such a round.
const PAUSE_MAX_MS: u64 = 60_000;

/// The rebalance settings of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rebalance {
    /// How much migration is throttled in favour of applications.
    pub pace: RebalanceThrottle,
    /// Files smaller than this are not migrated.
    pub file_bytes_min: u64,
}

/// The rebalance state of this replica, used while it is primary.
#[derive(Default)]
pub struct Rebalancer {
    is_busy: AtomicBool,
    paused_until_ms: AtomicU64,
    /// The settings, or `None` if rebalancing is off.
    settings: Mutex<Option<Rebalance>>,
    progress: Mutex<control::Relocations>,
    /// The target set that was last logged.
    logged_target: Mutex<Option<SetIndex>>,
    /// The ranges written in files that are being migrated.
    pub(super) dirty: DirtyTracker,
    /// Set when [`Gfid::FORWARDING`] may contain forwarding records.
    has_forwarding_records: AtomicBool,
}

/// A set's disk usage compared to its fair share of the volume's.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Share {
    /// The set has no surplus to migrate.
    Fair,
    /// The set should migrate `bytes` to set `to`.
    Surplus { bytes: u64, to: SetIndex },
}

/// The combined result of the migrations of one round.
#[derive(Default)]
struct Outcome {
    migrated: u64,
    /// Why the latest file was skipped that may be migrated later.
    last_skip: Option<SkipReason>,
    /// The result of the round, if it ended early.
    ended: Option<Round>,
}

/// The result of one rebalance round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Round {
    /// Files were migrated, and more may follow.
    Moved,
    /// Nothing can be migrated at present.
    Idle,
}

/// A candidate for migration, ordered by size.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    bytes: u64,
    gfid: Gfid,
    parent: Gfid,
    name: Bytes,
}

/// Why a file was not migrated.
#[derive(Debug, thiserror::Error)]
enum SkipReason {
    /// The file is in use or has changed. It may be migrated later.
    #[error("{0}")]
    Transient(FsError),
    /// A client opened the file just before the cutover.
    #[error("the file was opened during its migration")]
    OpenedMeanwhile,
    /// The target set cannot accept any file at present.
    #[error("a replica set that the migration needs is full or unavailable: {0}")]
    TargetUnavailable(FsError),
    #[error(transparent)]
    Brick(#[from] BrickError),
}

impl From<FsError> for SkipReason {
    fn from(error: FsError) -> Self {
        SkipReason::Transient(error)
    }
}

impl Replica {
    /// Enables rebalancing of this replica set with the given settings, or disables it with `None`.
    /// New settings end the pause between rounds.
    pub fn set_rebalance(&self, settings: Option<Rebalance>) {
        let mut state = lock(&self.relocations.settings);
        if *state != settings && settings.is_some() {
            self.relocations.paused_until_ms.store(0, Ordering::Relaxed);
        }
        *state = settings;
    }

    /// Returns the rebalance progress of this replica: files and bytes migrated, bytes left and the
    /// current activity.
    pub fn rebalance_progress(&self) -> control::Relocations {
        lock(&self.relocations.progress).clone()
    }

    /// Spawns a rebalance round in the background if this replica is primary, rebalancing is
    /// enabled, and no round is running. After a round that found no work or had to wait, the next
    /// round starts only after a pause.
    pub(in crate::replica) fn spawn_rebalance_round(self: &Arc<Self>) {
        let state = &self.relocations;
        let is_paused = now_ms() < state.paused_until_ms.load(Ordering::Relaxed);
        if is_paused || !self.may_rebalance() || state.is_busy.swap(true, Ordering::AcqRel) {
            return;
        }
        self.in_background("rebalance", |replica| {
            let state = &replica.relocations;
            let began_ms = now_ms();
            let round = replica.run_rebalance_round();
            let took_ms = now_ms().saturating_sub(began_ms);
            let rest_ms = match round {
                Round::Moved => 0,
                Round::Idle => (took_ms * PAUSE_FACTOR).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS),
            };
            let until_ms = now_ms() + rest_ms;
            state.paused_until_ms.store(until_ms, Ordering::Relaxed);
            state.is_busy.store(false, Ordering::Release);
        });
    }

    fn may_rebalance(&self) -> bool {
        let is_wanted = lock(&self.relocations.settings).is_some();
        is_wanted && !self.is_stopped() && self.role().0 == Role::Primary
    }

    /// Returns whether all replicas of both this set and set `other` are in sync. Migrating
    /// otherwise could reduce a file's redundancy.
    fn both_sets_in_sync(&self, other: SetIndex) -> bool {
        // The local epoch may be newer than the registry's.
        let in_sync = self.role().1.in_sync.len() >= self.ports.bricks().len();
        in_sync && self.ports.is_set_in_sync(other)
    }

    fn run_rebalance_round(self: &Arc<Self>) -> Round {
        let (bytes, to) = match self.rebalance_share() {
            None => {
                return self.report_rebalance_waiting(
                    "waiting for the other replica sets to report their free space",
                );
            }
            Some(Share::Fair) => {
                *lock(&self.relocations.logged_target) = None;
                return self.report_rebalance_done("");
            }
            Some(Share::Surplus { bytes, to }) => (bytes, to),
        };
        let mut progress = lock(&self.relocations.progress);
        (progress.is_done, progress.bytes_left) = (false, bytes);
        drop(progress);
        self.set_rebalance_detail("scanning for files to migrate");
        let candidates = match self.largest_files(bytes) {
            Ok(candidates) => candidates,
            Err(failure) => return self.report_rebalance_waiting(&failure.to_string()),
        };
        if !candidates.is_empty() && lock(&self.relocations.logged_target).replace(to) != Some(to) {
            let (volume, set) = (&self.setting().volume_name, self.setting().set);
            info!(
                volume,
                set,
                to = to.0,
                bytes,
                "rebalance: migrating files to a less full replica set"
            );
        }
        self.set_rebalance_detail(&format!("migrating files to replica set {}", to.0));
        self.migrate_candidates(candidates, bytes, to)
    }

    fn migrate_candidates(
        self: &Arc<Self>,
        candidates: Vec<Candidate>,
        bytes: u64,
        to: SetIndex,
    ) -> Round {
        lock(&self.relocations.progress).skipped = 0;
        let pace = lock(&self.relocations.settings)
            .map_or(RebalanceThrottle::Lazy, |settings| settings.pace);
        let queue = MigrationQueue::new(candidates, bytes);
        let began = Instant::now();
        let outcome = Mutex::new(Outcome::default());
        std::thread::scope(|scope| {
            let worker = || {
                let ends = self.run_migration_worker(&queue, to, &outcome, |left| {
                    (bytes - left) as f64 / began.elapsed().as_secs_f64()
                });
                if let Err(round) = ends {
                    queue.close();
                    lock(&outcome).ended.get_or_insert(round);
                }
            };
            for number in 1..pace.concurrent_files() {
                let thread = std::thread::Builder::new().name(format!("rebalance-{number}"));
                if let Err(error) = thread.spawn_scoped(scope, worker) {
                    debug!(%error, "rebalance: cannot spawn a worker thread; migrating fewer files in \
                         parallel");
                }
            }
            worker();
        });
        let outcome = outcome.into_inner().unwrap_or_else(PoisonError::into_inner);
        match (outcome.ended, outcome.migrated, outcome.last_skip) {
            (Some(round), ..) => round,
            (None, 0, None) => self.report_rebalance_done(
                "nothing left to migrate: the remaining files are too small, too large or have \
                 hard links",
            ),
            (
                None,
                0,
                Some(
                    SkipReason::Transient(FsError::Busy | FsError::Again)
                    | SkipReason::OpenedMeanwhile,
                ),
            ) => self.report_rebalance_waiting(
                "waiting to retry files that are in use or temporarily cannot be migrated",
            ),
            (None, 0, Some(stays)) => self.report_rebalance_waiting(&format!(
                "waiting for files that cannot be migrated now: {stays}"
            )),
            _ => Round::Moved,
        }
    }

    /// Runs one rebalance worker: migrates files from `queue` to replica set `to` until the queue
    /// is empty, and adds the results to `outcome`. The callback `rate` computes the bytes per
    /// second for the progress report, given the number of bytes still to migrate.
    ///
    /// # Errors
    /// Returns `Err` to end the round for all workers: rebalancing has stopped, a replica is out of
    /// sync, the brick has failed, or another set is full or unavailable.
    fn run_migration_worker(
        self: &Arc<Self>,
        queue: &MigrationQueue,
        to: SetIndex,
        outcome: &Mutex<Outcome>,
        rate: impl Fn(u64) -> f64,
    ) -> Result<(), Round> {
        let mut verifier = Verifier::default();
        while let Some(file) = queue.next() {
            let migrated = match (self.may_rebalance(), self.both_sets_in_sync(to)) {
                (false, _) => Err(Round::Idle),
                (true, false) => Err(self.report_rebalance_waiting(
                    "waiting until all replicas of the source and target replica sets are in \
                         sync",
                )),
                (true, true) => Ok(self.migrate_file_throttled(&file, to, &mut verifier)),
            };
            let end = match migrated {
                Ok(Ok(())) => FileOutcome::Migrated,
                Ok(Err(_)) | Err(_) => FileOutcome::Skipped,
            };
            let left = queue.finish(&file, end);
            let Err(stays) = migrated? else {
                lock(outcome).migrated += 1;
                let mut progress = lock(&self.relocations.progress);
                progress.files += 1;
                progress.bytes += file.bytes;
                progress.bytes_left = left;
                progress.bytes_per_s = rate(left) as u64;
                continue;
            };
            debug!(%stays, gfid = %file.gfid, "rebalance skipped a file");
            lock(&self.relocations.progress).skipped += 1;
            match stays {
                SkipReason::Transient(_) | SkipReason::OpenedMeanwhile => {
                    lock(outcome).last_skip = Some(stays)
                }
                SkipReason::TargetUnavailable(_) | SkipReason::Brick(_) => {
                    return Err(self.report_rebalance_waiting(&stays.to_string()));
                }
            }
        }
        Ok(())
    }

    fn report_rebalance_done(&self, what: &str) -> Round {
        let mut progress = lock(&self.relocations.progress);
        progress.is_done = true;
        (progress.bytes_left, progress.bytes_per_s) = (0, 0);
        drop(progress);
        self.set_rebalance_detail(what);
        Round::Idle
    }

    /// Sets the activity text shown in the rebalance status.
    fn set_rebalance_detail(&self, what: &str) {
        what.clone_into(&mut lock(&self.relocations.progress).detail);
    }

    fn report_rebalance_waiting(&self, what: &str) -> Round {
        self.set_rebalance_detail(what);
        Round::Idle
    }

    /// Queries the disk usage of all replica sets and returns how many bytes this set should
    /// migrate, and to which set. Returns `None` if a set does not reply or the volume has only one
    /// set.
    fn rebalance_share(&self) -> Option<Share> {
        let layout = self.layout()?;
        let sets: BTreeSet<SetIndex> = layout.sets().collect();
        let sizes = sets
            .into_iter()
            .map(|set| Some((set, self.statfs_of_set(set)?)));
        let sizes = sizes.collect::<Option<Vec<(SetIndex, StatFs)>>>()?;
        Some(share_of(SetIndex(self.setting().set), &sizes))
    }

    /// Walks the brick and returns up to `CANDIDATES_MAX` files to migrate, largest first. Selects
    /// regular files with a single link whose allocated size is between the configured minimum and
    /// `bytes_max`. Returns no files if rebalancing stops meanwhile.
    fn largest_files(&self, bytes_max: u64) -> Result<Vec<Candidate>, BrickError> {
        let mut largest: BinaryHeap<Reverse<Candidate>> = BinaryHeap::new();
        let settings = *lock(&self.relocations.settings);
        let bytes_min = settings.map_or(u64::MAX, |settings| settings.file_bytes_min);
        let can_migrate_again = self.ports.min_peer_level() >= LEVEL_OPEN_FILES;
        // Objects in `REMOTE` have their directory entry in another set.
        let mut directories = vec![Gfid::ROOT, Gfid::REMOTE];
        while let Some(directory) = directories.pop() {
            let mut page = ReadDir {
                gfid: Some(directory),
                max_bytes: PAGE_BYTES,
                plus: true,
                ..ReadDir::default()
            };
            loop {
                if !self.may_rebalance() {
                    return Ok(Vec::new());
                }
                let listed = match self.store.read_dir(&page) {
                    // The directory was removed meanwhile.
                    Err(BrickError::Refused { .. }) => break,
                    other => other?,
                };
                if let Some(last) = listed.entries.last() {
                    (page.after_hash, page.after_name) = (last.hash, last.name.clone());
                }
                for entry in listed.entries {
                    match classify_entry(directory, entry) {
                        EntryKind::Directory(gfid) => directories.push(gfid),
                        EntryKind::File(file)
                            if file.parent == Gfid::REMOTE && !can_migrate_again => {}
                        EntryKind::File(file) if (bytes_min..=bytes_max).contains(&file.bytes) => {
                            largest.push(Reverse(file));
                            if largest.len() > CANDIDATES_MAX {
                                largest.pop();
                            }
                        }
                        EntryKind::File(_) | EntryKind::Ignored => {}
                    }
                }
                if listed.end {
                    break;
                }
            }
        }
        let sorted = largest.into_sorted_vec().into_iter();
        Ok(sorted.map(|Reverse(file)| file).collect())
    }
}

enum EntryKind {
    Directory(Gfid),
    File(Candidate),
    Ignored,
}

fn classify_entry(parent: Gfid, entry: DirEntry) -> EntryKind {
    let (Some(gfid), Some(object)) = (entry.gfid, entry.object) else {
        return EntryKind::Ignored;
    };
    // Internal objects and split-brain conflicts are never migrated.
    if is_internal(gfid) || gfid == Gfid::SPLIT {
        return EntryKind::Ignored;
    }
    let bytes = object.blocks.saturating_mul(512);
    match object.mode & libc::S_IFMT {
        libc::S_IFDIR => EntryKind::Directory(gfid),
        libc::S_IFREG if object.nlink == 1 => EntryKind::File(Candidate {
            bytes,
            gfid,
            parent,
            name: entry.name,
        }),
        _ => EntryKind::Ignored,
    }
}

/// Computes how many bytes replica set `this` should migrate, given the disk usage of all sets in
/// `sizes`. The target is the set furthest below its fair share, which is proportional to capacity.
/// Returns `Fair` unless `this` exceeds its share by more than `TOLERANCE`.
fn share_of(this: SetIndex, sizes: &[(SetIndex, StatFs)]) -> Share {
    let used = |disk: &StatFs| {
        let blocks = disk.blocks.saturating_sub(disk.blocks_free);
        blocks.saturating_mul(disk.block_size) as f64
    };
    let total =
        |disk: &StatFs| used(disk) + disk.blocks_available.saturating_mul(disk.block_size) as f64;
    let all_used: f64 = sizes.iter().map(|(_, disk)| used(disk)).sum();
    let all: f64 = sizes.iter().map(|(_, disk)| total(disk)).sum();
    // Bytes that a set holds beyond its fair share.
    let surplus = |disk: &StatFs| used(disk) - total(disk) * all_used / all.max(1.0);
    let own = sizes.iter().find(|(set, _)| *set == this);
    let own = own.map_or(0.0, |(_, disk)| {
        match surplus(disk) > total(disk) * TOLERANCE {
            true => surplus(disk),
            false => 0.0,
        }
    });
    let others = sizes.iter().filter(|(set, _)| *set != this);
    let emptiest = others.min_by(|one, other| surplus(&one.1).total_cmp(&surplus(&other.1)));
    let all_surplus: f64 = sizes.iter().map(|(_, disk)| surplus(disk).max(0.0)).sum();
    match emptiest {
        // Other sets may migrate to the same target.
        Some((to, disk)) if own > 0.0 && surplus(disk) < 0.0 => Share::Surplus {
            bytes: (own * (-surplus(disk) / all_surplus).min(1.0)) as u64,
            to: *to,
        },
        _ => Share::Fair,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_migrates_to_the_emptiest_set() {
        let disk = |set, used: u64, total: u64| {
            let free = total - used;
            let disk = StatFs {
                block_size: 1,
                blocks: total,
                blocks_free: free,
                blocks_available: free,
                ..StatFs::default()
            };
            (SetIndex(set), disk)
        };
        let shares = |sizes: &[(SetIndex, StatFs)]| {
            let of = |(set, _): &(SetIndex, StatFs)| share_of(*set, sizes);
            sizes.iter().map(of).collect::<Vec<Share>>()
        };
        let gives = |bytes, to| Share::Surplus {
            bytes,
            to: SetIndex(to),
        };
        let new = [disk(0, 600, 1000), disk(1, 600, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&new), [gives(200, 2), gives(200, 2), Share::Fair]);
        let two_new = [disk(0, 900, 1000), disk(1, 0, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&two_new)[0], gives(300, 1));
        let larger = [disk(0, 300, 1000), disk(1, 900, 3000)];
        assert_eq!(shares(&larger), [Share::Fair; 2]);
        let nearly = [disk(0, 310, 1000), disk(1, 290, 1000)];
        assert_eq!(shares(&nearly), [Share::Fair; 2]);
        assert_eq!(shares(&[disk(0, 5, 10)]), [Share::Fair]);
    }
}
