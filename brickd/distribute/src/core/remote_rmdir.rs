//! Makes the rmdir of a directory in another replica set atomic.
//!
//! That set removes the directory first, and this one then removes its pointer. Beforehand the pointer is durably
//! marked, so that recovery can tell an interrupted rmdir from a directory that the other set has lost. The mark is
//! the pointer's mtime, which no client sees.

use std::collections::VecDeque;

use brickd_namespace::plan::{RemoteRequest, RemoteResult};
use brickd_replica::{NotServed, Operation};
use bytes::Bytes;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, RmDir, SetAttrStep, Time};
use mortar_sys::Mutex;

use super::extended_sync::is_gone;
use super::operation::{ask_other_set, execute_internal, sync_pointer};
use super::recovery::IntentKind;
use super::{key_of, op, order_if};
use crate::Distributor;

/// The mtime of a pointer whose directory may have been removed.
const MARKED: Time = Time { secs: 1, nanos: 0 };
/// The mtime of a pointer whose directory has outlived an rmdir.
const UNMARKED: Time = Time { secs: 2, nanos: 0 };

/// Maximum number of completed rmdirs that wait for their client's retry.
const COMPLETED_MAX: usize = 1_024;

/// The rmdirs that recovery has completed, oldest first. Their clients may still retry them, and must not get ENOENT.
#[derive(Default)]
pub struct CompletedRmdirs(Mutex<VecDeque<Completed>>);

struct Completed {
    directory: Gfid,
    /// The session, slot and sequence number of the one request for which the rmdir has succeeded.
    claimed_by: Option<(u64, u32, u64)>,
}

impl CompletedRmdirs {
    fn insert(&self, directory: Gfid) {
        let mut all = self.0.lock();
        if all.len() == COMPLETED_MAX {
            all.pop_front();
        }
        all.push_back(Completed {
            directory,
            claimed_by: None,
        });
    }

    fn remove(&self, directory: Gfid) {
        self.0.lock().retain(|it| it.directory != directory);
    }

    /// Returns whether `operation`, which has failed with `errno` ENOENT or ESTALE, is the first
    /// client rmdir of a directory whose entry recovery has already removed. Remembers that
    /// request, so that only its retransmissions get `true` again.
    pub(super) fn claim(&self, operation: &Operation<'_>, errno: i32) -> bool {
        let (Some(OpKind::Rmdir(rmdir)), request) = (&operation.op.op, operation.request) else {
            return false;
        };
        if request.for_set || !matches!(errno, libc::ENOENT | libc::ESTALE) {
            return false;
        }
        let (mut all, id) = (self.0.lock(), (request.session, request.slot, request.seq));
        let found = all.iter_mut().find(|it| Some(it.directory) == rmdir.gfid);
        found.is_some_and(|it| *it.claimed_by.get_or_insert(id) == id)
    }
}

/// Calls `remove`, which asks another replica set to remove the directory that the entry `pointer`
/// refers to, and returns its result. First durably marks the entry, so that recovery can finish an
/// interrupted rmdir. Clears the mark if the other set refuses.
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

/// Requests a recovery pass if one of `replies` shows that another replica set has removed a
/// directory. The pass removes the directory's local entry, in case the operation itself does not.
pub(super) fn complete_later(set: &Distributor, replies: &[(RemoteRequest, RemoteResult)]) {
    if replies
        .iter()
        .any(|it| matches!(it, (RemoteRequest::RemoveDirectory(_), Ok(_))))
    {
        set.recovery.request(IntentKind::Pointer);
    }
}

/// Returns whether `attributes`, those of a cross-set directory entry, have the special mtime that
/// marks an rmdir in progress.
pub(super) fn is_marked(attributes: &Object) -> bool {
    attributes.mtime == Some(MARKED)
}

/// Finishes an interrupted rmdir of a directory in another replica set. If the directory is gone,
/// removes `pointer`, its entry `name` in `parent`. Otherwise clears the entry's rmdir-in-progress
/// mark.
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
    set.completed_rmdirs.insert(pointer.object);
    let removal = execute_internal(set, &op(OpKind::Rmdir(rmdir)));
    if matches!(removal, Ok(Err(_))) {
        set.completed_rmdirs.remove(pointer.object);
    }
    removal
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
