//! The source side of a rename between directories in different replica sets.
//!
//! 1. The source set durably writes a rename intent in the directory [`Gfid::RENAME_INTENTS`]. From then
//!    on, any operation that changes an entry of the object in this set must first complete the
//!    rename.
//! 2. The destination set durably creates the new entry ([`super::rename_destination`]). This is the commit
//!    point.
//! 3. The source set removes the old entry, and then the intent.
//!
//! Both entries exist for a moment, but never neither. The destination records its decision, so a
//! retrying client or a later primary can resume at any step.
//!
//! A local directory moves to its link in step 3, when the rename can no longer fail. If the link's directory might be
//! full, it is detached before step 1 instead ([`super::detach`]), and step 3 only removes a pointer.
//!
//! Two opposing renames between two sets would deadlock, so one of them is aborted and retried
//! (`brickd/distribute/src/core/operation.rs`).
//!
//! A whiteout takes the old name in step 3. If a disk refuses it, recovery ends the rename without it, and the call
//! fails with that errno. `exchange_between_sets.rs` describes an exchange.

use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Arrive, EndMove, Rename, RenameMode, RenameStep, Result as Answered, SettledStep,
};
use mortar_sys::is_planted;

use super::exchange_between_sets::{install, sync_step};
use super::remote::{Dentry, PointerEntry, Prerequisite, is_dir_mode, is_internal};
use super::remote_request::{RemoteObject, RemoteRequest};
use super::rename_intent::RenameIntent;
use super::rename_pointer::is_noreplace;
use crate::plan::context::{METADATA_BYTES, lookup};
use crate::plan::unlink::unlink_local;
use crate::plan::whiteout::Whiteout;
use crate::plan::{Context, Plan, PlanError, Planned, PlannedReply, Work};

/// Plans the source side of a rename into a directory of another replica set.
///
/// Returns a `Prerequisite` error if the caller must do one of these first and then plan again:
/// - complete an earlier, unfinished rename of the same object;
/// - write the intent record, which allows this rename to be completed after an interruption.
pub(in crate::plan) fn plan_source(op: &Rename, context: &Context<'_>) -> Result<Plan, PlanError> {
    let how = RenameMode::try_from(op.how).map_err(|_| FsError::Invalid)?;
    let others = context.others.as_ref().ok_or(FsError::CrossDevice)?;
    let is_exchange = how == RenameMode::RenameExchange;
    if is_exchange && op.to_gfid.is_none() {
        return Err(FsError::CrossDevice.into());
    }
    let from_parent = context.gfid_or_previous(op.from_parent)?;
    let dentry = context.dentry(from_parent, &op.from_name)?;
    let object = dentry.object().ok_or(FsError::NotFound)?;
    match &dentry {
        Dentry::Remote(at) if at.is_dir() => context.clear_if_dangling(at, &op.from_name)?,
        Dentry::Remote(_) | Dentry::Absent => {}
        Dentry::Local(..) => context.clear_hidden_pointer(from_parent, &op.from_name)?,
    }
    if op.gfid.is_some_and(|expected| expected != object) {
        return Err(FsError::Stale.into());
    }
    if is_exchange && op.to_gfid == Some(object) {
        // Both names link to the same object.
        return Ok(Planned::nothing(Vec::new()).into());
    }
    let begun = context.rename_intent(object)?;
    if let Some(begun) = begun.as_ref().filter(|it| it.origin == others.origin) {
        return resume_rename(begun, context);
    }
    context.check_no_pending_rename(object)?;
    context.tag_winning_version(op, &dentry)?;
    if is_exchange {
        context.detached(from_parent, &op.from_name)?;
    }
    let intent = RenameIntent {
        origin: others.origin,
        attempt: Some(others.attempt),
        whiteout: Whiteout::of(op, from_parent, context)?,
        rename: Rename {
            from_parent: Some(from_parent),
            from_name: op.from_name.clone(),
            gfid: Some(object),
            to_parent: Some(context.gfid_or_previous(op.to_parent)?),
            to_name: op.to_name.clone(),
            how: op.how,
            lock_owner: if is_exchange { op.lock_owner } else { 0 },
            replaces: if is_exchange { op.to_gfid } else { op.replaces },
            to_home: SetIndex::to_home(context.destination_set(op)),
            ..Rename::default()
        },
    };
    context.check_space(METADATA_BYTES, 1)?;
    context.ensure_intent_dir()?;
    if let (Dentry::Local(_, found), Some(to)) = (&dentry, context.destination_set(op)) {
        let link_dir = context.ensure_link_dir(&intent.new_link(to))?;
        if found.is_dir()
            && from_parent != Gfid::SPLIT
            && context.may_become_full(link_dir)
            && !is_planted("link-directory-after-commit")
        {
            context.detached(from_parent, &op.from_name)?;
        }
    }
    Err(Prerequisite::Local(vec![Step::Create(intent.create_step())]).into())
}

