//! Executes read-only operations against the state that has been applied locally.

use brickd_store::brick::Store;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, GetAttr, GetLock, GetXattr, LockType, Lookup, Object, Op, Read, ReadDir,
    ReadDirPage, Result as Answered, Seek, Whence, result,
};

use super::context::{check_name, missing_as_stale};
use super::cross_set::remote::{Dentry, is_internal, pointer_dir_of, read_pointer};
use super::lock::validated_lock;
use super::space::per_set_share;
use super::xattr::is_private;
use super::{Context, PlanError, min_statfs};
use crate::keys::{Key, Keys, Mode};

/// The maximum number of bytes that one read returns.
pub const READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum size of a readdir page in bytes, which keeps the reply within the frame size limit.
const PAGE_BYTES_MAX: u32 = 1 << 20;

/// Executes a read-only operation on the local brick and appends any file data to `payload`.
///
/// # Errors
/// [`PlanError::Refused`] carries the errno for the client. Mutating operations fail with EINVAL.
pub fn read(
    op: &Op,
    context: &Context<'_>,
    payload: &mut Vec<u8>,
) -> Result<data::Result, PlanError> {
    let op = op.op.as_ref().ok_or(FsError::Invalid)?;
    context.check_confinement(op)?;
    match op {
        OpKind::Lookup(op) => lookup(op, context),
        OpKind::LeaveAway(op) => Ok(reply_with(
            context.object(context.gfid_or_previous(op.gfid)?)?,
            None,
        )),
        OpKind::Getattr(GetAttr {
            search: Some(search),
            ..
        }) => super::search::search(search, context),
        OpKind::Getattr(op) => {
            let gfid = context.gfid_or_previous(op.gfid)?;
            if gfid.is_pointer() {
                return describe_pointer(gfid, context);
            }
            if op.held && !context.has_open(gfid) {
                return Err(FsError::Stale.into());
            }
            Ok(reply_with(context.object(gfid)?, None))
        }
        OpKind::Readlink(op) => {
            let object = context.object(context.gfid_or_previous(op.gfid)?)?;
            if !object.is_symlink() {
                return Err(FsError::Invalid.into());
            }
            let text = context
                .store
                .read_link(context.gfid_or_previous(op.gfid)?)
                .map_err(missing_as_stale)?;
            Ok(reply_with(object, Some(result::Ok::Bytes(text))))
        }
        OpKind::Read(op) => read_bytes(op, context, payload),
        OpKind::Readdir(op) => read_dir(op, context),
        OpKind::Statfs(_) => {
            let mut disk = per_set_share(context.store.stat_fs()?);
            if let Some(others) = context.space.others {
                disk = min_statfs(disk, others);
            }
            Ok(Answered {
                ok: Some(result::Ok::Statfs(disk)),
                ..Default::default()
            })
        }
        OpKind::Getxattr(op) => get_xattr(op, context),
        OpKind::Listxattr(op) => {
            let gfid = context.gfid_or_previous(op.gfid)?;
            let object = context.object(gfid)?;
            let names = context.store.list_xattr(gfid).map_err(missing_as_stale)?;
            Ok(reply_with(object, Some(result::Ok::Bytes(names))))
        }
        OpKind::GetQuota(op) => Ok(reply_with(
            context.object(context.gfid_or_previous(op.gfid)?)?,
            None,
        )),
        OpKind::ListUsage(_) => Ok(Answered::default()),
        OpKind::Seek(op) => seek(op, context),
        OpKind::Getlock(op) => get_lock(op, context),
        _ => Err(FsError::Invalid.into()),
    }
}

/// Returns the locks under which the lookup or listing `op` must be repeated, or `None` if its
/// `result` cannot have missed an entry. Both read the local entries and then the cross-set ones,
/// so they miss a cross-set entry that becomes local in between. `collapses` is the count of such
/// conversions before the operation.
pub fn keys_to_repeat_under(
    op: &Op,
    context: &Context<'_>,
    result: &Answered,
    collapses: u64,
) -> Option<Keys> {
    let has_collapsed = context.others?.migrations.collapses() != collapses;
    let (directory, keys) = match &op.op {
        Some(OpKind::Lookup(lookup)) if result.errno == libc::ENOENT => {
            let parent = lookup.parent.or(context.previous)?;
            (parent, Keys::for_entry(parent, &lookup.name))
        }
        Some(OpKind::Readdir(_)) => {
            let before = result.objects.first()?;
            let directory = before.gfid?;
            if context.store.object(directory).ok()?.data_counter == before.data_counter
                && !has_collapsed
            {
                return None;
            }
            let mut keys = Keys::none();
            keys.add(Key::Object(directory), Mode::Change);
            (directory, keys)
        }
        _ => return None,
    };
    let has_pointers = || context.store.object(pointer_dir_of(directory)).is_ok();
    (!is_internal(directory) && (has_collapsed || has_pointers())).then_some(keys)
}

