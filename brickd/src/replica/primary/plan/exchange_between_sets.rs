//! `RENAME_EXCHANGE` between directories in different replica sets.
//!
//! Both entries are detached first, so the two sets only swap two pointers:
//!
//! 1. The source set durably writes a rename intent (`rename_source.rs`), and sends its pointer.
//! 2. The destination set stages that pointer in [`Gfid::EXCHANGES`], and exchanges it with its own.
//!    This is the commit point.
//! 3. The source set durably replaces its pointer with the one from the reply, and removes the intent.
//!
//! The entry in `EXCHANGES` is the destination's durable *decision*: its old pointer if it has
//! exchanged, and a plain symlink if it has refused. A repeated request gets the same answer. The
//! decision is removed once the intent is gone, and no request is executed without its intent.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    self, Arrive, CreateStep, FsyncStep, Object, ReadDir, RenameMode, RenameStep, UnlinkStep,
    result,
};

use super::context::{METADATA_BYTES, S_IFLNK, gfid_of, lookup};
use super::remote::{Dentry, PointerEntry, Prerequisite, read_pointer};
use super::remote_request::{RemoteObject, RemoteRequest};
use super::{Context, PlanError, Planned, PlannedReply};

/// A destination set's decision on the exchange `intent` of the set `source`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The gfid of the rename intent.
    pub intent: Gfid,
    /// The set that holds the intent.
    pub source: SetIndex,
}

impl Decision {
    /// Parses the name of an entry in [`Gfid::EXCHANGES`].
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let (intent, source) = str::from_utf8(name).ok()?.split_once('.')?;
        Some(Decision {
            intent: intent.parse().ok()?,
            source: SetIndex(source.parse().ok()?),
        })
    }

    fn name(self) -> Bytes {
        format!("{}.{}", self.intent, self.source.0).into()
    }

    /// Returns the step that removes this decision, if it exists. The intent must be gone.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn removal(self, context: &Context<'_>) -> Result<Option<Step>, PlanError> {
        let found = lookup(context.store, Gfid::EXCHANGES, &self.name())?;
        Ok(found.map(|entry| {
            Step::Unlink(UnlinkStep {
                parent: Some(Gfid::EXCHANGES),
                name: self.name(),
                gfid: entry.gfid,
                ..UnlinkStep::default()
            })
        }))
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
    /// Returns whether this set has the pointer `id` in earnest. An obsolete decision that holds it is
    /// a `Prerequisite` to remove, and a current one fails with EAGAIN.
    pub(super) fn has_pointer(&self, id: Gfid) -> Result<bool, PlanError> {
        if self.store.object(id).is_err() {
            return Ok(false);
        }
        let mut page = ReadDir {
            gfid: Some(Gfid::EXCHANGES),
            max_bytes: u32::MAX,
            ..ReadDir::default()
        };
        while self.store.object(Gfid::EXCHANGES).is_ok() {
            let listed = self.store.read_dir(&page)?;
            let holder = listed.entries.iter().find(|it| it.gfid == Some(id));
            if let Some(decision) = holder.and_then(|it| Decision::from_name(&it.name)) {
                return Err(match decision.has_intent(self)? {
                    true => FsError::Again.into(),
                    false => Prerequisite::Local(Vec::from_iter(decision.removal(self)?)).into(),
                });
            }
            match listed.entries.last().filter(|_| !listed.end) {
                Some(last) => (page.after_hash, page.after_name) = (last.hash, last.name.clone()),
                None => break,
            }
        }
        self.check_no_copied_pointers()?;
        Ok(true)
    }

    /// Returns the pointer `name` in `parent`. Detaching a local entry is a `Prerequisite`.
    pub(super) fn detached(&self, parent: Gfid, name: &Bytes) -> Result<PointerEntry, PlanError> {
        let others = self.others.ok_or(FsError::CrossDevice)?;
        match self.dentry(parent, name)? {
            Dentry::Absent => Err(FsError::NotFound.into()),
            Dentry::Remote(at) if at.is_last_link => Ok(at),
            Dentry::Remote(_) => Err(FsError::Again.into()),
            Dentry::Local(_, object) => {
                self.check_space_for_pointer()?;
                // The counter tells apart the attempts of one operation.
                let nonce =
                    others.origin.stable_hash() ^ object.attr_counter.rotate_left(8) ^ 1 << 63;
                let steps = self.detach((parent, name), nonce, SetIndex(others.this))?;
                Err(Prerequisite::Local(steps).into())
            }
        }
    }
}

