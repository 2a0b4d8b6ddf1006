//! `RENAME_EXCHANGE` between directories in different replica sets.
//!
//! Both entries are detached first, so the two sets only swap two pointers:
//!
//! 1. The source set durably writes a rename intent (`rename_source.rs`), and sends its pointer.
//! 2. The destination set stages that pointer in [`Gfid::DECISIONS`], and exchanges it with its own.
//!    This is the commit point.
//! 3. The source set durably replaces its pointer with the one from the reply, and removes the intent.
//!
//! The old pointer then stays in `DECISIONS` as the destination's decision (`rename_decision.rs`).

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Arrive, FsyncStep, Object, RenameMode, RenameStep, result};

use super::remote::{Dentry, PointerEntry, Prerequisite, read_pointer};
use super::remote_request::RemoteObject;
use super::rename_decision::{Decision, Verdict, refusal_for, symlink};
use crate::plan::context::{METADATA_BYTES, gfid_of, lookup};
use crate::plan::{Context, PlanError, Planned, PlannedReply};

impl Context<'_> {
    /// Returns the entry `name` in `parent` as a pointer (a symlink that locates an object in any
    /// replica set). For an ordinary entry, returns a `Prerequisite` error, which makes the caller
    /// convert it and plan again. Fails with EAGAIN if that symlink has a second hard link.
    pub(in crate::plan) fn detached(
        &self,
        parent: Gfid,
        name: &Bytes,
    ) -> Result<PointerEntry, PlanError> {
        match self.dentry(parent, name)? {
            Dentry::Absent => Err(FsError::NotFound.into()),
            Dentry::Remote(at) if at.is_last_link => Ok(at),
            Dentry::Remote(_) => Err(FsError::Again.into()),
            Dentry::Local(_, object) => {
                Err(Prerequisite::Local(self.detach_for_rename((parent, name), &object)?.0).into())
            }
        }
    }
}

/// Plans the destination set's part of a `RENAME_EXCHANGE` between replica sets: swaps its entry
/// with the one that the source set has sent, or records a refusal. A repeated request gets the
/// recorded outcome.
pub(in crate::plan) fn decide(
    op: &Arrive,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let decision = Decision::of(op).ok_or(FsError::Invalid)?;
    let incoming = op.pointer.ok_or(FsError::Invalid)?;
    let found = lookup(context.store, Gfid::DECISIONS, &decision.name())?;
    let recorded = found.as_ref().map(gfid_of).transpose()?;
    if let Some(id) = recorded.filter(|id| *id != incoming) {
        let mut planned = Planned::nothing(Vec::new());
        if let Some(pointer) = read_pointer(context.store, id)? {
            return Ok(exchanged(planned, id, &pointer));
        }
        let Some(Verdict::Refused(error)) = decision.verdict(context)? else {
            return Err(FsError::Io.into());
        };
        planned.reply = PlannedReply::Refused(error);
        planned.dir_to_sync = Some(Gfid::DECISIONS);
        return Ok(planned);
    }
    decision.begin(context)?;
    exchange(op, decision, recorded.is_some(), context)
        .or_else(|error| decision.record(Verdict::Refused(refusal_for(error)?), context))
}

