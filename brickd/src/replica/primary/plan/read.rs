//! Executes read-only operations against the state that has been applied locally.

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, GetLock, GetXattr, LockType, Lookup, Object, Op, Read, ReadDir, ReadDirPage,
    Result as Answered, Seek, Whence, result,
};

use super::context::{check_name, is_dir, is_file, is_symlink, stale};
use super::elsewhere::{Held, folder_of, is_hidden, listed, read_pointer};
use super::lock::checked;
use super::space::part_of;
use super::xattr::is_private;
use super::{Context, PlanError, smaller};

/// The maximum number of bytes that one read returns.
pub const READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum size of a readdir page in bytes, which keeps the reply within the frame size limit.
const PAGE_BYTES_MAX: u32 = 1 << 20;

/// Executes a read-only operation and appends any file data to `payload`. The context's caller,
/// limits and conflict keys are not used.
///
/// # Errors
/// [`PlanError::Refused`] is the operation's result. Mutating operations fail with EINVAL.
pub fn read(
    op: &Op,
    context: &Context<'_>,
    payload: &mut Vec<u8>,
) -> Result<data::Result, PlanError> {
    match op.op.as_ref().ok_or(FsError::Invalid)? {
        OpKind::Lookup(op) => lookup(op, context),
        OpKind::LeaveAway(op) => Ok(of(context.object(context.named(op.gfid)?)?, None)),
        OpKind::Getattr(op) => {
            let gfid = context.named(op.gfid)?;
            if gfid.is_pointer() {
                return where_it_leads(gfid, context);
            }
            if op.held && !context.ask(|memory| memory.has_open(context.session, gfid)) {
                return Err(FsError::Stale.into());
            }
            Ok(of(context.object(gfid)?, None))
        }
        OpKind::Readlink(op) => {
            let object = context.object(context.named(op.gfid)?)?;
            if !is_symlink(&object) {
                return Err(FsError::Invalid.into());
            }
            let text = context
                .store
                .read_link(context.named(op.gfid)?)
                .map_err(stale)?;
            Ok(of(object, Some(result::Ok::Bytes(text))))
        }
        OpKind::Read(op) => read_bytes(op, context, payload),
        OpKind::Readdir(op) => read_dir(op, context),
        OpKind::Statfs(_) => {
            let mut disk = part_of(context.store.stat_fs()?);
            if let Some(others) = context.space.others {
                disk = smaller(disk, others);
            }
            Ok(Answered {
                ok: Some(result::Ok::Statfs(disk)),
                ..Default::default()
            })
        }
        OpKind::Getxattr(op) => get_xattr(op, context),
        OpKind::Listxattr(op) => {
            let gfid = context.named(op.gfid)?;
            let object = context.object(gfid)?;
            let names = context.store.list_xattr(gfid).map_err(stale)?;
            Ok(of(object, Some(result::Ok::Bytes(names))))
        }
        OpKind::Seek(op) => seek(op, context),
        OpKind::Getlock(op) => get_lock(op, context),
        _ => Err(FsError::Invalid.into()),
    }
}

fn of(object: Object, ok: Option<result::Ok>) -> Answered {
    Answered {
        objects: vec![object],
        ok,
        ..Default::default()
    }
}

/// Builds the reply to another replica set's getattr on a pointer: the target object and its name
/// in its home set. For a pointer directory, returns the directory's own attributes.
fn where_it_leads(number: Gfid, context: &Context<'_>) -> Result<Answered, PlanError> {
    let pointer = match read_pointer(context.store, number) {
        Err(PlanError::Refused(FsError::NotFound)) => Err(FsError::Stale)?,
        // A pointer directory has no target.
        Err(PlanError::Refused(FsError::Invalid)) => None,
        other => other?,
    };
    let Some(pointer) = pointer else {
        return Ok(of(context.object(number)?, None));
    };
    let object = Object {
        gfid: Some(pointer.object),
        mode: pointer.file_type,
        elsewhere: true,
        home: SetIndex::to_home(pointer.home),
        ..Object::default()
    };
    Ok(of(object, Some(result::Ok::Bytes(pointer.away.into()))))
}

