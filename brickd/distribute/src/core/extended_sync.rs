//! Extends an fsync to other replica sets, so that a crash cannot separate a new directory entry from its object.

use std::collections::BTreeSet;

use brickd_namespace::plan::{self, PlanError, RemoteObject};
use brickd_replica::{NotServed, error_result};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Fsync, Op, RenameMode, SyncBricks};

use super::operation::OTHER_SET_TIMEOUT;
use super::{op, request_one};
use crate::Distributor;

/// Extends an fsync of the local object `synced` to other replica sets. For a file, syncs its
/// recent directory entries there. For a directory, syncs the remote objects of its recent entries,
/// without their data. The inner error is the errno of a set that failed to sync.
///
/// # Errors
/// The status with which the client is told to retry.
pub(super) fn extend_sync(
    set: &Distributor,
    layout: Option<&Layout>,
    synced: Gfid,
) -> Result<Result<(), FsError>, NotServed> {
    if let Some(layout) = layout
        && let Err(error) = sync_forgotten(set, layout, synced)?
    {
        return Ok(Err(error));
    }
    let (names, entries) = set.sessions(|it| {
        (
            it.unsynced_pointers(synced),
            it.pointers_to_unsynced(synced),
        )
    });
    if names.is_empty() && entries.is_empty() {
        return Ok(Ok(()));
    }
    sync_halves(set, layout, &names, entries)
}

/// If the rename `op` replaces an existing object with a new one stored in another replica set,
/// syncs the new object first. Otherwise a power loss of that set would leave the name with neither
/// object. The inner error is the errno of a sync that has failed.
pub(super) fn sync_replacements(
    set: &Distributor,
    layout: &Layout,
    op: &Op,
) -> Result<Result<(), FsError>, NotServed> {
    let store = set.store();
    // The operation reports a failure of these lookups.
    let unsynced = |directory: Option<Gfid>, name: &[u8]| {
        let is_unknown = |object| !unknown_sets(set, layout, object).is_empty();
        let directory = directory.filter(|dir| {
            set.sessions(|it| it.has_pointers_to_unsynced(*dir)) || is_unknown(*dir)
        })?;
        let entry = store.lookup(directory.pointer_dir(), name).ok()?.gfid?;
        (set.sessions(|it| it.is_unsynced(entry)) || is_unknown(entry)).then_some(entry)
    };
    let may_exist = |directory: Gfid, name: &[u8]| {
        let is_absent = |dir| {
            store
                .lookup(dir, name)
                .is_err_and(|it| is_gone(it.fs_error()))
        };
        !is_absent(directory) || !is_absent(directory.pointer_dir())
    };
    let entries = match &op.op {
        Some(OpKind::Rename(rename)) if rename.how() == RenameMode::RenameExchange => [
            unsynced(rename.from_parent, &rename.from_name),
            unsynced(rename.to_parent, &rename.to_name),
        ],
        Some(OpKind::Rename(rename)) => {
            let replaces = |_: &Gfid| {
                rename
                    .to_parent
                    .is_some_and(|it| may_exist(it, &rename.to_name))
            };
            [
                unsynced(rename.from_parent, &rename.from_name).filter(replaces),
                None,
            ]
        }
        Some(OpKind::Arrive(arrive)) if arrive.how() == RenameMode::RenameExchange => {
            [unsynced(arrive.parent, &arrive.name), None]
        }
        _ => [None, None],
    };
    match Vec::from_iter(entries.into_iter().flatten()) {
        none if none.is_empty() => Ok(Ok(())),
        entries => sync_halves(set, Some(layout), &[], entries),
    }
}

