//! Chooses the objects that a rebalance or a drain migrates, and groups them into batches.
//!
//! One walk lists the directories in post-order, so that any run of them consists of whole subtrees
//! and needs few pointers. Large files are listed apart: one pointer then moves many bytes.

pub mod spill;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::plan::{is_internal, pointer_dir_of};
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, ReadDir};

use super::migration::{BATCH_BYTES_MAX, BATCH_OBJECTS_MAX, SMALL_FILE_BYTES, Unit, list_records};
use super::{each_entry, each_object};
use crate::Distributor;

/// Maximum number of objects that one walk collects in each of its lists.
const CANDIDATES_MAX: usize = 1 << 16;
/// A rebalance moves files of this size before it moves directories.
const LARGE_FILE_BYTES: u64 = 1 << 20;
/// A file that exceeds every target's share must leave this fraction (1/N) of [`Target::gap_bytes`].
/// Otherwise it would only swap the levels of two sets, and might migrate back.
const GAP_MARGIN_DIVISOR: u64 = 8;
/// The disk space of a pointer.
const POINTER_BYTES: u64 = 4096;

/// An amount of disk space.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Amount {
    /// Allocated bytes.
    pub bytes: u64,
    /// Inodes.
    pub objects: u64,
}

impl Amount {
    fn of(object: &Object) -> Self {
        Amount {
            bytes: object.blocks.saturating_mul(512),
            // A directory's handle is an inode too.
            objects: 1 + u64::from(object.is_dir()),
        }
    }

    /// Adds the bytes and inodes of `other` to this amount.
    pub fn add(&mut self, other: Amount) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.objects = self.objects.saturating_add(other.objects);
    }

    fn subtract(&mut self, other: Amount) {
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.objects = self.objects.saturating_sub(other.objects);
    }

    /// Returns whether this is at most `room`, both in bytes and in inodes.
    pub fn fits_in(self, room: Amount) -> bool {
        self.bytes <= room.bytes && self.objects <= room.objects
    }
}

/// A set that should receive objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The set.
    pub set: SetIndex,
    /// How much it should get.
    pub wanted: Amount,
    /// By how much the last directory may exceed that.
    pub slack: Amount,
    /// The bytes that would make it as full as this set is, or this set as empty as it is, whichever
    /// is less. Migrating fewer bytes leaves both sets between their present levels.
    pub gap_bytes: u64,
    /// Its free space.
    pub room: Amount,
}

/// What the other sets should receive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The sets.
    pub targets: Vec<Target>,
    /// The volume's capacity per inode. Larger objects migrate to even out bytes, and smaller ones to
    /// even out inodes. So neither undoes the other.
    pub bytes_per_inode: u64,
}

/// What a walk looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Files of at least this many allocated bytes, because clients may not follow directories.
    Files(u64),
    /// The same, and directories with their files of any size.
    Trees(u64),
    /// Everything.
    Drain,
}

/// A non-directory that migrates as a unit of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct File {
    amount: Amount,
    size: u64,
    links: u32,
    unit: Unit,
}

/// A directory with its entries, or one file without a local directory.
#[derive(Default)]
struct Group {
    /// The directory and the amount that accompanies it. `None` until its files have left.
    directory: Option<(Unit, Amount)>,
    files: Vec<File>,
    total: Amount,
}

/// The result of a walk.
#[derive(Default)]
pub struct Survey {
    /// Everything that the walk has seen.
    pub total: Amount,
    groups: Vec<Group>,
    grouped: usize,
    largest: BinaryHeap<Reverse<File>>,
    /// The regular files that are collected in `watched_files` instead.
    watched: HashSet<Gfid>,
    watched_files: Vec<File>,
    /// The links of files that have several.
    links: BTreeMap<Gfid, Vec<(Gfid, Bytes)>>,
}

/// The objects of one migration.
#[derive(Debug)]
pub struct Work {
    /// The target set.
    pub to: SetIndex,
    /// The objects.
    pub units: Vec<Unit>,
    /// Their size, with the files of directories.
    pub amount: Amount,
}

