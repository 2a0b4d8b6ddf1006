//! Names and objects in which another replica set of the volume has a part.
//!
//! All names of a directory lie in the directory's own set. Where the object lives elsewhere, the name is a
//! *pointer*: a symlink in a folder beside the directory ([`Gfid::POINTERS`], `.mortar-pointers/GFID/` in the
//! brick). The object has a name too, in the folder [`Gfid::AWAY`] of its own set (`.mortar-set-N/` in the
//! brick), where people can read it with `ls` and `cp`. Both are ordinary objects: heals, marks and
//! `volume check` treat them like all others. No client sees these two folders.
//!
//! A plan asks the other set first ([`Ask`]) and is made anew with the answer: no key is held while another set
//! is waited for. First comes what may be left over after a crash (the object, its name in `AWAY`), then the
//! one change that decides (the pointer). From then on a new file exists. Links and `rmdir` go the same way.
//! What a removed pointer led to is let go in the background (`debts.rs`).
//!
//! Rules, each with what would happen without it:
//! - Each pointer has a number of its own, which is in the object's name in `AWAY`. Else a late removal takes a
//!   later name.
//! - A folder and its pointer are durable before `mkdir` answers. Else, after a power cut, nothing leads to
//!   what was synced in it.
//! - A folder is removed in its own set first. Else something could be made in it meanwhile.
//! - A pointer that takes the place of a file gets the new name first, behind that file. Else for a moment
//!   there is neither.
//! - The pointer to a folder moves as it is, and every set is asked for it before the folder is given up. Else
//!   a folder that moved is taken for one without a name.
//! - The change that takes the old name also records the client's request as done. Else, when others end its
//!   move, the client hears that there is no such name.
//! - A change of a pointer changes the times of the directory too (`shown_in` in `data.proto`). Else a folder
//!   does not show that something was made in it.
//! - The old name is gone durably before `rename` answers. Else a power cut brings it back, and the note of the
//!   move with it.

use bytes::Bytes;
use mortar_common::name::{AWAY_DIR, POINTERS_DIR, check_entry_name};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, CreateStep, MakeAway, Object, Op, Presence, UnlinkStep};

use mortar_proto::wire::LEVEL_OPEN_FILES;

use super::ask::{Ask, Target, Told};
use super::context::{DIRECTORY_OBJECTS, METADATA_BYTES, S_IFDIR, S_IFLNK, gfid_of, has, lookup};
use super::{Context, PlanError, Planned};
use crate::brick::store::Store;
use crate::replica::primary::order::Origin;

/// The mode of the hidden folders. Their content has left the directories that protected it from
/// the users of the brick's host.
pub const HIDDEN_MODE: u32 = 0o700;

/// What is to be done before an operation can be planned to its end.
#[derive(Clone, Debug, PartialEq)]
pub enum First {
    /// This step is to be ordered here.
    Here(Box<Step>),
    /// This is to be asked of the set in which an object lives.
    There(Ask),
    /// A name of this object is on its way to another set, and is to arrive.
    EndMove(Gfid),
}

/// What a plan knows of the volume's other replica sets.
#[derive(Clone, Copy)]
pub struct OtherSets<'a> {
    /// The number of this one.
    pub this: u32,
    /// Where objects live.
    pub layout: &'a Layout,
    /// The operation, which is the same when it comes again.
    pub origin: Origin,
    /// What others have said for this request.
    pub told: &'a [(Ask, Told)],
    /// What every peer can do: see `LEVEL` in `proto/src/wire.rs`.
    pub level: u32,
}

/// What a name holds.
pub(super) enum Held {
    Nothing,
    /// An object of this set.
    Here(Gfid, Object),
    /// An object of another one.
    There(At),
}

impl Held {
    /// The object, wherever it lives.
    pub fn object(&self) -> Option<Gfid> {
        match self {
            Held::Nothing => None,
            Held::Here(gfid, _) => Some(*gfid),
            Held::There(at) => Some(at.pointer.object),
        }
    }
}