/// Fsyncs the remote ends of recent cross-set directory entries. `names` are entries in other
/// replica sets that point to local files; `entries` are local ones that point to remote objects.
/// The inner error is the errno of a sync that has failed.
fn sync_halves(
    set: &Distributor,
    layout: Option<&Layout>,
    names: &[(Gfid, SetIndex)],
    entries: Vec<Gfid>,
) -> Result<Result<(), FsError>, NotServed> {
    let mut halves = BTreeSet::from_iter(names.iter().copied());
    for (entry, layout) in entries.iter().filter_map(|it| Some((*it, layout?))) {
        match link_dir_of(set, layout, entry) {
            Ok(link_dir) => halves.extend(link_dir),
            Err(PlanError::Refused(error)) if is_gone(error) => {}
            Err(failure) => return Ok(Err(FsError::from_errno(error_result(failure)?.errno))),
        }
    }
    for (gfid, home) in halves {
        let fsync = OpKind::Fsync(Fsync {
            gfid: Some(gfid),
            // A full fsync of a symlink would flush the whole disk.
            data_only: !gfid.is_link_dir(),
        });
        // If it is lost, the mount that has created it reports that.
        if let Err(error) = request_sync(set, home, fsync)?
            && !is_gone(error)
        {
            return Ok(Err(error));
        }
    }
    set.sessions(|it| it.mark_synced(names.iter().map(|it| it.0).chain(entries)));
    Ok(Ok(()))
}

/// Returns the other replica sets that may hold an unsynced entry for the local `object`, or an
/// unsynced child of it, which this set has forgotten in a restart.
fn unknown_sets(set: &Distributor, layout: &Layout, object: Gfid) -> Vec<SetIndex> {
    let is_unknown = |other: &SetIndex| {
        *other != set.index() && set.sessions(|it| it.may_have_forgotten_pointers(object, *other))
    };
    Vec::from_iter(layout.sets().filter(is_unknown))
}

/// Makes other replica sets sync all their changes, if a restart may have made this set forget that
/// they hold an unsynced entry or child of the local object `synced`. Each set is asked only until
/// it has done so once. The inner error is the errno of a sync that has failed.
fn sync_forgotten(
    set: &Distributor,
    layout: &Layout,
    synced: Gfid,
) -> Result<Result<(), FsError>, NotServed> {
    let unknown = unknown_sets(set, layout, synced);
    let is_absent = |gfid| {
        set.store()
            .object(gfid)
            .is_err_and(|it| is_gone(it.fs_error()))
    };
    // A directory is durable with its own name.
    let has_no_pointers = || {
        set.store().object(synced).is_ok_and(|it| it.is_dir()) && is_absent(synced.pointer_dir())
    };
    if unknown.is_empty() || plan::is_internal(synced) || has_no_pointers() {
        return Ok(Ok(()));
    }
    for other in unknown {
        if let Err(error) = request_sync(set, other, OpKind::SyncBricks(SyncBricks {}))? {
            return Ok(Err(error));
        }
        set.sessions(|it| it.mark_set_synced(other));
    }
    Ok(Ok(()))
}

/// Sends the fsync operation `sync` to the replica set `to`, and returns the errno if it fails
/// there.
fn request_sync(
    set: &Distributor,
    to: SetIndex,
    sync: OpKind,
) -> Result<Result<(), FsError>, NotServed> {
    match request_one(set, to, op(sync), OTHER_SET_TIMEOUT).map(|it| it.errno) {
        Some(0) => Ok(Ok(())),
        None | Some(libc::EAGAIN) => Err(NotServed::not_ready(
            "cannot fsync a new directory entry together with its object: the other replica set did not reply",
        )),
        Some(errno) => Ok(Err(FsError::from_errno(errno))),
    }
}

/// Returns whether `error` says that an object does not exist, which leaves nothing to sync.
pub(super) fn is_gone(error: FsError) -> bool {
    matches!(error, FsError::Stale | FsError::NotFound)
}

/// Returns the directory to fsync, and its replica set, to make the remote object of the local
/// cross-set entry `entry` durable. Returns `None` if the object is a directory, which is durable
/// from its creation, or is not in another current set.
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
