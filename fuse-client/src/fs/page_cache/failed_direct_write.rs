//! Suppresses the truncation that the kernel issues after a failed direct write.
//!
//! To undo a partial write beyond EOF, the kernel truncates the file to its cached size. That size
//! may be a second old, so the truncation could destroy data that another mount has appended and
//! synced since. The kernel does this even for a write that it never sent, because the caller was
//! killed first or passed unreadable memory.
//!
//! The truncation arrives through the same handle and looks like ftruncate(2). Where accessible,
//! `/proc` shows which system call the thread is in. Otherwise, after a failed write, the first
//! truncation that would change the size gets EINTR. The kernel ignores the result; an application
//! learns that nothing was done and can retry.

use std::time::{Duration, Instant};

use mortar_client::session::caller_is_dying;
use mortar_common::FsError;
use mortar_proto::data::{Caller, op};
use mortar_sys::Mutex;

use super::CachedPages;
use crate::cache::{Attrs, NodeId};
use crate::fs::file_io::handles::File;
use crate::fs::{FsResult, PageCacheMode, WriteFlags, target_object};

/// How long the kernel's truncation is expected. It is issued immediately, but may wait for a free
/// thread.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);

/// The last failed direct write of a file handle, kept until the kernel's rollback truncation
/// arrives.
#[derive(Debug, Default)]
pub struct FailedWrite(Mutex<Option<Failure>>);

#[derive(Clone, Copy, Debug)]
struct Failure {
    /// The lower of the cached file size and the write's offset.
    end: u64,
    at: Instant,
}

impl FailedWrite {
    /// Records a failed direct write. `end` is the smallest size to which the kernel may truncate
    /// the file in order to undo that write.
    pub fn record_failure(&self, end: u64) {
        let at = mortar_sys::now();
        self.with(|slot| {
            let end = slot.map_or(end, |earlier| earlier.end.min(end));
            *slot = Some(Failure { end, at });
        });
    }

    /// Records a successful direct write that ended at offset `up_to`, and forgets an earlier
    /// failed write if `up_to` lies beyond it.
    ///
    /// A failure is remembered only to recognize the truncation with which the kernel undoes it.
    /// The kernel serializes extending writes, so that truncation cannot arrive after this write.
    fn record_success(&self, up_to: u64) {
        self.with(|slot| *slot = slot.filter(|failure| up_to <= failure.end));
    }

    /// Returns whether a truncation to `size` may be the kernel's attempt to undo a direct write
    /// that failed in the last 60 s. Forgets the failure if so.
    ///
    /// Returns `false` if `size` is below both the failed write's offset and the file size cached
    /// at the time, because the kernel would not truncate that far.
    fn consume_rollback(&self, size: u64) -> bool {
        self.with(|slot| {
            let expected = slot.filter(|failure| failure.at.elapsed() < ROLLBACK_TIMEOUT);
            *slot = expected.filter(|failure| size < failure.end);
            expected.is_some() && slot.is_none()
        })
    }

    fn with<R>(&self, access: impl FnOnce(&mut Option<Failure>) -> R) -> R {
        access(&mut self.0.lock())
    }
}

/// The originator of a truncation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TruncateOrigin {
    /// An application, through ftruncate(2).
    Application,
    /// The kernel, during a write.
    Kernel,
    /// The originator cannot be determined.
    Unknown,
}

/// Determines whether an application or the kernel issued a truncation, from the system call that
/// `/proc` shows for `thread`: ftruncate(2) or a write. Returns `Unknown` for any other call, such
/// as io_uring, or if `/proc` is unreadable.
fn truncate_origin(thread: u32) -> TruncateOrigin {
    match crate::fs::credentials::system_call_of(thread) {
        Some(libc::SYS_ftruncate) => TruncateOrigin::Application,
        Some(
            libc::SYS_write
            | libc::SYS_pwrite64
            | libc::SYS_writev
            | libc::SYS_pwritev
            | libc::SYS_pwritev2
            | libc::SYS_io_submit,
        ) => TruncateOrigin::Kernel,
        _ => TruncateOrigin::Unknown,
    }
}

