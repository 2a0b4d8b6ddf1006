//! What the kernel has under each name. This is plain data without synchronization or clock.
//!
//! | record | its use |
//! |---|---|
//! | the gfid last seen under a name | An unlink or rename names the expected object without a lookup. |
//! | the names of each file | With a long `entry-timeout`, they are looked up again before the file is used. With `write-behind=full`, they tell where a write was lost. |
//! | the location of each directory | Paths are rebuilt from them, and moves by other mounts are detected. |
//!
//! Which dentries a lease covers is recorded with that lease, because a recall must see both at once.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mortar_client::records::{Kept, Record, Store};
use mortar_common::Gfid;
use mortar_common::placement::name_hash;
use mortar_proto::mount::{Dentry, DentryKind};
use mortar_sys::HashMap;

use super::NodeId;

/// Maximum number of remembered gfids, 40 bytes each. The oldest is evicted first.
const GFIDS_MAX: usize = 65_536;
/// Time after a lookup during which the bricks themselves detect a stale dentry.
const BRICK_DETECTION_WINDOW: Duration = Duration::from_secs(1);

/// A directory, and a name in it.
pub type Name = (Gfid, Box<[u8]>);

/// A name in a directory that the kernel knows.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The directory's node id.
    pub node: NodeId,
    /// The directory's gfid.
    pub parent: Gfid,
    /// The name in it.
    pub name: &'a [u8],
}

/// Where the kernel has the one dentry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirLocation {
    /// The parent directory.
    pub parent: NodeId,
    /// The name in the parent directory.
    pub name: Box<[u8]>,
}

impl From<Place<'_>> for DirLocation {
    fn from(Place { node, name, .. }: Place<'_>) -> Self {
        let (parent, name) = (node, name.into());
        DirLocation { parent, name }
    }
}

/// One name of a rename, with the object that it had, if that is known.
pub type Renamed<'a> = (Place<'a>, Option<(Gfid, NodeId)>);

/// The names of one mount. The records of an inode end when the kernel forgets it.
#[derive(Debug, Default)]
pub struct KernelNames {
    store: Store,
    entry_timeout: Duration,
    tracks_all_files: bool,
    gfids: HashMap<u64, Gfid>,
    gfid_order: VecDeque<u64>,
    files: HashMap<Name, (NodeId, Record)>,
    names_of_files: HashMap<NodeId, HashMap<Name, Times>>,
    directories: HashMap<NodeId, Kept<Dentry>>,
    /// Directories that another mount has moved, with the old location that the kernel may still have.
    displaced: HashMap<NodeId, Kept<Dentry>>,
}

#[derive(Clone, Copy, Debug)]
struct Times {
    returned: Instant,
    verified: Instant,
}

impl KernelNames {
    /// Creates the table that tracks the kernel's cached dentries, for a mount whose kernel keeps a
    /// dentry for `entry_timeout`.
    pub fn new(entry_timeout: Duration, store: Store) -> Self {
        KernelNames {
            entry_timeout,
            store,
            ..Default::default()
        }
    }

    /// Keeps the names of files whatever the timeout, for [`KernelNames::parents_of`].
    pub fn track_all_files(&mut self) {
        self.tracks_all_files = true;
    }

    /// Restores the records of the kernel's dentries that the previous client process has stored.
    /// Skips the inodes for which `gfid_of` returns `None`.
    pub fn inherit(&mut self, gfid_of: impl Fn(NodeId) -> Option<Gfid>, now: Instant) {
        for dentry in self.store.inherit::<Dentry>() {
            let (node, at) = (NodeId(dentry.node), NodeId(dentry.parent));
            let Some(gfid) = gfid_of(node) else { continue };
            let place = Place {
                node: at,
                parent: gfid_of(at).unwrap_or_default(),
                name: &dentry.name,
            };
            match dentry.kind() {
                DentryKind::Directory => drop(self.directories.insert(node, dentry)),
                DentryKind::DisplacedDirectory => drop(self.displaced.insert(node, dentry)),
                DentryKind::File => {
                    self.add_file(place, gfid, node, now);
                    let long_ago = now.checked_sub(BRICK_DETECTION_WINDOW).unwrap_or(now);
                    self.mark_verified(node, &(place.parent, place.name.into()), long_ago);
                }
            }
        }
    }

    /// Returns the gfid last seen under `name` in the directory `parent`. It may be stale or belong
    /// to a colliding name, so the brick may reject it.
    pub fn gfid(&self, parent: Gfid, name: &[u8]) -> Option<Gfid> {
        self.gfids.get(&name_hash(parent, name)).copied()
    }

