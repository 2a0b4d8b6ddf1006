//! Applies the fenced replica's standalone changes to the surviving replica.
//!
//! The fenced brick does not change during the merge. Its tree is walked once from the root, so
//! that each directory exists before its contents. Deletions are applied afterwards.

mod cleanup;
mod copy_file;
mod directory_moves;
mod lookup;

use std::collections::{HashMap, HashSet};

use brickd_options::FavoriteChildPolicy;
use brickd_store::brick::{BrickError, HealSource};
use bytes::Bytes;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{EpochRef, Object, ReadDir, RenameMode, SplitBrainWork};

use super::decide::{self, Divergence, FencedEntry, MergeAction, SurvivorEntry};
use super::stage::{
    copy_directory_attributes, copy_preallocation, is_identical, report_discarded_attributes,
};
use super::survivor::{Dentry, Survivor, SurvivorOps};
use crate::heal::DirtyRecords;
use directory_moves::{NameAvailability, PendingMove};

/// Maximum number of attempts to merge an entry that keeps changing concurrently. The merge then
/// fails and is retried later.
const ATTEMPTS_MAX: u32 = 8;
/// Maximum directory depth. A deeper tree is treated as corrupt.
const DEPTH_MAX: u32 = 4_096;

/// Reason why a merge was aborted. The merge is retried later and skips completed work.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// A request to the surviving replica failed, that replica lacks free space, or the directory
    /// tree could not be traversed.
    #[error("cannot merge split-brain changes into the surviving replica: {0}")]
    Survivor(#[from] FsError),
    /// The local brick cannot be read.
    #[error(transparent)]
    LocalBrick(#[from] BrickError),
    /// The entry at this path kept changing concurrently.
    #[error(
        "split-brain merge: cannot merge {0} because it keeps being modified on the surviving \
         replica"
    )]
    Contended(String),
}

/// Statistics of a completed merge.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct MergeStats {
    /// Number of files and directory entries copied, created or moved.
    pub brought: u64,
    /// Number of directory entries removed.
    pub removed: u64,
    /// Number of files left in conflict.
    pub conflicts: u64,
}

/// Identifies the standalone period to merge, and the conflict policy.
#[derive(Clone, Copy, Debug)]
pub struct MergeParams {
    /// Brick of the fenced replica.
    pub brick: BrickId,
    /// Epoch that the fenced replica created when it continued standalone.
    pub epoch: EpochRef,
    /// Policy for resolving conflicts automatically.
    pub policy: FavoriteChildPolicy,
}

/// Returns whether an application has the given file open on the fenced replica.
pub type IsOpen<'a> = &'a dyn Fn(Gfid) -> bool;

/// State of one split-brain merge attempt.
pub struct Merger<'a> {
    source: &'a dyn HealSource,
    standalone_changes: DirtyRecords,
    survivor: SurvivorOps<'a>,
    params: MergeParams,
    is_open: IsOpen<'a>,
    /// Maps each directory of the fenced replica to its counterpart on the survivor.
    directories: HashMap<Gfid, Gfid>,
    /// Maps a survivor directory to the fenced replica's directories of the same name that were
    /// merged into it.
    merged_directories: HashMap<Gfid, Vec<Gfid>>,
    /// Objects that the survivor still has at an entry that the fenced replica removed or reused.
    old_dentries: HashMap<Gfid, Dentry>,
    /// Maps each merged object of the fenced replica to its gfid on the survivor.
    copied: HashMap<Gfid, Gfid>,
    /// Changed objects that differ from the survivor's object with the same gfid.
    differing: HashSet<Gfid>,
    /// Survivor directories that are conflict versions or inside one. None of the survivor's own
    /// objects may be moved or linked into them.
    conflict_directories: HashSet<Gfid>,
    /// Directory renames that could not be applied yet.
    pending_moves: Vec<PendingMove>,
    /// Directories whose rename was given up.
    unmoved_directories: Vec<Gfid>,
    /// New directories whose name on the survivor is still taken by a directory that will be
    /// renamed. Their contents must not be copied into that directory and move with it.
    postponed_directories: Vec<(Gfid, Bytes, Gfid)>,
    /// File entries whose name on the survivor is taken by a directory that may still be removed or
    /// renamed.
    blocked_files: Vec<(Gfid, Bytes, Gfid)>,
    report: MergeStats,
}

