//! Plans renames of pointers, which are directory entries whose object is in another replica set.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LinkStep, Object, Rename, RenameMode, RenameStep, UnlinkStep};

use super::remote::{Dentry, PointerEntry, Prerequisite};
use super::remote_request::RemoteObject;
use crate::plan::unlink::{check_empty, rmdir_local, rmdir_remote, without_links};
use crate::plan::whiteout::Whiteout;
use crate::plan::{Context, Plan, PlanError, Planned, Work};

/// Plans renaming the entry `at`. The entry and both directories are in this replica set; the
/// object is in another. Replaces an existing destination if `how` allows it, and changes nothing
/// if both names link to the same object.
pub(in crate::plan) fn move_pointer(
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
    let whiteout = Whiteout::of(op, from_parent, context)?;
    let whiteout = whiteout.as_ref();
    let is_same_name = (from_parent, &op.from_name) == (to_parent, &op.to_name);
    let mut planned = match context.dentry(to_parent, &op.to_name)? {
        Dentry::Remote(_) if is_same_name => Planned::nothing(Vec::new()),
        Dentry::Absent => {
            let to = (to_parent, context.ensure_pointer_dir(to_parent)?);
            rename(op, at, to, None, whiteout)
        }
        Dentry::Remote(old) if old.pointer_id == at.pointer_id => {
            // An interrupted rename already replaced a local object; only the old entry is left to
            // remove.
            let (removal, cleanup) = remove_old_name(op, at, whiteout);
            let mut planned = Planned::disk(removal, Vec::new());
            planned.next_steps.extend(cleanup);
            planned
        }
        Dentry::Remote(old) => {
            check_replaced(op, how, &old, at.is_dir(), context)?;
            if old.pointer.object == at.pointer.object {
                // Both names link to the same object: POSIX requires a no-op.
                Planned::nothing(Vec::new())
            } else {
                let to = (to_parent, old.dir);
                let mut planned = rename(op, at, to, Some(&old), whiteout);
                planned.removed_pointers.extend(old.deferred_unlink());
                planned
            }
        }
        Dentry::Local(..) if is_noreplace(how) => return Err(FsError::Exists.into()),
        // Both names link to the same object. The pointer dates from when it was in another set.
        Dentry::Local(gfid, _) if gfid == at.pointer.object => Planned::nothing(Vec::new()),
        Dentry::Local(gfid, object) => {
            let to = (to_parent, gfid, object);
            replace_local(op, at, to, whiteout, context)?
        }
    };
    let is_renamed = planned.work != Work::Nothing && !at.is_dir();
    planned
        .renamed
        .extend(is_renamed.then(|| RemoteObject::of(&at.pointer)));
    planned.touched.extend([from_parent, to_parent]);
    planned.remote_objects.insert(0, at.object());
    Ok(planned.using_space_of(whiteout).into())
}

pub(in crate::plan) fn is_noreplace(how: RenameMode) -> bool {
    match how {
        RenameMode::RenameNoreplace | RenameMode::RenameWhiteoutNoreplace => true,
        RenameMode::RenameReplace | RenameMode::RenameExchange | RenameMode::RenameWhiteout => {
            false
        }
    }
}

/// Checks that a rename may overwrite its destination entry `old`, whose file or directory is
/// stored in another replica set. The file types must be compatible. A destination directory is
/// first removed from that other set.
///
/// With `RENAME_NOREPLACE`, fails with EEXIST. If the destination's object no longer exists, the
/// error instead tells the caller to unlink `old` and retry.
pub(in crate::plan) fn check_replaced(
    op: &Rename,
    how: RenameMode,
    old: &PointerEntry,
    source_is_dir: bool,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    if is_noreplace(how) {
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
    whiteout: Option<&Whiteout>,
) -> Box<Planned> {
    let mut step = RenameStep {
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
        to_shown_in: Some(to_parent),
        ..RenameStep::default()
    };
    if let Some(whiteout) = whiteout {
        whiteout.add_to(&mut step);
    }
    Planned::disk(Step::Rename(step), Vec::new())
}

/// Returns the step that removes the old name of the cross-set entry `at`, once the rename `op` has
/// linked it under the new name, and any step that must follow. With a `whiteout`, the first step
/// creates the whiteout, which hides the old name, and the second unlinks that name.
fn remove_old_name(
    op: &Rename,
    at: &PointerEntry,
    whiteout: Option<&Whiteout>,
) -> (Step, Option<Step>) {
    let unlink = Step::Unlink(UnlinkStep {
        parent: Some(at.dir),
        name: op.from_name.clone(),
        gfid: Some(at.pointer_id),
        shown_in: at.shown_in,
        ..UnlinkStep::default()
    });
    match whiteout {
        Some(whiteout) => (whiteout.create_step(&op.from_name), Some(unlink)),
        None => (unlink, None),
    }
}

/// Plans a rename whose source file or directory is stored in another replica set, and whose
/// existing destination is stored in this set. `at` is the source's directory entry.
///
/// A destination directory is first removed; any other destination is first turned into a symlink
/// that locates its object. One step then moves the source's entry, so a crash cannot leave it with
/// two names.
fn replace_local(
    op: &Rename,
    at: &PointerEntry,
    (to_parent, gfid, object): (Gfid, Gfid, Object),
    whiteout: Option<&Whiteout>,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    check_types(at.is_dir(), object.is_dir())?;
    let (mut steps, replaced) = match object.is_dir() {
        true => {
            check_empty(gfid, context)?;
            context.clear_hidden_pointer(to_parent, &op.to_name)?;
            let rmdir = rmdir_local(to_parent, &op.to_name, gfid, object);
            (Vec::from_iter(rmdir.step().cloned()), None)
        }
        false => {
            let (steps, old) = context.detach_for_rename((to_parent, &op.to_name), &object)?;
            (steps, Some(old))
        }
    };
    let to = (to_parent, context.ensure_pointer_dir(to_parent)?);
    steps.extend(
        rename(op, at, to, replaced.as_ref(), whiteout)
            .step()
            .cloned(),
    );
    let mut planned = Planned::of_steps(steps, vec![gfid]);
    planned.freed = replaced.is_none().then(|| without_links(object));
    planned
        .removed_pointers
        .extend(replaced.map(|old| old.pointer));
    Ok(planned)
}

impl Context<'_> {
    /// Returns the step that links the cross-set entry `at` as `name` in `parent`, where a local
    /// object of that name still hides it. Returns `None` if that link exists. If another cross-set
    /// entry has the name, returns a `Prerequisite` error that removes it.
    pub(in crate::plan) fn missing_hidden_link(
        &self,
        at: &PointerEntry,
        parent: Gfid,
        name: &Bytes,
    ) -> Result<Option<Step>, PlanError> {
        match self.pointer_at(parent, name)? {
            Some(hidden) if hidden.pointer_id == at.pointer_id => Ok(None),
            Some(other) => Err(Prerequisite::Local(vec![other.hidden_unlink_step(name)]).into()),
            None => Ok(Some(Step::Link(LinkStep {
                gfid: Some(at.pointer_id),
                parent: Some(self.ensure_pointer_dir(parent)?),
                name: name.clone(),
                ..LinkStep::default()
            }))),
        }
    }
}
