//! A simulated mount: turns actions into requests, retransmits them, and follows migrated objects.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, Create, Link, Lookup, Op, ReadDir, Rename, RenameMode, Request, RmDir, Unlink, Write,
};

use super::model::{Action, Kind, Tree, content, split};
use super::{World, suspend};
use brickd::brick::Store;
use brickd::distribute::core::{fsync_op, getattr_op, op};

/// Maximum number of times that a client looks up a migrating file.
const LOOKUPS_MAX: u32 = 100;
pub(super) const NEVER_KILLED: u64 = u64::MAX / 2;

pub(super) struct Client {
    pub world: Rc<World>,
    pub session: u64,
    seq: u64,
    /// Where this mount has last found each object that is not where the layout says.
    homes: BTreeMap<Gfid, SetIndex>,
    /// The time at which the caller of the current action is killed.
    pub killed_at_ms: u64,
}

impl Client {
    pub fn new(world: &Rc<World>, session: u64) -> Self {
        Client {
            world: Rc::clone(world),
            session,
            seq: 0,
            homes: BTreeMap::new(),
            killed_at_ms: NEVER_KILLED,
        }
    }

    /// Generates the gfid of an object that is placed in `set`.
    pub fn new_gfid(&self, set: SetIndex) -> Gfid {
        let slot = self
            .world
            .layout()
            .slot_in(set, self.world.draw(0..u64::MAX))
            .unwrap();
        let random = self.world.draw(1..1 << 16) << 2;
        Gfid::new(slot, self.world.clock_ms.get(), random)
    }

    /// Executes `action`, whose paths the kernel has resolved in `tree`. Fails with EINTR if the
    /// caller is killed. Returns the attributes of the action's object.
    pub async fn run(&mut self, action: &Action, tree: &Tree) -> Result<data::Object, FsError> {
        let name = |path: &str| Bytes::copy_from_slice(split(path).1.as_bytes());
        let parent = |path: &str| Some(tree.parent_of(path));
        let gfid = |path: &String| tree.0.get(path).map(|node| node.gfid);
        let rename = |from: &String, to: &String, mode: RenameMode| Rename {
            from_parent: parent(from),
            from_name: name(from),
            gfid: gfid(from),
            to_parent: parent(to),
            to_name: name(to),
            how: mode.into(),
            replaces: Some(gfid(to).unwrap_or_default()),
            ..Rename::default()
        };
        let (path, kind) = match action {
            Action::Create(path, node) => {
                let create = Create {
                    parent: parent(path),
                    name: name(path),
                    gfid: Some(node.gfid),
                    mode: match node.kind {
                        Kind::Directory => libc::S_IFDIR | 0o755,
                        Kind::File(_) => libc::S_IFREG | 0o644,
                        Kind::Whiteout => libc::S_IFCHR,
                    },
                    exclusive: true,
                    ..Create::default()
                };
                (path, OpKind::Create(create))
            }
            Action::Unlink(path) => {
                let (parent, name, gfid) = (parent(path), name(path), gfid(path));
                (path, OpKind::Unlink(Unlink { parent, name, gfid }))
            }
            Action::Rmdir(path) => {
                let (parent, name, gfid) = (parent(path), name(path), gfid(path));
                (path, OpKind::Rmdir(RmDir { parent, name, gfid }))
            }
            Action::Rename(from, to, mode) => (from, OpKind::Rename(rename(from, to, *mode))),
            Action::Exchange(from, to) => {
                let exchange = Rename {
                    to_gfid: gfid(to),
                    ..rename(from, to, RenameMode::RenameExchange)
                };
                (from, OpKind::Rename(exchange))
            }
            Action::Whiteout(from, to, whiteout) => {
                let rename = Rename {
                    whiteout: Some(whiteout.gfid),
                    ..rename(from, to, RenameMode::RenameWhiteout)
                };
                (from, OpKind::Rename(rename))
            }
            Action::Link(path, _)
            | Action::Append(path)
            | Action::Fsync(path)
            | Action::Stat(path) => {
                return self.run_on_file(action, path, tree).await;
            }
        };
        let is_dir = |path: &String| tree.0[path].kind == Kind::Directory;
        let directory_to = match action {
            Action::Rename(from, to, _) | Action::Whiteout(from, to, _) if is_dir(from) => Some(to),
            Action::Exchange(from, to) if is_dir(from) || is_dir(to) => Some(to),
            _ => None,
        };
        object_of(
            match (kind, directory_to.filter(|to| parent(to) != parent(path))) {
                (OpKind::Rename(rename), Some(to)) => {
                    self.move_directory(rename, (path, to), tree).await?
                }
                (kind, _) => self.call_in(tree.parent_of(path), kind).await?,
            },
        )
    }

    /// Returns the names in `directory`.
    pub async fn list(&mut self, directory: Gfid) -> Vec<Bytes> {
        let page = ReadDir {
            gfid: Some(directory),
            ..ReadDir::default()
        };
        match self
            .call_in(directory, OpKind::Readdir(page))
            .await
            .map(|it| it.ok)
        {
            Ok(Some(data::result::Ok::Readdir(page))) => {
                page.entries.into_iter().map(|it| it.name).collect()
            }
            other => panic!("listing of {directory}: {other:?}"),
        }
    }

    fn home_of(&self, gfid: Gfid) -> SetIndex {
        self.homes
            .get(&gfid)
            .copied()
            .unwrap_or(self.world.layout().home_of(gfid))
    }

