//! Applies the fenced replica's standalone changes to the surviving replica.
//!
//! The fenced brick does not change during the merge. Its tree is walked once from the root, so
//! that each directory exists before its contents. Deletions are applied afterwards.

mod bring;
mod look;
mod moves;
mod tidy;

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{EpochRef, Object, ReadDir, RenameMode, SplitWork};

use moves::{Unmoved, Way};

use super::base::{Base, Hands, Place};
use super::decide::{self, Change, Favorite, Held, Mine, Step};
use super::stage::{is_same, reserve_alike, set_directory};
use super::version::PAGE_BYTES;
use crate::brick::{BrickError, HealSource};
use crate::heal::Marks;

/// Maximum number of attempts to merge an entry that keeps changing concurrently. The merge then
/// fails and is retried later.
const ATTEMPTS_MAX: u32 = 8;
/// Maximum directory depth. A deeper tree is treated as corrupt.
const DEPTH_MAX: u32 = 4_096;

/// Reason why a merge was aborted. The merge is retried later and skips completed work.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// A request to the surviving replica failed.
    #[error("request to the surviving replica failed: {0}")]
    Base(#[from] FsError),
    /// The local brick cannot be read.
    #[error(transparent)]
    Side(#[from] BrickError),
    /// The entry at this path kept changing concurrently.
    #[error("cannot merge {0}: it keeps being modified concurrently")]
    Restless(String),
}

/// Statistics of a completed merge.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Report {
    /// Number of files and directory entries copied, created or moved.
    pub brought: u64,
    /// Number of directory entries removed.
    pub removed: u64,
    /// Number of files left in conflict.
    pub conflicts: u64,
}

/// Identifies the standalone period to merge, and the conflict policy.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    /// Brick of the fenced replica.
    pub brick: BrickId,
    /// Epoch that the fenced replica created when it continued standalone.
    pub epoch: EpochRef,
    /// Policy for resolving conflicts automatically.
    pub favorite: Favorite,
}

/// Returns whether an application has the given file open on the fenced replica.
pub type IsOpen<'a> = &'a dyn Fn(Gfid) -> bool;

/// State of one split-brain merge attempt.
pub struct Merger<'a> {
    source: &'a dyn HealSource,
    alone: Marks,
    base: Hands<'a>,
    side: Side,
    is_open: IsOpen<'a>,
    /// Maps each directory of the fenced replica to its counterpart on the survivor.
    directories: HashMap<Gfid, Gfid>,
    /// Maps a survivor directory to the fenced replica's directories of the same name that were
    /// merged into it.
    joined: HashMap<Gfid, Vec<Gfid>>,
    /// Objects that the survivor still has at an entry that the fenced replica removed or reused.
    left: HashMap<Gfid, Place>,
    /// Maps each merged object of the fenced replica to its gfid on the survivor.
    brought: HashMap<Gfid, Gfid>,
    /// Changed objects that differ from the survivor's object with the same gfid.
    unlike: HashSet<Gfid>,
    /// Survivor directories that are conflict versions or inside one. None of the survivor's own
    /// objects may be moved or linked into them.
    kept: HashSet<Gfid>,
    /// Directory renames that could not be applied yet.
    unmoved: Vec<Unmoved>,
    /// New directories whose name on the survivor is still taken by a directory that will be
    /// renamed. Their contents must not be copied into that directory and move with it.
    postponed: Vec<(Gfid, Bytes, Gfid)>,
    /// File entries whose name on the survivor is taken by a directory that may still be removed or
    /// renamed.
    blocked: Vec<(Gfid, Bytes, Gfid)>,
    report: Report,
}

impl<'a> Merger<'a> {
    /// Prepares a split-brain merge from the fenced brick `source` into the surviving replica.
    /// `standalone_changes` is the log of the changes to merge.
    pub fn new(source: &'a dyn HealSource, alone: Marks, base: &'a dyn Base, side: Side) -> Self {
        Merger {
            source,
            alone,
            base: Hands::new(base, SplitWork::SplitMerge),
            side,
            is_open: &|_| false,
            directories: HashMap::from([(Gfid::ROOT, Gfid::ROOT)]),
            joined: HashMap::new(),
            left: HashMap::new(),
            brought: HashMap::new(),
            unlike: HashSet::new(),
            kept: HashSet::new(),
            unmoved: Vec::new(),
            postponed: Vec::new(),
            blocked: Vec::new(),
            report: Report::default(),
        }
    }

