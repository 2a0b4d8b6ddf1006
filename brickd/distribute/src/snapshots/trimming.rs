//! Trims the removed files that are kept for snapshots, in the background: frees their blocks that
//! no snapshot shows.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use brickd_replica::HistoryFailure;
use brickd_snapshots::{History, TrimQueue, files_in};
use mortar_common::FsError;
use mortar_common::history::HistoryName;
use mortar_sys::now_ms;

use super::RETRY_MS;
use crate::Distributor;
use crate::core::migration;

/// The state of the background work that frees unneeded blocks of removed files in snapshots. It
/// has its own thread, so that it does not wait for the deletion of a snapshot.
#[derive(Default)]
pub struct Trimmer {
    is_running: AtomicBool,
    retry_at_ms: AtomicU64,
}

impl Distributor {
    /// Starts a background pass that frees unneeded blocks of removed files in snapshots, if files
    /// are queued or it is time to retry the failed ones.
    pub(super) fn trim_if_due(&self) {
        let (trimmer, cache) = (&self.reclaimer.trimmer, self.replica.snapshots().cache());
        let is_retry_due = now_ms() >= trimmer.retry_at_ms.load(Ordering::Relaxed);
        let Some(cache) = cache.filter(|it| is_retry_due || it.trims.is_busy()) else {
            return;
        };
        if !self.may_change_history() || trimmer.is_running.swap(true, Ordering::AcqRel) {
            return;
        }
        self.in_background(move |this| {
            let (trimmer, queue) = (&this.reclaimer.trimmer, &cache.trims);
            if is_retry_due
                && queue.retry()
                && let Err(failure) = this.trim_all_folders(queue)
            {
                tracing::debug!(
                    ?failure,
                    "cannot list the deleted files that snapshots keep, \
                    to free their unneeded blocks; will retry"
                );
                queue.search_again();
            }
            this.trim_waiting(queue);
            if is_retry_due {
                let retry_at_ms = now_ms() + RETRY_MS;
                trimmer.retry_at_ms.store(retry_at_ms, Ordering::Relaxed);
            }
            trimmer.is_running.store(false, Ordering::Release);
        });
    }

    fn trim_all_folders(&self, queue: &TrimQueue) -> Result<(), HistoryFailure> {
        for number in self.replica.snapshots().catalog()?.numbers(..) {
            for file in files_in(self.store(), number) {
                let (name, file) = file?;
                if !self.is_current() {
                    return Err(FsError::Again.into());
                }
                queue.add(name, &file);
                self.trim_waiting(queue);
            }
        }
        Ok(())
    }

    fn trim_waiting(&self, queue: &TrimQueue) {
        while let Some(name) = queue.take() {
            if let Err(failure) = self.trim(name) {
                tracing::debug!(?failure, file = %name.owner, "cannot free the unneeded blocks \
                    of a deleted file that a snapshot keeps; will retry");
                queue.postpone(name);
            }
        }
    }

    fn trim(&self, name: HistoryName) -> Result<(), HistoryFailure> {
        if !self.is_current() {
            return Err(FsError::Again.into());
        }
        migration::load_table(self)?;
        let plan = |history: &History<'_>, cursor| {
            self.check_history_is_idle(name.owner)?;
            history.trim(name, self.store(), cursor)
        };
        self.with_other_sets(|others| self.replica.snapshots().run_rounds(others, plan))
    }
}
