//! Finishes a committed migration: activates the copy in the target set, then unlinks the original.
//! `replica/primary/plan/handover.rs` describes the protocol.
//!
//! The file's object lock is held meanwhile. Requests for the frozen file wait for that lock.

use bytes::Bytes;
use mortar_common::{Gfid, Pointer, SessionId};
use mortar_proto::data::Activate;
use mortar_proto::data::op::Op as OpKind;
use tracing::warn;

use super::location::pointer_resolves_here;
use super::operation::{OTHER_SET_TIMEOUT, execute_internal};
use super::recovery::IntentKind;
use super::{LocalSet, fsync_op, inspect, make_durable, op};
use crate::replica::NotServed;
use crate::replica::keys::{Key, Keys, Mode, keys_of};
use crate::replica::primary::plan::{CopyState, Handover, PlanError};

/// Acquires the object lock of `file`, which waits for any handover that is running.
pub async fn lock<S: LocalSet>(set: &S, file: Gfid) -> S::Guard<'_> {
    set.lock_objects(key_of(file)).await
}

/// Completes the handover of `file`, if it has a record. The caller must hold its object lock.
/// Returns the state of the copy, if the target set was asked.
///
/// # Errors
/// The file stays frozen, because this replica is no longer primary or the target did not reply.
pub(super) async fn finish(
    set: &impl LocalSet,
    file: Gfid,
) -> Result<Option<CopyState>, NotServed> {
    let work = inspect(set, &Keys::none(), |context| context.handover(file));
    let copy = match work.map_err(not_ready)? {
        None => return Ok(None),
        Some(Handover::Hidden(name)) => {
            return reveal_if_current(set, file, name).await.map(|()| None);
        }
        Some(Handover::Obsolete) => None,
        Some(Handover::Committed(pointer)) => {
            // A power loss must not thaw the original once the copy is active.
            make_durable(set, Gfid::HANDOVERS).await?;
            Some(activate(set, &pointer).await?)
        }
    };
    let mut held = key_of(file);
    loop {
        let _guard = set.lock_keys(held.clone()).await;
        let steps = inspect(set, &held, |context| context.handover_steps(file, copy));
        let steps = steps.map_err(not_ready)?;
        let needed = steps.iter().map(|step| keys_of(step, SessionId(0)));
        let needed = needed.fold(held.clone(), |all, keys| all.union(&keys));
        if held.covers(&needed) {
            for step in steps {
                set.order(step, None).await?;
            }
            break;
        }
        held = needed;
    }
    if copy == Some(CopyState::Missing) {
        warn!(gfid = %file, "migration aborted: the target replica set has lost the file's copy");
        set.recovery().request(IntentKind::HiddenPointer);
    }
    Ok(copy)
}

/// Activates the local copy `name` if the file's directory entry already leads to it. The source has
/// then finished, and this set was restored from a backup that was taken during the handover.
async fn reveal_if_current(set: &impl LocalSet, file: Gfid, name: Bytes) -> Result<(), NotServed> {
    // The pointer must be seen after the original's absence. An unlink removes both, in that order.
    for _ in 0..2 {
        match pointer_resolves_here(set, file, &name, OTHER_SET_TIMEOUT).await {
            Some(true) => {}
            Some(false) => return Ok(()),
            None => {
                return Err(NotServed::not_ready(
                    "the directory entry's set did not reply",
                ));
            }
        }
    }
    let (gfid, away) = (Some(file), name);
    let activate = op(OpKind::Activate(Activate { gfid, away }));
    execute_internal(set, &activate).await.map(drop)
}

/// Durably activates the copy to which `pointer` leads.
async fn activate(set: &impl LocalSet, pointer: &Pointer) -> Result<CopyState, NotServed> {
    let unconfirmed = || NotServed::not_ready("the target replica set has not activated the copy");
    let activate = op(OpKind::Activate(Activate {
        gfid: Some(pointer.object),
        away: Bytes::copy_from_slice(&pointer.remote_name),
    }));
    let (to, ops) = (pointer.home, vec![activate, fsync_op(Gfid::HANDOVERS)]);
    let results = set.request(to.ok_or_else(unconfirmed)?, ops, &[], OTHER_SET_TIMEOUT);
    let results = results.await.unwrap_or_default();
    match results.iter().map(|it| it.errno).collect::<Vec<_>>()[..] {
        // A set without the directory has no record either.
        [0, 0 | libc::ESTALE] => Ok(CopyState::Active),
        [libc::ENOENT] => Ok(CopyState::Missing),
        _ => Err(unconfirmed()),
    }
}

/// Returns the key that excludes every other use of `file`.
pub(super) fn key_of(file: Gfid) -> Keys {
    let mut keys = Keys::none();
    keys.add(Key::Object(file), Mode::Change);
    keys
}

fn not_ready(error: PlanError) -> NotServed {
    NotServed::not_ready(error.to_string())
}
