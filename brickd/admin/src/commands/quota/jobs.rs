//! The background jobs of quotas: the walks that their states call for, and the patrols.

use std::time::Duration;

use mortar_proto::registry::{Quota, QuotaState, View, Volume, VolumeStatus};

use super::deletion::{Replicas, is_in_sync};
use crate::commands::job_retries::log_failure;
use crate::commands::{AdminService, Refusal};

const PATROL_INTERVAL: Duration = Duration::from_secs(30);
const PATROL_INTERVAL_PER_QUOTA: Duration = Duration::from_millis(100);

/// Returns whether `peer` may have to run the quota jobs of `volume`, now or after a failover: the
/// volume is started, and `peer` hosts a brick of its first replica set.
fn is_candidate(volume: &Volume, peer: u64) -> bool {
    let first = volume.sets.first().map_or(&[][..], |it| &it.bricks);
    let mut bricks = volume.bricks.iter();
    volume.status() == VolumeStatus::VolumeStarted
        && bricks.any(|it| it.peer == peer && first.contains(&it.id))
}

/// A background job for the quotas of one volume.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::commands) enum QuotaJob {
    /// Examines all quota directories once under these epochs. A restore or merge begins an epoch.
    Refresh(Vec<u64>),
    /// Does the same at intervals.
    Patrol,
    /// Waits until all replicas are in sync once in this generation of the registry. See [`Replicas`].
    ConfirmReplicas(u64),
    /// Scans or deletes the directory of the quota with this id, as its state requires.
    Walk(u32, QuotaState),
}

impl QuotaJob {
    /// Returns the quota jobs that the peer with the id `me` must run for `volume`. The list is
    /// empty if quotas are disabled.
    pub fn due(view: &View, volume: &Volume, me: u64) -> Vec<QuotaJob> {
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
            .map(|it| QuotaJob::Walk(it.id, it.state()));
        walks
            .chain([QuotaJob::Refresh(epochs.collect()), QuotaJob::Patrol])
            .filter(|_| volume.job_peer() == Some(me))
            .chain([QuotaJob::ConfirmReplicas(view.generation)])
            .collect()
    }

    /// Returns whether this job needs no further run after one success, even though
    /// [`QuotaJob::due`] keeps listing it.
    pub fn runs_once(&self) -> bool {
        match self {
            QuotaJob::Refresh(_) | QuotaJob::ConfirmReplicas(_) => true,
            QuotaJob::Patrol | QuotaJob::Walk(..) => false,
        }
    }

    /// Returns whether both jobs do the same kind of work. Scans and deletions are different kinds.
    pub fn has_kind_of(&self, other: &QuotaJob) -> bool {
        match (self, other) {
            (QuotaJob::Walk(_, one), QuotaJob::Walk(_, other)) => one == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

impl AdminService {
    /// Runs the background quota `job` of `volume` once, without retrying. `replicas` says whether
    /// this host has seen the volume's replicas in sync.
    pub(in crate::commands) async fn run_quota_job(
        &self,
        volume: &str,
        job: &QuotaJob,
        replicas: Replicas,
    ) -> Result<(), Refusal> {
        let outcome = match *job {
            // These two fail while a brick is offline, which is reported elsewhere.
            QuotaJob::Patrol => return self.patrol(volume).await,
            QuotaJob::ConfirmReplicas(_) => return self.confirm_replicas(volume).await,
            QuotaJob::Refresh(_) => self.refresh_all(volume).await.map(drop),
            QuotaJob::Walk(id, state) => self.walk(volume, id, state, replicas).await,
        };
        outcome.inspect_err(|why| log_failure(volume, format_args!("the quota job {job:?}"), why))
    }

    /// Waits for one polling interval, then refreshes the quotas of the volume `name` from the
    /// state of their directories. This detects removed directories, so that monitoring reports
    /// their limits as not enforced. Also drops the registry entries of removed quotas once no
    /// object is tagged with their id.
    async fn patrol(&self, name: &str) -> Result<(), Refusal> {
        let count = self.volume(name)?.quotas.map_or(0, |it| it.projects.len());
        tokio::time::sleep(PATROL_INTERVAL + PATROL_INTERVAL_PER_QUOTA * count as u32).await;
        self.refresh_all(name).await?;
        self.drop_unused_tags(name).await
    }

    /// Drops the registry entries of removed nested quotas in the volume `name`, once no brick
    /// counts an object that is tagged with their id. A directory scan cannot establish that: it
    /// misses unlinked open files, and files whose last link is in another tree.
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

    /// Removes the quotas whose directories were deleted together with a Kubernetes volume. `id` is
    /// that Kubernetes volume's own quota, in which they are nested.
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
        let view = self.registry.view();
        let volume = self.volume(name)?;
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
        let is_scan = state == QuotaState::QuotaScanning;
        let rescans = quota.rescans;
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
                "did not remove the directory of a deleted claim (Kubernetes volume): the \
                 directory was renamed or detached from the claim, so its files are kept"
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