fn exchange(
    op: &Arrive,
    decision: Decision,
    is_staged: bool,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let parent = context.gfid_or_previous(op.parent)?;
    let incoming = op.pointer.ok_or(FsError::Invalid)?;
    let pointer = Pointer {
        object: op.gfid.ok_or(FsError::Invalid)?,
        file_type: op.file_type,
        remote_name: op.away.to_vec(),
        home: SetIndex::from_home(op.home),
    };
    context.directory(parent)?;
    context.check_arrival_project(op)?;
    let other = context.dentry(parent, &op.name)?.object();
    if Some(other.ok_or(FsError::NotFound)?) != op.replaces {
        return Err(FsError::Stale.into());
    }
    context.check_entry_locked(parent, other.unwrap_or_default(), op.lock_owner)?;
    for object in other.into_iter().chain([pointer.object]) {
        context.check_no_pending_rename(object)?;
    }
    let own = context.detached(parent, &op.name)?;
    context.clear_if_dangling(&own, &op.name)?;
    let mut steps = Vec::new();
    if !is_staged {
        if context.has_pointer(incoming)? {
            return Err(FsError::Again.into());
        }
        context.check_space(METADATA_BYTES, 1)?;
        steps.push(symlink(
            Gfid::DECISIONS,
            decision.name(),
            incoming,
            pointer.to_text(),
        ));
    }
    steps.push(Step::Rename(RenameStep {
        from_parent: Some(Gfid::DECISIONS),
        from_name: decision.name(),
        gfid: Some(incoming),
        to_parent: Some(own.dir),
        to_name: op.name.clone(),
        replaced: Some(own.pointer_id),
        how: RenameMode::RenameExchange.into(),
        to_shown_in: own.shown_in,
        ..RenameStep::default()
    }));
    let mut planned = Planned::of_steps(steps, vec![parent]);
    planned
        .renamed
        .extend((!own.is_dir()).then(|| RemoteObject::of(&own.pointer)));
    Ok(exchanged(planned, own.pointer_id, &own.pointer))
}

fn exchanged(mut planned: Box<Planned>, id: Gfid, pointer: &Pointer) -> Box<Planned> {
    planned.remote_objects = vec![Object {
        gfid: Some(id),
        elsewhere: true,
        ..Object::default()
    }];
    planned.dir_to_sync = Some(Gfid::DECISIONS);
    planned.with_result(result::Ok::Bytes(pointer.to_text().into()))
}

/// Plans the source set's last part of a `RENAME_EXCHANGE` between replica sets: replaces the
/// cross-set entry `own`, which is `name` in `parent`, with the entry in the destination set's
/// `reply`.
pub(in crate::plan) fn install(
    (parent, name): (Gfid, &Bytes),
    own: &PointerEntry,
    reply: &data::Result,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    // The exchange is committed, so nothing here may fail it.
    let wait = || PlanError::Frozen(Gfid::DECISIONS);
    let (Some(id), Some(result::Ok::Bytes(text))) =
        (reply.objects.first().and_then(|it| it.gfid), &reply.ok)
    else {
        return Err(wait());
    };
    let pointer = Pointer::from_text(text).ok_or_else(wait)?;
    let staged_name = Bytes::from(id.to_string());
    if lookup(context.store, Gfid::STAGED_POINTERS, &staged_name)?.is_none() {
        match context.has_pointer(id) {
            Ok(false) => {}
            Ok(true) | Err(PlanError::Refused(_)) => return Err(wait()),
            Err(error) => return Err(error),
        }
        context.ensure_staging_dir()?;
        let staged = symlink(Gfid::STAGED_POINTERS, staged_name, id, text.to_vec());
        return Err(Prerequisite::Local(vec![staged]).into());
    }
    let replace = Step::Rename(RenameStep {
        from_parent: Some(Gfid::STAGED_POINTERS),
        from_name: staged_name,
        gfid: Some(id),
        to_parent: Some(own.dir),
        to_name: name.clone(),
        replaced: Some(own.pointer_id),
        to_shown_in: own.shown_in,
        ..RenameStep::default()
    });
    let mut planned = Planned::disk(replace, vec![parent]);
    planned
        .renamed
        .extend((!own.is_dir()).then(|| RemoteObject::of(&own.pointer)));
    let other = Object {
        gfid: Some(pointer.object),
        mode: pointer.file_type,
        home: SetIndex::to_home(pointer.home),
        ..own.object()
    };
    planned.remote_objects = vec![own.object(), other];
    planned.remote_objects.extend(&reply.objects[1..]);
    Ok(planned)
}

/// Returns the fsync step that makes the entry received in a cross-set exchange durable. It must
/// precede the removal of the rename's intent record, after which the destination set forgets its
/// decision.
pub(in crate::plan) fn sync_step() -> Step {
    Step::Fsync(FsyncStep {
        gfid: Some(Gfid::STAGED_POINTERS),
        ..FsyncStep::default()
    })
}
