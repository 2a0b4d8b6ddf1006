//! Plans renames of pointers, which are directory entries whose object is in another replica set.

use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LinkStep, Object, Rename, RenameMode, RenameStep, UnlinkStep};

use super::ask::Target;
use super::context::is_dir;
use super::elsewhere::{At, First, Held};
use super::unlink::{check_empty, remove_there, rmdir_own, unlink_own};
use super::{Context, Decides, Plan, PlanError, Planned, Work};

/// Plans renaming the pointer `at` within this replica set, replacing any existing destination
/// entry if `how` allows it.
pub(super) fn move_pointer(
    op: &Rename,
    how: RenameMode,
    (from_parent, to_parent): (Gfid, Gfid),
    at: &At,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    if op.gfid.is_some_and(|meant| meant != at.pointer.object) {
        return Err(FsError::Stale.into());
    }
    check_how(how)?;
    let is_same_name = (from_parent, &op.from_name) == (to_parent, &op.to_name);
    let mut planned = match context.held(to_parent, &op.to_name)? {
        Held::There(_) if is_same_name => Planned::nothing(Vec::new()),
        Held::Nothing => {
            let to = (to_parent, context.pointer_folder(to_parent)?);
            rename(op, at, to, None, context)
        }
        Held::There(old) if old.number == at.number => {
            // An interrupted rename already replaced a local object; only the old entry is left to
            // remove.
            Planned::disk(old_name(op, at), Vec::new())
        }
        Held::There(old) => {
            check_replaced(op, how, &old, at.is_dir(), context)?;
            if old.pointer.object == at.pointer.object {
                // Both names link to the same object: POSIX requires a no-op.
                Planned::nothing(Vec::new())
            } else {
                let mut planned = rename(op, at, (to_parent, old.folder), Some(&old), context);
                planned.leaves.extend(old.left());
                planned
            }
        }
        // Both names link to the same object. The pointer dates from when it was in another set.
        Held::Here(gfid, _) if gfid == at.pointer.object => match how {
            RenameMode::RenameNoreplace => return Err(FsError::Exists.into()),
            _ => Planned::nothing(Vec::new()),
        },
        Held::Here(gfid, object) => {
            let to = (to_parent, gfid, object);
            replace_own(op, how, at, to, context)?
        }
    };
    let is_renamed = planned.work != Work::Nothing && !at.is_dir();
    planned.renamed = is_renamed.then(|| Target::of(&at.pointer));
    planned.touched.extend([from_parent, to_parent]);
    planned.told.insert(0, at.object());
    Ok(planned.into())
}

/// Fails with EXDEV for exchange and whiteout renames, which are unsupported if another replica set
/// is involved.
pub(super) fn check_how(how: RenameMode) -> Result<(), PlanError> {
    match how {
        RenameMode::RenameReplace | RenameMode::RenameNoreplace => Ok(()),
        RenameMode::RenameExchange
        | RenameMode::RenameWhiteout
        | RenameMode::RenameWhiteoutNoreplace => Err(FsError::CrossDevice.into()),
    }
}

/// Checks that a rename may replace the destination pointer `old`. If its target is a directory,
/// removes that directory in its home set after all other checks.
pub(super) fn check_replaced(
    op: &Rename,
    how: RenameMode,
    old: &At,
    source_is_dir: bool,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    if how == RenameMode::RenameNoreplace {
        context.clear_if_gone(old, &op.to_name)?;
        return Err(FsError::Exists.into());
    }
    check_types(source_is_dir, old.is_dir())?;
    match old.is_dir() {
        true => remove_there(old, context),
        false => Ok(()),
    }
}

fn check_types(source_is_dir: bool, target_is_dir: bool) -> Result<(), PlanError> {
    match (source_is_dir, target_is_dir) {
        (true, false) => Err(FsError::NotDirectory.into()),
        (false, true) => Err(FsError::IsDirectory.into()),
        _ => Ok(()),
    }
}

fn rename(
    op: &Rename,
    at: &At,
    (to_parent, to): (Gfid, Gfid),
    replaced: Option<&At>,
    context: &Context<'_>,
) -> Planned {
    let step = RenameStep {
        from_parent: Some(at.folder),
        from_name: op.from_name.clone(),
        gfid: Some(at.number),
        to_parent: Some(to),
        to_name: op.to_name.clone(),
        replaced: replaced.map(|old| old.number),
        // The replaced pointer's target is unlinked once this step is durable.
        replaced_orphan: replaced.is_some_and(At::is_owed),
        how: RenameMode::RenameReplace.into(),
        from_shown_in: at.shown_in,
        to_shown_in: context.shown_in(to_parent),
        ..RenameStep::default()
    };
    Planned::disk(Step::Rename(step), Vec::new())
}

/// Returns the step that removes a renamed pointer's old link, once its new link exists.
fn old_name(op: &Rename, at: &At) -> Step {
    Step::Unlink(UnlinkStep {
        parent: Some(at.folder),
        name: op.from_name.clone(),
        gfid: Some(at.number),
        shown_in: at.shown_in,
        ..UnlinkStep::default()
    })
}

/// Plans renaming the pointer `at` over a local object.
///
/// The pointer is first linked under the new name, hidden behind the object. Removing the object
/// then reveals the pointer atomically. The old link is removed last.
fn replace_own(
    op: &Rename,
    how: RenameMode,
    at: &At,
    (to_parent, gfid, object): (Gfid, Gfid, Object),
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    if how == RenameMode::RenameNoreplace {
        return Err(FsError::Exists.into());
    }
    check_types(at.is_dir(), is_dir(&object))?;
    if is_dir(&object) {
        check_empty(gfid, context)?;
    }
    match context.pointer_at(to_parent, &op.to_name)? {
        Some(behind) if behind.number == at.number => {}
        Some(other) => return Err(First::Here(Box::new(other.hidden_removal(&op.to_name))).into()),
        None => {
            let link = LinkStep {
                gfid: Some(at.number),
                parent: Some(context.pointer_folder(to_parent)?),
                name: op.to_name.clone(),
                ..LinkStep::default()
            };
            return Err(First::Here(Box::new(Step::Link(link))).into());
        }
    }
    let mut planned = match is_dir(&object) {
        true => rmdir_own(to_parent, &op.to_name, gfid, object),
        false => unlink_own(to_parent, &op.to_name, gfid, object, context),
    };
    planned.then.push(old_name(op, at));
    planned.decides = Decides::Last;
    Ok(planned)
}