/// Plans the destination's part of an exchange.
pub(super) fn decide(op: &Arrive, context: &Context<'_>) -> Result<Planned, PlanError> {
    let decision = Decision {
        intent: op.intent.ok_or(FsError::Invalid)?,
        source: SetIndex(op.intent_set),
    };
    let incoming = op.pointer.ok_or(FsError::Invalid)?;
    let found = lookup(context.store, Gfid::EXCHANGES, &decision.name())?;
    let recorded = found.as_ref().map(gfid_of).transpose()?;
    if let Some(id) = recorded.filter(|id| *id != incoming) {
        return match read_pointer(context.store, id)? {
            Some(pointer) => Ok(exchanged(Planned::nothing(Vec::new()), id, &pointer)),
            None => Ok(refused(
                Planned::nothing(Vec::new()),
                refusal_in(id, context)?,
            )),
        };
    }
    if !decision.has_intent(context)? {
        return Err(FsError::Stale.into());
    }
    context.ensure_pointers_subdir("exchanges", Gfid::EXCHANGES)?;
    let error = match exchange(op, decision, recorded.is_some(), context) {
        Err(PlanError::Refused(error)) => error,
        // Two opposing renames would deadlock, so the source set retries.
        Err(PlanError::Prerequisite(first))
            if matches!(*first, Prerequisite::CompleteRename(_)) =>
        {
            FsError::Again
        }
        other => return other,
    };
    if let Some(removal) = decision.removal(context)? {
        return Err(Prerequisite::Local(vec![removal]).into());
    }
    let text = error.errno().to_string().into_bytes();
    let refusal = symlink(Gfid::EXCHANGES, decision.name(), decision.intent, text);
    Ok(refused(Planned::disk(refusal, Vec::new()), error))
}

fn exchange(
    op: &Arrive,
    decision: Decision,
    is_staged: bool,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    let parent = context.gfid_or_previous(op.parent)?;
    let incoming = op.pointer.ok_or(FsError::Invalid)?;
    let pointer = Pointer {
        object: op.gfid.ok_or(FsError::Invalid)?,
        file_type: op.file_type,
        remote_name: op.away.to_vec(),
        home: SetIndex::from_home(op.home),
    };
    context.directory(parent)?;
    let other = context.dentry(parent, &op.name)?.object();
    if Some(other.ok_or(FsError::NotFound)?) != op.replaces {
        return Err(FsError::Stale.into());
    }
    for object in other.into_iter().chain([pointer.object]) {
        context.check_no_pending_rename(object)?;
    }
    let own = context.detached(parent, &op.name)?;
    context.clear_if_dangling(&own, &op.name)?;
    let mut steps = Vec::new();
    if !is_staged {
        if context.has_pointer(incoming)? {
            return Err(FsError::Again.into());
        }
        context.check_space(METADATA_BYTES, 1)?;
        steps.push(symlink(
            Gfid::EXCHANGES,
            decision.name(),
            incoming,
            pointer.to_text(),
        ));
    }
    steps.push(Step::Rename(RenameStep {
        from_parent: Some(Gfid::EXCHANGES),
        from_name: decision.name(),
        gfid: Some(incoming),
        to_parent: Some(own.dir),
        to_name: op.name.clone(),
        replaced: Some(own.pointer_id),
        how: RenameMode::RenameExchange.into(),
        to_shown_in: own.shown_in,
        ..RenameStep::default()
    }));
    // The reply cache cannot hold the pointer, so a retransmission is planned again.
    let mut planned = Planned::of_steps(steps, vec![parent]);
    planned.commit_step = usize::MAX;
    planned
        .renamed
        .extend((!own.is_dir()).then(|| RemoteObject::of(&own.pointer)));
    Ok(exchanged(planned, own.pointer_id, &own.pointer))
}

