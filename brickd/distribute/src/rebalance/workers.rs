//! The threads that migrate the batches of one round.

use std::cell::RefCell;
use std::time::Instant;

use brickd_options::RebalanceThrottle;
use brickd_replica::primary::scrub::Verifier;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_sys::Mutex;
use tracing::debug;

use super::Round;
use super::queue::MigrationQueue;
use crate::Distributor;
use crate::core::migration::{Migrated, SkipReason, Unit};
use crate::core::selection::Selection;

/// The combined result of the migrations of one round.
#[derive(Default)]
pub(super) struct Outcome {
    pub migrated: usize,
    /// The objects that have stayed.
    pub stuck: Vec<Gfid>,
    /// Why the last of them has stayed.
    pub last_skip: Option<SkipReason>,
    /// The result of the round, if it ended early.
    pub ended: Option<Round>,
    bytes: u64,
}

/// What the workers of one round share.
struct Workers<'a> {
    distributor: &'a Distributor,
    began: Instant,
    outcome: Mutex<Outcome>,
}

impl Distributor {
    /// Migrates `selection`: first its files, concurrently, then its directories.
    pub(super) fn run_workers(&self, selection: Selection, pace: RebalanceThrottle) -> Outcome {
        self.rebalancer.progress.lock().skipped = 0;
        let workers = Workers {
            distributor: self,
            began: mortar_sys::now(),
            outcome: Mutex::default(),
        };
        let files = MigrationQueue::new(selection.files);
        std::thread::scope(|scope| {
            for number in 1..pace.concurrent_files() {
                if let Err(error) =
                    mortar_sys::spawn_scoped(scope, &format!("rebalance-{number}"), || {
                        workers.run(&files)
                    })
                {
                    debug!(%error, "rebalance: cannot spawn a worker thread; continuing with \
                        fewer threads");
                }
            }
            workers.run(&files);
        });
        if workers.outcome.lock().ended.is_none() {
            workers.run(&MigrationQueue::new(selection.directories));
        }
        workers.outcome.into_inner()
    }
}

impl Workers<'_> {
    fn run(&self, queue: &MigrationQueue) {
        let verifier = RefCell::default();
        while let Some(work) = queue.next() {
            if let Err(round) = self.migrate(&work.units, work.to, &verifier) {
                queue.close();
                self.outcome.lock().ended.get_or_insert(round);
            }
            queue.finish(&work);
        }
    }

    /// Migrates `units` to the replica set `to`, and retries them one by one if the batch fails. An
    /// error ends the current pass: the rebalance has stopped, a replica is out of sync, the brick
    /// has failed, or another set is full or unavailable.
    fn migrate(
        &self,
        units: &[Unit],
        to: SetIndex,
        verifier: &RefCell<Verifier>,
    ) -> Result<(), Round> {
        let this = self.distributor;
        if !this.may_rebalance() {
            return Err(Round::Blocked);
        }
        if let Some(obstacle) = this.migration_obstacle(to) {
            return Err(this.report_rebalance_blocked(obstacle));
        }
        this.set_rebalance_detail(&format!("migrating files to replica set {}", to.0));
        match this.migrate_batch(units, to, verifier) {
            Ok(migrated) => self.record(units, migrated),
            Err(
                reason @ (SkipReason::TargetUnavailable(FsError::SetDown) | SkipReason::NoQuorum),
            ) => {
                return Err(this.report_rebalance_blocked(&reason.to_string()));
            }
            Err(reason @ (SkipReason::TargetUnavailable(_) | SkipReason::Brick(_))) => {
                return Err(this.report_rebalance_waiting(&reason.to_string()));
            }
            Err(_) if units.len() > 1 => {
                return units
                    .chunks(1)
                    .try_for_each(|unit| self.migrate(unit, to, verifier));
            }
            Err(reason) => {
                let (objects, skipped) = (Vec::new(), vec![reason]);
                self.record(units, Migrated { objects, skipped });
            }
        }
        Ok(())
    }

    fn record(
        &self,
        units: &[Unit],
        Migrated {
            objects,
            mut skipped,
        }: Migrated,
    ) {
        for reason in &skipped {
            debug!(%reason, "rebalance skipped an object");
            if matches!(reason, SkipReason::Unreferenced) {
                self.distributor.request_quarantine_scan();
            }
        }
        let files = objects.iter().filter(|it| !it.is_dir());
        let bytes: u64 = files.clone().map(|it| it.blocks.saturating_mul(512)).sum();
        let has_stayed = |gfid: &Gfid| objects.iter().all(|it| it.gfid != Some(*gfid));
        let mut outcome = self.outcome.lock();
        outcome.migrated += objects.len();
        outcome.bytes += bytes;
        outcome
            .stuck
            .extend(units.iter().map(|it| it.object).filter(has_stayed));
        let mut progress = self.distributor.rebalancer.progress.lock();
        progress.files += files.count() as u64;
        progress.bytes += bytes;
        progress.skipped += skipped.len() as u64;
        progress.bytes_left = progress.bytes_left.saturating_sub(bytes);
        progress.bytes_per_s = (outcome.bytes as f64 / self.began.elapsed().as_secs_f64()) as u64;
        outcome.last_skip = skipped.pop().or(outcome.last_skip.take());
    }
}
