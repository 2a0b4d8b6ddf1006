//! FSYNC, FSYNCDIR.
//!
//! A successful sync covers only the data that the bricks still have. So each is followed by a check for
//! losses. As on a local disk, a loss is reported once to every handle that was open when it was noticed,
//! or else to the next handle that syncs the object.

use std::time::Instant;

use mortar_client::session::Idempotency;
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Fsync, op};

use super::handle_record::HandleRecord;
use crate::fs::distribution::homes::probe;
use crate::fs::{Fs, FsResult};

impl Fs {
    /// Flushes an open file to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced data may have been lost.
    pub fn fsync_file(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let fsync = fsync_op(file.gfid, data_only);
        let mut began = mortar_sys::now();
        let synced = match self.flush_and_sync(caller, file.gfid, fsync)? {
            true => file.check_locks(),
            false => {
                began = mortar_sys::now();
                let ops = vec![op::Op::Fsync(fsync)];
                self.send_ops_for_files(&[&file], caller, ops, &[], Idempotency::Repeatable)
                    .and_then(|mut reply| reply.take(0).map(drop))
            }
        };
        let outcome =
            synced.and_then(|()| self.check_losses(caller, file.gfid, &file.record, began));
        file.check_writes().and(outcome)
    }

    /// Flushes an open directory to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced changes may have been lost.
    pub fn fsync_dir(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let (dir, began) = (self.handles.dir(handle)?, mortar_sys::now());
        let fsync = op::Op::Fsync(fsync_op(dir.gfid, data_only));
        self.change_op(caller, fsync, Idempotency::Repeatable)?;
        self.check_losses(caller, dir.gfid, &dir.record, began)
    }

    /// Fails with EIO if the handle of `tracker` has a loss to report. A sync of its object `gfid`, which
    /// started at `began`, has just succeeded.
    fn check_losses(
        &self,
        caller: Caller,
        gfid: Gfid,
        tracker: &HandleRecord,
        began: Instant,
    ) -> FsResult<()> {
        let home = self.session_of(gfid)?;
        for session in self.router.sessions() {
            let set = session.loss_count().set;
            if !self.unsynced.contains(gfid, set) {
                continue;
            }
            if set != home.loss_count().set {
                // The object has left this set unnoticed. Any request reveals whether the set had
                // lost the changes by then.
                session.call(probe(caller, gfid))?;
            }
            self.unsynced
                .settle(gfid, &session, began, || self.handles.report_loss(gfid));
        }
        let former = self.router.session_with(tracker.set())?;
        tracker.record_migration(former.loss_count(), home.loss_count());
        tracker.check(home.loss_count())
    }
}

fn fsync_op(gfid: Gfid, data_only: bool) -> Fsync {
    Fsync {
        gfid: Some(gfid),
        data_only,
    }
}