/// A pointer in its place.
pub(super) struct At {
    /// The pointer's own id.
    pub number: Gfid,
    /// The folder that it lies in.
    pub folder: Gfid,
    pub pointer: Pointer,
    /// The directory in which clients see the name.
    pub shown_in: Option<Gfid>,
    /// It has no other name. After a crash a pointer that was being renamed can have two.
    is_last: bool,
}

impl At {
    /// What is known here of the object.
    pub fn object(&self) -> Object {
        Object {
            gfid: Some(self.pointer.object),
            mode: self.pointer.file_type,
            elsewhere: true,
            home: SetIndex::to_home(self.pointer.home),
            ..Object::default()
        }
    }

    pub fn is_dir(&self) -> bool {
        is_folder(self.pointer.file_type)
    }

    /// Takes the name away. What it leads to is let go when that is durable.
    pub fn removal(&self, name: &Bytes) -> Step {
        Step::Unlink(UnlinkStep {
            shown_in: self.shown_in,
            ..self.unseen_removal(name)
        })
    }

    /// The same of a name that nobody sees, because it is behind an object of this set.
    pub fn hidden_removal(&self, name: &Bytes) -> Step {
        Step::Unlink(self.unseen_removal(name))
    }

    fn unseen_removal(&self, name: &Bytes) -> UnlinkStep {
        UnlinkStep {
            parent: Some(self.folder),
            name: name.clone(),
            gfid: Some(self.number),
            orphan: self.is_owed(),
            ..UnlinkStep::default()
        }
    }

    /// Whether what it leads to is to be let go when its name is gone. A directory is gone before.
    pub fn is_owed(&self) -> bool {
        self.is_last && !self.is_dir()
    }

    /// The pointer, if it is gone for good with this name.
    pub fn left(&self) -> Option<Pointer> {
        self.is_owed().then(|| self.pointer.clone())
    }
}

