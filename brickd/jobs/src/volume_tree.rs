//! A volume's directory tree, as a client sees it through the primaries. The control plane changes files
//! only through this module. All calls block.

pub mod changes;
pub mod claims;
pub mod damage;
pub mod diff;
mod editing;
mod patches;
mod removal;
pub mod restore;
pub mod round;
mod search;
pub mod snapshot;
mod tagging;
mod workers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::ids::{GfidGenerator, random_id};
use mortar_common::name::{QUARANTINE_DIR, SPLIT_BRAIN_DIR};
use mortar_common::placement::{Layout, SetIndex, Slot, name_slot};
use mortar_common::{FsError, Gfid, VolumeId};
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Create, DirEntry, Object, ReadDir, result};
use mortar_proto::locator::{Candidates, IfDown, Location, Locator, Passes, Reply};
use mortar_proto::registry::{Quotas, View, Volume};
use mortar_proto::{Client, SetCall};

/// How long one operation may wait for a primary, which itself may wait 12 s for a frozen mount.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of components in a path that is reconstructed.
const DEPTH_MAX: usize = 2_048;
/// Maximum number of replica sets in which the creation of one object is attempted.
const PLACEMENTS_MAX: usize = 8;

/// An object, and the replica set that has last stored it.
#[derive(Clone, Copy, Debug)]
pub struct Node {
    /// The id of the object.
    pub gfid: Gfid,
    home: Option<SetIndex>,
}

impl Node {
    /// Returns the node of `gfid`, whose replica set is not known.
    pub fn new(gfid: Gfid) -> Self {
        Node { gfid, home: None }
    }

    /// Returns the node of `gfid` in the replica set `home`, which is encoded as in `Object.home`.
    pub fn at(gfid: Gfid, home: u32) -> Self {
        Node {
            gfid,
            home: SetIndex::from_home(home),
        }
    }

    /// Returns the node of the object that `entry` names.
    pub fn of_entry(entry: &DirEntry) -> Self {
        Node {
            gfid: entry.gfid.unwrap_or_default(),
            home: SetIndex::from_home(entry.object.map_or(entry.home, |it| it.home)),
        }
    }

    fn of(object: &Object) -> Self {
        Node {
            gfid: object.gfid.unwrap_or_default(),
            home: SetIndex::from_home(object.home),
        }
    }
}

/// What a [`Tree`] needs from the host on which it runs.
pub trait PoolAccess: Send + Sync {
    /// Returns the registry state that this peer has applied. It may be stale.
    fn view(&self) -> Arc<View>;
    /// Returns the result of `call` with its payload, or `None` without a reply.
    fn call_set(&self, call: SetCall<'_>) -> Option<(data::Result, Bytes)>;
}

/// The live files of one volume.
#[derive(Clone)]
pub struct Tree {
    /// The token with which requests pass the fence of a restore or of geo-replication.
    token: Option<u64>,
    /// The number of requests that this tree and its clones have sent.
    operations: Arc<AtomicU64>,
    pool: Arc<dyn PoolAccess>,
    id: VolumeId,
    name: String,
}

impl Tree {
    /// Creates the tree of `volume`. Sends no request.
    pub fn new(pool: Arc<dyn PoolAccess>, volume: &Volume) -> Self {
        Tree {
            token: None,
            operations: Arc::default(),
            pool,
            id: VolumeId::from_slice(&volume.id).unwrap_or(VolumeId([0; 16])),
            name: volume.name.clone(),
        }
    }

    /// Returns a handle on the volume's tree whose changes are allowed through `fence`, which keeps
    /// other writers out while a job runs.
    pub fn behind(self, fence: &data::JobFence) -> Self {
        Tree {
            token: Some(fence.token()),
            ..self
        }
    }

    /// Returns how many requests this tree and its clones have sent.
    pub fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    fn order(
        &self,
        set: SetIndex,
        action: data::SnapshotAction,
        rest: data::SnapshotOrder,
    ) -> Result<data::Result, FsError> {
        self.call_set(
            set,
            &Op::SnapshotOrder(Box::new(data::SnapshotOrder {
                action: action.into(),
                ..rest
            })),
        )
    }

