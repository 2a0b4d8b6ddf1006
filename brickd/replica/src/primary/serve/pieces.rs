//! Completes a truncation or a hole that has lost its first piece (`snapshots/saves.rs`), on any
//! primary.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | Each piece is an entry of the reply cache. | The next primary refuses the rest, as if nothing had happened. |
//! | After the first piece, a refusal makes the client send the request again. | A call fails although a part of the file is gone. |
//! | The primary waits for nothing but fresh figures of the free space. | The change holds up snapshots, fences and the next holder of its service lock for ever. |
//!
//! Only a fence stops it for good, with EIO: what follows a fence must not be undone by the rest of
//! the change.

use brickd_namespace::Origin;
use brickd_namespace::session_state::OPS_PER_REQUEST_MAX;
use mortar_common::FsError;
use mortar_proto::data::SplitBrainWork;
use mortar_proto::data::change::Step;
use mortar_sys::is_planted;

use super::{Attempt, NotServed, Operation};
use crate::Replica;
use crate::primary::order::ChangeError;

impl Operation<'_> {
    /// Returns the reply cache key under which the partial steps of this truncation or hole punch
    /// are recorded. Returns `None` if the operation has no session or no key is free.
    ///
    /// The key uses an operation index counted down from the maximum. It thus differs from the keys
    /// of the request's real operations.
    fn origin_of_pieces(&self) -> Option<Origin> {
        let index = (OPS_PER_REQUEST_MAX - 1).checked_sub(self.origin.index)?;
        let is_free = index as usize >= self.request.ops.len() && self.requester().is_some();
        is_free.then_some(Origin {
            index,
            ..self.origin
        })
    }

    /// Adjusts the `outcome` of a truncation or hole punch that has already freed a part of its
    /// file. An errno for a user's request, except ESTALE, becomes a retry status, so that the call
    /// does not fail half done. Any failure status is flagged as having had a partial effect.
    pub(super) fn after_pieces(
        &self,
        outcome: Result<Attempt, NotServed>,
    ) -> Result<Attempt, NotServed> {
        // A job or a merge reports the cause, and compares the file again.
        let is_of_user = self.requester().is_some()
            && !self.request.for_set
            && self.request.split_brain_work() == SplitBrainWork::None;
        match outcome {
            // After ESTALE, the file is gone or has migrated.
            Ok(Attempt::Refused(error) | Attempt::Declined(error))
                if is_of_user && error != FsError::Stale && !is_planted("refuse-later-pieces") =>
            {
                Err(NotServed::not_ready(format!(
                    "a truncation or a hole has begun, and waits until the rest can be saved for a snapshot: {error}"
                )))
            }
            outcome => outcome.map_err(NotServed::with_partial_effect),
        }
    }
}

impl Replica {
    /// Returns whether an earlier transmission of `operation`, a truncation or hole punch that runs
    /// in several steps, has already freed a part of its file.
    pub fn has_lost_piece(&self, operation: &Operation<'_>) -> bool {
        let is_recorded = |it: Origin| matches!(self.cached_outcome(it), Ok(Some(recorded)) if recorded.errno == 0);
        operation.request.again
            && operation.origin_of_pieces().is_some_and(is_recorded)
            && !is_planted("forget-pieces")
    }

    /// Replicates `piece`, one partial step of the truncation or hole punch `operation`, and
    /// records it in the reply cache. The caller must hold the step's conflict keys (request
    /// locks), and have recalled the client leases that it breaks.
    pub(super) fn order_piece(
        &self,
        piece: Step,
        operation: &Operation<'_>,
    ) -> Result<(), ChangeError> {
        let origin = operation.origin_of_pieces().unwrap_or_default();
        self.order_recalled(piece, origin, None)
    }
}