impl<'a> Merger<'a> {
    /// Prepares a split-brain merge from the fenced brick `source` into the surviving replica.
    /// `standalone_changes` lists what `source` changed during the split-brain.
    pub fn new(
        source: &'a dyn HealSource,
        standalone_changes: DirtyRecords,
        survivor: &'a dyn Survivor,
        params: MergeParams,
    ) -> Self {
        Merger {
            source,
            standalone_changes,
            survivor: SurvivorOps::new(survivor, SplitBrainWork::Merge),
            params,
            is_open: &|_| false,
            directories: HashMap::from([(Gfid::ROOT, Gfid::ROOT)]),
            merged_directories: HashMap::new(),
            old_dentries: HashMap::new(),
            copied: HashMap::new(),
            differing: HashSet::new(),
            conflict_directories: HashSet::new(),
            pending_moves: Vec::new(),
            unmoved_directories: Vec::new(),
            postponed_directories: Vec::new(),
            blocked_files: Vec::new(),
            report: MergeStats::default(),
        }
    }

    /// Sets the predicate for files that applications have open on the fenced replica. The merge
    /// overwrites such files in place where possible, so that their handles stay valid on the
    /// surviving replica.
    pub fn with_open_files(self, is_open: IsOpen<'a>) -> Self {
        Merger { is_open, ..self }
    }

    /// Applies the changes that the fenced replica made during the split-brain to the surviving
    /// replica, and returns statistics. Conflicting versions go to `/.split-brain`, unless the
    /// policy picks a winner.
    ///
    /// # Errors
    /// Returns the reason why the merge was aborted. It is safe to run it again.
    pub fn run(&mut self) -> Result<MergeStats, MergeError> {
        if self.standalone_changes.is_empty() {
            return Ok(self.report);
        }
        self.survivor.ensure_versions_dir()?;
        self.remove_temporary_files()?;
        self.find_leftover_directories()?;
        self.find_old_dentries()?;
        if self.standalone_changes.has_changed(Gfid::ROOT) {
            self.merge_directory_attributes(Gfid::ROOT, Gfid::ROOT)?;
        }
        self.walk_from(Gfid::ROOT)?;
        loop {
            // Remove temporary names first: they would inflate the link counts checked below.
            self.remove_temporary_files()?;
            self.apply_deletions()?;
            self.apply_pending_moves()?;
            let postponed = std::mem::take(&mut self.postponed_directories);
            if postponed.is_empty() {
                break;
            }
            // Final attempt: a survivor directory that is still in the way stays.
            for (parent, name, gfid) in postponed {
                self.visit_directory(parent, &name, gfid, OnBlocked::Resolve)?;
                self.walk_from(gfid)?;
            }
        }
        for (parent, name, gfid) in std::mem::take(&mut self.blocked_files) {
            self.visit_file(parent, &name, gfid, OnBlocked::Resolve)?;
        }
        // Apply the deletions that were blocked by these files.
        self.remove_temporary_files()?;
        self.apply_deletions()?;
        self.remove_temporary_files()?;
        self.survivor.remove_versions_dir_if_empty()?;
        Ok(self.report)
    }

    /// Returns the directory on the surviving replica into which the split-brain merge has put the
    /// entries of the fenced replica's `directory`. Returns `None` unless that is a different
    /// directory, as when the surviving replica has replaced `directory`.
    pub fn successor_of(&self, directory: Gfid) -> Option<Gfid> {
        let counterpart = self.directories.get(&directory).copied();
        counterpart.filter(|it| *it != directory)
    }

    /// Collects the old names of objects that the fenced replica may have renamed during the
    /// split-brain, so that the merge can replay those renames. An old name is a directory entry
    /// that the fenced replica removed or reused, but that the surviving replica still has.
    fn find_old_dentries(&mut self) -> Result<(), MergeError> {
        for (parent, name) in self.changed_entries() {
            let dentry = Dentry::new(parent, name);
            let survivor_object = self
                .survivor
                .lookup(&dentry)?
                .and_then(|object| object.gfid);
            if let Some(gfid) = survivor_object
                && self
                    .lookup_fenced(parent, &dentry.name)?
                    .and_then(|it| it.gfid)
                    != Some(gfid)
            {
                self.old_dentries.insert(gfid, dentry);
            }
        }
        Ok(())
    }

    /// Returns the directory entries that the fenced replica changed during the split-brain, as
    /// (parent, name). Omits the directories of snapshot data: the surviving replica saves its own
    /// snapshot data when the merge changes a file.
    fn changed_entries(&self) -> Vec<(Gfid, Bytes)> {
        self.standalone_changes
            .dirty_entries()
            .into_iter()
            .filter(|it| !it.0.is_history_dir())
            .map(|it| (it.0, it.1.into()))
            .collect()
    }