    /// Calls `read` with the volume's record in the registry. Fails with ENOTCONN if the volume was deleted.
    pub fn with_volume<T>(&self, read: impl FnOnce(&Volume) -> T) -> Result<T, FsError> {
        let view = self.pool.view();
        view.volumes
            .get(&self.name)
            .filter(|it| it.id == self.id.0)
            .map(read)
            .ok_or(FsError::NotConnected)
    }

    fn with_quotas<T>(&self, read: impl FnOnce(&Quotas) -> T) -> Result<T, FsError> {
        self.with_volume(|it| read(it.quotas.as_ref().unwrap_or(&Quotas::default())))
    }

    /// Returns the id of the quota on the last of `directories` that has a quota, or `None` if none
    /// has.
    fn innermost_quota(&self, directories: &[Gfid]) -> Result<Option<u32>, FsError> {
        self.with_quotas(|quotas| {
            directories
                .iter()
                .rev()
                .find_map(|gfid| Some(quotas.projects.values().find(|it| it.root() == *gfid)?.id))
        })
    }

    /// Returns the id of the nearest quota above the directory at `path`, or 0.
    pub fn quota_above(&self, path: &str) -> Result<u32, FsError> {
        let mut at = Node::new(Gfid::ROOT);
        let mut ancestors = Vec::new();
        for name in components(path) {
            ancestors.push(at.gfid);
            at = self.subdirectory(at, name)?;
        }
        Ok(self.innermost_quota(&ancestors)?.unwrap_or(0))
    }

    /// Returns the volume's current mapping of objects to replica sets.
    pub fn layout(&self) -> Result<Layout, FsError> {
        self.with_volume(Volume::layout)?.map_err(|_| FsError::Io)
    }

    /// Sends `op` to the primary of `set`, and returns its result. Fails with ETIMEDOUT without a reply.
    pub fn call_set(&self, set: SetIndex, op: &Op) -> Result<data::Result, FsError> {
        Ok(self.exchange_with(set, op, &[])?.0)
    }

    fn exchange_with(
        &self,
        set: SetIndex,
        op: &Op,
        payload: &[u8],
    ) -> Result<(data::Result, Bytes), FsError> {
        let began = mortar_sys::now();
        loop {
            self.operations.fetch_add(1, Ordering::Relaxed);
            let (result, output) = self
                .pool
                .call_set(SetCall {
                    volume: self.id,
                    volume_name: &self.name,
                    set,
                    op: op.clone().into(),
                    payload,
                    job_token: self.token,
                    timeout: TIMEOUT,
                })
                .ok_or(FsError::TimedOut)?;
            match result.errno {
                0 => return Ok((result, output)),
                libc::EAGAIN if began.elapsed() < TIMEOUT => mortar_sys::sleep(RETRY_PAUSE),
                errno => return Err(FsError::from_errno(errno)),
            }
        }
    }

    /// Sends `op` to the set that stores `node`. Fails with ESTALE if no set does, and with
    /// ETIMEDOUT if that is unknown.
    pub fn call(&self, node: Node, op: &Op) -> Result<data::Result, FsError> {
        Ok(self.exchange(node, op, &[])?.0)
    }

    /// Sends `op` with `payload` to the replica set that stores `node`, and returns the result with
    /// the reply's payload. Fails with ESTALE if no set stores `node`, and with ETIMEDOUT if that
    /// is unknown.
    fn exchange(
        &self,
        node: Node,
        op: &Op,
        payload: &[u8],
    ) -> Result<(data::Result, Bytes), FsError> {
        let layout = self.layout()?;
        let home = node.home.unwrap_or(layout.home_of(node.gfid));
        let mut first_layout = Some(layout);
        let candidates = || {
            let layout = first_layout.take().map_or_else(|| self.layout(), Ok)?;
            Ok(match layout.has_migrated() || node.gfid.is_pointer() {
                true => all_sets(&layout),
                false => Candidates {
                    sets: vec![home],
                    passes: Passes::One,
                },
            })
        };
        let ask = |set, _| match self.exchange_with(set, op, payload) {
            Err(FsError::Stale) => Ok(Reply::Lacks),
            Err(FsError::TimedOut) => Ok(Reply::Down),
            outcome => outcome.map(Reply::Here),
        };
        let locator = Locator {
            likely: Some(home),
            if_down: IfDown::Skip,
        };
        match locator.search(candidates, ask)? {
            Location::Found(_, reply) => Ok(reply),
            Location::Absent => Err(FsError::Stale),
            Location::Unknown => Err(FsError::TimedOut),
        }
    }

