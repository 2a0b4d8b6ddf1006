//! Sends and receives the messages of a migration, and answers those that go to every set.

use std::time::Duration;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::error_reply;
use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::migrate::Action;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Migrate, Redirects, result};
use prost::Message;

use super::super::operation::execute_internal;
use super::super::reconcile::holdings;
use super::super::recovery::{IntentKind, gfids_named_in};
use super::super::{generation, inspect, key_of, make_durable, op, sync_bricks};
use super::{SkipReason, record, target};
use crate::Distributor;

/// Sends one message of the migration `id` to the replica set `to`, and returns the data of its
/// reply.
pub fn send(
    set: &Distributor,
    (to, id): (SetIndex, Gfid),
    (action, payload): (Action, &[u8]),
    timeout: Duration,
) -> Result<Bytes, SkipReason> {
    let message = Migrate {
        id: Some(id),
        action: Some(action),
    };
    let result = match to == set.index() {
        true => Some(receive(set, &message, Bytes::new())),
        false => {
            let ops = vec![op(OpKind::Migrate(message))];
            let results = set.request(to, ops, payload, timeout);
            results.and_then(|results| results.into_iter().next())
        }
    };
    let result = result.ok_or(SkipReason::TargetUnavailable(FsError::SetDown))?;
    match (result.errno, result.ok) {
        (0, Some(result::Ok::Bytes(bytes))) => Ok(bytes),
        (0, _) => Ok(Bytes::new()),
        (errno, _) => Err(match FsError::from_errno(errno) {
            error @ (FsError::NoSpace | FsError::Quota | FsError::SetDown) => {
                SkipReason::TargetUnavailable(error)
            }
            error => SkipReason::Transient(error),
        }),
    }
}

/// Executes a migration `message` from another replica set. `payload` holds the data of its writes.
pub fn receive(set: &Distributor, message: &Migrate, payload: Bytes) -> data::Result {
    match execute(set, message, payload) {
        Ok(bytes) => data::Result {
            ok: Some(result::Ok::Bytes(bytes)),
            ..data::Result::default()
        },
        Err(SkipReason::TargetUnavailable(error)) => error_reply(error),
        // The source would take these two for a lost copy and a removed set.
        Err(SkipReason::Transient(FsError::NotFound | FsError::Stale)) => {
            error_reply(FsError::Again)
        }
        Err(SkipReason::Transient(error)) => error_reply(error),
        Err(SkipReason::NoQuorum) => error_reply(FsError::Again),
        Err(SkipReason::Unreferenced) => error_reply(FsError::NotFound),
        Err(
            SkipReason::Damaged
            | SkipReason::SizesDiffer
            | SkipReason::Versions
            | SkipReason::Brick(_),
        ) => error_reply(FsError::Io),
    }
}

/// Executes a migration `message` from another replica set, and returns the data of the reply.
/// Fails with [`SkipReason::Unreferenced`] if the message needs a migration record that does not
/// exist.
fn execute(set: &Distributor, message: &Migrate, payload: Bytes) -> Result<Bytes, SkipReason> {
    let id = message
        .id
        .filter(|id| id.is_pointer())
        .ok_or(FsError::Invalid)?;
    let lock = || set.lock_objects(key_of(id));
    match message.action.as_ref().ok_or(FsError::Invalid)? {
        Action::ListBusy(_) => return list_busy(set, id),
        Action::Locate(asked) => {
            return Ok(holdings::describe(set, &asked.gfids)?
                .encode_to_vec()
                .into());
        }
        Action::Digest(piece) => return Ok(holdings::digest(set, piece).encode_to_vec().into()),
        Action::Query(_) => {
            let found = record::find(set, id)?;
            found
                .filter(|it| it.phase.is_outgoing())
                .ok_or(SkipReason::Unreferenced)?;
        }
        Action::Redirect(redirects) => redirect(set, id, redirects)?,
        Action::Begin(begin) => target::begin(set, (id, lock()), begin)?,
        Action::Stage(items) => target::stage(set, (id, lock()), items, payload)?,
        Action::Seal(_) => target::seal(set, (id, lock()))?,
        Action::Activate(roots) => target::activate(set, (id, lock()), &roots.gfids)?,
        Action::Discard(_) => target::discard(set, (id, lock()))?,
    }
    Ok(Bytes::new())
}

/// Returns the concatenated gfids of the objects that this replica set is renaming or migrating to
/// another set, except those of the migration `id`. A cutover yields to them, so that a directory
/// entry and its object never move at the same time.
fn list_busy(set: &Distributor, id: Gfid) -> Result<Bytes, SkipReason> {
    let mut busy = set.migrations.leaving(id);
    busy.extend(gfids_named_in(set, Gfid::FORWARDING)?);
    for renamed in gfids_named_in(set, Gfid::RENAME_INTENTS)? {
        busy.push(renamed);
        busy.extend(inspect(set, &Keys::none(), |it| {
            it.exchanged_with(renamed)
        })?);
    }
    // A power loss must not bring back an intent that is missing from the list.
    make_durable(set, Gfid::RENAME_INTENTS)?;
    Ok(busy.iter().flat_map(|gfid| gfid.to_bytes()).collect())
}

/// Durably updates the local cross-set entries among `redirects` with the new locations of their
/// migrated objects. Also ends the migration `id` if this replica set is its target.
fn redirect(set: &Distributor, id: Gfid, redirects: &Redirects) -> Result<(), SkipReason> {
    let mut has_pointers = false;
    for repoint in &redirects.pointers {
        if set
            .store()
            .object(repoint.pointer.unwrap_or_default())
            .is_ok()
        {
            match execute_internal(set, &op(OpKind::Repoint(repoint.clone())))? {
                Ok(()) | Err(FsError::Stale) => has_pointers = true,
                Err(error) => return Err(error.into()),
            }
        }
    }
    if has_pointers {
        sync_bricks(set)?;
        if redirects
            .pointers
            .iter()
            .any(|it| SetIndex::from_home(it.home) == Some(set.index()))
        {
            set.recovery.request(IntentKind::Pointer);
        }
    }
    let record = record::find(set, id)?;
    if has_pointers || record.is_some() {
        set.generation.outdate();
        // Recovery repeats a failure.
        let _ = generation::raise(set);
    }
    if record.is_some_and(|it| !it.phase.is_outgoing()) {
        let _lock = set.lock_objects(key_of(id));
        target::finish(set, id)?;
    }
    Ok(())
}
