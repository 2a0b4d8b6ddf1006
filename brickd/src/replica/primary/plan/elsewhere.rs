//! Directory entries whose object is stored in another replica set.
//!
//! All entries of a directory are stored in the directory's home set. The entry for a remote object
//! is a *pointer*: a symlink in the directory's *pointer directory* ([`Gfid::POINTERS`],
//! `.mortar-pointers/GFID/` on the brick). The object also has a link in [`Gfid::AWAY`] of its home
//! set (`.mortar-set-N/` on the brick), where administrators can read it with `ls` and `cp`. Both
//! are ordinary objects to heal, the heal log and `volume check`. Clients see neither directory.
//!
//! The planner sends a request to the other set ([`Ask`]) and plans again with the reply, so no
//! conflict key is held while waiting. The part that a crash may leave behind (the object and its
//! link in `AWAY`) comes first. Creating the pointer is the commit point, after which the new file
//! exists. Links and `rmdir` work the same way. The target of a removed pointer is unlinked in the
//! background (`debts.rs`).
//!
//! Invariants, each with the failure that it prevents:
//! - Each pointer has a unique id, which is part of the object's name in `AWAY`. Otherwise a
//!   delayed unlink could remove a newer link.
//! - A directory and its pointer are durable before `mkdir` returns. Otherwise files synced in it
//!   could be unreachable after a power loss.
//! - A directory is removed in its home set first. Otherwise entries could be created in it
//!   meanwhile.
//! - A pointer that replaces a file first gets the new name while hidden behind that file.
//!   Otherwise the name would briefly not exist.
//! - A directory's pointer keeps its id when renamed, and every set is queried for it before the
//!   directory is given up. Otherwise a renamed directory would appear to have no entry.
//! - The change that removes the old entry also records the client's request in the reply cache.
//!   Otherwise the client would get ENOENT if another request completed its rename.
//! - Changing a pointer also updates the directory's timestamps (`shown_in` in `data.proto`).
//!   Otherwise they would not reflect new entries.
//! - The old entry's removal is durable before `rename` returns. Otherwise a power loss could
//!   restore the entry and the rename intent.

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

/// The mode of the internal directories. It is restrictive because their contents are no longer
/// protected from users of the brick's host by the original parent directories.
pub const HIDDEN_MODE: u32 = 0o700;

/// An action that must be carried out before planning of an operation can finish.
#[derive(Clone, Debug, PartialEq)]
pub enum First {
    /// Order this step in the local replica set.
    Here(Box<Step>),
    /// Send this request to another replica set.
    There(Ask),
    /// Complete the pending cross-set rename of this object.
    EndMove(Gfid),
}

/// The planner's inputs in a volume with several replica sets.
#[derive(Clone, Copy)]
pub struct OtherSets<'a> {
    /// The index of the local replica set.
    pub this: u32,
    /// The mapping of gfid slots to replica sets.
    pub layout: &'a Layout,
    /// Identifies the client operation; unchanged across retransmissions.
    pub origin: Origin,
    /// The requests already sent to other sets for this client request, with their replies.
    pub told: &'a [(Ask, Told)],
    /// The pool level: see `LEVEL` in `proto/src/wire.rs`.
    pub level: u32,
}

/// The result of looking up a name in a directory, including its pointers.
pub(super) enum Held {
    Nothing,
    /// An object in this replica set.
    Here(Gfid, Object),
    /// A pointer to an object in another replica set.
    There(At),
}

impl Held {
    /// Returns the gfid of the local or remote object, or `None` if the entry does not exist.
    pub fn object(&self) -> Option<Gfid> {
        match self {
            Held::Nothing => None,
            Held::Here(gfid, _) => Some(*gfid),
            Held::There(at) => Some(at.pointer.object),
        }
    }
}

/// A pointer and its location on the local brick.
pub(super) struct At {
    /// The gfid of the pointer itself, not of its target.
    pub number: Gfid,
    /// The internal directory that contains the pointer.
    pub folder: Gfid,
    pub pointer: Pointer,
    /// The directory in which clients see the entry, if its timestamps are to be updated.
    pub shown_in: Option<Gfid>,
    /// Whether this is the pointer's only link. A crash during a rename can leave two.
    is_last: bool,
}

impl At {
    /// Returns the attributes of the pointer's target that are known locally: gfid, file type and
    /// home set.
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

