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

/// Maximum number of concurrent jobs of each kind on one host.
const JOBS_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(3);

fn responsible_peer(volume: &Volume) -> Option<u64> {
    let primary = volume.sets.first()?.epoch.as_ref()?.primary;
    let brick = volume.bricks.iter().find(|it| it.id == primary)?;
    (volume.status() == VolumeStatus::VolumeStarted).then_some(brick.peer)
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Job {
    /// Examines all quota directories once under these epochs. A restore or merge begins an epoch.
    Refresh(Vec<u64>),
    Walk(u32, QuotaState),
}

impl Job {
    fn of(volume: &Volume) -> Vec<(String, Job)> {
        let Some(quotas) = volume.enabled_quotas() else {
            return Vec::new();
        };
        let epochs = volume
            .sets
            .iter()
            .filter_map(|it| Some(it.epoch.as_ref()?.id));
        let walks = quotas
            .projects
            .values()
            .filter(|it| it.needs_walk())
            .map(|it| Job::Walk(it.id, it.state()));
        walks
            .chain([Job::Refresh(epochs.collect())])
            .map(|it| (volume.name.clone(), it))
            .collect()
    }

    fn kind(&self) -> Option<QuotaState> {
        match self {
            Job::Refresh(_) => None,
            Job::Walk(_, state) => Some(*state),
        }
    }
}

impl AdminService {
    /// Runs until the registry stops.
    pub async fn run_quota_jobs(self, mut views: watch::Receiver<Arc<View>>) {
        let mut jobs = FuturesUnordered::new();
        let (mut running, mut refreshed) = (HashSet::<(String, Job)>::new(), HashSet::new());
        loop {
            let (view, me) = (
                Arc::clone(&views.borrow_and_update()),
                self.registry.local().id,
            );
            // The random order of a new set keeps failing jobs from starving the others.
            let due: HashSet<_> = view
                .volumes
                .values()
                .filter(|it| responsible_peer(it) == Some(me))
                .flat_map(Job::of)
                .collect();
            refreshed.retain(|it| due.contains(it));
            for job in due.difference(&refreshed) {
                if running
                    .iter()
                    .filter(|it| it.1.kind() == job.1.kind())
                    .count()
                    < JOBS_MAX
                    && running.insert(job.clone())
                {
                    jobs.push(self.attempt(job.clone()));
                }
            }
            tokio::select! {
                Some((job, outcome)) = jobs.next() => {
                    running.remove(&job);
                    if let (Job::Refresh(_), Ok(())) = (&job.1, outcome) {
                        refreshed.insert(job);
                    }
                }
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn attempt(&self, (volume, job): (String, Job)) -> ((String, Job), Result<(), Refusal>) {
        let outcome = match job {
            Job::Refresh(_) => self.refresh_all(&volume).await.map(drop),
            Job::Walk(id, state) => self.walk(&volume, id, state).await,
        };
        if let Err(why) = &outcome {
            tracing::info!(volume, ?job, %why, "a quota job was interrupted; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        ((volume, job), outcome)
    }

    async fn walk(&self, name: &str, id: u32, state: QuotaState) -> Result<(), Refusal> {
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
        let (is_scan, rescans) = (state == QuotaState::QuotaScanning, quota.rescans);
        let kept_at = if is_scan {
            let path = quota.path.clone();
            self.with_tree(&volume, &path, move |tree| tree.tag(&quota).map(|()| None))
                .await?
        } else {
            self.delete_claim(&volume, quota).await?
        };
        let Some(old) = find(&self.volume(name)?).filter(|it| it.rescans == rescans) else {
            return Ok(());
        };
        if let Some(path) = &kept_at {
            tracing::info!(
                volume = name,
                path,
                "kept the directory of a deleted claim, because it was renamed or detached"
            );
        }
        let active = Quota {
            state: QuotaState::QuotaActive.into(),
            ..old.clone()
        };
        let new = match kept_at {
            Some(path) => Some(Quota {
                path,
                is_provisioned: false,
                ..active
            }),
            None => is_scan.then_some(active),
        };
        self.swap_quota(name, Some(old), new).await
    }
}
