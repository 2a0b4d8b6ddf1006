//! The source side of a rename between directories in different replica sets.
//!
//! 1. The source set durably writes a rename intent in the directory [`Gfid::LEAVING`]. From then
//!    on, any operation that changes an entry of the object in this set must first complete the
//!    rename.
//! 2. The destination set durably creates the new entry ([`super::arrival`]). This is the commit
//!    point.
//! 3. The source set removes the old entry, and then the intent.
//!
//! Both entries exist for a moment, but never neither. The destination's part is idempotent, so a
//! retrying client or a later primary can resume at any step.
//!
//! Two opposing renames between two sets would deadlock, so one of them is aborted and retried
//! (`serve/moves.rs`).
//!
//! `RENAME_EXCHANGE` and `RENAME_WHITEOUT` across sets fail with EXDEV.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Arrive, CreateStep, EndMove, Rename, RenameMode, RenameStep, Result as Answered, UnlinkStep,
};

use super::ask::{Ask, Target};
use super::context::{METADATA_BYTES, S_IFLNK, is_dir, lookup};
use super::elsewhere::{At, First, Held};
use super::pointers::check_how;
use super::unlink::unlink_own;
use super::{Answer, Context, Plan, PlanError, Planned};
use crate::replica::primary::order::Origin;

/// The persistent record of a cross-set rename that is in progress.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Departure {
    /// Identifies the client operation that started the rename.
    origin: Origin,
    /// The requested rename; `gfid` is always set.
    rename: Rename,
}

impl Departure {
    /// Encodes the intent as a symlink target: numbers and gfids, then the old and the new name.
    /// The separator is `/`, which names cannot contain.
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

    /// Parses the output of [`Departure::to_text`]. Returns `None` if `text` is malformed.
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
        Some(Departure { origin, rename })
    }

    fn object(&self) -> Gfid {
        self.rename.gfid.unwrap_or_default()
    }

    /// Returns the gfid of the symlink that stores this intent.
    fn number(&self) -> Gfid {
        self.object().pointer(!self.origin.number())
    }

    fn note(&self) -> CreateStep {
        CreateStep {
            parent: Some(Gfid::LEAVING),
            name: self.object().to_string().into(),
            gfid: Some(self.number()),
            mode: S_IFLNK | 0o777,
            target: self.to_text().into(),
            ..CreateStep::default()
        }
    }

    fn end(&self) -> Step {
        Step::Unlink(UnlinkStep {
            parent: Some(Gfid::LEAVING),
            name: self.object().to_string().into(),
            gfid: Some(self.number()),
            orphan: false,
            ..Default::default()
        })
    }
}

impl Context<'_> {
    /// Returns the intent of the pending cross-set rename of `object`, if there is one.
    pub(super) fn departure(&self, object: Gfid) -> Result<Option<Departure>, PlanError> {
        if self.others.is_none() {
            return Ok(None);
        }
        let name = object.to_string();
        let Some(note) = lookup(self.store, Gfid::LEAVING, name.as_bytes())? else {
            return Ok(None);
        };
        let text = self.store.read_link(note.gfid.unwrap_or_default())?;
        let departure = Departure::from_text(&text).ok_or(FsError::Io)?;
        Ok(Some(departure))
    }

    /// Checks that `object` has no pending cross-set rename, so that its entries may be changed.
    /// Otherwise returns completing that rename as a prerequisite.
    pub(super) fn check_stays(&self, object: Gfid) -> Result<(), PlanError> {
        match self.departure(object)? {
            Some(_) => Err(First::EndMove(object).into()),
            None => Ok(()),
        }
    }
}

/// Plans the source half of a cross-set rename: writes the rename intent, or resumes the rename if
/// its intent already exists.
pub(super) fn depart(op: &Rename, context: &Context<'_>) -> Result<Plan, PlanError> {
    let how = RenameMode::try_from(op.how).map_err(|_| FsError::Invalid)?;
    check_how(how)?;
    let from_parent = context.named(op.from_parent)?;
    let held = context.held(from_parent, &op.from_name)?;
    let object = held.object().ok_or(FsError::NotFound)?;
    match &held {
        Held::There(at) if at.is_dir() => context.clear_if_gone(at, &op.from_name)?,
        Held::There(_) | Held::Nothing => {}
        Held::Here(..) => context.clear_hidden(from_parent, &op.from_name)?,
    }
    if op.gfid.is_some_and(|meant| meant != object) {
        return Err(FsError::Stale.into());
    }
    let others = context.others.as_ref().ok_or(FsError::CrossDevice)?;
    let departure = Departure {
        origin: others.origin,
        rename: Rename {
            from_parent: Some(from_parent),
            from_name: op.from_name.clone(),
            gfid: Some(object),
            to_parent: Some(context.named(op.to_parent)?),
            to_name: op.to_name.clone(),
            how: op.how,
            replaces: op.replaces,
            ..Rename::default()
        },
    };
    match context.departure(object)? {
        Some(begun) if begun == departure => go_on(&begun, context),
        Some(_) => Err(First::EndMove(object).into()),
        None => {
            context.check_space(METADATA_BYTES, 1)?;
            context.leaving_folder()?;
            Err(First::Here(Box::new(Step::Create(departure.note()))).into())
        }
    }
}

/// Plans the completion of a pending cross-set rename that another request started. Does nothing if
/// the object has no rename intent.
pub(super) fn end_move(op: &EndMove, context: &Context<'_>) -> Result<Plan, PlanError> {
    let object = context.named(op.gfid)?;
    match context.departure(object)? {
        None => Ok(Planned::nothing(Vec::new()).into()),
        Some(departure) => go_on(&departure, context),
    }
}

