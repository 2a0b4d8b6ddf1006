//! A simulated mount: turns actions into requests, retransmits them, and follows migrated files.

use std::rc::Rc;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, Create, Link, Lookup, Op, Rename, RenameMode, Request, RmDir, Unlink, Write,
};

use super::model::{Action, Kind, Tree, content, split};
use super::{World, suspend};
use brickd::brick::Store;
use brickd::distribute::core::{fsync_op, getattr_op, op};

/// Maximum number of times that a client looks up a migrating file.
const LOOKUPS_MAX: u32 = 100;

pub(super) struct Client {
    pub world: Rc<World>,
    pub session: u64,
    seq: u64,
    /// The time at which the caller of the current action is killed.
    pub killed_at_ms: u64,
}

impl Client {
    pub fn new(world: &Rc<World>, session: u64) -> Self {
        Client {
            world: Rc::clone(world),
            session,
            seq: 0,
            killed_at_ms: u64::MAX / 2,
        }
    }

    /// Generates the gfid of an object that is placed in `set`.
    pub fn new_gfid(&self, set: SetIndex) -> Gfid {
        let slot = self.world.layout.slot_in(set, 0).unwrap();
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
        let set = self.world.layout.home_of(tree.parent_of(path));
        object_of(self.call(set, op(kind), Bytes::new()).await?)
    }

    /// Executes an action that must find the file at `path`, which may migrate meanwhile.
    async fn run_on_file(
        &mut self,
        action: &Action,
        path: &str,
        tree: &Tree,
    ) -> Result<data::Object, FsError> {
        let (file, layout) = (tree.0[path], self.world.layout.clone());
        // A mount may remember any former home, or expect the file in the target of a migration.
        let has_copy = |set: &SetIndex| self.world.set(*set).store.object(file.gfid).is_ok();
        let mut known_home = self.world.pick(self.world.indexes().filter(has_copy));
        known_home.take_if(|_| self.world.one_in(2));
        for _ in 0..LOOKUPS_MAX {
            let home = match known_home {
                Some(home) => home,
                None => self.look_up(path, tree).await?,
            };
            let (set, op, payload) = match (action, file.kind) {
                (Action::Link(_, to), _) => {
                    let link = Link {
                        gfid: Some(file.gfid),
                        parent: Some(tree.parent_of(to)),
                        name: Bytes::copy_from_slice(split(to).1.as_bytes()),
                        home: SetIndex::to_home(Some(home)),
                        ..Link::default()
                    };
                    let set = layout.home_of(tree.parent_of(to));
                    (set, op(OpKind::Link(link)), Bytes::new())
                }
                (Action::Append(_), Kind::File(offset)) => {
                    let write = Write {
                        gfid: Some(file.gfid),
                        offset,
                        len: 1,
                        ..Write::default()
                    };
                    (home, op(OpKind::Write(write)), vec![content(offset)].into())
                }
                (Action::Fsync(_), _) => (home, fsync_op(file.gfid), Bytes::new()),
                _ => (home, getattr_op(file.gfid), Bytes::new()),
            };
            let result = self.call(set, op, payload).await?;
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
        let (parent, layout) = (tree.parent_of(path), self.world.layout.clone());
        let lookup = op(OpKind::Lookup(Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(split(path).1.as_bytes()),
        }));
        let found = self.call(layout.home_of(parent), lookup, Bytes::new());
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
