//! Creates the hidden directories that hold pointers and the links of their targets, on first use.

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::migration::MIGRATIONS_DIR;
use mortar_common::name::{POINTERS_DIR, REMOTE_DIR, check_entry_name};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, Object};

use super::remote::{INTERNAL_DIR_MODE, Prerequisite, pointer_dir_of};
use crate::plan::context::{S_IFDIR, lookup};
use crate::plan::{Context, PlanError};

/// A directory of up to this size is far from every limit of a file system.
const SMALL_DIRECTORY_BYTES: u64 = 4096;

impl Context<'_> {
    /// Returns whether the internal `directory` is so large that a disk might refuse a new name in
    /// it. The exact limit depends on the disk's file system type and on the hashes of the names.
    pub(super) fn may_become_full(&self, directory: Gfid) -> bool {
        let is_large = |it: Object| it.size > SMALL_DIRECTORY_BYTES;
        self.store.object(directory).is_ok_and(is_large)
    }

    /// Returns the gfid of the internal directory for those entries of `directory` that point to
    /// other replica sets. If it is missing, returns a `Prerequisite` error, which makes the caller
    /// create it and plan again.
    ///
    /// # Errors
    /// That `Prerequisite`, or any error from the brick.
    pub fn ensure_pointer_dir(&self, directory: Gfid) -> Result<Gfid, PlanError> {
        super::versions_dir::check_takes_pointers(directory)?;
        let dir = pointer_dir_of(directory);
        if self.store.object(dir).is_err()
            && self.may_become_full(Gfid::POINTERS)
            && !mortar_sys::is_planted("create-rename-directories-late")
        {
            // A new pointer can be refused. Without these, no rename between sets and no drain could end.
            self.ensure_intent_dir()?;
            self.ensure_staging_dir()?;
            self.ensure_decision_dir()?;
            self.ensure_pointers_subdir(MIGRATIONS_DIR, Gfid::MIGRATIONS)?;
        }
        self.ensure_pointers_subdir(&directory.to_string(), dir)?;
        Ok(dir)
    }

    /// Checks that the internal directory with gfid `dir` exists. If not, returns a `Prerequisite`
    /// error, which makes the caller create it as `.mortar-pointers/NAME` and plan again. A missing
    /// `.mortar-pointers` is created first in the same way.
    ///
    /// # Errors
    /// That `Prerequisite`, or any error from the brick.
    pub fn ensure_pointers_subdir(&self, name: &str, dir: Gfid) -> Result<(), PlanError> {
        self.ensure_pointers_root()?;
        self.ensure_internal_dir(Gfid::POINTERS, name.to_owned().into(), dir)
    }

    /// Checks that [`Gfid::POINTERS`] exists: the hidden directory under which a brick stores
    /// directory entries for objects in other replica sets.
    ///
    /// # Errors
    /// A `Prerequisite` that creates it, or any error from the brick.
    pub fn ensure_pointers_root(&self) -> Result<(), PlanError> {
        let name = Bytes::from_static(POINTERS_DIR.as_bytes());
        self.ensure_internal_dir(Gfid::ROOT, name, Gfid::POINTERS)
    }

    /// Returns the gfid of the hidden directory that must hold `link`: the internal name of a local
    /// object whose directory entry is in another replica set.
    ///
    /// # Errors
    /// A `Prerequisite` that creates the directory if it is missing, or any error from the brick.
    pub fn ensure_link_dir(&self, link: &[u8]) -> Result<Gfid, PlanError> {
        let dir = LinkDir::of(link);
        if self.store.object(dir.gfid()).is_err() {
            let this = self.others.as_ref().map_or(0, |others| others.this);
            self.ensure_internal_dir(
                Gfid::ROOT,
                format!("{REMOTE_DIR}{this}").into(),
                Gfid::REMOTE,
            )?;
            if let Some(group) = dir.group_name() {
                self.ensure_internal_dir(Gfid::REMOTE, group.into(), dir.gfid())?;
            }
        }
        Ok(dir.gfid())
    }

    /// Checks that the internal directory `gfid` exists.
    ///
    /// # Errors
    /// A `Prerequisite` that creates it in `parent`, or any error from the brick.
    pub fn ensure_internal_dir(
        &self,
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
    ) -> Result<(), PlanError> {
        match self.object(gfid) {
            Ok(_) => return Ok(()),
            Err(PlanError::Refused(FsError::Stale)) => {}
            Err(error) => return Err(error),
        }
        // A user may have taken the name while the volume had one set. The directory is accessed by
        // gfid, so any name will do.
        let mut name = name;
        while parent == Gfid::ROOT
            && (lookup(self.store, parent, &name)?.is_some()
                || self.pointer_at(parent, &name)?.is_some())
        {
            name = [&name[..], b"~"].concat().into();
            check_entry_name(&name)?;
        }
        let dir = CreateStep {
            parent: Some(parent),
            name,
            gfid: Some(gfid),
            mode: S_IFDIR | INTERNAL_DIR_MODE,
            ..CreateStep::default()
        };
        Err(Prerequisite::Local(vec![Step::Create(dir)]).into())
    }
}
