//! The intents on a brick, and the step that settles each.
//!
//! | intent | stored as | settled by |
//! |---|---|---|
//! | rename | a symlink in [`Gfid::RENAME_INTENTS`] | resuming the rename |
//! | decision | a symlink in [`Gfid::DECISIONS`] | removing it once its rename intent is gone |
//! | hidden pointer | a pointer behind a local object | deleting the pointer |
//! | local pointer | a pointer to an object of this set | collapsing the pointer |
//! | rmdir | the mtime of a pointer | removing the pointer if its directory is gone |
//! | migration | a directory in [`Gfid::MIGRATIONS`] | finishing or aborting the migration |
//! | unlink target | a deleted pointer or a link intent, kept as an orphan | unlinking its target |
//! | pending unlink | the session state | the other set's unlink, or finding that its entry is back |
//! | generation | an xattr of [`Gfid::POINTERS`] | reconciling the set, or raising the generation |

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{
    Decision, PlanError, RemoteObject, hidden_pointer_removal, pointer_dir_of,
};
use brickd_namespace::session_state::PendingUnlink;
use brickd_replica::NotServed;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::migration::Record;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, FreeStep, Object, Op, Unlink};
use tracing::warn;

use super::super::invalidation::{cancel_pending_unlink, load_pointer};
use super::super::operation::complete_rename;
use super::super::{
    confirm, generation, has_migrated, key_of, list_entries, make_durable, migration, op, order_if,
    order_planned, reconcile, remote_rmdir, request_one,
};
use super::{IntentKind, REMOTE_TIMEOUT};
use crate::Distributor;
use crate::upgrade::forwarding;

/// The durable record of unfinished work that involves another replica set.
#[derive(Clone, Debug)]
pub enum Intent {
    /// This object is being renamed into a directory of another set.
    Rename(Gfid),
    /// This set has accepted or refused another set's rename.
    Decision(Decision),
    /// A pointer is behind the local object of this name.
    HiddenPointer { directory: Gfid, name: Bytes },
    /// The pointer of this name leads to `object`, which is in this set.
    LocalPointer {
        directory: Gfid,
        name: Bytes,
        object: Gfid,
    },
    /// The other set may have removed the directory to which the pointer of this name leads.
    Rmdir {
        directory: Gfid,
        name: Bytes,
        pointer: Pointer,
    },
    /// Objects are migrating into or out of this set.
    Migration(Record),
    /// The pointer with this gfid is deleted, but its target is not unlinked yet.
    UnlinkTarget(Gfid),
    /// Another set has announced this unlink, and has not sent it. A power loss may have brought the entry back.
    PendingUnlink(PendingUnlink),
    /// The set's generation is behind the registry's, or older than a handover.
    Generation,
}

/// The state of an intent after the local part of its recovery.
pub enum Progress {
    Settled,
    /// The intent cannot be settled yet.
    Postponed,
    /// Another set must make a change durably first.
    Notify(Notice),
}

/// A change that an intent needs in another replica set.
pub struct Notice {
    pub to: SetIndex,
    change: RemoteChange,
}

enum RemoteChange {
    /// Unlinks the target of the deleted pointer with this gfid.
    Unlink(Gfid, Pointer),
    /// Checks that the rename intent of this decision is gone.
    EndRename(Decision),
    /// Checks that the pointer with this gfid, which belongs to the unlink, is still deleted.
    DeletePointer(Gfid, PendingUnlink),
}

impl Intent {
    /// Lists this replica set's intents (records of unfinished cross-set operations) of `kind`.
    pub(super) fn list(set: &Distributor, kind: IntentKind) -> Result<Vec<Intent>, NotServed> {
        let listed: Result<_, BrickError> = match kind {
            IntentKind::Rename => gfids_named_in(set, Gfid::RENAME_INTENTS)
                .map(|all| all.map(Intent::Rename).collect()),
            IntentKind::Decision => {
                list_entries(set, Gfid::DECISIONS, Gfid::DECISIONS).map(|all| {
                    let decisions = all.iter().filter_map(|it| Decision::from_name(&it.name));
                    decisions.map(Intent::Decision).collect()
                })
            }
            IntentKind::Migration => migration::list_records(set)
                .map(|all| all.into_iter().map(Intent::Migration).collect()),
            IntentKind::Generation => Ok(vec![Intent::Generation]),
            IntentKind::Pointer => needless_pointers(set),
            IntentKind::PendingUnlink => {
                let overdue = set.sessions(|it| it.overdue_unlinks(set.uptime_ms()));
                Ok(overdue.into_iter().map(Intent::PendingUnlink).collect())
            }
            IntentKind::UnlinkTarget => {
                let mut deleted = set.sessions(|sessions| sessions.deferred_unlinks());
                // This must precede the fsync, which proves that no successor has committed such a link.
                deleted.retain(|id| !set.pending_links.contains(*id));
                // A power loss must not resurrect an entry whose target is gone. An fsync of any
                // symlink makes all earlier changes durable, also the data of a file that has
                // replaced the entry.
                let exists = |id: &&Gfid| set.store().object(**id).is_ok();
                if let Some(any) = deleted.iter().find(exists) {
                    make_durable(set, *any)?;
                }
                Ok(deleted.into_iter().map(Intent::UnlinkTarget).collect())
            }
        };
        listed.map_err(|failure| NotServed::not_ready(failure.to_string()))
    }