    /// Sends `kind` to the set of `directory`, and follows the directories that it names.
    pub async fn call_in(
        &mut self,
        directory: Gfid,
        mut kind: OpKind,
    ) -> Result<data::Result, FsError> {
        // The kernel repeats a call once after ESTALE.
        let mut retries = 0..1;
        loop {
            let mut named = vec![(directory, self.home_of(directory))];
            if let OpKind::Rename(rename) = &mut kind {
                let to = rename.to_parent.unwrap();
                named.push((to, self.home_of(to)));
                rename.to_home = SetIndex::to_home(Some(self.home_of(to)));
            }
            let result = self
                .call(named[0].1, op(kind.clone()), Bytes::new())
                .await?;
            if result.errno != libc::ESTALE {
                return Ok(result);
            }
            for (gfid, _) in &named {
                self.search(*gfid).await?;
            }
            if matches!(kind, OpKind::Create(_)) && self.home_of(directory) != named[0].1 {
                return Err(FsError::SetDown);
            }
            if named
                .iter()
                .all(|(gfid, home)| self.home_of(*gfid) == *home)
                && retries.next().is_none()
            {
                return Ok(result);
            }
        }
    }

    /// Asks the sets for `gfid`, as a mount does.
    async fn search(&mut self, gfid: Gfid) -> Result<(), FsError> {
        let mut sets: Vec<SetIndex> = self.world.indexes().chain([self.home_of(gfid)]).collect();
        while let Some(set) = sets.pop().filter(|_| gfid != Gfid::ROOT) {
            match self
                .call(set, getattr_op(gfid), Bytes::new())
                .await?
                .objects
                .first()
            {
                Some(hint) if hint.elsewhere => sets.extend(SetIndex::from_home(hint.home)),
                Some(_) => {
                    self.homes.insert(gfid, set);
                    break;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Executes an action that must find the file at `path`, which may migrate meanwhile.
    async fn run_on_file(
        &mut self,
        action: &Action,
        path: &str,
        tree: &Tree,
    ) -> Result<data::Object, FsError> {
        let file = tree.0[path];
        // A mount may remember any former home, or expect the file in the target of a migration.
        let has_copy = |set: &SetIndex| self.world.set(*set).store.object(file.gfid).is_ok();
        let mut known_home = self.world.pick(self.world.indexes().filter(has_copy));
        known_home.take_if(|_| self.world.one_in(2));
        for _ in 0..LOOKUPS_MAX {
            let home = match known_home {
                Some(home) => home,
                None => self.look_up(path, tree).await?,
            };
            let result = match (action, file.kind) {
                (Action::Link(_, to), _) => {
                    let link = Link {
                        gfid: Some(file.gfid),
                        parent: Some(tree.parent_of(to)),
                        name: Bytes::copy_from_slice(split(to).1.as_bytes()),
                        home: SetIndex::to_home(Some(home)),
                        ..Link::default()
                    };
                    self.call_in(tree.parent_of(to), OpKind::Link(link)).await?
                }
                (Action::Append(_), Kind::File(offset)) => {
                    let write = Write {
                        gfid: Some(file.gfid),
                        offset,
                        len: 1,
                        ..Write::default()
                    };
                    self.call(home, op(OpKind::Write(write)), vec![content(offset)].into())
                        .await?
                }
                (Action::Fsync(_), _) => self.call(home, fsync_op(file.gfid), Bytes::new()).await?,
                _ => self.call(home, getattr_op(file.gfid), Bytes::new()).await?,
            };
            if result.errno != libc::ESTALE {
                return object_of(result);
            }
            let forwarded = result.objects.first().filter(|it| it.elsewhere);
            known_home = forwarded.and_then(|it| SetIndex::from_home(it.home));
        }
        Err(FsError::Stale)
    }

    /// Returns the home set that the directory entry of `path` reports.
    async fn look_up(&mut self, path: &str, tree: &Tree) -> Result<SetIndex, FsError> {
        let (parent, layout) = (tree.parent_of(path), self.world.layout());
        let lookup = OpKind::Lookup(Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(split(path).1.as_bytes()),
        });
        let found = self.call_in(parent, lookup);
        let (found, file) = (object_of(found.await?)?, tree.0[path].gfid);
        let home = SetIndex::from_home(found.home).unwrap_or_else(|| layout.home_of(file));
        (found.gfid == Some(file))
            .then_some(home)
            .ok_or(FsError::NotFound)
    }

    /// Sends `op` until a primary serves it, or the caller is killed.
    async fn call(
        &mut self,
        set: SetIndex,
        op: Op,
        payload: Bytes,
    ) -> Result<data::Result, FsError> {
        self.seq += 1;
        let request = Request {
            session: self.session,
            seq: self.seq,
            ops: vec![op],
            ..Request::default()
        };
        let world = &self.world;
        while let Some(patience_ms) = self.killed_at_ms.checked_sub(world.clock_ms.get()) {
            let sent = (request.clone(), payload.clone());
            if let Some(mut results) = world.call(set, sent, Vec::new(), patience_ms).await {
                return Ok(results.remove(0));
            }
            suspend().await;
        }
        Err(FsError::Interrupted)
    }
}

fn object_of(result: data::Result) -> Result<data::Object, FsError> {
    match result.errno {
        0 => Ok(result.objects.first().copied().unwrap_or_default()),
        errno => Err(FsError::from_errno(errno)),
    }
}
