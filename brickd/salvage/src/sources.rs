//! The bricks of a salvage, and where each object is on them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};

use brickd_registry::view_json;
use mortar_common::link_dir::LinkDir;
use mortar_common::migration::{MIGRATIONS_DIR, Phase, Record};
use mortar_common::name::{PRIVATE_DIR, STOP_SEAL};
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::registry::Volume;

use crate::SalvageError;
use brickd_store::brick::Brick;
use brickd_store::brick::offline::{Dir, OfflineBrick};

/// One brick, with its internal directories.
pub struct Source {
    pub path: PathBuf,
    pub brick: OfflineBrick,
    /// The names in the root that clients see.
    pub root_names: Vec<CString>,
    /// The directories with objects whose entry is a pointer: the link directories, and each
    /// migration record with its phase.
    holders: Vec<(Dir, Option<Phase>)>,
    pointers: Option<Dir>,
}

/// A link in a brick's directory of remote objects, or in a migration record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteLink {
    pub set: SetIndex,
    pub name: CString,
    /// The position of its directory in [`Source::holders`].
    holder: usize,
}

/// One brick of each replica set that is available.
pub struct Sources {
    pub by_set: BTreeMap<SetIndex, Source>,
    /// The links of each remote object.
    pub remote_links: BTreeMap<Gfid, Vec<RemoteLink>>,
    /// The volume's definition on each brick. Bricks of older releases may store none.
    definitions: Vec<Volume>,
}

impl Source {
    fn open(path: &Path) -> Result<Self, String> {
        let brick = OfflineBrick::open(path)?;
        let unreadable = |error| format!("its top directory cannot be read: {error}");
        let (mut root_names, mut remote, mut pointers) = (Vec::new(), None, None);
        for name in brick.root.names().map_err(unreadable)? {
            let open = || brick.root.open_dir(&name).map(Some).map_err(unreadable);
            // Users may have taken the usual names of the internal directories.
            match brick.root.node(&name).ok().and_then(|node| node.gfid) {
                Some(Gfid::REMOTE) => remote = open()?,
                Some(Gfid::POINTERS) => pointers = open()?,
                // An alias of an entry in the volume's root.
                Some(gfid) if gfid.is_pointer() => {}
                _ if name.to_bytes() == PRIVATE_DIR.as_bytes() => {}
                None if name.to_bytes() == STOP_SEAL.as_bytes() => {}
                _ => root_names.push(name),
            }
        }
        let mut holders = Vec::new();
        for group in LinkDir::all().filter_map(LinkDir::group_name) {
            holders.extend(
                subdirectory(remote.as_ref(), &group)
                    .map_err(unreadable)?
                    .map(|dir| (dir, None)),
            );
        }
        holders.extend(remote.map(|dir| (dir, None)));
        if let Some(records) =
            subdirectory(pointers.as_ref(), MIGRATIONS_DIR).map_err(unreadable)?
        {
            for name in records.names().map_err(unreadable)? {
                let phase = Record::from_name(name.as_bytes()).map(|it| it.phase);
                holders.push((records.open_dir(&name).map_err(unreadable)?, phase));
            }
        }
        Ok(Source {
            path: path.to_owned(),
            brick,
            root_names,
            holders,
            pointers,
        })
    }

    /// Opens the hidden directory that holds the pointers of `directory`: its entries for objects
    /// in other replica sets. Returns `None` if the brick has no such hidden directory.
    pub fn pointers_of(&self, directory: Gfid) -> io::Result<Option<Dir>> {
        subdirectory(self.pointers.as_ref(), &directory.to_string())
    }
}

impl Sources {
    pub fn open(paths: &[PathBuf]) -> Result<Self, SalvageError> {
        let mut by_set: BTreeMap<SetIndex, Source> = BTreeMap::new();
        for path in paths {
            let source =
                Source::open(path).map_err(|why| SalvageError::Brick(path.clone(), why))?;
            let (set, epoch) = (source.brick.set, source.brick.epoch);
            let mut others = by_set.values();
            if let Some(other) = others.find(|it| it.brick.volume != source.brick.volume) {
                return Err(SalvageError::TwoVolumes(other.path.clone(), path.clone()));
            }
            if let Some(other) = by_set.insert(set, source) {
                let (first, its_epoch) = (other.path, other.brick.epoch);
                return Err(SalvageError::TwoReplicas(
                    first,
                    its_epoch,
                    path.clone(),
                    epoch,
                ));
            }
        }
        let mut remote_links: BTreeMap<Gfid, Vec<RemoteLink>> = BTreeMap::new();
        for (&set, source) in &by_set {
            for (holder, (dir, _)) in source.holders.iter().enumerate() {
                let names = dir.names().map_err(|error| {
                    let why = format!("its directory of remote objects cannot be read: {error}");
                    SalvageError::Brick(source.path.clone(), why)
                })?;
                for name in names {
                    // No pointer leads to an entry without a readable gfid, so it ends in lost+found.
                    let gfid = dir.node(&name).ok().and_then(|node| node.gfid);
                    if gfid.is_some_and(Gfid::is_link_dir) {
                        continue;
                    }
                    let links = remote_links.entry(gfid.unwrap_or_default()).or_default();
                    links.push(RemoteLink { set, name, holder });
                }
            }
        }
        let stored = paths
            .iter()
            .map(|path| Brick::stored_definition(path).unwrap_or_default());
        let views = stored.filter_map(|json| view_json::decode(&json).ok());
        Ok(Sources {
            by_set,
            remote_links,
            definitions: views.flat_map(|view| view.volumes.into_values()).collect(),
        })
    }