    /// Sets the predicate for files that applications have open on the fenced replica. The merge
    /// overwrites such files in place where possible, so that their handles stay valid on the
    /// surviving replica.
    pub fn with_open(self, is_open: IsOpen<'a>) -> Self {
        Merger { is_open, ..self }
    }

    /// Applies all standalone changes of the fenced replica to the surviving replica and returns
    /// statistics.
    ///
    /// # Errors
    /// Returns the reason why the merge was aborted. It is safe to run it again.
    pub fn run(mut self) -> Result<Report, MergeError> {
        if self.alone.is_empty() {
            return Ok(self.report);
        }
        self.base.ensure_versions()?;
        self.clear_unfinished()?;
        self.find_kept()?;
        self.find_what_was_left()?;
        if self.alone.has_changed(Gfid::ROOT) {
            self.bring_directory(Gfid::ROOT, Gfid::ROOT)?;
        }
        self.walk_from(Gfid::ROOT)?;
        loop {
            // Remove temporary names first: they would inflate the link counts checked below.
            self.clear_unfinished()?;
            self.remove()?;
            self.move_the_rest()?;
            let postponed = std::mem::take(&mut self.postponed);
            if postponed.is_empty() {
                break;
            }
            // Final attempt: a survivor directory that is still in the way stays.
            for (parent, name, gfid) in postponed {
                self.visit_directory(parent, &name, gfid, Blocked::Keep)?;
                self.walk_from(gfid)?;
            }
        }
        for (parent, name, gfid) in std::mem::take(&mut self.blocked) {
            self.visit_file(parent, &name, gfid, Blocked::Keep)?;
        }
        // Apply the deletions that were blocked by these files.
        self.clear_unfinished()?;
        self.remove()?;
        self.clear_unfinished()?;
        self.base.remove_empty_versions()?;
        Ok(self.report)
    }

    /// Records the objects that the surviving replica still has at entries that the fenced replica
    /// removed or reused. The fenced replica may have renamed those objects.
    fn find_what_was_left(&mut self) -> Result<(), MergeError> {
        for (parent, name) in self.alone.all_names() {
            let place = Place::new(parent, name);
            let there = self.base.lookup(&place)?.and_then(|object| object.gfid);
            if let Some(gfid) = there
                && self.at_side(parent, &place.name)?.and_then(|it| it.gfid) != Some(gfid)
            {
                self.left.insert(gfid, place);
            }
        }
        Ok(())
    }

    fn walk_from(&mut self, top: Gfid) -> Result<(), MergeError> {
        let mut directories = vec![top];
        while let Some(directory) = directories.pop() {
            self.walk(directory, &mut directories)?;
        }
        Ok(())
    }

    fn walk(&mut self, directory: Gfid, below: &mut Vec<Gfid>) -> Result<(), MergeError> {
        let mut page = ReadDir {
            gfid: Some(directory),
            max_bytes: PAGE_BYTES,
            ..Default::default()
        };
        loop {
            let listed = self.source.read_dir(&page)?;
            for entry in &listed.entries {
                let Some(gfid) = entry.gfid.filter(|gfid| *gfid != Gfid::SPLIT) else {
                    continue;
                };
                if entry.r#type << 12 == libc::S_IFDIR {
                    let come_back = Blocked::ComeBack;
                    match self.visit_directory(directory, &entry.name, gfid, come_back)? {
                        Settled::Done => below.push(gfid),
                        Settled::Blocked => {
                            self.postponed.push((directory, entry.name.clone(), gfid));
                        }
                    }
                } else {
                    self.visit_file(directory, &entry.name, gfid, Blocked::ComeBack)?;
                }
            }
            let Some(last) = listed.entries.last().filter(|_| !listed.end) else {
                return Ok(());
            };
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
    }

    fn visit_directory(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        gfid: Gfid,
        blocked: Blocked,
    ) -> Result<Settled, MergeError> {
        if self.alone.has_name(parent, name) {
            if let Some(from) = self.left.get(&gfid).cloned() {
                let to = Place::new(self.directory(parent, DEPTH_MAX)?, name.clone());
                let free = !self.kept.contains(&to.parent);
                if free && !self.move_directory(&from, gfid, &to)? {
                    self.unmoved.push(Unmoved::new(from, gfid, to));
                }
            }
            if blocked == Blocked::ComeBack && self.waits_for_its_place(parent, name, gfid)? {
                return Ok(Settled::Blocked);
            }
            self.directory(gfid, DEPTH_MAX)?;
        }
        if self.alone.has_changed(gfid) {
            let there = self.directory(gfid, DEPTH_MAX)?;
            self.bring_directory(gfid, there)?;
        }
        Ok(Settled::Done)
    }

