//! Deletes the directory of a Kubernetes claim.
//!
//! The administrator can cancel a deletion through the registry, or by renaming the directory. So the
//! walk confirms its order at short intervals, and stops if it cannot.
//!
//! A rollback of the registry can revive a cancelled order. So the directory must also carry a mark,
//! which is replicated with its files. A cancellation removes it from every replica, or fails.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use brickd_options::{Access, Options};
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Object, RemoveXattr, SetXattr};
use mortar_proto::registry::Quota;

use super::removal::{Entry, Fate, Place};
use super::tagging::unless_removed;
use super::workers::Workers;
use super::{Node, Tree};

/// A deletion notices its cancellation within this many entries.
const ENTRIES_PER_CHECK: usize = 32;
/// Marks a directory that may be deleted with its claim.
pub const CLAIM_XATTR: Bytes = Bytes::from_static(b"trusted.mortar-claim");

impl Tree {
    /// Marks the directory `root` as deletable together with its Kubernetes PersistentVolumeClaim.
    /// The mark becomes durable when the directory's new quota is scanned.
    pub fn mark_claim(&self, root: Node) -> Result<(), FsError> {
        let mark = SetXattr {
            gfid: Some(root.gfid),
            name: CLAIM_XATTR,
            value: Bytes::from_static(b"1"),
            ..SetXattr::default()
        };
        self.call(root, &Op::Setxattr(mark)).map(drop)
    }

    /// Durably removes the mark that allows the deletion of the directory `root` with its Kubernetes claim.
    pub fn unmark_claim(&self, root: Node) -> Result<(), FsError> {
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

    /// Removes the mark that allows automatic deletion, if present, from the directory `root`,
    /// which no longer belongs to a Kubernetes PersistentVolumeClaim.
    pub fn drop_stale_mark(&self, root: Node) -> Result<(), FsError> {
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

    /// Returns whether the directory of `quota`, now at `path`, may be deleted with its Kubernetes
    /// volume (claim): it has the mark that allows this, was not renamed, and has not passed to a
    /// later claim. Removes the mark of a renamed directory, so that it is also kept if it is
    /// renamed back.
    fn is_deletable(&self, quota: &Quota, path: Option<&str>) -> Result<bool, FsError> {
        let Some(path) = path else { return Ok(false) };
        let root = Node::new(quota.root());
        let project = self.project_if_marked(root)?;
        let is_own = project.is_some_and(|it| [0, quota.parent, quota.id].contains(&it));
        if is_own && path != quota.path {
            return self.unmark_claim(root).map(|()| false);
        }
        Ok(is_own)
    }

    /// Deletes the directory of `quota`, which backs a Kubernetes PersistentVolumeClaim, with all
    /// its files. If the directory was renamed or is no longer marked as deletable, keeps it and
    /// returns its path.
    ///
    /// `update_view` must bring this host's registry state up to date. Fails with EINTR if the deletion has
    /// been cancelled.
    pub fn delete(
        &self,
        quota: &Quota,
        update_view: impl Fn() -> Result<(), FsError> + Sync,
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
        let root = Object {
            gfid: Some(quota.root()),
            mode: libc::S_IFDIR,
            ..Object::default()
        };
        let has_met_other_quota = AtomicBool::new(false);
        let examine = |entry: &Entry| {
            let object = entry.listed.as_deref().copied().unwrap_or(root);
            if object.is_dir() {
                confirm()?;
                if self.has_other_quota(Node::of(&object), quota)? {
                    has_met_other_quota.store(true, Relaxed);
                    return Err(FsError::Interrupted);
                }
                Site::ClaimDirectory.record(Node::of(&object).gfid);
            }
            Ok(Some((Fate::Remove, object)))
        };
        let files = AtomicUsize::new(0);
        let remove = |entry: &Entry, object: &Object| {
            if object.is_dir() {
                confirm()?;
                return self.remove(entry.parent, &entry.name, object);
            }
            self.check_wanted(quota)?;
            if (files.fetch_add(1, Relaxed) + 1).is_multiple_of(ENTRIES_PER_CHECK) {
                confirm()?;
            }
            unless_removed(self.remove(entry.parent, &entry.name, object))
        };
        let places = vec![Place::at(top, name.to_owned().into())];
        match self.remove_trees(places, Workers::One, examine, remove) {
            Err(_) if has_met_other_quota.load(Relaxed) => Ok(None),
            removed => removed.and_then(|()| self.fsync(top)).map(|()| None),
        }
    }

    /// Returns whether `directory` has a quota, other than a limit on a part of the Kubernetes
    /// volume whose quota is `own`.
    fn has_other_quota(&self, directory: Node, own: &Quota) -> Result<bool, FsError> {
        self.with_quotas(|quotas| {
            let mut others = quotas
                .projects
                .values()
                .filter(|it| it.id != own.id && it.root() == directory.gfid);
            others.any(|it| it.is_provisioned || !quotas.covers(own.id, it.id))
        })
    }
}