fn go_on(departure: &Departure, context: &Context<'_>) -> Result<Plan, PlanError> {
    let (op, object) = (&departure.rename, departure.object());
    let from_parent = op.from_parent.unwrap_or_default();
    let held = match context.held(from_parent, &op.from_name) {
        // The source directory may have been removed once its last entry was gone.
        Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => Held::Nothing,
        other => other?,
    };
    if held.object() != Some(object) {
        // Only the removal of the intent remains.
        return Ok(Planned::disk(departure.end(), Vec::new()).into());
    }
    let arrive = arrive(departure, &held, context)?;
    let away = arrive.away.clone();
    let arrived = match context.told(Ask::Arrive(arrive)) {
        Err(PlanError::Refused(error)) => {
            let mut planned = Planned::disk(departure.end(), Vec::new());
            planned.answer = Answer::Refused(error);
            return Ok(planned.into());
        }
        other => other?,
    };
    let mut planned = if arrived.created {
        let mut planned = leave(op, object, held, away, context)?;
        planned.then.push(departure.end());
        // A retransmission of the original rename gets its reply from this change.
        planned.recorded_as = Some(departure.origin);
        // Without the fsync, a power loss could restore the old entry and the intent.
        planned.synced = Some(from_parent);
        planned
    } else {
        // Both names link to the same object: POSIX requires a no-op.
        Planned::disk(departure.end(), Vec::new())
    };
    tell(&mut planned, object, arrived);
    Ok(planned.into())
}

/// Adds the objects that the destination set changed to the reply, with the renamed `object` first.
fn tell(planned: &mut Planned, object: Gfid, arrived: Answered) {
    planned.told = arrived.objects;
    planned.told.sort_by_key(|told| told.gfid != Some(object));
}

/// Builds the request that makes the destination set create the new entry. `held` is the source
/// entry.
fn arrive(departure: &Departure, held: &Held, context: &Context<'_>) -> Result<Arrive, PlanError> {
    let (op, object) = (&departure.rename, departure.object());
    let to_parent = op.to_parent.unwrap_or_default();
    let layout = context.others.as_ref().ok_or(FsError::Stale)?.layout;
    let SetIndex(to_set) = layout.home_of(to_parent);
    let new = object.pointer(departure.origin.number());
    let target_home = |at: &At| Target::of(&at.pointer).set(layout);
    let (file_type, (pointer, away)) = match held {
        // If the destination is the object's home set, it renames the object from its current name
        // there. A directory cannot have a second link, so its pointer moves unchanged.
        Held::There(at) if at.is_dir() || target_home(at) == SetIndex(to_set) => {
            let away = Bytes::copy_from_slice(&at.pointer.away);
            (at.pointer.file_type, (at.number, away))
        }
        Held::There(at) => (at.pointer.file_type, named(new, &op.to_name, to_set)),
        Held::Here(_, found) => (found.mode & libc::S_IFMT, named(new, &op.to_name, to_set)),
        Held::Nothing => return Err(FsError::NotFound.into()),
    };
    let home = match held {
        Held::There(at) => at.pointer.home,
        Held::Here(..) => context.home_beside_layout(object),
        Held::Nothing => None,
    };
    Ok(Arrive {
        home: SetIndex::to_home(home),
        parent: Some(to_parent),
        name: op.to_name.clone(),
        gfid: Some(object),
        file_type,
        pointer: Some(pointer),
        away,
        how: op.how,
        replaces: op.replaces,
    })
}

fn named(pointer: Gfid, name: &[u8], set: u32) -> (Gfid, Bytes) {
    (pointer, pointer::away_name(name, pointer, set).into())
}

/// Plans the removal of the source entry once the destination entry exists. A local directory is
/// instead moved to [`Gfid::AWAY`] under the name `away`.
fn leave(
    op: &Rename,
    object: Gfid,
    held: Held,
    away: Bytes,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    let from_parent = op.from_parent.unwrap_or_default();
    Ok(match held {
        Held::Nothing => return Err(FsError::NotFound.into()),
        Held::There(at) => {
            let mut planned = Planned::disk(at.removal(&op.from_name), vec![from_parent]);
            planned.leaves.extend(at.left());
            planned
        }
        // The directory stays in this set as the target of the destination set's pointer.
        Held::Here(_, found) if is_dir(&found) => {
            let step = RenameStep {
                from_parent: Some(from_parent),
                from_name: op.from_name.clone(),
                gfid: Some(object),
                to_parent: Some(context.away_folder()?),
                to_name: away,
                how: RenameMode::RenameReplace.into(),
                moves_directory: true,
                ..RenameStep::default()
            };
            Planned::disk(Step::Rename(step), vec![from_parent])
        }
        Held::Here(_, found) => unlink_own(from_parent, &op.from_name, object, found, context),
    })
}

impl Context<'_> {
    fn leaving_folder(&self) -> Result<(), PlanError> {
        self.folder_of_pointers("leaving", Gfid::LEAVING)
    }

    /// Ensures that the staging directory exists for pointers that will replace an existing entry.
    /// If it is missing, returns its creation as a prerequisite.
    pub(super) fn arriving_folder(&self) -> Result<(), PlanError> {
        self.folder_of_pointers("arriving", Gfid::ARRIVING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_is_read_as_it_was_written() {
        let ids = [3, 4, 5].map(|lo| Some(Gfid { hi: 9, lo }));
        let departure = Departure {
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
        let text = departure.to_text();
        assert_eq!(Departure::from_text(&text), Some(departure));
        for bad in ["", "1 2 3 4 0 x/a/b", "1 2 3 4 0"] {
            assert_eq!(Departure::from_text(bad.as_bytes()), None, "{bad}");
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
        assert!(Departure { origin, rename }.to_text().len() < 1024);
    }
}
