//! The background work of an open brick, which runs on the threads that all bricks share.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mortar_sys::workers::Task;

use super::open_brick::OpenBrick;

/// Interval between write-backs of idle inodes.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(250);
/// A cached directory listing is dropped after being unused for one to two times this interval.
const LISTING_IDLE_MS: u64 = 10_000;

/// The tasks of one brick.
#[derive(Default)]
pub(super) struct Tasks {
    housekeeping: Task,
    pub large_file_reclaim: Task,
    pub reclaim: Task,
    pub write_behind: Task,
    sweep: Task,
    pub recount: Task,
    pub verification: Task,
}

impl OpenBrick {
    /// Starts the background tasks. They keep the brick open until [`OpenBrick::stop_tasks`].
    pub fn start_tasks(self: &Arc<Self>) {
        let start = |task: &Task, work: fn(&OpenBrick)| {
            let inner = Arc::clone(self);
            task.start(move || work(&inner));
        };
        start(
            &self.tasks.large_file_reclaim,
            OpenBrick::reclaim_large_files,
        );
        start(&self.tasks.reclaim, |inner| {
            inner.reclaim.free_queued();
        });
        start(&self.tasks.write_behind, OpenBrick::start_due_writebacks);
        start(&self.tasks.sweep, OpenBrick::finish_sweep);
        start(&self.tasks.recount, OpenBrick::recount_if_due);
        start(
            &self.tasks.verification,
            OpenBrick::verify_queued_directories,
        );
        let (inner, mut listings_from_ms) = (Arc::clone(self), self.now_ms());
        self.tasks.housekeeping.start(move || {
            let now_ms = inner.now_ms();
            if now_ms.saturating_sub(listings_from_ms) >= LISTING_IDLE_MS {
                inner.listings.drop_idle();
                inner.digests.arrays.close_all();
                inner.inode_index.drop_if_idle(now_ms);
                listings_from_ms = now_ms;
            }
            inner.write_back_idle(now_ms);
            inner.tasks.housekeeping.schedule(HOUSEKEEPING_INTERVAL);
        });
    }

    /// Stops the brick's background tasks, and finishes the background work that must be complete
    /// before a clean shutdown.
    pub fn stop_tasks(&self) {
        self.stop.store(true, Ordering::Release);
        let Tasks {
            housekeeping,
            large_file_reclaim,
            reclaim,
            write_behind,
            sweep,
            recount,
            verification,
        } = &self.tasks;
        for task in [
            housekeeping,
            large_file_reclaim,
            reclaim,
            write_behind,
            sweep,
            recount,
            verification,
        ] {
            task.cancel();
        }
        self.finish_sweep();
        self.reclaim.free_queued();
    }
}