    /// Does this replica set's part in finishing the interrupted operation that this intent
    /// records. Returns whether the intent is settled, is postponed, or needs a notice to another
    /// set.
    pub(super) fn advance(&self, set: &Distributor) -> Result<Progress, NotServed> {
        match self {
            Intent::Rename(object) => complete_rename(set, *object)?,
            Intent::Decision(decision) => {
                return Ok(Progress::Notify(Notice {
                    to: decision.source,
                    change: RemoteChange::EndRename(*decision),
                }));
            }
            Intent::HiddenPointer { directory, name } => {
                let keys = Keys::for_entry(*directory, name);
                // A running rename also has both entries briefly, under this key.
                let removal = order_planned(set, None, keys, |it| {
                    Ok(Vec::from_iter(hidden_pointer_removal(
                        *directory, name, it,
                    )?))
                });
                return Ok(progress_of(removal));
            }
            Intent::LocalPointer {
                directory,
                name,
                object,
            } => {
                return Ok(progress_of(collapse(set, (*directory, name), *object)));
            }
            Intent::Rmdir {
                directory,
                name,
                pointer,
            } => {
                let removal = remote_rmdir::complete(set, (*directory, name), pointer)?;
                return Ok(progress_of(removal.map_err(PlanError::from)));
            }
            Intent::PendingUnlink(unlink) => return Ok(advance_pending_unlink(set, unlink)),
            Intent::Migration(record) => match migration::recover(set, *record) {
                Ok(true) => {}
                Ok(false) => return Ok(Progress::Postponed),
                Err(reason) => return Err(NotServed::not_ready(reason.to_string())),
            },
            Intent::Generation => {
                let settled = match generation::is_behind(set) {
                    true => reconcile::run(set),
                    false => generation::raise(set),
                };
                settled.map_err(|reason| NotServed::not_ready(reason.to_string()))?;
            }
            Intent::UnlinkTarget(pointer_id) => return advance_unlink(set, *pointer_id),
        }
        Ok(Progress::Settled)
    }
}

impl Notice {
    /// Returns the operation that delivers this notice to the other replica set.
    pub(super) fn op(&self) -> Op {
        op(match &self.change {
            RemoteChange::Unlink(_, pointer) => OpKind::Unlink(Unlink {
                parent: Some(Gfid::link_dir_of(&pointer.remote_name)),
                name: Bytes::copy_from_slice(&pointer.remote_name),
                gfid: Some(pointer.object),
            }),
            RemoteChange::EndRename(decision) => return OpKind::getattr(decision.intent).into(),
            RemoteChange::DeletePointer(id, _) => return OpKind::getattr(*id).into(),
        })
    }

    /// Returns the object in the other set whose fsync makes this notice and all earlier ones of its
    /// kind durable, or `None` if `result` shows that there is nothing to sync.
    pub(super) fn object_to_sync(&self, result: &data::Result) -> Option<Gfid> {
        match (&self.change, result.errno) {
            (RemoteChange::Unlink(_, pointer), 0) => Some(Gfid::link_dir_of(&pointer.remote_name)),
            (RemoteChange::EndRename(_), libc::ESTALE) => Some(Gfid::RENAME_INTENTS),
            (
                RemoteChange::Unlink(..)
                | RemoteChange::EndRename(_)
                | RemoteChange::DeletePointer(..),
                _,
            ) => None,
        }
    }

