//! CREATE, TMPFILE, MKNOD, MKDIR, SYMLINK, LINK and READLINK.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mortar_common::name::check_entry_name;
use mortar_common::placement::SetIndex;
use mortar_common::placement::policy::NewKind;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{self, Caller, Create, GetAttr, Link, ReadLink, op, result};

use crate::cache::NodeId;
use crate::fs::InFlight;
use crate::fs::coherence::syscall_retries::Cause;
use crate::fs::file_io::open::{OpenArgs, OpenOutcome};
use crate::fs::{Entry, Fs, FsResult, is_unprivileged, may_have_been_applied, target_object};
use mortar_client::session::{Idempotency, Session};

/// Maximum length of a symlink target, in bytes.
const TARGET_BYTES_MAX: usize = 4095;

/// Maximum number of CREATE attempts when the existing file keeps disappearing before it is opened.
const CREATE_ATTEMPTS_MAX: usize = 8;

/// The parameters of a new inode.
#[derive(Clone, Copy, Debug)]
pub struct NewNode<'a> {
    /// File type and permissions, before the umask is applied.
    pub mode: u32,
    /// The device number of a device node, as encoded by `makedev`.
    pub rdev: u64,
    /// The target of a symlink.
    pub target: &'a [u8],
}

impl Fs {
    /// Creates a file, directory, symlink or special file as `name` in `parent`. Fails if the name
    /// exists.
    pub fn create_node(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        new: NewNode<'_>,
    ) -> FsResult<Entry> {
        if new.target.len() > TARGET_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        let parent_gfid = self.inodes.gfid(parent)?;
        let (result, sent_at) = self.place_and_create(caller, || {
            let create = Create {
                rdev: new.rdev,
                target: Bytes::copy_from_slice(new.target),
                exclusive: true,
                ..self.new_create_op(parent_gfid, name, new.mode)?
            };
            // Only through a session does the mount learn that the other set has lost the new
            // object.
            if new.mode & libc::S_IFMT != libc::S_IFDIR {
                self.remote_session_id(&caller, &create)?;
            }
            self.change_op(caller, op::Op::Create(create), Idempotency::NonIdempotent)
        })?;
        let object = target_object(&result)?;
        let entry = self.complete_entry(caller, (parent_gfid, name), object, sent_at)?;
        self.record_dentry(
            parent,
            parent_gfid,
            name,
            &entry,
            object.gfid.ok_or(FsError::Io)?,
        );
        Ok(entry)
    }

    /// Creates and opens a regular file. If the name exists, fails with EEXIST under O_EXCL.
    ///
    /// Without O_EXCL, an existing file is opened only for root, because the kernel checks no
    /// permissions on a file that CREATE opens. Other users get ESTALE, which makes the kernel
    /// repeat the lookup and send a normal OPEN.
    pub fn create(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        how: OpenArgs,
    ) -> FsResult<(Entry, OpenOutcome)> {
        for _ in 0..CREATE_ATTEMPTS_MAX {
            match self.try_create_or_open(caller, parent, name, mode, how) {
                Ok(Some(created)) => return Ok(created),
                Ok(None) => {}
                Err(error) => return Err(error),
            }
        }
        Err(FsError::Stale)
    }

    /// Makes one attempt to create and open a regular file. If the file exists and O_EXCL is not
    /// set, opens it for root; other users get ESTALE, so that the kernel retries with a permission
    /// check. Returns `None` if the existing file disappeared before it could be opened.
    fn try_create_or_open(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        how: OpenArgs,
    ) -> FsResult<Option<(Entry, OpenOutcome)>> {
        let parent_gfid = self.inodes.gfid(parent)?;
        let mode = libc::S_IFREG | mode & !libc::S_IFMT;
        let must_be_new = how.flags & libc::O_EXCL != 0;
        let session_losses = self.retries.session_losses();
        let created = self.place_and_create(caller, || {
            let mut create = Create {
                exclusive: must_be_new || is_unprivileged(&caller),
                open: true,
                ..self.new_create_op(parent_gfid, name, mode)?
            };
            create.session_there = self.remote_session_id(&caller, &create)?;
            self.create_open(caller, create)
        });
        let (result, sent_at) = match created {
            Err(FsError::Exists) if !must_be_new => {
                // On ESTALE the kernel repeats the lookup and opens the existing file.
                self.retries.record_estale(caller.pid, Cause::StaleFile);
                return Err(FsError::Stale);
            }
            outcome => outcome?,
        };
        let object = target_object(&result)?;
        let gfid = object.gfid.ok_or(FsError::Io)?;
        let entry = self.complete_entry(caller, (parent_gfid, name), object, sent_at);
        let entry = match &entry {
            Ok(entry) => entry,
            Err(error) => {
                self.abandon_open(Some(gfid).filter(|_| result.created));
                return Err(*error);
            }
        };
        self.record_dentry(parent, parent_gfid, name, entry, gfid);
        let opened = if result.created {
            self.open_created(caller, (entry, gfid), how, session_losses)
        } else {
            self.open_inode(caller, entry.node, how, true)
        };
        match opened {
            Ok(opened) => Ok(Some((*entry, opened))),
            Err(error) => {
                self.inodes.forget(entry.node, 1);
                match error {
                    FsError::Stale if !result.created => Ok(None),
                    // The new file was removed while this mount was evicted. On ESTALE the kernel
                    // would repeat a create that has taken effect.
                    FsError::Stale => Err(FsError::Io),
                    error => Err(error),
                }
            }
        }
    }

