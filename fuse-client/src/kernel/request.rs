//! FUSE requests, independent of the loop that received them.

use mortar_common::latency::OperationKind;
use mortar_proto::data::Caller;

use crate::cache::NodeId;
use crate::fs::{
    AttrChange, KillSetId, ListingDetail, LockRequest, OpenArgs, ReadTarget, WriteFlags,
};

/// A decoded FUSE request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The calling process. Its umask is set only for requests that create an inode.
    pub caller: Caller,
    /// The target inode; for operations on a directory entry, the parent directory.
    pub node: NodeId,
    /// The operation and its arguments.
    pub op: Operation<'a>,
}

impl Request<'_> {
    /// Returns the file whose contents or owner the calling process changes, if any.
    pub fn modified_file(&self) -> Option<NodeId> {
        if let Operation::CopyRange { to, .. } = self.op {
            return Some(to);
        }
        let modifies = matches!(&self.op, Operation::Write { how, .. } if how.kill_suidgid && !how.from_page_cache)
            || matches!(&self.op, Operation::Open(how) if how.flags & libc::O_TRUNC != 0)
            || matches!(&self.op, Operation::Fallocate { .. })
            || matches!(&self.op, Operation::SetAttr(change)
                if change.size.is_some() || change.uid.or(change.gid).is_some());
        modifies.then_some(self.node)
    }
}

/// A FUSE operation and its arguments.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of FUSE")]
pub enum Operation<'a> {
    Lookup {
        name: &'a [u8],
    },
    GetAttr {
        /// Sent for an open file, by read(2) or lseek(2) for example. Not set by fstat(2).
        has_handle: bool,
    },
    SetAttr(AttrChange),
    ReadLink,
    Symlink {
        name: &'a [u8],
        target: &'a [u8],
    },
    /// Also used for mkdir(2), with `S_IFDIR` in the mode.
    MkNod {
        name: &'a [u8],
        mode: u32,
        /// The device number, as built by `makedev`.
        rdev: u64,
    },
    Unlink {
        name: &'a [u8],
    },
    RmDir {
        name: &'a [u8],
    },
    Rename {
        name: &'a [u8],
        to: NodeId,
        to_name: &'a [u8],
        /// The renameat2(2) flags.
        flags: u32,
    },
    /// Creates a hard link to `of`. The request's node is the new entry's parent directory.
    Link {
        of: NodeId,
        name: &'a [u8],
    },
    Open(OpenArgs),
    Create {
        name: &'a [u8],
        mode: u32,
        how: OpenArgs,
    },
    /// Creates an unnamed file in the request's directory (O_TMPFILE).
    TmpFile {
        mode: u32,
        how: OpenArgs,
    },
    Read {
        handle: u64,
        offset: u64,
        len: u32,
        target: ReadTarget,
    },
    Write {
        handle: u64,
        offset: u64,
        bytes: &'a [u8],
        how: WriteFlags,
    },
    Flush {
        handle: u64,
        owner: u64,
    },
    Release {
        handle: u64,
    },
    Fsync {
        handle: u64,
        data_only: bool,
    },
    OpenDir,
    ReadDir {
        handle: u64,
        offset: u64,
        detail: ListingDetail,
    },
    ReleaseDir {
        handle: u64,
    },
    FsyncDir {
        handle: u64,
        data_only: bool,
    },
    StatFs,
    SetXattr {
        name: &'a [u8],
        value: &'a [u8],
        /// The setxattr(2) flags.
        flags: u32,
        kill_sgid: KillSetId,
    },
    GetXattr {
        name: &'a [u8],
        size: u32,
    },
    ListXattr {
        size: u32,
    },
    RemoveXattr {
        name: &'a [u8],
    },
    Access,
    GetLock(LockRequest),
    SetLock {
        lock_request: LockRequest,
        may_wait: bool,
    },
    Fallocate {
        handle: u64,
        /// The fallocate(2) mode.
        mode: u32,
        offset: u64,
        len: u64,
    },
    Seek {
        handle: u64,
        offset: i64,
        whence: i32,
    },
    CopyRange {
        handle: u64,
        offset: u64,
        to: NodeId,
        to_handle: u64,
        to_offset: u64,
        len: u64,
    },
    /// ioctl(2). No ioctl is supported.
    Ioctl,
    /// An operation that is not implemented (ENOSYS). The kernel falls back and usually does not
    /// send it again.
    Unsupported,
}

