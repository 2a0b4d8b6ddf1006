//! The status sent to a client whose request this replica could not serve.

use mortar_proto::data::ReplyStatus;

use super::super::order::NotDone;
use crate::replica::core::NotNow;

/// Why a request has no results: the status and reason sent to the client instead.
pub(super) struct Unanswered {
    pub(super) status: ReplyStatus,
    pub(super) reason: String,
    pub(super) done: DoneOfIt,
}

/// How much of an unserved request took effect in this attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DoneOfIt {
    Nothing,
    /// Nothing took effect, and nothing will until the client's side of a split-brain is merged.
    MergesFirst,
    PerhapsSome,
}

impl Unanswered {
    pub(super) fn new(status: ReplyStatus, reason: impl Into<String>) -> Self {
        Unanswered {
            status,
            reason: reason.into(),
            done: DoneOfIt::PerhapsSome,
        }
    }

    /// Marks the request as having had no effect, so that the client may safely retry it on any
    /// brick, even with a new session.
    pub(super) fn before_anything(self) -> Self {
        Unanswered {
            done: DoneOfIt::Nothing,
            ..self
        }
    }

    /// Marks the request as possibly executed in part, because its earlier operations have run.
    pub(super) fn after_something(self) -> Self {
        Unanswered {
            done: DoneOfIt::PerhapsSome,
            ..self
        }
    }
}

impl From<NotNow> for Unanswered {
    fn from(not_now: NotNow) -> Self {
        match not_now {
            NotNow::NotPrimary(_) => Unanswered::new(ReplyStatus::ReplyNotPrimary, ""),
            NotNow::Wait => Unanswered::new(ReplyStatus::ReplyNotReady, "the replica set is changing state"),
            NotNow::Awaits(awaited) => {
                Unanswered::new(ReplyStatus::ReplyNotReady, awaited.words("another brick"))
            }
            NotNow::Closed(words) => Unanswered::new(ReplyStatus::ReplyNotReady, words),
        }
    }
}

impl From<NotDone> for Unanswered {
    fn from(not_done: NotDone) -> Self {
        match not_done {
            NotDone::NotNow(not_now) => not_now.into(),
            NotDone::Abandoned => {
                Unanswered::new(ReplyStatus::ReplyNotPrimary, "this brick is no longer the primary")
            }
            NotDone::Failed => Unanswered::new(ReplyStatus::ReplyNotReady, "the brick failed"),
        }
    }
}
