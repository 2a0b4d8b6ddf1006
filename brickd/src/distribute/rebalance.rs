//! Rebalancing: a replica set that is fuller than the others migrates files to a set with more free
//! space.
//!
//! The largest files migrate first. That keeps the number of pointers low, so most operations in a
//! directory still involve only one set. `core/migration.rs` migrates a single file.

mod file;
mod queue;
mod scan;
mod share;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::control;
use mortar_proto::data::StatFs;
use mortar_proto::wire::LEVEL_HANDOVER;
use tracing::{debug, info};

use super::core::migration::SkipReason;
use crate::distribute::core::LocalSet;
use crate::distribute::{Distributor, lock};
use crate::options::RebalanceThrottle;
use crate::replica::clients::session_state::Reclaim;
use crate::replica::now_ms;
use crate::replica::primary::scrub::Verifier;
use queue::{FileOutcome, MigrationQueue};
use scan::Candidate;
use share::{Share, share_of};

/// Minimum pause after a round that could not migrate anything.
const PAUSE_MIN_MS: u64 = 2_000;
/// The pause after such a round is this multiple of the time that the round worked in vain.
const PAUSE_FACTOR: u64 = 20;
/// Maximum pause after such a round.
const PAUSE_MAX_MS: u64 = 60_000;

/// The rebalance settings of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rebalance {
    /// Identifies the `rebalance start` command.
    pub run_id: u64,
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
    /// No file needs to migrate, or the attempts failed.
    Idle,
    /// The round ended early because a replica set is not ready.
    Blocked,
}

impl Round {
    /// Returns the pause after a round that took `total_ms`, of which `scan_ms` was its tree walk.
    fn pause_ms(self, scan_ms: u64, total_ms: u64) -> u64 {
        let wasted_ms = match self {
            Round::Moved => return 0,
            Round::Idle => total_ms,
            // The rest of the round migrated files or waited for another set.
            Round::Blocked => scan_ms,
        };
        (wasted_ms * PAUSE_FACTOR).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS)
    }
}

impl Distributor {
    /// Enables rebalancing of this replica set with the given settings, or disables it with `None`.
    /// New settings end the pause between rounds.
    pub fn set_rebalance(&self, settings: Option<Rebalance>) {
        let mut state = lock(&self.rebalancer.settings);
        if *state != settings && settings.is_some() {
            self.rebalancer.paused_until_ms.store(0, Ordering::Relaxed);
        }
        *state = settings;
    }

    /// Returns the rebalance progress of this replica: files and bytes migrated, bytes left and the
    /// current activity.
    pub fn rebalance_progress(&self) -> control::Relocations {
        lock(&self.rebalancer.progress).clone()
    }

    /// Spawns a rebalance round in the background if this replica is primary, rebalancing is
    /// enabled, and no round is running. After a round that found no work or had to wait, the next
    /// round starts only after a pause.
    pub(in crate::distribute) fn spawn_rebalance_round(&self) {
        let state = &self.rebalancer;
        let is_paused = now_ms() < state.paused_until_ms.load(Ordering::Relaxed);
        if is_paused || !self.may_rebalance() || state.is_busy.swap(true, Ordering::AcqRel) {
            return;
        }
        self.in_background("rebalance", |this| {
            let state = &this.rebalancer;
            let settings = *lock(&state.settings);
            let mut progress = lock(&state.progress);
            let run_id = settings.map_or(progress.run_id, |settings| settings.run_id);
            progress.is_done &= progress.run_id == run_id;
            progress.run_id = run_id;
            drop(progress);
            let pause_ms = this.run_rebalance_round();
            let current = lock(&state.settings);
            if *current == settings {
                let until_ms = now_ms() + pause_ms;
                state.paused_until_ms.store(until_ms, Ordering::Relaxed);
            }
            drop(current);
            state.is_busy.store(false, Ordering::Release);
        });
    }

    fn may_rebalance(&self) -> bool {
        let is_wanted = lock(&self.rebalancer.settings).is_some();
        is_wanted && self.is_serving()
    }

