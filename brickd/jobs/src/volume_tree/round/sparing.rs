//! Keeps (*spares*) the target's copies of the objects that are damaged in the source of a
//! geo-replication round. See [`crate::volume_tree::damage`].
//!
//! After such a round, the two sites' snapshots differ. Its report lists where, and the next round
//! compares those objects in full. Without that list, it compares everything.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Object;
use mortar_proto::registry::Damage;
use mortar_proto::snapshots::{BLOCK_BYTES, SEARCH_BYTES};
use mortar_sys::Mutex;

use super::{Base, Known, Pair, Pass, Purpose, Round};
use crate::volume_tree::Node;
use crate::volume_tree::damage::{Findings, LISTED_MAX, OnDamage, Unreadable};
use crate::volume_tree::removal::Fate;
use crate::volume_tree::snapshot::{Header, SnapshotTree};
use crate::volume_tree::tagging::unless_removed;

/// The objects that a geo-replication round must compare in full, because the previous one could
/// not update them. A file that was damaged in the source maps to the offset of that damage.
pub type Suspects = BTreeMap<Gfid, Option<u64>>;

/// The objects that a round could not bring up to date, because they are damaged in the source.
#[derive(Default)]
pub(super) struct Spared {
    findings: Findings,
    /// The directories whose entries still differ. The set stops growing above [`LISTED_MAX`].
    directories: BTreeSet<Gfid>,
    /// The damaged files that are in the target's newest snapshot, and to which the round may have
    /// written.
    overwritten: Vec<Node>,
    /// The directories that the round has created, but whose listing in the source is unreadable.
    unfilled: Vec<Node>,
}

/// Returns the objects that the next geo-replication transfer must compare in full, according to
/// the `damage` report of the last one.
pub fn suspects_of(damage: &Damage) -> Suspects {
    let objects = damage.objects.iter().map(|it| (&it.gfid, it.offset));
    let directories = damage.directories.iter().map(|it| (it, None));
    let all = directories.chain(objects);
    all.filter_map(|(gfid, offset)| Some((gfid.parse().ok()?, offset)))
        .collect()
}

