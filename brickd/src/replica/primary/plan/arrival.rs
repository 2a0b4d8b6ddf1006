//! The destination side of a rename between directories in different replica sets. See
//! [`super::departure`] for the protocol.
//!
//! The new entry is normally a pointer. If the name already exists, the pointer is first staged in
//! the directory [`Gfid::ARRIVING`] and then replaces the existing entry. If the renamed object is
//! stored in this set, it gets an ordinary directory entry instead.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Arrive, CreateStep, Rename, RenameMode, UnlinkStep};

use super::ask::{Ask, Target};
use super::context::{METADATA_BYTES, S_IFLNK, lookup};
use super::elsewhere::{At, First, Held, is_folder, is_hidden};
use super::pointers::move_pointer;
use super::{Answer, Context, Plan, PlanError, Planned, Work};

/// Plans the destination half of a cross-set rename: creates the new directory entry in this
/// replica set.
pub(super) fn arrive(op: &Arrive, context: &Context<'_>) -> Result<Plan, PlanError> {
    let object = context.named(op.gfid)?;
    let number = context.named(op.pointer)?;
    let waits = context.pointer_in(Gfid::ARRIVING, number.to_string().as_bytes())?;
    let plan = match context.lives_here(object, op.home) {
        true => take_back(op, object, context),
        false => point_here(op, object, number, waits.as_ref(), context),
    };
    let mut planned = match plan {
        Ok(Plan::Ready(planned)) => *planned,
        // Two opposing cross-set renames would deadlock, so make the source set retry.
        Err(PlanError::First(first)) if matches!(*first, First::EndMove(_)) => {
            refused(FsError::Again, waits.as_ref(), context)?
        }
        Err(PlanError::Refused(error)) => refused(error, waits.as_ref(), context)?,
        other => return other,
    };
    planned.touched.retain(|gfid| !is_hidden(*gfid));
    Ok(planned.into())
}

/// Fails with ESTALE if a delayed rename would replace an object other than the one its caller saw.
/// `holds` is the object currently at the destination name.
fn check_expected(op: &Arrive, holds: Option<Gfid>) -> Result<(), FsError> {
    let is_other = holds.is_some() && holds != op.gfid && holds != op.replaces;
    match is_other && op.replaces.is_some() && op.how() == RenameMode::RenameReplace {
        true => Err(FsError::Stale),
        false => Ok(()),
    }
}

/// Fails the rename with `error` and removes the staged pointer, if there is one.
///
/// The target's link in its home set is removed first, and not by a deferred unlink: a pointer that
/// is unlinked but not yet freed would be mistaken for a completed rename.
fn refused(
    error: FsError,
    waits: Option<&At>,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    let Some(waits) = waits else {
        return Err(error.into());
    };
    if waits.is_owed() {
        match context.told(Ask::LetGo(waits.pointer.clone())) {
            Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => {}
            other => drop(other?),
        }
    }
    let step = UnlinkStep {
        parent: Some(Gfid::ARRIVING),
        name: waits.number.to_string().into(),
        gfid: Some(waits.number),
        orphan: false,
        ..Default::default()
    };
    let mut planned = Planned::disk(Step::Unlink(step), Vec::new());
    planned.answer = Answer::Refused(error);
    Ok(planned)
}

/// Plans a cross-set rename whose object is stored in this set: moves it from [`Gfid::AWAY`] to the
/// destination directory.
fn take_back(op: &Arrive, object: Gfid, context: &Context<'_>) -> Result<Plan, PlanError> {
    let kept = lookup(context.store, Gfid::AWAY, &op.away)?;
    if kept.is_none_or(|kept| kept.gfid != Some(object)) {
        // ESTALE if the object has migrated and the source set does not know yet.
        context.object(object)?;
        // Either the rename is already done, or an earlier one has yet to move the object to
        // `AWAY`.
        context.check_stays(object)?;
        return Ok(Planned::nothing(vec![object]).created().into());
    }
    let there = context.held(context.named(op.parent)?, &op.name)?;
    check_expected(op, there.object())?;
    let rename = Rename {
        from_parent: Some(Gfid::AWAY),
        from_name: op.away.clone(),
        gfid: Some(object),
        to_parent: op.parent,
        to_name: op.name.clone(),
        how: op.how,
        ..Rename::default()
    };
    Ok(match super::rename::rename(&rename, context)? {
        Plan::Ready(planned) if planned.work != Work::Nothing => planned.created().into(),
        plan => plan,
    })
}

fn point_here(
    op: &Arrive,
    object: Gfid,
    number: Gfid,
    waits: Option<&At>,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    if waits.is_none() && context.object(number).is_ok() {
        // The rename is already done; its reply was lost.
        return Ok(Planned::nothing(Vec::new()).created().into());
    }
    let parent = context.named(op.parent)?;
    context.check_new_name(parent, &op.name)?;
    context.directory(parent)?;
    let there = context.held(parent, &op.name)?;
    let holds = there.object();
    // If our pointer is already hidden behind the existing entry, the replacement has begun.
    let has_begun = context
        .pointer_at(parent, &op.name)?
        .is_some_and(|at| at.number == number);
    if !has_begun {
        check_expected(op, holds)?;
    }
    if let Some(holds) = holds {
        context.check_stays(holds)?;
        if holds == object && waits.is_none() {
            return Ok(Planned::nothing(Vec::new()).into());
        }
        if op.how() == RenameMode::RenameNoreplace && waits.is_none() {
            if let Held::There(at) = &there {
                context.clear_if_gone(at, &op.name)?;
            }
            return Err(FsError::Exists.into());
        }
    }
    if let Some(waits) = waits {
        return replace(op, parent, waits, context);
    }
    context.check_space(METADATA_BYTES, 1)?;
    let mut told = Vec::new();
    let home = SetIndex::of_home(op.home);
    if !is_folder(op.file_type) {
        let name = Ask::Name {
            target: Target { object, home },
            away: op.away.clone(),
            unnamed: false,
        };
        told = context.told(name)?.objects;
    }
    let pointer = Pointer {
        object,
        file_type: op.file_type,
        away: op.away.to_vec(),
        home,
    };
    if holds.is_some() {
        context.arriving_folder()?;
        let ready = CreateStep {
            parent: Some(Gfid::ARRIVING),
            name: number.to_string().into(),
            gfid: Some(number),
            mode: S_IFLNK | 0o777,
            target: pointer.to_text().into(),
            ..CreateStep::default()
        };
        return Err(First::Here(Box::new(Step::Create(ready))).into());
    }
    let mut planned = context.point((parent, &op.name), number, &pointer)?;
    planned.told = told;
    let planned = planned.taking(METADATA_BYTES).making(1);
    Ok(planned.created().into())
}

/// Plans replacing the existing destination entry with the staged pointer.
fn replace(
    op: &Arrive,
    parent: Gfid,
    waits: &At,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    let rename = Rename {
        from_parent: Some(Gfid::POINTERS),
        from_name: Bytes::from(waits.number.to_string()),
        to_parent: Some(parent),
        to_name: op.name.clone(),
        how: op.how,
        ..Rename::default()
    };
    let how = op.how();
    let plan = move_pointer(&rename, how, (Gfid::POINTERS, parent), waits, context)?;
    let Plan::Ready(planned) = plan else {
        return Ok(plan);
    };
    if planned.work == Work::Nothing {
        // The destination name has just become a link to the same object.
        let mut planned = refused(FsError::Exists, Some(waits), context)?;
        planned.answer = Planned::nothing(Vec::new()).answer;
        return Ok(planned.into());
    }
    Ok(planned.created().into())
}
