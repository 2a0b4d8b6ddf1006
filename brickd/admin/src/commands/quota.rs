//! `volume quota`, and the directories that the CSI driver provisions.
//!
//! A command only records a quota in the registry. [`jobs`] then tags or deletes its tree.

mod audit;
pub(super) mod deletion;
pub(super) mod jobs;

use std::time::Duration;

use brickd_options::{Access, Options};
use mortar_admin_common::health::missing_quota_directory;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::control::{QuotaAction, VolumeQuotaRequest};
use mortar_proto::quota::Resource;
use mortar_proto::registry::change_quotas::What;
use mortar_proto::registry::{
    ChangeQuotas, Command, Limit, Quota, QuotaState, Quotas, SwapQuota, View, Volume, VolumeStatus,
    command,
};

use super::{AdminService, REGISTRY_TIMEOUT, Refusal};
use brickd_jobs::volume_tree::{Node, Tree, components, is_set_aside};
use brickd_registry::{apply, quotas_disabled};

/// How long a command waits for its scan or deletion, and for the bricks to enforce a limit.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PATH_BYTES_MAX: usize = 1024;
/// Pods run as any user.
const PROVISIONED_MODE: u32 = 0o777;
/// Keeps the users of the whole volume out of provisioned directories.
const PROVISIONED_PARENT_MODE: u32 = 0o700;

impl AdminService {
    /// Executes the `volume quota` command in `request`. Returns the quota that the command
    /// concerns, or `None` if there is no such quota.
    pub(super) async fn quota(
        &self,
        request: VolumeQuotaRequest,
    ) -> Result<Option<Quota>, Refusal> {
        let (name, limit) = (&request.volume, request.limit);
        if limit.is_some_and(|it| it.hard > i64::MAX as u64 || it.soft_percent > 100) {
            return Err(Refusal::new(
                "a limit must be below 8 EB, and a soft limit at most 100 %",
            ));
        }
        self.registry_barrier().await?;
        let volume = match self.volume(name) {
            Err(_) if request.project != 0 && !self.registry.view().peers.is_empty() => {
                return Ok(None);
            }
            found => found?,
        };
        let named = volume
            .quotas
            .as_ref()
            .and_then(|it| quota_of_claim(it, &request))
            .cloned();
        let (path, mut id) = (normalize(&request.path), request.project);
        // A rename can give an existing quota a longer path.
        if limit.is_some() && request.path.len() > PATH_BYTES_MAX {
            return Err(Refusal(format!(
                "the path is longer than {PATH_BYTES_MAX} bytes: move the directory up"
            )));
        }
        match (request.action(), named) {
            (QuotaAction::QuotaRefreshPaths, _) => {
                return self.refresh_all(name).await.map(|_| None);
            }
            (QuotaAction::QuotaGet, named)
            | (QuotaAction::QuotaExpand | QuotaAction::QuotaDelete, named @ None) => {
                return Ok(named);
            }
            (QuotaAction::QuotaEnable, _) => self.change_quotas(name, What::Enable(true)).await?,
            (QuotaAction::QuotaDisable, _) => self.change_quotas(name, What::Enable(false)).await?,
            (QuotaAction::QuotaDefaultSoftLimit, _) => {
                self.change_quotas(
                    name,
                    What::DefaultSoftPercent(limit.unwrap_or_default().soft_percent),
                )
                .await?
            }
            (QuotaAction::QuotaLimitBytes, _) => {
                id = self
                    .set_limit(&volume, &path?, Resource::Bytes, limit)
                    .await?
            }
            (QuotaAction::QuotaLimitObjects, _) => {
                id = self
                    .set_limit(&volume, &path?, Resource::Objects, limit)
                    .await?
            }
            (QuotaAction::QuotaRescan, _) => {
                let old = self.existing_quota(&volume, &path?).await?;
                let old = self.refresh(&volume, &old).await?;
                if old.state() == QuotaState::QuotaMissing {
                    return Err(Refusal(format!(
                        "{}: {}",
                        old.path,
                        missing_quota_directory(name)
                    )));
                }
                id = self.update_quota(name, old, Quota::rescan).await?;
            }
            (QuotaAction::QuotaProvision, _) => id = self.provision(volume, &path?, limit).await?,
            (QuotaAction::QuotaExpand, Some(old)) => {
                let Some(old) = self.quota_in_force(&volume, &old, &request.path).await? else {
                    return Ok(None);
                };
                let hard = limit.unwrap_or_default().hard;
                id = self
                    .update_quota(name, old, |it| {
                        it.bytes
                            .iter_mut()
                            .for_each(|it| it.hard = it.hard.max(hard))
                    })
                    .await?;
            }
            (QuotaAction::QuotaDelete, Some(old)) if old.is_provisioned => {
                self.update_quota(name, old, |it| it.set_state(QuotaState::QuotaDeleting))
                    .await?;
            }
            (QuotaAction::QuotaDelete, kept) => return Ok(kept),
        }
        // The change is committed, so it takes effect later.
        let _ = tokio::time::timeout(SETTLE_TIMEOUT, self.settle(name, id)).await;
        Ok(self
            .volume(name)?
            .quotas
            .and_then(|mut it| it.projects.remove(&id)))
    }

