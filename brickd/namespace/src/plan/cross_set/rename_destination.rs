//! The destination side of a rename between directories in different replica sets. See
//! [`super::rename_source`] for the protocol.
//!
//! The new entry is prepared as a pointer in [`Gfid::STAGED_POINTERS`]. If the renamed object is stored
//! in this set, its link under [`Gfid::REMOTE`] is used instead. The set then records its decision, and
//! commits by moving the prepared link to the new name.

use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Arrive, Object, Rename, RenameMode, UnlinkStep};

use super::remote::{
    Dentry, PointerEntry, Prerequisite, hidden_pointer_removal, is_dir_mode, is_internal,
};
use super::remote_request::{RemoteObject, RemoteRequest};
use super::rename_decision::{Decision, Verdict, refusal_for, symlink};
use super::rename_pointer::move_pointer;
use crate::plan::context::{METADATA_BYTES, lookup};
use crate::plan::{Context, Plan, PlanError, Planned, PlannedReply, Work};

/// One request for a new entry, and what earlier attempts have prepared.
struct Arrival<'a> {
    op: &'a Arrive,
    object: Gfid,
    pointer_id: Gfid,
    /// Whether the object is stored in this set.
    is_local: bool,
    staged_name: Bytes,
    staged: Option<PointerEntry>,
    context: &'a Context<'a>,
}

/// Plans the destination half of a rename between replica sets: creates the new directory entry in
/// this set. If the rename is refused, undoes its preparation. Fails with EAGAIN instead of waiting
/// for another unfinished rename, which could deadlock.
pub(in crate::plan) fn plan_destination(
    op: &Arrive,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let object = context.gfid_or_previous(op.gfid)?;
    let (pointer_id, decision) = (context.gfid_or_previous(op.pointer)?, Decision::of(op));
    let staged_name = decision.map_or_else(|| pointer_id.to_string().into(), Decision::name);
    let arrival = Arrival {
        op,
        object,
        pointer_id,
        is_local: context.has_home_here(object, op.home),
        staged: context.pointer_in(Gfid::STAGED_POINTERS, &staged_name)?,
        staged_name,
        context,
    };
    let mut plan = match decision {
        Some(decision) => arrival.decide(decision)?,
        None => arrival.plan_without_decision()?,
    };
    if let Plan::Ready(planned) = &mut plan {
        planned.touched.retain(|gfid| !is_internal(*gfid));
        // The reply cache would report a replacing rename as a no-op.
        planned.commit_step = usize::MAX;
    }
    Ok(plan)
}

