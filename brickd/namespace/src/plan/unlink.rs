//! Plans `unlink` and `rmdir`, of local and of remote objects.

use bytes::Bytes;
use mortar_common::name::SPLIT_BRAIN_TEMP_SUFFIX;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, ReadDir, RmDir, RmDirStep, Unlink, UnlinkStep};

use super::context::check_name;
use super::cross_set::remote::{
    Dentry, PointerEntry, Prerequisite, has_pointers, is_internal, pointer_dir_of,
};
use super::cross_set::remote_request::RemoteRequest;
use super::{Context, PlanError, Planned};

pub(super) fn unlink(op: &Unlink, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let parent = context.gfid_or_previous(op.parent)?;
    check_name(parent, &op.name)?;
    context.directory(parent)?;
    let dentry = context.dentry(parent, &op.name)?;
    check_removable(parent, op.gfid, &dentry, context)?;
    if let Dentry::Remote(at) = dentry {
        return unlink_pointer(op, &at, parent);
    }
    let (gfid, object) = dentry.into_local(op.gfid)?;
    if object.is_dir() {
        return Err(FsError::IsDirectory.into());
    }
    context.clear_hidden_pointer(parent, &op.name)?;
    Ok(unlink_local(parent, &op.name, gfid, object, context))
}

/// Checks that the object of `dentry` has no unfinished rename into another replica set. If it has,
/// returns a `Prerequisite` error, which makes the caller complete that rename and plan again.
/// In an internal directory, checks instead that no migration holds the link of `expected`.
fn check_removable(
    parent: Gfid,
    expected: Option<Gfid>,
    dentry: &Dentry,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    if let Some(object) = expected.filter(|_| is_internal(parent)) {
        context.check_not_migrating(object)?;
    }
    match dentry.object().filter(|_| !is_internal(parent)) {
        Some(object) => context.check_no_pending_rename(object),
        None => Ok(()),
    }
}

/// Plans unlinking one entry of a local object. With its last link the object is freed, or orphaned
/// if it is still open. A temporary copy made by a split-brain merge is freed even if open.
/// Otherwise applications could keep writing to an invisible file, and a later merge could mistake
/// it for a complete copy.
pub(super) fn unlink_local(
    parent: Gfid,
    name: &Bytes,
    gfid: Gfid,
    object: Object,
    context: &Context<'_>,
) -> Box<Planned> {
    let is_last = object.nlink <= 1;
    let is_staged = parent == Gfid::SPLIT && name.ends_with(SPLIT_BRAIN_TEMP_SUFFIX);
    let orphan = is_last && !is_staged && context.is_open(gfid);
    let step = UnlinkStep {
        parent: Some(parent),
        name: name.clone(),
        gfid: Some(gfid),
        orphan,
        keeps_links: !is_last,
        keeps_ctime: !is_last && parent.is_link_dir() && is_announced(gfid, name, context),
        ..Default::default()
    };
    let mut planned = Planned::disk(Step::Unlink(step), vec![gfid, parent]);
    planned.freed = (is_last && !orphan).then(|| without_links(object));
    planned
}

/// Returns whether another replica set has already reported that the link `name` of `file` is to be
/// unlinked. The file's ctime was updated at that time.
fn is_announced(file: Gfid, name: &[u8], context: &Context<'_>) -> bool {
    context.others.is_some()
        && context.query_state(|sessions| sessions.has_pending_unlink(file, name))
}

pub(super) fn rmdir(op: &RmDir, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let parent = context.gfid_or_previous(op.parent)?;
    check_name(parent, &op.name)?;
    context.directory(parent)?;
    let dentry = context.dentry(parent, &op.name)?;
    check_removable(parent, op.gfid, &dentry, context)?;
    if let (true, Dentry::Absent, Some(gfid)) = (parent.is_link_dir(), &dentry, op.gfid)
        && context.rename_intent(gfid)?.is_some()
    {
        // A pending cross-set rename is about to give the directory this name.
        return Err(FsError::Again.into());
    }
    if let Dentry::Remote(at) = dentry {
        return rmdir_pointer(op, &at, parent, context);
    }
    let (gfid, object) = dentry.into_local(op.gfid)?;
    if !object.is_dir() {
        return Err(FsError::NotDirectory.into());
    }
    check_empty(gfid, context)?;
    context.clear_hidden_pointer(parent, &op.name)?;
    Ok(rmdir_local(parent, &op.name, gfid, object))
}