    /// Returns a client of the set that stores `node`.
    pub fn at(&self, node: Node) -> impl Client {
        move |op: Op| self.call(node, &op)
    }

    /// Returns the attributes of `node`.
    pub fn attributes(&self, node: Node) -> Result<Object, FsError> {
        self.at(node).attributes(node.gfid)
    }

    /// Makes `node` durable on all replicas that are in sync.
    pub fn fsync(&self, node: Node) -> Result<(), FsError> {
        self.at(node).fsync(node.gfid)
    }

    /// Makes all earlier changes of the volume durable.
    pub fn sync(&self) -> Result<(), FsError> {
        self.layout()?.sets().try_for_each(|it| {
            self.call_set(it, &Op::SyncBricks(data::SyncBricks {}))
                .map(drop)
        })
    }

    /// Makes all mounts flush their buffered writes and directory changes to the replica set `set`,
    /// and stop buffering for some seconds.
    pub fn drain_mounts(&self, set: SetIndex) -> Result<(), FsError> {
        self.call_set(set, &Op::Delegate(data::Delegate::default()))
            .map(drop)
    }

    /// Returns the directory at `path`. Does not follow symlinks.
    pub fn resolve(&self, path: &str) -> Result<Node, FsError> {
        components(path).try_fold(Node::new(Gfid::ROOT), |parent, name| {
            self.subdirectory(parent, name)
        })
    }

    fn subdirectory(&self, parent: Node, name: &str) -> Result<Node, FsError> {
        let found = self.at(parent).child(parent.gfid, name.as_bytes())?;
        found
            .is_dir()
            .then(|| Node::of(&found))
            .ok_or(FsError::NotDirectory)
    }

    /// Durably creates a directory that belongs to root, unless it exists.
    pub fn ensure_directory(
        &self,
        parent: Node,
        name: &str,
        permissions: u32,
    ) -> Result<Node, FsError> {
        self.ensure_directory_near(parent, name, permissions, None)
    }

    /// Durably creates the directory `name` in `parent`, owned by root, unless it exists, and
    /// returns it. A new directory is placed in the replica set of `near`, if possible.
    pub fn ensure_directory_near(
        &self,
        parent: Node,
        name: &str,
        permissions: u32,
        near: Option<Node>,
    ) -> Result<Node, FsError> {
        let create = Create {
            name: name.to_owned().into(),
            mode: libc::S_IFDIR | permissions,
            ..Create::default()
        };
        match self.create(parent, create, near.map(|it| it.gfid.slot())) {
            Ok(_) | Err(FsError::Exists) => self
                .fsync(parent)
                .and_then(|()| self.subdirectory(parent, name)),
            Err(error) => Err(error),
        }
    }

    /// Creates the object `wanted` in `parent`, and returns its attributes. It is placed in the
    /// replica set to which the hash `slot` maps, by default that of its name. If that set is down
    /// or full, other slots are tried.
    fn create(&self, parent: Node, wanted: Create, slot: Option<Slot>) -> Result<Object, FsError> {
        let gfids = GfidGenerator::default();
        let by_name = name_slot(parent.gfid, &wanted.name);
        let mut slot = slot.unwrap_or(by_name);
        let mut attempts = 1..PLACEMENTS_MAX;
        loop {
            let is_distributed = self.with_volume(Volume::is_distributed)?;
            let gfid = match is_distributed {
                true => gfids.generate_in(&self.layout()?, slot),
                false => gfids.generate(by_name),
            };
            let create = Create {
                parent: Some(parent.gfid),
                gfid: Some(gfid),
                exclusive: true,
                ..wanted.clone()
            };
            match self.call(parent, &Op::Create(create)) {
                Err(FsError::SetDown | FsError::NoSpace)
                    if is_distributed && attempts.next().is_some() =>
                {
                    slot = name_slot(parent.gfid, &random_id().to_le_bytes())
                }
                created => return created?.object(),
            }
        }
    }

