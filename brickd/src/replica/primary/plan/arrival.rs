//! A name moves to a directory of another replica set: the part of the set that gets the new name. See
//! [`super::departure`].
//!
//! As a rule the new name is a pointer. If it is taken, the pointer is first made in the folder
//! [`Gfid::ARRIVING`], and then takes the place of what is there. An object that lives in this set gets the
//! name itself.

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

/// Gives an object of another directory a name here.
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
        // Each waits for the other when two names change places: the other set is to try again.
        Err(PlanError::First(first)) if matches!(*first, First::EndMove(_)) => {
            refused(FsError::Again, waits.as_ref(), context)?
        }
        Err(PlanError::Refused(error)) => refused(error, waits.as_ref(), context)?,
        other => return other,
    };
    planned.touched.retain(|gfid| !is_hidden(*gfid));
    Ok(planned.into())
}

/// A rename that completes late replaces only the object that its caller saw.
fn check_expected(op: &Arrive, holds: Option<Gfid>) -> Result<(), FsError> {
    let is_other = holds.is_some() && holds != op.gfid && holds != op.replaces;
    match is_other && op.replaces.is_some() && op.how() == RenameMode::RenameReplace {
        true => Err(FsError::Stale),
        false => Ok(()),
    }
}

/// What was made ready is taken away again. First the object loses the name that it has for it: a pointer
/// that is removed and not yet let go has arrived.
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

/// An object of this set, that was kept for a pointer of another one, gets a name of its own.
fn take_back(op: &Arrive, object: Gfid, context: &Context<'_>) -> Result<Plan, PlanError> {
    let kept = lookup(context.store, Gfid::AWAY, &op.away)?;
    if kept.is_none_or(|kept| kept.gfid != Some(object)) {
        // It has gone to another set, and the one that asks does not know yet.
        context.object(object)?;
        // It has arrived, or else is about to be kept.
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
        // It has arrived: the answer was lost.
        return Ok(Planned::nothing(Vec::new()).created().into());
    }
    let parent = context.named(op.parent)?;
    context.check_new_name(parent, &op.name)?;
    context.directory(parent)?;
    let there = context.held(parent, &op.name)?;
    let holds = there.object();
    // A pointer that is behind its target already has begun to replace it.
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

/// The pointer that is ready takes the place of what has the name.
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
        // The name leads to the object since a moment.
        let mut planned = refused(FsError::Exists, Some(waits), context)?;
        planned.answer = Planned::nothing(Vec::new()).answer;
        return Ok(planned.into());
    }
    Ok(planned.created().into())
}
