//! The source side of a rename between directories in different replica sets.
//!
//! 1. The source set durably writes a rename intent in the directory [`Gfid::RENAME_INTENTS`]. From then
//!    on, any operation that changes an entry of the object in this set must first complete the
//!    rename.
//! 2. The destination set durably creates the new entry ([`super::rename_destination`]). This is the commit
//!    point.
//! 3. The source set removes the old entry, and then the intent.
//!
//! Both entries exist for a moment, but never neither. The destination's part is idempotent, so a
//! retrying client or a later primary can resume at any step.
//!
//! Two opposing renames between two sets would deadlock, so one of them is aborted and retried
//! (`distribute/core/operation.rs`).
//!
//! `RENAME_EXCHANGE` and `RENAME_WHITEOUT` across sets fail with EXDEV.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Arrive, CreateStep, EndMove, Rename, RenameMode, RenameStep, Result as Answered, UnlinkStep,
};

use super::context::{METADATA_BYTES, S_IFLNK, is_dir, lookup};
use super::remote::{Dentry, PointerEntry, Prerequisite};
use super::remote_request::{RemoteObject, RemoteRequest};
use super::rename_pointer::is_plain;
use super::unlink::unlink_local;
use super::{Context, Plan, PlanError, Planned, PlannedReply};
use crate::replica::primary::order::Origin;

/// The persistent record of a cross-set rename that is in progress.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RenameIntent {
    /// Identifies the client operation that started the rename.
    origin: Origin,
    /// The requested rename; `gfid` is always set.
    rename: Rename,
}

impl RenameIntent {
    /// Serializes the rename intent as a symlink target: the request's identifiers, the rename mode
    /// and the gfids, then the old and the new name. These three parts are separated by `/`, which
    /// names cannot contain.
    fn to_text(&self) -> Vec<u8> {
        let Origin {
            session,
            slot,
            seq,
            index,
        } = self.origin;
        let rename = &self.rename;
        let [from, to, object] = [rename.from_parent, rename.to_parent, rename.gfid]
            .map(|gfid| gfid.unwrap_or_default());
        let how = rename.how;
        // Older releases ignore this last field.
        let replaces = rename.replaces.map_or(String::new(), |it| format!(" {it}"));
        let head = format!("{session} {slot} {seq} {index} {how} {object} {from} {to}{replaces}/");
        [head.as_bytes(), &rename.from_name, b"/", &rename.to_name].concat()
    }

    /// Parses the output of [`RenameIntent::to_text`]. Returns `None` if `text` is malformed.
    fn from_text(text: &[u8]) -> Option<Self> {
        let mut parts = text.splitn(3, |byte| *byte == b'/');
        let head = std::str::from_utf8(parts.next()?).ok()?;
        let (from_name, to_name) = (parts.next()?, parts.next()?);
        let mut words = head.split(' ');
        let origin = Origin {
            session: words.next()?.parse().ok()?,
            slot: words.next()?.parse().ok()?,
            seq: words.next()?.parse().ok()?,
            index: words.next()?.parse().ok()?,
        };
        let rename = Rename {
            how: words.next()?.parse().ok()?,
            gfid: Some(words.next()?.parse().ok()?),
            from_parent: Some(words.next()?.parse().ok()?),
            from_name: Bytes::copy_from_slice(from_name),
            to_parent: Some(words.next()?.parse().ok()?),
            to_name: Bytes::copy_from_slice(to_name),
            replaces: words.next().map(str::parse).transpose().ok()?,
            ..Rename::default()
        };
        Some(RenameIntent { origin, rename })
    }

    fn object(&self) -> Gfid {
        self.rename.gfid.unwrap_or_default()
    }

    /// Returns the gfid of the pointer that the destination set creates, unless it reuses the old one.
    pub(super) fn new_pointer(&self) -> Gfid {
        self.object().pointer(self.origin.stable_hash())
    }

