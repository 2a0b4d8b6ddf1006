//! A name moves to a directory of another replica set: the part of the set that has the old name.
//!
//! 1. The move is noted in the folder [`Gfid::LEAVING`], durably. From now on nobody else changes a name of
//!    that object here: who wants to brings the move to its end first.
//! 2. The other set gives the object the new name ([`super::arrival`]), durably. That decides.
//! 3. The old name goes, and then the note.
//!
//! For a moment both names are there, never neither. The other set finds what it has done before, so that
//! anybody can go on at any step: the client that asks again, or a later primary.
//!
//! Two names that change places between two sets would wait for each other. So one of the moves is given up,
//! and tried again (`serve/moves.rs`).
//!
//! Names are not exchanged between directories of two sets, and none leaves a whiteout: that is EXDEV.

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

/// A move that has begun, as it is noted.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Departure {
    /// The client's operation.
    origin: Origin,
    /// What it asks for; `gfid` is there.
    rename: Rename,
}

impl Departure {
    /// As the note's text: numbers and ids, then both names. A name has no `/`.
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
        // Older releases ignore the last word.
        let replaces = rename.replaces.map_or(String::new(), |it| format!(" {it}"));
        let head = format!("{session} {slot} {seq} {index} {how} {object} {from} {to}{replaces}/");
        [head.as_bytes(), &rename.from_name, b"/", &rename.to_name].concat()
    }

    /// The reverse of [`Departure::to_text`]; `None` = it is no such text.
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

    /// The note's own id.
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
    /// The move of an object's name to another set that has begun, if any.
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

    /// A name of an object can be changed when none of them is on its way to another set.
    pub(super) fn check_stays(&self, object: Gfid) -> Result<(), PlanError> {
        match self.departure(object)? {
            Some(_) => Err(First::EndMove(object).into()),
            None => Ok(()),
        }
    }
}

/// Begins a move, or goes on with it.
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

/// Ends a move that somebody else has begun.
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
        // The directory can be removed when its last name has left.
        Err(PlanError::Refused(FsError::NotFound | FsError::Stale)) => Held::Nothing,
        other => other?,
    };
    if held.object() != Some(object) {
        // All was done but this.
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
        // Whoever asks again is answered from this.
        planned.recorded_as = Some(departure.origin);
        // Or a power cut would bring back the name, and the note with it.
        planned.synced = Some(from_parent);
        planned
    } else {
        // Two names of one object: POSIX wants nothing to happen.
        Planned::disk(departure.end(), Vec::new())
    };
    tell(&mut planned, object, arrived);
    Ok(planned.into())
}

/// The client is told of the object first, and of all that the other set changed.
fn tell(planned: &mut Planned, object: Gfid, arrived: Answered) {
    planned.told = arrived.objects;
    planned.told.sort_by_key(|told| told.gfid != Some(object));
}

/// What the other set is asked for.
fn arrive(departure: &Departure, held: &Held, context: &Context<'_>) -> Result<Arrive, PlanError> {
    let (op, object) = (&departure.rename, departure.object());
    let to_parent = op.to_parent.unwrap_or_default();
    let layout = context.others.as_ref().ok_or(FsError::Stale)?.layout;
    let SetIndex(to_set) = layout.home_of(to_parent);
    let new = object.pointer(departure.origin.number());
    let target_home = |at: &At| Target::of(&at.pointer).set(layout);
    let (file_type, (pointer, away)) = match held {
        // Its own set takes it from where it is kept. A directory has no second name there: its pointer
        // moves as it is.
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

/// Takes the old name away.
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
        // From now on it is kept here for the other set.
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

    /// The folder for pointers that are to take the place of something.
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
        // ext4 keeps up to a block.
        assert!(Departure { origin, rename }.to_text().len() < 1024);
    }
}
