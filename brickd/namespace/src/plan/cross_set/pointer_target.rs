//! Plans creating an object whose directory entry is in another replica set.

use mortar_common::name::QUARANTINE_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, MakeAway};

use crate::plan::context::{DIRECTORY_OBJECTS, METADATA_BYTES, lookup};
use crate::plan::{Context, PlanError, Planned};

/// Plans creating an object on behalf of another replica set, which holds its directory entry and
/// has validated the operation. Here the object is linked into a hidden directory, unless it
/// has no name. Idempotent, since an earlier reply may have been lost. Fails if the layout maps the
/// object elsewhere, unless it is migrating here.
pub(in crate::plan) fn create_pointer_target(
    op: &MakeAway,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let step = op.step.as_ref().ok_or(FsError::Invalid)?;
    let gfid = step.gfid.ok_or(FsError::Invalid)?;
    let is_draining = context.others.is_some_and(|it| it.migrations.is_draining());
    let is_quarantine = step.name.starts_with(QUARANTINE_DIR.as_bytes());
    if is_draining && !is_quarantine || !context.has_home_here(gfid, op.home) {
        // The client has an older layout. It retries the create in another set.
        return Err(FsError::SetDown.into());
    }
    let away = Gfid::link_dir_of(&step.name);
    let existing = match step.name.is_empty() {
        true => context.store.object(gfid).ok().filter(|it| it.nlink == 0),
        false => lookup(context.store, away, &step.name)?,
    };
    match existing {
        // The parent was tagged since the first transmission, and its scan finds no pointer yet.
        Some(there) if there.gfid == Some(gfid) && ![0, there.project].contains(&step.project) => {
            return Ok(Planned::disk(
                crate::plan::project::tag_step(gfid, step.project),
                vec![gfid],
            ));
        }
        Some(there) if there.gfid == Some(gfid) => return Ok(Planned::nothing(vec![gfid])),
        Some(_) => return Err(FsError::Exists.into()),
        None => {}
    }
    if context.store.object(gfid).is_ok() {
        // An earlier transmission chose another link name. The client retries with a new gfid.
        return Err(FsError::SetDown.into());
    }
    context.check_new_gfid((gfid, op.home), away, &step.name)?;
    context.check_space(METADATA_BYTES, DIRECTORY_OBJECTS)?;
    let created = CreateStep {
        parent: Some(context.ensure_link_dir(&step.name)?),
        open: false,
        opened_by: op.session,
        ..step.clone()
    };
    let planned = Planned::disk(Step::Create(created), vec![gfid]);
    Ok(planned
        .using_bytes(METADATA_BYTES)
        .using_inodes(DIRECTORY_OBJECTS))
}
