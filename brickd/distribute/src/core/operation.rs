//! Executes one mutating operation of a client.
//!
//! The replica plans the operation against its own set. If the plan needs another set, this module
//! sends the request and has the replica plan again with the reply, so no conflict key is held
//! while waiting. `brickd/namespace/src/plan/cross_set/remote.rs` describes the protocols.

use std::time::Duration;

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::plan::{
    self, LinkIntent, OtherSets, Planned, PlannedReply, RemoteRequest, RemoteResult,
};
use brickd_replica::primary::conflict_scheduler::KeyGuard;
use brickd_replica::{Attempt, Executed, NotServed, Operation, error_result};
use brickd_store::steps::{StepKind, step_info};
use mortar_common::placement::Layout;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{EndMove, FsyncStep, Object, Op, Recorded, Rename, RenameMode, Request};

use super::declined::{must_complete, remove_remote_part};
use super::extended_sync::{extend_sync, is_gone, sync_replacements};
use super::recovery::IntentKind;
use super::{
    has_migrated, inspect, invalidation, make_durable, migration, op, order_if, other_sets,
    remote_rmdir,
};
use crate::Distributor;

/// Timeout of a request to another replica set, after which the client is told to retry.
pub(super) const OTHER_SET_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of pending renames that one operation completes before its client is told to
/// retry.
const RENAMES_COMPLETED_MAX: u32 = 4;
/// Unit of the retry delay. A replica set waits this long times its index modulo `BACKOFF_LEVELS`.
const BACKOFF_STEP: Duration = Duration::from_millis(10);
/// Number of distinct backoff delays.
const BACKOFF_LEVELS: u32 = 8;

/// Executes a mutating operation, or replays its result if it is a retransmission. `layout` is
/// `None` in a volume of one set.
///
/// # Errors
/// The status with which the client is told to retry.
pub fn execute(
    set: &Distributor,
    layout: Option<&Layout>,
    operation: &Operation<'_>,
) -> Result<Executed, NotServed> {
    if let Some(OpKind::Migrate(message)) = &operation.op.op {
        let result = migration::receive(set, message, operation.payload.clone());
        return Ok(Executed::unconfirmed(result));
    }
    if let Some(layout) = layout
        && let Err(error) = sync_replacements(set, layout, operation.op)?
    {
        // The source of an exchange would take an errno for a decision.
        return match operation.request.for_set {
            true => Err(back_off(set)),
            false => Ok(Executed::unconfirmed(plan::error_reply(error))),
        };
    }
    let is_exchange = is_exchange_between_sets(set, operation.op);
    let is_decided = matches!(&operation.op.op, Some(OpKind::Arrive(it)) if it.intent.is_some());
    let executed = if is_decided {
        // Its decision answers a duplicate. The reply cache could not hold the whole result.
        let request = Request::default();
        let uncached = Operation::internal(operation.op, &request);
        let executed = resolve_and_apply(set, layout, &uncached);
        set.recovery.request(IntentKind::Decision);
        executed
    } else {
        resolve_and_apply(set, layout, operation)
    };
    if executed
        .as_ref()
        .is_ok_and(|it| set.completed_rmdirs.claim(operation, it.result.errno))
    {
        return Ok(Executed::unconfirmed(Default::default()));
    }
    if is_exchange {
        set.recovery.request(IntentKind::Pointer);
    }
    // The client may give up on its rename, or be killed and lose the locks for which the rename is then
    // refused. Either would leave the entry in both sets.
    let has_failed = executed.as_ref().map_or(true, |it| it.result.errno != 0);
    if has_failed
        && layout.is_some()
        && let Some(OpKind::Rename(rename)) = &operation.op.op
    {
        set.recovery.request(IntentKind::Rename);
        if may_have_detached(set, rename) {
            set.recovery.request(IntentKind::Pointer);
        }
    }
    executed
}

/// Executes a mutating operation that no client has requested, and returns its errno if it fails.
/// It has no session, so nothing enters a reply cache.
pub(super) fn execute_internal(
    set: &Distributor,
    op: &Op,
) -> Result<Result<(), FsError>, NotServed> {
    let (request, layout) = (Request::default(), set.layout());
    let operation = Operation::internal(op, &request);
    let executed = resolve_and_apply(set, layout.as_deref(), &operation)?;
    Ok(match executed.result.errno {
        0 => Ok(()),
        errno => Err(FsError::from_errno(errno)),
    })
}

