//! Runs the walks that the states of quotas call for. The host of a volume's first primary does so,
//! and its successor resumes them.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mortar_proto::registry::{Quota, QuotaState, View, Volume, VolumeStatus};
use tokio::sync::watch;

use super::deletion::{Replicas, is_in_sync};
use crate::commands::{AdminService, Refusal};

/// Maximum number of concurrent jobs of each kind on one host.
const JOBS_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(3);
const PATROL_INTERVAL: Duration = Duration::from_secs(30);
const PATROL_INTERVAL_PER_QUOTA: Duration = Duration::from_millis(100);

pub fn responsible_peer(volume: &Volume) -> Option<u64> {
    let primary = volume.sets.first()?.epoch.as_ref()?.primary;
    let brick = volume.bricks.iter().find(|it| it.id == primary)?;
    (volume.status() == VolumeStatus::VolumeStarted).then_some(brick.peer)
}

/// Returns whether `peer` is responsible for `volume`, or would be after a failover.
fn is_candidate(volume: &Volume, peer: u64) -> bool {
    let first = volume.sets.first().map_or(&[][..], |it| &it.bricks);
    let mut bricks = volume.bricks.iter();
    volume.status() == VolumeStatus::VolumeStarted
        && bricks.any(|it| it.peer == peer && first.contains(&it.id))
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Job {
    /// Examines all quota directories once under these epochs. A restore or merge begins an epoch.
    Refresh(Vec<u64>),
    /// Does the same at intervals.
    Patrol,
    /// Waits until all replicas are in sync once in this generation of the registry. See [`Replicas`].
    ConfirmReplicas(u64),
    Walk(u32, QuotaState),
}

impl Job {
    /// Returns the jobs of the peer `me` for `volume`.
    fn of(view: &View, volume: &Volume, me: u64) -> Vec<(String, Job)> {
        let Some(quotas) = volume.enabled_quotas().filter(|_| is_candidate(volume, me)) else {
            return Vec::new();
        };
        let epochs = volume
            .sets
            .iter()
            .filter_map(|it| Some(it.epoch.as_ref()?.id));
        let walks = quotas
            .projects
            .values()
            .filter(|it| it.needs_walk() && volume.restore_of(it).is_none())
            .map(|it| Job::Walk(it.id, it.state()));
        walks
            .chain([Job::Refresh(epochs.collect()), Job::Patrol])
            .filter(|_| responsible_peer(volume) == Some(me))
            .chain([Job::ConfirmReplicas(view.generation)])
            .map(|it| (volume.name.clone(), it))
            .collect()
    }

    /// A walk ends by changing its quota's state. The other jobs stay due.
    fn walked_state(&self) -> Option<QuotaState> {
        match self {
            Job::Refresh(_) | Job::Patrol | Job::ConfirmReplicas(_) => None,
            Job::Walk(_, state) => Some(*state),
        }
    }

    fn kind(&self) -> (Discriminant<Job>, Option<QuotaState>) {
        (discriminant(self), self.walked_state())
    }
}

impl AdminService {
    /// Runs until the registry stops.
    pub async fn run_quota_jobs(self, mut views: watch::Receiver<Arc<View>>) {
        let mut jobs = FuturesUnordered::new();
        let (mut running, mut done) = (HashSet::<(String, Job)>::new(), HashSet::new());
        loop {
            let (view, me) = (
                Arc::clone(&views.borrow_and_update()),
                self.registry.local().id,
            );
            // The random order of a new set keeps failing jobs from starving the others.
            let due: HashSet<_> = view
                .volumes
                .values()
                .flat_map(|it| Job::of(&view, it, me))
                .collect();
            done.retain(|it| due.contains(it));
            for job in due.difference(&done) {
                if running
                    .iter()
                    .filter(|it| it.1.kind() == job.1.kind())
                    .count()
                    < JOBS_MAX
                    && running.insert(job.clone())
                {
                    let confirmation = (job.0.clone(), Job::ConfirmReplicas(view.generation));
                    let replicas = match done.contains(&confirmation) {
                        true => Replicas::SeenInSync,
                        false => Replicas::Unconfirmed,
                    };
                    jobs.push(self.attempt(job.clone(), replicas));
                }
            }
            tokio::select! {
                Some((job, outcome)) = jobs.next() => {
                    running.remove(&job);
                    if matches!(job.1, Job::Refresh(_) | Job::ConfirmReplicas(_)) && outcome.is_ok() {
                        done.insert(job);
                    }
                }
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn attempt(
        &self,
        (volume, job): (String, Job),
        replicas: Replicas,
    ) -> ((String, Job), Result<(), Refusal>) {
        let outcome = match job {
            Job::Refresh(_) => self.refresh_all(&volume).await.map(drop),
            Job::Patrol => self.patrol(&volume).await,
            Job::ConfirmReplicas(_) => self.confirm_replicas(&volume).await,
            Job::Walk(id, state) => self.walk(&volume, id, state, replicas).await,
        };
        if let Err(why) = &outcome {
            // An offline brick is reported elsewhere.
            if !matches!(job, Job::Patrol | Job::ConfirmReplicas(_)) {
                tracing::info!(volume, ?job, %why, "a quota job was interrupted; will retry");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        ((volume, job), outcome)
    }

    /// Notices removed directories, so that monitoring reports their limits as not enforced.
    async fn patrol(&self, name: &str) -> Result<(), Refusal> {
        let count = self.volume(name)?.quotas.map_or(0, |it| it.projects.len());
        tokio::time::sleep(PATROL_INTERVAL + PATROL_INTERVAL_PER_QUOTA * count as u32).await;
        self.refresh_all(name).await?;
        self.drop_unused_tags(name).await
    }

    /// Forgets the removed inner quotas whose tag no object has. A scan misses open files without a name, and
    /// those whose last link is in another tree.
    async fn drop_unused_tags(&self, name: &str) -> Result<(), Refusal> {
        let volume = self.volume(name)?;
        let Some(quotas) = volume.quotas.as_ref().filter(|it| !it.heirs.is_empty()) else {
            return Ok(());
        };
        let states = self.brick_states(&self.registry.view(), name).await;
        let is_unused = |id: &u32| {
            volume.sets.iter().all(|set| {
                let current = set
                    .bricks
                    .iter()
                    .filter_map(|it| states.get(it))
                    .filter(|it| it.quota_version == quotas.version);
                let mut tables = current.filter_map(|it| it.usage.as_ref()).peekable();
                tables.peek().is_some()
                    && tables.all(|it| !it.is_counting && !it.projects.contains_key(id))
            })
        };
        for id in Vec::from_iter(quotas.heirs.keys().copied().filter(is_unused)) {
            self.swap_quota(
                name,
                Some(Quota {
                    id,
                    ..Quota::default()
                }),
                None,
            )
            .await?;
        }
        Ok(())
    }

    /// Removes the quotas whose directories were deleted with the claim `id`.
    async fn drop_missing_inner_quotas(&self, name: &str, id: u32) -> Result<(), Refusal> {
        let quotas = self.volume(name)?.quotas.unwrap_or_default();
        let mut inner = self
            .refresh_where(name, |it| quotas.covers(id, it.parent))
            .await?;
        inner.retain(|it| it.state() == QuotaState::QuotaMissing);
        inner.sort_by_key(|it| quotas.chain(it.id).count());
        for quota in inner.into_iter().rev() {
            self.swap_quota(name, Some(quota), None).await?;
        }
        Ok(())
    }

    async fn confirm_replicas(&self, name: &str) -> Result<(), Refusal> {
        let (view, volume) = (self.registry.view(), self.volume(name)?);
        let states = Vec::from_iter(self.brick_states(&view, name).await.into_values());
        is_in_sync(&volume, &states)
            .then_some(())
            .ok_or_else(|| Refusal::new("a replica is not in sync"))
    }

    async fn walk(
        &self,
        name: &str,
        id: u32,
        state: QuotaState,
        replicas: Replicas,
    ) -> Result<(), Refusal> {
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
            let inner = self
                .with_tree(&volume, &path, move |tree| tree.tag(&quota))
                .await?;
            // Until the scan had ended, quotas could be moved into and out of the tree.
            self.refresh_where(name, |it| {
                it.id == id || it.parent == id || inner.contains(&it.id)
            })
            .await?;
            None
        } else {
            let kept_at = self.delete_claim(&volume, quota, replicas).await?;
            self.drop_missing_inner_quotas(name, id).await?;
            kept_at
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
