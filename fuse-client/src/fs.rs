//! The file system proper, one file per family of operations. It names no type of the kernel
//! interface: [`crate::kernel`] could be replaced by another loop.
//!
//! A method takes what the kernel asked and returns what it is answered. Objects that come with a
//! reply are taken into the inode table before the method returns, so that what the kernel is given
//! is never older than what it has.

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

/// One operation is sent after a file that moves from set to set so often at most.
const MOVES_FOLLOWED_MAX: u32 = 8;

/// What an operation comes to.
pub type FsResult<T> = Result<T, FsError>;

/// How the mount was asked to behave.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How long attributes are believed.
    pub attribute_timeout: Duration,
    /// How long names are believed.
    pub entry_timeout: Duration,
    /// How long a listing may be answered again with names alone, the attributes being those that the
    /// kernel has from the last time.
    pub names_timeout: Duration,
    /// How long the absence of a name is believed.
    pub negative_timeout: Duration,
    /// Whether the kernel caches pages.
    pub page_cache: PageCache,
    /// Whether listings bring attributes.
    pub listing: ListingAttributes,
    /// Inodes the kernel may know before some are asked back.
    pub inode_limit: usize,
    /// Whether root of this host is nobody.
    pub root_squash: RootSquash,
}

/// An entry as the kernel gets it.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// Its node.
    pub node: NodeId,
    /// Its attributes.
    pub attrs: Attrs,
    /// How long the name is believed.
    pub entry_timeout: Duration,
    /// How long the attributes are believed.
    pub attr_timeout: Duration,
}

