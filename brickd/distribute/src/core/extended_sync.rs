//! Extends an fsync to other replica sets, so that a crash cannot separate a new directory entry from its object.

use std::collections::BTreeSet;

use brickd_namespace::plan::{self, PlanError, RemoteObject};
use brickd_replica::{NotServed, error_result};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Fsync;
use mortar_proto::data::op::Op as OpKind;

use super::operation::OTHER_SET_TIMEOUT;
use super::{op, request_one};
use crate::Distributor;

/// Syncs the recent entries of the local file `synced`, or the objects of the recent entries in the local directory
/// `synced`, without their data. Returns the errno of a set that could not.
///
/// # Errors
/// The status with which the client is told to retry.
pub(super) fn extend_sync(
    set: &Distributor,
    layout: Option<&Layout>,
    synced: Gfid,
) -> Result<Result<(), FsError>, NotServed> {
    let (names, entries) = set.sessions(|it| {
        (
            it.unsynced_pointers(synced),
            it.pointers_to_unsynced(synced),
        )
    });
    if names.is_empty() && entries.is_empty() {
        return Ok(Ok(()));
    }
    let mut halves = BTreeSet::from_iter(names.iter().copied());
    for (entry, layout) in entries.iter().filter_map(|it| Some((*it, layout?))) {
        match link_dir_of(set, layout, entry) {
            Ok(link_dir) => halves.extend(link_dir),
            Err(PlanError::Refused(error)) if is_gone(error) => {}
            Err(failure) => return Ok(Err(FsError::from_errno(error_result(failure)?.errno))),
        }
    }
    for (gfid, home) in halves {
        let fsync = op(OpKind::Fsync(Fsync {
            gfid: Some(gfid),
            // A full fsync of a symlink would flush the whole disk.
            data_only: !gfid.is_link_dir(),
        }));
        let errno = request_one(set, home, fsync, OTHER_SET_TIMEOUT).map(|it| it.errno);
        match errno.map(|it| (it != 0).then(|| FsError::from_errno(it))) {
            Some(None) => {}
            None | Some(Some(FsError::Again)) => {
                return Err(NotServed::not_ready(
                    "cannot fsync a new directory entry together with its object: the other replica set did not reply",
                ));
            }
            // The mount that has created it reports the loss, if that is the cause.
            Some(Some(error)) if is_gone(error) => {}
            Some(Some(error)) => return Ok(Err(error)),
        }
    }
    set.sessions(|it| it.mark_synced(names.iter().map(|it| it.0).chain(entries)));
    Ok(Ok(()))
}

/// Returns whether `error` says that an object does not exist, which leaves nothing to sync.
pub(super) fn is_gone(error: FsError) -> bool {
    matches!(error, FsError::Stale | FsError::NotFound)
}

/// Returns the directory in another set that holds the object of the local pointer `entry`, if that needs a sync.
fn link_dir_of(
    set: &Distributor,
    layout: &Layout,
    entry: Gfid,
) -> Result<Option<(Gfid, SetIndex)>, PlanError> {
    // A directory is durable from its creation.
    let pointer =
        plan::read_pointer(set.store(), entry)?.filter(|it| it.file_type != libc::S_IFDIR);
    Ok(pointer.and_then(|it| {
        let home = RemoteObject::of(&it).home_set(layout);
        let is_other = home != set.index() && layout.sets().any(|it| it == home);
        is_other.then(|| (Gfid::link_dir_of(&it.remote_name), home))
    }))
}