impl Pass<'_> {
    /// Passes on `read`, the result of a read from a snapshot, but turns EIO into `Ok(None)`,
    /// because a round continues after damage.
    pub(super) fn catch<T>(&self, read: Result<T, FsError>) -> Result<Option<T>, FsError> {
        OnDamage::Continue.catch(read)
    }

    /// Records that the attributes or the listing of the source's object `gfid` are unreadable.
    /// Fails with EIO if the geo-replication transfer must stop at damage.
    pub(super) fn skip(&self, gfid: Gfid, path: &str) -> Result<(), FsError> {
        self.catch::<()>(Err(FsError::Io))?;
        let findings = &mut self.spared.lock().findings;
        findings.add(gfid, path, Unreadable::Metadata);
        Ok(())
    }

    /// Records that the source's listing of `directory` is unreadable. If the directory is new in
    /// the target, it is removed later unless it has entries.
    pub(super) fn skip_listing(&self, directory: &Pair) -> Result<(), FsError> {
        let path = self.path_if_new(directory);
        self.skip(directory.from.gfid, &path)?;
        if let Some((parent, _)) = &directory.entry {
            self.compare_again(parent.gfid);
            self.spared.lock().unfilled.push(directory.to());
        }
        Ok(())
    }

    /// Makes the next geo-replication transfer compare all entries of `directory`.
    pub(super) fn compare_again(&self, directory: Gfid) {
        let directories = &mut self.spared.lock().directories;
        if directories.len() <= LISTED_MAX {
            directories.insert(directory);
        }
    }

    /// Returns the path of `pair` if the object is new in the target, and otherwise an empty
    /// string. The geo-replication transfer may remove a new object again, so its path cannot be
    /// searched for later.
    fn path_if_new(&self, pair: &Pair) -> String {
        let entry = pair.entry.as_ref();
        entry.map_or_else(String::new, |it| self.target.describe_entry(it.0, &it.1))
    }

    /// Probes the source's file `pair` before the target's is modified. Returns the offset of an
    /// unreadable block, or `None` if it finds none. It reads only the block that the last
    /// geo-replication transfer found damaged or, in an undo, the changed blocks.
    pub(super) fn find_damage(&self, pair: &Pair) -> Result<Option<u64>, FsError> {
        let mut from = pair.from;
        let size = pair.wanted().size;
        let is_damaged = |offset: u64| {
            let len = BLOCK_BYTES.min(size.saturating_sub(offset));
            let read = self.source.read(&mut { pair.from }, offset, len);
            self.catch(read).map(|it| it.is_none())
        };
        match self.round.purpose {
            Purpose::Follow => match self.round.suspects.get(&from.gfid) {
                Some(Some(offset)) if self.has_earlier_copy(pair)? && is_damaged(*offset)? => {
                    return Ok(Some(*offset));
                }
                Some(_) | None => {}
            },
            // No snapshot has the state that an undo overwrites.
            Purpose::Undo if pair.known == Known::Changes => {
                for window in (0..size).step_by(SEARCH_BYTES as usize) {
                    let Some(changed) = self.catch(self.source.changes(&mut from, window))? else {
                        return Ok(Some(window));
                    };
                    for offset in changed.unwrap_or_default() {
                        if is_damaged(offset)? {
                            return Ok(Some(offset));
                        }
                    }
                }
            }
            Purpose::Undo | Purpose::Revert => {}
        }
        Ok(None)
    }

    /// Returns whether the target has an earlier file that it can keep in place of the damaged
    /// source file `pair`.
    fn has_earlier_copy(&self, pair: &Pair) -> Result<bool, FsError> {
        let may_spare = self.round.purpose == Purpose::Follow
            && !mortar_sys::is_planted("overwrite-with-damaged-file");
        Ok(may_spare && (self.is_shown(&pair.present) || self.replaced_file(pair)?.is_some()))
    }

    /// Returns whether the target's `object` was created before the target's newest snapshot, which
    /// mounts show.
    fn is_shown(&self, object: &Object) -> bool {
        object.born < self.round.newest()
    }

    /// Returns the file that had the name of the new file `pair` in the target's newest snapshot,
    /// if it still exists there and the source has removed it.
    fn replaced_file(&self, pair: &Pair) -> Result<Option<Object>, FsError> {
        let (Some((parent, name)), Some(shown)) = (&pair.entry, &self.round.shown) else {
            return Ok(None);
        };
        let found = match shown.lookups(*parent, &BTreeSet::from([name.clone()])) {
            // The round has created the directory.
            Err(FsError::Stale) => None,
            found => found?.pop().map(|it| it.1.gfid),
        };
        let existing = self.locate(found.into_iter())?.into_values().next();
        let Some(file) = existing.filter(|it| it.is_file() && it.nlink > 0) else {
            return Ok(None);
        };
        Ok(matches!(self.source_header(&file)?, Header::Absent).then_some(file))
    }

    fn source_header(&self, object: &Object) -> Result<Header, FsError> {
        let node = Node::new(Node::of(object).gfid);
        let mut headers = self.source.headers([node].into_iter())?;
        headers.pop().ok_or(FsError::Io)
    }

    /// Records that the source's file `pair` is unreadable at `offset`, and that the target keeps
    /// its earlier copy.
    pub(super) fn spare(&self, pair: &Pair, offset: u64) {
        if !pair.is_spared.swap(true, Relaxed) {
            let path = self.path_if_new(pair);
            let findings = &mut self.spared.lock().findings;
            findings.add(pair.from.gfid, &path, Unreadable::Data(offset));
        }
    }

    /// Handles an unreadable `range` in the source's file `pair`. The target keeps its earlier copy
    /// if it has one. Otherwise the range is marked as lost, so that reads of it fail with EIO.
    pub(super) fn skip_piece(&self, pair: &Pair, range: &Range<u64>) -> Result<(), FsError> {
        if self.has_earlier_copy(pair)? {
            self.spare(pair, range.start);
            return Ok(());
        }
        let part = Unreadable::Data(range.start);
        self.spared.lock().findings.add(pair.from.gfid, "", part);
        pair.is_modified.store(true, Relaxed);
        self.target.resize(pair.to(), pair.wanted().size)?;
        self.target.mark_as_lost(pair.to(), range)
    }

    /// Gives the target back its earlier copy of the file `pair`, which is damaged in the source. A
    /// new file is replaced now, and an overwritten one is listed for [`Pass::finish_sparing`]. No
    /// task may work on the file any more.
    pub(super) fn take_back(&self, pair: &Pair) -> Result<(), FsError> {
        if self.round.purpose != Purpose::Follow {
            return Ok(());
        }
        let Some((parent, name)) = pair
            .entry
            .as_ref()
            .filter(|_| !self.is_shown(&pair.present))
        else {
            self.spared.lock().overwritten.push(pair.to());
            return Ok(());
        };
        let earlier = self.replaced_file(pair)?.ok_or(FsError::Again)?;
        self.compare_again(parent.gfid);
        self.remove_own(*parent, name, &pair.present)?;
        self.target.attach(&earlier, *parent, name)
    }

    /// Removes the entry `name` in `parent` of an `object` that this geo-replication transfer has
    /// created. The transfer's last pass then sets the times of `parent`.
    fn remove_own(&self, parent: Node, name: &Bytes, object: &Object) -> Result<(), FsError> {
        Site::ReplicatedEntry.record(Node::of(object).gfid);
        self.later.lock().touched.push(parent);
        unless_removed(self.target.remove(parent, name, object))
    }

    /// Reverts what the geo-replication transfer has written to files that are damaged in the
    /// source. Also removes the new directories whose listing was unreadable, because they would
    /// wrongly look empty.
    pub(super) fn finish_sparing(&self) -> Result<(), FsError> {
        let (overwritten, unfilled) = {
            let spared = &mut *self.spared.lock();
            let take = std::mem::take;
            (take(&mut spared.overwritten), take(&mut spared.unfilled))
        };
        for directory in unfilled {
            if self.target.is_empty(directory)? {
                let (parent, name) = self.target.entry_of(directory)?;
                self.remove_own(parent, &name, &self.target.attributes(directory)?)?;
            }
        }
        match &self.round.shown {
            Some(shown) if !overwritten.is_empty() => self.revert(shown, overwritten),
            Some(_) | None => Ok(()),
        }
    }

    /// Gives `files` back the content that they have in `shown`, the target's newest snapshot.
    fn revert(&self, shown: &SnapshotTree, files: Vec<Node>) -> Result<(), FsError> {
        let base = |changed| Base {
            tree: shown.clone(),
            changed,
        };
        let round = Round {
            purpose: Purpose::Revert,
            source: shown.clone(),
            suspects: Suspects::new(),
            ..self.round.clone()
        };
        let changed = files.iter().map(|it| (it.gfid, 0)).collect();
        round
            .pass(Some([base(Default::default()), base(changed)]))
            .visit_all(&files)
    }

    /// Returns a function that decides whether to remove an entry that only the target has. If a
    /// directory of the source was unreadable, an object that the source may still have keeps as
    /// many names as it has there.
    pub(super) fn surplus_fate(&self) -> impl Fn(&Object) -> Result<Fate, FsError> + Sync {
        let may_hide_names = self.spared.lock().findings.may_hide_names();
        // For each file, the number of names that it has beyond those in the source.
        let excess = Mutex::new(BTreeMap::new());
        move |object: &Object| {
            if !may_hide_names {
                return Ok(Fate::Remove);
            }
            let wanted = match self.source_header(object)? {
                Header::Absent => return Ok(Fate::Remove),
                Header::Found(_, header) if !object.is_dir() => header.object.unwrap_or_default(),
                Header::Found(..) | Header::Unreadable => return Ok(Fate::Keep),
            };
            let mut excess = excess.lock();
            let first = object.nlink.saturating_sub(wanted.nlink);
            let left = excess.entry(Node::of(object).gfid).or_insert(first);
            let fate = if *left > 0 { Fate::Remove } else { Fate::Keep };
            *left = left.saturating_sub(1);
            Ok(fate)
        }
    }

    /// Returns the report of the objects that the geo-replication transfer could not bring up to
    /// date, or `None` if there are none.
    pub(super) fn damage(&self) -> Option<Damage> {
        let (mut damage, directories) = {
            let spared = self.spared.lock();
            (spared.findings.report()?, spared.directories.clone())
        };
        let unnamed = damage.objects.iter().filter(|it| it.path.is_empty());
        let gfids = BTreeSet::from_iter(unnamed.filter_map(|it| it.gfid.parse::<Gfid>().ok()));
        let mut paths = self.target.describe_all(&gfids);
        for object in &mut damage.objects {
            let found = object.gfid.parse().ok().and_then(|it| paths.remove(&it));
            object.path = found.unwrap_or(std::mem::take(&mut object.path));
        }
        damage.is_abridged =
            directories.len() > LISTED_MAX || damage.count > damage.objects.len() as u64;
        damage.directories = directories.iter().map(Gfid::to_string).collect();
        Some(damage)
    }
}