/// The migrations of one round.
#[derive(Debug, Default)]
pub struct Selection {
    /// These may run concurrently.
    pub files: Vec<Work>,
    /// These run afterwards, in sequence.
    pub directories: Vec<Work>,
}

impl Selection {
    /// Returns whether no object has been selected for migration.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.directories.is_empty()
    }
}

/// A directory whose subdirectories the walk has yet to finish.
enum Visit {
    Enter(Unit),
    Leave(Unit),
}

/// Walks this replica set's tree and returns the candidates for migration that suit `goal`. Returns
/// `None` if `is_wanted` becomes false, which cancels the walk.
///
/// # Errors
/// Any error from the brick.
pub fn survey(
    set: &Distributor,
    goal: Goal,
    is_wanted: impl Fn() -> bool,
) -> Result<Option<Survey>, BrickError> {
    continue_survey(Survey::default(), set, goal, is_wanted)
}

/// Walks this replica set's tree, adds the candidates for migration to `survey`, and returns it.
/// Also adds unlinked files, in a drain or if `survey` watches them. Returns `None` once
/// `is_wanted` is false.
fn continue_survey(
    mut survey: Survey,
    set: &Distributor,
    goal: Goal,
    is_wanted: impl Fn() -> bool,
) -> Result<Option<Survey>, BrickError> {
    let has_root = set
        .layout()
        .is_some_and(|it| it.home_of(Gfid::ROOT) == set.index());
    let tops = has_root
        .then_some(Gfid::ROOT)
        .into_iter()
        .chain(LinkDir::all().map(LinkDir::gfid));
    let unlinked = |object| Unit {
        object,
        links: Vec::new(),
    };
    let mut visits: Vec<Visit> = tops.map(unlinked).map(Visit::Enter).collect();
    while let Some(visit) = visits.pop() {
        if !is_wanted() {
            return Ok(None);
        }
        match visit {
            Visit::Leave(directory) => survey.add_directory(set, goal, directory)?,
            Visit::Enter(directory) => {
                let parent = directory.object;
                visits.push(Visit::Leave(directory));
                let page = ReadDir {
                    gfid: Some(parent),
                    ..ReadDir::default()
                };
                each_entry(set, page, |entry| {
                    let object = entry.gfid.filter(|it| !it.is_in_every_set());
                    if let Some(object) = object.filter(|_| entry.is_dir()) {
                        let links = vec![(parent, entry.name)];
                        visits.push(Visit::Enter(Unit { object, links }));
                    }
                })?;
            }
        }
    }
    if goal == Goal::Drain || !survey.watched.is_empty() {
        let mut orphans = set.store().orphans()?;
        orphans
            .retain(|it| !is_internal(*it) && (goal == Goal::Drain || survey.watched.contains(it)));
        for object in orphans
            .into_iter()
            .filter_map(|it| set.store().object(it).ok())
            .filter(|it| !it.is_dir())
        {
            let file = survey.add_file(goal, &object, None);
            file.into_iter().for_each(|file| survey.add_single(file));
        }
    }
    Ok(Some(survey))
}

/// Returns whether this replica set holds nothing that the volume needs: no object, and no record
/// of an unfinished cross-set operation.
///
/// # Errors
/// Any error from the brick.
pub fn is_empty(set: &Distributor) -> Result<bool, BrickError> {
    // This waits for arrivals that were planned before the drain began.
    let mut arrivals = Keys::none();
    for dir in LinkDir::all() {
        arrivals.add(Key::Object(dir.gfid()), Mode::Remove);
    }
    arrivals.add(Key::Object(Gfid::MIGRATIONS), Mode::Remove);
    drop(set.lock_keys(arrivals));
    let has_root = set
        .layout()
        .is_none_or(|it| it.home_of(Gfid::ROOT) == set.index());
    let mut is_empty = !has_root && list_records(set)?.is_empty();
    set.store().each_handle(&|_| true, &mut |gfid| {
        let is_container = || set.store().object(gfid).is_ok_and(|it| it.is_dir());
        // A crash in the middle of a mkdir or an rmdir leaves the handle of a directory that does not exist.
        let is_stale = || {
            !mortar_sys::is_planted("count-stale-handles")
                && set
                    .store()
                    .object(gfid)
                    .is_err_and(|it| it.fs_error() == FsError::Stale)
        };
        is_empty &= gfid == Gfid::ROOT || is_internal(gfid) && is_container() || is_stale();
        is_empty
    })?;
    Ok(is_empty && set.is_current())
}

