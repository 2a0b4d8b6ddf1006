//! Deletes the logs of partner replicas that are in sync again or have left the replica set.

use std::sync::Arc;

use brickd_repair::heal::HealLog;
use mortar_common::BrickId;
use tracing::{info, warn};

use super::{HealTracker, standalone};

impl HealTracker {
    /// Deletes the two logs of changes that replica `brick_id` has missed: its heal log, and the
    /// log of changes made without quorum. This keeps a later heal from relying on outdated logs.
    /// The `log` array holds those that are open; log files from before a restart are deleted too.
    /// Errors are only logged.
    ///
    /// Call with the tracker's lock held, or a concurrently created log could be deleted too.
    pub(super) fn delete_logs(&self, brick_id: BrickId, log: [Option<Arc<HealLog>>; 2]) {
        let names = [brick_id, standalone::standalone_log_id(brick_id)].map(HealLog::file_name);
        let mut ended = log.into_iter().flatten().try_for_each(|log| log.discard());
        ended = ended.and_then(|()| {
            let written = self.store.record_files()?;
            let mut left = names.iter().filter(|name| written.contains(name));
            left.try_for_each(|name| self.store.replace_records(name, &[]))
        });
        if let Err(failure) = ended {
            warn!(%failure, "cannot delete an obsolete heal log");
        }
    }

    /// Stops tracking the replicas that were removed from the replica set, and deletes their heal
    /// logs. If this replica is in sync, also deletes leftover log files of replicas that were
    /// removed before it started. Does nothing if this replica itself was removed.
    ///
    /// `bricks` returns the set's current members. It is called under the tracker's lock, so that a
    /// newly added replica is not mistaken for a removed one.
    pub fn retain_partners(&self, bricks: impl FnOnce() -> Vec<BrickId>) {
        let mut inner = self.lock();
        let bricks = bricks();
        if !bricks.contains(&self.me) {
            return; // This replica is the one that was removed.
        }
        let gone = inner
            .partners
            .keys()
            .filter(|brick_id| !bricks.contains(brick_id));
        for brick_id in gone.copied().collect::<Vec<BrickId>>() {
            inner.unsynced.untrack_partner(brick_id);
            let partner = inner.partners.remove(&brick_id).unwrap_or_default();
            info!(
                copy = (self.name_of)(brick_id),
                "replica was removed from the replica set: discarding its heal log"
            );
            self.delete_logs(brick_id, [partner.heal_log, partner.standalone_log]);
        }
        // Delete the logs that an earlier incarnation wrote for replicas removed while this one was
        // down. Only an in-sync replica knows the set's membership reliably.
        if inner.in_sync_from.is_some() && !std::mem::replace(&mut inner.stale_logs_removed, true) {
            self.delete_logs_of_removed_bricks(&bricks);
        }
    }

    fn delete_logs_of_removed_bricks(&self, bricks: &[BrickId]) {
        let names = |brick: &BrickId| {
            [*brick, standalone::standalone_log_id(*brick)].map(HealLog::file_name)
        };
        let known: Vec<String> = bricks.iter().flat_map(names).collect();
        let ended = self.store.record_files().and_then(|written| {
            // A heal log is named by a brick id. Other records share the directory.
            let is_heal_log = |name: &str| u64::from_str_radix(name, 16).is_ok();
            let mut left = written
                .iter()
                .filter(|name| is_heal_log(name) && !known.contains(name));
            left.try_for_each(|name| self.store.replace_records(name, &[]))
        });
        if let Err(failure) = ended {
            warn!(%failure, "cannot delete the heal logs of removed replicas");
        }
    }
}
