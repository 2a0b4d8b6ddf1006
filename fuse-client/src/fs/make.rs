//! Making things: CREATE, TMPFILE, MKNOD, MKDIR, SYMLINK, LINK; and READLINK.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mortar_common::name::check_entry_name;
use mortar_common::placement::SetIndex;
use mortar_common::placement::begin::New;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{self, Caller, Create, GetAttr, Link, ReadLink, op, result};

use super::open::{OpenHow, Opened};
use super::{Entry, Fs, FsResult, is_ordinary, is_uncertain, own_object};
use crate::cache::NodeId;
use mortar_client::session::{Effect, Session};

/// Longest text of a symlink, in bytes.
const TARGET_BYTES_MAX: usize = 4095;

/// How often a file that was there may be gone again before it is opened.
const FOUND_TRIES: usize = 8;

/// What is to be made.
#[derive(Clone, Copy, Debug)]
pub struct NewNode<'a> {
    /// Type and permissions, before the umask.
    pub mode: u32,
    /// Of a device: major and minor as `makedev` puts them together.
    pub rdev: u64,
    /// Of a symlink.
    pub target: &'a [u8],
}

impl Fs {
    /// Makes a file, directory, symlink or special file under a name that must be free.
    pub fn make(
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
        let (result, sent_at) = self.in_a_set_that_serves(|| {
            let create = Create {
                rdev: new.rdev,
                target: Bytes::copy_from_slice(new.target),
                exclusive: true,
                ..self.new_object(parent_gfid, name, new.mode)?
            };
            self.change_op(caller, op::Op::Create(create), Effect::Once)
        })?;
        let (object, sent_at) = self.whole(caller, own_object(&result)?, sent_at)?;
        let entry = self.entry(&object, sent_at)?;
        self.saw_name(
            parent,
            parent_gfid,
            name,
            &entry,
            object.gfid.ok_or(FsError::Io)?,
        );
        Ok(entry)
    }

    /// Makes and opens a regular file, or opens the one that has come to be there meanwhile.
    ///
    /// The kernel checks no permission on what CREATE opens. So only root is given an existing
    /// file here; for anybody else ESTALE makes the kernel look the name up again and open it in
    /// the ordinary way.
    pub fn create(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        how: OpenHow,
    ) -> FsResult<(Entry, Opened)> {
        for _ in 1..FOUND_TRIES {
            if let Some(made) = self.create_or_find(caller, parent, name, mode, how)? {
                return Ok(made);
            }
        }
        let made = self.create_or_find(caller, parent, name, mode, how)?;
        made.ok_or(FsError::Stale)
    }

    /// `None`: there was a file, which is gone again.
    fn create_or_find(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        how: OpenHow,
    ) -> FsResult<Option<(Entry, Opened)>> {
        let parent_gfid = self.inodes.gfid(parent)?;
        let mode = libc::S_IFREG | mode & !libc::S_IFMT;
        let must_be_new = how.flags & libc::O_EXCL != 0;
        let session_losses = self.path_retries.session_losses();
        let made = self.in_a_set_that_serves(|| {
            let mut create = Create {
                exclusive: must_be_new || is_ordinary(&caller),
                open: true,
                ..self.new_object(parent_gfid, name, mode)?
            };
            create.session_there = self.session_there(&caller, &create)?;
            self.create_open(caller, create)
        });
        let (result, sent_at) = match made {
            Err(FsError::Exists) if !must_be_new => {
                // The kernel looks the name up and opens what is there.
                self.retries.refused(caller.pid);
                return Err(FsError::Stale);
            }
            outcome => outcome?,
        };
        let (object, sent_at) = self.whole(caller, own_object(&result)?, sent_at)?;
        let gfid = object.gfid.ok_or(FsError::Io)?;
        let entry = self.entry(&object, sent_at)?;
        self.saw_name(parent, parent_gfid, name, &entry, gfid);
        let opened = if result.created {
            self.open_created(caller, (&entry, gfid), how, session_losses)
        } else {
            self.open_named(caller, entry.node, how, true)
        };
        match opened {
            Ok(opened) => Ok(Some((entry, opened))),
            Err(error) => {
                self.inodes.forget(entry.node, 1);
                match error {
                    FsError::Stale if !result.created => Ok(None),
                    error => Err(error),
                }
            }
        }
    }

    /// Makes and opens a regular file that has no name, as open(2) with O_TMPFILE does: it goes
    /// with its last descriptor unless [`Fs::link`] names it.
    pub fn create_unnamed(
        &self,
        caller: Caller,
        parent: NodeId,
        mode: u32,
        how: OpenHow,
    ) -> FsResult<(Entry, Opened)> {
        let parent_gfid = self.inodes.gfid(parent)?;
        let gfid = self.gfid_beside(parent_gfid, b"");
        let create = Create {
            parent: Some(parent_gfid),
            gfid: Some(gfid),
            mode: libc::S_IFREG | mode & !libc::S_IFMT,
            exclusive: true,
            open: true,
            ..Default::default()
        };
        let session_losses = self.path_retries.session_losses();
        let (result, sent_at) = self.create_open(caller, create)?;
        let object = own_object(&result)?;
        let entry = self.entry(object, sent_at)?;
        self.inodes.name_removed(object);
        let opened = self.open_created(caller, (&entry, gfid), how, session_losses);
        if opened.is_err() {
            self.inodes.forget(entry.node, 1);
        }
        Ok((entry, opened?))
    }

