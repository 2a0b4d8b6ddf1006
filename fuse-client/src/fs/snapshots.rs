//! The read-only file system below `.snaps`. It needs no opens, locks or leases, because nothing in it changes.
//!
//! A node ID mixes in the snapshot, or `cp .snaps/S/f f` would see one file. It also mixes in the directory
//! that contains `.snaps`, because the kernel allows a directory only one name.

mod content;
mod listing;
mod privileges;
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
use mortar_proto::mount::SnapshotInode;
use mortar_proto::registry::{FolderId, Snapshot};
use mortar_sys::{HashMap, Mutex};
use prost::Message;

pub(super) use self::secondary::resolve_in_round;
use super::{Entry, Fs, FsResult, target_object};
use crate::cache::{Attrs, NodeId};

const DIRECTORY: &[u8] = b".snaps";
/// How long the kernel caches what is in a snapshot. It then notices a deletion.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How often all replica sets are asked for an object, which may migrate meanwhile.
const SEARCHES_MAX: usize = 3;

/// The inodes in `.snaps` that the kernel knows.
#[derive(Debug)]
pub(super) struct SnapshotInodes {
    known: Mutex<HashMap<NodeId, (Kept<SnapshotInode>, Cached)>>,
    /// Set if this is a mount of a snapshot: the inode that the kernel knows as the root.
    mounted_root: OnceLock<NodeId>,
}

#[derive(Clone, Debug, Default)]
struct Cached {
    header: Option<Arc<HealObjectStep>>,
    home: Option<SetIndex>,
}

