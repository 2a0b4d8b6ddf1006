//! Deletes the directory of a claim.
//!
//! The administrator can cancel a deletion through the registry, or by renaming the directory. So the
//! walk confirms its order at short intervals, and stops if it cannot.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{BrickState, CopyReason, CopyRole};
use mortar_proto::data::op::Op;
use mortar_proto::data::{RmDir, Unlink};
use mortar_proto::registry::{Quota, View, Volume};

use super::tree::{Node, Tree};
use super::walks::{is_directory, unless_removed};
use crate::admin::{AdminService, Refusal};
use crate::options::{Access, Options};

/// A deletion notices its cancellation within this many entries.
const ENTRIES_PER_CHECK: usize = 32;

/// Only in a pool of two peers do both sides of a partition serve.
fn can_split(view: &View) -> bool {
    view.peers.len() == 2
}

/// Returns whether a brick may hold a rename that the primaries lack.
fn may_have_diverged(view: &View, volume: &Volume, states: &[BrickState]) -> bool {
    let count = |role| states.iter().filter(|it| it.role() == role).count();
    // Just after a partition, both sides are still primary.
    let is_in_sync = count(CopyRole::CopyPrimary) == volume.sets.len()
        && volume.sets.len() + count(CopyRole::CopyBackup) == volume.bricks.len();
    can_split(view) && !is_in_sync
        || states
            .iter()
            .any(|it| it.reason() == CopyReason::ReasonSplit)
}

impl AdminService {
    /// Removes the directory of a provisioned quota with all its files.
    ///
    /// A directory that was renamed stays, and its new path is returned.
    pub(super) async fn delete_claim(
        &self,
        volume: &Volume,
        quota: Quota,
    ) -> Result<Option<String>, Refusal> {
        self.check_bricks_agree(&volume.name).await?;
        let (admin, name) = (self.clone(), volume.name.clone());
        let runtime = tokio::runtime::Handle::current();
        let update_view = move || {
            let (admin, name) = (admin.clone(), name.clone());
            let update = runtime.spawn(async move {
                admin.registry_barrier().await?;
                match can_split(&admin.registry.view()) {
                    true => admin.check_bricks_agree(&name).await,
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

    /// Fails if a brick may know of a cancellation that the primaries or the registry lack.
    async fn check_bricks_agree(&self, name: &str) -> Result<(), Refusal> {
        let (view, volume) = (self.registry.view(), self.volume(name)?);
        let states = Vec::from_iter(self.brick_states(&view, name).await.into_values());
        if states.iter().any(|it| it.online && it.has_later_quotas) {
            return Err(Refusal::new(
                "a deletion waits until the registry has adopted the later quotas of a brick",
            ));
        }
        match may_have_diverged(&view, &volume, &states) {
            true => Err(Refusal::new(
                "a deletion waits until the replicas are in sync, because they may have diverged",
            )),
            false => Ok(()),
        }
    }
}

impl Tree {
    fn delete(
        &self,
        quota: &Quota,
        update_view: impl Fn() -> Result<(), FsError>,
    ) -> Result<Option<String>, FsError> {
        let current_path = || self.path_of(quota.root(), &quota.path);
        match current_path()? {
            Some(path) if path == quota.path => {}
            other => return Ok(other),
        }
        let confirm = || {
            update_view()?;
            self.check_wanted(quota)?;
            if self.with_volume(|it| Options::of(it).access)? == Access::ReadOnly {
                return Err(FsError::ReadOnly);
            }
            (current_path()?.as_ref() == Some(&quota.path))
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
            let before = pending.len();
            unless_removed(self.each_entry(directory, |entry| {
                self.check_wanted(quota)?;
                if is_directory(entry) {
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
