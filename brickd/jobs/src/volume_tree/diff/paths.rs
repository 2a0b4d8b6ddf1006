//! Finds the paths of objects in a snapshot.
//!
//! An object does not know its entries. So this collects *hints*, and verifies each with a lookup in
//! the snapshot. The sources follow from the cheapest to the one that cannot miss:
//!
//! 1. the object's live entries, which the bricks search for;
//! 2. the saved entries of the directories that have changed since the snapshot;
//! 3. a listing of the whole snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::Client;
use mortar_proto::data::op::Op;
use mortar_proto::data::{FoundEntries, FoundEntry, SnapshotAction, SnapshotOrder};
use mortar_proto::registry::Snapshot;
use prost::Message;

use super::{Place, listing};
use crate::volume_tree::changes::CHANGED_MAX;
use crate::volume_tree::snapshot::SnapshotTree;
use crate::volume_tree::{DEPTH_MAX, Node, Tree, is_internal};

/// Maximum number of objects in one search of a brick.
const SEARCHED_MAX: usize = 2_048;

/// Objects, each with the number of its entries.
type Wanted = BTreeMap<Gfid, usize>;
type Places = BTreeMap<Gfid, BTreeSet<Place>>;

/// The known entries of objects in one snapshot.
pub(super) struct Paths<'a> {
    live: &'a Tree,
    stored: &'a Snapshot,
    snapshot: SnapshotTree,
    verified: Places,
    /// The saved entries, once they have been needed.
    saved: Option<Places>,
    is_cancelled: &'a AtomicBool,
}

impl<'a> Paths<'a> {
    /// Begins a search in the snapshot `stored` of the volume `live`.
    pub fn new(live: &'a Tree, stored: &'a Snapshot, is_cancelled: &'a AtomicBool) -> Self {
        Paths {
            live,
            stored,
            snapshot: SnapshotTree::new(live.clone(), stored),
            verified: Places::new(),
            saved: None,
            is_cancelled,
        }
    }

    /// Records that the snapshot has `object` at `place`.
    pub fn add(&mut self, object: Gfid, place: Place) {
        self.verified.entry(object).or_default().insert(place);
    }

    /// Finds the entries of the objects `wanted`, and of the directories above them. An object that
    /// stays without one has no name in the snapshot.
    pub fn resolve(&mut self, mut wanted: Wanted) -> Result<(), FsError> {
        let mut seen = BTreeSet::from_iter(wanted.keys().copied());
        while !wanted.is_empty() {
            self.find(wanted.clone())?;
            let places = wanted.keys().flat_map(|it| self.verified.get(it)).flatten();
            wanted = places
                .filter(|it| seen.insert(it.0))
                .map(|it| (it.0, 1))
                .collect();
        }
        Ok(())
    }

    /// Returns the path of the entry `place`, or `None` if its directory has none.
    pub fn path_at(&self, place: &Place) -> Option<Vec<u8>> {
        let mut names = vec![&place.1];
        let mut directory = place.0;
        while directory != self.snapshot.root {
            let above = self.verified.get(&directory)?.first();
            let (parent, name) = above.filter(|_| names.len() < DEPTH_MAX)?;
            names.push(name);
            directory = *parent;
        }
        let parts = names.into_iter().rev().flat_map(|it| [&b"/"[..], it]);
        Some(Vec::from_iter(parts).concat())
    }

    /// Returns the paths of `object`.
    pub fn paths_of(&self, object: Gfid) -> impl Iterator<Item = Vec<u8>> {
        let places = self.verified.get(&object).into_iter().flatten();
        let root = (object == self.snapshot.root).then(|| b"/".to_vec());
        places.filter_map(|it| self.path_at(it)).chain(root)
    }

    fn check_cancelled(&self) -> Result<(), FsError> {
        match self.is_cancelled.load(Relaxed) {
            true => Err(FsError::Interrupted),
            false => Ok(()),
        }
    }

    /// Removes the objects whose entries are all known from `wanted`, and returns whether any is left.
    fn retain_missing(&self, wanted: &mut Wanted) -> bool {
        let known = |gfid: &Gfid| self.verified.get(gfid).map_or(0, BTreeSet::len);
        wanted.retain(|gfid, count| *gfid != self.snapshot.root && known(gfid) < *count);
        !wanted.is_empty()
    }

    fn find(&mut self, mut wanted: Wanted) -> Result<(), FsError> {
        if self.retain_missing(&mut wanted) {
            for (object, place) in self.live_entries(&wanted)? {
                self.verify(object, place)?;
            }
        }
        if self.retain_missing(&mut wanted) {
            let saved = self.saved.take().map_or_else(|| self.saved_entries(), Ok)?;
            for (object, places) in wanted.keys().filter_map(|it| saved.get_key_value(it)) {
                places
                    .iter()
                    .try_for_each(|it| self.verify(*object, it.clone()))?;
            }
            self.saved = Some(saved);
        }
        match self.retain_missing(&mut wanted) {
            true => self.list_snapshot(wanted),
            false => Ok(()),
        }
    }

