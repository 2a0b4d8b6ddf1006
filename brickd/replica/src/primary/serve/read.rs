//! Executes one read-only operation.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{self, Context, OtherSets, PlanError, READ_BYTES_MAX};
use brickd_store::brick::BrickError;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, Read, ReplyStatus, SplitBrainWork, result};

use super::{NotServed, Operation, brick_failed, error_result};
use crate::Replica;

/// Maximum number of attempts to read while delegations keep ending.
const READ_ATTEMPTS_MAX: usize = 8;
/// Maximum number of files that are prefetched for one request.
const PREFETCHED_FILES_MAX: usize = 64;

impl Replica {
    /// Starts readahead for the reads in `ops`, except the first, that begin at offset 0. This lets
    /// the disk reorder its seeks. Covers at most `PREFETCHED_FILES_MAX` files.
    pub(super) fn prefetch(&self, ops: &[Op]) {
        let reads = ops.iter().filter_map(|it| {
            if let Some(OpKind::Read(read)) = &it.op {
                Some(read)
            } else {
                None
            }
        });
        for read in reads
            .skip(1)
            .take(PREFETCHED_FILES_MAX)
            .filter(|it| it.offset == 0 && it.len > 0)
        {
            self.store.prefetch(
                read.gfid.unwrap_or_default(),
                read.len.min(READ_BYTES_MAX).into(),
            );
        }
    }

    /// Executes a read-only operation, and appends any file data to `output`. `others` is the
    /// planner's input about the volume's other sets. Waits for the changes that other sessions
    /// buffer or log.
    ///
    /// # Errors
    /// The status that makes the client retry, if the brick has failed.
    pub fn execute_read(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let request = operation.request;
        let op = operation.op.op.as_ref();
        let before = output.len();
        // A server does not need the times or the link count of a directory.
        if request.for_set
            && matches!(
                op,
                Some(OpKind::Getattr(_) | OpKind::Getxattr(_) | OpKind::GetQuota(_))
            )
        {
            return self.read_once(operation, others, output);
        }
        let mut used = Vec::from_iter(
            op.and_then(mortar_proto::routing_target)
                .or(operation.previous),
        );
        if request.for_set && mortar_sys::is_planted("read-for-set-without-recall") {
            return self.read_once(operation, others, output);
        }
        // Monitoring must not cost a silent mount its log. A change that follows from such a read
        // does evict it.
        if request.for_set && request.split_brain_work() == SplitBrainWork::None {
            self.delegations()
                .recall_from_responsive(&used)
                .map_err(NotServed::without_effect)?;
            return self.read_once(operation, others, output);
        }
        if matches!(op, Some(OpKind::Getattr(it)) if it.is_optional)
            && self.delegations().is_held_by_other(operation, &used)
        {
            return Ok(plan::error_reply(FsError::Again));
        }
        for _ in 0..READ_ATTEMPTS_MAX {
            let ended = self
                .delegations()
                .recall_for(operation, &used)
                .map_err(NotServed::without_effect)?;
            let mut result = self.read_flushed(operation, others, output)?;
            let state = self.lock_session_state();
            let may_lag = |it: &data::Object| {
                let is_foreign = |gfid| {
                    state
                        .delegations
                        .holder(gfid)
                        .is_some_and(|it| Some(it) != operation.requester())
                };
                it.is_dir()
                    && it.gfid.is_some_and(|it| {
                        (is_foreign(it) || state.delegations.ended() != ended)
                            && !used.contains(&it)
                    })
            };
            // A prefetched listing of `/home` must not recall everybody's directory.
            if let Some(result::Ok::Readdir(page)) =
                result.ok.as_mut().filter(|_| request.lease.is_some())
            {
                page.entries
                    .iter_mut()
                    .for_each(|it| _ = it.object.take_if(|it| may_lag(it)));
            }
            let lagging = Vec::from_iter(
                result
                    .objects_mut()
                    .filter(|it| may_lag(it))
                    .filter_map(|it| it.gfid),
            );
            if lagging.is_empty() {
                return Ok(result);
            }
            used.extend(lagging);
            output.truncate(before);
        }
        Err(NotServed::not_ready("other mounts keep changing the directory").without_effect())
    }

    fn read_flushed(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let began = self.write_leases().stamp();
        let before = output.len();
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
        // An entry that is a pointer has no attributes, but may have been collapsed by the second
        // read.
        if let Some(result::Ok::Readdir(page)) = &result.ok {
            let bare = page.entries.iter().filter(|it| it.object.is_none());
            files.extend(bare.filter_map(|it| it.gfid));
        }
        self.write_leases()
            .recall_for(operation, &files)
            .map_err(NotServed::without_effect)?;
        output.truncate(before);
        self.read_once(operation, others, output)
    }

    /// Executes a read-only operation on the local brick, and appends any file data to `output`.
    /// Does not wait for changes that other clients have buffered, because the caller may hold
    /// conflict keys (request locks).
    fn read_once(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let op = operation.op;
        let before = output.len();
        let split = operation.request.split_brain_work();
        let conflict = self
            .split_brain()
            .reads_conflicted_file(op, operation.previous, split);
        if conflict.map_err(|failure| brick_failed(&failure))? {
            return Ok(plan::error_reply(FsError::Io));
        }
        if self.may_use_stale_dentry(operation) {
            return Ok(plan::error_reply(FsError::Stale));
        }
        let keys = Keys::none();
        let context = self.plan_context(operation, &keys, others);
        let collapses = others.map_or(0, |it| it.migrations.collapses());
        let mut result = self.read_brick(op, &context, output)?;
        if let Some(keys) = plan::keys_to_repeat_under(op, &context, &result, collapses) {
            let _guard = self.lock_keys(keys);
            result = self.read_brick(op, &context, output)?;
        }
        self.usage.add_read((output.len() - before) as u64);
        Ok(result)
    }

    /// Executes a read-only operation with what the local brick has, in any role. Returns `None` if it
    /// fails for any reason.
    pub(crate) fn try_read_locally(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Option<data::Result> {
        let (op, keys) = (operation.op, Keys::none());
        let conflict = self
            .split_brain()
            .reads_conflicted_file(op, None, SplitBrainWork::None);
        if conflict.ok()? {
            return None;
        }
        plan::read(op, &self.plan_context(operation, &keys, None), output).ok()
    }

    fn read_brick(
        &self,
        op: &Op,
        context: &Context<'_>,
        output: &mut Vec<u8>,
    ) -> Result<data::Result, NotServed> {
        let before = output.len();
        Ok(match (plan::read(op, context, output), &op.op) {
            (Ok(found), Some(OpKind::GetQuota(_))) => data::Result {
                ok: found
                    .objects
                    .first()
                    .and_then(|it| self.quota_enforcer().space(ProjectId(it.project)))
                    .map(result::Ok::Quota),
                ..found
            },
            (Ok(result), _) => result,
            (Err(PlanError::Brick(BrickError::Unreadable(gfid))), Some(OpKind::Read(read))) => {
                output.truncate(before);
                self.read_bad_range(gfid, read, output)?
            }
            (Err(error), _) => error_result(error)?,
        })
    }

    /// Serves a read that hit a bad block on the local disk: fetches the data from another in-sync
    /// replica and repairs the block. The result is EIO if no replica can read it.
    fn read_bad_range(
        &self,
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
        let bytes = self.scrubs().read_and_repair(gfid, read.offset..end);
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
