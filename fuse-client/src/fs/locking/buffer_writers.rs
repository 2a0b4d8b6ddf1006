//! Tells whether buffered changes may have been made under a lock that is lost. Those of other
//! programs on the mount are still sent.

use std::time::Duration;

use mortar_proto::mount::Holder;

use super::LockChecker;
use super::lock_fence::has_taken;
use super::processes::{Status, count_descriptors, is_thread_of, lineage_of, started_after};
use crate::fs::file_io::handles::File;

/// A buffer of more processes counts as everybody's.
const WRITERS_MAX: usize = 8;

/// The processes that have added to a buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::fs) struct Writers {
    processes: [u32; WRITERS_MAX],
    /// Exceeds [`WRITERS_MAX`] if some are not listed.
    count: usize,
    last_ms: u64,
}

impl Writers {
    pub fn add(&mut self, process: u32, now_ms: u64) {
        self.last_ms = now_ms;
        if self.listed().is_some_and(|it| !it.contains(&process)) {
            if let Some(place) = self.processes.get_mut(self.count) {
                *place = process;
            }
            self.count += 1;
        }
    }

    fn listed(&self) -> Option<&[u32]> {
        self.processes.get(..self.count)
    }
}

impl LockChecker<'_> {
    /// Returns whether any of `writers`, the processes that have buffered writes, may have relied
    /// on the file lock of `holder`. Returns `true` if that cannot be determined.
    pub(super) fn may_have_relied_on(self, writers: &Writers, holder: &Holder) -> bool {
        if holder.is_in_service {
            return false;
        }
        let (Ok(file), Some(processes)) = (self.fs.handles.file(holder.handle), writers.listed())
        else {
            return true;
        };
        // Nothing tells which descriptors a process had that has exited.
        let is_gone = |process: u32| {
            Status::of(process).is_none_or(|it| it.is_exiting)
                || started_after(process, Duration::from_millis(writers.last_ms))
        };
        !self.fs.callers.are_visible()
            || mortar_sys::is_planted("lose-all-buffers")
            || processes
                .iter()
                .any(|it| *it == 0 || may_share(*it, holder, &file) || is_gone(*it))
    }
}

/// Returns whether `process` may hold the lock of `holder` on `file`, or may have held it until it
/// closed its descriptor.
fn may_share(process: u32, holder: &Holder, file: &File) -> bool {
    let is_user = |it: u32| {
        has_taken(it, holder) || file.opener.is_none_or(|opener| is_thread_of(opener, it))
    };
    is_user(process)
        || holder.is_flock && lineage_of(process).any(is_user)
        || count_descriptors(process, file.gfid.ino()) > 0
}
