//! Client interface through which a split-brain merge accesses the surviving replica.

use std::sync::Arc;

use bytes::Bytes;
use mortar_client::session::{Call, Idempotency, Session};
use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{
    self, Caller, CopyRange, Create, Extent, Fallocate, Link, ListXattr, Object, Op, Read, ReadDir,
    ReadDirPage, ReadLink, RemoveXattr, Rename, RenameMode, RmDir, SetAttr, SetXattr,
    SplitBrainWork, StatFsOp, Unlink, Write,
};
use mortar_proto::{Client, Requester};

use super::version::PATH_XATTR;

/// Successful reply to one operation.
pub struct OpReply {
    /// Result returned by the surviving replica; never an error.
    pub result: data::Result,
    /// Data returned by a read.
    pub payload: Bytes,
}

/// Executes operations on the surviving replica.
pub trait Survivor {
    /// Executes one operation on the surviving replica. `work` tags the request as part of a merge
    /// or of a conflict resolution, and `payload` is the data of a write.
    ///
    /// # Errors
    /// Returns the operation's error.
    fn call(&self, work: SplitBrainWork, op: OpKind, payload: &[u8]) -> Result<OpReply, FsError>;
}

/// A surviving replica reached through a client session.
pub struct RemoteSurvivor(pub Arc<Session>);

impl Survivor for RemoteSurvivor {
    fn call(&self, work: SplitBrainWork, op: OpKind, payload: &[u8]) -> Result<OpReply, FsError> {
        let op = Op { op: Some(op) };
        let effect = match brickd_namespace::plan::is_read(&op) {
            true => Idempotency::Read,
            false => Idempotency::NonIdempotent,
        };
        let mut reply = self.0.call(Call {
            caller: Caller::default(),
            ops: vec![op],
            payload,
            idempotency: effect,
            logged: Vec::new(),
            split_brain_work: work,
            requester: Requester::Client,
            precondition: None,
            journal: None,
        })?;
        Ok(OpReply {
            result: reply.take(0)?,
            payload: reply.payload,
        })
    }
}

/// A directory entry on the surviving replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dentry {
    /// Gfid of the parent directory.
    pub parent: Gfid,
    /// Name within the parent directory.
    pub name: Bytes,
}

impl Dentry {
    /// Returns a reference to the entry `name` in the directory `parent`.
    pub fn new(parent: Gfid, name: impl Into<Bytes>) -> Self {
        Dentry {
            parent,
            name: name.into(),
        }
    }

    /// Returns a reference to the entry `name` in the versions directory (`/.split-brain`).
    pub fn in_versions_dir(name: Vec<u8>) -> Self {
        Dentry::new(Gfid::SPLIT, name)
    }
}

/// Typed file system operations on the surviving replica. Each is one request.
#[derive(Clone, Copy)]
pub struct SurvivorOps<'a> {
    survivor: &'a dyn Survivor,
    work: SplitBrainWork,
}

impl Client for SurvivorOps<'_> {
    fn call(&self, op: OpKind) -> Result<data::Result, FsError> {
        Ok(self.survivor.call(self.work, op, &[])?.result)
    }
}

impl<'a> SurvivorOps<'a> {
    /// Creates a handle for file operations on the replica that survives a split-brain. `work` tags
    /// each request as part of the split-brain merge or of a conflict resolution.
    pub fn new(survivor: &'a dyn Survivor, work: SplitBrainWork) -> Self {
        SurvivorOps { survivor, work }
    }

    /// Returns a handle whose requests may overwrite what the surviving replica changed during the
    /// split-brain, as is needed to resolve a conflict. Ordinary merge requests are rejected in
    /// that case.
    pub fn for_resolution(self) -> Self {
        SurvivorOps {
            work: SplitBrainWork::Resolve,
            ..self
        }
    }

    /// Returns the attributes of `gfid` on the surviving replica, or `None` if the object does not
    /// exist.
    pub fn getattr(&self, gfid: Gfid) -> Result<Option<Object>, FsError> {
        none_if_missing(self.attributes(gfid))
    }

    /// Looks up a directory entry on the surviving replica. Returns the object's attributes, or
    /// `None` if the entry does not exist.
    pub fn lookup(&self, dentry: &Dentry) -> Result<Option<Object>, FsError> {
        none_if_missing(self.child(dentry.parent, &dentry.name))
    }