    /// Returns the indexes of the replica sets that the volume should have, inferred from the given
    /// bricks and their stored volume definitions. Omits retired sets.
    pub fn expected_sets(&self) -> BTreeSet<SetIndex> {
        let defined = self.definitions.iter().map(Volume::next_set_index);
        let count = defined
            .chain(self.by_set.keys().map(|set| set.0.saturating_add(1)))
            .max();
        let is_retired = |set: &u32| {
            self.definitions
                .iter()
                .any(|it| it.retired_sets.contains(set))
        };
        (0..count.unwrap_or_default())
            .filter(|set| !is_retired(set))
            .map(SetIndex)
            .collect()
    }

    /// Returns the volume definition with the newest snapshot list among those stored on the
    /// bricks, or `None` if no brick stores one.
    pub fn definition(&self) -> Option<&Volume> {
        self.definitions
            .iter()
            .max_by_key(|it| it.snapshots.as_ref().map(|it| it.version))
    }

    /// Returns a description of a job that was still writing to the volume according to the stored
    /// definitions: a restore, or a copy from another volume. Returns `None` if there was none.
    pub fn unfinished_job(&self) -> Option<String> {
        self.definitions
            .iter()
            .flat_map(Volume::running_restores)
            .next()
            .map(|it| it.title())
            .or_else(|| {
                Some(format!(
                    "the copy from {}",
                    self.definition()?.as_secondary()?.other()
                ))
            })
    }

    /// Returns the replica set whose top-level brick directory is the volume's root directory.
    pub fn root_set(&self) -> SetIndex {
        let newest = self.definitions.iter().max_by_key(|it| it.layout_version);
        SetIndex(newest.map_or(0, |it| it.root_set))
    }

    /// Returns the hidden brick directory that contains `link`, the local name of an object whose
    /// visible directory entry is in another replica set.
    pub fn dir_of(&self, link: &RemoteLink) -> &Dir {
        &self.by_set[&link.set].holders[link.holder].0
    }

    /// Returns how far the migration between replica sets of the object at `link` had got, or
    /// `None` if `link` is not part of a migration.
    pub fn phase_of(&self, link: &RemoteLink) -> Option<Phase> {
        self.by_set[&link.set].holders[link.holder].1
    }

    fn links_of(&self, object: Gfid) -> impl Iterator<Item = &RemoteLink> {
        self.remote_links.get(&object).into_iter().flatten()
    }

    /// Locates the object of `pointer`, a directory entry for an object in another replica set.
    /// Returns the object's link in a hidden directory of one of the bricks, or `None` if there is
    /// none. Prefers the link name recorded in `pointer`, but accepts another, because an
    /// interrupted migration can leave one.
    pub fn resolve(&self, pointer: &Pointer) -> Option<&RemoteLink> {
        let links = self.links_of(pointer.object);
        let current = links.filter(|link| !self.is_superseded(pointer.object, link));
        current.min_by_key(|link| link.name.as_bytes() != pointer.remote_name)
    }

    /// Returns whether the copy of `object` at `link` is obsolete: the object was migrating between
    /// replica sets, and the migration phases show that another set has a more current copy.
    pub fn is_superseded(&self, object: Gfid, link: &RemoteLink) -> bool {
        let mut others = self.by_set.iter().filter(|(set, _)| **set != link.set);
        others.any(|(set, other)| {
            let there = self.links_of(object).find(|it| it.set == *set);
            let is_better =
                rank(there.and_then(|it| self.phase_of(it))) < rank(self.phase_of(link));
            is_better && other.brick.has_handle(object)
        })
    }

    /// Returns whether any of the bricks stores `object`.
    pub fn stores(&self, object: Gfid) -> bool {
        self.by_set.values().any(|it| it.brick.has_handle(object))
    }

    /// Returns the gfids of all objects that a directory entry in another replica set points to.
    /// Skips entries that cannot be read.
    pub fn pointer_targets(&self) -> HashSet<Gfid> {
        let mut targets = HashSet::new();
        for pointers in self.by_set.values().filter_map(|it| it.pointers.as_ref()) {
            let is_gfid = |name: &CString| name.to_string_lossy().parse::<Gfid>().is_ok();
            let names = pointers.names().unwrap_or_default().into_iter();
            let directories = names.filter(is_gfid).flat_map(|it| pointers.open_dir(&it));
            for dir in directories {
                let names = dir.names().unwrap_or_default();
                let found = names.iter().flat_map(|name| read_pointer(&dir, name));
                targets.extend(found.map(|pointer| pointer.object));
            }
        }
        targets
    }
}

/// Ranks one copy of an object that was migrating between replica sets, by the migration `phase`
/// recorded with the copy (`None`: no record). The copy with the lowest rank is the most current.
fn rank(phase: Option<Phase>) -> u8 {
    match phase {
        None | Some(Phase::Active) => 0,
        Some(Phase::Copying | Phase::Committed) => 1,
        Some(Phase::Sealed) => 2,
        Some(Phase::Sent) => 3,
        Some(Phase::Staging) => 4,
    }
}

pub fn read_pointer(dir: &Dir, name: &CStr) -> io::Result<Pointer> {
    let pointer = Pointer::from_text(dir.read_link(name)?.as_bytes());
    let pointer = match dir.xattr(name, &CString::new(pointer::HOME_XATTR)?)? {
        Some(home) => pointer.and_then(|it| it.with_home_xattr(&home)),
        None => pointer,
    };
    pointer.ok_or_else(|| io::Error::other("its pointer to another replica set is malformed"))
}

fn subdirectory(parent: Option<&Dir>, name: &str) -> io::Result<Option<Dir>> {
    let name = CString::new(name)?;
    match parent.map(|dir| dir.open_dir(&name)).transpose() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened,
    }
}