    fn walk_from(&mut self, top: Gfid) -> Result<(), MergeError> {
        let mut directories = vec![top];
        while let Some(directory) = directories.pop() {
            self.walk(directory, &mut directories)?;
        }
        Ok(())
    }

    fn walk(&mut self, directory: Gfid, below: &mut Vec<Gfid>) -> Result<(), MergeError> {
        let source = self.source;
        for entry in ReadDir::first(directory).entries(|page| source.read_dir(page)) {
            let entry = entry?;
            let Some(gfid) = entry
                .gfid
                .filter(|gfid| ![Gfid::SPLIT, Gfid::HISTORY].contains(gfid))
            else {
                continue;
            };
            if !entry.is_dir() {
                self.visit_file(directory, &entry.name, gfid, OnBlocked::Defer)?;
                continue;
            }
            match self.visit_directory(directory, &entry.name, gfid, OnBlocked::Defer)? {
                EntryOutcome::Done => below.push(gfid),
                EntryOutcome::Blocked => self
                    .postponed_directories
                    .push((directory, entry.name, gfid)),
            }
        }
        Ok(())
    }

    fn visit_directory(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        gfid: Gfid,
        blocked: OnBlocked,
    ) -> Result<EntryOutcome, MergeError> {
        if self.standalone_changes.is_entry_dirty(parent, name) {
            if let Some(from) = self.old_dentries.get(&gfid).cloned() {
                let to = Dentry::new(self.survivor_directory(parent, DEPTH_MAX)?, name.clone());
                let free = !self.conflict_directories.contains(&to.parent);
                if free && !self.move_directory(&from, gfid, &to)? {
                    self.pending_moves.push(PendingMove::new(from, gfid, to));
                }
            }
            if blocked == OnBlocked::Defer && self.must_postpone_directory(parent, name, gfid)? {
                return Ok(EntryOutcome::Blocked);
            }
            self.survivor_directory(gfid, DEPTH_MAX)?;
        }
        if self.standalone_changes.has_changed(gfid) {
            let survivor_object = self.survivor_directory(gfid, DEPTH_MAX)?;
            self.merge_directory_attributes(gfid, survivor_object)?;
        }
        Ok(EntryOutcome::Done)
    }

    /// Copies the owner, mode and xattrs of the fenced replica's directory `gfid` to the directory
    /// `survivor_object` on the surviving replica. If the surviving replica changed them too, keeps
    /// its version and logs the discarded one.
    fn merge_directory_attributes(
        &self,
        gfid: Gfid,
        survivor_object: Gfid,
    ) -> Result<(), MergeError> {
        match copy_directory_attributes(self.source, self.survivor, gfid, survivor_object) {
            Err(MergeError::Survivor(FsError::ChangedByBoth)) => {
                report_discarded_attributes(self.source, self.survivor, gfid, survivor_object)
            }
            result => result,
        }
    }

    /// Finds or creates, on the surviving replica of a split-brain, the counterpart of the fenced
    /// replica's directory `gfid`, and returns the counterpart's gfid. Creates missing ancestors
    /// too, up to `depth` levels.
    ///
    /// If a file occupies the directory's name, tries to unlink that file. If the surviving replica
    /// refuses the unlink, creates the directory in `/.split-brain` as a conflict.
    fn survivor_directory(&mut self, gfid: Gfid, depth: u32) -> Result<Gfid, MergeError> {
        if let Some(known) = self.directories.get(&gfid) {
            return Ok(*known);
        }
        let survivor_object = self.survivor.getattr(gfid)?;
        let found = if survivor_object.is_some_and(|it| it.is_dir()) {
            gfid
        } else {
            self.create_directory(gfid, depth)?
        };
        self.directories.insert(gfid, found);
        Ok(found)
    }

