//! Walks over the tree of a quota: to tag it, and to verify its tags.
//!
//! A walk keeps no state on disk. After an interruption it starts over, and finds less to do.

use std::collections::BTreeSet;

use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Object, SetProject};
use mortar_proto::registry::{Quota, VolumeStatus};

use super::{Node, Tree, is_set_aside};

/// Maximum number of passes in one attempt. The second normally finds nothing.
const PASSES_MAX: usize = 4;
/// Maximum number of untagged objects that a verification reports.
const UNTAGGED_MAX: usize = 20;

/// Returns `outcome`, or the default value if it says that its object is gone. Applications may remove an
/// object during a walk.
pub(super) fn unless_removed<T: Default>(outcome: Result<T, FsError>) -> Result<T, FsError> {
    match outcome {
        Err(FsError::Stale | FsError::NotFound) => Ok(T::default()),
        outcome => outcome,
    }
}

impl Tree {
    /// Durably stores the id of `quota`, its *tag*, in every object below the quota's directory.
    /// Stops at the directories of nested quotas, and returns the ids of those quotas.
    ///
    /// A directory is tagged before it is listed, so later entries inherit the tag. The primaries
    /// keep untagged objects from moving into the part of the tree that has been walked.
    pub fn tag(&self, quota: &Quota) -> Result<BTreeSet<u32>, FsError> {
        let root = Node::new(quota.root());
        for _ in 0..PASSES_MAX {
            let mut has_tagged = false;
            let inner = self.each_untagged(quota, |node, object, _| {
                let tag = Op::SetProject(SetProject {
                    is_foreign: false,
                    gfid: Some(node.gfid),
                    project: quota.id,
                    // The scan of a new inner quota may overtake this request.
                    expected: Some(object.project),
                });
                let is_tagged = self.call(node, &tag)?.object()?.project == quota.id;
                // A refusal also needs another pass: the primary may not know all quotas yet.
                has_tagged = true;
                Ok(is_tagged)
            })?;
            if has_tagged {
                continue;
            }
            match unless_removed(self.is_empty(root))? {
                true => self.fsync(root)?,
                false => self.sync()?,
            }
            return Ok(inner);
        }
        Err(FsError::Again)
    }

    /// Returns the paths of some objects below the directory of `quota` that do not count towards it.
    pub fn find_untagged(&self, quota: &Quota) -> Result<Vec<String>, FsError> {
        let mut paths = Vec::new();
        self.each_untagged(quota, |_, _, path| {
            paths.extend((paths.len() < UNTAGGED_MAX).then(|| path.to_owned()));
            Ok(false)
        })?;
        Ok(paths)
    }

    /// Walks the tree of `quota` top-down, and calls `visit` for each object that still lacks the
    /// quota's id (tag). For a directory, `visit` returns whether to enter it. Returns the ids of
    /// the nested quotas at which the walk has stopped.
    fn each_untagged(
        &self,
        quota: &Quota,
        mut visit: impl FnMut(Node, &Object, &str) -> Result<bool, FsError>,
    ) -> Result<BTreeSet<u32>, FsError> {
        let mut inner = BTreeSet::new();
        let mut examine = |node, known: Option<Object>, path: &str, directories: &[Gfid]| {
            self.check_wanted(quota)?;
            let object = known.map_or_else(|| self.attributes(node), Ok)?;
            let must_tag = self.with_quotas(|it| {
                let may_return = is_set_aside(path)
                    && !is_set_aside(&quota.path)
                    && it.projects.contains_key(&object.project);
                it.must_tag(quota.id, &object) && !may_return
            })?;
            // A directory above may have got a quota since the walk has entered it.
            if (must_tag || object.is_dir())
                && let Some(id) = self.innermost_quota(directories)?
            {
                inner.insert(id);
                return Ok(false);
            }
            Ok(object.project == quota.id || must_tag && visit(node, &object, path)?)
        };
        let mut pending = vec![(Node::new(quota.root()), quota.path.clone(), Vec::new())];
        while let Some((directory, path, directories)) = pending.pop() {
            if !unless_removed(examine(directory, None, &path, &directories))? {
                continue;
            }
            unless_removed(self.each_entry(directory, |entry| {
                let (node, name) = (Node::of_entry(entry), String::from_utf8_lossy(&entry.name));
                let path = format!("{}/{name}", path.trim_end_matches('/'));
                match entry.is_dir() {
                    true => pending.push((node, path, [&directories[..], &[node.gfid]].concat())),
                    false => _ = unless_removed(examine(node, entry.object, &path, &directories))?,
                }
                Ok(())
            }))?;
        }
        Ok(inner)
    }

    /// Fails with EINTR if the walk over the tree of `quota` must stop: the registry no longer has
    /// the quota in the same state, or the volume has stopped.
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