    /// Returns what a migration to set `to` must wait for, if anything.
    fn migration_obstacle(&self, to: SetIndex) -> Option<&'static str> {
        if self.pool_level() < LEVEL_HANDOVER {
            return Some("waiting until all peers are upgraded to this release");
        }
        if !self.replica.is_fully_replicated() || !self.ports.is_set_in_sync(to) {
            // Migrating now could reduce a file's redundancy.
            return Some(
                "waiting until all replicas of the source and target replica sets are in sync",
            );
        }
        // Every file would be skipped until the grace period ends. Smaller files would then migrate
        // in place of the largest.
        let is_reclaiming = self.replica.lock_session_state().reclaim() == Reclaim::Running;
        is_reclaiming.then_some("waiting for clients to reclaim their open files after a failover")
    }

    /// Runs one round and returns the pause before the next, in milliseconds.
    fn run_rebalance_round(&self) -> u64 {
        let (bytes, to) = match self.rebalance_share() {
            None => {
                self.set_rebalance_detail(
                    "waiting for the other replica sets to report their free space",
                );
                return PAUSE_MIN_MS;
            }
            Some(Share::Fair) => {
                *lock(&self.rebalancer.logged_target) = None;
                self.report_rebalance_done(
                    "nothing to migrate: this replica set is not fuller than the others",
                );
                return PAUSE_MIN_MS;
            }
            Some(Share::Surplus { bytes, to }) => (bytes, to),
        };
        let mut progress = lock(&self.rebalancer.progress);
        (progress.is_done, progress.bytes_left) = (false, bytes);
        drop(progress);
        if let Some(obstacle) = self.migration_obstacle(to) {
            self.set_rebalance_detail(obstacle);
            return PAUSE_MIN_MS;
        }
        self.set_rebalance_detail("scanning for files to migrate");
        let began_ms = now_ms();
        let elapsed_ms = || now_ms().saturating_sub(began_ms);
        let round = self.largest_files(bytes).map(|candidates| {
            let scan_ms = elapsed_ms();
            (self.migrate_candidates(candidates, bytes, to), scan_ms)
        });
        match round {
            Ok((round, scan_ms)) => round.pause_ms(scan_ms, elapsed_ms()),
            Err(failure) => {
                self.set_rebalance_detail(&failure.to_string());
                Round::Idle.pause_ms(0, elapsed_ms())
            }
        }
    }

    fn migrate_candidates(&self, candidates: Vec<Candidate>, bytes: u64, to: SetIndex) -> Round {
        if !candidates.is_empty() && lock(&self.rebalancer.logged_target).replace(to) != Some(to) {
            let (volume, set) = (&self.replica.setting().volume_name, self.index().0);
            info!(
                volume,
                set,
                to = to.0,
                bytes,
                "rebalance: migrating files to a less full replica set"
            );
        }
        self.set_rebalance_detail(&format!("migrating files to replica set {}", to.0));
        lock(&self.rebalancer.progress).skipped = 0;
        let pace = lock(&self.rebalancer.settings)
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
        &self,
        queue: &MigrationQueue,
        to: SetIndex,
        outcome: &Mutex<Outcome>,
        rate: impl Fn(u64) -> f64,
    ) -> Result<(), Round> {
        let mut verifier = Verifier::default();
        while let Some(file) = queue.next() {
            let migrated = match (self.may_rebalance(), self.migration_obstacle(to)) {
                (false, _) => Err(Round::Blocked),
                (true, Some(obstacle)) => Err(self.report_rebalance_blocked(obstacle)),
                (true, None) => Ok(self.migrate_file(&file, to, &mut verifier)),
            };
            let end = match migrated {
                Ok(Ok(())) => FileOutcome::Migrated,
                Ok(Err(_)) | Err(_) => FileOutcome::Skipped,
            };
            let left = queue.finish(&file, end);
            let Err(stays) = migrated? else {
                lock(outcome).migrated += 1;
                let mut progress = lock(&self.rebalancer.progress);
                progress.files += 1;
                progress.bytes += file.bytes;
                progress.bytes_left = left;
                progress.bytes_per_s = rate(left) as u64;
                continue;
            };
            debug!(%stays, gfid = %file.gfid, "rebalance skipped a file");
            lock(&self.rebalancer.progress).skipped += 1;
            match stays {
                SkipReason::Transient(_) | SkipReason::OpenedMeanwhile => {
                    lock(outcome).last_skip = Some(stays)
                }
                SkipReason::TargetUnavailable(FsError::SetDown) => {
                    return Err(self.report_rebalance_blocked(&stays.to_string()));
                }
                SkipReason::TargetUnavailable(_) | SkipReason::Brick(_) => {
                    return Err(self.report_rebalance_waiting(&stays.to_string()));
                }
            }
        }
        Ok(())
    }

    fn report_rebalance_done(&self, what: &str) -> Round {
        let mut progress = lock(&self.rebalancer.progress);
        progress.is_done = true;
        (progress.bytes_left, progress.bytes_per_s) = (0, 0);
        drop(progress);
        self.set_rebalance_detail(what);
        Round::Idle
    }

    /// Sets the activity text shown in the rebalance status.
    fn set_rebalance_detail(&self, what: &str) {
        what.clone_into(&mut lock(&self.rebalancer.progress).detail);
    }

    fn report_rebalance_waiting(&self, what: &str) -> Round {
        self.set_rebalance_detail(what);
        Round::Idle
    }

    fn report_rebalance_blocked(&self, what: &str) -> Round {
        self.set_rebalance_detail(what);
        Round::Blocked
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
        Some(share_of(self.index(), &sizes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_another_set_does_not_lengthen_the_pause() {
        assert_eq!(Round::Blocked.pause_ms(10, 30_000), PAUSE_MIN_MS);
        assert_eq!(Round::Blocked.pause_ms(1_000, 30_000), 20_000);
        assert_eq!(Round::Idle.pause_ms(10, 30_000), PAUSE_MAX_MS);
        assert_eq!(Round::Moved.pause_ms(1_000, 30_000), 0);
    }
}
