//! What precedes the handler of a request: its checks, unless a predecessor has sent its change already.

use super::Handler;
use crate::fs::{FsResult, InFlight, Progress};
use crate::kernel::permissions::check_permissions;
use crate::kernel::request::{Operation, Request};
use crate::kernel::write_protection::check_write;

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
