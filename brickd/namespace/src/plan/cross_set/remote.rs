//! Directory entries whose object is stored in another replica set.
//!
//! All entries of a directory are stored in the directory's home set. The entry for a remote object
//! is a *pointer*: a symlink in the directory's *pointer directory* ([`Gfid::POINTERS`],
//! `.mortar-pointers/GFID/` on the brick). The object also has a link under [`Gfid::REMOTE`] of its home
//! set (`.mortar-set-N/` on the brick), where administrators can read it with `ls` and `cp`. Both
//! are ordinary objects to heal, the heal log and `volume check`. Clients see neither directory.
//!
//! The planner sends a request to the other set ([`RemoteRequest`]) and plans again with the reply, so no
//! conflict key is held while waiting. The part that a crash may leave behind (the object and its
//! link in `REMOTE`) comes first. Creating the pointer is the commit point, after which the new file
//! exists. Links and `rmdir` work the same way. The target of a removed pointer is unlinked in the
//! background (`brickd/distribute/src/core/recovery.rs`).
//!
//! Invariants, each with the failure that it prevents:
//! - Each pointer has a unique id, which is part of the object's name in `REMOTE`. Otherwise a
//!   delayed unlink could remove a newer link.
//! - A directory and its pointer are durable before `mkdir` returns. Otherwise files synced in it
//!   could be unreachable after a power loss.
//! - A directory is removed in its home set first. Otherwise entries could be created in it
//!   meanwhile. Its pointer is marked before that, so that recovery can complete the removal.
//! - A file that a pointer replaces is first detached. Otherwise the name would briefly not exist, or
//!   the pointer would briefly have two.
//! - A pointer keeps its id when it changes sets, and every set is queried for it before its object
//!   is quarantined. Otherwise that object would appear to have no entry.
//! - The change that removes the old entry also records the client's request in the reply cache.
//!   Otherwise the client would get ENOENT if another request completed its rename.
//! - Changing a pointer also updates the directory's timestamps (`shown_in` in `data.proto`).
//!   Otherwise they would not reflect new entries.
//! - The old entry's removal is durable before `rename` returns. Otherwise a power loss could
//!   restore the entry and the rename intent.

use brickd_store::brick::store::Store;
use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, CreateStep, MakeAway, Object, Op, Presence, UnlinkStep};

use super::remote_request::{RemoteRequest, RemoteResult};
use super::unnamed::LinkIntent;
use crate::Origin;
use crate::plan::context::{S_IFLNK, gfid_of, has_xattr_kind, lookup};
use crate::plan::{Context, Migrations, PlanError, Planned};

/// The mode of the internal directories. It is restrictive because their contents are no longer
/// protected from users of the brick's host by the original parent directories.
pub const INTERNAL_DIR_MODE: u32 = 0o700;

/// An action that must be carried out before planning of an operation can finish.
#[derive(Clone, Debug, PartialEq)]
pub enum Prerequisite {
    /// Order these steps in the local replica set.
    Local(Vec<Step>),
    /// Send this request to another replica set.
    Remote(RemoteRequest),
    /// Complete the pending cross-set rename of this object.
    CompleteRename(Gfid),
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
    /// Distinguishes the transmissions of one operation.
    pub attempt: u64,
    /// The error with which a disk has refused the previous plan of this operation.
    pub declined: Option<FsError>,
    /// The objects that are migrating into or out of this set.
    pub migrations: &'a Migrations,
    /// The migration on whose behalf the operation runs. Its objects are not restricted.
    pub migration: Option<Gfid>,
    /// The requests already sent to other sets for this client request, with their replies.
    pub replies: &'a [(RemoteRequest, RemoteResult)],
    /// Set if the operation links an unnamed file.
    pub link_intent: Option<LinkIntent<'a>>,
}

/// The result of looking up a name in a directory, including its pointers.
pub(in crate::plan) enum Dentry {
    Absent,
    /// An object in this replica set.
    Local(Gfid, Object),
    /// A pointer to an object in another replica set.
    Remote(PointerEntry),
}

impl Dentry {
    /// Returns the gfid of the local or remote object, or `None` if the entry does not exist.
    pub fn object(&self) -> Option<Gfid> {
        match self {
            Dentry::Absent => None,
            Dentry::Local(gfid, _) => Some(*gfid),
            Dentry::Remote(at) => Some(at.pointer.object),
        }
    }
}

