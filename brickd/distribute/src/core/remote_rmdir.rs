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
use super::{op, order_if};
use crate::Distributor;

/// The mtime of a pointer whose directory may have been removed.
const MARKED: Time = Time { secs: 1, nanos: 0 };
/// The mtime of a pointer after a refused rmdir.
const UNMARKED: Time = Time { secs: 2, nanos: 0 };

/// Marks `pointer`, and calls `remove`, which asks the other set to remove its directory.
pub(super) fn with_intent(
    set: &Distributor,
    pointer: &Pointer,
    remove: impl FnOnce() -> Result<RemoteResult, NotServed>,
) -> Result<RemoteResult, NotServed> {
    let Some((id, _)) = pointer::pointer_to(pointer.object, &pointer.remote_name) else {
        return remove();
    };
    set_mtime(set, id, MARKED)?;
    sync_pointer(set, id)?;
    // The client may not retry.
    let reply = remove().inspect_err(|_| set.recovery.request(IntentKind::Pointer))?;
    if reply.as_ref().is_err_and(|it| !is_gone(*it)) {
        set_mtime(set, id, UNMARKED)?;
    }
    Ok(reply)
}

/// Returns whether `attributes` are those of a marked pointer.
pub(super) fn is_marked(attributes: &Object) -> bool {
    attributes.mtime == Some(MARKED)
}

/// Removes the entry `name` of `parent`, a marked `pointer`, if its directory is gone.
pub(super) fn complete(
    set: &Distributor,
    (parent, name): (Gfid, &Bytes),
    pointer: &Pointer,
) -> Result<Result<(), FsError>, NotServed> {
    match ask_other_set(set, set.layout().as_deref(), &RemoteRequest::stat(pointer))? {
        Err(FsError::Stale) => {}
        // The mark stays, because the request for the removal may still arrive.
        found => return Ok(found.map(drop)),
    }
    let rmdir = RmDir {
        parent: Some(parent),
        name: name.clone(),
        gfid: Some(pointer.object),
    };
    execute_internal(set, &op(OpKind::Rmdir(rmdir)))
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