    /// Returns the gfid of the symlink in which this rename intent is stored on the brick.
    fn record_gfid(&self) -> Gfid {
        self.object().pointer(!self.origin.stable_hash())
    }

    fn create_step(&self) -> CreateStep {
        CreateStep {
            parent: Some(Gfid::RENAME_INTENTS),
            name: self.object().to_string().into(),
            gfid: Some(self.record_gfid()),
            mode: S_IFLNK | 0o777,
            target: self.to_text().into(),
            ..CreateStep::default()
        }
    }

    fn unlink_step(&self) -> Step {
        Step::Unlink(UnlinkStep {
            parent: Some(Gfid::RENAME_INTENTS),
            name: self.object().to_string().into(),
            gfid: Some(self.record_gfid()),
            orphan: false,
            ..Default::default()
        })
    }
}

impl Context<'_> {
    /// Returns the on-disk intent record of an unfinished rename of `object` into another replica
    /// set, if there is one.
    pub(super) fn rename_intent(&self, object: Gfid) -> Result<Option<RenameIntent>, PlanError> {
        if self.others.is_none() {
            return Ok(None);
        }
        let name = object.to_string();
        let Some(record) = lookup(self.store, Gfid::RENAME_INTENTS, name.as_bytes())? else {
            return Ok(None);
        };
        let text = self.store.read_link(record.gfid.unwrap_or_default())?;
        let intent = RenameIntent::from_text(&text).ok_or(FsError::Io)?;
        Ok(Some(intent))
    }

    /// Checks that `object` has no unfinished rename into another replica set. If it has, returns a
    /// `Prerequisite` error, which makes the caller complete that rename and plan again.
    pub(super) fn check_no_pending_rename(&self, object: Gfid) -> Result<(), PlanError> {
        match self.rename_intent(object)? {
            Some(_) => Err(Prerequisite::CompleteRename(object).into()),
            None => Ok(()),
        }
    }
}

/// Plans the source side of a rename into a directory of another replica set.
///
/// Returns a `Prerequisite` error if the caller must do one of these first and then plan again:
/// - complete an earlier, unfinished rename of the same object;
/// - write the intent record, which allows this rename to be completed after an interruption.
pub(super) fn plan_source(op: &Rename, context: &Context<'_>) -> Result<Plan, PlanError> {
    let how = RenameMode::try_from(op.how).map_err(|_| FsError::Invalid)?;
    if !is_plain(how) {
        return Err(FsError::CrossDevice.into());
    }
    let from_parent = context.gfid_or_previous(op.from_parent)?;
    let dentry = context.dentry(from_parent, &op.from_name)?;
    let object = dentry.object().ok_or(FsError::NotFound)?;
    match &dentry {
        Dentry::Remote(at) if at.is_dir() => context.clear_if_dangling(at, &op.from_name)?,
        Dentry::Remote(_) | Dentry::Absent => {}
        Dentry::Local(..) => context.clear_hidden_pointer(from_parent, &op.from_name)?,
    }
    if op.gfid.is_some_and(|expected| expected != object) {
        return Err(FsError::Stale.into());
    }
    let others = context.others.as_ref().ok_or(FsError::CrossDevice)?;
    let intent = RenameIntent {
        origin: others.origin,
        rename: Rename {
            from_parent: Some(from_parent),
            from_name: op.from_name.clone(),
            gfid: Some(object),
            to_parent: Some(context.gfid_or_previous(op.to_parent)?),
            to_name: op.to_name.clone(),
            how: op.how,
            replaces: op.replaces,
            ..Rename::default()
        },
    };
    match context.rename_intent(object)? {
        Some(begun) if begun == intent => resume_rename(&begun, context),
        Some(_) => Err(Prerequisite::CompleteRename(object).into()),
        None => {
            context.check_space(METADATA_BYTES, 1)?;
            context.ensure_intent_dir()?;
            Err(Prerequisite::Local(Box::new(Step::Create(intent.create_step()))).into())
        }
    }
}