    /// Calls `visit` with each entry of `directory`, until it fails.
    pub fn each_entry(
        &self,
        directory: Node,
        mut visit: impl FnMut(&DirEntry) -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        let first = ReadDir::first(directory.gfid).with_attributes();
        self.at(directory)
            .entries(first)
            .try_for_each(|it| visit(&it?))
    }

    /// Returns whether `directory` has no entries.
    pub fn is_empty(&self, directory: Node) -> Result<bool, FsError> {
        match self.each_entry(directory, |_| Err(FsError::NotEmpty)) {
            Err(FsError::NotEmpty) => Ok(false),
            listed => listed.map(|()| true),
        }
    }

    /// Returns the current path of `directory`, or `None` if it was removed. `hint` is tried first.
    pub fn path_of(&self, directory: Gfid, hint: &str) -> Result<Option<String>, FsError> {
        match self.resolve(hint) {
            Ok(found) if found.gfid == directory => return Ok(Some(hint.to_owned())),
            Ok(_) | Err(FsError::NotFound | FsError::NotDirectory | FsError::Stale) => {}
            Err(error) => return Err(error),
        }
        let mut at = Node::new(directory);
        let mut path = String::new();
        if self.attributes(at) == Err(FsError::Stale) {
            return Ok(None);
        }
        for _ in 0..DEPTH_MAX {
            let (parent, name) = self.entry_of(at)?;
            path = format!("/{}{path}", String::from_utf8_lossy(&name));
            at = parent;
            if at.gfid == Gfid::ROOT {
                return Ok(Some(path));
            }
        }
        Err(FsError::Loop)
    }

    fn parent_of(&self, directory: Node) -> Result<Node, FsError> {
        let parent_of = |node: Node, link_group| {
            let found = self.call(node, &Op::parent_of(node.gfid, link_group))?;
            Ok::<_, FsError>((Node::of(&found.object()?), found.ok))
        };
        Ok(match parent_of(directory, 0)? {
            (pointer, Some(result::Ok::Count(link_group))) => parent_of(pointer, link_group)?.0,
            (parent, _) => parent,
        })
    }

    fn entry_of(&self, directory: Node) -> Result<(Node, Bytes), FsError> {
        let parent = self.parent_of(directory)?;
        let name = self.at(parent).name_of(parent.gfid, directory.gfid)?;
        Ok((parent, name.ok_or(FsError::Again)?))
    }
}

/// Returns all replica sets of `layout` as the candidates of a search.
fn all_sets(layout: &Layout) -> Candidates {
    let sets = Vec::from_iter(layout.sets());
    // This host may not know yet that the first migration has begun.
    let passes = match sets.len() {
        0 | 1 => Passes::One,
        _ => Passes::Several,
    };
    Candidates { sets, passes }
}

/// Returns the names in an absolute path.
pub fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|it| !["", "."].contains(it))
}

/// Returns whether `path` is inside a quarantine directory (`lost+found`) or `.split-brain`. An
/// object that is moved back from there returns to its original quota.
pub fn is_set_aside(path: &str) -> bool {
    let mut names = components(path);
    names
        .next()
        .is_some_and(|it| it == SPLIT_BRAIN_DIR || it.starts_with(QUARANTINE_DIR))
        && names.next().is_some()
}

/// Returns whether `gfid` is that of the root, or of one of Mortar's own objects.
fn is_internal(gfid: Gfid) -> bool {
    gfid.is_pointer() || gfid.is_in_every_set()
}
