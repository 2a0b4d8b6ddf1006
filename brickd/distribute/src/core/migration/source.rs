//! The source side of a migration after its cutover, or after a failure: finishes it or aborts it.
//! The caller must have claimed the migration.

use std::time::Duration;

use mortar_common::migration::{Phase, Record};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::migrate::Action;
use mortar_proto::data::{GfidList, Redirects, Repoint};
use tracing::warn;

use super::super::recovery::IntentKind;
use super::super::{generation, key_of, list_objects, make_durable};
use super::{REMOTE_TIMEOUT, SkipReason, messages, record};
use crate::Distributor;

/// Timeout of the activation. Requests for the frozen objects wait for it before they are retried.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of pointers redirected by one message.
const REDIRECTS_MAX: usize = 1024;

/// Completes the outgoing migration `id` if it is committed, or else aborts it, and removes its
/// record.
pub(super) fn settle(set: &Distributor, id: Gfid) -> Result<(), SkipReason> {
    let lock = set.lock_objects(key_of(id));
    let Some(record) = decide(set, id)? else {
        return Ok(());
    };
    drop(lock);
    if record.phase == Phase::Sent {
        redirect_pointers(set, record)?;
        return record::destroy(set, record);
    }
    set.recovery.request(IntentKind::Pointer);
    let discard = (Action::Discard(true), &[][..]);
    match messages::send(set, (record.peer, id), discard, REMOTE_TIMEOUT) {
        // ESTALE: the target set has been removed.
        Ok(_) | Err(SkipReason::Transient(FsError::Stale)) => record::remove(set, record),
        // The copies are active, so this set was restored from a backup.
        Err(SkipReason::Transient(FsError::Busy)) if generation::is_behind(set) => {
            record::remove(set, record)
        }
        Err(reason) => Err(reason),
    }
}

/// Resolves the outgoing migration `id` and unblocks requests for its objects. If it is committed,
/// asks the target replica set to serve the copies; otherwise aborts it. Returns its record, which
/// is then in the phase `Sent` or empty, or `None` if there is no record. The caller must hold the
/// record's object lock.
pub(super) fn decide(set: &Distributor, id: Gfid) -> Result<Option<Record>, SkipReason> {
    // The local brick of a deposed primary may lack the commit.
    if !set.is_current() {
        return Err(FsError::Again.into());
    }
    let Some(mut record) = record::find(set, id)? else {
        set.migrations.forget(id);
        return Ok(None);
    };
    set.migrations.enter(record, &[]);
    if record.phase == Phase::Committed {
        // A power loss must not thaw the originals once the copies are active.
        make_durable(set, Gfid::MIGRATIONS)?;
        record = record::advance(set, record, activate(set, record)?)?;
    }
    if record.phase == Phase::Copying {
        record::release_links(set, record)?;
    }
    Ok(Some(record))
}

/// Asks the target set of the migration `record` to start serving the copies. Returns the next
/// phase of this set's record: `Sent`, or `Copying` if the target has lost the copies.
fn activate(set: &Distributor, record: Record) -> Result<Phase, SkipReason> {
    let root_set = set.layout().map(|it| it.home_of(Gfid::ROOT));
    if record.moves_root && root_set != Some(set.index()) {
        return Ok(Phase::Sent);
    }
    let roots = list_objects(set, record.id)?.into_iter();
    let gfids = roots
        .filter_map(|(_, it)| it.gfid)
        .take(REDIRECTS_MAX)
        .collect();
    let activate = (Action::Activate(GfidList { gfids }), &[][..]);
    match messages::send(set, (record.peer, record.id), activate, ACTIVATION_TIMEOUT) {
        Ok(_) if !record.moves_root || set.move_root(record.peer) => Ok(Phase::Sent),
        Ok(_) => Err(SkipReason::TargetUnavailable(FsError::TimedOut)),
        Err(SkipReason::Transient(FsError::NotFound | FsError::Stale)) => {
            warn!(%record, "migration aborted: the target replica set has lost the data copied \
                to it. The objects stay in this set");
            Ok(Phase::Copying)
        }
        Err(reason) => Err(reason),
    }
}

/// Durably updates the directory entries (pointers) of the objects in the migration `record` with
/// their new location. An entry may be in any replica set, and another migration may hold a second
/// copy of it.
fn redirect_pointers(set: &Distributor, record: Record) -> Result<(), SkipReason> {
    // The target forgets the migration, so a power loss must not repeat the activation.
    make_durable(set, Gfid::MIGRATIONS)?;
    let mut pointers = Vec::new();
    for (name, object) in list_objects(set, record.id)? {
        let gfid = object.gfid.unwrap_or_default();
        record::close(set, gfid)?;
        pointers.extend(pointer::pointer_to(gfid, &name).map(|(id, _)| Repoint {
            pointer: Some(id),
            home: SetIndex::to_home(Some(record.peer)),
            away: record::name_in_target(record.id, gfid, &name),
        }));
    }
    broadcast_redirects(set, record.id, &pointers, record.peer)
}

/// Tells every replica set to update the directory entries `pointers`, whose objects the migration
/// `id` has moved to the set `target`.
pub(super) fn broadcast_redirects(
    set: &Distributor,
    id: Gfid,
    pointers: &[Repoint],
    target: SetIndex,
) -> Result<(), SkipReason> {
    let parts = pointers.chunks(REDIRECTS_MAX);
    let mut sets: Vec<SetIndex> = set.layout().ok_or(FsError::Again)?.sets().collect();
    // The target collapses its pointers afterwards.
    sets.sort_by_key(|it| *it == target);
    let mut outcome = Ok(());
    for part in parts.chain(pointers.is_empty().then_some(&[][..])) {
        for to in &sets {
            let pointers = part.to_vec();
            let redirect = (Action::Redirect(Redirects { pointers }), &[][..]);
            let sent = messages::send(set, (*to, id), redirect, REMOTE_TIMEOUT);
            outcome = outcome.and(sent.map(drop));
        }
    }
    outcome
}
