//! The file system layer, with one file per family of operations. It uses no type of the kernel
//! interface, so [`crate::kernel`] could be replaced by another request loop.
//!
//! Each method takes the arguments of a FUSE request and returns the result. Objects in a server
//! reply are entered into the inode table before the method returns, so the kernel never receives
//! attributes older than those it has.

mod attendant;
mod attr;
mod background;
mod blanks;
mod closes;
mod dangling;
mod dir;
mod failed_write;
mod fence;
mod file;
mod gone;
mod handles;
mod listings;
mod lock;
mod lookup;
mod make;
mod moved;
pub mod notes;
mod old_names;
mod open;
mod placement;
mod range_changes;
mod ranges;
mod relocated;
mod remove;
mod retries;
mod root_names;
mod space;
mod stale;
mod statfs;
mod tree;
mod xattr;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::ids::GfidMaker;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Object, Op, Result as OpResult, SplitWork, op};

use crate::cache::{Attrs, Inodes, KnownXattrs, Names, NodeId};
use crate::options::{ListingAttributes, PageCache, RootSquash};
use fence::{Fence, NeededLocks};
use handles::{File, Handles};
use listings::Listings;
use mortar_client::addressed_to;
use mortar_client::router::Router;
use mortar_client::session::{Answer, Asker, Call, Effect, Session};
use moved::{Place, Places};
use notes::{Note, Notes};
use retries::Retries;

pub use attr::{AttrChange, TimeChange};
pub use closes::Closes;
pub use dir::{Detail, DirSink, Listed, Room};
pub use file::{READ_BYTES_MAX, WriteHow, Written};
pub use lock::{Interrupt, LockAnswer, LockAsk, LockRange, LockWait};
pub use make::NewNode;
pub use open::{DropFirst, OpenHow, Opened, PageUse};
pub use range_changes::RangeChange;
pub use remove::RenameHow;
pub use space::page_bytes;
pub use stale::PathRetries;
pub use xattr::XattrAnswer;

/// Maximum number of times that one request is resent to follow a file that migrates between
/// replica sets.
const MOVES_FOLLOWED_MAX: u32 = 8;

/// The result of a file system operation.
pub type FsResult<T> = Result<T, FsError>;

/// The mount options that affect the file system layer.
#[derive(Clone, Debug)]
pub struct Settings {
    /// TTL of cached attributes.
    pub attribute_timeout: Duration,
    /// TTL of cached dentries.
    pub entry_timeout: Duration,
    /// How long a cached directory listing may be served again without attributes. The kernel then
    /// still has them from the previous listing.
    pub names_timeout: Duration,
    /// TTL of negative dentries.
    pub negative_timeout: Duration,
    /// Whether the kernel's page cache is used.
    pub page_cache: PageCache,
    /// Whether directory listings include attributes.
    pub listing: ListingAttributes,
    /// Number of inodes above which the kernel is asked to evict some.
    pub inode_limit: usize,
    /// Whether this host's root user is mapped to `nobody`.
    pub root_squash: RootSquash,
}

/// A directory entry as returned to the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The FUSE node ID of the inode.
    pub node: NodeId,
    /// The attributes of the inode.
    pub attrs: Attrs,
    /// TTL of the dentry.
    pub entry_timeout: Duration,
    /// TTL of the attributes.
    pub attr_timeout: Duration,
}

/// The file system state of one mount.
#[derive(Debug)]
pub struct Fs {
    router: Arc<Router>,
    settings: Settings,
    inodes: Inodes,
    names: Names,
    xattrs: KnownXattrs,
    handles: Handles,
    listings: Listings,
    gfids: GfidMaker,
    notes: Arc<Notes>,
    retries: Retries,
    /// ESTALE retries of renames. Tracked separately, because their lookups are not followed by an
    /// open.
    renames: Retries,
    /// ESTALE retries of operations on or in a directory.
    in_directories: Retries,
    path_retries: Arc<PathRetries>,
    old_names: old_names::OldNames,
    places: Places,
    dangling: dangling::Dangling,
    lock_waiters: lock::Waiters,
    closes: Arc<Closes>,
    above: placement::FoldersAbove,
    rooms: placement::KnownRooms,
    sizes: statfs::KnownSizes,
    root_names: root_names::KnownNames,
}

