//! Lists the differences between two snapshots of one volume.
//!
//! Only the objects with a saved state between the two can differ. Their directories tell which
//! entries were added and removed, and an object with one of each was renamed. [`paths`] then turns
//! the directories into paths, and finds the names of the files that were changed in place.

mod paths;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{Difference, DifferenceKind};
use mortar_proto::data::{DirEntry, HealObjectStep, Object};
use mortar_proto::registry::Snapshot;
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};

use self::paths::Paths;
use super::changes::CHANGED_MAX;
use super::snapshot::SnapshotTree;
use super::{Node, Tree, is_internal};

/// A directory entry: the directory, and the name in it.
type Place = (Gfid, Bytes);

/// Why two snapshots could not be compared.
#[derive(Debug)]
pub enum DiffError {
    /// More than [`CHANGED_MAX`] objects differ.
    TooLarge,
    /// A read has failed.
    Read(FsError),
}

impl From<FsError> for DiffError {
    fn from(error: FsError) -> Self {
        DiffError::Read(error)
    }
}

/// The entries of one object that only one of the snapshots has.
#[derive(Default)]
struct Moves {
    /// The file type, as in `d_type`.
    file_type: u32,
    /// The entries that only the older snapshot has, and those that only the newer one has.
    places: [Vec<Place>; 2],
}

struct Comparison<'a> {
    /// The older and the newer snapshot.
    trees: [SnapshotTree; 2],
    moves: BTreeMap<Gfid, Moves>,
    /// The objects whose content or attributes differ, as they are in the newer snapshot.
    changed: Vec<(Node, Object)>,
    is_cancelled: &'a AtomicBool,
}

impl Tree {
    /// Returns what differs between the snapshots `older` and `newer`, sorted by path. Both must
    /// cover the same directory, at which the paths begin. Fails with EINTR once `is_cancelled`.
    pub fn diff(
        &self,
        [older, newer]: [&Snapshot; 2],
        is_cancelled: &AtomicBool,
    ) -> Result<Vec<Difference>, DiffError> {
        let stored = [older, newer].map(|it| Snapshot {
            number: it.folder().number,
            id: it.folder().id,
            ..it.clone()
        });
        let candidates = self.changed_between(&stored[0], Some(&stored[1]), CHANGED_MAX)?;
        let mut comparison = Comparison {
            trees: [older, newer].map(|it| SnapshotTree::new(self.clone(), it)),
            moves: BTreeMap::new(),
            changed: Vec::new(),
            is_cancelled,
        };
        let mut candidates = candidates.ok_or(DiffError::TooLarge)?;
        // A directory snapshot does not always save its top.
        candidates.entry(older.root()).or_default();
        for (gfid, home) in candidates {
            if gfid == Gfid::ROOT || !is_internal(gfid) {
                comparison.compare(Node::at(gfid, home))?;
            }
        }
        let paths = stored
            .each_ref()
            .map(|it| Paths::new(self, it, is_cancelled));
        Ok(comparison.conclude(paths)?)
    }
}

/// Returns the attributes of `node` in `tree`, or `None` if that snapshot lacks the object.
fn header_in(tree: &SnapshotTree, node: &mut Node) -> Result<Option<HealObjectStep>, FsError> {
    match tree.header(node) {
        // EACCES: it is outside the snapshot's directory.
        Err(FsError::Stale | FsError::Access) => Ok(None),
        header => header.map(Some),
    }
}

/// Returns all entries of `directory` in `tree`, by name.
fn listing(tree: &SnapshotTree, directory: Node) -> Result<BTreeMap<Bytes, DirEntry>, FsError> {
    let mut all = BTreeMap::new();
    tree.each_entry(directory, |entry, _| {
        all.insert(entry.name.clone(), entry.clone());
        Ok(())
    })?;
    Ok(all)
}

