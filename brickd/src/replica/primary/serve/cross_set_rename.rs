//! Renames into a directory of another replica set: detects them, and completes interrupted ones.
//! See `plan/rename_source.rs` for the protocol.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Caller, EndMove, Object, Op, Recorded, ReplyStatus, Request};
use tracing::debug;

use super::{NotServed, RequestContext};
use crate::replica::Replica;
use crate::replica::clients::session_state::CacheLookup;
use crate::replica::primary::order::Origin;
use crate::replica::primary::plan::{Planned, PlannedReply};

/// Maximum number of pending renames that one operation completes before its client is told to
/// retry.
pub(super) const RENAMES_COMPLETED_MAX: u32 = 4;
/// Unit of the retry delay. A replica set waits this long times its index modulo `BACKOFF_LEVELS`.
const BACKOFF_STEP: Duration = Duration::from_millis(10);
/// Number of distinct backoff delays.
const BACKOFF_LEVELS: u32 = 8;

impl Replica {
    /// Finishes an interrupted rename of `object` into a directory of another replica set,
    /// whichever client started it. If that set rejects the rename, the old name stays and the
    /// result is still `Ok`. An error means that the caller must retry.
    pub(super) fn complete_cross_set_rename(
        self: &Arc<Self>,
        object: Gfid,
    ) -> Result<(), NotServed> {
        // Run without a session, so that nothing enters the reply cache of a client that merely ran
        // into the rename.
        let req = RequestContext {
            request: &Request::default(),
            session: SessionId(0),
            caller: Caller::default(),
        };
        let end = EndMove { gfid: Some(object) };
        let op = Op {
            op: Some(OpKind::EndMove(end)),
        };
        let no_origin = Origin::default();
        self.plan_and_execute(&op, no_origin, None, &Bytes::new(), &req)
            .map(drop)
    }

    /// Returns the source directory if `op` is a rename into a directory of another replica set.
    pub(super) fn cross_set_rename_source(&self, op: &Op) -> Option<Gfid> {
        let Some(OpKind::Rename(rename)) = &op.op else {
            return None;
        };
        let home = self.layout()?.home_of(rename.to_parent?);
        let leaves = home != SetIndex(self.setting().set);
        rename.from_parent.filter(|_| leaves)
    }

    /// Returns whether the volume's layout assigns the gfid of `object` to this replica set. Always
    /// true if the volume has only one set.
    pub(super) fn is_home_of(&self, object: &Object) -> bool {
        let gfid = object.gfid.unwrap_or_default();
        let home = self.layout().map(|layout| layout.home_of(gfid));
        home.is_none_or(|home| home == SetIndex(self.setting().set))
    }

    /// Returns the cached reply to the client operation identified by `origin`. Returns `None` if
    /// the operation has not run, or if a later request has replaced its reply.
    ///
    /// This tells a retried rename between replica sets whether it has already completed. The
    /// rename caches its reply and removes the old name atomically, so a retry finds one of the
    /// two.
    pub(super) fn cached_outcome(&self, origin: Origin) -> Option<Recorded> {
        let Origin {
            session,
            slot,
            seq,
            index,
        } = origin;
        let sessions = self.lock_session_state();
        match sessions.cached_result(SessionId(session), slot, seq, index) {
            CacheLookup::Done(recorded) => Some(recorded),
            CacheLookup::New | CacheLookup::Stale => None,
        }
    }

    /// Sleeps briefly, then returns a "not ready" error that makes the client retry. Used when a
    /// rename or file migration between replica sets blocks an operation. The delay depends on the
    /// set's index (none for set 0), so that sets that block each other retry at different times.
    pub(super) fn back_off_for_rename(&self) -> NotServed {
        std::thread::sleep(BACKOFF_STEP * (self.setting().set % BACKOFF_LEVELS));
        let reason = "the operation must wait: a rename or file migration between replica sets is in \
             progress";
        NotServed::new(ReplyStatus::ReplyNotReady, reason)
    }

    /// Asks the background task to finish all interrupted renames from this replica set into
    /// another. Only sets a flag, and does not wait.
    pub(super) fn schedule_rename_completion(&self) {
        self.deferred_unlinks
            .has_pending_renames
            .store(true, Ordering::Release);
    }

    /// Finishes all interrupted renames from this replica set into another, since their clients may
    /// be gone. Does nothing unless `schedule_rename_completion` or a failover has requested a run.
    /// After a failure, requests another run.
    pub(in crate::replica::primary) fn complete_pending_renames(self: &Arc<Self>) {
        if !self
            .deferred_unlinks
            .has_pending_renames
            .swap(false, Ordering::AcqRel)
        {
            return;
        }
        let intents = match self.list_all_entries(Gfid::RENAME_INTENTS) {
            Ok(intents) => intents,
            Err(failure) => {
                self.schedule_rename_completion();
                return debug!(%failure, "cannot list the unfinished renames into other replica \
                    sets; will retry");
            }
        };
        for intent in intents {
            let object = std::str::from_utf8(&intent.name).ok();
            let Some(object) = object.and_then(|name| name.parse().ok()) else {
                continue;
            };
            if let Err(not_served) = self.complete_cross_set_rename(object) {
                let reason = not_served.reason;
                debug!(
                    reason,
                    "cannot complete an unfinished rename into another replica set; will retry"
                );
                self.schedule_rename_completion();
            }
        }
    }
}

/// Returns whether `op` is an rmdir or an `Arrive` (a request to create the new name of a file that
/// is being renamed from another replica set).
///
/// These two fail with EAGAIN if they conflict with an unfinished rename out of this set. The
/// caller then schedules the completion of that rename.
pub(super) fn can_block_on_rename(op: &Op) -> bool {
    matches!(op.op, Some(OpKind::Arrive(_) | OpKind::Rmdir(_)))
}

/// Returns whether `op` starts or finishes a rename and the reply prepared for it in `planned` is
/// EAGAIN. This means that the destination replica set cannot accept the rename yet, so it must be
/// retried.
pub(super) fn is_rename_deferred(op: &Op, planned: &Planned) -> bool {
    let moves = matches!(op.op, Some(OpKind::Rename(_) | OpKind::EndMove(_)));
    moves && planned.reply == PlannedReply::Refused(FsError::Again)
}
