//! Invalidates dentries of files that are stored in a different replica set than their directory
//! entry.
//!
//! The set that holds the entry notifies the file's home set before it replies to the unlink or
//! rename. Every replica of the home set records the invalidation, so that even after a failover no
//! other mount opens the file through a stale dentry. If the home set cannot be notified, the reply
//! waits until all cached dentries have expired.

use std::collections::BTreeSet;
use std::time::Duration;

use brickd_namespace::keys::keys_of;
use brickd_namespace::plan::{Planned, RemoteObject, pointer_dir_of, read_pointer};
use brickd_namespace::session_state::PendingUnlink;
use brickd_replica::NotServed;
use brickd_replica::clients::invalidated_dentries::DENTRY_TTL_MS;
use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, LeaveAway, LostName, Op, Recorded, SetAttrStep, SettledStep};

use super::operation::OTHER_SET_TIMEOUT;
use super::{has_migrated, op, request_one};
use crate::Distributor;

const DENTRY_TTL: Duration = Duration::from_millis(DENTRY_TTL_MS);
/// Maximum number of invalidations resent after a failover. With more, none is sent.
const RESEND_MAX: usize = 64;
/// Retry interval while the new home of a migrated file is unknown.
const MIGRATION_POLL: Duration = Duration::from_millis(5);

/// A remote file whose directory entry in this set was removed or renamed.
struct Invalidation {
    file: RemoteObject,
    /// The file's link in its home set if the entry was removed. Empty for a rename.
    removed_link: Bytes,
}

impl Invalidation {
    fn removed(pointer: Pointer) -> Self {
        Invalidation {
            file: RemoteObject::of(&pointer),
            removed_link: pointer.remote_name.into(),
        }
    }

    fn renamed(file: RemoteObject) -> Self {
        let removed_link = Bytes::new();
        Invalidation { file, removed_link }
    }
}

/// Notifies the other replica sets that store the files whose directory entries `planned` has
/// removed or renamed for session `by`. Adds the files' new attributes to the planned reply.
pub(super) fn send(set: &Distributor, planned: &mut Planned, by: Option<SessionId>) {
    if planned.removed_pointers.is_empty() && planned.renamed.is_empty() {
        return;
    }
    let expiry = set.now() + DENTRY_TTL;
    let removed = std::mem::take(&mut planned.removed_pointers).into_iter();
    let renamed = std::mem::take(&mut planned.renamed).into_iter();
    let invalidations = removed
        .map(Invalidation::removed)
        .chain(renamed.map(Invalidation::renamed));
    let mut all_notified = true;
    for invalidation in invalidations {
        let gfid = Some(invalidation.file.object);
        let result = notify_home(set, invalidation, by);
        all_notified &= result.is_some();
        let Some(object) = result.and_then(|result| result.objects.first().copied()) else {
            continue;
        };
        match planned.remote_objects.iter_mut().find(|it| it.gfid == gfid) {
            Some(reported) => *reported = object,
            // The replaced file is listed last.
            None => planned.remote_objects.push(object),
        }
    }
    if !all_notified {
        set.sleep(expiry.saturating_sub(set.now()));
    }
}

/// Resends the invalidations for `op` if it is a retransmitted unlink or rename that succeeded. The
/// old primary may have failed before sending them. `recorded` is the cached result of `op`.
pub(super) fn resend(set: &Distributor, op: &Op, recorded: &Recorded, by: Option<SessionId>) {
    let removes_entry = matches!(&op.op, Some(OpKind::Unlink(_) | OpKind::Rename(_)));
    if !removes_entry || recorded.errno != 0 || set.layout().is_none() {
        return;
    }
    let expiry = set.now() + DENTRY_TTL;
    let deleted = set.sessions(|sessions| sessions.deferred_unlinks());
    let mut all_notified = deleted.len() <= RESEND_MAX;
    let load = |pointer_id| load_pointer(set, pointer_id);
    let removed = deleted.into_iter().filter_map(load);
    let renamed = renamed_pointers(set, op, recorded).into_iter();
    let renamed = renamed.filter_map(load).map(|it| RemoteObject::of(&it));
    let mut invalidations = removed
        .map(Invalidation::removed)
        .chain(renamed.map(Invalidation::renamed));
    while all_notified && let Some(invalidation) = invalidations.next() {
        all_notified = notify_home(set, invalidation, by).is_some();
    }
    if !all_notified {
        set.sleep(expiry.saturating_sub(set.now()));
    }
}

/// Returns the gfids of the pointers (entries for objects in other replica sets) that the completed
/// operation `op` may have renamed. Its cached result `recorded` names only one object, but an
/// exchange moves two.
fn renamed_pointers(set: &Distributor, op: &Op, recorded: &Recorded) -> BTreeSet<Gfid> {
    let mut pointers = BTreeSet::from_iter(recorded.gfid.filter(|gfid| gfid.is_pointer()));
    if let Some(OpKind::Rename(rename)) = &op.op {
        let visible_pointer = |parent: Option<Gfid>, name: &Bytes| {
            let parent = parent.filter(|it| set.store().lookup(*it, name).is_err())?;
            set.store().lookup(pointer_dir_of(parent), name).ok()?.gfid
        };
        pointers.extend(visible_pointer(rename.from_parent, &rename.from_name));
        pointers.extend(visible_pointer(rename.to_parent, &rename.to_name));
    }
    pointers
}

