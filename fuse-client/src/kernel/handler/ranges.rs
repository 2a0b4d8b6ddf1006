//! FALLOCATE, COPY_FILE_RANGE and LSEEK, whose replies may wait for the invalidation of cached pages.

use std::sync::Arc;

use mortar_common::FsError;
use mortar_proto::data::Caller;

use super::{Handler, or_error};
use crate::cache::NodeId;
use crate::fs::invalidations::{Invalidation, PageRange};
use crate::fs::{FsResult, RangeOutcome};
use crate::kernel::reply::{Reply, Responder};

impl Handler {
    /// Replies to a fallocate or copy_file_range request, which has modified a file range on the
    /// bricks.
    ///
    /// If `outcome` holds a guard, the reply is deferred until a background thread has invalidated
    /// the kernel's cached pages of the range. Until then, the guard keeps page writeback from
    /// overwriting the range.
    pub(super) fn finish_range_change<T>(
        &self,
        node: NodeId,
        outcome: FsResult<RangeOutcome<T>>,
        reply: impl FnOnce(T) -> Reply,
        response: impl Responder,
    ) {
        let (reply, change) = match outcome {
            Ok(outcome) => (or_error(outcome.result, reply), outcome.change),
            Err(error) => return response.complete(Reply::Error(error)),
        };
        let Some(change) = change else {
            return response.complete(reply);
        };
        let range = change.pages();
        let then = Box::new(move || {
            drop(change);
            response.complete(reply);
        });
        self.fs
            .invalidations()
            .push(Invalidation::Range { node, range, then });
    }

    /// Rejects a server-side copy, so that the kernel copies `range` of `node` with reads and
    /// writes. The kernel does not revalidate its cached pages for that, so outdated ones are
    /// dropped first.
    pub(super) fn refuse_copy(
        &self,
        caller: Caller,
        node: NodeId,
        range: PageRange,
        response: impl Responder,
    ) {
        let refusal = Reply::Error(FsError::NotSupported);
        match self.fs.are_pages_outdated(caller, node) {
            Ok(true) => {
                let then = Box::new(move || response.complete(refusal));
                self.fs
                    .invalidations()
                    .push(Invalidation::Range { node, range, then });
            }
            Ok(false) => response.complete(refusal),
            Err(error) => response.complete(Reply::Error(error)),
        }
    }

    /// Serves an LSEEK request (SEEK_DATA, SEEK_HOLE); `seek` is `(handle, offset, whence)`. If the
    /// file may have dirty mmap pages, they are first written back by invalidating the page cache
    /// from `offset` on, and the reply is deferred until then.
    pub(super) fn seek(
        &self,
        caller: Caller,
        node: NodeId,
        seek: (u64, i64, i32),
        response: impl Responder,
    ) {
        let (handle, offset, whence) = seek;
        let fs = Arc::clone(&self.fs);
        let seek_and_reply = move || {
            response.complete(or_error(
                fs.lseek(caller, handle, offset, whence),
                Reply::Offset,
            ))
        };
        if !self.fs.may_have_dirty_pages(handle) {
            return seek_and_reply();
        }
        let range = PageRange {
            offset: u64::try_from(offset).unwrap_or(0),
            len: 0,
        };
        let then = Box::new(move || {
            // The invalidation thread must not block on a brick. If the spawn fails, the dropped
            // responder replies EIO.
            if let Err(error) = mortar_sys::spawn("seek", seek_and_reply) {
                tracing::warn!(%error, "cannot spawn a thread for lseek (SEEK_DATA/SEEK_HOLE); returning EIO");
            }
        });
        self.fs
            .invalidations()
            .push(Invalidation::Range { node, range, then });
    }
}
