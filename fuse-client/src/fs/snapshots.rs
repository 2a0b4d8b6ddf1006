//! The read-only file system of a volume's snapshots. It needs no opens, locks or leases, because
//! nothing in it changes.
//!
//! Users reach a snapshot in three ways: through the hidden directory `.snaps` in any live
//! directory, by mounting the snapshot, or by mounting a secondary of geo-replication
//! (`secondary.rs`). [`SnapshotInodes`] holds the state, and [`SnapshotReader`] serves the
//! requests.
//!
//! The node ID of an inode is a hash of its gfid, its snapshot and its *anchor*, which is the
//! directory that contains `.snaps`. Without the snapshot, `cp .snaps/S/f f` would see one file.
//! Without the anchor, a directory could have two names, which the kernel does not allow.
//!
//! An inode whose snapshot `number` is 0 is a `.snaps` directory itself. The *header* of an object
//! is its attributes, xattrs and symlink target.

mod content;
mod listing;
mod privileges;
mod readers;
mod secondary;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mortar_client::records::{Kept, Store};
use mortar_client::router::Router;
use mortar_client::session::{Call, Idempotency};
use mortar_common::placement::{SetIndex, name_hash};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{Caller, HealObjectStep, Object, SnapshotRead, Time};
use mortar_proto::locator::{Candidates, IfDown, Location, Locator, Passes, Reply};
use mortar_proto::mount::SnapshotInode;
use mortar_proto::registry::{FolderId, Snapshot};
use mortar_sys::{HashMap, Mutex};
use prost::Message;

pub(super) use self::secondary::resolve_in_round;
use super::{Entry, Fs, FsResult, target_object};
use crate::cache::{Attrs, NodeId};

/// The name of the hidden directory that lists the snapshots.
const DIRECTORY: &[u8] = b".snaps";
/// How long the kernel caches dentries and attributes in a snapshot. After that, it notices if the
/// snapshot has been deleted.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The inodes in snapshots that the kernel knows. Their records survive a restart of the client.
#[derive(Debug)]
pub(super) struct SnapshotInodes {
    known: Mutex<HashMap<NodeId, (Kept<SnapshotInode>, Cached)>>,
    /// Set if this is a mount of a snapshot: the inode that the kernel knows as the root.
    mounted_root: OnceLock<NodeId>,
    readers: readers::Readers,
}

/// What this process has learned about an inode from the bricks.
#[derive(Clone, Debug, Default)]
struct Cached {
    header: Option<Arc<HealObjectStep>>,
    /// The replica set that is asked first for the object.
    home: Option<SetIndex>,
}

impl SnapshotInodes {
    /// Loads the snapshot inodes that an earlier client process has recorded in `store`.
    pub fn inherit(store: Store) -> Self {
        let known = store
            .inherit::<SnapshotInode>()
            .map(|it| (NodeId(it.node), (it, Cached::default())));
        SnapshotInodes {
            known: Mutex::new(known.collect()),
            mounted_root: OnceLock::new(),
            readers: readers::Readers::default(),
        }
    }

    /// Subtracts `lookups` from the lookup count of `node`, and removes the inode at zero.
    pub fn forget(&self, node: NodeId, lookups: u64) {
        let mut all = self.known.lock();
        if all.get_mut(&node).is_some_and(|it| {
            it.0.update(|it| {
                it.lookups = it.lookups.saturating_sub(lookups);
                it.lookups == 0
            })
        }) {
            all.remove(&node);
        }
    }

    /// Returns the inode `node` and what is cached of it. Fails with ESTALE if it is unknown.
    fn get(&self, node: NodeId) -> FsResult<(SnapshotInode, Cached)> {
        self.known
            .lock()
            .get(&node)
            .map(|it| (*it.0, it.1.clone()))
            .ok_or(FsError::Stale)
    }

    fn update(&self, node: u64, change: impl FnOnce(&mut Cached)) {
        if let Some(known) = self.known.lock().get_mut(&NodeId(node)) {
            change(&mut known.1);
        }
    }
}

/// Returns the inode of the object `gfid` in the directory `parent`.
fn child_of(parent: &SnapshotInode, gfid: Option<Gfid>) -> SnapshotInode {
    let bits = name_hash(
        gfid.unwrap_or_default(),
        [parent.id, parent.anchor]
            .map(u64::to_le_bytes)
            .as_flattened(),
    );
    SnapshotInode {
        node: NodeId::in_snapshots(bits).0,
        gfid,
        parent: parent.node,
        lookups: 0,
        ..*parent
    }
}