/// Finishes an interrupted rename of `object` into another replica set, whichever client started
/// it. If that set rejects the rename, the old name stays and the result is still `Ok`.
pub(super) fn complete_rename(set: &Distributor, object: Gfid) -> Result<(), NotServed> {
    let end = op(OpKind::EndMove(EndMove { gfid: Some(object) }));
    let completed = execute_internal(set, &end).map(drop);
    // It may have been an exchange.
    set.recovery.request(IntentKind::Pointer);
    completed
}

/// Plans and applies `operation`, and returns its result. Whenever the plan needs something from
/// another replica set, fetches that and plans again.
fn resolve_and_apply(
    set: &Distributor,
    layout: Option<&Layout>,
    operation: &Operation<'_>,
) -> Result<Executed, NotServed> {
    let mut replies: Vec<(RemoteRequest, RemoteResult)> = Vec::new();
    let (mut locked, mut object_locks) = (Keys::none(), None);
    let (mut intent_is_durable, mut renames_completed) = (false, 0);
    let mut declined = None;
    // An object may be removed while its lock is not held.
    let outlives_lock =
        |(request, _): &(RemoteRequest, RemoteResult)| !matches!(request, RemoteRequest::Stat(..));
    let attempt = layout.map_or(0, |_| set.now().as_nanos() as u64);
    let pending_link = set.pending_links.begin(operation, attempt);
    let epoch = pending_link.as_ref().map(|_| set.epoch());
    let is_same_epoch = || epoch == Some(set.epoch());
    let link_intent = pending_link.as_ref().map(|it| LinkIntent {
        pointer_id: it.pointer_id,
        is_valid: &is_same_epoch,
    });
    loop {
        let others = other_sets(set, layout, operation, &replies);
        let others = others.map(|it| OtherSets {
            attempt,
            declined,
            link_intent,
            ..it
        });
        let attempted = set.attempt(operation, others);
        if !matches!(attempted, Ok(Attempt::Applied(..))) {
            remote_rmdir::complete_later(set, &replies);
        }
        match attempted? {
            Attempt::NeedsRename(object) => {
                // The other rename may involve an object that this operation has locked.
                drop(object_locks.take());
                locked = Keys::none();
                replies.retain(outlives_lock);
                renames_completed += 1;
                if renames_completed > RENAMES_COMPLETED_MAX {
                    return Err(back_off(set));
                }
                complete_rename(set, object)?;
            }
            Attempt::NeedsReply(request) if !locked.covers(&locks_for(operation.op, &request)) => {
                // Acquire all locks at once, to avoid deadlock.
                drop(object_locks.take());
                locked = locked.union(&locks_for(operation.op, &request));
                let Some(guard) = lock_objects_for(set, operation, locked.clone()) else {
                    return Ok(Executed::unconfirmed(plan::error_reply(FsError::Again)));
                };
                object_locks = Some(guard);
                replies.retain(outlives_lock);
            }
            Attempt::NeedsReply(RemoteRequest::Rename(..)) if !intent_is_durable => {
                make_durable(set, Gfid::RENAME_INTENTS)?;
                intent_is_durable = true;
                // The object may have begun to migrate before the intent existed.
                replies.retain(outlives_lock);
            }
            Attempt::NeedsReply(request) => {
                if let (RemoteRequest::Link { .. }, Some(intent)) = (&request, link_intent) {
                    // No power loss may leave the link without an undo.
                    sync_pointer(set, intent.pointer_id)?;
                }
                let ask = || ask_other_set(set, layout, &request);
                let reply = match &request {
                    RemoteRequest::RemoveDirectory(pointer) => {
                        remote_rmdir::with_intent(set, pointer, ask)?
                    }
                    RemoteRequest::Create(_)
                    | RemoteRequest::Stat(..)
                    | RemoteRequest::Link { .. }
                    | RemoteRequest::Rename(..)
                    | RemoteRequest::Unlink(_) => ask()?,
                };
                replies.push((request, reply));
            }
            Attempt::Cached(recorded) => return replay(set, layout, operation, &recorded),
            Attempt::Refused(FsError::Again)
                if matches!(operation.op.op, Some(OpKind::Rename(_))) =>
            {
                drop(object_locks);
                set.recovery.request(IntentKind::Pointer);
                return Err(back_off(set));
            }
            // The destination of a rename must record its refusal, and undo its preparation. The source
            // ends it without a whiteout.
            Attempt::Declined(error)
                if declined.is_none()
                    && matches!(
                        operation.op.op,
                        Some(OpKind::Arrive(_) | OpKind::EndMove(_))
                    ) =>
            {
                declined = Some(error);
            }
            Attempt::Declined(_) if must_complete(operation, &replies) => {
                drop(object_locks);
                return Err(back_off(set));
            }
            Attempt::Declined(error) => {
                remove_remote_part(set, layout, operation, &replies, error)?;
                return Ok(Executed::unconfirmed(plan::error_reply(error)));
            }
            Attempt::Refused(FsError::Again) if link_intent.is_some() => {
                drop(object_locks);
                return Err(back_off(set));
            }
            Attempt::Refused(error) => {
                unblock_opposing_rename(set, operation.op, error);
                return Ok(Executed::unconfirmed(plan::error_reply(error)));
            }
            Attempt::Applied(mut planned, lease) => {
                if let (Some(layout), Some(OpKind::Rename(_))) = (layout, &operation.op.op) {
                    set.generation
                        .pointer_renames
                        .count(layout, &planned.remote_objects);
                }
                if is_handover(operation.op, &replies) {
                    set.generation.outdate();
                }
                if let PlannedReply::Refused(error) = planned.reply {
                    unblock_opposing_rename(set, operation.op, error);
                }
                finish(set, layout, operation, &mut planned)?;
                if is_rename_deferred(operation.op, &planned) {
                    drop(object_locks);
                    return Err(back_off(set));
                }
                let result = plan::build_reply(&planned, set.store()).or_else(error_result)?;
                return Ok(Executed { result, lease });
            }
        }
    }
}