impl Fs {
    /// Creates the file system for a mount of `subdir`, given as path components below the volume's
    /// root directory (empty = the whole volume), and starts its background threads.
    ///
    /// # Errors
    /// A message for the user if the directory cannot be looked up or a thread cannot be started.
    pub fn new(
        router: Arc<Router>,
        settings: Settings,
        subdir: &[Vec<u8>],
    ) -> Result<Arc<Fs>, String> {
        // The root directory's gfid is fixed, so it can be mounted before any brick is serving.
        let with_root = router.session_of(Gfid::ROOT);
        let root_names = root_names::KnownNames::default();
        let found = if with_root.is_ok_and(|session| session.is_open())
            || !subdir.is_empty() && router.root_names().is_some()
        {
            Some(lookup::find_root(&router, &root_names, subdir)?)
        } else if subdir.is_empty() {
            None
        } else {
            return Err(
                "cannot look up the subdirectory to mount: no brick of the volume is serving \
                 yet; try again"
                    .to_owned(),
            );
        };
        let root = found.as_ref().map_or(Gfid::ROOT, |(root, ..)| *root);
        let inodes = Inodes::new(root, settings.attribute_timeout);
        if let Some((_, object, sent_at)) = &found
            && !object.elsewhere
        {
            inodes.learn(object, *sent_at);
        }
        let fs = Arc::new(Fs {
            router,
            old_names: old_names::OldNames::new(settings.entry_timeout),
            settings,
            inodes,
            names: Names::default(),
            xattrs: KnownXattrs::default(),
            handles: Handles::default(),
            listings: Listings::default(),
            gfids: GfidMaker::default(),
            notes: Arc::default(),
            retries: Retries::default(),
            renames: Retries::default(),
            in_directories: Retries::default(),
            path_retries: Arc::default(),
            places: Places::default(),
            dangling: dangling::Dangling::default(),
            lock_waiters: lock::Waiters::default(),
            closes: Arc::default(),
            above: placement::FoldersAbove(subdir.len()),
            rooms: placement::KnownRooms::default(),
            sizes: statfs::KnownSizes::default(),
            root_names,
        });
        let (weak, closes) = (Arc::downgrade(&fs), fs.closes.clone());
        let begun = fs.router.with_each_session(move |session| {
            let of_locks = weak.clone();
            session.when_locks_are_lost(move |files| {
                if let Some(fs) = of_locks.upgrade() {
                    // Called for every lost session, even one that held no locks.
                    fs.path_retries.session_lost();
                    fs.locks_lost(files);
                }
            });
            let closes = closes.clone();
            session.attend(attendant::Attends::new(closes, weak.clone()))?;
            background::start(&weak, session)
        });
        begun.map_err(|error| format!("cannot start a thread: {error}"))?;
        Ok(fs)
    }

    /// Returns the queue of cache invalidations, which a dedicated thread sends to the kernel.
    pub fn notes(&self) -> &Arc<Notes> {
        &self.notes
    }

    /// Returns the tracker of in-flight FUSE RELEASE requests.
    pub fn closes(&self) -> &Arc<Closes> {
        &self.closes
    }

    /// Returns the table of threads that may be retrying a path operation after ESTALE.
    pub fn path_retries(&self) -> &Arc<PathRetries> {
        &self.path_retries
    }

    /// Returns whether root is mapped to `nobody`, by a mount option or by the volume's setting.
    pub fn squashes_root(&self) -> bool {
        match self.settings.root_squash {
            RootSquash::Always => true,
            RootSquash::AsVolumeSays => self.router.squashes_root(),
        }
    }

    /// Returns the router, which holds this mount's session with each replica set.
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Stops the invalidation queue and closes all sessions. Call after the kernel has unmounted.
    pub fn stop(&self) {
        self.notes.stop();
        self.router.close();
    }

    /// Returns the session with the replica set that stores `gfid`.
    fn session_of(&self, gfid: Gfid) -> FsResult<Arc<Session>> {
        self.router.session_with(self.home_of(gfid))
    }

    /// Returns the replica set that stores `gfid`. Prefers a location from a recent reply, then the
    /// one in the inode table, and falls back to the volume's layout.
    fn home_of(&self, gfid: Gfid) -> SetIndex {
        let told = self.router.held().home(gfid);
        let told = told.or_else(|| self.router.relocated_to(gfid));
        let told = told.or_else(|| SetIndex::of_home(self.inodes.home(gfid)));
        told.unwrap_or_else(|| self.router.home_of(gfid))
    }

    /// Sends `ops` in one request to the replica set that stores the first operation's target, and
    /// updates the inode table from the reply. All operations must belong to that set.
    fn ask(
        &self,
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Effect,
    ) -> FsResult<Answer> {
        self.ask_through(&[], caller, ops, payload, effect)
    }

