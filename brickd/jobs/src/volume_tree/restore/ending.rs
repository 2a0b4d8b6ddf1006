//! Ends a restore that has made a staging copy beside its target directory, by putting the copy's
//! files in place.

use mortar_common::FsError;
use mortar_proto::data::Object;
use mortar_proto::data::RenameMode::{RenameExchange, RenameNoreplace};

use super::{Pair, Walk, node_of};
use crate::volume_tree::Node;
use crate::volume_tree::editing::is_user_xattr;
use crate::volume_tree::tagging::unless_removed;

impl Walk {
    /// Ends a restore by moving the restored files from the staging directory into the target
    /// directory. The files that they replace move into a new directory beside the target: see
    /// [`super::takeover`]. Idempotent.
    pub fn end(&mut self) -> Result<(), FsError> {
        let parent = node_of(&self.job.parent)?;
        let transient = self.transient_name();
        let copy = node_of(&self.job.to)?;
        if let Some(made) = unless_removed(self.target.find(parent, &transient))?
            .filter(|it| it.gfid == Some(copy.gfid))
        {
            let has_begun = self.target.find(copy, &transient)?.is_some();
            let has_ended = self.target.is_empty(copy)?
                && self.target.find(parent, &self.kept_name()?)?.is_some();
            if self.job.is_aborted || has_ended {
                return self.remove_copy(parent, &made);
            }
            let name = self.top_name()?;
            match self.target.find(parent, &name)? {
                Some(live) if live.is_dir() => {
                    self.take_over(made, live)?;
                    return self.remove_copy(parent, &made);
                }
                old => {
                    if has_begun {
                        self.refill(&Pair {
                            from: node_of(&self.job.from)?,
                            to: copy,
                            live: None,
                            path: self.job.path.clone(),
                        })?;
                    }
                    self.publish_kept(parent, copy)?;
                    let header = self.source.header(&mut node_of(&self.job.from)?)?;
                    self.target.copy_attributes(
                        &header,
                        &self.target.attributes(copy)?,
                        is_user_xattr,
                    )?;
                    let how = old.map_or((RenameNoreplace, None), |it| (RenameExchange, Some(it)));
                    self.target
                        .rename(&made, (parent, &transient), (parent, &name), how)?;
                }
            }
        }
        match unless_removed(self.target.find(parent, &transient))? {
            Some(old) => self
                .move_to_free_name(&old, (parent, &transient), (parent, &self.kept_name()?))
                .map(drop),
            None => Ok(()),
        }
    }

    /// Moves the directory of replaced files, if any, out of the staging directory `copy` to its
    /// final name in `parent`.
    fn publish_kept(&self, parent: Node, copy: Node) -> Result<(), FsError> {
        if self.job.is_aborted && mortar_sys::is_planted("hide-replaced-files") {
            return Ok(());
        }
        let transient = self.transient_name();
        let Some(kept) = self.target.find(copy, &transient)? else {
            return Ok(());
        };
        self.move_to_free_name(&kept, (copy, &transient), (parent, &self.kept_name()?))?;
        self.target.fsync(parent)
    }

    /// Removes the emptied staging directory `copy` from `parent`. It stays if `abort force` has
    /// left files in it.
    fn remove_copy(&self, parent: Node, copy: &Object) -> Result<(), FsError> {
        let removed = self
            .publish_kept(parent, Node::of(copy))
            .and_then(|()| self.target.remove(parent, &self.transient_name(), copy));
        match removed {
            Err(FsError::NotEmpty) => Ok(()),
            Err(FsError::NoSpace | FsError::CrossDevice) if self.job.is_aborted => Ok(()),
            removed => removed,
        }
    }
}