    /// Removes the record of the unfinished operation that caused this notice, if the other replica
    /// set's durable `result` shows that it is no longer needed.
    pub(super) fn conclude(
        &self,
        set: &Distributor,
        result: &data::Result,
    ) -> Result<Progress, NotServed> {
        match (&self.change, result.errno) {
            (RemoteChange::EndRename(decision), libc::ESTALE) => forget_decision(set, *decision),
            (RemoteChange::EndRename(_), _) => Ok(Progress::Postponed),
            (RemoteChange::DeletePointer(_, unlink), errno) => {
                match errno == 0 && result.objects.first().is_some_and(|it| it.nlink > 0) {
                    true => cancel_pending_unlink(set, unlink)?,
                    false => set.sessions(|it| it.record_check_of(unlink, set.uptime_ms())),
                }
                Ok(Progress::Settled)
            }
            // The target has migrated again. This set will soon learn its new home.
            (RemoteChange::Unlink(..), _) if has_migrated(result) => Ok(Progress::Postponed),
            (RemoteChange::Unlink(..), libc::EAGAIN) => Ok(Progress::Postponed),
            (RemoteChange::Unlink(pointer_id, sent), 0 | libc::ENOENT | libc::ESTALE) => {
                // The pointer may have been redirected while the notice was in flight.
                if load_pointer(set, *pointer_id).is_some_and(|now| now != *sent) {
                    return Ok(Progress::Postponed);
                }
                let is_gone = |it: &Object| it.gfid == Some(sent.object) && it.nlink == 0;
                if !result.objects.iter().any(is_gone) {
                    // In a backup, this pointer is a name that the link count lacks.
                    set.generation.outdate();
                }
                free_pointer(set, *pointer_id).map(|()| Progress::Settled)
            }
            (RemoteChange::Unlink(_, pointer), errno) => {
                let name = String::from_utf8_lossy(&pointer.remote_name);
                warn!(errno, %name, "a deleted directory entry linked to a file in another \
                    replica set, and that set failed to unlink the file: its space stays in use; \
                    will retry");
                Ok(Progress::Postponed)
            }
        }
    }
}

/// Returns the gfids that are encoded in the entry names of the hidden `directory`.
pub fn gfids_named_in(
    set: &Distributor,
    directory: Gfid,
) -> Result<impl Iterator<Item = Gfid>, BrickError> {
    let entries = list_entries(set, directory, directory)?.into_iter();
    Ok(entries.filter_map(|entry| std::str::from_utf8(&entry.name).ok()?.parse().ok()))
}

/// Returns an intent for each cross-set directory entry that needs cleanup: one that a local object
/// of the same name hides, one whose object is in this set, or one whose rmdir was interrupted.
fn needless_pointers(set: &Distributor) -> Result<Vec<Intent>, BrickError> {
    let (mut found, store, layout) = (Vec::new(), set.store(), set.layout());
    let is_local = |it: &Pointer| {
        layout
            .as_ref()
            .is_some_and(|layout| RemoteObject::of(it).home_set(layout) == set.index())
    };
    for directory in gfids_named_in(set, Gfid::POINTERS)? {
        for entry in list_entries(set, pointer_dir_of(directory), directory)? {
            let (name, pointer) = (entry.name, entry.gfid.and_then(|id| load_pointer(set, id)));
            let is_marked = |pointer: &Pointer| {
                let id = entry.gfid.filter(|_| pointer.file_type == libc::S_IFDIR);
                id.is_some_and(|id| {
                    store
                        .object(id)
                        .is_ok_and(|it| remote_rmdir::is_marked(&it))
                })
            };
            if store.lookup(directory, &name).is_ok() {
                found.push(Intent::HiddenPointer { directory, name });
                continue;
            }
            if let Some(pointer) = pointer.clone().filter(is_marked) {
                found.push(Intent::Rmdir {
                    directory,
                    name: name.clone(),
                    pointer,
                });
            }
            if let Some(Pointer { object, .. }) = pointer.filter(is_local) {
                found.push(Intent::LocalPointer {
                    directory,
                    name,
                    object,
                });
            }
        }
    }
    Ok(found)
}

