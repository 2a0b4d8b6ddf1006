//! Keeps a takeover out of a directory that a user has moved away.
//!
//! A takeover addresses directories by gfid, and a rename cannot depend on where its directory is. So each file that
//! leaves a live directory is followed by a look at the route to that. If the route is broken, the file returns.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_sys::is_planted;

use super::{Pair, Walk};
use crate::volume_tree::Node;

/// The entry at which a takeover has found a live directory.
pub(super) struct Link {
    pub parent: Node,
    pub name: Bytes,
    pub live: Node,
    /// The directory of the snapshot and its copy, if the snapshot has one at this path.
    pub copy: Option<Pair>,
}

impl Walk {
    /// Returns the topmost directory of the route that is no longer in its place.
    fn departed(&self) -> Result<Option<&Link>, FsError> {
        for link in &self.route {
            let found = self.live_directory(link.parent, &link.name)?;
            if found.is_none_or(|it| it.gfid != link.live.gfid) {
                return Ok(Some(link));
            }
        }
        Ok(None)
    }

    /// Fails with ESTALE if a directory of the route is no longer in its place.
    pub(super) fn check_route(&self) -> Result<(), FsError> {
        if is_planted("follow-moved-directory") {
            return Ok(());
        }
        self.departed()?.map_or(Ok(()), |_| Err(FsError::Stale))
    }

    /// Ends the route. If a directory has left it, completes the copy of that.
    pub(super) fn leave_route(&mut self) -> Result<(), FsError> {
        let copy = self.departed()?.and_then(|it| it.copy.clone());
        self.route.clear();
        copy.map_or(Ok(()), |it| self.refill(&it))
    }

    /// Durably copies again what has moved from the copy `pair` into a directory that has then left the target.
    pub(super) fn refill(&mut self, pair: &Pair) -> Result<(), FsError> {
        if is_planted("restore-partial-copy") {
            return Ok(());
        }
        self.copy_tree(pair)?;
        self.target.sync()
    }
}
