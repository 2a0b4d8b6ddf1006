//! Rebalance and drain: a replica set migrates objects to the sets with more free space, in rounds.
//!
//! Each round asks `share` how much should go where, has `core/selection.rs` choose the objects, and
//! migrates them in batches. A nearly full set also runs rounds by itself (`spill`).

mod batch;
mod queue;
mod share;
mod spill;
mod workers;

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use brickd_namespace::session_state::Reclaim;
use brickd_options::RebalanceThrottle;
use brickd_store::brick::BrickError;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::control;
use mortar_proto::data::StatFs;
use mortar_sys::{Mutex, now_ms};
use tracing::info;

use self::spill::Spill;
use super::core::migration::{self, SkipReason};
use super::core::selection::{self, Amount, Demand, Goal, Selection};
use crate::Distributor;
use crate::core::sync_bricks;

/// Maximum number of objects that a rebalance passes over because they could not be migrated.
const STUCK_MAX: usize = 1 << 16;
/// Minimum pause after a round that could not migrate anything.
const PAUSE_MIN_MS: u64 = 2_000;
/// The pause after such a round is this multiple of the time that the round worked in vain.
const PAUSE_FACTOR: u64 = 20;
/// Maximum pause after such a round.
const PAUSE_MAX_MS: u64 = 60_000;

/// Why a replica set migrates objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// `rebalance start`: to even out the sets.
    Balance,
    /// `remove-brick start`: to empty this set.
    Drain,
    /// `cluster.spill-files`: to make room in this set, which is nearly full.
    Spill,
}

/// The rebalance settings of a replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rebalance {
    /// Why it migrates objects.
    pub purpose: Purpose,
    /// Identifies the command that started it; 0 = none.
    pub run_id: u64,
    /// How much migration is throttled in favour of applications.
    pub pace: RebalanceThrottle,
    /// Files smaller than this migrate only with their directory.
    pub file_bytes_min: u64,
    /// How long clients wait for a request; `None` = indefinitely.
    pub io_timeout_ms: Option<u64>,
}

/// The rebalance state of this replica, used while it is primary.
#[derive(Default)]
pub struct Rebalancer {
    /// The purpose of the round that is running, if any.
    running: Mutex<Option<Purpose>>,
    paused_until_ms: AtomicU64,
    /// The settings, or `None` if rebalancing is off.
    settings: Mutex<Option<Rebalance>>,
    progress: Mutex<control::Relocations>,
    /// The objects that the last rounds could not migrate. Others are chosen in their place.
    stuck: Mutex<HashSet<Gfid>>,
    spill: Spill,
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
    /// The round ended because a replica set did not reply in time.
    Unanswered,
}

