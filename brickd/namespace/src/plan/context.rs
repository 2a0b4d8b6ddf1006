//! Lookups and validity checks shared by the planners of all operations.

use brickd_store::brick::store::{BrickError, Store};
use mortar_common::name::{PRIVATE_DIR, check_entry_name, is_reserved};
use mortar_common::placement::name_slot;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::{DiskSpace, Object, Presence, SplitBrainWork};

use super::cross_set::remote::Dentry;
use super::{Context, PlanError, ReserveUse};
use crate::session_state::{SessionStatus, SessionTable};

pub(super) const S_IFMT: u32 = libc::S_IFMT;
pub(super) const S_IFREG: u32 = libc::S_IFREG;
pub(super) const S_IFDIR: u32 = libc::S_IFDIR;
pub(super) const S_IFLNK: u32 = libc::S_IFLNK;
pub(super) const S_ISUID: u32 = libc::S_ISUID;
pub(super) const S_ISGID: u32 = libc::S_ISGID;
/// The permission bits, including setuid, setgid and sticky.
pub(super) const PERMISSIONS: u32 = 0o7777;
/// The metadata space budgeted for a new entry or object: a directory block, an inode and a share
/// of the journal.
pub(super) const METADATA_BYTES: u64 = 8192;
/// Inodes used by a directory: its own and its handle's.
pub(super) const DIRECTORY_OBJECTS: u64 = 2;
/// Inodes used by a whiteout: its own, and one for the record that is kept until it is linked.
pub(super) const WHITEOUT_OBJECTS: u64 = 2;

pub(super) fn has_xattr_kind(object: &Object, bit: Presence) -> bool {
    object.presence & bit as u32 != 0
}

/// Converts a store error for an object addressed by gfid, mapping ENOENT to ESTALE.
pub(super) fn missing_as_stale(error: BrickError) -> PlanError {
    match PlanError::from(error) {
        PlanError::Refused(FsError::NotFound) => FsError::Stale.into(),
        other => other,
    }
}

/// Returns the attributes of the object `gfid`, or ESTALE if it does not exist.
pub(super) fn object_of(store: &dyn Store, gfid: Gfid) -> Result<Object, PlanError> {
    store.object(gfid).map_err(missing_as_stale)
}

/// Validates the syntax of a name that is being looked up in `parent`. Fails with ENOENT for the
/// brick's private directory in the root, which clients must not see.
pub(super) fn check_name(parent: Gfid, name: &[u8]) -> Result<(), FsError> {
    check_entry_name(name)?;
    if is_private_dir(parent, name) {
        Err(FsError::NotFound)
    } else {
        Ok(())
    }
}

fn is_private_dir(parent: Gfid, name: &[u8]) -> bool {
    parent == Gfid::ROOT && name == PRIVATE_DIR.as_bytes()
}

