//! FSYNC, FSYNCDIR.

use mortar_client::session::Idempotency;
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Fsync, op};

use crate::fs::{Fs, FsResult};

impl Fs {
    /// Flushes a file or directory to stable storage on every in-sync replica.
    pub fn fsync(&self, caller: Caller, gfid: Gfid, data_only: bool) -> FsResult<()> {
        self.change_op(
            caller,
            op::Op::Fsync(fsync_op(gfid, data_only)),
            Idempotency::Repeatable,
        )
        .map(|_| ())
    }

    /// Flushes an open file to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced data may have been lost since the file was opened.
    pub fn fsync_file(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let fsync = fsync_op(file.gfid, data_only);
        let outcome = match self.flush_and_sync(caller, file.gfid, fsync)? {
            true => file.check_locks(),
            false => self
                .send_ops_for_files(
                    &[&file],
                    caller,
                    vec![op::Op::Fsync(fsync)],
                    &[],
                    Idempotency::Repeatable,
                )
                .and_then(|mut reply| reply.take(0).map(drop)),
        };
        // Checked after the sync, which covers only the data that survived a concurrent loss.
        file.loss_tracker
            .check(self.session_of(file.gfid)?.loss_count())?;
        file.check_writes()?;
        outcome
    }

    /// Flushes an open directory to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced changes may have been lost since the directory was opened.
    pub fn fsync_dir(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let dir = self.handles.dir(handle)?;
        let synced = self.fsync(caller, dir.gfid, data_only);
        dir.loss_tracker
            .check(self.session_of(dir.gfid)?.loss_count())?;
        synced
    }
}

fn fsync_op(gfid: Gfid, data_only: bool) -> Fsync {
    Fsync {
        gfid: Some(gfid),
        data_only,
    }
}
