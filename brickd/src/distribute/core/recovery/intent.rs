//! The intents on a brick, and the step that settles each.
//!
//! | intent | stored as | settled by |
//! |---|---|---|
//! | rename | a symlink in [`Gfid::RENAME_INTENTS`] | resuming the rename |
//! | hidden pointer | a pointer behind a local object | deleting the pointer |
//! | handover | a symlink in [`Gfid::HANDOVERS`] | activating the copy, and unlinking the original |
//! | forward | a pointer in [`Gfid::FORWARDING`] | redirecting the file's directory entry |
//! | unlink target | a deleted pointer, kept as an orphan | unlinking its target |

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, FreeStep, Object, Op, Unlink};
use tracing::{debug, warn};

use super::super::invalidation::load_pointer;
use super::super::operation::complete_rename;
use super::super::{
    LocalSet, getattr_op, handover, has_migrated, inspect, list_entries, make_durable, op,
    order_if, request_one,
};
use super::{IntentKind, REMOTE_TIMEOUT};
use crate::brick::BrickError;
use crate::replica::NotServed;
use crate::replica::keys::{Keys, keys_of};
use crate::replica::primary::plan::{
    ForwardingAction, Redirect, RemoteObject, hidden_pointer_removal, is_staged, pointer_dir_of,
};
use crate::steps::step_info;

/// The durable record of unfinished work that involves another replica set.
#[derive(Clone, Debug)]
pub enum Intent {
    /// This object is being renamed into a directory of another set.
    Rename(Gfid),
    /// A rename or a migration has left a pointer behind the local object of this name.
    HiddenPointer { directory: Gfid, name: Bytes },
    /// This file is in the last phase of a migration.
    Handover(Gfid),
    /// This file, whose directory entry is in another set, has migrated or has failed to.
    Forward(Gfid),
    /// The pointer with this gfid is deleted, but its target is not unlinked yet.
    UnlinkTarget(Gfid),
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
    /// Redirects the pointer to a file that has migrated.
    Redirect(Box<Redirect>),
}

impl Intent {
    /// Lists this set's intents of `kind`.
    pub(super) async fn list(
        set: &impl LocalSet,
        kind: IntentKind,
    ) -> Result<Vec<Intent>, NotServed> {
        let named_in = |directory, intent: fn(Gfid) -> Intent| {
            Ok(gfids_named_in(set, directory)?.map(intent).collect())
        };
        let listed: Result<_, BrickError> = match kind {
            IntentKind::Rename => named_in(Gfid::RENAME_INTENTS, Intent::Rename),
            IntentKind::Forward => named_in(Gfid::FORWARDING, Intent::Forward),
            IntentKind::Handover => gfids_named_in(set, Gfid::HANDOVERS).map(|files| {
                let files: Vec<Gfid> = files.collect();
                set.sessions(|sessions| sessions.index_handovers(&files));
                files.into_iter().map(Intent::Handover).collect()
            }),
            IntentKind::HiddenPointer => hidden_pointers(set),
            IntentKind::UnlinkTarget => {
                let deleted = set.sessions(|sessions| sessions.deferred_unlinks());
                // A power loss must not resurrect an entry whose target is gone. An fsync of any
                // symlink makes all earlier changes durable, also the data of a file that has
                // replaced the entry.
                let exists = |id: &&Gfid| set.store().object(**id).is_ok();
                if let Some(any) = deleted.iter().find(exists) {
                    make_durable(set, *any).await?;
                }
                Ok(deleted.into_iter().map(Intent::UnlinkTarget).collect())
            }
        };
        listed.map_err(|failure| NotServed::not_ready(failure.to_string()))
    }

    /// Does all that this set can do to settle the intent.
    pub(in crate::distribute::core) async fn advance(
        &self,
        set: &impl LocalSet,
    ) -> Result<Progress, NotServed> {
        match self {
            Intent::Rename(object) => complete_rename(set, *object).await?,
            Intent::HiddenPointer { directory, name } => {
                delete_hidden_pointer(set, *directory, name).await?;
            }
            Intent::Handover(file) => {
                let _lock = handover::lock(set, *file).await;
                handover::finish(set, *file).await?;
            }
            Intent::Forward(file) => return advance_forward(set, *file).await,
            Intent::UnlinkTarget(pointer_id) => return advance_unlink(set, *pointer_id).await,
        }
        Ok(Progress::Settled)
    }
}

impl Notice {
    /// Returns the operation to send.
    pub(super) fn op(&self) -> Op {
        op(match &self.change {
            RemoteChange::Unlink(_, pointer) => OpKind::Unlink(Unlink {
                parent: Some(Gfid::REMOTE),
                name: Bytes::copy_from_slice(&pointer.remote_name),
                gfid: Some(pointer.object),
            }),
            RemoteChange::Redirect(redirect) => OpKind::Repoint(redirect.repoint.clone()),
        })
    }