impl Survey {
    fn add_directory(
        &mut self,
        set: &Distributor,
        goal: Goal,
        directory: Unit,
    ) -> Result<(), BrickError> {
        let (parent, mut group, mut small) = (directory.object, Group::default(), Vec::new());
        let is_top = directory.links.is_empty();
        let mut is_complete = true;
        each_object(set, parent, |name, object| {
            let file =
                (!object.is_dir()).then(|| self.add_file(goal, &object, Some((parent, name))));
            let Some(file) = file.flatten() else { return };
            group.total.add(file.amount);
            if is_top {
                // Otherwise its pointer would take as many inodes as the file.
                if goal == Goal::Drain || parent.is_link_dir() {
                    self.add_single(file);
                }
            } else if self.grouped + group.files.len() + small.len() >= CANDIDATES_MAX {
                is_complete = false;
            } else if file.links == 1 && file.size <= SMALL_FILE_BYTES {
                small.push(file);
            } else {
                group.files.push(file);
            }
        })?;
        if parent.is_link_dir() {
            return Ok(());
        }
        let mut own = set
            .store()
            .object(parent)
            .map_or_else(|_| Amount::default(), |it| Amount::of(&it));
        let page = ReadDir {
            gfid: Some(pointer_dir_of(parent)),
            ..ReadDir::default()
        };
        each_entry(set, page, |_| {
            own.add(Amount {
                bytes: POINTER_BYTES,
                objects: 1,
            })
        })?;
        self.total.add(own);
        if is_top {
            group.total = Amount::default();
        }
        group.total.add(own);
        let mut accompanying = Amount::default();
        for file in small {
            let mut more = accompanying;
            more.add(file.amount);
            match more.fits_in(BATCH) {
                true => accompanying = more,
                false => group.files.push(file),
            }
        }
        own.add(accompanying);
        group.directory = is_complete.then_some((directory, own));
        let is_wanted = goal == Goal::Drain || matches!(goal, Goal::Trees(_)) && !is_top;
        if is_wanted && self.grouped < CANDIDATES_MAX {
            self.grouped += 1 + group.files.len();
            self.groups.push(group);
        }
        Ok(())
    }

    /// Records the non-directory `object`, found at the entry `link`, and keeps it as a migration
    /// candidate if it suits `goal`. Returns the file, or `None` if it was seen before or too many
    /// files with several links are already recorded.
    fn add_file(
        &mut self,
        goal: Goal,
        object: &Object,
        link: Option<(Gfid, Bytes)>,
    ) -> Option<File> {
        let (gfid, amount) = (object.gfid?, Amount::of(object));
        if object.nlink > 1 {
            if let Some(links) = self.links.get_mut(&gfid) {
                links.extend(link);
                return None;
            }
            if self.links.len() >= CANDIDATES_MAX {
                return None;
            }
            self.links.insert(gfid, Vec::from_iter(link.clone()));
        }
        self.total.add(amount);
        let file = File {
            amount,
            size: object.size,
            links: object.nlink,
            unit: Unit {
                object: gfid,
                links: Vec::from_iter(link),
            },
        };
        if object.is_file() && self.watched.contains(&gfid) {
            self.watched_files.push(file.clone());
        } else if let Goal::Files(bytes_min) | Goal::Trees(bytes_min) = goal
            && amount.bytes >= bytes_min
            && object.is_file()
        {
            self.largest.push(Reverse(file.clone()));
            if self.largest.len() > CANDIDATES_MAX {
                self.largest.pop();
            }
        }
        Some(file)
    }