    fn verify(&mut self, object: Gfid, place: Place) -> Result<(), FsError> {
        self.check_cancelled()?;
        let is_known = self
            .verified
            .get(&object)
            .is_some_and(|it| it.contains(&place));
        if is_known || place.0 != Gfid::ROOT && is_internal(place.0) {
            return Ok(());
        }
        match self.snapshot.entry(Node::new(place.0), &place.1) {
            Ok(Some(entry)) if entry.gfid == Some(object) => self.add(object, place),
            // The snapshot lacks the entry, or its directory.
            Ok(_) | Err(FsError::Stale | FsError::Access) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the places at which the objects `wanted` probably are now.
    fn live_entries(&self, wanted: &Wanted) -> Result<Vec<(Gfid, Place)>, FsError> {
        let mut found = Vec::new();
        for batch in Vec::from_iter(wanted.keys().copied()).chunks(SEARCHED_MAX) {
            for set in self.live.layout()?.sets() {
                for entry in self.search_set(set, batch)? {
                    let object = entry.gfid.unwrap_or_default();
                    let place = match entry.parent.unwrap_or_default() {
                        links if links.is_link_dir() => self.pointer_to(object, links, entry.name),
                        parent => Some((parent, entry.name)),
                    };
                    found.extend(place.map(|it| (object, it)));
                }
            }
        }
        Ok(found)
    }

    fn search_set(&self, set: SetIndex, objects: &[Gfid]) -> Result<Vec<FoundEntry>, FsError> {
        let mut found = FoundEntries::default();
        loop {
            self.check_cancelled()?;
            let order = SnapshotOrder {
                gfids: objects.to_vec(),
                directories: std::mem::take(&mut found.directories),
                ..SnapshotOrder::default()
            };
            let reply = self.live.order(set, SnapshotAction::SnapshotFind, order)?;
            found.merge(reply.into_bytes()?).map_err(|_| FsError::Io)?;
            if found.directories.is_empty() {
                return Ok(found.entries);
            }
        }
    }

    /// Returns the probable place of the entry in another replica set that leads to `object`, which
    /// is stored under the name `link` in the hidden directory `links`.
    fn pointer_to(&self, object: Gfid, links: Gfid, link: Bytes) -> Option<Place> {
        let (pointer, set) = pointer::pointer_to(object, &link)?;
        let entry = Node {
            gfid: pointer,
            home: Some(SetIndex(set)),
        };
        let parent = self
            .live
            .call(entry, &Op::parent_of(pointer, links.lo))
            .ok()?;
        let parent = Node::of(&parent.object().ok()?);
        // The link begins with the name that the entry was created with.
        let first_name = link.slice(..link.iter().rposition(|it| *it == b'~')?);
        let name = match self.live.at(parent).child(parent.gfid, &first_name) {
            Ok(found) if found.gfid == Some(object) => first_name,
            Ok(_) | Err(_) => self.live.at(parent).name_of(parent.gfid, object).ok()??,
        };
        Some((parent.gfid, name))
    }

    /// Returns the earlier states of the entries that have changed since the snapshot.
    fn saved_entries(&self) -> Result<Places, FsError> {
        let mut saved = Places::new();
        let changed = self.live.changed_between(self.stored, None, CHANGED_MAX)?;
        for (gfid, home) in changed.unwrap_or_default() {
            self.check_cancelled()?;
            let directory = Node::at(gfid, home);
            let entries = match self.snapshot.changed_entries(directory) {
                Ok(Some(entries)) => entries,
                Ok(None) => listing(&self.snapshot, directory)?.into_values().collect(),
                Err(FsError::NotDirectory | FsError::Stale | FsError::Access) => continue,
                Err(error) => return Err(error),
            };
            for (object, name) in entries
                .into_iter()
                .filter_map(|it| Some((it.gfid?, it.name)))
            {
                saved.entry(object).or_default().insert((gfid, name));
            }
        }
        Ok(saved)
    }

    /// Lists the snapshot until the entries of all objects `wanted` are known.
    fn list_snapshot(&mut self, mut wanted: Wanted) -> Result<(), FsError> {
        let mut pending = vec![Node::new(self.snapshot.root)];
        while let Some(directory) = pending.pop().filter(|_| !wanted.is_empty()) {
            self.check_cancelled()?;
            for (name, entry) in listing(&self.snapshot, directory)? {
                let node = Node::of_entry(&entry);
                let is_directory = entry.is_dir() && !is_internal(node.gfid);
                // The directories spare a further listing for each level.
                if is_directory || wanted.contains_key(&node.gfid) {
                    self.add(node.gfid, (directory.gfid, name));
                }
                pending.extend(is_directory.then_some(node));
            }
            self.retain_missing(&mut wanted);
        }
        Ok(())
    }
}
