//! Refuses the changes that the mount option `worm` or the volume option `features.read-only`
//! forbids.
//!
//! The primaries enforce the volume option. The client refuses what they cannot: an open for
//! writing, whose access mode they do not learn, and a change of names, whose retransmission they
//! must complete.

use mortar_common::FsError;

use super::request::Operation;
use crate::fs::{Fs, FsResult};
use crate::options::WritePolicy;

/// Fails with EROFS if the volume is read-only or the mount's write `policy` forbids `op`. Under
/// the mount option `worm` (write once, read many), also adds O_EXCL to a create.
pub(super) fn check_write(fs: &Fs, policy: WritePolicy, op: &mut Operation<'_>) -> FsResult<()> {
    let is_worm = policy == WritePolicy::Once;
    let is_refused = match op {
        Operation::Open(how) => {
            let writes = how.flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY;
            writes && (is_worm || fs.router().is_read_only())
        }
        // Another mount may have created the file since the lookup.
        Operation::Create { how, .. } => {
            how.flags |= if is_worm { libc::O_EXCL } else { 0 };
            fs.router().is_read_only()
        }
        // Only the creator of a file has a handle that ftruncate(2) accepts.
        Operation::SetAttr(change) => is_worm && change.size.is_some() && change.handle.is_none(),
        Operation::Unlink { .. } | Operation::RmDir { .. } | Operation::Rename { .. } => {
            is_worm || fs.router().is_read_only()
        }
        Operation::Symlink { .. }
        | Operation::MkNod { .. }
        | Operation::Link { .. }
        | Operation::TmpFile { .. } => fs.router().is_read_only(),
        Operation::Lookup { .. }
        | Operation::GetAttr { .. }
        | Operation::ReadLink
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
        | Operation::Unsupported => false,
    };
    match is_refused {
        true => Err(FsError::ReadOnly),
        false => Ok(()),
    }
}
