//! The part of a file or directory handle that outlives this process: what it is, and the errors that it
//! has yet to report. A possible loss of unsynced data is reported once, by the next fsync.

use mortar_client::records::Kept;
use mortar_client::session::LossCount;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, ProjectId};
use mortar_proto::mount;
use mortar_sys::Mutex;

use crate::fs::locking::service_locks::Origin;
use crate::fs::{FsResult, InFlight};

/// The stored state of one handle.
#[derive(Debug)]
pub struct HandleRecord(Mutex<Kept<mount::Handle>>);

impl HandleRecord {
    pub(super) fn new(kept: Kept<mount::Handle>) -> Self {
        HandleRecord(kept.into())
    }

    pub(super) fn get(&self) -> mount::Handle {
        mount::Handle::clone(&self.0.lock())
    }

    /// Records who has opened a file, and its era and quota at that time.
    pub(super) fn opened_by(self, opener: Origin, era: u32, project: ProjectId) -> Self {
        self.0.lock().update(|it| {
            (it.opener, it.service_locks) = (Some(opener.process), opener.service_locks);
            (it.open_era, it.project) = (era, project.0);
        });
        self
    }

    /// Erases the record of a closed handle. Its locks must have been released.
    pub fn erase(&self) {
        self.0.lock().take_record();
    }

    /// Returns the number by which the kernel knows the handle.
    pub fn number(&self) -> u64 {
        self.0.lock().number
    }

    /// Returns the replica set whose losses are tracked.
    pub fn set(&self) -> SetIndex {
        SetIndex(self.get().loss_set)
    }

    /// Checks, for fsync, whether unsynced data may have been lost. `losses` is the replica set's current count.
    ///
    /// # Errors
    /// [`FsError::Io`] if the count has grown since the open or the previous check, or another loss is unreported.
    pub fn check(&self, losses: LossCount) -> FsResult<()> {
        let mut kept = self.0.lock();
        // The file may have migrated since `losses` was read.
        let seen = kept.losses_seen.max(if kept.loss_set == losses.set.0 {
            losses.count
        } else {
            0
        });
        if seen == kept.losses_seen && !kept.has_unreported_loss {
            return Ok(());
        }
        InFlight::current().inspect(|it| it.journal.record_error(FsError::Io));
        kept.update(|it| (it.losses_seen, it.has_unreported_loss) = (seen, false));
        Err(FsError::Io)
    }

    /// Follows a migration from the replica set with the count `from` to that with `to`. An unreported loss
    /// in the old set still fails the next fsync. Does nothing unless the old set is tracked.
    pub fn record_migration(&self, from: LossCount, to: LossCount) {
        let mut kept = self.0.lock();
        if kept.loss_set == from.set.0 && from.set != to.set {
            kept.update(|it| {
                it.has_unreported_loss |= it.losses_seen < from.count;
                (it.loss_set, it.losses_seen) = (to.set.0, to.count);
            });
        }
    }

    /// Makes the next fsync fail.
    pub fn record_loss(&self) {
        self.0.lock().update(|it| it.has_unreported_loss = true);
    }

    /// Records that buffered writes are lost. Every later write, fsync and close fails with the first `error`.
    pub fn record_lost_writes(&self, error: FsError) {
        let mut kept = self.0.lock();
        if kept.write_errno == 0 {
            kept.update(|it| it.write_errno = error.errno());
        }
    }

    /// Makes a successor expect the truncation with which the kernel undoes a failed direct write.
    pub fn record_failed_direct_write(&self) {
        self.0
            .lock()
            .update(|it| it.failed_direct_write_ms = Some(mortar_sys::now_ms()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_common::Gfid;

    #[test]
    fn data_loss_is_reported_once_even_after_a_migration() {
        let losses = |set, count| LossCount {
            set: SetIndex(set),
            count,
            last: None,
        };
        let tracker =
            super::super::handles::Handles::default().new_record(Gfid::ROOT, None, losses(0, 3));
        assert_eq!(tracker.check(losses(0, 3)), Ok(()));
        assert_eq!(tracker.check(losses(0, 4)), Err(FsError::Io));
        assert_eq!(tracker.check(losses(0, 4)), Ok(()));
        // The new replica set has had losses before the migration.
        tracker.record_migration(losses(0, 4), losses(1, 9));
        assert_eq!(
            tracker.check(losses(0, 5)),
            Ok(()),
            "a count of the old set is ignored"
        );
        assert_eq!(tracker.check(losses(1, 9)), Ok(()));
        assert_eq!(tracker.check(losses(1, 10)), Err(FsError::Io));
        tracker.record_migration(losses(1, 11), losses(0, 4));
        assert_eq!(tracker.check(losses(0, 4)), Err(FsError::Io));
        assert_eq!(tracker.check(losses(0, 4)), Ok(()));
    }
}
