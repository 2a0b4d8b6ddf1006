//! Copies a file from the fenced replica to the surviving replica: staged completely under a
//! temporary name, then renamed into place.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, RenameMode};

use super::super::base::Place;
use super::super::decide::{self, Winner};
use super::super::stage::{Likeness, append, likeness, overwrite, reserve_alike, stage};
use super::super::version::{PATH_XATTR, Version};
use super::{MergeError, Merger, refusable};

/// Hash seed that distinguishes the gfids of conflict versions from those of ordinary copies.
const VERSION_SEED: u64 = 1;

impl Merger<'_> {
    /// Gives the object `gfid`, which already exists on the surviving replica, the name `dentry`.
    /// Renames it from an entry that the fenced replica removed if possible, and otherwise creates
    /// a hard link.
    pub(super) fn name(&mut self, gfid: Gfid, place: &Place) -> Result<(), MergeError> {
        if let Some(from) = self.left.get(&gfid) {
            let how = RenameMode::RenameNoreplace;
            if refusable(self.base.rename(from, gfid, place, how))? {
                self.report.brought += 1;
                return Ok(());
            }
        }
        self.base.link(gfid, place)?;
        self.report.brought += 1;
        Ok(())
    }

    pub(super) fn replace(
        &mut self,
        mine: Gfid,
        place: &Place,
        held: &Object,
        known: bool,
    ) -> Result<(), MergeError> {
        let there = held.gfid.unwrap_or_default();
        let likeness = match self.is_elsewhere(there, mine) {
            true => Likeness::Other,
            false => likeness(self.source, self.base.deciding(), mine, held)?,
        };
        let same = likeness == Likeness::Same;
        // A file with several hard links must remain a single file.
        if same && self.source.object(mine)?.nlink == 1 {
            reserve_alike(self.source, self.base, mine, held)?;
            self.brought.insert(mine, there);
            return Ok(());
        }
        let version = self.version(there, mine);
        if self.base.lookup(&Place::version(version.name()))?.is_some() {
            return Ok(()); // The conflict is already recorded.
        }
        // The file may already have been copied for another of its hard links.
        if likeness == Likeness::Beginning && there == mine && !self.is_copied(mine) {
            match append(self.source, self.base, mine, held) {
                Err(MergeError::Base(FsError::ChangedByBoth)) => {}
                done => {
                    self.brought.insert(mine, mine);
                    self.report.brought += 1;
                    return done;
                }
            }
        }
        let (gfid, part) = self.part(mine, there, known)?;
        let goes_on =
            there == mine && gfid != mine && !self.is_copied(mine) && (self.is_open)(mine);
        if goes_on && overwrite(self.source, self.base, gfid, held)? {
            self.brought.insert(mine, mine);
            self.report.brought += 1;
            return Ok(self.base.deciding().unlink(&part, gfid)?);
        }
        let how = RenameMode::RenameReplace;
        let replaced = match self.is_in_place(there, place, mine)? {
            true => Err(FsError::ChangedByBoth),
            false => self.base.rename(&part, gfid, place, how),
        };
        match replaced {
            Ok(()) => self.now_brought(mine, gfid, place),
            Err(FsError::ChangedByBoth) if matches!(likeness, Likeness::Same | Likeness::More) => {
                // The survivor's file already contains all of the fenced replica's data.
                Ok(self.base.deciding().unlink(&part, gfid)?)
            }
            Err(FsError::ChangedByBoth) => {
                let object = self.source.object(mine)?;
                match decide::favorite(self.side.favorite, held, &object) {
                    Winner::Nobody => {
                        let gfid = self.own_copy(mine, gfid, &part)?;
                        self.keep(version, gfid, &part)
                    }
                    Winner::Base => Ok(self.base.deciding().unlink(&part, gfid)?),
                    Winner::Other => {
                        let deciding = self.base.deciding();
                        deciding.rename(&part, gfid, place, RenameMode::RenameReplace)?;
                        self.now_brought(mine, gfid, place)
                    }
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Stages the fenced replica's object under a temporary name in `/.split-brain` on the
    /// surviving replica, by copying it or by linking an earlier copy. Returns the staged gfid and
    /// the temporary entry.
    ///
    /// `survivor_gfid` is the object that it competes with, used in the temporary name. If
    /// `survivor_has_object` is set, the original gfid is taken and a new copy gets a derived one.
    pub(super) fn part(
        &mut self,
        mine: Gfid,
        there: Gfid,
        known: bool,
    ) -> Result<(Gfid, Place), MergeError> {
        let part = Place::version(self.version(there, mine).part_name());
        let made = match self.brought.get(&mine) {
            Some(brought) => *brought,
            None if known => self.id_of(mine),
            None => mine,
        };
        if self.base.object(made)?.is_some() {
            match self.base.link(made, &part) {
                Ok(()) | Err(FsError::Exists) => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            stage(self.source, self.base.deciding(), mine, made, &part)?;
        }
        Ok((made, part))
    }

    /// Ensures that the file staged at `temp_dentry` is an independent copy of the fenced replica's
    /// data, and returns its gfid. A hard link to the surviving replica's own object, which may
    /// have changed, is replaced with a real copy.
    pub(super) fn own_copy(
        &mut self,
        mine: Gfid,
        made: Gfid,
        part: &Place,
    ) -> Result<Gfid, MergeError> {
        if made != mine || self.brought.get(&mine) != Some(&mine) {
            return Ok(made);
        }
        let base = self.base.deciding();
        base.unlink(part, made)?;
        let copy = self.id_for(mine, VERSION_SEED);
        if base.object(copy)?.is_some() {
            base.link(copy, part)?;
        } else {
            stage(self.source, base, mine, copy, part)?;
        }
        Ok(copy)
    }

    pub(super) fn now_brought(
        &mut self,
        mine: Gfid,
        gfid: Gfid,
        place: &Place,
    ) -> Result<(), MergeError> {
        self.brought.insert(mine, gfid);
        self.report.brought += 1;
        Ok(self.base.sync(place.parent)?)
    }

    /// Records a split-brain conflict by durably renaming the staged file `gfid` from its temporary
    /// name to the name of `version` in `/.split-brain`.
    pub(super) fn keep(
        &mut self,
        version: Version,
        gfid: Gfid,
        part: &Place,
    ) -> Result<(), MergeError> {
        self.say_path(version.other, gfid)?;
        let place = Place::version(version.name());
        let how = RenameMode::RenameNoreplace;
        self.base.deciding().rename(part, gfid, &place, how)?;
        self.base.sync(Gfid::SPLIT)?;
        self.report.conflicts += 1;
        Ok(())
    }

    pub(super) fn say_path(&self, mine: Gfid, there: Gfid) -> Result<(), MergeError> {
        let path = self.source.path_of(mine).unwrap_or_default();
        let value = Bytes::from(path.into_bytes());
        Ok(self.base.deciding().set_xattr(there, PATH_XATTR, &value)?)
    }
}