    /// Copies the owner, mode and xattrs of the fenced replica's directory `gfid` to its
    /// counterpart on the surviving replica, unless the survivor changed them too.
    fn bring_directory(&self, gfid: Gfid, there: Gfid) -> Result<(), MergeError> {
        match set_directory(self.source, self.base, gfid, there) {
            Err(MergeError::Base(FsError::ChangedByBoth)) => Ok(()),
            done => done,
        }
    }

    /// Returns the surviving replica's counterpart of the fenced replica's directory `gfid`: the
    /// same directory, an existing one of the same name to merge into, or a newly created one.
    /// `depth` bounds the recursion through missing ancestors.
    fn directory(&mut self, gfid: Gfid, depth: u32) -> Result<Gfid, MergeError> {
        if let Some(known) = self.directories.get(&gfid) {
            return Ok(*known);
        }
        let there = self.base.object(gfid)?;
        let found = if there.is_some_and(|it| is_directory(&it)) {
            gfid
        } else {
            self.make_directory(gfid, depth)?
        };
        self.directories.insert(gfid, found);
        Ok(found)
    }

    fn make_directory(&mut self, gfid: Gfid, depth: u32) -> Result<Gfid, MergeError> {
        let depth = depth.checked_sub(1).ok_or(FsError::Loop)?;
        let parent = self.source.parent_of_dir(gfid)?;
        let name = self.name_of(parent, gfid)?;
        let place = Place::new(self.directory(parent, depth)?, name);
        let object = self.source.object(gfid)?;
        for _ in 0..ATTEMPTS_MAX {
            match Held::of(self.base.lookup(&place)?.as_ref()) {
                Held::Directory(there)
                    if self.give_way(&place, there, gfid, depth)? == Way::Free => {}
                Held::Directory(there) => {
                    self.joined.entry(there).or_default().push(gfid);
                    return Ok(there);
                }
                Held::Nothing => match self.base.make(&place, gfid, &object, &Bytes::new()) {
                    Ok(()) => {
                        self.report.brought += 1;
                        if self.kept.contains(&place.parent) {
                            self.kept.insert(gfid);
                        }
                        set_directory(self.source, self.base.deciding(), gfid, gfid)?;
                        return Ok(gfid);
                    }
                    Err(FsError::Exists) => {}
                    Err(error) => return Err(error.into()),
                },
                // The fenced replica replaced a file with this directory.
                Held::File(there) => {
                    if !refusable(self.base.unlink(&place, there))? {
                        return self.keep_directory(gfid, there, &object);
                    }
                }
            }
        }
        Err(self.restless(gfid))
    }

    /// Creates the fenced replica's directory `gfid` as a conflict version in `/.split-brain`,
    /// because the surviving replica has a file under the same name. Returns the gfid of the
    /// directory that will receive its contents.
    fn keep_directory(
        &mut self,
        gfid: Gfid,
        there: Gfid,
        object: &Object,
    ) -> Result<Gfid, MergeError> {
        let version = self.version(there, gfid);
        let place = Place::version(version.name());
        if let Some(found) = self.base.lookup(&place)?.and_then(|found| found.gfid) {
            return Ok(found);
        }
        self.kept.insert(gfid);
        self.base.make(&place, gfid, object, &Bytes::new())?;
        self.say_path(gfid, gfid)?;
        self.report.conflicts += 1;
        Ok(gfid)
    }

    fn visit_file(
        &mut self,
        parent: Gfid,
        name: &Bytes,
        gfid: Gfid,
        blocked: Blocked,
    ) -> Result<(), MergeError> {
        let change = |alone: bool| if alone { Change::Alone } else { Change::Common };
        let mine = Mine {
            gfid,
            name: change(self.alone.has_name(parent, name)),
            object: change(self.alone.has_changed(gfid)),
        };
        if (mine.name, mine.object) == (Change::Common, Change::Common) {
            return Ok(());
        }
        let place = Place::new(self.directory(parent, DEPTH_MAX)?, name.clone());
        for _ in 0..ATTEMPTS_MAX {
            match self.settle(mine, &place, blocked) {
                Ok(Settled::Blocked) => {
                    self.blocked.push((parent, name.clone(), gfid));
                    return Ok(());
                }
                Ok(Settled::Done) => return Ok(()),
                // Lost a race with a client: look up the entry again.
                Err(MergeError::Base(
                    FsError::Exists | FsError::IsDirectory | FsError::Stale | FsError::NotFound,
                )) => {}
                Err(error) => return Err(error),
            }
        }
        Err(self.restless(gfid))
    }