    /// Returns the handle of a file that was created open. `session_losses` was read before the request.
    fn open_created(
        &self,
        caller: Caller,
        (entry, gfid): (&Entry, Gfid),
        how: OpenHow,
        session_losses: u64,
    ) -> FsResult<Opened> {
        let session = self.register_open(gfid)?;
        self.reopen_if_evicted(caller, gfid, session_losses)
            .inspect_err(|_| session.holdings().close(gfid))?;
        Ok(self.opened(&session, (entry.node, gfid), &entry.attrs, how.flags, None))
    }

    /// Gives an object one more name, or its first.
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
        let unnamed = self.inodes.is_unnamed_here(node);
        let by_name = !unnamed && !self.retries.is_second_link(caller.pid, node);
        if by_name && self.home_of(gfid) != self.router.home_of(parent_gfid) {
            // The set that has the directory does not know which names the file has lost.
            let get = GetAttr {
                gfid: Some(gfid),
                by_name,
                ..Default::default()
            };
            let told = self.read_op(caller, op::Op::Getattr(get));
            self.note_refusal(caller, &told);
            told?;
        }
        let link = Link {
            gfid: Some(gfid),
            parent: Some(parent_gfid),
            name: Bytes::copy_from_slice(name),
            // The kernel lets nothing else without a name come here.
            unnamed,
            by_name,
            home: SetIndex::to_home(self.router.layout().map(|_| self.home_of(gfid))),
        };
        let linked = self.change_op(caller, op::Op::Link(link), Effect::Once);
        self.note_refusal(caller, &linked);
        let (result, sent_at) = linked?;
        self.inodes.name_made(node);
        let (object, sent_at) = self.whole(caller, own_object(&result)?, sent_at)?;
        let entry = self.entry(&object, sent_at)?;
        self.saw_name(parent, parent_gfid, name, &entry, gfid);
        Ok(entry)
    }

    /// The text of a symlink.
    pub fn readlink(&self, caller: Caller, node: NodeId) -> FsResult<Bytes> {
        let gfid = self.inodes.gfid(node)?;
        let read = op::Op::Readlink(ReadLink { gfid: Some(gfid) });
        let answer = self.read_op(caller, read).and_then(|(result, _, _)| {
            match own_object(&result)?.nlink {
                // Another mount has put something else in its place. The kernel looks the name up again then.
                0 => Err(FsError::Stale),
                _ => Ok(result),
            }
        });
        self.note_refusal(caller, &answer);
        match answer?.ok {
            Some(result::Ok::Bytes(target)) => Ok(target),
            _ => Err(FsError::Io),
        }
    }

    /// Has something made, each time with an id of a set that is up as far as is known.
    fn in_a_set_that_serves<T>(&self, make: impl Fn() -> FsResult<T>) -> FsResult<T> {
        loop {
            match make() {
                Err(FsError::SetDown) => self.look_at_rooms_again(),
                outcome => return outcome,
            }
        }
    }

    fn create_open(&self, caller: Caller, create: Create) -> FsResult<(data::Result, Instant)> {
        let made = create.gfid;
        let outcome = self.change_op(caller, op::Op::Create(create), Effect::Once);
        if let Err(error) = &outcome
            && let Some(gfid) = made.filter(|_| is_uncertain(*error))
        {
            self.register_open(gfid)?.holdings().close(gfid);
        }
        outcome
    }

    /// With which session the set of a new file is to have it open; 0 = that of its directory makes it.
    fn session_there(&self, caller: &Caller, create: &Create) -> FsResult<u64> {
        let (parent, gfid) = (
            create.parent.unwrap_or_default(),
            create.gfid.unwrap_or_default(),
        );
        if self.router.home_of(parent) == self.router.home_of(gfid) {
            return Ok(0);
        }
        let session = self.session_of(gfid)?;
        session.wire_id(&session.patience(caller))
    }

    /// The primary has registered an open of an object that nobody else knows yet.
    fn register_open(&self, gfid: Gfid) -> FsResult<Arc<Session>> {
        let session = self.session_of(gfid)?;
        // Nobody releases it yet, so that this waits for nothing.
        let _ = session.holdings().begin_open(gfid, &|| Ok(()));
        session.holdings().registered(gfid);
        Ok(session)
    }

    fn new_object(&self, parent: Gfid, name: &[u8], mode: u32) -> FsResult<Create> {
        check_entry_name(name)?;
        let new = match mode & libc::S_IFMT {
            libc::S_IFDIR => New::Folder,
            _ => New::File,
        };
        Ok(Create {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
            gfid: Some(self.new_gfid(parent, name, new)),
            mode,
            ..Default::default()
        })
    }
}
