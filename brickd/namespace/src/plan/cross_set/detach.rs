//! Converts between the two forms of a directory entry whose object is in the same replica set.
//!
//! *Detaching* turns a local entry into a pointer, after which the entry and the object can change
//! sets independently. *Collapsing* is the reverse. Clients see neither: a local entry hides a pointer
//! of the same name, and no timestamp changes. A crash leaves at most such a hidden pointer.

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, RenameStep, RmDirStep, UnlinkStep};

use super::remote::{Dentry, PointerEntry, has_pointers, pointer_dir_of};
use crate::plan::context::{S_IFMT, gfid_of, lookup};
use crate::plan::rename::is_in_subtree;
use crate::plan::{Context, PlanError};

/// Returns the step that renames `object` from the entry `from` to the entry `to`, each a directory
/// and a name. Clients do not see this internal rename.
pub fn unseen_rename(object: &Object, from: (Gfid, &Bytes), to: (Gfid, &Bytes)) -> Step {
    Step::Rename(RenameStep {
        from_parent: Some(from.0),
        from_name: from.1.clone(),
        gfid: object.gfid,
        to_parent: Some(to.0),
        to_name: to.1.clone(),
        moves_directory: object.is_dir() && from.0 != to.0,
        unseen: true,
        ..RenameStep::default()
    })
}

impl Context<'_> {
    /// Returns the steps that turn the entry `name` in `parent` into a pointer (a symlink that
    /// locates its object), so that the entry and the object can change replica sets independently.
    /// Returns none if the entry is missing or already a pointer. `nonce` makes the pointer's gfid
    /// unique, and `entry_set` is where the pointer is expected to be afterwards.
    ///
    /// # Errors
    /// A `Prerequisite` if the object is being renamed, or an internal directory is missing.
    pub fn detach(
        &self,
        (parent, name): (Gfid, &Bytes),
        nonce: u64,
        entry_set: SetIndex,
    ) -> Result<Vec<Step>, PlanError> {
        match self.dentry(parent, name)? {
            Dentry::Local(_, object) => Ok(self
                .detach_local((parent, name), &object, nonce, entry_set)?
                .0),
            Dentry::Remote(_) | Dentry::Absent => Ok(Vec::new()),
        }
    }

    /// Returns the steps that turn the `entry` of the local `object` into a pointer (a symlink that
    /// locates the object) for a rename, and that pointer. Clients see no change.
    pub(in crate::plan) fn detach_for_rename(
        &self,
        entry: (Gfid, &Bytes),
        object: &Object,
    ) -> Result<(Vec<Step>, PointerEntry), PlanError> {
        let others = self.others.ok_or(FsError::CrossDevice)?;
        self.check_space_for_pointer()?;
        let nonce = others.origin.stable_hash() ^ others.attempt ^ 1 << 63;
        self.detach_local(entry, object, nonce, SetIndex(others.this))
    }

    fn detach_local(
        &self,
        (parent, name): (Gfid, &Bytes),
        object: &Object,
        nonce: u64,
        entry_set: SetIndex,
    ) -> Result<(Vec<Step>, PointerEntry), PlanError> {
        let (this, gfid) = (
            self.others.ok_or(FsError::CrossDevice)?.this,
            gfid_of(object)?,
        );
        if gfid.is_in_every_set() {
            return Err(FsError::CrossDevice.into());
        }
        self.check_no_pending_rename(gfid)?;
        self.clear_hidden_pointer(parent, name)?;
        let pointer_id = gfid.pointer(nonce.max(1));
        let away = Bytes::from(pointer::build_remote_name(
            name,
            pointer_id,
            entry_set.0,
            LinkDir::for_entry_of(parent),
        ));
        if self.store.object(pointer_id).is_ok() {
            // An interrupted attempt has left it for a deferred unlink.
            return Err(FsError::Again.into());
        }
        let pointer = Pointer {
            object: gfid,
            file_type: object.mode & S_IFMT,
            remote_name: away.to_vec(),
            home: Some(SetIndex(this)),
        };
        let steps = vec![
            Step::Create(self.pointer_step((parent, name), pointer_id, &pointer)?),
            unseen_rename(
                object,
                (parent, name),
                (self.ensure_link_dir(&away)?, &away),
            ),
        ];
        let entry = PointerEntry {
            pointer_id,
            dir: pointer_dir_of(parent),
            pointer,
            shown_in: Some(parent),
            is_last_link: true,
        };
        Ok((steps, entry))
    }

    /// Returns the two steps that turn the pointer `name` in `parent` (a symlink that locates an
    /// object) back into an ordinary directory entry. Returns none if that is not possible, as when
    /// the object is in another replica set.
    ///
    /// # Errors
    /// If the directory or the object is migrating, or the object is being renamed.
    pub fn collapse(&self, parent: Gfid, name: &Bytes) -> Result<Vec<Step>, PlanError> {
        let Dentry::Remote(at) = self.dentry(parent, name)? else {
            return Ok(Vec::new());
        };
        let (gfid, away) = (
            at.pointer.object,
            Bytes::from(at.pointer.remote_name.clone()),
        );
        // An internal directory of this set may have the name.
        if !self.has_home_here(gfid, SetIndex::to_home(at.pointer.home))
            || lookup(self.store, parent, name)?.is_some()
        {
            return Ok(Vec::new());
        }
        self.check_not_migrating(gfid)?;
        self.check_no_pending_rename(gfid)?;
        let found = lookup(self.store, Gfid::link_dir_of(&away), &away)?;
        let Some(object) = found.filter(|it| it.gfid == Some(gfid) && at.is_last_link) else {
            return Ok(Vec::new());
        };
        if self.forwarding_record(gfid)?.is_some() {
            return Err(FsError::Again.into());
        }
        if object.is_dir()
            && (is_in_subtree(parent, gfid_of(&object)?, self)?
                || self.check_links(&self.directory(parent)?).is_err())
        {
            return Ok(Vec::new());
        }
        let unlink = UnlinkStep {
            parent: Some(at.dir),
            name: name.clone(),
            gfid: Some(at.pointer_id),
            ..UnlinkStep::default()
        };
        Ok(vec![
            unseen_rename(&object, (Gfid::link_dir_of(&away), &away), (parent, name)),
            Step::Unlink(unlink),
        ])
    }

    /// Returns the step that removes the hidden directory for the cross-set entries of `directory`,
    /// or `None` if the hidden directory is missing or not empty.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn pointer_dir_removal(&self, directory: Gfid) -> Result<Option<Step>, PlanError> {
        let pointer_dir = pointer_dir_of(directory);
        if self.others.is_none()
            || self.store.object(pointer_dir).is_err()
            || has_pointers(directory, self)?
        {
            return Ok(None);
        }
        Ok(Some(Step::Rmdir(RmDirStep {
            parent: Some(Gfid::POINTERS),
            name: directory.to_string().into(),
            gfid: Some(pointer_dir),
        })))
    }
}
