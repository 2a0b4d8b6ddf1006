//! Mounts of a secondary, the volume that receives the changes of geo-replication.
//!
//! Changes arrive in *rounds*, and the live volume is inconsistent during a round. So each round
//! ends with a snapshot, and the root of a mount leads to the snapshot of the last complete round.
//!
//! A path that starts at the root gets the newest round. An open file or directory stays in the
//! round in which it was opened.

use std::time::Duration;

use mortar_client::router::Router;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Caller;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::mount::SnapshotInode;
use mortar_proto::registry::{FolderId, Snapshot};

use super::SnapshotReader;
use super::{Cached, TIMEOUT, child_of, read_of, search};
use crate::cache::NodeId;
use crate::fs::FsResult;

/// The anchor of all inodes in rounds, which have no `.snaps` above them. No live directory has
/// this node ID.
pub(super) const ANCHOR: u64 = 5;

/// Returns whether `inode` is the mounted directory of a geo-replication secondary, in the snapshot
/// of any transfer (round).
pub(super) fn is_root(inode: &SnapshotInode) -> bool {
    (inode.anchor, inode.parent) == (ANCHOR, NodeId::ROOT.0)
}

/// Returns how long the kernel may cache the attributes and entries of the snapshot `directory`.
/// That is zero for the root of a geo-replication secondary; otherwise two paths could lead into
/// the snapshots of different transfers.
pub(super) fn timeout_in(directory: &SnapshotInode) -> Duration {
    if is_root(directory) {
        Duration::ZERO
    } else {
        TIMEOUT
    }
}

/// Returns the gfid of the directory at `path` in `round`, the snapshot of one geo-replication
/// transfer.
pub fn resolve_in_round(router: &Router, round: FolderId, path: &[Vec<u8>]) -> FsResult<Gfid> {
    path.iter().try_fold(Gfid::ROOT, |parent, name| {
        let read = read_of(round, Some(parent), What::Name(name.clone().into()));
        let Answer::Readdir(page) = search(router, Caller::default(), read, None)?.0 else {
            return Err(FsError::Io);
        };
        page.entries
            .first()
            .filter(|it| it.is_dir())
            .and_then(|it| it.gfid)
            .ok_or(FsError::NotDirectory)
    })
}

impl SnapshotReader<'_> {
    /// Returns the inode of the mounted directory in the snapshot of the newest complete
    /// geo-replication transfer, or `None` if the volume is not a secondary. When that snapshot is
    /// new, removes the root inodes of the deleted ones.
    pub(super) fn round_root(self) -> Option<NodeId> {
        let FolderId { number, id } = self.fs.router.shown_round()?;
        let above = SnapshotInode {
            node: NodeId::ROOT.0,
            anchor: ANCHOR,
            number,
            id,
            ..SnapshotInode::default()
        };
        let root = child_of(&above, self.fs.root());
        let shown = self.fs.router.snapshots();
        let mut all = self.fs.snapshot_inodes.known.lock();
        if !all.contains_key(&NodeId(root.node)) {
            // The kernel knows a root only as `NodeId::ROOT`, so no FORGET removes it.
            all.retain(|_, (old, _)| !is_root(old) || shown.iter().any(|it| it.id == old.id));
            all.insert(
                NodeId(root.node),
                (
                    self.fs.store().keep(SnapshotInode { lookups: 1, ..root }),
                    Cached::default(),
                ),
            );
        }
        Some(NodeId(root.node))
    }

    /// Returns the snapshots to list in the `.snaps` directory `snaps`: those that contain its
    /// parent directory. Each snapshot is asked, because the live directory may be in the middle of
    /// a geo-replication transfer.
    pub(super) fn snapshots_on_secondary(
        self,
        caller: Caller,
        snaps: &SnapshotInode,
    ) -> FsResult<Vec<Snapshot>> {
        let mut found = Vec::new();
        let snapshots = self.fs.router.snapshots();
        for snapshot in snapshots.iter().filter(|it| it.is_listed()) {
            if snaps.gfid == Some(snapshot.root()) || self.may_have(caller, snapshot, snaps)? {
                found.push(snapshot.clone());
            }
        }
        Ok(found)
    }
}