/// Acquires the object locks of `operation`. An rmdir sent by another replica set does not wait for
/// them, to avoid a deadlock: the sender holds locks too, and a migration may be waiting for the
/// locks in both sets.
fn lock_objects_for<'a>(
    set: &'a Distributor,
    operation: &Operation<'_>,
    locks: Keys,
) -> Option<KeyGuard<'a>> {
    match operation.request.for_set && matches!(operation.op.op, Some(OpKind::Rmdir(_))) {
        true => set.try_lock_objects(locks),
        false => Some(set.lock_objects(locks)),
    }
}

/// Makes the pointer `id` (a directory entry for an object in another replica set) durable, if it
/// exists.
pub(super) fn sync_pointer(set: &Distributor, id: Gfid) -> Result<(), NotServed> {
    // A full fsync of a symlink would flush the whole disk.
    let fsync = Step::Fsync(FsyncStep {
        gfid: Some(id),
        data_only: true,
        whole_brick: false,
    });
    order_if(set, fsync, || set.store().object(id).is_ok())
}

/// Returns whether `op` is part of a rename or link between replica sets. `replies` lists the
/// requests that it has sent to other sets.
fn is_handover(op: &Op, replies: &[(RemoteRequest, RemoteResult)]) -> bool {
    let is_sent = replies.iter().any(|(request, _)| match request {
        RemoteRequest::Link { .. } | RemoteRequest::Rename(..) | RemoteRequest::Unlink(_) => true,
        RemoteRequest::Create(_) | RemoteRequest::Stat(..) | RemoteRequest::RemoveDirectory(_) => {
            false
        }
    });
    is_sent
        || matches!(op.op, Some(OpKind::Arrive(_)))
        || matches!(&op.op, Some(OpKind::Link(link)) if link.parent.is_some_and(|it| it.is_link_dir()))
}

/// Returns the object locks that `op` must hold while its `request` to another replica set is in
/// flight. They keep the directory from migrating between the other set's change and the matching
/// update of the local entry.
fn locks_for(op: &Op, request: &RemoteRequest) -> Keys {
    let mut objects = Keys::none();
    if let Some(directory) = op.op.as_ref().and_then(mortar_proto::routing_target) {
        objects.add(Key::Object(directory), Mode::Use);
    }
    if let Some(object) = request.object_to_lock() {
        objects.add(Key::Object(object), Mode::Change);
    }
    objects
}