    fn settle(
        &mut self,
        mine: Mine,
        place: &Place,
        blocked: Blocked,
    ) -> Result<Settled, MergeError> {
        let held = self.base.lookup(place)?;
        let known = self.find_brought(mine)?;
        let brought = match self.brought.get(&mine.gfid) {
            Some(brought) => *brought,
            None => self.id_of(mine.gfid),
        };
        match decide::file(mine, Held::of(held.as_ref()), brought, known) {
            Step::Nothing => {}
            Step::Name if self.kept.contains(&place.parent) => {
                let (gfid, part) = self.part(mine.gfid, Gfid::default(), known)?;
                let gfid = self.own_copy(mine.gfid, gfid, &part)?;
                let how = RenameMode::RenameNoreplace;
                self.base.rename(&part, gfid, place, how)?;
            }
            Step::Name => self.name(mine.gfid, place)?,
            Step::Bring => {
                let (gfid, part) = self.part(mine.gfid, Gfid::default(), known)?;
                let how = RenameMode::RenameNoreplace;
                self.base.rename(&part, gfid, place, how)?;
                self.now_brought(mine.gfid, gfid, place)?;
            }
            // The fenced replica has the existing object under another name, so it may still be
            // renamed.
            Step::Replace(there)
                if blocked == Blocked::ComeBack && self.is_elsewhere(there, mine.gfid) =>
            {
                return Ok(Settled::Blocked);
            }
            Step::Replace(_) => {
                if let Some(held) = held {
                    self.replace(mine.gfid, place, &held, known)?;
                }
            }
            Step::Keep(_) if blocked == Blocked::ComeBack => return Ok(Settled::Blocked),
            Step::Keep(there) => {
                let version = self.version(there, mine.gfid);
                if self.base.lookup(&Place::version(version.name()))?.is_none() {
                    let (gfid, part) = self.part(mine.gfid, there, known)?;
                    let gfid = self.own_copy(mine.gfid, gfid, &part)?;
                    self.keep(version, gfid, &part)?;
                }
            }
        }
        Ok(Settled::Done)
    }

    /// Returns whether the surviving replica has an object with the gfid of the fenced replica's
    /// `entry`. Also records whether the object needs no copy, because it is identical there or an
    /// earlier attempt already copied it.
    fn find_brought(&mut self, mine: Mine) -> Result<bool, MergeError> {
        let there = self.base.object(mine.gfid)?;
        if self.brought.contains_key(&mine.gfid) || self.unlike.contains(&mine.gfid) {
            return Ok(there.is_some());
        }
        // Check even if the original is gone: an earlier attempt may have replaced all its links.
        let earlier = self.id_of(mine.gfid);
        if self.base.object(earlier)?.is_some() {
            self.brought.insert(mine.gfid, earlier);
            return Ok(there.is_some());
        }
        let Some(there) = there else {
            return Ok(false);
        };
        if mine.object == Change::Common {
            self.brought.insert(mine.gfid, mine.gfid);
        } else if is_same(self.source, self.base.deciding(), mine.gfid, &there)? {
            reserve_alike(self.source, self.base, mine.gfid, &there)?;
            self.brought.insert(mine.gfid, mine.gfid);
        } else {
            self.unlike.insert(mine.gfid);
        }
        Ok(true)
    }
}

/// Policy for a survivor directory that occupies the name of a file or of a new directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocked {
    /// Retry at the end of the merge.
    ComeBack,
    /// Decide now: a file becomes a conflict, and a directory is merged into the existing one.
    Keep,
}

/// Outcome of merging one directory entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Settled {
    Done,
    /// Deferred because the name is still occupied.
    Blocked,
}

/// Converts the result of a merge operation to whether it was applied. Returns `false` if the
/// surviving replica rejected it as conflicting with its own changes or as no longer applicable,
/// and propagates other errors.
fn refusable(done: Result<(), FsError>) -> Result<bool, MergeError> {
    match done {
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

fn is_directory(object: &Object) -> bool {
    object.mode & libc::S_IFMT == libc::S_IFDIR
}