fn exchanged(mut planned: Planned, id: Gfid, pointer: &Pointer) -> Planned {
    planned.remote_objects = vec![Object {
        gfid: Some(id),
        elsewhere: true,
        ..Object::default()
    }];
    planned.dir_to_sync = Some(Gfid::EXCHANGES);
    planned.with_result(result::Ok::Bytes(pointer.to_text().into()))
}

fn refused(mut planned: Planned, error: FsError) -> Planned {
    planned.reply = PlannedReply::Refused(error);
    planned.dir_to_sync = Some(Gfid::EXCHANGES);
    planned
}

fn refusal_in(symlink: Gfid, context: &Context<'_>) -> Result<FsError, PlanError> {
    let text = context.store.read_link(symlink)?;
    let errno = str::from_utf8(&text).ok().and_then(|it| it.parse().ok());
    Ok(errno.map_or(FsError::Io, FsError::from_errno))
}

/// Plans the source's last part: replaces its pointer `own`, the entry `name` in `parent`, with the
/// one in the destination's `reply`.
pub(super) fn install(
    (parent, name): (Gfid, &Bytes),
    own: &PointerEntry,
    reply: &data::Result,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    // The exchange is committed, so nothing here may fail it.
    let wait = || PlanError::Frozen(Gfid::EXCHANGES);
    let (Some(id), Some(result::Ok::Bytes(text))) =
        (reply.objects.first().and_then(|it| it.gfid), &reply.ok)
    else {
        return Err(wait());
    };
    let pointer = Pointer::from_text(text).ok_or_else(wait)?;
    let staged_name = Bytes::from(id.to_string());
    if lookup(context.store, Gfid::STAGED_POINTERS, &staged_name)?.is_none() {
        match context.has_pointer(id) {
            Ok(false) => {}
            Ok(true) | Err(PlanError::Refused(_)) => return Err(wait()),
            Err(error) => return Err(error),
        }
        context.ensure_staging_dir()?;
        let staged = symlink(Gfid::STAGED_POINTERS, staged_name, id, text.to_vec());
        return Err(Prerequisite::Local(vec![staged]).into());
    }
    let replace = Step::Rename(RenameStep {
        from_parent: Some(Gfid::STAGED_POINTERS),
        from_name: staged_name,
        gfid: Some(id),
        to_parent: Some(own.dir),
        to_name: name.clone(),
        replaced: Some(own.pointer_id),
        to_shown_in: own.shown_in,
        ..RenameStep::default()
    });
    let mut planned = Planned::disk(replace, vec![parent]);
    planned
        .renamed
        .extend((!own.is_dir()).then(|| RemoteObject::of(&own.pointer)));
    let other = Object {
        gfid: Some(pointer.object),
        mode: pointer.file_type,
        home: SetIndex::to_home(pointer.home),
        ..own.object()
    };
    planned.remote_objects = vec![own.object(), other];
    planned.remote_objects.extend(&reply.objects[1..]);
    Ok(planned)
}

/// Returns the step that makes an installed pointer durable. It must precede the intent's removal,
/// after which the destination forgets its decision.
pub(super) fn sync_step() -> Step {
    Step::Fsync(FsyncStep {
        gfid: Some(Gfid::STAGED_POINTERS),
        ..FsyncStep::default()
    })
}

fn symlink(parent: Gfid, name: Bytes, gfid: Gfid, text: Vec<u8>) -> Step {
    Step::Create(CreateStep {
        parent: Some(parent),
        name,
        gfid: Some(gfid),
        mode: S_IFLNK | 0o777,
        target: text.into(),
        ..CreateStep::default()
    })
}