impl Operation<'_> {
    /// Returns the category under which this operation's latency is recorded. Returns `None` for
    /// blocking lock requests, whose duration depends on other lock holders.
    pub fn kind(&self) -> Option<OperationKind> {
        Some(match self {
            Operation::Lookup { .. } => OperationKind::Lookup,
            Operation::GetAttr { .. } => OperationKind::GetAttr,
            Operation::SetAttr(_) => OperationKind::SetAttr,
            Operation::Symlink { .. }
            | Operation::MkNod { .. }
            | Operation::Create { .. }
            | Operation::TmpFile { .. } => OperationKind::Create,
            Operation::Open(_) => OperationKind::Open,
            Operation::Flush { .. } | Operation::Release { .. } => OperationKind::Close,
            Operation::Read { .. } | Operation::ReadLink => OperationKind::Read,
            Operation::Write { .. } | Operation::Fallocate { .. } | Operation::CopyRange { .. } => {
                OperationKind::Write
            }
            Operation::Fsync { .. } | Operation::FsyncDir { .. } => OperationKind::Sync,
            Operation::Unlink { .. } | Operation::RmDir { .. } => OperationKind::Unlink,
            Operation::Rename { .. } => OperationKind::Rename,
            Operation::Link { .. } => OperationKind::Link,
            Operation::OpenDir | Operation::ReadDir { .. } | Operation::ReleaseDir { .. } => {
                OperationKind::List
            }
            Operation::SetXattr { .. }
            | Operation::GetXattr { .. }
            | Operation::ListXattr { .. }
            | Operation::RemoveXattr { .. } => OperationKind::Xattr,
            Operation::SetLock { may_wait: true, .. } => return None,
            Operation::SetLock { .. } | Operation::GetLock(_) => OperationKind::Lock,
            Operation::StatFs => OperationKind::StatFs,
            Operation::Access
            | Operation::Seek { .. }
            | Operation::Ioctl
            | Operation::Unsupported => OperationKind::Other,
        })
    }

    /// Returns a FUSE opcode name for this operation, such as "LOOKUP", for log messages. Related
    /// opcodes share one name; for example, MKDIR is logged as "MKNOD".
    pub fn name(&self) -> &'static str {
        match self {
            Operation::Lookup { .. } => "LOOKUP",
            Operation::GetAttr { .. } => "GETATTR",
            Operation::SetAttr(_) => "SETATTR",
            Operation::ReadLink => "READLINK",
            Operation::Symlink { .. } => "SYMLINK",
            Operation::MkNod { .. } => "MKNOD",
            Operation::Unlink { .. } => "UNLINK",
            Operation::RmDir { .. } => "RMDIR",
            Operation::Rename { .. } => "RENAME2",
            Operation::Link { .. } => "LINK",
            Operation::Open(_) => "OPEN",
            Operation::Create { .. } => "CREATE",
            Operation::TmpFile { .. } => "TMPFILE",
            Operation::Read { .. } => "READ",
            Operation::Write { .. } => "WRITE",
            Operation::Flush { .. } => "FLUSH",
            Operation::Release { .. } => "RELEASE",
            Operation::Fsync { .. } => "FSYNC",
            Operation::OpenDir => "OPENDIR",
            Operation::ReadDir { .. } => "READDIR",
            Operation::ReleaseDir { .. } => "RELEASEDIR",
            Operation::FsyncDir { .. } => "FSYNCDIR",
            Operation::StatFs => "STATFS",
            Operation::SetXattr { .. } => "SETXATTR",
            Operation::GetXattr { .. } => "GETXATTR",
            Operation::ListXattr { .. } => "LISTXATTR",
            Operation::RemoveXattr { .. } => "REMOVEXATTR",
            Operation::Access => "ACCESS",
            Operation::GetLock(_) => "GETLK",
            Operation::SetLock { .. } => "SETLK",
            Operation::Fallocate { .. } => "FALLOCATE",
            Operation::Seek { .. } => "LSEEK",
            Operation::CopyRange { .. } => "COPY_FILE_RANGE",
            Operation::Ioctl => "IOCTL",
            Operation::Unsupported => "unsupported request",
        }
    }
}
