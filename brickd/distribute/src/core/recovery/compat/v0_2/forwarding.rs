//! Finishes or aborts the migrations that have a forwarding record.
//!
//! Stored state: release 0.2.0 wrote a record in [`Gfid::FORWARDING`] before it migrated a file
//! whose directory entry is in another set. When it aborted a migration, it left a deleted pointer
//! to the copy.
//!
//! Tests: `volumes_stored_by_every_release_open_intact` and
//! `a_copy_that_changed_after_a_step_back_of_the_clock_is_kept`.

use brickd_namespace::keys::{Keys, keys_of};
use brickd_namespace::plan::{ForwardingAction, Redirect, RemoteObject};
use brickd_replica::NotServed;
use brickd_store::steps::step_info;
use mortar_common::Gfid;
use mortar_proto::data::Object;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use tracing::debug;

use crate::Distributor;
use crate::core::recovery::REMOTE_TIMEOUT;
use crate::core::recovery::intent::{Notice, Progress};
use crate::core::{inspect, key_of, order_if, request_one};

/// Aborts the recorded migration of `file` if the file is still in this set. Otherwise returns the
/// notice that redirects its directory entry.
pub fn advance(set: &Distributor, file: Gfid) -> Result<Progress, NotServed> {
    let action = || inspect(set, &Keys::none(), |it| it.forwarding_action(file));
    match action().map_err(|error| NotServed::not_ready(error.to_string()))? {
        None => Ok(Progress::Settled),
        Some(ForwardingAction::Abort(removal)) => {
            let keys = keys_of(&removal).union(&key_of(file));
            let guard = set.lock_keys(keys);
            if !matches!(action(), Ok(Some(ForwardingAction::Abort(now))) if now == removal) {
                return Ok(Progress::Postponed);
            }
            set.order(*removal, Some(guard))?;
            Ok(Progress::Settled)
        }
        Some(ForwardingAction::Redirect(redirect)) => {
            Ok(Progress::Notify(Notice::of_redirect(redirect)))
        }
    }
}

/// Removes the record of a file's migration if `errno`, the durable result of the entry update
/// `redirect`, is 0 or ESTALE. Any other errno postpones the removal.
pub fn conclude(set: &Distributor, redirect: &Redirect, errno: i32) -> Result<Progress, NotServed> {
    match errno {
        // A missing entry does not prove that the file was deleted, so its copy is kept.
        0 | libc::ESTALE => {
            remove_record(set, redirect.removal.clone()).map(|()| Progress::Settled)
        }
        _ => {
            debug!(
                errno,
                set = redirect.entry_set.0,
                "another replica set failed to update a directory entry with the new location \
                 of a migrated file; will retry"
            );
            Ok(Progress::Postponed)
        }
    }
}

/// Replicates `removal`, which deletes the record of where a file has migrated, unless a rename has
/// deleted that record meanwhile.
fn remove_record(set: &Distributor, removal: Step) -> Result<(), NotServed> {
    let record = step_info(&removal).outcome.and_then(|outcome| outcome.gfid);
    let is_linked = || record.is_some_and(|id| set.store().object(id).is_ok_and(|it| it.nlink > 0));
    order_if(set, removal, is_linked)
}

/// Returns whether `copy`, a migrated copy of a file in another replica set, exists and may have
/// changes that the local `original` lacks. Both exist if a migration was aborted, or if it
/// succeeded and this set was then restored from a backup.
pub fn must_keep_copy(
    set: &Distributor,
    copy: RemoteObject,
    original: &Object,
) -> Result<bool, NotServed> {
    let found = remote_copy(set, copy)?;
    Ok(found.is_some_and(|copy| may_differ(&copy, original)))
}

fn no_reply() -> NotServed {
    NotServed::not_ready("the replica set with the file's copy did not reply")
}

/// Returns the attributes of a file's `copy` in another set, or `None` if that set has no such
/// file.
fn remote_copy(set: &Distributor, copy: RemoteObject) -> Result<Option<Object>, NotServed> {
    let home = copy.home_set(&*set.layout().ok_or_else(no_reply)?);
    let result = request_one(
        set,
        home,
        OpKind::getattr(copy.object).into(),
        REMOTE_TIMEOUT,
    );
    match result.ok_or_else(no_reply)? {
        found if found.errno == 0 => Ok(found.objects.first().copied()),
        missing if missing.errno == libc::ESTALE => Ok(None),
        _ => Err(no_reply()),
    }
}

/// Returns whether the migrated `copy` of a file may have changes that `original` lacks. An earlier
/// ctime proves nothing, because a clock may have stepped back.
fn may_differ(copy: &Object, original: &Object) -> bool {
    copy.ctime.is_none() || copy.ctime != original.ctime
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::Time;

    use super::*;

    #[test]
    fn a_copy_that_changed_after_a_step_back_of_the_clock_is_kept() {
        let changed_at = |secs| Object {
            ctime: Some(Time { secs, nanos: 0 }),
            ..Object::default()
        };
        let is_kept = [4, 5, 6].map(|secs| may_differ(&changed_at(secs), &changed_at(5)));
        assert_eq!(is_kept, [true, false, true]);
    }
}