fn reply_with(object: Object, ok: Option<result::Ok>) -> Answered {
    Answered {
        objects: vec![object],
        ok,
        ..Default::default()
    }
}

/// Handles a getattr on a pointer: an internal symlink that serves as the directory entry of an
/// object in another replica set. `pointer_id` is the symlink's gfid. Replies with the target
/// object's gfid, type, replica set and name in that set. The link count is the pointer's own.
///
/// If `pointer_id` is not a valid pointer, replies with its ordinary attributes. Fails with ESTALE
/// if `pointer_id` does not exist.
fn describe_pointer(pointer_id: Gfid, context: &Context<'_>) -> Result<Answered, PlanError> {
    let pointer = match read_pointer(context.store, pointer_id) {
        Err(PlanError::Refused(FsError::NotFound)) => Err(FsError::Stale)?,
        // A pointer directory has no target.
        Err(PlanError::Refused(FsError::Invalid)) => None,
        other => other?,
    };
    let Some(pointer) = pointer else {
        return Ok(reply_with(context.object(pointer_id)?, None));
    };
    let object = Object {
        gfid: Some(pointer.object),
        mode: pointer.file_type,
        nlink: context.object(pointer_id)?.nlink,
        elsewhere: true,
        home: SetIndex::to_home(pointer.home),
        ..Object::default()
    };
    Ok(reply_with(
        object,
        Some(result::Ok::Bytes(pointer.remote_name.into())),
    ))
}

fn lookup(op: &Lookup, context: &Context<'_>) -> Result<Answered, PlanError> {
    let parent = context.gfid_or_previous(op.parent)?;
    check_name(parent, &op.name)?;
    match context.dentry(parent, &op.name)? {
        Dentry::Local(_, object) => Ok(reply_with(object, None)),
        Dentry::Remote(at) => Ok(reply_with(at.object(), None)),
        // Validate the parent only on a miss, so that a successful lookup costs one store call.
        Dentry::Absent => {
            context.directory(parent)?;
            Err(FsError::NotFound.into())
        }
    }
}

fn read_bytes(
    op: &Read,
    context: &Context<'_>,
    payload: &mut Vec<u8>,
) -> Result<Answered, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    // Read the attributes first, so that their change counter is never newer than the data. An
    // older counter only invalidates a cache too early; a newer one would keep stale data cached.
    let object = context.file(gfid)?;
    let before = payload.len();
    context
        .store
        .read(gfid, op.offset, op.len.min(READ_BYTES_MAX), payload)
        .map_err(missing_as_stale)?;
    // At most READ_BYTES_MAX, so the cast cannot truncate.
    let len = (payload.len() - before) as u32;
    Ok(reply_with(object, Some(result::Ok::PayloadLen(len))))
}

fn read_dir(op: &ReadDir, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.directory(gfid)?;
    let page = ReadDir {
        gfid: Some(gfid),
        max_bytes: op.max_bytes.min(PAGE_BYTES_MAX),
        after_name: op.after_name.clone(),
        ..*op
    };
    let mut listed = context.store.read_dir(&page).map_err(missing_as_stale)?;
    // Only another set can list an internal directory.
    if context.hides_internal() && !is_internal(gfid) {
        if context.others.is_some() {
            listed = merge_pointers(listed, &page, gfid, context)?;
        }
        let is_shown = |entry: &DirEntry| !entry.gfid.is_some_and(is_internal);
        listed.entries.retain(is_shown);
        // The entries of a migrated directory are being removed.
        if context.others.is_some() {
            context.object(gfid)?;
        }
    }
    Ok(reply_with(object, Some(result::Ok::Readdir(listed))))
}