/// The file system of one mount.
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
    /// Renames among them, counted apart: what their threads look up is not what they open.
    renames: Retries,
    /// What is done to a directory or in it.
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
    /// The file system whose root is the directory `subdir` of the volume (empty = its root).
    ///
    /// # Errors
    /// In words, when there is no such directory.
    pub fn new(
        router: Arc<Router>,
        settings: Settings,
        subdir: &[Vec<u8>],
    ) -> Result<Arc<Fs>, String> {
        // The volume's root is known without asking: a mount of it can wait for its bricks.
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
                "no brick of the volume may serve yet, so its folder cannot be looked up: \
                 try again"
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
                    // Called for every lost session, also if it held no lock.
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

    /// What is to be told to the kernel, by a thread that is not serving a request.
    pub fn notes(&self) -> &Arc<Notes> {
        &self.notes
    }

    /// Files that are being closed.
    pub fn closes(&self) -> &Arc<Closes> {
        &self.closes
    }

    /// Threads that may be retrying a path after ESTALE.
    pub fn path_retries(&self) -> &Arc<PathRetries> {
        &self.path_retries
    }

    /// Whether root is nobody.
    pub fn squashes_root(&self) -> bool {
        match self.settings.root_squash {
            RootSquash::Always => true,
            RootSquash::AsVolumeSays => self.router.squashes_root(),
        }
    }

    /// The sessions behind it.
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Ends what runs in the background; call when the kernel has let go.
    pub fn stop(&self) {
        self.notes.stop();
        self.router.close();
    }

    /// The session with the set in which an object lives.
    fn session_of(&self, gfid: Gfid) -> FsResult<Arc<Session>> {
        self.router.session_with(self.home_of(gfid))
    }

    /// The set in which an object lives: as a reply told lately, or when the kernel learned of it, or else as the
    /// layout says.
    fn home_of(&self, gfid: Gfid) -> SetIndex {
        let told = self.router.held().home(gfid);
        let told = told.or_else(|| self.router.relocated_to(gfid));
        let told = told.or_else(|| SetIndex::of_home(self.inodes.home(gfid)));
        told.unwrap_or_else(|| self.router.home_of(gfid))
    }

    /// Sends operations, which one replica set can do, and takes in every object of the answer.
    fn ask(
        &self,
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Effect,
    ) -> FsResult<Answer> {
        self.ask_through(&[], caller, ops, payload, effect)
    }

    /// The same through open files: it fails when a lock that was held through one is lost.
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

    /// Like [`Fs::ask`], but fails with EIO if a lock in `needs` is lost.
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

    /// Whether an object is what another replica set has in place of the root. Older releases tell of it.
    fn is_other_root(&self, object: &Object) -> bool {
        let root = object.gfid.filter(|gfid| gfid.is_in_every_set());
        let home = SetIndex::of_home(object.home);
        root.zip(home)
            .is_some_and(|(root, home)| self.router.home_of(root) != home)
    }

    /// An object of an answer, whole: the set that has its name may know no more than what it is.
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

    /// One operation that reads.
    fn read_op(&self, caller: Caller, op: op::Op) -> FsResult<(OpResult, Bytes, Instant)> {
        let ask = || self.ask(caller, vec![op], &[], Effect::Read);
        let mut answer = self.retries.while_blocked(caller.pid, ask)?;
        Ok((answer.take(0)?, answer.payload, answer.sent_at))
    }

    /// One operation that changes.
    fn change_op(
        &self,
        caller: Caller,
        op: op::Op,
        effect: Effect,
    ) -> FsResult<(OpResult, Instant)> {
        let mut answer = self.ask(caller, vec![op], &[], effect)?;
        Ok((answer.take(0)?, answer.sent_at))
    }

    /// The same through open files.
    fn change_through(
        &self,
        files: &[&File],
        caller: Caller,
        op: op::Op,
    ) -> FsResult<(OpResult, Instant)> {
        let mut answer = self.ask_through(files, caller, vec![op], &[], Effect::Overwrites)?;
        Ok((answer.take(0)?, answer.sent_at))
    }

    /// The session lost the locks on these files. What was cached under them is dropped: the kernel
    /// would answer from it without asking us. Nobody waits for that: the kernel drops a page that
    /// is being read only when the read is answered, which it is when the session is renewed.
    fn locks_lost(&self, files: &[Gfid]) {
        for gfid in files {
            self.handles
                .of(*gfid)
                .iter()
                .for_each(|file| file.drop_head());
            let node = self.inodes.node(*gfid);
            self.inodes.expire(node);
            // Never left out: what was locked is not much.
            let then = Some(Box::new(|| ()) as notes::Then);
            self.notes.push(Note::DropPages { node, then });
        }
    }

    /// The entry for an object that a reply brought, which the kernel is given: its lookup counted.
    fn entry(&self, object: &Object, sent_at: Instant) -> FsResult<Entry> {
        let entry = self.entry_to_offer(object, sent_at)?;
        self.inodes.tell(entry.node, entry.attrs.data_counter);
        Ok(entry)
    }

    /// The same of an entry that the kernel may have no room for.
    fn entry_to_offer(&self, object: &Object, sent_at: Instant) -> FsResult<Entry> {
        let (node, attrs) = self.inodes.look_up(object, sent_at)?;
        let attr_timeout = match self.inodes.has_old_acls(node, &attrs) {
            // Then it asks for the attributes again, and forgets the ACLs first.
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

    /// Remembers that a name holds an object, and asks the kernel to evict a file when it knows too
    /// many inodes.
    ///
    /// Returns where the kernel still knows it, if it is a directory that another mount has moved.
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
        // What has come there since is to keep its name.
        there.is_none_or(|there| there == gfid).then_some(old)
    }
}

/// Whether a change clears setuid, setgid and capabilities.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KillSetId {
    /// The kernel says that it does.
    Yes,
    /// The kernel says that it does not.
    No,
    /// The kernel does not say: who asks decides.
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

/// The object itself in a result.
/// The object that a result is about. One that somebody else has removed before the answer left
/// comes without a mode: it is no object to show to the kernel.
fn own_object(result: &OpResult) -> FsResult<&Object> {
    match result.objects.first() {
        Some(object) if object.mode == 0 => Err(FsError::Stale),
        Some(object) => Ok(object),
        None => Err(FsError::Io),
    }
}

/// What a result says of an object.
fn object_of(result: &OpResult, gfid: Gfid) -> Option<&Object> {
    result
        .objects
        .iter()
        .find(|object| object.gfid == Some(gfid))
}

/// Whether a change that failed so may have been made all the same.
fn is_uncertain(error: FsError) -> bool {
    matches!(error, FsError::Interrupted | FsError::TimedOut)
}

/// The same caller, but the request goes on even when it is killed: closing must not be cut short.
fn to_the_end(caller: Caller) -> Caller {
    Caller { pid: 0, ..caller }
}

/// A caller without CAP_FSETID, as far as can be seen.
fn is_ordinary(caller: &Caller) -> bool {
    caller.uid != 0
}
