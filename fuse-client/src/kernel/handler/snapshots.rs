//! Dispatches the requests for inodes in `.snaps`.

use mortar_common::FsError;
use mortar_proto::data::{Lock, LockType};

use super::{Handler, or_error};
use crate::cache::NodeId;
use crate::fs::PageCacheMode;
use crate::kernel::reply::{Reply, Responder};
use crate::kernel::request::{Operation, Request};

/// No live file has this handle.
const HANDLE: u64 = 0;

impl Request<'_> {
    /// Returns whether the request names an inode in `.snaps`.
    pub(super) fn is_for_snapshots(&self) -> bool {
        self.node.is_in_snapshots()
            || matches!(self.op, Operation::Rename { to: other, .. } | Operation::Link { of: other, .. } if other.is_in_snapshots())
    }
}

impl Handler {
    /// Returns the inode to which `request` applies: its node ID, or a directory in a snapshot if
    /// that is the mount's root. A handle of the root keeps the inode that was the root at its
    /// open.
    pub(super) fn node_of(&self, request: &Request<'_>) -> NodeId {
        match request.op {
            Operation::ReadDir { handle, .. }
            | Operation::ReleaseDir { handle }
            | Operation::FsyncDir { handle, .. }
                if request.node == NodeId::ROOT =>
            {
                self.fs.snapshots().opened_root(handle)
            }
            _ => self.fs.snapshots().mounted_node(request.node),
        }
    }

    /// Serves a request for an inode in a snapshot. Changes fail with EROFS.
    pub(super) fn serve_snapshots(&self, request: &Request<'_>, mut response: impl Responder) {
        let Request { caller, node, op } = *request;
        let fs = &self.fs;
        let snapshots = fs.snapshots();
        // A lookup or a stat alone, as by a shell or a monitor, makes no reader.
        if matches!(
            op,
            Operation::Open(_)
                | Operation::OpenDir
                | Operation::Read { .. }
                | Operation::ReadDir { .. }
        ) {
            fs.note_snapshot_reader(caller, node);
        }
        let mut reply = match op {
            Operation::Lookup { name } => or_error(fs.lookup(caller, node, name), Reply::Entry),
            Operation::GetAttr { .. }
            | Operation::GetXattr { .. }
            | Operation::ListXattr { .. }
            | Operation::Access
            | Operation::Ioctl
            | Operation::Unsupported => self.other_op(caller, node, &op),
            Operation::StatFs => self.other_op(caller, NodeId::ROOT, &op),
            Operation::ReadLink => or_error(snapshots.header(caller, node), |it| {
                Reply::Data(it.target.clone())
            }),
            Operation::Open(how)
                if how.flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY =>
            {
                or_error(snapshots.check_open(caller, node, how.flags), |()| {
                    Reply::Opened {
                        handle: HANDLE,
                        pages: PageCacheMode::Keep,
                    }
                })
            }
            Operation::OpenDir => Reply::DirOpened { handle: node.0 },
            Operation::Read { offset, len, .. } => {
                or_error(snapshots.read(caller, node, offset, len), Reply::Data)
            }
            Operation::Seek { offset, whence, .. } => {
                or_error(snapshots.seek(caller, node, offset, whence), Reply::Offset)
            }
            Operation::ReadDir { offset, detail, .. } => or_error(
                snapshots.readdir(caller, node, offset, detail, response.dir_buffer()),
                |()| Reply::Listing,
            ),
            // There is no writer to exclude.
            Operation::GetLock(_) => Reply::Lock(Lock {
                r#type: LockType::LockUnlock.into(),
                ..Lock::default()
            }),
            Operation::SetLock { .. }
            | Operation::Flush { .. }
            | Operation::Release { .. }
            | Operation::Fsync { .. }
            | Operation::ReleaseDir { .. }
            | Operation::FsyncDir { .. } => Reply::Done,
            // The kernel, or the program, then copies by itself.
            Operation::CopyRange { .. } | Operation::Link { .. } => {
                Reply::Error(FsError::CrossDevice)
            }
            Operation::Open(_)
            | Operation::SetAttr(_)
            | Operation::Symlink { .. }
            | Operation::MkNod { .. }
            | Operation::Unlink { .. }
            | Operation::RmDir { .. }
            | Operation::Rename { .. }
            | Operation::Create { .. }
            | Operation::TmpFile { .. }
            | Operation::Write { .. }
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. }
            | Operation::Fallocate { .. } => Reply::Error(FsError::ReadOnly),
        };
        response.complete_and_return(&mut reply);
    }
}