impl CachedPages<'_> {
    /// Records the outcome of a direct write, to recognize the kernel's rollback truncation after a
    /// failure. Ignores buffered writes.
    pub(in crate::fs) fn record_write_outcome(
        self,
        node: NodeId,
        file: &File,
        (offset, len): (u64, usize),
        flags: WriteFlags,
        outcome: &FsResult<u32>,
    ) {
        if !flags.direct {
            return;
        }
        match outcome {
            Ok(_) => file
                .failed_write
                .record_success(offset.saturating_add(len as u64)),
            Err(_) => {
                file.record.record_failed_direct_write();
                let cached_size = self
                    .fs
                    .inodes
                    .last_attrs(node)
                    .map_or(0, |attrs| attrs.size);
                file.failed_write.record_failure(offset.min(cached_size));
            }
        }
    }

    /// Filters out the truncation with which the kernel undoes a failed direct write, because it
    /// could destroy data that another mount has appended.
    ///
    /// Returns `None` if the truncation to `size` should be sent to the bricks as usual. Returns
    /// the file's attributes and their TTL if the caller can reply at once, because the file
    /// already has that size.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] if the truncation is rejected because it comes, or may come, from
    /// the kernel.
    pub(in crate::fs) fn intercept_rollback_truncate(
        self,
        caller: Caller,
        node: NodeId,
        file: &File,
        size: u64,
    ) -> FsResult<Option<(Attrs, Duration)>> {
        let may_be_rollback = file.failed_write.consume_rollback(size);
        if !may_be_rollback && file.pages != PageCacheMode::Direct {
            return Ok(None);
        }
        match truncate_origin(caller.pid) {
            TruncateOrigin::Application => return Ok(None),
            TruncateOrigin::Kernel => return Err(FsError::Interrupted),
            TruncateOrigin::Unknown if caller_is_dying(caller.pid) => {
                return Err(FsError::Interrupted);
            }
            TruncateOrigin::Unknown if !may_be_rollback => return Ok(None),
            TruncateOrigin::Unknown => {}
        }
        let (result, _, sent_at) = self.fs.read_op(caller, op::Op::getattr(file.gfid))?;
        let object = target_object(&result)?;
        if object.size != size {
            return Err(FsError::Interrupted);
        }
        let attrs = self
            .fs
            .inodes
            .update_attrs(object, sent_at)
            .ok_or(FsError::Io)?;
        self.fs.inodes.record_reported(node, &attrs);
        Ok(Some((
            attrs,
            self.fs.changed_attr_timeout(file.gfid, sent_at),
        )))
    }
}

/// Returns whether a restarted client process may still receive the truncation with which the
/// kernel undoes a direct write that failed at `failed_ms`. Allows twice the usual timeout, to
/// cover the restart.
pub fn may_await_rollback(failed_ms: u64) -> bool {
    Duration::from_millis(mortar_sys::now_ms().saturating_sub(failed_ms)) < 2 * ROLLBACK_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_is_unknown_for_other_system_calls() {
        let here = || rustix::thread::gettid().as_raw_nonzero().get() as u32;
        // This thread is in read(2), which is neither a write nor a truncation.
        assert_eq!(truncate_origin(here()), TruncateOrigin::Unknown);
        assert_eq!(truncate_origin(0), TruncateOrigin::Unknown);
    }

    #[test]
    fn rollback_matches_once_and_never_below_the_failed_write() {
        let failed = FailedWrite::default();
        assert!(!failed.consume_rollback(u64::MAX));
        failed.record_failure(100);
        assert!(!failed.consume_rollback(99));
        assert!(failed.consume_rollback(100));
        assert!(!failed.consume_rollback(100));
        // Several parts of one write, and concurrent writes.
        failed.record_failure(100);
        failed.record_failure(200);
        failed.record_success(50);
        assert!(failed.consume_rollback(100));
        failed.record_failure(100);
        failed.record_success(101);
        assert!(!failed.consume_rollback(100));
    }
}