    /// Reads `len` bytes at `offset` from a file on the surviving replica. Returns fewer only at
    /// end of file.
    pub fn read(&self, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, FsError> {
        let read = Read {
            gfid: Some(gfid),
            offset,
            len,
        };
        Ok(self
            .survivor
            .call(self.work, OpKind::Read(read), &[])?
            .payload)
    }

    /// Returns the target of a symlink on the surviving replica.
    pub fn read_link(&self, gfid: Gfid) -> Result<Bytes, FsError> {
        let request = ReadLink { gfid: Some(gfid) };
        self.call(OpKind::Readlink(request))?.into_bytes()
    }

    /// Reads one page of directory entries from the surviving replica.
    pub fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, FsError> {
        self.call(OpKind::Readdir(page.clone()))?.into_page()
    }

    /// Returns the value of the xattr `name` on the surviving replica, or `None` if the xattr or
    /// the object does not exist.
    pub fn xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Option<Bytes>, FsError> {
        match Client::xattr(self, gfid, name) {
            Ok(value) => Ok(Some(value)),
            Err(FsError::NoAttribute | FsError::NotFound | FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates the object `gfid` at a new directory entry on the surviving replica, with the mode
    /// and device number of `like`. A regular file is created empty; `target` is the target of a
    /// symlink.
    pub fn create(&self, dentry: &Dentry, gfid: Gfid, like: &Object, target: &Bytes) -> OpResult {
        let create = Create {
            parent: Some(dentry.parent),
            name: dentry.name.clone(),
            gfid: Some(gfid),
            mode: like.mode,
            rdev: like.rdev,
            target: target.clone(),
            exclusive: true,
            session_there: 0,
            home: 0,
            project: like.project,
            open: false,
        };
        self.call(OpKind::Create(create)).map(drop)
    }

    /// Writes `data` at `offset` to a file on the surviving replica.
    pub fn write(&self, gfid: Gfid, offset: u64, data: &[u8]) -> OpResult {
        let write = Write {
            gfid: Some(gfid),
            offset,
            len: u32::try_from(data.len()).map_err(|_| FsError::Invalid)?,
            ..Default::default()
        };
        self.survivor
            .call(self.work, OpKind::Write(write), data)
            .map(drop)
    }

    /// Preallocates `extents` in a file on the surviving replica (`FALLOC_FL_KEEP_SIZE`). Keeps the
    /// size but updates mtime.
    pub fn preallocate(&self, gfid: Gfid, extents: &[Extent]) -> OpResult {
        extents.iter().try_for_each(|extent| {
            let reserve = Fallocate {
                gfid: Some(gfid),
                mode: libc::FALLOC_FL_KEEP_SIZE.cast_unsigned(),
                offset: extent.offset,
                len: extent.len,
                ..Default::default()
            };
            self.call(OpKind::Fallocate(reserve)).map(drop)
        })
    }

    /// Copies the first `len` bytes of the file `from` over those of the file `to` on the surviving
    /// replica, as one atomic change.
    pub fn copy(&self, from: Gfid, to: Gfid, len: u64) -> OpResult {
        let copy = CopyRange {
            from: Some(from),
            to: Some(to),
            len,
            ..Default::default()
        };
        self.call(OpKind::CopyRange(copy)).map(drop)
    }

    /// Returns the free space on the surviving replica, in bytes.
    pub fn free_space(&self) -> Result<u64, FsError> {
        match self.call(OpKind::Statfs(StatFsOp::default()))?.ok {
            Some(Answer::Statfs(sizes)) => Ok(sizes.blocks_available * sizes.block_size),
            _ => Err(FsError::Io),
        }
    }

    /// Sets attributes (owner, mode, size, times) of an object on the surviving replica.
    pub fn setattr(&self, set: SetAttr) -> OpResult {
        self.call(OpKind::Setattr(set)).map(drop)
    }

    /// Returns the NUL-terminated xattr names of an object on the surviving replica.
    pub fn xattr_names(&self, gfid: Gfid) -> Result<Bytes, FsError> {
        let list = ListXattr { gfid: Some(gfid) };
        self.call(OpKind::Listxattr(list))?.into_bytes()
    }

    /// Sets an xattr of an object on the surviving replica.
    pub fn set_xattr(&self, gfid: Gfid, name: &[u8], value: &Bytes) -> OpResult {
        let set = SetXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            value: value.clone(),
            ..Default::default()
        };
        self.call(OpKind::Setxattr(set)).map(drop)
    }

    /// Stores `path`, the file's original path, in an xattr of `gfid`, a saved version of a file in
    /// split-brain conflict. ENOSPC is only logged, because the conflict can be resolved without
    /// the path.
    pub fn record_path(&self, gfid: Gfid, path: String) -> OpResult {
        match self.set_xattr(gfid, PATH_XATTR, &Bytes::from(path.clone())) {
            Err(FsError::NoSpace) => {
                tracing::info!(path, %gfid,
                    "split-brain: no space to record the original path of a conflicting file \
                     version saved in /.split-brain; the conflict can still be resolved");
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Removes an xattr of an object on the surviving replica. A missing xattr is not an error.
    pub fn remove_xattr(&self, gfid: Gfid, name: &[u8]) -> OpResult {
        let remove = RemoveXattr {
            gfid: Some(gfid),
            name: Bytes::copy_from_slice(name),
            ..Default::default()
        };
        match self.call(OpKind::Removexattr(remove)) {
            Ok(_) | Err(FsError::NoAttribute) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Fsyncs an object on the surviving replica. For a directory, this makes its entries durable.
    pub fn sync(&self, gfid: Gfid) -> OpResult {
        self.fsync(gfid)
    }

    /// Renames the entry `from`, which must refer to `gfid`, to `to` on the surviving replica.
    pub fn rename(&self, from: &Dentry, gfid: Gfid, to: &Dentry, how: RenameMode) -> OpResult {
        self.call(OpKind::Rename(rename_op(from, gfid, to, how)))
            .map(drop)
    }

    /// Renames the entry `from`, which must refer to `gfid`, over the file `replaced` at `to`.
    pub fn replace(&self, from: &Dentry, gfid: Gfid, to: &Dentry, replaced: Gfid) -> OpResult {
        let rename = Rename {
            replaces: Some(replaced),
            ..rename_op(from, gfid, to, RenameMode::RenameReplace)
        };
        self.call(OpKind::Rename(rename)).map(drop)
    }

    /// Creates a hard link to `gfid` at the entry `to` on the surviving replica.
    pub fn link(&self, gfid: Gfid, to: &Dentry) -> OpResult {
        let link = Link {
            gfid: Some(gfid),
            parent: Some(to.parent),
            name: to.name.clone(),
            unnamed: false,
            home: 0,
            by_name: false,
        };
        self.call(OpKind::Link(link)).map(drop)
    }

    /// Unlinks the entry `at`, which must refer to the file `gfid`, on the surviving replica.
    pub fn unlink(&self, at: &Dentry, gfid: Gfid) -> OpResult {
        let unlink = Unlink {
            parent: Some(at.parent),
            name: at.name.clone(),
            gfid: Some(gfid),
        };
        self.call(OpKind::Unlink(unlink)).map(drop)
    }

    /// Removes the empty directory `gfid` at the entry `at` on the surviving replica.
    pub fn rmdir(&self, at: &Dentry, gfid: Gfid) -> OpResult {
        let rmdir = RmDir {
            parent: Some(at.parent),
            name: at.name.clone(),
            gfid: Some(gfid),
        };
        self.call(OpKind::Rmdir(rmdir)).map(drop)
    }

    /// Creates the versions directory (`/.split-brain`) if it does not exist. Fails with EEXIST if
    /// another object has that name.
    pub fn ensure_versions_dir(&self) -> OpResult {
        let dentry = Dentry::new(Gfid::ROOT, SPLIT_BRAIN_DIR);
        match self.lookup(&dentry)? {
            Some(found) if found.gfid == Some(Gfid::SPLIT) => Ok(()),
            Some(_) => Err(FsError::Exists),
            None => {
                let like = Object {
                    mode: libc::S_IFDIR | 0o700,
                    ..Default::default()
                };
                self.create(&dentry, Gfid::SPLIT, &like, &Bytes::new())
            }
        }
    }

    /// Removes the versions directory (`/.split-brain`) if it exists and is empty. Also succeeds if
    /// the surviving replica refuses the removal as conflicting with its own changes.
    pub fn remove_versions_dir_if_empty(&self) -> OpResult {
        match self.rmdir(&Dentry::new(Gfid::ROOT, SPLIT_BRAIN_DIR), Gfid::SPLIT) {
            Ok(()) | Err(FsError::NotEmpty | FsError::NotFound | FsError::ChangedByBoth) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Result of a modifying operation.
pub type OpResult = Result<(), FsError>;

fn rename_op(from: &Dentry, gfid: Gfid, to: &Dentry, how: RenameMode) -> Rename {
    Rename {
        from_parent: Some(from.parent),
        from_name: from.name.clone(),
        gfid: Some(gfid),
        to_parent: Some(to.parent),
        to_name: to.name.clone(),
        how: how.into(),
        ..Rename::default()
    }
}

fn none_if_missing(reply: Result<Object, FsError>) -> Result<Option<Object>, FsError> {
    match reply {
        Ok(object) => Ok(Some(object)),
        Err(FsError::NotFound | FsError::Stale | FsError::NotDirectory) => Ok(None),
        Err(error) => Err(error),
    }
}