/// Converts `name` in `directory` from a pointer (a symlink that locates an object in any replica
/// set) into an ordinary directory entry for `object`, which this set stores.
fn collapse(
    set: &Distributor,
    (directory, name): (Gfid, &Bytes),
    object: Gfid,
) -> Result<(), PlanError> {
    let keys = Keys::for_entry(directory, name).union(&key_of(object));
    order_planned(set, None, keys, |context| {
        // A migration may have just detached it.
        if set.writes().is_tracked(object) || set.writes().is_tracked(directory) {
            return Err(FsError::Again.into());
        }
        let found = set.store().lookup(pointer_dir_of(directory), name).ok();
        let pointer = found.and_then(|it| load_pointer(set, it.gfid?));
        if pointer.is_none_or(|it| it.object != object) {
            // It may have been renamed since the listing.
            set.recovery.request(IntentKind::Pointer);
        }
        context.collapse(directory, name)
    })?;
    // The directory's link count is exact again without its pointer directory.
    order_planned(set, None, key_of(directory), |context| {
        context.check_not_migrating(directory)?;
        Ok(Vec::from_iter(context.pointer_dir_removal(directory)?))
    })
}

/// Converts the `result` of cleaning up a directory entry into its progress. An entry that has
/// changed or migrated (ENOENT, ESTALE) needs nothing more; any other error means a later retry.
fn progress_of(result: Result<(), PlanError>) -> Progress {
    match result.map_err(|error| error.fs_error()) {
        Ok(()) | Err(FsError::Stale | FsError::NotFound) => Progress::Settled,
        Err(_) => Progress::Postponed,
    }
}

fn forget_decision(set: &Distributor, decision: Decision) -> Result<Progress, NotServed> {
    // A duplicate of the request holds this lock from its own check of the intent until it is decided.
    let _lock = set.lock_objects(key_of(decision.intent));
    let get = OpKind::getattr(decision.intent).into();
    let intent = request_one(set, decision.source, get, REMOTE_TIMEOUT);
    if intent.is_none_or(|it| it.errno != libc::ESTALE) {
        return Ok(Progress::Postponed);
    }
    let removal = order_planned(set, None, Keys::none(), |it| {
        Ok(Vec::from_iter(decision.removal(it)?))
    });
    Ok(progress_of(removal))
}

fn advance_pending_unlink(set: &Distributor, unlink: &PendingUnlink) -> Progress {
    let entry = pointer::pointer_to(unlink.object, &unlink.name);
    let is_listed = |index| {
        set.layout()
            .is_some_and(|it| it.sets().any(|it| it.0 == index))
    };
    match entry.filter(|it| is_listed(it.1)) {
        Some((id, index)) => Progress::Notify(Notice {
            to: SetIndex(index),
            change: RemoteChange::DeletePointer(id, unlink.clone()),
        }),
        None => {
            set.sessions(|it| it.record_check_of(unlink, set.uptime_ms()));
            Progress::Settled
        }
    }
}

fn advance_unlink(set: &Distributor, pointer_id: Gfid) -> Result<Progress, NotServed> {
    if set.store().object(pointer_id).is_ok_and(|it| it.nlink > 0) {
        // The pointer is still linked, so this only removes its orphan record.
        free_pointer(set, pointer_id)?;
        return Ok(Progress::Settled);
    }
    let (Some(pointer), Some(layout)) = (load_pointer(set, pointer_id), set.layout()) else {
        return Ok(Progress::Postponed);
    };
    // The pointer is redirected when the migration ends.
    if set.migrations.record_of(pointer.object).is_some() {
        return Ok(Progress::Postponed);
    }
    let target = RemoteObject::of(&pointer);
    let home = target.home_set(&layout);
    let mut site = Site::PointerTarget;
    if pointer.home.is_some_and(|home| home != set.index())
        && let Ok(original) = set.store().object(pointer.object)
    {
        // The target is a copy of a file that is still in this set.
        if forwarding::must_keep_copy(set, target, &original)? {
            // The quarantine of its set reports it.
            free_pointer(set, pointer_id)?;
            return Ok(Progress::Settled);
        }
        site = Site::ForwardedCopy;
    }
    let is_deleted = set.store().object(pointer_id).is_ok_and(|it| it.nlink == 0);
    if confirm(set, site, is_deleted, pointer.object).is_err() {
        return Ok(Progress::Postponed);
    }
    Ok(Progress::Notify(Notice {
        to: home,
        change: RemoteChange::Unlink(pointer_id, pointer),
    }))
}

fn free_pointer(set: &Distributor, pointer_id: Gfid) -> Result<(), NotServed> {
    let free = Step::Free(FreeStep {
        gfid: Some(pointer_id),
        lost_path: None,
    });
    order_if(set, free, || set.sessions(|it| it.may_free(pointer_id)))
}
