//! The destination side of a rename between directories in different replica sets. See
//! [`super::rename_source`] for the protocol.
//!
//! The new entry is normally a pointer. If the name already exists, the pointer is first staged in
//! the directory [`Gfid::STAGED_POINTERS`] and then replaces the existing entry. If the renamed
//! object is stored in this set, it gets an ordinary directory entry instead.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Arrive, CreateStep, Rename, RenameMode, UnlinkStep};

use super::context::{METADATA_BYTES, S_IFLNK, lookup};
use super::remote::{
    Dentry, PointerEntry, Prerequisite, hidden_pointer_removal, is_dir_mode, is_internal,
};
use super::remote_request::{RemoteObject, RemoteRequest};
use super::rename_pointer::move_pointer;
use super::{Context, Plan, PlanError, Planned, PlannedReply, Work};

/// Plans the destination half of a rename between replica sets: creates the new directory entry in
/// this set. If the rename is refused, undoes its preparation. Fails with EAGAIN instead of waiting
/// for another unfinished rename, which could deadlock.
pub(super) fn plan_destination(op: &Arrive, context: &Context<'_>) -> Result<Plan, PlanError> {
    let object = context.gfid_or_previous(op.gfid)?;
    let pointer_id = context.gfid_or_previous(op.pointer)?;
    let staged = context.pointer_in(Gfid::STAGED_POINTERS, pointer_id.to_string().as_bytes())?;
    let plan = match context.has_home_here(object, op.home) {
        true => rename_local_object(op, object, context),
        false => create_pointer(op, object, pointer_id, staged.as_ref(), context),
    };
    let is_aborting = staged.as_ref().is_some_and(|it| has_unlinked(it, context));
    let mut planned = match plan {
        Err(PlanError::Refused(error)) => abort_rename(op, error, staged.as_ref(), context)?,
        // The obstacle is gone, but so is the staged pointer's link. The source set starts over.
        Ok(_) | Err(PlanError::Prerequisite(_)) if is_aborting => {
            abort_rename(op, FsError::Again, staged.as_ref(), context)?
        }
        Ok(Plan::Ready(planned)) => *planned,
        // Two opposing cross-set renames would deadlock, so make the source set retry.
        Err(PlanError::Prerequisite(first))
            if matches!(*first, Prerequisite::CompleteRename(_)) =>
        {
            abort_rename(op, FsError::Again, staged.as_ref(), context)?
        }
        other => return other,
    };
    planned.touched.retain(|gfid| !is_internal(*gfid));
    Ok(planned.into())
}

/// Returns whether this operation has asked another set to remove the link of the pointer `staged`.
fn has_unlinked(staged: &PointerEntry, context: &Context<'_>) -> bool {
    let unlink = RemoteRequest::Unlink(staged.pointer.clone());
    let mut replies = context.others.iter().flat_map(|others| others.replies);
    replies.any(|(sent, _)| *sent == unlink)
}

/// Fails with ESTALE if the rename would overwrite an object other than `op.replaces`, which the
/// client saw at the destination name. `existing` is the object that is there now. Passes if
/// `existing` is the renamed object itself, if `op.replaces` is unset, or if the rename mode is not
/// a plain replace.
fn check_replaced_object(op: &Arrive, existing: Option<Gfid>) -> Result<(), FsError> {
    let is_other = existing.is_some() && existing != op.gfid && existing != op.replaces;
    match is_other && op.replaces.is_some() && op.how() == RenameMode::RenameReplace {
        true => Err(FsError::Stale),
        false => Ok(()),
    }
}