pub(super) fn is_folder(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

/// The folder that holds the pointers of a directory.
pub fn folder_of(directory: Gfid) -> Gfid {
    directory.pointer(0)
}

/// Whether a folder of the brick's own, which no client sees.
pub fn is_hidden(gfid: Gfid) -> bool {
    matches!(gfid, Gfid::AWAY | Gfid::POINTERS) || gfid.is_pointer()
}

/// Whether an operation names what only replica sets may.
pub fn is_private(op: &Op) -> bool {
    let Some(op) = &op.op else { return false };
    let named = match op {
        OpKind::MakeAway(_)
        | OpKind::LeaveAway(_)
        | OpKind::Arrive(_)
        | OpKind::EndMove(_)
        | OpKind::Relocate(_)
        | OpKind::TakeOver(_)
        | OpKind::Repoint(_) => return true,
        OpKind::Rename(op) => [op.to_parent, op.gfid],
        OpKind::Link(op) => [op.parent, op.gfid],
        _ => [mortar_client::addressed_to(op), None],
    };
    named.into_iter().flatten().any(is_hidden)
}

impl Context<'_> {
    /// Whether an object lives in this replica set.
    pub(super) fn is_here(&self, gfid: Gfid) -> bool {
        let others = self.others.as_ref();
        others.is_none_or(|others| {
            is_hidden(gfid) || others.layout.home_of(gfid) == SetIndex(others.this)
        })
    }

    /// The same of one whose home a message names.
    pub(super) fn lives_here(&self, gfid: Gfid, home: u32) -> bool {
        let this = self.others.as_ref().map(|others| SetIndex(others.this));
        match SetIndex::of_home(home) {
            Some(home) => this.is_none_or(|this| this == home),
            None => self.is_here(gfid),
        }
    }

    /// This set, as the home of an object that is here although the layout says another one.
    pub(super) fn home_beside_layout(&self, gfid: Gfid) -> Option<SetIndex> {
        let others = self.others.as_ref().filter(|_| !self.is_here(gfid))?;
        Some(SetIndex(others.this))
    }

    /// What a name holds, wherever that lives. The parent is known to be a directory.
    pub(super) fn held(&self, parent: Gfid, name: &[u8]) -> Result<Held, PlanError> {
        if let Some(object) = lookup(self.store, parent, name)? {
            let gfid = gfid_of(&object)?;
            return Ok(match self.others.is_some() && is_hidden(gfid) {
                true => Held::Nothing,
                false => Held::Here(gfid, object),
            });
        }
        let at = self.pointer_at(parent, name)?;
        Ok(at.map_or(Held::Nothing, Held::There))
    }

    /// The pointer that a name is, or that an object of this set hides since a crash.
    pub(super) fn pointer_at(&self, parent: Gfid, name: &[u8]) -> Result<Option<At>, PlanError> {
        if self.others.is_none() || is_hidden(parent) {
            return Ok(None);
        }
        let at = self.pointer_in(folder_of(parent), name)?;
        Ok(at.map(|at| At {
            shown_in: self.shown_in(parent),
            ..at
        }))
    }

    /// The pointer of this name in a folder of pointers.
    pub(super) fn pointer_in(&self, folder: Gfid, name: &[u8]) -> Result<Option<At>, PlanError> {
        let Some(found) = lookup(self.store, folder, name)? else {
            return Ok(None);
        };
        let number = gfid_of(&found)?;
        let pointer = pointer_of(self.store, number, &found)?.ok_or(FsError::Io)?;
        Ok(Some(At {
            number,
            folder,
            pointer,
            shown_in: None,
            is_last: found.nlink <= 1,
        }))
    }

    /// A pointer that an object of this set hides is taken away before that object loses the name.
    pub(super) fn clear_hidden(&self, parent: Gfid, name: &Bytes) -> Result<(), PlanError> {
        match self.pointer_at(parent, name)? {
            Some(hidden) => Err(First::Here(Box::new(hidden.hidden_removal(name))).into()),
            None => Ok(()),
        }
    }

    /// What another set says; it is asked first if it was not.
    pub(super) fn told(&self, ask: Ask) -> Result<data::Result, PlanError> {
        let others = self.others.as_ref().ok_or(FsError::Stale)?;
        match others.told.iter().find(|(asked, _)| *asked == ask) {
            Some((_, told)) => Ok(told.clone()?),
            None => Err(First::There(ask).into()),
        }
    }

    /// Whether what a pointer leads to is gone: then the name holds nothing, and it is taken away.
    pub(super) fn clear_if_gone(&self, at: &At, name: &Bytes) -> Result<(), PlanError> {
        match self.told(Ask::Look(Target::of(&at.pointer))) {
            Err(PlanError::Refused(FsError::Stale)) => {
                Err(First::Here(Box::new(at.removal(name))).into())
            }
            other => other.map(drop),
        }
    }

    /// The folder for pointers of a directory; it is made first if there is none.
    pub(super) fn pointer_folder(&self, directory: Gfid) -> Result<Gfid, PlanError> {
        let folder = folder_of(directory);
        self.folder_of_pointers(&directory.to_string(), folder)?;
        Ok(folder)
    }

    /// A folder in [`Gfid::POINTERS`]; it is made first if there is none.
    pub(super) fn folder_of_pointers(&self, name: &str, folder: Gfid) -> Result<(), PlanError> {
        let pointers = Bytes::from_static(POINTERS_DIR.as_bytes());
        self.own_folder(Gfid::ROOT, pointers, Gfid::POINTERS)?;
        self.own_folder(Gfid::POINTERS, name.to_owned().into(), folder)
    }

    /// The folder for what has its name in other sets.
    pub(super) fn away_folder(&self) -> Result<Gfid, PlanError> {
        let this = self.others.as_ref().map_or(0, |others| others.this);
        self.own_folder(Gfid::ROOT, format!("{AWAY_DIR}{this}").into(), Gfid::AWAY)?;
        Ok(Gfid::AWAY)
    }

    fn own_folder(&self, parent: Gfid, name: Bytes, gfid: Gfid) -> Result<(), PlanError> {
        match self.object(gfid) {
            Ok(_) => return Ok(()),
            Err(PlanError::Refused(FsError::Stale)) => {}
            Err(error) => return Err(error),
        }
        // A user may have taken the name while the volume had one set. The folder is found by its
        // gfid, so any name will do.
        let mut name = name;
        while parent == Gfid::ROOT && self.held(parent, &name)?.object().is_some() {
            name = [&name[..], b"~"].concat().into();
            check_entry_name(&name)?;
        }
        let folder = CreateStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
            mode: S_IFDIR | HIDDEN_MODE,
            ..CreateStep::default()
        };
        Err(First::Here(Box::new(Step::Create(folder))).into())
    }

    /// The id of a pointer that this request makes, and how the object is called in its own set.
    pub(super) fn new_pointer(&self, object: Gfid, name: &[u8]) -> (Gfid, Bytes) {
        let (request, this) = match &self.others {
            Some(others) => (others.origin.number(), others.this),
            None => (0, 0),
        };
        // Folders of pointers have the request 0.
        let number = object.pointer(request.max(1));
        (number, pointer::away_name(name, number, this).into())
    }

    /// A directory whose times are to change with a name that is kept in its folder of pointers. Copies of older
    /// releases would not change them.
    pub(super) fn shown_in(&self, directory: Gfid) -> Option<Gfid> {
        let others = self.others.as_ref()?;
        (others.level >= LEVEL_OPEN_FILES).then_some(directory)
    }

    /// Puts a pointer behind an object of this set, where nobody sees it.
    pub(super) fn point_behind(
        &self,
        (parent, name): (Gfid, &Bytes),
        number: Gfid,
        pointer: &Pointer,
    ) -> Result<Planned, PlanError> {
        let step = self.pointer_step((parent, name), number, pointer)?;
        Ok(Planned::disk(Step::Create(step), Vec::new()))
    }

    /// Puts a pointer under a name that is free.
    pub(super) fn point(
        &self,
        (parent, name): (Gfid, &Bytes),
        number: Gfid,
        pointer: &Pointer,
    ) -> Result<Planned, PlanError> {
        let step = CreateStep {
            shown_in: self.shown_in(parent),
            ..self.pointer_step((parent, name), number, pointer)?
        };
        Ok(Planned::disk(Step::Create(step), vec![parent]))
    }

    fn pointer_step(
        &self,
        (parent, name): (Gfid, &Bytes),
        number: Gfid,
        pointer: &Pointer,
    ) -> Result<CreateStep, PlanError> {
        Ok(CreateStep {
            parent: Some(self.pointer_folder(parent)?),
            name: name.clone(),
            gfid: Some(number),
            mode: S_IFLNK | 0o777,
            target: pointer.to_text().into(),
            ..CreateStep::default()
        })
    }

    /// Makes an object that another set is to hold, and its name here. `step` is what it would be here.
    pub(super) fn make_there(
        &self,
        step: CreateStep,
        session_there: u64,
    ) -> Result<Planned, PlanError> {
        let (parent, name) = (step.parent.ok_or(FsError::Invalid)?, step.name.clone());
        let (gfid, mode) = (step.gfid.ok_or(FsError::Invalid)?, step.mode);
        let session = if step.open { session_there } else { 0 };
        let (number, away) = self.new_pointer(gfid, &name);
        let step = CreateStep {
            parent: None,
            name: away.clone(),
            open: false,
            ..step
        };
        let make = MakeAway {
            step: Some(step),
            session,
            relocated: false,
            named_durably: false,
        };
        let made = self.told(Ask::Make(Box::new(make)))?;
        let pointer = Pointer {
            object: gfid,
            file_type: mode & libc::S_IFMT,
            away: away.to_vec(),
            home: None,
        };
        let mut planned = self.point((parent, &name), number, &pointer)?.created();
        planned.told = made.objects;
        planned.synced = is_folder(mode).then(|| folder_of(parent));
        Ok(planned)
    }
}

