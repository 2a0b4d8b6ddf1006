//! The background work for snapshots. The host of a volume's first primary does it.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mortar_proto::registry::{SnapshotState, View, Volume};
use mortar_sys::{HashMap, HashSet, now_ms};
use tokio::sync::watch;

use super::schedule::owed;
use crate::commands::AdminService;
use crate::commands::quota::jobs::responsible_peer;

const TICK: Duration = Duration::from_secs(3);
/// Interval of the search for damage, and of the attempts of a schedule that fails.
const PATROL_MS: u64 = 30_000;
/// A snapshot that is pending for this long has lost its command. If that still runs, it fails.
const ABANDONED_MS: u64 = 120_000;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Job {
    Tend,
    RestoreJob(u64),
    Session(u64),
}

/// A restored registry may lack snapshots that the bricks have.
fn has_jobs(volume: &Volume, me: u64) -> bool {
    (volume.snapshots.is_some() || volume.restored.is_some())
        && responsible_peer(volume) == Some(me)
}

impl AdminService {
    /// Runs until the registry stops.
    pub async fn run_snapshot_jobs(self, mut views: watch::Receiver<Arc<View>>) {
        let (mut jobs, mut running) = (FuturesUnordered::new(), HashSet::default());
        loop {
            let (view, me) = (
                Arc::clone(&views.borrow_and_update()),
                self.registry.local().id,
            );
            for volume in view.volumes.values().filter(|it| has_jobs(it, me)) {
                let sessions = volume.geo_sessions().iter().map(|it| Job::Session(it.id));
                for kind in volume
                    .running_restores()
                    .map(|it| Job::RestoreJob(it.id))
                    .chain(sessions)
                    .chain([Job::Tend])
                {
                    let (admin, job) = (&self, (volume.name.clone(), kind));
                    if running.insert(job.clone()) {
                        jobs.push(async move {
                            match kind {
                                Job::Session(id) => Box::pin(admin.run_session(&job.0, id)).await,
                                Job::RestoreJob(id) => admin.run_restore(&job.0, id, me).await,
                                Job::Tend => admin.tend_snapshots(job.0.clone(), me).await,
                            }
                            job
                        });
                    }
                }
            }
            tokio::select! {
                Some(job) = jobs.next() => { running.remove(&job); }
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Works on the volume `name` for as long as the peer `me` is responsible.
    async fn tend_snapshots(&self, name: String, me: u64) {
        let (mut pending_since, mut seen_sets, mut patrol_ms) = (HashMap::default(), Vec::new(), 0);
        let mut expiry = crate::commands::geo::Expiry::default();
        loop {
            tokio::time::sleep(TICK).await;
            let Some(volume) = self.volume(&name).ok().filter(|it| has_jobs(it, me)) else {
                return;
            };
            let (all, is_patrol) = (volume.all_snapshots(), now_ms() >= patrol_ms);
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
                && let Ok(replies) = self.reconcile_snapshots(&name, &abandoned).await
                && replies.iter().all(|it| it.1.is_ok())
            {
                seen_sets.clone_from(&volume.sets);
            }
            // The next tick repeats it.
            let _ = self
                .delete_snapshots(&name, expiry.expired(&volume, now_ms()))
                .await;
            for schedule in volume.schedules() {
                if (is_patrol || schedule.failure.is_empty())
                    && let Some(due) = owed(schedule)
                    && let Err(why) = self.run_schedule(&name, schedule.clone(), due).await
                {
                    tracing::warn!(volume = name, schedule = schedule.name, %why, "a scheduled snapshot has failed; will retry");
                }
            }
        }
    }
}