/// Completes `operation` after the steps of `planned` are applied, before the client gets its
/// reply. Runs any further fsyncs that it needs, and notifies other replica sets of removed or
/// renamed directory entries.
fn finish(
    set: &Distributor,
    layout: Option<&Layout>,
    operation: &Operation<'_>,
    planned: &mut Planned,
) -> Result<(), NotServed> {
    if let Some(synced) = planned.step().and_then(made_durable)
        && let Err(error) = extend_sync(set, layout, synced)?
    {
        planned.reply = PlannedReply::Refused(error);
    }
    if let Some(directory) = planned.dir_to_sync {
        make_durable(set, directory)?;
    }
    invalidation::send(set, planned, operation.requester());
    if let Some(OpKind::MakeAway(make)) = &operation.op.op
        && let Some(file) = make.step.as_ref().and_then(|step| step.gfid)
        && make.named_durably
    {
        set.sessions(|sessions| {
            sessions.mark_synced(sessions.unsynced_pointers(file).iter().map(|it| it.0));
        });
    }
    Ok(())
}

/// Answers a retransmitted operation from its reply cache entry, without executing it again. First
/// repeats any fsync or dentry invalidation that a failover may have lost: another replica may have
/// received the old primary's change without making it durable.
fn replay(
    set: &Distributor,
    layout: Option<&Layout>,
    operation: &Operation<'_>,
    recorded: &Recorded,
) -> Result<Executed, NotServed> {
    // The failure was recorded while this transmission waited for its conflict keys.
    if recorded.errno != 0 {
        let error = FsError::from_errno(recorded.errno);
        return Ok(Executed::unconfirmed(plan::error_reply(error)));
    }
    let op = operation.op;
    let synced = match requires_durability(op) {
        true => recorded.gfid,
        false => cross_set_rename_source(set, op),
    };
    if let Some(gfid) = synced
        && let Err(error) = execute_internal(set, &OpKind::fsync(gfid).into())?
        && requires_durability(op)
        && !is_gone(error)
    {
        return Ok(Executed::unconfirmed(plan::error_reply(error)));
    }
    invalidation::resend(set, op, recorded, operation.requester());
    let rebuilt = plan::rebuild_reply(op, operation.previous, recorded, set.store());
    let mut result = rebuilt.or_else(error_result)?;
    for object in &mut result.objects {
        // The attributes of an object that has migrated since are stale. The client fetches them.
        let gfid = object.gfid.filter(|_| !object.elsewhere);
        let is_stale = |it| {
            inspect(set, &Keys::none(), |context| {
                context.check_not_migrating(it).is_err()
            })
        };
        if gfid.is_some_and(is_stale) {
            *object = Object {
                gfid,
                ..Object::default()
            };
        }
    }
    // A directory of another set is absent here but not deleted, and this set's stand-in for the
    // root is not the real root.
    result.objects.retain(|object: &Object| {
        let gfid = object.gfid.unwrap_or_default();
        let is_stored = object.mode != 0 && !gfid.is_in_every_set();
        let is_outcome = object.gfid == recorded.gfid;
        let is_placed_here = layout.is_none_or(|it| it.home_of(gfid) == set.index());
        object.elsewhere || is_stored || is_outcome || is_placed_here
    });
    Ok(Executed::unconfirmed(result))
}

/// Sends `request` to the set that stores its object, and returns that set's result or errno. Fails
/// if the outcome is unknown, or if the object is being renamed or has just migrated.
pub(super) fn ask_other_set(
    set: &Distributor,
    layout: Option<&Layout>,
    request: &RemoteRequest,
) -> Result<RemoteResult, NotServed> {
    let is_removal = matches!(
        request,
        RemoteRequest::Unlink(_) | RemoteRequest::RemoveDirectory(_)
    );
    if is_removal && !set.is_current() {
        // A deposed primary would undo a rename that its successor has completed.
        return Err(NotServed::not_ready("the primary's lease has expired"));
    }
    let reply = match layout {
        Some(layout) => request_durably(set, layout, request),
        None => None,
    };
    match (reply, request) {
        (Some(Err(FsError::Again)), RemoteRequest::Rename(..)) => Ok(Err(FsError::Again)),
        (Some(Err(FsError::Again)), _) => Err(back_off(set)),
        // The set has been removed.
        (Some(Err(FsError::Stale)), RemoteRequest::Create(_)) => Ok(Err(FsError::SetDown)),
        (Some(reply), _) => Ok(reply),
        // The client retries the create in another set. An object that was created nevertheless
        // stays empty and has no entry.
        (None, RemoteRequest::Create(_)) => Ok(Err(FsError::SetDown)),
        (None, _) => Err(NotServed::not_ready(
            "another replica set that this operation needs did not reply or could not make its \
             change durable",
        )),
    }
}

