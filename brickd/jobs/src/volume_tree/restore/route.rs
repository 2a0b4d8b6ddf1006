//! Keeps a restore from moving files into or out of a live directory that a user has moved away.
//!
//! A [takeover](super::takeover) addresses directories by gfid, and a rename cannot depend on where
//! its directory is. So after each file that leaves a live directory, it checks the *route*: the
//! entries that lead from the job's top to that directory. If the route is broken, the file is
//! moved back.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_sys::is_planted;

use super::{Pair, Walk};
use crate::volume_tree::Node;

/// One step on the path to the live directory that is being restored: the entry `name` of `parent`,
/// at which the directory `live` was found.
pub(super) struct Link {
    /// The directory that has the entry.
    pub parent: Node,
    /// The entry's name.
    pub name: Bytes,
    /// The directory to which the entry referred.
    pub live: Node,
    /// The directory of the snapshot and its staging copy, if the snapshot has one at this path.
    pub copy: Option<Pair>,
}

impl Walk {
    /// Returns the topmost directory on the path being restored that a user has moved or removed,
    /// if any.
    fn departed(&self) -> Result<Option<&Link>, FsError> {
        for link in &self.route {
            let found = self.live_directory(link.parent, &link.name)?;
            if found.is_none_or(|it| it.gfid != link.live.gfid) {
                return Ok(Some(link));
            }
        }
        Ok(None)
    }

    /// Fails with ESTALE if a user has moved or removed a directory on the path being restored.
    pub(super) fn check_route(&self) -> Result<(), FsError> {
        if is_planted("follow-moved-directory") {
            return Ok(());
        }
        self.departed()?.map_or(Ok(()), |_| Err(FsError::Stale))
    }

    /// Stops tracking the directories on the path being restored. If a user has moved one of them
    /// away, together with restored files, first copies those files from the snapshot into its
    /// staging directory again.
    pub(super) fn leave_route(&mut self) -> Result<(), FsError> {
        let copy = self.departed()?.and_then(|it| it.copy.clone());
        self.route.clear();
        copy.map_or(Ok(()), |it| self.refill(&it))
    }

    /// Copies the snapshot into the staging directory of `pair` again, and syncs. That replaces the
    /// files that had moved from there into a directory which has then left the target.
    pub(super) fn refill(&mut self, pair: &Pair) -> Result<(), FsError> {
        if is_planted("restore-partial-copy") {
            return Ok(());
        }
        self.copy_tree(pair)?;
        self.target.sync()
    }
}
