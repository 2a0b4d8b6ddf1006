//! One operation of a request, and its result, as they pass between a replica and the layer above.

use brickd_namespace::Origin;
use brickd_namespace::keys::{Keys, keys_of_logged, keys_of_op};
use brickd_namespace::plan::{self, PlanError};
use bytes::Bytes;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Caller, Op, ReplyStatus, Request};
use mortar_proto::service_locks::ServiceLockPass;

use super::{NotServed, brick_failed};

/// An operation, with the context in which it runs.
pub struct Operation<'a> {
    /// The operation as the client sent it.
    pub op: &'a Op,
    /// The request that contains it.
    pub request: &'a Request,
    /// The operation's identity in the reply cache.
    pub origin: Origin,
    /// The credentials and umask of the calling process.
    pub caller: Caller,
    /// The object returned by the request's preceding operation. An omitted gfid refers to it.
    pub previous: Option<Gfid>,
    /// The data of a write.
    pub payload: Bytes,
    /// The confirmations of the service locks under which the change is made.
    pub passes: &'a [ServiceLockPass],
}

impl<'a> Operation<'a> {
    /// Returns operation number `index` of `request`, which is `op`, without a payload.
    pub fn of_request(op: &'a Op, request: &'a Request, index: u32) -> Self {
        Operation {
            origin: Origin {
                session: request.session,
                slot: request.slot,
                seq: request.seq,
                index,
            },
            caller: request.caller.unwrap_or_default(),
            ..Operation::internal(op, request)
        }
    }

    /// Wraps `op` of `request` as a server-internal operation, which has no session and runs as
    /// root.
    pub fn internal(op: &'a Op, request: &'a Request) -> Self {
        Operation {
            op,
            request,
            origin: Origin::default(),
            caller: Caller::default(),
            previous: None,
            payload: Bytes::new(),
            passes: &[],
        }
    }

    /// Returns the extra details of this operation if the client made it locally, under a directory
    /// delegation, and now sends it from its change log. Returns `None` otherwise.
    pub fn logged(&self) -> Option<&'a data::Logged> {
        self.request.logged.get(self.origin.index as usize)
    }

    /// Returns the conflict keys (request locks) that this operation is known to need before it is
    /// planned.
    pub(super) fn keys(&self) -> Keys {
        match self.logged() {
            Some(logged) => keys_of_logged(self.op, logged, self.requester()),
            None => keys_of_op(self.op, self.requester(), self.previous),
        }
    }

    /// Handles a retryable `failure` of this operation. If the operation is an fsync that follows a
    /// flush in the same request, returns an EAGAIN result, so that the client resends only the
    /// fsync. Otherwise returns `failure` as the error.
    ///
    /// Retrying both would delay the client's lease recalls while the fsync waits for another
    /// replica set.
    pub(super) fn detach_from_flush(&self, failure: NotServed) -> Result<Executed, NotServed> {
        let first = self.request.ops.first().and_then(|it| it.op.as_ref());
        match (first, &self.op.op, failure.status) {
            (Some(OpKind::Update(_)), Some(OpKind::Fsync(_)), ReplyStatus::ReplyNotReady) => {
                Ok(Executed::unconfirmed(plan::error_reply(FsError::Again)))
            }
            _ => Err(failure),
        }
    }

    /// Returns the session that sent the operation, unless it is internal.
    pub fn requester(&self) -> Option<SessionId> {
        SessionId::from_wire(self.origin.session)
    }
}

/// Whether executing an operation has proved that this replica is still the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrimaryProof {
    /// All in-sync replicas have just acknowledged a change.
    Confirmed,
    /// The result comes from local state, so the lease must be checked before the reply.
    Unconfirmed,
}

/// What the executed operations of one request have done.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Progress {
    has_changed: bool,
    has_read: bool,
}

impl Progress {
    /// Records that one operation of the request has run. `lease` says whether it was a replicated
    /// change, which proves that this replica is still primary, or used only local state.
    pub fn record(&mut self, lease: PrimaryProof) {
        match lease {
            PrimaryProof::Confirmed => self.has_changed = true,
            PrimaryProof::Unconfirmed => self.has_read = true,
        }
    }

    /// Returns whether this request has applied a change that the client must not repeat in a new
    /// session. Opens and releases do not count, because they end with their session.
    pub fn has_changed(self) -> bool {
        self.has_changed
    }

    /// Returns whether the primary must check its read lease before replying to this request, to
    /// prove that it is still primary.
    pub fn needs_lease(self) -> bool {
        self.has_read
    }

    /// Returns `failure`, which ends the request, marked as having had a partial effect if an
    /// earlier operation of the request has applied a change.
    pub fn ended_by(self, failure: NotServed) -> NotServed {
        match self.has_changed {
            true => failure.with_partial_effect(),
            false => failure,
        }
    }
}

/// The result of an operation.
#[derive(Debug)]
pub struct Executed {
    /// The result for the client.
    pub result: data::Result,
    /// Whether the result may be sent without checking the lease.
    pub lease: PrimaryProof,
}

impl Executed {
    /// Wraps a `result` that was read from local state, and so does not prove that this replica is
    /// still primary.
    pub fn unconfirmed(result: data::Result) -> Self {
        let lease = PrimaryProof::Unconfirmed;
        Executed { result, lease }
    }
}

/// Converts a planning error into a result with an errno.
///
/// # Errors
/// The status that makes the client retry, if the brick has failed or the file is frozen.
pub fn error_result(error: PlanError) -> Result<data::Result, NotServed> {
    match error {
        PlanError::Brick(failure) => Err(brick_failed(&failure)),
        PlanError::Frozen(file) => Err(NotServed::frozen(file)),
        PlanError::Refused(_) | PlanError::Prerequisite(_) => {
            Ok(plan::error_reply(error.fs_error()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::not_served::RequestEffect;
    use super::*;

    /// The client fails a request with a partial effect with EIO if a split-brain merge follows.
    #[test]
    fn only_a_replicated_change_is_a_partial_effect() {
        let effect_after = |leases: &[PrimaryProof]| {
            let mut progress = Progress::default();
            leases.iter().for_each(|lease| progress.record(*lease));
            let fenced = NotServed::not_ready("fenced").without_effect();
            progress.ended_by(fenced).effect
        };
        assert_eq!(effect_after(&[]), RequestEffect::Nothing);
        assert_eq!(
            effect_after(&[PrimaryProof::Unconfirmed]),
            RequestEffect::Nothing
        );
        let change_and_read = [PrimaryProof::Confirmed, PrimaryProof::Unconfirmed];
        assert_eq!(effect_after(&change_and_read), RequestEffect::MaybePartial);
    }
}