/// Returns the inode of the entry for `snapshot` in the `.snaps` directory `snaps`. That entry
/// shows the directory which contains `snaps`, as it was in the snapshot.
fn root_of(snaps: &SnapshotInode, snapshot: &Snapshot) -> SnapshotInode {
    child_of(
        &SnapshotInode {
            number: snapshot.number,
            id: snapshot.id,
            ..*snaps
        },
        snaps.gfid,
    )
}

/// Returns the attributes in `header`, with the inode number `ino`.
fn attrs_of(header: &HealObjectStep, ino: u64) -> FsResult<Attrs> {
    Ok(Attrs {
        ino,
        ..header
            .object
            .as_ref()
            .and_then(Attrs::from_object)
            .ok_or(FsError::Io)?
            .1
    })
}

/// Serves the requests for inodes in snapshots.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotReader<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the read-only file system of the snapshots.
    pub(crate) fn snapshots(&self) -> SnapshotReader<'_> {
        SnapshotReader { fs: self }
    }
}

impl SnapshotReader<'_> {
    /// Looks up the directory `path` in the snapshot `name`, and returns its inode. The lookup
    /// count is never released, so the inode stays for the life of the mount.
    pub(crate) fn pin(self, name: &[u8], path: &[Vec<u8>]) -> FsResult<NodeId> {
        let all = self.fs.router.snapshots();
        let caller = Caller::default();
        let snapshot = all
            .iter()
            .find(|it| it.name.as_bytes() == name && !it.is_lingering())
            .ok_or(FsError::NotFound)?;
        let above = SnapshotInode {
            node: NodeId::ROOT.0,
            gfid: Some(snapshot.root()),
            ..SnapshotInode::default()
        };
        let top = self.entry(caller, root_of(&above, snapshot), None, TIMEOUT)?;
        let found = path
            .iter()
            .try_fold(top, |parent, name| self.lookup(caller, parent.node, name))?;
        (found.attrs.file_type() == libc::S_IFDIR)
            .then_some(found.node)
            .ok_or(FsError::NotDirectory)
    }

    /// Makes `node`, a result of [`SnapshotReader::pin`], the root of the mount.
    pub(crate) fn set_mounted_root(self, node: NodeId) {
        self.fs.snapshot_inodes.mounted_root.get_or_init(|| node);
    }

    /// Returns the inode that the kernel means by `node`. That is `node` itself, except for the
    /// root of a mounted snapshot or of a secondary of geo-replication, which is a directory in a
    /// snapshot.
    pub(crate) fn mounted_node(self, node: NodeId) -> NodeId {
        if node != NodeId::ROOT {
            return node;
        }
        let mounted = self.fs.snapshot_inodes.mounted_root.get().copied();
        mounted.or_else(|| self.round_root()).unwrap_or(node)
    }

    /// Returns the inode that was the mount's root directory when that was opened as `handle`. On a
    /// geo-replication secondary, a newer snapshot may have become the root since. The handle of a
    /// directory in a snapshot is its node ID.
    pub(crate) fn opened_root(self, handle: u64) -> NodeId {
        let opened = Some(NodeId(handle))
            .filter(|it| it.is_in_snapshots() && self.fs.handles.dir(handle).is_err());
        let mounted = self.fs.snapshot_inodes.mounted_root.get().copied();
        mounted.or(opened).unwrap_or(NodeId::ROOT)
    }

    /// Returns the entry of `.snaps` in `parent`, after a lookup of `name` there has found nothing.
    /// Fails with ENOENT for any other name, if the volume shows no snapshots, or if `parent` is
    /// newer than all. A real `.snaps` can then be created, as when a tree is copied.
    pub(super) fn lookup_snaps_directory(
        self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
    ) -> FsResult<Entry> {
        if name != DIRECTORY || !self.fs.router.shows_snapshots() {
            return Err(FsError::NotFound);
        }
        let live = SnapshotInode {
            node: parent.0,
            anchor: parent.0,
            ..SnapshotInode::default()
        };
        let gfid = match parent.is_in_snapshots() {
            true => self.fs.snapshot_inodes.get(parent)?.0.gfid,
            false => Some(self.fs.inodes.gfid(parent)?),
        };
        if self.fs.router.shown_round().is_none() {
            let born = self.live_object(caller, gfid)?.born;
            let all = self.fs.router.snapshots();
            let mut shown = all
                .iter()
                .filter(|it| it.round.is_none() && born < it.folder().number);
            if !shown.any(|it| !it.is_lingering() || self.has_readers(it.id)) {
                return Err(FsError::NotFound);
            }
        }
        self.entry(
            Caller::default(),
            child_of(&live, gfid),
            None,
            Duration::ZERO,
        )
    }

    /// Looks up `name` in `parent`, which is a `.snaps` directory or a directory in a snapshot.
    pub(super) fn lookup(self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        let (directory, Cached { home, .. }) = self.fs.snapshot_inodes.get(parent)?;
        match name {
            b"." => self.entry(caller, directory, home, Duration::ZERO),
            b".." => self.fs.lookup(caller, NodeId(directory.parent), b"."),
            _ if directory.number == 0 => {
                // A deleted snapshot keeps its path for its readers, until another takes the name.
                let named = |all: &[Snapshot]| {
                    all.iter()
                        .filter(|it| it.name.as_bytes() == name)
                        .filter(|it| !it.is_lingering() || self.has_readers(it.id))
                        .max_by_key(|it| !it.is_lingering())
                        .map(|it| root_of(&directory, it))
                        .ok_or(FsError::NotFound)
                };
                let root = named(&self.fs.router.snapshots())?;
                if self.fs.snapshot_inodes.get(NodeId(root.node)).is_err() {
                    named(&self.snapshots_of(caller, &directory)?)?;
                }
                // The dentry is not cached, because another snapshot may soon take the name.
                self.entry(
                    caller,
                    root,
                    directory.gfid.map(|it| self.fs.homes().home_of(it)),
                    Duration::ZERO,
                )
            }
            _ => {
                let is_root = secondary::is_root(&directory);
                let reply = match self.ask(
                    caller,
                    &directory,
                    home,
                    What::Name(Bytes::copy_from_slice(name)),
                ) {
                    Err(FsError::NotFound) if directory.anchor == secondary::ANCHOR => {
                        return self.lookup_snaps_directory(
                            caller,
                            if is_root { NodeId::ROOT } else { parent },
                            name,
                        );
                    }
                    reply => reply?,
                };
                let (Answer::Readdir(page), _, set) = reply else {
                    return Err(FsError::Io);
                };
                let found = page.entries.first().ok_or(FsError::Io)?;
                self.entry(
                    caller,
                    child_of(&directory, found.gfid),
                    SetIndex::from_home(found.home).or(Some(set)),
                    secondary::timeout_in(&directory),
                )
            }
        }
    }

    /// Returns the attributes of `node`, and how long the kernel may cache them. The root of a
    /// geo-replication secondary keeps its inode number across transfers.
    pub(super) fn getattr(self, caller: Caller, node: NodeId) -> FsResult<(Attrs, Duration)> {
        let inode = self.fs.snapshot_inodes.get(node)?.0;
        let ino = inode
            .gfid
            .filter(|_| secondary::is_root(&inode))
            .map_or(self.ino_of(node.0, inode.gfid), Gfid::ino);
        Ok((
            attrs_of(&*self.header(caller, node)?, ino)?,
            secondary::timeout_in(&inode),
        ))
    }

    /// Returns the attributes, xattrs and symlink target of `node`.
    pub(crate) fn header(self, caller: Caller, node: NodeId) -> FsResult<Arc<HealObjectStep>> {
        let (inode, mut cached) = self.fs.snapshot_inodes.get(node)?;
        self.load_header(caller, &inode, &mut cached)
            .inspect(|_| self.fs.snapshot_inodes.update(node.0, |it| *it = cached))
    }

    fn live_object(self, caller: Caller, gfid: Option<Gfid>) -> FsResult<Object> {
        let reply = self
            .fs
            .read_op(caller, Op::getattr(gfid.unwrap_or_default()))?;
        target_object(&reply.0).copied()
    }

    /// Returns the inode number of the object `gfid`, which the kernel knows as `node`. A mounted
    /// snapshot shows the live number, so that backup programs recognize the file. Elsewhere that
    /// would make two files of one device look like one.
    fn ino_of(self, node: u64, gfid: Option<Gfid>) -> u64 {
        let is_mounted = self.fs.snapshot_inodes.mounted_root.get().is_some();
        gfid.filter(|_| is_mounted).map_or(node, Gfid::ino)
    }

    /// Returns the snapshots to list in the `.snaps` directory `snaps`: those that may contain its
    /// parent directory. The snapshots that geo-replication takes for its transfers are hidden.
    fn snapshots_of(self, caller: Caller, snaps: &SnapshotInode) -> FsResult<Vec<Snapshot>> {
        if self.fs.router.shown_round().is_some() {
            return self.snapshots_on_secondary(caller, snaps);
        }
        let live = self.live_object(caller, snaps.gfid)?;
        let mut found = Vec::new();
        for snapshot in self
            .fs
            .router
            .snapshots()
            .iter()
            .filter(|it| it.is_listed() && live.born < it.folder().number)
        {
            // The directory may have been under another quota when the snapshot was taken. Only a
            // read of the snapshot can tell.
            let may_be_retagged = || {
                live.project != 0
                    && !self.fs.router.snapshots().iter().any(|it| {
                        it.number <= snapshot.number && it.projects.contains(&live.project)
                    })
            };
            if snapshot.contains(live.project)
                || may_be_retagged() && self.may_have(caller, snapshot, snaps)?
            {
                found.push(snapshot.clone());
            }
        }
        Ok(found)
    }

    /// Returns whether `snapshot` may contain the parent of the `.snaps` directory `snaps`. Returns
    /// `true` for a damaged snapshot, so that it is listed and an access to it fails with EIO.
    fn may_have(
        self,
        caller: Caller,
        snapshot: &Snapshot,
        snaps: &SnapshotInode,
    ) -> FsResult<bool> {
        let read = read_of(snapshot.folder(), snaps.gfid, What::Header(true));
        let home = snaps.gfid.map(|it| self.fs.homes().home_of(it));
        match find(&self.fs.router, caller, read, home) {
            Ok(found) => Ok(found.is_some()),
            Err(FsError::Io) => Ok(true),
            // The directory was outside the snapshot's quota.
            Err(FsError::Access) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the entry of `inode` for the kernel, and increments its lookup count. If the inode
    /// is new, the replica set `home` is asked first.
    fn entry(
        self,
        caller: Caller,
        inode: SnapshotInode,
        home: Option<SetIndex>,
        entry_timeout: Duration,
    ) -> FsResult<Entry> {
        let known = self.fs.snapshot_inodes.get(NodeId(inode.node));
        self.count_lookup(
            caller,
            inode,
            known.map_or(Cached { header: None, home }, |it| it.1),
            entry_timeout,
        )
    }

    /// Returns the kernel's entry for the snapshot inode `inode`, and increments its lookup count.
    /// `cached` is what the caller already knows of the inode. Fails with EACCES for a device that
    /// `caller` must not open, and with EIO if another object has the same node ID.
    fn count_lookup(
        self,
        caller: Caller,
        inode: SnapshotInode,
        mut cached: Cached,
        mut entry_timeout: Duration,
    ) -> FsResult<Entry> {
        let node = NodeId(inode.node);
        let header = self.load_header(caller, &inode, &mut cached)?;
        if privileges::is_guarded_device(&inode, &header) {
            privileges::check_lookup(caller, &header)?;
            entry_timeout = Duration::ZERO;
        }
        let attrs = attrs_of(&header, self.ino_of(node.0, inode.gfid))?;
        let mut all = self.fs.snapshot_inodes.known.lock();
        let (known, _) = all.entry(node).or_insert_with(|| {
            (
                self.fs.store().keep(SnapshotInode {
                    lookups: 0,
                    ..inode
                }),
                cached,
            )
        });
        // Two objects may have the same hash.
        ((known.gfid, known.id) == (inode.gfid, inode.id))
            .then(|| known.update(|it| it.lookups += 1))
            .ok_or(FsError::Io)?;
        let count = all.len();
        drop(all);
        if attrs.file_type() != libc::S_IFDIR {
            self.fs.invalidations.add_eviction_candidate(
                node,
                count + self.fs.inodes.len() > self.fs.settings.inode_limit,
            );
        }
        Ok(Entry {
            node,
            attrs,
            entry_timeout,
            attr_timeout: TIMEOUT,
        })
    }

    /// Returns the header (attributes, xattrs and symlink target) of the snapshot inode `inode`,
    /// and fetches it into `cached` if it is missing there. The header of a `.snaps` directory is
    /// made up, with the time of the newest snapshot.
    fn load_header(
        self,
        caller: Caller,
        inode: &SnapshotInode,
        cached: &mut Cached,
    ) -> FsResult<Arc<HealObjectStep>> {
        if inode.number == 0 {
            let time = self.fs.router.snapshots().last().map(|it| Time {
                secs: it.created_secs,
                nanos: 0,
            });
            let object = Object {
                gfid: inode.gfid,
                mode: libc::S_IFDIR | 0o555,
                nlink: 1,
                atime: time,
                mtime: time,
                ctime: time,
                ..Object::default()
            };
            return Ok(Arc::new(HealObjectStep {
                object: Some(object),
                ..HealObjectStep::default()
            }));
        }
        self.check_shown(inode)?;
        if let Some(header) = &cached.header {
            return Ok(header.clone());
        }
        let (Answer::Bytes(bytes), _, set) =
            self.ask(caller, inode, cached.home, What::Header(true))?
        else {
            return Err(FsError::Io);
        };
        cached.home = Some(set);
        Ok(cached
            .header
            .insert(Arc::new(
                HealObjectStep::decode(&bytes[..]).map_err(|_| FsError::Io)?,
            ))
            .clone())
    }

    /// Returns the id of the folder in which the bricks store the snapshot of `inode`. Fails with
    /// ESTALE if the snapshot has been deleted or deactivated.
    fn check_shown(self, inode: &SnapshotInode) -> FsResult<FolderId> {
        self.fs
            .router
            .snapshots()
            .iter()
            .find(|it| it.id == inode.id)
            .map(Snapshot::folder)
            .ok_or(FsError::Stale)
    }

    /// Reads `what` of `inode` from its snapshot, and asks the replica set `home` first. Returns
    /// the answer, its payload and the set that gave it. Fails with ESTALE if the snapshot is no
    /// longer shown.
    fn ask(
        self,
        caller: Caller,
        inode: &SnapshotInode,
        home: Option<SetIndex>,
        what: What,
    ) -> FsResult<(Answer, Bytes, SetIndex)> {
        match search(
            &self.fs.router,
            caller,
            read_of(self.check_shown(inode)?, inode.gfid, what),
            home,
        ) {
            Err(FsError::Io) => self.check_shown(inode).and(Err(FsError::Io)),
            reply => reply.inspect(|found| {
                self.fs
                    .snapshot_inodes
                    .update(inode.node, |it| it.home = Some(found.2))
            }),
        }
    }
}

/// Builds the request that reads the part `what` of the object `gfid` from a snapshot. The first
/// argument identifies the snapshot.
fn read_of(FolderId { number, id }: FolderId, gfid: Option<Gfid>, what: What) -> SnapshotRead {
    SnapshotRead {
        number,
        id,
        gfid,
        what: Some(what),
    }
}

/// Sends `read` to each replica set in turn, starting with `home`, until one has the object in that
/// snapshot. Returns the answer, its payload and that set.
///
/// Fails with EIO, never with ENOENT, if no set has the object: a set may have lost it.
fn search(
    router: &Router,
    caller: Caller,
    read: SnapshotRead,
    home: Option<SetIndex>,
) -> FsResult<(Answer, Bytes, SetIndex)> {
    find(router, caller, read, home)?.ok_or(FsError::Io)
}

/// Sends the snapshot read `read` to each replica set in turn, starting with `home`, until one has
/// the object. Returns the answer, its payload and that set, or `None` if every set has the
/// snapshot and lacks the object.
fn find(
    router: &Router,
    caller: Caller,
    read: SnapshotRead,
    home: Option<SetIndex>,
) -> FsResult<Option<(Answer, Bytes, SetIndex)>> {
    let placed = read.gfid.map(|it| router.home_of(it));
    let ops = vec![Op::SnapshotRead(read).into()];
    let call = Call::new(caller, ops, Idempotency::Read);
    let candidates = || {
        let mut sets = router.sets();
        sets.sort_by_key(|it| Some(*it) != placed);
        let passes = Passes::Several;
        Ok(Candidates { sets, passes })
    };
    let mut has_met_damage = false;
    let ask = |set, if_down| {
        let Some(mut reply) = router.session_with(set)?.ask(&call, if_down)? else {
            return Ok(Reply::Down);
        };
        match reply.take(0) {
            Err(error @ (FsError::Stale | FsError::Io)) => {
                has_met_damage |= error == FsError::Io;
                Ok(Reply::Lacks)
            }
            result => Ok(Reply::Here((result?.ok.ok_or(FsError::Io)?, reply.payload))),
        }
    };
    let locator = Locator {
        likely: home,
        if_down: IfDown::Wait,
    };
    match locator.search::<_, FsError>(candidates, ask)? {
        Location::Found(set, (answer, payload)) => Ok(Some((answer, payload, set))),
        Location::Absent if !has_met_damage => Ok(None),
        Location::Absent | Location::Unknown => Err(FsError::Io),
    }
}
