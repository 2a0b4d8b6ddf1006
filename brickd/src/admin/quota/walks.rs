//! Walks over the tree of a quota: to tag it, to verify its tags, and to delete it.
//!
//! A walk keeps no state on disk. After an interruption it starts over, and finds less to do.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{DirEntry, Object, RmDir, SetProject, SyncBricks, Unlink};
use mortar_proto::registry::{Quota, VolumeStatus};

use super::tree::{Node, Tree};
use crate::options::{Access, Options};

/// Maximum number of passes in one attempt. The second normally finds nothing.
const PASSES_MAX: usize = 4;
/// Maximum number of untagged objects that a verification reports.
const UNTAGGED_MAX: usize = 20;

/// A deletion notices a rename of its directory within this many entries.
const ENTRIES_PER_CHECK: usize = 32;

fn is_directory(entry: &DirEntry) -> bool {
    entry.r#type << 12 == libc::S_IFDIR
}

/// Applications may remove an object during a walk.
fn unless_removed<T: Default>(outcome: Result<T, FsError>) -> Result<T, FsError> {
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
                let is_tagged = self.call_for_object(node, &tag)?.project == quota.id;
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
            let is_shared =
                has_other && object.mode & libc::S_IFMT != libc::S_IFDIR && object.nlink > 1;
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
                match is_directory(entry) {
                    true => pending.push((Node::of_entry(entry), path)),
                    false => _ = examine(Node::of_entry(entry), entry.object, &path)?,
                }
                Ok(())
            }))?;
        }
        Ok(())
    }

    /// Removes the directory of a provisioned quota with all its files.
    ///
    /// A directory that was renamed stays, and its new path is returned.
    pub fn delete(&self, quota: &Quota) -> Result<Option<String>, FsError> {
        let is_in_place = || {
            self.path_of(quota.root(), &quota.path)
                .map(|it| it.as_ref() == Some(&quota.path))
        };
        match self.path_of(quota.root(), &quota.path)? {
            Some(path) if path == quota.path => {}
            other => return Ok(other),
        }
        let (above, name) = quota
            .path
            .rsplit_once('/')
            .filter(|_| quota.root() != Gfid::ROOT)
            .ok_or(FsError::Invalid)?;
        let top = self.resolve(above)?;
        let mut pending = vec![(top, Bytes::from(name.to_owned()), Node::new(quota.root()))];
        let mut entries = 0;
        while let Some((parent, name, directory)) = pending.last().cloned() {
            let is_foreign = |it: &Quota| it.id != quota.id && it.root() == directory.gfid;
            if !is_in_place()? {
                return Err(FsError::Interrupted);
            }
            if self.with_volume(|it| {
                it.quotas
                    .iter()
                    .flat_map(|it| it.projects.values())
                    .any(is_foreign)
            })? {
                return Ok(None);
            }
            let before = pending.len();
            if self.with_volume(|it| Options::of(it).access)? == Access::ReadOnly {
                return Err(FsError::ReadOnly);
            }
            unless_removed(self.each_entry(directory, |entry| {
                self.check_wanted(quota)?;
                entries += 1;
                if entries % ENTRIES_PER_CHECK == 0 && !is_in_place()? {
                    return Err(FsError::Interrupted);
                }
                if is_directory(entry) {
                    pending.push((directory, entry.name.clone(), Node::of_entry(entry)));
                    return Ok(());
                }
                let unlink = Unlink {
                    parent: Some(directory.gfid),
                    name: entry.name.clone(),
                    gfid: entry.gfid,
                };
                unless_removed(self.call(directory, &Op::Unlink(unlink)).map(drop))
            }))?;
            if pending.len() == before {
                self.call(
                    parent,
                    &Op::Rmdir(RmDir {
                        parent: Some(parent.gfid),
                        name,
                        gfid: Some(directory.gfid),
                    }),
                )?;
                pending.pop();
            }
        }
        self.fsync(top).map(|()| None)
    }

    /// Fails with EINTR once the quota has left its state, or the volume has stopped.
    fn check_wanted(&self, quota: &Quota) -> Result<(), FsError> {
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
