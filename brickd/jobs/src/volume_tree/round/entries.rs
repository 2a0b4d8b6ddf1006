//! Compares the entries of a directory at both sites of geo-replication, and adds the missing ones
//! to the target.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::Client;
use mortar_proto::data::op::Op;
use mortar_proto::data::{Create, HealObjectStep, Object, ReadDir};

use super::misfits::Place;
use super::{Known, Pair, Pass, Task, Tasks};
use crate::volume_tree::snapshot::{Header, READS_MAX};
use crate::volume_tree::{Node, is_internal};

/// Maximum number of entries that wait for a later pass. Each takes about 100 bytes of memory.
const LATER_MAX: usize = 1 << 26;
/// The space that an empty object may take.
const OBJECT_BYTES: u64 = 8 << 10;
/// A file below this size is placed in the replica set of its directory.
const SPREAD_BYTES_MIN: u64 = 1 << 20;

/// A directory entry of the source snapshot.
#[derive(Clone)]
pub(super) struct Entry {
    name: Bytes,
    from: Node,
    /// The object that has this name in the target, if any.
    found: Option<Gfid>,
}

impl Pass<'_> {
    /// Returns the names in the directory `pair` that the source, and that the target, has changed
    /// since their common snapshot. `None` means that any name may have changed on that side.
    fn changed_names(&self, pair: &Pair) -> Result<[Option<BTreeSet<Bytes>>; 2], FsError> {
        let (Some([source, target]), Known::Changes) = (&self.bases, pair.known) else {
            return Ok([None, None]);
        };
        let [theirs, ours] = [(source, pair.from), (target, pair.to())].map(|(base, node)| {
            match base.changed.contains_key(&node.gfid) {
                true => self
                    .catch(base.tree.changed_names(node))
                    .map(Option::flatten),
                false => Ok(Some(BTreeSet::new())),
            }
        });
        Ok([theirs?, ours?])
    }

    /// Looks up `names` in the target's `directory`, and returns the gfids of those that exist.
    pub(super) fn lookups(
        &self,
        directory: Node,
        names: &BTreeSet<Bytes>,
    ) -> Result<BTreeMap<Bytes, Gfid>, FsError> {
        names
            .iter()
            .filter_map(
                |name| match self.target.at(directory).child(directory.gfid, name) {
                    Err(FsError::NotFound) => None,
                    found => Some(found.map(|it| (name.clone(), Node::of(&it).gfid))),
                },
            )
            .collect()
    }

    /// Returns the entries of the source's `directory`: those with the given `names`, or else all.
    fn source_entries(
        &self,
        directory: Node,
        names: Option<&BTreeSet<Bytes>>,
    ) -> Result<Vec<(Bytes, Node)>, FsError> {
        if let Some(names) = names {
            return self.source.lookups(directory, names);
        }
        let mut all = Vec::new();
        self.source.each_entry(directory, |entry, node| {
            all.push((entry.name.clone(), node));
            Ok(())
        })?;
        Ok(all)
    }

    /// Compares the entries of the directory `pair` at both sites. Queues tasks for those that may
    /// differ, and records those that only the target has for removal.
    pub(super) fn compare_entries(
        &self,
        pair: &Arc<Pair>,
        tasks: &Tasks<Task>,
    ) -> Result<(), FsError> {
        let [theirs, ours] = self.changed_names(pair)?;
        let to = pair.to();
        let names = theirs
            .zip(ours.as_ref())
            .map(|(theirs, ours)| &theirs | ours);
        let Some(wanted) = self.catch(self.source_entries(pair.from, names.as_ref()))? else {
            return self.skip_listing(pair);
        };
        let mut present = match &names {
            Some(names) => self.lookups(to, names)?,
            None if pair.known == Known::IsEmpty => BTreeMap::new(),
            None => self
                .target
                .at(to)
                .entries(ReadDir::first(to.gfid))
                .map(|it| it.map(|it| (it.name, it.gfid.unwrap_or_default())))
                .collect::<Result<_, _>>()?,
        };
        // The other site must not reach the history, or anything else of Mortar's own.
        if wanted.iter().any(|it| is_internal(it.1.gfid)) {
            return Err(FsError::NotPermitted);
        }
        present.retain(|_, it| !is_internal(*it));
        let entries = wanted.into_iter().map(|(name, from)| Entry {
            found: present.remove(&name),
            name,
            from,
        });
        // An entry that the target has changed may lead to a new object, or nowhere.
        let is_settled = |it: &Entry| {
            it.found == Some(it.from.gfid)
                && ours.as_ref().is_some_and(|names| !names.contains(&it.name))
        };
        let unsettled = Vec::from_iter(entries.filter(|it| !is_settled(it)));
        pair.has_surplus.store(!present.is_empty(), Relaxed);
        unsettled
            .chunks(READS_MAX)
            .for_each(|it| tasks.add(Task::Entries(pair.clone(), it.to_vec())));
        let mut later = self.later.lock();
        later.surplus.extend(present.into_keys().map(|it| (to, it)));
        (later.surplus.len() + later.names.len() + later.linked.len() < LATER_MAX)
            .then_some(())
            .ok_or(FsError::TooManyLinks)
    }

    /// Adds the source's `entries` to the target's `directory`, and starts to copy the new objects.
    pub(super) fn add_entries(
        &self,
        directory: &Pair,
        entries: &[Entry],
        tasks: &Tasks<Task>,
    ) -> Result<(), FsError> {
        let headers = self.source.headers(entries.iter().map(|it| it.from))?;
        let found = self.locate(entries.iter().map(|it| it.from.gfid))?;
        let mut pairs = Vec::new();
        for (entry, wanted) in entries.iter().zip(headers) {
            if matches!(wanted, Header::Unreadable) {
                self.skip(
                    entry.from.gfid,
                    &self.target.describe_entry(directory.to(), &entry.name),
                )?;
                self.compare_again(directory.from.gfid);
                continue;
            }
            let Some(wanted) = wanted.found() else {
                // The source's entry is dangling.
                self.later
                    .lock()
                    .surplus
                    .extend(entry.found.map(|_| (directory.to(), entry.name.clone())));
                continue;
            };
            match self.add_entry(
                directory,
                entry,
                wanted,
                found.get(&entry.from.gfid).copied(),
            ) {
                Err(FsError::NoSpace) => self.is_full.store(true, Relaxed),
                pair => pairs.extend(pair?.map(|it| Pair {
                    entry: Some((directory.to(), entry.name.clone())),
                    ..it
                })),
            }
        }
        self.visit(pairs, tasks)
    }

    /// Adds one entry of the source to the target's `directory`: creates its object, links the
    /// `existing` one, or leaves that to a later pass. Returns the object if its content must be
    /// compared or copied from here.
    fn add_entry(
        &self,
        directory: &Pair,
        Entry { name, from, found }: &Entry,
        wanted: (Node, HealObjectStep),
        existing: Option<Object>,
    ) -> Result<Option<Pair>, FsError> {
        let parent = directory.to();
        let is_named = existing.is_some() && *found == Some(from.gfid);
        directory.is_modified.fetch_or(!is_named, Relaxed);
        if !is_named
            && found.is_some()
            && let Some(other) = self.target.find(parent, name)?
        {
            let aside = self.target.set_aside(parent, name, &other)?;
            self.later.lock().surplus.push((parent, aside));
        }
        let is_first = wanted.1.object.is_some_and(|it| it.nlink <= 1)
            || self.later.lock().linked.insert(from.gfid);
        match existing {
            // The object is about to be freed.
            Some(object) if object.nlink == 0 => return Err(FsError::Again),
            Some(_) if is_named => {}
            Some(file) if !file.is_dir() && is_first => self
                .target
                .attach(&file, parent, name)
                .map_err(|it| self.blame_name(it, file, (parent, name)))?,
            None if is_first => {
                let created = self
                    .create(parent, name, (from.gfid, &wanted.1))
                    .map_err(|it| {
                        self.blame(it, &wanted.1, Place::Entry(parent.gfid, name.clone()))
                    })?;
                return Ok(Some(Pair::new(wanted, created, Known::IsEmpty)));
            }
            Some(_) | None => self
                .later
                .lock()
                .names
                .push((parent, name.clone(), from.gfid)),
        }
        Ok(existing
            .filter(|it| is_first && self.is_new(it))
            .map(|it| Pair::new(wanted, it, Known::Nothing)))
    }

    fn create(
        &self,
        parent: Node,
        name: &Bytes,
        (gfid, header): (Gfid, &HealObjectStep),
    ) -> Result<Object, FsError> {
        let wanted = header.object.ok_or(FsError::Io)?;
        let layout = self.target.layout()?;
        let mut sets = Vec::from_iter(layout.sets().filter(|it| layout.accepts_objects(*it)));
        let near = parent
            .home
            .filter(|_| !wanted.is_dir() && wanted.size < SPREAD_BYTES_MIN);
        // An object that is created again belongs in the replica set that has its saved state.
        sets.sort_by_key(|it| {
            (
                Some(*it) != self.history_home(gfid),
                Some(*it) != near,
                mortar_common::placement::name_hash(gfid, &it.0.to_le_bytes()),
            )
        });
        for home in sets.into_iter().map(|it| SetIndex::to_home(Some(it))) {
            let create = Create {
                parent: Some(parent.gfid),
                name: name.clone(),
                gfid: Some(gfid),
                mode: wanted.mode & !0o7077,
                rdev: wanted.rdev,
                target: header.target.clone(),
                exclusive: true,
                project: wanted.project,
                home,
                ..Create::default()
            };
            match self
                .spend(home, OBJECT_BYTES)
                .and_then(|()| self.target.call(parent, &Op::Create(create)))
            {
                // If only its entry did not fit, another set would get a second object.
                Err(FsError::NoSpace) if self.locate([gfid].into_iter())?.is_empty() => {}
                created => {
                    return Ok(Object {
                        home,
                        ..self
                            .target
                            .completed(Object {
                                home,
                                ..created?.object()?
                            })?
                            .ok_or(FsError::Again)?
                    });
                }
            }
        }
        Err(FsError::NoSpace)
    }
}
