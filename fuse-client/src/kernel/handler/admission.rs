//! What precedes the handler of a request: its checks, unless a predecessor has sent its change already.

use mortar_client::session::is_unmounting;

use super::Handler;
use crate::cache::NodeId;
use crate::fs::{FsResult, InFlight, LOSS_XATTR, Progress};
use crate::kernel::permissions::check_permissions;
use crate::kernel::request::{Operation, Request};
use crate::kernel::write_protection::check_write;

/// Returns whether the reply to `request` may depend on logged changes. An unmount must not block.
fn sees_volume(request: &Request<'_>) -> bool {
    match request.op {
        Operation::Release { .. } | Operation::ReleaseDir { .. } | Operation::StatFs => false,
        Operation::GetAttr { .. } if request.node == NodeId::ROOT => {
            !is_unmounting(request.caller.pid)
        }
        Operation::GetXattr { name, .. } => name != LOSS_XATTR.as_bytes(),
        _ => true,
    }
}

impl Handler {
    #[inline]
    pub(super) fn admit(
        &self,
        request: &mut Request<'_>,
        in_flight: Option<&InFlight>,
    ) -> FsResult<()> {
        if request.is_for_snapshots() {
            return check_permissions(&self.fs, self.ids, request);
        }
        if self.fs.has_inherited_logs() && sees_volume(request) {
            self.fs.await_inherited_logs(request.caller)?;
        }
        let (mut handles, mut data, mut modified) =
            ([None; 2], (0, &[][..]), request.modified_file());
        if let Operation::Write {
            handle,
            offset,
            bytes,
            ..
        } = request.op
        {
            (handles[0], data, modified) = (Some(handle), (offset, bytes), Some(request.node));
        } else if let Operation::SetAttr(change) = request.op {
            handles[0] = change.handle;
        } else if let Operation::Fallocate { handle, .. } = request.op {
            handles[0] = Some(handle);
        } else if let Operation::CopyRange {
            handle, to_handle, ..
        } = request.op
        {
            handles = [Some(handle), Some(to_handle)];
        }
        modified.inspect(|it| self.fs.load_inherited_attrs(request.caller, *it));
        if in_flight
            .map(|it| it.retransmit(handles, data))
            .transpose()?
            == Some(Progress::Sent)
        {
            return Ok(());
        }
        check_permissions(&self.fs, self.ids, request)?;
        check_write(&self.fs, self.write_policy, &mut request.op)?;
        request.modified_file().map_or(Ok(()), |it| {
            self.fs.clear_foreign_setgid(request.caller, it)
        })
    }
}