    /// Returns the step that unlinks the pointer. Its target is unlinked once that step is durable.
    pub fn removal(&self, name: &Bytes) -> Step {
        Step::Unlink(UnlinkStep {
            shown_in: self.shown_in,
            ..self.unseen_removal(name)
        })
    }

    /// Returns the step that unlinks a pointer hidden behind a local object, without updating the
    /// timestamps of the directory that clients see.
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

    /// Returns whether removing this entry requires a deferred unlink of the target. That is the
    /// case for the pointer's last link, unless the target is a directory, which is removed
    /// beforehand.
    pub fn is_owed(&self) -> bool {
        self.is_last && !self.is_dir()
    }

    /// Returns the pointer if removing this entry requires a deferred unlink of its target.
    pub fn left(&self) -> Option<Pointer> {
        self.is_owed().then(|| self.pointer.clone())
    }
}

pub(super) fn is_folder(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

/// Returns the gfid of the internal directory that holds the pointers of `directory`.
pub fn folder_of(directory: Gfid) -> Gfid {
    directory.pointer(0)
}

/// Returns whether `gfid` is a pointer or an internal directory, which clients never see.
pub fn is_hidden(gfid: Gfid) -> bool {
    matches!(gfid, Gfid::AWAY | Gfid::POINTERS) || gfid.is_pointer()
}

/// Returns whether only replica sets may send `op`, because it is an internal operation or
/// addresses an internal object.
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
    /// Returns whether the layout assigns `gfid` to this replica set. Always true for internal
    /// objects and in single-set volumes.
    pub(super) fn is_here(&self, gfid: Gfid) -> bool {
        let others = self.others.as_ref();
        others.is_none_or(|others| {
            is_hidden(gfid) || others.layout.home_of(gfid) == SetIndex(others.this)
        })
    }

    /// Returns whether the object `gfid` belongs in this replica set. `home` is a message's encoded
    /// home set, which overrides the layout unless it is 0.
    pub(super) fn lives_here(&self, gfid: Gfid, home: u32) -> bool {
        let this = self.others.as_ref().map(|others| SetIndex(others.this));
        match SetIndex::of_home(home) {
            Some(home) => this.is_none_or(|this| this == home),
            None => self.is_here(gfid),
        }
    }

    /// Returns this replica set as the explicit home of the local object `gfid`, or `None` if the
    /// layout already assigns the object here.
    pub(super) fn home_beside_layout(&self, gfid: Gfid) -> Option<SetIndex> {
        let others = self.others.as_ref().filter(|_| !self.is_here(gfid))?;
        Some(SetIndex(others.this))
    }

    /// Looks up `name` in the directory `parent`. A local object takes precedence over a pointer,
    /// and internal objects count as absent.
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

    /// Returns the pointer named `name` in the directory `parent`, even if a local object hides it,
    /// as can happen after a crash.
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

    /// Reads the pointer named `name` in the internal directory `folder`. Returns `None` if there
    /// is no such entry.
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

    /// Checks that no pointer is hidden behind the local entry `name`, which is about to be
    /// removed. Otherwise returns unlinking that pointer as a prerequisite.
    pub(super) fn clear_hidden(&self, parent: Gfid, name: &Bytes) -> Result<(), PlanError> {
        match self.pointer_at(parent, name)? {
            Some(hidden) => Err(First::Here(Box::new(hidden.hidden_removal(name))).into()),
            None => Ok(()),
        }
    }

    /// Returns another replica set's reply to `ask`. If the request has not been sent yet, returns
    /// it as a prerequisite.
    pub(super) fn told(&self, ask: Ask) -> Result<data::Result, PlanError> {
        let others = self.others.as_ref().ok_or(FsError::Stale)?;
        match others.told.iter().find(|(asked, _)| *asked == ask) {
            Some((_, told)) => Ok(told.clone()?),
            None => Err(First::There(ask).into()),
        }
    }

    /// Checks that the pointer's remote target exists. If the pointer is dangling, returns
    /// unlinking it as a prerequisite.
    pub(super) fn clear_if_gone(&self, at: &At, name: &Bytes) -> Result<(), PlanError> {
        match self.told(Ask::Look(Target::of(&at.pointer))) {
            Err(PlanError::Refused(FsError::Stale)) => {
                Err(First::Here(Box::new(at.removal(name))).into())
            }
            other => other.map(drop),
        }
    }

    /// Returns the gfid of the internal directory for the pointers of `directory`. If it is
    /// missing, returns its creation as a prerequisite.
    pub(super) fn pointer_folder(&self, directory: Gfid) -> Result<Gfid, PlanError> {
        let folder = folder_of(directory);
        self.folder_of_pointers(&directory.to_string(), folder)?;
        Ok(folder)
    }

    /// Ensures that the subdirectory `name` of [`Gfid::POINTERS`] exists with the gfid `folder`. If
    /// it is missing, returns its creation as a prerequisite.
    pub(super) fn folder_of_pointers(&self, name: &str, folder: Gfid) -> Result<(), PlanError> {
        let pointers = Bytes::from_static(POINTERS_DIR.as_bytes());
        self.own_folder(Gfid::ROOT, pointers, Gfid::POINTERS)?;
        self.own_folder(Gfid::POINTERS, name.to_owned().into(), folder)
    }

    /// Returns the gfid of the directory for objects whose entries are in other replica sets. If it
    /// is missing, returns its creation as a prerequisite.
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
        // A user may have taken the name while the volume had one set. The directory is accessed by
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

    /// Returns the gfid for a new pointer to `object`, derived from the current request, and the
    /// name that `object` gets in its home set.
    pub(super) fn new_pointer(&self, object: Gfid, name: &[u8]) -> (Gfid, Bytes) {
        let (request, this) = match &self.others {
            Some(others) => (others.origin.number(), others.this),
            None => (0, 0),
        };
        // Request number 0 is reserved for pointer directories.
        let number = object.pointer(request.max(1));
        (number, pointer::away_name(name, number, this).into())
    }

    /// Returns `directory` if a change to its pointers should update its timestamps. Returns `None`
    /// while the pool may contain older releases, which would not update them.
    pub(super) fn shown_in(&self, directory: Gfid) -> Option<Gfid> {
        let others = self.others.as_ref()?;
        (others.level >= LEVEL_OPEN_FILES).then_some(directory)
    }

    /// Plans creating a pointer under the name of an existing local object, which hides it from
    /// clients.
    pub(super) fn point_behind(
        &self,
        (parent, name): (Gfid, &Bytes),
        number: Gfid,
        pointer: &Pointer,
    ) -> Result<Planned, PlanError> {
        let step = self.pointer_step((parent, name), number, pointer)?;
        Ok(Planned::disk(Step::Create(step), Vec::new()))
    }

    /// Plans creating a pointer with the gfid `number` under an unused name in `parent`.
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

    /// Plans a create whose object is placed in another replica set: creates the object there, then
    /// a pointer here. `step` is the equivalent local create; `session_there` is the client's
    /// session with that set.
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

/// Plans creating an object whose directory entry is in another replica set, which has already
/// validated the operation. Idempotent, since the reply to an earlier attempt may have been lost.
pub(super) fn make_away(op: &MakeAway, context: &Context<'_>) -> Result<Planned, PlanError> {
    let step = op.step.as_ref().ok_or(FsError::Invalid)?;
    let gfid = step.gfid.ok_or(FsError::Invalid)?;
    if !op.relocated && !context.is_here(gfid) {
        // The requesting set has a different layout. Its client retries the create.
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
        // The object is migrating back before its forwarding record has been resolved.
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

/// Returns the step that unlinks a pointer which a crash left hidden behind the local entry `name`,
/// or `None` if there is no such pointer.
///
/// # Errors
/// Any error from the brick.
pub fn hidden_pointer(
    parent: Gfid,
    name: &Bytes,
    context: &Context<'_>,
) -> Result<Option<Step>, PlanError> {
    let has_own = lookup(context.store, parent, name)?.is_some();
    let hidden = context.pointer_at(parent, name)?.filter(|_| has_own);
    Ok(hidden.map(|at| at.hidden_removal(name)))
}

/// Reads the pointer with the gfid `number`. Returns `None` if the symlink is not a valid pointer.
///
/// # Errors
/// Any error from the brick; ENOENT if the pointer does not exist.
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

/// Rewrites a pointer's readdir entry to describe the remote target. Returns `None` if the pointer
/// is invalid or has been removed.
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

/// Returns whether the local directory `directory` has any entries that are pointers.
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