impl Round {
    /// Returns the pause in milliseconds after a rebalance pass that took `total_ms`, of which
    /// `scan_ms` was its tree walk.
    fn pause_ms(self, scan_ms: u64, total_ms: u64) -> u64 {
        let wasted_ms = match self {
            Round::Moved => return 0,
            Round::Unanswered => 0,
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
        let mut state = self.rebalancer.settings.lock();
        if *state != settings && settings.is_some() {
            self.rebalancer.paused_until_ms.store(0, Ordering::Relaxed);
        }
        *state = settings;
    }

    /// Returns the rebalance progress of this replica: files and bytes migrated, bytes left and the
    /// current activity.
    pub fn rebalance_progress(&self) -> control::Relocations {
        self.rebalancer.progress.lock().clone()
    }

    /// Spawns a rebalance pass (round) in the background if this replica is primary, a pass is due,
    /// and none is running. After a pass that found no work or had to wait, the next starts only
    /// after a pause.
    pub(crate) fn spawn_rebalance_round(&self) {
        let state = &self.rebalancer;
        let is_paused = now_ms() < state.paused_until_ms.load(Ordering::Relaxed);
        let commanded = state.settings.lock().filter(|_| !is_paused);
        let due = state.spill.due_round().or(commanded);
        let Some(settings) = due.filter(|_| self.is_primary()) else {
            return;
        };
        let mut running = state.running.lock();
        if running.is_some() {
            return;
        }
        *running = Some(settings.purpose);
        drop(running);
        self.in_background(move |this| {
            match settings.purpose {
                Purpose::Spill => this.run_spill_round(settings),
                Purpose::Balance | Purpose::Drain => this.run_commanded_round(settings),
            }
            *this.rebalancer.running.lock() = None;
        });
    }

    /// Runs one pass that migrates objects to rebalance or to empty this replica set, then starts
    /// the pause before the next pass.
    fn run_commanded_round(&self, settings: Rebalance) {
        let state = &self.rebalancer;
        let mut progress = state.progress.lock();
        progress.is_done &= progress.run_id == settings.run_id;
        if progress.run_id != settings.run_id && settings.purpose == Purpose::Drain {
            *progress = control::Relocations::default();
        }
        progress.run_id = settings.run_id;
        drop(progress);
        let pause_ms = self.run_rebalance_round(settings);
        let current = state.settings.lock();
        if *current == Some(settings) {
            let until_ms = now_ms() + pause_ms;
            state.paused_until_ms.store(until_ms, Ordering::Relaxed);
        }
    }

    /// Returns the current settings for the running rebalance pass, or `None` if the pass must end.
    fn round_settings(&self) -> Option<Rebalance> {
        let purpose = (*self.rebalancer.running.lock())?;
        let settings = match purpose {
            Purpose::Spill => self.rebalancer.spill.settings(),
            Purpose::Balance | Purpose::Drain => *self.rebalancer.settings.lock(),
        };
        settings.filter(|it| it.purpose == purpose)
    }

    fn may_rebalance(&self) -> bool {
        self.round_settings().is_some() && self.is_primary()
    }

    /// Returns what a migration to set `to` must wait for, if anything.
    fn migration_obstacle(&self, to: SetIndex) -> Option<&'static str> {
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

    /// Runs one rebalance pass, which selects and migrates objects, and returns the pause before
    /// the next, in milliseconds.
    fn run_rebalance_round(&self, settings: Rebalance) -> u64 {
        let began_ms = now_ms();
        let elapsed_ms = || now_ms().saturating_sub(began_ms);
        let selected = match (self.layout(), settings.purpose) {
            (Some(layout), Purpose::Balance) => self.select_surplus(&layout, settings),
            (Some(layout), Purpose::Drain) => self.select_all(&layout),
            (None, _) | (_, Purpose::Spill) => Ok(Err(Round::Blocked)),
        };
        let scan_ms = elapsed_ms();
        let round = match selected {
            Ok(Ok(selection)) => self.migrate_selection(selection, settings),
            Ok(Err(round)) => round,
            Err(failure) => self.report_rebalance_waiting(&failure.to_string()),
        };
        round.pause_ms(scan_ms, elapsed_ms())
    }

    /// Chooses the objects to migrate so that this replica set is no fuller than the others. The
    /// inner error is the outcome of a rebalance round that ends without a migration.
    fn select_surplus(
        &self,
        layout: &Layout,
        settings: Rebalance,
    ) -> Result<Result<Selection, Round>, BrickError> {
        let demand = match self.sizes_of_sets(layout) {
            Ok(sizes) => share::of_rebalance(self.index(), &sizes),
            Err(round) => return Ok(Err(round)),
        };
        if demand.targets.is_empty() {
            return self
                .finish_rebalance(
                    "nothing to migrate: this replica set is not fuller than the others",
                )
                .map(Err);
        }
        self.set_work_left(demand.targets.iter().map(|it| it.wanted.bytes).sum());
        if let Some(obstacle) = demand
            .targets
            .iter()
            .find_map(|it| self.migration_obstacle(it.set))
        {
            return Ok(Err(self.report_rebalance_blocked(obstacle)));
        }
        let goal = match layout.moves_directories() {
            true => Goal::Trees(settings.file_bytes_min),
            false => Goal::Files(settings.file_bytes_min),
        };
        self.set_rebalance_detail("scanning for files to migrate");
        let Some(survey) = selection::survey(self, goal, || self.may_rebalance())? else {
            return Ok(Err(Round::Blocked));
        };
        let stuck = self.rebalancer.stuck.lock().clone();
        let selection = survey.select(goal, demand, &stuck);
        if !selection.is_empty() {
            return Ok(Ok(selection));
        }
        if !stuck.is_empty() {
            self.rebalancer.stuck.lock().clear();
            return Ok(Err(Round::Moved));
        }
        self.finish_rebalance(match goal {
            Goal::Trees(_) | Goal::Drain => {
                "nothing left to migrate: the remaining files and directories are too small or too large"
            }
            Goal::Files(_) => {
                "nothing left to migrate: the remaining files are too small or too large. To migrate \
                 directories too, upgrade all clients and start the rebalance again"
            }
        })
        .map(Err)
    }

    /// Chooses the next objects to migrate out of this replica set, which is being emptied. The
    /// inner error is the outcome of the round if it ends here instead.
    fn select_all(&self, layout: &Layout) -> Result<Result<Selection, Round>, BrickError> {
        if layout.is_draining(self.index()) {
            if !self.is_standalone()
                && let Err(error) = crate::upgrade::root_aliases::remove_all(self)
            {
                tracing::debug!(%error, "cannot remove the root aliases of a replica set that is \
                    being removed; will retry");
            }
            if selection::is_empty(self)? {
                return Ok(Err(self.report_rebalance_done("")));
            }
        }
        self.rebalancer.progress.lock().is_done = false;
        let Some(survey) = selection::survey(self, Goal::Drain, || self.may_rebalance())? else {
            return Ok(Err(Round::Blocked));
        };
        self.set_work_left(survey.total.bytes);
        let demand: Demand = match self.sizes_of_sets(layout) {
            Ok(sizes) => share::of_drain(survey.total, &sizes),
            Err(round) => return Ok(Err(round)),
        };
        let mut room = Amount::default();
        demand.targets.iter().for_each(|it| room.add(it.room));
        let fits = survey.total.fits_in(room);
        let has_objects = survey.total != Amount::default();
        if let Some(target) = demand
            .targets
            .iter()
            .max_by_key(|it| it.room.bytes)
            .filter(|_| !has_objects)
            && let Some(round) = self.drain_history(target.set)
        {
            return Ok(Err(round));
        }
        let selection = survey.select(Goal::Drain, demand, &HashSet::new());
        if fits && !selection.is_empty() {
            return Ok(Ok(selection));
        }
        Ok(Err(self.report_rebalance_blocked(match has_objects {
            true => "waiting for free space in the other replica sets: add bricks, or remove files",
            false => "waiting for operations between replica sets to finish, and for any split-brain to be resolved",
        })))
    }

    /// Migrates the data that snapshots keep of removed objects to replica set `to`, and returns
    /// the outcome of the round. Returns `None` if listing that data fails, a batch makes no
    /// progress, or the rebalance must stop.
    fn drain_history(&self, to: SetIndex) -> Option<Round> {
        let (verifier, mut last) = (Default::default(), Vec::new());
        loop {
            let units = migration::removed_objects(self)
                .ok()
                .filter(|it| *it != last)?;
            if units.is_empty() {
                return Some(Round::Moved);
            }
            if let Some(obstacle) = self.migration_obstacle(to) {
                return Some(self.report_rebalance_blocked(obstacle));
            }
            self.set_rebalance_detail("migrating the removed files that snapshots keep");
            if let Err(reason) = self.migrate_batch(&units, to, &verifier) {
                return Some(self.report_rebalance_blocked(&format!(
                    "waiting for the files of snapshots, unless those are deleted: {reason}"
                )));
            }
            last = self.may_rebalance().then_some(units)?;
        }
    }

    fn migrate_selection(&self, selection: Selection, settings: Rebalance) -> Round {
        if settings.purpose != Purpose::Spill && self.rebalancer.progress.lock().files == 0 {
            let (volume, set) = (&self.replica.setting().volume_name, self.index().0);
            info!(volume, set, purpose = ?settings.purpose, "migrating objects to other replica sets");
        }
        let outcome = self.run_workers(selection, settings.pace);
        // The next round must see the freed space. A failure shows there too.
        let _ = sync_bricks(self);
        match (outcome.ended, outcome.migrated, outcome.last_skip) {
            (Some(round), ..) => round,
            (None, 0, skip) => {
                let mut stuck = self.rebalancer.stuck.lock();
                let room = STUCK_MAX - stuck.len();
                stuck.extend(outcome.stuck.into_iter().take(room));
                drop(stuck);
                match skip {
                    None | Some(SkipReason::Transient(FsError::Busy | FsError::Again)) => self.report_rebalance_waiting(
                        "waiting to retry files that are in use or temporarily cannot be migrated",
                    ),
                    Some(reason) => self.report_rebalance_waiting(&format!(
                        "waiting for files that cannot be migrated now: {reason}"
                    )),
                }
            }
            (None, ..) => Round::Moved,
        }
    }

    /// Reports that the rebalance is complete, unless a migration has yet to be finished or
    /// aborted.
    fn finish_rebalance(&self, what: &str) -> Result<Round, BrickError> {
        if migration::list_records(self)?
            .iter()
            .any(|it| it.phase.is_outgoing())
        {
            self.set_work_left(0);
            return Ok(self.report_rebalance_blocked(
                "waiting for another replica set to finish an interrupted migration",
            ));
        }
        Ok(self.report_rebalance_done(what))
    }

    fn set_work_left(&self, bytes: u64) {
        let mut progress = self.rebalancer.progress.lock();
        (progress.is_done, progress.bytes_left) = (false, bytes);
    }

    fn report_rebalance_done(&self, what: &str) -> Round {
        let mut progress = self.rebalancer.progress.lock();
        progress.is_done = true;
        (progress.bytes_left, progress.bytes_per_s) = (0, 0);
        drop(progress);
        self.set_rebalance_detail(what);
        Round::Idle
    }

    /// Sets the activity text shown in the rebalance status.
    fn set_rebalance_detail(&self, what: &str) {
        what.clone_into(&mut self.rebalancer.progress.lock().detail);
    }

    fn report_rebalance_waiting(&self, what: &str) -> Round {
        self.report_rebalance_blocked(what);
        Round::Idle
    }

    fn report_rebalance_blocked(&self, what: &str) -> Round {
        self.rebalancer.progress.lock().bytes_per_s = 0;
        self.set_rebalance_detail(what);
        Round::Blocked
    }

    /// Queries the disk usage of the replica sets that are not being emptied. If one does not
    /// reply, returns an error that ends the current rebalance pass.
    fn sizes_of_sets(&self, layout: &Layout) -> Result<Vec<(SetIndex, StatFs)>, Round> {
        let sets = layout.sets().filter(|set| layout.accepts_objects(*set));
        let sizes: Result<_, SetIndex> = sets
            .map(|set| Ok((set, self.statfs_of_set(set).ok_or(set)?)))
            .collect();
        sizes.map_err(|SetIndex(set)| {
            self.report_rebalance_blocked(&format!(
                "waiting for replica set {set} to report its free space"
            ));
            Round::Unanswered
        })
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