    /// Sends `ops` on behalf of the open `files` and updates the inode table from the reply. Fails
    /// with EIO if a lock taken through one of `files` was lost or, for a modification, any lock of
    /// the calling process.
    fn ask_through(
        &self,
        files: &[&File],
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Effect,
    ) -> FsResult<Answer> {
        let needs = NeededLocks::of(files, effect);
        self.ask_fenced(needs, caller, ops, payload, effect)
    }

    /// Sends `ops` to their replica set, following file migrations, and updates the inode table
    /// from the reply. Fails with EIO if a lock in `needs` was lost.
    fn ask_fenced(
        &self,
        needs: NeededLocks<'_>,
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Effect,
    ) -> FsResult<Answer> {
        needs.check_handles()?;
        if let Some(file) = ops.first().and_then(mortar_client::reached_by_name) {
            self.verify_old_names(caller, file)?;
        }
        let home = ops.first().and_then(addressed_to).unwrap_or(Gfid::ROOT);
        let takes_room = matches!(
            ops.first(),
            Some(op::Op::Write(_) | op::Op::Fallocate(_) | op::Op::CopyRange(_))
        );
        let ops: Vec<Op> = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let is_stat = dangling::is_stat(&ops);
        let fence = Fence {
            fs: self,
            caller,
            needs,
        };
        let call = |ops| Call {
            caller,
            ops,
            payload,
            effect,
            split: SplitWork::SplitNone,
            asker: Asker::Client,
            precondition: Some(&fence),
        };
        let session = self.session_of(home)?;
        let mut answer = self.root_names.call(&self.router, &session, call(ops))?;
        for _ in 0..MOVES_FOLLOWED_MAX {
            if !self.is_to_be_asked_again(caller, &mut answer)? {
                break;
            }
            let ops = std::mem::take(&mut answer.asked);
            answer = self.session_of(home)?.call(call(ops))?;
        }
        self.answer_for_dangling(home, is_stat, &mut answer);
        if takes_room && answer.results.iter().any(|it| it.errno == libc::ENOSPC) {
            self.found_full(home);
        }
        for object in answer.results.iter().flat_map(|result| &result.objects) {
            if self.is_other_root(object) {
                continue;
            }
            if let Some(gfid) = object.gfid.filter(|_| object.mode != 0) {
                self.router.learn_home(gfid, object.home);
            }
            if !object.elsewhere {
                self.inodes.learn(object, answer.sent_at);
            }
        }
        Ok(answer)
    }

    /// Returns whether `object` is another replica set's local stand-in for the volume's root
    /// directory. Older releases include these in replies.
    fn is_other_root(&self, object: &Object) -> bool {
        let root = object.gfid.filter(|gfid| gfid.is_in_every_set());
        let home = SetIndex::of_home(object.home);
        root.zip(home)
            .is_some_and(|(root, home)| self.router.home_of(root) != home)
    }

    /// Returns `object` with full attributes, and the time at which they were requested. If the
    /// object is remote (stored in another replica set than its directory entry), fetches them from
    /// that set.
    fn whole(
        &self,
        caller: Caller,
        object: &Object,
        sent_at: Instant,
    ) -> FsResult<(Object, Instant)> {
        if !object.elsewhere {
            return Ok((*object, sent_at));
        }
        let get = GetAttr {
            gfid: object.gfid,
            ..Default::default()
        };
        let (result, _, sent_at) = self.read_op(caller, op::Op::Getattr(get))?;
        Ok((*own_object(&result)?, sent_at))
    }

    /// Sends one read-only operation. Returns its result, the reply payload and the send time.
    fn read_op(&self, caller: Caller, op: op::Op) -> FsResult<(OpResult, Bytes, Instant)> {
        let ask = || self.ask(caller, vec![op], &[], Effect::Read);
        let mut answer = self.retries.while_blocked(caller.pid, ask)?;
        Ok((answer.take(0)?, answer.payload, answer.sent_at))
    }

    /// Sends one modifying operation. Returns its result and the send time.
    fn change_op(
        &self,
        caller: Caller,
        op: op::Op,
        effect: Effect,
    ) -> FsResult<(OpResult, Instant)> {
        let mut answer = self.ask(caller, vec![op], &[], effect)?;
        Ok((answer.take(0)?, answer.sent_at))
    }

    /// Sends one modifying operation on behalf of the open `files`. Returns its result and the send
    /// time. Fails with EIO if a lock of those handles or of the calling process was lost.
    fn change_through(
        &self,
        files: &[&File],
        caller: Caller,
        op: op::Op,
    ) -> FsResult<(OpResult, Instant)> {
        let mut answer = self.ask_through(files, caller, vec![op], &[], Effect::Overwrites)?;
        Ok((answer.take(0)?, answer.sent_at))
    }

