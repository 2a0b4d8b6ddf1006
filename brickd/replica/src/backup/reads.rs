//! Serves a client's read on a backup. The client holds the file's lease key, and itself rules out a
//! concurrent change: see `common/client/src/lease/backup_reads.rs`. The backup grants nothing.

use brickd_namespace::session_state::SessionStatus;
use brickd_store::brick::BrickDigests;
use mortar_common::SessionId;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, Read, Request};

use crate::Replica;
use crate::core::Role;
use crate::primary::serve::{NotServed, Operation};

impl Replica {
    /// Executes the single read of `request`, and appends its data to `output`. The file must have at
    /// least the `data_counter`, because a backup may hold a change that it has not applied yet.
    ///
    /// # Errors
    /// The status that sends the client to the primary.
    pub fn read_as_backup(
        &self,
        request: &Request,
        data_counter: u64,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let refusal = |why: &str| NotServed::not_ready(why).without_effect();
        let check_role = || match self.is_in_sync_backup_for(request) {
            true => Ok(()),
            false => Err(refusal("not an in-sync backup in the client's epoch")),
        };
        let [
            op @ Op {
                op: Some(OpKind::Read(read)),
            },
        ] = &request.ops[..]
        else {
            return Err(refusal("a backup serves only single reads"));
        };
        let status = self
            .lock_session_state()
            .session_status(SessionId(request.session));
        if !matches!(status, SessionStatus::Known) {
            return Err(refusal("no such session"));
        }
        check_role()?;
        let result = self.try_read_locally(&Operation::of_request(op, request, 0), output);
        let is_current = |it: &data::Result| {
            it.objects
                .first()
                .is_some_and(|it| it.data_counter >= data_counter)
        };
        let result = result
            .filter(is_current)
            .filter(|_| self.has_verified(read, output.len()));
        check_role()?;
        let result = result
            .ok_or_else(|| refusal("the backup lacks a change, or cannot verify the data"))?;
        self.usage.add_read(output.len() as u64);
        Ok(result)
    }

    /// Returns whether checksums cover the `len` bytes that `read` has returned. With `bitrot disable`,
    /// the administrator relies on the brick's file system for that.
    fn has_verified(&self, read: &Read, len: usize) -> bool {
        let range = read.offset..read.offset.saturating_add(len as u64);
        let integrity = self.integrity();
        integrity.is_disabled() || integrity.covers(read.gfid.unwrap_or_default(), &range)
    }

    fn is_in_sync_backup_for(&self, request: &Request) -> bool {
        let core = self.lock_core();
        let is_listed = *core.role() == Role::Backup && Some(core.epoch_ref()) == request.epoch;
        drop(core);
        // A later change would raise the counter past one that has failed here.
        is_listed
            && self.follower_state.first_failed().is_none()
            && !self.store.digests().is_some_and(BrickDigests::is_in_doubt)
    }
}