    /// Records that `name` in the directory `parent` refers to `gfid`, or that its target is
    /// unknown if `gfid` is `None`.
    pub fn set_gfid(&mut self, parent: Gfid, name: &[u8], gfid: Option<Gfid>) {
        let key = name_hash(parent, name);
        let Some(gfid) = gfid else {
            self.gfids.remove(&key);
            return;
        };
        if self.gfids.insert(key, gfid).is_none() {
            self.gfid_order.push_back(key);
            if self.gfid_order.len() > GFIDS_MAX
                && let Some(oldest) = self.gfid_order.pop_front()
            {
                self.gfids.remove(&oldest);
            }
        }
    }

    /// Records that the kernel gets a dentry for a non-directory.
    pub fn add_file(&mut self, place: Place<'_>, gfid: Gfid, node: NodeId, now: Instant) {
        self.set_gfid(place.parent, place.name, Some(gfid));
        self.take_file(place);
        self.put_file(place, node, now);
    }

    /// Records that the kernel gets a dentry for a directory. Returns its previous location, if that had
    /// another parent.
    pub fn add_directory(
        &mut self,
        place: Place<'_>,
        gfid: Gfid,
        node: NodeId,
    ) -> Option<DirLocation> {
        self.set_gfid(place.parent, place.name, Some(gfid));
        self.take_file(place);
        let known = self.directories.entry(node).or_insert_with(|| {
            self.store
                .keep(dentry(node, place.into(), DentryKind::Directory))
        });
        let old = (known.parent != place.node.0).then(|| location_of(known));
        relocate(known, place);
        old
    }

    /// Records that the directory entry at `place` does not exist.
    pub fn remove(&mut self, place: Place<'_>) {
        self.set_gfid(place.parent, place.name, None);
        self.take_file(place);
    }

    /// Records a rename of the kernel's cached dentries. Each item of `moves` is a dentry and its
    /// destination. An exchange (RENAME_EXCHANGE) has two items.
    pub fn rename(&mut self, moves: &[(Renamed<'_>, Place<'_>)], now: Instant) {
        let files = Vec::from_iter(moves.iter().map(|((from, _), _)| {
            self.set_gfid(from.parent, from.name, None);
            self.take_file(*from)
        }));
        for (&((_, object), to), file) in moves.iter().zip(files) {
            self.set_gfid(to.parent, to.name, object.map(|it| it.0));
            self.take_file(to);
            file.into_iter().for_each(|it| self.put_file(to, it, now));
            if let Some(location) = object.and_then(|it| self.directories.get_mut(&it.1)) {
                relocate(location, to);
            }
        }
    }

    /// Drops the records of an inode that the kernel has forgotten.
    pub fn forget(&mut self, node: NodeId) {
        self.directories.remove(&node);
        self.displaced.remove(&node);
        for name in self.names_of_files.remove(&node).unwrap_or_default().keys() {
            self.files.remove(name);
        }
    }

    /// Returns the parent and name under which the kernel has cached `directory`, or `None` if
    /// there are none, as for the mount's root.
    pub fn location(&self, directory: NodeId) -> Option<DirLocation> {
        self.directories.get(&directory).map(location_of)
    }

    /// Records that the kernel may still have the moved `directory` at its `old` location.
    pub fn mark_displaced(&mut self, directory: NodeId, old: DirLocation) {
        self.displaced.insert(
            directory,
            self.store
                .keep(dentry(directory, old, DentryKind::DisplacedDirectory)),
        );
    }

    /// Removes and returns the old location at which the kernel may still have a dentry of the
    /// moved `directory`. Returns `None` if [`KernelNames::mark_displaced`] has recorded none.
    pub fn take_displaced(&mut self, directory: NodeId) -> Option<DirLocation> {
        self.displaced.remove(&directory).as_ref().map(location_of)
    }

    /// Returns the directories in which the kernel has cached a name of `file`.
    pub fn parents_of(&self, file: NodeId) -> impl Iterator<Item = Gfid> {
        let names = self.names_of_files.get(&file).into_iter().flatten();
        names.map(|it| it.0.0)
    }

    /// Returns the names of `file` that the kernel may still have cached, and that were verified so
    /// long ago that the bricks would no longer detect their removal by another mount.
    pub fn unverified_names(&self, file: NodeId, now: Instant) -> impl Iterator<Item = &Name> {
        let names = self.names_of_files.get(&file).into_iter().flatten();
        names
            .filter(|_| self.entry_timeout > BRICK_DETECTION_WINDOW)
            .filter(move |(_, it)| now > it.verified + BRICK_DETECTION_WINDOW)
            .filter(move |(_, it)| now - it.returned < self.entry_timeout + BRICK_DETECTION_WINDOW)
            .map(|it| it.0)
    }