/// Plans the rollback of the destination side of a rename between replica sets. The rename fails
/// with `error`. `staged` is the new directory entry, if the rename has already prepared one in the
/// staging directory; the returned plan removes that entry.
///
/// Preparing `staged` may have added a hard link to the renamed object in another set. That link is
/// removed synchronously. A background unlink would leave `staged` on disk, where a retry would
/// mistake it for a completed rename.
fn abort_rename(
    op: &Arrive,
    error: FsError,
    staged: Option<&PointerEntry>,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    let Some(staged) = staged else {
        return Err(error.into());
    };
    let parent = op.parent.unwrap_or_default();
    let behind_target = context.pointer_at(parent, &op.name)?;
    if behind_target.is_some_and(|at| at.pointer_id == staged.pointer_id)
        && let Some(removal) = hidden_pointer_removal(parent, &op.name, context)?
    {
        // A retry would mistake this second link of the pointer for a completed rename.
        return Err(Prerequisite::Local(vec![removal]).into());
    }
    if staged.needs_deferred_unlink() {
        match context.remote_reply(RemoteRequest::Unlink(staged.pointer.clone())) {
            Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => {}
            other => drop(other?),
        }
    }
    let step = UnlinkStep {
        parent: Some(Gfid::STAGED_POINTERS),
        name: staged.pointer_id.to_string().into(),
        gfid: Some(staged.pointer_id),
        orphan: false,
        ..Default::default()
    };
    let mut planned = Planned::disk(Step::Unlink(step), Vec::new());
    planned.reply = PlannedReply::Refused(error);
    // The source set drops its intent after this reply, and would never remove the pointer again.
    planned.dir_to_sync = Some(Gfid::STAGED_POINTERS);
    Ok(planned)
}

/// Plans the destination side of a rename between replica sets, for the case that the destination
/// set already stores the renamed `object`.
///
/// A set keeps objects whose directory entry is in another set in the hidden directory
/// [`Gfid::REMOTE`]. The plan moves `object` from that directory to the destination name. The plan
/// is empty if the object has already been moved.
fn rename_local_object(
    op: &Arrive,
    object: Gfid,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let stored = lookup(context.store, Gfid::REMOTE, &op.away)?;
    if stored.is_none_or(|stored| stored.gfid != Some(object)) {
        if let Ok(Dentry::Remote(at)) = context.dentry(op.parent.unwrap_or_default(), &op.name)
            && at.pointer.object == object
            && context.store.object(object).is_err()
            && context.forwarding_record(object)?.is_none()
        {
            // The rename is already done, and the file has migrated from its new name since.
            return Ok(Planned::nothing(Vec::new()).created().into());
        }
        // ESTALE if the object has migrated and the source set does not know yet.
        context.object(object)?;
        // Either the rename is already done, or the one that created the source's pointer has yet
        // to move the object to `REMOTE`. Refusing a rename that is done would keep its old name.
        let pending = context.rename_intent(object)?;
        if pending.is_some_and(|intent| Some(intent.new_pointer()) == op.pointer) {
            return Err(Prerequisite::CompleteRename(object).into());
        }
        return Ok(Planned::nothing(vec![object]).created().into());
    }
    let dentry = context.dentry(context.gfid_or_previous(op.parent)?, &op.name)?;
    check_replaced_object(op, dentry.object())?;
    if let Some(record) = context.forwarding_record(object)? {
        // Abort the migration that release 0.2.0 began. A later deletion would look like its cutover.
        let removal = record.hidden_unlink_step(&object.to_string().into());
        return Err(Prerequisite::Local(vec![removal]).into());
    }
    let rename = Rename {
        from_parent: Some(Gfid::REMOTE),
        from_name: op.away.clone(),
        gfid: Some(object),
        to_parent: op.parent,
        to_name: op.name.clone(),
        how: op.how,
        to_home: SetIndex::to_home(context.others.map(|it| SetIndex(it.this))),
        ..Rename::default()
    };
    Ok(match super::rename::rename(&rename, context)? {
        Plan::Ready(planned) if planned.work != Work::Nothing => planned.created().into(),
        plan => plan,
    })
}

