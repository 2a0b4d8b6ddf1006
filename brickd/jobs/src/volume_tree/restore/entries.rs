//! Changes the directory entries of a job's target.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::destruction::Site;
use mortar_proto::data::Object;

use super::{Walk, node_of};
use crate::volume_tree::Node;
use crate::volume_tree::removal::{Entry, Fate, Place};
use crate::volume_tree::workers::Workers;

impl Walk {
    /// Gives `object` the unused `name` in `parent`, by a hard link or a directory rename, and
    /// returns it. Returns `None` if that is impossible, so that the object must be copied instead.
    pub(super) fn attach(
        &self,
        object: Object,
        parent: Node,
        name: &Bytes,
    ) -> Result<Option<Object>, FsError> {
        // The directory has been moved up since the snapshot, and given a quota: it is now the
        // job's top.
        if object.gfid == Some(node_of(&self.job.to)?.gfid) {
            return Ok(None);
        }
        // The ancestors of the new name are in their places already, so no cycle can form.
        match self.target.attach(&object, parent, name) {
            Err(FsError::CrossDevice | FsError::TooManyLinks) => Ok(None),
            // The directory has lost its name in a power loss.
            Err(FsError::Stale) if object.is_dir() => Ok(None),
            outcome => outcome.map(|()| Some(object)),
        }
    }

    /// Walks the trees below those entries of the directory `top` whose names are `selected`, and
    /// removes the objects that are `unwanted`.
    pub(super) fn remove_below(
        &self,
        top: Node,
        selected: impl Fn(&Bytes) -> bool + Sync,
        unwanted: impl Fn(&Object) -> bool + Sync,
    ) -> Result<(), FsError> {
        let examine = |entry: &Entry| {
            let Entry { parent, name, .. } = entry;
            if self.is_exempt(*parent, name) || parent.gfid == top.gfid && !selected(name) {
                return Ok(None);
            }
            self.count(|_| ())?;
            match self.target.find(*parent, name)? {
                Some(object) if object.is_dir() && self.must_keep_name(&object)? => Ok(None),
                Some(object) if !self.owns(&object) => {
                    self.count(|it| it.skipped += 1).map(|()| None)
                }
                Some(object) if unwanted(&object) => Ok(Some((Fate::Remove, object))),
                Some(object) => Ok(Some((Fate::Descend, object))),
                None => Ok(None),
            }
        };
        let remove = |entry: &Entry, object: &Object| {
            self.count(|_| ())?;
            if self.must_keep_name(object)? {
                return Ok(());
            }
            Site::RestoredEntry.record(Node::of(object).gfid);
            match self.target.remove(entry.parent, &entry.name, object) {
                Err(FsError::NotEmpty)
                    if self.progress.lock().skipped > 0 || self.findings.may_hide_names() =>
                {
                    Ok(())
                }
                removed => removed,
            }
        };
        self.count(|_| ())?;
        self.target
            .remove_trees(vec![Place::Below(top)], Workers::One, examine, remove)
    }
}