impl Comparison<'_> {
    fn check_bounds(&self) -> Result<(), DiffError> {
        match (self.is_cancelled.load(Relaxed), self.moves.len()) {
            (true, _) => Err(FsError::Interrupted.into()),
            (false, 0..=CHANGED_MAX) => Ok(()),
            (false, _) => Err(DiffError::TooLarge),
        }
    }

    /// Compares the two states of `node`. An object that only one snapshot has is left to the
    /// comparison of its directory.
    fn compare(&mut self, mut node: Node) -> Result<(), DiffError> {
        self.check_bounds()?;
        let Some(new) = header_in(&self.trees[1], &mut node)? else {
            return Ok(());
        };
        let Some(old) = header_in(&self.trees[0], &mut node)? else {
            return Ok(());
        };
        let objects = [&old, &new].map(|it| it.object.unwrap_or_default());
        if has_other_attributes(&old, &new) || self.has_other_data(node, objects)? {
            self.changed.push((node, objects[1]));
        }
        match objects[1].is_dir() {
            true => self.compare_entries(node, objects[0].born == objects[1].born),
            false => Ok(()),
        }
    }

    /// Returns whether the data of `node` differs although its size and mtime do not.
    fn has_other_data(&self, mut node: Node, [old, new]: [Object; 2]) -> Result<bool, FsError> {
        let is_same_inode = old.born == new.born;
        if !new.is_file() || is_same_inode && old.data_counter == new.data_counter {
            return Ok(false);
        }
        for start in (0..new.size).step_by(SEARCH_BYTES as usize) {
            let all = (start..new.size.min(start + SEARCH_BYTES)).step_by(BLOCK_BYTES as usize);
            let blocks = match is_same_inode {
                true => self.trees[0].changes(&mut node, start)?.unwrap_or_default(),
                false => all.collect(),
            };
            for offset in blocks {
                let len = BLOCK_BYTES.min(new.size - offset);
                let old = self.trees[0].read(&mut node, offset, len)?;
                if old != self.trees[1].read(&mut node, offset, len)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Records the entries of `directory` that only one snapshot has. Unless it `is_same_inode`, a
    /// restore has created it again, and any entry may differ.
    fn compare_entries(&mut self, directory: Node, is_same_inode: bool) -> Result<(), DiffError> {
        let names = self.trees[0].changed_names(directory)?;
        let read = |tree: &SnapshotTree| match names.as_ref().filter(|_| is_same_inode) {
            None => listing(tree, directory),
            Some(names) => {
                let entries = names.iter().map(|it| tree.entry(directory, it).transpose());
                let entries = entries
                    .flatten()
                    .map(|it| it.map(|it| (it.name.clone(), it)));
                entries.collect()
            }
        };
        let entries = [read(&self.trees[0])?, read(&self.trees[1])?];
        for side in [0, 1] {
            for (name, entry) in &entries[side] {
                if entries[1 - side]
                    .get(name)
                    .is_none_or(|it| it.gfid != entry.gfid)
                {
                    self.record_tree(side, directory.gfid, entry.clone())?;
                }
            }
        }
        Ok(())
    }

    /// Records that only the snapshot `side` has `entry` in `parent`. If that is a directory which
    /// the other snapshot lacks, records all entries below it too.
    fn record_tree(&mut self, side: usize, parent: Gfid, entry: DirEntry) -> Result<(), DiffError> {
        let mut pending = vec![(parent, entry)];
        while let Some((parent, entry)) = pending.pop() {
            self.check_bounds()?;
            let node = Node::of_entry(&entry);
            if is_internal(node.gfid) {
                continue;
            }
            let moves = self.moves.entry(node.gfid).or_default();
            moves.file_type = entry.r#type;
            moves.places[side].push((parent, entry.name.clone()));
            if entry.is_dir() && header_in(&self.trees[1 - side], &mut { node })?.is_none() {
                let below = listing(&self.trees[side], node)?.into_values();
                pending.extend(below.map(|it| (node.gfid, it)));
            }
        }
        Ok(())
    }

    /// Returns the differences with their paths. `paths` are those of the two snapshots.
    fn conclude(self, mut paths: [Paths<'_>; 2]) -> Result<Vec<Difference>, FsError> {
        for (side, paths) in paths.iter_mut().enumerate() {
            let mut wanted = BTreeMap::new();
            for (gfid, moves) in &self.moves {
                for place in &moves.places[side] {
                    paths.add(*gfid, place.clone());
                    wanted.insert(place.0, 1);
                }
            }
            if side == 1 {
                wanted.extend(
                    self.changed
                        .iter()
                        .map(|it| (it.0.gfid, it.1.nlink as usize)),
                );
            }
            paths.resolve(wanted)?;
        }
        // The directory and the file type of each entry that was only added, or only removed, by
        // its path.
        let mut lone = [BTreeMap::new(), BTreeMap::new()];
        let mut all = Vec::new();
        let mut push = |kind: DifferenceKind, path, old_path, file_type: u32| {
            all.push(Difference {
                kind: kind.into(),
                path,
                old_path,
                is_directory: file_type << 12 == libc::S_IFDIR,
            })
        };
        for moves in self.moves.values() {
            let [old, new] = [0, 1].map(|side| {
                let places = moves.places[side].iter();
                BTreeMap::from_iter(places.filter_map(|it| Some((paths[side].path_at(it)?, it.0))))
            });
            for (old, new) in old.keys().zip(new.keys()) {
                push(
                    DifferenceKind::DifferenceRenamed,
                    new.clone(),
                    old.clone(),
                    moves.file_type,
                );
            }
            let pairs = old.len().min(new.len());
            for (lone, own) in lone.iter_mut().zip([old, new]) {
                lone.extend(
                    own.into_iter()
                        .skip(pairs)
                        .map(|(path, parent)| (path, (parent, moves.file_type))),
                );
            }
        }
        let [removed, mut added] = lone;
        let mut changed = BTreeMap::new();
        for (path, (parent, file_type)) in removed {
            // Editors and rsync replace a file by a new one.
            if added.get(&path) == Some(&(parent, file_type)) && file_type << 12 != libc::S_IFDIR {
                added.remove(&path);
                changed.insert(path, file_type);
            } else {
                push(
                    DifferenceKind::DifferenceRemoved,
                    path,
                    Vec::new(),
                    file_type,
                );
            }
        }
        for (node, object) in &self.changed {
            let old = paths[1]
                .paths_of(node.gfid)
                .filter(|it| !added.contains_key(it));
            changed.extend(old.map(|it| (it, object.mode >> 12)));
        }
        for (path, (_, file_type)) in added {
            push(DifferenceKind::DifferenceAdded, path, Vec::new(), file_type);
        }
        for (path, file_type) in changed {
            push(
                DifferenceKind::DifferenceChanged,
                path,
                Vec::new(),
                file_type,
            );
        }
        // A path loses its old file before it gets a new one. The stable sort keeps the other kinds
        // in order.
        let is_new = |it: &Difference| it.kind() != DifferenceKind::DifferenceRemoved;
        all.sort_by(|one, other| (&one.path, is_new(one)).cmp(&(&other.path, is_new(other))));
        Ok(all)
    }
}

/// Returns whether two states of an object differ in more than their access and change times and
/// link counts. The mtime of a directory does not count, because its entries are compared.
fn has_other_attributes(old: &HealObjectStep, new: &HealObjectStep) -> bool {
    let essence = |header: &HealObjectStep| {
        let it = header.object.unwrap_or_default();
        let xattrs = header
            .xattrs
            .iter()
            .map(|it| (it.name.clone(), it.value.clone()));
        let xattrs = BTreeMap::from_iter(xattrs.filter(|it| super::editing::is_user_xattr(&it.0)));
        let content = (!it.is_dir()).then_some((it.size, it.mtime, it.rdev));
        (
            it.mode,
            it.uid,
            it.gid,
            content,
            header.target.clone(),
            xattrs,
        )
    };
    essence(old) != essence(new)
}
