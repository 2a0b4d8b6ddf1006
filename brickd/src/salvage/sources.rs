//! The bricks of a salvage, and where each object is on them.

use std::collections::{BTreeMap, HashSet};
use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};

use mortar_common::name::PRIVATE_DIR;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, pointer};

use super::SalvageError;
use crate::brick::offline::{Dir, Node, OfflineBrick};
use crate::replica::primary::plan::{Direction, HANDOVER_DIR, STAGED_GID, STAGED_MODE};

/// One brick, with its internal directories.
pub struct Source {
    pub path: PathBuf,
    pub brick: OfflineBrick,
    /// The names in the root that clients see.
    pub root_names: Vec<CString>,
    /// The directory of objects whose entry is in another set.
    pub remote: Option<Dir>,
    pointers: Option<Dir>,
    handovers: Option<Dir>,
}

/// A link in a brick's directory of remote objects.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteLink {
    pub set: SetIndex,
    pub name: CString,
}

/// One brick of each replica set that is available.
pub struct Sources {
    pub by_set: BTreeMap<SetIndex, Source>,
    /// The links of each remote object.
    pub remote_links: BTreeMap<Gfid, Vec<RemoteLink>>,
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
                _ if name.to_bytes() == PRIVATE_DIR.as_bytes() => {}
                _ => root_names.push(name),
            }
        }
        let handovers = subdirectory(pointers.as_ref(), HANDOVER_DIR).map_err(unreadable)?;
        Ok(Source {
            path: path.to_owned(),
            brick,
            root_names,
            remote,
            pointers,
            handovers,
        })
    }

    /// Opens the directory with the pointers of `directory`, if it has any.
    pub fn pointers_of(&self, directory: Gfid) -> io::Result<Option<Dir>> {
        subdirectory(self.pointers.as_ref(), &directory.to_string())
    }

    fn handover_of(&self, file: Gfid) -> Option<Direction> {
        let name = CString::new(file.to_string()).ok()?;
        Direction::from_text(self.handovers.as_ref()?.read_link(&name).ok()?.as_bytes())
    }

    fn has_committed(&self, file: Gfid) -> bool {
        matches!(self.handover_of(file), Some(Direction::Outgoing { .. }))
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
            let Some(remote) = &source.remote else {
                continue;
            };
            let names = remote.names().map_err(|error| {
                let why = format!("its directory of remote objects cannot be read: {error}");
                SalvageError::Brick(source.path.clone(), why)
            })?;
            for name in names {
                // No pointer leads to an entry without a readable gfid, so it ends in lost+found.
                let gfid = remote.node(&name).ok().and_then(|node| node.gfid);
                let links = remote_links.entry(gfid.unwrap_or_default()).or_default();
                links.push(RemoteLink { set, name });
            }
        }
        Ok(Sources {
            by_set,
            remote_links,
        })
    }

    /// Returns the directory that contains `link`.
    pub fn dir_of(&self, link: &RemoteLink) -> Option<&Dir> {
        self.by_set.get(&link.set)?.remote.as_ref()
    }

    fn links_of(&self, object: Gfid) -> impl Iterator<Item = &RemoteLink> {
        self.remote_links.get(&object).into_iter().flatten()
    }

    /// Returns the target of `pointer`. An interrupted migration leaves it under another name.
    pub fn resolve(&self, pointer: &Pointer) -> Option<&RemoteLink> {
        let links = self.links_of(pointer.object);
        let current = links.filter(|link| !self.is_superseded(pointer.object, link));
        current.min_by_key(|link| link.name.as_bytes() != pointer.remote_name)
    }

    /// Returns the copy that replaces `file` of `set`, if that set has committed its migration.
    pub fn successor(&self, file: Gfid, set: SetIndex) -> Option<&RemoteLink> {
        let has_committed = self.by_set.get(&set)?.has_committed(file);
        let mut copies = self.links_of(file).filter(|_| has_committed);
        copies.find(|link| link.set != set && !self.is_unfinished(link))
    }

    /// Returns whether `link` belongs to a migration of `file`, and another set has the valid version.
    pub fn is_superseded(&self, file: Gfid, link: &RemoteLink) -> bool {
        let direction = self.by_set[&link.set].handover_of(file);
        let is_unfinished = self.is_unfinished(link);
        if !is_unfinished && !matches!(direction, Some(Direction::Incoming(_))) {
            return self.successor(file, link.set).is_some();
        }
        self.by_set.iter().any(|(set, other)| {
            let has_original = *set != link.set && other.brick.has_handle(file);
            has_original && (is_unfinished || !other.has_committed(file))
        })
    }

    fn is_unfinished(&self, link: &RemoteLink) -> bool {
        let node = self.dir_of(link).and_then(|dir| dir.node(&link.name).ok());
        node.is_some_and(|node| is_unfinished_copy(&node))
    }

    /// Returns whether any of the bricks stores `object`.
    pub fn stores(&self, object: Gfid) -> bool {
        self.by_set.values().any(|it| it.brick.has_handle(object))
    }

    /// Returns the objects to which the readable pointers of all directories lead.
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

/// Returns whether `node` is a migration's copy that does not have all the data.
pub fn is_unfinished_copy(node: &Node) -> bool {
    (node.stat.st_mode, node.stat.st_gid) == (STAGED_MODE, STAGED_GID)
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