/// Completes the readdir page `local` of `directory` by adding the entries whose objects are in
/// other replica sets. Those remote entries are stored in a separate listing, which is read with
/// the request `page`. A local entry hides a remote entry of the same name.
///
/// The result is in hash order, and stops at the last position that both listings have been read up
/// to.
fn merge_pointers(
    local: ReadDirPage,
    page: &ReadDir,
    directory: Gfid,
    context: &Context<'_>,
) -> Result<ReadDirPage, PlanError> {
    let page = ReadDir {
        gfid: Some(pointer_dir_of(directory)),
        named_as: Some(directory),
        plus: false,
        ..page.clone()
    };
    let pointers = match context.store.read_dir(&page).map_err(PlanError::from) {
        Err(PlanError::Refused(FsError::NotFound)) => return Ok(local),
        other => other?,
    };
    // Entries beyond the page that ends first belong to the next page.
    let last = |page: &ReadDirPage| {
        let last = page.entries.last().filter(|_| !page.end);
        last.map(|entry| (entry.hash, entry.name.clone()))
    };
    let upto = [last(&local), last(&pointers)].into_iter().flatten().min();
    let end = local.end && pointers.end;
    let mut entries = local.entries;
    for entry in pointers.entries {
        let place = |it: &DirEntry| (it.hash, it.name.clone());
        let at = entries.partition_point(|it| place(it) < place(&entry));
        // A local object takes precedence over a pointer with the same name.
        let hides = |it: &DirEntry| it.name == entry.name && !it.gfid.is_some_and(is_internal);
        if entries.get(at).is_some_and(hides) {
            continue;
        }
        if let Some(entry) = resolve_readdir_entry(context.store, entry)? {
            entries.insert(at, entry);
        }
    }
    if let Some(upto) = upto {
        entries.retain(|it| (it.hash, &it.name) <= (upto.0, &upto.1));
    }
    Ok(ReadDirPage { entries, end })
}

fn get_xattr(op: &GetXattr, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.object(gfid)?;
    if is_private(&op.name) {
        return Err(FsError::NoAttribute.into());
    }
    let value = context
        .store
        .get_xattr(gfid, &op.name)
        .map_err(missing_as_stale)?;
    Ok(reply_with(object, Some(result::Ok::Bytes(value))))
}

fn seek(op: &Seek, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.object(gfid)?;
    if !object.is_file() {
        return Err(FsError::Invalid.into());
    }
    let hole = match Whence::try_from(op.whence).map_err(|_| FsError::Invalid)? {
        Whence::Data => false,
        Whence::Hole => true,
    };
    if op.offset >= object.size {
        return Err(FsError::NoDevice.into());
    }
    let offset = context
        .store
        .seek(gfid, op.offset, hole)
        .map_err(missing_as_stale)?;
    Ok(reply_with(object, Some(result::Ok::Offset(offset))))
}

/// Implements `F_GETLK`: returns a conflicting lock, or the requested lock with type "unlock" if
/// there is no conflict.
fn get_lock(op: &GetLock, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.object(gfid)?;
    let mut lock = validated_lock(op.lock.as_ref(), context)?;
    match context.query_state(|sessions| sessions.conflicting_lock(gfid, &lock)) {
        Some(other) => lock = other,
        None => lock.set_type(LockType::LockUnlock),
    }
    Ok(reply_with(object, Some(result::Ok::Lock(lock))))
}

/// Converts the readdir entry of a cross-set pointer (a symlink that locates an object in another
/// replica set) into an entry for that object. Returns `None` if the pointer is malformed or has
/// been removed.
fn resolve_readdir_entry(
    store: &dyn Store,
    mut entry: data::DirEntry,
) -> Result<Option<data::DirEntry>, PlanError> {
    let pointer_id = entry.gfid.unwrap_or_default();
    let pointer = match read_pointer(store, pointer_id) {
        Err(PlanError::Refused(FsError::NotFound)) => return Ok(None),
        other => other?,
    };
    let Some(pointer) = pointer else {
        return Ok(None);
    };
    entry.gfid = Some(pointer.object);
    entry.r#type = pointer.file_type >> 12;
    entry.home = SetIndex::to_home(pointer.home);
    entry.object = None;
    Ok(Some(entry))
}
