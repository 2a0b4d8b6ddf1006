//! What became of the objects with dirty records. A heal frees an object that its source lacks, unless
//! the records suggest that the source has lost it.

use brickd_store::steps::{Effect, StepKind, for_each_effect, kind_of};
use mortar_common::Gfid;
use mortar_proto::data::Change;

use super::super::record::DirtyBatch;
use super::DirtyRecords;

/// What is known about the names of an object. A greater value replaces a lesser one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Fate {
    /// Nothing is recorded.
    #[default]
    Unknown,
    /// It should have a name on the source: it has got a new one, or the target has it in a directory
    /// that may have lost names.
    Named,
    /// A change has removed one of its names, or has freed it.
    Unlinked,
}

impl DirtyRecords {
    /// Returns the fate of `gfid`.
    pub fn fate(&self, gfid: Gfid) -> Fate {
        self.objects.get(&gfid).map_or(Fate::Unknown, |it| it.fate)
    }

    /// Returns whether `gfid` has a dirty record.
    pub fn lists(&self, gfid: Gfid) -> bool {
        self.objects.contains_key(&gfid)
    }

    /// Returns whether the target's entries in the directory `gfid` should all have been removed by
    /// changes that have records, or are lost with the directory.
    pub fn explains_entries(&self, gfid: Gfid) -> bool {
        self.fate(gfid) != Fate::Unknown && !self.has_overflowed
    }

    /// Raises the fate of `gfid`, if it has a dirty record. Adds what is new to `record`.
    pub fn raise_fate(&mut self, gfid: Gfid, fate: Fate, record: &mut DirtyBatch) {
        if let Some(object) = self.objects.get_mut(&gfid).filter(|it| it.fate < fate) {
            object.fate = fate;
            record.add_fate(gfid, fate);
        }
    }

    pub(super) fn add_fates(&mut self, change: &Change, record: &mut DirtyBatch) {
        let Some(step) = change
            .step
            .as_ref()
            .filter(|it| kind_of(it) != StepKind::Heal)
        else {
            return;
        };
        for_each_effect(step, |effect| match effect.clone() {
            Effect::Renames(gfid) => self.raise_fate(gfid, Fate::Named, record),
            Effect::Unlinks(gfid) | Effect::Removes(gfid) | Effect::Frees(gfid) => {
                self.raise_fate(gfid, Fate::Unlinked, record)
            }
            Effect::Name { .. }
            | Effect::Creates(_)
            | Effect::Changes(_)
            | Effect::TouchesVisibleParent(_)
            | Effect::Writes(..)
            | Effect::Reads(..)
            | Effect::Syncs(_)
            | Effect::Needs(_)
            | Effect::MovesDirectory
            | Effect::Opens(..)
            | Effect::OpensForRequester
            | Effect::Closes(..)
            | Effect::Locks(..)
            | Effect::Session(_) => {}
        });
    }

    pub(super) fn merge_fates(&mut self, from: &DirtyBatch, new: &mut DirtyBatch) {
        for (gfids, fate) in [(&from.named, Fate::Named), (&from.unlinked, Fate::Unlinked)] {
            gfids.iter().for_each(|it| self.raise_fate(*it, fate, new));
        }
    }
}

impl DirtyBatch {
    pub(super) fn add_fate(&mut self, gfid: Gfid, fate: Fate) {
        match fate {
            Fate::Unknown => {}
            Fate::Named => self.named.push(gfid),
            Fate::Unlinked => self.unlinked.push(gfid),
        }
    }
}
