//! Refuses a change that has waited for so long that a lock which protects it may have changed hands.
//!
//! Only the client knows the locks that it holds in other replica sets. So it gives such a change a deadline
//! on this primary's clock, which covers the network, the socket and a frozen primary. After a refusal it
//! checks its locks, and confirms the request without sending the payload again. Otherwise a write over a
//! slow link would always be late.

use bytes::Bytes;
use mortar_common::SessionId;
use mortar_proto::data::{Reply, ReplyStatus, Request};
use mortar_sys::{is_planted, now_ms};

use super::duplicate_requests::outcome_in;
use super::{NotServed, Operation};
use crate::Replica;

/// The payload of a connection's last request, if that was late.
#[derive(Default)]
pub(super) struct LatePayload(Bytes);

impl LatePayload {
    /// Returns the write data to use for `request`: the data kept from the previous request, which
    /// missed its deadline, if `request` asks to reuse that, and otherwise `received`. Clears the
    /// kept data in either case.
    pub fn exchange(&mut self, request: &Request, received: Bytes) -> Bytes {
        let kept = std::mem::take(&mut self.0);
        match request.reuses_payload {
            true => kept,
            false => received,
        }
    }

    /// Keeps `payload`, the write data of `request`, if the request has missed its deadline and
    /// `reply` asks for a retry. Then also flags `reply`, so that the client need not send the data
    /// again.
    pub fn keep_if_late(&mut self, request: &Request, payload: Bytes, reply: &mut Reply) {
        if reply.status() == ReplyStatus::ReplyNotReady && is_late(request) {
            (self.0, reply.is_late) = (payload, true);
        }
    }
}

fn is_late(request: &Request) -> bool {
    request.deadline_ms != 0 && now_ms() > request.deadline_ms && !is_planted("order-late-changes")
}

impl Replica {
    /// Fails with a retry status if a lock of the requesting client may have expired while
    /// `operation` waited. The caller of this function must hold the conflict keys (request locks),
    /// so that no change by the lock's next holder can come between this check and the operation.
    pub(super) fn check_in_time(&self, operation: &Operation<'_>) -> Result<(), NotServed> {
        let request = operation.request;
        let sessions = self.lock_session_state();
        // An unlock may have cancelled it.
        outcome_in(&sessions, operation.origin)?;
        let has_timed_out = sessions.silences(SessionId(request.session)) > request.silences;
        drop(sessions);
        let is_confirmed = operation.passes.iter().all(|it| it.is_valid(now_ms()));
        let reason = if !is_confirmed {
            "the service lock of the caller must be confirmed again"
        } else if is_late(request) {
            "the change has waited too long, so the client must confirm its locks"
        } else if has_timed_out {
            "the session has timed out while the change waited"
        } else {
            return Ok(());
        };
        Err(NotServed::not_ready(reason).without_effect())
    }
}