fn create_pointer(
    op: &Arrive,
    object: Gfid,
    pointer_id: Gfid,
    staged: Option<&PointerEntry>,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let entry = context.pointer_at(op.parent.unwrap_or_default(), &op.name)?;
    let is_in_place = entry.is_some_and(|at| at.pointer_id == pointer_id);
    if staged.is_none() && (is_in_place || context.has_pointer(pointer_id)?) {
        // The rename is already done; its reply was lost.
        return Ok(Planned::nothing(Vec::new()).created().into());
    }
    // The leftover intent of a rename out of this set would move the new entry away again.
    context.check_no_pending_rename(object)?;
    let parent = context.gfid_or_previous(op.parent)?;
    context.check_new_name(parent, &op.name)?;
    context.directory(parent)?;
    let dentry = context.dentry(parent, &op.name)?;
    let existing = dentry.object();
    // If our pointer is already hidden behind the existing entry, the replacement has begun.
    let has_begun = context
        .pointer_at(parent, &op.name)?
        .is_some_and(|at| at.pointer_id == pointer_id);
    if !has_begun {
        check_replaced_object(op, existing)?;
    }
    if let Some(existing) = existing {
        context.check_no_pending_rename(existing)?;
        if existing == object && staged.is_none() {
            return Ok(Planned::nothing(Vec::new()).into());
        }
        if op.how() == RenameMode::RenameNoreplace && staged.is_none() {
            if let Dentry::Remote(at) = &dentry {
                context.clear_if_dangling(at, &op.name)?;
            }
            return Err(FsError::Exists.into());
        }
    }
    if staged.is_none() {
        context.check_space(METADATA_BYTES, 1)?;
    }
    let mut remote_objects = Vec::new();
    let home = SetIndex::from_home(op.home);
    // A staged pointer needs this too: an interrupted abort may have removed its link.
    if !is_dir_mode(op.file_type) {
        let name = RemoteRequest::Link {
            target: RemoteObject { object, home },
            away: op.away.clone(),
            unnamed: false,
        };
        remote_objects = context.remote_reply(name)?.objects;
    }
    let pointer = Pointer {
        object,
        file_type: op.file_type,
        remote_name: op.away.to_vec(),
        home,
    };
    match staged {
        Some(staged) if staged.pointer == pointer => {
            return replace_with_staged(op, parent, staged, context);
        }
        // The file has migrated since the pointer was staged. The source set starts over.
        Some(_) => return Err(FsError::Again.into()),
        None => {}
    }
    if existing.is_some() {
        context.ensure_staging_dir()?;
        let ready = CreateStep {
            parent: Some(Gfid::STAGED_POINTERS),
            name: pointer_id.to_string().into(),
            gfid: Some(pointer_id),
            mode: S_IFLNK | 0o777,
            target: pointer.to_text().into(),
            ..CreateStep::default()
        };
        return Err(Prerequisite::Local(vec![Step::Create(ready)]).into());
    }
    let mut planned = context.plan_pointer((parent, &op.name), pointer_id, &pointer)?;
    planned.remote_objects = remote_objects;
    let planned = planned.using_bytes(METADATA_BYTES).using_inodes(1);
    Ok(planned.created().into())
}

/// Plans the last step of a rename from another replica set that overwrites a name in `parent`.
/// Moves `staged`, the new entry prepared in the staging directory, over that name. If the name
/// already links to the same object, discards `staged` instead.
fn replace_with_staged(
    op: &Arrive,
    parent: Gfid,
    staged: &PointerEntry,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let rename = Rename {
        from_parent: Some(Gfid::POINTERS),
        from_name: Bytes::from(staged.pointer_id.to_string()),
        to_parent: Some(parent),
        to_name: op.name.clone(),
        how: op.how,
        ..Rename::default()
    };
    let how = op.how();
    let plan = move_pointer(&rename, how, (Gfid::POINTERS, parent), staged, context)?;
    let Plan::Ready(planned) = plan else {
        return Ok(plan);
    };
    if planned.work == Work::Nothing {
        // The destination name has just become a link to the same object.
        let mut planned = abort_rename(op, FsError::Exists, Some(staged), context)?;
        planned.reply = Planned::nothing(Vec::new()).reply;
        return Ok(planned.into());
    }
    Ok(planned.created().into())
}