    /// Returns the object in the other set whose fsync makes this notice and all earlier ones of its
    /// kind durable, or `None` if `result` shows that there is nothing to sync.
    pub(super) fn object_to_sync(&self, result: &data::Result) -> Option<Gfid> {
        match (&self.change, result.errno) {
            (RemoteChange::Unlink(..), 0) => Some(Gfid::REMOTE),
            (RemoteChange::Redirect(redirect), 0) => redirect.repoint.pointer,
            (RemoteChange::Unlink(..) | RemoteChange::Redirect(_), _) => None,
        }
    }

    /// Returns whether the notice, which had `result`, must be repeated in the request that syncs it.
    /// A lost redirect makes a file unreachable, whereas a lost unlink only leaks space.
    pub(super) fn must_be_confirmed(&self, result: &data::Result) -> bool {
        match self.change {
            RemoteChange::Redirect(_) => result.errno == 0,
            RemoteChange::Unlink(..) => false,
        }
    }

    /// Removes the intent if the other set's durable `result` allows it.
    pub(super) async fn conclude(
        &self,
        set: &impl LocalSet,
        result: &data::Result,
    ) -> Result<Progress, NotServed> {
        let removal = match (&self.change, result.errno) {
            // The target has migrated again. This set will soon learn its new home.
            (RemoteChange::Unlink(..), _) if has_migrated(result) => {
                return Ok(Progress::Postponed);
            }
            (RemoteChange::Unlink(..), libc::EAGAIN) => return Ok(Progress::Postponed),
            (RemoteChange::Unlink(pointer_id, sent), 0 | libc::ENOENT | libc::ESTALE) => {
                // The pointer may have been redirected while the notice was in flight.
                if load_pointer(set, *pointer_id).is_some_and(|now| now != *sent) {
                    return Ok(Progress::Postponed);
                }
                return free_pointer(set, *pointer_id)
                    .await
                    .map(|()| Progress::Settled);
            }
            (RemoteChange::Unlink(_, pointer), errno) => {
                let name = String::from_utf8_lossy(&pointer.remote_name);
                warn!(errno, %name, "a deleted directory entry linked to a file in another \
                    replica set, and that set failed to unlink the file: its space stays in use; \
                    will retry");
                return Ok(Progress::Postponed);
            }
            (RemoteChange::Redirect(redirect), 0) => &redirect.keep_copy,
            // A missing entry does not prove that the file was deleted: its set may have been lost.
            // Only a copy that never became the file is unlinked.
            (RemoteChange::Redirect(redirect), libc::ESTALE) => {
                match remote_copy(set, redirect.copy).await? {
                    Some(copy) if !is_staged(&copy) => &redirect.keep_copy,
                    Some(_) | None => &redirect.unlink_copy,
                }
            }
            (RemoteChange::Redirect(_), errno) => {
                debug!(
                    errno,
                    set = self.to.0,
                    "another replica set failed to update a directory entry with the new location \
                     of a migrated file; will retry"
                );
                return Ok(Progress::Postponed);
            }
        };
        remove_record(set, removal.clone())
            .await
            .map(|()| Progress::Settled)
    }
}

/// Returns the gfids after which the entries of an internal `directory` are named.
fn gfids_named_in(
    set: &impl LocalSet,
    directory: Gfid,
) -> Result<impl Iterator<Item = Gfid>, BrickError> {
    let entries = list_entries(set, directory, directory)?.into_iter();
    Ok(entries.filter_map(|entry| std::str::from_utf8(&entry.name).ok()?.parse().ok()))
}

/// Finds every name that exists twice: as a local object and as a pointer.
fn hidden_pointers(set: &impl LocalSet) -> Result<Vec<Intent>, BrickError> {
    let mut hidden = Vec::new();
    for directory in gfids_named_in(set, Gfid::POINTERS)? {
        for entry in list_entries(set, pointer_dir_of(directory), directory)? {
            let name = entry.name;
            if set.store().lookup(directory, &name).is_ok() {
                hidden.push(Intent::HiddenPointer { directory, name });
            }
        }
    }
    Ok(hidden)
}

/// Deletes the pointer `name` in `directory` if a local object hides it. Checks that under the
/// entry's conflict key, because a running rename also has both entries briefly.
async fn delete_hidden_pointer(
    set: &impl LocalSet,
    directory: Gfid,
    name: &Bytes,
) -> Result<(), NotServed> {
    let store = set.store();
    let pointer_id = store.lookup(pointer_dir_of(directory), name).ok();
    let pointer = pointer_id.and_then(|it| load_pointer(set, it.gfid?));
    let local = store.lookup(directory, name).ok().and_then(|it| it.gfid);
    // The pointer of a running migration is hidden too.
    if pointer.is_some_and(|it| Some(it.object) == local && set.writes().is_tracked(it.object)) {
        return Ok(());
    }
    let mut held = Keys::for_entry(directory, name);
    loop {
        let guard = set.lock_keys(held.clone()).await;
        let removal = inspect(set, &held, |it| hidden_pointer_removal(directory, name, it));
        let Ok(Some(step)) = removal else {
            return Ok(());
        };
        let needed = keys_of(&step, SessionId(0));
        if held.covers(&needed) {
            return set.order(step, Some(guard)).await;
        }
        held = held.union(&needed);
    }
}