/// Plans completing an unfinished rename into another replica set that a different request started.
/// Does nothing if the object has no such rename.
pub(in crate::plan) fn complete_rename(
    op: &EndMove,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let object = context.gfid_or_previous(op.gfid)?;
    match context.rename_intent(object)? {
        None => Ok(Planned::nothing(Vec::new()).into()),
        Some(intent) => resume_rename(&intent, context),
    }
}

fn resume_rename(intent: &RenameIntent, context: &Context<'_>) -> Result<Plan, PlanError> {
    let (op, object) = (&intent.rename, intent.object());
    let from_parent = op.from_parent.unwrap_or_default();
    let dentry = match context.dentry(from_parent, &op.from_name) {
        // The source directory may have been removed once its last entry was gone.
        Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => Dentry::Absent,
        other => other?,
    };
    let is_exchange = op.how() == RenameMode::RenameExchange;
    if dentry.object() != Some(object) {
        return conclude(intent, from_parent, context).map(Plan::from);
    }
    if let Dentry::Remote(at) = &dentry
        && (at.is_dir() || is_exchange)
    {
        // The pointer itself changes sets, so its target must not be migrating. A migration that
        // begins after this reply sees the intent.
        match context.remote_reply(RemoteRequest::stat(&at.pointer)) {
            Ok(_) | Err(PlanError::Refused(_)) => {}
            Err(other) => return Err(other),
        }
    }
    let (to_set, arrive) = destination_request(intent, &dentry, context)?;
    let remote_name = arrive.away.clone();
    let new_link = Pointer {
        object,
        file_type: arrive.file_type,
        remote_name: remote_name.to_vec(),
        home: SetIndex::from_home(arrive.home),
    };
    let adds_link = arrive.pointer == Some(intent.new_pointer()) && !is_dir_mode(arrive.file_type);
    let arrived = match context.remote_reply(RemoteRequest::Rename(to_set, Box::new(arrive))) {
        Err(PlanError::Refused(error)) => {
            let is_old_name = matches!(&dentry, Dentry::Remote(at) if at.pointer.remote_name == new_link.remote_name);
            if adds_link
                && (intent.attempt.is_some() || error == FsError::Stale)
                && Site::RefusedRenameLink
                    .confirm(!is_old_name, object)
                    .is_ok()
            {
                // An interrupted attempt may have added the link without staging its pointer.
                match context.remote_reply(RemoteRequest::Unlink(new_link)) {
                    Ok(_) | Err(PlanError::Refused(_)) => {}
                    Err(other) => return Err(other),
                }
            }
            let mut planned = Planned::disk(intent.unlink_step(), Vec::new());
            planned.reply = PlannedReply::Refused(error);
            planned.dir_to_sync = Some(Gfid::RENAME_INTENTS);
            return Ok(planned.into());
        }
        other => other?,
    };
    if let (true, Dentry::Remote(own)) = (is_exchange, &dentry) {
        let mut planned = install((from_parent, &op.from_name), own, &arrived, context)?;
        planned.next_steps = vec![sync_step(), intent.unlink_step()];
        planned.recorded_as = Some(intent.origin);
        return Ok(planned.into());
    }
    let mut planned = if arrived.created {
        let refusal = intent
            .whiteout
            .and(context.others.and_then(|it| it.declined));
        let refusal = refusal.filter(|_| !is_planted("retry-refused-whiteout"));
        let whiteout = intent.whiteout.filter(|_| refusal.is_none());
        let mut planned = remove_source_entry(intent, whiteout, dentry, remote_name, context)?;
        planned.next_steps.push(intent.unlink_step());
        if let Some(error) = refusal {
            record_failure_first(&mut planned, error);
        }
        // A retransmission of the original rename gets its reply from this change.
        planned.recorded_as = Some(intent.origin);
        // Without the fsync, a power loss could restore the old entry and the intent.
        planned.dir_to_sync = Some(from_parent);
        planned
    } else {
        // Both names link to the same object: POSIX requires a no-op.
        let mut planned = Planned::disk(intent.unlink_step(), Vec::new());
        planned.dir_to_sync = Some(Gfid::RENAME_INTENTS);
        planned
    };
    add_remote_objects(&mut planned, object, arrived);
    Ok(planned.into())
}