    /// Creates and opens a regular file without a directory entry (O_TMPFILE). The file is freed on
    /// its last close unless [`Fs::link`] links it first. It is placed like a named file.
    pub fn create_tmpfile(
        &self,
        caller: Caller,
        parent: NodeId,
        mode: u32,
        how: OpenArgs,
    ) -> FsResult<(Entry, OpenOutcome)> {
        let parent_gfid = self.inodes.gfid(parent)?;
        let session_losses = self.retries.session_losses();
        let create_op = |gfid| Create {
            parent: Some(parent_gfid),
            gfid: Some(gfid),
            mode: libc::S_IFREG | mode & !libc::S_IFMT,
            exclusive: true,
            open: true,
            ..Default::default()
        };
        let (result, sent_at) = self.place_and_create(caller, || {
            if let Some(gfid) = self.placer().new_unnamed_gfid(parent_gfid) {
                let mut create = create_op(gfid);
                create.session_there = self.remote_session_id(&caller, &create)?;
                match self.create_open(caller, create) {
                    // A primary of release 0.5.0 has not yet learned the level of every peer.
                    Err(FsError::NotSupported) => {}
                    Err(FsError::SetDown) => {
                        // Only the reply of the file's set may be missing.
                        self.abandon_open(Some(gfid));
                        return Err(FsError::SetDown);
                    }
                    outcome => return outcome,
                }
            }
            self.create_open(
                caller,
                create_op(self.placer().colocated_gfid(parent_gfid, b"")),
            )
        })?;
        let object = target_object(&result)?;
        let gfid = object.gfid.ok_or(FsError::Io)?;
        let entry = self
            .entry(caller, (parent_gfid, b""), object, sent_at)
            .inspect_err(|_| self.abandon_open(Some(gfid)))?;
        self.inodes.record_unlink(object);
        let opened = self.open_created(caller, (&entry, gfid), how, session_losses);
        if opened.is_err() {
            self.inodes.forget(entry.node, 1);
        }
        Ok((entry, opened?))
    }

    /// Creates the file handle for a file that the primary has just created and opened. If this
    /// mount lost a session during the create, opens the file on the primary again, because the
    /// first open may have been lost too. `session_losses` is the number of sessions that this
    /// mount had lost before the create.
    fn open_created(
        &self,
        caller: Caller,
        (entry, gfid): (&Entry, Gfid),
        how: OpenArgs,
        session_losses: u64,
    ) -> FsResult<OpenOutcome> {
        let session = self.register_open(gfid)?;
        self.reopen_if_evicted(caller, gfid, session_losses)
            .inspect_err(|_| session.open_state().close(gfid))?;
        let file = (entry.node, gfid);
        Ok(self.finish_open(caller, &session, file, &entry.attrs, how.flags, None))
    }

    /// Creates a hard link to `node` as `name` in `parent`; `node` may be an O_TMPFILE file. Fails
    /// with ESTALE if the kernel found `node` through a stale dentry, so that it resolves the path
    /// again.
    pub fn link(
        &self,
        caller: Caller,
        node: NodeId,
        parent: NodeId,
        name: &[u8],
    ) -> FsResult<Entry> {
        check_entry_name(name)?;
        let parent_gfid = self.inodes.gfid(parent)?;
        let gfid = self.inodes.gfid(node)?;
        let unnamed = self.inodes.is_unlinked_locally(node);
        let by_name = !unnamed
            && InFlight::replayed_change().is_none()
            && !self
                .retries
                .with(caller.pid, |it, now| it.take_link_retry_of(node, now));
        if by_name && self.homes().home_of(gfid) != self.homes().home_of(parent_gfid) {
            // The directory's replica set cannot tell whether the source dentry is stale, so query
            // the file's set.
            let get = GetAttr {
                gfid: Some(gfid),
                by_name,
                ..Default::default()
            };
            let checked = self.read_op(caller, op::Op::Getattr(get));
            self.record_if_estale(caller, &checked);
            checked?;
        }
        let link = Link {
            gfid: Some(gfid),
            parent: Some(parent_gfid),
            name: Bytes::copy_from_slice(name),
            // The kernel allows no other inode without links to get here.
            unnamed,
            by_name,
            home: SetIndex::to_home(self.router.layout().map(|_| self.homes().home_of(gfid))),
        };
        let linked = self.change_op(caller, op::Op::Link(link), Idempotency::NonIdempotent);
        self.record_if_estale(caller, &linked);
        let (result, sent_at) = linked?;
        self.inodes.record_link(node);
        let (object, sent_at) = self.with_full_attrs(caller, target_object(&result)?, sent_at)?;
        let entry = self.entry(caller, (parent_gfid, name), &object, sent_at)?;
        self.record_dentry(parent, parent_gfid, name, &entry, gfid);
        let attr_timeout = entry
            .attr_timeout
            .min(self.changed_attr_timeout(gfid, sent_at));
        Ok(Entry {
            attr_timeout,
            ..entry
        })
    }