async fn advance_forward(set: &impl LocalSet, file: Gfid) -> Result<Progress, NotServed> {
    // The outcome of a running migration is not known yet.
    if set.writes().is_tracked(file) {
        return Ok(Progress::Postponed);
    }
    let action = || inspect(set, &Keys::none(), |it| it.forwarding_action(file));
    match action().map_err(|error| NotServed::not_ready(error.to_string()))? {
        None => Ok(Progress::Settled),
        Some(ForwardingAction::Abort(removal)) => {
            // The file's key excludes the commit of a migration that has begun meanwhile.
            let keys = keys_of(&removal, SessionId(0)).union(&handover::key_of(file));
            let guard = set.lock_keys(keys).await;
            if !matches!(action(), Ok(Some(ForwardingAction::Abort(now))) if now == removal) {
                return Ok(Progress::Postponed);
            }
            set.order(*removal, Some(guard)).await?;
            Ok(Progress::Settled)
        }
        Some(ForwardingAction::Redirect(redirect)) => Ok(Progress::Notify(Notice {
            to: redirect.entry_set,
            change: RemoteChange::Redirect(redirect),
        })),
    }
}

/// Orders the `removal` of a forwarding record, unless a rename has removed the record meanwhile.
async fn remove_record(set: &impl LocalSet, removal: Step) -> Result<(), NotServed> {
    let record = step_info(&removal).outcome.and_then(|outcome| outcome.gfid);
    let is_linked = || record.is_some_and(|id| set.store().object(id).is_ok_and(|it| it.nlink > 0));
    order_if(set, removal, is_linked).await
}

async fn advance_unlink(set: &impl LocalSet, pointer_id: Gfid) -> Result<Progress, NotServed> {
    if set.store().object(pointer_id).is_ok_and(|it| it.nlink > 0) {
        // The pointer is still linked, so this only removes its orphan record.
        free_pointer(set, pointer_id).await?;
        return Ok(Progress::Settled);
    }
    let (Some(pointer), Some(layout)) = (load_pointer(set, pointer_id), set.layout()) else {
        return Ok(Progress::Postponed);
    };
    // Do not unlink the target while the file is being migrated again.
    if set.writes().is_tracked(pointer.object) {
        return Ok(Progress::Postponed);
    }
    let target = RemoteObject::of(&pointer);
    let home = target.home_set(&layout);
    if pointer.home.is_some_and(|home| home != set.index())
        && let Ok(original) = set.store().object(pointer.object)
    {
        // A migration was aborted. Or it succeeded, and this set was then restored from a backup.
        let copy = remote_copy(set, target).await?;
        if copy.is_some_and(|copy| is_newer(&copy, &original)) {
            // Keep the copy. The quarantine of its set reports it.
            free_pointer(set, pointer_id).await?;
            return Ok(Progress::Settled);
        }
    }
    Ok(Progress::Notify(Notice {
        to: home,
        change: RemoteChange::Unlink(pointer_id, pointer),
    }))
}

fn no_reply() -> NotServed {
    NotServed::not_ready("the replica set with the file's copy did not reply")
}

/// Returns the attributes of a file's `copy` in another set, or `None` if that set has no such file.
async fn remote_copy(set: &impl LocalSet, copy: RemoteObject) -> Result<Option<Object>, NotServed> {
    let home = copy.home_set(&*set.layout().ok_or_else(no_reply)?);
    let result = request_one(set, home, getattr_op(copy.object), REMOTE_TIMEOUT).await;
    match result.ok_or_else(no_reply)? {
        found if found.errno == 0 => Ok(found.objects.first().copied()),
        missing if missing.errno == libc::ESTALE => Ok(None),
        _ => Err(no_reply()),
    }
}

/// Returns whether the migrated `copy` of a file is complete and was changed after `original`.
fn is_newer(copy: &Object, original: &Object) -> bool {
    let changed = |object: &Object| object.ctime.map(|time| (time.secs, time.nanos));
    !is_staged(copy) && !is_staged(original) && changed(copy) > changed(original)
}

async fn free_pointer(set: &impl LocalSet, pointer_id: Gfid) -> Result<(), NotServed> {
    let free = Step::Free(FreeStep {
        gfid: Some(pointer_id),
    });
    order_if(set, free, || set.sessions(|it| it.may_free(pointer_id))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::primary::plan::{STAGED_GID, STAGED_MODE};

    #[test]
    fn a_file_with_the_mode_of_a_staged_copy_can_be_newer() {
        let file = |gid, secs| Object {
            mode: STAGED_MODE,
            gid,
            ctime: Some(data::Time { secs, nanos: 0 }),
            ..Object::default()
        };
        assert!(is_newer(&file(100, 2), &file(100, 1)));
        assert!(!is_newer(&file(STAGED_GID, 2), &file(100, 1)));
    }
}