    /// Waits until the background scan or deletion of the tree of quota `id` has ended, and the
    /// reachable bricks enforce the current quota settings. Returns `None` if the volume `name` no
    /// longer exists.
    async fn settle(&self, name: &str, id: u32) -> Option<()> {
        let is_settled = |it: &&Quotas| it.of_tag(id).is_none_or(|it| !it.needs_walk());
        loop {
            let view = self.registry.view();
            if let Some(quotas) = view.volumes.get(name)?.quotas.as_ref().filter(is_settled)
                && self
                    .brick_states(&view, name)
                    .await
                    .values()
                    .all(|it| !it.online || it.quota_version >= quotas.version)
            {
                return Some(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn set_limit(
        &self,
        volume: &Volume,
        path: &str,
        resource: Resource,
        limit: Option<Limit>,
    ) -> Result<u32, Refusal> {
        let set = |quota: &mut Quota| match resource {
            Resource::Bytes => quota.bytes = limit,
            Resource::Objects => quota.objects = limit,
        };
        if limit.is_none() {
            // Another quota's directory may have been renamed to the path of a missing one.
            let missing = enabled(volume)?.projects.values().find(|it| {
                it.path == path
                    && it.state() == QuotaState::QuotaMissing
                    && it.limit(resource).is_some()
            });
            let old = match missing {
                Some(missing) => missing.clone(),
                None => self.existing_quota(volume, path).await?,
            };
            old.limit(resource).ok_or_else(|| {
                Refusal(format!(
                    "{path} has no limit on {}: see 'list' and 'list-objects'",
                    resource.name()
                ))
            })?;
            let remove = |quota: &mut Quota| {
                set(quota);
                if quota.bytes.is_none() {
                    detach_claim(quota);
                }
            };
            if old.is_provisioned && changed(&old, remove).is_none_or(|it| !it.is_provisioned) {
                return self.release_claim(volume, old, remove).await;
            }
            return self.update_quota(&volume.name, old, remove).await;
        }
        let (quotas, owned) = (enabled(volume)?, path.to_owned());
        let root = self
            .with_tree(volume, path, move |tree| tree.resolve(&owned))
            .await?;
        match quotas.projects.values().find(|it| it.root() == root.gfid) {
            Some(old) => {
                self.update_quota(&volume.name, self.refresh(volume, old).await?, set)
                    .await
            }
            None => self.add_quota(volume, root, path, set).await,
        }
    }

    /// Applies to the quota `old` a `change` that detaches its directory from its Kubernetes volume
    /// (claim), and so cancels any deletion of the directory. First removes the on-disk flag that
    /// permits the deletion, so that a rollback of the registry cannot undo the cancellation.
    async fn release_claim(
        &self,
        volume: &Volume,
        old: Quota,
        change: impl Fn(&mut Quota),
    ) -> Result<u32, Refusal> {
        let swap = SwapQuota {
            new: changed(&old, &change),
            old: Some(old.clone()),
            may_nest: false,
        };
        let what = Some(command::What::ChangeQuotas(ChangeQuotas {
            volume: volume.name.clone(),
            what: Some(What::Swap(swap)),
        }));
        // A command that the registry refuses must leave the mark.
        let dry_run = apply(&mut View::clone(&self.registry.view()), &Command { what });
        if !dry_run.refusal.is_empty() {
            return Err(Refusal(dry_run.refusal));
        }
        self.unmark_claim(volume, &old).await?;
        // A running deletion detaches the directory itself when it misses the mark.
        let volume = self.current_volume(&volume.name).await?;
        let current = enabled(&volume)?.projects.get(&old.id).cloned();
        self.update_quota(&volume.name, current.unwrap_or(old), change)
            .await
    }

    async fn provision(
        &self,
        mut volume: Volume,
        path: &str,
        limit: Option<Limit>,
    ) -> Result<u32, Refusal> {
        if Options::of(&volume).access == Access::ReadOnly {
            return Err(Refusal(format!(
                "Volume {} is read-only: reset features.read-only",
                volume.name
            )));
        }
        if volume.enabled_quotas().is_none() {
            self.change_quotas(&volume.name, What::Enable(true)).await?;
            volume = self.current_volume(&volume.name).await?;
        }
        if let Some(existing) = enabled(&volume)?.at(path) {
            let existing = self.refresh(&volume, existing).await?;
            if existing.path == path && existing.state() != QuotaState::QuotaMissing {
                return Ok(existing.id);
            }
        }
        let owned = path.to_owned();
        let root = self
            .with_tree(&volume, path, move |tree| {
                let (above, name) = owned.rsplit_once('/').unwrap_or_default();
                let ensure =
                    |parent, name| tree.ensure_directory(parent, name, PROVISIONED_PARENT_MODE);
                let parent = tree
                    .resolve(above)
                    .or_else(|_| components(above).try_fold(Node::new(Gfid::ROOT), ensure))?;
                let root = tree.ensure_directory(parent, name, PROVISIONED_MODE)?;
                // Its files belong to someone else, and would be deleted with the quota.
                if !tree.is_empty(root)? {
                    return Err(FsError::NotEmpty);
                }
                tree.mark_claim(root).map(|()| root)
            })
            .await?;
        self.add_quota(&volume, root, path, |it| {
            (it.bytes, it.is_provisioned) = (limit, true)
        })
        .await
    }

    pub(super) async fn add_quota(
        &self,
        volume: &Volume,
        root: Node,
        path: &str,
        init: impl FnOnce(&mut Quota),
    ) -> Result<u32, Refusal> {
        // The quota that was last seen at this path may have lost its directory.
        let mut refreshed = Vec::new();
        for old in enabled(volume)?
            .projects
            .values()
            .filter(|it| it.path == path)
        {
            refreshed.push(self.refresh(volume, old).await?);
        }
        let owned = path.to_owned();
        let parent = self
            .with_tree(volume, path, move |tree| tree.quota_above(&owned))
            .await?;
        let missing = refreshed
            .into_iter()
            .find(|it| it.path == path && it.state() == QuotaState::QuotaMissing);
        // The id keeps claims and confined clients attached to a directory that was created anew.
        let id = missing
            .as_ref()
            .map_or_else(|| ProjectId::random().0, |it| it.id);
        let mut new = Quota {
            id,
            root_hi: root.gfid.hi,
            root_lo: root.gfid.lo,
            path: path.to_owned(),
            state: QuotaState::QuotaScanning.into(),
            is_provisioned: false,
            parent,
            ..missing.clone().unwrap_or_default()
        };
        init(&mut new);
        self.swap_quota(&volume.name, missing, Some(new))
            .await
            .map(|()| id)
    }

    /// Returns the quota of the directory that is now at `path`, or else the quota whose recorded
    /// path is `path`. Fails if there is neither.
    async fn existing_quota(&self, volume: &Volume, path: &str) -> Result<Quota, Refusal> {
        let (quotas, owned) = (enabled(volume)?, path.to_owned());
        let root = self
            .with_tree(volume, path, move |tree| tree.resolve(&owned))
            .await
            .ok()
            .map(|it| it.gfid);
        let found = quotas
            .projects
            .values()
            .find(|it| Some(it.root()) == root)
            .or(quotas.at(path));
        found.cloned().ok_or_else(|| {
            Refusal(format!(
                "{path} has no quota: see 'mortar volume quota {} list'",
                volume.name
            ))
        })
    }

    /// Returns the quota that now limits the bytes of the Kubernetes volume at `path`: its `own`
    /// quota, or else one that the administrator has set there. Returns `None` if neither does. An
    /// empty `path` stands for the path of `own`.
    async fn quota_in_force(
        &self,
        volume: &Volume,
        own: &Quota,
        path: &str,
    ) -> Result<Option<Quota>, Refusal> {
        let path = if path.is_empty() { &own.path } else { path };
        let is_in_force = |it: &Quota| {
            it.path == path && it.bytes.is_some() && it.state() != QuotaState::QuotaMissing
        };
        let own = self.refresh(volume, own).await?;
        if is_in_force(&own) {
            return Ok(Some(own));
        }
        let mut all = self.refresh_all(&volume.name).await?.into_iter();
        Ok(all.find(|it| is_in_force(it) && !it.is_provisioned))
    }

    pub(super) async fn refresh_all(&self, name: &str) -> Result<Vec<Quota>, Refusal> {
        self.refresh_where(name, |_| true).await
    }

    pub(super) async fn refresh_where(
        &self,
        name: &str,
        is_wanted: impl Fn(&Quota) -> bool,
    ) -> Result<Vec<Quota>, Refusal> {
        let (volume, mut refreshed) = (self.current_volume(name).await?, Vec::new());
        for quota in enabled(&volume)?.projects.values() {
            if is_wanted(quota) {
                refreshed.push(self.refresh(&volume, quota).await?);
            }
        }
        Ok(refreshed)
    }

    /// Updates the quota `old` in the registry from the state of its directory, and returns the new
    /// record. Notices that the directory was renamed or removed, lies within another quota, or has
    /// lost its quota id in a restore or a split-brain merge.
    async fn refresh(&self, volume: &Volume, old: &Quota) -> Result<Quota, Refusal> {
        let mut new = old.clone();
        // A restore passes through states that mean nothing.
        if old.state() == QuotaState::QuotaDeleting || volume.restore_of(old).is_some() {
            return Ok(new);
        }
        let new = self
            .with_tree(volume, &old.path, move |tree| {
                let Some(path) = tree.path_of(new.root(), &new.path)? else {
                    new.set_state(QuotaState::QuotaMissing);
                    return Ok(new);
                };
                if new.state() == QuotaState::QuotaMissing
                    || tree.attributes(Node::new(new.root()))?.project != new.id
                {
                    new.set_state(QuotaState::QuotaScanning);
                }
                // Whoever has moved a provisioned directory wants to keep it.
                new.is_provisioned &= path == new.path;
                if !new.is_provisioned {
                    tree.drop_stale_mark(Node::new(new.root()))?;
                }
                if !is_set_aside(&path) {
                    new.parent = tree.quota_above(&path)?;
                }
                Ok(Quota { path, ..new })
            })
            .await?;
        self.update_quota(&volume.name, old.clone(), |it| it.clone_from(&new))
            .await?;
        Ok(new)
    }

    pub(super) async fn update_quota(
        &self,
        name: &str,
        old: Quota,
        change: impl FnOnce(&mut Quota),
    ) -> Result<u32, Refusal> {
        let (id, new) = (old.id, changed(&old, change));
        if new.as_ref() != Some(&old) {
            self.swap_quota(name, Some(old), new).await?;
        }
        Ok(id)
    }

    async fn swap_quota(
        &self,
        name: &str,
        old: Option<Quota>,
        new: Option<Quota>,
    ) -> Result<(), Refusal> {
        let quotas = self.volume(name)?.quotas.unwrap_or_default();
        let may_nest = new.as_ref().is_some_and(|new| {
            let is_added = old.as_ref().is_none_or(|it| it.root() != new.root());
            new.parent != 0
                || is_added
                    && quotas
                        .projects
                        .values()
                        .any(|it| it.id != new.id && it.overlaps(&new.path))
        });
        self.change_quotas(name, What::Swap(SwapQuota { old, new, may_nest }))
            .await
    }

    async fn change_quotas(&self, name: &str, what: What) -> Result<(), Refusal> {
        let change = ChangeQuotas {
            volume: name.to_owned(),
            what: Some(what),
        };
        Ok(self.propose(command::What::ChangeQuotas(change)).await?)
    }

    pub(super) async fn current_volume(&self, name: &str) -> Result<Volume, Refusal> {
        self.registry_barrier().await?;
        self.volume(name)
    }

    async fn registry_barrier(&self) -> Result<(), Refusal> {
        let barrier = tokio::time::timeout(REGISTRY_TIMEOUT, self.registry.current_view()).await;
        barrier
            .unwrap_or_else(|_| {
                Err("the registry has no quorum: see 'mortar registry status'".to_owned())
            })
            .map(drop)
            .map_err(Refusal)
    }

    /// Runs `work` on the files of `volume`, on a thread that a shutdown does not wait for. `path`
    /// is the path to name in errors.
    pub(super) async fn with_tree<T: Send + 'static>(
        &self,
        volume: &Volume,
        path: &str,
        work: impl FnOnce(&Tree) -> Result<T, FsError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let name = &volume.name;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} is not started: run 'mortar volume start {name}'"
            )));
        }
        let tree = self.tree(volume);
        let (send, outcome) = tokio::sync::oneshot::channel();
        mortar_sys::workers::spawn(move || drop(send.send(work(&tree))));
        outcome.await.unwrap_or(Err(FsError::Io)).map_err(|error| {
            Refusal(match error {
                FsError::NotFound | FsError::NotDirectory => format!(
                    "volume {name} has no directory {path}: give the path from the volume's root, \
                     without symlinks"
                ),
                FsError::TimedOut | FsError::SetDown => format!(
                    "a replica set that stores {path} is unavailable: see 'mortar volume status \
                     {name}'"
                ),
                FsError::Stale => format!(
                    "{path} or a parent was lost with its replica set: if it appears in quarantine \
                     within a minute, move it back; otherwise remove the dangling name with rmdir, \
                     and create it again"
                ),
                FsError::Io => format!(
                    "{path} has a split-brain conflict or an unreadable entry: see 'mortar doctor'"
                ),
                FsError::NoSpace => format!(
                    "{path} in volume {name}: {error}; remove files, delete snapshots or add bricks"
                ),
                error => format!("{path} in volume {name}: {error}"),
            })
        })
    }
}

