//! The status sent to a client whose request this replica could not serve.

use brickd_namespace::plan::PlanError;
use mortar_common::Gfid;
use mortar_proto::data::ReplyStatus;

use super::super::order::ChangeError;
use crate::core::NotServing;

/// Why a request has no results: the status and reason sent to the client instead.
#[derive(Debug)]
pub struct NotServed {
    pub(super) status: ReplyStatus,
    /// The reason, for the client's log.
    pub reason: String,
    pub(super) effect: RequestEffect,
    /// The migration for whose cutover the request must wait, if that is the reason.
    pub frozen: Option<Gfid>,
}

/// How much of an unserved request took effect in this attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestEffect {
    Nothing,
    /// Nothing took effect, and nothing will until the client's side of a split-brain is merged.
    AwaitingMerge,
    MaybePartial,
}

impl NotServed {
    pub(in crate::primary) fn new(status: ReplyStatus, reason: impl Into<String>) -> Self {
        NotServed {
            status,
            reason: reason.into(),
            effect: RequestEffect::MaybePartial,
            frozen: None,
        }
    }

    /// Returns the status that makes a client retry because its object is frozen for the final step
    /// (cutover) of a migration between replica sets. `migration` identifies that migration.
    pub fn frozen(migration: Gfid) -> Self {
        NotServed {
            frozen: Some(migration),
            ..NotServed::not_ready(PlanError::Frozen(migration).to_string())
        }
    }

    /// Returns the status that makes the client retry, on this brick or another.
    pub fn not_ready(reason: impl Into<String>) -> Self {
        NotServed::new(ReplyStatus::ReplyNotReady, reason)
    }

    /// Marks the request as having had no effect, so that the client may safely retry it on any
    /// brick, even with a new session.
    pub fn without_effect(self) -> Self {
        NotServed {
            effect: RequestEffect::Nothing,
            ..self
        }
    }

    /// Marks the request as possibly executed in part, because its earlier operations have run.
    pub(super) fn with_partial_effect(self) -> Self {
        NotServed {
            effect: RequestEffect::MaybePartial,
            ..self
        }
    }
}

impl From<NotServing> for NotServed {
    fn from(not_now: NotServing) -> Self {
        match not_now {
            NotServing::NotPrimary(_) => NotServed::new(ReplyStatus::ReplyNotPrimary, ""),
            NotServing::Wait => NotServed::new(
                ReplyStatus::ReplyNotReady,
                "the replica set is temporarily not ready: it is recovering, adding a replica, \
                 renewing its lease or overloaded",
            ),
            NotServing::Awaits(awaited) => NotServed::new(
                ReplyStatus::ReplyNotReady,
                awaited.describe("another brick"),
            ),
            NotServing::Unavailable(reason) => NotServed::new(ReplyStatus::ReplyNotReady, reason),
        }
    }
}

impl From<ChangeError> for NotServed {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::NotNow(not_now) => not_now.into(),
            ChangeError::Abandoned => NotServed::new(
                ReplyStatus::ReplyNotPrimary,
                "this brick is no longer the primary",
            ),
            ChangeError::Failed => NotServed::new(ReplyStatus::ReplyNotReady, "the brick failed"),
            ChangeError::NoSpace => NotServed::not_ready("a brick's disk is full"),
            ChangeError::Declined(error) => NotServed::not_ready(format!(
                "a brick's file system has refused an internal change: {error}"
            )),
        }
    }
}