/// Makes what has its name in another set, which has judged it. It may have been made before, by a request
/// whose answer was lost.
pub(super) fn make_away(op: &MakeAway, context: &Context<'_>) -> Result<Planned, PlanError> {
    let step = op.step.as_ref().ok_or(FsError::Invalid)?;
    let gfid = step.gfid.ok_or(FsError::Invalid)?;
    if !op.relocated && !context.is_here(gfid) {
        // That set knows another layout. Its client has it made anew.
        return Err(FsError::SetDown.into());
    }
    let away = context.away_folder()?;
    match lookup(context.store, away, &step.name)? {
        Some(there) if there.gfid == Some(gfid) => return Ok(Planned::nothing(vec![gfid])),
        Some(_) => return Err(FsError::Exists.into()),
        None => {}
    }
    context.check_new_gfid(gfid, away, &step.name)?;
    if op.relocated && context.object(gfid).is_ok() {
        return Err(FsError::Exists.into());
    }
    if op.relocated && context.given(gfid)?.is_some() {
        // It comes back before others know that it had gone.
        return Err(FsError::Again.into());
    }
    context.check_space(METADATA_BYTES, DIRECTORY_OBJECTS)?;
    let made = CreateStep {
        parent: Some(away),
        open: false,
        opened_by: op.session,
        ..step.clone()
    };
    let planned = Planned::disk(Step::Create(made), vec![gfid]);
    Ok(planned.taking(METADATA_BYTES).making(DIRECTORY_OBJECTS))
}