/// Returns the quota of the Kubernetes volume (claim) that `request` names, if there is one. Pods
/// mount a claim by its path, so a quota that the administrator has set there replaces the claim's
/// own.
fn quota_of_claim<'a>(quotas: &'a Quotas, request: &VolumeQuotaRequest) -> Option<&'a Quota> {
    let own = quotas.projects.get(&request.project);
    own.filter(|it| request.path.is_empty() || it.path == request.path)
        .or_else(|| quotas.at(&request.path).filter(|it| !it.is_provisioned))
}

/// Returns a copy of the quota `old` with `change` applied. Returns `None` if `change` modifies the
/// quota and leaves it with neither a byte nor an object limit, which removes the quota.
fn changed(old: &Quota, change: impl FnOnce(&mut Quota)) -> Option<Quota> {
    let mut new = old.clone();
    change(&mut new);
    (new == *old || new.bytes.or(new.objects).is_some()).then_some(new)
}

/// Changes `quota` so that its directory is not deleted with its Kubernetes volume (claim). Also
/// cancels a deletion that is in progress.
fn detach_claim(quota: &mut Quota) {
    quota.is_provisioned = false;
    if quota.state() == QuotaState::QuotaDeleting {
        quota.set_state(QuotaState::QuotaActive);
    }
}

fn enabled(volume: &Volume) -> Result<&Quotas, Refusal> {
    volume
        .enabled_quotas()
        .ok_or_else(|| Refusal(quotas_disabled(&volume.name)))
}

pub(super) fn normalize(path: &str) -> Result<String, Refusal> {
    let names = Vec::from_iter(components(path));
    match path.starts_with('/') && !names.contains(&"..") {
        true => Ok(format!("/{}", names.join("/"))),
        false => Err(Refusal::new(
            "the path must start with '/' at the volume's root, and contain no '..'",
        )),
    }
}
