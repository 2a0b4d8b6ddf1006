//! The destination set's durable decision on a rename between replica sets: a symlink in
//! [`Gfid::DECISIONS`], named after the source's rename intent.
//!
//! A repeated request gets the same answer, even if the new entry has been renamed or removed since.
//! The decision is removed once the intent is durably gone, and no request is executed without its
//! intent.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Arrive, CreateStep, ReadDir, UnlinkStep};

use super::remote::Prerequisite;
use super::remote_request::{RemoteObject, RemoteRequest};
use crate::plan::context::{S_IFLNK, gfid_of, lookup};
use crate::plan::{Context, PlanError};

const ACCEPTED: &str = "accepted";
const SAME_OBJECT: &str = "same";

/// The content of a decision. A completed exchange stores the displaced pointer instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::plan) enum Verdict {
    /// Recorded just before the commit. It is final once the prepared link has moved to the new name.
    Accepted,
    /// Both names link to the same object, so POSIX requires a no-op.
    SameObject,
    Refused(FsError),
}

/// Converts the planning `error` into the errno with which the destination set refuses a cross-set
/// rename. Returns `error` itself as `Err` if it is not a refusal, such as a brick failure.
pub(in crate::plan) fn refusal_for(error: PlanError) -> Result<FsError, PlanError> {
    match error {
        PlanError::Refused(error) => Ok(error),
        // Two opposing renames would deadlock, so the source set retries.
        PlanError::Prerequisite(first) if matches!(*first, Prerequisite::CompleteRename(_)) => {
            Ok(FsError::Again)
        }
        PlanError::Prerequisite(_) | PlanError::Brick(_) | PlanError::Frozen(_) => Err(error),
    }
}

/// A destination set's decision on the rename `intent` of the set `source`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The gfid of the rename intent.
    pub intent: Gfid,
    /// The set that holds the intent.
    pub source: SetIndex,
}

impl Decision {
    /// Parses the identity of a decision (whether this replica set has accepted a rename from
    /// another set) from the name of its entry in [`Gfid::DECISIONS`].
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let (intent, source) = str::from_utf8(name).ok()?.split_once('.')?;
        Some(Decision {
            intent: intent.parse().ok()?,
            source: SetIndex(source.parse().ok()?),
        })
    }

    pub(in crate::plan) fn name(self) -> Bytes {
        format!("{}.{}", self.intent, self.source.0).into()
    }

    /// Returns the step that removes this recorded decision on a cross-set rename, or `None` if it
    /// is not on the brick. The source set must have removed the rename's intent record.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn removal(self, context: &Context<'_>) -> Result<Option<Step>, PlanError> {
        let found = lookup(context.store, Gfid::DECISIONS, &self.name())?;
        Ok(found.map(|entry| {
            Step::Unlink(UnlinkStep {
                parent: Some(Gfid::DECISIONS),
                name: self.name(),
                gfid: entry.gfid,
                ..UnlinkStep::default()
            })
        }))
    }

    /// Returns the identity under which this set records its decision on `op`, a rename from
    /// another replica set. Returns `None` if `op` names no rename intent, because that has
    /// no attempt number.
    pub(in crate::plan) fn of(op: &Arrive) -> Option<Self> {
        let source = SetIndex(op.intent_set);
        op.intent.map(|intent| Decision { intent, source })
    }

    /// Returns whether this replica set has accepted or refused the cross-set rename, as recorded
    /// on the brick. Returns `None` if it has not decided yet.
    pub(in crate::plan) fn verdict(
        self,
        context: &Context<'_>,
    ) -> Result<Option<Verdict>, PlanError> {
        let Some(entry) = lookup(context.store, Gfid::DECISIONS, &self.name())? else {
            return Ok(None);
        };
        let text = context.store.read_link(gfid_of(&entry)?)?;
        Ok(Some(match str::from_utf8(&text).unwrap_or_default() {
            ACCEPTED => Verdict::Accepted,
            SAME_OBJECT => Verdict::SameObject,
            errno => Verdict::Refused(errno.parse().map_or(FsError::Io, FsError::from_errno)),
        }))
    }

    /// Always returns a `Prerequisite` error, which makes the caller store `verdict` as the outcome
    /// of this cross-set rename, in place of any earlier record, and plan again.
    pub(in crate::plan) fn record<T>(
        self,
        verdict: Verdict,
        context: &Context<'_>,
    ) -> Result<T, PlanError> {
        let text = match verdict {
            Verdict::Accepted => ACCEPTED.to_owned(),
            Verdict::SameObject => SAME_OBJECT.to_owned(),
            Verdict::Refused(error) => error.errno().to_string(),
        };
        let mut steps = Vec::from_iter(self.removal(context)?);
        steps.push(symlink(
            Gfid::DECISIONS,
            self.name(),
            self.intent,
            text.into(),
        ));
        Err(Prerequisite::Local(steps).into())
    }

    /// Checks that the source replica set still has the intent record of this rename, and that the
    /// directory for the decision exists. Must precede any work on an undecided request. Fails with
    /// ESTALE for a late duplicate, whose intent is gone.
    pub(in crate::plan) fn begin(self, context: &Context<'_>) -> Result<(), PlanError> {
        match self.has_intent(context)? {
            true => context.ensure_decision_dir(),
            false => Err(FsError::Stale.into()),
        }
    }

    fn has_intent(self, context: &Context<'_>) -> Result<bool, PlanError> {
        let intent = RemoteObject {
            object: self.intent,
            home: Some(self.source),
        };
        match context.remote_reply(RemoteRequest::Stat(intent, Bytes::new())) {
            Err(PlanError::Refused(FsError::Stale)) => Ok(false),
            other => other.map(|_| true),
        }
    }
}

impl Context<'_> {
    pub(super) fn ensure_decision_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir("decisions", Gfid::DECISIONS)
    }

    /// Returns whether this replica set stores the cross-set directory entry `id`. Fails instead if
    /// that entry also records the outcome of an earlier rename. The error is EAGAIN while that
    /// rename is unfinished, and afterwards a `Prerequisite` that makes the caller remove the
    /// entry.
    pub(in crate::plan) fn has_pointer(&self, id: Gfid) -> Result<bool, PlanError> {
        if self.store.object(id).is_err() {
            return Ok(false);
        }
        let name = ReadDir::first(Gfid::DECISIONS).name_of(id, |page| {
            match self.store.object(Gfid::DECISIONS) {
                Ok(_) => self.store.read_dir(page),
                Err(_) => Ok(Default::default()),
            }
        })?;
        if let Some(decision) = name.and_then(|it| Decision::from_name(&it)) {
            return Err(match decision.has_intent(self)? {
                true => FsError::Again.into(),
                false => Prerequisite::Local(Vec::from_iter(decision.removal(self)?)).into(),
            });
        }
        self.check_no_copied_pointers()?;
        Ok(true)
    }
}

pub(in crate::plan) fn symlink(parent: Gfid, name: Bytes, gfid: Gfid, text: Vec<u8>) -> Step {
    Step::Create(CreateStep {
        parent: Some(parent),
        name,
        gfid: Some(gfid),
        mode: S_IFLNK | 0o777,
        target: text.into(),
        ..CreateStep::default()
    })
}
