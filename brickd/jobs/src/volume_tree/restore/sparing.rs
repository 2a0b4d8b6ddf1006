//! Keeps the target's existing files where a restore finds them damaged in the snapshot. See
//! [`crate::volume_tree::damage`].

use std::collections::BTreeSet;

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::destruction::Site;
use mortar_proto::data::{HealObjectStep, Object};
use mortar_proto::registry::Volume;

use super::content::Gaps;
use super::{Pair, Walk};
use crate::volume_tree::Node;
use crate::volume_tree::editing::is_user_xattr;
use crate::volume_tree::snapshot::SnapshotTree;

impl Walk {
    /// Reads the attributes of `from` in the snapshot. The outer `None` means that they, or a
    /// directory's listing, are damaged. The inner `None` means that the entry is to be skipped, as
    /// for [`Walk::header`].
    pub(super) fn readable_header(
        &self,
        from: &mut Node,
    ) -> Result<Option<Option<HealObjectStep>>, FsError> {
        let read = self.header(from).and_then(|header| {
            let object = header.as_ref().and_then(|it| it.object);
            if object.is_some_and(|it| it.is_dir()) {
                self.source.check_listing(*from)?;
            }
            Ok(header)
        });
        self.on_damage.catch(read)
    }

    /// Returns the snapshot of the target that was taken before an in-place restore. Returns `None`
    /// for other kinds of job, and during an undo.
    fn safety_snapshot(&self) -> Result<Option<SnapshotTree>, FsError> {
        let find = |volume: &Volume| {
            let mut all = volume.ready_snapshots();
            all.find(|it| it.name == self.job.safety_name()).cloned()
        };
        if !self.is_in_place() || self.job.is_aborted {
            return Ok(None);
        }
        let found = self.target.with_volume(find)?.ok_or(FsError::Again)?;
        Ok(Some(SnapshotTree::new(self.target.clone(), &found)))
    }

    /// Replaces `placed`, the incomplete copy of the damaged file `from`, with the file that the
    /// target had at the entry `name` of `pair` before the job. Returns `false`, and changes
    /// nothing, if it had none.
    pub(super) fn spare(
        &self,
        (from, placed): (Node, &Object),
        (pair, name): (&Pair, &Bytes),
    ) -> Result<bool, FsError> {
        if mortar_sys::is_planted("overwrite-with-damaged-file") {
            return Ok(false);
        }
        let remove_copy = || {
            Site::RestoredEntry.record(Node::of(placed).gfid);
            self.target.remove(pair.to, name, placed)
        };
        if let Some(live) = pair.live {
            return match self.target.find(live, name)? {
                Some(_) => remove_copy().map(|()| true),
                None => Ok(false),
            };
        }
        let Some(safety) = self.safety_snapshot()? else {
            return Ok(false);
        };
        if Node::of(placed).gfid == from.gfid {
            return self.revert(&safety, Node::of(placed)).map(|()| true);
        }
        let Some(earlier) = self.replaced_object(&safety, pair.to, name)? else {
            return Ok(false);
        };
        remove_copy()?;
        self.target.attach(&earlier, pair.to, name).map(|()| true)
    }

    /// Gives `file` back the data and attributes that it has in `safety`, the snapshot from before
    /// the job.
    fn revert(&self, safety: &SnapshotTree, mut file: Node) -> Result<(), FsError> {
        let header = safety.header(&mut file)?;
        let wanted = header.object.ok_or(FsError::Io)?;
        let present = self.target.attributes(file)?;
        let reverted = self.copy_data((safety, file, &wanted), present, Gaps::MarkAsLost)?;
        self.target
            .copy_attributes(&header, &reverted.map_err(|_| FsError::Io)?, is_user_xattr)
    }

    /// Returns the object that had the entry `name` of `parent` in `safety`, the snapshot from
    /// before the job. Returns `None` if there is none left, or if the job may need it under
    /// another name.
    fn replaced_object(
        &self,
        safety: &SnapshotTree,
        parent: Node,
        name: &Bytes,
    ) -> Result<Option<Object>, FsError> {
        let found = match safety.lookups(parent, &BTreeSet::from([name.clone()])) {
            // The job has created the directory.
            Err(FsError::Stale) => None,
            found => found?.pop(),
        };
        let existing = found.map_or(Ok(None), |it| self.target.existing(it.1))?;
        Ok(existing.filter(|it| it.nlink > 0 && !self.may_survive(it)))
    }

    /// Returns whether the target's `object` may be in the source snapshot, and may be restored in
    /// place.
    fn may_survive(&self, object: &Object) -> bool {
        !self.is_newer(object) && !self.open_files.contains(&Node::of(object).gfid)
    }

    /// Returns whether the job must not remove a name of `object`, because it may be the last one,
    /// and the snapshot may have the object in an unreadable directory.
    pub(super) fn must_keep_name(&self, object: &Object) -> Result<bool, FsError> {
        if !self.findings.may_hide_names() || !self.may_survive(object) {
            return Ok(false);
        }
        let now = self.target.existing(Node::of(object))?;
        Ok(now.is_some_and(|it| it.is_dir() || it.nlink <= 1))
    }
}