/// Looks up `name` in the directory `parent` on the local brick. Returns `None` if there is no such
/// entry, or if the entry points to another replica set.
pub(super) fn lookup(
    store: &dyn Store,
    parent: Gfid,
    name: &[u8],
) -> Result<Option<Object>, PlanError> {
    match store.lookup(parent, name).map_err(PlanError::from) {
        Ok(object) => Ok(Some(object)),
        Err(PlanError::Refused(FsError::NotFound)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the gfid of an object that the store returned, or EIO if it has none.
pub(super) fn gfid_of(object: &Object) -> Result<Gfid, PlanError> {
    object.gfid.ok_or(PlanError::Refused(FsError::Io))
}

/// Determines the setuid, setgid and file capability privileges to clear when the regular file
/// `object` is modified. Other file types lose none.
///
/// Returns `mode` without those bits (`None` if unchanged), and whether there is a capability xattr
/// to remove. Setgid is cleared only if the file is group-executable.
pub(super) fn clear_privileges(object: &Object, mode: u32) -> (Option<u32>, bool) {
    if !object.is_file() {
        return (None, false);
    }
    let mut after = mode & !S_ISUID;
    if mode & libc::S_IXGRP != 0 {
        after &= !S_ISGID;
    }
    (
        (after != mode).then_some(after),
        has_xattr_kind(object, Presence::Capability),
    )
}

impl Context<'_> {
    /// Validates the name of a new directory entry. Fails with EPERM for a name that is reserved in
    /// the root directory. The name of the brick's private directory is always reserved. Mortar's
    /// other internal names are reserved only in a volume of several replica sets, and only if no
    /// user entry has the name yet.
    pub(super) fn check_new_name(&self, parent: Gfid, name: &[u8]) -> Result<(), PlanError> {
        check_entry_name(name)?;
        let is_reserved = parent == Gfid::ROOT && self.others.is_some() && is_reserved(name);
        let is_history = parent == Gfid::ROOT
            && name.starts_with(mortar_common::history::DIRECTORY.as_bytes())
            && lookup(self.store, parent, name)?.is_some_and(|it| it.gfid == Some(Gfid::HISTORY));
        if is_private_dir(parent, name)
            || is_history
            || is_reserved && self.dentry(parent, name)?.object().is_none()
        {
            return Err(FsError::NotPermitted.into());
        }
        Ok(())
    }

    /// Returns `gfid` if given, otherwise the object returned by the request's previous operation.
    /// Fails with EINVAL if there is neither.
    pub(super) fn gfid_or_previous(&self, gfid: Option<Gfid>) -> Result<Gfid, PlanError> {
        gfid.or(self.previous)
            .ok_or(PlanError::Refused(FsError::Invalid))
    }

    /// Returns the attributes of the object `gfid`. Fails with ESTALE if it does not exist here,
    /// has migrated away or is a migration's unfinished copy, and with `PlanError::Frozen` during
    /// its migration's cutover.
    pub(super) fn object(&self, gfid: Gfid) -> Result<Object, PlanError> {
        // A read holds no keys, so a copy may be created or activated meanwhile.
        self.check_not_migrating(gfid)?;
        let object = object_of(self.store, gfid);
        if matches!(object, Err(PlanError::Refused(FsError::Stale)))
            && self.others.is_some()
            && let Some(digests) = self.store.digests()
        {
            digests.check_absence()?;
        }
        let object = object?;
        self.check_not_migrating(gfid)?;
        Ok(object)
    }

    /// Returns the attributes of the directory `gfid`, or ENOTDIR if it is not a directory.
    pub(super) fn directory(&self, gfid: Gfid) -> Result<Object, PlanError> {
        let object = self.object(gfid)?;
        if object.is_dir() {
            Ok(object)
        } else {
            Err(FsError::NotDirectory.into())
        }
    }

    /// Returns the attributes of the regular file `gfid`. Fails with EISDIR for a directory and
    /// EINVAL for other types.
    pub(super) fn file(&self, gfid: Gfid) -> Result<Object, PlanError> {
        let object = self.object(gfid)?;
        if object.is_file() {
            Ok(object)
        } else if object.is_dir() {
            Err(FsError::IsDirectory.into())
        } else {
            Err(FsError::Invalid.into())
        }
    }

    /// Returns the local object at `name` in `parent`. Fails with ENOENT if there is no entry,
    /// EXDEV if the entry points to another replica set, and ESTALE if `expected` is given and is
    /// not the object's gfid.
    pub(super) fn local_entry(
        &self,
        parent: Gfid,
        name: &[u8],
        expected: Option<Gfid>,
    ) -> Result<(Gfid, Object), PlanError> {
        self.dentry(parent, name)?.into_local(expected)
    }

    /// Validates the gfid that a client chose for the new object `name` in `parent`. Fails with
    /// EINVAL if:
    /// - the gfid is reserved (the root's or an internal one);
    /// - the gfid maps to this replica set and is already in use; or
    /// - in a single-set volume, the gfid's hash slot is not that of `parent` and `name`. A
    ///   split-brain merge is exempt from this last rule, and so is a create that names its `home`.
    pub(super) fn check_new_gfid(
        &self,
        (gfid, home): (Gfid, u32),
        parent: Gfid,
        name: &[u8],
    ) -> Result<(), PlanError> {
        // An object created by a merge has, or will have, a different name. In a volume with
        // several sets the client chooses the slot.
        let placed = self.split != SplitBrainWork::None
            || self.others.is_some()
            || home != 0
            || gfid.slot() == name_slot(parent, name);
        if !placed || gfid == Gfid::ROOT || gfid.is_pointer() {
            return Err(FsError::Invalid.into());
        }
        if !self.has_home_here(gfid, home) {
            return Ok(()); // The home set checks for duplicates.
        }
        if home != 0 {
            // The history of a removed object with this gfid may be migrating.
            self.check_not_migrating(gfid)?;
        }
        match object_of(self.store, gfid) {
            Err(PlanError::Refused(FsError::Stale)) => Ok(()),
            Ok(_) => Err(FsError::Invalid.into()),
            Err(error) => Err(error),
        }
    }

    /// Fails with EMLINK if one more link or subdirectory of `object` would exceed the volume's
    /// limit.
    pub(super) fn check_links(&self, object: &Object) -> Result<(), PlanError> {
        if self.limits.links != 0 && object.nlink >= self.limits.links {
            return Err(FsError::TooManyLinks.into());
        }
        Ok(())
    }

    /// Returns the volume's maximum file size in bytes.
    pub(super) fn file_bytes_max(&self) -> u64 {
        let max = i64::MAX as u64;
        if self.limits.file_bytes == 0 {
            max
        } else {
            self.limits.file_bytes.min(max)
        }
    }

    /// Fails with ENOSPC if using `bytes` bytes and `objects` inodes would cut into the reserved
    /// free space of any in-sync replica.
    ///
    /// # Errors
    /// Only ENOSPC.
    pub fn check_space(&self, bytes: u64, objects: u64) -> Result<(), PlanError> {
        if bytes > self.space.bytes_left || objects > self.space.objects_left {
            return Err(FsError::NoSpace.into());
        }
        Ok(())
    }

    /// Fails with ENOSPC if there is no space for a pointer: a directory entry here for an object
    /// in another replica set. Pointers may use part of the reserved free space, so that a
    /// directory in a full set can still get new files, stored in other sets.
    pub(super) fn check_space_for_pointer(&self) -> Result<(), PlanError> {
        let (bytes, objects) = (METADATA_BYTES, 1);
        self.check_reserve(ReserveUse::Pointer, DiskSpace { bytes, objects })
    }

    /// Runs `query` on the table of client sessions, open files and locks, and returns its result.
    pub(super) fn query_state<R>(&self, query: impl Fn(&SessionTable) -> R) -> R
    where
        R: Default,
    {
        let mut value = R::default();
        self.session_state
            .with_state(&mut |sessions| value = query(sessions));
        value
    }

    /// Returns the caller's session. Fails with ENOTCONN for an internal operation.
    pub(super) fn session(&self) -> Result<SessionId, PlanError> {
        Ok(self.requester.ok_or(FsError::NotConnected)?)
    }

    /// Returns whether the caller has a session for which `holds` is true.
    pub(super) fn session_is(&self, holds: impl Fn(&SessionTable, SessionId) -> bool) -> bool {
        self.requester
            .is_some_and(|session| self.query_state(|it| holds(it, session)))
    }

    /// Returns whether the caller's session has `gfid` open.
    pub(super) fn has_open(&self, gfid: Gfid) -> bool {
        self.session_is(|sessions, it| sessions.has_open(it, gfid))
    }

    /// Fails with ENOTCONN unless the caller's session is established. Only such a session may open
    /// or lock files.
    pub(super) fn check_session(&self) -> Result<(), PlanError> {
        if self.session_is(|sessions, it| sessions.session_status(it) == SessionStatus::Known) {
            Ok(())
        } else {
            Err(FsError::NotConnected.into())
        }
    }

    /// Checks that the caller's session may open another file. Fails with ENOTCONN if the session
    /// is not open and ENOMEM at the limit of open files.
    pub(super) fn check_open(&self) -> Result<(), PlanError> {
        let can_open = |sessions: &SessionTable, session| {
            sessions.session_status(session) == SessionStatus::Known
                && sessions.can_add_open(session)
        };
        if self.session_is(can_open) {
            return Ok(());
        }
        self.check_session()?;
        Err(FsError::NoMemory.into())
    }

    pub(super) fn is_open(&self, gfid: Gfid) -> bool {
        self.query_state(|it| it.is_open(gfid) || it.leases.is_held_by_other(gfid, self.requester))
    }
}

/// Estimates the disk space that a write of `len` bytes at `offset` allocates. Returns 0 if the
/// file has no holes and does not grow, so that overwrites still work on a full disk. Otherwise
/// returns `len`.
pub(super) fn bytes_allocated(object: &Object, offset: u64, len: u64) -> u64 {
    let has_no_holes = object.blocks.saturating_mul(512) >= object.size;
    if has_no_holes && offset.saturating_add(len) <= object.size {
        0
    } else {
        len
    }
}

impl Dentry {
    /// Returns the gfid and attributes of this entry's local object. Fails with ENOENT if there is
    /// no entry, EXDEV if it points to another replica set, and ESTALE if `expected` is given and
    /// is not the object's gfid.
    pub fn into_local(self, expected: Option<Gfid>) -> Result<(Gfid, Object), PlanError> {
        let (gfid, object) = match self {
            Dentry::Local(gfid, object) => (gfid, object),
            Dentry::Absent => return Err(FsError::NotFound.into()),
            // Callers that support pointers have handled them before this call.
            Dentry::Remote(_) => return Err(FsError::CrossDevice.into()),
        };
        if expected.is_some_and(|expected| expected != gfid) {
            return Err(FsError::Stale.into());
        }
        Ok((gfid, object))
    }
}
