//! FALLOCATE, LSEEK, COPY_FILE_RANGE.

use mortar_common::FsError;
use mortar_proto::data::{Caller, CopyRange, Fallocate, Seek, Whence, op, result};

use super::handles::File;
use crate::cache::{NodeId, WriteOrigin};
use crate::fs::InFlight;
use crate::fs::page_cache::range_changes::RangeChangeGuard;
use crate::fs::{Fs, FsResult, is_unprivileged, object_of, target_object};
use mortar_client::session::Idempotency;

/// Maximum bytes copied in one request, which bounds the duration of one change. Callers repeat the
/// call for the rest.
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Returns the memory page size of this host in bytes.
pub fn page_bytes() -> usize {
    // SAFETY: sysconf takes and returns plain integers.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).unwrap_or(4096)
}

/// Returns how many bytes of a copy can be done server-side (at most 64 MiB), or `None` if the copy
/// is empty or the kernel must fall back to reads and writes. `to_size` is the size of the target
/// file.
///
/// The target range must start on a page boundary. It must end on one too, unless it reaches EOF.
/// The kernel drops every page that a copy touches, so concurrent mmap writes to the rest of a
/// partial page would be lost.
fn server_side_copy_len(to_offset: u64, len: u64, to_size: u64) -> Option<u64> {
    let page = page_bytes() as u64;
    let len = len.min(COPY_BYTES_MAX);
    let end = to_offset.saturating_add(len);
    let whole = to_offset.is_multiple_of(page) && (len.is_multiple_of(page) || end >= to_size);
    (whole && len > 0).then_some(len)
}

/// Returns whether fallocate(2) with `mode` changes the content of its range.
pub fn clears_range(mode: u32) -> bool {
    mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) as u32 != 0
}

/// The outcome of a server-side change of a range.
pub struct RangeOutcome<T> {
    /// The result for the application.
    pub result: FsResult<T>,
    /// Set if the range's content may have changed. It excludes the range from page writeback. The
    /// caller must invalidate the range's cached pages before dropping it.
    pub change: Option<RangeChangeGuard>,
}

impl Fs {
    /// Combines the `result` of a fallocate or a copy into `file` with `change`, the guard that
    /// keeps page writeback out of the range. The guard is kept after a success, and after ENOSPC,
    /// because the change may then be partly applied. Any error discards the file's prefetched
    /// data.
    fn range_outcome<T>(
        &self,
        file: &File,
        result: FsResult<T>,
        change: Option<RangeChangeGuard>,
    ) -> RangeOutcome<T> {
        if result.is_err() {
            // The reply has no new version that would outdate it.
            self.handles.discard_prefetched(file.gfid);
        }
        let change = change.filter(|_| matches!(result, Ok(_) | Err(FsError::NoSpace)));
        RangeOutcome { result, change }
    }

    /// Allocates, punches or zeroes `range` (offset, length) of an open file, with `mode` as in
    /// fallocate(2).
    pub fn fallocate(
        &self,
        caller: Caller,
        node: NodeId,
        handle: u64,
        mode: u32,
        range: (u64, u64),
    ) -> FsResult<RangeOutcome<()>> {
        let file = self.handles.file(handle)?;

        let bytes = range.0..range.0.saturating_add(range.1);
        let change = clears_range(mode)
            .then(|| file.range_changes.begin(bytes, caller.pid))
            .transpose()?;
        let fallocate = Fallocate {
            gfid: Some(file.gfid),
            mode,
            offset: range.0,
            len: range.1,
            kill_suidgid: is_unprivileged(&caller),
            lose: false,
        };
        let sent = self.change_op_for_files(&[&file], caller, op::Op::Fallocate(fallocate));
        let result = sent.map(|(result, _)| {
            if let Some(object) = object_of(&result, file.gfid) {
                self.inodes
                    .record_write(node, object.data_counter, WriteOrigin::Syscall);
            }
        });
        Ok(self.range_outcome(&file, result, change))
    }

