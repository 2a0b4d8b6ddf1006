//! Makes the rmdir of a directory in another replica set atomic.
//!
//! That set removes the directory first, and this one then removes its pointer. Beforehand the pointer is durably
//! marked, so that recovery can tell an interrupted rmdir from a directory that the other set has lost. The mark is
//! the pointer's mtime, which no client sees and no older release reads.

use brickd_namespace::plan::{RemoteRequest, RemoteResult};
use brickd_replica::NotServed;
use bytes::Bytes;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, RmDir, SetAttrStep, Time};

use super::extended_sync::is_gone;
use super::operation::{ask_other_set, execute_internal, sync_pointer};
use super::recovery::IntentKind;
use super::{key_of, op, order_if};
use crate::Distributor;

/// The mtime of a pointer whose directory may have been removed.
const MARKED: Time = Time { secs: 1, nanos: 0 };
/// The mtime of a pointer whose directory has outlived an rmdir.
const UNMARKED: Time = Time { secs: 2, nanos: 0 };

/// Marks `pointer`, and calls `remove`, which asks the other set to remove its directory.
pub(super) fn with_intent(
    set: &Distributor,
    pointer: &Pointer,
    remove: impl FnOnce() -> Result<RemoteResult, NotServed>,
) -> Result<RemoteResult, NotServed> {
    let Some(id) = id_of(pointer) else {
        return remove();
    };
    // A set that is down may be lost. Its directories must not pass for removed then.
    if find(set, pointer)?.is_ok() {
        set_mtime(set, id, MARKED)?;
        sync_pointer(set, id)?;
    }
    // The client may not retry.
    let reply = remove().inspect_err(|_| set.recovery.request(IntentKind::Pointer))?;
    if reply.as_ref().is_err_and(|it| !is_gone(*it)) {
        set_mtime(set, id, UNMARKED)?;
    }
    Ok(reply)
}

/// Has recovery remove the entry of a directory that one of the `replies` has removed, because its operation may not.
pub(super) fn complete_later(set: &Distributor, replies: &[(RemoteRequest, RemoteResult)]) {
    if replies
        .iter()
        .any(|it| matches!(it, (RemoteRequest::RemoveDirectory(_), Ok(_))))
    {
        set.recovery.request(IntentKind::Pointer);
    }
}

/// Returns whether `attributes` are those of a marked pointer.
pub(super) fn is_marked(attributes: &Object) -> bool {
    attributes.mtime == Some(MARKED)
}

/// Removes the entry `name` of `parent`, a marked `pointer`, if its directory is gone. Otherwise removes the mark.
pub(super) fn complete(
    set: &Distributor,
    (parent, name): (Gfid, &Bytes),
    pointer: &Pointer,
) -> Result<Result<(), FsError>, NotServed> {
    // A running rmdir holds this lock.
    let lock = set.lock_objects(key_of(pointer.object));
    match (find(set, pointer)?, id_of(pointer)) {
        (Err(FsError::Stale), _) => drop(lock),
        (Ok(_), Some(id)) => return set_mtime(set, id, UNMARKED).map(Ok),
        (found, _) => return Ok(found.map(drop)),
    }
    let rmdir = RmDir {
        parent: Some(parent),
        name: name.clone(),
        gfid: Some(pointer.object),
    };
    execute_internal(set, &op(OpKind::Rmdir(rmdir)))
}

fn find(set: &Distributor, pointer: &Pointer) -> Result<RemoteResult, NotServed> {
    ask_other_set(set, set.layout().as_deref(), &RemoteRequest::stat(pointer))
}

fn id_of(pointer: &Pointer) -> Option<Gfid> {
    pointer::pointer_to(pointer.object, &pointer.remote_name).map(|it| it.0)
}

fn set_mtime(set: &Distributor, id: Gfid, mtime: Time) -> Result<(), NotServed> {
    let step = Step::Setattr(SetAttrStep {
        gfid: Some(id),
        mtime: Some(mtime),
        ..SetAttrStep::default()
    });
    let differs = |it: Object| it.mtime != Some(mtime);
    order_if(set, step, || set.store().object(id).is_ok_and(differs))
}
