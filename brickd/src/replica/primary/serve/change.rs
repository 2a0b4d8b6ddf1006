//! Executes one mutating operation: plans it under its conflict keys, orders the change, and builds
//! the result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::Layout;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, Recorded, ReplyStatus, Request};
use tracing::debug;

use super::cross_set_rename::{RENAMES_COMPLETED_MAX, can_block_on_rename, is_rename_deferred};
use super::duplicate_requests::{requires_durability, stale_sequence_error};
use super::{
    KeyedMutexGuard, NotServed, READY_TIMEOUT, RequestContext, brick_failed, lock_wait_ms,
};
use crate::replica::clients::session_state::CacheLookup;
use crate::replica::core::WaitFor;
use crate::replica::keys::{keys_of, keys_of_op};
use crate::replica::primary::conflict_scheduler::KeyGuard;
use crate::replica::primary::order::{ChangeError, Origin};
use crate::replica::primary::plan::{
    self, CommitPoint, OtherSets, Plan, PlanError, Planned, PlannedReply, Prerequisite,
    RemoteRequest, RemoteResult, Work,
};
use crate::replica::{Replica, now_ms};
use crate::steps::{StepKind, step_info};

/// Timeout of a request to another replica set, after which the client is told to retry.
pub(super) const OTHER_SET_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of repairs before one change. A bad block can make reads of its intact neighbours
/// fail repeatedly.
const BAD_RANGES_MAX: u32 = 4;

impl Replica {
    /// Executes mutating operation `index` of a request, or replays its result from the reply
    /// cache. `previous` is the object returned by the preceding operation. Fails if the client has
    /// abandoned or superseded the request.
    ///
    /// Returns the result, and whether the primary must check its lease before replying. It must
    /// unless all in-sync replicas have just acknowledged the change.
    pub(super) fn execute_mutation(
        self: &Arc<Self>,
        op: &Op,
        index: u32,
        previous: Option<Gfid>,
        payload: Bytes,
        req: &RequestContext<'_>,
    ) -> Result<(data::Result, bool), NotServed> {
        let (slot, seq) = (req.request.slot, req.request.seq);
        let seen = self
            .lock_session_state()
            .cached_result(req.session, slot, seq, index);
        match seen {
            CacheLookup::New => {}
            CacheLookup::Done(recorded) => {
                debug!(session = %req.session, slot, seq, "duplicate request served from the reply cache");
                return self.replay_result(op, previous, &recorded, req);
            }
            CacheLookup::Stale => return Err(stale_sequence_error()),
        }
        let origin = Origin {
            session: req.request.session,
            slot,
            seq,
            index,
        };
        let done = self.plan_and_execute(op, origin, previous, &payload, req);
        // The client may give up on this cross-set rename, which would leave the entry in both
        // sets.
        if done.is_err() && self.cross_set_rename_source(op).is_some() {
            self.schedule_rename_completion();
        }
        done
    }

    /// Answers a retransmitted operation from its reply cache entry `recorded`, without executing
    /// it again. First repeats any fsync or dentry invalidation that a failover may have lost.
    /// `previous` is the object returned by the request's preceding operation.
    ///
    /// The returned flag means "check the primary's lease before replying", and is always `true`.
    fn replay_result(
        self: &Arc<Self>,
        op: &Op,
        previous: Option<Gfid>,
        recorded: &Recorded,
        req: &RequestContext<'_>,
    ) -> Result<(data::Result, bool), NotServed> {
        let synced = match requires_durability(op) {
            true => recorded.gfid,
            false => self.cross_set_rename_source(op),
        };
        if let Some(gfid) = synced {
            self.fsync_for_duplicate(gfid, req)?;
        }
        self.resend_dentry_invalidations(op, recorded, req.session);
        match plan::rebuild_reply(op, previous, recorded, &*self.store) {
            Ok(mut result) => {
                // A directory of another set is absent here but not deleted, and this set's
                // stand-in for the root is not the real root.
                let is_known = |object: &data::Object| {
                    let is_here =
                        object.mode != 0 && !object.gfid.is_some_and(Gfid::is_in_every_set);
                    object.elsewhere || is_here || self.is_home_of(object)
                };
                result.objects.retain(is_known);
                Ok((result, true))
            }
            Err(error) => Ok((error_result(error)?, true)),
        }
    }