/// Looks for a dangling entry that would make `directory` count as not empty. An entry
/// is dangling if it points to an object that another replica set no longer has.
///
/// Checks only the first entry, and only if all entries point to other sets. If the entry is
/// dangling, returns a `Prerequisite` error, which makes the caller remove the entry and plan
/// again.
fn clear_dangling(directory: Gfid, context: &Context<'_>) -> Result<(), PlanError> {
    if !has_pointers(directory, context)? || !context.store.is_empty_dir(directory)? {
        return Ok(());
    }
    let first = ReadDir {
        gfid: Some(pointer_dir_of(directory)),
        max_bytes: 1,
        ..ReadDir::default()
    };
    if let Some(entry) = context.store.read_dir(&first)?.entries.first()
        && let Some(at) = context.pointer_at(directory, &entry.name)?
    {
        context.clear_if_dangling(&at, &entry.name)?;
    }
    Ok(())
}

/// Plans removing a local directory that is known to be empty.
pub(super) fn rmdir_local(parent: Gfid, name: &Bytes, gfid: Gfid, object: Object) -> Box<Planned> {
    let step = RmDirStep {
        parent: Some(parent),
        name: name.clone(),
        gfid: Some(gfid),
    };
    let mut planned = Planned::disk(Step::Rmdir(step), vec![gfid, parent]);
    planned.freed = Some(without_links(object));
    planned
}

/// Returns `object` with nlink 0, as it is reported to clients after its deletion.
pub(super) fn without_links(object: Object) -> Object {
    Object { nlink: 0, ..object }
}

fn unlink_pointer(op: &Unlink, at: &PointerEntry, parent: Gfid) -> Result<Box<Planned>, PlanError> {
    if op
        .gfid
        .is_some_and(|expected| expected != at.pointer.object)
    {
        return Err(FsError::Stale.into());
    }
    if at.is_dir() {
        return Err(FsError::IsDirectory.into());
    }
    let mut planned = Planned::disk(at.unlink_step(&op.name), vec![parent]);
    planned.removed_pointers.extend(at.deferred_unlink());
    planned.remote_objects = vec![at.object()];
    Ok(planned)
}

/// Plans the rmdir of a directory that is stored in another replica set. `at` is the directory's
/// entry in `parent`, in this set. The other set must first remove the directory, which fails
/// unless it is empty. The returned plan then unlinks `at`.
fn rmdir_pointer(
    op: &RmDir,
    at: &PointerEntry,
    parent: Gfid,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    if op
        .gfid
        .is_some_and(|expected| expected != at.pointer.object)
    {
        return Err(FsError::Stale.into());
    }
    if !at.is_dir() {
        return Err(FsError::NotDirectory.into());
    }
    rmdir_remote(at, context)?;
    let mut planned = Planned::disk(at.unlink_step(&op.name), vec![parent]);
    planned.remote_objects = vec![at.object()];
    Ok(planned)
}

/// Ensures that the directory to which the entry `at` points is removed from the replica set that
/// stores it.
///
/// The first call returns a `Prerequisite` error, which makes the caller send the rmdir request to
/// that set and call again. The next call returns the outcome. A directory that was already gone
/// counts as success.
pub(super) fn rmdir_remote(at: &PointerEntry, context: &Context<'_>) -> Result<(), PlanError> {
    match context.remote_reply(RemoteRequest::RemoveDirectory(at.pointer.clone())) {
        Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => Ok(()),
        other => other.map(drop),
    }
}

/// Checks that the local directory `gfid` is empty, and fails with ENOTEMPTY if not.
///
/// Entries that point to objects in other replica sets count too; they are stored in a hidden
/// companion directory. If an empty companion directory remains, returns a `Prerequisite` error,
/// which makes the caller remove the companion and plan again. A dangling entry is removed likewise.
pub(super) fn check_empty(gfid: Gfid, context: &Context<'_>) -> Result<(), PlanError> {
    clear_dangling(gfid, context)?;
    if !context.store.is_empty_dir(gfid)? || has_pointers(gfid, context)? {
        return Err(FsError::NotEmpty.into());
    }
    match context.pointer_dir_removal(gfid)? {
        Some(removal) => Err(Prerequisite::Local(vec![removal]).into()),
        None => Ok(()),
    }
}
