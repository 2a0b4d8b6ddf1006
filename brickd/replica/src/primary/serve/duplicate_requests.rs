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

use brickd_namespace::Origin;
use brickd_namespace::session_state::{CacheLookup, RequestDisposition, SessionTable};
use mortar_common::{Gfid, SessionId};
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Recorded, ReplyStatus, Request, SettledStep};
use tracing::debug;

use super::NotServed;
use crate::Replica;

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

    /// Returns the reply cache entry of the operation `origin` if it has been executed. Fails if
    /// its request is obsolete, because the client has abandoned it or has reused its session slot.
    ///
    /// Call this under the operation's conflict keys: another thread may complete a rename between
    /// replica sets, which caches its reply and removes the old name atomically.
    pub(super) fn cached_outcome(&self, origin: Origin) -> Result<Option<Recorded>, NotServed> {
        outcome_in(&self.lock_session_state(), origin)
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
        &self,
        request: &Request,
        index: u32,
        errno: i32,
        gfid: Option<Gfid>,
    ) -> Result<(), NotServed> {
        if !request.again || mortar_sys::is_planted("forget-retried-errors") {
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
        self.order_step(Step::Settled(settled), origin, None)
    }
}

/// Implements [`Replica::cached_outcome`] for a caller that has locked the session `table`.
pub(super) fn outcome_in(
    table: &SessionTable,
    origin: Origin,
) -> Result<Option<Recorded>, NotServed> {
    let session = SessionId(origin.session);
    match table.cached_result(session, origin.slot, origin.seq, origin.index) {
        CacheLookup::New => Ok(None),
        CacheLookup::Done(recorded) => {
            debug!(?origin, "duplicate request served from the reply cache");
            Ok(Some(recorded))
        }
        CacheLookup::Stale => Err(stale_sequence_error()),
    }
}

fn stale_sequence_error() -> NotServed {
    NotServed::new(
        ReplyStatus::ReplyMalformed,
        "the request is obsolete: the client has abandoned it or has sent a later one in its place",
    )
}