/// Sends `invalidation`, the notice that a directory entry was removed or renamed, to the replica
/// set that stores the file. Follows a migrated file to its new set, for up to the dentry TTL.
/// Returns the reply, or `None` if that set may not have been notified.
fn notify_home(
    set: &Distributor,
    mut invalidation: Invalidation,
    by: Option<SessionId>,
) -> Option<data::Result> {
    let (file, deadline) = (invalidation.file.object, set.now() + DENTRY_TTL);
    while set.now() < deadline {
        let notice = op(OpKind::LeaveAway(LeaveAway {
            gfid: Some(file),
            name: invalidation.removed_link.clone(),
            by: set.sessions(|sessions| sessions.mount_of(by?)),
        }));
        let home = invalidation.file.home_set(&*set.layout()?);
        let result = request_one(set, home, notice, OTHER_SET_TIMEOUT)?;
        if !has_migrated(&result) {
            return Some(result);
        }
        // The file's pointer will soon name the new home.
        set.sleep(MIGRATION_POLL);
        if let Some(pointer) = deleted_pointer_to(set, file) {
            invalidation = Invalidation::removed(pointer);
        } else if invalidation.removed_link.is_empty() {
            invalidation.file.home = result
                .objects
                .first()
                .and_then(|it| SetIndex::from_home(it.home));
        }
    }
    None
}

/// Returns a removed local directory entry of `file`, if the file's own replica set has yet to
/// unlink it.
fn deleted_pointer_to(set: &Distributor, file: Gfid) -> Option<Pointer> {
    let deleted = set.sessions(|sessions| sessions.deferred_unlinks());
    let candidates = deleted.into_iter().filter(|id| id.hi == file.pointer(0).hi);
    let mut pointers = candidates.filter_map(|id| load_pointer(set, id));
    pointers.find(|pointer| pointer.object == file)
}

pub(super) fn load_pointer(set: &Distributor, pointer_id: Gfid) -> Option<Pointer> {
    read_pointer(set.store(), pointer_id).ok()?
}

/// If `op` is another set's invalidation of a local file, updates the file's ctime and
/// replicates the invalidation to all in-sync replicas.
///
/// # Errors
/// The status with which the other set is told to retry.
pub fn receive(set: &Distributor, op: &Op) -> Result<(), NotServed> {
    let Some(OpKind::LeaveAway(notice)) = &op.op else {
        return Ok(());
    };
    let gfid = notice.gfid.unwrap_or_default();
    if !notice.name.is_empty() {
        set.save_link_count(gfid);
    }
    // The sender may not know the originating mount. That mount must not get ESTALE: overlayfs
    // opens files that it has renamed, and does not retry.
    let session_of = |mount| set.sessions(|sessions| sessions.session_of(mount));
    let by = notice.by.as_ref().map(session_of);
    let step = |away: Bytes| {
        notice_step(LostName {
            gfid: Some(gfid),
            away,
            by: by.map(|session| session.map_or(0, |session| session.0)),
            ..LostName::default()
        })
    };
    let keys = keys_of(&step(notice.name.clone())).union(&keys_of(&touch(gfid)));
    let guard = set.lock_keys(keys);
    if set.migrations.record_of(gfid).is_some() {
        // The read that follows waits for the cutover, or names the new home.
        return Ok(());
    }
    let is_linked = !notice.name.is_empty() && {
        let linked = set
            .store()
            .lookup(Gfid::link_dir_of(&notice.name), &notice.name);
        linked.is_ok_and(|linked| linked.gfid == Some(gfid))
    };
    // A file that has lost its only name gets its ctime from the deferred unlink.
    let keeps_a_name = |file: data::Object| notice.name.is_empty() || (is_linked && file.nlink > 1);
    let is_repeated = set.sessions(|sessions| sessions.has_pending_unlink(gfid, &notice.name));
    if !is_repeated && set.store().object(gfid).is_ok_and(keeps_a_name) {
        set.order(touch(gfid), None)?;
    }
    match (is_linked, by) {
        (true, _) => set.order(step(notice.name.clone()), Some(guard)),
        (false, Some(_)) => set.order(step(Bytes::new()), Some(guard)),
        (false, None) => Ok(()),
    }
}

/// Cancels the pending `unlink` of a local file, because the removed directory entry in another
/// replica set has reappeared. The link then counts in the file's link count again. Does nothing if
/// the entry has been removed once more since `unlink` was listed.
pub(super) fn cancel_pending_unlink(
    set: &Distributor,
    unlink: &PendingUnlink,
) -> Result<(), NotServed> {
    let file = unlink.object;
    let step = notice_step(LostName {
        gfid: Some(file),
        returned: unlink.name.clone().into(),
        ..LostName::default()
    });
    set.save_link_count(file);
    let guard = set.lock_keys(keys_of(&step).union(&keys_of(&touch(file))));
    if !set.sessions(|it| it.pending_unlinks_of(file).contains(unlink)) {
        return Ok(());
    }
    if set.store().object(file).is_ok() {
        set.order(touch(file), None)?;
    }
    set.order(step, Some(guard))
}

fn notice_step(notice: LostName) -> Step {
    Step::Settled(SettledStep {
        lost_name: Some(notice),
        ..SettledStep::default()
    })
}

/// Returns the step that updates the ctime of `file`.
fn touch(file: Gfid) -> Step {
    Step::Setattr(SetAttrStep {
        gfid: Some(file),
        ..SetAttrStep::default()
    })
}
