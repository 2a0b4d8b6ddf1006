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

use super::change::OTHERS_PATIENCE;
use super::{Asked, Unanswered};
use crate::replica::clients::lost_names::BELIEVED_MS;
use crate::replica::keys::keys_of;
use crate::replica::primary::order::Origin;
use crate::replica::primary::plan::{Planned, Target};
use crate::replica::{Replica, now_ms};

/// Maximum number of invalidations resent after a failover. With more, none is sent, and the reply
/// waits for the dentry TTL.
const TOLD_AGAIN_MAX: usize = 64;

/// Retry interval while the new home of a migrated file is unknown.
const MOVED_POLL: Duration = Duration::from_millis(5);

/// Sleeps until the dentry TTL has elapsed since `gone_since`, after which no mount still caches
/// the removed entry.
fn wait_until_forgotten(gone_since: Instant) {
    let believed = Duration::from_millis(BELIEVED_MS);
    std::thread::sleep(believed.saturating_sub(gone_since.elapsed()));
}

impl Replica {
    /// Returns whether `op` may reach its file through a stale dentry, because another session has
    /// just unlinked or renamed that file.
    pub(super) fn is_misled(&self, op: &Op, asked: &Asked<'_>) -> bool {
        self.lost_names.may_mislead(op, asked.session, now_ms())
    }

    /// Notifies the home sets of the remote files that `planned` has unlinked or renamed, so that
    /// other mounts cannot open them through stale dentries. Adds the files' new attributes (link
    /// counts) to the reply. If a set cannot be notified, sleeps for the dentry TTL instead.
    pub(super) fn tell_who_leaves(&self, planned: &mut Planned, request: &Request) {
        let gone_since = Instant::now();
        let by = SessionId(request.session);
        let left = std::mem::take(&mut planned.leaves).into_iter();
        let left = left.map(|pointer| (Target::of(&pointer), Bytes::from(pointer.away)));
        let renamed = planned.renamed.take().map(|target| (target, Bytes::new()));
        let mut all_know = true;
        for (target, name) in left.chain(renamed) {
            let gfid = target.object;
            let Some(result) = self.tell_lost_name(&target, name, by) else {
                all_know = false;
                continue;
            };
            let Some(object) = result.objects.first().copied() else {
                continue;
            };
            match planned.told.iter_mut().find(|it| it.gfid == Some(gfid)) {
                Some(told) => *told = object,
                // The replaced file is listed last.
                None => planned.told.push(object),
            }
        }
        if !all_know {
            wait_until_forgotten(gone_since);
        }
    }

    /// Resends the dentry invalidations to other replica sets for a duplicate unlink or rename,
    /// because the primary that executed it may have failed before sending them. If they cannot all
    /// be sent, sleeps for the dentry TTL instead.
    pub(super) fn tell_who_left(&self, op: &Op, recorded: &Recorded, by: SessionId) {
        let gone_since = Instant::now();
        let takes_name = matches!(&op.op, Some(OpKind::Unlink(_) | OpKind::Rename(_)));
        if !takes_name || recorded.errno != 0 || self.layout().is_none() {
            return;
        }
        let debts = self.lock_memory().debts();
        let are_few = debts.len() <= TOLD_AGAIN_MAX;
        let left = debts.into_iter().filter_map(|debt| self.pointer(debt));
        let left = left.map(|pointer| (Target::of(&pointer), Bytes::from(pointer.away)));
        let renamed = recorded.gfid.filter(|gfid| gfid.is_pointer());
        let renamed = renamed.and_then(|number| self.pointer(number));
        let renamed = renamed.map(|pointer| (Target::of(&pointer), Bytes::new()));
        let mut lost = left.chain(renamed);
        if !are_few || !lost.all(|(target, name)| self.tell_lost_name(&target, name, by).is_some())
        {
            wait_until_forgotten(gone_since);
        }
    }

    /// Notifies the home set of `target` that session `by` has removed or renamed a directory entry
    /// of the file, following the file if it migrates. `name` is the file's internal name in that
    /// set, or empty for a rename. Returns the set's reply, or `None` if it may not have been
    /// notified.
    fn tell_lost_name(
        &self,
        target: &Target,
        mut name: Bytes,
        by: SessionId,
    ) -> Option<data::Result> {
        let mut target = *target;
        let give_up = Instant::now() + Duration::from_millis(BELIEVED_MS);
        while Instant::now() < give_up {
            let leave = data::LeaveAway {
                gfid: Some(target.object),
                name: name.clone(),
                by: self.lock_memory().mount_of(by),
            };
            let ops = vec![Op {
                op: Some(OpKind::LeaveAway(leave)),
            }];
            let home = target.set(&*self.layout()?);
            let results = self.ports.ask(home, ops, OTHERS_PATIENCE)?;
            let result = results.into_iter().next()?;
            let has_gone = result.objects.first().is_some_and(|it| it.elsewhere);
            if result.errno == 0 || !has_gone {
                return Some(result);
            }
            // The file has migrated. Its pointer will soon name the new home.
            std::thread::sleep(MOVED_POLL);
            if let Some(pointer) = self.debt_for(target.object) {
                (target, name) = (Target::of(&pointer), Bytes::from(pointer.away));
            } else if let Some(home) = self.lock_memory().gone_to(target.object) {
                target.home = Some(home);
            }
        }
        None
    }

    /// Returns a deleted pointer to `object` whose deferred unlink is still pending, if any.
    fn debt_for(&self, object: Gfid) -> Option<Pointer> {
        let debts = self.lock_memory().debts();
        let debts = debts
            .into_iter()
            .filter(|debt| debt.hi == object.pointer(0).hi);
        let mut pointers = debts.filter_map(|debt| self.pointer(debt));
        pointers.find(|pointer| pointer.object == object)
    }

    /// Handles another replica set's notice that a directory entry of a local file was removed or
    /// renamed, and replicates the invalidation to all in-sync replicas.
    pub(super) fn hear_who_leaves(
        self: &Arc<Self>,
        op: &data::LeaveAway,
    ) -> Result<(), Unanswered> {
        let gfid = op.gfid.unwrap_or_default();
        // An older release does not name the originating mount. That mount must not get ESTALE:
        // overlayfs opens files that it has renamed, and does not retry.
        let by = op.by.as_ref();
        let by = by.map(|mount| self.lock_memory().session_of(mount).map_or(0, |by| by.0));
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
        let pass = self.gate.enter(keys_of(&step(&lost), SessionId(0)));
        let is_there = !op.name.is_empty() && {
            let named = self.store.lookup(Gfid::AWAY, &op.name);
            named.is_ok_and(|named| named.gfid == Some(gfid))
        };
        if !is_there {
            lost.away = Bytes::new();
        }
        if lost.away.is_empty() && by.is_none() {
            return Ok(());
        }
        self.order_step(step(&lost), Origin::default(), Some(pass))
    }

    /// Records a replicated dentry invalidation on this replica: the pending unlink, if any, and
    /// the session that caused it.
    pub(in crate::replica) fn note_lost_name(&self, lost: &LostName) {
        let gfid = lost.gfid.unwrap_or_default();
        if !lost.away.is_empty() {
            self.lock_memory().leaves(gfid, &lost.away, now_ms());
        }
        if let Some(by) = lost.by {
            self.lost_names.lost(gfid, SessionId(by), now_ms());
        }
    }
}