    /// Records that `name` still referred to `file` at the time `at`.
    pub fn mark_verified(&mut self, file: NodeId, name: &Name, at: Instant) {
        if let Some(times) = self
            .names_of_files
            .get_mut(&file)
            .and_then(|it| it.get_mut(name))
        {
            times.verified = at;
        }
    }

    fn put_file(&mut self, place: Place<'_>, node: NodeId, now: Instant) {
        if self.tracks_all_files || self.entry_timeout > BRICK_DETECTION_WINDOW {
            let name: Name = (place.parent, place.name.into());
            let times = Times {
                returned: now,
                verified: now,
            };
            self.names_of_files
                .entry(node)
                .or_default()
                .insert(name.clone(), times);
            self.files.insert(
                name,
                (
                    node,
                    self.store
                        .insert(&dentry(node, place.into(), DentryKind::File)),
                ),
            );
        }
    }

    fn take_file(&mut self, place: Place<'_>) -> Option<NodeId> {
        let name = (!self.files.is_empty()).then(|| (place.parent, place.name.into()))?;
        let (node, _) = self.files.remove(&name)?;
        self.names_of_files.get_mut(&node)?.remove(&name);
        Some(node)
    }
}

fn dentry(node: NodeId, at: DirLocation, kind: DentryKind) -> Dentry {
    Dentry {
        node: node.0,
        parent: at.parent.0,
        name: at.name.into(),
        kind: kind.into(),
    }
}

fn location_of(dentry: &Kept<Dentry>) -> DirLocation {
    DirLocation {
        parent: NodeId(dentry.parent),
        name: dentry.name[..].into(),
    }
}

fn relocate(dentry: &mut Kept<Dentry>, to: Place<'_>) {
    if (dentry.parent, &dentry.name[..]) != (to.node.0, to.name) {
        dentry.update(|it| (it.parent, it.name) = (to.node.0, to.name.into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(number: u64) -> (Gfid, NodeId) {
        (Gfid { hi: 9, lo: number }, NodeId(number))
    }

    fn place(directory: u64, name: &[u8]) -> Place<'_> {
        let (parent, node) = object(directory);
        Place { node, parent, name }
    }

    #[test]
    fn only_the_latest_gfids_are_kept() {
        let mut names = KernelNames::default();
        for number in 0..=GFIDS_MAX as u64 {
            names.set_gfid(Gfid::ROOT, &number.to_le_bytes(), Some(object(number).0));
        }
        assert_eq!(names.gfid(Gfid::ROOT, &0u64.to_le_bytes()), None);
        assert_eq!(
            names.gfid(Gfid::ROOT, &1u64.to_le_bytes()),
            Some(object(1).0)
        );
    }

    #[test]
    fn only_a_move_by_another_mount_displaces_a_directory() {
        let (mut names, (gfid, node)) = (KernelNames::default(), object(7));
        assert_eq!(names.add_directory(place(1, b"x"), gfid, node), None);
        assert_eq!(names.add_directory(place(1, b"y"), gfid, node), None);
        assert_eq!(
            names.add_directory(place(2, b"x"), gfid, node),
            Some(place(1, b"y").into())
        );
        names.rename(
            &[((place(2, b"x"), Some((gfid, node))), place(1, b"z"))],
            Instant::now(),
        );
        assert_eq!(names.add_directory(place(1, b"z"), gfid, node), None);
        names.forget(node);
        assert_eq!(names.location(node), None);
    }

    #[test]
    fn an_exchange_swaps_every_record() {
        let (mut names, now) = (
            KernelNames::new(Duration::from_secs(60), Store::default()),
            Instant::now(),
        );
        let (a, b, file, directory) = (place(1, b"a"), place(2, b"b"), object(7), object(8));
        names.add_file(a, file.0, file.1, now);
        names.add_directory(b, directory.0, directory.1);
        names.rename(&[((a, Some(file)), b), ((b, Some(directory)), a)], now);
        assert_eq!(names.gfid(a.parent, a.name), Some(directory.0));
        assert_eq!(names.gfid(b.parent, b.name), Some(file.0));
        assert_eq!(names.location(directory.1), Some(a.into()));
        let unverified = |seconds| {
            Vec::from_iter(names.unverified_names(file.1, now + Duration::from_secs(seconds)))
        };
        assert_eq!(unverified(2), [&(b.parent, b.name.into())]);
        assert!(unverified(0).is_empty() && unverified(62).is_empty());
    }
}
