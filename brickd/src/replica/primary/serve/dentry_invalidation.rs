//! Invalidates dentries of files that are stored in a different replica set than their directory
//! entry.
//!
//! The set that holds the entry notifies the file's home set before it replies to the unlink or
//! rename. Every replica of the home set records the invalidation, so that even after a failover no
//! other mount opens the file through a stale dentry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::{Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, LostName, Op, Recorded, Request, SettledStep};

use super::change::OTHER_SET_TIMEOUT;
use super::{NotServed, RequestContext};
use crate::replica::clients::invalidated_dentries::DENTRY_TTL_MS;
use crate::replica::keys::keys_of;
use crate::replica::primary::order::Origin;
use crate::replica::primary::plan::{Planned, RemoteObject};
use crate::replica::{Replica, now_ms};

/// Maximum number of invalidations resent after a failover. With more, none is sent, and the reply
/// waits for the dentry TTL.
const RESEND_MAX: usize = 64;

/// Retry interval while the new home of a migrated file is unknown.
const MIGRATION_POLL: Duration = Duration::from_millis(5);

/// Sleeps until the dentry TTL has elapsed since `removed_at`, after which no mount still caches
/// the removed entry.
fn wait_for_dentry_ttl(removed_at: Instant) {
    let ttl = Duration::from_millis(DENTRY_TTL_MS);
    std::thread::sleep(ttl.saturating_sub(removed_at.elapsed()));
}

impl Replica {
    /// Returns whether `op` may reach its file through a stale dentry, because another session has
    /// just unlinked or renamed that file.
    pub(super) fn may_use_stale_dentry(&self, op: &Op, req: &RequestContext<'_>) -> bool {
        self.invalidated_dentries
            .may_be_stale(op, req.session, now_ms())
    }

    /// Keeps other mounts from opening a file by its old, cached name after an unlink or rename,
    /// when the file is stored in another replica set. Notifies the set of each such file in the
    /// executed operation `planned`, and updates the reply with the file's new link count. If a set
    /// cannot be notified, sleeps until cached dentries have expired.
    pub(super) fn send_dentry_invalidations(&self, planned: &mut Planned, request: &Request) {
        let removed_at = Instant::now();
        let by = SessionId(request.session);
        let removed = std::mem::take(&mut planned.removed_pointers).into_iter();
        let removed =
            removed.map(|pointer| (RemoteObject::of(&pointer), Bytes::from(pointer.remote_name)));
        let renamed = planned.renamed.take().map(|target| (target, Bytes::new()));
        let mut all_notified = true;
        for (target, name) in removed.chain(renamed) {
            let gfid = target.object;
            let Some(result) = self.send_dentry_invalidation(&target, name, by) else {
                all_notified = false;
                continue;
            };
            let Some(object) = result.objects.first().copied() else {
                continue;
            };
            match planned
                .remote_objects
                .iter_mut()
                .find(|it| it.gfid == Some(gfid))
            {
                Some(reported) => *reported = object,
                // The replaced file is listed last.
                None => planned.remote_objects.push(object),
            }
        }
        if !all_notified {
            wait_for_dentry_ttl(removed_at);
        }
    }

    /// Resends the dentry invalidations for `op` if it is a retransmitted unlink or rename that
    /// succeeded. The old primary may have failed before sending them, and other mounts could then
    /// open a file by its old, cached name. `recorded` is the cached result of `op`, and `by` is
    /// the session that sent `op`.
    ///
    /// If a send fails or too many invalidations are pending, sleeps until the mounts' cached
    /// dentries have expired instead.
    pub(super) fn resend_dentry_invalidations(&self, op: &Op, recorded: &Recorded, by: SessionId) {
        let removed_at = Instant::now();
        let removes_entry = matches!(&op.op, Some(OpKind::Unlink(_) | OpKind::Rename(_)));
        if !removes_entry || recorded.errno != 0 || self.layout().is_none() {
            return;
        }
        let deleted = self.lock_session_state().deferred_unlinks();
        let are_few = deleted.len() <= RESEND_MAX;
        let removed = deleted
            .into_iter()
            .filter_map(|pointer_id| self.load_pointer(pointer_id));
        let removed =
            removed.map(|pointer| (RemoteObject::of(&pointer), Bytes::from(pointer.remote_name)));
        let renamed = recorded.gfid.filter(|gfid| gfid.is_pointer());
        let renamed = renamed.and_then(|renamed_id| self.load_pointer(renamed_id));
        let renamed = renamed.map(|pointer| (RemoteObject::of(&pointer), Bytes::new()));
        let mut lost = removed.chain(renamed);
        if !are_few
            || !lost
                .all(|(target, name)| self.send_dentry_invalidation(&target, name, by).is_some())
        {
            wait_for_dentry_ttl(removed_at);
        }
    }

