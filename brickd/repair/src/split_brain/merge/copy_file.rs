//! Copies a file from the fenced replica to the surviving replica: staged completely under a
//! temporary name, then renamed into place.

use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, RenameMode};

use super::super::decide::{self, Winner};
use super::super::stage::{
    Comparison, append_tail, compare_objects, copy_preallocation, overwrite_in_place, stage_object,
};
use super::super::survivor::Dentry;
use super::super::version::Version;
use super::{MergeError, Merger, was_applied};

/// Hash seed that distinguishes the gfids of conflict versions from those of ordinary copies.
const VERSION_SEED: u64 = 1;

impl Merger<'_> {
    /// Replays on the surviving replica a rename or hard link by which the fenced replica gave the
    /// file `gfid` the name `dentry`. Renames the file if the fenced replica removed its old name.
    /// Otherwise, or if the rename is rejected, creates a hard link.
    pub(super) fn link_or_rename(&mut self, gfid: Gfid, dentry: &Dentry) -> Result<(), MergeError> {
        if let Some(from) = self.old_dentries.get(&gfid) {
            let how = RenameMode::RenameNoreplace;
            if was_applied(self.survivor.rename(from, gfid, dentry, how))? {
                self.report.brought += 1;
                return Ok(());
            }
        }
        self.survivor.link(gfid, dentry)?;
        self.report.brought += 1;
        Ok(())
    }

    pub(super) fn replace_file(
        &mut self,
        fenced_gfid: Gfid,
        dentry: &Dentry,
        existing: &Object,
        survivor_has_object: bool,
    ) -> Result<(), MergeError> {
        let survivor_gfid = existing.gfid.unwrap_or_default();
        let comparison = match self.is_other_linked_object(survivor_gfid, fenced_gfid) {
            true => Comparison::Different,
            false => compare_objects(
                self.source,
                self.survivor.for_resolution(),
                fenced_gfid,
                existing,
            )?,
        };
        let same = comparison == Comparison::Identical;
        // A file with several hard links must remain a single file.
        // An open file must keep its gfid, or its descriptors would fail.
        let needs_gfid = survivor_gfid != fenced_gfid && (self.is_open)(fenced_gfid);
        if same && !needs_gfid && self.source.object(fenced_gfid)?.nlink == 1 {
            copy_preallocation(self.source, self.survivor, fenced_gfid, existing)?;
            self.copied.insert(fenced_gfid, survivor_gfid);
            return Ok(());
        }
        let version = self.version(survivor_gfid, fenced_gfid);
        if self
            .survivor
            .lookup(&Dentry::in_versions_dir(version.name()))?
            .is_some()
        {
            return Ok(()); // The conflict is already recorded.
        }
        // The file may already have been copied for another of its hard links.
        if comparison == Comparison::SurvivorIsPrefix
            && survivor_gfid == fenced_gfid
            && !self.is_copied(fenced_gfid)
        {
            match append_tail(self.source, self.survivor, fenced_gfid, existing) {
                Err(MergeError::Survivor(FsError::ChangedByBoth)) => {}
                done => {
                    self.copied.insert(fenced_gfid, fenced_gfid);
                    self.report.brought += 1;
                    return done;
                }
            }
        }
        let (gfid, temp_dentry) =
            self.stage_temporary(fenced_gfid, survivor_gfid, survivor_has_object)?;
        let keep_gfid = survivor_gfid == fenced_gfid
            && gfid != fenced_gfid
            && !self.is_copied(fenced_gfid)
            && (self.is_open)(fenced_gfid);
        if keep_gfid && overwrite_in_place(self.source, self.survivor, gfid, existing)? {
            self.copied.insert(fenced_gfid, fenced_gfid);
            self.report.brought += 1;
            return Ok(self.survivor.for_resolution().unlink(&temp_dentry, gfid)?);
        }
        let how = RenameMode::RenameReplace;
        let replaced =
            match self.is_taken_by_other_merged_file(survivor_gfid, dentry, fenced_gfid)? {
                true => Err(FsError::ChangedByBoth),
                false => self.survivor.rename(&temp_dentry, gfid, dentry, how),
            };
        match replaced {
            Ok(()) => self.finish_copy(fenced_gfid, gfid, dentry),
            Err(FsError::ChangedByBoth)
                if matches!(
                    comparison,
                    Comparison::Identical | Comparison::FencedIsPrefix
                ) =>
            {
                // The survivor's file already contains all of the fenced replica's data.
                Ok(self.survivor.for_resolution().unlink(&temp_dentry, gfid)?)
            }
            Err(FsError::ChangedByBoth) => {
                let object = self.source.object(fenced_gfid)?;
                match decide::pick_winner(self.params.policy, existing, &object) {
                    Winner::Undecided => {
                        let gfid = self.ensure_independent_copy(fenced_gfid, gfid, &temp_dentry)?;
                        self.save_as_conflict(version, gfid, &temp_dentry)
                    }
                    Winner::Survivor => {
                        Ok(self.survivor.for_resolution().unlink(&temp_dentry, gfid)?)
                    }
                    Winner::Fenced => {
                        let resolver = self.survivor.for_resolution();
                        resolver.rename(&temp_dentry, gfid, dentry, RenameMode::RenameReplace)?;
                        self.finish_copy(fenced_gfid, gfid, dentry)
                    }
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Copies the fenced replica's file `fenced_gfid` to a temporary name on the surviving replica,
    /// so that the caller can rename it into place atomically. If the surviving replica already has
    /// the content, hard-links that file instead. Returns the gfid and directory entry of the
    /// temporary file.
    ///
    /// - `survivor_gfid`: the file that is to be replaced; used only to build the temporary name.
    /// - `survivor_has_object`: whether the surviving replica already uses the gfid `fenced_gfid`.
    ///   If so, the copy gets a new gfid.
    pub(super) fn stage_temporary(
        &mut self,
        fenced_gfid: Gfid,
        survivor_gfid: Gfid,
        survivor_has_object: bool,
    ) -> Result<(Gfid, Dentry), MergeError> {
        let temp_dentry =
            Dentry::in_versions_dir(self.version(survivor_gfid, fenced_gfid).temp_name());
        let staged_gfid = match self.copied.get(&fenced_gfid) {
            Some(copied_gfid) => *copied_gfid,
            None if survivor_has_object => self.copy_gfid(fenced_gfid),
            None => fenced_gfid,
        };
        if self.survivor.getattr(staged_gfid)?.is_some() {
            match self.survivor.link(staged_gfid, &temp_dentry) {
                Ok(()) | Err(FsError::Exists) => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            stage_object(
                self.source,
                self.survivor.for_resolution(),
                fenced_gfid,
                staged_gfid,
                &temp_dentry,
            )?;
        }
        Ok((staged_gfid, temp_dentry))
    }

    /// Ensures that a file about to be saved as a split-brain conflict version holds the fenced
    /// replica's data. The temporary file `staged_gfid` at `temp_dentry` may be just a hard link to
    /// the surviving replica's file, whose content may have changed. Such a link is replaced with a
    /// real copy of `fenced_gfid`. Returns the gfid of the resulting file.
    pub(super) fn ensure_independent_copy(
        &mut self,
        fenced_gfid: Gfid,
        staged_gfid: Gfid,
        temp_dentry: &Dentry,
    ) -> Result<Gfid, MergeError> {
        if staged_gfid != fenced_gfid || self.copied.get(&fenced_gfid) != Some(&fenced_gfid) {
            return Ok(staged_gfid);
        }
        let survivor = self.survivor.for_resolution();
        survivor.unlink(temp_dentry, staged_gfid)?;
        let copy = self.derive_gfid(fenced_gfid, VERSION_SEED);
        if survivor.getattr(copy)?.is_some() {
            survivor.link(copy, temp_dentry)?;
        } else {
            stage_object(self.source, survivor, fenced_gfid, copy, temp_dentry)?;
        }
        Ok(copy)
    }

    pub(super) fn finish_copy(
        &mut self,
        fenced_gfid: Gfid,
        gfid: Gfid,
        dentry: &Dentry,
    ) -> Result<(), MergeError> {
        self.copied.insert(fenced_gfid, gfid);
        self.report.brought += 1;
        Ok(self.survivor.sync(dentry.parent)?)
    }

    /// Keeps the fenced replica's version of a conflicting file in `/.split-brain`, for the
    /// administrator to resolve. Durably renames the temporary copy `gfid` from `temp_dentry` to
    /// the name given by `version`. Stores the file's original path in an xattr.
    pub(super) fn save_as_conflict(
        &mut self,
        version: Version,
        gfid: Gfid,
        temp_dentry: &Dentry,
    ) -> Result<(), MergeError> {
        self.set_path_xattr(version.other, gfid)?;
        let dentry = Dentry::in_versions_dir(version.name());
        let how = RenameMode::RenameNoreplace;
        self.survivor
            .for_resolution()
            .rename(temp_dentry, gfid, &dentry, how)?;
        self.survivor.sync(Gfid::SPLIT)?;
        self.report.conflicts += 1;
        Ok(())
    }

    pub(super) fn set_path_xattr(
        &self,
        fenced_gfid: Gfid,
        survivor_gfid: Gfid,
    ) -> Result<(), MergeError> {
        let path = self.source.path_of(fenced_gfid).unwrap_or_default();
        Ok(self
            .survivor
            .for_resolution()
            .record_path(survivor_gfid, path)?)
    }
}