/// A pointer and its location on the local brick.
pub(in crate::plan) struct PointerEntry {
    /// The gfid of the pointer itself, not of its target.
    pub pointer_id: Gfid,
    /// The internal directory that contains the pointer.
    pub dir: Gfid,
    pub pointer: Pointer,
    /// The directory in which clients see the entry, if its timestamps are to be updated.
    pub shown_in: Option<Gfid>,
    /// Whether this is the pointer's only link. A crash during a rename can leave two.
    pub is_last_link: bool,
}

impl PointerEntry {
    /// Returns what this entry records about its object in another replica set: the gfid, the file
    /// type and, if recorded, which set stores it.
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
        is_dir_mode(self.pointer.file_type)
    }

    /// Builds the change that removes this directory entry, `name`, which points to an object in
    /// another replica set. The change does not touch the object: a file is unlinked in its own set
    /// later, once the removal is durable.
    pub fn unlink_step(&self, name: &Bytes) -> Step {
        Step::Unlink(UnlinkStep {
            shown_in: self.shown_in,
            ..self.base_unlink_step(name)
        })
    }

    /// Builds the change that removes this cross-set directory entry, `name`, without updating the
    /// parent directory's timestamps. Used for entries that clients cannot see, such as one
    /// shadowed by a local object of the same name.
    pub fn hidden_unlink_step(&self, name: &Bytes) -> Step {
        Step::Unlink(self.base_unlink_step(name))
    }

    fn base_unlink_step(&self, name: &Bytes) -> UnlinkStep {
        UnlinkStep {
            parent: Some(self.dir),
            name: name.clone(),
            gfid: Some(self.pointer_id),
            orphan: self.needs_deferred_unlink(),
            ..UnlinkStep::default()
        }
    }

    /// Returns whether removing this entry also requires unlinking its file, which is in another
    /// replica set. Returns `false` if the object is a directory (removed before its entry), or if
    /// an unfinished rename has left the entry with a second name.
    pub fn needs_deferred_unlink(&self) -> bool {
        self.is_last_link && !self.is_dir()
    }

    /// Returns the location of the file to unlink in another replica set once this directory entry,
    /// which points to it, is removed. Returns `None` for a directory, and while an unfinished
    /// rename keeps the entry under a second name.
    pub fn deferred_unlink(&self) -> Option<Pointer> {
        self.needs_deferred_unlink().then(|| self.pointer.clone())
    }
}