    pub(super) fn plan_and_execute(
        self: &Arc<Self>,
        op: &Op,
        origin: Origin,
        previous: Option<Gfid>,
        payload: &Bytes,
        req: &RequestContext<'_>,
    ) -> Result<(data::Result, bool), NotServed> {
        let layout = self.layout_for(op)?;
        let mut replies: Vec<(RemoteRequest, RemoteResult)> = Vec::new();
        let mut held = keys_of_op(op, req.session, previous);
        let lock_until_ms = now_ms() + lock_wait_ms(op);
        let mut space_refreshed = false;
        // A blocking lock request waits anyway, so it does not call back the holder.
        let mut holder_called_back = lock_wait_ms(op) > 0;
        let (mut intent_is_durable, mut renames_completed, mut bad_ranges) = (false, 0, 0);
        let mut object_locks: Vec<KeyedMutexGuard<'_, Gfid>> = Vec::new();
        loop {
            let guard = self.scheduler.acquire(held.clone());
            self.check_not_cancelled(origin)?;
            if self.cross_set_rename_source(op).is_some()
                && let Some(recorded) = self.cached_outcome(origin)
            {
                // Another thread has completed this rename.
                drop(guard);
                return self.replay_result(op, previous, &recorded, req);
            }
            let others = self.other_sets(layout.as_deref(), origin, &replies);
            let context = self.plan_context(req, previous, &held, others);
            match plan::plan(op, &context) {
                Ok(Plan::MoreKeys(keys)) => held = keys,
                Ok(Plan::Prerequisite(Prerequisite::Local(step))) => {
                    let needed = keys_of(&step, SessionId(0));
                    if held.covers(&needed) {
                        self.order_step(*step, Origin::default(), Some(guard))?;
                    } else {
                        held = held.union(&needed);
                    }
                }
                Ok(Plan::Prerequisite(Prerequisite::CompleteRename(object))) => {
                    drop(guard);
                    // The other rename may involve an object that this thread has locked.
                    object_locks.clear();
                    replies.retain(|(remote_request, _)| {
                        !matches!(remote_request, RemoteRequest::Stat(_))
                    });
                    renames_completed += 1;
                    if renames_completed > RENAMES_COMPLETED_MAX {
                        return Err(self.back_off_for_rename());
                    }
                    self.complete_cross_set_rename(object)?;
                }
                // Check before another set creates anything for this operation.
                Ok(Plan::Prerequisite(Prerequisite::Remote(_)))
                    if self.may_use_stale_dentry(op, req) =>
                {
                    return Ok((plan::error_reply(FsError::Stale), true));
                }
                Ok(Plan::Prerequisite(Prerequisite::Remote(remote_request)))
                    if let Some(object) = remote_request.object_to_lock()
                        && !object_locks
                            .iter()
                            .any(|object_lock| object_lock.key() == object) =>
                {
                    drop(guard);
                    let mut objects: Vec<Gfid> =
                        object_locks.iter().map(KeyedMutexGuard::key).collect();
                    objects.push(object);
                    // Lock in sorted order to avoid deadlock.
                    objects.sort_unstable();
                    object_locks.clear();
                    object_locks.extend(
                        objects
                            .into_iter()
                            .map(|object| self.object_locks.lock(object)),
                    );
                    // The object may have been removed while other threads held its lock.
                    replies.retain(|(remote_request, _)| {
                        !matches!(remote_request, RemoteRequest::Stat(_))
                    });
                }
                Ok(Plan::Prerequisite(Prerequisite::Remote(RemoteRequest::Rename(_))))
                    if !intent_is_durable =>
                {
                    drop(guard);
                    self.make_durable(Gfid::RENAME_INTENTS)?;
                    intent_is_durable = true;
                }
                Ok(Plan::Prerequisite(Prerequisite::Remote(remote_request))) => {
                    drop(guard);
                    let remote_result = self.request_other_set(&remote_request)?;
                    replies.push((remote_request, remote_result));
                }
                Ok(Plan::Ready(planned)) => {
                    if self.may_use_stale_dentry(op, req) {
                        return Ok((plan::error_reply(FsError::Stale), true));
                    }
                    let refused = self.split_brain_refusal(req.request.split_work(), &planned);
                    if let Some(error) = refused.map_err(|failure| brick_failed(&failure))? {
                        return Ok((plan::error_reply(error), true));
                    }
                    if bad_ranges < BAD_RANGES_MAX
                        && let Some((gfid, range)) =
                            planned.step().and_then(|step| self.unreadable_input(step))
                    {
                        drop(guard);
                        bad_ranges += 1;
                        match self.read_and_repair(gfid, range) {
                            Ok(Some(_)) => continue,
                            Ok(None) => return Ok((plan::error_reply(FsError::Io), true)),
                            Err(error) => {
                                let status = ReplyStatus::ReplyNotReady;
                                return Err(NotServed::new(status, error.to_string()));
                            }
                        }
                    }
                    if can_block_on_rename(op)
                        && planned.reply == PlannedReply::Refused(FsError::Again)
                    {
                        self.schedule_rename_completion();
                    }
                    let is_deferred = is_rename_deferred(op, &planned);
                    let done = self.finish_op(*planned, origin, payload, guard, req.request)?;
                    if let Some(file) = file_with_durable_entry(op) {
                        self.lock_session_state().mark_pointers_synced(file);
                    }
                    if is_deferred {
                        drop(object_locks);
                        return Err(self.back_off_for_rename());
                    }
                    return Ok(done);
                }
                // The name may refer to another file by now, to which this error does not apply.
                Err(PlanError::Refused(_)) if self.may_use_stale_dentry(op, req) => {
                    return Ok((plan::error_reply(FsError::Stale), true));
                }
                Err(PlanError::Refused(FsError::Again)) if can_block_on_rename(op) => {
                    // Two sets may be renaming entries into each other. The outgoing rename must
                    // complete first.
                    self.schedule_rename_completion();
                    return Ok((plan::error_reply(FsError::Again), true));
                }
                Err(PlanError::Refused(FsError::Again)) if now_ms() < lock_until_ms => {
                    drop(guard);
                    self.wait_for_lock(op, previous, req)?;
                }
                Err(PlanError::Refused(FsError::Again)) if !holder_called_back => {
                    drop(guard);
                    holder_called_back = true;
                    if !self.call_back_lock_holder(op, previous, req) {
                        return Ok((plan::error_reply(FsError::Again), true));
                    }
                }
                Err(PlanError::Refused(FsError::NoSpace))
                    if !space_refreshed && plan::more_space_would_help(op, &context) =>
                {
                    drop(guard);
                    self.wait_for_fresh_space_reports();
                    space_refreshed = true;
                }
                Err(PlanError::Refused(FsError::NotConnected)) => {
                    // The session ended while the request waited. That must not be returned as an
                    // errno of the file.
                    return Err(NotServed::new(
                        ReplyStatus::ReplyFenced,
                        "the session has ended",
                    ));
                }
                Err(error) => return Ok((error_result(error)?, true)),
            }
        }
    }