/// Extends `planned` with a first step that stores `error` in the reply cache, so that a retry
/// after a failover cannot report success.
fn record_failure_first(planned: &mut Planned, error: FsError) {
    planned.next_steps = Vec::from_iter(planned.steps().cloned());
    planned.work = Work::Disk(Step::Settled(SettledStep {
        errno: error.errno(),
        ..SettledStep::default()
    }));
    planned.commit_step = 0;
}

/// Plans the cleanup of a cross-set rename whose old name in `from_parent` is already gone. The
/// last step removes the record of `intent`.
fn conclude(
    intent: &RenameIntent,
    from_parent: Gfid,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let mut steps = Vec::new();
    if intent.whiteout.is_some() && context.store.object(from_parent).is_ok() {
        let name = &intent.rename.from_name;
        let hidden = context.pointer_at(from_parent, name)?;
        let hidden = hidden.filter(|at| at.pointer.object == intent.object());
        steps.extend(hidden.map(|at| at.hidden_unlink_step(name)));
    }
    if intent.rename.how() == RenameMode::RenameExchange {
        context.ensure_staging_dir()?;
        steps.push(sync_step());
    }
    steps.push(intent.unlink_step());
    Ok(Planned::of_steps(steps, Vec::new()))
}

/// Adds the attributes of remote objects to the client's reply to a rename between replica sets.
/// They come from `arrived`, the destination set's reply. The renamed `object` is listed first.
fn add_remote_objects(planned: &mut Planned, object: Gfid, arrived: Answered) {
    planned.remote_objects = arrived.objects;
    planned
        .remote_objects
        .sort_by_key(|remote| remote.gfid != Some(object));
}

/// Builds the request that makes the destination replica set of a rename create the new directory
/// entry, and returns it with that set. `dentry` is the old entry, in this set.
fn destination_request(
    intent: &RenameIntent,
    dentry: &Dentry,
    context: &Context<'_>,
) -> Result<(SetIndex, Arrive), PlanError> {
    let (op, object) = (&intent.rename, intent.object());
    let to_parent = op.to_parent.unwrap_or_default();
    let others = context.others.as_ref().ok_or(FsError::Stale)?;
    let (layout, is_exchange) = (others.layout, op.how() == RenameMode::RenameExchange);
    let SetIndex(to_set) = SetIndex::from_home(op.to_home).unwrap_or(layout.home_of(to_parent));
    let new = (intent.new_pointer(), intent.new_link(SetIndex(to_set)));
    let target_home = |at: &PointerEntry| RemoteObject::of(&at.pointer).home_set(layout);
    let (file_type, (pointer, remote_name)) = match dentry {
        // If the destination is the object's home set, it renames the object from its current name
        // there. A directory cannot have a second link, so its pointer moves unchanged.
        Dentry::Remote(at) if at.is_dir() || is_exchange || target_home(at) == SetIndex(to_set) => {
            let remote_name = Bytes::copy_from_slice(&at.pointer.remote_name);
            (at.pointer.file_type, (at.pointer_id, remote_name))
        }
        Dentry::Remote(at) => (at.pointer.file_type, new),
        Dentry::Local(_, found) => (found.mode & libc::S_IFMT, new),
        Dentry::Absent => return Err(FsError::NotFound.into()),
    };
    let home = match dentry {
        Dentry::Remote(at) => at.pointer.home,
        Dentry::Local(..) => context.home_override(object),
        Dentry::Absent => None,
    };
    let how = match op.how() {
        how if is_noreplace(how) => RenameMode::RenameNoreplace,
        _ if is_exchange => RenameMode::RenameExchange,
        _ => RenameMode::RenameReplace,
    };
    let arrive = Arrive {
        home: SetIndex::to_home(home),
        parent: Some(to_parent),
        name: op.to_name.clone(),
        gfid: Some(object),
        file_type,
        pointer: Some(pointer),
        away: remote_name,
        how: how.into(),
        replaces: op.replaces,
        intent: intent.attempt.map(|_| intent.record_gfid()),
        intent_set: others.this,
        project: context.departing_project(op)?,
        lock_owner: op.lock_owner,
    };
    Ok((SetIndex(to_set), arrive))
}

