//! Replays the fenced replica's directory renames on the surviving replica.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::RenameMode;

use super::super::base::Place;
use super::super::decide::Held;
use super::super::version::ASIDE;
use super::{DEPTH_MAX, MergeError, Merger, refusable};

/// A directory rename that has not been applied on the surviving replica yet.
pub(super) struct Unmoved {
    gfid: Gfid,
    from: Place,
    to: Place,
    /// Original entry on the survivor, set once the directory is parked under a temporary name.
    was: Option<Place>,
}

impl Unmoved {
    pub(super) fn new(from: Place, gfid: Gfid, to: Place) -> Self {
        Unmoved {
            gfid,
            from,
            to,
            was: None,
        }
    }
}

/// Whether a survivor directory vacates its name for a new directory of the fenced replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// The directory was renamed, so the name is free.
    Free,
    /// The directory will be renamed once its destination is free.
    Later,
    /// The directory stays, and the new directory is merged into it.
    Never,
}

impl Merger<'_> {
    /// Replays a directory rename on the surviving replica and returns whether it was applied. It
    /// is skipped if the survivor also moved the directory, the destination exists, or it would
    /// create a cycle.
    pub(super) fn move_directory(
        &mut self,
        from: &Place,
        gfid: Gfid,
        to: &Place,
    ) -> Result<bool, MergeError> {
        let how = RenameMode::RenameNoreplace;
        let moved = refusable(self.base.rename(from, gfid, to, how))?;
        self.report.brought += u64::from(moved);
        Ok(moved)
    }

    /// Tries to free the name `from` for the fenced replica's directory `new`, by renaming the
    /// survivor's directory there to where the fenced replica moved it. Otherwise the contents of
    /// `new` would be merged into the old directory and move with it.
    pub(super) fn give_way(
        &mut self,
        from: &Place,
        there: Gfid,
        new: Gfid,
        depth: u32,
    ) -> Result<Way, MergeError> {
        if self.left.get(&there) != Some(from) || !self.is_elsewhere(there, Gfid::default()) {
            return Ok(Way::Never);
        }
        let depth = depth.checked_sub(1).ok_or(FsError::Loop)?;
        let parent = self.source.parent_of_dir(there)?;
        let name = self.name_of(parent, there)?;
        if !self.alone.has_name(parent, &name) {
            return Ok(Way::Never);
        }
        if self.is_below(parent, new)? {
            // The destination is inside the new directory: park it until the walk gets there.
            let aside = aside(there);
            let moved = self.move_directory(from, there, &aside)?;
            if moved {
                self.left.insert(there, aside);
            }
            return Ok(if moved { Way::Free } else { Way::Never });
        }
        // Try only once, or two directories that swapped places would wait for each other.
        self.left.remove(&there);
        let to = Place::new(self.directory(parent, depth)?, name);
        if self.kept.contains(&to.parent) {
            return Ok(Way::Never);
        }
        let free = match Held::of(self.base.lookup(&to)?.as_ref()) {
            Held::Nothing => true,
            Held::Directory(next) => self.give_way(&to, next, there, depth)? == Way::Free,
            Held::File(_) => false,
        };
        if free && self.move_directory(from, there, &to)? {
            return Ok(Way::Free);
        }
        self.unmoved.push(Unmoved::new(from.clone(), there, to));
        Ok(Way::Later)
    }

    /// Tries to free the name of the fenced replica's new directory `new` on the surviving replica.
    /// Returns `true` if `new` must be postponed, because the directory that has the name cannot be
    /// renamed yet.
    pub(super) fn waits_for_its_place(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        new: Gfid,
    ) -> Result<bool, MergeError> {
        if self.directories.contains_key(&new) || self.base.object(new)?.is_some() {
            return Ok(false);
        }
        let place = Place::new(self.directory(parent, DEPTH_MAX)?, name.clone());
        match Held::of(self.base.lookup(&place)?.as_ref()) {
            Held::Directory(there) => {
                Ok(self.give_way(&place, there, new, DEPTH_MAX)? == Way::Later)
            }
            Held::Nothing | Held::File(_) => Ok(false),
        }
    }

    /// Returns whether `directory` is `ancestor` or one of its descendants on the fenced replica.
    fn is_below(&self, directory: Gfid, above: Gfid) -> Result<bool, MergeError> {
        let mut at = directory;
        for _ in 0..DEPTH_MAX {
            if at == above || at == Gfid::ROOT {
                return Ok(at == above);
            }
            at = self.source.parent_of_dir(at)?;
        }
        Err(FsError::Loop.into())
    }

    /// Applies the directory renames that were postponed because their destination was occupied,
    /// breaking cycles by parking one directory under a temporary name. A directory stays if the
    /// surviving replica also moved it or its destination remains occupied.
    pub(super) fn move_the_rest(&mut self) -> Result<(), MergeError> {
        loop {
            let before = self.unmoved.len();
            let mut left = Vec::new();
            for it in std::mem::take(&mut self.unmoved) {
                if !self.move_directory(&it.from, it.gfid, &it.to)? {
                    left.push(it);
                }
            }
            self.unmoved = left;
            if self.unmoved.is_empty() {
                return Ok(());
            }
            if self.unmoved.len() == before && !self.put_one_aside()? {
                return self.put_back();
            }
        }
    }

    /// Breaks a rename cycle by parking one pending directory under a temporary name in
    /// `/.split-brain`, each at most once. Returns `false` if no directory could be parked.
    fn put_one_aside(&mut self) -> Result<bool, MergeError> {
        for at in 0..self.unmoved.len() {
            let Unmoved { gfid, from, to, .. } = &self.unmoved[at];
            let (gfid, from) = (*gfid, from.clone());
            let held = Held::of(self.base.lookup(to)?.as_ref());
            let waits = |there| self.unmoved.iter().any(|other| other.gfid == there);
            if from.parent == Gfid::SPLIT || !matches!(held, Held::Directory(there) if waits(there))
            {
                continue;
            }
            let aside = aside(gfid);
            if self.move_directory(&from, gfid, &aside)? {
                self.unmoved[at].from = aside;
                self.unmoved[at].was = Some(from);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Abandons the remaining directory renames and moves parked directories back to their original
    /// entries.
    fn put_back(&mut self) -> Result<(), MergeError> {
        for it in std::mem::take(&mut self.unmoved) {
            if let Some(was) = it.was {
                self.move_directory(&it.from, it.gfid, &was)?;
            }
        }
        Ok(())
    }
}

fn aside(gfid: Gfid) -> Place {
    Place::version([gfid.to_string().as_bytes(), ASIDE].concat())
}
