//! Plans renames of pointers, which are directory entries whose object is in another replica set.

use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LinkStep, Object, Rename, RenameMode, RenameStep, UnlinkStep};

use super::context::is_dir;
use super::remote::{Dentry, PointerEntry, Prerequisite};
use super::remote_request::RemoteObject;
use super::unlink::{check_empty, rmdir_local, rmdir_remote, unlink_local};
use super::{CommitPoint, Context, Plan, PlanError, Planned, Work};

/// Plans renaming the entry `at`. The entry and both directories are in this replica set; the
/// object is in another. Replaces an existing destination if `how` allows it, and changes nothing
/// if both names link to the same object. Fails with EXDEV for exchange and whiteout renames.
pub(super) fn move_pointer(
    op: &Rename,
    how: RenameMode,
    (from_parent, to_parent): (Gfid, Gfid),
    at: &PointerEntry,
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    if op
        .gfid
        .is_some_and(|expected| expected != at.pointer.object)
    {
        return Err(FsError::Stale.into());
    }
    check_cross_set_mode(how)?;
    let is_same_name = (from_parent, &op.from_name) == (to_parent, &op.to_name);
    let mut planned = match context.dentry(to_parent, &op.to_name)? {
        Dentry::Remote(_) if is_same_name => Planned::nothing(Vec::new()),
        Dentry::Absent => {
            let to = (to_parent, context.ensure_pointer_dir(to_parent)?);
            rename(op, at, to, None, context)
        }
        Dentry::Remote(old) if old.pointer_id == at.pointer_id => {
            // An interrupted rename already replaced a local object; only the old entry is left to
            // remove.
            Planned::disk(unlink_old_name(op, at), Vec::new())
        }
        Dentry::Remote(old) => {
            check_replaced(op, how, &old, at.is_dir(), context)?;
            if old.pointer.object == at.pointer.object {
                // Both names link to the same object: POSIX requires a no-op.
                Planned::nothing(Vec::new())
            } else {
                let mut planned = rename(op, at, (to_parent, old.dir), Some(&old), context);
                planned.removed_pointers.extend(old.deferred_unlink());
                planned
            }
        }
        // Both names link to the same object. The pointer dates from when it was in another set.
        Dentry::Local(gfid, _) if gfid == at.pointer.object => match how {
            RenameMode::RenameNoreplace => return Err(FsError::Exists.into()),
            _ => Planned::nothing(Vec::new()),
        },
        Dentry::Local(gfid, object) => {
            let to = (to_parent, gfid, object);
            replace_local(op, how, at, to, context)?
        }
    };
    let is_renamed = planned.work != Work::Nothing && !at.is_dir();
    planned
        .renamed
        .extend(is_renamed.then(|| RemoteObject::of(&at.pointer)));
    planned.touched.extend([from_parent, to_parent]);
    planned.remote_objects.insert(0, at.object());
    Ok(planned.into())
}

/// Fails with EXDEV for exchange and whiteout renames, which are unsupported if another replica set
/// is involved.
pub(super) fn check_cross_set_mode(how: RenameMode) -> Result<(), PlanError> {
    match how {
        RenameMode::RenameReplace | RenameMode::RenameNoreplace => Ok(()),
        RenameMode::RenameExchange
        | RenameMode::RenameWhiteout
        | RenameMode::RenameWhiteoutNoreplace => Err(FsError::CrossDevice.into()),
    }
}

/// Checks that a rename may overwrite its destination entry `old`, whose file or directory is
/// stored in another replica set. The file types must be compatible. A destination directory is
/// first removed from that other set.
///
/// With `RENAME_NOREPLACE`, fails with EEXIST. If the destination's object no longer exists, the
/// error instead tells the caller to unlink `old` and retry.
pub(super) fn check_replaced(
    op: &Rename,
    how: RenameMode,
    old: &PointerEntry,
    source_is_dir: bool,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    if how == RenameMode::RenameNoreplace {
        context.clear_if_dangling(old, &op.to_name)?;
        return Err(FsError::Exists.into());
    }
    check_types(source_is_dir, old.is_dir())?;
    match old.is_dir() {
        true => rmdir_remote(old, context),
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
    at: &PointerEntry,
    (to_parent, to): (Gfid, Gfid),
    replaced: Option<&PointerEntry>,
    context: &Context<'_>,
) -> Planned {
    let step = RenameStep {
        from_parent: Some(at.dir),
        from_name: op.from_name.clone(),
        gfid: Some(at.pointer_id),
        to_parent: Some(to),
        to_name: op.to_name.clone(),
        replaced: replaced.map(|old| old.pointer_id),
        // The replaced pointer's target is unlinked once this step is durable.
        replaced_orphan: replaced.is_some_and(PointerEntry::needs_deferred_unlink),
        how: RenameMode::RenameReplace.into(),
        from_shown_in: at.shown_in,
        to_shown_in: context.directory_to_timestamp(to_parent),
        ..RenameStep::default()
    };
    Planned::disk(Step::Rename(step), Vec::new())
}

/// Returns the step that removes the old name of the entry `at`, once a rename has linked it under
/// the new name. The entry is in this replica set; its object is in another.
fn unlink_old_name(op: &Rename, at: &PointerEntry) -> Step {
    Step::Unlink(UnlinkStep {
        parent: Some(at.dir),
        name: op.from_name.clone(),
        gfid: Some(at.pointer_id),
        shown_in: at.shown_in,
        ..UnlinkStep::default()
    })
}

/// Plans a rename whose source file or directory is stored in another replica set, and whose
/// existing destination is stored in this set. `at` is the source's directory entry.
///
/// To replace the destination atomically, the rename takes three steps:
/// 1. Link `at` under the destination name, where lookups still find the old destination. If this
///    link is missing, returns a `Prerequisite` error that makes the caller create it.
/// 2. Remove the old destination, so that lookups find the source.
/// 3. Remove the source's old name.
fn replace_local(
    op: &Rename,
    how: RenameMode,
    at: &PointerEntry,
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
        Some(behind) if behind.pointer_id == at.pointer_id => {}
        Some(other) => {
            return Err(
                Prerequisite::Local(Box::new(other.hidden_unlink_step(&op.to_name))).into(),
            );
        }
        None => {
            let link = LinkStep {
                gfid: Some(at.pointer_id),
                parent: Some(context.ensure_pointer_dir(to_parent)?),
                name: op.to_name.clone(),
                ..LinkStep::default()
            };
            return Err(Prerequisite::Local(Box::new(Step::Link(link))).into());
        }
    }
    let mut planned = match is_dir(&object) {
        true => rmdir_local(to_parent, &op.to_name, gfid, object),
        false => unlink_local(to_parent, &op.to_name, gfid, object, context),
    };
    planned.next_steps.push(unlink_old_name(op, at));
    planned.commit_point = CommitPoint::Last;
    Ok(planned)
}