    /// Returns whether the file behind `handle` may have dirty mapped pages, that is, whether any
    /// of its handles is open read-write.
    pub fn may_have_dirty_pages(&self, handle: u64) -> bool {
        let file = self.handles.file(handle);
        file.is_ok_and(|it| self.cached_pages().can_be_dirtied(it.gfid))
    }

    /// Returns the offset of the next data or hole (SEEK_DATA, SEEK_HOLE). The kernel handles the
    /// other `whence` values itself.
    pub fn lseek(&self, caller: Caller, handle: u64, offset: i64, whence: i32) -> FsResult<i64> {
        let file = self.handles.file(handle)?;
        let whence = match whence {
            libc::SEEK_DATA => Whence::Data,
            libc::SEEK_HOLE => Whence::Hole,
            _ => return Err(FsError::Invalid),
        };
        let offset = u64::try_from(offset).map_err(|_| FsError::NoDevice)?;
        let seek = Seek {
            gfid: Some(file.gfid),
            offset,
            whence: whence.into(),
        };
        let ops = vec![op::Op::Seek(seek)];
        let mut reply = self.send_ops_for_files(&[&file], caller, ops, &[], Idempotency::Read)?;
        match reply.take(0)?.ok {
            Some(result::Ok::Offset(found)) => i64::try_from(found).map_err(|_| FsError::Overflow),
            _ => Err(FsError::Io),
        }
    }

    /// Returns whether another mount has changed `node` since the kernel cached its pages.
    pub fn are_pages_outdated(&self, caller: Caller, node: NodeId) -> FsResult<bool> {
        let gfid = self.inodes.gfid(node)?;
        let attrs = match self.cached_attrs(node, gfid) {
            Some((attrs, _)) => attrs,
            None => {
                let (result, _, sent_at) = self.read_op(caller, op::Op::getattr(gfid))?;
                let attrs = self.inodes.update_attrs(target_object(&result)?, sent_at);
                attrs.ok_or(FsError::Io)?
            }
        };
        Ok(self.cached_pages().are_stale(gfid, &attrs))
    }

    /// Copies up to 64 MiB server-side from `from` (handle, offset) to `to` (node, handle, offset).
    /// The result is the number of bytes copied.
    ///
    /// Refuses a copy across replica sets or of a partial target page; the kernel then falls back
    /// to reads and writes.
    pub fn copy_range(
        &self,
        caller: Caller,
        from: (u64, u64),
        to: (NodeId, u64, u64),
        len: u64,
    ) -> FsResult<RangeOutcome<u32>> {
        let to_size = self
            .inodes
            .last_attrs(to.0)
            .map_or(u64::MAX, |attrs| attrs.size);
        let is_sent = InFlight::replayed_change().is_some();
        let len = server_side_copy_len(to.2, len, if is_sent { 0 } else { to_size })
            .ok_or(FsError::NotSupported)?;
        let from_file = self.handles.file(from.0)?;
        let to_file = self.handles.file(to.1)?;
        if !is_sent && self.homes().home_of(from_file.gfid) != self.homes().home_of(to_file.gfid) {
            return Err(FsError::NotSupported);
        }
        let bytes = to.2..to.2.saturating_add(len);
        let change = to_file.range_changes.begin(bytes, caller.pid)?;
        let copy = CopyRange {
            from: Some(from_file.gfid),
            from_offset: from.1,
            to: Some(to_file.gfid),
            to_offset: to.2,
            len,
            kill_suidgid: is_unprivileged(&caller),
        };
        let files: [&File; 2] = [&from_file, &to_file];
        let sent = self.change_op_for_files(&files, caller, op::Op::CopyRange(copy));
        let result = sent.and_then(|(result, _)| {
            if let Some(object) = object_of(&result, to_file.gfid) {
                self.inodes
                    .record_write(to.0, object.data_counter, WriteOrigin::Syscall);
            }
            match result.ok {
                Some(result::Ok::Count(count)) => u32::try_from(count).map_err(|_| FsError::Io),
                _ => Err(FsError::Io),
            }
        });
        Ok(self.range_outcome(&to_file, result, Some(change)))
    }
}