    fn create_directory(&mut self, gfid: Gfid, depth: u32) -> Result<Gfid, MergeError> {
        let depth = depth.checked_sub(1).ok_or(FsError::Loop)?;
        let parent = self.source.parent_of_dir(gfid)?;
        let name = self.name_of(parent, gfid)?;
        let dentry = Dentry::new(self.survivor_directory(parent, depth)?, name);
        let object = self.source.object(gfid)?;
        for _ in 0..ATTEMPTS_MAX {
            match SurvivorEntry::of(self.survivor.lookup(&dentry)?.as_ref()) {
                SurvivorEntry::Directory(survivor_object)
                    if self.vacate_name(&dentry, survivor_object, gfid, depth)?
                        == NameAvailability::Free => {}
                SurvivorEntry::Directory(survivor_object) => {
                    self.merged_directories
                        .entry(survivor_object)
                        .or_default()
                        .push(gfid);
                    return Ok(survivor_object);
                }
                SurvivorEntry::Missing => {
                    match self.survivor.create(&dentry, gfid, &object, &Bytes::new()) {
                        Ok(()) => {
                            self.report.brought += 1;
                            if self.conflict_directories.contains(&dentry.parent) {
                                self.conflict_directories.insert(gfid);
                            }
                            copy_directory_attributes(
                                self.source,
                                self.survivor.for_resolution(),
                                gfid,
                                gfid,
                            )?;
                            return Ok(gfid);
                        }
                        Err(FsError::Exists) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                // The fenced replica replaced a file with this directory.
                SurvivorEntry::File(survivor_object) => {
                    if !was_applied(self.survivor.unlink(&dentry, survivor_object))? {
                        return self.save_directory_as_conflict(gfid, survivor_object, &object);
                    }
                }
            }
        }
        Err(self.contended_error(gfid))
    }

    /// Handles a split-brain conflict in which the fenced replica has the directory `gfid` where
    /// the surviving replica has the file `survivor_object`. Creates the directory under
    /// `/.split-brain` instead, unless it is already there, and returns its gfid.
    fn save_directory_as_conflict(
        &mut self,
        gfid: Gfid,
        survivor_object: Gfid,
        object: &Object,
    ) -> Result<Gfid, MergeError> {
        let version = self.version(survivor_object, gfid);
        let dentry = Dentry::in_versions_dir(version.name());
        if let Some(found) = self.survivor.lookup(&dentry)?.and_then(|found| found.gfid) {
            return Ok(found);
        }
        self.conflict_directories.insert(gfid);
        self.survivor.create(&dentry, gfid, object, &Bytes::new())?;
        self.set_path_xattr(gfid, gfid)?;
        self.report.conflicts += 1;
        Ok(gfid)
    }

    fn visit_file(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        gfid: Gfid,
        blocked: OnBlocked,
    ) -> Result<(), MergeError> {
        let change = |standalone_changes: bool| {
            if standalone_changes {
                Divergence::Changed
            } else {
                Divergence::Unchanged
            }
        };
        let entry = FencedEntry {
            gfid,
            name: change(self.standalone_changes.is_entry_dirty(parent, name)),
            object: change(self.standalone_changes.has_changed(gfid)),
        };
        if (entry.name, entry.object) == (Divergence::Unchanged, Divergence::Unchanged) {
            return Ok(());
        }
        let dentry = Dentry::new(self.survivor_directory(parent, DEPTH_MAX)?, name.clone());
        for _ in 0..ATTEMPTS_MAX {
            match self.merge_file_entry(entry, &dentry, blocked) {
                Ok(EntryOutcome::Blocked) => {
                    self.blocked_files.push((parent, name.clone(), gfid));
                    return Ok(());
                }
                Ok(EntryOutcome::Done) => return Ok(()),
                // Lost a race with a client: look up the entry again.
                Err(MergeError::Survivor(
                    FsError::Exists | FsError::IsDirectory | FsError::Stale | FsError::NotFound,
                )) => {}
                Err(error) => return Err(error),
            }
        }
        Err(self.contended_error(gfid))
    }

    fn merge_file_entry(
        &mut self,
        entry: FencedEntry,
        dentry: &Dentry,
        blocked: OnBlocked,
    ) -> Result<EntryOutcome, MergeError> {
        let existing = self.survivor.lookup(dentry)?;
        let known = self.probe_survivor_object(entry)?;
        let copied_gfid = match self.copied.get(&entry.gfid) {
            Some(copied_gfid) => *copied_gfid,
            None => self.copy_gfid(entry.gfid),
        };
        match decide::action_for_file(
            entry,
            SurvivorEntry::of(existing.as_ref()),
            copied_gfid,
            known,
        ) {
            MergeAction::Skip => {}
            MergeAction::LinkOrRename if self.conflict_directories.contains(&dentry.parent) => {
                let (gfid, temp_dentry) =
                    self.stage_temporary(entry.gfid, Gfid::default(), known)?;
                let gfid = self.ensure_independent_copy(entry.gfid, gfid, &temp_dentry)?;
                let how = RenameMode::RenameNoreplace;
                self.survivor.rename(&temp_dentry, gfid, dentry, how)?;
            }
            MergeAction::LinkOrRename => self.link_or_rename(entry.gfid, dentry)?,
            MergeAction::CopyFile => {
                let (gfid, temp_dentry) =
                    self.stage_temporary(entry.gfid, Gfid::default(), known)?;
                let how = RenameMode::RenameNoreplace;
                self.survivor.rename(&temp_dentry, gfid, dentry, how)?;
                self.finish_copy(entry.gfid, gfid, dentry)?;
            }
            // The fenced replica has the existing object under another name, so it may still be
            // renamed.
            MergeAction::Replace(survivor_object)
                if blocked == OnBlocked::Defer
                    && self.is_other_linked_object(survivor_object, entry.gfid) =>
            {
                return Ok(EntryOutcome::Blocked);
            }
            MergeAction::Replace(_) => {
                if let Some(existing) = existing {
                    self.replace_file(entry.gfid, dentry, &existing, known)?;
                }
            }
            MergeAction::SaveAsConflict(_) if blocked == OnBlocked::Defer => {
                return Ok(EntryOutcome::Blocked);
            }
            MergeAction::SaveAsConflict(survivor_object) => {
                let version = self.version(survivor_object, entry.gfid);
                if self
                    .survivor
                    .lookup(&Dentry::in_versions_dir(version.name()))?
                    .is_none()
                {
                    let (gfid, temp_dentry) =
                        self.stage_temporary(entry.gfid, survivor_object, known)?;
                    let gfid = self.ensure_independent_copy(entry.gfid, gfid, &temp_dentry)?;
                    self.save_as_conflict(version, gfid, &temp_dentry)?;
                }
            }
        }
        Ok(EntryOutcome::Done)
    }

    /// Returns whether the surviving replica of a split-brain has a file with the same gfid as the
    /// fenced replica's file `entry`.
    ///
    /// Also determines whether the merge must copy the file's data. Records the file in
    /// `self.copied` if the surviving replica already has the data, or in `self.differing` if the
    /// contents differ. If the contents compare equal, copies just the file's `fallocate`
    /// preallocation.
    fn probe_survivor_object(&mut self, entry: FencedEntry) -> Result<bool, MergeError> {
        let survivor_object = self.survivor.getattr(entry.gfid)?;
        if self.copied.contains_key(&entry.gfid) || self.differing.contains(&entry.gfid) {
            return Ok(survivor_object.is_some());
        }
        // Check even if the original is gone: an earlier attempt may have replaced all its links.
        let earlier = self.copy_gfid(entry.gfid);
        if self.survivor.getattr(earlier)?.is_some() {
            self.copied.insert(entry.gfid, earlier);
            return Ok(survivor_object.is_some());
        }
        let Some(survivor_object) = survivor_object else {
            return Ok(false);
        };
        if entry.object == Divergence::Unchanged {
            self.copied.insert(entry.gfid, entry.gfid);
        } else if is_identical(
            self.source,
            self.survivor.for_resolution(),
            entry.gfid,
            &survivor_object,
        )? {
            copy_preallocation(self.source, self.survivor, entry.gfid, &survivor_object)?;
            self.copied.insert(entry.gfid, entry.gfid);
        } else {
            self.differing.insert(entry.gfid);
        }
        Ok(true)
    }
}

/// Policy for a survivor directory that occupies the name of a file or of a new directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnBlocked {
    /// Retry at the end of the merge.
    Defer,
    /// Decide now: a file becomes a conflict, and a directory is merged into the existing one.
    Resolve,
}

/// Outcome of merging one directory entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryOutcome {
    Done,
    /// Deferred because the name is still occupied.
    Blocked,
}

/// Converts the result of a merge operation to whether it was applied. Returns `false` if the
/// surviving replica rejected it as conflicting with its own changes or as no longer applicable,
/// and propagates other errors.
fn was_applied(result: Result<(), FsError>) -> Result<bool, MergeError> {
    match result {
        Ok(()) => Ok(true),
        Err(
            FsError::ChangedByBoth
            | FsError::Exists
            | FsError::Invalid
            | FsError::NotEmpty
            | FsError::NotFound
            | FsError::NotDirectory
            | FsError::IsDirectory
            | FsError::Loop
            | FsError::Stale,
        ) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
