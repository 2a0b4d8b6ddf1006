//! Handles retransmitted requests.
//!
//! A client retransmits a request, with the same (session, slot, seq), when it loses or abandons
//! the connection, and accepts a reply only on the newest connection. The earlier transmission may
//! still arrive, at this brick or another: it may have been delayed in a socket, on a relaying
//! host, or in a stalled process. So a duplicate exists only if some transmission has `again` set.
//! The outcome of such a request (success, error or no-op) is recorded on every replica before the
//! reply is sent. An error that was not sent before its primary was lost may be re-evaluated,
//! because no client has seen it.
//!
//! The error of a request that was sent only once is not recorded, so it costs no more than a read.
//!
//! A retransmitted fsync is executed again, because another replica may have received the original
//! without executing it.

use std::sync::Arc;

use bytes::Bytes;
use mortar_common::{Gfid, SessionId};
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, ReplyStatus, Request, SettledStep};

use super::{NotServed, READY_TIMEOUT, RequestContext};
use crate::replica::Replica;
use crate::replica::clients::session_state::{CacheLookup, RequestDisposition};
use crate::replica::core::WaitFor;
use crate::replica::primary::order::Origin;

impl Replica {
    /// Cancels the earlier requests that `request` lists as abandoned by the client, so that they
    /// cannot take effect after it. One that is already running stops at its next cancellation
    /// check.
    pub(super) fn cancel_abandoned(&self, request: &Request, session: SessionId) {
        for it in request.abandoned.iter().take(SLOTS_PER_SESSION as usize) {
            let mut table = self.lock_session_state();
            table.begin_request(session, it.slot, it.seq.saturating_add(1));
        }
    }

    /// Fails if the request that contains the operation `origin` is obsolete, because its client
    /// has abandoned it or has reused its session slot for a later request.
    pub(super) fn check_not_cancelled(&self, origin: Origin) -> Result<(), NotServed> {
        let (session, table) = (SessionId(origin.session), self.lock_session_state());
        match table.cached_result(session, origin.slot, origin.seq, origin.index) {
            CacheLookup::Stale => Err(stale_sequence_error()),
            CacheLookup::New | CacheLookup::Done(_) => Ok(()),
        }
    }

    /// Registers `request` in its slot of the session's reply cache (as in NFSv4.1), and rejects an
    /// outdated sequence number. If an earlier transmission of the request failed, returns the
    /// index of the failed operation and its errno, to be returned again.
    pub(super) fn begin_slot(
        &self,
        request: &Request,
        session: SessionId,
    ) -> Result<Option<(u32, i32)>, NotServed> {
        let begun = self
            .lock_session_state()
            .begin_request(session, request.slot, request.seq);
        match begun {
            RequestDisposition::Proceed => Ok(None),
            RequestDisposition::StopsAt { index, errno } => Ok(Some((index, errno))),
            RequestDisposition::Stale => Err(stale_sequence_error()),
        }
    }

    /// Stores the result of a failed or no-op operation in every replica's reply cache, so that a
    /// delayed duplicate of `request` gets the same result. `index` is the operation's position in
    /// the request, and `gfid` is the object that it returned, if any. Does nothing unless the
    /// request is a retransmission, because no duplicate exists otherwise.
    pub(super) fn record_outcome(
        self: &Arc<Self>,
        request: &Request,
        index: u32,
        errno: i32,
        gfid: Option<Gfid>,
    ) -> Result<(), NotServed> {
        if !request.again {
            return Ok(());
        }
        let origin = Origin {
            session: request.session,
            slot: request.slot,
            seq: request.seq,
            index,
        };
        let settled = SettledStep {
            errno,
            gfid,
            lost_name: None,
        };
        let mut step_at = |_| Some(Step::Settled(settled.clone()));
        let wait = WaitFor::Everyone;
        let (numbered, waiter) =
            self.order(&mut step_at, Bytes::new(), origin, wait, READY_TIMEOUT)?;
        Ok(self.complete_change(&numbered, &waiter, None)?)
    }

    /// Fsyncs `gfid` on all replicas before a duplicate request is confirmed as durable. After a
    /// failover, another replica may have received the old primary's change without making it
    /// durable.
    pub(super) fn fsync_for_duplicate(
        self: &Arc<Self>,
        gfid: Gfid,
        req: &RequestContext<'_>,
    ) -> Result<(), NotServed> {
        let fsync = data::Fsync {
            gfid: Some(gfid),
            data_only: false,
        };
        let op = Op {
            op: Some(OpKind::Fsync(fsync)),
        };
        // This fails with an errno only if the object is gone, which leaves nothing to sync.
        self.plan_and_execute(&op, Origin::default(), None, &Bytes::new(), req)?;
        Ok(())
    }
}

/// Returns whether `op` must be durable on every replica before it succeeds: an fsync or a
/// synchronous write.
pub(super) fn requires_durability(op: &Op) -> bool {
    match &op.op {
        Some(OpKind::Fsync(_)) => true,
        Some(OpKind::Write(write)) => write.sync,
        _ => false,
    }
}

pub(super) fn stale_sequence_error() -> NotServed {
    NotServed::new(
        ReplyStatus::ReplyMalformed,
        "the request is obsolete: the client has abandoned it or has sent a later one in its place",
    )
}
