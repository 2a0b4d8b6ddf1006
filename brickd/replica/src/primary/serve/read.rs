//! Executes one read-only operation.

use std::sync::Arc;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{self, OtherSets, PlanError, READ_BYTES_MAX};
use brickd_store::brick::BrickError;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Read, ReplyStatus, result};

use super::{NotServed, Operation, brick_failed, error_result};
use crate::Replica;

impl Replica {
    /// Executes a read-only operation, and appends any file data to `output`. `others` is the
    /// planner's input about the volume's other sets. Waits for the writes that other sessions buffer.
    ///
    /// # Errors
    /// The status that makes the client retry, if the brick has failed.
    pub fn execute_read(
        self: &Arc<Self>,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let (began, before) = (self.write_lease_stamp(), output.len());
        let mut result = self.read_once(operation, others, output)?;
        let Some(began) = began.filter(|_| !operation.request.for_set) else {
            return Ok(result);
        };
        let mut files: Vec<Gfid> = result.objects_mut().filter_map(|it| it.gfid).collect();
        files.extend(
            operation
                .op
                .op
                .as_ref()
                .and_then(mortar_proto::routing_target),
        );
        if !self
            .lock_session_state()
            .leases
            .was_buffered(&files, operation.requester(), began)
        {
            return Ok(result);
        }
        self.recall_writes(&files, operation.requester());
        output.truncate(before);
        self.read_once(operation, others, output)
    }

    fn read_once(
        self: &Arc<Self>,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let (op, before) = (operation.op, output.len());
        let split = operation.request.split_work();
        let conflict = self.reads_conflicted_file(op, operation.previous, split);
        if conflict.map_err(|failure| brick_failed(&failure))? {
            return Ok(plan::error_reply(FsError::Io));
        }
        if self.may_use_stale_dentry(operation) {
            return Ok(plan::error_reply(FsError::Stale));
        }
        let keys = Keys::none();
        let context = self.plan_context(operation, &keys, others);
        let result = match (plan::read(op, &context, output), &op.op) {
            (Ok(found), Some(OpKind::GetQuota(_))) => data::Result {
                ok: found
                    .objects
                    .first()
                    .and_then(|it| self.quota_space(ProjectId(it.project)))
                    .map(result::Ok::Quota),
                ..found
            },

            (Ok(result), _) => result,
            (Err(PlanError::Brick(BrickError::Unreadable(gfid))), Some(OpKind::Read(read))) => {
                output.truncate(before);
                self.read_bad_range(gfid, read, output)?
            }
            (Err(error), _) => return error_result(error),
        };
        self.usage.add_read((output.len() - before) as u64);
        Ok(result)
    }

    /// Serves a read that hit a bad block on the local disk: fetches the data from another in-sync
    /// replica and repairs the block. The result is EIO if no replica can read it.
    fn read_bad_range(
        self: &Arc<Self>,
        gfid: Gfid,
        read: &Read,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let not_ready = |why: String| NotServed::new(ReplyStatus::ReplyNotReady, why);
        // Read the attributes first: as for every read, they must not be newer than the data.
        let object = self.store.object(gfid);
        let object = object.map_err(|error| not_ready(error.to_string()))?;
        let end = read
            .offset
            .saturating_add(read.len.min(READ_BYTES_MAX).into());
        let bytes = self.read_and_repair(gfid, read.offset..end);
        let Some(bytes) = bytes.map_err(|error| not_ready(error.to_string()))? else {
            return Ok(plan::error_reply(FsError::Io));
        };
        output.extend_from_slice(&bytes);
        Ok(data::Result {
            objects: vec![object],
            ok: Some(result::Ok::PayloadLen(bytes.len() as u32)),
            ..Default::default()
        })
    }
}
