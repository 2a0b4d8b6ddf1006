//! Finishes or aborts the migrations that have a forwarding record.
//!
//! Stored state: release 0.2.0 wrote a record in [`Gfid::FORWARDING`] before it migrated a file
//! whose directory entry is in another set. When it aborted a migration, it left a deleted pointer
//! to the copy.
//!
//! Tests: `volumes_stored_by_every_release_open_intact` and
//! `a_copy_that_changed_after_a_step_back_of_the_clock_is_kept`.

use std::time::Duration;

use brickd_namespace::keys::{Keys, keys_of};
use brickd_namespace::plan::{ForwardingAction, Redirect, RemoteObject};
use brickd_replica::NotServed;
use brickd_store::steps::step_info;
use mortar_common::Gfid;
use mortar_proto::data::Object;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;

use super::{Outcome, UpgradeError, or_postponed};
use crate::Distributor;
use crate::core::recovery::gfids_named_in;
use crate::core::{inspect, key_of, order_if, request_one};

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Settles all forwarding records of this replica set.
pub(super) fn settle_records(set: &Distributor) -> Result<Outcome, UpgradeError> {
    let files = gfids_named_in(set, Gfid::FORWARDING)?;
    let outcomes = files.map(|file| or_postponed(settle(set, file)));
    Ok(outcomes.fold(Outcome::Current, Ord::max))
}

/// Aborts the recorded migration of `file` if the file is still in this set. Otherwise redirects
/// its directory entry.
fn settle(set: &Distributor, file: Gfid) -> Result<Outcome, UpgradeError> {
    let action = || inspect(set, &Keys::none(), |it| it.forwarding_action(file));
    match action()? {
        None => {}
        Some(ForwardingAction::Abort(removal)) => {
            let keys = keys_of(&removal).union(&key_of(file));
            let guard = set.lock_keys(keys);
            if !matches!(action(), Ok(Some(ForwardingAction::Abort(now))) if now == removal) {
                return Ok(Outcome::Postponed);
            }
            set.order(*removal, Some(guard))?;
        }
        Some(ForwardingAction::Redirect(redirect)) => {
            redirect_durably(set, &redirect)?;
            remove_record(set, redirect.removal)?;
        }
    }
    Ok(Outcome::Completed)
}

/// Makes the set that holds a migrated file's directory entry name the file's new home, unless the
/// entry is gone.
fn redirect_durably(set: &Distributor, redirect: &Redirect) -> Result<(), NotServed> {
    // In a request of its own, the fsync could succeed after a power loss has dropped the change.
    let ops = vec![
        OpKind::Repoint(redirect.repoint.clone()).into(),
        OpKind::fsync(redirect.repoint.pointer.unwrap_or_default()).into(),
    ];
    let results = set.request(redirect.entry_set, ops, &[], REMOTE_TIMEOUT);
    let errnos = Vec::from_iter(results.iter().flatten().map(|it| it.errno));
    match errnos[..] {
        // A missing entry does not prove that the file was deleted, so its copy is kept.
        [0, 0] | [libc::ESTALE] => Ok(()),
        _ => Err(NotServed::not_ready(format!(
            "replica set {} has not recorded the new location of a migrated file (errnos \
             {errnos:?})",
            redirect.entry_set.0
        ))),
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