pub(in crate::plan) fn is_dir_mode(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

/// Returns the gfid of the hidden directory in which a brick stores the cross-set entries of
/// `directory`: those that point to objects in other replica sets. The hidden directory may not
/// exist yet.
pub fn pointer_dir_of(directory: Gfid) -> Gfid {
    directory.pointer_dir()
}

/// Returns whether `gfid` belongs to the bookkeeping for cross-set entries, which clients never
/// see: a symlink that points to another replica set, or an internal directory.
pub fn is_internal(gfid: Gfid) -> bool {
    gfid == Gfid::POINTERS || gfid.is_link_dir() || gfid.is_pointer()
}

/// Returns whether only a replica set's primary may send operations of this kind.
pub fn is_inter_set_op(op: &Op) -> bool {
    matches!(
        op.op,
        Some(
            OpKind::MakeAway(_)
                | OpKind::LeaveAway(_)
                | OpKind::Arrive(_)
                | OpKind::EndMove(_)
                | OpKind::TakeOver(_)
                | OpKind::Migrate(_)
                | OpKind::SnapshotOrder(_)
                | OpKind::Repoint(_)
                | OpKind::SetProject(_)
                | OpKind::SyncBricks(_)
                | OpKind::Create(mortar_proto::data::Create { home: 1.., .. })
        )
    )
}

/// Returns whether `op` addresses an object that Mortar keeps for its own bookkeeping and hides
/// from clients.
pub fn addresses_internal_object(op: &Op) -> bool {
    let Some(op) = &op.op else { return false };
    let named = match op {
        OpKind::Rename(op) if op.from_parent.is_some_and(is_internal) => return true,
        OpKind::Rename(op) => [op.to_parent, op.gfid],
        OpKind::Link(op) => [op.parent, op.gfid],
        OpKind::CopyRange(op) => [op.from, op.to],
        _ => [mortar_proto::routing_target(op), None],
    };
    named.into_iter().flatten().any(is_internal)
}

impl Context<'_> {
    /// Returns whether Mortar's internal objects must be treated as absent for this request. Only
    /// another replica is shown everything on the brick.
    pub(in crate::plan) fn hides_internal(&self) -> bool {
        self.others.is_some() || self.requester.is_some()
    }

    /// Returns whether the layout assigns `gfid` to this replica set. Always true for internal
    /// objects and in single-set volumes.
    pub(in crate::plan) fn is_placed_here(&self, gfid: Gfid) -> bool {
        let others = self.others.as_ref();
        others.is_none_or(|others| {
            is_internal(gfid) || others.layout.home_of(gfid) == SetIndex(others.this)
        })
    }

    /// Returns whether this replica set is responsible for the object `gfid`; always `true` in a
    /// single-set volume. `home` is the client's statement of which set stores the object, in wire
    /// encoding. If it is 0 (not stated), the volume's layout decides.
    pub(in crate::plan) fn has_home_here(&self, gfid: Gfid, home: u32) -> bool {
        let this = self.others.as_ref().map(|others| SetIndex(others.this));
        match SetIndex::from_home(home) {
            Some(home) => this.is_none_or(|this| this == home),
            None => self.is_placed_here(gfid),
        }
    }

    /// Returns the replica set to record in a new cross-set entry for `gfid`, an object that is
    /// where the layout places it. Returns `None` if no set need be recorded. Once directories
    /// migrate, every such entry names its set, so that old layouts need not be kept.
    pub(in crate::plan) fn pointer_home(&self, gfid: Gfid) -> Option<SetIndex> {
        let layout = self.others?.layout;
        layout.moves_directories().then(|| layout.home_of(gfid))
    }

    /// Returns the replica set to record in a new cross-set entry for the local object `gfid`, or
    /// `None` if the entry can leave it to the layout to locate the object.
    pub(in crate::plan) fn home_override(&self, gfid: Gfid) -> Option<SetIndex> {
        match self.is_placed_here(gfid) {
            true => self.pointer_home(gfid),
            false => Some(SetIndex(self.others?.this)),
        }
    }

    /// Looks up `name` in the directory `parent`, including entries that point to other replica
    /// sets. A local object takes precedence over such an entry. Internal objects count as absent.
    pub(in crate::plan) fn dentry(&self, parent: Gfid, name: &[u8]) -> Result<Dentry, PlanError> {
        self.check_not_migrating(parent)?;
        let local = lookup(self.store, parent, name)?;
        let is_visible = |it: &Object| !(self.hides_internal() && it.gfid.is_some_and(is_internal));
        if let Some(object) = local.filter(is_visible) {
            let gfid = gfid_of(&object)?;
            self.check_not_migrating(gfid)?;
            return Ok(Dentry::Local(gfid, object));
        }
        let at = self.pointer_at(parent, name)?;
        Ok(at.map_or(Dentry::Absent, Dentry::Remote))
    }

    /// Returns the entry `name` of directory `parent` whose object is in another replica set, even
    /// if a local object of the same name hides it from clients. Returns `None` if there is none,
    /// as in a single-set volume or an internal directory.
    pub(in crate::plan) fn pointer_at(
        &self,
        parent: Gfid,
        name: &[u8],
    ) -> Result<Option<PointerEntry>, PlanError> {
        if self.others.is_none() || is_internal(parent) {
            return Ok(None);
        }
        let at = self.pointer_in(pointer_dir_of(parent), name)?;
        Ok(at.map(|at| PointerEntry {
            shown_in: Some(parent),
            ..at
        }))
    }

    /// Reads the pointer (a symlink that locates an object in another replica set) named `name` in
    /// the internal directory `dir`. Returns `None` if there is no such entry, and fails with EIO
    /// if it is malformed.
    pub(in crate::plan) fn pointer_in(
        &self,
        dir: Gfid,
        name: &[u8],
    ) -> Result<Option<PointerEntry>, PlanError> {
        let Some(found) = lookup(self.store, dir, name)? else {
            return Ok(None);
        };
        let pointer_id = gfid_of(&found)?;
        let pointer = pointer_of(self.store, pointer_id, &found)?.ok_or(FsError::Io)?;
        Ok(Some(PointerEntry {
            pointer_id,
            dir,
            pointer,
            shown_in: None,
            is_last_link: found.nlink <= 1,
        }))
    }

    /// Checks that removing the local entry `name` will not expose a leftover entry of the same
    /// name that points to another replica set. If there is one, returns a `Prerequisite` error,
    /// which makes the caller unlink it and plan again.
    pub(in crate::plan) fn clear_hidden_pointer(
        &self,
        parent: Gfid,
        name: &Bytes,
    ) -> Result<(), PlanError> {
        match self.pointer_at(parent, name)? {
            Some(hidden) => Err(Prerequisite::Local(vec![hidden.hidden_unlink_step(name)]).into()),
            None => Ok(()),
        }
    }

    /// Returns another replica set's reply to `request`, or the error that it reported. If the
    /// request has not been sent yet, returns a `Prerequisite` error, which makes the caller send
    /// it and plan again. Fails with ESTALE in a single-set volume.
    pub(in crate::plan) fn remote_reply(
        &self,
        request: RemoteRequest,
    ) -> Result<data::Result, PlanError> {
        let others = self.others.as_ref().ok_or(FsError::Stale)?;
        match others.replies.iter().find(|(sent, _)| *sent == request) {
            Some((_, reply)) => Ok(reply.clone()?),
            None => Err(Prerequisite::Remote(request).into()),
        }
    }

    /// Checks that the directory entry `at`, named `name`, points to an object that still exists in
    /// another replica set. Returns a `Prerequisite` error if the caller must first query that set,
    /// or must unlink the entry because the object is gone. The caller then plans again.
    pub(in crate::plan) fn clear_if_dangling(
        &self,
        at: &PointerEntry,
        name: &Bytes,
    ) -> Result<(), PlanError> {
        match self.remote_reply(RemoteRequest::stat(&at.pointer)) {
            Err(PlanError::Refused(FsError::Stale)) => {
                Err(Prerequisite::Local(vec![at.unlink_step(name)]).into())
            }
            other => other.map(drop),
        }
    }

    /// Generates the identifiers for a new entry `name` that points to `object` in another replica
    /// set. Returns the entry's own gfid and the object's internal name in that set. A
    /// retransmitted request gets the same identifiers.
    pub(in crate::plan) fn new_pointer_ids(
        &self,
        object: Gfid,
        parent: Gfid,
        name: &[u8],
    ) -> (Gfid, Bytes) {
        let (request, this) = match &self.others {
            Some(others) => (others.origin.stable_hash(), others.this),
            None => (0, 0),
        };
        // Request number 0 is reserved for pointer directories.
        let pointer_id = object.pointer(request.max(1));
        (
            pointer_id,
            pointer::build_remote_name(name, pointer_id, this, LinkDir::for_entry_of(parent))
                .into(),
        )
    }

    /// Plans creating an entry in `parent`, under the unused `name`, that points to an object in
    /// another replica set. `pointer_id` is the entry's own gfid.
    pub(in crate::plan) fn plan_pointer(
        &self,
        (parent, name): (Gfid, &Bytes),
        pointer_id: Gfid,
        pointer: &Pointer,
    ) -> Result<Box<Planned>, PlanError> {
        let step = CreateStep {
            shown_in: Some(parent),
            ..self.pointer_step((parent, name), pointer_id, pointer)?
        };
        Ok(Planned::disk(Step::Create(step), vec![parent]))
    }

    /// Returns the step that creates `name` in `parent` as a pointer (a symlink that locates an
    /// object in another replica set), without changing the directory's times.
    ///
    /// # Errors
    /// A `Prerequisite` if the hidden directory for such symlinks is missing.
    pub fn pointer_step(
        &self,
        (parent, name): (Gfid, &Bytes),
        pointer_id: Gfid,
        pointer: &Pointer,
    ) -> Result<CreateStep, PlanError> {
        Ok(CreateStep {
            parent: Some(self.ensure_pointer_dir(parent)?),
            name: name.clone(),
            gfid: Some(pointer_id),
            mode: S_IFLNK | 0o777,
            target: pointer.to_text().into(),
            ..CreateStep::default()
        })
    }

    /// Plans creating an object in another replica set, with its directory entry in this set. Until
    /// the object exists, returns a `Prerequisite` error, which makes the caller ask the other set
    /// to create the object and then plan again.
    ///
    /// `step` describes the create `op` as if it were local.
    pub(in crate::plan) fn create_remote(
        &self,
        step: CreateStep,
        op: &mortar_proto::data::Create,
    ) -> Result<Box<Planned>, PlanError> {
        if step.name.is_empty() {
            return self.create_unnamed_remote(step, op);
        }
        let (parent, name) = (step.parent.ok_or(FsError::Invalid)?, step.name.clone());
        let (gfid, mode) = (step.gfid.ok_or(FsError::Invalid)?, step.mode);
        let session = if step.open { op.session_there } else { 0 };
        let (pointer_id, away) = self.new_pointer_ids(gfid, parent, &name);
        let step = CreateStep {
            parent: None,
            name: away.clone(),
            open: false,
            ..step
        };
        let create = MakeAway {
            step: Some(step),
            session,
            named_durably: false,
            home: op.home,
        };
        let created = self.remote_reply(RemoteRequest::Create(Box::new(create)))?;
        let pointer = Pointer {
            object: gfid,
            file_type: mode & libc::S_IFMT,
            remote_name: away.to_vec(),
            home: SetIndex::from_home(op.home).or(self.pointer_home(gfid)),
        };
        let mut planned = self
            .plan_pointer((parent, &name), pointer_id, &pointer)?
            .created();
        planned.remote_objects = created.objects;
        planned.dir_to_sync = is_dir_mode(mode).then(|| pointer_dir_of(parent));
        Ok(planned)
    }
}