/// Returns the result of `request`, with EAGAIN if its object has migrated out of the queried set.
/// Returns `None` if the set did not reply, or could not make the change durable.
fn request_durably(
    set: &Distributor,
    layout: &Layout,
    request: &RemoteRequest,
) -> Option<RemoteResult> {
    let (ops, to) = (request.ops(), request.target_set(layout));
    let count = ops.len();
    let results = set.request(to, ops, &[], OTHER_SET_TIMEOUT)?;
    let first = results.first()?;
    if has_migrated(first) {
        // The set that holds the pointer will soon learn the new home.
        return Some(Err(FsError::Again));
    }
    if first.errno != 0 {
        return Some(Err(FsError::from_errno(first.errno)));
    }
    // The remaining operations make the first one durable.
    let is_durable = results.len() == count && results.iter().all(|result| result.errno == 0);
    is_durable.then(|| Ok(first.clone()))
}

/// Waits briefly, then returns the status that makes the client retry an operation that a rename or
/// a migration blocks. Sets that block each other wait for different times.
fn back_off(set: &Distributor) -> NotServed {
    set.sleep(BACKOFF_STEP * (set.index().0 % BACKOFF_LEVELS));
    NotServed::not_ready(
        "the operation must wait: a rename or file migration between replica sets is in progress",
    )
}

/// Schedules the completion of this set's outgoing renames if one of them has made `op` fail with
/// `error`. An rmdir and an incoming rename fail with EAGAIN instead of waiting, because two sets
/// may be renaming entries into each other.
fn unblock_opposing_rename(set: &Distributor, op: &Op, error: FsError) {
    if error == FsError::Again && matches!(op.op, Some(OpKind::Arrive(_) | OpKind::Rmdir(_))) {
        set.recovery.request(IntentKind::Rename);
    }
}

/// Returns whether `op` is a rename that `planned` refuses with EAGAIN, because the destination
/// replica set cannot accept it yet.
fn is_rename_deferred(op: &Op, planned: &Planned) -> bool {
    let is_rename = matches!(op.op, Some(OpKind::Rename(_) | OpKind::EndMove(_)));
    is_rename && planned.reply == PlannedReply::Refused(FsError::Again)
}

/// Returns the source directory if `op` is a rename into a directory of another replica set.
fn cross_set_rename_source(set: &Distributor, op: &Op) -> Option<Gfid> {
    let Some(OpKind::Rename(rename)) = &op.op else {
        return None;
    };
    inspect(set, &Keys::none(), |it| it.destination_set(rename)).and(rename.from_parent)
}

/// Returns whether the failed `rename` may have left its old name as a pointer (a cross-set entry)
/// to a directory that is stored in this same replica set.
fn may_have_detached(set: &Distributor, rename: &Rename) -> bool {
    let store = set.store();
    let is_local = |gfid| store.object(gfid).is_ok_and(|it| it.is_dir());
    let has_pointer = |parent: Gfid| {
        store
            .lookup(parent.pointer_dir(), &rename.from_name)
            .is_ok()
    };
    rename.gfid.is_none_or(is_local) && rename.from_parent.is_some_and(has_pointer)
}

/// Returns whether `op` is part of a `RENAME_EXCHANGE` between replica sets. Even a failed exchange
/// leaves cross-set entries that must be converted back to ordinary ones.
fn is_exchange_between_sets(set: &Distributor, op: &Op) -> bool {
    match &op.op {
        Some(OpKind::Arrive(arrive)) => arrive.how() == RenameMode::RenameExchange,
        Some(OpKind::Rename(rename)) if rename.how() == RenameMode::RenameExchange => {
            cross_set_rename_source(set, op).is_some()
        }
        _ => false,
    }
}

/// Returns whether `op` must be durable on every replica before it succeeds.
fn requires_durability(op: &Op) -> bool {
    match &op.op {
        Some(OpKind::Fsync(_)) => true,
        Some(OpKind::Write(write)) => write.sync,
        _ => false,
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