fn lookup(op: &Lookup, context: &Context<'_>) -> Result<Answered, PlanError> {
    let parent = context.named(op.parent)?;
    check_name(parent, &op.name)?;
    match context.held(parent, &op.name)? {
        Held::Here(_, object) => Ok(of(object, None)),
        Held::There(at) => Ok(of(at.object(), None)),
        // Validate the parent only on a miss, so that a successful lookup costs one store call.
        Held::Nothing => {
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
    let gfid = context.named(op.gfid)?;
    // Read the attributes first, so that their change counter is never newer than the data. An
    // older counter only invalidates a cache too early; a newer one would keep stale data cached.
    let object = context.file(gfid)?;
    let before = payload.len();
    context
        .store
        .read(gfid, op.offset, op.len.min(READ_BYTES_MAX), payload)
        .map_err(stale)?;
    // At most READ_BYTES_MAX, so the cast cannot truncate.
    let len = (payload.len() - before) as u32;
    Ok(of(object, Some(result::Ok::PayloadLen(len))))
}

fn read_dir(op: &ReadDir, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.named(op.gfid)?;
    let object = context.directory(gfid)?;
    let page = ReadDir {
        gfid: Some(gfid),
        max_bytes: op.max_bytes.min(PAGE_BYTES_MAX),
        after_name: op.after_name.clone(),
        ..*op
    };
    let mut listed = context.store.read_dir(&page).map_err(stale)?;
    if context.others.is_some() {
        listed = with_pointers(listed, &page, gfid, context)?;
        let is_shown = |entry: &DirEntry| !entry.gfid.is_some_and(is_hidden);
        listed.entries.retain(is_shown);
    }
    Ok(of(object, Some(result::Ok::Readdir(listed))))
}

/// Merges the directory's pointers into `own`, a readdir page of its local entries, in hash order.
fn with_pointers(
    own: ReadDirPage,
    page: &ReadDir,
    directory: Gfid,
    context: &Context<'_>,
) -> Result<ReadDirPage, PlanError> {
    let page = ReadDir {
        gfid: Some(folder_of(directory)),
        named_as: Some(directory),
        plus: false,
        ..page.clone()
    };
    let pointers = match context.store.read_dir(&page).map_err(PlanError::from) {
        Err(PlanError::Refused(FsError::NotFound)) => return Ok(own),
        other => other?,
    };
    // Entries beyond the page that ends first belong to the next page.
    let last = |page: &ReadDirPage| {
        let last = page.entries.last().filter(|_| !page.end);
        last.map(|entry| (entry.hash, entry.name.clone()))
    };
    let upto = [last(&own), last(&pointers)].into_iter().flatten().min();
    let end = own.end && pointers.end;
    let mut entries = own.entries;
    for entry in pointers.entries {
        let place = |it: &DirEntry| (it.hash, it.name.clone());
        let at = entries.partition_point(|it| place(it) < place(&entry));
        // A local object takes precedence over a pointer with the same name.
        if entries.get(at).is_some_and(|it| it.name == entry.name) {
            continue;
        }
        if let Some(entry) = listed(context.store, entry)? {
            entries.insert(at, entry);
        }
    }
    if let Some(upto) = upto {
        entries.retain(|it| (it.hash, &it.name) <= (upto.0, &upto.1));
    }
    Ok(ReadDirPage { entries, end })
}

fn get_xattr(op: &GetXattr, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.named(op.gfid)?;
    let object = context.object(gfid)?;
    if is_private(&op.name) {
        return Err(FsError::NoAttribute.into());
    }
    let value = context.store.get_xattr(gfid, &op.name).map_err(stale)?;
    Ok(of(object, Some(result::Ok::Bytes(value))))
}

fn seek(op: &Seek, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.named(op.gfid)?;
    let object = context.object(gfid)?;
    if !is_file(&object) || is_dir(&object) {
        return Err(FsError::Invalid.into());
    }
    let hole = match Whence::try_from(op.whence).map_err(|_| FsError::Invalid)? {
        Whence::Data => false,
        Whence::Hole => true,
    };
    if op.offset >= object.size {
        return Err(FsError::NoDevice.into());
    }
    let offset = context.store.seek(gfid, op.offset, hole).map_err(stale)?;
    Ok(of(object, Some(result::Ok::Offset(offset))))
}

/// Implements `F_GETLK`: returns a conflicting lock, or the requested lock with type "unlock" if
/// there is no conflict.
fn get_lock(op: &GetLock, context: &Context<'_>) -> Result<Answered, PlanError> {
    let gfid = context.named(op.gfid)?;
    let object = context.object(gfid)?;
    let mut lock = checked(op.lock.as_ref(), context)?;
    match context.ask(|memory| memory.conflicting_lock(gfid, &lock)) {
        Some(other) => lock = other,
        None => lock.set_type(LockType::LockUnlock),
    }
    Ok(of(object, Some(result::Ok::Lock(lock))))
}
