//! The last passes of a geo-replication round: moves directories, removes what the source lacks,
//! and syncs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::name::QUARANTINE_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, SnapshotAction, SnapshotOrder};
use mortar_sys::Mutex;

use super::{Later, Pass, Tasks};
use crate::volume_tree::Node;
use crate::volume_tree::removal::{Entry, Fate, Place};
use crate::volume_tree::tagging::unless_removed;
use crate::volume_tree::workers::Workers;

/// Maximum number of ancestors that are followed. A directory with more is taken to be in a cycle.
const DEPTH_MAX: usize = 1 << 20;

impl Pass<'_> {
    /// Completes a geo-replication transfer (round) after all data is copied: makes the hard links
    /// and directory moves that the first pass has left for later, removes the entries that the
    /// source lacks, sets the directories' attributes, and syncs.
    pub(super) fn end(&self) -> Result<(), FsError> {
        let Later {
            names,
            surplus,
            touched,
            vanished,
            ..
        } = std::mem::take(&mut *self.later.lock());
        let root = Node::new(Gfid::ROOT);
        let touched = BTreeMap::from_iter(
            names
                .iter()
                .map(|it| it.0)
                .chain(surplus.iter().map(|it| it.0))
                .chain(touched)
                .chain([root])
                .map(|it| (it.gfid, it)),
        );
        self.attach_all(names)?;
        let headers = self.source.headers(touched.keys().map(|it| {
            Node::at(
                *it,
                self.bases
                    .as_ref()
                    .and_then(|[base, _]| base.changed.get(it).copied())
                    .unwrap_or(0),
            )
        }))?;
        let quarantines = BTreeSet::from_iter(
            self.target
                .layout()?
                .sets()
                .map(|it| Bytes::from(format!("{QUARANTINE_DIR}{}", it.0))),
        );
        let copied = self.catch(self.source.lookups(root, &quarantines))?;
        let fate = self.surplus_fate();
        self.remove(surplus, &fate)?;
        for directory in self.locate(vanished.iter().map(|it| it.gfid))?.values() {
            if let Some((parent, name)) =
                unless_removed(self.target.entry_of(Node::of(directory)).map(Some))?
            {
                let mtime = self.target.attributes(parent)?.mtime;
                self.remove(vec![(parent, name)], &fate)?;
                self.target.set_mtime(parent, mtime)?;
            }
        }
        Tasks::run(
            touched.into_values().zip(headers).collect(),
            |(node, wanted), _| match wanted.found().zip(self.target.existing(node)?) {
                Some(((_, header), present)) => self.copy_attributes(&header, &present),
                None => Ok(()),
            },
        )?;
        self.target.sync()?;
        // A replica set may have quarantined what an earlier attempt has left without a name.
        let Some(copied) = copied else {
            return self.skip(Gfid::ROOT, "");
        };
        let copied = BTreeMap::from_iter(copied.into_iter().map(|it| (it.0, it.1.gfid)));
        let mut found = self.lookups(root, &quarantines)?;
        found.retain(|name, gfid| copied.get(name) != Some(gfid));
        if found.is_empty() {
            return Ok(());
        }
        // If that happened just before the snapshot of the base, no attempt would see it as a
        // change.
        self.remove(
            Vec::from_iter(found.into_keys().map(|it| (root, it))),
            |_| Ok(Fate::Remove),
        )
        .and(Err(FsError::Again))
    }

    /// Creates the entries `names` in the target; each is a parent directory, a name and an
    /// existing object. Files are hard-linked. A directory is moved as soon as that forms no cycle,
    /// which is always true for the one that is highest in the source's tree.
    fn attach_all(&self, names: Vec<(Node, Bytes, Gfid)>) -> Result<(), FsError> {
        let directories = Mutex::new(Vec::new());
        Tasks::run(names.chunks(super::CHANGED_BATCH).collect(), |batch, _| {
            let found = self.locate(batch.iter().map(|it| it.2))?;
            for (parent, name, gfid) in batch {
                match *found.get(gfid).ok_or(FsError::Again)? {
                    object if object.is_dir() => directories.lock().push((object, *parent, name)),
                    file => self
                        .target
                        .attach(&file, *parent, name)
                        .map_err(|it| self.blame_name(it, file, (*parent, name)))?,
                }
            }
            Ok(())
        })?;
        let mut left = std::mem::take(&mut *directories.lock());
        while let count @ 1.. = left.len() {
            for (object, parent, name) in std::mem::take(&mut left) {
                match self.try_move(&object, parent, name) {
                    Err(FsError::Loop) => left.push((object, parent, name)),
                    Err(FsError::Stale | FsError::NotFound) => return self.await_rescue(),
                    moved => moved.map_err(|it| self.blame_name(it, object, (parent, name)))?,
                }
            }
            if left.len() == count {
                return Err(FsError::Loop);
            }
        }
        Ok(())
    }

    /// Moves `directory` to `name` in `parent`. Fails with ELOOP while `parent` is below
    /// `directory`.
    fn try_move(&self, directory: &Object, parent: Node, name: &Bytes) -> Result<(), FsError> {
        let mut at = parent;
        for _ in 0..DEPTH_MAX {
            match at.gfid {
                Gfid::ROOT => return self.target.attach(directory, parent, name),
                gfid if directory.gfid == Some(gfid) => break,
                _ => at = self.target.parent_of(at)?,
            }
        }
        Err(FsError::Loop)
    }

    /// Asks all replica sets to quarantine their nameless objects, and fails with EAGAIN so that
    /// the geo-replication transfer is retried. An interrupted mkdir has left a directory without a
    /// name, and the quarantine gives it one.
    fn await_rescue(&self) -> Result<(), FsError> {
        self.target.layout()?.sets().try_for_each(|it| {
            self.target
                .order(it, SnapshotAction::SnapshotRescue, SnapshotOrder::default())
                .map(drop)
        })?;
        *self.round.progress.failure.lock() = Some(
            "the secondary is recovering from an interrupted round: wait a few minutes".to_owned(),
        );
        Err(FsError::Again)
    }

    /// Walks the target's trees at `entries`, each a directory and a name, and removes the objects
    /// for which `fate` returns [`Fate::Remove`].
    pub(super) fn remove(
        &self,
        entries: Vec<(Node, Bytes)>,
        fate: impl Fn(&Object) -> Result<Fate, FsError> + Sync,
    ) -> Result<(), FsError> {
        let has_kept = AtomicBool::new(false);
        let examine = |entry: &Entry| {
            let Some(object) = unless_removed(self.target.find(entry.parent, &entry.name))? else {
                return Ok(None);
            };
            let fate = fate(&object)?;
            if fate == Fate::Keep {
                has_kept.store(true, Relaxed);
                self.compare_again(entry.parent.gfid);
            }
            Ok(Some((fate, object)))
        };
        let remove = |entry: &Entry, object: &Object| {
            Site::ReplicatedEntry.record(Node::of(object).gfid);
            match unless_removed(self.target.remove(entry.parent, &entry.name, object)) {
                Err(FsError::NotEmpty) if has_kept.load(Relaxed) => {
                    self.compare_again(entry.parent.gfid);
                    Ok(())
                }
                removed => removed,
            }
        };
        let places = entries
            .into_iter()
            .map(|(parent, name)| Place::at(parent, name));
        self.target
            .remove_trees(places.collect(), Workers::Many, examine, remove)
    }
}
