//! The recurring work for a volume's snapshots: deletions, the search for damage, and the schedules.

use std::time::Duration;

use mortar_proto::registry::{SnapshotState, Volume};
use mortar_sys::{HashMap, now_ms};

use super::lingering::Watch;
use super::schedule::owed;
use crate::commands::AdminService;

const TICK: Duration = Duration::from_secs(3);
/// Interval of the search for damage, and of the attempts of a schedule that fails.
const PATROL_MS: u64 = 30_000;
/// A snapshot that is pending for this long has lost its command. If that still runs, it fails.
const ABANDONED_MS: u64 = 120_000;
/// Minimum interval between two exact measurements for the limit of one schedule.
const LIMIT_CHECK_MS: u64 = 600_000;

/// Returns whether the peer `me` must maintain the snapshots of `volume`. True if `me` runs the
/// volume's background jobs, and the volume has snapshot state or comes from a registry backup. A
/// restored registry may lack snapshots that the bricks have.
pub fn needs_upkeep(volume: &Volume, me: u64) -> bool {
    (volume.snapshots.is_some() || volume.restored.is_some()) && volume.job_peer() == Some(me)
}

impl AdminService {
    /// Maintains the snapshots of the volume `name`: reconciles the registry with the replica sets,
    /// deletes expired geo-replication snapshots, and runs the schedules. Returns once this peer,
    /// `me`, is no longer responsible for that.
    pub(in crate::commands) async fn tend_snapshots(&self, name: &str, me: u64) {
        let mut pending_since = HashMap::default();
        let mut seen_sets = Vec::new();
        let mut patrol_ms = 0;
        let mut expiry = crate::commands::geo::Expiry::default();
        let mut readers = Watch::default();
        let mut limit_checks = HashMap::default();
        loop {
            tokio::time::sleep(TICK).await;
            let Some(volume) = self.volume(name).ok().filter(|it| needs_upkeep(it, me)) else {
                return;
            };
            let all = volume.all_snapshots();
            let is_patrol = now_ms() >= patrol_ms;
            if is_patrol {
                patrol_ms = now_ms() + PATROL_MS;
            }
            pending_since = all
                .iter()
                .filter(|it| it.state() == SnapshotState::SnapshotPending)
                .map(|it| {
                    (
                        it.id,
                        pending_since.get(&it.id).copied().unwrap_or_else(now_ms),
                    )
                })
                .collect();
            let abandoned = Vec::from_iter(
                pending_since
                    .iter()
                    .filter(|it| now_ms() >= it.1 + ABANDONED_MS)
                    .map(|it| *it.0),
            );
            // A restore, a forced start and an added set all change the sets' epochs.
            let is_due = volume.sets != seen_sets
                || is_patrol && !all.is_empty()
                || all
                    .iter()
                    .any(|it| it.state() == SnapshotState::SnapshotDeleting);
            if is_due
                && let Ok(replies) = self.reconcile_snapshots(name, &abandoned).await
                && replies.iter().all(|it| it.1.is_ok())
            {
                seen_sets.clone_from(&volume.sets);
            }
            // The next tick repeats it.
            let _ = self
                .delete_snapshots(name, expiry.expired(&volume, now_ms()))
                .await;
            let _ = self.end_lingering(&volume, &mut readers).await;
            if is_patrol {
                self.check_limits(&volume, &mut limit_checks).await;
            }
            for schedule in self.volume(name).unwrap_or(volume).schedules() {
                if (is_patrol || schedule.failure.is_empty())
                    && let Some(due) = owed(schedule)
                    && let Err(why) = self.run_schedule(name, schedule.clone(), due).await
                {
                    tracing::warn!(volume = name, schedule = schedule.name, %why, "a scheduled snapshot has failed; will retry");
                }
            }
        }
    }

    /// Enforces the limits of space of the schedules of `volume`. `due_ms` has the earliest time of
    /// each one's next exact measurement.
    async fn check_limits(&self, volume: &Volume, due_ms: &mut HashMap<String, u64>) {
        due_ms.retain(|_, it| now_ms() < *it);
        for schedule in volume.schedules().iter().filter(|it| it.bytes_max != 0) {
            // A schedule that has fallen below its limit must not wait to clear its alert.
            let is_due = match self.seems_above_limit(volume, schedule).await {
                true => !due_ms.contains_key(&schedule.name),
                false => schedule.exceeds_limit,
            };
            if !is_due {
                continue;
            }
            due_ms.insert(schedule.name.clone(), now_ms() + LIMIT_CHECK_MS);
            if let Err(why) = self.enforce_limit(&volume.name, schedule).await {
                tracing::warn!(volume = volume.name, schedule = schedule.name, %why,
                    "cannot check a schedule's limit of space; will retry");
            }
        }
    }
}
