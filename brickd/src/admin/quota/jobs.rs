//! Runs the walks that the states of quotas call for. The host of a volume's first primary does so,
//! and its successor resumes them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mortar_proto::registry::{Quota, QuotaState, View, Volume, VolumeStatus};
use tokio::sync::watch;

use crate::admin::{AdminService, Refusal};

/// Maximum number of concurrent scans on one host, and of deletions.
const JOBS_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(3);

fn responsible_peer(volume: &Volume) -> Option<u64> {
    let primary = volume.sets.first()?.epoch.as_ref()?.primary;
    let brick = volume.bricks.iter().find(|it| it.id == primary)?;
    (volume.status() == VolumeStatus::VolumeStarted).then_some(brick.peer)
}

impl AdminService {
    /// Runs until the registry stops.
    pub async fn run_quota_jobs(self, mut views: watch::Receiver<Arc<View>>) {
        let (mut jobs, mut running) = (
            FuturesUnordered::new(),
            HashSet::<(String, u32, QuotaState)>::new(),
        );
        loop {
            let (view, me) = (
                Arc::clone(&views.borrow_and_update()),
                self.registry.local().id,
            );
            for volume in view
                .volumes
                .values()
                .filter(|it| responsible_peer(it) == Some(me))
            {
                for quota in volume
                    .quotas
                    .iter()
                    .flat_map(|it| it.projects.values())
                    .filter(|it| it.state() != QuotaState::QuotaActive)
                {
                    let job = (volume.name.clone(), quota.id, quota.state());
                    if running.iter().filter(|it| it.2 == job.2).count() < JOBS_MAX
                        && running.insert(job.clone())
                    {
                        let admin = &self;
                        jobs.push(async move {
                            if let Err(why) = admin.run_job(&job.0, job.1, job.2).await {
                                tracing::info!(volume = job.0, state = ?job.2, %why, "the walk of a quota's directory was interrupted; will retry");
                                tokio::time::sleep(RETRY_DELAY).await;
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

    async fn run_job(&self, name: &str, id: u32, state: QuotaState) -> Result<(), Refusal> {
        // A stale view must not delete anything.
        let volume = self.current_volume(name).await?;
        let find = |it: &Volume| {
            it.quotas
                .as_ref()?
                .projects
                .get(&id)
                .filter(|it| it.state() == state)
                .cloned()
        };
        let Some(quota) = find(&volume) else {
            return Ok(());
        };
        let is_scan = state == QuotaState::QuotaScanning;
        self.with_tree(&volume, &quota.path.clone(), move |tree| {
            if is_scan {
                tree.tag(&quota)
            } else {
                tree.delete(&quota)
            }
        })
        .await?;
        let Some(old) = find(&self.volume(name)?) else {
            return Ok(());
        };
        let new = is_scan.then(|| Quota {
            state: QuotaState::QuotaActive.into(),
            ..old.clone()
        });
        self.swap_quota(name, Some(old), new).await
    }
}