    /// Tells the replica set that stores file `target` to reject opens through stale dentries,
    /// because session `by` has unlinked or renamed the file here. For an unlink, `name` is the
    /// file's on-brick name in that set; for a rename, it is empty.
    ///
    /// Follows a migrated file to its new set, for up to the dentry TTL. Returns the reply, or
    /// `None` if the set may not have been notified.
    fn send_dentry_invalidation(
        &self,
        target: &RemoteObject,
        mut name: Bytes,
        by: SessionId,
    ) -> Option<data::Result> {
        let mut target = *target;
        let deadline = Instant::now() + Duration::from_millis(DENTRY_TTL_MS);
        while Instant::now() < deadline {
            let invalidation = data::LeaveAway {
                gfid: Some(target.object),
                name: name.clone(),
                by: self.lock_session_state().mount_of(by),
            };
            let ops = vec![Op {
                op: Some(OpKind::LeaveAway(invalidation)),
            }];
            let home = target.home_set(&*self.layout()?);
            let results = self.ports.request_set(home, ops, OTHER_SET_TIMEOUT)?;
            let result = results.into_iter().next()?;
            let has_migrated = result.objects.first().is_some_and(|it| it.elsewhere);
            if result.errno == 0 || !has_migrated {
                return Some(result);
            }
            // The file has migrated. Its pointer will soon name the new home.
            std::thread::sleep(MIGRATION_POLL);
            if let Some(pointer) = self.pending_unlink_of(target.object) {
                (target, name) = (RemoteObject::of(&pointer), Bytes::from(pointer.remote_name));
            } else if let Some(home) = self.lock_session_state().migrated_to(target.object) {
                target.home = Some(home);
            }
        }
        None
    }

    /// Returns the location of `object` in another replica set, if its directory entry here has
    /// been deleted and the unlink in that set is still pending.
    fn pending_unlink_of(&self, object: Gfid) -> Option<Pointer> {
        let deleted = self.lock_session_state().deferred_unlinks();
        let deleted = deleted
            .into_iter()
            .filter(|gfid| gfid.hi == object.pointer(0).hi);
        let mut pointers = deleted.filter_map(|gfid| self.load_pointer(gfid));
        pointers.find(|pointer| pointer.object == object)
    }

    /// Handles another replica set's notice that it has unlinked or renamed the directory entry of
    /// a file stored in this set. Replicates the notice to all in-sync replicas, so that opens
    /// through stale dentries fail even after a failover.
    ///
    /// Does nothing if the notice names no link to remove and, as with older releases, no
    /// originating mount.
    pub(super) fn handle_dentry_invalidation(
        self: &Arc<Self>,
        op: &data::LeaveAway,
    ) -> Result<(), NotServed> {
        let gfid = op.gfid.unwrap_or_default();
        // An older release does not name the originating mount. That mount must not get ESTALE:
        // overlayfs opens files that it has renamed, and does not retry.
        let by = op.by.as_ref();
        let by = by.map(|mount| {
            self.lock_session_state()
                .session_of(mount)
                .map_or(0, |by| by.0)
        });
        let mut lost = LostName {
            gfid: Some(gfid),
            away: op.name.clone(),
            by,
        };
        let step = |lost: &LostName| {
            Step::Settled(SettledStep {
                lost_name: Some(lost.clone()),
                ..SettledStep::default()
            })
        };
        let guard = self.scheduler.acquire(keys_of(&step(&lost), SessionId(0)));
        let is_there = !op.name.is_empty() && {
            let named = self.store.lookup(Gfid::REMOTE, &op.name);
            named.is_ok_and(|named| named.gfid == Some(gfid))
        };
        if !is_there {
            lost.away = Bytes::new();
        }
        if lost.away.is_empty() && by.is_none() {
            return Ok(());
        }
        self.order_step(step(&lost), Origin::default(), Some(guard))
    }

    /// Applies another replica set's notice that it has unlinked or renamed the directory entry of
    /// a file stored here. After an unlink, the link count reported to clients drops at once,
    /// although the local link is removed later. If the notice identifies the session that made the
    /// change, other sessions can no longer open the file through a stale dentry.
    pub(in crate::replica) fn record_dentry_invalidation(&self, lost: &LostName) {
        let gfid = lost.gfid.unwrap_or_default();
        if !lost.away.is_empty() {
            self.lock_session_state()
                .add_pending_unlink(gfid, &lost.away, now_ms());
        }
        if let Some(by) = lost.by {
            self.invalidated_dentries
                .invalidated(gfid, SessionId(by), now_ms());
        }
    }
}