/// Plans removing the old entry of a rename, once another replica set has created the new entry. If
/// the renamed object is a directory stored here, it is not unlinked but moved into the internal
/// directory [`Gfid::REMOTE`] as `remote_name`.
fn remove_source_entry(
    intent: &RenameIntent,
    whiteout: Option<Whiteout>,
    dentry: Dentry,
    remote_name: Bytes,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let (op, object) = (&intent.rename, intent.object());
    let from_parent = op.from_parent.unwrap_or_default();
    let rename = |from: (Gfid, Bytes), gfid, to: (Gfid, Bytes)| RenameStep {
        from_parent: Some(from.0),
        from_name: from.1,
        gfid: Some(gfid),
        to_parent: Some(to.0),
        to_name: to.1,
        ..RenameStep::default()
    };
    let old_entry = (from_parent, op.from_name.clone());
    let project = context.store.object(from_parent)?.project;
    Ok(
        match (dentry, whiteout.map(|it| Whiteout { project, ..it })) {
            (Dentry::Absent, _) => return Err(FsError::NotFound.into()),
            (Dentry::Remote(at), whiteout) => {
                // A whiteout hides the pointer before that is removed.
                let mut steps = Vec::from_iter(whiteout.map(|it| it.create_step(&op.from_name)));
                steps.push(at.unlink_step(&op.from_name));
                let mut planned = Planned::of_steps(steps, vec![from_parent]);
                planned.commit_step = 0;
                planned.removed_pointers.extend(at.deferred_unlink());
                planned
            }
            // The directory stays in this set as the target of the destination set's pointer.
            (Dentry::Local(_, found), whiteout) if found.is_dir() => {
                let mut step = rename(
                    old_entry,
                    object,
                    (context.ensure_link_dir(&remote_name)?, remote_name),
                );
                step.moves_directory = true;
                whiteout.inspect(|it| it.add_to(&mut step));
                Planned::disk(Step::Rename(step), vec![from_parent])
            }
            (Dentry::Local(_, found), None) => {
                unlink_local(from_parent, &op.from_name, object, found, context)
            }
            // The whiteout is staged, and then replaces the file's old link.
            (Dentry::Local(_, found), Some(whiteout)) => {
                let (parent, name) = (
                    Gfid::STAGED_POINTERS,
                    Bytes::from(whiteout.gfid.to_string()),
                );
                if lookup(context.store, parent, &name)?.is_none() {
                    context.ensure_staging_dir()?;
                    let staged = Whiteout { parent, ..whiteout }.create_step(&name);
                    return Err(Prerequisite::Local(vec![staged]).into());
                }
                let step = RenameStep {
                    replaced: Some(object),
                    replaced_orphan: found.nlink <= 1 && context.is_open(object),
                    replaced_keeps_links: found.nlink > 1,
                    ..rename((parent, name), whiteout.gfid, old_entry)
                };
                Planned::disk(Step::Rename(step), vec![object, from_parent])
            }
        },
    )
}

impl Context<'_> {
    /// Returns the replica set that the rename `op` must ask to create its new entry, or `None` if
    /// that is this set.
    pub fn destination_set(&self, op: &Rename) -> Option<SetIndex> {
        let (others, to_parent) = (self.others?, op.to_parent.or(self.previous)?);
        let expected = SetIndex::from_home(op.to_home).filter(|_| to_parent != Gfid::ROOT);
        let expected = expected.unwrap_or_else(|| others.layout.home_of(to_parent));
        let is_served = || !matches!(self.object(to_parent), Err(PlanError::Refused(_)));
        let is_here = expected.0 == others.this
            || is_internal(to_parent)
            || others.layout.moves_directories() && is_served();
        (!is_here).then_some(expected)
    }

    pub(super) fn ensure_intent_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir("leaving", Gfid::RENAME_INTENTS)
    }

    /// Checks that the staging directory exists. If not, returns a `Prerequisite` error, which
    /// makes the caller create it and plan again. A rename from another replica set prepares its
    /// new entry there.
    pub(in crate::plan) fn ensure_staging_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir("arriving", Gfid::STAGED_POINTERS)
    }
}
