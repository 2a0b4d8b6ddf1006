//! The mount options `dirsync` and `sync`. For FUSE, the kernel applies them only to writes.
//!
//! The syncs surround the handler of a request, so a successor of a dead client process repeats them.

use std::time::Instant;

use mortar_proto::data::Caller;
use rustix::mount::MountFlags;

use super::{Handler, aged};
use crate::cache::NodeId;
use crate::fs::{FsResult, OpenArgs, OpenOutcome, RangeOutcome};
use crate::kernel::reply::Reply;
use crate::kernel::request::Operation;

/// Which changes are on stable storage when they return.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Durability {
    /// None: that takes an fsync.
    OnRequest,
    /// Those of names (`dirsync`).
    Names,
    /// All (`sync`).
    All,
}

impl Durability {
    pub fn of(flags: MountFlags) -> Self {
        if flags.contains(MountFlags::SYNCHRONOUS) {
            Durability::All
        } else if flags.contains(MountFlags::DIRSYNC) && !mortar_sys::is_planted("ignore-dirsync") {
            Durability::Names
        } else {
            Durability::OnRequest
        }
    }
}

/// Returns the names that `op` on `node` adds, removes or replaces.
fn changed_names<'a>(node: NodeId, op: &Operation<'a>) -> Vec<(NodeId, &'a [u8])> {
    match *op {
        Operation::Create { name, .. }
        | Operation::MkNod { name, .. }
        | Operation::Symlink { name, .. }
        | Operation::Link { name, .. }
        | Operation::Unlink { name }
        | Operation::RmDir { name } => vec![(node, name)],
        Operation::Rename {
            name, to, to_name, ..
        } => vec![(to, to_name), (node, name)],
        // A new file gets its name from a link.
        Operation::TmpFile { .. }
        | Operation::Lookup { .. }
        | Operation::GetAttr { .. }
        | Operation::SetAttr(_)
        | Operation::ReadLink
        | Operation::Open(_)
        | Operation::Read { .. }
        | Operation::Write { .. }
        | Operation::Flush { .. }
        | Operation::Release { .. }
        | Operation::Fsync { .. }
        | Operation::OpenDir
        | Operation::ReadDir { .. }
        | Operation::ReleaseDir { .. }
        | Operation::FsyncDir { .. }
        | Operation::StatFs
        | Operation::SetXattr { .. }
        | Operation::GetXattr { .. }
        | Operation::ListXattr { .. }
        | Operation::RemoveXattr { .. }
        | Operation::Access
        | Operation::GetLock(_)
        | Operation::SetLock { .. }
        | Operation::Fallocate { .. }
        | Operation::Seek { .. }
        | Operation::CopyRange { .. }
        | Operation::Ioctl
        | Operation::Unsupported => Vec::new(),
    }
}

/// Returns the inode to which `reply` gives the kernel a reference.
fn referenced_by(reply: &Reply) -> Option<NodeId> {
    if let Reply::Entry(entry) | Reply::Created { entry, .. } = reply {
        Some(entry.node)
    } else {
        None
    }
}

impl Handler {
    /// Runs `execute` for `op` on `node` and returns its reply. Also flushes the changes to stable
    /// storage where the mount's options, such as `sync`, require it.
    pub(super) fn execute_durably(
        &self,
        caller: Caller,
        node: NodeId,
        op: &Operation<'_>,
        execute: impl FnOnce() -> Reply,
    ) -> Reply {
        let (names, began) = (changed_names(node, op), mortar_sys::now());
        let changes_node = self.durability == Durability::All
            && matches!(
                op,
                Operation::SetAttr(_) | Operation::SetXattr { .. } | Operation::RemoveXattr { .. }
            );
        if names.is_empty() && !changes_node {
            return execute();
        }
        if let Err(error) = self.sync_published(caller, node, op, began) {
            return Reply::Error(error);
        }
        let (reply, ready_at) = (execute(), mortar_sys::now());
        if let Reply::Error(_) = reply {
            return reply;
        }
        // The named object may be in another replica set than its directory.
        let mut changed = Vec::from_iter(referenced_by(&reply));
        changed.extend(names.iter().map(|it| it.0).chain([node]));
        changed.dedup();
        let Err(error) = self.fs.sync_nodes(caller, &changed, began) else {
            return aged(reply, ready_at);
        };
        if let Reply::Created { handle, .. } = reply {
            // Only an unlock can fail, and the handle has no lock.
            let _ = self.fs.release(caller, handle);
        }
        referenced_by(&reply).inspect(|it| self.fs.forget(*it, 1));
        names.into_iter().for_each(|it| self.fs.distrust_dentry(it));
        Reply::Error(error)
    }

    /// Syncs the objects to which `op` gives a new name. A durable name must not lead to a file without its data.
    fn sync_published(
        &self,
        caller: Caller,
        node: NodeId,
        op: &Operation<'_>,
        began: Instant,
    ) -> FsResult<()> {
        if self.fs.is_change_replayed() {
            return Ok(());
        }
        if let Operation::Link { of, .. } = *op {
            self.fs.sync_nodes(caller, &[of], began)?;
        }
        if let Operation::Rename {
            name,
            to,
            to_name,
            flags,
        } = *op
        {
            self.fs.sync_entry(caller, (node, name), began)?;
            if flags & libc::RENAME_EXCHANGE != 0 {
                self.fs.sync_entry(caller, (to, to_name), began)?;
            }
        }
        Ok(())
    }

    /// Opens the file `node`. Under the mount option `sync`, also flushes an O_TRUNC truncation to
    /// stable storage.
    pub(super) fn open_durably(
        &self,
        caller: Caller,
        node: NodeId,
        how: OpenArgs,
    ) -> FsResult<OpenOutcome> {
        let opened = self.fs.open(caller, node, how)?;
        if how.flags & libc::O_TRUNC != 0
            && let Err(error) = self.sync_content(caller, node)
        {
            // Only an unlock can fail, and the handle has no lock.
            let _ = self.fs.release(caller, opened.handle);
            return Err(error);
        }
        Ok(opened)
    }

    /// Flushes a fallocate or a copy into `node` to stable storage if the mount option `sync` is
    /// set. Returns `outcome`, the result of that change, unless the flush fails.
    pub(super) fn sync_range_change<T>(
        &self,
        caller: Caller,
        node: NodeId,
        outcome: FsResult<RangeOutcome<T>>,
    ) -> FsResult<RangeOutcome<T>> {
        let RangeOutcome { result, change } = outcome?;
        let result = result.and_then(|it| self.sync_content(caller, node).map(|()| it));
        Ok(RangeOutcome { result, change })
    }

    fn sync_content(&self, caller: Caller, node: NodeId) -> FsResult<()> {
        match self.durability {
            Durability::All => self.fs.sync_nodes(caller, &[node], mortar_sys::now()),
            Durability::Names | Durability::OnRequest => Ok(()),
        }
    }
}