    /// Returns the target of a symlink. Fails with ESTALE if the symlink has been unlinked or
    /// replaced, so that the kernel repeats the lookup.
    pub fn readlink(&self, caller: Caller, node: NodeId) -> FsResult<Bytes> {
        let gfid = self.inodes.gfid(node)?;
        let read = op::Op::Readlink(ReadLink { gfid: Some(gfid) });
        let reply = self.read_op(caller, read).and_then(|(result, _, _)| {
            match target_object(&result)?.nlink {
                // Another mount has replaced the symlink. On ESTALE the kernel repeats the lookup.
                0 => Err(FsError::Stale),
                _ => Ok(result),
            }
        });
        self.record_if_estale(caller, &reply);
        match reply?.ok {
            Some(result::Ok::Bytes(target)) => Ok(target),
            _ => Err(FsError::Io),
        }
    }

    /// Runs `attempt`, which picks a replica set and creates an object in it. While it fails
    /// because that set is down or the directory has migrated, discards the cached free space of
    /// the sets and retries, so that another set can be picked. The retries are not limited.
    fn place_and_create(
        &self,
        caller: Caller,
        attempt: impl Fn() -> FsResult<(data::Result, Instant)>,
    ) -> FsResult<(data::Result, Instant)> {
        if let Some(sent) = InFlight::replayed_change() {
            let op::Op::Open(open) = &*sent else {
                return self.change_op(caller, *sent, Idempotency::NonIdempotent);
            };
            // A predecessor has found the file, and gone on to truncate it.
            let get = op::Op::getattr(open.gfid.unwrap_or_default());
            return self
                .read_op(caller, get)
                .map(|(result, _, sent_at)| (result, sent_at));
        }
        loop {
            match attempt() {
                Err(FsError::SetDown) => self.placement.invalidate_set_space(),
                outcome => return outcome,
            }
        }
    }

    fn create_open(&self, caller: Caller, create: Create) -> FsResult<(data::Result, Instant)> {
        let created = create.gfid;
        let is_remote = create.session_there != 0;
        let outcome = self.change_op(caller, op::Op::Create(create), Idempotency::NonIdempotent);
        // After an eviction from the directory's replica set, the file's own set may keep the open.
        if let Err(error) = outcome
            && (may_have_been_applied(error)
                || error == FsError::Io
                // So it does if a disk has refused the pointer.
                || error == FsError::NoSpace && is_remote)
        {
            self.abandon_open(created);
        }
        outcome
    }

    /// Schedules the release of a new file that may be open at its primary, but gets no handle.
    fn abandon_open(&self, created: Option<Gfid>) {
        if let Some((gfid, Ok(session))) = created.map(|it| (it, self.session_of(it))) {
            session.open_state().abandon_created(gfid);
        }
    }

    /// Returns the ID of this mount's session with the replica set that will store the new file, or
    /// 0 if that set always stores the parent directory. The create request goes to the parent's
    /// set, which needs the ID to open the file in the other set on this mount's behalf.
    fn remote_session_id(&self, caller: &Caller, create: &Create) -> FsResult<u64> {
        let parent = create.parent.unwrap_or_default();
        let gfid = create.gfid.unwrap_or_default();
        // Another thread may yet find that the parent has migrated.
        let is_mobile = self
            .router
            .layout()
            .is_some_and(|it| it.moves_directories());
        if !is_mobile && self.homes().home_of(parent) == self.homes().home_of(gfid) {
            return Ok(0);
        }
        let session = self.session_of(gfid)?;
        session.wire_id(&session.wait_policy(caller))
    }

    /// Records locally that the primary has registered an open of the newly created file `gfid`.
    /// Returns the session with the file's replica set.
    fn register_open(&self, gfid: Gfid) -> FsResult<Arc<Session>> {
        let session = self.session_of(gfid)?;
        session.open_state().open_created(gfid);
        Ok(session)
    }

    fn new_create_op(&self, parent: Gfid, name: &[u8], mode: u32) -> FsResult<Create> {
        check_entry_name(name)?;
        let new = match mode & libc::S_IFMT {
            libc::S_IFDIR => NewKind::Directory,
            _ => NewKind::File,
        };
        Ok(Create {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
            gfid: Some(self.placer().new_gfid(parent, name, new)),
            mode,
            ..Default::default()
        })
    }
}