impl Arrival<'_> {
    fn decide(&self, decision: Decision) -> Result<Plan, PlanError> {
        let (context, recorded) = (self.context, decision.verdict(self.context)?);
        let prepared_in = if self.is_local {
            Gfid::link_dir_of(&self.op.away)
        } else {
            Gfid::STAGED_POINTERS
        };
        let durably = |mut planned: Box<Planned>, directory| {
            planned.dir_to_sync.get_or_insert(directory);
            Ok(planned.into())
        };
        // Only the transmission that records a verdict has queried the intent.
        let mut replies = context.others.iter().flat_map(|others| others.replies);
        let is_repeated = !replies.any(|(sent, _)| matches!(sent, RemoteRequest::Stat(..)));
        match recorded {
            // The source set may have learned the object's new home since, and must start over.
            Some(Verdict::Refused(FsError::Stale)) if is_repeated => {
                return durably(self.refuse(FsError::Again)?, Gfid::DECISIONS);
            }
            Some(Verdict::Refused(error)) => return durably(self.refuse(error)?, Gfid::DECISIONS),
            Some(Verdict::SameObject) => return durably(self.roll_back()?, Gfid::DECISIONS),
            Some(Verdict::Accepted) if self.staged.is_none() && !self.has_remote_link()? => {
                return durably(Planned::nothing(Vec::new()).created(), prepared_in);
            }
            Some(Verdict::Accepted) | None => decision.begin(context)?,
        }
        let verdict = match self.commit() {
            Ok(Plan::Ready(planned)) if planned.work == Work::Nothing => Verdict::SameObject,
            Ok(Plan::Ready(planned)) if recorded.is_some() => {
                return durably(planned.created(), prepared_in);
            }
            Ok(Plan::Ready(_)) => Verdict::Accepted,
            Ok(unfinished) => return Ok(unfinished),
            Err(error) => Verdict::Refused(refusal_for(error)?),
        };
        decision.record(verdict, context)
    }

    /// Plans the destination half of a rename whose intent has no attempt number, so that the
    /// request does not name it. A duplicate is recognized only by the entry that it has created.
    ///
    /// Such intents are stored on bricks, and the previous release still writes them while it does
    /// not know the level of a peer.
    fn plan_without_decision(&self) -> Result<Plan, PlanError> {
        let is_aborting = self
            .staged
            .as_ref()
            .is_some_and(|it| has_unlinked(it, self.context));
        let plan = match self.looks_committed() {
            Ok(true) => return Ok(Planned::nothing(Vec::new()).created().into()),
            other => other.and_then(|_| self.commit()),
        };
        Ok(match plan {
            Err(PlanError::Refused(error)) => self.refuse(error)?.into(),
            Ok(Plan::Ready(planned)) if planned.work == Work::Nothing => self.roll_back()?.into(),
            // The obstacle is gone, but so is the staged pointer's link. The source set starts over.
            Ok(_) | Err(PlanError::Prerequisite(_)) if is_aborting => {
                self.refuse(FsError::Again)?.into()
            }
            Ok(Plan::Ready(planned)) => planned.created().into(),
            Ok(unfinished) => unfinished,
            Err(error) => self.refuse(refusal_for(error)?)?.into(),
        })
    }

    fn looks_committed(&self) -> Result<bool, PlanError> {
        let Arrival {
            op,
            object,
            context,
            ..
        } = *self;
        if !self.is_local {
            return Ok(self.staged.is_none() && context.has_pointer(self.pointer_id)?);
        }
        if self.has_remote_link()? {
            return Ok(false);
        }
        if context.store.object(object).is_ok() {
            // The rename that created the source's pointer may have yet to move the object to `REMOTE`.
            let pending = context.rename_intent(object)?;
            return Ok(pending.is_none_or(|intent| intent.new_pointer() != self.pointer_id));
        }
        // The file may have migrated from its new name since.
        let entry = context.pointer_at(op.parent.unwrap_or_default(), &op.name)?;
        Ok(entry.is_some_and(|at| at.pointer.object == object)
            && context.forwarding_record(object)?.is_none())
    }

    /// Returns whether the renamed object is stored in this replica set, and has the internal link
    /// to which the rename's old directory entry points.
    fn has_remote_link(&self) -> Result<bool, PlanError> {
        if !self.is_local {
            return Ok(false);
        }
        let link = lookup(
            self.context.store,
            Gfid::link_dir_of(&self.op.away),
            &self.op.away,
        )?;
        // A cutover holds the link until it sees the rename intent and aborts.
        match self.context.check_not_migrating(self.object) {
            Err(frozen @ PlanError::Frozen(_)) => Err(frozen),
            Ok(()) | Err(_) => Ok(link.is_some_and(|it| it.gfid == Some(self.object))),
        }
    }

    /// Plans the final step of a rename from another replica set: moves the link that was prepared
    /// for the object to the destination name. The plan is empty if that name already links to the
    /// object.
    fn commit(&self) -> Result<Plan, PlanError> {
        // The leftover intent of a rename out of this set would move the new entry away again.
        self.context.check_no_pending_rename(self.object)?;
        self.context.check_arrival_project(self.op)?;
        if let Some(error) = self.context.others.and_then(|it| it.declined) {
            return Err(error.into());
        }
        match (self.is_local, &self.staged) {
            (true, None) => self.move_remote_link(),
            // The object has migrated since the pointer was staged. The source set starts over.
            (true, Some(_)) => Err(FsError::Again.into()),
            (false, _) => self.move_staged_pointer(),
        }
    }

    fn move_remote_link(&self) -> Result<Plan, PlanError> {
        let Arrival {
            op,
            object,
            context,
            ..
        } = *self;
        if !self.has_remote_link()? {
            // The object has migrated, and the source set does not know yet.
            return Err(FsError::Stale.into());
        }
        let dentry = context.dentry(context.gfid_or_previous(op.parent)?, &op.name)?;
        check_replaced_object(op, dentry.object())?;
        context.abort_forwarding_first(object)?;
        let rename = Rename {
            from_parent: Some(Gfid::link_dir_of(&op.away)),
            from_name: op.away.clone(),
            gfid: Some(object),
            to_parent: op.parent,
            to_name: op.name.clone(),
            how: op.how,
            to_home: SetIndex::to_home(context.others.map(|it| SetIndex(it.this))),
            ..Rename::default()
        };
        crate::plan::rename::rename(&rename, context)
    }

    /// Plans moving the new cross-set entry from the staging directory to the rename's destination
    /// name. If it has not been prepared there yet, returns a `Prerequisite` error, which makes the
    /// caller create it and plan again.
    fn move_staged_pointer(&self) -> Result<Plan, PlanError> {
        let Arrival {
            op,
            object,
            context,
            ..
        } = *self;
        let parent = context.gfid_or_previous(op.parent)?;
        context.check_new_name(parent, &op.name)?;
        context.directory(parent)?;
        let dentry = context.dentry(parent, &op.name)?;
        check_replaced_object(op, dentry.object())?;
        if let Some(existing) = dentry.object() {
            context.check_no_pending_rename(existing)?;
            if existing == object && self.staged.is_none() {
                return Ok(Planned::nothing(Vec::new()).into());
            }
            if op.how() == RenameMode::RenameNoreplace && self.staged.is_none() {
                if let Dentry::Remote(at) = &dentry {
                    context.clear_if_dangling(at, &op.name)?;
                }
                return Err(FsError::Exists.into());
            }
        }
        let (staged, linked) = self.staged_pointer()?;
        let rename = Rename {
            from_parent: Some(Gfid::POINTERS),
            from_name: self.staged_name.clone(),
            to_parent: Some(parent),
            to_name: op.name.clone(),
            how: op.how,
            ..Rename::default()
        };
        let mut plan = move_pointer(&rename, op.how(), (Gfid::POINTERS, parent), staged, context)?;
        if let Plan::Ready(planned) = &mut plan {
            // The source set invalidates the old name.
            planned.renamed.clear();
            planned.remote_objects[0] = linked.unwrap_or(staged.object());
        }
        Ok(plan)
    }

    /// Returns the rename's new cross-set entry, which waits in the staging directory, and the
    /// attributes of its target unless that is a directory. Returns a `Prerequisite` error if the
    /// caller must first add the target's link or create the entry, and then plan again.
    fn staged_pointer(&self) -> Result<(&PointerEntry, Option<Object>), PlanError> {
        let Arrival {
            op,
            object,
            context,
            ..
        } = *self;
        let pointer = Pointer {
            object,
            file_type: op.file_type,
            remote_name: op.away.to_vec(),
            home: SetIndex::from_home(op.home),
        };
        match &self.staged {
            Some(staged) if staged.pointer == pointer => {}
            None if !context.has_pointer(self.pointer_id)? => {
                context.check_space(METADATA_BYTES, 1)?
            }
            // The object has migrated, or another operation has yet to remove a copy of the pointer.
            Some(_) | None => return Err(FsError::Again.into()),
        }
        // A staged pointer needs this too: an interrupted rollback may have removed its link.
        let link = RemoteRequest::Link {
            target: RemoteObject::of(&pointer),
            away: op.away.clone(),
            unnamed: false,
        };
        let linked = match is_dir_mode(op.file_type) {
            true => None,
            false => context.remote_reply(link)?.objects.first().copied(),
        };
        if let Some(staged) = &self.staged {
            return Ok((staged, linked));
        }
        context.ensure_staging_dir()?;
        let stage = symlink(
            Gfid::STAGED_POINTERS,
            self.staged_name.clone(),
            self.pointer_id,
            pointer.to_text(),
        );
        Err(Prerequisite::Local(vec![stage]).into())
    }

    fn refuse(&self, error: FsError) -> Result<Box<Planned>, PlanError> {
        let mut planned = self.roll_back()?;
        if planned.work == Work::Nothing && self.op.intent.is_none() {
            return Err(error.into());
        }
        planned.reply = PlannedReply::Refused(error);
        Ok(planned)
    }

    /// Plans undoing the preparation of a rename: removes the new entry from the staging directory,
    /// if it is there. The link that the object's replica set has added for that entry is removed
    /// first.
    fn roll_back(&self) -> Result<Box<Planned>, PlanError> {
        let Arrival { op, context, .. } = *self;
        let Some(staged) = &self.staged else {
            return Ok(Planned::nothing(Vec::new()));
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
        let unlink = UnlinkStep {
            parent: Some(Gfid::STAGED_POINTERS),
            name: self.staged_name.clone(),
            gfid: Some(staged.pointer_id),
            ..UnlinkStep::default()
        };
        let mut planned = Planned::disk(Step::Unlink(unlink), Vec::new());
        // The source set drops its intent after this reply, and would never remove the pointer again.
        planned.dir_to_sync = Some(Gfid::STAGED_POINTERS);
        Ok(planned)
    }
}

/// Returns whether this operation has already asked another replica set to remove the link that
/// belongs to `staged`, the new directory entry prepared for a rename.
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
    if let Some(target) = existing.filter(|_| existing == op.replaces) {
        Site::RenameTarget.record(target);
    }
    let is_other = existing.is_some() && existing != op.gfid && existing != op.replaces;
    match is_other && op.replaces.is_some() && op.how() == RenameMode::RenameReplace {
        true => Err(FsError::Stale),
        false => Ok(()),
    }
}
