//! Deletes the directory of a claim.
//!
//! The administrator can cancel a deletion through the registry, or by renaming the directory. So the
//! walk confirms its order at short intervals, and stops if it cannot.
//!
//! A rollback of the registry can revive a cancelled order. So the directory must also carry a mark,
//! which is replicated with its files. A cancellation removes it from every replica, or fails.

use brickd_options::{Access, Options};
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{BrickState, CopyReason, CopyRole};
use mortar_proto::data::op::Op;
use mortar_proto::data::{RemoveXattr, RmDir, SetXattr, Unlink};
use mortar_proto::registry::{Quota, View, Volume, VolumeStatus};

use super::tree::{Node, Tree};
use super::walks::unless_removed;
use crate::admin::{AdminService, Refusal};

/// A deletion notices its cancellation within this many entries.
const ENTRIES_PER_CHECK: usize = 32;
/// Marks a directory that may be deleted with its claim.
pub const CLAIM_XATTR: Bytes = Bytes::from_static(b"trusted.mortar-claim");

/// Only in a pool of two peers do both sides of a partition serve.
fn can_split(view: &View) -> bool {
    view.peers.len() == 2
}

/// What a host knows about the replicas of a volume since it, the volume or the registry's generation
/// has started. Each of these starts can bring back a replica and a registry that predate a cancellation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replicas {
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
    /// Removes the directory of a provisioned quota with all its files.
    ///
    /// A directory that was renamed or has lost its mark stays, and its path is returned.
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
            let update = runtime.spawn(async move {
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

    /// Removes the mark from every replica of a claim's directory, or fails.
    pub(super) async fn unmark_claim(&self, volume: &Volume, quota: &Quota) -> Result<(), Refusal> {
        let root = Node::new(quota.root());
        self.check_replicas_follow(volume, quota).await?;
        self.with_tree(volume, &quota.path, move |tree| tree.unmark_claim(root))
            .await?;
        // A replica may have been evicted in the meantime.
        self.check_replicas_follow(volume, quota).await
    }

    /// Fails if a replica of a claim's directory would miss a change.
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

    /// Fails if a brick may know of a cancellation that the primaries or the registry lack.
    async fn check_bricks_agree(&self, name: &str, replicas: Replicas) -> Result<(), Refusal> {
        let (view, volume) = (self.registry.view(), self.volume(name)?);
        let states = Vec::from_iter(self.brick_states(&view, name).await.into_values());
        if states.iter().any(|it| it.online && it.has_later_quotas) {
            return Err(Refusal::new(
                "a deletion waits until the registry has adopted the later quotas of a brick",
            ));
        }
        let needs_all = can_split(&view) || replicas == Replicas::Unconfirmed;
        let is_split = |it: &BrickState| it.reason() == CopyReason::ReasonSplit;
        match needs_all && !is_in_sync(&volume, &states) || states.iter().any(is_split) {
            true => Err(Refusal::new(
                "a deletion waits until the replicas are in sync, because they may have diverged",
            )),
            false => Ok(()),
        }
    }
}

impl Tree {
    /// The scan of the new quota makes the mark durable.
    pub(super) fn mark_claim(&self, root: Node) -> Result<(), FsError> {
        let mark = SetXattr {
            gfid: Some(root.gfid),
            name: CLAIM_XATTR,
            value: Bytes::from_static(b"1"),
            ..SetXattr::default()
        };
        self.call(root, &Op::Setxattr(mark)).map(drop)
    }

    fn unmark_claim(&self, root: Node) -> Result<(), FsError> {
        let unmark = RemoveXattr {
            gfid: Some(root.gfid),
            name: CLAIM_XATTR,
            ..RemoveXattr::default()
        };
        unless_removed(match self.call(root, &Op::Removexattr(unmark)) {
            Ok(_) | Err(FsError::NoAttribute) => self.fsync(root),
            Err(error) => Err(error),
        })
    }

    /// Removes the mark, if any, of a directory that no longer belongs to a claim.
    pub(super) fn drop_stale_mark(&self, root: Node) -> Result<(), FsError> {
        match self.project_if_marked(root)? {
            Some(_) => self.unmark_claim(root),
            None => Ok(()),
        }
    }

    fn project_if_marked(&self, root: Node) -> Result<Option<u32>, FsError> {
        match self.call(root, &Op::getxattr(root.gfid, &CLAIM_XATTR)) {
            Ok(found) => Ok(Some(found.object()?.project)),
            Err(FsError::NoAttribute) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the directory, now at `path`, is marked and has not passed to a later claim.
    /// A renamed directory loses its mark, so that it is also kept if it is renamed back.
    fn is_deletable(&self, quota: &Quota, path: Option<&str>) -> Result<bool, FsError> {
        let Some(path) = path else { return Ok(false) };
        let root = Node::new(quota.root());
        let project = self.project_if_marked(root)?;
        let is_own = project.is_some_and(|it| [0, quota.id].contains(&it));
        if is_own && path != quota.path {
            return self.unmark_claim(root).map(|()| false);
        }
        Ok(is_own)
    }

    fn delete(
        &self,
        quota: &Quota,
        update_view: impl Fn() -> Result<(), FsError>,
    ) -> Result<Option<String>, FsError> {
        let current_path = || self.path_of(quota.root(), &quota.path);
        let path = current_path()?;
        if !self.is_deletable(quota, path.as_deref())? {
            return Ok(path);
        }
        let confirm = || {
            update_view()?;
            self.check_wanted(quota)?;
            if self.with_volume(|it| Options::of(it).access)? == Access::ReadOnly {
                return Err(FsError::ReadOnly);
            }
            self.is_deletable(quota, current_path()?.as_deref())?
                .then_some(())
                .ok_or(FsError::Interrupted)
        };
        let (above, name) = quota
            .path
            .rsplit_once('/')
            .filter(|_| quota.root() != Gfid::ROOT)
            .ok_or(FsError::Invalid)?;
        let top = self.resolve(above)?;
        let mut pending = vec![(top, Bytes::from(name.to_owned()), Node::new(quota.root()))];
        let mut entries = 0;
        while let Some((parent, name, directory)) = pending.last().cloned() {
            confirm()?;
            if self.has_other_quota(directory, quota)? {
                return Ok(None);
            }
            Site::ClaimDirectory.record(directory.gfid);
            let before = pending.len();
            unless_removed(self.each_entry(directory, |entry| {
                self.check_wanted(quota)?;
                if entry.is_dir() {
                    pending.push((directory, entry.name.clone(), Node::of_entry(entry)));
                    return Ok(());
                }
                entries += 1;
                if entries % ENTRIES_PER_CHECK == 0 {
                    confirm()?;
                }
                let unlink = Unlink {
                    parent: Some(directory.gfid),
                    name: entry.name.clone(),
                    gfid: entry.gfid,
                };
                unless_removed(self.call(directory, &Op::Unlink(unlink)).map(drop))
            }))?;
            if pending.len() == before {
                let rmdir = RmDir {
                    parent: Some(parent.gfid),
                    name,
                    gfid: Some(directory.gfid),
                };
                self.call(parent, &Op::Rmdir(rmdir))?;
                pending.pop();
            }
        }
        self.fsync(top).map(|()| None)
    }

    fn has_other_quota(&self, directory: Node, own: &Quota) -> Result<bool, FsError> {
        self.with_volume(|volume| {
            let mut quotas = volume.quotas.iter().flat_map(|it| it.projects.values());
            quotas.any(|it| it.id != own.id && it.root() == directory.gfid)
        })
    }
}
