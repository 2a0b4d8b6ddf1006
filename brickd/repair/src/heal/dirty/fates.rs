//! What became of the objects with dirty records. A heal frees an object that its source lacks, unless
//! the records suggest that the source has lost it.

use mortar_common::Gfid;
use mortar_proto::data::Change;
use mortar_proto::data::change::Step;

use super::super::footprint::{Footprint, for_each_footprint};
use super::super::record::DirtyBatch;
use super::DirtyRecords;

/// What is known about the names of an object. A greater value replaces a lesser one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Fate {
    /// Nothing is recorded, as for an object that only a comparison has found.
    #[default]
    Unknown,
    /// It has existed since the records began, and none of them shows its removal.
    Named,
    /// A change has removed a name that may have been its last, or has freed it.
    Unlinked,
    /// The source has lost it, whatever else is recorded.
    Lost,
}

impl Fate {
    /// Returns whether an object with this fate must be kept if the `source` lacks it.
    pub fn forbids_freeing(self, source: Completeness) -> bool {
        match self {
            Fate::Named | Fate::Lost => true,
            Fate::Unknown => source == Completeness::MayLackObjects,
            Fate::Unlinked => false,
        }
    }
}

/// Whether the source of a heal has every object that no change has removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Completeness {
    /// The checksums of its directories prove that.
    Verified,
    /// Some directory has adopted its names. A lost object may be anywhere on the target.
    MayLackObjects,
}

/// Returns whether `change` is known to leave another link to the file that it unlinks.
pub(in crate::heal) fn keeps_links(change: &Change) -> bool {
    let keeps_links = matches!(&change.step, Some(Step::Unlink(it)) if it.keeps_links)
        || matches!(&change.step, Some(Step::Rename(it)) if it.replaced_keeps_links);
    keeps_links && !mortar_sys::is_planted("take-any-link-for-the-last")
}

impl DirtyRecords {
    /// Returns the fate of `gfid`.
    pub fn fate(&self, gfid: Gfid) -> Fate {
        self.objects.get(&gfid).map_or(Fate::Unknown, |it| it.fate)
    }

    /// Returns whether the target lacks any change of `gfid`, which no change has removed. A rename
    /// counts too, because the names of a directory may be equal after a swap.
    pub fn has_missed_changes(&self, gfid: Gfid) -> bool {
        self.fate(gfid) == Fate::Named && self.pending_parts(gfid).any()
    }

    /// Returns the objects that are lost, or whose changes the target has missed.
    pub fn changed_or_lost(&self) -> Vec<Gfid> {
        let all = self.objects.keys().copied();
        all.filter(|it| self.fate(*it) == Fate::Lost || self.has_missed_changes(*it))
            .collect()
    }

    /// Returns whether `gfid` has a dirty record.
    pub fn lists(&self, gfid: Gfid) -> bool {
        self.objects.contains_key(&gfid)
    }

    /// Returns whether each entry that the target has in the directory `gfid`, which the source lacks,
    /// is lost unless a record shows its removal.
    pub fn explains_entries(&self, gfid: Gfid) -> bool {
        match self.fate(gfid) {
            Fate::Unknown => false,
            Fate::Unlinked => !self.has_overflowed,
            Fate::Named | Fate::Lost => true,
        }
    }

    /// Raises the fate of `gfid`, if it has a dirty record. Adds what is new to `record`.
    pub fn raise_fate(&mut self, gfid: Gfid, fate: Fate, record: &mut DirtyBatch) {
        if let Some(object) = self.objects.get_mut(&gfid).filter(|it| it.fate < fate) {
            object.fate = fate;
            record.add_fate(gfid, fate);
        }
    }

    /// Records the fates of the objects that `change` has just made dirty.
    pub(super) fn add_fates(&mut self, change: &Change, record: &mut DirtyBatch) {
        if let Some(Step::Link(link)) = &change.step
            && !link.orphan
            && let Some(object) = link.gfid.and_then(|it| self.objects.get_mut(&it))
        {
            object.added_links += 1;
        }
        for_each_footprint(change, &mut |access| match access {
            Footprint::Object(gfid, _) | Footprint::Name(gfid, ..) | Footprint::Bytes(gfid, _) => {
                self.raise_fate(gfid, Fate::Named, record)
            }
            Footprint::Unlinks(gfid) => match self.objects.get_mut(&gfid) {
                Some(object) if object.added_links > 0 => object.added_links -= 1,
                Some(_) | None if keeps_links(change) => {}
                Some(_) | None => self.raise_fate(gfid, Fate::Unlinked, record),
            },
            Footprint::Reads(..) | Footprint::Requires(_) => {}
        });
    }

    pub(super) fn merge_fates(&mut self, from: &DirtyBatch, new: &mut DirtyBatch) {
        let lists = [
            (&from.named, Fate::Named),
            (&from.unlinked, Fate::Unlinked),
            (&from.lost, Fate::Lost),
        ];
        for (gfids, fate) in lists {
            gfids.iter().for_each(|it| self.raise_fate(*it, fate, new));
        }
    }
}

impl DirtyBatch {
    /// Returns these records of another replica without its fates, which do not hold on this one.
    #[must_use]
    pub fn without_fates(self) -> Self {
        DirtyBatch {
            named: Vec::new(),
            unlinked: Vec::new(),
            lost: Vec::new(),
            ..self
        }
    }

    pub(super) fn add_fate(&mut self, gfid: Gfid, fate: Fate) {
        match fate {
            Fate::Unknown => {}
            Fate::Named => self.named.push(gfid),
            Fate::Unlinked => self.unlinked.push(gfid),
            Fate::Lost => self.lost.push(gfid),
        }
    }
}