/// Plans completing an unfinished rename into another replica set that a different request started.
/// Does nothing if the object has no such rename.
pub(super) fn complete_rename(op: &EndMove, context: &Context<'_>) -> Result<Plan, PlanError> {
    let object = context.gfid_or_previous(op.gfid)?;
    match context.rename_intent(object)? {
        None => Ok(Planned::nothing(Vec::new()).into()),
        Some(intent) => resume_rename(&intent, context),
    }
}

fn resume_rename(intent: &RenameIntent, context: &Context<'_>) -> Result<Plan, PlanError> {
    let (op, object) = (&intent.rename, intent.object());
    let from_parent = op.from_parent.unwrap_or_default();
    let dentry = match context.dentry(from_parent, &op.from_name) {
        // The source directory may have been removed once its last entry was gone.
        Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => Dentry::Absent,
        other => other?,
    };
    if dentry.object() != Some(object) {
        // Only the removal of the intent remains.
        return Ok(Planned::disk(intent.unlink_step(), Vec::new()).into());
    }
    let arrive = destination_request(intent, &dentry, context)?;
    let remote_name = arrive.away.clone();
    let arrived = match context.remote_reply(RemoteRequest::Rename(arrive)) {
        Err(PlanError::Refused(error)) => {
            let mut planned = Planned::disk(intent.unlink_step(), Vec::new());
            planned.reply = PlannedReply::Refused(error);
            return Ok(planned.into());
        }
        other => other?,
    };
    let mut planned = if arrived.created {
        let mut planned = remove_source_entry(op, object, dentry, remote_name, context)?;
        planned.next_steps.push(intent.unlink_step());
        // A retransmission of the original rename gets its reply from this change.
        planned.recorded_as = Some(intent.origin);
        // Without the fsync, a power loss could restore the old entry and the intent.
        planned.dir_to_sync = Some(from_parent);
        planned
    } else {
        // Both names link to the same object: POSIX requires a no-op.
        Planned::disk(intent.unlink_step(), Vec::new())
    };
    add_remote_objects(&mut planned, object, arrived);
    Ok(planned.into())
}

/// Adds the attributes of remote objects to the client's reply to a rename between replica sets.
/// They come from `arrived`, the destination set's reply. The renamed `object` is listed first.
fn add_remote_objects(planned: &mut Planned, object: Gfid, arrived: Answered) {
    planned.remote_objects = arrived.objects;
    planned
        .remote_objects
        .sort_by_key(|remote| remote.gfid != Some(object));
}

/// Builds the request that makes the destination replica set of a rename create the new directory
/// entry. `dentry` is the old entry, in this set.
fn destination_request(
    intent: &RenameIntent,
    dentry: &Dentry,
    context: &Context<'_>,
) -> Result<Arrive, PlanError> {
    let (op, object) = (&intent.rename, intent.object());
    let to_parent = op.to_parent.unwrap_or_default();
    let layout = context.others.as_ref().ok_or(FsError::Stale)?.layout;
    let SetIndex(to_set) = layout.home_of(to_parent);
    let new = intent.new_pointer();
    let target_home = |at: &PointerEntry| RemoteObject::of(&at.pointer).home_set(layout);
    let (file_type, (pointer, remote_name)) = match dentry {
        // If the destination is the object's home set, it renames the object from its current name
        // there. A directory cannot have a second link, so its pointer moves unchanged.
        Dentry::Remote(at) if at.is_dir() || target_home(at) == SetIndex(to_set) => {
            let remote_name = Bytes::copy_from_slice(&at.pointer.remote_name);
            (at.pointer.file_type, (at.pointer_id, remote_name))
        }
        Dentry::Remote(at) => (
            at.pointer.file_type,
            with_remote_name(new, &op.to_name, to_set),
        ),
        Dentry::Local(_, found) => (
            found.mode & libc::S_IFMT,
            with_remote_name(new, &op.to_name, to_set),
        ),
        Dentry::Absent => return Err(FsError::NotFound.into()),
    };
    let home = match dentry {
        Dentry::Remote(at) => at.pointer.home,
        Dentry::Local(..) => context.home_override(object),
        Dentry::Absent => None,
    };
    Ok(Arrive {
        home: SetIndex::to_home(home),
        parent: Some(to_parent),
        name: op.to_name.clone(),
        gfid: Some(object),
        file_type,
        pointer: Some(pointer),
        away: remote_name,
        how: op.how,
        replaces: op.replaces,
    })
}