/// Returns the step that unlinks the cross-set pointer (an entry for an object in another replica
/// set) `name` in `parent`, if a local object of the same name hides it. Returns `None` otherwise.
///
/// # Errors
/// Any error from the brick.
pub fn hidden_pointer_removal(
    parent: Gfid,
    name: &Bytes,
    context: &Context<'_>,
) -> Result<Option<Step>, PlanError> {
    let has_own = matches!(context.dentry(parent, name)?, Dentry::Local(..));
    let hidden = context.pointer_at(parent, name)?.filter(|_| has_own);
    Ok(hidden.map(|at| at.hidden_unlink_step(name)))
}

/// Reads the symlink `pointer_id` and returns the location that it records for an object in another
/// replica set. An xattr set by a later migration overrides the link text. Returns `None` if the
/// text is malformed.
///
/// # Errors
/// Any error from the brick; ENOENT if the symlink does not exist.
pub fn read_pointer(store: &dyn Store, pointer_id: Gfid) -> Result<Option<Pointer>, PlanError> {
    pointer_of(store, pointer_id, &store.object(pointer_id)?)
}

fn pointer_of(
    store: &dyn Store,
    pointer_id: Gfid,
    found: &Object,
) -> Result<Option<Pointer>, PlanError> {
    let Some(pointer) = Pointer::from_text(&store.read_link(pointer_id)?) else {
        return Ok(None);
    };
    if !has_xattr_kind(found, Presence::Trusted) {
        return Ok(Some(pointer));
    }
    let moved = pointer.with_home_xattr(&store.get_xattr(pointer_id, pointer::HOME_XATTR)?);
    Ok(Some(moved.ok_or(FsError::Io)?))
}

/// Returns whether the local directory `directory` has any entries that point to other replica
/// sets.
pub(in crate::plan) fn has_pointers(
    directory: Gfid,
    context: &Context<'_>,
) -> Result<bool, PlanError> {
    if context.others.is_none() {
        return Ok(false);
    }
    match context
        .store
        .is_empty_dir(pointer_dir_of(directory))
        .map_err(PlanError::from)
    {
        Ok(is_empty) => Ok(!is_empty),
        Err(PlanError::Refused(FsError::NotFound)) => Ok(false),
        Err(error) => Err(error),
    }
}
