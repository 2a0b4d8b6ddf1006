//! Decides when the deletion of a claim may proceed, and when it can be cancelled. Both depend on the
//! state of the replicas.

use mortar_common::FsError;
use mortar_proto::control::{BrickState, CopyReason, CopyRole};
use mortar_proto::registry::{Quota, View, Volume, VolumeStatus};

use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::Node;

/// Returns whether a network partition can cause a split-brain. Only in a pool of two peers do both
/// sides of a partition serve.
fn can_split(view: &View) -> bool {
    view.peers.len() == 2
}

/// What a host knows about the replicas of a volume since it, the volume or the registry's generation
/// has started. Each of these starts can bring back a replica and a registry that predate a cancellation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Replicas {
    SeenInSync,
    Unconfirmed,
}

pub(super) fn is_in_sync(volume: &Volume, states: &[BrickState]) -> bool {
    let count = |role| states.iter().filter(|it| it.role() == role).count();
    // Just after a partition, both sides are still primary.
    count(CopyRole::CopyPrimary) == volume.sets.len()
        && volume.sets.len() + count(CopyRole::CopyBackup) == volume.bricks.len()
}

impl AdminService {
    /// Removes the directory of a Kubernetes volume (claim), whose quota is `quota`, with all its
    /// files. Returns `None` once it is gone.
    ///
    /// A directory that was renamed, or has lost the mark that allows its deletion, stays, and its
    /// path is returned.
    pub(super) async fn delete_claim(
        &self,
        volume: &Volume,
        quota: Quota,
        replicas: Replicas,
    ) -> Result<Option<String>, Refusal> {
        self.check_bricks_agree(&volume.name, replicas).await?;
        let (admin, name) = (self.clone(), volume.name.clone());
        let runtime = tokio::runtime::Handle::current();
        let update_view = move || {
            let (admin, name) = (admin.clone(), name.clone());
            let update = mortar_sys::task::run_on(&runtime, async move {
                admin.registry_barrier().await?;
                match can_split(&admin.registry.view()) {
                    true => admin.check_bricks_agree(&name, replicas).await,
                    false => Ok(()),
                }
            });
            match futures::executor::block_on(update) {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) | Err(_) => Err(FsError::Interrupted),
            }
        };
        self.with_tree(volume, &quota.path.clone(), move |tree| {
            tree.delete(&quota, update_view)
        })
        .await
    }

    /// Removes the on-disk flag that permits deleting the directory of `quota` together with its
    /// Kubernetes volume (claim). Fails unless the removal reaches every replica.
    pub(super) async fn unmark_claim(&self, volume: &Volume, quota: &Quota) -> Result<(), Refusal> {
        let root = Node::new(quota.root());
        self.check_replicas_follow(volume, quota).await?;
        self.with_tree(volume, &quota.path, move |tree| tree.unmark_claim(root))
            .await?;
        // A replica may have been evicted in the meantime.
        self.check_replicas_follow(volume, quota).await
    }

    /// Fails if a replica of the directory of `quota`, a Kubernetes volume, would miss a change:
    /// the Mortar volume is stopped, or a brick that may store the directory is not in sync.
    async fn check_replicas_follow(&self, volume: &Volume, quota: &Quota) -> Result<(), Refusal> {
        let (name, view) = (&volume.name, self.registry.view());
        let refusal = |cause: &str, cure: &str| {
            Err(Refusal(format!(
                "{} cannot be detached from its claim while {cause}: pause deletions with 'mortar \
                 volume set {name} features.read-only on', {cure}, and repeat this command",
                quota.path
            )))
        };
        if volume.status() != VolumeStatus::VolumeStarted {
            return refusal("the volume is stopped", "start the volume");
        }
        let layout = volume.layout().map_err(Refusal::new)?;
        let states = self.brick_states(&view, name).await;
        let home = layout.home_of(quota.root());
        let behind = volume.bricks.iter().find(|brick| {
            (layout.has_migrated() || volume.set_of(brick.id) == home.0)
                && !states.get(&brick.id).is_some_and(|it| {
                    matches!(it.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup)
                })
        });
        let Some(brick) = behind else { return Ok(()) };
        let host = view.peers.get(&brick.peer).map_or("?", |it| &it.host);
        refusal(
            &format!("brick {host}:{} is not in sync", brick.path),
            "bring that brick back or replace it",
        )
    }

    /// Checks that the directory of a Kubernetes volume may be deleted from the Mortar volume
    /// `name`. Fails if the deletion may have been cancelled on some brick without the knowledge of
    /// the primaries or the registry, as after a split-brain or a registry rollback.
    async fn check_bricks_agree(&self, name: &str, replicas: Replicas) -> Result<(), Refusal> {
        let (view, volume) = (self.registry.view(), self.volume(name)?);
        let states = Vec::from_iter(self.brick_states(&view, name).await.into_values());
        if states.iter().any(|it| it.online && it.has_later_quotas) {
            return Err(Refusal::new(
                "a deletion waits until the registry has adopted the later quotas of a brick",
            ));
        }
        let needs_all = can_split(&view) || replicas == Replicas::Unconfirmed;
        let is_split = |it: &BrickState| it.reason() == CopyReason::ReasonSplitBrain;
        match needs_all && !is_in_sync(&volume, &states) || states.iter().any(is_split) {
            true => Err(Refusal::new(
                "a deletion waits until the replicas are in sync, because they may have diverged",
            )),
            false => Ok(()),
        }
    }
}
