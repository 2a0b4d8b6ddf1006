//! FSYNC, FSYNCDIR, and the syncs that the mount options `sync` and `dirsync` imply.
//!
//! A successful sync covers only the data that the bricks still have. So each is followed by a
//! check for losses. As on a local disk, a loss is reported once to every handle that was open when
//! it was noticed, or else to the next handle that syncs the object.

use std::time::Instant;

use mortar_client::session::Idempotency;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Fsync, op};

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult, InFlight};

/// What a successful sync has found.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Synced {
    Whole,
    /// Earlier changes may have been lost.
    AfterLoss,
}

impl Synced {
    fn into_result(self) -> FsResult<()> {
        match self {
            Synced::Whole => Ok(()),
            Synced::AfterLoss => Err(FsError::Io),
        }
    }
}

impl Fs {
    /// Flushes an open file to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced data may have been lost.
    pub fn fsync_file(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let fsync = fsync_op(file.gfid, data_only);
        let mut began = mortar_sys::now();
        let synced = match self
            .buffer_flusher()
            .flush_and_sync(caller, file.gfid, fsync)?
        {
            true => file.check_locks(),
            false => {
                began = mortar_sys::now();
                let ops = vec![op::Op::Fsync(fsync)];
                self.send_ops_for_files(&[&file], caller, ops, &[], Idempotency::Repeatable)
                    .and_then(|mut reply| reply.take(0).map(drop))
            }
        };
        let outcome = synced.and_then(|()| {
            self.loss_tracker()
                .check_handle(caller, file.gfid, &file.record, began)
        });
        file.check_writes().and(outcome)
    }

    /// Flushes an open directory to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced changes may have been lost.
    pub fn fsync_dir(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let dir = self.handles.dir(handle)?;
        let began = mortar_sys::now();
        let fsync = op::Op::Fsync(fsync_op(dir.gfid, data_only));
        self.change_op(caller, fsync, Idempotency::Repeatable)?;
        self.loss_tracker()
            .check_handle(caller, dir.gfid, &dir.record, began)
    }

    /// Syncs `nodes` without a handle, for a request that began at `since`. Fails once with EIO if
    /// the unsynced changes of any may have been lost.
    pub fn sync_nodes(&self, caller: Caller, nodes: &[NodeId], since: Instant) -> FsResult<()> {
        let mut outcome = Synced::Whole;
        // A loss does not end the loop. A later request would report it again for the other nodes.
        for node in nodes {
            outcome = outcome.max(self.sync_object(caller, self.inodes.gfid(*node)?, since)?);
        }
        outcome.into_result()
    }

    /// Like [`Fs::sync_nodes`], for the object that is about to be renamed from `name` in `parent`.
    pub fn sync_entry(
        &self,
        caller: Caller,
        (parent, name): (NodeId, &[u8]),
        since: Instant,
    ) -> FsResult<()> {
        let parent = self.inodes.gfid(parent)?;
        let cached = self.names.lock().gfid(parent, name);
        match cached.map_or_else(|| self.lookup_gfid(caller, parent, name), Ok) {
            Ok(gfid) => self.sync_object(caller, gfid, since)?.into_result(),
            // The rename reports that.
            Err(FsError::NotFound | FsError::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the previous client process has already sent the change for the FUSE request
    /// that this thread is serving.
    pub fn is_change_replayed(&self) -> bool {
        InFlight::replayed_change().is_some()
    }

    /// Queues the invalidation of the dentry `name` in `parent`, so that the kernel looks it up
    /// again. Used when a request has changed the entry, but returns an error.
    pub fn distrust_dentry(&self, (parent, name): (NodeId, &[u8])) {
        self.queue_dentry_invalidation((parent, name));
    }

    fn sync_object(&self, caller: Caller, gfid: Gfid, since: Instant) -> FsResult<Synced> {
        // A full sync of a symlink or a special file would flush the whole disk.
        let attrs = self.inodes.last_attrs(self.inodes.node(gfid));
        let is_special =
            attrs.is_some_and(|it| !matches!(it.file_type(), libc::S_IFREG | libc::S_IFDIR));
        let fsync = op::Op::Fsync(fsync_op(gfid, is_special));
        let began = mortar_sys::now();
        let mut is_lost = match self.change_op(caller, fsync, Idempotency::Repeatable) {
            Ok(_) => false,
            // Another mount has removed it, unless its replica set has just lost it.
            Err(FsError::Stale) => self.session_of(gfid)?.loss_count().last >= Some(since),
            Err(error) => return Err(error),
        };
        self.loss_tracker()
            .settle(caller, gfid, began, || is_lost = true)?;
        Ok(if is_lost {
            Synced::AfterLoss
        } else {
            Synced::Whole
        })
    }
}

fn fsync_op(gfid: Gfid, data_only: bool) -> Fsync {
    Fsync {
        gfid: Some(gfid),
        data_only,
    }
}