    /// Invalidates the cached data and attributes of `files` after a session lost its locks on
    /// them; the kernel would otherwise keep serving them.
    ///
    /// Does not wait for the invalidation: the kernel drops a page with a read in flight only after
    /// that read completes, which needs a new session.
    fn locks_lost(&self, files: &[Gfid]) {
        for gfid in files {
            self.handles
                .of(*gfid)
                .iter()
                .for_each(|file| file.drop_head());
            let node = self.inodes.node(*gfid);
            self.inodes.expire(node);
            // The empty callback keeps a full queue from discarding this. Locked files are few.
            let then = Some(Box::new(|| ()) as notes::Then);
            self.notes.push(Note::DropPages { node, then });
        }
    }

    /// Builds the directory entry to return to the kernel for `object`, increments the inode's
    /// lookup count, and records its attributes as reported.
    fn entry(&self, object: &Object, sent_at: Instant) -> FsResult<Entry> {
        let entry = self.entry_to_offer(object, sent_at)?;
        self.inodes.tell(entry.node, entry.attrs.data_counter);
        Ok(entry)
    }

    /// Builds the directory entry for `object` and increments the inode's lookup count, but does
    /// not record its attributes as reported: the entry may not fit into the READDIRPLUS buffer.
    fn entry_to_offer(&self, object: &Object, sent_at: Instant) -> FsResult<Entry> {
        let (node, attrs) = self.inodes.look_up(object, sent_at)?;
        let attr_timeout = match self.inodes.has_old_acls(node, &attrs) {
            // A zero TTL forces a GETATTR, before which the kernel drops its cached ACLs.
            true => Duration::ZERO,
            false => self.inodes.time_left(sent_at),
        };
        Ok(Entry {
            node,
            attrs,
            entry_timeout: self.settings.entry_timeout,
            attr_timeout,
        })
    }

    /// Records a directory entry that is being returned to the kernel, and queues a file for
    /// eviction if the inode limit is exceeded.
    ///
    /// If the entry is a directory that another mount has moved, returns the old location under
    /// which the kernel still caches it.
    fn saw_name(
        &self,
        parent: NodeId,
        parent_gfid: Gfid,
        name: &[u8],
        entry: &Entry,
        gfid: Gfid,
    ) -> Option<Place> {
        self.names.put(parent_gfid, name, gfid);
        let file = (entry.attrs.kind() != libc::S_IFDIR).then_some(entry.node);
        self.old_names.set(parent_gfid, name, file);
        if file.is_some() {
            self.notes
                .saw_file(entry.node, self.inodes.len() > self.settings.inode_limit);
            return None;
        }
        let old = self.places.seen(entry.node, parent, name)?;
        let old_parent = self.inodes.gfid(old.parent).ok()?;
        let there = self.names.get(old_parent, &old.name);
        // Do not invalidate the old dentry if it now refers to another object.
        there.is_none_or(|there| there == gfid).then_some(old)
    }
}

/// Whether a change must clear setuid, setgid and file capabilities.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KillSetId {
    /// The kernel requests clearing.
    Yes,
    /// The kernel requests no clearing.
    No,
    /// The kernel does not specify it, so the caller's privileges decide.
    #[default]
    NotTold,
}

impl KillSetId {
    fn judged(self, guess: impl FnOnce() -> bool) -> bool {
        match self {
            KillSetId::Yes => true,
            KillSetId::No => false,
            KillSetId::NotTold => guess(),
        }
    }
}

/// Returns the target object of an operation from its result. Fails with ESTALE if the object was
/// deleted before the reply was sent, in which case it has no mode.
fn own_object(result: &OpResult) -> FsResult<&Object> {
    match result.objects.first() {
        Some(object) if object.mode == 0 => Err(FsError::Stale),
        Some(object) => Ok(object),
        None => Err(FsError::Io),
    }
}

/// Returns the object with the given gfid from an operation's result, if present.
fn object_of(result: &OpResult, gfid: Gfid) -> Option<&Object> {
    result
        .objects
        .iter()
        .find(|object| object.gfid == Some(gfid))
}

/// Returns whether a change that failed with `error` may nevertheless have been applied.
fn is_uncertain(error: FsError) -> bool {
    matches!(error, FsError::Interrupted | FsError::TimedOut)
}

/// Returns `caller` without its PID, so that the request completes even if the process is killed.
/// Closing must not be interrupted.
fn to_the_end(caller: Caller) -> Caller {
    Caller { pid: 0, ..caller }
}

/// Returns whether the caller is not root, as an approximation of lacking CAP_FSETID.
fn is_ordinary(caller: &Caller) -> bool {
    caller.uid != 0
}
