//! Walks over the tree of a quota: to tag it, and to verify its tags.
//!
//! A walk keeps no state on disk. After an interruption it starts over, and finds less to do.

use mortar_common::FsError;
use mortar_proto::data::op::Op;
use mortar_proto::data::{Object, SetProject, SyncBricks};
use mortar_proto::registry::{Quota, VolumeStatus};

use super::{Node, Tree};

/// Maximum number of passes in one attempt. The second normally finds nothing.
const PASSES_MAX: usize = 4;
/// Maximum number of untagged objects that a verification reports.
const UNTAGGED_MAX: usize = 20;

/// Applications may remove an object during a walk.
pub(super) fn unless_removed<T: Default>(outcome: Result<T, FsError>) -> Result<T, FsError> {
    match outcome {
        Err(FsError::Stale | FsError::NotFound) => Ok(T::default()),
        outcome => outcome,
    }
}

impl Tree {
    /// Durably tags every object of the tree.
    ///
    /// A directory is tagged before it is listed, so later entries inherit the tag. The primaries keep
    /// untagged objects from moving behind the cursor.
    pub fn tag(&self, quota: &Quota) -> Result<(), FsError> {
        let root = Node::new(quota.root());
        for _ in 0..PASSES_MAX {
            let mut has_tagged = false;
            self.each_untagged(quota, |node, _, _| {
                let tag = Op::SetProject(SetProject {
                    gfid: Some(node.gfid),
                    project: quota.id,
                });
                let is_tagged = self.call(node, &tag)?.object()?.project == quota.id;
                has_tagged |= is_tagged;
                Ok(is_tagged)
            })?;
            if has_tagged {
                continue;
            }
            return match unless_removed(self.is_empty(root))? {
                true => self.fsync(root),
                false => self
                    .layout()?
                    .sets()
                    .try_for_each(|it| self.call_set(it, &Op::SyncBricks(SyncBricks {})).map(drop)),
            };
        }
        Err(FsError::Again)
    }

    /// Returns the paths of some objects that lack the tag.
    pub fn find_untagged(&self, quota: &Quota) -> Result<Vec<String>, FsError> {
        let mut paths = Vec::new();
        self.each_untagged(quota, |_, object, path| {
            let has_other = self.with_volume(|it| {
                it.quotas
                    .iter()
                    .any(|it| it.projects.contains_key(&object.project))
            })?;
            let is_shared = has_other && !object.is_dir() && object.nlink > 1;
            paths.extend((!is_shared && paths.len() < UNTAGGED_MAX).then(|| path.to_owned()));
            Ok(false)
        })?;
        Ok(paths)
    }

    /// Walks top-down. `visit` returns whether to enter an untagged directory.
    fn each_untagged(
        &self,
        quota: &Quota,
        mut visit: impl FnMut(Node, &Object, &str) -> Result<bool, FsError>,
    ) -> Result<(), FsError> {
        let mut examine = |node, known: Option<Object>, path: &str| {
            self.check_wanted(quota)?;
            let object = known.map_or_else(|| self.attributes(node), Ok);
            unless_removed(
                object.and_then(|it| Ok(it.project == quota.id || visit(node, &it, path)?)),
            )
        };
        let mut pending = vec![(Node::new(quota.root()), quota.path.clone())];
        while let Some((directory, path)) = pending.pop() {
            if !examine(directory, None, &path)? {
                continue;
            }
            unless_removed(self.each_entry(directory, |entry| {
                let path = format!(
                    "{}/{}",
                    path.trim_end_matches('/'),
                    String::from_utf8_lossy(&entry.name)
                );
                match entry.is_dir() {
                    true => pending.push((Node::of_entry(entry), path)),
                    false => _ = examine(Node::of_entry(entry), entry.object, &path)?,
                }
                Ok(())
            }))?;
        }
        Ok(())
    }

    /// Fails with EINTR once the quota has left its state, or the volume has stopped.
    pub(super) fn check_wanted(&self, quota: &Quota) -> Result<(), FsError> {
        let state = self.with_volume(|volume| {
            let quotas = volume
                .quotas
                .as_ref()
                .filter(|_| volume.status() == VolumeStatus::VolumeStarted)?;
            Some(quotas.projects.get(&quota.id)?.state)
        })?;
        (state == Some(quota.state))
            .then_some(())
            .ok_or(FsError::Interrupted)
    }
}
