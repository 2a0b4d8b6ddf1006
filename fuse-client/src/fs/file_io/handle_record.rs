//! The part of a file or directory handle that outlives this process: what it is, and the errors that it
//! has yet to report. A possible loss of unsynced data is reported once, by the next fsync.

use std::sync::atomic::{AtomicI32, Ordering};

use mortar_client::records::Kept;
use mortar_client::session::LossCount;
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::mount;
use mortar_sys::Mutex;

use crate::fs::{FsResult, InFlight};

/// The stored state of one handle.
#[derive(Debug)]
pub struct HandleRecord {
    kept: Mutex<Kept<mount::Handle>>,
    /// A copy of the record's field, which every close reads.
    write_errno: AtomicI32,
}

impl HandleRecord {
    pub(super) fn new(kept: Kept<mount::Handle>) -> Self {
        HandleRecord {
            write_errno: kept.write_errno.into(),
            kept: kept.into(),
        }
    }

    pub(super) fn get(&self) -> mount::Handle {
        mount::Handle::clone(&self.kept.lock())
    }

    /// Returns the stored state of this file handle. No other thread may have a reference to the
    /// handle yet.
    pub(super) fn unshared(&mut self) -> &mount::Handle {
        self.kept.get_mut()
    }

    /// Returns the errno with which buffered writes were lost, or 0.
    pub(super) fn write_errno(&self) -> i32 {
        self.write_errno.load(Ordering::SeqCst)
    }

    /// Erases the saved state of a closed file handle from shared memory. Its locks must have been
    /// released.
    pub fn erase(&self) {
        self.kept.lock().take_record();
    }

    /// Returns the number by which the kernel knows the handle.
    pub fn number(&self) -> u64 {
        self.kept.lock().number
    }

    /// Returns the replica set whose losses of unsynced data an fsync of this handle reports.
    pub fn set(&self) -> SetIndex {
        SetIndex(self.get().loss_set)
    }

    /// Checks, for fsync, whether unsynced data may have been lost. `losses` is the replica set's current count.
    ///
    /// # Errors
    /// [`FsError::Io`] if the count has grown since the open or the previous check, or another loss is unreported.
    pub fn check(&self, losses: LossCount) -> FsResult<()> {
        let mut kept = self.kept.lock();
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

    /// Switches this handle's tracking of data losses to the replica set that its file has migrated
    /// to. `from` and `to` are the loss counts of the old and the new set. An unreported loss in
    /// the old set still fails the next fsync. Does nothing unless the handle tracks the old set.
    pub fn record_migration(&self, from: LossCount, to: LossCount) {
        let mut kept = self.kept.lock();
        if kept.loss_set == from.set.0 && from.set != to.set {
            kept.update(|it| {
                it.has_unreported_loss |= it.losses_seen < from.count;
                (it.loss_set, it.losses_seen) = (to.set.0, to.count);
            });
        }
    }

    /// Records that unsynced data may have been lost, so that the next fsync of this handle fails.
    pub fn record_loss(&self) {
        self.kept.lock().update(|it| it.has_unreported_loss = true);
    }

    /// Records that buffered writes are lost. Every later write, fsync and close fails with the first `error`.
    pub fn record_lost_writes(&self, error: FsError) {
        let mut kept = self.kept.lock();
        if kept.write_errno == 0 {
            kept.update(|it| it.write_errno = error.errno());
            self.write_errno.store(error.errno(), Ordering::SeqCst);
        }
    }

    /// Stores the time of a failed direct write, so that a restarted client process expects the
    /// truncation with which the kernel undoes that write.
    pub fn record_failed_direct_write(&self) {
        self.kept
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
