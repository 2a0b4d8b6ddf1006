//! Fences the mapped pages of a process that has lost a file lock, in all files that it has open.
//!
//! The fence of a process ends when it closes the descriptor of the lock, but its dirty pages can
//! stay in the kernel for much longer. So that close first makes the kernel write them back, and
//! refuses them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mortar_common::FsError;
use mortar_proto::data::Caller;
use mortar_sys::{Mutex, Signal, is_planted};

use super::LockChecker;
use super::lock_fence::has_taken;
use super::processes::is_thread_of;
use crate::fs::FsResult;
use crate::fs::coherence::invalidations::{Completion, Invalidation};
use crate::fs::file_io::handles::{File, OpenPurpose};

/// How long a close waits for the kernel, which in turn waits for the reads in flight. The files
/// stay fenced until it is done.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

impl LockChecker<'_> {
    /// Checks a page writeback through the handle `file`. Fails with EIO if the handle's dirty
    /// pages are being discarded, or the process that opened it has lost a file lock.
    pub(super) fn check_mapping(self, caller: Caller, file: &File) -> FsResult<()> {
        if file.discards.load(Ordering::SeqCst) > 0 {
            return Err(FsError::Io);
        }
        file.opener
            .map_or(Ok(()), |it| self.check_process_locks(caller, it))
    }

    /// Discards the dirty mapped pages of the processes that have lost a lock taken through
    /// `handle`, which `caller` is closing.
    pub(in crate::fs) fn discard_pages_of_holders(self, caller: Caller, handle: u64) {
        let mut suspects = self.fs.router.open_table().suspects().all();
        suspects.retain(|it| it.holder.handle == handle && !is_planted("keep-lost-mappings"));
        let is_holder = |process: u32| {
            suspects.iter().any(|it| {
                has_taken(process, &it.holder)
                    || caller.pid != 0 && is_thread_of(caller.pid, process)
            })
        };
        let mut files = self.fs.handles.all_files();
        // A handle that has lost a lock itself stays fenced.
        files.retain(|it| {
            it.purpose == OpenPurpose::ReadWrite
                && it.check_locks().is_ok()
                && it.opener.is_some_and(is_holder)
        });
        let progress = Arc::new((Mutex::new(files.len()), Signal::default()));
        for file in files {
            let node = self.fs.inodes.node(file.gfid);
            let progress = Arc::clone(&progress);
            file.discards.fetch_add(1, Ordering::SeqCst);
            let then: Completion = Box::new(move || {
                file.discards.fetch_sub(1, Ordering::SeqCst);
                *progress.0.lock() -= 1;
                progress.1.notify_all();
            });
            let then = Some(then);
            self.fs
                .invalidations
                .push(Invalidation::Pages { node, then });
        }
        let (left, done) = &*progress;
        drop(done.wait_timeout_while(left.lock(), DISCARD_TIMEOUT, |it| *it > 0));
    }
}