    /// Collects the data that the primary needs to plan a client operation that spans replica sets.
    /// Returns `None` without a `layout`, as in a volume with only one replica set.
    ///
    /// `origin` identifies the operation. `replies` lists the requests that the operation has
    /// already sent to other replica sets, each with its result.
    pub(in crate::replica::primary) fn other_sets<'a>(
        &self,
        layout: Option<&'a Layout>,
        origin: Origin,
        replies: &'a [(RemoteRequest, RemoteResult)],
    ) -> Option<OtherSets<'a>> {
        let this = self.setting().set;
        layout.map(|layout| OtherSets {
            this,
            layout,
            origin,
            replies,
            level: self.ports.min_peer_level(),
        })
    }

    fn request_other_set(&self, remote_request: &RemoteRequest) -> Result<RemoteResult, NotServed> {
        match (
            self.request_home_set(remote_request, OTHER_SET_TIMEOUT),
            remote_request,
        ) {
            (Some(Err(FsError::Again)), RemoteRequest::Rename(_)) => Ok(Err(FsError::Again)),
            (Some(Err(FsError::Again)), _) => Err(self.back_off_for_rename()),
            (Some(replies), _) => Ok(replies),
            // The client retries the create in another set. An object that was created nevertheless
            // has no entry and is freed.
            (None, RemoteRequest::Create(_)) => Ok(Err(FsError::SetDown)),
            (None, _) => {
                let reason = "another replica set that this operation needs did not reply or could not \
                     make its change durable";
                Err(NotServed::new(ReplyStatus::ReplyNotReady, reason))
            }
        }
    }

    /// Fsyncs object `gfid` on all in-sync replicas, unless it has been deleted.
    pub(super) fn make_durable(self: &Arc<Self>, gfid: Gfid) -> Result<(), NotServed> {
        let fsync = data::FsyncStep {
            gfid: Some(gfid),
            data_only: false,
        };
        let step = Step::Fsync(fsync);
        let guard = self.scheduler.acquire(keys_of(&step, SessionId(0)));
        match self.object_exists(gfid) {
            true => self.order_step(step, Origin::default(), Some(guard)),
            false => Ok(()),
        }
    }

    /// Runs part of a file operation on the other replica set that stores the affected object, and
    /// returns that set's result or errno. The errno is EAGAIN if the object has migrated out of
    /// that set. Returns `None` if the outcome is unknown: the set did not reply, or could not make
    /// the change durable.
    pub(in crate::replica::primary) fn request_home_set(
        &self,
        remote_request: &RemoteRequest,
        timeout: Duration,
    ) -> Option<RemoteResult> {
        let ops = remote_request.ops();
        let count = ops.len();
        let set = remote_request.target_set(&*self.layout()?);
        let results = self.ports.request_set(set, ops, timeout)?;
        let first = results.first()?;
        if first.errno != 0 {
            let has_migrated = first.objects.first().is_some_and(|it| it.elsewhere);
            // The object has migrated. The set that holds its pointer will soon learn the new home.
            let error = match has_migrated {
                true => FsError::Again,
                false => FsError::from_errno(first.errno),
            };
            return Some(Err(error));
        }
        // The remaining operations make the first one durable. If they failed, its outcome is
        // unknown.
        let is_durable = results.len() == count && results.iter().all(|result| result.errno == 0);
        is_durable.then(|| Ok(first.clone()))
    }

    /// Extends an fsync of the local file `gfid` to its recently created directory entries in other
    /// replica sets, so that a crash cannot leave the synced file without a name. Fails if one of
    /// those sets does not reply.
    fn sync_pointers(&self, gfid: Gfid) -> Result<(), NotServed> {
        let unsynced = self.lock_session_state().unsynced_pointers(gfid);
        if unsynced.is_empty() {
            return Ok(());
        }
        for (pointer, set) in unsynced {
            let fsync = data::Fsync {
                gfid: Some(pointer),
                data_only: false,
            };
            let ops = vec![Op {
                op: Some(OpKind::Fsync(fsync)),
            }];
            // An errno means that the pointer is gone.
            if self
                .ports
                .request_set(set, ops, OTHER_SET_TIMEOUT)
                .is_none()
            {
                let reason = "cannot fsync the file's directory entry: the replica set that holds it did \
                     not reply";
                return Err(NotServed::new(ReplyStatus::ReplyNotReady, reason));
            }
        }
        self.lock_session_state().mark_pointers_synced(gfid);
        Ok(())
    }

    /// Assigns `step` the next sequence number, replicates it, and blocks until all in-sync
    /// replicas have applied it. Releases `guard`, which holds off conflicting operations, once the
    /// step is applied locally.
    pub(super) fn order_step(
        self: &Arc<Self>,
        step: Step,
        origin: Origin,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), NotServed> {
        let mut step_at = |_| Some(step.clone());
        let wait = WaitFor::Everyone;
        let (numbered, waiter) =
            self.order(&mut step_at, Bytes::new(), origin, wait, READY_TIMEOUT)?;
        Ok(self.complete_change(&numbered, &waiter, guard)?)
    }

    fn finish_op(
        self: &Arc<Self>,
        mut planned: Planned,
        mut origin: Origin,
        payload: &Bytes,
        guard: KeyGuard<'_>,
        request: &Request,
    ) -> Result<(data::Result, bool), NotServed> {
        let wait = match &planned.work {
            Work::Nothing => {
                drop(guard);
                let gfid = planned.touched.first().copied();
                self.record_outcome(request, origin.index, 0, gfid)?;
                return Ok((self.result_of_plan(&planned)?, true));
            }
            Work::MemoryOnly(Step::Open(_) | Step::Release(_)) if !request.again => {
                WaitFor::Nothing
            }
            Work::MemoryOnly(_) | Work::Disk(_) => WaitFor::Everyone,
        };
        if matches!(planned.reply, PlannedReply::Refused(_)) {
            origin = Origin::default(); // Keep it out of the reply cache.
        }
        origin = planned.recorded_as.unwrap_or(origin);
        let then = std::mem::take(&mut planned.next_steps);
        let made_durable = planned.step().and_then(made_durable);
        // Only the deciding step carries the origin, so duplicates are served from its result.
        let (of_first, of_last) = match planned.commit_point {
            CommitPoint::First => (origin, Origin::default()),
            CommitPoint::Last => (Origin::default(), origin),
        };
        let bytes = payload.slice(..payload.len().min(planned.payload_bytes as usize));
        let is_first = planned.remote_objects.is_empty();
        let mut step_at = |time| {
            planned.stamp(time);
            planned.step().cloned()
        };
        let ordered = self.order(&mut step_at, bytes, of_first, wait, READY_TIMEOUT);
        let (numbered, waiter) = ordered.map_err(|not_done| match not_done {
            ChangeError::NotNow(not_now) if is_first => NotServed::from(not_now).without_effect(),
            not_done => not_done.into(),
        })?;
        self.space
            .charge(planned.space_bytes, planned.space_objects);
        let mut guard = Some(guard);
        let last = then.len();
        self.complete_change(&numbered, &waiter, guard.take_if(|_| last == 0))?;
        for (at, step) in (1..).zip(then) {
            let origin = if at == last {
                of_last
            } else {
                Origin::default()
            };
            self.order_step(step, origin, guard.take_if(|_| at == last))?;
        }
        if let Some(gfid) = made_durable {
            self.sync_pointers(gfid)?;
        }
        if let Some(gfid) = planned.dir_to_sync {
            self.make_durable(gfid)?;
        }
        self.send_dentry_invalidations(&mut planned, request);
        Ok((self.result_of_plan(&planned)?, wait == WaitFor::Nothing))
    }
}

