//! Replays the fenced replica's directory renames on the surviving replica.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::Client;
use mortar_proto::data::RenameMode;
use mortar_proto::data::op::Op;

use super::super::decide::SurvivorEntry;
use super::super::survivor::Dentry;
use super::super::version::PARKED_SUFFIX;
use super::{DEPTH_MAX, MergeError, Merger, was_applied};

/// A directory rename that has not been applied on the surviving replica yet.
pub(super) struct PendingMove {
    gfid: Gfid,
    from: Dentry,
    to: Dentry,
    /// Original entry on the survivor, set once the directory is parked under a temporary name.
    original: Option<Dentry>,
}

impl PendingMove {
    pub(super) fn new(from: Dentry, gfid: Gfid, to: Dentry) -> Self {
        PendingMove {
            gfid,
            from,
            to,
            original: None,
        }
    }
}

/// Whether a survivor directory vacates its name for a new directory of the fenced replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameAvailability {
    /// The directory was renamed, so the name is free.
    Free,
    /// The directory will be renamed once its destination is free.
    Later,
    /// The directory stays, and the new directory is merged into it.
    Never,
}

impl Merger<'_> {
    /// Replays the fenced replica's rename of a directory on the surviving replica, and returns
    /// whether it was applied. It is skipped if the surviving replica also moved the directory, the
    /// destination exists, or it would create a cycle.
    pub(super) fn move_directory(
        &mut self,
        from: &Dentry,
        gfid: Gfid,
        to: &Dentry,
    ) -> Result<bool, MergeError> {
        let how = RenameMode::RenameNoreplace;
        let moved = was_applied(self.survivor.rename(from, gfid, to, how))?;
        self.report.brought += u64::from(moved);
        Ok(moved)
    }

    /// Tries to free the name `from` on the surviving replica for the fenced replica's directory
    /// `new`, during a split-brain merge. Returns whether the name is free, will be freed by a
    /// queued rename, or cannot be freed.
    ///
    /// For example, after `mv a b; mkdir a` on the fenced replica, the surviving replica still has
    /// the old directory (`survivor_gfid`) at `a`. This call replays or queues the rename to `b`.
    /// `depth` limits the recursion.
    pub(super) fn vacate_name(
        &mut self,
        from: &Dentry,
        survivor_gfid: Gfid,
        new: Gfid,
        depth: u32,
    ) -> Result<NameAvailability, MergeError> {
        if self.old_dentries.get(&survivor_gfid) != Some(from)
            || !self.is_other_linked_object(survivor_gfid, Gfid::default())
        {
            return Ok(NameAvailability::Never);
        }
        let depth = depth.checked_sub(1).ok_or(FsError::Loop)?;
        let parent = self.source.parent_of_dir(survivor_gfid)?;
        let name = self.name_of(parent, survivor_gfid)?;
        if !self.standalone_changes.is_entry_dirty(parent, &name) {
            return Ok(NameAvailability::Never);
        }
        if self.is_in_subtree(parent, new)? {
            // The destination is inside the new directory: park it until the walk gets there.
            let parked = parking_dentry(survivor_gfid);
            let moved = self.move_directory(from, survivor_gfid, &parked)?;
            if moved {
                self.old_dentries.insert(survivor_gfid, parked);
            }
            return Ok(if moved {
                NameAvailability::Free
            } else {
                NameAvailability::Never
            });
        }
        // Try only once, or two directories that swapped places would wait for each other.
        self.old_dentries.remove(&survivor_gfid);
        let to = Dentry::new(self.survivor_directory(parent, depth)?, name);
        if self.conflict_directories.contains(&to.parent) {
            return Ok(NameAvailability::Never);
        }
        let free = match SurvivorEntry::of(self.survivor.lookup(&to)?.as_ref()) {
            SurvivorEntry::Missing => true,
            SurvivorEntry::Directory(next) => {
                self.vacate_name(&to, next, survivor_gfid, depth)? == NameAvailability::Free
            }
            SurvivorEntry::File(_) => false,
        };
        if free && self.move_directory(from, survivor_gfid, &to)? {
            return Ok(NameAvailability::Free);
        }
        self.pending_moves
            .push(PendingMove::new(from.clone(), survivor_gfid, to));
        Ok(NameAvailability::Later)
    }

    /// Returns whether a split-brain merge must postpone creating the directory `new` as `name` in
    /// `parent` on the surviving replica. If another directory occupies the name and the fenced
    /// replica has renamed that directory, tries to replay the rename. Returns `true` only if the
    /// rename had to be queued for later.
    pub(super) fn must_postpone_directory(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        new: Gfid,
    ) -> Result<bool, MergeError> {
        if self.directories.contains_key(&new) || self.survivor.getattr(new)?.is_some() {
            return Ok(false);
        }
        let dentry = Dentry::new(self.survivor_directory(parent, DEPTH_MAX)?, name.clone());
        match SurvivorEntry::of(self.survivor.lookup(&dentry)?.as_ref()) {
            SurvivorEntry::Directory(survivor_gfid) => {
                Ok(self.vacate_name(&dentry, survivor_gfid, new, DEPTH_MAX)?
                    == NameAvailability::Later)
            }
            SurvivorEntry::Missing | SurvivorEntry::File(_) => Ok(false),
        }
    }

    /// Returns whether `directory` is `ancestor` or one of its descendants on the fenced replica.
    fn is_in_subtree(&self, directory: Gfid, ancestor: Gfid) -> Result<bool, MergeError> {
        let mut at = directory;
        for _ in 0..DEPTH_MAX {
            if at == ancestor || at == Gfid::ROOT {
                return Ok(at == ancestor);
            }
            at = self.source.parent_of_dir(at)?;
        }
        Err(FsError::Loop.into())
    }

    /// Replays the fenced replica's directory renames that were postponed because their destination
    /// was occupied. Breaks cycles by giving one directory a temporary name. A rename is skipped if
    /// the surviving replica also moved the directory or the destination remains occupied.
    pub(super) fn apply_pending_moves(&mut self) -> Result<(), MergeError> {
        loop {
            let before = self.pending_moves.len();
            let mut remaining = Vec::new();
            for it in std::mem::take(&mut self.pending_moves) {
                if !self.move_directory(&it.from, it.gfid, &it.to)? {
                    remaining.push(it);
                }
            }
            self.pending_moves = remaining;
            if self.pending_moves.is_empty() {
                return Ok(());
            }
            if self.pending_moves.len() == before && !self.park_one_directory()? {
                return self.restore_parked_directories();
            }
        }
    }

    /// Breaks a cycle of postponed directory renames by moving one of the directories to a
    /// temporary name in `/.split-brain`. Returns `false` if none could be moved.
    fn park_one_directory(&mut self) -> Result<bool, MergeError> {
        for at in 0..self.pending_moves.len() {
            let PendingMove { gfid, from, to, .. } = &self.pending_moves[at];
            let (gfid, from) = (*gfid, from.clone());
            let existing = SurvivorEntry::of(self.survivor.lookup(to)?.as_ref());
            let waits = |survivor_gfid| {
                self.pending_moves
                    .iter()
                    .any(|other| other.gfid == survivor_gfid)
            };
            if from.parent == Gfid::SPLIT
                || !matches!(existing, SurvivorEntry::Directory(survivor_gfid) if waits(survivor_gfid))
            {
                continue;
            }
            let parked = parking_dentry(gfid);
            if self.move_directory(&from, gfid, &parked)? {
                self.pending_moves[at].from = parked;
                self.pending_moves[at].original = Some(from);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Cleans up after a split-brain merge gives up on its remaining directory renames. Directories
    /// that were moved temporarily to `/.split-brain`, to break a rename cycle, are moved back to
    /// their original names. If such a move is rejected, the directory stays in `/.split-brain`.
    fn restore_parked_directories(&mut self) -> Result<(), MergeError> {
        for it in std::mem::take(&mut self.pending_moves) {
            self.unmoved_directories.push(it.gfid);
            if let Some(was) = it.original {
                self.move_directory(&it.from, it.gfid, &was)?;
            }
        }
        Ok(())
    }

    /// Returns whether, after a split-brain merge, the surviving replica's `directory` may contain
    /// files that the fenced replica had elsewhere. That is so if another directory of the same
    /// name was merged into `directory`, or if the merge skipped a rename of `directory`, an
    /// ancestor or a descendant.
    ///
    /// # Errors
    /// Fails if a request to the surviving replica fails.
    pub fn holds_foreign_files(&self, directory: Gfid) -> Result<bool, MergeError> {
        for &unmoved in &self.unmoved_directories {
            if self.survivor_contains(directory, unmoved)?
                || self.survivor_contains(unmoved, directory)?
            {
                return Ok(true);
            }
        }
        Ok(self.merged_directories.contains_key(&directory))
    }

    /// Returns whether `directory` is `ancestor` or one of its descendants on the surviving replica.
    fn survivor_contains(&self, ancestor: Gfid, directory: Gfid) -> Result<bool, FsError> {
        let mut at = directory;
        for _ in 0..DEPTH_MAX {
            if at == ancestor || at == Gfid::ROOT || self.survivor.getattr(at)?.is_none() {
                return Ok(at == ancestor);
            }
            let parent = self.survivor.call(Op::parent_of(at, 0))?.object()?;
            at = parent.gfid.ok_or(FsError::Io)?;
        }
        Err(FsError::Loop)
    }

    /// Durably removes the xattr `name` from `directory` on the surviving replica.
    ///
    /// # Errors
    /// Fails if a request to the surviving replica fails.
    pub fn remove_mark(&self, directory: Gfid, name: &[u8]) -> Result<(), MergeError> {
        let survivor = self.survivor.for_resolution();
        if survivor.getattr(directory)?.is_some() {
            survivor.remove_xattr(directory, name)?;
            survivor.sync(directory)?;
        }
        Ok(())
    }
}

fn parking_dentry(gfid: Gfid) -> Dentry {
    Dentry::in_versions_dir([gfid.to_string().as_bytes(), PARKED_SUFFIX].concat())
}