    fn add_single(&mut self, file: File) {
        if self.grouped < CANDIDATES_MAX {
            self.grouped += 1;
            let (total, files) = (file.amount, vec![file]);
            self.groups.push(Group {
                directory: None,
                files,
                total,
            });
        }
    }

    /// Chooses which of the objects found by the tree walk migrate to which replica set, for
    /// `goal`. `demand` says how much each target set should receive. Objects in `stuck` are
    /// skipped.
    pub fn select(self, goal: Goal, demand: Demand, stuck: &HashSet<Gfid>) -> Selection {
        let mut selector = Selector {
            targets: demand.targets,
            links: self.links,
            taken: stuck.clone(),
            selection: Selection::default(),
        };
        let mut groups = self.groups;
        groups.retain(|it| {
            it.directory
                .as_ref()
                .is_none_or(|(unit, _)| !stuck.contains(&unit.object))
        });
        let fits = |it: &Target, total: Amount| {
            let mut limit = it.wanted;
            limit.add(it.slack);
            let bytes = it.wanted.bytes > 0 && total.bytes <= limit.bytes;
            (
                bytes,
                it.wanted.objects > 0 && total.objects <= limit.objects,
            )
        };
        groups.retain_mut(|group| {
            let is_assigned = selector.offer_group(group, |it, total| match goal {
                Goal::Drain => total.bytes <= it.wanted.bytes,
                Goal::Files(_) | Goal::Trees(_) => fits(it, total) == (true, true),
            });
            if !is_assigned && goal == Goal::Drain {
                selector.split_group(group);
            }
            !is_assigned && goal != Goal::Drain
        });
        let largest = self
            .largest
            .into_sorted_vec()
            .into_iter()
            .map(|Reverse(file)| file);
        let (large, others): (Vec<File>, Vec<File>) =
            largest.partition(|it| it.amount.bytes >= LARGE_FILE_BYTES);
        let oversized = selector.best_oversized(large.iter().chain(&others));
        large.into_iter().for_each(|file| selector.offer_file(file));
        for group in &mut groups {
            selector.offer_group(group, |it, total| {
                match total.bytes >= total.objects.saturating_mul(demand.bytes_per_inode) {
                    true => fits(it, total).0,
                    false => fits(it, total).1,
                }
            });
        }
        others
            .into_iter()
            .for_each(|file| selector.offer_file(file));
        // One file at most, because it changes the levels that the next choice depends on.
        if let Some((at, file)) = oversized.filter(|_| selector.selection.is_empty()) {
            selector.assign_file(at, file);
        }
        selector.selection
    }
}

/// The most that one batch holds.
const BATCH: Amount = Amount {
    bytes: BATCH_BYTES_MAX,
    objects: BATCH_OBJECTS_MAX,
};

struct Selector {
    targets: Vec<Target>,
    links: BTreeMap<Gfid, Vec<(Gfid, Bytes)>>,
    /// The files that are assigned, and the directories whose small files are.
    taken: HashSet<Gfid>,
    selection: Selection,
}

impl Selector {
    /// Selects `file` for migration on its own, if a target replica set should still receive that
    /// many bytes.
    fn offer_file(&mut self, file: File) {
        let accompanies = file.size <= SMALL_FILE_BYTES
            && file.links == 1
            && file
                .unit
                .links
                .iter()
                .any(|(parent, _)| self.taken.contains(parent));
        let fits =
            |it: &Target| file.amount.bytes <= it.wanted.bytes && file.amount.fits_in(it.room);
        let fitting = (0..self.targets.len()).filter(|at| fits(&self.targets[*at]));
        if let Some(at) = fitting
            .max_by_key(|at| self.targets[*at].wanted.bytes)
            .filter(|_| !accompanies)
        {
            self.assign_file(at, file);
        }
    }