impl SnapshotInodes {
    pub fn inherit(store: Store) -> Self {
        let known = store
            .inherit::<SnapshotInode>()
            .map(|it| (NodeId(it.node), (it, Cached::default())));
        SnapshotInodes {
            known: Mutex::new(known.collect()),
            mounted_root: OnceLock::new(),
        }
    }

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

/// Returns the inode of `snapshot` in the directory `snaps`.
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
    /// Returns the directory `path` of the snapshot `name`. Its inode stays for the life of the mount.
    pub(crate) fn pin(self, name: &[u8], path: &[Vec<u8>]) -> FsResult<NodeId> {
        let (all, caller) = (self.fs.router.snapshots(), Caller::default());
        let snapshot = all
            .iter()
            .find(|it| it.name.as_bytes() == name)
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

    /// Returns the inode that the kernel means by `node`. A mount of a snapshot or of a secondary has no live ones.
    pub(crate) fn mounted_node(self, node: NodeId) -> NodeId {
        (node == NodeId::ROOT)
            .then(|| {
                self.fs
                    .snapshot_inodes
                    .mounted_root
                    .get()
                    .copied()
                    .or_else(|| self.round_root())
            })
            .flatten()
            .unwrap_or(node)
    }

    /// Returns the root that was opened as `handle`. In snapshots, the handle of a directory is its node ID.
    pub(crate) fn opened_root(self, handle: u64) -> NodeId {
        let opened = Some(NodeId(handle))
            .filter(|it| it.is_in_snapshots() && self.fs.handles.dir(handle).is_err());
        self.fs
            .snapshot_inodes
            .mounted_root
            .get()
            .copied()
            .or(opened)
            .unwrap_or(NodeId::ROOT)
    }

    /// Completes the lookup of a `name` that `parent`, a directory outside `.snaps`, lacks.
    pub(super) fn lookup_snaps_directory(self, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        if name != DIRECTORY || !self.fs.router.shows_snapshots() {
            return Err(FsError::NotFound);
        }
        let live = SnapshotInode {
            node: parent.0,
            anchor: parent.0,
            ..SnapshotInode::default()
        };
        self.entry(
            Caller::default(),
            child_of(
                &live,
                match parent.is_in_snapshots() {
                    true => self.fs.snapshot_inodes.get(parent)?.0.gfid,
                    false => Some(self.fs.inodes.gfid(parent)?),
                },
            ),
            None,
            Duration::ZERO,
        )
    }

    pub(super) fn lookup(self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        let (directory, Cached { home, .. }) = self.fs.snapshot_inodes.get(parent)?;
        match name {
            b"." => self.entry(caller, directory, home, Duration::ZERO),
            b".." => self.fs.lookup(caller, NodeId(directory.parent), b"."),
            _ if directory.number == 0 => {
                let named = |all: &[Snapshot]| {
                    all.iter()
                        .find(|it| it.name.as_bytes() == name)
                        .map(|it| root_of(&directory, it))
                        .ok_or(FsError::NotFound)
                };
                let root = named(&self.fs.router.snapshots())?;
                if self.fs.snapshot_inodes.get(NodeId(root.node)).is_err() {
                    named(&self.snapshots_of(caller, &directory)?)?;
                }
                // The name may soon be that of another snapshot.
                self.entry(
                    caller,
                    root,
                    directory.gfid.map(|it| self.fs.locator().home_of(it)),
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

    pub(super) fn getattr(self, caller: Caller, node: NodeId) -> FsResult<(Attrs, Duration)> {
        let inode = self.fs.snapshot_inodes.get(node)?.0;
        let ino = inode
            .gfid
            .filter(|_| secondary::is_root(&inode))
            .map_or(node.0, Gfid::ino);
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

    /// Returns the snapshots that may contain the directory of `snaps`.
    fn snapshots_of(self, caller: Caller, snaps: &SnapshotInode) -> FsResult<Vec<Snapshot>> {
        if self.fs.router.shown_round().is_some() {
            return Ok(self.snapshots_on_secondary(caller, snaps));
        }
        let live = *target_object(
            &self
                .fs
                .read_op(caller, Op::getattr(snaps.gfid.unwrap_or_default()))?
                .0,
        )?;
        let mut found = Vec::new();
        for snapshot in self
            .fs
            .router
            .snapshots()
            .iter()
            .filter(|it| it.round.is_none() && live.born < it.folder().number)
        {
            // The directory may have changed its quota since. Only its history knows.
            let may_be_retagged = || {
                live.project != 0
                    && !self.fs.router.snapshots().iter().any(|it| {
                        it.number <= snapshot.number && it.projects.contains(&live.project)
                    })
            };
            let header = || {
                self.load_header(
                    caller,
                    &root_of(snaps, snapshot),
                    &mut Cached {
                        header: None,
                        home: snaps.gfid.map(|it| self.fs.locator().home_of(it)),
                    },
                )
            };
            if snapshot.contains(live.project) || may_be_retagged() && header().is_ok() {
                found.push(snapshot.clone());
            }
        }
        Ok(found)
    }

    /// Counts a lookup of `inode`, which is probably in the replica set `home`.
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
        let attrs = attrs_of(&header, node.0)?;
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

    /// Returns the folder of the snapshot of `inode`. Fails with ESTALE if that has been deleted or deactivated.
    fn check_shown(self, inode: &SnapshotInode) -> FsResult<FolderId> {
        self.fs
            .router
            .snapshots()
            .iter()
            .find(|it| it.id == inode.id)
            .map(Snapshot::folder)
            .ok_or(FsError::Stale)
    }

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

fn read_of(FolderId { number, id }: FolderId, gfid: Option<Gfid>, what: What) -> SnapshotRead {
    SnapshotRead {
        number,
        id,
        gfid,
        what: Some(what),
    }
}

/// Sends `read` to the replica set that has the history of its object, trying `home` first. An object that no
/// set has is EIO, never absent: a set may have lost it.
fn search(
    router: &Router,
    caller: Caller,
    read: SnapshotRead,
    home: Option<SetIndex>,
) -> FsResult<(Answer, Bytes, SetIndex)> {
    let placed = read.gfid.map(|it| router.home_of(it));
    let call = Call::new(
        caller,
        vec![Op::SnapshotRead(read).into()],
        Idempotency::Read,
    );
    for search in 0..SEARCHES_MAX {
        let mut sets = router.sets();
        sets.sort_by_key(|it| (Some(*it) != home, Some(*it) != placed));
        for set in sets {
            let session = router.session_with(set)?;
            // A set that is down must not block what another one has.
            let reply = if search == 0 {
                session.call_unless_down(&call)?
            } else {
                Some(session.call(call.clone())?)
            };
            let Some(mut reply) = reply else { continue };
            match reply.take(0) {
                Err(FsError::Stale | FsError::Io) => {}
                result => return Ok((result?.ok.ok_or(FsError::Io)?, reply.payload, set)),
            }
        }
    }
    Err(FsError::Io)
}