fn with_remote_name(pointer: Gfid, name: &[u8], set: u32) -> (Gfid, Bytes) {
    (
        pointer,
        pointer::build_remote_name(name, pointer, set).into(),
    )
}

/// Plans removing the old entry of a rename, once another replica set has created the new entry. If
/// the renamed object is a directory stored here, it is not unlinked but moved into the internal
/// directory [`Gfid::REMOTE`] as `remote_name`.
fn remove_source_entry(
    op: &Rename,
    object: Gfid,
    dentry: Dentry,
    remote_name: Bytes,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    let from_parent = op.from_parent.unwrap_or_default();
    Ok(match dentry {
        Dentry::Absent => return Err(FsError::NotFound.into()),
        Dentry::Remote(at) => {
            let mut planned = Planned::disk(at.unlink_step(&op.from_name), vec![from_parent]);
            planned.removed_pointers.extend(at.deferred_unlink());
            planned
        }
        // The directory stays in this set as the target of the destination set's pointer.
        Dentry::Local(_, found) if is_dir(&found) => {
            let step = RenameStep {
                from_parent: Some(from_parent),
                from_name: op.from_name.clone(),
                gfid: Some(object),
                to_parent: Some(context.ensure_remote_dir()?),
                to_name: remote_name,
                how: RenameMode::RenameReplace.into(),
                moves_directory: true,
                ..RenameStep::default()
            };
            Planned::disk(Step::Rename(step), vec![from_parent])
        }
        Dentry::Local(_, found) => unlink_local(from_parent, &op.from_name, object, found, context),
    })
}

impl Context<'_> {
    fn ensure_intent_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir("leaving", Gfid::RENAME_INTENTS)
    }

    /// Checks that the staging directory exists. If not, returns a `Prerequisite` error, which
    /// makes the caller create it and plan again. A rename from another replica set prepares its
    /// new entry there before it overwrites an existing name.
    pub(super) fn ensure_staging_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir("arriving", Gfid::STAGED_POINTERS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rename_intent_round_trips_through_text() {
        let ids = [3, 4, 5].map(|lo| Some(Gfid { hi: 9, lo }));
        let intent = RenameIntent {
            origin: Origin {
                session: u64::MAX,
                slot: 2,
                seq: 77,
                index: 1,
            },
            rename: Rename {
                from_parent: ids[0],
                from_name: "a name\n".into(),
                gfid: ids[1],
                to_parent: ids[2],
                to_name: Bytes::from_static(b"\xff 1"),
                how: RenameMode::RenameNoreplace.into(),
                replaces: Some(Gfid::default()),
                ..Rename::default()
            },
        };
        let text = intent.to_text();
        assert_eq!(RenameIntent::from_text(&text), Some(intent));
        for bad in ["", "1 2 3 4 0 x/a/b", "1 2 3 4 0"] {
            assert_eq!(RenameIntent::from_text(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn the_longest_names_fit_into_a_symlink() {
        let name = Bytes::from(vec![b'x'; mortar_common::name::NAME_BYTES_MAX]);
        let id = Some(Gfid::from_bytes([0xff; 16]));
        let rename = Rename {
            from_parent: id,
            from_name: name.clone(),
            gfid: id,
            to_parent: id,
            to_name: name,
            ..Rename::default()
        };
        let origin = Origin {
            session: u64::MAX,
            slot: u32::MAX,
            seq: u64::MAX,
            index: u32::MAX,
        };
        // ext4 limits a symlink target to one block.
        assert!(RenameIntent { origin, rename }.to_text().len() < 1024);
    }
}