/// The step that takes away a pointer which an object of this set hides since a crash; `None` = it hides
/// none.
///
/// # Errors
/// Those of the brick.
pub fn hidden_pointer(
    parent: Gfid,
    name: &Bytes,
    context: &Context<'_>,
) -> Result<Option<Step>, PlanError> {
    let has_own = lookup(context.store, parent, name)?.is_some();
    let hidden = context.pointer_at(parent, name)?.filter(|_| has_own);
    Ok(hidden.map(|at| at.hidden_removal(name)))
}

/// Where a pointer leads; `None` = it is none.
///
/// # Errors
/// Those of the brick; ENOENT when it is gone.
pub fn read_pointer(store: &dyn Store, number: Gfid) -> Result<Option<Pointer>, PlanError> {
    pointer_of(store, number, &store.object(number)?)
}

fn pointer_of(
    store: &dyn Store,
    number: Gfid,
    found: &Object,
) -> Result<Option<Pointer>, PlanError> {
    let Some(pointer) = Pointer::from_text(&store.read_link(number)?) else {
        return Ok(None);
    };
    if !has(found, Presence::Trusted) {
        return Ok(Some(pointer));
    }
    let moved = pointer.moved(&store.get_xattr(number, pointer::HOME_XATTR)?);
    Ok(Some(moved.ok_or(FsError::Io)?))
}

/// An entry of a listing that is a pointer: what it leads to is named.
pub(super) fn listed(
    store: &dyn Store,
    mut entry: data::DirEntry,
) -> Result<Option<data::DirEntry>, PlanError> {
    let number = entry.gfid.unwrap_or_default();
    let pointer = match read_pointer(store, number) {
        Err(PlanError::Refused(FsError::NotFound)) => return Ok(None),
        other => other?,
    };
    let Some(pointer) = pointer else {
        return Ok(None);
    };
    entry.gfid = Some(pointer.object);
    entry.r#type = pointer.file_type >> 12;
    entry.home = SetIndex::to_home(pointer.home);
    entry.object = None;
    Ok(Some(entry))
}

/// Whether a directory of this set has names that are pointers.
pub(super) fn has_pointers(directory: Gfid, context: &Context<'_>) -> Result<bool, PlanError> {
    if context.others.is_none() {
        return Ok(false);
    }
    match context
        .store
        .is_empty_dir(folder_of(directory))
        .map_err(PlanError::from)
    {
        Ok(is_empty) => Ok(!is_empty),
        Err(PlanError::Refused(FsError::NotFound)) => Ok(false),
        Err(error) => Err(error),
    }
}