    /// Returns the index of the target set and the one of `files` whose migration would best
    /// balance the sets' usage, even if the file is larger than the amount planned for that target.
    /// Returns `None` if no file would help.
    fn best_oversized<'a>(&self, files: impl Iterator<Item = &'a File>) -> Option<(usize, File)> {
        let gain = |file: &File, target: &Target| {
            let (bytes, gap) = (file.amount.bytes, target.gap_bytes);
            let helps = target.wanted.bytes > 0
                && (1..=gap - gap / GAP_MARGIN_DIVISOR).contains(&bytes)
                && file.amount.fits_in(target.room);
            // The decrease in the sum of the squared surpluses.
            helps.then(|| u128::from(bytes) * u128::from(gap - bytes))
        };
        let files = files.filter(|it| !self.taken.contains(&it.unit.object));
        let pairs = files.flat_map(|file| (0..self.targets.len()).map(move |at| (at, file)));
        let gains = pairs.filter_map(|(at, file)| Some((gain(file, &self.targets[at])?, at, file)));
        gains
            .max_by_key(|it| it.0)
            .map(|(_, at, file)| (at, file.clone()))
    }

    /// Assigns all objects of `group` to the first target set that has space for them and for which
    /// `wants` accepts their total size. Returns whether there is such a target.
    fn offer_group(&mut self, group: &mut Group, wants: impl Fn(&Target, Amount) -> bool) -> bool {
        for file in group
            .files
            .extract_if(.., |it| self.taken.contains(&it.unit.object))
        {
            group.total.subtract(file.amount);
        }
        let total = group.total;
        let whole = self
            .targets
            .iter()
            .position(|it| wants(it, total) && total.fits_in(it.room));
        if whole.is_some() {
            self.assign_group(group, |_, _| whole);
        }
        whole.is_some()
    }

    /// Assigns the objects of `group` separately, each to the target set that has space for it and
    /// should still receive the most bytes.
    fn split_group(&mut self, group: &mut Group) {
        self.assign_group(group, |targets, amount| {
            let fitting = (0..targets.len()).filter(|at| amount.fits_in(targets[*at].room));
            fitting.max_by_key(|at| targets[*at].wanted.bytes)
        });
    }

    fn assign_group(
        &mut self,
        group: &mut Group,
        choose: impl Fn(&[Target], Amount) -> Option<usize>,
    ) {
        for file in group.files.drain(..) {
            if let Some(at) = choose(&self.targets, file.amount) {
                self.assign_file(at, file);
            }
        }
        if let Some((unit, amount)) = group.directory.take()
            && let Some(at) = choose(&self.targets, amount)
        {
            self.taken.insert(unit.object);
            let to = self.charge(at, amount);
            append(&mut self.selection.directories, to, unit, amount);
        }
    }

    fn assign_file(&mut self, at: usize, mut file: File) {
        if self.taken.insert(file.unit.object) {
            file.unit.links = self
                .links
                .remove(&file.unit.object)
                .unwrap_or(file.unit.links);
            let to = self.charge(at, file.amount);
            // Each link costs as much of the cutover as a file.
            let objects = u64::from(file.links.max(1));
            let objects = if file.size > SMALL_FILE_BYTES {
                objects.max(BATCH.objects)
            } else {
                objects
            };
            append(
                &mut self.selection.files,
                to,
                file.unit,
                Amount {
                    objects,
                    ..file.amount
                },
            );
        }
    }

    fn charge(&mut self, at: usize, amount: Amount) -> SetIndex {
        let target = &mut self.targets[at];
        target.wanted.subtract(amount);
        target.room.subtract(amount);
        target.set
    }
}

/// Adds `unit`, of the size `amount`, to the last migration batch for the replica set `to` if it
/// fits, and otherwise to a new one.
fn append(batches: &mut Vec<Work>, to: SetIndex, unit: Unit, amount: Amount) {
    let last = batches.iter_mut().rev().find(|it| it.to == to);
    if let Some(last) = last {
        let mut together = last.amount;
        together.add(amount);
        if together.fits_in(BATCH) {
            last.amount = together;
            return last.units.push(unit);
        }
    }
    batches.push(Work {
        to,
        units: vec![unit],
        amount,
    });
}