/// Returns the gfid of the new file if `op` creates a file whose directory entry is already durable
/// in another replica set. A later fsync of the file then need not sync that entry.
fn file_with_durable_entry(op: &Op) -> Option<Gfid> {
    match &op.op {
        Some(OpKind::MakeAway(make)) if make.named_durably => make.step.as_ref()?.gfid,
        _ => None,
    }
}

/// Converts a planning error into a result with an errno, or into a retry status if the brick has
/// failed.
pub(super) fn error_result(error: PlanError) -> Result<data::Result, NotServed> {
    match error {
        PlanError::Refused(error) => Ok(plan::error_reply(error)),
        PlanError::Brick(failure) => Err(brick_failed(&failure)),
        // Unreachable in practice: only plans of mutating operations have prerequisites.
        PlanError::Prerequisite(_) => Ok(plan::error_reply(FsError::Io)),
    }
}

/// Returns the object that `step` makes durable, if it is an fsync or a synchronous write.
fn made_durable(step: &Step) -> Option<Gfid> {
    let facts = step_info(step);
    match facts.kind {
        StepKind::Fsync | StepKind::Write { sync: true } => facts.outcome?.gfid,
        StepKind::Namespace
        | StepKind::Attributes
        | StepKind::Write { sync: false }
        | StepKind::Ranges
        | StepKind::Free
        | StepKind::Open
        | StepKind::Memory
        | StepKind::Heal
        | StepKind::Sync => None,
    }
}
